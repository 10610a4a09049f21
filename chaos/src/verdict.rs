//! Combines check results, fault proofs, coverage and availability bounds into the verdict and exit
//! code of a run.

use std::time::Duration;

use kontiki_control::plural::counted;
use kontiki_experiment::status::Run;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::check::{self, CHECKS, Evaluator, Outcome, Violation};
use crate::history::{Conclusion, FaultOutcome, History, OpResponse, ProbeResult};
use crate::measure::impact::{FaultImpact, Percentiles};
use crate::measure::{impact, recovery, service};
use crate::plan::{Mode, Plan};

/// The overall result of a run, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// All checks passed, and enough happened for that to be meaningful.
    Pass,
    /// Too little happened: a check had nothing to verify, or no fault took effect.
    Vacuous,
    /// There is no proof that a fault took effect, or the run could not be carried out.
    Invalid,
    /// A check or the user's command failed.
    Violation,
}

/// How a command has ended.
#[derive(Debug)]
pub struct CommandResult {
    pub exit_code: u8,
    /// What `-o json` prints.
    pub json: Value,
}

impl Verdict {
    /// Returns the result of a command that has this verdict. `json` must be an object.
    pub fn with(self, mut json: Value) -> CommandResult {
        json["verdict"] = json!(self);
        CommandResult {
            exit_code: self.exit_code(),
            json,
        }
    }

    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Pass => 0,
            Self::Violation => 1,
            Self::Invalid => 2,
            Self::Vacuous => 3,
        }
    }

    /// Returns the word that the terminal shows for the verdict.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Violation => "VIOLATION",
            Self::Invalid => "INVALID",
            Self::Vacuous => "VACUOUS",
        }
    }
}

/// How long the cluster took to recover fully after the last fault, or what had not recovered at
/// the timeout.
pub type Convergence = anyhow::Result<Duration>;

/// The findings of a run, grouped by severity.
#[derive(Debug, Default)]
pub struct Findings {
    /// Violations that the checks found.
    pub violations: Vec<Violation>,
    /// Faults without proof that they took effect.
    pub unproven: Vec<String>,
    /// Coverage requirements that were not met.
    pub vacuous: Vec<String>,
    /// Faults that were skipped, with the reason.
    pub skipped: Vec<String>,
    /// Checks that had something to verify, and found no violation.
    pub passed: Vec<&'static str>,
    /// Checks that had nothing to verify and that the plan does not require.
    pub unexercised: Vec<&'static str>,
    /// Checks that failed and that the plan allows to fail, with the number of violations and the
    /// first counterexample.
    pub allowed_failures: Vec<String>,
    /// The exit code of the user's command, if one ran.
    command_exit_code: Option<u8>,
    /// Checks that do not affect the verdict.
    excluded: Vec<&'static str>,
    /// Violations of the plan's bounds, which the history checks do not detect.
    bound_violations: Vec<Violation>,
    /// The results of the user's probes.
    probes: Vec<ProbeResult>,
}

impl Findings {
    /// Creates empty findings with the exit code of the user's command, if one ran.
    pub fn with_command_exit_code(command_exit_code: Option<u8>) -> Self {
        Self {
            command_exit_code,
            ..Self::default()
        }
    }

    pub fn verdict(&self) -> Verdict {
        if !self.violations.is_empty()
            || !self.bound_violations.is_empty()
            || self.failed_command_exit_code().is_some()
            || self
                .probes
                .iter()
                .any(|probe| probe.status.violation.is_some())
        {
            Verdict::Violation
        } else if !self.unproven.is_empty() {
            Verdict::Invalid
        } else if !self.vacuous.is_empty() {
            Verdict::Vacuous
        } else {
            Verdict::Pass
        }
    }

    /// Returns the violations of the checks and of the plan's bounds.
    pub fn all_violations(&self) -> impl Iterator<Item = &Violation> {
        self.violations.iter().chain(&self.bound_violations)
    }

    fn failed_command_exit_code(&self) -> Option<u8> {
        self.command_exit_code.filter(|code| *code != 0)
    }

    /// Returns the exit code of the run: the command's if it failed, otherwise the verdict's.
    pub fn exit_code(&self) -> u8 {
        self.failed_command_exit_code()
            .unwrap_or(self.verdict().exit_code())
    }

