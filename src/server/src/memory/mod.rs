//! The memory budget of a server.
//!
//! - `system`: reads the process's memory usage and limit.
//! - `budget`: each consumer's share, and the response to memory pressure.
//! - `manager`: the background task that enforces the budget and reports the usage.
//! - `threads`: runtimes whose idle threads end soon.

mod budget;
mod manager;
mod system;
mod threads;

pub(crate) use manager::MemoryManager;
pub use manager::{MEMORY_CONSUMERS, standalone_client_memory};
pub use system::disable_huge_pages;
pub use threads::runtime_builder;
