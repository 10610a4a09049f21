//! Generates the `ContainerStatus` of each init, regular and ephemeral container of a pod.

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, Pod, VolumeMountStatus,
};

use super::backoff::format_go_duration;
use super::decide::{crash_backoff, is_in_backoff, should_terminate};
use super::pod_state::{Op, PodState};
use super::removed::unknown_termination;
use super::restart_policy::{RESTARTING_ALL_REASON, should_be_restarted};
use super::{full_name, probe, reported_container_statuses, resize, restart_all};
use crate::pod_spec::ephemeral::{as_container, ephemeral_containers};
use crate::pod_spec::{containers, init_containers, is_sidecar};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedState};
use crate::time::to_time;

/// Maximum total size of the termination messages of all containers of a pod.
const MAX_POD_MESSAGE_BYTES: usize = 12 * 1024;

/// The statuses of all containers of a pod.
pub struct ContainerStatuses {
    /// In spec order.
    pub init: Vec<ContainerStatus>,
    /// Sorted by name, as the kubelet reports them.
    pub regular: Vec<ContainerStatus>,
    /// Sorted by name.
    pub ephemeral: Vec<ContainerStatus>,
}

impl ContainerStatuses {
    /// Computes the statuses. `runtime` is the prefix of container IDs.
    pub fn of(
        pod: &Pod,
        observed: &ObservedPod,
        pod_state: &PodState,
        runtime: &str,
        now_ms: i64,
    ) -> Self {
        let builder = StatusBuilder {
            pod,
            observed,
            pod_state,
            runtime,
            now_ms,
        };
        let kind_of = |c: &Container| {
            if is_sidecar(c) {
                ContainerKind::Sidecar
            } else {
                ContainerKind::Init
            }
        };
        let mut statuses = Self {
            init: init_containers(pod)
                .iter()
                .map(|c| builder.container_status(c, kind_of(c)))
                .collect(),
            regular: containers(pod)
                .iter()
                .map(|c| builder.container_status(c, ContainerKind::Regular))
                .collect(),
            ephemeral: ephemeral_containers(pod)
                .iter()
                .map(|c| builder.container_status(&as_container(c), ContainerKind::Ephemeral))
                .collect(),
        };
        statuses.regular.sort_by(|a, b| a.name.cmp(&b.name));
        statuses.ephemeral.sort_by(|a, b| a.name.cmp(&b.name));
        statuses
    }

    /// Returns the init containers that have not completed and the sidecars that have not started.
    /// Empty once a regular container has run.
    pub fn incomplete_init(&self, pod: &Pod) -> Vec<&str> {
        if !self.regular.iter().all(has_never_run) {
            return Vec::new();
        }
        let is_complete = |c: &Container, s: &ContainerStatus| {
            if is_sidecar(c) {
                s.started == Some(true)
            } else {
                s.ready
            }
        };
        self.init
            .iter()
            .zip(init_containers(pod))
            .filter(|(s, c)| !is_complete(c, s))
            .map(|(s, _)| s.name.as_str())
            .collect()
    }

    /// Updates the statuses for a terminated pod. Containers that were due to run and have no exit
    /// code are marked as failed. Containers that were still waiting for an init container stay
    /// waiting.
    pub fn mark_terminated(&mut self, pod: &Pod) {
        let is_initialized = self.incomplete_init(pod).is_empty();
        let reached_count = self
            .init
            .iter()
            .rposition(|s| !has_never_run(s))
            .map_or(1, |last| last + 1);
        let due_to_run = self
            .init
            .iter_mut()
            .take(reached_count)
            .chain(self.regular.iter_mut().filter(|_| is_initialized));
        for status in due_to_run.filter(|s| {
            s.state
                .as_ref()
                .is_none_or(|state| state.terminated.is_none())
        }) {
            status.state = Some(terminated(unknown_termination()));
        }
    }
}

/// Returns whether a container is waiting for its first start.
pub fn has_never_run(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|s| s.waiting.is_some())
        && status
            .last_state
            .as_ref()
            .is_none_or(|s| s.terminated.is_none())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ContainerKind {
    Init,
    Sidecar,
    Regular,
    Ephemeral,
}

struct StatusBuilder<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    pod_state: &'a PodState,
    runtime: &'a str,
    now_ms: i64,
}

fn waiting(reason: impl Into<String>, message: Option<String>) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.into()),
        message: message.filter(|m| !m.is_empty()),
    };
    ContainerState {
        waiting: Some(waiting),
        ..ContainerState::default()
    }
}

fn terminated(terminated: ContainerStateTerminated) -> ContainerState {
    ContainerState {
        terminated: Some(terminated),
        ..ContainerState::default()
    }
}

