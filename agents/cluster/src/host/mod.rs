//! The machine on which this process runs.
//!
//! - `address`: its name and IP address, and the server addresses that users specify.
//! - `environment`: its environment variables, and a service's environment file.
//! - `file_lock`: waits for a file lock.
//! - `files`: reads files, and writes them atomically.
//! - `paths`: the default locations of Kontiki's files.
//! - `systemctl`: runs that command.
//! - `tcp_proxy`: forwards connections from a local port.

pub mod address;
pub mod environment;
pub mod file_lock;
pub mod files;
pub mod paths;
pub mod systemctl;
pub mod tcp_proxy;
