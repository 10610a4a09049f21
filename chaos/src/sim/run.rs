//! One simulation run: starts the cluster, its clients and the nemesis, heals all faults, and
//! checks the result.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

use kontiki_base::invariant;
use kontiki_experiment::fault::{FaultKind, Unsynced};
use tokio::time::Instant;

use super::cluster::SimCluster;
use super::etcd::load::{self, Load};
use super::nemesis::{FaultCounts, Nemesis};
use super::oracle::OracleStats;
use super::runtime::rt;
use super::runtime::scratch::ScratchDir;
use super::runtime::trace::{SIMULATOR, Trace, TraceEvent};
use super::schedule::Schedule;
use super::schedule::workload::Workload;
use super::transport::http::Channel;
use super::{backups, kube, step_aside};
use crate::check::{self, Verdict, Violation};
use crate::history::{
    ApiFrame, FinalState, Header, History, OpResponse, RangeQuery, Record, Recorder,
};
use crate::load::etcd;

/// After the last fault, the cluster must have a leader and all members must catch up within this
/// time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long clients keep running after the last fault.
const POST_FAULT_LOAD_PERIOD: Duration = Duration::from_secs(4);

/// The time after which all remaining leases have expired.
const LEASE_EXPIRY_PERIOD: Duration = Duration::from_secs(12);

/// The node ID of the client that reads the final state.
const FINAL_READER_NODE: super::runtime::trace::NodeId = 90;

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The hash of the trace.
    pub hash: u128,
    /// The number of events in the trace.
    pub events: u64,
    /// Simulated time.
    pub simulated: Duration,
    /// The number of operations by outcome.
    pub ops: BTreeMap<&'static str, usize>,
    /// The number of injected and skipped faults by kind.
    pub faults: FaultCounts,
    pub oracle_stats: OracleStats,
    /// The number of messages sent and lost.
    pub messages: (u64, u64),
    pub violations: Vec<Violation>,
    /// For each history check, whether the run exercised it.
    pub checks: BTreeMap<&'static str, bool>,
    pub trace_tail: Vec<String>,
    /// The recorded history, including the violations that the simulator itself detected.
    pub history: History,
}

thread_local! {
    /// The panics and failed assertions of the run on this thread.
    static FAILURES: RefCell<Option<Vec<Violation>>> = const { RefCell::new(None) };
}

/// Installs a panic hook that collects the panics of simulated processes as findings of the run
/// instead of printing them.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let caught = FAILURES.try_with(|failures| match &mut *failures.borrow_mut() {
                Some(list) => {
                    list.push(Violation::new("panic", info.to_string()));
                    true
                }
                None => false,
            });
            if !caught.unwrap_or(false) {
                previous_hook(info);
            }
        }));
    });
}

/// Collects the first violation of each invariant on this thread, in any build profile.
fn observe_invariants(seed: u64) {
    let seen = RefCell::new(BTreeSet::new());
    invariant::observe_thread(move |violation| {
        if seen.borrow_mut().insert(violation.invariant.id()) {
            let failure = Violation::new("invariant", format!("seed {seed}: {violation}"));
            FAILURES.with_borrow_mut(|list| list.get_or_insert_default().push(failure));
        }
    });
}

/// Runs a schedule on a new thread, so that no thread-local state of an earlier run affects it.
///
/// # Errors
/// Fails if the host cannot provide what the run needs. The run then has no verdict.
pub fn run(schedule: &Schedule, print: bool) -> anyhow::Result<Outcome> {
    let schedule = schedule.clone();
    run_on_thread(schedule.seed, async move |scratch| {
        simulate(&schedule, print, scratch).await
    })
}

