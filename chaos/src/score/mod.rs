//! `kontiki chaos score`: enables each mutant in turn, runs simulation seeds until a check catches
//! it, and reports the mutation score.
//!
//! Control seeds run first without a mutant, because the score is meaningless if the checks report
//! false positives.
//!
//! - [`sim_runner`]: runs the trials on the simulation.
//! - [`cell`]: runs a trial with real processes.

pub mod cell;
pub mod sim_runner;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_control::plural::counted;
use serde::Serialize;

use crate::mutants::{CATALOGUE, Mutant, Needs, find};
use crate::plan::HumanDuration;
use crate::real::args::parse_duration;
use crate::sim::cli::{plan_replay_command, replay_command};
use crate::sim::schedule::scenario::Scenario;
use crate::sim::{liveness, upgrade};

/// Arguments of `kontiki chaos score`.
#[derive(Debug, Args)]
pub struct ScoreArgs {
    /// Test only the mutants with these IDs
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    pub only: Vec<String>,

    /// CPU time budget per mutant. A mutant that is not caught within it has survived
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "40s")]
    pub budget: HumanDuration,

    /// Maximum number of seeds per mutant
    #[arg(long, default_value_t = 200)]
    pub seeds: u64,

    /// Number of control seeds to run first without a mutant. All of them must pass
    #[arg(long, default_value_t = 5)]
    pub control: u64,

    /// First seed to run
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub from: u64,

    /// Simulated duration of fault injection in each run
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "20s")]
    pub time: HumanDuration,

    /// Number of nodes in the simulated clusters that test control-plane mutants
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u8).range(1..=100)
    )]
    pub nodes: u8,

    /// Write the history and report of each mutant's first counterexample to DIR/<mutant ID>
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// Also write the result to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// The result of running one seed.
#[derive(Clone, Debug, Default)]
pub struct TrialResult {
    /// The violated rules by name, each with a description of the violation.
    pub violations: BTreeMap<String, String>,
    /// Why the run proves nothing, as when this machine cannot inject its fault.
    pub inconclusive: Option<String>,
    pub cpu_time: Duration,
}

/// The kind of run in which a mutant is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrialSetup {
    /// The seed's schedule in a cluster with this many nodes. With 0 nodes, only the store runs.
    Nodes(u8),
    /// The first [`LONG_RUN_DURATION`] of the plan [`LONG_RUN_PLAN`].
    LongRun,
    /// Like [`Self::Nodes`], but only the seeds that begin with this scenario.
    Scenario(Scenario, u8),
    /// This cell of the matrix, with real processes. It has no seeds.
    Cell(&'static str),
    /// The simulation of upgrades.
    Upgrades,
    /// The search for liveness failures.
    Liveness,
}

/// The plan for mutants that show only after minutes.
pub const LONG_RUN_PLAN: &str = "long-running";

/// Long enough for the first service account token in [`LONG_RUN_PLAN`] to expire, and for the
/// renewal of its first pod certificate to be overdue.
pub const LONG_RUN_DURATION: HumanDuration = HumanDuration(Duration::from_secs(1_320));

/// Ends the search for seeds with a scenario, which a short `--time` rules out.
const MAX_SEED_RANGE: u64 = 1_000_000;

impl TrialSetup {
    /// Returns the command that replays `seed`. `time` is the duration of a seeded schedule.
    pub fn replay_command(self, seed: u64, time: Duration) -> String {
        match self {
            Self::Nodes(nodes) | Self::Scenario(_, nodes) => replay_command(seed, time, nodes),
            Self::Cell(cell) => format!("kontiki chaos matrix '^{cell}$'"),
            Self::Upgrades => upgrade::cli::replay_command(seed, upgrade::cli::FAULT_TIME),
            Self::Liveness => liveness::cli::replay_command(seed),
            Self::LongRun => plan_replay_command(seed, LONG_RUN_PLAN, Some(LONG_RUN_DURATION.0)),
        }
    }

    /// Returns the first `count` seeds that have this setup.
    fn seeds(self, args: &ScoreArgs, count: u64) -> Vec<u64> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let candidates = args.from..args.from.saturating_add(MAX_SEED_RANGE);
        match self {
            Self::Nodes(_) | Self::LongRun | Self::Upgrades | Self::Liveness => {
                candidates.take(count).collect()
            }
            Self::Cell(_) => candidates.take(count.min(1)).collect(),
            Self::Scenario(scenario, nodes) => candidates
                .filter(|seed| Scenario::of_seed(*seed, args.time.0, nodes) == Some(scenario))
                .take(count)
                .collect(),
        }
    }
}

