//! The next steps of a pod.
//!
//! A step is named in [`super::step`] and carried out elsewhere; while one is in flight it is not asked for again. Every decision starts from
//! what the runtime shows, so an agent that was restarted goes on where its predecessor stopped and touches nothing that runs as it should.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::backoff::Backoff;
use super::ending::{Why, prune, replace_sandbox, stop, wind_down};
use super::ephemeral::ephemerals;
use super::memory::{DEADLINE_EXCEEDED, Op, PodMemory, Verdict};
use super::outcome::{Outcome, outcome};
use super::policy::{RestartPolicy, returns};
use super::probe::{self, ProbeKind};
use super::resize::{self, Change};
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::step::{Decision, Step};
use super::{
    container, container_hash, containers, init_containers, is_deleted, is_regular_init, is_sidecar, restart_all, spec, usable_sandbox,
};

/// Whether the pod is to end, or has ended.
pub fn is_ending(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> bool {
    is_deleted(pod) || outcome(pod, seen, memory) != Outcome::Open
}

/// The next steps.
pub fn decide(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64) -> Decision {
    let mut decision = Decision::default();
    if is_ending(pod, seen, memory) {
        wind_down(pod, seen, memory, now_ms, &mut decision);
        return decision;
    }
    if let Some(deadline_ms) = deadline(pod, memory) {
        if deadline_ms <= now_ms {
            let message = "Pod was active on the node longer than the specified deadline".to_owned();
            decision.steps.push(Step::GiveUp(Verdict { reason: DEADLINE_EXCEEDED.to_owned(), message }));
            return decision;
        }
        decision.wait(deadline_ms);
    }
    if let Some(blocked) = memory.pod_blocked.as_ref().filter(|b| b.until_ms > now_ms) {
        decision.wait(blocked.until_ms);
        return decision;
    }
    if memory.to_admit {
        decision.ask(memory, Op::Admit, Step::Admit);
        return decision;
    }
    if !memory.volumes_ready {
        decision.ask(memory, Op::Volumes, Step::PrepareVolumes);
        return decision;
    }
    if restart_all::is_pending(pod, seen) {
        // The crash back-off of the container that exited keeps the pod from restarting in a tight loop.
        let remove_at_ms = restart_all::triggers(pod, seen).map(|trigger| restart_at(memory, trigger)).max().unwrap_or(now_ms);
        restart_all::reset(pod, seen, memory, remove_at_ms, now_ms, &mut decision);
        return decision;
    }
    let Some(sandbox) = usable_sandbox(pod, seen) else {
        replace_sandbox(pod, seen, memory, now_ms, &mut decision);
        return decision;
    };
    let is_resizing = resize::is_in_progress(pod, seen, memory);
    if is_resizing {
        resize_pod(pod, seen, memory, now_ms, &mut decision);
    }
    // A container cannot start with a higher limit than its pod's cgroup has. A resize that fails holds no container back.
    let holds_starts = memory.busy(&Op::Resize) || (is_resizing && memory.resize.error.is_none());
    let turn = Turn { pod, seen, memory, sandbox: &sandbox.id, holds_starts, now_ms };
    turn.run(&mut decision);
    prune(pod, seen, memory, &mut decision);
    decision
}

/// When `activeDeadlineSeconds` is over.
fn deadline(pod: &Pod, memory: &PodMemory) -> Option<i64> {
    let seconds = spec(pod).active_deadline_seconds?;
    Some(memory.first_seen_ms.saturating_add(seconds.saturating_mul(1_000)))
}

/// Applies the allocated resources, unless a container is just being created with the previous ones.
fn resize_pod(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64, decision: &mut Decision) {
    let is_creating = |op: &Op| matches!(op, Op::Start(name) if !seen.latest(name).is_some_and(ContainerSeen::is_running));
    if memory.resize.retry_ms > now_ms {
        decision.wait(memory.resize.retry_ms);
    } else if let Some(plan) = resize::plan(pod, seen, memory).filter(|_| !memory.in_flight.iter().any(is_creating)) {
        decision.ask(memory, Op::Resize, Step::Resize(Box::new(plan)));
    }
}

/// One look at a pod whose sandbox stands.
#[derive(Clone, Copy)]
struct Turn<'a> {
    pod: &'a Pod,
    seen: &'a PodSeen,
    memory: &'a PodMemory,
    sandbox: &'a str,
    /// No container starts for now: a resize or a postStart hook comes first.
    holds_starts: bool,
    now_ms: i64,
}

/// What an init container means for those behind it.
enum Gate {
    Open,
    Closed,
}

