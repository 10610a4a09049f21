//! Per-kind REST strategies: name rule, defaulting, validation, allowed updates and deletion
//! behaviour.
//!
//! Kinds without special behaviour use [`DEFAULT_STRATEGY`]. All others register their [`Strategy`]
//! in [`table`].
//!
//! - [`table`], [`conversion`]: the strategy and storage version of each kind, and conversion
//!   between versions. `hpa_annotations` has the formats that `autoscaling/v1` uses.
//! - Workloads: [`pod`], [`workload`], [`batch`], [`autoscaling`], [`scheduling`].
//! - Networking: [`service`], [`endpoints`], [`network`], [`ip_address`].
//! - Configuration, storage and devices: [`config`], [`storage`], [`device`].
//! - The cluster: [`namespace`], [`node`], [`lease`], [`event`], [`quota`],
//!   [`storage_migration`].
//! - Access control: [`rbac`], [`admission`], [`flow_control`].
//! - Certificates: [`certificates`], [`pod_certificate`], [`trust_bundle`].
//! - API extensions: [`crd`], [`api_service`].

pub mod admission;
pub mod api_service;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod config;
pub mod conversion;
pub mod crd;
pub mod device;
pub mod endpoints;
pub mod event;
pub mod flow_control;
mod hpa_annotations;
pub mod ip_address;
pub mod lease;
pub mod namespace;
pub mod network;
pub mod node;
pub mod pod;
pub mod pod_certificate;
pub mod quota;
pub mod rbac;
pub mod scheduling;
pub mod service;
pub mod storage;
pub mod storage_migration;
pub mod table;
pub mod trust_bundle;
pub mod workload;

use kontiki_tree::Value;

use crate::field::Errors;
pub use crate::resource_type::strategy::{
    DefaultGcPolicy, GenerationPolicy, SelectableField, StatusMetadataPolicy, Strategy,
};
use crate::validation::names::NameRule;

fn noop(_: &mut Value) {}
fn noop_update(_: &mut Value, _: &Value) {}
fn accept_object(_: &Value, _: &mut Errors) {}
fn accept_subresource_update(_: &str, _: &Value, _: &Value, _: &mut Errors) {}
fn accept_update(_: &Value, _: &Value, _: &mut Errors) {}

/// The strategy of a kind without special behaviour: objects are stored as given.
pub const DEFAULT_STRATEGY: Strategy = Strategy {
    name_rule: NameRule::Subdomain,
    generation: GenerationPolicy::Untracked,
    status_metadata: StatusMetadataPolicy::PreserveAll,
    allow_status_on_create: false,
    defaults: noop,
    status_defaults: None,
    prepare_create: noop,
    prepare_update: noop_update,
    prepare_status: noop_update,
    validate: accept_object,
    validate_create: accept_object,
    validate_update: accept_update,
    validate_subresource: accept_subresource_update,
    validate_status: accept_update,
    grace_period: None,
    return_deleted_object: false,
    allow_create_on_update: false,
    allow_unconditional_update: true,
    default_gc_policy: DefaultGcPolicy::Background,
    selectable_fields: &[],
    ttl_seconds: None,
    to_stored: None,
    from_stored: None,
};

/// The default strategy, except that the generation tracks changes to `spec`.
pub const WITH_SPEC_GENERATION: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    ..DEFAULT_STRATEGY
};

/// The default strategy, except that status updates may change labels, annotations, finalizers and
/// owner references.
pub const STATUS_WRITES_METADATA: Strategy = Strategy {
    status_metadata: StatusMetadataPolicy::Writable,
    ..DEFAULT_STRATEGY
};

/// Like [`STATUS_WRITES_METADATA`], and a delete responds with the object.
pub const RETURNS_DELETED_OBJECT: Strategy = Strategy {
    return_deleted_object: true,
    ..STATUS_WRITES_METADATA
};

/// The strategy of custom resources: updates require a resource version, and any change to the
/// content increments the generation.
pub const CUSTOM_RESOURCE: Strategy = Strategy {
    generation: GenerationPolicy::Content,
    allow_unconditional_update: false,
    ..DEFAULT_STRATEGY
};

/// [`DEFAULT_STRATEGY`] as a static, for kinds that are not listed in [`table`].
pub static FALLBACK_STRATEGY: Strategy = DEFAULT_STRATEGY;
/// [`CUSTOM_RESOURCE`] as a static, for the resource types of CRDs.
pub static CUSTOM_RESOURCE_STRATEGY: Strategy = CUSTOM_RESOURCE;
