//! Paginated range reads at an old revision: `count` must be correct without reading the values of
//! all keys.

use std::cell::Cell;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::kv::{DeleteReq, PutReq, RangeReq};
use kontiki_base::{KeyRange, Revision};
use kontiki_mvcc::Scan;
use kontiki_mvcc::{Command, MemView, Space, View, ViewError, range, range_page};

use crate::util::{Store, key_range};

const KEY_COUNT: usize = 1_000;
const PAGE_SIZE: usize = 100;

/// Counts reads from the `Kv` keyspace, which holds the versions and their values.
struct CountingView<'a>(&'a MemView, Cell<usize>);

impl CountingView<'_> {
    fn count_read(&self, space: Space) {
        self.1.set(self.1.get() + usize::from(space == Space::Kv));
    }
}

impl View for CountingView<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.count_read(space);
        self.0.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        Box::new(
            self.0
                .scan(space, from, to, reverse)
                .inspect(move |_| self.count_read(space)),
        )
    }
}

fn key(n: usize) -> Bytes {
    format!("k{n:04}").into()
}

fn put(store: &mut Store, key: Bytes) -> Revision {
    store.apply_ok(Command::Put(PutReq {
        key,
        value: "v".into(),
        ..PutReq::default()
    }))
}

fn delete(store: &mut Store, key: Bytes) -> Revision {
    store.apply_ok(Command::Delete(DeleteReq {
        range: KeyRange::single(key),
        prev_kv: false,
    }))
}

/// Returns the response to a range request, and the number of versions that were read for it.
fn counted_range(store: &Store, req: &RangeReq) -> (kontiki_base::kv::RangeRes, usize) {
    let view = CountingView(&store.view, Cell::new(0));
    let res = range(&view, req).unwrap();
    (res, view.1.get())
}

#[test]
fn page_at_old_revision_reads_only_its_own_values() {
    let mut store = Store::default();
    let at = (0..KEY_COUNT)
        .map(|n| put(&mut store, key(n)))
        .last()
        .unwrap();
    // After revision `at`, one key each is updated, deleted, deleted and recreated, created, and
    // created and deleted. A key outside the range is also deleted.
    put(&mut store, key(KEY_COUNT - 1));
    delete(&mut store, key(KEY_COUNT - 2));
    delete(&mut store, key(KEY_COUNT - 3));
    put(&mut store, key(KEY_COUNT - 3));
    put(&mut store, key(KEY_COUNT));
    put(&mut store, key(KEY_COUNT + 1));
    delete(&mut store, key(KEY_COUNT + 1));
    put(&mut store, "other".into());
    delete(&mut store, "other".into());
    // One extra read for each deleted key in the range, and one for the first key of the next page.
    let extra_reads = 3 + 1;

    let full_req = RangeReq {
        at,
        ..RangeReq::new(key_range("k", "l"))
    };
    let (res, versions_read) = counted_range(
        &store,
        &RangeReq {
            count_only: true,
            ..full_req.clone()
        },
    );
    assert_eq!(res.count, KEY_COUNT as i64);
    assert!(
        versions_read <= extra_reads,
        "counting read {versions_read} versions"
    );
    for first in (0..KEY_COUNT).step_by(PAGE_SIZE) {
        let remaining = KeyRange {
            start: key(first),
            ..full_req.range.clone()
        };
        let (res, versions_read) = counted_range(
            &store,
            &RangeReq {
                range: remaining,
                limit: PAGE_SIZE,
                ..full_req.clone()
            },
        );
        let expected: Vec<_> = (first..first + PAGE_SIZE).map(key).collect();
        assert_eq!(
            res.kvs.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>(),
            expected
        );
        assert_eq!(
            (res.count, res.more),
            ((KEY_COUNT - first) as i64, first + PAGE_SIZE < KEY_COUNT)
        );
        // The last page also has to skip the versions that were written after `at`.
        assert!(
            versions_read <= PAGE_SIZE + 2 * extra_reads,
            "the page starting at {first} read {versions_read} versions"
        );
    }
}

#[test]
fn page_of_large_keys_is_limited_by_size() {
    let mut store = Store::default();
    let key_bytes = kontiki_base::limits::MAX_STORE_PAGE_BYTES / 2;
    for extra in 0..3 {
        put(&mut store, vec![b'k'; key_bytes + extra].into());
    }
    let keys = KeyRange::prefix("k");
    for keys_only in [false, true] {
        let (kvs, more) =
            range_page(&store.view, &keys, Revision::ZERO, PAGE_SIZE, keys_only).unwrap();
        assert_eq!((kvs.len(), more), (2, true), "keys_only={keys_only}");
    }
}
