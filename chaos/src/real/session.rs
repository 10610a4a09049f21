//! Drives one run: starts the cluster and the workload, injects the faults, waits for recovery and
//! checks the history.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::OptionFuture;
use kontiki_base::env::Env;
use kontiki_client::rest;
use kontiki_control::plural::counted;
use kontiki_experiment::fault::Fault;
use kontiki_experiment::status::Run;
use kontiki_local::launch::wait::retry;
use kontiki_local::local_cluster::readiness;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{HashKvRequest, RangeRequest, StatusRequest};
use tokio::task::JoinSet;

use super::alarms::record_alarms;
use super::application::{Application, save_diagnostics};
use super::cluster::node_journal::ClockAnchor;
use super::cluster::{LocalCluster, MissingFeatures};
use super::inject::Injector;
use super::monitor::{self, MemberMonitor};
use super::net::Net;
use super::nodes::NodeObservers;
use super::soak::Soak;
use super::system::run_scope::RunScope;
use super::system::watchdog::Watchdog;
use super::tenants::Tenants;
use super::user_command::UserEnv;
use super::users::Users;
use super::{RunOptions, progress};
use crate::HarnessConfig;
use crate::check::{self, Outcome};
use crate::history::{FinalState, Header, History, MemberSample, Record, Recorder};
use crate::load::deployment::DeploymentWorkload;
use crate::load::kv::{self, RunContext};
use crate::load::observer::Observer;
use crate::load::{etcd, informer, lease, watch};
use crate::plan::{Event, Plan, Workload};
use crate::verdict::Convergence;

/// Maximum time for a new cluster to start serving.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);

/// Maximum time for the cluster to recover fully after the last fault.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long clients continue after the cluster has recovered, so that permanent damage becomes
/// visible.
const SETTLE_PERIOD: Duration = Duration::from_secs(2);

/// The settle period for runs with pods. It is longer because the convergence checks apply only
/// after 10 s without a fault.
const POD_SETTLE_PERIOD: Duration = Duration::from_millis(10_500);

/// Number of clients that list and watch pods like a controller.
const INFORMER_COUNT: usize = 2;

/// Maximum time for the clients to finish after the run stops.
const CLIENT_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a session.
pub(crate) struct SessionOutcome {
    pub(crate) history: History,
    /// The outcome of each check.
    pub(crate) outcomes: Vec<Outcome>,
    /// The number of leader elections during the workload.
    pub(crate) elections: usize,
    /// How long the cluster took to recover fully.
    pub(crate) converged: Convergence,
    /// The exit code of the user's command, if one ran.
    pub(crate) command_exit_code: Option<u8>,
    /// The result of the faults and probes on the user's application.
    pub(crate) experiment: Run,
}

