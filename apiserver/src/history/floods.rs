//! [`Floods`]: finds the collections that change too fast to be recorded.
//!
//! A change has two states of its object, so recording a client that writes at full speed needs twice
//! that speed. The recorder would fall behind until the store compacts what it has not read, and the
//! gap would be in everybody's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_base::env::MonoTime;

use super::layout::{Change, Collection, SegmentIndex};

const WINDOW: Duration = Duration::from_secs(15);
/// Less than this in one window is never a flood.
const MIN_FLOOD_BYTES: u64 = 4 << 20;
/// After this long, a collection is recorded and judged again. Its changes may be large, but compress
/// well.
const MAX_OMISSION: Duration = Duration::from_mins(5);
/// A bulk update or deletion changes each object fewer times than this, and an undo needs it.
pub(super) const MIN_CHANGES_PER_OBJECT: usize = 8;

/// What was stored of one collection in the current window.
#[derive(Default)]
struct Activity {
    stored_bytes: u64,
    changes: usize,
    /// The hashes of the objects' names, and of their namespace.
    names: BTreeSet<u32>,
}

struct Omission {
    since: MonoTime,
    /// The size of the changes that were left out in the current window.
    bytes: u64,
}

#[derive(Default)]
pub(super) struct Floods {
    window_start: MonoTime,
    activity: BTreeMap<Collection, Activity>,
    omitted: BTreeMap<Collection, Omission>,
}

impl Floods {
    /// Starts a new window if one is due. A collection that has calmed down is then recorded again.
    pub(super) fn advance(&mut self, now: MonoTime) {
        if now.since(self.window_start) >= WINDOW {
            self.window_start = now;
            self.activity.clear();
            self.omitted.retain(|_, omission| {
                std::mem::take(&mut omission.bytes) >= MIN_FLOOD_BYTES
                    && now.since(omission.since) < MAX_OMISSION
            });
        }
    }

    /// Counts a segment with this many changes. `max_bytes` is the size of the whole history.
    pub(super) fn count(&mut self, segment: &SegmentIndex, changes: usize, max_bytes: u64) {
        let Some(collection) = segment.collection() else {
            return;
        };
        let activity = self.activity.entry(collection.clone()).or_default();
        activity.stored_bytes += segment.stored_bytes;
        activity.changes += changes;
        activity.names.extend(&segment.names);
        let objects = activity.names.len().saturating_sub(1).max(1);
        let is_loop = activity.changes >= MIN_CHANGES_PER_OBJECT * objects;
        if activity.stored_bytes > MIN_FLOOD_BYTES && (is_loop || activity.stored_bytes > max_bytes)
        {
            tracing::warn!(
                %collection,
                "objects change too fast for the object history; leaving their changes out"
            );
            self.activity.remove(&collection);
            let omission = Omission {
                since: self.window_start,
                bytes: MIN_FLOOD_BYTES,
            };
            self.omitted.insert(collection, omission);
        }
    }

    /// Returns the change's collection if that is not being recorded.
    pub(super) fn omits(&mut self, change: &Change) -> Option<&Collection> {
        let mut omitted = self.omitted.iter_mut();
        let (collection, omission) = omitted.find(|(collection, _)| collection.contains(change))?;
        omission.bytes += change.object_bytes() as u64;
        Some(collection)
    }

    pub(super) fn any_omitted(&self) -> Option<&Collection> {
        self.omitted.keys().next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_collection_is_judged_again() {
        let segment = SegmentIndex {
            namespace: Some("a".into()),
            stored_bytes: 2 * MIN_FLOOD_BYTES,
            ..SegmentIndex::default()
        };
        let mut floods = Floods::default();
        floods.count(&segment, 100, u64::MAX);
        let recorded_at = (1..100).map(|n| WINDOW * n).find(|now| {
            for omission in floods.omitted.values_mut() {
                omission.bytes = MIN_FLOOD_BYTES;
            }
            floods.advance(MonoTime(*now));
            floods.any_omitted().is_none()
        });
        assert_eq!(recorded_at, Some(MAX_OMISSION));
    }
}
