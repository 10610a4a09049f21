//! What a run needs from the machine that it runs on, and the clean-up afterwards.
//!
//! - [`native`]: two C helpers, compiled on demand.
//! - [`run_scope`]: finds and removes the resources of a run.
//! - [`watchdog`]: reverts faults and cleans up if the harness dies.

pub(crate) mod native;
pub(crate) mod run_scope;
pub(crate) mod watchdog;
