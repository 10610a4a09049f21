//! Writes the report files: a self-contained HTML page, JSON, and JUnit XML for CI systems.

use std::io;
use std::path::Path;

use super::data::{COVERAGE_CHECK, CheckRow, ReportData};
use super::html;
use super::junit::{Case, Status, Suite};
use crate::check::{Outcome, run_checks};
use crate::history::History;
use crate::history::file::HISTORY_FILE;

const SCRIPT: &str = include_str!("run.js");

/// Name of the HTML report in a run's directory.
pub const HTML_FILE: &str = "report.html";
/// Name of the JSON report, which has the same data as the HTML report.
pub const JSON_FILE: &str = "report.json";
/// Name of the JUnit report, which has one test case per check.
pub const JUNIT_FILE: &str = "junit.xml";

/// Writes the HTML, JSON and JUnit reports into `dir`.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn write_reports(dir: &Path, history: &History, outcomes: &[Outcome]) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let data = ReportData::new(history, outcomes);
    std::fs::write(dir.join(HTML_FILE), render_html(&data))?;
    std::fs::write(
        dir.join(JSON_FILE),
        serde_json::to_vec_pretty(&data).map_err(io::Error::other)?,
    )?;
    std::fs::write(dir.join(JUNIT_FILE), render_junit(&data))
}

