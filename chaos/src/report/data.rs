//! The report model, computed from a history and its check outcomes. The HTML page, the JSON report
//! and the tests all use it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kontiki_experiment::fault::FaultKind;
use serde::Serialize;

use super::lanes::{self, Lane};
use super::usage::{self, UsageChart};
use crate::check::{self, CHECKS, Evaluator, Outcome, Verdict, Violation};
use crate::history::{
    Conclusion, FaultOutcome, Header, History, Nanos, Op, OpResponse, ProbeResult, Role,
};
use crate::measure::impact;
use crate::measure::impact::FaultImpact;

/// With more operations than this, the plot shows only a sample. Operations that failed, have an
/// unknown outcome or belong to a violation are kept in addition to the sample.
const MAX_PLOTTED_OPS: usize = 12_000;

/// The check that reports whether enough happened in a run.
pub(super) const COVERAGE_CHECK: &str = "coverage";

/// The content of a report. Times are in milliseconds since the run started.
#[derive(Clone, Debug, Serialize)]
pub struct ReportData {
    pub header: Header,
    /// `pass`, `fail` (a check or the user's command failed) or `incomplete` (nothing failed, but
    /// the run proves too little).
    pub verdict: &'static str,
    /// The reasons why the run proves too little, if any.
    pub incomplete: Vec<String>,
    /// The exit code of the user's command, if one ran.
    pub command_exit_code: Option<u8>,
    /// The fault impact table as the terminal prints it: a header row, then one row per kind of
    /// fault.
    pub costs: Vec<[String; 7]>,
    /// A one-line summary of the first violation.
    #[serde(rename = "first")]
    pub first_violation: Option<String>,
    /// The duration of the run.
    pub length: f64,
    /// Whether the run finished normally.
    pub ended: bool,
    /// One row for every known check.
    pub checks: Vec<CheckRow>,
    /// The role of each member over time.
    pub members: Vec<MemberTimeline>,
    /// The states of probes, nodes and pods over time.
    pub lanes: Vec<Lane>,
    /// The resources that each machine used, in a soak run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub usage: Vec<UsageChart>,
    /// The faults in time order.
    pub faults: Vec<FaultRow>,
    /// The plotted operations, as call time, return time, client, kind (`w`, `r`) and outcome
    /// (`ok`, `no`, `?`).
    pub ops: Vec<(f64, f64, u16, char, &'static str)>,
    /// The total number of operations.
    pub total: usize,
    /// The number of distinct clients.
    pub clients: usize,
    /// For each time bucket: start time, successful operations, failed operations and p99 latency.
    pub rate: Vec<(f64, usize, usize, f64)>,
    /// Operation counts by outcome.
    pub outcomes: BTreeMap<&'static str, usize>,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub struct CheckRow {
    pub name: Cow<'static, str>,
    /// The property that the check verifies.
    pub predicate: Cow<'static, str>,
    /// `pass`, `fail`, `vacuous` or `none`.
    pub verdict: &'static str,
    /// Why the check is vacuous or does not count.
    #[serde(rename = "why")]
    pub reason: String,
    /// Counts of what the check verified.
    pub counts: BTreeMap<&'static str, u64>,
    /// The violations that the check found.
    pub violations: Vec<Counterexample>,
}

/// A violation, prepared for display.
#[derive(Clone, Debug, Serialize)]
pub struct Counterexample {
    /// The name of the violated rule.
    pub rule: Cow<'static, str>,
    /// The property that the rule requires.
    #[serde(rename = "demands")]
    pub predicate: Cow<'static, str>,
    /// A description of the violation.
    pub detail: String,
    /// The operations involved, starting with the offending one.
    pub ops: Vec<CounterexampleOp>,
    /// The revisions involved.
    pub revisions: Vec<i64>,
    /// The times involved.
    pub times: Vec<f64>,
    /// Descriptions of the relevant state.
    pub state: Vec<String>,
}

/// An operation of a counterexample.
#[derive(Clone, Debug, Serialize)]
pub struct CounterexampleOp {
    pub client: u16,
    pub member: usize,
    /// When the request was sent.
    pub call: f64,
    /// When the response arrived or the client gave up.
    pub ret: f64,
    /// Whether the store served the request.
    pub answered: bool,
    #[serde(rename = "ask")]
    pub request: String,
    #[serde(rename = "answer")]
    pub response: String,
}

/// The role of one member over time.
#[derive(Clone, Debug, Serialize)]
pub struct MemberTimeline {
    pub name: String,
    /// Each span is start, end, role and term.
    pub spans: Vec<(f64, f64, Role, u64)>,
}

/// A fault and its impact.
#[derive(Clone, Debug, Serialize)]
pub struct FaultRow {
    pub name: FaultKind,
    /// When the fault was injected.
    pub from: f64,
    /// When the fault healed.
    pub to: f64,
    /// The affected members.
    pub members: Vec<usize>,
    /// The affected nodes and pods.
    pub targets: Vec<String>,
    /// `installed`, `skipped` or `indeterminate`.
    pub outcome: &'static str,
    /// The fault's details, followed by the proof of effect or the reason why there is none.
    pub detail: String,
    /// Start and end of the longest write gap that the fault caused. For a fault in several parts,
    /// only the first part has it.
    pub gap: Option<(f64, f64)>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

impl From<&Violation> for Counterexample {
    fn from(violation: &Violation) -> Self {
        let op = |op: &Op| CounterexampleOp {
            client: op.client,
            member: op.member,
            call: to_millis(op.call),
            ret: to_millis(op.ret),
            answered: outcome_code(op) == "ok",
            request: op.request.to_string(),
            response: op.response.to_string(),
        };
        Self {
            rule: violation.check.into(),
            predicate: check::predicate_of(violation.check).into(),
            detail: violation.detail.clone(),
            ops: violation.ops.iter().map(op).collect(),
            revisions: violation.revisions.clone(),
            times: violation.times.iter().map(|at| to_millis(*at)).collect(),
            state: violation.state.clone(),
        }
    }
}

fn to_millis(at: Nanos) -> f64 {
    // Round to 0.1 µs, which is finer than the plot can show.
    (at as f64 / 100.0).round() / 10_000.0
}

fn outcome_code(op: &Op) -> &'static str {
    match op.response {
        OpResponse::Unknown { .. } => "?",
        OpResponse::Refused { .. } if op.response.is_failure() => "no",
        _ => "ok",
    }
}

impl ReportData {
    pub fn new(history: &History, outcomes: &[Outcome]) -> Self {
        let mut checks: Vec<CheckRow> = CHECKS
            .iter()
            .map(|check| check_row(check.name, check.predicate, &check.evaluator, outcomes))
            .collect();
        if let Some(conclusion) = &history.conclusion {
            checks
                .iter_mut()
                .for_each(|row| row.apply_conclusion(conclusion));
            checks.extend(conclusion.command_exit_code.map(command_row));
            checks.splice(..0, conclusion.probes.iter().map(probe_row));
        }
        let incomplete = incomplete_reasons(history, &checks);
        if let Some(coverage) = checks.iter_mut().find(|row| {
            row.name == COVERAGE_CHECK && row.verdict != "fail" && !incomplete.is_empty()
        }) {
            coverage.verdict = "vacuous";
            coverage.reason = incomplete.join("; ");
        }
        let first_violation = checks
            .iter()
            .find_map(|row| row.violations.first())
            .cloned();
        let verdict = match first_violation {
            Some(_) => "fail",
            None if incomplete.is_empty() => "pass",
            None => "incomplete",
        };
        let mut impacts = impact::measure_faults(history);
        if history.ops.is_empty() && !history.lanes.is_empty() {
            // The run has tested only the user's application, and had no clients of the store.
            checks.retain(|row| row.verdict != "none" || row.name.starts_with("probe "));
            impacts.clear();
        }
        Self {
            header: history.header.clone(),
            verdict,
            incomplete,
            command_exit_code: history
                .conclusion
                .as_ref()
                .and_then(|conclusion| conclusion.command_exit_code),
            costs: impact::table_cells(&impact::summarize(&impacts)),
            first_violation: first_violation.as_ref().map(ToString::to_string),
            length: to_millis(history.end_time()),
            ended: history.ended_at.is_some(),
            members: member_timelines(history),
            lanes: lanes::from_history(history),
            usage: usage::from_history(history),
            faults: fault_rows(history, &impacts),
            ops: plotted_ops(history, outcomes),
            total: history.ops.len(),
            clients: history
                .ops
                .iter()
                .map(|op| op.client)
                .collect::<BTreeSet<_>>()
                .len(),
            rate: throughput_buckets(history),
            outcomes: impact::count_outcomes(history),
            checks,
        }
    }
}

/// Returns the reasons why a run proves too little to pass.
fn incomplete_reasons(history: &History, checks: &[CheckRow]) -> Vec<String> {
    if let Some(conclusion) = &history.conclusion {
        let unproved = conclusion
            .unproved
            .iter()
            .map(|fault| format!("no proof of effect for {fault}"));
        return unproved.chain(conclusion.vacuous.iter().cloned()).collect();
    }
    let reasons = [
        (
            history.ended_at.is_none(),
            "the run did not finish, so its history cannot be checked",
        ),
        (
            history.lacks_conclusion(),
            "the history has no verdict: the run had no --out, or stopped during its clean-up",
        ),
        (history.lacks_faults(), "no fault took effect"),
        (
            checks
                .iter()
                .any(|row| row.name == "linearizable" && row.verdict == "vacuous"),
            "no store operation could be checked",
        ),
    ];
    reasons
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, reason)| reason.to_owned())
        .collect()
}

