//! The parsed admission webhook configurations, policies and bindings.

use std::sync::Arc;

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_registry::dynamic_admission::matching::{self, AdmissionAttributes, MatchCriteria};
use kontiki_registry::dynamic_admission::policy::{Binding, Policy};
use kontiki_registry::dynamic_admission::webhook::Webhook;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use tokio::sync::watch;

use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::store::CACHE_SYNC_TIMEOUT;

/// A policy with its bindings.
#[derive(Debug)]
pub(crate) struct BoundPolicy {
    pub(crate) policy: Arc<Policy>,
    /// Never empty: a policy without bindings has no effect.
    pub(crate) bindings: Vec<Arc<Binding>>,
}

/// All active webhooks and policies, ordered by the name of their configuration object.
#[derive(Debug, Default)]
pub(crate) struct AdmissionConfig {
    pub(crate) mutating_webhooks: Vec<Arc<Webhook>>,
    pub(crate) validating_webhooks: Vec<Arc<Webhook>>,
    pub(crate) mutating_policies: Vec<BoundPolicy>,
    pub(crate) validating_policies: Vec<BoundPolicy>,
}

impl AdmissionConfig {
    fn is_empty(&self) -> bool {
        self.constraints().next().is_none()
    }

    fn constraints(&self) -> impl Iterator<Item = &MatchCriteria> {
        let webhooks = self
            .mutating_webhooks
            .iter()
            .chain(&self.validating_webhooks)
            .map(|webhook| &webhook.match_criteria);
        webhooks.chain(
            self.mutating_policies
                .iter()
                .chain(&self.validating_policies)
                .map(|bound| &bound.policy.match_criteria),
        )
    }

    /// Returns whether any webhook or policy may match the request.
    pub(super) fn may_match(&self, attributes: &AdmissionAttributes<'_>) -> bool {
        self.constraints()
            .any(|constraints| constraints.may_match(attributes))
    }
}

/// The current admission configuration; `None` until it is loaded. Writes wait for it to load, so
/// that none bypasses admission.
#[derive(Debug)]
pub(crate) struct DynamicAdmission(watch::Sender<Option<Arc<AdmissionConfig>>>);

impl Default for DynamicAdmission {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl DynamicAdmission {
    /// Returns whether any webhook or policy may apply to the resource. Returns `true` until the
    /// configuration is loaded.
    pub(crate) fn may_apply_to(&self, resource_type: &ResourceType) -> bool {
        self.0.borrow().as_ref().is_none_or(|config| {
            config
                .constraints()
                .any(|constraints| constraints.may_match_resource(resource_type))
        })
    }

    pub(crate) fn current(&self) -> Option<Arc<AdmissionConfig>> {
        self.0.borrow().clone()
    }

    pub(crate) fn publish(&self, config: AdmissionConfig) {
        self.0.send_replace(Some(Arc::new(config)));
    }

    /// Returns the admission configuration for a write of this resource. Returns `None`, at almost
    /// no cost, if the write is exempt or there are no webhooks or policies.
    pub(super) async fn config_for(
        &self,
        env: &dyn Env,
        resource_type: &ResourceType,
        options: &WriteOptions,
    ) -> Result<Option<Arc<AdmissionConfig>>> {
        if options.is_internal || !matching::is_subject_to_admission(resource_type) {
            return Ok(None);
        }
        let config = match self.current() {
            Some(config) => config,
            None => self.wait_until_loaded(env).await?,
        };
        Ok(Some(config).filter(|config| !config.is_empty()))
    }

    async fn wait_until_loaded(&self, env: &dyn Env) -> Result<Arc<AdmissionConfig>> {
        let mut state = self.0.subscribe();
        let loaded = tokio::select! {
            loaded = state.wait_for(Option::is_some) => {
                loaded.ok().and_then(|config| config.clone())
            }
            () = env.sleep(CACHE_SYNC_TIMEOUT) => None,
        };
        loaded.ok_or_else(|| {
            Status::new(
                Code::Unavailable,
                "the admission webhooks and policies are not loaded yet; please try again",
            )
        })
    }
}