impl Turn<'_> {
    fn run(&self, decision: &mut Decision) {
        // First of all: they are there to find out why an init container does not get through, too.
        for ephemeral in ephemerals(self.pod) {
            self.ephemeral(&ephemeral.name, decision);
        }
        // A container exists only once the init containers before it are through; those may have been removed or restarted since.
        let exists = |c: &Container| self.seen.current(&c.name).is_some();
        let inits = init_containers(self.pod);
        let passed = if containers(self.pod).iter().any(exists) { inits.len() } else { inits.iter().rposition(exists).unwrap_or(0) };
        for (position, init) in inits.iter().enumerate() {
            let is_passed = position < passed;
            let gate = if is_sidecar(init) { self.sidecar(init, decision) } else { self.init(init, is_passed, decision) };
            if matches!(gate, Gate::Closed) && !is_passed {
                return;
            }
        }
        // The kubelet starts containers one by one, and pods rely on a postStart hook to hold back the containers after it.
        let mut turn = *self;
        for container in containers(self.pod) {
            let asked = decision.steps.len();
            turn.proper(container, decision);
            let begins = decision.steps[asked..].iter().any(|step| matches!(step, Step::PullImage { .. } | Step::StartContainer { .. }));
            let has_hook = container.lifecycle.as_ref().is_some_and(|l| l.post_start.is_some());
            turn.holds_starts |= has_hook && (begins || self.is_starting(&container.name));
        }
    }

    fn is_starting(&self, name: &str) -> bool {
        self.memory.busy(&Op::Start(name.to_owned())) || self.memory.busy(&Op::Pull(name.to_owned()))
    }

    /// A container to look around in: it is started once.
    fn ephemeral(&self, name: &str, decision: &mut Decision) {
        if self.seen.latest(name).is_none_or(|s| s.state == SeenState::Created) {
            self.start(name, decision);
        }
    }

    /// An init container: those behind it wait until it has ended well.
    fn init(&self, c: &Container, is_passed: bool, decision: &mut Decision) -> Gate {
        match self.seen.current(&c.name).map(|s| (s, &s.state)) {
            _ if is_passed => return Gate::Open,
            Some((_, SeenState::Exited { code: 0, .. })) => return Gate::Open,
            Some((_, SeenState::Running { .. })) => {}
            Some((seen, SeenState::Unknown)) => self.make_sure(seen, decision),
            Some((seen, SeenState::Exited { .. })) => self.restart(c, seen, decision),
            Some((_, SeenState::Created)) | None => self.start(&c.name, decision),
        }
        Gate::Closed
    }

    /// A sidecar: it is kept running; those behind it wait until it has started.
    fn sidecar(&self, c: &Container, decision: &mut Decision) -> Gate {
        match self.seen.current(&c.name) {
            Some(seen) if seen.is_running() => {
                self.stop_if_bad(c, seen, decision);
                let has_started = probe::is_started(c, self.memory.probes_of(&seen.id)) && !self.memory.awaits_post_start(c);
                if has_started { Gate::Open } else { Gate::Closed }
            }
            Some(seen) => {
                match seen.state {
                    SeenState::Exited { .. } => self.restart(c, seen, decision),
                    SeenState::Unknown => self.make_sure(seen, decision),
                    _ => self.start(&c.name, decision),
                }
                Gate::Closed
            }
            None => {
                self.start(&c.name, decision);
                Gate::Closed
            }
        }
    }

    fn proper(&self, c: &Container, decision: &mut Decision) {
        match self.seen.current(&c.name) {
            Some(seen) => match seen.state {
                SeenState::Running { .. } => self.stop_if_bad(c, seen, decision),
                SeenState::Unknown => self.make_sure(seen, decision),
                SeenState::Exited { .. } if returns(self.pod, c, seen, self.memory) => self.restart(c, seen, decision),
                SeenState::Exited { .. } => {}
                SeenState::Created => self.start(&c.name, decision),
            },
            // In a sandbox that replaces another one, what had ended for good stays ended.
            None => match self.seen.latest(&c.name) {
                Some(seen) if seen.is_exited() && !returns(self.pod, c, seen, self.memory) => {}
                _ => self.start(&c.name, decision),
            },
        }
    }

    /// Ends a container of which the runtime does not know whether it runs. Until it is known to have ended there must be no other.
    fn make_sure(&self, seen: &ContainerSeen, decision: &mut Decision) {
        let own = spec(self.pod).termination_grace_period_seconds.unwrap_or(30);
        let text = format!("Container {} is in an unknown state, it is ended before another is started", seen.name);
        stop(self.memory, decision, seen, own, &Why { text: &text, again: false }, self.now_ms);
    }

    /// Stops a running container that is not as it should be.
    fn stop_if_bad(&self, c: &Container, seen: &ContainerSeen, decision: &mut Decision) {
        let own = spec(self.pod).termination_grace_period_seconds.unwrap_or(30);
        // A sidecar's policy is to be restarted always.
        let again = RestartPolicy::of_container(self.pod, c) != RestartPolicy::Never;
        let mut end = |grace: i64, what: String, again: bool| {
            let text = if again { format!("{what}, will be restarted") } else { what };
            stop(self.memory, decision, seen, grace, &Why { text: &text, again }, self.now_ms);
        };
        if seen.hash != container_hash(c) {
            end(own, format!("Container {} definition changed", c.name), true);
        } else if let Some((kind, _)) = probe::fatal(c, self.memory.probes_of(&seen.id)) {
            let grace = kind.of(c).and_then(|p| p.termination_grace_period_seconds).unwrap_or(own);
            end(grace, format!("Container {} failed {} probe", c.name, kind.word().to_lowercase()), again);
        } else if resize::change(self.pod, c, seen, self.memory) == Change::Restart {
            end(own, format!("Container {} resize requires restart", c.name), true);
        }
    }

    /// Starts an ended container again, when its backoff is over.
    fn restart(&self, c: &Container, seen: &ContainerSeen, decision: &mut Decision) {
        let at = restart_at(self.memory, seen);
        if at > self.now_ms && !is_redefined(self.pod, c, seen) {
            decision.wait(at);
        } else {
            self.start(&seen.name, decision);
        }
    }

    /// Starts a container: image first.
    fn start(&self, name: &str, decision: &mut Decision) {
        if self.holds_starts || self.is_starting(name) {
            return;
        }
        let name = name.to_owned();
        if let Some(blocked) = self.memory.blocked.get(&name).filter(|b| b.until_ms > self.now_ms) {
            decision.wait(blocked.until_ms);
            return;
        }
        if !self.memory.image_ready.contains(&name) {
            decision.steps.push(Step::PullImage { name });
            return;
        }
        let attempt = self.seen.latest(&name).map_or(0, |s| s.attempt + 1);
        decision.steps.push(Step::StartContainer { name, attempt, sandbox: self.sandbox.to_owned() });
    }
}

