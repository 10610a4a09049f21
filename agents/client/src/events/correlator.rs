//! Decides whether an event creates an Event, increments one, or is dropped as spam.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::limits;
use kontiki_machinery::hash::fnv64;
use kontiki_model::plan::{EventType, Regarding};

use super::queue::{COMBINED_PREFIX, QueuedEvent};

/// Similar events are aggregated once they have more distinct messages than this within
/// [`AGGREGATION_PERIOD`].
const MAX_SIMILAR_EVENTS: usize = 10;
const AGGREGATION_PERIOD: Duration = Duration::from_secs(600);
/// Number of events that one object can cause in a burst.
const SPAM_BURST: u32 = 25;
/// After its burst, an object can cause one event per interval.
const SPAM_REFILL_INTERVAL: Duration = Duration::from_secs(300);

/// How often the correlator drops the records that no longer affect any decision.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies an event for deduplication: source, object, field path, type, reason and message.
type EventKey = (&'static str, Regarding, String, EventType, String, String);

fn event_key(event: &QueuedEvent, message: &str) -> EventKey {
    (
        event.source,
        event.regarding.clone(),
        event.field_path.clone(),
        event.event_type,
        event.reason.clone(),
        message.to_owned(),
    )
}

/// An Event that has been written, and whose count a repeat increments.
struct RecordedEvent {
    name: String,
    count: i64,
    first_timestamp: WallMs,
    last_seen: MonoTime,
}

/// Tracks events that differ only in their message.
struct AggregateRecord {
    /// Hashes of the distinct messages, at most one more than [`MAX_SIMILAR_EVENTS`].
    messages: BTreeSet<u64>,
    window_start: MonoTime,
}

impl AggregateRecord {
    fn has_expired(&self, now: MonoTime) -> bool {
        now.since(self.window_start) > AGGREGATION_PERIOD
    }
}

#[derive(Clone, Copy)]
struct TokenBucket {
    tokens: u32,
    last_refill: MonoTime,
}

impl TokenBucket {
    fn refill(&mut self, now: MonoTime) {
        let new_tokens = now.since(self.last_refill).as_secs() / SPAM_REFILL_INTERVAL.as_secs();
        if new_tokens > 0 {
            self.tokens = (self.tokens)
                .saturating_add(u32::try_from(new_tokens).unwrap_or(SPAM_BURST))
                .min(SPAM_BURST);
            self.last_refill = now;
        }
    }
}

/// Deduplicates, aggregates and rate-limits events, like client-go's `EventCorrelator`.
#[derive(Default)]
pub(super) struct EventCorrelator {
    recorded: BTreeMap<EventKey, RecordedEvent>,
    aggregates: BTreeMap<EventKey, AggregateRecord>,
    /// Warnings and normal events have separate buckets, so that the events of a recovery are not
    /// dropped after many warnings.
    buckets: BTreeMap<(&'static str, Regarding, EventType), TokenBucket>,
    next_prune: MonoTime,
}

/// The correlator's decision on an event.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Correlation {
    Drop,
    /// Create an Event with this name and message.
    Create(String, String),
    Increment {
        name: String,
        count: i64,
        message: String,
    },
}

impl EventCorrelator {
    pub(super) fn correlate(&mut self, event: &QueuedEvent, now: MonoTime) -> Correlation {
        if now >= self.next_prune {
            self.prune(now);
            self.next_prune = now.plus(PRUNE_INTERVAL);
        }
        // A combined event also stands for other objects than the one that it names.
        if event.count == 1 && !self.take_token(event, now) {
            return Correlation::Drop;
        }
        let message = self.aggregate_message(event, now);
        let key = event_key(event, &message);
        evict_oldest(&mut self.recorded, |recorded| recorded.last_seen);
        if let Some(recorded) = self.recorded.get_mut(&key) {
            recorded.count += event.count;
            recorded.last_seen = now;
            return Correlation::Increment {
                name: recorded.name.clone(),
                count: recorded.count,
                message,
            };
        }
        let hash = fnv64(format!("{key:?}{}", event.timestamp.0).as_bytes());
        let name = format!("{}.{hash:016x}", event.regarding.key.name);
        self.recorded.insert(
            key,
            RecordedEvent {
                name: name.clone(),
                count: event.count,
                first_timestamp: event.first_timestamp,
                last_seen: now,
            },
        );
        Correlation::Create(name, message)
    }

    /// Drops expired aggregates and full token buckets, which behave like missing ones. Otherwise
    /// those of deleted objects would stay until the maps are full.
    fn prune(&mut self, now: MonoTime) {
        self.aggregates
            .retain(|_, aggregate| !aggregate.has_expired(now));
        self.buckets.retain(|_, bucket| {
            let mut refilled = *bucket;
            refilled.refill(now);
            refilled.tokens < SPAM_BURST
        });
    }

    /// The spam filter. Returns false if the object has exceeded its rate of events.
    fn take_token(&mut self, event: &QueuedEvent, now: MonoTime) -> bool {
        evict_oldest(&mut self.buckets, |b| b.last_refill);
        let bucket = self
            .buckets
            .entry((event.source, event.regarding.clone(), event.event_type))
            .or_insert(TokenBucket {
                tokens: SPAM_BURST,
                last_refill: now,
            });
        bucket.refill(now);
        let allowed = bucket.tokens > 0;
        bucket.tokens = bucket.tokens.saturating_sub(1);
        allowed
    }

    fn aggregate_message(&mut self, event: &QueuedEvent, now: MonoTime) -> String {
        evict_oldest(&mut self.aggregates, |s| s.window_start);
        let key = event_key(event, "");
        let aggregate = self.aggregates.entry(key).or_insert(AggregateRecord {
            messages: BTreeSet::new(),
            window_start: now,
        });
        if aggregate.has_expired(now) {
            *aggregate = AggregateRecord {
                messages: BTreeSet::new(),
                window_start: now,
            };
        }
        if aggregate.messages.len() <= MAX_SIMILAR_EVENTS {
            aggregate.messages.insert(fnv64(event.message.as_bytes()));
        }
        if aggregate.messages.len() > MAX_SIMILAR_EVENTS && event.count == 1 {
            format!("{COMBINED_PREFIX}{}", event.message)
        } else {
            event.message.clone()
        }
    }

    pub(super) fn first_timestamp_of(&self, event: &QueuedEvent, message: &str) -> WallMs {
        self.recorded
            .get(&event_key(event, message))
            .map_or(event.first_timestamp, |recorded| recorded.first_timestamp)
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.recorded.retain(|_, recorded| recorded.name != name);
    }
}

/// Keeps a map within [`limits::MAX_AGGREGATED_EVENTS`] entries by evicting the oldest quarter when
/// it is full.
fn evict_oldest<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, time_of: impl Fn(&V) -> MonoTime) {
    if map.len() < limits::MAX_AGGREGATED_EVENTS {
        return;
    }
    let mut times: Vec<MonoTime> = map.values().map(&time_of).collect();
    times.sort_unstable();
    let cutoff = times[times.len() / 4];
    map.retain(|_, v| time_of(v) > cutoff);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::queue::tests::pod_event;

    #[test]
    fn correlator_counts_repeats_aggregates_similar_events_and_drops_spam() {
        let mut correlator = EventCorrelator::default();
        let Correlation::Create(name, _) =
            correlator.correlate(&pod_event("p", "a"), MonoTime::default())
        else {
            panic!()
        };
        let count = Correlation::Increment {
            name,
            count: 2,
            message: "a".into(),
        };
        assert_eq!(
            correlator.correlate(&pod_event("p", "a"), MonoTime::default()),
            count
        );
        let mut combined = 0;
        let mut dropped = 0;
        for i in 0..40 {
            match correlator.correlate(&pod_event("p", &format!("m{i}")), MonoTime::default()) {
                Correlation::Create(_, m) | Correlation::Increment { message: m, .. } => {
                    combined += i32::from(m.starts_with("(combined"))
                }
                Correlation::Drop => dropped += 1,
            }
        }
        // Of the 42 events, the burst admits 25: the two "a" events, 9 with their own message, and
        // 14 aggregated ones. The other 17 are dropped.
        assert_eq!((combined, dropped), (14, 17));
        assert_ne!(
            correlator.correlate(&pod_event("p", "late"), MonoTime(SPAM_REFILL_INTERVAL)),
            Correlation::Drop,
            "the token bucket refills"
        );
    }

    #[test]
    fn noisy_object_does_not_suppress_a_combined_event() {
        let mut correlator = EventCorrelator::default();
        for _ in 0..SPAM_BURST {
            correlator.correlate(&pod_event("noisy", "a"), MonoTime::default());
        }
        let combined = QueuedEvent {
            count: 500,
            ..pod_event("noisy", "b")
        };
        let correlation = correlator.correlate(&combined, MonoTime::default());
        assert!(matches!(correlation, Correlation::Create(..)));
    }

    #[test]
    fn correlator_memory_is_bounded() {
        let mut correlator = EventCorrelator::default();
        for i in 0..3 * limits::MAX_AGGREGATED_EVENTS {
            let timestamp = MonoTime(Duration::from_millis(u64::try_from(i).unwrap()));
            correlator.correlate(&pod_event(&format!("p{i}"), "a"), timestamp);
        }
        assert!(
            correlator.recorded.len() <= limits::MAX_AGGREGATED_EVENTS
                && correlator.buckets.len() <= limits::MAX_AGGREGATED_EVENTS
        );
    }

    #[test]
    fn correlator_prunes_full_buckets_and_expired_aggregates() {
        let mut correlator = EventCorrelator::default();
        correlator.correlate(&pod_event("quiet", "a"), MonoTime::default());
        for _ in 0..SPAM_BURST {
            correlator.correlate(&pod_event("noisy", "a"), MonoTime::default());
        }
        let later = MonoTime(AGGREGATION_PERIOD + PRUNE_INTERVAL);
        correlator.correlate(&pod_event("new", "a"), later);
        let limited = correlator.buckets.keys().map(|key| &key.1.key.name);
        assert_eq!(limited.collect::<Vec<_>>(), ["new", "noisy"]);
        assert_eq!(correlator.aggregates.len(), 1);
    }

    #[test]
    fn repeated_warning_stays_one_event_and_does_not_throttle_normal_events() {
        let mut correlator = EventCorrelator::default();
        let warning = QueuedEvent {
            event_type: EventType::Warning,
            ..pod_event("p", "a")
        };
        let results: Vec<Correlation> = (0..2 * SPAM_BURST)
            .map(|_| correlator.correlate(&warning, MonoTime::default()))
            .collect();
        assert_eq!(
            results
                .iter()
                .filter(|result| matches!(result, Correlation::Create(..)))
                .count(),
            1
        );
        assert_ne!(
            correlator.correlate(&pod_event("p", "started"), MonoTime::default()),
            Correlation::Drop
        );
    }
}
