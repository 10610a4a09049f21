//! How a pod, or one of its containers, comes to its end.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::memory::{Op, PodMemory};
use super::seen::{ContainerSeen, PodSeen, SandboxSeen};
use super::step::{Decision, Step};
use super::{containers, grace_seconds, init_containers, is_deleted, is_sidecar};

/// Dead containers of one name that are kept beside the newest, for their logs and as `lastState`.
const KEPT_DEAD: usize = 1;

/// However late a container is told to end, it gets this many seconds, unless its pod has fewer.
const LEAST_GRACE: i64 = 2;

/// Why a container is to end.
pub struct Why<'a> {
    /// For the event.
    pub text: &'a str,
    /// Whether it is to be started anew.
    pub again: bool,
}

/// Asks a container to end within so many seconds; again if it now gets less time than it was told.
pub fn stop(memory: &PodMemory, decision: &mut Decision, seen: &ContainerSeen, grace: i64, why: &Why<'_>, now_ms: i64) {
    let told = memory.stopping.get(&seen.id);
    // What is left is rounded to seconds: less than one is no news.
    let shorter = told.is_some_and(|until_ms| now_ms.saturating_add(grace.saturating_add(1).saturating_mul(1_000)) <= *until_ms);
    if shorter || (told.is_none() && !memory.busy(&Op::Stop(seen.id.clone()))) {
        let run_hook = !memory.pre_stopped.contains(&seen.id);
        decision.steps.push(Step::StopContainer {
            id: seen.id.clone(),
            name: seen.name.clone(),
            grace,
            why: why.text.to_owned(),
            again: why.again,
            run_hook,
        });
    }
}

/// Seconds of the pod's one grace period.
fn grace_period(pod: &Pod, memory: &PodMemory) -> i64 {
    grace_seconds(pod).min(memory.purge.map_or(i64::MAX, |purge| purge.grace))
}

/// Stops the regular containers first, then the sidecars from the last to the first. All preStop hooks start at once, and when the grace
/// period is over, the order no longer holds.
fn stop_in_order(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64, decision: &mut Decision) {
    let period = grace_period(pod, memory);
    let began_ms = memory.ending_ms.unwrap_or(now_ms);
    let over_ms = began_ms.saturating_add(period.saturating_mul(1_000));
    // Rounded up: it must never be less than what was said before.
    let grace = period.saturating_sub((now_ms - began_ms).max(0) / 1_000).max(period.min(LEAST_GRACE));
    let why = Why { text: "Stopping container", again: false };
    let sidecar = |c: &ContainerSeen| init_containers(pod).iter().enumerate().find(|(_, i)| i.name == c.name && is_sidecar(i));
    let rank = |c: &ContainerSeen| sidecar(c).map_or(usize::MAX, |(position, _)| position);
    let has_hook = |c: &Container| c.lifecycle.as_ref().is_some_and(|l| l.pre_stop.is_some());
    let first = seen.alive().map(rank).max();
    for container in seen.alive() {
        let hook = Op::PreStop(container.id.clone());
        if now_ms >= over_ms || (Some(rank(container)) == first && !memory.busy(&hook)) {
            stop(memory, decision, container, grace, &why, now_ms);
            continue;
        }
        decision.wait(over_ms);
        if sidecar(container).is_some_and(|(_, c)| has_hook(c)) && !memory.pre_stopped.contains(&container.id) {
            decision.ask(memory, hook, Step::PreStop { id: container.id.clone(), name: container.name.clone(), grace });
        }
    }
}

/// The pod is to end, or has ended: its containers stop, then the sandbox; and when the object is being deleted, everything that is left
/// is removed.
pub fn wind_down(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64, decision: &mut Decision) {
    stop_in_order(pod, seen, memory, now_ms, decision);
    // An image may take half an hour to come, and nothing of the pod hangs on it, nor on the hook of a container that has exited.
    let busy = memory.in_flight.iter().any(|op| !matches!(op, Op::Pull(_) | Op::PreStop(_)));
    if seen.alive().next().is_some() || busy {
        return;
    }
    // One that died by itself, as when the machine was restarted, keeps its address until it is stopped. A clean-up does that too.
    let holds = |s: &SandboxSeen| s.ready || !is_deleted(pod) && !memory.released.contains(&s.id);
    for sandbox in seen.sandboxes.iter().filter(|s| holds(s)) {
        decision.ask(memory, Op::StopSandbox(sandbox.id.clone()), Step::StopSandbox { id: sandbox.id.clone() });
    }
    if memory.cleaned || seen.sandboxes.iter().any(holds) {
        return;
    }
    if memory.has_prepared_claims(pod) {
        decision.ask(memory, Op::CleanUp, Step::UnprepareClaims);
    } else if is_deleted(pod) || memory.purge.is_some() {
        decision.ask(memory, Op::CleanUp, Step::CleanUp);
    } else if memory.holds {
        decision.ask(memory, Op::CleanUp, Step::Release);
    }
}

/// The sandbox is absent or dead: whatever still runs in the old one has lost its network, so the whole pod is started again.
pub fn replace_sandbox(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64, decision: &mut Decision) {
    let mut old_runs = false;
    for container in seen.alive() {
        old_runs = true;
        let why = Why { text: "the pod's sandbox is gone", again: false };
        stop(memory, decision, container, grace_seconds(pod), &why, now_ms);
    }
    if old_runs || memory.in_flight.iter().any(|op| matches!(op, Op::Stop(_) | Op::Start(_) | Op::StopSandbox(_))) {
        return;
    }
    // A network plugin that assigned no address is likely to do so again.
    let retry_ms = memory.sandbox_backoff.ready_at(memory.sandbox_backoff.charged_ms, 0);
    if seen.live_sandbox().is_some() && retry_ms > now_ms {
        decision.wait(retry_ms);
        prune(pod, seen, memory, decision);
        return;
    }
    let attempt = seen.sandbox().map_or(0, |s| s.attempt + 1);
    let dead = seen.sandboxes.iter().map(|s| s.id.clone()).collect();
    decision.ask(memory, Op::Sandbox, Step::CreateSandbox { attempt, dead });
}

/// Containers and sandboxes that nobody needs any more.
pub fn prune(pod: &Pod, seen: &PodSeen, memory: &PodMemory, decision: &mut Decision) {
    let mut old = Vec::new();
    for c in init_containers(pod).iter().chain(containers(pod)) {
        let dead = seen.containers.iter().filter(|s| s.name == c.name).skip(1).filter(|s| !s.is_alive());
        old.extend(dead.skip(KEPT_DEAD).map(|s| s.id.clone()));
    }
    let kept = |sandbox: &str| seen.containers.iter().any(|c| c.sandbox == sandbox && !old.contains(&c.id));
    let sandboxes: Vec<String> = seen.sandboxes.iter().skip(1).filter(|s| !s.ready && !kept(&s.id)).map(|s| s.id.clone()).collect();
    if !old.is_empty() || !sandboxes.is_empty() {
        decision.ask(memory, Op::Prune, Step::Prune { containers: old, sandboxes });
    }
}
