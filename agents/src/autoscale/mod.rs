//! The loops around the autoscalers of `kontiki-control`.
//!
//! | file | what it holds |
//! |---|---|
//! | `state.rs` | what they know besides objects |
//! | `usage.rs` | the last sample of every node |
//! | `pods.rs` | HorizontalPodAutoscalers: read the scale, decide, write |
//! | `vertical.rs` | VerticalPodAutoscalers: sample, recommend, keep the history |
//! | `adapters.rs` | custom and external metrics |
//! | `nodes.rs` | node groups: ask the provider, decide, carry out |
//! | `provider.rs`, `external.rs` | who makes machines; one that is reached by `externalgrpc` |

mod adapters;
mod external;
pub(crate) mod nodes;
pub(crate) mod pods;
mod provider;
mod state;
mod usage;
pub(crate) mod vertical;

pub use external::External;
pub use provider::{Answer, Provider};
pub use state::Autoscaling;
