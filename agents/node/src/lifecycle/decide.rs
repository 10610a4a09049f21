//! The next steps of a pod.
//!
//! A step is named in [`super::step`] and carried out elsewhere; while one is in flight it is not asked for again. Every decision starts from
//! what the runtime shows, so an agent that was restarted goes on where its predecessor stopped and touches nothing that runs as it should.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::backoff::{Backoff, FORGET_MS};
use super::ending::{Why, prune, replace_sandbox, stop, wind_down};
use super::ephemeral::ephemerals;
use super::memory::{Op, PodMemory, Verdict};
use super::outcome::{Outcome, outcome};
use super::policy::{RestartPolicy, returns};
use super::probe::{self, ProbeKind};
use super::resize::{self, Change};
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::step::{Decision, Step};
use super::{container, container_hash, containers, init_containers, is_deleted, is_sidecar, spec};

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
            decision.steps.push(Step::GiveUp(Verdict { reason: "DeadlineExceeded".to_owned(), message }));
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
    let Some(sandbox) = seen.live_sandbox() else {
        replace_sandbox(seen, memory, now_ms, &mut decision);
        return decision;
    };
    let turn = Turn { pod, seen, memory, sandbox: &sandbox.id, now_ms };
    turn.run(&mut decision);
    prune(pod, seen, memory, &mut decision);
    decision
}

/// When `activeDeadlineSeconds` is over.
fn deadline(pod: &Pod, memory: &PodMemory) -> Option<i64> {
    let seconds = spec(pod).active_deadline_seconds?;
    let started = pod.status.as_ref().and_then(|s| s.start_time.as_ref()).map_or(memory.first_seen_ms, crate::time::from_time);
    Some(started.saturating_add(seconds.saturating_mul(1_000)))
}

