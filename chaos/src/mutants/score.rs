//! `kontiki chaos score`: plants one bug after the other, runs seeds of the simulation until a check notices, and counts.
//!
//! First the same seeds run without any bug: a harness that accuses the innocent measures nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use serde::Serialize;

use super::{CATALOGUE, Mutant, find};
use crate::plan::Span;
use crate::sim::cli::{words, words_of_plan};

/// `kontiki chaos score`.
#[derive(Debug, Args)]
pub struct ScoreArgs {
    /// Only these planted bugs, by id
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    pub only: Vec<String>,

    /// CPU time for each bug; when it is over the bug has survived
    #[arg(long, value_name = "TIME", default_value = "40s")]
    pub budget: Span,

    /// At most so many seeds for each bug
    #[arg(long, default_value_t = 200)]
    pub seeds: u64,

    /// Seeds that are first run without any bug; all must hold
    #[arg(long, default_value_t = 5)]
    pub control: u64,

    /// The first seed
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    pub from: u64,

    /// Simulated time with faults in each run
    #[arg(long, value_name = "TIME", default_value = "20s")]
    pub time: Span,

    /// Nodes of the simulated clusters in which bugs of the control plane are looked for
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: u8,

    /// Write the history and the report of each bug's first counterexample into a folder of its name in here
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// Write the result here, too (JSON)
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// What one run of a seed came to.
#[derive(Clone, Debug, Default)]
pub struct Trial {
    /// The names of the rules that were broken, each with what was seen.
    pub broken: BTreeMap<String, String>,
    /// CPU time.
    pub cpu: Duration,
}

/// The kind of run in which a bug is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    /// The schedule of the seed, in a cluster with so many nodes; with none, in the store alone.
    Nodes(u8),
    /// The first [`LONG_RUN`] of the plan [`LONG_PLAN`].
    LongRun,
}

/// The plan for bugs that show only after minutes.
pub const LONG_PLAN: &str = "long-running";

/// Long enough for the first token of that plan to expire.
pub const LONG_RUN: Span = Span(Duration::from_secs(720));

impl Setting {
    /// The command that runs a seed again. `time` is that of a seed's schedule.
    pub fn replay(self, seed: u64, time: Duration) -> String {
        match self {
            Self::Nodes(nodes) => words(seed, time, nodes),
            Self::LongRun => words_of_plan(seed, LONG_PLAN, Some(LONG_RUN.0)),
        }
    }
}

/// The world in which bugs are looked for.
pub trait Arena {
    /// Switches one bug on and all others off; 0: none.
    fn plant(&mut self, number: u32);
    /// Runs a seed.
    ///
    /// # Errors
    /// It could not be run.
    fn trial(&mut self, seed: u64, setting: Setting) -> Result<Trial>;
    /// Writes the last run and its report into a folder, as one of this bug.
    ///
    /// # Errors
    /// The folder cannot be written.
    fn keep(&mut self, mutant: &Mutant, dir: &Path) -> Result<()>;
    /// How often a site of the bug was reached since it was planted.
    fn reached(&self) -> u64;
}

/// What came of a planted bug.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Which.
    pub id: &'static str,
    /// The rules that noticed in the first run in which one did; none: it survived.
    pub caught_by: Vec<String>,
    /// Whether one of them is what must notice.
    pub expected: bool,
    /// What the first of them saw.
    pub seen: String,
    /// The seed of that run.
    pub seed: Option<u64>,
    /// Runs that it took.
    pub seeds: u64,
    /// CPU seconds that it took.
    pub cpu_s: f64,
    /// How often its sites were reached.
    pub reached: u64,
}

/// The score.
#[derive(Clone, Debug, Serialize)]
pub struct Score {
    /// One row for each bug that was planted.
    pub rows: Vec<Row>,
}

impl Score {
    /// How many were caught.
    pub fn caught(&self) -> usize {
        self.rows.iter().filter(|row| !row.caught_by.is_empty()).count()
    }

    /// The table, for people and for the README.
    pub fn table(&self) -> String {
        let mut out = String::from("| bug | what is wrong | caught by | seeds | CPU s |\n|---|---|---|---|---|\n");
        for row in &self.rows {
            let what = find(row.id).map_or("", |m| m.what);
            let by = match (row.caught_by.is_empty(), row.expected) {
                (true, _) if row.reached == 0 => "survived: never reached".to_owned(),
                (true, _) => "**survived**".to_owned(),
                (false, true) => row.caught_by.join(", "),
                (false, false) => format!("{} (not who should)", row.caught_by.join(", ")),
            };
            out += &format!("| {} | {what} | {by} | {} | {:.1} |\n", row.id, row.seeds, row.cpu_s);
        }
        out
    }
}

/// Which bugs are asked for.
fn chosen(only: &[String]) -> Result<Vec<&'static Mutant>> {
    if only.is_empty() {
        return Ok(CATALOGUE.iter().collect());
    }
    only.iter().map(|id| find(id).with_context(|| format!("there is no planted bug {id:?}; `kontiki chaos list` shows all"))).collect()
}

