//! Pure functions that read a pod's spec. The pod lifecycle, volumes, devices, cgroups and eviction
//! all use them.
//!
//! - `accessors`: the spec, and its init and regular containers
//! - [`ephemeral`]: ephemeral containers
//! - [`resources`]: requests, limits and the QoS class
//! - [`addresses`]: the pod's IP addresses
//! - [`downward_api`]: the values of `fieldRef` and `resourceFieldRef`
//! - [`expansion`]: `$(NAME)` references

mod accessors;
pub mod addresses;
pub mod downward_api;
pub mod ephemeral;
pub mod expansion;
pub mod resources;

pub(crate) use accessors::is_static_pod_uid;
pub use accessors::{containers, find_container, init_containers, is_sidecar, spec};
