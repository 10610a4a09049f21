//! A report as files: a page that needs nothing but itself, JSON, and JUnit for build servers.

use std::fmt::Write as _;
use std::io;
use std::path::Path;

use super::data::{COVERAGE, CheckRow, Data};
use crate::check::{Outcome, judge};
use crate::history::History;

/// The page without its data.
const PAGE: &str = include_str!("page.html");

/// Where the data go in the page.
const PLACE: &str = "/*DATA*/null";

/// The page in a run's folder.
pub const HTML: &str = "report.html";
/// The data of the page, for programs.
pub const JSON: &str = "report.json";
/// A test case for each check, for build servers.
pub const JUNIT: &str = "junit.xml";

/// Writes all three into a folder.
///
/// # Errors
/// The folder cannot be written.
pub fn write(dir: &Path, history: &History, outcomes: &[Outcome]) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let data = Data::new(history, outcomes);
    std::fs::write(dir.join(HTML), html(&data))?;
    std::fs::write(dir.join(JSON), serde_json::to_vec_pretty(&data).map_err(io::Error::other)?)?;
    std::fs::write(dir.join(JUNIT), junit(&data))
}

/// Writes a history that is in memory, and its report, into a folder.
///
/// # Errors
/// The folder cannot be written.
pub fn keep(dir: &Path, history: &History) -> io::Result<()> {
    std::fs::create_dir_all(dir)?;
    history.write(dir)?;
    write(dir, history, &judge(history))
}

/// The page.
pub fn html(data: &Data) -> String {
    let json = serde_json::to_string(data).expect("plain data can be written");
    // Nothing in the data can end the script that holds it.
    let json = json.replace('<', "\\u003c").replace('\u{2028}', "\\u2028").replace('\u{2029}', "\\u2029");
    PAGE.replacen(PLACE, &json, 1)
}

fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\t' | '\n' => out.push(c),
            // XML 1.0 has no way to write other control characters.
            c if c.is_control() => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

