//! The fault injector of real-process mode. For each fault in the plan, it selects the targets,
//! stays within the fault budget, injects the fault, proves that it took effect, and heals it.
//!
//! The faults, by what they act on:
//! - `processes`: crashes, pauses and restarts.
//! - `network`: partitions and degraded links.
//! - `disks`, `power`: disk errors and power loss.
//! - `exhaustion`: hung threads, and no descriptors, memory or disk space.
//! - `restarts`: restarts with other settings or older data.
//! - `copies`, `lost_servers`: cloned machines, and servers that return after a recovery.
//! - `dependencies`: broken outside dependencies and controllers.
//! - `real_nodes`: faults on nodes with real containers.
//! - `clock`: clock jumps.
//! - `members`: member replacement and bit rot.
//! - `certificates`: CA rotation and certificate expiry.
//! - `overload`: additional clients that write as fast as they can.

mod certificates;
mod clock;
mod copies;
mod dependencies;
mod disks;
mod exhaustion;
mod lost_servers;
mod members;
mod network;
mod overload;
mod power;
mod processes;
mod real_nodes;
mod restarts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_experiment::fault::{self, DEFAULT_SERVER_DELAY, Effect, Fault, FaultKind};
use parking_lot::Mutex;

use super::cluster::LocalCluster;
use super::monitor::{self, MemberMonitor};
use super::users::Users;
use crate::history::{self, FaultOutcome, HealRecord, Nanos, Record};
use crate::load::deployment::DeploymentWorkload;
use crate::load::kv::RunContext;
use crate::load::rest::{ClusterClient, ServerClient};
use crate::plan::{Entry, Event, Injection, Mode, Plan, PlanRng, Target};

/// Maximum time to wait for a server to serve again after a fault. The server counts as impaired
/// until it does.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a fault waits for capacity in the fault budget before it is skipped.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of events queued for the injector. Excess events are dropped, which only results
/// in fewer faults.
const MAX_PENDING_EVENTS: usize = 64;

/// Injects the faults of a plan into a running cluster.
pub(crate) struct Injector {
    pub(crate) cluster: LocalCluster,
    pub(crate) plan: Plan,
    /// The run's clock and history recorder.
    pub(crate) run: Arc<RunContext>,
    pub(crate) monitor: Arc<MemberMonitor>,
    pub(crate) users: Users,
    /// A REST client for each server that is not a witness.
    clients: Vec<ServerClient>,
    /// When each fault was in effect that also has a preparation or a repair, by its ID.
    in_effect: Mutex<BTreeMap<u32, (Nanos, Nanos)>>,
    /// When the clients started, on the run's clock. Times in the schedule are relative to this.
    started_at: Duration,
    impaired: Mutex<BTreeSet<usize>>,
    injections: Mutex<Vec<InjectedFault>>,
    pods: Mutex<Option<DeploymentWorkload>>,
    /// Held while a fault replaces the clients' certificates. Only one fault may do so at a time,
    /// to prove that it caused the replacement.
    renewal_lock: tokio::sync::Mutex<()>,
    /// Held while a fault runs a copy of a machine, or the lost servers.
    extra_machines_lock: tokio::sync::Mutex<()>,
    /// Broadcasts the events that trigger schedule entries.
    events: tokio::sync::broadcast::Sender<Event>,
    /// Set to `true` to end the schedule early.
    schedule_stopped: tokio::sync::watch::Sender<bool>,
}

/// The record of one attempted fault.
#[derive(Clone, Debug)]
pub(crate) struct InjectedFault {
    pub(crate) kind: FaultKind,
    /// When the fault was injected.
    pub(crate) at: Nanos,
    pub(crate) healed_at: Nanos,
    /// The affected members.
    pub(crate) members: Vec<usize>,
    /// Whether the fault took effect.
    pub(crate) outcome: FaultOutcome,
}

/// Why a fault is not known to have taken effect.
#[derive(Debug)]
pub(crate) enum InjectError {
    /// The fault was not injected, because this machine or the cluster's current state does not
    /// allow it.
    Skipped(String),
    /// The fault was injected, but there is no proof that it took effect.
    Unproven(String),
}

