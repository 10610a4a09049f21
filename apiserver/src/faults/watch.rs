//! The faults of running watches. A watch may have begun before its fault, so every watch on a
//! server with experiments has a [`WatchFaults`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::resource_name;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::leases::{FaultLeases, Hit};

tokio::task_local! {
    /// The leases, and the user of the watch request that is being served.
    static WATCHER: (Arc<FaultLeases>, String);
}

/// Serves a watch request such that the watch which it starts is subject to the user's faults.
pub(crate) fn scope<F: Future>(
    leases: Arc<FaultLeases>,
    user: String,
    request: F,
) -> impl Future<Output = F::Output> {
    WATCHER.scope((leases, user), request)
}

pub(crate) struct WatchFaults {
    leases: Arc<FaultLeases>,
    user: String,
    resource: String,
    /// The leases up to this generation cannot end the watch. A lease has one chance with each
    /// watch that was open before it, so the client's next watch works.
    seen_generation: AtomicU64,
}

impl WatchFaults {
    /// Returns `None` outside of [`scope`].
    pub(crate) fn of_current_request(resource_type: &ResourceType) -> Option<Arc<Self>> {
        let (leases, user) = WATCHER.try_with(Clone::clone).ok()?;
        let generation = *leases.changes.borrow();
        Some(Arc::new(Self {
            leases,
            user,
            resource: resource_name(&resource_type.plural, &resource_type.group, ""),
            seen_generation: generation.into(),
        }))
    }

    /// Completes when a fault ends the watch. Cancelling it loses nothing.
    pub(crate) async fn interruption(&self) -> Hit {
        let mut changes = self.leases.changes.subscribe();
        loop {
            let seen = self.seen_generation.load(Ordering::Relaxed);
            let is_new_ending = |fault: &Fault, generation| {
                self.seen_generation
                    .fetch_max(generation, Ordering::Relaxed);
                generation > seen
                    && matches!(fault, Fault::WatchCut {} | Fault::WatchExpired { .. })
            };
            if let Some(hit) = self
                .leases
                .hit_watch(&self.user, &self.resource, is_new_ending)
            {
                return hit;
            }
            // The sender lives as long as `self`.
            drop(changes.changed().await);
        }
    }

    /// Returns the error with which an interrupted watch ends, if any.
    pub(crate) async fn final_error(&self, interruption: Hit) -> Option<Status> {
        let Fault::WatchExpired { after } = interruption.fault else {
            return None;
        };
        self.leases
            .hold(interruption.lease.as_deref(), after.0)
            .await;
        Some(Status::expired(
            "too old resource version (injected by a chaos experiment)",
        ))
    }

    /// Delays the delivery of events if the watch lags.
    pub(crate) async fn lag(&self) {
        let is_lag = |fault: &Fault, _| matches!(fault, Fault::WatchLag { .. });
        if let Some(hit) = self.leases.hit_watch(&self.user, &self.resource, is_lag)
            && let Fault::WatchLag { by } = hit.fault
        {
            self.leases.hold(hit.lease.as_deref(), by.0).await;
        }
    }
}
