//! Checkers that verify a recorded history, in the style of Jepsen. `RULES` lists every check
//! with its predicate, and each check's module states the predicate in detail.
//!
//! A check passes, fails with counterexamples, or is *vacuous*: the history contains none of the
//! situations that the check verifies, and the outcome names the missing ones. A vacuous check
//! proves nothing, so a run whose plan requires that check is incomplete.
//!
//! - [`store`]: checks of the store.
//! - [`kube`]: checks of the Kubernetes control plane.
//! - [`users`]: checks of what users and operators notice while a server is sick.
//! - `minority`: which faults leave a healthy majority of the servers.
//! - [`growth`]: the check for leaks in a soak run.
//! - `harness`: which of its own checks the harness has run.
//! - `table`: the list of all checks and rules.

pub mod growth;
mod harness;
pub mod kube;
mod minority;
pub mod store;
mod table;
pub mod users;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;
pub use table::{CHECKS, Check, Evaluator};

use crate::history::{History, Nanos, Op};

/// A counterexample to a check's predicate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// The name of the violated check, or of a rule in [`Violation::RULES`].
    pub check: &'static str,
    /// A description of what was observed.
    pub detail: String,
    /// The operations involved. The offending operation comes first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ops: Vec<Op>,
    /// The revisions involved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub revisions: Vec<i64>,
    /// The times involved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub times: Vec<Nanos>,
    /// The relevant state before and after the violation, one line per fact.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub state: Vec<String>,
}

impl Violation {
    /// The name and predicate of each rule. A rule is either one part of a check, or an invariant
    /// that the harness verifies directly.
    pub const RULES: &'static [(&'static str, &'static str)] = table::RULES;

    /// Creates a violation of the named check or rule.
    pub fn new(check: &'static str, detail: impl Into<String>) -> Self {
        debug_assert!(
            Self::RULES.iter().any(|(name, _)| *name == check)
                || CHECKS.iter().any(|c| c.name == check),
            "{check} must be listed in CHECKS or RULES"
        );
        Self {
            check,
            detail: detail.into(),
            ops: Vec::new(),
            revisions: Vec::new(),
            times: Vec::new(),
            state: Vec::new(),
        }
    }

    /// Adds an operation to the counterexample.
    #[must_use]
    pub fn op(mut self, op: &Op) -> Self {
        self.ops.push(op.clone());
        self
    }

    /// Adds a revision to the counterexample.
    #[must_use]
    pub fn revision(mut self, revision: i64) -> Self {
        self.revisions.push(revision);
        self
    }

    /// Adds a time to the counterexample.
    #[must_use]
    pub fn at(mut self, at: Nanos) -> Self {
        self.times.push(at);
        self
    }

    /// Adds a line that describes the state.
    #[must_use]
    pub fn state(mut self, line: impl Into<String>) -> Self {
        self.state.push(line.into());
        self
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.check, self.detail)
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The history exercised the check, and there was no violation.
    Pass,
    /// The check found these violations.
    Fail(Vec<Violation>),
    /// These required counters are zero, so the check proves nothing.
    Vacuous(Vec<&'static str>),
}

/// Explains why a check is vacuous, given its required counters that are zero.
pub fn describe_missing(counters: &[&str]) -> String {
    format!("saw no {}", counters.join(", no "))
}

/// The verdict of one check, with its coverage counters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// The name of the check.
    pub check: &'static str,
    pub verdict: Verdict,
    /// How often the check observed each kind of situation. A key reads well after a number.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Outcome {
    /// Returns the violations, which are empty unless the check failed.
    pub fn violations(&self) -> &[Violation] {
        match &self.verdict {
            Verdict::Fail(found) => found,
            Verdict::Pass | Verdict::Vacuous(_) => &[],
        }
    }
}

/// Collects the coverage counters and violations of a running check.
#[derive(Debug, Default)]
pub struct Tally {
    counts: BTreeMap<&'static str, u64>,
    violations: Vec<Violation>,
}

/// Maximum number of violations kept per check. The first ones usually explain the rest.
const MAX_VIOLATIONS: usize = 200;

impl Tally {
    /// Increments a coverage counter.
    pub fn count(&mut self, counter: &'static str) {
        self.add(counter, 1);
    }