impl<E: std::fmt::Display> From<E> for InjectError {
    fn from(e: E) -> Self {
        Self::Unproven(format!("{e:#}"))
    }
}

/// The result of a fault: on success, a description of the evidence that it took effect.
pub(crate) type Proof = Result<String, InjectError>;

pub(super) fn outcome_of(proof: &Proof) -> FaultOutcome {
    match proof {
        Ok(proof) => FaultOutcome::Installed {
            proof: proof.clone(),
        },
        Err(InjectError::Skipped(reason)) => FaultOutcome::Skipped {
            reason: reason.clone(),
        },
        Err(InjectError::Unproven(reason)) => FaultOutcome::Indeterminate {
            reason: reason.clone(),
        },
    }
}

/// The servers and nodes that a fault targets.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultTargets {
    /// Servers, by index.
    pub(crate) servers: Vec<usize>,
    /// Nodes, by index.
    pub(crate) nodes: Vec<usize>,
}

/// Returns the start of the range of fault IDs of an entry that is not timed. The ranges do not
/// overlap each other or the IDs of timed faults.
fn first_fault_id(entry_index: usize) -> u32 {
    1_000_000 * u32::try_from(entry_index + 1).unwrap_or(1)
}

impl FaultTargets {
    fn single_server(&self) -> Result<usize, InjectError> {
        match self.servers[..] {
            [server] => Ok(server),
            _ => Err(InjectError::Skipped(
                "this fault supports only one server at a time".into(),
            )),
        }
    }
}

/// Injects a fault into all of its servers at once. Each is repaired even if another has no proof.
async fn on_each_server<F: Future<Output = Proof>>(
    targets: &FaultTargets,
    inject: impl Fn(usize) -> F,
) -> Proof {
    let proofs = futures::future::join_all(targets.servers.iter().copied().map(inject)).await;
    Ok(proofs
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?
        .join("; "))
}

impl Injector {
    /// # Errors
    /// Fails if the address of a server is invalid.
    pub(crate) fn new(
        cluster: LocalCluster,
        plan: Plan,
        (run, monitor): (Arc<RunContext>, Arc<MemberMonitor>),
        pods: Option<DeploymentWorkload>,
        users: Users,
    ) -> anyhow::Result<Arc<Self>> {
        let started_at = Duration::from_nanos(run.now());
        let events = tokio::sync::broadcast::Sender::new(MAX_PENDING_EVENTS);
        Ok(Arc::new(Self {
            clients: cluster.rest_clients()?,
            users,
            in_effect: Mutex::default(),
            cluster,
            plan,
            run,
            monitor,
            started_at,
            impaired: Mutex::default(),
            injections: Mutex::default(),
            pods: Mutex::new(pods),
            renewal_lock: tokio::sync::Mutex::default(),
            extra_machines_lock: tokio::sync::Mutex::default(),
            events,
            schedule_stopped: tokio::sync::watch::Sender::new(false),
        }))
    }

    /// Returns the cluster, or `None` if there are other references to the injector.
    pub(crate) fn into_cluster(self: Arc<Self>) -> Option<LocalCluster> {
        Arc::into_inner(self).map(|injector| injector.cluster)
    }

    /// Returns the faults attempted so far, in time order.
    pub(crate) fn injections(&self) -> Vec<InjectedFault> {
        let mut injections = self.injections.lock().clone();
        injections.sort_by_key(|s| s.at);
        injections
    }

    /// Reports an event that may trigger a schedule entry.
    pub(crate) fn notify(&self, event: Event) {
        // There are no receivers if no entry is triggered by events.
        let _ = self.events.send(event);
    }

    fn is_stopped(&self) -> bool {
        self.run.stop.load(Ordering::Relaxed)
    }

    /// Returns the time remaining until `at`, which is relative to the start of the clients.
    fn time_until(&self, at: Duration) -> Duration {
        (self.started_at + at).saturating_sub(Duration::from_nanos(self.run.now()))
    }

    /// Ends the schedule early, so that no further fault starts.
    pub(crate) fn stop_schedule(&self) {
        self.schedule_stopped.send_replace(true);
    }

    /// Sleeps until the schedule time `at`. Returns `false` if the schedule was stopped first.
    async fn sleep_until(&self, at: Duration) -> bool {
        tokio::time::timeout(
            self.time_until(at),
            self.schedule_stopped
                .subscribe()
                .wait_for(|stopped| *stopped),
        )
        .await
        .is_err()
    }

