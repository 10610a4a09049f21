//! `kontiki chaos sim --liveness`.

use std::sync::atomic::AtomicBool;

use anyhow::Result;

use super::run::run;
use crate::sim::cli::SimArgs;
use crate::sim::seed_runs::run_seeds;
use crate::verdict::CommandResult;

/// Returns the command that prints the events of a seed.
pub fn replay_command(seed: u64) -> String {
    format!("kontiki chaos sim --liveness --from {seed} --seeds 1 --verbose")
}

/// Runs many seeds.
///
/// # Errors
/// Fails if a run cannot be carried out, or if the command was interrupted before any run failed.
pub fn sim(args: &SimArgs, interrupted: &AtomicBool) -> Result<CommandResult> {
    let mut outages = Vec::new();
    let mut impossible = 0;
    let mut last_seed = None;
    let result = run_seeds(args, interrupted, replay_command, |seed| {
        let (outcome, measured) = run(seed)?;
        // The determinism check repeats a seed.
        if last_seed.replace(seed) != Some(seed) {
            outages.extend(measured.outages);
            impossible += measured.impossible;
        }
        Ok(outcome)
    })?;
    outages.sort_unstable();
    if let Some(longest) = outages.last() {
        let possible = outages.len();
        println!(
            "progress was possible under {possible} of {} lasting conditions; the longest time \
             without a write had a median of {:.1?}, a 90th percentile of {:.1?} and a maximum of \
             {longest:.1?}",
            possible as u64 + impossible,
            outages[possible / 2],
            outages[possible * 9 / 10],
        );
    }
    Ok(result)
}
