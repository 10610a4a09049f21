//! The messages of custom resources.
//!
//! - `codec`: converts between JSON and a message.
//! - `schema`: derives the message from the CRD's schema.

pub(crate) mod codec;
pub(crate) mod schema;