    /// Returns the index of the current leader.
    pub(crate) fn leader(&self) -> Option<usize> {
        self.monitor.leader().map(|(member, _)| member)
    }

    /// Returns a client that fails over between the servers.
    fn api(&self) -> ClusterClient {
        ClusterClient::new(self.clients.clone())
    }

    fn single_api_server(&self, targets: &FaultTargets) -> Result<usize, InjectError> {
        let server = Some(targets.single_server()?).filter(|s| !self.cluster.is_witness(*s));
        server.ok_or_else(|| InjectError::Skipped("the target is a witness".into()))
    }

    fn pid_of(&self, server: usize) -> Result<i32, InjectError> {
        let server = &self.cluster.servers[server];
        let pid = server.process.state().pid;
        pid.ok_or_else(|| InjectError::Skipped(format!("{} is not running", server.name)))
    }

    /// Waits while a fault is in effect, for `duration` or until `ended` completes, and remembers
    /// that time for the fault's record.
    async fn hold(&self, id: u32, duration: Duration, ended: impl Future<Output = ()>) {
        let from = self.run.now();
        let _ = tokio::time::timeout(duration, ended).await;
        let mut in_effect = self.in_effect.lock();
        in_effect.insert(id, (from, self.run.now()));
    }

    fn select_targets(&self, entry: &Entry, rng: &mut PlanRng) -> FaultTargets {
        let all_servers: Vec<usize> = (0..self.cluster.servers.len()).collect();
        let nodes: Vec<usize> = (0..self.cluster.nodes.len()).collect();
        let leader = self.leader();
        let servers = match entry.target {
            Target::Leader => leader.into_iter().collect(),
            Target::Follower => {
                let others: Vec<usize> = all_servers
                    .iter()
                    .copied()
                    .filter(|s| Some(*s) != leader && !self.cluster.is_witness(*s))
                    .collect();
                rng.choose(&others, 1)
            }
            Target::Witness => rng.choose(&all_servers[self.plan.topology.api_servers()..], 1),
            Target::Holder => Vec::from_iter(self.users.holder()),
            Target::AnyServer => rng.choose(&all_servers, 1),
            Target::Servers(n) => rng.choose(&all_servers, usize::from(n)),
            Target::Server(n) => vec![usize::from(n) - 1],
            Target::AllServers => all_servers,
            Target::AnyNode | Target::Node(_) | Target::Cluster => vec![],
        };
        let nodes = match entry.target {
            Target::AnyNode => rng.choose(&nodes, 1),
            Target::Node(n) => vec![usize::from(n) - 1],
            _ => vec![],
        };
        FaultTargets { servers, nodes }
    }

    /// Selects a fault's targets and marks the targeted servers as impaired. Returns the targets
    /// and the servers that were marked.
    ///
    /// Waits up to [`BUDGET_TIMEOUT`] for a leader and for capacity in the fault budget.
    async fn acquire_budget(
        &self,
        entry: &Entry,
        rng: &mut PlanRng,
    ) -> Result<(FaultTargets, Vec<usize>), InjectError> {
        let is_exempt =
            !entry.fault.has(Effect::ImpairsServer) || self.plan.budget.mode == Mode::BeyondModel;
        let deadline =
            self.run.now() + u64::try_from(BUDGET_TIMEOUT.as_nanos()).unwrap_or(u64::MAX);
        loop {
            // Clone the RNG so that every attempt makes the same choices. Only the leader may have
            // changed.
            let targets = self.select_targets(entry, &mut rng.clone());
            let has_no_target = targets.servers.is_empty()
                && targets.nodes.is_empty()
                && entry.target != Target::Cluster;
            if !has_no_target && is_exempt {
                return Ok((targets, vec![]));
            }
            if !has_no_target && self.try_mark_impaired(entry, &targets) {
                let reserved = targets.servers.clone();
                return Ok((targets, reserved));
            }
            if self.run.now() > deadline || self.is_stopped() {
                let reason = if has_no_target {
                    "no target: no leader or holder is known"
                } else {
                    "the fault budget is exhausted: other servers are still impaired"
                };
                return Err(InjectError::Skipped(reason.into()));
            }
            self.run.env.sleep(Duration::from_millis(20)).await;
        }
    }

