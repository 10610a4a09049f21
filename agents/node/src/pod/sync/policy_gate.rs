//! Holds a pod's sandbox and its first container back until the rules of its NetworkPolicies are in
//! the kernel.

use kontiki_model::meta;
use kontiki_model::proxy::cidr::parse_legacy_address;

use super::SyncLoop;
use super::entry::{PodEntry, PolicyWait};
use crate::context::NodeContext;
use crate::pod::lifecycle::pod_state::Op;
use crate::pod::lifecycle::step::Step;
use crate::pod_spec::{is_static_pod_uid, spec};
use crate::proxy::{LocalPod, Subject, Wait};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedState};

/// How long a pod waits before it gets an event, and before it gives up an address that is taken.
const WAIT_REPORT_DELAY_MS: i64 = 5_000;

/// Returns whether a container has run in the current sandbox, whose rules were therefore in place.
fn has_started(observed: &ObservedPod) -> bool {
    observed.ready_sandbox().is_some_and(|sandbox| {
        let has_run =
            |c: &ObservedContainer| c.sandbox_id == sandbox.id && c.state != ObservedState::Created;
        observed.containers.iter().any(has_run)
    })
}

fn held_ips(entry: &PodEntry) -> Vec<&String> {
    match entry.observed.ready_sandbox() {
        Some(sandbox) => sandbox.ips.iter().collect(),
        // Containers keep the network of a sandbox that has died, until they are stopped.
        None if entry.observed.alive().next().is_some() => {
            let reported = entry
                .pod
                .status
                .iter()
                .flat_map(|s| s.pod_ips.iter().flatten());
            reported.map(|ip| &ip.ip).collect()
        }
        None => Vec::new(),
    }
}

fn is_enforced(entry: &PodEntry, ctx: &NodeContext) -> bool {
    ctx.policy_enforcer.is_enabled && spec(&entry.pod).host_network != Some(true)
}

impl SyncLoop {
    /// Tells the enforcer the addresses that the runtime has given a pod.
    pub(super) fn publish_to_enforcer(&self, uid: &str) {
        let Some(entry) = self.pods.get(uid).filter(|e| is_enforced(e, &self.ctx)) else {
            return;
        };
        let metadata = &entry.pod.metadata;
        let ips = held_ips(entry).into_iter();
        let is_static = is_static_pod_uid(uid);
        let pod = LocalPod {
            api_uid: if is_static {
                self.static_pods.borrow().mirror_uid(&entry.pod)
            } else {
                Some(uid.to_owned())
            },
            is_static,
            addresses: ips.filter_map(|ip| parse_legacy_address(ip)).collect(),
            has_started: has_started(&entry.observed),
            subject: (entry.in_source && !meta::is_terminal(&entry.pod)).then(|| Subject {
                namespace: meta::namespace(metadata).to_owned(),
                labels: metadata.labels.clone().unwrap_or_default(),
            }),
        };
        self.ctx.policy_enforcer.update_pod(uid, pod);
    }

    pub(super) fn wake_policy_waiters(&mut self) {
        for entry in self.pods.values_mut() {
            entry.dirty |= entry.policy_wait.is_some();
        }
    }
}

/// Removes the steps that would give the pod a network, or run a container in it, too early.
pub(super) fn gate_start_steps(
    entry: &mut PodEntry,
    steps: &mut Vec<Step>,
    ctx: &NodeContext,
    now: i64,
) {
    let previous = entry.policy_wait.take();
    let is_start = |step: &Step| {
        matches!(
            step,
            Step::CreateSandbox { .. } | Step::StartContainer { .. }
        )
    };
    if !is_enforced(entry, ctx) || has_started(&entry.observed) || !steps.iter().any(is_start) {
        return;
    }
    let Some(cause) = ctx
        .policy_enforcer
        .wait_of(&meta::uid(&entry.pod.metadata).0)
    else {
        return;
    };
    steps.retain(|step| !is_start(step));
    let previous = previous.filter(|wait| wait.cause == cause);
    let mut report_at_ms = previous.map_or(now + WAIT_REPORT_DELAY_MS, |wait| wait.report_at_ms);
    if report_at_ms <= now {
        report_at_ms = now + WAIT_REPORT_DELAY_MS;
        let message = format!("Cannot start the pod yet: {cause}");
        ctx.events
            .record_pod_event(&entry.pod, None, "Warning", "NetworkNotReady", &message);
        // The other pod may keep the address in its status for ever. A new sandbox gets another.
        if cause == Wait::AddressInUse
            && let Some(id) = entry.observed.ready_sandbox().map(|s| s.id.clone())
            && !entry.state.is_in_flight(&Op::StopSandbox(id.clone()))
        {
            steps.push(Step::StopSandbox { id });
        }
    }
    entry.policy_wait = Some(PolicyWait {
        cause,
        report_at_ms,
    });
    entry.wake_at(Some(report_at_ms));
}
