//! The faults of running watches. A watch may have begun before its fault, so every watch on a
//! server with experiments or seeded faults has a [`WatchFaults`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::resource_name;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use parking_lot::Mutex;

use super::leases::{FaultLeases, Hit};
use super::seeded::{SeededClient, marker};
use crate::storage::cache::change::Change;

tokio::task_local! {
    /// The leases, and the user and seeded faults of the watch request that is being served.
    static WATCHER: (Arc<FaultLeases>, String, Option<SeededClient>);
}

/// Serves a watch request such that the watch which it starts is subject to the user's faults.
pub(crate) fn scope<F: Future>(
    leases: Arc<FaultLeases>,
    user: String,
    seeded: Option<SeededClient>,
    request: F,
) -> impl Future<Output = F::Output> {
    WATCHER.scope((leases, user, seeded), request)
}

pub(crate) struct WatchFaults {
    leases: Arc<FaultLeases>,
    user: String,
    resource: String,
    /// The leases up to this generation cannot end the watch. A lease has one chance with each
    /// watch that was open before it, so the client's next watch works.
    seen_generation: AtomicU64,
    seeded: Option<SeededClient>,
    pending: Mutex<PendingFaults>,
}

/// The seeded faults of the current batch of events.
#[derive(Default)]
struct PendingFaults {
    lag: Option<Duration>,
    /// Ends the watch after the batch, so that no event is counted twice. client-go also backs off
    /// if a watch ends soon and without an event.
    interruption: Option<Hit>,
}

impl WatchFaults {
    /// Returns `None` outside of [`scope`].
    pub(crate) fn of_current_request(resource_type: &ResourceType) -> Option<Arc<Self>> {
        let (leases, user, seeded) = WATCHER.try_with(Clone::clone).ok()?;
        let generation = *leases.changes.borrow();
        Some(Arc::new(Self {
            leases,
            user,
            resource: resource_name(&resource_type.plural, &resource_type.group, ""),
            seen_generation: generation.into(),
            seeded,
            pending: Mutex::default(),
        }))
    }

    /// Draws the seeded fault of an event that is about to be delivered.
    pub(crate) fn count_event(&self, resource_type: &ResourceType, change: &Change) {
        let Some(seeded) = &self.seeded else { return };
        let Some(draw) = seeded.draw_for_event(&self.resource) else {
            return;
        };
        let object = change.new.as_ref().or(change.old.as_ref());
        let key = object.and_then(|object| resource_type.parse_storage_key(&object.key));
        let hit = seeded.hit(draw, "watch", &self.resource, &key.unwrap_or_default());
        let mut pending = self.pending.lock();
        match hit.fault {
            Fault::WatchLag { by } => pending.lag = pending.lag.max(Some(by.0)),
            Fault::WatchCut {} if pending.interruption.is_some() => {}
            _ => pending.interruption = Some(hit),
        }
    }

    /// Completes when a fault ends the watch. Cancelling it loses nothing.
    pub(crate) async fn interruption(&self) -> Hit {
        let pending = self.pending.lock().interruption.take();
        if let Some(hit) = pending {
            return hit;
        }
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
        let marker = marker(self.seeded.as_ref());
        Some(Status::expired(format!(
            "too old resource version {marker}"
        )))
    }

    /// Delays the delivery of events if the watch lags.
    pub(crate) async fn lag(&self) {
        let pending = self.pending.lock().lag.take();
        if let Some(lag) = pending {
            self.leases.hold(None, lag).await;
        }
        let is_lag = |fault: &Fault, _| matches!(fault, Fault::WatchLag { .. });
        if let Some(hit) = self.leases.hit_watch(&self.user, &self.resource, is_lag)
            && let Fault::WatchLag { by } = hit.fault
        {
            self.leases.hold(hit.lease.as_deref(), by.0).await;
        }
    }
}
