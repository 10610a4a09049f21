//! Runs many seeds of a simulation that has no schedule and no history, and prints the verdict.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_base::env::Env as _;
use kontiki_cli::format_table;
use kontiki_control::plural::counted;
use kontiki_proto::env::SystemEnv;
use serde_json::json;

use super::cli::SimArgs;
use crate::check::Violation;
use crate::verdict::{CommandResult, Verdict};

/// The number of events before a violation that are printed without `--verbose`.
const TRACE_TAIL: usize = 30;

#[derive(Debug, PartialEq)]
pub struct SeedOutcome {
    /// A run ends at its first violation.
    pub violation: Option<Violation>,
    /// How often each kind of fault was injected.
    pub faults: BTreeMap<&'static str, u64>,
    pub simulated: Duration,
    pub trace: Vec<String>,
}

/// Calls `run` with each seed that `args` asks for.
///
/// # Errors
/// Fails if a run cannot be carried out, or if the command was interrupted before any run failed.
pub fn run_seeds(
    args: &SimArgs,
    interrupted: &AtomicBool,
    replay_command: impl Fn(u64) -> String,
    mut run: impl FnMut(u64) -> Result<SeedOutcome>,
) -> Result<CommandResult> {
    let first_seed = match args.fresh {
        true => u64::try_from(SystemEnv::new().now_wall().0)?,
        false => args.from,
    };
    let mut faults: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failed = Vec::new();
    let mut runs = 0_u64;
    let mut passed = 0_u64;
    while runs < args.seeds && (args.keep_going || failed.is_empty()) {
        if interrupted.load(Ordering::Relaxed) {
            ensure!(
                !failed.is_empty(),
                "interrupted: completed {runs} runs for {} requested seeds",
                args.seeds
            );
            break;
        }
        let seed = first_seed.wrapping_add(runs);
        let mut outcome = run(seed)?;
        if args.twice > 0 && runs.is_multiple_of(args.twice) && run(seed)? != outcome {
            outcome.violation = Some(Violation::new("same-seed", "the second run was different"));
        }
        runs += 1;
        let injected: u64 = outcome.faults.values().sum();
        for (kind, count) in outcome.faults {
            *faults.entry(kind).or_default() += count;
        }
        if args.verbose {
            outcome.trace.iter().for_each(|line| println!("{line}"));
            println!(
                "seed {seed}: {:?}, {}",
                outcome.simulated,
                counted(injected, "fault")
            );
        }
        let Some(violation) = outcome.violation else {
            passed += u64::from(injected > 0);
            continue;
        };
        println!("REPRODUCE: {}", replay_command(seed));
        let tail = &outcome.trace[outcome.trace.len().saturating_sub(TRACE_TAIL)..];
        tail.iter()
            .filter(|_| !args.verbose)
            .for_each(|line| println!("{line}"));
        println!("  VIOLATION {violation}");
        failed.push(format!("seed {seed}: {violation}"));
    }
    let rows = faults
        .iter()
        .map(|(kind, count)| [(*kind).to_owned(), count.to_string()]);
    println!("{}", format_table(["FAULT", "INJECTED"], rows));
    println!("verdict: {passed} of {} passed", counted(runs, "run"));
    failed.iter().for_each(|line| println!("FAILED {line}"));
    let verdict = match (failed.len(), passed) {
        (0, 0) => Verdict::Vacuous,
        (0, _) => Verdict::Pass,
        _ => Verdict::Violation,
    };
    let vacuous = runs - passed - failed.len() as u64;
    let faults = faults
        .into_iter()
        .map(|(kind, count)| (kind, json!({ "injected": count })));
    Ok(verdict.with(json!({
        "runs": runs,
        "passed": passed,
        "vacuous": vacuous,
        "failed": failed,
        "faults": BTreeMap::from_iter(faults),
    })))
}