/// Runs a plan from start to finish. On success, the cluster has been removed.
///
/// # Errors
/// Fails if the run could not be carried out. The caller must then clean up with
/// [`RunScope::remove`].
pub(crate) async fn run(
    plan: Plan,
    config: HarnessConfig,
    env: Arc<dyn Env>,
    prepared: (RunScope, Watchdog, Option<Net>, MissingFeatures),
    RunOptions {
        out,
        keep,
        command,
        replay,
        ..
    }: RunOptions,
) -> Result<SessionOutcome> {
    let network = if prepared.2.is_some() {
        "each in a network namespace"
    } else {
        "on loopback"
    };
    let kind = if plan.has_real_containers() {
        "real node"
    } else {
        "simulated node"
    };
    let servers = counted(plan.topology.servers, "server");
    let nodes = counted(plan.topology.nodes, kind);
    progress::print_line(&format!(
        "run {}: starting {servers} and {nodes}, {network}",
        prepared.0.id
    ));
    let out_dir = out.unwrap_or_else(|| prepared.0.dir.join("run"));
    let cluster = LocalCluster::start(&plan, &config, env.clone(), prepared).await?;
    progress::print_line(if cluster.installed {
        "installed with `kontiki server install` and `kontiki agent install`"
    } else {
        "started the servers and agents with command-line flags"
    });
    let header = Header {
        mode: "real".into(),
        plan: plan.name.clone(),
        seed: plan.seed,
        commit: config.version.to_owned(),
        replay,
        baseline: plan.is_baseline(),
        members: cluster.servers.iter().map(|s| s.name.clone()).collect(),
        started_ms: env.now_wall().0,
        // The observer skips the keys that the overload fault and the user's command write.
        observes_all: command.is_empty()
            && plan.application.is_empty()
            && !cluster.was_recovered()
            && !plan.workload.soak
            && !plan
                .schedule
                .iter()
                .any(|e| matches!(e.fault, Fault::Overload { .. })),
        deletions_are_known: command.is_empty()
            && config.earlier_binary.is_none()
            && plan.leaves_deletions_to_controllers(),
        ..Header::default()
    };
    let recorder = Recorder::with_file(&out_dir, header)
        .with_context(|| format!("cannot write the history to {}", out_dir.display()))?;
    let run = Arc::new(RunContext {
        env: env.clone(),
        started_at: OnceLock::new(),
        stop: AtomicBool::new(false),
        members: cluster.store_ports(),
        seed: plan.seed,
        load: plan.workload.kv,
        recorder,
    });
    // The checks of service and status are about seconds, and need the CPU for the cluster.
    let monitor = Arc::new(if plan.workload.rollouts {
        MemberMonitor::with_poll_interval(Duration::from_millis(500))
    } else {
        MemberMonitor::default()
    });
    let monitor_tasks = spawn_member_monitors(&run, &monitor, &cluster);
    let outcome = run_plan(&plan, &run, &monitor, cluster, keep, &out_dir, &command).await;
    run.stop.store(true, Ordering::Relaxed);
    drop(monitor_tasks);
    outcome
}

fn spawn_member_monitors(
    run: &Arc<RunContext>,
    monitor: &Arc<MemberMonitor>,
    cluster: &LocalCluster,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (member, server) in cluster.servers.iter().enumerate() {
        let process = server.process.clone();
        let incarnation = Arc::new(move || process.state().starts);
        tasks.spawn(monitor::monitor_member(
            run.clone(),
            monitor.clone(),
            member,
            incarnation,
        ));
    }
    tasks
}