    /// Returns what a report needs, in addition to the history, to reach the same verdict.
    pub fn conclusion(&self) -> Conclusion {
        Conclusion {
            violations: self
                .bound_violations
                .iter()
                .map(|violation| (violation.check.to_owned(), violation.detail.clone()))
                .collect(),
            unproved: self.unproven.clone(),
            vacuous: self.vacuous.clone(),
            excluded: self
                .excluded
                .iter()
                .map(|name| (*name).to_owned())
                .collect(),
            command_exit_code: self.command_exit_code,
            probes: self.probes.clone(),
        }
    }

    /// Adds the results of the user's probes, and the faults on the application that had no effect.
    pub fn add_experiment(&mut self, plan: &Plan, run: &Run) {
        let spec = plan.experiment();
        self.vacuous.extend(
            run.gaps(&spec)
                .into_iter()
                .filter(|_| run.refusal().is_none()),
        );
        self.probes
            .extend(
                spec.probes
                    .iter()
                    .zip(&run.probes)
                    .map(|(probe, status)| ProbeResult {
                        requirement: probe.requirement(),
                        status: status.clone(),
                    }),
            );
    }

    /// Adds the outcomes of the checks.
    ///
    /// A check that had nothing to verify makes the run vacuous if the plan names the check or has
    /// a workload meant to exercise it.
    pub fn add_check_outcomes(&mut self, plan: &Plan, outcomes: Vec<Outcome>) {
        let implemented = CHECKS
            .iter()
            .filter(|check| !matches!(check.evaluator, Evaluator::NotImplemented(_)));
        self.excluded.extend(
            implemented
                .map(|check| check.name)
                .filter(|name| outcomes.iter().all(|outcome| outcome.check != *name)),
        );
        for outcome in outcomes {
            let selected = plan.expect.checks.is_empty()
                || plan.expect.checks.iter().any(|name| name == outcome.check);
            if !selected {
                self.excluded.push(outcome.check);
                continue;
            }
            match outcome.verdict {
                check::Verdict::Fail(violations) if is_allowed_to_fail(plan, outcome.check) => {
                    self.excluded.push(outcome.check);
                    let first = violations
                        .first()
                        .map(ToString::to_string)
                        .unwrap_or_default();
                    self.allowed_failures.push(format!(
                        "{}: {}, first: {first}",
                        outcome.check,
                        counted(violations.len(), "violation")
                    ));
                }
                check::Verdict::Fail(violations) => self.violations.extend(violations),
                check::Verdict::Pass => self.passed.push(outcome.check),
                check::Verdict::Vacuous(missing) => self.add_vacuous(plan, outcome.check, &missing),
            }
        }
    }

    fn add_vacuous(&mut self, plan: &Plan, check: &'static str, missing: &[&str]) {
        let is_required = !plan.expect.checks.is_empty()
            || plan.workload.required_checks().any(|name| name == check)
            || plan.topology.floating_address && check == crate::check::users::one_owner::NAME;
        if is_required {
            let reason = check::describe_missing(missing);
            self.vacuous.push(format!("{check} {reason}"));
        } else {
            self.unexercised.push(check);
        }
    }

    /// Evaluates fault proofs, coverage and availability. The checks evaluate what the clients
    /// observed.
    pub fn evaluate_run(
        &mut self,
        plan: &Plan,
        history: &History,
        impacts: &[FaultImpact],
        elections: usize,
        converged: &Convergence,
    ) {
        for fault in &history.faults {
            let description = format!("{} at {:.1} s", fault.detail, fault.at as f64 / 1e9);
            match &fault.outcome {
                FaultOutcome::Installed { .. } => {}
                FaultOutcome::Skipped { reason } => {
                    self.skipped.push(format!("{description}: {reason}"))
                }
                FaultOutcome::Indeterminate { reason } => {
                    self.unproven.push(format!("{description}: {reason}"))
                }
            }
        }
        // A user's plan asks how the application copes with each of its faults.
        for entry in plan
            .schedule
            .iter()
            .filter(|_| !plan.application.is_empty())
        {
            let mut own = history.faults.iter().filter(|fault| {
                fault.kind == entry.fault.kind()
                    && fault.pods.is_empty()
                    && fault.detail == entry.label()
            });
            if !own.any(|fault| matches!(fault.outcome, FaultOutcome::Installed { .. })) {
                self.vacuous
                    .push(format!("{} never took effect", entry.label()));
            }
        }
        self.check_coverage(plan, history, impacts.len(), elections);
        self.check_availability(plan, impacts, converged);
        if self.passed.contains(&"availability") && !has_availability_bound(plan, impacts) {
            self.excluded.push("availability");
            self.add_vacuous(plan, "availability", &["fault to which a bound applies"]);
        }
        let is_covered = self.vacuous.is_empty() && self.unproven.is_empty();
        self.passed.retain(|name| {
            !self.excluded.contains(name)
                && self
                    .bound_violations
                    .iter()
                    .all(|found| found.check != *name)
                && (is_covered || *name != "coverage")
        });
    }