/// Runs `simulation` with a scratch directory, and adds the thread's failures to its outcome.
fn run_on_thread(
    seed: u64,
    simulation: impl AsyncFnOnce(PathBuf) -> Outcome + Send + 'static,
) -> anyhow::Result<Outcome> {
    let (mut outcome, failures) = on_sim_thread(seed, simulation)?;
    let alarms = failures
        .iter()
        .map(|f| (f.check.to_owned(), f.detail.clone()));
    outcome.history.alarms.extend(alarms);
    // These come first, because what the checkers find is usually their consequence.
    outcome.violations.splice(..0, failures);
    Ok(outcome)
}

/// Runs `simulation` on a new thread, with a virtual clock and a scratch directory. Also returns the
/// panics and failed assertions of the simulated processes.
pub(super) fn on_sim_thread<T: Send + 'static>(
    seed: u64,
    simulation: impl AsyncFnOnce(PathBuf) -> T + Send + 'static,
) -> anyhow::Result<(T, Vec<Violation>)> {
    install_panic_hook();
    let thread = std::thread::Builder::new()
        .name("sim".into())
        .stack_size(16 << 20)
        .spawn(move || -> anyhow::Result<(T, Vec<Violation>)> {
            FAILURES.set(Some(Vec::new()));
            observe_invariants(seed);
            let scratch = ScratchDir::new()?;
            let runtime = rt::build_runtime(seed)?;
            let result = catch_unwind(AssertUnwindSafe(|| {
                runtime.block_on(simulation(scratch.path().to_owned()))
            }));
            drop(runtime);
            let failures = FAILURES.take().unwrap_or_default();
            let outcome = result.map_err(|_| {
                let details: Vec<&str> = failures.iter().map(|f| f.detail.as_str()).collect();
                anyhow::anyhow!("the simulation itself panicked: {}", details.join("; "))
            })?;
            Ok((outcome, failures))
        })?;
    thread
        .join()
        .map_err(|_| anyhow::anyhow!("the simulation thread panicked"))?
}

