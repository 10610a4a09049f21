//! Runs `kontiki chaos score` on the simulation, and on cells of the matrix.

use super::ScoreArgs;
use crate::verdict::CommandResult;

/// Stands in for `kontiki chaos score` in builds without the `mutants` feature.
///
/// # Errors
/// Always fails, with instructions for building with mutants.
#[cfg(not(feature = "mutants"))]
pub fn run(_: &ScoreArgs, _: &str) -> anyhow::Result<CommandResult> {
    anyhow::bail!(
        "this build contains no mutants (release builds never do). Build with mutants in a \
         separate target directory:\n  cargo run --release --features mutants --target-dir \
         target/mutants -- chaos score"
    )
}

#[cfg(feature = "mutants")]
pub use with_mutants::run;

#[cfg(feature = "mutants")]
mod with_mutants {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::time::Duration;

    use anyhow::{Context as _, Result};
    use nix::sys::resource::{UsageWho, getrusage};
    use nix::sys::time::TimeValLike as _;

    use super::{CommandResult, ScoreArgs};
    use crate::history::{Header, History};
    use crate::mutants::{CATALOGUE, MUTANT_ENV_VAR, Mutant, Needs};
    use crate::plan::Plan;
    use crate::report::files::write_history_and_reports;
    use crate::score::{
        LONG_RUN_DURATION, LONG_RUN_PLAN, MutantResult, TrialResult, TrialRunner, TrialSetup, cell,
        compute_score, print_result,
    };
    use crate::sim::cli::schedule_for_seed;
    use crate::sim::run::run as simulate;
    use crate::sim::schedule::Schedule;
    use crate::sim::seed_runs::SeedOutcome;
    use crate::sim::{liveness, upgrade};
    use crate::verdict::Verdict;

