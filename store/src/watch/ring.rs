//! A ring buffer of recently applied events, in order, bounded by a number of revisions and by
//! bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use kontiki_base::ids::Revision;
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::{Event, KeyValue};
use kontiki_base::{check, mutant};

/// The events of one applied batch. It holds only complete revisions.
#[derive(Debug)]
pub struct EventBatch {
    /// The batch's sequence number in the ring, counted from the start of the process.
    pub seq: u64,
    /// The revision of the first event.
    pub first: Revision,
    /// The store's revision after the batch.
    pub revision: Revision,
    /// The events in order. Never empty.
    pub events: Arc<[Event]>,
    /// Approximate memory use.
    bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct RingLimits {
    /// Maximum number of revisions.
    pub revisions: usize,
    /// Maximum memory use. The newest batch is kept whatever its size.
    pub bytes: usize,
}

/// The most recent batches. Holds every event after [`Ring::floor`].
#[derive(Debug)]
pub struct Ring {
    batches: VecDeque<Arc<EventBatch>>,
    limits: RingLimits,
    floor: Revision,
    /// The store's revision as of the last push or clear.
    last: Revision,
    revisions: usize,
    bytes: usize,
    next_seq: u64,
}

impl Ring {
    /// Creates an empty ring for a store that is at `revision`.
    pub fn new(limits: RingLimits, revision: Revision) -> Self {
        Self {
            batches: VecDeque::new(),
            limits,
            floor: revision,
            last: revision,
            revisions: 0,
            bytes: 0,
            next_seq: 0,
        }
    }

    /// Appends the events of a batch, and evicts the oldest batches if a limit is exceeded.
    /// `revision` is the store's revision after the batch.
    ///
    /// A batch that is already known is ignored. After a gap in the revisions, the ring restarts
    /// behind the gap. A member that starts with existing data has such a gap before the first
    /// batch that it applies, whether or not that batch has events.
    pub fn push(&mut self, events: Vec<Event>, revision: Revision) {
        if revision <= self.last {
            return;
        }
        let first = events
            .first()
            .map_or_else(|| revision.next(), |event| event.kv.mod_revision);
        // Mutant M57: the gap in history where a snapshot replaced the state goes unnoticed.
        if mutant!("M57", first > self.last.next(), false) {
            self.clear(Revision::new(first.get() - 1));
            // The gap uses up a sequence number, like an evicted batch, so that the dispatcher
            // notices it.
            self.next_seq += 1;
        }
        let Some(newest) = events.last().map(|event| event.kv.mod_revision) else {
            return;
        };
        check!(
            Invariant::WatchInOrder,
            first == self.last.next() && newest == revision,
            "events {first} to {newest} lead from revision {} to {revision}",
            self.last
        );
        self.last = revision;
        let bytes = events.iter().map(event_bytes).sum();
        let batch = EventBatch {
            seq: self.next_seq,
            first,
            revision,
            events: events.into(),
            bytes,
        };
        self.next_seq += 1;
        self.bytes += bytes;
        self.revisions += revision_count(&batch);
        self.batches.push_back(Arc::new(batch));
        while self.batches.len() > 1
            && (self.revisions > self.limits.revisions || self.bytes > self.limits.bytes)
        {
            self.evict();
        }
    }

    fn evict(&mut self) {
        if let Some(old) = self.batches.pop_front() {
            self.floor = old.revision;
            self.bytes -= old.bytes;
            self.revisions -= revision_count(&old);
        }
    }

    /// Drops all batches, because the state was replaced and is now at `revision`.
    pub fn clear(&mut self, revision: Revision) {
        self.batches.clear();
        (self.floor, self.last, self.revisions, self.bytes) = (revision, revision, 0, 0);
    }

    /// Returns the revision after which the ring holds every event.
    pub const fn floor(&self) -> Revision {
        self.floor
    }

    /// Returns the sequence number that the next batch will get.
    pub const fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Returns the oldest batch whose sequence number is at least `seq`.
    pub fn at_or_after(&self, seq: u64) -> Option<&Arc<EventBatch>> {
        let oldest = self.batches.front()?.seq;
        let index = usize::try_from(seq.saturating_sub(oldest)).unwrap_or(usize::MAX);
        self.batches.get(index)
    }

    /// Returns the batches that hold revisions from `next` on and have sequence numbers below
    /// `before_seq`, up to about `max_revisions` revisions.
    ///
    /// Returns `None` if some of those revisions have been evicted.
    pub fn since(
        &self,
        next: Revision,
        before_seq: u64,
        max_revisions: usize,
    ) -> Option<Vec<Arc<EventBatch>>> {
        if next <= self.floor {
            return None;
        }
        // Mutant M49: catching up from the ring skips the first batch.
        let start = self
            .batches
            .partition_point(|batch| mutant!("M49", batch.revision < next, batch.revision <= next));
        let mut taken = 0;
        let wanted = self
            .batches
            .iter()
            .skip(start)
            .take_while(|batch| batch.seq < before_seq)
            .take_while(|batch| {
                let below_limit = taken < max_revisions;
                taken += revision_count(batch);
                below_limit
            });
        Some(wanted.cloned().collect())
    }
}

/// Returns the number of revisions that a batch covers.
fn revision_count(batch: &EventBatch) -> usize {
    usize::try_from(batch.revision.get() - batch.first.get() + 1).unwrap_or(1)
}

fn event_bytes(event: &Event) -> usize {
    let size = |kv: &KeyValue| kv.key.len() + kv.value.len() + size_of::<KeyValue>();
    size(&event.kv) + event.prev.as_ref().map_or(0, size)
}

#[cfg(test)]
mod tests {
    use kontiki_base::kv::EventKind;

