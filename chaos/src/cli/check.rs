//! The commands `kontiki chaos check`, which checks a recorded history again, and
//! `kontiki chaos report`, which regenerates its report.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;

use crate::check::{Outcome, Verdict, run_checks_if_finished};
use crate::history::History;
use crate::report::data::ReportData;
use crate::report::files;
use crate::verdict::{CommandResult, Verdict as RunVerdict};

/// Check a recorded history again
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// Directory of a run, or its history file
    #[arg(value_name = "DIR|FILE")]
    pub path: PathBuf,

    /// Also write the report to this directory
    #[arg(long, value_name = "DIR")]
    pub report: Option<PathBuf>,
}

/// Regenerate the report of a recorded history
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Directory of a run, or its history file
    #[arg(value_name = "DIR|FILE")]
    pub path: PathBuf,

    /// Directory for report.html, report.json and junit.xml [default: the directory of the history]
    #[arg(short, long, value_name = "DIR")]
    pub out: Option<PathBuf>,
}

/// Runs `kontiki chaos check`. The returned verdict matches that of the run's report.
///
/// # Errors
/// Fails if the history is missing or corrupt, or if the requested report cannot be written.
pub fn check(args: &CheckArgs) -> Result<CommandResult> {
    let (history, outcomes) = load_and_check(&args.path)?;
    let excluded = history.conclusion.as_ref().map(|c| c.excluded.as_slice());
    print!(
        "{}",
        format_outcomes(&outcomes, excluded.unwrap_or_default())
    );
    if let Some(dir) = &args.report {
        write_report(dir, &history, &outcomes)?;
    }
    let data = ReportData::new(&history, &outcomes);
    let json = serde_json::json!({ "checks": data.checks, "incomplete": data.incomplete });
    data.incomplete
        .iter()
        .for_each(|reason| println!("incomplete: {reason}"));
    if let Some(first) = &data.first_violation {
        println!("verdict: VIOLATED ({first})");
        return Ok(RunVerdict::Violation.with(json));
    }
    if data.incomplete.is_empty() {
        println!(
            "verdict: no violations{}",
            if history.header.baseline {
                " (baseline: no faults were requested)"
            } else {
                ""
            }
        );
        return Ok(RunVerdict::Pass.with(json));
    }
    let has_unproved_fault = history
        .conclusion
        .as_ref()
        .is_some_and(|conclusion| !conclusion.unproved.is_empty());
    let verdict = if has_unproved_fault || !data.ended || history.lacks_conclusion() {
        RunVerdict::Invalid
    } else {
        RunVerdict::Vacuous
    };
    println!("verdict: {}", verdict.label());
    Ok(verdict.with(json))
}

/// Runs `kontiki chaos report`.
///
/// # Errors
/// Fails if the history is missing or corrupt, or if the report cannot be written.
pub fn report(args: &ReportArgs) -> Result<bool> {
    let (history, outcomes) = load_and_check(&args.path)?;
    let run_dir = if args.path.is_dir() {
        args.path.clone()
    } else {
        args.path.parent().unwrap_or(Path::new(".")).to_path_buf()
    };
    write_report(args.out.as_deref().unwrap_or(&run_dir), &history, &outcomes)?;
    Ok(true)
}

fn load_and_check(path: &Path) -> Result<(History, Vec<Outcome>)> {
    let history = History::read(path)?;
    let outcomes = run_checks_if_finished(&history);
    Ok((history, outcomes))
}

fn write_report(dir: &Path, history: &History, outcomes: &[Outcome]) -> Result<()> {
    files::write_reports(dir, history, outcomes)
        .with_context(|| format!("cannot write the report to {}", dir.display()))?;
    println!("report: {}", dir.join(files::HTML_FILE).display());
    Ok(())
}

/// Formats one line per check, followed by the check's first three violations.
fn format_outcomes(outcomes: &[Outcome], excluded: &[String]) -> String {
    let mut out = String::new();
    for outcome in outcomes {
        if excluded.iter().any(|name| *name == outcome.check) {
            out += &format!("excluded {}\n", outcome.check);
            continue;
        }
        let counts: Vec<String> = outcome
            .counts
            .iter()
            .map(|(key, count)| format!("{count} {key}"))
            .collect();
        let label = match &outcome.verdict {
            Verdict::Pass => "pass",
            Verdict::Fail(_) => "FAIL",
            Verdict::Vacuous(_) => "vacuous",
        };
        out += &format!("{label:<8} {:<18} {}\n", outcome.check, counts.join(", "));
        for violation in outcome.violations().iter().take(3) {
            out += &format!("         {violation}\n");
        }
        let omitted = outcome.violations().len().saturating_sub(3);
        if omitted > 0 {
            out += &format!("         … and {omitted} more\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Change, Op, OpRequest, OpResponse};

    #[test]
    fn recorded_run_can_be_checked_again() {
        let dir = tempfile::tempdir().unwrap();
        let request = OpRequest::Put {
            key: "k".into(),
            value: "v".into(),
        };
        let op = Op {
            client: 0,
            member: 0,
            call: 1,
            ret: 2,
            request,
            response: OpResponse::Written { revision: 2 },
        };
        let get = OpRequest::Get { key: "k".into() };
        let read = Op {
            call: 3,
            ret: 4,
            request: get,
            response: OpResponse::Read {
                revision: 2,
                found: Some(("v".into(), 2)),
            },
            ..op.clone()
        };
        let no_fault = History {
            ops: vec![op, read],
            changes: vec![Change::put(2, "k", "v")],
            ended_at: Some(5),
            ..History::default()
        };
        let mut good = no_fault.clone();
        good.header.baseline = true;
        let bad = History {
            changes: vec![],
            ..good.clone()
        };
        // The observer had not yet seen the acknowledged write.
        let mut interrupted = bad.clone();
        interrupted.ended_at = None;
        let mut panicked = interrupted.clone();
        panicked.alarms.push(("panic".into(), "server-1".into()));
        let mut without_conclusion = good.clone();
        without_conclusion.header.mode = "real".into();
        for (history, expected) in [
            (interrupted, RunVerdict::Invalid),
            (panicked, RunVerdict::Violation),
            (without_conclusion, RunVerdict::Invalid),
            (good, RunVerdict::Pass),
            (no_fault, RunVerdict::Vacuous),
            (bad, RunVerdict::Violation),
        ] {
            history.write(dir.path()).unwrap();
            let args = CheckArgs {
                path: dir.path().into(),
                report: Some(dir.path().join("report")),
            };
            let result = check(&args).unwrap();
            assert_eq!(result.exit_code, expected.exit_code());
            assert_eq!(result.json["verdict"], serde_json::json!(expected));
            assert!(dir.path().join("report").join(files::HTML_FILE).exists());
        }
        assert!(
            check(&CheckArgs {
                path: dir.path().join("none"),
                report: None
            })
            .is_err()
        );
    }
}
