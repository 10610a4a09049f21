//! The one loop that owns the state of a node: events come in, decisions are made by `node::lifecycle`, steps go out as tasks whose ends
//! come back as events. Nothing else changes this state, so there are no locks and no order of events that it must fear.

mod blocking;
mod clock;
mod done;
mod entry;
mod evict;
mod observe;
mod relief;
mod report;
mod room;
mod start;
mod statics;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_proto::node as pb;
use tokio::sync::mpsc;

use super::lifecycle::decide;
use super::lifecycle::probe::{ProbeKind, Timing};
use super::lifecycle::resources::pod_resources;
use super::lifecycle::seen::PodSeen;
use super::lifecycle::step::Step;
use super::lifecycle::{container, removed, spec};
use super::probes::{self, ProbeOutcome, Target};
use super::server::Board;
use super::session::Outbox;
use super::statics::manifest::is_static;
use super::statics::mirror::{Mirror, Statics};
use super::userns::Ranges;
use super::work::{Job, StepError, Workshop, op_of};
use super::{NodeConfig, NodeError};
use clock::Clock;
use entry::Entry;
use observe::{Listed, Print};

/// How often the runtime's lists are looked at: for real pods, and for simulated ones, of which a process holds thousands.
const LIST_EVERY_MS: (i64, i64) = (700, 2_000);
/// The files of config maps and secrets are brought up to date this often.
const FILES_EVERY_MS: i64 = 60_000;

/// What happens to a node.
pub enum Input {
    /// A session begins; the range of pod addresses, if it is known.
    Welcome {
        /// Empty if it is not assigned yet.
        pod_cidr: String,
    },
    /// The node's pods.
    Pods(pb::PodSet),
    /// All of its static pods.
    Static(Vec<Pod>),
    /// It runs short of something, or may.
    Relief(evict::Order),
    /// The runtime was asked about one pod.
    Looked(LookedAt),
    /// A step has ended.
    Done {
        /// The pod.
        uid: String,
        /// The step.
        step: Step,
        /// What came of it.
        result: Result<(), StepError>,
    },
    /// A probe has ended.
    Probed {
        /// The pod.
        uid: String,
        /// The container's id.
        id: String,
        /// Its name.
        name: String,
        /// Which probe.
        kind: ProbeKind,
        /// What came of it.
        outcome: ProbeOutcome,
    },
    /// The runtime's lists; `None` if it did not answer.
    Listed(RuntimeList),
    /// The files of a pod's volumes have been brought up to date.
    FilesDone(String),
}

/// The runtime's lists.
pub struct RuntimeList(Option<BTreeMap<String, Listed>>);

/// The runtime's answer about one pod.
pub struct LookedAt {
    uid: String,
    look: u64,
    seen: Option<(PodSeen, Print)>,
}

/// The loop's state.
struct Node {
    clock: Clock,
    shop: Arc<Workshop>,
    outbox: Arc<Outbox>,
    inputs: mpsc::Sender<Input>,
    pods: BTreeMap<String, Entry>,
    /// Whether the runtime has been listed once: before that nothing can be said to be absent.
    listed: bool,
    /// Whether the API's full set of pods is known: before that nothing is an orphan.
    complete: bool,
    listing: bool,
    next_list_ms: i64,
    list_every_ms: i64,
    pod_cidr: tokio::sync::watch::Sender<String>,
    runtime_name: String,
    /// User ids of pods that have some to themselves.
    ranges: Ranges,
    /// Static pods and their mirrors.
    statics: tokio::sync::watch::Sender<Statics>,
    /// What the agent's own port shows.
    board: Arc<Board>,
}

/// Runs a node until `shutdown`.
pub(super) async fn run(config: NodeConfig, shutdown: impl Future<Output = ()> + Send) -> Result<(), NodeError> {
    let (mut node, mut rx, tasks) = start::start(config).await?;
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let wait = node.until_next();
        tokio::select! {
            biased;
            () = &mut shutdown => break,
            Some(input) = rx.recv() => node.take(input),
            () = node.shop.env.sleep(wait) => {}
        }
        // Whatever else has come in belongs to the same turn.
        while let Ok(input) = rx.try_recv() {
            node.take(input);
        }
        node.turn();
    }
    for task in tasks {
        task.abort();
    }
    Ok(())
}