    use super::*;

    const fn r(n: i64) -> Revision {
        Revision::new(n)
    }

    fn put(revision: i64, value_len: usize) -> Event {
        let kv = KeyValue {
            key: "k".into(),
            value: vec![0; value_len].into(),
            mod_revision: r(revision),
            ..KeyValue::default()
        };
        Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        }
    }

    fn batch_revisions(batches: &[Arc<EventBatch>]) -> Vec<i64> {
        batches.iter().map(|f| f.revision.get()).collect()
    }

    #[test]
    fn ring_evicts_old_batches_and_raises_its_floor() {
        let mut ring = Ring::new(
            RingLimits {
                revisions: 3,
                bytes: usize::MAX,
            },
            r(1),
        );
        for n in 2..=5 {
            ring.push(vec![put(n, 1)], r(n));
        }
        assert_eq!(ring.floor(), r(2));
        assert!(
            ring.since(r(2), u64::MAX, 99).is_none(),
            "revision 2 was evicted"
        );
        assert_eq!(
            batch_revisions(&ring.since(r(3), u64::MAX, 99).unwrap()),
            [3, 4, 5]
        );
        assert_eq!(
            batch_revisions(&ring.since(r(4), 3, 99).unwrap()),
            [4],
            "revision 5 has sequence number 3"
        );
        assert_eq!(
            batch_revisions(&ring.since(r(3), u64::MAX, 2).unwrap()),
            [3, 4],
            "the result is limited to 2 revisions"
        );
        assert_eq!(
            batch_revisions(&ring.since(r(6), u64::MAX, 99).unwrap()),
            [] as [i64; 0]
        );
        assert_eq!(
            ring.at_or_after(0).map(|f| f.revision),
            Some(r(3)),
            "the oldest remaining batch"
        );
        assert_eq!(ring.at_or_after(3).map(|f| f.revision), Some(r(5)));
        assert!(ring.at_or_after(4).is_none());
    }

    #[test]
    fn byte_limit_never_evicts_the_newest_batch() {
        let mut ring = Ring::new(
            RingLimits {
                revisions: 99,
                bytes: 1000,
            },
            r(1),
        );
        ring.push(vec![put(2, 600)], r(2));
        ring.push(vec![put(3, 5000)], r(3));
        assert_eq!(ring.floor(), r(2));
        assert_eq!(
            batch_revisions(&ring.since(r(3), u64::MAX, 9).unwrap()),
            [3]
        );
    }

    #[test]
    fn ring_restarts_after_a_gap_and_ignores_duplicates() {
        let mut ring = Ring::new(
            RingLimits {
                revisions: 99,
                bytes: usize::MAX,
            },
            r(1),
        );
        ring.push(vec![put(2, 1)], r(2));
        ring.push(vec![put(9, 1)], r(9));
        assert_eq!(ring.floor(), r(8), "the ring restarts behind the gap");
        ring.push(vec![put(9, 1)], r(9));
        assert_eq!(
            batch_revisions(&ring.since(r(9), u64::MAX, 9).unwrap()),
            [9]
        );
        assert_eq!(
            ring.at_or_after(1).map(|f| f.seq),
            Some(2),
            "the gap has sequence number 1"
        );
        ring.push(Vec::new(), r(20));
        assert_eq!(
            (ring.floor(), ring.next_seq()),
            (r(20), 4),
            "a gap before a batch without events also gets a sequence number"
        );
        assert!(ring.since(r(20), u64::MAX, 9).is_none());
    }

    #[test]
    fn ring_skips_batches_without_events() {
        let mut ring = Ring::new(
            RingLimits {
                revisions: 9,
                bytes: 1000,
            },
            r(1),
        );
        ring.push(Vec::new(), r(1));
        assert_eq!(ring.next_seq(), 0);
    }

    #[test]
    fn since_finds_a_batch_by_a_revision_in_its_middle() {
        let mut ring = Ring::new(
            RingLimits {
                revisions: 99,
                bytes: usize::MAX,
            },
            r(1),
        );
        ring.push(vec![put(2, 1), put(3, 1), put(4, 1)], r(4));
        ring.push(vec![put(5, 1)], r(5));
        assert_eq!(
            batch_revisions(&ring.since(r(3), u64::MAX, 99).unwrap()),
            [4, 5]
        );
        ring.clear(r(40));
        assert!(ring.since(r(5), u64::MAX, 99).is_none());
        assert_eq!(ring.at_or_after(0).map(|f| f.seq), None);
    }
}