    fn try_mark_impaired(&self, entry: &Entry, targets: &FaultTargets) -> bool {
        // A rolling restart impairs only one server at a time, which the fault itself ensures.
        let cost = if matches!(entry.fault, Fault::RollingRestart {}) {
            1
        } else {
            targets.servers.len()
        };
        let mut impaired = self.impaired.lock();
        let others = impaired
            .iter()
            .filter(|s| !targets.servers.contains(s))
            .count();
        let is_already_impaired = targets.servers.iter().any(|s| impaired.contains(s));
        if is_already_impaired || others + cost > usize::from(self.plan.max_impaired()) {
            return false;
        }
        impaired.extend(targets.servers.iter().copied());
        true
    }

    /// Waits for each server to serve again and releases its share of the budget. A server that
    /// does not recover stays impaired until the end of the run, so that no other server is broken
    /// in its place.
    async fn release_budget(&self, reserved: &[usize]) {
        for server in reserved {
            if !monitor::wait_until_serving(&self.run, &self.monitor, *server, RECOVERY_TIMEOUT)
                .await
            {
                let name = &self.cluster.servers[*server].name;
                super::progress::print_line(&format!(
                    "{name} is not serving {} s after its fault",
                    RECOVERY_TIMEOUT.as_secs()
                ));
                continue;
            }
            self.impaired.lock().remove(server);
        }
    }

    /// Runs one fault, from selecting its targets to their recovery.
    async fn run_fault(
        self: Arc<Self>,
        entry_index: usize,
        fault_duration: Duration,
        mut rng: PlanRng,
        id: u32,
    ) {
        let entry = &self.plan.schedule[entry_index];
        let (targets, reserved) = match self.acquire_budget(entry, &mut rng).await {
            Ok(acquired) => acquired,
            Err(error) => {
                let now = self.run.now();
                return self.record_fault(
                    entry,
                    id,
                    (now, now),
                    &FaultTargets::default(),
                    &Err(error),
                );
            }
        };
        self.delete_some_pods().await;
        let at = self.run.now();
        let proof =
            Box::pin(self.inject(&entry.fault, &targets, fault_duration, &mut rng, id)).await;
        self.record_fault(entry, id, (at, self.run.now()), &targets, &proof);
        self.release_budget(&reserved).await;
    }

    fn record_fault(
        &self,
        entry: &Entry,
        id: u32,
        (at, healed_at): (Nanos, Nanos),
        targets: &FaultTargets,
        proof: &Proof,
    ) {
        let outcome = outcome_of(proof);
        let nodes: Vec<String> = targets
            .nodes
            .iter()
            .map(|n| self.cluster.nodes[*n].name.clone())
            .collect();
        let kind = entry.fault.kind();
        let fault = history::FaultRecord {
            id,
            at,
            kind,
            variant: entry.fault.variant(),
            in_effect: self.in_effect.lock().remove(&id),
            members: targets.servers.clone(),
            nodes: nodes.clone(),
            pods: Vec::new(),
            detail: entry.label().to_owned(),
            outcome: outcome.clone(),
        };
        self.run.recorder.record(Record::Fault(fault));
        self.run.recorder.record(Record::Heal(HealRecord {
            id,
            at: healed_at,
            detail: String::new(),
        }));
        let target_names: Vec<&str> = targets
            .servers
            .iter()
            .map(|s| self.cluster.servers[*s].name.as_str())
            .collect();
        let target_names = target_names
            .into_iter()
            .chain(nodes.iter().map(String::as_str))
            .collect::<Vec<_>>()
            .join(", ");
        let target_label = if target_names.is_empty() {
            "cluster"
        } else {
            &target_names
        };
        super::progress::print_line(&format!(
            "{:>7.1} s  {:<16} {target_label}: {outcome}",
            at as f64 / 1e9,
            entry.label()
        ));
        let members = targets.servers.clone();
        let injected = InjectedFault {
            kind,
            at,
            healed_at,
            members,
            outcome,
        };
        self.injections.lock().push(injected);
    }

