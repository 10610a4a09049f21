//! The messages of custom resources.
//!
//! - `codec`: converts between JSON and a message.
//! - `encode`: writes the message.
//! - `restore`: keeps what the message cannot express across an update.
//! - `schema`: derives the message from the CRD's schema.

pub(crate) mod codec;
mod encode;
mod restore;
pub(crate) mod schema;