/// Removes the history and the reports that an earlier run has left in `dir`.
pub(crate) fn remove_history_and_reports(dir: &Path) -> io::Result<()> {
    for name in [HISTORY_FILE, HTML_FILE, JSON_FILE, JUNIT_FILE] {
        match std::fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Runs the checks on an in-memory history, and writes the history and its reports into `dir`.
///
/// # Errors
/// Fails if the directory cannot be written.
pub fn write_history_and_reports(dir: &Path, history: &History) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    history.write(dir)?;
    write_reports(dir, history, &run_checks(history))
}

pub fn render_html(data: &ReportData) -> String {
    html::render(SCRIPT, data)
}

/// Renders the JUnit report. A failed check is a failure, and a vacuous check is skipped. A run
/// that proves too little fails the test case `coverage`.
pub fn render_junit(data: &ReportData) -> String {
    let case = |check: &CheckRow| {
        let lacks_coverage = check.name == COVERAGE_CHECK && !data.incomplete.is_empty();
        let status = if check.verdict == "fail" || lacks_coverage {
            let violations: Vec<_> = check.violations.iter().map(ToString::to_string).collect();
            Status::Failed {
                message: violations.first().unwrap_or(&check.reason).clone(),
                details: violations.join("\n"),
            }
        } else if matches!(check.verdict, "vacuous" | "none") {
            Status::Skipped(check.reason.clone())
        } else {
            Status::Passed
        };
        Case {
            name: check.name.to_string(),
            seconds: None,
            status,
        }
    };
    let header = &data.header;
    let suite = Suite {
        name: format!("chaos {} {} seed {}", header.mode, header.plan, header.seed),
        class: "chaos",
        seconds: Some(data.length / 1_000.0),
        cases: data.checks.iter().map(case).collect(),
    };
    suite.to_string()
}

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::*;
    use crate::check::run_checks;
    use crate::history::{
        Change, FaultOutcome, FaultRecord, Header, HealRecord, Op, OpRequest, OpResponse,
    };
    use crate::measure::impact;
    use crate::plan::{Plan, builtin};
    use crate::verdict::{Findings, Verdict};

    fn failing_history() -> History {
        let request = OpRequest::Put {
            key: "k".into(),
            value: "</script><b>".into(),
        };
        let op = Op {
            client: 0,
            member: 0,
            call: 1_000_000,
            ret: 2_000_000,
            request,
            response: OpResponse::Written { revision: 2 },
        };
        let header = Header {
            plan: "a \"plan\"".into(),
            baseline: true,
            ..Header::default()
        };
        History {
            header,
            ops: vec![op],
            changes: vec![Change::put(2, "k", "other\u{1}")],
            ended_at: Some(3_000_000),
            ..History::default()
        }
    }

    #[test]
    fn html_json_and_junit_reports_agree() {
        let dir = tempfile::tempdir().unwrap();
        let history = failing_history();
        write_reports(dir.path(), &history, &run_checks(&history)).unwrap();
        let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let json: serde_json::Value = serde_json::from_str(&read(JSON_FILE)).unwrap();
        assert_eq!(json["verdict"], "fail");
        let page = read(HTML_FILE);
        assert!(
            page.contains("\\u003c/script>"),
            "client data must not terminate the script element"
        );
        assert!(
            !page.contains("http://") && !page.contains("https://"),
            "the page must be self-contained"
        );
        let shown = ["Violated: ", "</script><b>", "drag to zoom"];
        html::tests::assert_shows(&dir.path().join(HTML_FILE), &shown);
        let junit = read(JUNIT_FILE);
        assert!(
            junit.contains("failures=\"1\"")
                && junit.contains("name=\"linearizable\"><failure")
                && junit.contains("a &quot;plan&quot;"),
            "{junit}"
        );
        assert!(!junit.contains('\u{1}'));
    }

    const SECOND: u64 = 1_000_000_000;

    /// Returns a history with correct writes at 1 s, 2.2 s and 6 s, and a crash from 2 s to 2.1 s.
    fn passing_history() -> History {
        let mut history = History {
            ended_at: Some(10 * SECOND),
            ..History::default()
        };
        for (revision, ret) in [(2, SECOND), (3, 2 * SECOND + SECOND / 5), (4, 6 * SECOND)] {
            let value = format!("v{revision}");
            history
                .changes
                .push(Change::put(revision, "k", value.clone()));
            let request = OpRequest::Put {
                key: "k".into(),
                value,
            };
            history.ops.push(Op {
                client: 0,
                member: 0,
                call: ret - 1,
                ret,
                request,
                response: OpResponse::Written { revision },
            });
        }
        let outcome = FaultOutcome::Installed {
            proof: "killed".into(),
        };
        history.faults.push(FaultRecord {
            id: 1,
            at: 2 * SECOND,
            outcome,
            ..FaultRecord::new(FaultKind::Crash)
        });
        history.heals.push(HealRecord {
            id: 1,
            at: 2 * SECOND + SECOND / 10,
            ..HealRecord::default()
        });
        history
    }

    /// Returns a plan whose only requirement is that one fault takes effect.
    fn lenient_plan() -> Plan {
        let mut plan = builtin::plan("crash").unwrap();
        plan.workload = Default::default();
        plan.workload.kv.clients = 0;
        plan
    }

    /// Evaluates a run as `chaos real` does. Returns the terminal's verdict, and the report that
    /// `chaos report` builds from the run's directory.
    fn evaluate_and_report(
        history: &History,
        plan: &Plan,
        converged: bool,
        command_exit_code: Option<u8>,
    ) -> (Verdict, ReportData) {
        let dir = tempfile::tempdir().unwrap();
        history.write(dir.path()).unwrap();
        let mut findings = Findings::with_command_exit_code(command_exit_code);
        findings.add_check_outcomes(plan, run_checks(history));
        findings.evaluate_run(
            plan,
            history,
            &impact::measure_faults(history),
            0,
            &converged
                .then_some(std::time::Duration::ZERO)
                .ok_or_else(|| anyhow::anyhow!("server-1 is down")),
        );
        findings.conclusion().append(dir.path()).unwrap();
        let recorded = History::read(dir.path()).unwrap();
        (
            findings.verdict(),
            ReportData::new(&recorded, &run_checks(&recorded)),
        )
    }

    #[test]
    fn report_fails_when_the_command_failed() {
        let (_, passed) = evaluate_and_report(&passing_history(), &lenient_plan(), true, Some(0));
        assert_eq!(
            passed.verdict, "pass",
            "{:?} {:?}",
            passed.first_violation, passed.incomplete
        );
        assert!(render_junit(&passed).contains("failures=\"0\""));
        let (_, failed) = evaluate_and_report(&passing_history(), &lenient_plan(), true, Some(7));
        assert_eq!(failed.verdict, "fail");
        assert!(
            render_junit(&failed).contains(
                "name=\"command\"><failure message=\"command: failed with exit code 7\">"
            ),
            "{}",
            render_junit(&failed)
        );
    }

    #[test]
    fn report_fails_when_the_cluster_did_not_converge() {
        let (verdict, data) = evaluate_and_report(&passing_history(), &lenient_plan(), false, None);
        assert_eq!((verdict, data.verdict), (Verdict::Violation, "fail"));
        assert_eq!(data.first_violation.unwrap(), "converge: server-1 is down");
    }

    #[test]
    fn report_does_not_pass_when_no_fault_took_effect() {
        let mut history = passing_history();
        for (outcome, expected) in [
            (
                FaultOutcome::Skipped {
                    reason: "no leader".into(),
                },
                Verdict::Vacuous,
            ),
            (
                FaultOutcome::Indeterminate {
                    reason: "it answers".into(),
                },
                Verdict::Invalid,
            ),
        ] {
            history.faults[0].outcome = outcome;
            let (verdict, data) = evaluate_and_report(&history, &lenient_plan(), true, Some(0));
            assert_eq!((verdict, data.verdict), (expected, "incomplete"));
            assert!(
                render_junit(&data).contains("name=\"coverage\"><failure"),
                "{}",
                render_junit(&data)
            );
            // A simulation records no conclusion.
            assert!(
                ReportData::new(&history, &[])
                    .incomplete
                    .contains(&"no fault took effect".to_owned())
            );
        }
    }

    #[test]
    fn report_passes_a_check_that_the_plan_allows_to_fail() {
        let mut history = passing_history();
        history.changes.pop();
        let mut plan = lenient_plan();
        assert_eq!(
            evaluate_and_report(&history, &plan, true, None).1.verdict,
            "fail"
        );
        plan.expect.may_break = builtin::plan("lying-fsync").unwrap().expect.may_break;
        let (verdict, data) = evaluate_and_report(&history, &plan, true, None);
        assert_eq!((verdict, data.verdict), (Verdict::Pass, "pass"));
    }

    #[test]
    fn report_figures_match_terminal_output() {
        let history = passing_history();
        let data = ReportData::new(&history, &[]);
        // The longest gap begins after the fault has healed.
        assert_eq!(data.faults[0].gap, Some((2_200.0, 6_000.0)));
        assert_eq!(data.costs[1][2], "3800 / 3800 / 3800");
        let terminal =
            impact::markdown_table(&impact::summarize(&impact::measure_faults(&history)));
        assert!(
            data.costs
                .iter()
                .all(|row| terminal.contains(&row.join(" | "))),
            "{terminal}"
        );
    }

    #[test]
    fn check_that_did_not_run_does_not_pass() {
        let passed = |history: &History| {
            let rows = ReportData::new(history, &run_checks(history)).checks;
            ["panic", "availability", "restore"].map(|name| {
                rows.iter()
                    .any(|row| row.name == name && row.verdict == "pass")
            })
        };
        let mut history = passing_history();
        assert_eq!(passed(&history), [true, true, false]);
        history.header.mode = "sim".into();
        assert_eq!(passed(&history), [true, false, false]);
        history.ended_at = None;
        assert_eq!(passed(&history), [false; 3], "the harness was killed");
    }
}
