//! The check `honest-status`: while a majority of the servers is healthy,
//!
//! - from 15 s after a fault began until its repair, the status of every healthy server names the
//!   machine and the cause, and blames nothing else;
//! - the gauge `kontiki_problems`, on which the alert fires, names them too;
//! - from 30 s after the repair, and without any fault, the status of every server is clean.

use std::collections::{BTreeMap, BTreeSet};

use super::{causes, faults_during, is_majority_healthy, is_shared_fault};
use crate::check::kube::SECOND;
use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{FaultRecord, History, Nanos, ReportedProblem, StatusSample};

const NAME: &str = "honest-status";

/// Maximum time from the start of a fault until status names it.
const DETECTION_TIMEOUT: Nanos = 15 * SECOND;

/// Maximum time from a repair until status is clean.
pub const CLEAN_TIMEOUT: Nanos = 30 * SECOND;

/// A fault that lasts this much longer than [`DETECTION_TIMEOUT`] leaves time for a complete status
/// request to every server, and for a scrape of its metrics.
const MIN_OBSERVATION_PERIOD: Nanos = 8 * SECOND;

/// Maximum time for which the gauge still counts a problem that the report no longer has. A server
/// refreshes it every 4 s.
const GAUGE_LAG: Nanos = 5 * SECOND;

/// The connections of an exiting server close up to this long before the harness sees the exit.
const EXIT_LAG: Nanos = SECOND;

/// The ways in which a status report can be wrong.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    NoAnswer,
    Omission,
    FalseBlame,
}

/// Runs the check `honest-status`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut reported = BTreeSet::new();
    let mut first_clean = BTreeMap::new();
    let started_at = history.statuses.first().map_or(0, |sample| sample.at);
    for sample in &history.statuses {
        if sample.is_clean() {
            first_clean.entry(sample.member).or_insert(sample.at);
        }
        let clean_at = first_clean.get(&sample.member);
        let has_started = clean_at.is_some_and(|at| sample.at >= at + GAUGE_LAG);
        // A new cluster gets as long to become clean as a repaired one.
        if !has_started && sample.at < started_at + CLEAN_TIMEOUT {
            continue;
        }
        let Some(situation) = Situation::of(history, sample) else {
            continue;
        };
        tally.count("status reports");
        let last_fault = faults_during(history, 0, sample.at).last();
        // The same defect is usually in every report until the next fault.
        if let Some((defect, what)) = situation.defect(sample)
            && reported.insert((last_fault.map(|fault| fault.id), defect))
        {
            let server = server_name(history, sample.member);
            let when = describe_time(history, last_fault, sample.at);
            let detail = format!("{when}, the status of {server} {what}");
            tally.fail(Violation::new(NAME, detail).at(sample.at));
        }
    }
    if !history.statuses.is_empty() {
        for fault in history.faults.iter().filter(|fault| must_be_named(fault)) {
            check_coverage(history, fault, &mut tally);
            check_self_healed(history, fault, &mut tally);
        }
    }
    tally.finish(NAME, &["status reports"])
}

/// The faults that a status report must name or may still mention.
struct Situation<'a> {
    history: &'a History,
    /// The faults that have lasted long enough to be detected.
    detectable: Vec<&'a FaultRecord>,
    /// The faults that were repaired less than [`CLEAN_TIMEOUT`] ago.
    repaired: Vec<&'a FaultRecord>,
}

impl<'a> Situation<'a> {
    /// Returns `None` if nothing is required of the sample, because its server is not healthy or
    /// because a fault has just begun or ended.
    fn of(history: &'a History, sample: &StatusSample) -> Option<Self> {
        let since = sample.at.saturating_sub(CLEAN_TIMEOUT);
        let (repaired, active): (Vec<_>, Vec<_>) =
            faults_during(history, since, sample.returned_at)
                .partition(|fault| history.heal_time(fault) <= sample.at);
        let is_settled = (repaired.is_empty() || !active.is_empty())
            && active.iter().all(|f| is_detectable(history, f, sample));
        let is_healthy = |fault: &&FaultRecord| is_healthy_during(history, fault, sample.member);
        let is_required = is_settled
            && active.iter().chain(&repaired).all(is_healthy)
            && is_majority_healthy(history, since, sample.returned_at);
        is_required.then_some(Self {
            history,
            detectable: active,
            repaired,
        })
    }

