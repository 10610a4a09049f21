//! The host facilities from which clusters on one machine are built.
//!
//! - [`tool`]: runs commands such as `ip`, `nft` and `mount`.
//! - [`netns`]: named network namespaces, and the bridge that connects them.
//! - [`ports`]: picks free ports.
//! - `lock`: named locks between processes.
//! - `routes`: the host's routing table.

pub(crate) mod lock;
pub mod netns;
pub mod ports;
pub(crate) mod routes;
pub mod tool;