impl Counterexample {
    fn from_detail(row: &CheckRow, detail: String) -> Self {
        Self {
            rule: row.name.clone(),
            predicate: row.predicate.clone(),
            detail,
            ops: Vec::new(),
            revisions: Vec::new(),
            times: Vec::new(),
            state: Vec::new(),
        }
    }
}

impl CheckRow {
    /// Applies the plan's exclusions and bound violations to this check.
    fn apply_conclusion(&mut self, conclusion: &Conclusion) {
        if conclusion.excluded.iter().any(|name| *name == self.name) {
            self.verdict = "none";
            self.reason = match std::mem::take(&mut self.violations).first() {
                Some(first) => {
                    format!("failed, but this plan excludes it from the verdict: {first}")
                }
                None => "not checked in this plan".to_owned(),
            };
        }
        let own_name = self.name.clone();
        for (_, detail) in conclusion
            .violations
            .iter()
            .filter(|(name, _)| *name == own_name)
        {
            self.verdict = "fail";
            self.reason.clear();
            let violation = Counterexample::from_detail(self, detail.clone());
            self.violations.push(violation);
        }
    }
}

/// Returns a row for a check that the user has defined.
fn user_row(name: String, predicate: String, failure: Option<String>) -> CheckRow {
    let mut row = CheckRow {
        name: name.into(),
        predicate: predicate.into(),
        verdict: if failure.is_some() { "fail" } else { "pass" },
        reason: String::new(),
        counts: BTreeMap::new(),
        violations: Vec::new(),
    };
    row.violations =
        Vec::from_iter(failure.map(|detail| Counterexample::from_detail(&row, detail)));
    row
}