impl Node {
    fn now(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Time until something is due.
    fn until_next(&self) -> Duration {
        let now = self.now();
        let list = if self.listing { now + self.list_every_ms } else { self.next_list_ms };
        let next = self.due(now).map(|(_, at)| at).fold(list, i64::min);
        Duration::from_millis(u64::try_from(next - now).unwrap_or(0))
    }

    /// The pods for which a time is set to decide anew, and when. None before the runtime has been listed.
    fn due(&self, now: i64) -> impl Iterator<Item = (&String, i64)> {
        self.pods.iter().filter(|_| self.listed).filter_map(move |(uid, entry)| Some((uid, entry.due_ms(now)?)))
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Welcome { pod_cidr } => self.take_range(pod_cidr),
            Input::Pods(set) => self.take_pods(set),
            Input::Static(pods) => self.statics.send_modify(|statics| statics.pods = pods),
            Input::Relief(order) => self.take_order(order),
            Input::Looked(looked) => self.take_look(looked),
            Input::Done { uid, step, result } => self.take_done(&uid, step, result),
            Input::Probed { uid, id, name, kind, outcome } => self.take_probe(&uid, &id, &name, kind, outcome),
            Input::Listed(list) => self.take_list(list),
            Input::FilesDone(uid) => {
                if let Some(entry) = self.pods.get_mut(&uid) {
                    entry.is_refreshing = false;
                    // The next refresh is scheduled when the pod is processed, and nothing else may wake the pod.
                    entry.dirty |= kontiki_base::mutant!("M90", true, false);
                }
            }
        }
    }

    /// The range of pod addresses. Once known it is never forgotten.
    fn take_range(&self, pod_cidr: String) {
        self.pod_cidr.send_if_modified(|known| {
            let news = !pod_cidr.is_empty() && *known != pod_cidr;
            if news {
                *known = pod_cidr;
            }
            news
        });
    }

    /// What the API says.
    fn take_pods(&mut self, set: pb::PodSet) {
        let now = self.now();
        let (mut present, mut mirrors) = (BTreeSet::new(), Vec::new());
        for bytes in &set.pods {
            let pod: Pod = match kontiki_control::decode::from_slice(bytes) {
                Ok(pod) => pod,
                Err(error) => {
                    tracing::warn!(%error, "a pod of this node cannot be read and is left out");
                    continue;
                }
            };
            let Some(uid) = pod.metadata.uid.clone() else { continue };
            if let Some(mirror) = Mirror::of(&pod) {
                mirrors.push((mirror, pod));
                continue;
            }
            present.insert(uid.clone());
            match self.pods.get_mut(&uid) {
                Some(entry) => entry.update(pod, now),
                None => {
                    self.pods.insert(uid.clone(), Entry::new(pod, true, now, self.clock.wall_offset_ms()));
                    self.look_at(&uid);
                }
            }
        }
        let removed: BTreeSet<&str> = set.removed.iter().map(|r| r.rsplit('/').next().unwrap_or(r)).collect();
        self.take_mirrors(mirrors, &removed, set.full, now);
        for (uid, entry) in &mut self.pods {
            let gone = removed.contains(uid.as_str()) || (set.full && !present.contains(uid));
            if gone && entry.in_api && !is_static(uid) {
                entry.lost(now);
            }
        }
        if set.full && !self.complete {
            self.complete = true;
            self.next_list_ms = now;
        }
    }

