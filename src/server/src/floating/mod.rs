//! The API's floating address, which one fit server holds at a time.
//!
//! The holder needs a lease from a majority of the voters. The lease lives in memory and travels with
//! the members' vitals, so it costs no write, and it does not depend on who leads. The holder has the
//! address in its kernel only for a second at a time. A lease outlasts that second, so the address is
//! gone from a server that is frozen or cut off before another one can take it.
//!
//! - `lease`: the protocol. Pure.
//! - `holder`: runs the protocol on a server with `--floating-address`.
//! - `interface`: the address on a real interface.

mod holder;
mod interface;
mod lease;
#[cfg(test)]
mod tests;

pub(crate) use holder::{Holder, Readiness, SharedLease};
pub(crate) use interface::SystemInterface;
pub use interface::{ADDRESS_LIFETIME, Interface};