    fn check_coverage(&mut self, plan: &Plan, history: &History, faults: usize, elections: usize) {
        let required = &plan.expect.coverage;
        let count = |predicate: fn(&OpResponse) -> bool| {
            history
                .ops
                .iter()
                .filter(|op| predicate(&op.response))
                .count() as u64
        };
        let writes = count(|response| matches!(response, OpResponse::Written { .. }));
        let reads = count(|response| matches!(response, OpResponse::Read { .. }));
        let has_clients = plan.workload.kv.clients > 0;
        let min_faults = if history.header.baseline {
            0
        } else {
            required.faults.max(1)
        };
        for (counter, actual, minimum) in [
            (
                "acknowledged writes",
                writes,
                if has_clients { required.writes } else { 0 },
            ),
            (
                "successful reads",
                reads,
                if has_clients { required.reads } else { 0 },
            ),
            (
                "faults that took effect",
                faults as u64,
                u64::from(min_faults),
            ),
            (
                "leader changes",
                elections as u64,
                u64::from(required.elections),
            ),
        ] {
            if actual < minimum {
                self.vacuous.push(format!(
                    "{actual} {counter}, but the plan requires {minimum}"
                ));
            }
        }
    }

    fn check_availability(
        &mut self,
        plan: &Plan,
        impacts: &[FaultImpact],
        converged: &Convergence,
    ) {
        let bounds = &plan.expect.availability;
        let mut check_bound =
            |metric: &str, elapsed: f64, bound: Option<crate::plan::HumanDuration>| {
                if let Some(bound) = bound.filter(|b| elapsed > b.0.as_secs_f64() * 1e3) {
                    self.bound_violations.push(Violation::new(
                        "availability",
                        format!("{metric} is {elapsed:.0} ms, but the plan allows at most {bound}"),
                    ));
                }
            };
        if plan.budget.mode == Mode::WithinModel {
            let gaps = Percentiles::from_values(impacts.iter().map(|impact| impact.write_gap_ms));
            check_bound("p50 write gap", gaps.p50, bounds.write_gap_p50);
            check_bound("p99 write gap", gaps.p99, bounds.write_gap_p99);
            let leaders =
                Percentiles::from_values(impacts.iter().filter_map(|impact| impact.leader_ms));
            check_bound("p99 time to a new leader", leaders.p99, bounds.leader_p99);
        }
        match converged {
            Ok(elapsed) => check_bound(
                "time to converge",
                elapsed.as_secs_f64() * 1e3,
                bounds.converge,
            ),
            Err(missing) if is_allowed_to_fail(plan, "converge") => {
                self.excluded.push("converge");
                self.allowed_failures.push(format!("converge: {missing:#}"))
            }
            Err(missing) => self
                .bound_violations
                .push(Violation::new("converge", format!("{missing:#}"))),
        }
        // Within the fault model the cluster must stay available during faults, even if the plan
        // sets no bounds.
        if plan.budget.mode != Mode::WithinModel || plan.workload.kv.clients == 0 {
            return;
        }
        for impact in impacts {
            let gap = impact.write_gap_ms;
            if gap > LIVENESS_TIMEOUT.as_secs_f64() * 1e3 {
                let detail = format!(
                    "no write was acknowledged for {gap:.0} ms, although the faults were within \
                     the cluster's fault tolerance"
                );
                let (from, until) = impact.write_gap;
                self.bound_violations
                    .push(Violation::new("availability", detail).at(from.midpoint(until)));
            }
        }
    }

