//! The node agent's sync loop, the counterpart of the kubelet's `syncLoop` and pod workers.
//!
//! The loop receives inputs, lets `lifecycle` decide, and spawns each step as a task whose
//! result comes back as another input. Only the loop changes the state of the node's pods, so it
//! needs no locks and is safe for any order of inputs.
//!
//! - `entry`, `clock`: the record of one pod, and the loop's clock
//! - `observe`, `step_result`: apply what the runtime reports and what a step returned
//! - `allocation`, `preempt`: admit pods, grant resizes, and stop pods for critical ones
//! - `image_backoff`: notices images that arrive while their pull is backing off
//! - `policy_gate`: holds pods back until their NetworkPolicy rules are in place
//! - `report`: reports pod statuses
//! - `eviction_manager`, `evict`: the task that requests evictions, and the loop's side of them
//! - `shutdown_manager`, `shutdown`: the same for graceful node shutdown
//! - `mounted_objects`: the task that reports changes of mounted ConfigMaps and Secrets
//! - `static_pods`: static pods and their mirror pods

mod allocation;

mod clock;
mod entry;
mod evict;
pub(crate) mod eviction_manager;
mod image_backoff;
pub(crate) mod mounted_objects;
mod observe;
mod policy_gate;
mod preempt;
mod report;
mod shutdown;
pub(crate) mod shutdown_manager;

pub(crate) mod static_pods;
mod step_result;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use clock::Clock;
use entry::PodEntry;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_model::{feed, meta};
use kontiki_proto::node as pb;
use observe::{Fingerprint, RuntimePod};
use tokio::sync::{mpsc, watch};

use super::container_config::userns::UsernsAllocator;
use super::executor::{PodWork, StepError, op_for_step};
use super::lifecycle::probe::{ProbeKind, ProbeTiming};
use super::lifecycle::step::Step;
use super::lifecycle::{decide, removed};
use super::static_pods::mirror::{MirrorPod, StaticPodState};
use crate::context::NodeContext;
use crate::devices::PodDevices;
use crate::metrics::{METRICS, timed};
use crate::pod_spec::resources::pod_resources;
use crate::pod_spec::{find_container, is_static_pod_uid, spec};
use crate::probes::{self, ProbeOutcome, ProbeTarget};
use crate::runtime::observed::ObservedPod;
use crate::server::PodRegistry;
use crate::session::{SessionEvent, StatusOutbox};

/// Interval between relists of the runtime: for a real runtime, and for a simulated one, where one
/// process holds thousands of pods.
const RELIST_INTERVAL_MS: (i64, i64) = (700, 2_000);
/// Interval between refreshes of volume contents. A change in the feed triggers one at once.
const VOLUME_REFRESH_INTERVAL_MS: i64 = 60_000;

/// An input to the sync loop.
pub enum SyncInput {
    /// An event from the session with a server.
    Session(SessionEvent),
    /// The complete set of static pods.
    StaticPods(Vec<Pod>),
    /// A request from the eviction manager.
    Eviction(evict::EvictionRequest),
    /// A request from the shutdown manager.
    Shutdown(shutdown::ShutdownRequest),
    /// The result of querying the runtime for one pod.
    PodObserved(PodObservation),
    StepFinished {
        uid: String,
        step: Step,
        result: Result<(), StepError>,
    },
    ProbeFinished {
        uid: String,
        /// The container's ID.
        id: String,
        /// The container's name.
        name: String,
        kind: ProbeKind,
        outcome: ProbeOutcome,
    },
    /// An image that this pod has failed to pull is on the node.
    ImageFound { uid: String, image: String },
    /// The result of a relist of the runtime.
    Relisted(RelistResult),
    /// The volumes of the pod with this UID have been refreshed.
    VolumesRefreshed(String),
    /// The objects with these keys in the feed's `versions` topic have changed.
    MountedObjectsChanged(BTreeSet<String>),
}