async fn run_plan(
    plan: &Plan,
    run: &Arc<RunContext>,
    monitor: &Arc<MemberMonitor>,
    cluster: LocalCluster,
    keep: bool,
    out_dir: &Path,
    command: &[String],
) -> Result<SessionOutcome> {
    wait_for_servers(&cluster, run, monitor).await?;
    if plan.has_real_containers() || !command.is_empty() {
        wait_for_api_servers(&cluster).await?;
    }
    let pods = create_workloads(plan, &cluster, run).await?;
    let user_env = Arc::new(UserEnv::start(&cluster).await?);
    let mut application = None;
    // The report could not show the lanes of a soak run's thousands of pods.
    if plan.has_real_containers() && !plan.workload.soak {
        let deploy = Application::deploy(plan, &cluster, run, Arc::clone(&user_env));
        let deployed = Box::pin(deploy).await;
        if deployed.is_err() {
            save_diagnostics(&cluster, out_dir).await;
        }
        application = Some(deployed?);
    }
    let observer = Arc::new(Observer::new(run.clone(), plan.workload.soak));
    if cluster.was_recovered() {
        observer.start_from_current_state().await?;
    }
    let observer_task = tokio::spawn({
        let observer = observer.clone();
        async move { observer.watch().await }
    });
    let soak = plan.workload.soak.then(|| Soak::start(plan, &cluster, run));
    let mut soak = soak.transpose()?;
    let mut users = Box::pin(Users::prepare(plan, &cluster, run)).await?;
    if let Some(application) = &application
        && let Err(error) = Box::pin(application.await_steady_state()).await
    {
        save_diagnostics(&cluster, out_dir).await;
        return Err(error);
    }
    run.start_clock();
    users.start();
    let node_observers = NodeObservers::start(&plan.workload, &cluster, run)?;
    let tenants = Tenants::start(&plan.workload, &cluster, run)?;
    let begin = run.now();
    let injector = Injector::new(
        cluster,
        plan.clone(),
        (run.clone(), monitor.clone()),
        pods.clone(),
        users,
    )?;
    let mut clients = spawn_clients(plan, run, &injector);
    if pods.is_some() {
        let servers = injector.cluster.api_channels()?;
        for first in 0..INFORMER_COUNT {
            let informer = informer::run_informer(run.clone(), servers.clone(), first);
            clients.spawn(async move {
                informer.await;
                Ok(())
            });
        }
    }
    let progress_task = tokio::spawn(report_progress(
        injector.clone(),
        run.clone(),
        plan.duration.0 + Duration::from_nanos(begin),
        command.is_empty(),
    ));
    progress::print_line(&describe_load(plan));
    let command_exit_code = Box::pin(run_faults_and_command(
        &injector,
        application.as_ref(),
        command,
        &user_env,
    ))
    .await?;
    if let Some(soak) = &mut soak {
        soak.finish().await?;
    }
    injector.users.finish().await?;
    tenants.finish().await?;
    let settle_period = if pods.is_some() || plan.workload.rollouts || plan.workload.has_tenants() {
        POD_SETTLE_PERIOD
    } else {
        SETTLE_PERIOD
    };
    let recovery = OptionFuture::from(application.map(Application::conclude));
    let (converged, experiment) = tokio::join!(
        wait_for_convergence(&injector, run, monitor, pods),
        Box::pin(recovery)
    );
    if experiment.is_some() {
        save_diagnostics(&injector.cluster, out_dir).await;
    }
    run.env.sleep(settle_period).await;
    node_observers.finish().await?;
    run.stop.store(true, Ordering::Relaxed);
    join_clients(clients).await?;
    progress_task.abort();
    let _ = progress_task.await;
    let caught_up = observer.catch_up(CONVERGENCE_TIMEOUT).await;
    if observer_task.is_finished() {
        observer_task.await.context("the observer panicked")??;
    } else {
        observer_task.abort();
    }
    let revision = caught_up.context("the observer did not receive all of the store's changes")?;
    let incarnations: Vec<u32> = injector
        .cluster
        .servers
        .iter()
        .map(|s| s.process.state().starts)
        .collect();
    record_hashes(run, revision, &incarnations).await;
    record_final_states(run, revision).await;
    record_alarms(&injector, run);
    record_node_activity(&injector.cluster, run)?;
    let elections = monitor
        .elections()
        .iter()
        .filter(|(_, _, at)| *at > begin)
        .count();
    let history = run
        .recorder
        .finish(run.now())
        .context("cannot finish writing the history file")?;
    OptionFuture::from(soak.map(Soak::release)).await;
    let outcomes = check::run_checks(&history);
    let cluster = injector
        .into_cluster()
        .context("cannot shut down the cluster: a task still holds a reference to it")?;
    cluster.shut_down(keep).await?;
    Ok(SessionOutcome {
        history,
        outcomes,
        elections,
        converged,
        command_exit_code,
        experiment: experiment.unwrap_or_default(),
    })
}

fn describe_load(plan: &Plan) -> String {
    let Workload {
        kv,
        watches,
        leases,
        ..
    } = plan.workload;
    if kv.clients + watches + leases == 0 {
        return format!("faults for {}", plan.duration);
    }
    format!(
        "{}, {}, {}; faults for {}",
        counted(kv.clients, "client"),
        counted(watches, "watcher"),
        counted(leases, "lease"),
        plan.duration
    )
}

