//! The admission chain, which every write passes. ResourceQuotas are charged at the commit, by
//! `verbs::quota`.
//!
//! - `state`: [`AdmissionChain`] and the parts that it uses.
//! - `chain`: runs the plugins in order, and is the only source of [`Admitted`].
//! - `inputs`: reads the objects that the built-in plugins need.
//! - `object_checks`, `field_manager`: the checks and the field ownership of every object.
//! - `security`, `csr`, `pod_certificates`, `claim_status`: the plugins that guard privileges.
//! - `settings`, `event_rate_limit`, `owner_references`: the plugins that flags turn on.
//! - `experiments`: validates chaos experiments.
//! - `config`: the configured webhooks, policies and bindings.
//! - `dispatcher`: runs the policies and webhooks for one request, with reinvocation.
//! - `webhooks`, `policies`: run a single webhook or policy and handle its result.
//! - `error`: why a webhook or a policy could not be run.

pub(crate) mod chain;
mod claim_status;
pub(crate) mod config;
mod csr;
mod dispatcher;
mod error;
mod event_rate_limit;
mod experiments;
pub(crate) mod field_manager;
pub(crate) mod inputs;
pub(crate) mod object_checks;
mod owner_references;
mod pod_certificates;
mod policies;
pub(crate) mod security;
pub(crate) mod settings;
mod state;
mod taken;
mod webhooks;

pub(crate) use chain::Admitted;
pub(crate) use state::AdmissionChain;
