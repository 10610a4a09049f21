//! The simulated world as the place in which planted bugs are looked for.

use super::score::ScoreArgs;

/// Runs `kontiki chaos score` of this version. `true`: all were caught.
///
/// # Errors
/// This build contains no planted bugs; a run without any was accused; the result cannot be written.
#[cfg(not(feature = "mutants"))]
pub fn run(_: &ScoreArgs, _: &str) -> anyhow::Result<bool> {
    anyhow::bail!(
        "this build contains no planted bugs, and none that is released does. Build one that does, in a folder of its own:\n  \
         cargo run --release --features mutants --target-dir target/mutants -- chaos score"
    )
}

#[cfg(feature = "mutants")]
pub use with_bugs::run;

#[cfg(feature = "mutants")]
mod with_bugs {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::time::Duration;

    use anyhow::{Context as _, Result};
    use nix::sys::resource::{UsageWho, getrusage};
    use nix::sys::time::TimeValLike as _;

    use super::ScoreArgs;
    use crate::history::{Header, History};
    use crate::mutants::score::{Arena, LONG_PLAN, LONG_RUN, Row, Setting, Trial, say, score};
    use crate::mutants::{Mutant, VARIABLE};
    use crate::plan::Plan;
    use crate::report::files::keep;
    use crate::sim::cli::schedule_of;
    use crate::sim::run::run as simulate;
    use crate::sim::schedule::Schedule;

    /// Seeds of the simulation.
    struct Sim<'a> {
        time: Duration,
        version: &'a str,
        /// What the last run recorded.
        last: History,
    }

    fn cpu() -> Duration {
        getrusage(UsageWho::RUSAGE_SELF).map_or(Duration::ZERO, |usage| {
            let micros = (usage.user_time() + usage.system_time()).num_microseconds();
            Duration::from_micros(u64::try_from(micros).unwrap_or(0))
        })
    }

    impl Arena for Sim<'_> {
        fn plant(&mut self, number: u32) {
            kontiki_base::mutant::set(number);
        }

        fn trial(&mut self, seed: u64, setting: Setting) -> Result<Trial> {
            let schedule = match setting {
                Setting::Nodes(nodes) => schedule_of(seed, self.time, nodes),
                Setting::LongRun => Schedule::from_plan(&Plan { seed, duration: LONG_RUN, ..Plan::find(LONG_PLAN)? })?,
            };
            let before = cpu();
            let outcome = simulate(&schedule, false)?;
            let mut broken: BTreeMap<String, String> = BTreeMap::new();
            for violation in outcome.violations {
                broken.entry(violation.check.to_owned()).or_insert(violation.detail);
            }
            let header = Header { commit: self.version.to_owned(), replay: setting.replay(seed, self.time), ..outcome.history.header };
            self.last = History { header, ..outcome.history };
            Ok(Trial { broken, cpu: cpu().saturating_sub(before) })
        }

        fn keep(&mut self, mutant: &Mutant, dir: &Path) -> Result<()> {
            let mut history = std::mem::take(&mut self.last);
            history.header.mutant = format!("{}: {}", mutant.id, mutant.what);
            history.header.replay = format!("{VARIABLE}={} {}", mutant.id, history.header.replay);
            keep(dir, &history).with_context(|| format!("cannot write into {}", dir.display()))
        }

        fn reached(&self) -> u64 {
            kontiki_base::mutant::reached()
        }
    }

    /// Runs `kontiki chaos score` of this version. `true`: all were caught.
    ///
    /// # Errors
    /// A run without any planted bug was accused; the result cannot be written.
    pub fn run(args: &ScoreArgs, version: &str) -> Result<bool> {
        let mut sim = Sim { time: args.time.0, version, last: History::default() };
        eprintln!("{} seeds without any planted bug, then each bug until it is caught", args.control);
        let score = score(args, &mut sim, |row: &Row| {
            say(row);
            if !row.seen.is_empty() {
                println!("     {}", row.seen.chars().take(160).collect::<String>());
            }
        })?;
        println!("\n{}", score.table());
        let (caught, all) = (score.caught(), score.rows.len());
        println!("score: {caught} of {all} planted bugs caught ({} %)", 100 * caught / all.max(1));
        if let Some(path) = &args.json {
            std::fs::write(path, serde_json::to_vec_pretty(&score)?).with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(caught == all)
    }
}
#[cfg(all(test, feature = "mutants"))]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: ScoreArgs,
    }

    /// The score without the rest of the program: `KONTIKI_SCORE="--only M08" cargo test -p kontiki-chaos --features mutants -- --ignored
    /// --nocapture planted`.
    #[test]
    #[ignore = "takes as long as the command"]
    fn planted_bugs_are_found() {
        let line = std::env::var("KONTIKI_SCORE").unwrap_or_default();
        let line = Line::parse_from(std::iter::once("score").chain(line.split_whitespace()));
        assert!(run(&line.args, "test").unwrap(), "some survived");
    }
}
