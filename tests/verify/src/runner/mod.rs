//! Runs steps in order until one fails, and summarizes their outcomes.

mod timeout;

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;
use std::{fs, io};

use crate::release::Release;
use crate::steps::Step;

/// The shell of each step reads this file first.
pub(crate) const PRELUDE: &str = ".ci/lib.sh";

/// The exit status of `skip` in the prelude.
const EXIT_SKIPPED: i32 = 77;

#[derive(Default, PartialEq)]
enum Status {
    #[default]
    NotRun,
    PassedEarlier,
    Passed,
    Skipped,
    Failed,
    TimedOut,
}

#[derive(Default)]
pub(crate) struct Outcome {
    status: Status,
    seconds: u64,
    /// What the step or its tests have skipped, in the format of [`kontiki_skip`].
    skip_log: String,
}

impl Outcome {
    pub(crate) fn is_failure(&self) -> bool {
        matches!(self.status, Status::Failed | Status::TimedOut)
    }
}

pub(crate) struct Runner {
    pub(crate) repo: PathBuf,
    pub(crate) target_dir: PathBuf,
    pub(crate) release: Option<Release>,
}

impl Runner {
    pub(crate) fn earlier_outcomes(&self, steps: &[Step]) -> io::Result<Vec<Outcome>> {
        let outcome = |step: &Step| {
            let mut outcome = Outcome::default();
            if let Some(release) = &self.release
                && let Some(skip_log) = release.passed(step.name)?
            {
                outcome.status = Status::PassedEarlier;
                outcome.skip_log = skip_log;
            }
            Ok(outcome)
        };
        steps.iter().map(outcome).collect()
    }

    /// Runs the steps in `names`, or without names all that have not passed yet. Returns an
    /// outcome for each of `steps`.
    pub(crate) fn run(&self, steps: &[Step], names: &[&str]) -> io::Result<Vec<Outcome>> {
        let mut outcomes = self.earlier_outcomes(steps)?;
        for (step, outcome) in steps.iter().zip(&mut outcomes) {
            if names.contains(&step.name) || names.is_empty() && outcome.status == Status::NotRun {
                *outcome = self.run_and_record(step)?;
            }
            if outcome.is_failure() {
                break;
            }
        }
        Ok(outcomes)
    }

    fn run_and_record(&self, step: &Step) -> io::Result<Outcome> {
        let Some(release) = &self.release else {
            return self.run_step(step);
        };
        release.ensure_clean()?;
        release.remove_record(step.name)?;
        let outcome = self.run_step(step)?;
        if outcome.status == Status::Passed && !step.always_runs {
            release.record_pass(step.name, &outcome.skip_log)?;
        }
        Ok(outcome)
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "measures wall-clock time for display only"
    )]
    fn run_step(&self, step: &Step) -> io::Result<Outcome> {
        eprintln!("verify: {}\n  {}", step.name, step.commands.join("\n  "));
        let log_path = self.target_dir.join("skipped-tests.tsv");
        fs::write(&log_path, "")?;
        let start = Instant::now();
        let mut shell = self.shell(step);
        shell.env(kontiki_skip::LOG_VARIABLE, &log_path);
        let exit = timeout::run(&mut shell, step)?;
        let skip_log = fs::read_to_string(log_path)?;
        let status = match exit.and_then(|exit| exit.code()) {
            Some(0) => Status::Passed,
            Some(EXIT_SKIPPED) if !skip_log.is_empty() => Status::Skipped,
            _ if exit.is_none() => Status::TimedOut,
            _ => Status::Failed,
        };
        Ok(Outcome {
            status,
            seconds: start.elapsed().as_secs(),
            skip_log,
        })
    }

    fn shell(&self, step: &Step) -> Command {
        let script = format!(". {PRELUDE}\n{}", step.commands.join("\n"));
        let mut shell = Command::new("bash");
        shell
            .args(["-ec", &script, step.name])
            .current_dir(&self.repo)
            .env("CARGO_TARGET_DIR", &self.target_dir);
        if let Some(release) = &self.release {
            shell.env("ARTIFACTS", release.artifacts());
        }
        // Remove the variables that `cargo run` set for this package. They would rerun ring's build
        // script and recompile half of the workspace, both now and in the next manual cargo run.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| {
                name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
            }) {
                shell.env_remove(name);
            }
        }
        shell
    }
}

/// Formats a line for each step, followed by the tests that were skipped within the steps.
pub(crate) fn summary(steps: &[Step], outcomes: &[Outcome]) -> String {
    let mut text = String::new();
    let mut skipped_tests = String::new();
    for (
        step,
        Outcome {
            status,
            seconds,
            skip_log,
        },
    ) in steps.iter().zip(outcomes)
    {
        let result = match status {
            Status::NotRun => "not run".to_owned(),
            Status::PassedEarlier => "passed earlier".to_owned(),
            Status::Passed => format!("passed in {seconds} s"),
            Status::Failed => format!("FAILED after {seconds} s"),
            Status::TimedOut => format!("TIMED OUT after {seconds} s"),
            Status::Skipped => {
                let reasons = skip_log.lines().filter_map(|line| line.split('\t').nth(1));
                format!("SKIPPED: {}", Vec::from_iter(reasons).join("; "))
            }
        };
        text += &format!("  {:20} {result}\n", step.name);
        if *status != Status::Skipped {
            skipped_tests += skip_log;
        }
    }
    if !skipped_tests.is_empty() {
        text += &format!("{}\n", kontiki_skip::summary(&skipped_tests));
    }
    text
}

#[cfg(test)]
mod tests;