async fn wait_for_servers(
    cluster: &LocalCluster,
    run: &Arc<RunContext>,
    monitor: &MemberMonitor,
) -> Result<()> {
    for (member, server) in cluster.servers.iter().enumerate() {
        if !monitor::wait_until_voter(run, member, STARTUP_TIMEOUT).await
            || !monitor::wait_until_serving(run, monitor, member, STARTUP_TIMEOUT).await
        {
            bail!(
                "{} is not serving after {} s; last lines of its log:\n{}",
                server.name,
                STARTUP_TIMEOUT.as_secs(),
                server.host.log_tail()
            );
        }
    }
    Ok(())
}

/// Waits until every API server is ready. The user's manifests and command expect the default
/// namespaces and RBAC roles to exist.
async fn wait_for_api_servers(cluster: &LocalCluster) -> Result<()> {
    for (server, channel) in cluster.servers.iter().zip(cluster.api_channels()?) {
        let check = |_| readiness::check_server(channel.clone());
        if let Err(error) = retry(STARTUP_TIMEOUT, Duration::from_millis(100), check).await {
            bail!(
                "{} is not ready: {error:#}; last lines of its log:\n{}",
                server.name,
                server.host.log_tail()
            );
        }
    }
    Ok(())
}

/// Runs the faults on machines and on the application together with the user's command, if there is
/// one, and returns the command's exit code. The faults end when the command exits.
async fn run_faults_and_command(
    injector: &Arc<Injector>,
    application: Option<&Application>,
    command: &[String],
    user_env: &UserEnv,
) -> Result<Option<u8>> {
    let command_task = async {
        let Some((program, arguments)) = command.split_first() else {
            return Ok(None);
        };
        let code = user_env.run(program, arguments).await;
        injector.stop_schedule();
        application.inspect(|application| application.stop_faults());
        code.inspect(|_| {
            progress::print_line("the command has exited; healing faults and running the checks")
        })
        .map(Some)
    };
    let faults = async {
        let Some(application) = application else {
            return injector.run_schedule().await;
        };
        let stop_when_refused = async {
            application.refused().await;
            injector.stop_schedule();
            application.stop_faults();
            std::future::pending().await
        };
        tokio::select! {
            () = application.inject_faults(injector.run_schedule()) => {}
            () = stop_when_refused => {}
        }
    };
    tokio::join!(faults, command_task).1
}

/// Creates the plan's pods and waits for the Deployment to become available, before any fault is
/// injected.
async fn create_workloads(
    plan: &Plan,
    cluster: &LocalCluster,
    run: &RunContext,
) -> Result<Option<DeploymentWorkload>> {
    let Some(deployment) = plan.workload.deployment else {
        return Ok(None);
    };
    let pods = create_deployment(cluster, run, deployment.replicas).await?;
    let elapsed = pods
        .wait_until_available(run.env.as_ref(), STARTUP_TIMEOUT)
        .await
        .context("the Deployment did not become available before any fault was injected")?;
    progress::print_line(&format!(
        "Deployment with {} available after {:.1} s",
        counted(deployment.replicas, "replica"),
        elapsed.as_secs_f64()
    ));
    if plan.workload.failover {
        pods.create_fenced_stateful_set().await?;
    }
    Ok(Some(pods))
}

/// Creates the Deployment, with retries because a new cluster may not have its namespaces yet.
async fn create_deployment(
    cluster: &LocalCluster,
    run: &RunContext,
    replicas: u32,
) -> Result<DeploymentWorkload> {
    let start = run.env.now_mono();
    loop {
        match DeploymentWorkload::create(cluster.api_channel(), "default", replicas).await {
            Ok(pods) => return Ok(pods),
            Err(e) if run.env.now_mono().since(start) > STARTUP_TIMEOUT => return Err(e),
            Err(_) => run.env.sleep(Duration::from_millis(200)).await,
        }
    }
}