    fn defect(&self, sample: &StatusSample) -> Option<(Defect, String)> {
        if let Some(error) = &sample.error {
            return Some((Defect::NoAnswer, format!("is unavailable: {error}")));
        }
        let omitted = self
            .detectable
            .iter()
            .find(|fault| must_be_named(fault) && !names(self.history, fault, &sample.problems));
        if let Some(fault) = omitted {
            let what = format!(
                "does not name {}; it says: {}",
                expected_problem(self.history, fault),
                describe_problems(&sample.problems)
            );
            return Some((Defect::Omission, what));
        }
        let alerts = sample.alerts.iter();
        let alerts = alerts.filter(|alert| !was_just_reported(self.history, sample, alert));
        let unfounded: Vec<_> = (sample.problems.iter().chain(alerts))
            .filter(|problem| !self.explains(problem))
            .cloned()
            .collect();
        (!unfounded.is_empty()).then(|| {
            let what = format!("wrongly says: {}", describe_problems(&unfounded));
            (Defect::FalseBlame, what)
        })
    }

    fn explains(&self, problem: &ReportedProblem) -> bool {
        let is_target = |fault: &&FaultRecord| blames_target(self.history, fault, problem);
        let allows_cause =
            |fault: &FaultRecord| causes::of(fault).is_none_or(|row| row.allows(&problem.cause));
        self.repaired.iter().any(is_target)
            || (self.detectable.iter()).any(|fault| is_target(fault) && allows_cause(fault))
    }
}

/// Returns whether the gauge only repeats what its server reported up to [`GAUGE_LAG`] earlier.
fn was_just_reported(history: &History, sample: &StatusSample, alert: &ReportedProblem) -> bool {
    let period = sample.at.saturating_sub(GAUGE_LAG)..sample.at;
    let samples = history.statuses.iter();
    samples
        .filter(|earlier| earlier.member == sample.member && period.contains(&earlier.at))
        .flat_map(|earlier| &earlier.problems)
        .any(|problem| problem.machine == alert.machine && problem.cause == alert.cause)
}

/// Checks that every healthy server answered while `fault` was detectable, and that an alert
/// covered the fault.
fn check_coverage(history: &History, fault: &FaultRecord, tally: &mut Tally) {
    let from = fault.onset() + DETECTION_TIMEOUT;
    let until = surely_in_effect_until(history, fault);
    if until < from + MIN_OBSERVATION_PERIOD || !is_majority_healthy(history, fault.at, until) {
        return;
    }
    tally.count("faults that the status must report");
    let samples = || (history.statuses.iter()).filter(|s| is_detectable(history, fault, s));
    let is_healthy = |member: &usize| {
        faults_during(history, from, until).all(|f| is_healthy_during(history, f, *member))
    };
    let mut fail = |what: String| {
        let detail = format!("during {}, {what}", fault.detail);
        tally.fail(Violation::new(NAME, detail).at(from));
    };
    for member in polled_members(history).into_iter().filter(is_healthy) {
        if !samples().any(|sample| sample.member == member) {
            let server = server_name(history, member);
            fail(format!("no status request to {server} completed"));
        }
    }
    if !samples().any(|sample| names(history, fault, &sample.alerts)) {
        let expected = expected_problem(history, fault);
        fail(format!("no server's kontiki_problems names {expected}"));
    }
}

/// Checks that some status named a fault that the cluster repairs by itself. Such a fault is usually
/// over before [`DETECTION_TIMEOUT`], but the operator must still learn of it.
fn check_self_healed(history: &History, fault: &FaultRecord, tally: &mut Tally) {
    let row = causes::of(fault);
    let repaired = history.repair_time(fault);
    if !row.is_some_and(|row| row.heals_itself) || !is_majority_healthy(history, fault.at, repaired)
    {
        return;
    }
    let period = fault.at..repaired + DETECTION_TIMEOUT;
    let mut samples = history.statuses.iter().filter(|s| period.contains(&s.at));
    if !samples.any(|sample| names(history, fault, &sample.problems)) {
        let expected = expected_problem(history, fault);
        let detail = format!("after {}, no status names {expected}", fault.detail);
        tally.fail(Violation::new(NAME, detail).at(repaired));
    }
}

/// Returns the members whose status was read. Witnesses have no API to read it from.
pub fn polled_members(history: &History) -> BTreeSet<usize> {
    history.statuses.iter().map(|s| s.member).collect()
}

fn is_detectable(history: &History, fault: &FaultRecord, sample: &StatusSample) -> bool {
    fault.onset() + DETECTION_TIMEOUT <= sample.at
        && sample.returned_at <= surely_in_effect_until(history, fault)
}

fn surely_in_effect_until(history: &History, fault: &FaultRecord) -> Nanos {
    let may_exit = causes::of(fault).is_some_and(|row| row.may_exit);
    let lag = if may_exit { EXIT_LAG } else { 0 };
    history.repair_time(fault).saturating_sub(lag)
}

pub fn is_healthy_during(history: &History, fault: &FaultRecord, member: usize) -> bool {
    !fault.members.contains(&member) || is_shared_fault(history, fault)
}