/// Plants bugs and looks for them.
///
/// # Errors
/// A run without any bug was accused, or a run could not be carried out.
pub fn score(args: &ScoreArgs, arena: &mut dyn Arena, mut say: impl FnMut(&Row)) -> Result<Score> {
    let chosen = chosen(&args.only)?;
    arena.plant(0);
    let settings: BTreeSet<Setting> = chosen.iter().map(|mutant| setting(args, mutant)).collect();
    for (setting, seed) in settings.into_iter().flat_map(|setting| (args.from..args.from + args.control).map(move |seed| (setting, seed))) {
        let trial = arena.trial(seed, setting)?;
        if let Some((rule, what)) = trial.broken.first_key_value() {
            let again = setting.replay(seed, args.time.0);
            bail!("seed {seed} without any planted bug is accused of {rule}: {what}\nmend that first: `{again}`");
        }
    }
    let mut rows = Vec::new();
    for mutant in chosen {
        arena.plant(kontiki_base::mutant::number(mutant.id));
        let row = hunt(args, mutant, arena)?;
        arena.plant(0);
        say(&row);
        rows.push(row);
    }
    Ok(Score { rows })
}

fn setting(args: &ScoreArgs, mutant: &Mutant) -> Setting {
    if mutant.needs_long_run() { Setting::LongRun } else { Setting::Nodes(if mutant.in_store() { 0 } else { args.nodes }) }
}

fn hunt(args: &ScoreArgs, mutant: &'static Mutant, arena: &mut dyn Arena) -> Result<Row> {
    let mut row =
        Row { id: mutant.id, caught_by: Vec::new(), expected: false, seen: String::new(), seed: None, seeds: 0, cpu_s: 0.0, reached: 0 };
    for seed in args.from..args.from + args.seeds {
        if row.cpu_s >= args.budget.0.as_secs_f64() {
            break;
        }
        let trial = arena.trial(seed, setting(args, mutant)).with_context(|| format!("{} with seed {seed}", mutant.id))?;
        row.seeds += 1;
        row.cpu_s += trial.cpu.as_secs_f64();
        row.reached = arena.reached();
        if !trial.broken.is_empty() {
            row.seed = Some(seed);
            row.expected = trial.broken.keys().any(|rule| mutant.killers.contains(&rule.as_str()));
            row.seen = trial.broken.values().next().cloned().unwrap_or_default();
            row.caught_by = trial.broken.into_keys().collect();
            if let Some(out) = &args.out {
                arena.keep(mutant, &out.join(mutant.id))?;
            }
            break;
        }
    }
    Ok(row)
}

/// Prints a line as soon as a bug's fate is known.
pub fn say(row: &Row) {
    let fate = match row.seed {
        Some(seed) => format!("caught with seed {seed} by {}", row.caught_by.join(", ")),
        None if row.reached == 0 => "SURVIVED: its sites were never reached".to_owned(),
        None => "SURVIVED".to_owned(),
    };
    let unexpected = if row.seed.is_some() && !row.expected { " (not who should)" } else { "" };
    println!("{}  {fate}{unexpected}; {} runs, {:.1} CPU s", row.id, row.seeds, row.cpu_s);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Bug 1 shows at seed 2, bug 2 to the wrong check, bug 3 never; with `accuse`, nothing does too.
    struct Fake {
        planted: u32,
        accuse: bool,
        kept: Vec<&'static str>,
    }

    impl Arena for Fake {
        fn plant(&mut self, number: u32) {
            self.planted = number;
        }

        fn trial(&mut self, seed: u64, setting: Setting) -> Result<Trial> {
            assert_eq!(setting, Setting::Nodes(0), "these are bugs of the store");
            let rule = match self.planted {
                1 if seed == 2 => Some("durable"),
                2 => Some("filter"),
                0 if self.accuse => Some("lease"),
                _ => None,
            };
            let broken = rule.map(|rule| (rule.to_owned(), "seen".to_owned())).into_iter().collect();
            Ok(Trial { broken, cpu: Duration::from_secs(1) })
        }

        fn keep(&mut self, mutant: &Mutant, _: &Path) -> Result<()> {
            self.kept.push(mutant.id);
            Ok(())
        }

        fn reached(&self) -> u64 {
            u64::from(self.planted != 3)
        }
    }

    fn fake(accuse: bool) -> Fake {
        Fake { planted: 0, accuse, kept: Vec::new() }
    }

    fn args() -> ScoreArgs {
        let only = ["M01", "M02", "M03"].map(str::to_owned).to_vec();
        ScoreArgs {
            only,
            budget: Span::secs(5),
            seeds: 100,
            control: 2,
            from: 0,
            time: Span::secs(1),
            nodes: 3,
            out: Some("somewhere".into()),
            json: None,
        }
    }

    #[test]
    fn bugs_are_hunted_until_they_are_caught_or_the_budget_is_spent() {
        let mut arena = fake(false);
        let score = score(&args(), &mut arena, |_| ()).unwrap();
        assert_eq!(arena.kept, ["M01", "M02"], "those that have a counterexample");
        assert_eq!(score.caught(), 2);
        let rows: Vec<_> = score.rows.iter().map(|r| (r.id, r.seed, r.seeds, r.expected)).collect();
        assert_eq!(rows, [("M01", Some(2), 3, true), ("M02", Some(0), 1, false), ("M03", None, 5, false)]);
        let table = score.table();
        assert!(table.contains("never reached") && table.contains("not who should"), "{table}");
    }

    #[test]
    fn a_harness_that_accuses_the_innocent_measures_nothing() {
        let error = score(&args(), &mut fake(true), |_| ()).unwrap_err().to_string();
        assert!(error.contains("lease") && error.contains("mend that first"), "{error}");
        let unknown = ScoreArgs { only: vec!["M999".into()], ..args() };
        assert!(score(&unknown, &mut fake(false), |_| ()).is_err());
    }
}