/// Runs seeds with a mutant enabled. Tests replace the simulation with a fake.
pub trait TrialRunner {
    /// Enables the mutant with this number and disables all others. 0 disables all mutants.
    fn enable_mutant(&mut self, number: u32);
    /// Runs one seed.
    ///
    /// # Errors
    /// Fails if the run cannot be carried out.
    fn run_trial(&mut self, seed: u64, setup: TrialSetup) -> Result<TrialResult>;
    /// Writes the history and report of the last run into `dir`, labelled with `mutant`.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    fn save_last_run(&mut self, mutant: &Mutant, dir: &Path) -> Result<()>;
    /// Returns how often the mutant's sites were reached since it was enabled.
    fn site_hits(&self) -> u64;
}

/// The result of testing one mutant.
#[derive(Clone, Debug, Serialize)]
pub struct MutantResult {
    /// The mutant's ID.
    pub id: &'static str,
    /// The rules that were violated in the first failing run. Empty if the mutant survived.
    pub caught_by: Vec<String>,
    /// Whether `caught_by` includes one of the mutant's expected checks.
    pub expected: bool,
    /// The description of the first violation.
    pub seen: String,
    /// The seed of the failing run.
    pub seed: Option<u64>,
    /// The number of seeds that ran.
    pub seeds: u64,
    /// The CPU time of those runs, in seconds.
    pub cpu_s: f64,
    /// How often the mutant's sites were reached in simulations.
    pub reached: u64,
    /// The cell of the matrix in which the mutant was tested, if it needs real processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cell: Option<&'static str>,
    /// Why the mutant could not be tested. It then counts as not caught.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untested: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Score {
    pub rows: Vec<MutantResult>,
}

impl Score {
    /// Returns the number of mutants that were caught.
    pub fn caught_count(&self) -> usize {
        self.rows
            .iter()
            .filter(|result| !result.caught_by.is_empty())
            .count()
    }

    /// Formats the results as a Markdown table, for the terminal and the README.
    pub fn markdown_table(&self) -> String {
        let mut out = String::from(
            "| mutant | description | caught by | seeds | CPU s |\n|---|---|---|---|---|\n",
        );
        for result in &self.rows {
            let description = find(result.id).map_or("", |m| m.description);
            let caught_by = match (result.caught_by.is_empty(), result.expected) {
                (true, _) if result.untested.is_some() => "**not tested**".to_owned(),
                (true, _) if result.reached == 0 && result.cell.is_none() => {
                    "survived: never reached".to_owned()
                }
                (true, _) => "**survived**".to_owned(),
                (false, true) => result.caught_by.join(", "),
                (false, false) => format!("{} (unexpected check)", result.caught_by.join(", ")),
            };
            out += &format!(
                "| {} | {description} | {caught_by} | {} | {:.1} |\n",
                result.id, result.seeds, result.cpu_s
            );
        }
        out
    }
}

/// Returns the mutants with the IDs in `only`, or all mutants if `only` is empty.
fn select_mutants(only: &[String]) -> Result<Vec<&'static Mutant>> {
    if only.is_empty() {
        return Ok(CATALOGUE.iter().collect());
    }
    only.iter()
        .map(|id| {
            find(id).with_context(|| {
                format!("unknown mutant {id:?}; run `kontiki chaos list` to see all mutants")
            })
        })
        .collect()
}

/// Runs the control seeds, then tests each selected mutant and passes its result to `on_result`.
///
/// # Errors
/// Fails if a control run reports a violation, or if a run cannot be carried out.
pub fn compute_score(
    args: &ScoreArgs,
    runner: &mut dyn TrialRunner,
    mut on_result: impl FnMut(&MutantResult),
) -> Result<Score> {
    let mutants = select_mutants(&args.only)?;
    runner.enable_mutant(0);
    let setups: BTreeSet<TrialSetup> = mutants
        .iter()
        .map(|mutant| trial_setup(args, mutant))
        .collect::<Result<_>>()?;
    let control_runs = setups.into_iter().flat_map(|setup| {
        let seeds = setup.seeds(args, args.control).into_iter();
        seeds.map(move |seed| (setup, seed))
    });
    for (setup, seed) in control_runs {
        let trial = runner.run_trial(seed, setup)?;
        if let Some((rule, detail)) = trial.violations.first_key_value() {
            let command = setup.replay_command(seed, args.time.0);
            bail!(
                "control seed {seed} violates {rule} without a mutant: {detail}\nfix this first; \
                 to reproduce: `{command}`"
            );
        }
    }
    let mut rows = Vec::new();
    for mutant in mutants {
        runner.enable_mutant(kontiki_base::mutant::parse_id(mutant.id));
        let result = test_mutant(args, mutant, runner)?;
        runner.enable_mutant(0);
        on_result(&result);
        rows.push(result);
    }
    Ok(Score { rows })
}