fn must_be_named(fault: &FaultRecord) -> bool {
    fault.took_effect() && causes::of(fault).is_some_and(|row| row.is_required(&fault.variant))
}

fn server_name(history: &History, member: usize) -> &str {
    if member == crate::history::FLOATING_MEMBER {
        return "the floating address";
    }
    history
        .header
        .members
        .get(member)
        .map_or("", String::as_str)
}

fn target_names<'a>(history: &'a History, fault: &'a FaultRecord) -> Vec<&'a str> {
    let servers = fault.members.iter().map(|m| server_name(history, *m));
    servers
        .chain(fault.nodes.iter().map(String::as_str))
        .collect()
}

fn blames_target(history: &History, fault: &FaultRecord, problem: &ReportedProblem) -> bool {
    target_names(history, fault).contains(&problem.machine.as_str())
        || (problem.machine.is_empty() && is_shared_fault(history, fault))
}

/// Returns whether `problems` name every target of `fault` with a right cause. If a dependency is
/// broken for all servers, naming one of them or the whole cluster is enough.
pub fn names(history: &History, fault: &FaultRecord, problems: &[ReportedProblem]) -> bool {
    let causes = causes::of(fault).map_or(&[][..], |row| row.causes);
    let with_cause = || (problems.iter()).filter(|p| causes.contains(&p.cause.as_str()));
    if is_shared_fault(history, fault) {
        return with_cause().any(|problem| blames_target(history, fault, problem));
    }
    let targets = target_names(history, fault);
    !targets.is_empty()
        && (targets.iter()).all(|target| with_cause().any(|problem| problem.machine == *target))
}

fn expected_problem(history: &History, fault: &FaultRecord) -> String {
    let causes = causes::of(fault).map_or(&[][..], |row| row.causes);
    let machines = if is_shared_fault(history, fault) {
        "any server".to_owned()
    } else {
        target_names(history, fault).join(" and ")
    };
    format!("{machines} with the cause {}", causes.join(" or "))
}

fn describe_problems(problems: &[ReportedProblem]) -> String {
    if problems.is_empty() {
        return "no problems found".into();
    }
    let describe = |problem: &ReportedProblem| match problem.cause.as_str() {
        "" => problem.what.clone(),
        cause => format!("{} [{}: {cause}]", problem.what, problem.machine),
    };
    problems.iter().map(describe).collect::<Vec<_>>().join("; ")
}

