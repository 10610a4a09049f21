//! The Kubernetes API surface as data and pure functions: no async, no clock, no randomness, no
//! I/O.
//!
//! API objects are represented as [`kontiki_tree::Value`]s whose top level is a JSON object.
//!
//! # The steps of a write
//!
//! - [`decode`], [`patch`], [`protobuf`]: request bodies, patches, and the protobuf encoding.
//! - [`admission`]: built-in admission plugins, as functions of the object and a little context.
//! - [`dynamic_admission`]: admission webhooks and admission policies.
//! - [`before_write`]: the steps that prepare a request's object for storage.
//! - `stored_form`: Go's zero values, and updates that only spell stored content differently.
//! - [`write_preconditions`], [`delete`]: the decision table for write preconditions, and deletion.
//! - [`warnings`], [`gaps`]: warnings about objects that are still accepted, and about fields that
//!   are stored but have no effect yet.
//! - [`disabled_fields`]: dropping or rejecting fields whose feature gate is off.
//!
//! # Reads and discovery
//!
//! - [`selector`]: label and field selectors.
//! - [`printers`]: `kubectl get` tables.
//! - [`discovery`], [`openapi`]: discovery and OpenAPI documents.
//! - [`aggregation`]: aggregated APIs (`APIService`).
//!
//! # Access control
//!
//! - [`authz`], [`rbac`]: built-in authorization rules, and RBAC.
//! - [`csr`], [`flow_control`], [`audit`]: CSR signer rules, API Priority and Fairness, and the
//!   audit policy.
//!
//! # Resource types
//!
//! - [`resource_type`], [`resource_table`]: the served resource types. REST, gRPC, discovery,
//!   storage and tests all read this table.
//! - [`strategy`]: per-kind behaviour: name rules, defaulting, validation, immutability and
//!   deletion.
//! - [`defaults`]: the defaulting functions that the strategies call.
//! - [`status`]: API errors, with the same messages as kube-apiserver.
//!
//! # Foundations, which know no resource type
//!
//! - [`structural`]: structural schemas of custom resources: pruning, defaulting, validation, and
//!   checks of the schema in a CRD.
//! - [`cel`]: evaluation of user-written CEL expressions.
//! - [`schema`]: the generated schema of the built-in API, with type checks, unknown field
//!   detection and pruning.
//! - [`validation`], [`field`]: validation that several kinds share, and field errors.
//! - `attributes`: the user and the target of a request.
//! - [`json`], [`time`], [`quantity`]: JSON accessors, timestamps and resource quantities.
//! - [`partial_json`]: parsing only some fields of an object.

pub mod admission;
pub mod aggregation;
mod attributes;
pub mod audit;
pub mod authz;
pub mod before_write;
pub mod cel;
pub mod csr;
pub mod decode;
pub mod defaults;
pub mod delete;
pub mod disabled_fields;
pub mod discovery;
pub mod duration;
pub mod dynamic_admission;
pub mod field;
pub mod flow_control;
pub mod gaps;
pub mod json;
pub mod openapi;
pub mod partial_json;
pub mod patch;
pub mod printers;
pub mod protobuf;
pub mod rbac;
pub mod resource_table;
pub mod resource_type;
pub mod schema;
pub mod selector;
pub mod status;
mod stored_form;
pub mod strategy;
pub mod structural;
pub mod time;
pub mod validation;
pub mod warnings;
pub mod write_preconditions;

pub use kontiki_machinery::quantity;
