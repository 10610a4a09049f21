//! Device plugins: programs on the node offer hardware as an extended resource, and containers that ask for it get some to themselves.
//!
//! | file | what it does |
//! |---|---|
//! | `inventory.rs` | what the plugins offer |
//! | `register.rs` | the socket where they make themselves known, and the Node's capacity |
//! | `allocate.rs` | which container has which device |

mod allocate;
mod inventory;
mod register;

pub(crate) use allocate::{allocate, give, release};
pub(crate) use inventory::Inventory;
pub(crate) use register::look_after;
