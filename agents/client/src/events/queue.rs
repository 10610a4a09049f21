//! The events of one source that wait to be written. Under load, the queue combines the events of
//! different objects, so that the writes do not grow with their number.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kontiki_base::env::WallMs;
use kontiki_base::limits;
use kontiki_model::Kind;
use kontiki_model::plan::{EventType, Regarding};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// client-go starts the message of an aggregated event with this.
pub(super) const COMBINED_PREFIX: &str = "(combined from similar events): ";

/// An event that is waiting to be written.
#[derive(Clone, Debug)]
pub(super) struct QueuedEvent {
    pub(super) source: &'static str,
    pub(super) regarding: Regarding,
    /// The `fieldPath` of the involved object. Empty if the event is about the whole object.
    pub(super) field_path: String,
    pub(super) event_type: EventType,
    pub(super) reason: String,
    pub(super) message: String,
    pub(super) timestamp: WallMs,
    /// The time of the earliest event that this one stands for.
    pub(super) first_timestamp: WallMs,
    /// The number of events that this one stands for.
    pub(super) count: i64,
}

/// Events that can be combined have the same namespace, kind, type and reason.
type Similarity = (String, Kind, EventType, String);

enum Entry {
    Single(QueuedEvent),
    Combined(Similarity),
}

#[derive(Default)]
struct EventQueue {
    entries: VecDeque<Entry>,
    /// The latest event of each [`Entry::Combined`], with the count of all.
    combined: BTreeMap<Similarity, QueuedEvent>,
}

impl EventQueue {
    /// Adds an event. Returns false if it is dropped.
    fn push(&mut self, event: QueuedEvent) -> bool {
        if self.entries.len() - self.combined.len() < limits::MAX_QUEUED_EVENTS {
            self.entries.push_back(Entry::Single(event));
            return true;
        }
        let similarity = (
            event.regarding.key.namespace.clone(),
            event.regarding.kind,
            event.event_type,
            event.reason.clone(),
        );
        if let Some(earlier) = self.combined.get_mut(&similarity) {
            *earlier = QueuedEvent {
                count: earlier.count + event.count,
                first_timestamp: earlier.first_timestamp,
                ..event
            };
        } else if self.combined.len() < limits::MAX_QUEUED_EVENTS {
            self.entries.push_back(Entry::Combined(similarity.clone()));
            self.combined.insert(similarity, event);
        } else {
            return false;
        }
        true
    }

    fn pop(&mut self) -> Option<QueuedEvent> {
        let mut event = match self.entries.pop_front()? {
            Entry::Single(event) => event,
            Entry::Combined(similarity) => self.combined.remove(&similarity)?,
        };
        if event.count > 1 {
            event.message.insert_str(0, COMBINED_PREFIX);
        }
        Some(event)
    }
}

pub(super) struct EventSender {
    queue: Arc<Mutex<EventQueue>>,
    wake: mpsc::Sender<()>,
}

pub(super) struct EventReceiver {
    queue: Arc<Mutex<EventQueue>>,
    woken: mpsc::Receiver<()>,
}

pub(super) fn channel() -> (EventSender, EventReceiver) {
    let queue = Arc::<Mutex<EventQueue>>::default();
    let (wake, woken) = mpsc::channel(1);
    let sender = EventSender {
        queue: queue.clone(),
        wake,
    };
    (sender, EventReceiver { queue, woken })
}

impl EventSender {
    /// Returns false if the event is dropped.
    pub(super) fn send(&self, event: QueuedEvent) -> bool {
        let is_queued = !self.wake.is_closed() && self.queue.lock().push(event);
        // If the channel is full, the receiver has yet to wake up.
        _ = self.wake.try_send(());
        is_queued
    }
}

impl EventReceiver {
    /// Returns `None` once the sender has been dropped and the queue is empty.
    pub(super) async fn recv(&mut self) -> Option<QueuedEvent> {
        loop {
            if let Some(event) = self.queue.lock().pop() {
                return Some(event);
            }
            self.woken.recv().await?;
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kontiki_base::Uid;
    use kontiki_base::object::ObjectKey;

    use super::*;

    pub(in crate::events) fn pod_event(object: &str, message: &str) -> QueuedEvent {
        let regarding = Regarding {
            kind: Kind::Pod,
            key: ObjectKey::new("d", object),
            uid: Uid("u".into()),
        };
        QueuedEvent {
            source: "s",
            regarding,
            field_path: String::new(),
            event_type: EventType::Normal,
            reason: "R".into(),
            message: message.into(),
            timestamp: WallMs(1),
            first_timestamp: WallMs(1),
            count: 1,
        }
    }

    fn full_queue() -> EventQueue {
        let mut queue = EventQueue::default();
        assert!((0..limits::MAX_QUEUED_EVENTS).all(|_| queue.push(pod_event("early", "a"))));
        queue
    }

    #[test]
    fn full_queue_combines_similar_events_and_keeps_a_rare_one_as_it_is() {
        let mut queue = full_queue();
        assert!((0..5_000).all(|n| queue.push(pod_event(&format!("p{n}"), &format!("m{n}")))));
        assert!(queue.push(QueuedEvent {
            event_type: EventType::Warning,
            ..pod_event("broken", "failed")
        }));
        let late = std::iter::from_fn(|| queue.pop()).skip(limits::MAX_QUEUED_EVENTS);
        let late: Vec<_> = late
            .map(|e| format!("{} {} {}", e.regarding.key.name, e.count, e.message))
            .collect();
        assert_eq!(
            late,
            [
                "p4999 5000 (combined from similar events): m4999",
                "broken 1 failed"
            ]
        );
    }

    #[test]
    fn combined_event_has_the_times_of_its_first_and_last_event() {
        let mut queue = full_queue();
        for time in [5, 6, 7].map(WallMs) {
            queue.push(QueuedEvent {
                timestamp: time,
                first_timestamp: time,
                ..pod_event("p", "a")
            });
        }
        let combined = std::iter::from_fn(|| queue.pop()).last().unwrap();
        assert_eq!(combined.first_timestamp, WallMs(5));
        assert_eq!(combined.timestamp, WallMs(7));
    }

    #[test]
    fn combined_events_are_bounded() {
        let mut queue = full_queue();
        let with_reason = |n: usize| QueuedEvent {
            reason: n.to_string(),
            ..pod_event("p", "a")
        };
        assert!((0..limits::MAX_QUEUED_EVENTS).all(|n| queue.push(with_reason(n))));
        assert!(!queue.push(with_reason(usize::MAX)));
        assert!(queue.push(with_reason(0)));
    }
}
