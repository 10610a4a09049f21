//! Node-pressure eviction, following the kubelet's eviction manager. The task that acts on these
//! decisions is in `pod/sync/eviction_manager.rs`.
//!
//! - [`policy`]: the signals and thresholds that the administrator configures
//! - `stats`: measures memory, disk and PIDs
//! - `thresholds`: finds the thresholds that are met
//! - `headroom`: when the trash of local volumes must give way
//! - `rank`: selects the pods to evict, and rejects new pods under pressure

pub(crate) mod headroom;
pub mod policy;
pub(crate) mod rank;
pub(crate) mod stats;
pub(crate) mod thresholds;