fn trial_setup(args: &ScoreArgs, mutant: &Mutant) -> Result<TrialSetup> {
    Ok(match mutant.needs {
        Some(Needs::Cell(cell)) => TrialSetup::Cell(cell),
        Some(Needs::Scenario(name)) => match Scenario::from_name(name) {
            Some(Scenario::Backups) => TrialSetup::Scenario(Scenario::Backups, 0),
            Some(scenario) => TrialSetup::Scenario(scenario, args.nodes),
            None => bail!("{} needs the unknown scenario {name}", mutant.id),
        },
        None if mutant.needs_upgrades() => TrialSetup::Upgrades,
        None if mutant.needs_liveness() => TrialSetup::Liveness,
        None if mutant.needs_long_run() => TrialSetup::LongRun,
        None if mutant.is_store_only() => TrialSetup::Nodes(0),
        None => TrialSetup::Nodes(args.nodes),
    })
}

/// Runs seeds until a check catches the enabled mutant, or until the seed or CPU budget is used up.
fn test_mutant(
    args: &ScoreArgs,
    mutant: &'static Mutant,
    runner: &mut dyn TrialRunner,
) -> Result<MutantResult> {
    let mut result = MutantResult {
        id: mutant.id,
        caught_by: Vec::new(),
        expected: false,
        seen: String::new(),
        seed: None,
        seeds: 0,
        cpu_s: 0.0,
        reached: 0,
        cell: None,
        untested: None,
    };
    let setup = trial_setup(args, mutant)?;
    if let TrialSetup::Cell(cell) = setup {
        result.cell = Some(cell);
    }
    for seed in setup.seeds(args, args.seeds) {
        if result.cpu_s >= args.budget.0.as_secs_f64() {
            break;
        }
        let mut trial = runner
            .run_trial(seed, setup)
            .with_context(|| format!("{} with seed {seed}", mutant.id))?;
        result.seeds += 1;
        result.cpu_s += trial.cpu_time.as_secs_f64();
        result.reached = runner.site_hits();
        result.untested = trial.inconclusive;
        // The score measures the checkers. An assertion next to the mutant's site fails even if
        // they have stopped working.
        if !mutant.expected_checks.contains(&"invariant") {
            trial.violations.remove("invariant");
        }
        if !trial.violations.is_empty() {
            result.seed = Some(seed);
            result.expected = trial
                .violations
                .keys()
                .any(|rule| mutant.expected_checks.contains(&rule.as_str()));
            result.seen = trial
                .violations
                .values()
                .next()
                .cloned()
                .unwrap_or_default();
            result.caught_by = trial.violations.into_keys().collect();
            if let Some(out) = &args.out {
                runner.save_last_run(mutant, &out.join(mutant.id))?;
            }
            break;
        }
    }
    Ok(result)
}

