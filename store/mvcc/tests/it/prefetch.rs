//! Checks that the keys listed for prefetching cover the keys that a command actually looks up.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::Revision;
use kontiki_base::ids::{LogIndex, LogPos};
use kontiki_mvcc::Scan;
use kontiki_mvcc::{Batch, Command, MemView, Space, View, ViewError, apply, for_each_single_key};

use crate::generate::Choices;
use crate::util::{Store, TERM};

/// Records the keys of point lookups in the `Meta` keyspace.
struct RecordingView<'a>(&'a MemView, RefCell<BTreeSet<Vec<u8>>>);

impl View for RecordingView<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if space == Space::Meta {
            self.1.borrow_mut().insert(key.to_vec());
        }
        self.0.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        self.0.scan(space, from, to, reverse)
    }
}

#[test]
fn prefetch_keys_cover_all_point_lookups() {
    let mut store = Store::default();
    let mut revision = Revision(1);
    let mut choices = Choices::seeded(7);
    let mut lookup_count = 0;
    for index in 1..=20_000 {
        let command = choices.command(revision);
        let recording = RecordingView(&store.view, RefCell::default());
        apply(
            &recording,
            LogPos {
                term: TERM,
                index: LogIndex(index),
            },
            &command,
            &mut Batch::default(),
        )
        .unwrap();
        let mut prefetched = Vec::new();
        for_each_single_key(&command, &mut |key| prefetched.push(key.to_vec()));
        let looked_up_keys = recording.1.into_inner();
        lookup_count += looked_up_keys.len();
        // The keys attached to a lease are known only once the revocation or expiry is applied.
        if !matches!(
            command.inner(),
            Command::LeaseRevoke { .. } | Command::LeaseExpire { .. }
        ) {
            assert!(
                looked_up_keys.iter().all(|key| prefetched.contains(key)),
                "{command:#?} looks up {looked_up_keys:?}"
            );
        }
        revision = store.apply(&command).revision;
    }
    assert!(lookup_count > 10_000, "{lookup_count}");
}