    /// Deletes some pods with every fault, so that the controllers have work to do during it.
    async fn delete_some_pods(&self) {
        let pods = self.pods.lock().clone();
        let Some((pods, deployment)) = pods
            .zip(self.plan.workload.deployment)
            .filter(|_| !self.plan.workload.failover)
        else {
            return;
        };
        let count = usize::try_from(deployment.disturb).unwrap_or(0);
        tokio::spawn(async move { pods.delete_pods(count).await });
    }

    async fn inject(
        &self,
        fault: &Fault,
        targets: &FaultTargets,
        fault_duration: Duration,
        rng: &mut PlanRng,
        id: u32,
    ) -> Proof {
        if let Some(proof) = self
            .inject_into_real_node(fault, targets, fault_duration, rng, id)
            .await
        {
            return proof;
        }
        match fault {
            Fault::Crash {} => self.crash(targets, fault_duration).await,
            Fault::Pause {} => self.pause(targets, fault_duration, id).await,
            Fault::Stop {} => self.stop(targets, fault_duration).await,
            Fault::RollingRestart {} => self.rolling_restart(targets, fault_duration).await,
            Fault::AgentCrash {} => self.agent_crash(targets, fault_duration).await,
            Fault::RuntimeCrash {} => self.runtime_crash(targets, fault_duration).await,
            Fault::NatReset {} => self.reset_nat(targets, fault_duration).await,
            Fault::NodeFreeze {} => self.node_freeze(targets, fault_duration, id).await,
            Fault::Partition {
                shape,
                direction,
                plane,
                ..
            } => {
                self.partition(targets, (*shape, *direction, *plane), fault_duration, rng)
                    .await
            }
            Fault::Loss { percent, .. } => self.loss(targets, *percent, fault_duration).await,
            Fault::Bandwidth { kbytes, .. } => {
                self.bandwidth(targets, *kbytes, fault_duration).await
            }
            Fault::Delay { by, jitter, .. } => {
                let by = by.unwrap_or(DEFAULT_SERVER_DELAY);
                self.delay(targets, by.0, jitter.0, fault_duration, rng)
                    .await
            }
            Fault::PowerLoss { unsynced } => {
                self.power_loss(targets, *unsynced, fault_duration, rng, id)
                    .await
            }
            Fault::LyingFsync { .. } => self.lying_fsync(targets, fault_duration, rng).await,
            Fault::FsyncEio {} => self.fsync_eio(targets, fault_duration).await,
            Fault::DiskFull {} => self.disk_full(targets, fault_duration).await,
            Fault::DiskSlow { by } => self.disk_slow(targets, by.0, fault_duration).await,
            Fault::DiskStall {} => self.disk_stall(targets, fault_duration).await,
            Fault::BitRot {} => self.bit_rot(targets, fault_duration, rng).await,
            Fault::ClockJump { ms } => self.clock_jump(targets, *ms, fault_duration, id).await,
            Fault::Overload { clients, bytes, .. } => {
                self.overload(*clients, *bytes, fault_duration, id).await
            }
            Fault::ReplaceMember {} => self.replace_member(targets).await,
            Fault::RotateCa {} => self.rotate_ca().await,
            Fault::ClocksAhead { days } => self.clocks_ahead(*days).await,
            Fault::PortBlock { port, direction } => {
                let block =
                    |server| self.block_port(server, (*port, *direction), fault_duration, id);
                on_each_server(targets, block).await
            }
            Fault::Hang {} => self.hang(targets, fault_duration, id).await,
            Fault::FdExhaustion {} => self.exhaust_descriptors(targets, fault_duration, id).await,
            Fault::MemoryLimit {} => {
                self.exceed_memory_budget(targets, fault_duration, rng, id)
                    .await
            }
            Fault::DiskFill { free_mib } => {
                let fill = |server| self.fill_disk(server, *free_mib, fault_duration, id);
                on_each_server(targets, fill).await
            }
            Fault::OtherSettings { setting } => {
                self.other_settings(targets, *setting, fault_duration, id)
                    .await
            }
            Fault::StaleData {} => self.stale_data(targets, fault_duration, id).await,
            Fault::ServerCopy {} => self.copy_server(targets, fault_duration, id).await,
            Fault::NodeCopy {} => self.copy_node(targets, fault_duration, id).await,
            Fault::LostServersReturn {} => self.return_lost_servers(fault_duration, id).await,
            Fault::Dependency { which, how } => {
                self.break_dependency(targets, (*which, *how), fault_duration, id)
                    .await
            }
            Fault::ReconcileBug { how } => self.reconcile_bug(*how, fault_duration, id).await,
            _ if fault.kind().supports(fault::Mode::Real) => {
                Err(format!("there is no injector for {}", fault.name()).into())
            }
            _ => Err(InjectError::Skipped(fault.info().limitation.into())),
        }
    }

