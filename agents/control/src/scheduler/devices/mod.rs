//! Dynamic resource allocation (DRA): filters nodes by a pod's ResourceClaims and allocates devices
//! (kube-scheduler's DynamicResources plugin).
//!
//! - `selectors`: CEL device selectors, with cached results for each ResourceSlice.
//! - `inventory`: DeviceClasses, ResourceSlices and ResourceClaims, and which devices are
//!   accessible and allocated.
//! - `pool_validation`: whether the slices of a pool are complete and consistent.
//! - `requests`: the requests of claims, each with its candidate devices.
//! - `shares`: the capacity that allocations consume of a device that several claims can use.
//! - `search`: finds a set of devices that satisfies all constraints.
//! - `allocation`: converts that set to a claim's `status.allocation`.
//! - `binding`: the conditions that allocated devices must meet before their pod is bound.
//! - `extended_claim`: the claim that is generated for a pod's extended resources.
//! - `pod_claims`: the filter for one pod, and the writes that precede its binding.

mod allocation;
mod binding;
mod extended_claim;
mod inventory;
mod pod_claims;
mod pool_validation;
mod requests;
mod search;
mod selectors;
mod shares;

pub use inventory::DeviceInventory;
pub use pod_claims::{PodClaims, awaits_generated_claim, release_claims};
pub use selectors::{CompileSelector, SelectorError};
