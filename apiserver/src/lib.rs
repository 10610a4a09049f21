//! The Kubernetes API server, on top of a [`Kv`](kontiki_base::kv::Kv) store. Two front ends, REST
//! and gRPC, share one TLS port, one chain of filters and the same verbs for every resource type.
//!
//! The modules are layers. Each uses only those that follow it in this list:
//!
//! - `server`: the configuration, the listener and the health checks. It builds all other parts.
//! - `import`: converts what kube-apiserver stored, to migrate a cluster.
//! - `controllers`: the server's own loops, such as bootstrap objects, CRDs and CSR signing.
//! - `filters`: the handler chain that every request passes, from authentication to authorization.
//! - `metrics`: the Prometheus metrics.
//! - `grpc`, `rest`: the front ends, which decode a request, call a verb and encode the result.
//! - `discovery`: the discovery, OpenAPI, version and token issuer documents.
//! - `subresources`: binding, eviction, scale, tokens and reviews.
//! - `history`: records and reads the object history.
//! - `verbs`: get, list, watch, create, update, patch, delete and transact.
//! - `admission`: the admission chain, without whose approval no write can be committed.
//! - `faults`: the API faults of chaos experiments and of test suites.
//! - `extensions`: CRDs and aggregated APIs.
//! - `authn`, `authz`: authentication and authorization.
//! - `response`: HTTP and gRPC responses, and their compression.
//! - `audit`: the audit log and the audit webhook.
//! - `egress`: connections to nodes, pods, Services and webhooks.
//! - `request`: the grammar of a request: path, query, body and options.
//! - `storage`: the store, the watch cache, encryption at rest and the served resource types.
//! - `memory`: what a request reserves of the server's memory, and where it runs.
//! - `certificates`, `websocket`, `util`, `error`: code that knows nothing about the other layers.
//!
//! Resource types and their rules are defined in `kontiki-registry`. This crate does not hard-code
//! anything that the resource table can provide.

mod admission;
mod audit;
mod authn;
mod authz;
mod certificates;
mod controllers;
mod discovery;
mod egress;
mod error;
mod extensions;
mod faults;
mod filters;
mod grpc;
mod history;
mod import;
mod memory;
mod metrics;
mod request;
mod response;
mod rest;
mod server;
mod storage;
mod subresources;
mod util;
mod verbs;
mod websocket;

pub use admission::inputs::SERVICE_ALLOCATION_KEY;
pub use admission::settings::AdmissionSettings;
pub use audit::backend::AuditSettings;
pub use audit::cluster_calls::{audit_detail, audit_name};
pub use audit::log_file::{AuditLogMode, AuditLogSettings};
pub use audit::webhook::AuditWebhookSettings;
pub use authn::credentials::StaticToken;
pub use authn::oidc::provider::OidcSettings;
pub use authn::token_file::TokenFileError;
pub use authn::webhook::TokenWebhookSettings;
pub use authz::config::{AuthorizationSettings, AuthorizationWebhookSettings, KubeconfigLoader};
pub use certificates::signer::{SigningSettings, certificate_with_groups};
pub use controllers::bootstrap::ServiceNetwork;
pub use controllers::kubernetes_endpoints::{EndpointState, EndpointStates};
pub use egress::remote::{RemoteSettings, RemoteSettingsLoader};
pub use egress::tls::ClientIdentity;
pub use egress::tunnels::TunnelRelay;
pub use egress::webhook_health::UnreachableWebhook;
pub use error::StartError;
pub use faults::seeded::{SEEDED_KINDS, SeededFaultSettings, SeededFaults, SeededKind};
pub use filters::flow_control::controller::FlowControlSettings;
pub use grpc::proto_files::{ProtoFile, proto_files};
pub use history::retention::HistorySettings;
pub use import::{ImportError, Imported, ObjectImporter};
pub use kontiki_registry::cel::device::compile as device_selector;
pub use memory::allowance::{MemoryAllowance, MemoryUsage};
pub use metrics::register_build_info;
pub use request::request_info::REQUEST_TIMEOUT;
pub use request::user::Caller;
pub use server::closed_address::CLOSED_ADDRESS_DRAIN_TIME;
pub use server::config::{ApiConfig, CheckFailure, ExtraCheck, ExtraMetrics};
pub use server::handle::{ApiHandle, ApiServer, InProcessApiServer};
pub use server::local::{ConnectionClosed, LocalConnection, LocalConnector};
pub use server::scope::Scope;
pub use server::security::{SecurityConfig, SecuritySettings};
pub use server::tls::TlsConfig;
pub use storage::cache::capacity::ObjectLimits;
pub use storage::encryption::ca_keys::CaKeyCipher;
pub use storage::encryption::cluster_keys::ClusterKeys;
pub use storage::encryption::providers::KeyNames;
