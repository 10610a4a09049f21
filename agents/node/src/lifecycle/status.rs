//! The PodStatus to report.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodIP,
    PodStatus, VolumeMountStatus,
};

use kontiki_control::meta;

use super::backoff::go_duration;
use super::conditions::{self, Standing};
use super::decide::{backs_off, crash_backoff, is_ending};
use super::ephemeral::{as_container, ephemerals};
use super::memory::PodMemory;
use super::outcome::{Outcome, outcome};
use super::policy::returns;
use super::probe;
use super::resize::actual;
use super::resources::Qos;
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::{containers, init_containers, is_deleted, is_sidecar, spec};
use crate::time::to_time;

/// What the node contributes to the status of its pods.
#[derive(Clone, Debug)]
pub struct NodeFacts<'a> {
    /// The node's address.
    pub ip: &'a str,
    /// Prefix of container ids.
    pub runtime: &'a str,
}

/// The status of a pod.
pub fn status(pod: &Pod, seen: &PodSeen, memory: &PodMemory, node: &NodeFacts<'_>, now_ms: i64) -> PodStatus {
    let before = pod.status.as_ref();
    let view = View { pod, seen, memory, node, now_ms };
    let sort = |c: &Container| if is_sidecar(c) { Sort::Sidecar } else { Sort::Init };
    let init: Vec<ContainerStatus> = init_containers(pod).iter().map(|c| view.container(c, sort(c))).collect();
    let proper: Vec<ContainerStatus> = containers(pod).iter().map(|c| view.container(c, Sort::Proper)).collect();
    let ephemeral: Vec<ContainerStatus> = ephemerals(pod).iter().map(|c| view.container(&as_container(c), Sort::Ephemeral)).collect();
    let phase = view.phase(outcome(pod, seen, memory), &init, &proper);
    let (reason, message) = match &memory.verdict {
        Some(verdict) => (Some(verdict.reason.clone()), Some(verdict.message.clone())),
        None => (before.and_then(|s| s.reason.clone()), before.and_then(|s| s.message.clone())),
    };
    let standing = Standing { phase, initialized: view.initialized(), init: &init, proper: &proper };
    let conditions = conditions::conditions(pod, seen, memory, &standing, now_ms);
    let ips = view.ips();
    // A pod that the node has not taken yet has not begun.
    let began = || (!memory.to_admit).then(|| to_time(memory.first_seen_ms));
    PodStatus {
        phase: Some(phase.to_owned()),
        reason,
        message,
        conditions: Some(conditions),
        host_ip: Some(node.ip.to_owned()),
        host_ips: Some(vec![HostIP { ip: node.ip.to_owned() }]),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        start_time: before.and_then(|s| s.start_time.clone()).or_else(began),
        qos_class: before.and_then(|s| s.qos_class.clone()).or_else(|| Some(Qos::of(pod).word().to_owned())),
        init_container_statuses: (!init.is_empty()).then_some(init),
        container_statuses: Some(proper),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        nominated_node_name: before.and_then(|s| s.nominated_node_name.clone()),
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    }
}

/// Two statuses that say the same. The order of conditions does not matter, nor do the names of claims, which no node says.
pub fn same(a: &PodStatus, b: &PodStatus) -> bool {
    let sorted = |status: &PodStatus| {
        let mut status = PodStatus { resource_claim_statuses: None, ..status.clone() };
        if let Some(conditions) = &mut status.conditions {
            conditions.sort_by(|x, y| x.type_.cmp(&y.type_));
        }
        status
    };
    sorted(a) == sorted(b)
}

/// What a container is to its pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sort {
    Init,
    Sidecar,
    Proper,
    Ephemeral,
}

struct View<'a> {
    pod: &'a Pod,
    seen: &'a PodSeen,
    memory: &'a PodMemory,
    node: &'a NodeFacts<'a>,
    now_ms: i64,
}