impl From<SessionEvent> for SyncInput {
    fn from(event: SessionEvent) -> Self {
        Self::Session(event)
    }
}

/// All pods in the runtime by UID, or `None` if the runtime did not respond.
pub struct RelistResult(Option<BTreeMap<String, RuntimePod>>);

/// The result of querying the runtime for one pod. `result` is `None` if the query failed.
pub struct PodObservation {
    uid: String,
    seq: u64,
    result: Option<(ObservedPod, Fingerprint)>,
    devices: PodDevices,
}

/// Counts the first containers too, because a faulty user namespace often shows only there.
fn count_userns_start(pod: &Pod, step: &Step, has_failed: bool) {
    let is_sandbox = matches!(step, Step::CreateSandbox { .. });
    let is_first_start = matches!(step, Step::StartContainer { attempt: 0, .. });
    if spec(pod).host_users == Some(false) && (is_sandbox || is_first_start) {
        METRICS.userns_pod_starts.inc_by(is_sandbox.into());
        METRICS.userns_pod_errors.inc_by(has_failed.into());
    }
}

/// The state of the sync loop.
pub(crate) struct SyncLoop {
    clock: Clock,
    ctx: Arc<NodeContext>,
    outbox: Arc<StatusOutbox>,
    inputs: mpsc::Sender<SyncInput>,
    pods: BTreeMap<String, PodEntry>,
    /// Whether a relist has succeeded. Until then, no pod can be assumed absent from the runtime.
    has_relisted: bool,
    /// Whether the last relist failed, so that the state of the containers is unknown.
    is_runtime_down: bool,
    /// Whether the full set of pods has been received from the API. Until then, no API pod is
    /// treated as an orphan.
    has_all_api_pods: bool,
    relist_in_flight: bool,
    next_relist_ms: i64,
    /// When the previous relist started.
    last_relist_at: Option<MonoTime>,
    relist_interval_ms: i64,
    pod_cidr: watch::Sender<String>,
    /// The UID ranges of pods that have their own user namespace.
    userns_allocator: UsernsAllocator,
    static_pods: watch::Sender<StaticPodState>,
    /// The pods that the agent's HTTP server exposes.
    pod_registry: Arc<PodRegistry>,
}

impl SyncLoop {
    /// Creates a loop that knows no pods yet. Its steps send their results to `inputs`.
    pub(crate) fn new(
        ctx: Arc<NodeContext>,
        inputs: mpsc::Sender<SyncInput>,
        outbox: Arc<StatusOutbox>,
        pod_cidr: watch::Sender<String>,
        static_pods: watch::Sender<StaticPodState>,
        pod_registry: Arc<PodRegistry>,
    ) -> Self {
        Self {
            clock: Clock::start(Arc::clone(&ctx.env)),
            outbox,
            inputs,
            pods: BTreeMap::new(),
            has_relisted: false,
            is_runtime_down: false,
            has_all_api_pods: false,
            relist_in_flight: false,
            next_relist_ms: 0,
            relist_interval_ms: if ctx.runtime.is_simulated() {
                RELIST_INTERVAL_MS.1
            } else {
                RELIST_INTERVAL_MS.0
            },
            pod_cidr,
            last_relist_at: None,
            userns_allocator: UsernsAllocator::default(),
            static_pods,
            pod_registry,
            ctx,
        }
    }

    /// Runs the loop until `shutdown` completes.
    pub(crate) async fn run(
        &mut self,
        inputs: &mut mpsc::Receiver<SyncInput>,
        shutdown: impl Future<Output = ()> + Send,
    ) {
        let mut shutdown = std::pin::pin!(shutdown);
        let enforcer = Arc::clone(&self.ctx.policy_enforcer);
        loop {
            let wait = self.time_until_next_wakeup();
            tokio::select! {
                biased;
                () = &mut shutdown => break,
                Some(input) = inputs.recv() => self.handle_input(input),
                () = enforcer.progressed() => self.wake_policy_waiters(),
                () = self.ctx.env.sleep(wait) => {}
            }
            // Handle all queued inputs in the same iteration.
            while let Ok(input) = inputs.try_recv() {
                self.handle_input(input);
            }
            self.sync_due_pods();
        }
    }