fn spawn_clients(
    plan: &Plan,
    run: &Arc<RunContext>,
    injector: &Arc<Injector>,
) -> JoinSet<Result<()>> {
    let mut tasks = JoinSet::new();
    for id in 0..plan.workload.kv.clients {
        tasks.spawn(kv::run_client(run.clone(), id));
    }
    for id in 0..plan.workload.watches {
        let injector = Arc::downgrade(injector);
        let on_opened = move || {
            injector
                .upgrade()
                .into_iter()
                .for_each(|s| s.notify(Event::WatchOpened))
        };
        tasks.spawn(watch::run_watcher(run.clone(), id, Arc::new(on_opened)));
    }
    for id in 0..plan.workload.leases {
        let injector = Arc::downgrade(injector);
        let on_granted = move || {
            injector
                .upgrade()
                .into_iter()
                .for_each(|s| s.notify(Event::LeaseGranted))
        };
        tasks.spawn(lease::run_client(run.clone(), id, Arc::new(on_granted)));
    }
    tasks
}

async fn join_clients(mut clients: JoinSet<Result<()>>) -> Result<()> {
    let joined = async {
        while let Some(client) = clients.join_next().await {
            client.context("a client panicked")??;
        }
        Ok(())
    };
    tokio::time::timeout(CLIENT_STOP_TIMEOUT, joined)
        .await
        .context("timed out waiting for the clients to stop")?
}

/// Reports leader changes to the injector and updates the live status line. `show_status` is false
/// while a user's command has the terminal.
async fn report_progress(
    injector: Arc<Injector>,
    run: Arc<RunContext>,
    until: Duration,
    show_status: bool,
) {
    let mut known_leader = injector.monitor.leader();
    loop {
        run.env.sleep(Duration::from_millis(50)).await;
        let leader = injector.monitor.leader();
        if leader != known_leader {
            known_leader = leader;
            injector.notify(Event::Elected);
        }
        if !show_status {
            continue;
        }
        let leader_text = known_leader.map_or_else(
            || "no leader".to_owned(),
            |(m, term)| {
                format!(
                    "{} is leader in term {term}",
                    injector.cluster.servers[m].name
                )
            },
        );
        let remaining = until.saturating_sub(Duration::from_nanos(run.now()));
        progress::set_status(format!(
            "{} s left, {leader_text}, {}",
            remaining.as_secs(),
            counted(injector.injections().len(), "fault")
        ));
    }
}

/// Waits until every server is serving, the Deployment is available and the nodes behind NAT are
/// reachable.
async fn wait_for_convergence(
    injector: &Injector,
    run: &RunContext,
    monitor: &MemberMonitor,
    pods: Option<DeploymentWorkload>,
) -> Convergence {
    let start = run.env.now_mono();
    for (member, server) in injector.cluster.servers.iter().enumerate() {
        if !monitor::wait_until_serving(run, monitor, member, CONVERGENCE_TIMEOUT).await {
            let seconds = CONVERGENCE_TIMEOUT.as_secs();
            anyhow::bail!(
                "{} is not serving {seconds} s after the last fault; last lines of its log:\n{}",
                server.name,
                server.host.log_tail()
            );
        }
    }
    if let Some(pods) = pods {
        pods.wait_until_available(run.env.as_ref(), CONVERGENCE_TIMEOUT)
            .await?;
    }
    if injector.cluster.has_nodes_behind_nat() {
        wait_for_tunnels(&injector.cluster).await?;
    }
    Ok(run.env.now_mono().since(start))
}

/// Waits until every server reaches the kubelet API of every node.
async fn wait_for_tunnels(cluster: &LocalCluster) -> Result<()> {
    for (server, client) in cluster.servers.iter().zip(cluster.rest_clients()?) {
        for node in &cluster.nodes {
            let path = format!("/api/v1/nodes/{}/proxy/healthz", node.name);
            let request = rest::Request::get(path);
            let check = |_| client.send(&request, CONVERGENCE_TIMEOUT / 4);
            retry(CONVERGENCE_TIMEOUT, Duration::from_millis(100), check)
                .await
                .with_context(|| format!("{} cannot reach {}", server.name, node.name))?;
        }
    }
    Ok(())
}