fn command_row(exit_code: u8) -> CheckRow {
    user_row(
        "command".to_owned(),
        "the command that ran during the faults exits with 0".to_owned(),
        (exit_code != 0).then(|| format!("failed with exit code {exit_code}")),
    )
}

fn probe_row(
    ProbeResult {
        requirement,
        status,
    }: &ProbeResult,
) -> CheckRow {
    let mut row = user_row(
        format!("probe {}", status.name),
        requirement.clone(),
        status.violation.clone(),
    );
    row.counts = BTreeMap::from([
        ("checks", status.checks),
        ("failures", status.failures),
        ("ms of longest outage", status.longest_outage_ms),
        ("ms to recover", status.recovered_after_ms.unwrap_or(0)),
    ]);
    if status.violation.is_none() && status.recovered_after_ms.is_none() {
        row.verdict = "none";
        row.reason = "the run ended early".to_owned();
    }
    row
}

fn check_row(
    name: &'static str,
    predicate: &'static str,
    judge: &Evaluator,
    outcomes: &[Outcome],
) -> CheckRow {
    let mut row = CheckRow {
        name: name.into(),
        predicate: predicate.into(),
        verdict: "none",
        reason: String::new(),
        counts: BTreeMap::new(),
        violations: Vec::new(),
    };
    match (judge, outcomes.iter().find(|o| o.check == name)) {
        (Evaluator::NotImplemented(reason), _) => row.reason = (*reason).to_owned(),
        (_, None) => row.reason = "not run".to_owned(),
        (_, Some(outcome)) => {
            row.counts = outcome.counts.clone();
            row.violations = outcome
                .violations()
                .iter()
                .map(Counterexample::from)
                .collect();
            row.verdict = match &outcome.verdict {
                Verdict::Pass => "pass",
                Verdict::Fail(_) => "fail",
                Verdict::Vacuous(missing) => {
                    row.reason = check::describe_missing(missing);
                    "vacuous"
                }
            };
        }
    }
    row
}

