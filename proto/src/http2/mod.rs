//! The parts of HTTP/2 that servers handle before hyper sees a connection's bytes. Only
//! Kontiki's own crates may use this module.
//!
//! - [`authority`]: repairs the invalid `:authority` headers of Go clients
//! - [`frame`], [`hpack`]: framing and header compression

pub mod authority;
pub mod frame;
pub mod hpack;