async fn simulate(schedule: &Schedule, print: bool, scratch: PathBuf) -> Outcome {
    let trace = Arc::new(Trace::new(print));
    let (mut cluster, triggers) =
        SimCluster::new(schedule.seed, schedule.knobs, Arc::clone(&trace), scratch);
    start_backups(&cluster, schedule);
    (0..cluster.hosts.len()).for_each(|n| cluster.start_member(n));
    let header = Header {
        mode: "sim".into(),
        seed: schedule.seed,
        members: (0..cluster.hosts.len()).map(|n| format!("m{n}")).collect(),
        observes_all: true,
        baseline: schedule.baseline,
        ..Header::default()
    };
    let recorder = Recorder::in_memory(header);
    let load = Load::new(recorder.clone());
    let clients = load::start(schedule.seed, schedule.knobs, &cluster.net, &load);
    let kube_workload = KubeWorkload::start(&cluster, &recorder).await;
    let faults = Nemesis::new(&mut cluster, schedule, triggers, recorder.clone())
        .run()
        .await;
    observe_for(&cluster, POST_FAULT_LOAD_PERIOD).await;
    load.stop.store(true, Ordering::Relaxed);
    // A client's panic is reported separately, by the panic hook.
    futures::future::join_all(clients.writers).await;
    let kube_workload = match kube_workload {
        Some(kube_workload) => Some(kube_workload.settle(&cluster).await),
        None => None,
    };
    check_convergence(&cluster, "after the faults").await;
    // Let the remaining leases expire, and let the watchers see the deletions.
    observe_for(&cluster, LEASE_EXPIRY_PERIOD).await;
    load.stop_watching.store(true, Ordering::Relaxed);
    futures::future::join_all(clients.watchers).await;
    recorder.record(Record::End { at: trace.now() });
    let restores = check_restores(&cluster, schedule);
    let live = cluster.occupied_hosts();
    let api_counts = match kube_workload {
        Some(kube_workload) => kube_workload.stop(&cluster).await,
        None => {
            // Only a store-only run ends with a full power loss. A control plane would keep
            // reacting to it.
            cluster.kill_members(&live, Some(Unsynced::Drop)).await;
            live.iter().for_each(|n| cluster.start_member(*n));
            check_convergence(&cluster, "after a power loss on all members").await;
            (0, 0)
        }
    };
    for n in &live {
        record_final_state(&cluster, *n, &recorder).await;
    }
    let mut changes = cluster.oracle.changes();
    changes.sort_by_key(|change| change.revision);
    changes
        .into_iter()
        .for_each(|change| recorder.record(Record::Change(change)));
    cluster
        .oracle
        .fenced_writes()
        .into_iter()
        .for_each(|write| recorder.record(Record::Fenced(write)));
    let owners = cluster.oracle.owners().into_iter();
    owners.for_each(|owner| recorder.record(Record::Owner(owner)));
    cluster
        .oracle
        .first_applied()
        .into_iter()
        .for_each(|(at, revision)| recorder.record(Record::Applied { at, revision }));
    cluster
        .oracle
        .samples()
        .into_iter()
        .for_each(|sample| recorder.record(Record::Sample(sample)));
    let mut outcome = build_outcome(&cluster, &recorder, faults);
    if let Some(restores) = restores {
        outcome.ops.insert("restores", restores.compared);
        let refused = restores.refused.values().sum();
        outcome.ops.insert("refused restores", refused);
        let reasons = restores.refused.into_iter();
        outcome
            .ops
            .extend(reasons.map(|(reason, count)| (reason.label(), count)));
        outcome
            .faults
            .insert(FaultKind::BackupOutage.name(), (restores.outages, 0));
        outcome.checks.insert("restore", restores.compared > 0);
        outcome.history.header.restored_backups = restores.compared > 0;
    }
    if schedule.knobs.nodes > 0 {
        outcome.ops.insert(
            "REST watch disconnects",
            outcome
                .history
                .api_watches
                .iter()
                .filter(|record| record.frame == ApiFrame::ClientDisconnected)
                .count(),
        );
        outcome.ops.insert(
            "answered by the API",
            usize::try_from(api_counts.0).unwrap_or(usize::MAX),
        );
        outcome.ops.insert(
            "not answered by the API",
            usize::try_from(api_counts.1).unwrap_or(usize::MAX),
        );
    }
    cluster.kill_members(&live, None).await;
    outcome
}

/// Sets up the backup location and its outages, if the run has backups.
fn start_backups(cluster: &SimCluster, schedule: &Schedule) {
    if !schedule.knobs.backups {
        return;
    }
    let nodes = cluster.hosts.iter().map(|host| host.node).collect();
    match Arc::clone(&cluster.backups).start(nodes, Duration::from_millis(schedule.run_ms)) {
        Ok(outages) => drop(tokio::spawn(outages)),
        Err(error) => cluster.oracle.report_violation("sim", format!("{error:#}")),
    }
}

/// Runs the `restore` check if the run has backups.
fn check_restores(cluster: &SimCluster, schedule: &Schedule) -> Option<backups::Restores> {
    if !schedule.knobs.backups {
        return None;
    }
    let mut changes = cluster.oracle.changes();
    changes.sort_by_key(|change| change.revision);
    let recorded = backups::Recorded {
        changes,
        first_applied: cluster.oracle.revision_times(),
        end: cluster.trace.now(),
    };
    let mut restores = cluster.backups.check(&recorded).unwrap_or_else(|error| {
        cluster.oracle.report_violation("sim", format!("{error:#}"));
        backups::Restores::default()
    });
    for refusal in &restores.messages {
        let line = format_args!("{refusal}");
        cluster.trace.log(SIMULATOR, TraceEvent::Note, 7, 0, line);
    }
    for violation in restores.violations.drain(..) {
        cluster.oracle.report_violation("restore", violation);
    }
    Some(restores)
}

/// The Kubernetes side of a run: the API clients, and the task that observes the nodes.
struct KubeWorkload {
    load: Arc<kube::load_state::Load>,
    tasks: kube::load::ClientTasks,
    node_observer: tokio::task::JoinHandle<()>,
}

