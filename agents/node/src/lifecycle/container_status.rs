//! The status of each container of a pod.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, Pod,
    VolumeMountStatus,
};

use super::backoff::go_duration;
use super::decide::{backs_off, crash_backoff, is_ending};
use super::ephemeral::{as_container, ephemerals};
use super::memory::PodMemory;
use super::policy::{RESTARTING_ALL_REASON, returns};
use super::removed::unknown_termination;
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::{containers, full_name, init_containers, is_sidecar, probe, reported_containers, resize, restart_all};
use crate::time::to_time;

/// Size of the termination messages of all containers of a pod together.
const MAX_POD_MESSAGE_BYTES: usize = 12 * 1024;

/// The statuses of all containers of a pod.
pub struct ContainerStatuses {
    /// In the order of the spec.
    pub init: Vec<ContainerStatus>,
    /// Sorted by name, as the kubelet reports them.
    pub regular: Vec<ContainerStatus>,
    /// Sorted by name.
    pub ephemeral: Vec<ContainerStatus>,
}

impl ContainerStatuses {
    /// Computes the statuses. `runtime` is the prefix of container ids.
    pub fn of(pod: &Pod, seen: &PodSeen, memory: &PodMemory, runtime: &str, now_ms: i64) -> Self {
        let view = View { pod, seen, memory, runtime, now_ms };
        let role = |c: &Container| if is_sidecar(c) { Role::Sidecar } else { Role::Init };
        let mut all = Self {
            init: init_containers(pod).iter().map(|c| view.container(c, role(c))).collect(),
            regular: containers(pod).iter().map(|c| view.container(c, Role::Regular)).collect(),
            ephemeral: ephemerals(pod).iter().map(|c| view.container(&as_container(c), Role::Ephemeral)).collect(),
        };
        all.regular.sort_by(|a, b| a.name.cmp(&b.name));
        all.ephemeral.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The init containers that have not completed and the sidecars that have not started. None once a regular container has run.
    pub fn incomplete_init(&self, pod: &Pod) -> Vec<&str> {
        if !self.regular.iter().all(has_never_run) {
            return Vec::new();
        }
        let is_complete = |c: &Container, s: &ContainerStatus| if is_sidecar(c) { s.started == Some(true) } else { s.ready };
        self.init.iter().zip(init_containers(pod)).filter(|(s, c)| !is_complete(c, s)).map(|(s, _)| s.name.as_str()).collect()
    }

    /// For a terminated pod: containers that were due to run and have no exit code count as failed. Those that were still waiting for an
    /// init container stay waiting.
    pub fn terminate(&mut self, pod: &Pod) {
        let is_initialized = self.incomplete_init(pod).is_empty();
        let reached = self.init.iter().rposition(|s| !has_never_run(s)).map_or(1, |last| last + 1);
        let due = self.init.iter_mut().take(reached).chain(self.regular.iter_mut().filter(|_| is_initialized));
        for status in due.filter(|s| s.state.as_ref().is_none_or(|state| state.terminated.is_none())) {
            status.state = Some(terminated(unknown_termination()));
        }
    }
}

/// Whether a container waits for its first start.
pub fn has_never_run(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|s| s.waiting.is_some()) && status.last_state.as_ref().is_none_or(|s| s.terminated.is_none())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Init,
    Sidecar,
    Regular,
    Ephemeral,
}

struct View<'a> {
    pod: &'a Pod,
    seen: &'a PodSeen,
    memory: &'a PodMemory,
    runtime: &'a str,
    now_ms: i64,
}

