//! Limits how many node sessions start at the same time.
//!
//! After a restart, all agents reconnect at once, and each session reads from the API. Without a
//! limit, those requests time out together with the informers' own lists, and the agents' retries
//! keep the server from ever becoming ready.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_base::{Code, limits};
use kontiki_client::ApiError;
use kontiki_control::Kind;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::informer::Caches;

/// Half of the time that an agent waits for `Welcome`. With a longer queue, sessions would start
/// just as their agents give up.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(2_500);

/// Returns whether sessions can start. Another kind that cannot be listed must not prevent a node
/// from receiving its pods.
pub(super) fn is_ready(caches: &Caches) -> bool {
    caches.has_listed(Kind::Pod) && caches.has_listed(Kind::Node)
}

pub(super) struct StartGate {
    permits: Semaphore,
    /// The nodes whose last registration was rejected.
    rejected: Mutex<BTreeSet<String>>,
}

impl StartGate {
    pub(super) const fn new() -> Self {
        Self {
            permits: Semaphore::const_new(limits::MAX_STARTING_NODE_SESSIONS),
            rejected: Mutex::new(BTreeSet::new()),
        }
    }

    fn rejected(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.rejected.lock()
    }

    pub(super) fn record_registration(&self, node: &str, error: Option<&ApiError>) {
        let mut rejected = self.rejected();
        match error.map(|error| error.code) {
            None => drop(rejected.remove(node)),
            Some(Code::Forbidden | Code::Invalid | Code::BadRequest) => {
                if rejected.len() >= limits::MAX_LIVENESS_NODES {
                    rejected.pop_first();
                }
                rejected.insert(node.to_owned());
            }
            Some(_) => {}
        }
    }

    /// A rejected node receives no pods, so its further attempts must not count as heartbeats.
    pub(super) fn was_rejected(&self, node: &str) -> bool {
        self.rejected().contains(node)
    }

    /// Waits until a session may start. It holds the permit until it has sent the node's pods.
    pub(super) async fn enter(&self, caches: &Caches) -> Result<SemaphorePermit<'_>, Status> {
        let permit = async {
            caches.wait_until(is_ready).await;
            self.permits.acquire().await
        };
        tokio::select! {
            biased;
            Ok(permit) = permit => Ok(permit),
            () = caches.env.sleep(QUEUE_TIMEOUT) => Err(if is_ready(caches) {
                Status::resource_exhausted("too many node sessions are starting")
            } else {
                Status::unavailable("the server has not listed its pods and nodes yet")
            }),
        }
    }
}