/// Whether the next start has another image or other resources. The crashes of the old definition are not held against it.
fn is_redefined(pod: &Pod, c: &Container, seen: &ContainerSeen) -> bool {
    seen.hash != container_hash(c) || resize::changed_since_creation(pod, c, seen)
}

/// When an ended container may be started again.
pub fn restart_at(memory: &PodMemory, seen: &ContainerSeen) -> i64 {
    memory.exit_ms(seen).map_or(0, |(exited_ms, ran_ms)| crash_backoff(memory, seen).ready_at(exited_ms, ran_ms))
}

/// The crash backoff that applies to an ended container. An agent that was restarted has forgotten it, and assumes the shortest.
pub fn crash_backoff(memory: &PodMemory, seen: &ContainerSeen) -> Backoff {
    let assumed = || if seen.attempt == 0 { Backoff::default() } else { Backoff::resumed(memory.started_ms(seen).unwrap_or(0)) };
    memory.crashes.get(&seen.name).copied().unwrap_or_else(assumed)
}

/// Whether a container that has ended is held back for a while before it runs again, because it keeps ending.
pub fn backs_off(pod: &Pod, c: &Container, seen: &ContainerSeen, memory: &PodMemory, now_ms: i64) -> bool {
    let through = seen.exit_code() == Some(0) && is_regular_init(pod, c);
    // The next wait is charged when a start begins; until that start is seen it does not apply.
    let held = restart_at(memory, seen) > now_ms && !memory.busy(&Op::Start(c.name.clone()));
    held && !through && !is_redefined(pod, c, seen) && returns(pod, c, seen, memory)
}

/// To be noted when a container is started again: the next crash waits longer. With another image or other resources it starts over.
pub fn charge_restart(memory: &mut PodMemory, pod: &Pod, seen: Option<&ContainerSeen>, now_ms: i64) {
    let Some(seen) = seen else { return };
    let Some((_, ran_ms)) = memory.exit_ms(seen) else { return };
    let starts_over = container(pod, &seen.name).is_some_and(|c| is_redefined(pod, c, seen));
    let charged = if starts_over { Backoff::default() } else { crash_backoff(memory, seen).charge(now_ms, ran_ms) };
    memory.crashes.insert(seen.name.clone(), charged);
}

/// The containers of the pod that are to be probed now, and when to look again.
pub fn due_probes(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64) -> (Vec<(String, String, ProbeKind)>, Option<i64>) {
    let mut all = Vec::new();
    let mut next = None;
    // A pod that is ending may drain: whether it is ready is still asked.
    let is_ending = is_ending(pod, seen, memory);
    let asked = |kind: &ProbeKind| *kind == ProbeKind::Readiness || !is_ending;
    for seen in seen.running() {
        let Some(c) = container(pod, &seen.name).filter(|c| !memory.awaits_post_start(c)) else { continue };
        let (kinds, later) = probe::due(c, memory.probes_of(&seen.id), memory.started_ms(seen).unwrap_or(0), now_ms);
        all.extend(kinds.into_iter().filter(asked).map(|kind| (seen.id.clone(), seen.name.clone(), kind)));
        next = [next, later].into_iter().flatten().min();
    }
    (all, next)
}