    /// Returns what [`Self::print`] shows, as data.
    pub fn to_result(&self, history: &History, impacts: &[FaultImpact]) -> CommandResult {
        let json = json!({
            "verdict": self.verdict(),
            "violations": self.all_violations().collect::<Vec<_>>(),
            "unproven": self.unproven,
            "vacuous": self.vacuous,
            "skipped": self.skipped,
            "passed": self.passed,
            "unexercised": self.unexercised,
            "allowed_failures": self.allowed_failures,
            "probes": self.probes.iter().map(|probe| &probe.status).collect::<Vec<_>>(),
            "command_exit_code": self.command_exit_code,
            "impact": impact::summarize(impacts),
            "reproduce": history.header.replay,
        });
        CommandResult {
            exit_code: self.exit_code(),
            json,
        }
    }

    fn print_store_figures(history: &History, impacts: &[FaultImpact]) {
        if !impacts.is_empty() {
            print!("{}", impact::markdown_table(&impact::summarize(impacts)));
            print!(
                "{}",
                recovery::markdown_table(&recovery::measure_recoveries(history))
            );
        }
        print!("{}", service::summary(history));
        print!("{}", crate::measure::floating::summary(history));
        let outcomes: Vec<String> = impact::count_outcomes(history)
            .iter()
            .map(|(outcome, count)| format!("{count} {outcome}"))
            .collect();
        println!(
            "{} operations: {}; {} store changes",
            history.ops.len(),
            outcomes.join(", "),
            history.changes.len()
        );
    }

    /// Prints the impact tables, the findings and the verdict to standard output.
    pub fn print(&self, plan: &Plan, history: &History, impacts: &[FaultImpact]) {
        if plan.application.is_empty() || !history.ops.is_empty() {
            Self::print_store_figures(history, impacts);
            println!("passed: {}", self.passed.join(", "));
        }
        for ProbeResult { status, .. } in &self.probes {
            println!("{status}");
        }
        let show = |prefix: &str, lines: &[String]| {
            lines
                .iter()
                .take(MAX_LINES_SHOWN)
                .for_each(|line| println!("{prefix} {line}"));
            if lines.len() > MAX_LINES_SHOWN {
                println!("{prefix} … and {} more", lines.len() - MAX_LINES_SHOWN);
            }
        };
        if !self.unexercised.is_empty() {
            println!("not exercised: {}", self.unexercised.join(", "));
        }
        show("skipped", &self.skipped);
        show("failed, as the plan allows:", &self.allowed_failures);
        show(
            "VIOLATION",
            &self
                .all_violations()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        );
        show("UNPROVEN", &self.unproven);
        show("VACUOUS", &self.vacuous);
        if self.verdict() != Verdict::Pass && !history.header.replay.is_empty() {
            println!("to reproduce: {}", history.header.replay);
        }
        println!(
            "plan {} seed {}: {}",
            plan.name,
            plan.seed,
            self.headline(history)
        );
        match self.command_exit_code {
            Some(0) => println!("the command passed"),
            Some(code) => println!("the command FAILED with exit code {code}"),
            None => {}
        }
    }

    fn headline(&self, history: &History) -> &'static str {
        match self.verdict() {
            Verdict::Violation
                if self.violations.is_empty() && self.bound_violations.is_empty() =>
            {
                "FAILED"
            }
            Verdict::Pass if history.header.baseline => "pass (baseline: no faults were requested)",
            verdict => verdict.label(),
        }
    }
}

/// Returns whether the check `availability` has anything to verify.
fn has_availability_bound(plan: &Plan, impacts: &[FaultImpact]) -> bool {
    let bounds = &plan.expect.availability;
    let is_bounded = |impact: &FaultImpact| {
        plan.workload.kv.clients > 0 || (bounds.leader_p99.is_some() && impact.leader_ms.is_some())
    };
    bounds.converge.is_some()
        || (plan.budget.mode == Mode::WithinModel && impacts.iter().any(is_bounded))
}

fn is_allowed_to_fail(plan: &Plan, check: &str) -> bool {
    plan.expect.may_break.iter().any(|name| name == check)
}