    /// Runs mutation trials as simulations.
    struct SimRunner<'a> {
        fault_duration: Duration,
        version: &'a str,
        /// The history of the most recent trial.
        last_history: History,
        /// The events of the most recent trial, if it has no history.
        last_trace: Vec<String>,
        mutant: Option<&'static str>,
        /// Where a cell writes its reports. Without it, they are deleted.
        out: Option<&'a Path>,
    }

    fn process_cpu_time() -> Duration {
        getrusage(UsageWho::RUSAGE_SELF).map_or(Duration::ZERO, |usage| {
            let micros = (usage.user_time() + usage.system_time()).num_microseconds();
            Duration::from_micros(u64::try_from(micros).unwrap_or(0))
        })
    }

    impl SimRunner<'_> {
        fn run_seed(&mut self, run: impl FnOnce() -> Result<SeedOutcome>) -> Result<TrialResult> {
            let cpu_before = process_cpu_time();
            let outcome = run()?;
            self.last_trace = outcome.trace;
            let violations = outcome.violation.into_iter();
            Ok(TrialResult {
                violations: violations
                    .map(|it| (it.check.to_owned(), it.detail))
                    .collect(),
                inconclusive: None,
                cpu_time: process_cpu_time().saturating_sub(cpu_before),
            })
        }

        fn run_cell(&self, name: &str) -> Result<TrialResult> {
            let scratch = tempfile::tempdir()?;
            let dir = self.out.unwrap_or(scratch.path());
            let run = self
                .mutant
                .map_or_else(|| format!("control/{name}"), str::to_owned);
            cell::run(name, self.mutant, &dir.join(run))
        }
    }

    impl TrialRunner for SimRunner<'_> {
        fn enable_mutant(&mut self, number: u32) {
            kontiki_base::mutant::activate(number);
            let mut ids = CATALOGUE.iter().map(|mutant| mutant.id);
            self.mutant = ids.find(|id| kontiki_base::mutant::parse_id(id) == number);
        }

        fn run_trial(&mut self, seed: u64, setup: TrialSetup) -> Result<TrialResult> {
            let schedule = match setup {
                TrialSetup::Cell(name) => return self.run_cell(name),
                TrialSetup::Upgrades => {
                    let releases = upgrade::Releases::sign()?;
                    return self
                        .run_seed(|| upgrade::run(&releases, seed, upgrade::cli::FAULT_TIME));
                }
                TrialSetup::Liveness => return self.run_seed(|| Ok(liveness::run(seed)?.0)),
                TrialSetup::Nodes(nodes) | TrialSetup::Scenario(_, nodes) => {
                    schedule_for_seed(seed, self.fault_duration, nodes)
                }
                TrialSetup::LongRun => Schedule::from_plan(&Plan {
                    seed,
                    duration: LONG_RUN_DURATION,
                    ..Plan::find(LONG_RUN_PLAN)?
                })?,
            };
            let cpu_before = process_cpu_time();
            let outcome = simulate(&schedule, false)?;
            let mut violations: BTreeMap<String, String> = BTreeMap::new();
            for violation in outcome.violations {
                violations
                    .entry(violation.check.to_owned())
                    .or_insert(violation.detail);
            }
            let header = Header {
                commit: self.version.to_owned(),
                replay: setup.replay_command(seed, self.fault_duration),
                ..outcome.history.header
            };
            self.last_history = History {
                header,
                ..outcome.history
            };
            Ok(TrialResult {
                violations,
                inconclusive: None,
                cpu_time: process_cpu_time().saturating_sub(cpu_before),
            })
        }

        fn save_last_run(&mut self, mutant: &Mutant, dir: &Path) -> Result<()> {
            // A cell has written its own reports.
            if matches!(mutant.needs, Some(Needs::Cell(_))) {
                return Ok(());
            }
            if mutant.needs_upgrades() || mutant.needs_liveness() {
                return std::fs::create_dir_all(dir)
                    .and_then(|()| {
                        std::fs::write(dir.join("trace.txt"), self.last_trace.join("\n"))
                    })
                    .with_context(|| {
                        format!("cannot write the counterexample to {}", dir.display())
                    });
            }
            let mut history = std::mem::take(&mut self.last_history);
            history.header.mutant = format!("{}: {}", mutant.id, mutant.description);
            history.header.replay =
                format!("{MUTANT_ENV_VAR}={} {}", mutant.id, history.header.replay);
            write_history_and_reports(dir, &history)
                .with_context(|| format!("cannot write the counterexample to {}", dir.display()))
        }

        fn site_hits(&self) -> u64 {
            kontiki_base::mutant::hit_count()
        }
    }

    /// Runs `kontiki chaos score`, which passes if all mutants were caught. `version` is
    /// recorded in saved histories.
    ///
    /// # Errors
    /// Fails if a control run without a mutant reports a violation, or if the result cannot be
    /// written.
    pub fn run(args: &ScoreArgs, version: &str) -> Result<CommandResult> {
        let mut runner = SimRunner {
            fault_duration: args.time.0,
            version,
            last_history: History::default(),
            last_trace: Vec::new(),
            mutant: None,
            out: args.out.as_deref(),
        };
        eprintln!(
            "running {} control seeds without a mutant, then each mutant until it is caught",
            args.control
        );
        let score = compute_score(args, &mut runner, |result: &MutantResult| {
            print_result(result);
            if !result.seen.is_empty() {
                println!("     {}", result.seen.chars().take(160).collect::<String>());
            }
        })?;
        println!("\n{}", score.markdown_table());
        let caught = score.caught_count();
        let total = score.rows.len();
        println!(
            "score: {caught} of {total} mutants caught ({} %)",
            100 * caught / total.max(1)
        );
        if let Some(path) = &args.json {
            std::fs::write(path, serde_json::to_vec_pretty(&score)?)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        let verdict = if caught == total {
            Verdict::Pass
        } else {
            Verdict::Violation
        };
        Ok(verdict.with(serde_json::to_value(&score)?))
    }
}
#[cfg(all(test, feature = "mutants"))]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        args: ScoreArgs,
    }

    /// Computes the score without building the whole binary: `KONTIKI_SCORE="--only M08" cargo test
    /// -p kontiki-chaos --features mutants -- --ignored --nocapture score_catches_all_mutants`.
    #[test]
    #[ignore = "takes as long as `kontiki chaos score`"]
    fn score_catches_all_mutants() {
        let cli_args = std::env::var("KONTIKI_SCORE").unwrap_or_default();
        let cli_args =
            TestCli::parse_from(std::iter::once("score").chain(cli_args.split_whitespace()));
        assert_eq!(
            run(&cli_args.args, "test").unwrap().exit_code,
            0,
            "some mutants survived"
        );
    }
}