/// Prints one line with a mutant's result.
pub fn print_result(result: &MutantResult) {
    let checks = result.caught_by.join(", ");
    let status = match (result.seed, result.cell, &result.untested) {
        (Some(_), Some(cell), _) => format!("caught in the cell {cell} by {checks}"),
        (Some(seed), None, _) => format!("caught with seed {seed} by {checks}"),
        (None, _, Some(reason)) => format!("NOT TESTED: {reason}"),
        (None, None, _) if result.reached == 0 => "SURVIVED: its sites were never reached".into(),
        (None, ..) => "SURVIVED".to_owned(),
    };
    let unexpected = if result.seed.is_some() && !result.expected {
        " (unexpected check)"
    } else {
        ""
    };
    println!(
        "{}  {status}{unexpected}; {}, {:.1} CPU s",
        result.id,
        counted(result.seeds, "run"),
        result.cpu_s
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mutant 1 is caught at seed 2, mutant 2 by an unexpected check, and mutant 3 never. With
    /// `false_positive`, control runs fail too. Mutant 54, and mutant 1 at its other seeds, only
    /// fail an assertion.
    struct FakeRunner {
        enabled_mutant: u32,
        false_positive: bool,
        saved: Vec<&'static str>,
    }

    impl TrialRunner for FakeRunner {
        fn enable_mutant(&mut self, number: u32) {
            self.enabled_mutant = number;
        }

        fn run_trial(&mut self, seed: u64, setup: TrialSetup) -> Result<TrialResult> {
            assert_eq!(
                setup,
                TrialSetup::Nodes(0),
                "these mutants need only the store"
            );
            let rule = match self.enabled_mutant {
                1 if seed == 2 => Some("durable"),
                2 => Some("filter"),
                1 | 54 => Some("invariant"),
                0 if self.false_positive => Some("lease"),
                _ => None,
            };
            let violations = rule
                .map(|rule| (rule.to_owned(), "seen".to_owned()))
                .into_iter()
                .collect();
            Ok(TrialResult {
                violations,
                inconclusive: None,
                cpu_time: Duration::from_secs(1),
            })
        }

        fn save_last_run(&mut self, mutant: &Mutant, _: &Path) -> Result<()> {
            self.saved.push(mutant.id);
            Ok(())
        }

        fn site_hits(&self) -> u64 {
            u64::from(self.enabled_mutant != 3)
        }
    }

    fn fake_runner(false_positive: bool) -> FakeRunner {
        FakeRunner {
            enabled_mutant: 0,
            false_positive,
            saved: Vec::new(),
        }
    }

    fn test_args() -> ScoreArgs {
        let only = ["M01", "M02", "M03"].map(str::to_owned).to_vec();
        ScoreArgs {
            only,
            budget: HumanDuration::secs(5),
            seeds: 100,
            control: 2,
            from: 0,
            time: HumanDuration::secs(1),
            nodes: 3,
            out: Some("somewhere".into()),
            json: None,
        }
    }

    #[test]
    fn mutants_run_until_caught_or_out_of_budget() {
        let mut runner = fake_runner(false);
        let score = compute_score(&test_args(), &mut runner, |_| ()).unwrap();
        assert_eq!(
            runner.saved,
            ["M01", "M02"],
            "only caught mutants have a counterexample to save"
        );
        assert_eq!(score.caught_count(), 2);
        let rows: Vec<_> = score
            .rows
            .iter()
            .map(|r| (r.id, r.seed, r.seeds, r.expected))
            .collect();
        assert_eq!(
            rows,
            [
                ("M01", Some(2), 3, true),
                ("M02", Some(0), 1, false),
                ("M03", None, 5, false)
            ]
        );
        let table = score.markdown_table();
        assert!(
            table.contains("never reached") && table.contains("unexpected check"),
            "{table}"
        );
    }

    #[test]
    fn assertion_catches_only_a_mutant_that_expects_it() {
        let args = ScoreArgs {
            only: vec!["M01".into(), "M54".into()],
            ..test_args()
        };
        let score = compute_score(&args, &mut fake_runner(false), |_| ()).unwrap();
        assert_eq!(score.rows[0].caught_by, ["durable"]);
        assert_eq!(score.rows[1].caught_by, ["invariant"]);
    }

    #[test]
    fn every_mutant_has_seeds_or_a_cell() {
        let args = ScoreArgs {
            time: HumanDuration::secs(20),
            ..test_args()
        };
        let cells = crate::plan::matrix::cells();
        for mutant in CATALOGUE {
            let setup = trial_setup(&args, mutant).unwrap();
            assert_eq!(setup.seeds(&args, 1).len(), 1, "{}", mutant.id);
            if let TrialSetup::Cell(name) = setup {
                assert!(cells.iter().any(|cell| cell.id == name), "{name}");
            }
        }
    }

    #[test]
    fn score_fails_on_false_positive_or_unknown_mutant() {
        let error = compute_score(&test_args(), &mut fake_runner(true), |_| ())
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("lease") && error.contains("fix this first"),
            "{error}"
        );
        let unknown = ScoreArgs {
            only: vec!["M999".into()],
            ..test_args()
        };
        assert!(compute_score(&unknown, &mut fake_runner(false), |_| ()).is_err());
    }
}