    fn now(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Returns the time until the next relist or pod sync is due.
    fn time_until_next_wakeup(&self) -> Duration {
        let now = self.now();
        let relist_ms = if self.relist_in_flight {
            now + self.relist_interval_ms
        } else {
            self.next_relist_ms
        };
        let next = self
            .scheduled_pods(now)
            .map(|(_, due_ms)| due_ms)
            .fold(relist_ms, i64::min);
        Duration::from_millis(u64::try_from(next - now).unwrap_or(0))
    }

    /// Returns the pods that have a sync scheduled, with its time. Empty until the first relist has
    /// succeeded. A new pod waits for the first runtime query of each older new pod, so that pods
    /// are admitted oldest first. A query that has failed delays no other pod.
    fn scheduled_pods(&self, now: i64) -> impl Iterator<Item = (&String, i64)> {
        let oldest_unobserved = self
            .pods
            .values()
            .filter(|e| e.state.needs_admission && !e.is_observed && e.observe_seq == 1)
            .map(PodEntry::created_ms)
            .min()
            .unwrap_or(i64::MAX);
        self.pods
            .iter()
            .filter(|_| self.has_relisted)
            .filter(move |(_, e)| !e.state.needs_admission || e.created_ms() <= oldest_unobserved)
            .filter_map(move |(uid, entry)| Some((uid, entry.due_ms(now)?)))
    }

    fn handle_input(&mut self, input: SyncInput) {
        match input {
            SyncInput::Session(SessionEvent::Started { pod_cidr }) => {
                self.update_pod_cidr(pod_cidr)
            }
            SyncInput::Session(SessionEvent::Pods(set)) => self.handle_pod_set(set),
            SyncInput::StaticPods(pods) => self
                .static_pods
                .send_modify(|static_pods| static_pods.pods = pods),
            SyncInput::Eviction(request) => self.handle_eviction_request(request),
            SyncInput::Shutdown(request) => self.handle_shutdown_request(request),
            SyncInput::PodObserved(observation) => self.handle_observation(observation),
            SyncInput::StepFinished { uid, step, result } => {
                self.handle_step_result(&uid, step, result)
            }
            SyncInput::ProbeFinished {
                uid,
                id,
                name,
                kind,
                outcome,
            } => self.handle_probe_result(&uid, &id, &name, kind, outcome),
            SyncInput::ImageFound { uid, image } => self.handle_image_found(&uid, image),
            SyncInput::Relisted(relist_result) => self.handle_relist(relist_result),
            SyncInput::MountedObjectsChanged(keys) => self.schedule_volume_refresh(&keys),
            SyncInput::VolumesRefreshed(uid) => {
                if let Some(entry) = self.pods.get_mut(&uid) {
                    entry.is_refreshing = false;
                    // The next refresh is scheduled when the pod is synced, and nothing else may
                    // wake the pod.
                    // Mutant M90: mounted files are refreshed once, and then only if something else
                    // wakes the pod.
                    entry.dirty |= kontiki_base::mutant!("M90", true, false);
                }
            }
        }
    }

    fn schedule_volume_refresh(&mut self, changed: &BTreeSet<String>) {
        let now = self.now();
        for entry in self.pods.values_mut() {
            let namespace = meta::namespace(&entry.pod.metadata);
            let is_affected = feed::mounted_objects(&entry.pod).any(|(kind, name)| {
                changed.contains(&feed::topic::version_key(
                    kind,
                    &ObjectKey::new(namespace, name),
                ))
            });
            if is_affected {
                entry.refresh_due_ms = now;
                // Mutant M90: a change does not wake the pod either.
                entry.dirty |= kontiki_base::mutant!("M90", true, false);
            }
        }
    }

    /// Updates the pod CIDR. An empty value never overwrites a known one.
    fn update_pod_cidr(&self, pod_cidr: String) {
        self.pod_cidr.send_if_modified(|current| {
            let is_changed = !pod_cidr.is_empty() && *current != pod_cidr;
            if is_changed {
                *current = pod_cidr;
            }
            is_changed
        });
    }

    /// Applies a full or incremental update of the node's pods from the API.
    fn handle_pod_set(&mut self, set: pb::PodSet) {
        let now = self.now();
        let mut present = BTreeSet::new();
        let mut mirrors = Vec::new();
        for bytes in &set.pods {
            let pod: Pod = match kontiki_model::decode::from_slice(bytes) {
                Ok(pod) => pod,
                Err(error) => {
                    tracing::warn!(%error, "cannot decode a pod of this node; skipping it");
                    continue;
                }
            };
            let Some(uid) = pod.metadata.uid.clone() else {
                continue;
            };
            if let Some(mirror) = MirrorPod::of(&pod) {
                mirrors.push((mirror, pod));
                continue;
            }
            present.insert(uid.clone());
            match self.pods.get_mut(&uid) {
                Some(entry) => entry.update(pod, now),
                None => {
                    self.pods.insert(
                        uid.clone(),
                        PodEntry::new(pod, true, now, self.clock.wall_offset_ms()),
                    );
                    self.spawn_observe(&uid);
                }
            }
        }
        let removed: BTreeSet<&str> = set
            .removed
            .iter()
            .map(|r| r.rsplit('/').next().unwrap_or(r))
            .collect();
        self.handle_mirror_pods(mirrors, &removed, set.full, now);
        for (uid, entry) in &mut self.pods {
            let is_removed = removed.contains(uid.as_str()) || (set.full && !present.contains(uid));
            if is_removed && entry.in_source && !is_static_pod_uid(uid) {
                entry.mark_deleted(now);
            }
        }
        if set.full && !self.has_all_api_pods {
            self.has_all_api_pods = true;
            self.next_relist_ms = now;
        }
    }

    /// Queries the runtime for the state of one pod in a background task.
    fn spawn_observe(&mut self, uid: &str) {
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        entry.observe_seq += 1;
        entry.is_observed = false;
        let ctx = Arc::clone(&self.ctx);
        let inputs = self.inputs.clone();
        let previous = Arc::clone(&entry.observed);
        let uid = uid.to_owned();
        let seq = entry.observe_seq;
        let pod = Arc::clone(&entry.pod);
        self.ctx.env.spawn(
            "node observation",
            Box::pin(async move {
                let result = observe::observe_pod(ctx.runtime.as_ref(), &uid, &previous).await;
                let result = result
                    .inspect_err(|error| {
                        tracing::warn!(
                            %error,
                            %uid,
                            "cannot get pod status from the container runtime; retrying"
                        )
                    })
                    .ok();
                if result.is_none() {
                    // The loop retries when it receives the failure, so delay it.
                    ctx.env.sleep(Duration::from_millis(500)).await;
                }
                let mut devices = PodDevices::default();
                if ctx.runtime.needs_volumes() {
                    devices = PodDevices::load(&ctx.root_dir, &pod).await;
                }
                let _ = inputs
                    .send(SyncInput::PodObserved(PodObservation {
                        uid,
                        seq,
                        result,
                        devices,
                    }))
                    .await;
            }),
        );
    }

    fn handle_observation(&mut self, observation: PodObservation) {
        let Some(entry) = self
            .pods
            .get_mut(&observation.uid)
            .filter(|e| e.observe_seq == observation.seq)
        else {
            return;
        };
        let Some((mut observed, fingerprint)) = observation.result else {
            self.spawn_observe(&observation.uid);
            return;
        };
        removed::restore(&entry.pod, &mut observed);
        entry.state.prune(&observed);
        entry
            .state
            .record_timestamps(&observed, self.clock.now_ms(), self.clock.wall_offset_ms());
        entry.state.restore_from_status(&entry.pod, &observed);
        // A pod that has a sandbox was already admitted, possibly by an earlier agent.
        entry.state.needs_admission &= observed.sandboxes.is_empty();
        entry.observed = Arc::new(observed);
        entry.fingerprint = fingerprint;
        entry.devices = observation.devices;
        entry.is_observed = true;
        entry.dirty = true;
    }

    fn handle_relist(&mut self, result: RelistResult) {
        let now = self.now();
        self.relist_in_flight = false;
        self.next_relist_ms = now + self.relist_interval_ms;
        let time = self.ctx.env.now_mono();
        for e in self.pods.values_mut() {
            e.dirty |= e.devices.has_changed(&e.pod, &self.ctx.devices, time);
        }
        self.is_runtime_down = result.0.is_none();
        let Some(runtime_pods) = result.0 else { return };
        self.has_relisted = true;
        let empty = Fingerprint::new();
        let changed = |e: &(&String, &PodEntry)| {
            e.1.is_observed
                && runtime_pods.get(e.0).map_or(&empty, |l| &l.fingerprint) != &e.1.fingerprint
        };
        let changed: Vec<String> = self
            .pods
            .iter()
            .filter(changed)
            .map(|(uid, _)| uid.clone())
            .collect();
        let orphans: Vec<_> = runtime_pods
            .iter()
            .filter(|(uid, _)| !self.pods.contains_key(*uid) && self.is_orphan(uid))
            .collect();
        for (uid, runtime_pod) in orphans {
            tracing::info!(
                pod = %runtime_pod.name,
                namespace = %runtime_pod.namespace,
                %uid,
                "terminating orphaned pod that no longer exists in the API"
            );
            self.pods.insert(
                uid.clone(),
                PodEntry::new(observe::orphan_pod(uid, runtime_pod, now), false, now, 0),
            );
        }
        for (uid, userns_base) in runtime_pods
            .iter()
            .filter_map(|(uid, runtime_pod)| Some((uid, runtime_pod.userns_base?)))
        {
            self.userns_allocator.record(uid, userns_base);
        }
        self.userns_allocator
            .retain(|uid| runtime_pods.contains_key(uid) || self.pods.contains_key(uid));
        self.ctx
            .policy_enforcer
            .retain_pods(|uid| runtime_pods.contains_key(uid) || self.pods.contains_key(uid));
        let unobserved: Vec<String> = self
            .pods
            .iter()
            .filter(|(_, e)| e.observe_seq == 0)
            .map(|(uid, _)| uid.clone())
            .collect();
        for uid in changed.into_iter().chain(unobserved) {
            self.spawn_observe(&uid);
        }
    }

    fn handle_step_result(&mut self, uid: &str, step: Step, result: Result<(), StepError>) {
        let now = self.now();
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        if let Some(op) = op_for_step(&step) {
            entry.state.in_flight.remove(&op);
            if entry.outdated_pulls.remove(&op) {
                entry.dirty = true;
                return;
            }
        }
        if let Err(error) = &result {
            tracing::info!(
                pod = %entry.key(),
                ?step,
                reason = %error.reason,
                error = %error.message,
                "step failed"
            );
        }
        step_result::apply(&mut entry.state, step, result, now);
        self.spawn_observe(uid);
    }

    fn handle_probe_result(
        &mut self,
        uid: &str,
        id: &str,
        name: &str,
        kind: ProbeKind,
        outcome: ProbeOutcome,
    ) {
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        let Some(timing) = find_container(&entry.pod, name)
            .and_then(|c| kind.of(c))
            .map(ProbeTiming::of)
        else {
            return;
        };
        let Some(probe_state) = entry
            .state
            .probes
            .get_mut(id)
            .map(|probes| probes.state_mut(kind))
        else {
            return;
        };
        let warn = |reason: &str, verb: &str, output: &str| {
            self.ctx.events.record_pod_event(
                &entry.pod,
                Some(name),
                "Warning",
                reason,
                &format!("{} probe {verb}: {output}", kind.as_str()),
            );
        };
        match outcome {
            ProbeOutcome::Success => {
                probe_state.record(&timing, true, String::new());
            }
            ProbeOutcome::Warning(output) => {
                warn("ProbeWarning", "warning", &output);
                probe_state.record(&timing, true, String::new());
            }
            ProbeOutcome::Failure(output) => {
                warn("Unhealthy", "failed", &output);
                probe_state.record_failure(kind, &timing, output);
            }
            ProbeOutcome::Error(error) => {
                warn("Unhealthy", "errored and resulted in unknown state", &error);
                probe_state.discard();
            }
        }
        entry.dirty = true;
    }

    /// Starts a relist if one is due, syncs every pod that is dirty or due, and drops pods that are
    /// deleted and cleaned up.
    fn sync_due_pods(&mut self) {
        let now = self.now();
        if !self.relist_in_flight && self.next_relist_ms <= now {
            self.spawn_relist();
        }
        self.sync_static_pods(now);
        let mut due: Vec<String> = self
            .scheduled_pods(now)
            .filter(|(_, due_ms)| *due_ms <= now)
            .map(|(uid, _)| uid.clone())
            .collect();
        due.sort_by_cached_key(|uid| self.pods.get(uid).map(PodEntry::created_ms));
        for uid in due {
            self.sync_pod(&uid, now);
        }
        let pod_registry = &self.pod_registry;
        self.pods.retain(|uid, e| {
            let is_retained = e.in_source || !e.state.cleaned_up;
            if !is_retained {
                pod_registry.remove(uid);
            }
            is_retained
        });
    }

    fn spawn_relist(&mut self) {
        self.relist_in_flight = true;
        let now = self.ctx.env.now_mono();
        if let Some(previous) = self.last_relist_at.replace(now) {
            METRICS
                .relist_interval
                .observe(now.since(previous).as_secs_f64());
        }
        let ctx = Arc::clone(&self.ctx);
        let inputs = self.inputs.clone();
        self.ctx.env.spawn(
            "node list",
            Box::pin(async move {
                let (result, elapsed) =
                    timed(ctx.env.as_ref(), observe::relist(ctx.runtime.as_ref())).await;
                METRICS.relist_duration.observe(elapsed.as_secs_f64());
                let result = result
                    .inspect_err(
                        |error| tracing::warn!(%error, "cannot list pods in the container runtime"),
                    )
                    .ok();
                let _ = inputs.send(SyncInput::Relisted(RelistResult(result))).await;
            }),
        );
    }

    fn sync_pod(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        (entry.dirty, entry.wake_ms) = (false, None);
        self.publish_to_enforcer(uid);
        self.admit_or_resize(uid, now);
        let steps = self.plan_steps(uid, now);
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        let (due, next_probe_ms) =
            decide::due_probes(&entry.pod, &entry.observed, &entry.state, now);
        entry.wake_at(next_probe_ms);
        for (id, name, kind) in &due {
            let Some(probe) = find_container(&entry.pod, name).and_then(|c| kind.of(c)) else {
                continue;
            };
            let timing = ProbeTiming::of(probe);
            let container = entry.observed.latest(name);
            let started_ms = container.and_then(|c| entry.state.started_ms(c));
            let probes = entry.state.probes.entry(id.clone()).or_default();
            let state = probes.state_mut(*kind);
            state.begin(&timing, now);
            state.is_first_period = started_ms.is_some_and(|at| now - at < timing.period_ms);
        }
        let userns_pool = self.ctx.userns_pool.as_ref().unwrap_or(&(0..0));
        let userns_base = (spec(&entry.pod).host_users == Some(false))
            .then(|| self.userns_allocator.get_or_allocate(uid, userns_pool))
            .flatten();
        let work = PodWork {
            pod: Arc::clone(&entry.pod),
            observed: Arc::clone(&entry.observed),
            userns_base,
            bypassed_scheduler: entry.bypassed_scheduler,
            pull_interest: Arc::downgrade(&entry.pull_interest),
        };
        for step in steps {
            self.spawn_step(uid, &work, step);
        }
        for (id, name, kind) in due {
            self.spawn_probe(uid, &work, id, name, kind);
        }
        self.refresh_volumes_if_due(uid, now);
        self.check_images_in_backoff(uid, now);
        self.report_status(uid, now);
        if let Some(entry) = self.pods.get(uid) {
            self.pod_registry.upsert(uid, &entry.pod, &entry.observed);
        }
    }

    /// Returns the steps that the pod needs now, and marks them as in flight.
    fn plan_steps(&mut self, uid: &str, now: i64) -> Vec<Step> {
        let Some(entry) = self.pods.get_mut(uid) else {
            return Vec::new();
        };
        report::report_backoffs(entry, &self.ctx.events, now);
        if decide::should_terminate(&entry.pod, &entry.observed, &entry.state) {
            entry.state.terminating_since_ms.get_or_insert(now);
            entry.pull_interest = Arc::new(());
        }
        let mut decision = decide::decide(&entry.pod, &entry.observed, &entry.state, now);
        policy_gate::gate_start_steps(entry, &mut decision.steps, &self.ctx, now);
        let lease_retry_ms =
            entry
                .lease
                .gate_start_steps(&mut decision.steps, &entry.pod, &self.ctx);
        entry.wake_at(lease_retry_ms.map(|ms| now + ms));
        entry.wake_at(decision.recheck_ms);
        let mut steps = Vec::new();
        for step in decision.steps {
            match &step {
                Step::FailPod(failure) => {
                    self.ctx.events.record_pod_event(
                        &entry.pod,
                        None,
                        "Normal",
                        &failure.reason,
                        &failure.message,
                    );
                    entry.state.failure = Some(failure.clone());
                    entry.dirty = true;
                    continue;
                }
                Step::CreateSandbox { dead_sandboxes, .. } => {
                    entry.state.pod_actuated = Some(pod_resources(&entry.pod));
                    entry.state.advance_sandbox_backoff(&entry.observed, now);
                    if !dead_sandboxes.is_empty() {
                        let message = "Pod sandbox changed, it will be killed and re-created.";
                        self.ctx.events.record_pod_event(
                            &entry.pod,
                            None,
                            "Normal",
                            "SandboxChanged",
                            message,
                        );
                    }
                }
                Step::PreStop { id, .. } => {
                    entry.state.pre_stop_started.insert(id.clone());
                }
                Step::StartContainer { name, .. } => {
                    let latest = entry.observed.latest(name).cloned();
                    decide::advance_crash_backoff(
                        &mut entry.state,
                        &entry.pod,
                        latest.as_ref(),
                        now,
                    );
                }
                Step::StopContainer {
                    id, grace, restart, ..
                } => {
                    entry
                        .state
                        .stop_deadlines
                        .insert(id.clone(), now.saturating_add(grace.saturating_mul(1_000)));
                    if *restart {
                        entry.state.restart_requested.insert(id.clone());
                    }
                }
                _ => {}
            }
            entry.state.in_flight.extend(op_for_step(&step));
            steps.push(step);
        }
        steps
    }

    fn spawn_step(&self, uid: &str, work: &PodWork, step: Step) {
        let ctx = Arc::clone(&self.ctx);
        let inputs = self.inputs.clone();
        let uid = uid.to_owned();
        let work = work.clone();
        self.ctx.env.spawn(
            "pod step",
            Box::pin(async move {
                let started_at = ctx.env.now_mono();
                let result = ctx.execute_step(&work, step.clone()).await;
                count_userns_start(&work.pod, &step, result.is_err());
                let operation = match step {
                    Step::CreateSandbox { .. } => Some("create"),
                    Step::Resize(_) => Some("update"),
                    // These wait for a registry or for the application, not for the node.
                    Step::PullImage { .. } | Step::PreStop { .. } | Step::StopContainer { .. } => {
                        None
                    }
                    _ => Some("sync"),
                };
                if let Some(operation) = operation {
                    METRICS.record_pod_step(operation, ctx.env.now_mono().since(started_at));
                }
                if result.is_err()
                    && matches!(
                        step,
                        Step::UnprepareClaims
                            | Step::ReleaseResources
                            | Step::CleanUp
                            | Step::StopSandbox { .. }
                            | Step::Prune { .. }
                            | Step::StopContainer { .. }
                    )
                {
                    // These steps are requested again as soon as they finish. Sleep to avoid a
                    // tight retry loop.
                    ctx.env.sleep(Duration::from_secs(1)).await;
                }
                let _ = inputs
                    .send(SyncInput::StepFinished { uid, step, result })
                    .await;
            }),
        );
    }

    fn spawn_probe(&self, uid: &str, work: &PodWork, id: String, name: String, kind: ProbeKind) {
        let Some(c) = find_container(&work.pod, &name).cloned() else {
            return;
        };
        let Some(probe) = kind.of(&c).cloned() else {
            return;
        };
        let pod_ips = self.ctx.downward_api_context(work).pod_ips;
        let ip = pod_ips.into_iter().next().unwrap_or_default();
        let sandbox_id = work
            .observed
            .latest_sandbox()
            .map(|s| s.id.clone())
            .unwrap_or_default();
        let ctx = Arc::clone(&self.ctx);
        let inputs = self.inputs.clone();
        let uid = uid.to_owned();
        let pod_registry = Arc::clone(&self.pod_registry);
        self.ctx.env.spawn(
            "probe",
            Box::pin(async move {
                let timeout = Duration::from_millis(
                    u64::try_from(ProbeTiming::of(&probe).timeout_ms).unwrap_or(1_000),
                );
                let target = ProbeTarget {
                    container_id: id.clone(),
                    sandbox_id,
                    ip,
                };
                let run = probes::run(ctx.runtime.as_ref(), &ctx.env, &c, &probe, &target, timeout);
                let (outcome, elapsed) = timed(ctx.env.as_ref(), run).await;
                let result = match outcome {
                    ProbeOutcome::Success | ProbeOutcome::Warning(_) => "successful",
                    ProbeOutcome::Failure(_) => "failed",
                    ProbeOutcome::Error(_) => "unknown",
                };
                pod_registry.record_probe(&uid, &name, kind.as_str(), result, elapsed);
                let _ = inputs
                    .send(SyncInput::ProbeFinished {
                        uid,
                        id,
                        name,
                        kind,
                        outcome,
                    })
                    .await;
            }),
        );
    }

    /// Refreshes the pod's ConfigMap and Secret volumes if a refresh is due, and otherwise
    /// schedules a wake-up for it.
    fn refresh_volumes_if_due(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid) else {
            return;
        };
        if entry.is_refreshing || !entry.needs_volume_refresh() {
            return;
        }
        if entry.refresh_due_ms > now {
            entry.wake_at(Some(entry.refresh_due_ms));
            return;
        }
        entry.is_refreshing = true;
        entry.refresh_due_ms = now + VOLUME_REFRESH_INTERVAL_MS;
        let work = PodWork {
            pod: Arc::clone(&entry.pod),
            observed: Arc::clone(&entry.observed),
            userns_base: None,
            bypassed_scheduler: false,
            pull_interest: Arc::downgrade(&entry.pull_interest),
        };
        let ctx = Arc::clone(&self.ctx);
        let inputs = self.inputs.clone();
        let uid = uid.to_owned();
        self.ctx.env.spawn(
            "pod files",
            Box::pin(async move {
                ctx.refresh_volumes(&work).await;
                let _ = inputs.send(SyncInput::VolumesRefreshed(uid)).await;
            }),
        );
    }
}