impl StatusBuilder<'_> {
    fn container_id(&self, observed: &ObservedContainer) -> String {
        format!("{}://{}", self.runtime, observed.id)
    }

    fn reported_status(&self, name: &str) -> Option<&ContainerStatus> {
        reported_container_statuses(self.pod).find(|c| c.name == name)
    }

    /// Returns the last reported status while a restart is under way. Clients read a waiting state
    /// with a higher restart count as a container that has already crashed again.
    fn status_before_restart(&self, c: &Container) -> Option<&ContainerStatus> {
        let latest = self.observed.latest(&c.name).filter(|s| s.attempt > 0)?;
        let is_starting = match latest.state {
            ObservedState::Created => self.pod_state.is_in_flight(&Op::Start(c.name.clone())),
            ObservedState::Running { .. } => self.pod_state.awaits_post_start(c),
            _ => false,
        };
        let reported = self.reported_status(&c.name).filter(|_| is_starting)?;
        reported
            .state
            .as_ref()?
            .running
            .is_none()
            .then_some(reported)
    }

    fn container_status(&self, c: &Container, kind: ContainerKind) -> ContainerStatus {
        if let Some(reported) = self.status_before_restart(c) {
            return reported.clone();
        }
        let observed = self.observed.latest(&c.name);
        let state = observed.map_or_else(
            || self.missing_container_state(c, kind),
            |observed| self.container_state(c, observed, kind),
        );
        let probes = observed.and_then(|observed| self.pod_state.probes_of(&observed.id));
        let is_running =
            state.running.is_some() && observed.is_some_and(ObservedContainer::is_running);
        let ready = match kind {
            ContainerKind::Init => state.terminated.as_ref().is_some_and(|t| t.exit_code == 0),
            ContainerKind::Sidecar | ContainerKind::Regular => {
                is_running && probe::is_ready(c, probes)
            }
            ContainerKind::Ephemeral => false,
        };
        let resources = observed
            .filter(|s| s.state != ObservedState::Created)
            .map(|s| resize::actuated(self.pod, c, s, self.pod_state).container);
        ContainerStatus {
            name: c.name.clone(),
            image: observed
                .map_or_else(|| c.image.clone().unwrap_or_default(), |s| s.image.clone()),
            image_id: observed.map(|s| s.image_id.clone()).unwrap_or_default(),
            container_id: observed.map(|s| self.container_id(s)),
            ready,
            started: (kind != ContainerKind::Ephemeral)
                .then(|| is_running && probe::is_started(c, probes)),
            restart_count: observed.map_or(0, |s| i32::try_from(s.attempt).unwrap_or(i32::MAX)),
            last_state: Some(
                observed
                    .and_then(|s| self.last_termination(s, &state))
                    .map(terminated)
                    .unwrap_or_default(),
            ),
            state: Some(state),
            user: observed.and_then(|s| s.user.clone()),
            volume_mounts: volume_mount_statuses(c, observed),
            // Reported from admission onwards, because the status is the agent's only record of the
            // allocated resources.
            allocated_resources: c
                .resources
                .as_ref()
                .and_then(|r| r.requests.clone())
                .filter(|requests| !requests.is_empty()),
            resources,
            ..ContainerStatus::default()
        }
    }

    /// Returns the most recent termination that `state` does not already show.
    fn last_termination(
        &self,
        observed: &ObservedContainer,
        state: &ContainerState,
    ) -> Option<ContainerStateTerminated> {
        if state.waiting.is_some() && observed.is_exited() {
            return self.termination(observed);
        }
        let previous = self.observed.previous(&observed.name);
        let previous_attempt = previous
            .filter(|p| p.attempt + 1 == observed.attempt)
            .and_then(|p| self.termination(p));
        let reported = || {
            let reported = self.reported_status(&observed.name)?;
            let current_id = Some(self.container_id(observed));
            let mut exits = [&reported.state, &reported.last_state]
                .into_iter()
                .flatten()
                .filter_map(|s| s.terminated.as_ref());
            exits.find(|exit| exit.container_id != current_id).cloned()
        };
        previous_attempt
            .or_else(reported)
            .or_else(|| self.termination(previous?))
    }

    fn missing_container_state(&self, c: &Container, kind: ContainerKind) -> ContainerState {
        if kind != ContainerKind::Init
            || containers(self.pod)
                .iter()
                .all(|c| self.observed.latest(&c.name).is_none())
        {
            return self.waiting_state(c);
        }
        let message = "The runtime no longer has this init container; it counts as completed \
            because the pod has been initialized";
        terminated(ContainerStateTerminated {
            reason: Some("Completed".to_owned()),
            message: Some(message.to_owned()),
            ..ContainerStateTerminated::default()
        })
    }

    fn waiting_state(&self, c: &Container) -> ContainerState {
        match self.pod_state.blocked.get(&c.name) {
            Some(blocked) => waiting(blocked.reason.clone(), Some(blocked.message.clone())),
            None if init_containers(self.pod).is_empty() => waiting("ContainerCreating", None),
            None => waiting("PodInitializing", None),
        }
    }

    fn container_state(
        &self,
        c: &Container,
        observed: &ObservedContainer,
        kind: ContainerKind,
    ) -> ContainerState {
        match &observed.state {
            ObservedState::Created => self.waiting_state(c),
            ObservedState::Running { .. } if self.pod_state.awaits_post_start(c) => {
                self.waiting_state(c)
            }
            ObservedState::Running { started_ms } => {
                let running = ContainerStateRunning {
                    started_at: Some(to_time(*started_ms)),
                };
                ContainerState {
                    running: Some(running),
                    ..ContainerState::default()
                }
            }
            // Keep the last reported state. The container is being stopped, after which its state
            // is known again.
            ObservedState::Unknown => self
                .reported_status(&c.name)
                .and_then(|r| r.state.clone())
                .unwrap_or_else(|| self.waiting_state(c)),
            ObservedState::Exited { code, reason, .. } => {
                let is_done =
                    kind == ContainerKind::Ephemeral || (kind == ContainerKind::Init && *code == 0);
                if !is_done
                    && should_be_restarted(self.pod, c, observed, self.pod_state)
                    && !should_terminate(self.pod, self.observed, self.pod_state)
                {
                    let is_backing_off =
                        is_in_backoff(self.pod, c, observed, self.pod_state, self.now_ms);
                    // A container that fails to start is also in a crash loop. Its last state shows
                    // the cause.
                    let is_crash = |reason: &str| {
                        is_backing_off
                            && matches!(reason, "RunContainerError" | "PostStartHookError")
                    };
                    if self
                        .pod_state
                        .blocked
                        .get(&c.name)
                        .is_some_and(|blocked| !is_crash(&blocked.reason))
                    {
                        return self.waiting_state(c);
                    }
                    if reason == RESTARTING_ALL_REASON {
                        return waiting(reason, Some(restart_all::REMOVED_MESSAGE.to_owned()));
                    }
                    if is_backing_off {
                        return self.crash_loop_state(c, observed);
                    }
                }
                ContainerState {
                    terminated: self.termination(observed),
                    ..ContainerState::default()
                }
            }
        }
    }

    fn crash_loop_state(&self, c: &Container, observed: &ObservedContainer) -> ContainerState {
        let delay = format_go_duration(crash_backoff(self.pod_state, observed).delay_ms());
        waiting(
            "CrashLoopBackOff",
            Some(format!(
                "back-off {delay} restarting failed container={} pod={}",
                c.name,
                full_name(self.pod)
            )),
        )
    }

    fn termination(&self, observed: &ObservedContainer) -> Option<ContainerStateTerminated> {
        let ObservedState::Exited {
            code,
            reason,
            message,
            started_ms,
            finished_ms,
        } = &observed.state
        else {
            return None;
        };
        let count = init_containers(self.pod).len()
            + containers(self.pod).len()
            + ephemeral_containers(self.pod).len();
        let end = (0..=MAX_POD_MESSAGE_BYTES / count.max(1))
            .rev()
            .find(|at| message.is_char_boundary(*at))
            .unwrap_or(0);
        Some(ContainerStateTerminated {
            exit_code: *code,
            reason: Some(reason.clone()).filter(|r| !r.is_empty()),
            message: Some(message[..end].to_owned()).filter(|m| !m.is_empty()),
            started_at: (*started_ms > 0).then(|| to_time(*started_ms)),
            finished_at: (*finished_ms > 0).then(|| to_time(*finished_ms)),
            container_id: Some(self.container_id(observed)),
            signal: None,
        })
    }
}

/// Returns the statuses of the container's volume mounts. Whether `recursiveReadOnly: IfPossible`
/// took effect is known only once the container exists.
fn volume_mount_statuses(
    c: &Container,
    observed: Option<&ObservedContainer>,
) -> Option<Vec<VolumeMountStatus>> {
    let statuses = c.volume_mounts.as_ref()?.iter().map(|m| {
        let is_recursive = observed
            .map_or(m.recursive_read_only.as_deref() == Some("Enabled"), |s| {
                s.recursive_read_only_mounts.contains(&m.mount_path)
            });
        let mode = if is_recursive { "Enabled" } else { "Disabled" };
        VolumeMountStatus {
            name: m.name.clone(),
            mount_path: m.mount_path.clone(),
            read_only: m.read_only,
            recursive_read_only: (m.read_only == Some(true)).then(|| mode.to_owned()),
            volume_status: None,
        }
    });
    Some(statuses.collect()).filter(|statuses: &Vec<_>| !statuses.is_empty())
}
