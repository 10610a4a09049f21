//! A search for conditions under which the store could take writes and does not, or changes its
//! leader for no gain.
//!
//! A run puts real members through a series of drawn conditions, each of which describes every link,
//! disk and process at once.
//!
//! - `conditions`: the conditions as data, and how they are drawn.
//! - `expectation`: what the conditions alone say must happen. It knows nothing of the store.
//! - `phase`: holds one set of conditions, and compares what happens with the expectation.
//! - `testbed`: the members and their writers, to which conditions are applied.
//! - `run`: one run from a seed to its verdict.
//! - [`cli`]: runs many seeds.

pub mod cli;
mod conditions;
mod expectation;
mod phase;
mod run;
mod testbed;
#[cfg(test)]
mod tests;

pub(crate) use conditions::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES};
pub(crate) use expectation::best_commit_time;
pub(crate) use run::draw_with_progress;
pub use run::run;