/// JUnit: a failed check is a failure, a vacuous one is skipped. A run that proves too little fails the test case `coverage`.
pub fn junit(data: &Data) -> String {
    let status = |check: &CheckRow| if check.name == COVERAGE && !data.incomplete.is_empty() { "fail" } else { check.verdict };
    let failures = data.checks.iter().filter(|check| status(check) == "fail").count();
    let skipped = data.checks.iter().filter(|check| matches!(status(check), "vacuous" | "none")).count();
    let name = format!("chaos {} {} seed {}", data.header.world, data.header.plan, data.header.seed);
    let mut out = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
    let put = |out: &mut String, line: std::fmt::Arguments<'_>| out.write_fmt(line).expect("a string takes all");
    put(
        &mut out,
        format_args!(
            "<testsuite name=\"{}\" tests=\"{}\" failures=\"{failures}\" skipped=\"{skipped}\" time=\"{:.3}\">\n",
            escape(name.trim()),
            data.checks.len(),
            data.length / 1_000.0
        ),
    );
    for check in &data.checks {
        put(&mut out, format_args!("  <testcase classname=\"chaos\" name=\"{}\">", escape(check.name)));
        match status(check) {
            "fail" => {
                let first = check.violations.first().map_or_else(|| check.why.clone(), ToString::to_string);
                let all: Vec<String> = check.violations.iter().map(ToString::to_string).collect();
                put(&mut out, format_args!("<failure message=\"{}\">{}</failure>", escape(&first), escape(&all.join("\n"))));
            }
            "vacuous" | "none" => put(&mut out, format_args!("<skipped message=\"{}\"/>", escape(&check.why))),
            _ => {}
        }
        out.push_str("</testcase>\n");
    }
    out.push_str("</testsuite>\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge;
    use crate::history::{Answer, Ask, Change, Fault, FaultOutcome, Header, Heal, Op};
    use crate::measure;
    use crate::plan::{Plan, builtin};
    use crate::verdict::{Findings, Verdict};

    fn history() -> History {
        let ask = Ask::Put { key: "k".into(), value: "</script><b>".into() };
        let op = Op { client: 0, member: 0, call: 1_000_000, ret: 2_000_000, ask, answer: Answer::Written { revision: 2 } };
        let header = Header { plan: "a \"plan\"".into(), baseline: true, ..Header::default() };
        History { header, ops: vec![op], changes: vec![Change::put(2, "k", "other\u{1}")], ended: Some(3_000_000), ..History::default() }
    }

    #[test]
    fn three_files_tell_the_same() {
        let (dir, history) = (tempfile::tempdir().unwrap(), history());
        write(dir.path(), &history, &judge(&history)).unwrap();
        let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let json: serde_json::Value = serde_json::from_str(&read(JSON)).unwrap();
        assert_eq!(json["verdict"], "fail");
        let page = read(HTML);
        assert!(!page.contains(PLACE) && page.contains("\\u003c/script>"), "what clients wrote cannot end the script");
        assert!(!page.contains("http://") && !page.contains("https://"), "the page needs nothing else");
        let junit = read(JUNIT);
        assert!(
            junit.contains("failures=\"1\"") && junit.contains("name=\"linearizable\"><failure") && junit.contains("a &quot;plan&quot;"),
            "{junit}"
        );
        assert!(!junit.contains('\u{1}'));
    }

    const SECOND: u64 = 1_000_000_000;

    /// Correct writes at 1 s, 2.2 s and 6 s, and a crash from 2 s to 2.1 s.
    fn good_history() -> History {
        let mut history = History { ended: Some(10 * SECOND), ..History::default() };
        for (revision, ret) in [(2, SECOND), (3, 2 * SECOND + SECOND / 5), (4, 6 * SECOND)] {
            let value = format!("v{revision}");
            history.changes.push(Change::put(revision, "k", value.clone()));
            let ask = Ask::Put { key: "k".into(), value };
            history.ops.push(Op { client: 0, member: 0, call: ret - 1, ret, ask, answer: Answer::Written { revision } });
        }
        let outcome = FaultOutcome::Installed { proof: "killed".into() };
        history.faults.push(Fault { id: 1, at: 2 * SECOND, kind: "crash".into(), outcome, ..Fault::default() });
        history.heals.push(Heal { id: 1, at: 2 * SECOND + SECOND / 10, ..Heal::default() });
        history
    }

    /// A plan that asks for nothing but a fault.
    fn lenient_plan() -> Plan {
        let mut plan = builtin::plan("crash").unwrap();
        plan.workload = Default::default();
        plan.workload.kv.clients = 0;
        plan
    }

    /// Judges a run as `chaos real` does. Returns the terminal's verdict, and the report that `chaos report` makes from the folder.
    fn conclude(history: &History, plan: &Plan, converged: bool, command_exit_code: Option<u8>) -> (Verdict, Data) {
        let dir = tempfile::tempdir().unwrap();
        history.write(dir.path()).unwrap();
        let mut findings = Findings::after_command(command_exit_code);
        findings.take(plan, judge(history));
        findings.judge(
            plan,
            history,
            &measure::rows(history),
            0,
            &converged.then_some(std::time::Duration::ZERO).ok_or("server-1 is down".to_owned()),
        );
        findings.conclusion().append(dir.path()).unwrap();
        let recorded = History::read(dir.path()).unwrap();
        (findings.verdict(), Data::new(&recorded, &judge(&recorded)))
    }

    #[test]
    fn report_fails_when_the_command_failed() {
        let (_, passed) = conclude(&good_history(), &lenient_plan(), true, Some(0));
        assert_eq!(passed.verdict, "pass", "{:?} {:?}", passed.first, passed.incomplete);
        assert!(junit(&passed).contains("failures=\"0\""));
        let (_, failed) = conclude(&good_history(), &lenient_plan(), true, Some(7));
        assert_eq!(failed.verdict, "fail");
        assert!(junit(&failed).contains("name=\"command\"><failure message=\"command: failed with exit code 7\">"), "{}", junit(&failed));
    }

    #[test]
    fn report_fails_when_the_cluster_did_not_converge() {
        let (verdict, data) = conclude(&good_history(), &lenient_plan(), false, None);
        assert_eq!((verdict, data.verdict), (Verdict::Violation, "fail"));
        assert_eq!(data.first.unwrap(), "converge: server-1 is down");
    }

    #[test]
    fn report_does_not_pass_when_no_fault_took_effect() {
        let mut history = good_history();
        for (outcome, expected) in [
            (FaultOutcome::Skipped { why: "no leader".into() }, Verdict::Vacuous),
            (FaultOutcome::Indeterminate { why: "it answers".into() }, Verdict::Invalid),
        ] {
            history.faults[0].outcome = outcome;
            let (verdict, data) = conclude(&history, &lenient_plan(), true, Some(0));
            assert_eq!((verdict, data.verdict), (expected, "incomplete"));
            assert!(junit(&data).contains("name=\"coverage\"><failure"), "{}", junit(&data));
            // A simulation records no conclusion.
            assert!(Data::new(&history, &[]).incomplete.contains(&"no fault took effect".to_owned()));
        }
    }

    #[test]
    fn report_passes_a_check_that_the_plan_allows_to_fail() {
        let mut history = good_history();
        history.changes.pop();
        let mut plan = lenient_plan();
        assert_eq!(conclude(&history, &plan, true, None).1.verdict, "fail");
        plan.expect.may_break = builtin::plan("lying-fsync").unwrap().expect.may_break;
        let (verdict, data) = conclude(&history, &plan, true, None);
        assert_eq!((verdict, data.verdict), (Verdict::Pass, "pass"));
    }

    #[test]
    fn report_shows_the_figures_of_the_terminal() {
        let history = good_history();
        let data = Data::new(&history, &[]);
        // The longest gap begins after the fault has healed.
        assert_eq!(data.faults[0].gap, Some((2_200.0, 6_000.0)));
        assert_eq!(data.costs[1][2], "3800 / 3800 / 3800");
        let terminal = measure::markdown(&measure::summarize(&measure::rows(&history)));
        assert!(data.costs.iter().all(|row| terminal.contains(&row.join(" | "))), "{terminal}");
    }
}