fn waiting(reason: impl Into<String>, message: Option<String>) -> ContainerState {
    let waiting = ContainerStateWaiting { reason: Some(reason.into()), message: message.filter(|m| !m.is_empty()) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn terminated(terminated: ContainerStateTerminated) -> ContainerState {
    ContainerState { terminated: Some(terminated), ..ContainerState::default() }
}

impl View<'_> {
    fn container_id(&self, seen: &ContainerSeen) -> String {
        format!("{}://{}", self.runtime, seen.id)
    }

    fn reported(&self, name: &str) -> Option<&ContainerStatus> {
        reported_containers(self.pod).find(|c| c.name == name)
    }

    fn container(&self, c: &Container, role: Role) -> ContainerStatus {
        let seen = self.seen.latest(&c.name);
        let state = seen.map_or_else(|| self.state_of_absent(c, role), |seen| self.state(c, seen, role));
        let probes = seen.and_then(|seen| self.memory.probes_of(&seen.id));
        let is_running = state.running.is_some() && seen.is_some_and(ContainerSeen::is_running);
        let ready = match role {
            Role::Init => state.terminated.as_ref().is_some_and(|t| t.exit_code == 0),
            Role::Sidecar | Role::Regular => is_running && probe::is_ready(c, probes),
            Role::Ephemeral => false,
        };
        let resources = seen.filter(|s| s.state != SeenState::Created).map(|s| resize::actuated(self.pod, c, s, self.memory).container);
        ContainerStatus {
            name: c.name.clone(),
            image: seen.map_or_else(|| c.image.clone().unwrap_or_default(), |s| s.image.clone()),
            image_id: seen.map(|s| s.image_id.clone()).unwrap_or_default(),
            container_id: seen.map(|s| self.container_id(s)),
            ready,
            started: (role != Role::Ephemeral).then(|| is_running && probe::is_started(c, probes)),
            restart_count: seen.map_or(0, |s| i32::try_from(s.attempt).unwrap_or(i32::MAX)),
            last_state: Some(seen.and_then(|s| self.last_termination(s, &state)).map(terminated).unwrap_or_default()),
            state: Some(state),
            user: seen.and_then(|s| s.user.clone()),
            volume_mounts: mounts(c, seen),
            // Reported from admission on, because the status is the agent's only record of what it has allocated.
            allocated_resources: c.resources.as_ref().and_then(|r| r.requests.clone()).filter(|requests| !requests.is_empty()),
            resources,
            ..ContainerStatus::default()
        }
    }

    /// The most recent exit that `state` does not show.
    fn last_termination(&self, seen: &ContainerSeen, state: &ContainerState) -> Option<ContainerStateTerminated> {
        if state.waiting.is_some() && seen.is_exited() {
            return self.termination(seen);
        }
        let previous = self.seen.previous(&seen.name);
        let direct = previous.filter(|p| p.attempt + 1 == seen.attempt).and_then(|p| self.termination(p));
        let reported = || {
            let reported = self.reported(&seen.name)?;
            let own_id = Some(self.container_id(seen));
            let mut exits = [&reported.state, &reported.last_state].into_iter().flatten().filter_map(|s| s.terminated.as_ref());
            exits.find(|exit| exit.container_id != own_id).cloned()
        };
        direct.or_else(reported).or_else(|| self.termination(previous?))
    }

    fn state_of_absent(&self, c: &Container, role: Role) -> ContainerState {
        if role != Role::Init || containers(self.pod).iter().all(|c| self.seen.latest(&c.name).is_none()) {
            return self.waiting(c);
        }
        let message = "The runtime no longer has this init container; it counts as completed because the pod has been initialized";
        terminated(ContainerStateTerminated {
            reason: Some("Completed".to_owned()),
            message: Some(message.to_owned()),
            ..ContainerStateTerminated::default()
        })
    }

    fn waiting(&self, c: &Container) -> ContainerState {
        match self.memory.blocked.get(&c.name) {
            Some(blocked) => waiting(blocked.reason.clone(), Some(blocked.message.clone())),
            None if init_containers(self.pod).is_empty() => waiting("ContainerCreating", None),
            None => waiting("PodInitializing", None),
        }
    }

    fn state(&self, c: &Container, seen: &ContainerSeen, role: Role) -> ContainerState {
        match &seen.state {
            SeenState::Created => self.waiting(c),
            SeenState::Running { .. } if self.memory.awaits_post_start(c) => self.waiting(c),
            SeenState::Running { started_ms } => {
                let running = ContainerStateRunning { started_at: Some(to_time(*started_ms)) };
                ContainerState { running: Some(running), ..ContainerState::default() }
            }
            // What it was when it was last known. It is being ended, and will be known again then.
            SeenState::Unknown => self.reported(&c.name).and_then(|r| r.state.clone()).unwrap_or_else(|| self.waiting(c)),
            SeenState::Exited { code, reason, .. } => {
                let is_done = role == Role::Ephemeral || (role == Role::Init && *code == 0);
                if !is_done && returns(self.pod, c, seen, self.memory) && !is_ending(self.pod, self.seen, self.memory) {
                    let is_backing_off = backs_off(self.pod, c, seen, self.memory, self.now_ms);
                    // A container that fails to start is in a crash loop, too. Its last state has the cause.
                    let is_crash = |reason: &str| is_backing_off && matches!(reason, "RunContainerError" | "PostStartHookError");
                    if self.memory.blocked.get(&c.name).is_some_and(|blocked| !is_crash(&blocked.reason)) {
                        return self.waiting(c);
                    }
                    if reason == RESTARTING_ALL_REASON {
                        return waiting(reason, Some(restart_all::REMOVED_MESSAGE.to_owned()));
                    }
                    if is_backing_off {
                        return self.crash_loop(c, seen);
                    }
                }
                ContainerState { terminated: self.termination(seen), ..ContainerState::default() }
            }
        }
    }

    fn crash_loop(&self, c: &Container, seen: &ContainerSeen) -> ContainerState {
        let delay = go_duration(crash_backoff(self.memory, seen).delay_ms);
        waiting("CrashLoopBackOff", Some(format!("back-off {delay} restarting failed container={} pod={}", c.name, full_name(self.pod))))
    }

    fn termination(&self, seen: &ContainerSeen) -> Option<ContainerStateTerminated> {
        let SeenState::Exited { code, reason, message, started_ms, finished_ms } = &seen.state else { return None };
        let count = init_containers(self.pod).len() + containers(self.pod).len() + ephemerals(self.pod).len();
        let end = (0..=MAX_POD_MESSAGE_BYTES / count.max(1)).rev().find(|at| message.is_char_boundary(*at)).unwrap_or(0);
        Some(ContainerStateTerminated {
            exit_code: *code,
            reason: Some(reason.clone()).filter(|r| !r.is_empty()),
            message: Some(message[..end].to_owned()).filter(|m| !m.is_empty()),
            started_at: (*started_ms > 0).then(|| to_time(*started_ms)),
            finished_at: (*finished_ms > 0).then(|| to_time(*finished_ms)),
            container_id: Some(self.container_id(seen)),
            signal: None,
        })
    }
}

/// The container's mounts. Whether `recursiveReadOnly: IfPossible` took effect is known once the container exists.
fn mounts(c: &Container, seen: Option<&ContainerSeen>) -> Option<Vec<VolumeMountStatus>> {
    let all = c.volume_mounts.as_ref()?.iter().map(|m| {
        let is_recursive = seen.map_or(m.recursive_read_only.as_deref() == Some("Enabled"), |s| s.sealed.contains(&m.mount_path));
        let mode = if is_recursive { "Enabled" } else { "Disabled" };
        VolumeMountStatus {
            name: m.name.clone(),
            mount_path: m.mount_path.clone(),
            read_only: m.read_only,
            recursive_read_only: (m.read_only == Some(true)).then(|| mode.to_owned()),
            volume_status: None,
        }
    });
    Some(all.collect()).filter(|all: &Vec<_>| !all.is_empty())
}