/// One look at a pod whose sandbox stands.
struct Turn<'a> {
    pod: &'a Pod,
    seen: &'a PodSeen,
    memory: &'a PodMemory,
    sandbox: &'a str,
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
        // Containers proper exist only once the init containers are through; those may have been removed since.
        let initialized = containers(self.pod).iter().any(|c| self.seen.current(&c.name).is_some());
        for init in init_containers(self.pod) {
            let gate = if is_sidecar(init) { self.sidecar(init, decision) } else { self.init(init, initialized, decision) };
            if matches!(gate, Gate::Closed) && !initialized {
                return;
            }
        }
        for container in containers(self.pod) {
            self.proper(container, decision);
        }
    }

    /// A container to look around in: it is started once.
    fn ephemeral(&self, name: &str, decision: &mut Decision) {
        let statuses = self.pod.status.as_ref().and_then(|s| s.ephemeral_container_statuses.as_deref()).unwrap_or_default();
        // One that ran in a sandbox of which nothing is left has had its time, too.
        let ran_before = || statuses.iter().any(|s| s.name == name && s.container_id.is_some());
        match self.seen.latest(name).map(|s| &s.state) {
            Some(SeenState::Created) => self.start(name, decision),
            None if !ran_before() => self.start(name, decision),
            _ => {}
        }
    }

    /// An init container: those behind it wait until it has ended well.
    fn init(&self, c: &Container, initialized: bool, decision: &mut Decision) -> Gate {
        match self.seen.current(&c.name).map(|s| (s, &s.state)) {
            _ if initialized => return Gate::Open,
            Some((_, SeenState::Exited { code: 0, .. })) => return Gate::Open,
            Some((_, SeenState::Running { .. })) => {}
            Some((seen, SeenState::Unknown)) => self.make_sure(seen, decision),
            Some((seen, SeenState::Exited { .. })) => self.restart(seen, decision),
            Some((_, SeenState::Created)) | None => self.start(&c.name, decision),
        }
        Gate::Closed
    }

    /// A sidecar: it is kept running; those behind it wait until it has started.
    fn sidecar(&self, c: &Container, decision: &mut Decision) -> Gate {
        match self.seen.current(&c.name) {
            Some(seen) if seen.is_running() => {
                if self.stop_if_bad(c, seen, decision) || !probe::is_started(c, self.memory.probes_of(&seen.id)) {
                    return Gate::Closed;
                }
                Gate::Open
            }
            Some(seen) => {
                match seen.state {
                    SeenState::Exited { .. } => self.restart(seen, decision),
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
                SeenState::Running { .. } => {
                    self.stop_if_bad(c, seen, decision);
                }
                SeenState::Unknown => self.make_sure(seen, decision),
                // With another image it is another container: what the old one did is not held against it.
                SeenState::Exited { .. } if seen.hash != container_hash(c) => self.start(&c.name, decision),
                SeenState::Exited { .. } if returns(self.pod, c, seen, self.memory) => self.restart(seen, decision),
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

    /// Stops a running container that is not as it should be. True if it is not.
    fn stop_if_bad(&self, c: &Container, seen: &ContainerSeen, decision: &mut Decision) -> bool {
        let own = spec(self.pod).termination_grace_period_seconds.unwrap_or(30);
        // A sidecar's policy is to be restarted always.
        let again = RestartPolicy::of_container(self.pod, c) != RestartPolicy::Never;
        let mut end = |grace: i64, what: String, again: bool| {
            let text = if again { format!("{what}, will be restarted") } else { what };
            stop(self.memory, decision, seen, grace, &Why { text: &text, again }, self.now_ms);
        };
        if seen.hash != container_hash(c) {
            end(own, format!("Container {} definition changed", c.name), true);
            return true;
        }
        if let Some((kind, _)) = probe::fatal(c, self.memory.probes_of(&seen.id)) {
            debug_assert!(kind != ProbeKind::Readiness);
            let grace = kind.of(c).and_then(|p| p.termination_grace_period_seconds).unwrap_or(own);
            end(grace, format!("Container {} failed {} probe", c.name, kind.word().to_lowercase()), again);
            return true;
        }
        match resize::change(c, seen, self.memory) {
            Change::None => false,
            Change::Restart => {
                end(own, format!("Container {} is resized", c.name), true);
                true
            }
            Change::InPlace => {
                self.resize(c, seen, decision);
                false
            }
        }
    }

    /// Has the runtime give a running container what it was given.
    fn resize(&self, c: &Container, seen: &ContainerSeen, decision: &mut Decision) {
        if self.memory.resize.retry_ms > self.now_ms {
            decision.wait(self.memory.resize.retry_ms);
            return;
        }
        let to = c.resources.clone().unwrap_or_default();
        decision.ask(self.memory, Op::Resize(seen.id.clone()), Step::Resize { id: seen.id.clone(), name: c.name.clone(), to });
    }

    /// Starts an ended container again, when its backoff is over.
    fn restart(&self, seen: &ContainerSeen, decision: &mut Decision) {
        let at = restart_at(self.memory, seen);
        if at > self.now_ms {
            decision.wait(at);
        } else {
            self.start(&seen.name, decision);
        }
    }

    /// Starts a container: image first.
    fn start(&self, name: &str, decision: &mut Decision) {
        let name = name.to_owned();
        if self.memory.busy(&Op::Start(name.clone())) || self.memory.busy(&Op::Pull(name.clone())) {
            return;
        }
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

/// When an ended container may be started again.
pub fn restart_at(memory: &PodMemory, seen: &ContainerSeen) -> i64 {
    let SeenState::Exited { started_ms, finished_ms, .. } = &seen.state else { return 0 };
    let ran_ms = if *started_ms == 0 { 0 } else { finished_ms - started_ms };
    crash_backoff(memory, seen).ready_at(*finished_ms, ran_ms)
}

/// The crash backoff that applies to an ended container. An agent that was restarted has forgotten it, and assumes the shortest.
pub fn crash_backoff(memory: &PodMemory, seen: &ContainerSeen) -> Backoff {
    let known = memory.crashes.get(&seen.name).copied();
    known.unwrap_or_else(|| if seen.attempt == 0 { Backoff::default() } else { Backoff::resumed(seen.created_ms) })
}

/// Whether a container that has ended is held back for a while before it runs again, because it keeps ending.
pub fn backs_off(pod: &Pod, c: &Container, seen: &ContainerSeen, memory: &PodMemory, now_ms: i64) -> bool {
    let plain_init = || !is_sidecar(c) && init_containers(pod).iter().any(|i| i.name == c.name);
    let through = seen.exit_code() == Some(0) && plain_init();
    // The next wait is charged when a start begins; until that start is seen it does not apply.
    let held = restart_at(memory, seen) > now_ms && !memory.busy(&Op::Start(c.name.clone()));
    held && !through && seen.hash == container_hash(c) && returns(pod, c, seen, memory)
}

/// To be noted when a container is started again: the next crash waits longer. With another image it starts over.
pub fn charge_restart(memory: &mut PodMemory, pod: &Pod, seen: Option<&ContainerSeen>, now_ms: i64) {
    let Some(seen) = seen else { return };
    let SeenState::Exited { started_ms, finished_ms, .. } = seen.state else { return };
    if container(pod, &seen.name).is_some_and(|c| seen.hash != container_hash(c)) {
        memory.crashes.insert(seen.name.clone(), Backoff::default());
        return;
    }
    let ran_ms = if started_ms == 0 { 0 } else { (finished_ms - started_ms).min(FORGET_MS) };
    let charged = crash_backoff(memory, seen).charge(now_ms, ran_ms);
    memory.crashes.insert(seen.name.clone(), charged);
}

/// The containers of the pod that are to be probed now, and when to look again.
pub fn due_probes(pod: &Pod, seen: &PodSeen, memory: &PodMemory, now_ms: i64) -> (Vec<(String, String, ProbeKind)>, Option<i64>) {
    let (mut all, mut next): (Vec<(String, String, ProbeKind)>, Option<i64>) = (Vec::new(), None);
    // A pod that is ending may drain: whether it is ready is still asked.
    let asked = |kind: &ProbeKind| *kind == ProbeKind::Readiness || !is_deleted(pod);
    for seen in seen.running() {
        let (SeenState::Running { started_ms }, Some(c)) = (&seen.state, container(pod, &seen.name)) else { continue };
        let (kinds, later) = probe::due(c, memory.probes_of(&seen.id), *started_ms, now_ms);
        all.extend(kinds.into_iter().filter(asked).map(|kind| (seen.id.clone(), seen.name.clone(), kind)));
        next = [next, later].into_iter().flatten().min();
    }
    (all, next)
}