    /// Asks the runtime about one pod.
    fn look_at(&mut self, uid: &str) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        entry.look += 1;
        entry.looked = false;
        let (shop, inputs, before) = (Arc::clone(&self.shop), self.inputs.clone(), Arc::clone(&entry.seen));
        let (uid, look) = (uid.to_owned(), entry.look);
        self.shop.env.spawn(
            "node look",
            Box::pin(async move {
                let seen = observe::look(shop.runtime.as_ref(), &uid, &before).await;
                let seen = seen.inspect_err(|error| tracing::warn!(%error, %uid, "the runtime does not show a pod")).ok();
                if seen.is_none() {
                    // Asked again by the loop; not at once.
                    shop.env.sleep(Duration::from_millis(500)).await;
                }
                let _ = inputs.send(Input::Looked(LookedAt { uid, look, seen })).await;
            }),
        );
    }

    fn take_look(&mut self, looked: LookedAt) {
        let Some(entry) = self.pods.get_mut(&looked.uid).filter(|e| e.look == looked.look) else { return };
        let Some((mut seen, print)) = looked.seen else {
            self.look_at(&looked.uid);
            return;
        };
        removed::restore(&entry.pod, &mut seen);
        entry.memory.prune(&seen);
        entry.memory.note_times(&seen, self.clock.now_ms(), self.clock.wall_offset_ms());
        entry.memory.resume(&entry.pod, &seen);
        // What runs has been taken, whoever took it.
        entry.memory.to_admit &= seen.sandboxes.is_empty();
        entry.seen = Arc::new(seen);
        entry.print = print;
        entry.looked = true;
        entry.dirty = true;
    }

    fn take_list(&mut self, list: RuntimeList) {
        let now = self.now();
        self.listing = false;
        self.next_list_ms = now + self.list_every_ms;
        let Some(all) = list.0 else { return };
        self.listed = true;
        let empty = Print::new();
        let changed = |e: &(&String, &Entry)| e.1.looked && all.get(e.0).map_or(&empty, |l| &l.print) != &e.1.print;
        let changed: Vec<String> = self.pods.iter().filter(changed).map(|(uid, _)| uid.clone()).collect();
        let orphans: Vec<_> = all.iter().filter(|(uid, _)| !self.pods.contains_key(*uid) && self.is_orphan(uid)).collect();
        for (uid, listed) in orphans {
            tracing::info!(pod = %listed.name, namespace = %listed.namespace, %uid, "a pod runs that the API does not have: it is ended");
            self.pods.insert(uid.clone(), Entry::new(observe::ghost(uid, listed, now), false, now, 0));
        }
        for (uid, first) in all.iter().filter_map(|(uid, listed)| Some((uid, listed.first_user?))) {
            self.ranges.note(uid, first);
        }
        self.ranges.retain(|uid| all.contains_key(uid) || self.pods.contains_key(uid));
        let unseen: Vec<String> = self.pods.iter().filter(|(_, e)| e.look == 0).map(|(uid, _)| uid.clone()).collect();
        for uid in changed.into_iter().chain(unseen) {
            self.look_at(&uid);
        }
    }

    fn take_done(&mut self, uid: &str, step: Step, result: Result<(), StepError>) {
        let now = self.now();
        let Some(entry) = self.pods.get_mut(uid) else { return };
        if let Some(op) = op_of(&step) {
            entry.memory.in_flight.remove(&op);
        }
        if let Err(error) = &result {
            tracing::info!(pod = %entry.key(), ?step, reason = %error.reason, error = %error.message, "step failed");
        }
        done::note(&mut entry.memory, step, result, now);
        self.look_at(uid);
    }

    fn take_probe(&mut self, uid: &str, id: &str, name: &str, kind: ProbeKind, outcome: ProbeOutcome) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        let Some(timing) = container(&entry.pod, name).and_then(|c| kind.of(c)).map(Timing::of) else { return };
        let Some(row) = entry.memory.probes.get_mut(id).map(|memory| memory.row_mut(kind)) else { return };
        let warn = |reason: &str, what: &str, output: &str| {
            self.shop.events.about(&entry.pod, Some(name), "Warning", reason, &format!("{} probe {what}: {output}", kind.word()));
        };
        match outcome {
            ProbeOutcome::Success => {
                row.record(&timing, true, String::new());
            }
            ProbeOutcome::Warning(output) => {
                warn("ProbeWarning", "warning", &output);
                row.record(&timing, true, String::new());
            }
            ProbeOutcome::Failure(output) => {
                warn("Unhealthy", "failed", &output);
                row.record(&timing, false, output);
            }
            ProbeOutcome::Error(error) => {
                warn("Unhealthy", "errored and resulted in unknown state", &error);
                row.discard();
            }
        }
        entry.dirty = true;
    }

    /// Decides for every pod that something happened to.
    fn turn(&mut self) {
        let now = self.now();
        if !self.listing && self.next_list_ms <= now {
            self.list();
        }
        self.follow_files(now);
        let due: Vec<String> = self.due(now).filter(|(_, at)| *at <= now).map(|(uid, _)| uid.clone()).collect();
        for uid in due {
            self.process(&uid, now);
        }
        let board = &self.board;
        self.pods.retain(|uid, e| {
            let stays = e.in_api || !e.memory.cleaned;
            if !stays {
                board.remove(uid);
            }
            stays
        });
    }

    fn list(&mut self) {
        self.listing = true;
        let (shop, inputs) = (Arc::clone(&self.shop), self.inputs.clone());
        self.shop.env.spawn(
            "node list",
            Box::pin(async move {
                let list = observe::list(shop.runtime.as_ref()).await;
                let list = list.inspect_err(|error| tracing::warn!(%error, "the runtime does not list its pods")).ok();
                let _ = inputs.send(Input::Listed(RuntimeList(list))).await;
            }),
        );
    }

    fn process(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        (entry.dirty, entry.wake_ms) = (false, None);
        self.make_room(uid, now);
        let steps = self.decide(uid, now);
        let Some(entry) = self.pods.get_mut(uid) else { return };
        let (due, next) = decide::due_probes(&entry.pod, &entry.seen, &entry.memory, now);
        entry.wake(next);
        for (id, name, kind) in &due {
            let Some(probe) = container(&entry.pod, name).and_then(|c| kind.of(c)) else { continue };
            entry.memory.probes.entry(id.clone()).or_default().row_mut(*kind).begin(&Timing::of(probe), now);
        }
        let users = (spec(&entry.pod).host_users == Some(false)).then(|| self.ranges.of(uid)).flatten();
        let job = Job { pod: Arc::clone(&entry.pod), seen: Arc::clone(&entry.seen), users, came_by_itself: entry.came_by_itself };
        for step in steps {
            self.begin(uid, &job, step);
        }
        for (id, name, kind) in due {
            self.begin_probe(uid, &job, id, name, kind);
        }
        self.refresh_files(uid, now);
        self.report(uid, now);
        if let Some(entry) = self.pods.get(uid) {
            self.board.put(uid, &entry.pod, &entry.seen);
        }
    }

    /// The steps that the pod needs now, noted as begun.
    fn decide(&mut self, uid: &str, now: i64) -> Vec<Step> {
        let Some(entry) = self.pods.get_mut(uid) else { return Vec::new() };
        report::show_back_off(entry, &self.shop.events, now);
        if decide::is_ending(&entry.pod, &entry.seen, &entry.memory) {
            entry.memory.ending_ms.get_or_insert(now);
        }
        let mut decision = decide::decide(&entry.pod, &entry.seen, &entry.memory, now);
        let no_lease = entry.fence.hold_back(&mut decision.steps, &entry.pod, &self.shop);
        entry.wake(no_lease.map(|ms| now + ms));
        entry.wake(decision.recheck_ms);
        let mut steps = Vec::new();
        for step in decision.steps {
            match &step {
                Step::GiveUp(verdict) => {
                    self.shop.events.about(&entry.pod, None, "Normal", &verdict.reason, &verdict.message);
                    entry.memory.verdict = Some(verdict.clone());
                    entry.dirty = true;
                    continue;
                }
                Step::CreateSandbox { dead, .. } => {
                    entry.memory.pod_actuated = Some(pod_resources(&entry.pod));
                    entry.memory.charge_sandbox(&entry.seen, now);
                    if !dead.is_empty() {
                        let message = "Pod sandbox changed, it will be killed and re-created.";
                        self.shop.events.about(&entry.pod, None, "Normal", "SandboxChanged", message);
                    }
                }
                Step::PreStop { id, .. } => {
                    entry.memory.pre_stopped.insert(id.clone());
                }
                Step::StartContainer { name, .. } => {
                    let before = entry.seen.latest(name).cloned();
                    decide::charge_restart(&mut entry.memory, &entry.pod, before.as_ref(), now);
                }
                Step::StopContainer { id, grace, again, .. } => {
                    entry.memory.stopping.insert(id.clone(), now.saturating_add(grace.saturating_mul(1_000)));
                    if *again {
                        entry.memory.again.insert(id.clone());
                    }
                }
                _ => {}
            }
            entry.memory.in_flight.extend(op_of(&step));
            steps.push(step);
        }
        steps
    }

    fn begin(&self, uid: &str, job: &Job, step: Step) {
        let (shop, inputs, uid, job) = (Arc::clone(&self.shop), self.inputs.clone(), uid.to_owned(), job.clone());
        self.shop.env.spawn(
            "pod step",
            Box::pin(async move {
                let result = shop.carry_out(&job, step.clone()).await;
                if result.is_err()
                    && matches!(
                        step,
                        Step::UnprepareClaims
                            | Step::Release
                            | Step::CleanUp
                            | Step::StopSandbox { .. }
                            | Step::Prune { .. }
                            | Step::StopContainer { .. }
                    )
                {
                    // These are asked for again as soon as they have ended; not in a tight circle.
                    shop.env.sleep(Duration::from_secs(1)).await;
                }
                let _ = inputs.send(Input::Done { uid, step, result }).await;
            }),
        );
    }

    fn begin_probe(&self, uid: &str, job: &Job, id: String, name: String, kind: ProbeKind) {
        let Some(c) = container(&job.pod, &name).cloned() else { return };
        let Some(probe) = kind.of(&c).cloned() else { return };
        let on_host = spec(&job.pod).host_network == Some(true);
        let ip =
            if on_host { self.shop.node_ip.clone() } else { job.seen.sandbox().and_then(|s| s.ips.first().cloned()).unwrap_or_default() };
        let sandbox = job.seen.sandbox().map(|s| s.id.clone()).unwrap_or_default();
        let (shop, inputs, uid) = (Arc::clone(&self.shop), self.inputs.clone(), uid.to_owned());
        self.shop.env.spawn(
            "probe",
            Box::pin(async move {
                let timeout = Duration::from_millis(u64::try_from(Timing::of(&probe).timeout_ms).unwrap_or(1_000));
                let target = Target { container_id: id.clone(), sandbox, ip };
                let outcome = probes::run(shop.runtime.as_ref(), &shop.env, &c, &probe, &target, timeout).await;
                let _ = inputs.send(Input::Probed { uid, id, name, kind, outcome }).await;
            }),
        );
    }

    /// Brings the files of config maps and secrets up to date, now and then.
    fn refresh_files(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid) else { return };
        if entry.is_refreshing || !entry.needs_fresh_files() {
            return;
        }
        if entry.files_due_ms > now {
            entry.wake(Some(entry.files_due_ms));
            return;
        }
        entry.is_refreshing = true;
        entry.files_due_ms = now + FILES_EVERY_MS;
        let job = Job { pod: Arc::clone(&entry.pod), seen: Arc::clone(&entry.seen), users: None, came_by_itself: false };
        let (shop, inputs, uid) = (Arc::clone(&self.shop), self.inputs.clone(), uid.to_owned());
        self.shop.env.spawn(
            "pod files",
            Box::pin(async move {
                shop.refresh_files(&job).await;
                let _ = inputs.send(Input::FilesDone(uid)).await;
            }),
        );
    }
}