/// The time that controllers get to finish their work after the last change.
const SETTLE_PERIOD: Duration = Duration::from_secs(16);

impl KubeWorkload {
    async fn start(cluster: &SimCluster, recorder: &Recorder) -> Option<Self> {
        if cluster.knobs.nodes == 0 {
            return None;
        }
        for (index, machine) in cluster.machines.lock().await.iter_mut().enumerate() {
            if index == 0 && cluster.knobs.workloads.contains(Workload::Rogue) {
                machine.compromise(recorder.clone());
            }
            if cluster.knobs.workloads.contains(Workload::Mounts) {
                machine.mount_volumes(cluster.scratch.join(machine.name()));
            }
            machine.start_agent(&cluster.net, cluster.knobs);
        }
        let load = kube::load_state::Load::new(recorder.clone());
        // During a load spike, the nodes are reserved for its Deployment, so the operators do not
        // run.
        load.stop.store(cluster.knobs.rush, Ordering::Relaxed);
        let mut load_spike = cluster.cloud.as_ref().map(|cloud| {
            kube::load_spike::LoadSpike::start(cluster.seed, cluster.knobs, &cluster.net, cloud)
        });
        let tasks = kube::load::start(cluster.seed, cluster.knobs, &cluster.net, &load);
        let machines = Arc::clone(&cluster.machines);
        let trace = Arc::clone(&cluster.trace);
        let recorder = recorder.clone();
        // This task belongs to the simulator, not to a process.
        let node_observer = tokio::spawn(async move {
            loop {
                for machine in machines.lock().await.iter_mut() {
                    machine.observe(&trace, &recorder);
                }
                if let Some(load_spike) = &mut load_spike {
                    load_spike
                        .tick(&mut *machines.lock().await, &recorder)
                        .await;
                }
                tokio::time::sleep(kube::node::OBSERVE_INTERVAL).await;
            }
        });
        Some(Self {
            load,
            tasks,
            node_observer,
        })
    }

    /// Stops all changes by clients, and gives the controllers time to finish.
    async fn settle(mut self, cluster: &SimCluster) -> Self {
        self.load.stop.store(true, Ordering::Relaxed);
        futures::future::join_all(std::mem::take(&mut self.tasks.operators)).await;
        observe_for(cluster, SETTLE_PERIOD).await;
        self
    }

    /// Stops the nodes, so that nothing changes while the members are compared. Returns the number
    /// of answered and failed API requests.
    async fn stop(self, cluster: &SimCluster) -> (u64, u64) {
        self.load.stop_watching.store(true, Ordering::Relaxed);
        futures::future::join_all(self.tasks.informers).await;
        self.node_observer.abort();
        for machine in cluster.machines.lock().await.iter_mut() {
            if let Err(leaked) = machine.kill_agent(&cluster.net).await {
                cluster.oracle.report_violation(
                    "sim",
                    format!(
                        "{leaked} tasks of node {} are still alive after it was killed",
                        machine.name()
                    ),
                );
            }
        }
        self.load.request_counts()
    }
}