fn describe_time(history: &History, last_fault: Option<&FaultRecord>, at: Nanos) -> String {
    let Some(fault) = last_fault else {
        return format!("at {}, before any fault", format_time(at));
    };
    match at.checked_sub(history.heal_time(fault)) {
        Some(since) => format!("{} s after the repair of {}", since / SECOND, fault.detail),
        None => {
            let since = at.saturating_sub(fault.onset());
            format!("{} s into {}", since / SECOND, fault.detail)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::super::tests::history_with_fault;
    use super::*;

    type Report<'a> = (Range<Nanos>, &'a str, &'a str);

    /// Makes every server report each machine and cause during its seconds.
    fn with_reports(mut history: History, reports: &[Report<'_>]) -> History {
        for (second, member) in (0..100).flat_map(|second| (0..3).map(move |m| (second, m))) {
            let current = reports.iter().filter(|(span, ..)| span.contains(&second));
            let problems: Vec<_> = current
                .map(|(_, machine, cause)| ReportedProblem {
                    machine: (*machine).into(),
                    cause: (*cause).into(),
                    what: "broken".into(),
                })
                .collect();
            history.statuses.push(StatusSample {
                at: second * SECOND,
                returned_at: second * SECOND + 1,
                member,
                alerts: problems.clone(),
                problems,
                error: None,
            });
        }
        history
    }

    fn blocked_port(reports: &[Report<'_>]) -> History {
        with_reports(history_with_fault("port-block", "api/in", &[0]), reports)
    }

    fn first_violation(history: &History) -> String {
        let outcome = check(history);
        assert!(outcome.counts["status reports"] > 0);
        let first = outcome.violations().first();
        first.map_or_else(String::new, |violation| violation.detail.clone())
    }

    #[test]
    fn status_must_name_the_machine_and_cause_in_time() {
        let right = |seconds| (seconds, "a", "api-unreachable");
        assert_eq!(first_violation(&blocked_port(&[right(35..80)])), "");
        for (reports, expected) in [
            (vec![], "it says: no problems found"),
            (vec![right(36..60)], "15 s into port-block"),
            (vec![right(30..45)], "25 s into port-block"),
            (vec![right(30..82)], "31 s after the repair"),
            (vec![(30..60, "b", "api-unreachable")], "does not name a"),
            (vec![(30..60, "a", "clock")], "does not name a"),
            (vec![(30..60, "", "")], "does not name a"),
            (vec![right(30..60), (40..41, "n", "node")], "wrongly says"),
            (vec![right(30..60), (40..41, "a", "clock")], "wrongly says"),
            (
                vec![right(30..60), (5..6, "b", "clock")],
                "before any fault",
            ),
        ] {
            let violation = first_violation(&blocked_port(&reports));
            assert!(violation.contains(expected), "{reports:?}: {violation}");
        }
    }

    #[test]
    fn hung_server_may_be_unreachable_just_before_the_harness_sees_its_exit() {
        let violation = |kind, variant, exit_second| {
            let reports = [
                (30..exit_second, "a", "api-unreachable"),
                (exit_second..60, "a", "unreachable"),
            ];
            let history = history_with_fault(kind, variant, &[0]);
            first_violation(&with_reports(history, &reports))
        };
        assert_eq!(violation("hang", "", 49), "");
        assert!(violation("hang", "", 48).contains("28 s into hang"));
        assert!(violation("port-block", "api/in", 49).contains("29 s into port-block"));
    }

    #[test]
    fn gauge_of_a_new_cluster_may_lag_behind_its_report() {
        let violation = |stale_second: Nanos| {
            let mut history =
                blocked_port(&[(0..2, "n", "node"), (30..60, "a", "api-unreachable")]);
            let stale = history.statuses[0].alerts.clone();
            for sample in &mut history.statuses {
                if sample.at == stale_second * SECOND {
                    sample.alerts.clone_from(&stale);
                }
            }
            first_violation(&history)
        };
        assert_eq!(violation(5), "");
        assert!(violation(8).contains("before any fault"));
    }

    #[test]
    fn gauge_may_lag_behind_a_report_from_before_the_detection_timeout() {
        let violation = |stale_second: Nanos| {
            let mut history =
                blocked_port(&[(30..34, "a", "clock"), (30..60, "a", "api-unreachable")]);
            let stale = history.statuses[3 * 33].alerts.clone();
            let samples = history.statuses.iter_mut();
            for sample in samples.filter(|sample| sample.at == stale_second * SECOND) {
                sample.alerts.clone_from(&stale);
            }
            first_violation(&history)
        };
        assert_eq!(violation(37), "");
        assert!(violation(39).contains("wrongly says"));
    }

    #[test]
    fn fault_right_after_startup_is_judged() {
        let mut history = blocked_port(&[(16..18, "n", "node"), (21..60, "a", "clock")]);
        history.statuses.retain(|sample| sample.at >= 16 * SECOND);
        let violation = first_violation(&history);
        assert!(violation.starts_with("15 s into"), "{violation}");
    }

    #[test]
    fn short_fault_that_heals_itself_must_be_named_too() {
        let violation = |reports: &[Report<'_>]| {
            let mut history = history_with_fault("stale-data", "", &[0]);
            history.heals[0].at = 22 * SECOND;
            first_violation(&with_reports(history, reports))
        };
        assert_eq!(violation(&[(23..38, "a", "rolled-back")]), "");
        assert!(violation(&[]).contains("no status names a"));
    }

    #[test]
    fn healthy_servers_must_answer_and_alert() {
        let changed = |change: fn(&mut Vec<StatusSample>)| {
            let mut history = blocked_port(&[(30..60, "a", "api-unreachable")]);
            change(&mut history.statuses);
            first_violation(&history)
        };
        let no_alerts = changed(|samples| samples.iter_mut().for_each(|s| s.alerts.clear()));
        assert!(no_alerts.contains("kontiki_problems"), "{no_alerts}");
        assert_eq!(changed(|samples| samples[120].error = Some("x".into())), "");
        assert!(changed(|samples| samples[121].error = Some("x".into())).contains("unavailable"));
        let silent = changed(|samples| samples.retain(|s| s.member != 1 || s.at < 30 * SECOND));
        assert!(silent.contains("no status request to b"), "{silent}");
    }

    #[test]
    fn shared_dependency_may_be_blamed_on_the_cluster_and_a_slow_one_on_nobody() {
        let violation = |how: &str, members: &[usize], reports: &[Report<'_>]| {
            let history = history_with_fault("dependency", &format!("kms/{how}"), members);
            first_violation(&with_reports(history, reports))
        };
        assert_eq!(violation("hang", &[0, 1, 2], &[(30..60, "", "kms")]), "");
        assert_ne!(violation("hang", &[0], &[(30..60, "", "kms")]), "");
        assert_ne!(violation("hang", &[0, 1, 2], &[]), "");
        assert_eq!(violation("slow", &[0, 1, 2], &[]), "");
    }
}
