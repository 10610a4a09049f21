//! The check `service`: while a majority of the servers is healthy,
//!
//! - every new Deployment has a ready endpoint within 10 s, plus the timeouts of the webhooks that
//!   match its pods;
//! - no pod on a healthy node loses its readiness or is replaced;
//! - no healthy node is suspected or marked unreachable.
//!
//! A broken dependency excuses only the requests that need it: those that match a webhook with
//! `failurePolicy: Fail` that works for no server.

use std::collections::BTreeMap;

use kontiki_experiment::fault::FaultKind;
use serde_json::Value;

use super::{faults_during, is_majority_healthy, is_shared_fault};
use crate::check::kube::node_lifecycle::{NODES_PREFIX, is_silent};
use crate::check::kube::{
    PODS_PREFIX, SECOND, is_serving, namespaced_name, object_changes, recent_faults, str_at,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{History, Nanos, RolloutRecord, STEADY_NAMESPACE};

const NAME: &str = "service";

/// Maximum time from the creation of a Deployment to its first ready endpoint.
pub const ROLLOUT_TIMEOUT: Nanos = 10 * SECOND;

/// Runs the check `service`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    if !history.rollouts.is_empty() {
        check_rollouts(history, &mut tally);
        check_bystanders(history, &mut tally);
        let longest = longest_time_without_service(history, 0, Nanos::MAX) / 1_000_000;
        tally.add("ms of longest outage", longest as usize);
    }
    tally.finish(NAME, &["new Deployments"])
}

fn deadline(rollout: &RolloutRecord) -> Nanos {
    rollout.at + ROLLOUT_TIMEOUT + rollout.webhook_timeout
}

fn is_late(rollout: &RolloutRecord) -> bool {
    rollout.ready_at.is_none_or(|at| at > deadline(rollout))
}

fn is_excused(history: &History, rollout: &RolloutRecord) -> bool {
    let until = rollout
        .ready_at
        .unwrap_or(Nanos::MAX)
        .min(deadline(rollout));
    let is_webhook_down = faults_during(history, rollout.at, until).any(|fault| {
        let (which, how) = fault.variant.split_once('/').unwrap_or_default();
        is_shared_fault(history, fault)
            && ["admission-webhook", "dns"].contains(&which)
            && how != "slow"
    });
    (rollout.needs_webhook && is_webhook_down) || !is_majority_healthy(history, rollout.at, until)
}

/// Returns the rollouts that had to succeed, by namespace and in the order of their start.
fn required_rollouts(history: &History) -> BTreeMap<&str, Vec<&RolloutRecord>> {
    let mut by_namespace: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for rollout in history.rollouts.iter().filter(|r| !is_excused(history, r)) {
        by_namespace
            .entry(&rollout.namespace)
            .or_default()
            .push(rollout);
    }
    by_namespace
}

/// Reports each series of late rollouts as one violation.
fn check_rollouts(history: &History, tally: &mut Tally) {
    for (namespace, rollouts) in required_rollouts(history) {
        tally.add("new Deployments", rollouts.len());
        let series = rollouts.chunk_by(|a, b| is_late(a) == is_late(b));
        for late in series.filter(|series| is_late(series[0])) {
            let (first, last) = (late[0], late[late.len() - 1]);
            let error = late.iter().rfind(|rollout| !rollout.error.is_empty());
            let detail = format!(
                "{} Deployments in {namespace}, created from {} to {}, had no ready endpoint \
                 within {} s{}",
                late.len(),
                format_time(first.at),
                format_time(last.at),
                (deadline(first) - first.at) / SECOND,
                error.map_or_else(String::new, |r| format!("; last error: {}", r.error)),
            );
            tally.fail(Violation::new(NAME, detail).at(deadline(first)));
        }
    }
}

/// Returns the longest time from `from` to `until` in which a Deployment waited, while no later one
/// in its namespace became ready either. Webhook timeouts do not count.
pub fn longest_time_without_service(history: &History, from: Nanos, until: Nanos) -> Nanos {
    let mut longest = 0;
    for rollouts in required_rollouts(history).values() {
        let mut next_ready = history.end_time();
        for rollout in rollouts.iter().rev() {
            next_ready = next_ready.min(rollout.ready_at.unwrap_or(Nanos::MAX));
            let overdue_from = (rollout.at + rollout.webhook_timeout).max(from);
            longest = longest.max(next_ready.min(until).saturating_sub(overdue_from));
        }
    }
    longest
}