/// Reads a member's final state from that member itself, and records it.
async fn record_final_state(cluster: &SimCluster, n: usize, recorder: &Recorder) {
    let node = cluster.hosts[n].node;
    let reader = rt::SimProcess::new(
        cluster.seed,
        FINAL_READER_NODE,
        u64::from(node),
        0,
        Arc::clone(&cluster.trace),
    );
    cluster.net.join(&reader);
    let channel = Channel::new(
        Arc::clone(&reader),
        Arc::clone(&cluster.net),
        node,
        load::REQUEST_TIMEOUT,
    );
    let everything = RangeQuery {
        key: "\0".into(),
        end: "\0".into(),
        serializable: true,
        ..RangeQuery::default()
    };
    let read = reader.spawn(async move {
        let kv = kontiki_proto::etcd::etcdserverpb::kv_client::KvClient::new(channel);
        // After a long run, the response exceeds the default message size limit.
        let mut kv = kv.max_decoding_message_size(usize::MAX);
        kv.range(etcd::range_request(&everything)).await
    });
    match read.await {
        Ok(Ok(response)) => {
            let response = response.into_inner();
            let revision = etcd::header_revision(response.header.as_ref());
            let kvs = response
                .kvs
                .iter()
                .map(etcd::to_observed_kv)
                .filter(|kv| !kv.key.starts_with(crate::history::REGISTRY_PREFIX))
                .collect();
            recorder.record(Record::Final(FinalState {
                member: n,
                revision,
                kvs,
            }));
        }
        Ok(Err(status)) => cluster.oracle.report_violation(
            "converge",
            format!("cannot read the final state of m{n}: {status}"),
        ),
        Err(_) => cluster.oracle.report_violation(
            "sim",
            format!("the task that reads the final state of m{n} failed"),
        ),
    }
}

/// Lets time pass while the oracle observes the members.
async fn observe_for(cluster: &SimCluster, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(10)).await;
        observe_members(cluster);
    }
}

pub(super) fn observe_members(cluster: &SimCluster) {
    for n in 0..cluster.hosts.len() {
        if let Some(member) = cluster.member(n) {
            cluster.oracle.observe(cluster.hosts[n].node, &member);
        }
    }
}

/// Waits until all remaining members have applied the same entries, and then compares their
/// membership and state.
async fn check_convergence(cluster: &SimCluster, phase: &str) {
    let live = cluster.occupied_hosts();
    let started = Instant::now();
    loop {
        observe_for(cluster, Duration::from_millis(20)).await;
        let probes: Vec<_> = live
            .iter()
            .filter_map(|n| cluster.member(*n))
            .map(|member| member.probe())
            .collect();
        let has_leader = probes.iter().any(|probe| probe.is_leader);
        let caught_up = probes.iter().all(|probe| {
            probe.applied == probes[0].wal.last && probe.wal.last == probes[0].wal.last
        });
        if probes.len() == live.len() && has_leader && caught_up {
            break;
        }
        if started.elapsed() > RECOVERY_TIMEOUT {
            let states: Vec<String> = live.iter().map(|n| describe_member(cluster, *n)).collect();
            cluster.oracle.report_violation(
                "converge",
                format!(
                    "{phase}, the members did not converge within {RECOVERY_TIMEOUT:?}: {}",
                    states.join("; ")
                ),
            );
            return;
        }
    }
    // The applied state determines the membership, whether it came from log entries or from a
    // snapshot.
    let voter_lists: BTreeMap<usize, Vec<u64>> = live
        .iter()
        .filter_map(|n| {
            cluster.member(*n).map(|member| {
                (
                    *n,
                    member.probe().voters.iter().map(|id| id.get()).collect(),
                )
            })
        })
        .collect();
    if voter_lists
        .values()
        .any(|list| Some(list) != voter_lists.values().next())
    {
        cluster.oracle.report_violation(
            "members",
            format!("{phase}, the members disagree about the set of voters: {voter_lists:x?}"),
        );
    }
    let hashes: BTreeMap<usize, String> = live
        .iter()
        .filter_map(|n| cluster.member(*n).map(|member| (*n, member)))
        .map(|(n, member)| {
            (
                n,
                member
                    .state_hash()
                    .map_or_else(|error| error.to_string(), |hash| format!("{hash:016x}")),
            )
        })
        .collect();
    let first = hashes.values().next();
    if hashes.values().any(|hash| Some(hash) != first) {
        cluster.oracle.report_violation(
            "replicas-equal",
            format!("{phase}, the members' states differ: {hashes:?}"),
        );
    }
    let elapsed = started.elapsed();
    cluster.trace.log(
        SIMULATOR,
        TraceEvent::Note,
        3,
        0,
        format_args!("{phase}: converged after {elapsed:?}"),
    );
}

