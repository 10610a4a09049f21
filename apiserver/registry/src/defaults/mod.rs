//! API defaulting: fills in the fields that a client may omit, as kube-apiserver's decoder does
//! (`pkg/apis/*/v1/defaults.go`).
//!
//! Each function runs after every decode and must be idempotent.
//!
//! - [`pod`]: pods and pod templates.
//! - `image`: the default pull policy of an image.
//! - [`workload`]: the kinds that run pods.
//! - [`network`]: Services and the other networking kinds.
//! - [`cluster`]: all other kinds.

pub mod cluster;
mod image;
pub mod network;
pub mod pod;
pub mod workload;
