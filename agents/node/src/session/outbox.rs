//! The pod statuses that the server has not stored yet.
//!
//! A status counts as delivered once the server has acknowledged it. Only the newest status of each
//! pod is queued, so the queue stays bounded while no server is reachable.

use std::collections::BTreeMap;

use kontiki_base::limits;
use kontiki_proto::node as pb;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Pod statuses that are waiting to be sent. Holds only the newest status of each pod.
#[derive(Default)]
pub struct StatusOutbox {
    pending: Mutex<BTreeMap<String, pb::PodStatus>>,
    pub(super) notify: Notify,
}

impl StatusOutbox {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, pb::PodStatus>> {
        self.pending.lock()
    }

    /// Queues a status, replacing any older one of the same pod.
    pub fn put(&self, status: pb::PodStatus) {
        self.lock().insert(status.uid.clone(), status);
        self.notify.notify_one();
    }

    pub(super) fn take_batch(&self) -> Vec<pb::PodStatus> {
        let mut pending = self.lock();
        let mut batch = Vec::new();
        while batch.len() < limits::MAX_STATUS_BATCH {
            match pending.pop_first() {
                Some((_, status)) => batch.push(status),
                None => break,
            }
        }
        batch
    }

    /// Requeues a batch that was not acknowledged, without replacing newer statuses.
    pub(super) fn requeue(&self, batch: Vec<pb::PodStatus>) {
        let mut pending = self.lock();
        for status in batch {
            pending.entry(status.uid.clone()).or_insert(status);
        }
        drop(pending);
        self.notify.notify_one();
    }
}

/// Statuses that were taken from the outbox and that the server has not stored yet.
#[derive(Default)]
pub(super) struct UnackedStatuses {
    /// The batch in flight and its sequence number.
    pub(super) in_flight: Option<(u64, Vec<pb::PodStatus>)>,
    /// Statuses that the server refused temporarily. They are requeued at the next heartbeat.
    pub(super) refused: Vec<pb::PodStatus>,
}

impl UnackedStatuses {
    pub(super) fn mark_sent(&mut self, seq: u64, batch: Vec<pb::PodStatus>) {
        // Drop refused statuses that this batch supersedes, so that an older one is never sent
        // after a newer one.
        self.refused
            .retain(|old| batch.iter().all(|new| new.uid != old.uid));
        self.in_flight = Some((seq, batch));
    }

    pub(super) fn handle_ack(&mut self, ack: &pb::StatusAck) {
        let batch = self
            .in_flight
            .take_if(|(seq, _)| *seq == ack.seq)
            .into_iter()
            .flat_map(|(_, batch)| batch);
        self.refused
            .extend(batch.filter(|status| ack.refused.contains(&status.uid)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(uid: &str, text: &str) -> pb::PodStatus {
        pb::PodStatus {
            uid: uid.into(),
            status_json: text.to_owned().into(),
            ..Default::default()
        }
    }

    #[test]
    fn refused_status_is_kept_until_superseded() {
        let mut unacked = UnackedStatuses::default();
        unacked.mark_sent(
            1,
            vec![status("a", "1"), status("b", "1"), status("c", "1")],
        );
        unacked.handle_ack(&pb::StatusAck {
            seq: 0,
            refused: Vec::new(),
        });
        unacked.handle_ack(&pb::StatusAck {
            seq: 1,
            refused: vec!["a".into(), "b".into()],
        });
        unacked.mark_sent(2, vec![status("a", "2")]);
        assert_eq!(unacked.refused, [status("b", "1")]);
    }

    #[test]
    fn outbox_keeps_the_newest_status_after_requeue() {
        let outbox = StatusOutbox::default();
        outbox.put(status("a", "1"));
        outbox.put(status("a", "2"));
        outbox.put(status("b", "1"));
        let batch = outbox.take_batch();
        assert_eq!(
            batch
                .iter()
                .map(|s| s.status_json.as_ref())
                .collect::<Vec<_>>(),
            [b"2".as_slice(), b"1"]
        );
        outbox.put(status("a", "3"));
        outbox.requeue(batch);
        assert_eq!(
            outbox
                .take_batch()
                .iter()
                .map(|s| s.status_json.as_ref())
                .collect::<Vec<_>>(),
            [b"3".as_slice(), b"1"]
        );
        assert!(outbox.take_batch().is_empty());
    }
}
