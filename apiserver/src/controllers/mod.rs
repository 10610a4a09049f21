//! The control loops that run inside the API server.
//!
//! - `queue_metrics`: their work queue metrics.
//! - `context`, `reconcile_loop`: what every controller is given, and the loop that most of them
//!   run.
//! - `bootstrap`: the objects that every cluster has.
//! - `kubernetes_endpoints`: the endpoints of the `kubernetes` Service.
//! - `ip_addresses`: an IPAddress for each cluster IP.
//! - `service_cidrs`: the status of ServiceCIDRs, and their deletion.
//! - `rbac`: the authorizer's index, aggregated ClusterRoles and the default roles.
//! - `csr`: approves, signs and deletes CertificateSigningRequests.
//! - `pod_certificates`: deletes old PodCertificateRequests.
//! - `trust_bundle`: publishes the CAs of the API servers as a ClusterTrustBundle.
//! - `bootstrap_tokens`: signs `cluster-info`, and deletes expired bootstrap tokens.
//! - `token_secrets`: service account tokens in Secrets.
//! - `flow_control`: loads FlowSchemas and priority levels, and creates the default ones.
//! - `admission_config`, `policy_status`: load admission webhooks and policies, and type-check
//!   policies.
//! - `webhook_probe`: checks which webhooks this server can reach.
//! - `crd`: establishes CRDs and deletes their objects.
//! - `storage_migration`: carries out StorageVersionMigrations.
//! - `api_services`, `front_proxy`: probe aggregated APIs, and tell them how to verify this server.
//! - `aggregated_objects`: deletes their objects in terminating namespaces.
//! - `autoregister`: the local APIServices of built-in groups and CRDs.
//! - `identity_lease`: the Lease by which clients count the servers.
//! - `cleanup`: trims caches, and runs the migrations that write to the store.

pub(crate) mod admission_config;
pub(crate) mod aggregated_objects;
pub(crate) mod api_services;
pub(crate) mod autoregister;
pub(crate) mod bootstrap;
pub(crate) mod bootstrap_tokens;
pub(crate) mod cleanup;
mod context;
pub(crate) mod crd;
pub(crate) mod csr;
pub(crate) mod flow_control;
pub(crate) mod front_proxy;
pub(crate) mod identity_lease;
pub(crate) mod ip_addresses;
pub(crate) mod kubernetes_endpoints;
pub(crate) mod pod_certificates;
pub(crate) mod policy_status;
pub(crate) mod queue_metrics;
pub(crate) mod rbac;
mod reconcile_loop;
pub(crate) mod service_cidrs;
pub(crate) mod storage_migration;
pub(crate) mod token_secrets;
pub(crate) mod trust_bundle;
pub(crate) mod webhook_probe;

pub(crate) use context::ControllerContext;
