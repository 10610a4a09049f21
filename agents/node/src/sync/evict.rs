//! The loop's part in keeping the node from running out: it says which pods there are, and gives up those that it is told to.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use tokio::sync::oneshot;

use super::Node;
use crate::lifecycle::decide::is_ending;
use crate::lifecycle::memory::{EVICTED, Purge, Verdict};
use crate::statics::manifest::is_static;

/// A pod that is not gone this long after its grace is not waited for.
const STUCK_MS: i64 = 30_000;
/// One that is gone counts this much longer: what it had takes a moment to be free.
const FREEING_MS: i64 = 2_000;

/// The pods of the node.
#[derive(Debug, Default)]
pub struct Census {
    /// Those that run, or are to.
    pub(super) running: Vec<Arc<Pod>>,
    /// Those that have run their course and still have dead containers and logs.
    pub(super) finished: Vec<String>,
    /// Those that are being taken away.
    pub(super) leaving: Vec<String>,
}

/// What the loop is asked for.
#[derive(Debug)]
pub enum Order {
    /// Which pods there are.
    Count(oneshot::Sender<Census>),
    /// To give up a pod.
    Evict {
        /// Which.
        uid: String,
        /// Why.
        message: String,
        /// It gets at most so many seconds.
        grace: i64,
        /// The node is the cause, and not a limit of the pod.
        disrupted: bool,
    },
    /// To end the grace of these.
    Hurry(Vec<String>),
    /// To remove what these finished ones have left.
    Purge(Vec<String>),
}

impl Node {
    pub(super) fn take_order(&mut self, order: Order) {
        let now = self.now();
        match order {
            Order::Count(answer) => drop(answer.send(self.census(now))),
            Order::Evict { uid, message, grace, disrupted } => {
                let Some(entry) = self.pods.get_mut(&uid).filter(|e| !is_ending(&e.pod, &e.seen, &e.memory)) else { return };
                tracing::warn!(pod = %entry.key(), why = message, "a pod is evicted");
                self.shop.events.about(&entry.pod, None, "Warning", EVICTED, &message);
                entry.memory.verdict = Some(Verdict { reason: EVICTED.into(), message });
                entry.memory.purge = Some(Purge { since_ms: now, grace, disrupted });
                entry.dirty = true;
            }
            Order::Hurry(uids) | Order::Purge(uids) => {
                for (_, entry) in self.pods.iter_mut().filter(|(uid, _)| uids.contains(uid)) {
                    entry.memory.purge.get_or_insert(Purge { since_ms: now, ..Purge::default() }).grace = 0;
                    entry.dirty = true;
                }
            }
        }
    }

    fn census(&self, now: i64) -> Census {
        let mut census = Census::default();
        for (uid, entry) in &self.pods {
            if let Some(purge) = &entry.memory.purge {
                let stuck_at = purge.grace.saturating_mul(1_000).saturating_add(purge.since_ms + STUCK_MS);
                if now < if entry.memory.cleaned { entry.memory.cleaned_ms + FREEING_MS } else { stuck_at } {
                    census.leaving.push(uid.clone());
                }
            } else if !is_ending(&entry.pod, &entry.seen, &entry.memory) {
                census.running.push(Arc::clone(&entry.pod));
            // Dead containers are all that says that a pod has run, until the API does: without them the next agent would run it again.
            } else if entry.ended_in_api && !is_static(uid) && entry.seen.containers.iter().any(|c| !c.is_removed()) {
                census.finished.push(uid.clone());
            }
        }
        census
    }
}
