//! A search for conditions under which a cluster could take writes and does not, or moves its leader
//! or its clients for no gain.
//!
//! A run puts real members through a series of drawn conditions, each of which describes every link,
//! disk and process at once.
//!
//! - `conditions`: the conditions as data, and how they are drawn.
//! - `expectation`: what the conditions alone say must happen. It knows nothing of the store.
//! - `phase`: holds one set of conditions, and compares what happens with the expectation.
//! - `testbed`: the members, to which conditions are applied.
//! - `writers`, `servers`: what runs beside each member.
//! - `simulate`: starts a cluster for a run.
//! - `scenarios`: fixed conditions, which are the first seeds.
//! - `run`: one run from a seed to its verdict.
//! - [`cli`]: runs many seeds.

pub mod cli;
mod conditions;
mod expectation;
mod phase;
mod run;
mod scenarios;
mod servers;
mod simulate;
mod testbed;
mod writers;

pub(crate) use conditions::{Conditions, LinkFault, Process, SMALL_PACKET_BYTES};
pub(crate) use expectation::best_commit_time;
pub(crate) use run::draw_with_progress;
pub use run::run;