/// Checks that healthy nodes, and the steady pods on them, are left alone.
fn check_bystanders(history: &History, tally: &mut Tally) {
    let times = RevisionTimes::new(history);
    let mut report = |revision: i64, node: &str, what: String| {
        let at = times.existed_by(revision).unwrap_or(history.end_time());
        // A node stays healthy while a copy of it runs.
        let has_node_fault = recent_faults(history, at).any(|fault| {
            fault.kind != FaultKind::NodeCopy && fault.nodes.iter().any(|name| name == node)
        });
        if !has_node_fault && is_majority_healthy(history, at.saturating_sub(ROLLOUT_TIMEOUT), at) {
            let detail = format!("{what} at {}", format_time(at));
            tally.fail(Violation::new(NAME, detail).revision(revision).at(at));
        }
    };
    for change in object_changes(history, NODES_PREFIX) {
        if let Some((before, node)) = change.as_update()
            && !is_silent(before)
            && is_silent(node)
        {
            let name = str_at(node, "/metadata/name");
            let what = format!("the healthy node {name} was suspected or marked unreachable");
            report(change.revision, name, what);
        }
    }
    for change in object_changes(history, &format!("{PODS_PREFIX}{STEADY_NAMESPACE}/")) {
        let serving = |pod: &&Value| is_serving(pod);
        if let Some(pod) = change.before.as_deref().filter(serving)
            && change.after.as_deref().filter(serving).is_none()
        {
            let loss = match change.as_delete() {
                Some(_) => "was deleted",
                None => "lost its readiness",
            };
            let what = format!("the healthy pod {} {loss}", namespaced_name(pod));
            report(change.revision, str_at(pod, "/spec/nodeName"), what);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::history_with_fault;
    use super::*;
    use crate::check::Verdict;
    use crate::check::kube::tests::put;

    /// Adds a rollout for every second. Those from 20 s to 50 s take `seconds`, the others 1 s.
    fn with_rollouts(mut history: History, seconds: Nanos, template: &RolloutRecord) -> History {
        history.rollouts.extend((0..90).map(|second| {
            let wait = if (20..50).contains(&second) {
                seconds
            } else {
                1
            };
            RolloutRecord {
                at: second * SECOND,
                ready_at: Some((second + wait) * SECOND),
                ..template.clone()
            }
        }));
        history
    }

    #[test]
    fn late_rollouts_fail_unless_the_majority_is_sick() {
        let outcome = |members: &[usize], seconds| {
            let history = history_with_fault("hang", "", members);
            check(&with_rollouts(history, seconds, &RolloutRecord::default()))
        };
        assert_eq!(outcome(&[0], 10).verdict, Verdict::Pass);
        assert_eq!(outcome(&[0], 11).violations().len(), 1);
        assert_eq!(outcome(&[0, 1], 40).verdict, Verdict::Pass);
        assert_eq!(outcome(&[0], 40).counts["ms of longest outage"], 31_000);
        assert!(matches!(
            check(&History::default()).verdict,
            Verdict::Vacuous(_)
        ));
    }

    #[test]
    fn wait_counts_for_the_fault_that_interrupts_a_rollout() {
        let mut history = history_with_fault("hang", "", &[0]);
        history.rollouts.push(RolloutRecord {
            at: 9 * SECOND,
            ready_at: Some(16 * SECOND),
            ..RolloutRecord::default()
        });
        let longest = |from, until| longest_time_without_service(&history, from, until);
        assert_eq!(longest(0, 10 * SECOND), SECOND);
        assert_eq!(longest(10 * SECOND, Nanos::MAX), 6 * SECOND);
    }

    #[test]
    fn broken_webhook_excuses_only_requests_that_no_server_can_admit() {
        let passes = |how: &str, members: &[usize], needs_webhook, seconds| {
            let variant = format!("admission-webhook/{how}");
            let template = RolloutRecord {
                webhook_timeout: 10 * SECOND,
                needs_webhook,
                ..RolloutRecord::default()
            };
            let history = history_with_fault("dependency", &variant, members);
            check(&with_rollouts(history, seconds, &template)).verdict == Verdict::Pass
        };
        assert!(passes("hang", &[0, 1, 2], false, 20));
        assert!(!passes("hang", &[0, 1, 2], false, 21));
        assert!(passes("hang", &[0, 1, 2], true, 40));
        assert!(!passes("hang", &[0], true, 40));
        assert!(!passes("slow", &[0, 1, 2], true, 40));
    }

    #[test]
    fn healthy_pods_and_nodes_must_be_left_alone() {
        let object = |namespace: &str, ready: &str| {
            json!({
                "metadata": {"name": "n", "namespace": namespace},
                "spec": {"nodeName": "n"},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        };
        let history = history_with_fault("clock-jump", "", &[0]);
        let mut history = with_rollouts(history, 1, &RolloutRecord::default());
        history.changes = vec![
            put(1, "minions", &object("", "True")),
            put(2, "pods", &object(STEADY_NAMESPACE, "True")),
            put(3, "minions", &object("", "Unknown")),
            put(4, "pods", &object(STEADY_NAMESPACE, "False")),
        ];
        history.applied = vec![(30 * SECOND, 4)];
        assert_eq!(check(&history).violations().len(), 2);
        history.faults[0].nodes = vec!["n".into()];
        assert_eq!(check(&history).verdict, Verdict::Pass);
        history.faults[0].kind = FaultKind::NodeCopy;
        assert_eq!(check(&history).violations().len(), 2);
    }
}