fn describe_member(cluster: &SimCluster, n: usize) -> String {
    match cluster.member_state(n) {
        super::cluster::MemberState::Running(member) => {
            let p = member.probe();
            let role = if p.is_leader { ", leader" } else { "" };
            let applied = p.applied.index;
            let last = p.wal.last.index;
            format!(
                "m{n}: term {}{role}, applied {applied} of {last}, {}",
                p.term,
                p.fatal.unwrap_or_default()
            )
        }
        super::cluster::MemberState::Starting => format!("m{n} is starting"),
        super::cluster::MemberState::StartFailed(error) => format!("m{n}: {error}"),
        super::cluster::MemberState::Down => format!("m{n} is down"),
    }
}

/// Converts a violation that the simulator detected to a history alarm.
fn to_alarm(violation: &Violation) -> (String, String) {
    let owner = check::owning_check(violation.check);
    (
        owner.to_owned(),
        if owner == violation.check {
            violation.detail.clone()
        } else {
            violation.to_string()
        },
    )
}

fn build_outcome(cluster: &SimCluster, recorder: &Recorder, faults: FaultCounts) -> Outcome {
    let mut violations = cluster.oracle.violations();
    let mut history = recorder
        .finish(cluster.trace.now())
        .unwrap_or_else(|error| {
            violations.push(Violation::new(
                "sim",
                format!("the history is incomplete: {error}"),
            ));
            History::default()
        });
    let mut counts: BTreeMap<&'static str, usize> = BTreeMap::new();
    for op in &history.ops {
        let name = match op.response {
            OpResponse::Unknown { .. } => "unknown",
            OpResponse::Refused { .. } => "refused",
            _ => "answered",
        };
        *counts.entry(name).or_default() += 1;
    }
    *counts.entry("watch frames").or_default() += history.watches.len();
    let sick_leaders = step_aside::check(&history, cluster.knobs.members);
    let still_leading = sick_leaders.violations.into_iter();
    violations.extend(still_leading.map(|detail| Violation::new(step_aside::NAME, detail)));
    let alarms: Vec<(String, String)> = violations.iter().map(to_alarm).collect();
    let mut checks = BTreeMap::from([(step_aside::NAME, sick_leaders.count > 0)]);
    for outcome in check::run_checks(&history)
        .into_iter()
        .filter(|outcome| !outcome.counts.is_empty())
    {
        checks.insert(
            outcome.check,
            !matches!(outcome.verdict, Verdict::Vacuous(_)),
        );
        violations.extend(outcome.violations().iter().cloned());
    }
    history.alarms.extend(alarms);
    let (hash, events) = cluster.trace.digest();
    Outcome {
        hash,
        events,
        simulated: Duration::from_nanos(cluster.trace.now()),
        ops: counts,
        faults,
        oracle_stats: cluster.oracle.stats(),
        messages: cluster.net.message_counts(),
        violations,
        checks,
        trace_tail: cluster.trace.recent_lines(),
        history,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::invariant::Invariant;

    use super::*;

    #[test]
    fn violated_invariant_fails_the_run_even_where_panics_are_contained() {
        let mut schedule = Schedule::from_seed(5, Duration::from_millis(200));
        schedule.knobs.members = 1;
        schedule.faults.clear();
        let outcome = run_on_thread(schedule.seed, async move |scratch| {
            for n in 1..3 {
                drop(catch_unwind(|| {
                    kontiki_base::check!(Invariant::CacheIndexed, n == 0, "reconcile {n}")
                }));
            }
            simulate(&schedule, false, scratch).await
        });
        let violations = outcome.unwrap().violations;
        let [Violation { check, detail, .. }] = &violations[..] else {
            panic!("{violations:?}")
        };
        assert_eq!(*check, "invariant");
        assert!(
            detail.starts_with("seed 5: invariant cache-indexed")
                && detail.ends_with("reconcile 1"),
            "{detail}"
        );
    }
}
