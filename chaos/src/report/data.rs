//! What a report shows, computed from a history and its judgements: the same for the page, for JSON and for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::check::{self, CHECKS, Judge, Outcome, Verdict, Violation};
use crate::history::{Answer, At, Conclusion, FaultOutcome, Header, History, Op, Role};
use crate::measure::{self, Row};

/// More operations than this are thinned out in the drawing; those that failed, have an unknown outcome or are accused stay.
const DRAWN: usize = 12_000;

/// The check that stands for whether enough happened in a run.
pub(super) const COVERAGE: &str = "coverage";

/// Everything that a report shows. Times are milliseconds since the run began.
#[derive(Clone, Debug, Serialize)]
pub struct Data {
    /// Which run.
    pub header: Header,
    /// `pass`; `fail`: a check or the user's command failed; or `incomplete`: nothing failed, but the run proves too little.
    pub verdict: &'static str,
    /// Why the run proves too little, if it does.
    pub incomplete: Vec<String>,
    /// The exit code of the user's command, if one ran.
    pub command_exit_code: Option<u8>,
    /// What each kind of fault cost, as the terminal prints it: a row of headings, then a row for each kind.
    pub costs: Vec<[String; 7]>,
    /// The first violation, in a line.
    pub first: Option<String>,
    /// How long it was.
    pub length: f64,
    /// Whether it ended in good order.
    pub ended: bool,
    /// All checks of the table.
    pub checks: Vec<CheckRow>,
    /// What each member was when.
    pub members: Vec<Lane>,
    /// Faults, in order.
    pub faults: Vec<FaultRow>,
    /// Operations: call, return, client, kind (`w`, `r`), outcome (`ok`, `no`, `?`).
    pub ops: Vec<(f64, f64, u16, char, &'static str)>,
    /// How many operations there were in all.
    pub total: usize,
    /// How many clients asked for them.
    pub clients: usize,
    /// Per slice of time: when, acknowledged, not acknowledged, the 99th percentile of latency.
    pub rate: Vec<(f64, usize, usize, f64)>,
    /// Operations by outcome.
    pub outcomes: BTreeMap<&'static str, usize>,
}

/// A check.
#[derive(Clone, Debug, Serialize)]
pub struct CheckRow {
    /// Its name.
    pub name: &'static str,
    /// What must hold.
    pub predicate: &'static str,
    /// `pass`, `fail`, `vacuous` or `none`.
    pub verdict: &'static str,
    /// Why it judged nothing.
    pub why: String,
    /// What it saw.
    pub counts: BTreeMap<&'static str, u64>,
    /// What it found.
    pub violations: Vec<Example>,
}

/// A counterexample.
#[derive(Clone, Debug, Serialize)]
pub struct Example {
    /// The rule that was broken.
    pub rule: &'static str,
    /// What the rule says.
    pub demands: &'static str,
    /// What was seen, in words.
    pub detail: String,
    /// The operations involved, the accused one first.
    pub ops: Vec<ExampleOp>,
    /// The revisions involved.
    pub revisions: Vec<i64>,
    /// Times involved.
    pub times: Vec<f64>,
    /// Facts of the state.
    pub state: Vec<String>,
}

/// An operation of a counterexample.
#[derive(Clone, Debug, Serialize)]
pub struct ExampleOp {
    /// Who asked.
    pub client: u16,
    /// Which member.
    pub member: usize,
    /// When.
    pub call: f64,
    /// When the answer came, or the client gave up.
    pub ret: f64,
    /// Whether there was an answer.
    pub answered: bool,
    /// What was asked.
    pub ask: String,
    /// What was answered.
    pub answer: String,
}

/// What a member was when.
#[derive(Clone, Debug, Serialize)]
pub struct Lane {
    /// Its name.
    pub name: String,
    /// From, to, role, term.
    pub spans: Vec<(f64, f64, Role, u64)>,
}

/// A fault and what it cost.
#[derive(Clone, Debug, Serialize)]
pub struct FaultRow {
    /// Which.
    pub kind: String,
    /// From.
    pub from: f64,
    /// To.
    pub to: f64,
    /// The members that it hit.
    pub members: Vec<usize>,
    /// `installed`, `skipped` or `indeterminate`.
    pub outcome: &'static str,
    /// Proof, reason, details.
    pub detail: String,
    /// The longest time without an acknowledged write that it caused, from and to; of a fault in several parts, only on the first.
    pub gap: Option<(f64, f64)>,
}

impl fmt::Display for Example {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

impl From<&Violation> for Example {
    fn from(seen: &Violation) -> Self {
        let op = |op: &Op| ExampleOp {
            client: op.client,
            member: op.member,
            call: ms(op.call),
            ret: ms(op.ret),
            answered: outcome(op) == "ok",
            ask: op.ask.to_string(),
            answer: op.answer.to_string(),
        };
        Self {
            rule: seen.check,
            demands: check::demands(seen.check),
            detail: seen.detail.clone(),
            ops: seen.ops.iter().map(op).collect(),
            revisions: seen.revisions.clone(),
            times: seen.times.iter().map(|at| ms(*at)).collect(),
            state: seen.state.clone(),
        }
    }
}

fn ms(at: At) -> f64 {
    // A tenth of a microsecond is more than a drawing can show.
    (at as f64 / 100.0).round() / 10_000.0
}

fn outcome(op: &Op) -> &'static str {
    match op.answer {
        Answer::Unknown { .. } => "?",
        Answer::Refused { .. } if op.answer.is_failure() => "no",
        _ => "ok",
    }
}

impl Data {
    /// Computes what a report shows.
    pub fn new(history: &History, outcomes: &[Outcome]) -> Self {
        let mut checks: Vec<CheckRow> = CHECKS.iter().map(|check| row(check.name, check.predicate, &check.judge, outcomes)).collect();
        if let Some(conclusion) = &history.conclusion {
            checks.iter_mut().for_each(|row| row.conclude(conclusion));
            checks.extend(conclusion.command_exit_code.map(command_row));
        }
        let incomplete = incomplete(history, &checks);
        if let Some(coverage) = checks.iter_mut().find(|row| row.name == COVERAGE && row.verdict != "fail" && !incomplete.is_empty()) {
            coverage.verdict = "vacuous";
            coverage.why = incomplete.join("; ");
        }
        let failed = checks.iter().find_map(|row| row.violations.first());
        let verdict = match failed {
            Some(_) => "fail",
            None if incomplete.is_empty() => "pass",
            None => "incomplete",
        };
        let costs = measure::rows(history);
        Self {
            header: history.header.clone(),
            verdict,
            incomplete,
            command_exit_code: history.conclusion.as_ref().and_then(|conclusion| conclusion.command_exit_code),
            costs: measure::table(&measure::summarize(&costs)),
            first: failed.map(ToString::to_string),
            length: ms(history.end()),
            ended: history.ended.is_some(),
            members: lanes(history),
            faults: faults(history, &costs),
            ops: drawn(history, outcomes),
            total: history.ops.len(),
            clients: history.ops.iter().map(|op| op.client).collect::<BTreeSet<_>>().len(),
            rate: rate(history),
            outcomes: measure::outcomes(history),
            checks,
        }
    }
}

/// Why a run proves too little to pass.
fn incomplete(history: &History, checks: &[CheckRow]) -> Vec<String> {
    if let Some(conclusion) = &history.conclusion {
        let unproved = conclusion.unproved.iter().map(|fault| format!("no proof of effect for {fault}"));
        return unproved.chain(conclusion.vacuous.iter().cloned()).collect();
    }
    let reasons = [
        (history.ended.is_none(), "the harness was killed before the run ended"),
        (history.lacks_faults(), "no fault took effect"),
        (checks.iter().any(|row| row.name == "linearizable" && row.verdict == "vacuous"), "no operation on the store could be judged"),
    ];
    reasons.into_iter().filter(|(applies, _)| *applies).map(|(_, reason)| reason.to_owned()).collect()
}

impl Example {
    fn plain(rule: &'static str, demands: &'static str, detail: String) -> Self {
        Self { rule, demands, detail, ops: Vec::new(), revisions: Vec::new(), times: Vec::new(), state: Vec::new() }
    }
}

impl CheckRow {
    /// Applies what the plan says of this check.
    fn conclude(&mut self, conclusion: &Conclusion) {
        if conclusion.excluded.iter().any(|name| name == self.name) {
            self.verdict = "none";
            self.why = match std::mem::take(&mut self.violations).first() {
                Some(first) => format!("failed, but does not decide in this plan: {first}"),
                None => "not judged in this plan".to_owned(),
            };
        }
        for (_, detail) in conclusion.violations.iter().filter(|(name, _)| name == self.name) {
            self.verdict = "fail";
            self.why.clear();
            self.violations.push(Example::plain(self.name, self.predicate, detail.clone()));
        }
    }
}

/// The user's command, as one more check.
fn command_row(exit_code: u8) -> CheckRow {
    let name = "command";
    let predicate = "the command that ran during the faults exits with 0";
    let failure = (exit_code != 0).then(|| Example::plain(name, predicate, format!("failed with exit code {exit_code}")));
    let verdict = if failure.is_some() { "fail" } else { "pass" };
    CheckRow { name, predicate, verdict, why: String::new(), counts: BTreeMap::new(), violations: failure.into_iter().collect() }
}

fn row(name: &'static str, predicate: &'static str, judge: &Judge, outcomes: &[Outcome]) -> CheckRow {
    let mut row = CheckRow { name, predicate, verdict: "none", why: String::new(), counts: BTreeMap::new(), violations: Vec::new() };
    match (judge, outcomes.iter().find(|o| o.check == name)) {
        (Judge::NotYet(why), _) => row.why = (*why).to_owned(),
        (_, None) => row.why = "not run".to_owned(),
        (_, Some(outcome)) => {
            row.counts = outcome.counts.clone();
            row.violations = outcome.violations().iter().map(Example::from).collect();
            row.verdict = match &outcome.verdict {
                Verdict::Pass => "pass",
                Verdict::Fail(_) => "fail",
                Verdict::Vacuous(missing) => {
                    row.why = format!("saw no {}", missing.join(", no "));
                    "vacuous"
                }
            };
        }
    }
    row
}

fn lanes(history: &History) -> Vec<Lane> {
    let end = ms(history.end());
    let known = history.samples.iter().map(|s| s.member + 1).chain(history.ops.iter().map(|op| op.member + 1)).max().unwrap_or(0);
    let mut lanes: Vec<Lane> = (0..known.max(history.header.members.len()))
        .map(|n| Lane { name: history.header.members.get(n).cloned().unwrap_or_else(|| format!("member {n}")), spans: Vec::new() })
        .collect();
    for sample in &history.samples {
        let Some(lane) = lanes.get_mut(sample.member) else { continue };
        let at = ms(sample.at);
        match lane.spans.last_mut() {
            Some(last) if (last.2, last.3) == (sample.role, sample.term) => last.1 = at,
            last => {
                if let Some(last) = last {
                    last.1 = at;
                }
                lane.spans.push((at, end, sample.role, sample.term));
            }
        }
    }
    for lane in &mut lanes {
        if let Some(last) = lane.spans.last_mut() {
            last.1 = end;
        }
    }
    lanes
}

fn faults(history: &History, costs: &[Row]) -> Vec<FaultRow> {
    history
        .faults
        .iter()
        .map(|fault| {
            let healed = history.healed(fault);
            let (outcome, more) = match &fault.outcome {
                FaultOutcome::Installed { proof } => ("installed", proof),
                FaultOutcome::Skipped { why } => ("skipped", why),
                FaultOutcome::Indeterminate { why } => ("indeterminate", why),
            };
            let gap = costs.iter().find(|row| row.fault == fault.id).map(|row| row.write_gap);
            FaultRow {
                kind: fault.kind.clone(),
                from: ms(fault.at),
                to: ms(healed),
                members: fault.members.clone(),
                outcome,
                detail: [fault.detail.as_str(), more].iter().filter(|t| !t.is_empty()).copied().collect::<Vec<_>>().join("; "),
                gap: gap.map(|(a, b)| (ms(a), ms(b))),
            }
        })
        .collect()
}

fn drawn(history: &History, outcomes: &[Outcome]) -> Vec<(f64, f64, u16, char, &'static str)> {
    let accused: BTreeSet<(u16, At)> =
        outcomes.iter().flat_map(Outcome::violations).flat_map(|v| &v.ops).map(|op| (op.client, op.call)).collect();
    let every = history.ops.len().div_ceil(DRAWN).max(1);
    let keep = |(i, op): &(usize, &Op)| i % every == 0 || outcome(op) != "ok" || accused.contains(&(op.client, op.call));
    let drawn = history.ops.iter().enumerate().filter(keep).take(4 * DRAWN);
    drawn
        .map(|(_, op)| {
            let kind = if op.ask.is_read_only() { 'r' } else { 'w' };
            (ms(op.call), ms(op.ret), op.client, kind, outcome(op))
        })
        .collect()
}

/// Slices of the run's time, about 240.
fn rate(history: &History) -> Vec<(f64, usize, usize, f64)> {
    let slice = (history.end() / 240).max(1_000_000);
    let mut slices: BTreeMap<At, (Vec<At>, usize)> = BTreeMap::new();
    for op in &history.ops {
        let (latencies, bad) = slices.entry(op.ret / slice).or_default();
        if outcome(op) == "ok" { latencies.push(op.ret - op.call) } else { *bad += 1 }
    }
    let count = history.end() / slice + 1;
    (0..count)
        .map(|n| {
            let (mut latencies, bad) = slices.remove(&n).unwrap_or_default();
            latencies.sort_unstable();
            let p99 = latencies.get(latencies.len().saturating_sub(1) * 99 / 100).copied().unwrap_or(0);
            (ms(n * slice), latencies.len(), bad, ms(p99))
        })
        .collect()
}
