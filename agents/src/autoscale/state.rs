//! The in-memory state of a server's autoscalers: usage samples, HPA decision journals and the
//! cloud provider.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use kontiki_base::object::ObjectKey;
use kontiki_base::problem::{Cause, Problem};
use kontiki_control::autoscale::hpa::Journal;
use kontiki_proto::dependency::DependencyHealth;
use parking_lot::{Mutex, MutexGuard};

use super::provider::CloudProvider;
use super::usage::UsageStore;

/// Shared by the autoscalers and the node sessions.
#[derive(Default)]
pub struct AutoscalerState {
    usage: Mutex<UsageStore>,
    journals: Mutex<BTreeMap<ObjectKey, Journal>>,
    pub(super) provider: OnceLock<Arc<dyn CloudProvider>>,
    pub(super) provider_health: DependencyHealth,
}

impl AutoscalerState {
    /// Sets the cloud provider. Call it once, before the controllers start. Without a provider,
    /// nodes are not scaled.
    pub fn set_provider(&self, provider: Arc<dyn CloudProvider>) {
        self.provider.get_or_init(|| provider);
    }

    /// Reports a cloud provider that fails. Only the leader calls it.
    pub fn problems(&self) -> Vec<Problem> {
        let problem = self.provider_health.failure().map(|failure| {
            Problem::new(
                Cause::AutoscalerProvider,
                format!("cannot get the node groups from the autoscaler's provider: {failure}"),
                "check the provider and its log; nodes are not scaled until it answers",
            )
        });
        Vec::from_iter(problem)
    }

    pub(crate) fn usage(&self) -> MutexGuard<'_, UsageStore> {
        self.usage.lock()
    }

    pub(crate) fn journals(&self) -> MutexGuard<'_, BTreeMap<ObjectKey, Journal>> {
        self.journals.lock()
    }
}