fn member_timelines(history: &History) -> Vec<MemberTimeline> {
    let end = to_millis(history.end_time());
    let member_count = history
        .samples
        .iter()
        .map(|s| s.member + 1)
        .chain(history.ops.iter().map(|op| op.member + 1))
        .max()
        .unwrap_or(0);
    let mut timelines: Vec<MemberTimeline> = (0..member_count.max(history.header.members.len()))
        .map(|n| MemberTimeline {
            name: history
                .header
                .members
                .get(n)
                .cloned()
                .unwrap_or_else(|| format!("member {n}")),
            spans: Vec::new(),
        })
        .collect();
    for sample in &history.samples {
        let Some(timeline) = timelines.get_mut(sample.member) else {
            continue;
        };
        let at = to_millis(sample.at);
        match timeline.spans.last_mut() {
            Some(last) if (last.2, last.3) == (sample.role, sample.term) => last.1 = at,
            last => {
                if let Some(last) = last {
                    last.1 = at;
                }
                timeline.spans.push((at, end, sample.role, sample.term));
            }
        }
    }
    for timeline in &mut timelines {
        if let Some(last) = timeline.spans.last_mut() {
            last.1 = end;
        }
    }
    timelines
}

fn fault_rows(history: &History, impacts: &[FaultImpact]) -> Vec<FaultRow> {
    history
        .faults
        .iter()
        .map(|fault| {
            let healed_at = history.heal_time(fault);
            let (outcome, evidence) = match &fault.outcome {
                FaultOutcome::Installed { proof } => ("installed", proof),
                FaultOutcome::Skipped { reason } => ("skipped", reason),
                FaultOutcome::Indeterminate { reason } => ("indeterminate", reason),
            };
            let gap = impacts
                .iter()
                .find(|impact| impact.fault_id == fault.id)
                .map(|impact| impact.write_gap);
            FaultRow {
                name: fault.kind,
                from: to_millis(fault.at),
                to: to_millis(healed_at),
                members: fault.members.clone(),
                targets: [fault.nodes.as_slice(), &fault.pods].concat(),
                outcome,
                detail: [fault.detail.as_str(), evidence]
                    .iter()
                    .filter(|t| !t.is_empty())
                    .copied()
                    .collect::<Vec<_>>()
                    .join("; "),
                gap: gap.map(|(a, b)| (to_millis(a), to_millis(b))),
            }
        })
        .collect()
}

fn plotted_ops(
    history: &History,
    outcomes: &[Outcome],
) -> Vec<(f64, f64, u16, char, &'static str)> {
    let offending: BTreeSet<(u16, Nanos)> = outcomes
        .iter()
        .flat_map(Outcome::violations)
        .flat_map(|v| &v.ops)
        .map(|op| (op.client, op.call))
        .collect();
    let stride = history.ops.len().div_ceil(MAX_PLOTTED_OPS).max(1);
    let keep = |(i, op): &(usize, &Op)| {
        i % stride == 0 || outcome_code(op) != "ok" || offending.contains(&(op.client, op.call))
    };
    let plotted = history
        .ops
        .iter()
        .enumerate()
        .filter(keep)
        .take(4 * MAX_PLOTTED_OPS);
    plotted
        .map(|(_, op)| {
            let kind = if op.request.is_read_only() { 'r' } else { 'w' };
            (
                to_millis(op.call),
                to_millis(op.ret),
                op.client,
                kind,
                outcome_code(op),
            )
        })
        .collect()
}

/// Divides the run into about 240 time buckets, and computes throughput and p99 latency for each.
fn throughput_buckets(history: &History) -> Vec<(f64, usize, usize, f64)> {
    let bucket_width = (history.end_time() / 240).max(1_000_000);
    let mut buckets: BTreeMap<Nanos, (Vec<Nanos>, usize)> = BTreeMap::new();
    for op in &history.ops {
        let (latencies, failures) = buckets.entry(op.ret / bucket_width).or_default();
        if outcome_code(op) == "ok" {
            latencies.push(op.ret - op.call)
        } else {
            *failures += 1
        }
    }
    let count = history.end_time() / bucket_width + 1;
    (0..count)
        .map(|n| {
            let (mut latencies, failures) = buckets.remove(&n).unwrap_or_default();
            latencies.sort_unstable();
            let p99 = latencies
                .get(latencies.len().saturating_sub(1) * 99 / 100)
                .copied()
                .unwrap_or(0);
            (
                to_millis(n * bucket_width),
                latencies.len(),
                failures,
                to_millis(p99),
            )
        })
        .collect()
}
