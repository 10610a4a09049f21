//! The packet rules of a node as pure functions: Services and their endpoints say where connections go, network policies which of them may.
//!
//! | file | what it holds |
//! |---|---|
//! | [`range`] | ranges of addresses |
//! | [`door`] | where Services answer, and what lies behind |
//! | `offer.rs` | what a node must know of Services and slices |
//! | `ways.rs` | which endpoints are behind which door: policies, readiness, hints |
//! | [`reserved`] | ports that the cluster needs, which no Service may take |
//! | [`rules`] | the table, its chains and elements, in the words of `nft` |
//! | [`elements`] | changes of single elements |
//! | [`state`] | what is known of Services, and what has changed |
//! | `policy.rs` | a network policy as rules |
//! | [`policies`] | what is known of policies and pods, and what has changed |

pub mod door;
pub mod elements;
mod offer;
pub mod policies;
mod policy;
pub mod range;
pub mod reserved;
pub mod rules;
pub mod state;
mod ways;

pub use door::{Door, Place, Protocol};
pub use policies::Policies;
pub use range::Range;
pub use state::{Check, Proxy, ServiceRef, Update};