    /// Runs the whole schedule, including the entries that wait for an event or for their turn.
    pub(crate) async fn run_schedule(self: &Arc<Self>) {
        let mut tasks = tokio::task::JoinSet::new();
        let mut next_id = 0;
        let mut id = || {
            next_id += 1;
            next_id
        };
        let timed = self.plan.injections();
        let by_event = self
            .plan
            .schedule
            .iter()
            .enumerate()
            .filter(|(_, e)| e.when.event.is_some());
        for (index, _) in by_event {
            tasks.spawn(self.clone().run_event_entry(index, first_fault_id(index)));
        }
        tasks.spawn(self.clone().run_entries_in_turn());
        for injection in timed {
            if !self.sleep_until(injection.at).await {
                break;
            }
            let Injection {
                entry_index: index,
                duration: fault_duration,
                ..
            } = injection;
            let rng = self.plan.injection_rng(&injection);
            let injector = self.clone();
            let id = id();
            tasks.spawn(async move { injector.run_fault(index, fault_duration, rng, id).await });
        }
        self.sleep_until(self.plan.duration.0).await;
        // Wait for active faults to heal. Event-triggered entries stop at the end of the plan's
        // duration.
        while tasks.join_next().await.is_some() {}
    }

    /// Runs the entries with `in-turn` in their order, until the cluster fails to recover from one.
    /// If the plan has no other entries, the schedule ends with them.
    async fn run_entries_in_turn(self: Arc<Self>) {
        let entries = self.plan.schedule.iter().enumerate();
        for (index, entry) in entries.filter(|(_, entry)| entry.when.in_turn) {
            let has_recovered = tokio::select! {
                has_recovered = self.users.wait_for_recovery() => has_recovered,
                _ = self.sleep_until(self.plan.duration.0) => return,
            };
            if !has_recovered {
                let label = entry.label();
                let line = format!("the cluster is not healthy; stopping before {label}");
                super::progress::print_line(&line);
                break;
            }
            let mut rng = PlanRng::new(self.plan.seed, &format!("in-turn/{index}"));
            let duration = entry.duration.sample(&mut rng);
            self.clone()
                .run_fault(index, duration, rng, first_fault_id(index))
                .await;
        }
        let schedule = &self.plan.schedule;
        if !schedule.is_empty() && schedule.iter().all(|entry| entry.when.in_turn) {
            self.stop_schedule();
        }
    }

    async fn run_event_entry(self: Arc<Self>, entry_index: usize, first_id: u32) {
        let entry = self.plan.schedule[entry_index].clone();
        let mut events = self.events.subscribe();
        let mut rng = PlanRng::new(self.plan.seed, &format!("event/{entry_index}"));
        let mut number = 0;
        loop {
            let received = tokio::select! {
                received = events.recv() => received,
                _ = self.sleep_until(self.plan.duration.0) => return,
            };
            let Ok(event) = received else { continue };
            if Some(event) != entry.when.event || !rng.chance(entry.when.p.unwrap_or(1.0)) {
                continue;
            }
            let after = entry
                .when
                .after
                .map_or(Duration::ZERO, |a| a.sample(&mut rng));
            let fault_duration = entry.duration.sample(&mut rng);
            self.run.env.sleep(after).await;
            let fault_rng = PlanRng::new(self.plan.seed, &format!("event/{entry_index}/{number}"));
            self.clone()
                .run_fault(entry_index, fault_duration, fault_rng, first_id + number)
                .await;
            number += 1;
            // Discard the events that arrived during the fault. The fault most likely caused them,
            // and must not retrigger itself forever.
            while events.try_recv().is_ok() {}
        }
    }
}
