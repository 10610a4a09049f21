//! Limits how many node sessions start at the same time.
//!
//! After a restart, all agents reconnect at once, and each session reads from the API. Without a
//! limit, those requests time out together with the informers' own lists, and the agents' retries
//! keep the server from ever becoming ready.

use std::time::Duration;

use kontiki_base::limits;
use kontiki_control::Kind;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::informer::Caches;

/// Half of the time that an agent waits for `Welcome`. With a longer queue, sessions would start
/// just as their agents give up.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(super) struct StartGate(Semaphore);

impl StartGate {
    pub(super) const fn new() -> Self {
        Self(Semaphore::const_new(limits::MAX_STARTING_NODE_SESSIONS))
    }

    /// Waits until a session may start. It holds the permit until it has sent the node's pods.
    pub(super) async fn enter(&self, caches: &Caches) -> Result<SemaphorePermit<'_>, Status> {
        // Another kind that cannot be listed must not prevent the node from receiving its pods.
        let is_ready =
            |caches: &Caches| caches.has_listed(Kind::Pod) && caches.has_listed(Kind::Node);
        let permit = async {
            caches.wait_until(is_ready).await;
            self.0.acquire().await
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
