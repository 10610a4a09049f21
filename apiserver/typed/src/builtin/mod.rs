//! The messages of built-in kinds. They have the field numbers and wire types of Kubernetes' own.
//!
//! - `files`: their descriptors.
//! - `encode`: converts JSON text to a message. The decoder is in `kontiki-registry`.

pub(crate) mod encode;
pub(crate) mod files;