/// Records which containers the nodes ran.
fn record_node_activity(cluster: &LocalCluster, run: &RunContext) -> Result<()> {
    let wall_clock = &cluster.credentials.wall_clock;
    for node_record in cluster.node_records(ClockAnchor {
        wall_ms: wall_clock.now_ms(),
        jumps: &wall_clock.jumps(),
        at: run.now(),
    })? {
        run.recorder.record(Record::Node(node_record));
    }
    Ok(())
}

/// Records every member's state hash at one revision.
async fn record_hashes(run: &RunContext, revision: i64, incarnations: &[u32]) {
    for (member, port) in run.members.iter().enumerate() {
        // A member hashes all of its revisions, and a long run leaves millions.
        let Ok(channel) = port.channel(|endpoint| {
            endpoint
                .connect_timeout(Duration::from_secs(1))
                .timeout(CONVERGENCE_TIMEOUT)
        }) else {
            continue;
        };
        let mut client = MaintenanceClient::new(channel);
        let status_response = client
            .status(StatusRequest {})
            .await
            .map(tonic::Response::into_inner);
        let hash = client
            .hash_kv(HashKvRequest { revision })
            .await
            .map(tonic::Response::into_inner);
        let sample = match (status_response, hash) {
            (Ok(status_response), Ok(hash)) => MemberSample {
                at: run.now(),
                member,
                id: status_response.header.as_ref().map_or(0, |h| h.member_id),
                role: crate::history::Role::Follower,
                term: status_response.raft_term,
                applied: status_response.raft_applied_index,
                committed: status_response.raft_index,
                revision: status_response.header.map_or(0, |h| h.revision),
                incarnation: incarnations.get(member).copied().unwrap_or(0),
                hash: Some(u64::from(hash.hash)),
                hash_revision: revision,
                hash_compact: hash.compact_revision,
            },
            (Err(status), _) | (_, Err(status)) => {
                progress::print_line(&format!(
                    "cannot get the state hash of member {}: {}",
                    member + 1,
                    status.message()
                ));
                continue;
            }
        };
        run.recorder.record(Record::Sample(sample));
    }
}

/// Records each member's local copy of the workload's keys. All members are read at the same
/// revision, because abandoned leases keep expiring.
async fn record_final_states(run: &RunContext, revision: i64) {
    let range = RangeRequest {
        key: kv::KEY_PREFIX.into(),
        range_end: watch::KEY_PREFIX_END.into(),
        revision,
        serializable: true,
        ..RangeRequest::default()
    };
    for (member, port) in run.members.iter().enumerate() {
        let Ok(channel) = kv::member_channel(port) else {
            continue;
        };
        let mut client = KvClient::new(channel);
        let start = run.env.now_mono();
        let response = loop {
            match client.range(range.clone()).await {
                // The member may not have applied the revision yet.
                Err(status)
                    if status.code() == tonic::Code::OutOfRange
                        && run.env.now_mono().since(start) < CONVERGENCE_TIMEOUT =>
                {
                    run.env.sleep(Duration::from_millis(50)).await;
                }
                response => break response,
            }
        };
        match response {
            Ok(response) => {
                let kvs = response
                    .into_inner()
                    .kvs
                    .iter()
                    .map(etcd::to_observed_kv)
                    .collect();
                run.recorder.record(Record::Final(FinalState {
                    member,
                    revision,
                    kvs,
                }));
            }
            Err(status) => progress::print_line(&format!(
                "cannot read the final state of member {}: {}",
                member + 1,
                status.message()
            )),
        }
    }
}
