//! Carries changes from the informers to the scheduling loop.

use std::collections::BTreeSet;

use kontiki_base::object::ObjectKey;
use kontiki_control::scheduler::ClusterEvent;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Maximum number of events that wait for the scheduler. Beyond that, they are replaced by one
/// [`ClusterEvent::Overflow`].
const MAX_EVENTS: usize = 4096;

/// The changes that the scheduler has not handled yet.
#[derive(Default)]
pub(crate) struct Inbox {
    /// `None` while this server does not schedule.
    changes: Mutex<Option<Changes>>,
    pub(crate) arrived: Notify,
}

/// The contents of the inbox.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Pods that are pending, or were before their last update.
    pub(crate) pods: BTreeSet<ObjectKey>,
    pub(crate) events: Vec<ClusterEvent>,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, Option<Changes>> {
        self.changes.lock()
    }

    /// Starts or stops recording. Stopping empties the inbox, because a new scheduler begins with
    /// all pending pods.
    pub(crate) fn set_open(&self, is_open: bool) {
        let mut changes = self.lock();
        *changes = is_open.then(|| changes.take().unwrap_or_default());
    }

    /// Records that a pending pod was added, updated, bound or deleted.
    pub(crate) fn push_pod(&self, key: &ObjectKey) {
        if let Some(changes) = self.lock().as_mut() {
            changes.pods.insert(key.clone());
            self.arrived.notify_one();
        }
    }

    /// Records an event. The scheduler's snapshot must already contain the change.
    pub(crate) fn push_event(&self, event: ClusterEvent) {
        let mut changes = self.lock();
        let Some(Changes { events, .. }) = changes.as_mut() else {
            return;
        };
        if events.len() >= MAX_EVENTS {
            *events = vec![ClusterEvent::Overflow];
        } else if events
            .last()
            .is_none_or(|last| *last != event && *last != ClusterEvent::Overflow)
        {
            events.push(event);
        }
        self.arrived.notify_one();
    }

    pub(crate) fn take(&self) -> Changes {
        self.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inbox_records_only_while_it_is_open() {
        let inbox = Inbox::default();
        let key = ObjectKey::new("d", "a");
        inbox.push_pod(&key);
        inbox.set_open(true);
        assert!(inbox.take().pods.is_empty());
        inbox.push_pod(&key);
        assert_eq!(inbox.take().pods.len(), 1);
        inbox.push_pod(&key);
        inbox.set_open(false);
        inbox.set_open(true);
        assert!(
            inbox.take().pods.is_empty(),
            "nothing is kept from an earlier term"
        );
    }

    #[test]
    fn inbox_replaces_too_many_events_by_one_overflow() {
        let inbox = Inbox::default();
        inbox.set_open(true);
        (0..2 * MAX_EVENTS).for_each(|node| inbox.push_event(ClusterEvent::Node(node.to_string())));
        assert_eq!(inbox.take().events, [ClusterEvent::Overflow]);
    }
}
