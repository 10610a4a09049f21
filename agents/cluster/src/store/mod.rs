//! The store member inside `kontiki server` and `kontiki store`.
//!
//! - `config`: builds the member's configuration from a server's flags.
//! - `lock`: finds the process that is using a data directory.

pub mod config;
pub mod lock;