    /// Adds `count` to a coverage counter.
    pub fn add(&mut self, counter: &'static str, count: usize) {
        *self.counts.entry(counter).or_default() += count as u64;
    }

    /// Records a violation, up to [`MAX_VIOLATIONS`].
    pub fn fail(&mut self, violation: Violation) {
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations.push(violation);
        }
    }

    /// Builds the outcome. Without violations, the check passes only if every counter in `required`
    /// is above zero.
    pub fn finish(mut self, check: &'static str, required: &[&'static str]) -> Outcome {
        let missing: Vec<_> = required
            .iter()
            .copied()
            .filter(|counter| self.counts.get(counter).is_none_or(|count| *count == 0))
            .collect();
        for counter in &missing {
            self.counts.insert(counter, 0);
        }
        let verdict = match (self.violations.is_empty(), missing.is_empty()) {
            (false, _) => Verdict::Fail(self.violations),
            (true, true) => Verdict::Pass,
            (true, false) => Verdict::Vacuous(missing),
        };
        Outcome {
            check,
            verdict,
            counts: self.counts,
        }
    }
}

/// Runs every implemented check on a history, in the order of [`CHECKS`].
///
/// An alarm that the harness recorded becomes a violation of the check that it names.
pub fn run_checks(history: &History) -> Vec<Outcome> {
    run_selected(history, |_| true)
}

/// Like [`run_checks`], for a history that may be unfinished. Such a history lacks the store's
/// latest changes and the active faults, so the checks would report false violations. Only its
/// alarms count.
pub(crate) fn run_checks_if_finished(history: &History) -> Vec<Outcome> {
    if history.ended_at.is_some() {
        return run_checks(history);
    }
    let outcomes = CHECKS.iter().map(|check| Outcome {
        check: check.name,
        verdict: Verdict::Fail(alarms_of(history, check.name)),
        counts: BTreeMap::new(),
    });
    outcomes
        .filter(|outcome| !outcome.violations().is_empty())
        .collect()
}

fn alarms_of(history: &History, check: &'static str) -> Vec<Violation> {
    let alarms = history.alarms.iter().filter(|(name, _)| name == check);
    alarms
        .map(|(_, detail)| Violation::new(check, detail.clone()))
        .collect()
}

/// Like [`run_checks`], but only for the checks whose names `is_selected` accepts.
pub fn run_selected(history: &History, is_selected: fn(&str) -> bool) -> Vec<Outcome> {
    CHECKS
        .iter()
        .filter(|check| is_selected(check.name))
        .filter_map(|check| {
            let mut outcome = match check.evaluator {
                Evaluator::History(check_history) => check_history(history),
                Evaluator::Harness(verdict_of) => Outcome {
                    check: check.name,
                    verdict: verdict_of(history),
                    counts: BTreeMap::new(),
                },
                Evaluator::NotImplemented(_) => return None,
            };
            debug_assert_eq!(outcome.check, check.name);
            let alarm_violations = alarms_of(history, check.name);
            if !alarm_violations.is_empty() {
                outcome.verdict = Verdict::Fail(
                    outcome
                        .violations()
                        .iter()
                        .cloned()
                        .chain(alarm_violations)
                        .collect(),
                );
            }
            Some(outcome)
        })
        .collect()
}

/// Returns the predicate of a check or rule, or an empty string if the name is unknown.
pub fn predicate_of(rule: &str) -> &'static str {
    let checks = CHECKS.iter().map(|check| (check.name, check.predicate));
    checks
        .chain(Violation::RULES.iter().copied())
        .find(|(name, _)| *name == rule)
        .map_or("", |(_, predicate)| predicate)
}

/// Returns the check that a rule belongs to. `rule` must be a check name or a harness invariant.
/// The name of a sub-rule of a check is wrongly mapped to `raft`.
pub fn owning_check(rule: &str) -> &str {
    match CHECKS.iter().find(|check| check.name == rule) {
        Some(check) => check.name,
        None if matches!(rule, "sim" | "same-seed") => "coverage",
        None if matches!(rule, "step-aside" | "node-copy") => "service",
        None if rule == "resync" => "converge",
        // All other such rules are Raft invariants.
        None => "raft",
    }
}

/// Formats nanoseconds as seconds, such as `1.234 s`.
pub fn format_time(at: Nanos) -> String {
    format!("{:.3} s", at as f64 / 1e9)
}
