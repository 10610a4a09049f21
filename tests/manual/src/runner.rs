//! Runs the steps of a page, and prints their real output.

use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use regex::Regex;

use crate::machine::{Machines, Outcome};
use crate::output::first_missing;
use crate::page::{self, Kind, Step, regex};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A reader repeats these commands until the cluster has caught up, and so does the test.
static REPEATABLE: LazyLock<Regex> = LazyLock::new(|| {
    regex(concat!(
        r"^(kubectl (-n \S+ )?(get|describe|logs|top|exec|events|auth)",
        r"|kontiki (status|why|history|diff|get|\w+ (list|plan|status))",
        r"|etcdctl endpoint|curl|grep|ls|cat [^<>])",
    ))
});

/// Runs a page on new machines. A command that only reads is repeated for up to `wait`.
///
/// # Errors
/// Lists each command whose output differs from the page, up to the first one that fails.
pub fn run_page(path: &Path, binary: &Path, wait: Duration) -> Result<()> {
    println!("=== {}", path.display());
    let steps = page::steps(path)?;
    let mut machines = Machines::new(binary)?;
    let mut definitions: Vec<(String, String)> = Vec::new();
    let mut problems = Vec::new();
    for mut step in steps.into_iter().filter(|step| step.kind != Kind::NotRun) {
        for (word, value) in definitions.iter().rev() {
            step.command = step.command.replace(word, value);
        }
        let summary = step.command.lines().next().unwrap_or_default();
        println!("{}$ {summary}", step.machine);
        let name = format!("{}: `{summary}`", step.location);
        let outcome = run_step(&mut machines, &step, wait).context(name.clone())?;
        outcome.output.lines().for_each(|line| println!("{line}"));
        if !has_expected_status(&step, &outcome) {
            let verb = if outcome.succeeded {
                "succeeded"
            } else {
                "failed"
            };
            problems.push(format!("{name} {verb}"));
            break;
        }
        if let Some(line) = first_missing(&step.shown_output, &outcome.output) {
            problems.push(format!("{name} did not print {line:?}"));
        }
        match step.kind {
            Kind::Visible => machines.set_last_output(&outcome.output)?,
            Kind::Defines(word) => definitions.push((word, outcome.output.trim().to_owned())),
            Kind::Hidden | Kind::NotRun => {}
        }
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "waits for other processes")]
fn run_step(machines: &mut Machines, step: &Step, wait: Duration) -> Result<Outcome> {
    let start = Instant::now();
    loop {
        let outcome = machines.run(&step.machine, &step.command)?;
        let is_as_shown = has_expected_status(step, &outcome)
            && first_missing(&step.shown_output, &outcome.output).is_none();
        if is_as_shown || !REPEATABLE.is_match(&step.command) || start.elapsed() > wait {
            return Ok(outcome);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn has_expected_status(step: &Step, outcome: &Outcome) -> bool {
    outcome.succeeded != step.command.ends_with("# fails")
}
