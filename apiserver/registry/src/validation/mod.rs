//! Validation of API objects: the syntax of names and metadata, and structures that several kinds
//! share.
//!
//! - [`field_value`]: a JSON value with its field path, and the common checks on it.
//! - [`names`], [`meta`]: names, labels and `ObjectMeta`.
//! - [`net`], [`indexes`]: IP addresses, and the index lists of Jobs.
//! - [`pod`], [`pvc`], [`pv`]: the specs of pods, PVCs and PersistentVolumes.
//! - [`signer`]: signer names, and the other fields that pods share with certificate kinds.
//! - [`status`], [`scale`]: writes to subresources.

pub mod field_value;
pub mod indexes;
pub mod meta;
pub mod names;
pub mod net;
pub mod pod;
pub mod pv;
pub mod pvc;
pub mod scale;
pub mod signer;
pub mod status;
