//! [`Verbs`]: what the verbs read, call and lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Mutex, MutexGuard};

use super::recent_revisions::RecentRevisions;
use crate::admission::AdmissionChain;
use crate::authz::Authorizer;
use crate::extensions::Converter;
use crate::memory::NoWaiting;
use crate::memory::allowance::Exhaustion;
use crate::storage::Storage;
use crate::util::keyed_mutex::KeyedMutex;
use crate::util::shutdown::Shutdown;

/// The API verbs. Every write of a client and of the server's own controllers goes through them.
pub(crate) struct Verbs {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) converter: Arc<Converter>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) admission: Arc<AdmissionChain>,
    pub(crate) exhaustion: Exhaustion,
    /// The number of active watches.
    pub(crate) watchers: Gauge,
    pub(crate) locks: WriteLocks,
    pub(crate) recent_revisions: RecentRevisions,
    /// Whether commits store their user and time, for the object history.
    pub(crate) records_writers: bool,
    pub(crate) has_wrong_clock: AtomicBool,
}

/// Locks that make writes on this server take turns, where they would otherwise conflict.
#[derive(Default)]
pub(crate) struct WriteLocks {
    /// Serializes writes to each namespace that has a ResourceQuota.
    pub(super) quotas: KeyedMutex,
    /// Held while a Service is written.
    services: Mutex<()>,
    /// Held while a key is written only to advance the store's revision.
    pub(super) revision: Mutex<()>,
}

impl Verbs {
    pub(crate) fn set_wrong_clock(&self, is_wrong: bool) {
        self.has_wrong_clock.store(is_wrong, Ordering::Relaxed);
    }

    /// Call this before dating a credential, or deleting an object because it has expired.
    pub(crate) fn ensure_clock_is_right(&self) -> Result<(), Status> {
        if self.has_wrong_clock.load(Ordering::Relaxed) {
            return Err(Status::new(
                Code::Unavailable,
                "this server's clock differs from that of the other servers: use another server",
            ));
        }
        Ok(())
    }

    /// Serializes this server's Service writes, because only one of several concurrent allocations
    /// can commit. Takes no lock if webhooks or policies may apply, because a webhook may itself
    /// write a Service.
    pub(super) async fn lock_service_writes(
        &self,
        resource_type: &ResourceType,
    ) -> Option<(MutexGuard<'_, ()>, NoWaiting)> {
        let is_service = resource_type.group.is_empty() && resource_type.plural == "services";
        if is_service && !self.admission.dynamic.may_apply_to(resource_type) {
            Some((self.locks.services.lock().await, NoWaiting::begin()))
        } else {
            None
        }
    }
}