fn waiting(reason: impl Into<String>, message: Option<String>) -> ContainerState {
    let waiting = ContainerStateWaiting { reason: Some(reason.into()), message: message.filter(|m| !m.is_empty()) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

impl View<'_> {
    fn ips(&self) -> Vec<String> {
        if spec(self.pod).host_network == Some(true) {
            return self.seen.sandbox().map(|_| self.node.ip.to_owned()).into_iter().collect();
        }
        match self.seen.sandbox() {
            Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
            // An ended pod has lost its address but keeps showing it.
            _ => {
                let before = self.pod.status.as_ref().and_then(|s| s.pod_ips.as_ref());
                before.into_iter().flatten().map(|p| p.ip.clone()).collect()
            }
        }
    }

    fn container_id(&self, seen: &ContainerSeen) -> String {
        format!("{}://{}", self.node.runtime, seen.id)
    }

    /// What was last reported of this container, for when the runtime shows nothing of it any more.
    fn reported(&self, name: &str) -> Option<&ContainerStatus> {
        let status = self.pod.status.as_ref()?;
        let all = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
        all.into_iter().flatten().flatten().find(|c| c.name == name)
    }

    fn container(&self, c: &Container, sort: Sort) -> ContainerStatus {
        let Some(seen) = self.seen.latest(&c.name) else { return self.absent(c) };
        let probes = self.memory.probes_of(&seen.id);
        let state = self.state(c, seen, sort);
        let running = seen.is_running();
        let completed_init = sort == Sort::Init && seen.exit_code() == Some(0);
        let serves = matches!(sort, Sort::Sidecar | Sort::Proper);
        let last = if state.waiting.is_some() && seen.is_exited() { Some(seen) } else { self.seen.previous(&c.name) };
        let last_state = match last.map(|s| (s, self.terminated(s))) {
            Some((_, Some(terminated))) => Some(ContainerState { terminated: Some(terminated), ..ContainerState::default() }),
            _ => self.reported(&c.name).and_then(|r| r.last_state.clone()).filter(|s| s.terminated.is_some()),
        };
        ContainerStatus {
            image: seen.image.clone(),
            image_id: seen.image_id.clone(),
            container_id: Some(self.container_id(seen)),
            ready: completed_init || (running && serves && probe::is_ready(c, probes)),
            started: (sort != Sort::Ephemeral).then(|| running && probe::is_started(c, probes)),
            restart_count: i32::try_from(seen.attempt).unwrap_or(i32::MAX),
            state: Some(state),
            last_state,
            user: seen.user.clone(),
            volume_mounts: mounts(c, seen),
            ..self.given(c, Some(seen))
        }
    }

    /// The part of a container's status that says what it was given: there from the beginning.
    fn given(&self, c: &Container, seen: Option<&ContainerSeen>) -> ContainerStatus {
        let running = seen.filter(|s| s.is_alive());
        let resources = running.map_or(c.resources.as_ref(), |seen| actual(c, seen, self.memory));
        ContainerStatus {
            name: c.name.clone(),
            allocated_resources: c.resources.as_ref().and_then(|r| r.requests.clone()).filter(|requests| !requests.is_empty()),
            // Clients expect an object, also of a container that asks for nothing.
            resources: Some(resources.cloned().unwrap_or_default()),
            ..ContainerStatus::default()
        }
    }

    /// The runtime shows nothing of it: not started yet, or ended and removed.
    fn absent(&self, c: &Container) -> ContainerStatus {
        if let Some(reported) = self.reported(&c.name).filter(|r| r.container_id.is_some()) {
            let mut status = reported.clone();
            let ended = status.state.as_ref().is_some_and(|s| s.terminated.is_some());
            if !ended {
                // It ran when it was last seen, and now there is no trace of it: nobody knows how it ended.
                let terminated = ContainerStateTerminated {
                    exit_code: 137,
                    reason: Some("ContainerStatusUnknown".to_owned()),
                    message: Some("The container could not be located when the pod was terminated".to_owned()),
                    ..ContainerStateTerminated::default()
                };
                let ended = ContainerState { terminated: Some(terminated), ..ContainerState::default() };
                if is_deleted(self.pod) {
                    status.state = Some(ended);
                } else {
                    status.last_state = Some(ended);
                    status.state = Some(self.waiting(c));
                }
            }
            (status.ready, status.started) = (status.ready && ended, Some(false));
            return status;
        }
        ContainerStatus {
            image: c.image.clone().unwrap_or_default(),
            started: Some(false),
            state: Some(self.waiting(c)),
            ..self.given(c, None)
        }
    }

    fn waiting(&self, c: &Container) -> ContainerState {
        match self.memory.blocked.get(&c.name) {
            Some(blocked) => waiting(blocked.reason.clone(), Some(blocked.message.clone())),
            None if !self.initialized() && !init_containers(self.pod).is_empty() => waiting("PodInitializing", None),
            None => waiting("ContainerCreating", None),
        }
    }

    fn state(&self, c: &Container, seen: &ContainerSeen, sort: Sort) -> ContainerState {
        match &seen.state {
            SeenState::Created => self.waiting(c),
            SeenState::Running { started_ms } => {
                let running = ContainerStateRunning { started_at: Some(to_time(*started_ms)) };
                ContainerState { running: Some(running), ..ContainerState::default() }
            }
            // What it was when it was last known. It is being ended, and will be known again then.
            SeenState::Unknown => self.reported(&c.name).and_then(|r| r.state.clone()).unwrap_or_else(|| self.waiting(c)),
            SeenState::Exited { code, .. } => {
                let through = sort == Sort::Ephemeral || (sort == Sort::Init && *code == 0);
                if !through && returns(self.pod, c, seen, self.memory) && !is_ending(self.pod, self.seen, self.memory) {
                    if self.memory.blocked.contains_key(&c.name) {
                        return self.waiting(c);
                    }
                    if backs_off(self.pod, c, seen, self.memory, self.now_ms) {
                        return self.crash_loop(c, seen);
                    }
                }
                ContainerState { terminated: self.terminated(seen), ..ContainerState::default() }
            }
        }
    }

    fn crash_loop(&self, c: &Container, seen: &ContainerSeen) -> ContainerState {
        let delay = go_duration(crash_backoff(self.memory, seen).delay_ms);
        waiting("CrashLoopBackOff", Some(format!("back-off {delay} restarting failed container={} pod={}", c.name, full_name(self.pod))))
    }

    fn terminated(&self, seen: &ContainerSeen) -> Option<ContainerStateTerminated> {
        let SeenState::Exited { code, reason, message, started_ms, finished_ms } = &seen.state else { return None };
        Some(ContainerStateTerminated {
            exit_code: *code,
            reason: Some(reason.clone()).filter(|r| !r.is_empty()),
            message: Some(message.clone()).filter(|m| !m.is_empty()),
            started_at: (*started_ms > 0).then(|| to_time(*started_ms)),
            finished_at: (*finished_ms > 0).then(|| to_time(*finished_ms)),
            container_id: Some(self.container_id(seen)),
            signal: None,
        })
    }

    /// Whether the init containers are through.
    fn initialized(&self) -> bool {
        let past = containers(self.pod).iter().any(|c| self.seen.latest(&c.name).is_some_and(|s| s.state != SeenState::Created));
        past || init_containers(self.pod).iter().all(|c| match self.seen.latest(&c.name) {
            Some(seen) if is_sidecar(c) => seen.is_running() && probe::is_started(c, self.memory.probes_of(&seen.id)),
            Some(seen) => seen.exit_code() == Some(0),
            None => false,
        })
    }

    fn phase(&self, outcome: Outcome, init: &[ContainerStatus], proper: &[ContainerStatus]) -> &'static str {
        let ended = |s: Option<&ContainerState>| s.is_some_and(|s| s.terminated.is_some());
        let never_ran = |c: &ContainerStatus| !ended(c.last_state.as_ref()) && c.state.as_ref().is_some_and(|s| s.waiting.is_some());
        match outcome {
            Outcome::Succeeded => "Succeeded",
            // Whoever reads "Failed" starts a successor, which may have the same identity.
            Outcome::Failed if self.memory.purge.is_some() && self.seen.alive().next().is_some() && !meta::terminal(self.pod) => "Running",
            Outcome::Failed => "Failed",
            // One that waits for its first start holds the pod back, however many others run.
            Outcome::Open if !self.initialized() || init.iter().chain(proper).any(never_ran) => "Pending",
            Outcome::Open => "Running",
        }
    }
}

/// What was done with the mounts that a container asks for.
fn mounts(c: &Container, seen: &ContainerSeen) -> Option<Vec<VolumeMountStatus>> {
    let sealed = |path: &str| if seen.sealed.iter().any(|s| s == path) { "Enabled" } else { "Disabled" };
    let all = c.volume_mounts.as_ref()?.iter().map(|m| VolumeMountStatus {
        name: m.name.clone(),
        mount_path: m.mount_path.clone(),
        read_only: m.read_only,
        recursive_read_only: (m.read_only == Some(true)).then(|| sealed(&m.mount_path).to_owned()),
        volume_status: None,
    });
    Some(all.collect()).filter(|all: &Vec<_>| !all.is_empty())
}

/// `NAME_NAMESPACE(UID)`: as events and statuses name a pod.
pub fn full_name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let [name, namespace, uid] = [&meta.name, &meta.namespace, &meta.uid].map(|word| word.as_deref().unwrap_or_default());
    format!("{name}_{namespace}({uid})")
}