/// The longest write gap that a run within the fault model may have.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of printed lines for each kind of finding.
const MAX_LINES_SHOWN: usize = 20;

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::*;
    use crate::history::FaultRecord;
    use crate::plan::builtin;

    #[test]
    fn verdict_follows_the_worst_finding() {
        let mut findings = Findings::default();
        assert_eq!(
            (findings.verdict(), findings.verdict().exit_code()),
            (Verdict::Pass, 0)
        );
        findings.vacuous.push("x".into());
        assert_eq!(findings.verdict().exit_code(), 3);
        findings.unproven.push("x".into());
        assert_eq!(findings.verdict().exit_code(), 2);
        findings.violations.push(Violation::new("converge", "x"));
        assert_eq!(findings.verdict().exit_code(), 1);
    }

    #[test]
    fn allowed_failures_are_reported_but_do_not_fail_the_run() {
        let plan = builtin::plan("lying-fsync").unwrap();
        let failing = |check| Outcome {
            check,
            verdict: check::Verdict::Fail(vec![Violation::new(check, "x")]),
            counts: Default::default(),
        };
        let mut findings = Findings::default();
        findings.add_check_outcomes(&plan, vec![failing("durable"), failing("linearizable")]);
        assert_eq!(
            (findings.verdict(), findings.allowed_failures.len()),
            (Verdict::Pass, 2)
        );
        findings.add_check_outcomes(&plan, vec![failing("panic")]);
        assert_eq!(
            findings.verdict(),
            Verdict::Violation,
            "a disk fault does not excuse a panic"
        );
        let mut findings = Findings::default();
        findings.add_check_outcomes(
            &builtin::plan("power-loss").unwrap(),
            vec![failing("durable")],
        );
        assert_eq!(findings.verdict(), Verdict::Violation);
    }

    #[test]
    fn empty_run_is_vacuous_and_unproven_fault_is_invalid() {
        let plan = builtin::plan("crash").unwrap();
        let mut history = History::default();
        let mut findings = Findings::default();
        findings.evaluate_run(&plan, &history, &[], 0, &Ok(Duration::ZERO));
        assert_eq!(
            (findings.verdict(), findings.vacuous.len()),
            (Verdict::Vacuous, 3)
        );
        history.faults.push(FaultRecord::new(FaultKind::Crash));
        let mut findings = Findings::default();
        findings.evaluate_run(&plan, &history, &[], 0, &Ok(Duration::ZERO));
        assert_eq!(findings.verdict(), Verdict::Invalid);
        findings.evaluate_run(
            &plan,
            &history,
            &[],
            0,
            &Err(anyhow::anyhow!("server-1 does not serve")),
        );
        assert_eq!(findings.verdict(), Verdict::Violation);
    }

    #[test]
    fn run_without_faults_passes_only_as_a_baseline() {
        // As with `--target`, the faults do not come from a schedule. The plan requires no coverage
        // at all.
        let mut plan = builtin::plan("calm").unwrap();
        plan.workload.kv.clients = 0;
        for (baseline, headline) in [
            (false, "VACUOUS"),
            (true, "pass (baseline: no faults were requested)"),
        ] {
            let mut history = History::default();
            history.header.baseline = baseline;
            let mut findings = Findings::default();
            findings.evaluate_run(&plan, &history, &[], 0, &Ok(Duration::ZERO));
            assert_eq!(findings.headline(&history), headline);
        }
    }

    #[test]
    fn failed_command_fails_the_run_with_its_exit_code() {
        let findings = Findings::with_command_exit_code(Some(7));
        assert_eq!(findings.exit_code(), 7);
        assert_eq!(findings.headline(&History::default()), "FAILED");
    }

    #[test]
    fn only_checks_that_ran_and_succeeded_are_listed_as_passed() {
        let plan = builtin::plan("crash").unwrap();
        let history = History {
            ended_at: Some(1),
            ..History::default()
        };
        let mut findings = Findings::default();
        findings.add_check_outcomes(&plan, check::run_checks(&history));
        findings.evaluate_run(&plan, &history, &[], 0, &Err(anyhow::anyhow!("down")));
        assert_eq!(findings.passed, ["panic", "invariant"]);
    }
}
