//! `kontiki chaos sim --upgrades`.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Result;

use super::releases::Releases;
use super::run::run;
use crate::sim::cli::SimArgs;
use crate::sim::seed_runs::run_seeds;
use crate::verdict::CommandResult;

/// The default simulated time during which faults are injected. It has room for a few upgrades.
pub const FAULT_TIME: Duration = Duration::from_secs(300);

/// Returns the command that prints every event of a seed.
pub fn replay_command(seed: u64, time: Duration) -> String {
    let seconds = time.as_secs();
    format!("kontiki chaos sim --upgrades --from {seed} --seeds 1 --time {seconds}s --verbose")
}

/// Runs many seeds.
///
/// # Errors
/// Fails if a run cannot be carried out, or if the command was interrupted before any run failed.
pub fn sim(args: &SimArgs, interrupted: &AtomicBool) -> Result<CommandResult> {
    let time = args.time.unwrap_or(FAULT_TIME);
    let releases = Releases::sign()?;
    let replay = |seed| replay_command(seed, time);
    run_seeds(args, interrupted, replay, |seed| run(&releases, seed, time))
}
