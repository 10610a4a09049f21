//! Node agent startup: builds the components and spawns the tasks that run alongside the sync loop.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Task;
use kontiki_base::limits;
use kontiki_client::api::Client;
use kontiki_client::transport::ServerPool;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::error::NodeError;
use super::{housekeeping, migrations};
use crate::api::events::NodeEventRecorder;
use crate::api::feed_cache::FeedCache;
use crate::api::feed_client::FeedClient;
use crate::api::object_cache::ObjectCache;
use crate::config::NodeConfig;
use crate::context::{NodeContext, NodeSettings, SessionState};
use crate::faults::FaultLeases;
use crate::host::resolv_conf::ResolvConfFile;
use crate::host::{blocking, permissions, plugin_access};
use crate::images::node_credentials::NodeCredentials;
use crate::images::pull::PullLimiter;
use crate::images::pull_records::PullRecords;
use crate::pod::container_config::security::{is_selinux_enabled, thermal_throttle_paths};
use crate::pod::container_config::userns;
use crate::pod::static_pods::file_source::FileSource;
use crate::pod::static_pods::mirror;
use crate::pod::static_pods::mirror::StaticPodState;
use crate::pod::sync::{
    SyncInput, SyncLoop, eviction_manager, mounted_objects, shutdown_manager, static_pods,
};
use crate::server::pod_resources::PodResourcesService;
use crate::server::{KubeletServer, PodRegistry};
use crate::session::node_status::MachineInfo;
use crate::session::usage::UsageMeter;
use crate::session::{HeartbeatData, Session, StatusOutbox, node_status};
use crate::{cgroups, dns, network, proxy, server};

/// Interval between updates of the node's usage and conditions.
const NODE_STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// A shorter interval for the first updates while the node is not ready.
const FAST_STATUS_INTERVAL: Duration = Duration::from_millis(300);
const MAX_FAST_STATUS_UPDATES: u64 = 30;

/// An agent whose tasks run until they are aborted.
pub(crate) struct Started {
    pub(crate) sync_loop: SyncLoop,
    pub(crate) inputs: mpsc::Receiver<SyncInput>,
    pub(crate) session: Task,
    pub(crate) session_state: watch::Receiver<SessionState>,
    pub(crate) other_tasks: Vec<Task>,
    pub(crate) ctx: Arc<NodeContext>,
    pub(crate) dns_handover: dns::Handover,
}

/// Builds all components and spawns their tasks.
pub(crate) async fn start(config: NodeConfig, feed: Arc<FeedCache>) -> Result<Started, NodeError> {
    let io_error = |context: String| move |source| NodeError::Io { context, source };
    let env = Arc::clone(&config.env);
    let client = Client::new(&config.api, Arc::clone(&env))?.with_field_manager("kubelet");
    let servers = ServerPool::new(&config.api)?;
    let (machine, ctx) = prepare_host(&config, &client, &feed).await?;
    let (inputs, rx) = mpsc::channel(limits::MAX_NODE_INPUT_QUEUE);
    let (pod_cidr, pod_cidr_rx) = watch::channel(String::new());
    let outbox = Arc::new(StatusOutbox::default());
    let pod_registry = Arc::new(PodRegistry::default());
    let mut tasks = Vec::new();
    let mut address = String::new();
    if let Some(listen) = config.listen {
        let listener = tokio::net::TcpListener::bind(listen)
            .await
            .map_err(io_error(format!("cannot listen on {listen}")))?;
        let port = listener
            .local_addr()
            .map_err(io_error(format!("cannot listen on {listen}")))?
            .port();
        address = std::net::SocketAddr::new(config.node_ip, port).to_string();
        tasks.extend(spawn_kubelet_api(&config, &ctx, &pod_registry, listener)?);
    }
    let (heartbeat_tx, heartbeat_data) = watch::channel(HeartbeatData::default());
    let (node_tx, node_json) = watch::channel(Vec::new());
    let port = address
        .rsplit(':')
        .next()
        .and_then(|p| p.parse().ok())
        .unwrap_or(0);
    tasks.push(env.spawn(
        "node status",
        Box::pin(update_node_status(
            Arc::clone(&ctx),
            machine,
            config.clone(),
            port,
            (node_tx, heartbeat_tx),
        )),
    ));
    let samples = server::sampler::start(&ctx, &pod_registry, &mut tasks);
    let (current_server, session_server) = watch::channel(None);
    let feed_client = FeedClient {
        node: config.name.clone(),
        client: client.clone(),
        env: Arc::clone(&env),
        cache: Arc::clone(&feed),
        session_server,
        needs_policies: proxy::is_enabled(&config),
    };
    tasks.push(env.spawn("node feed", Box::pin(feed_client.run())));
    let session = Session {
        feed: Arc::clone(&feed),
        node_name: config.name.clone(),
        boot: env.random_u64(),
        address,
        servers,
        current_server,
        node_json,
        heartbeat_data,
        samples,
        outbox: Arc::clone(&outbox),
        env: Arc::clone(&env),
        inputs: inputs.clone(),
        registered: Arc::clone(&config.policy.registered),
        state: ctx.session_state.clone(),
    };
    let session = env.spawn("node session", Box::pin(run_session(session)));
    let dns_handover = start_dns(&config, &ctx, &feed, &mut tasks).await;
    if ctx.runtime.needs_volumes() {
        let report_changes = mounted_objects::run(Arc::clone(&feed), inputs.clone());
        tasks.push(env.spawn("mounted objects", Box::pin(report_changes)));
        let evict = housekeeping::evict_cached_objects(Arc::clone(&ctx), Arc::clone(&pod_registry));
        tasks.push(env.spawn("object cache eviction", Box::pin(evict)));
    }
    let pods = Arc::clone(&pod_registry);
    tasks.push(env.spawn(
        "node network",
        Box::pin(network::run(
            config.clone(),
            client.clone(),
            Arc::clone(&feed),
            pod_cidr_rx,
            Arc::clone(&ctx.network_problems),
            Box::new(move || pods.list()),
            ctx.policy_enforcer.own_cidrs.clone(),
        )),
    ));
    let addresses = crate::load_balancer::run(
        config.clone(),
        client.clone(),
        Arc::clone(&feed),
        ctx.held_addresses.clone(),
    );
    tasks.push(env.spawn("load balancer addresses", Box::pin(addresses)));
    tasks.push(env.spawn(
        "node services",
        Box::pin(proxy::run(
            config.clone(),
            client,
            feed,
            ctx.rule_errors.clone(),
            Arc::clone(&ctx.policy_enforcer),
        )),
    ));
    if !ctx.runtime.is_simulated() {
        let service = PodResourcesService {
            root_dir: ctx.root_dir.clone(),
            inventory: Arc::clone(&ctx.devices),
            pod_registry: Arc::clone(&pod_registry),
        };
        tasks.push(env.spawn("pod resources", Box::pin(service.serve())));
    }
    let static_pods = spawn_host_tasks(&ctx, &inputs, &mut tasks).await?;
    Ok(Started {
        session,
        session_state: ctx.session_state.subscribe(),
        ctx: Arc::clone(&ctx),
        dns_handover,
        sync_loop: SyncLoop::new(ctx, inputs, outbox, pod_cidr, static_pods, pod_registry),
        inputs: rx,
        other_tasks: tasks,
    })
}

async fn start_dns(
    config: &NodeConfig,
    ctx: &NodeContext,
    feed: &Arc<FeedCache>,
    tasks: &mut Vec<Task>,
) -> dns::Handover {
    let (Some(address), Some(metrics)) = (config.cluster_dns, &ctx.dns_metrics) else {
        dns::withdraw(config).await;
        return dns::Handover::default();
    };
    let (dns_tasks, dns_handover) = dns::start(
        config,
        address,
        Arc::clone(feed),
        metrics,
        &ctx.network_problems,
        ctx.faults.dns(),
    );
    tasks.extend(dns_tasks);
    dns_handover
}

/// Serves the kubelet API on the listener and, behind NAT, through tunnels.
fn spawn_kubelet_api(
    config: &NodeConfig,
    ctx: &Arc<NodeContext>,
    pod_registry: &Arc<PodRegistry>,
    listener: tokio::net::TcpListener,
) -> Result<Vec<Task>, NodeError> {
    let server = KubeletServer::new(&config.api, Arc::clone(ctx), Arc::clone(pod_registry))?;
    let listen = Arc::clone(&server).listen(listener);
    let mut tasks = vec![ctx.env.spawn("node server", Box::pin(listen))];
    if config.network.is_behind_nat {
        let tunnels = server::tunnel::run(server, Arc::clone(ctx));
        tasks.push(ctx.env.spawn("node tunnels", Box::pin(tunnels)));
    }
    Ok(tasks)
}

/// Creates the agent's directories, migrates their contents, and detects the host's properties.
pub(crate) async fn prepare_host(
    config: &NodeConfig,
    client: &Client,
    feed: &Arc<FeedCache>,
) -> Result<(MachineInfo, Arc<NodeContext>), NodeError> {
    let simulated = config.runtime.is_simulated();
    let root_dir = config.root_dir();
    let context = format!("cannot prepare the directories in {}", root_dir.display());
    let config = config.clone();
    let client = client.clone();
    let feed = Arc::clone(feed);
    let prepare = move || {
        if !simulated {
            permissions::prepare_dirs(&root_dir)?;
            migrations::run(&root_dir)?;
        }
        let machine = MachineInfo::detect(&config);
        let ctx = Arc::new(build_context(&config, &client, feed, &machine));
        Ok((machine, ctx))
    };
    blocking::run_unless_simulated(simulated, prepare)
        .await
        .map_err(|source| NodeError::Io { context, source })
}

/// Spawns the tasks for housekeeping, eviction, graceful shutdown and static pods.
async fn spawn_host_tasks(
    ctx: &Arc<NodeContext>,
    inputs: &mpsc::Sender<SyncInput>,
    tasks: &mut Vec<Task>,
) -> Result<watch::Sender<StaticPodState>, NodeError> {
    let env = &ctx.env;
    if !ctx.runtime.is_simulated() {
        plugin_access::set_up(&ctx.root_dir, is_selinux_enabled()).await;
        ctx.faults.thaw_abandoned_containers().await;
        let task_ctx = Arc::clone(ctx);
        blocking::run_unless_simulated(false, move || {
            task_ctx.devices.restore_from_checkpoint(&task_ctx.data_dir)
        })
        .await
        .map_err(|source| NodeError::Io {
            context: "cannot read the device plugin checkpoint".into(),
            source,
        })?;
        tasks.push(env.spawn(
            "node housekeeping",
            Box::pin(housekeeping::run(Arc::clone(ctx))),
        ));
        tasks.push(env.spawn(
            "node eviction",
            Box::pin(eviction_manager::run(Arc::clone(ctx), inputs.clone())),
        ));
    }
    if let Some(policy) = ctx.policy.shutdown {
        tasks.push(env.spawn(
            "node shutdown",
            Box::pin(shutdown_manager::run(
                Arc::clone(ctx),
                policy,
                inputs.clone(),
            )),
        ));
    }
    let Some(path) = &ctx.policy.static_pod_path else {
        return Ok(watch::Sender::default());
    };
    let file_source = Arc::new(Mutex::new(FileSource::new(
        path.clone(),
        ctx.node.node_name.clone(),
    )));
    // Read the manifests before the loop starts. Otherwise it would treat running static pods as
    // orphans.
    let pods = static_pods::read_manifests(&file_source, ctx)
        .await
        .map_err(|source| NodeError::Io {
            context: format!("cannot read {}", path.display()),
            source,
        })?;
    let (state_tx, state_rx) = watch::channel(StaticPodState {
        pods: pods.clone(),
        mirrors: None,
    });
    tasks.push(env.spawn(
        "node manifests",
        Box::pin(static_pods::poll_manifests(
            file_source,
            pods,
            Arc::clone(ctx),
            inputs.clone(),
        )),
    ));
    tasks.push(env.spawn(
        "node mirrors",
        Box::pin(mirror::run(Arc::clone(ctx), state_rx)),
    ));
    Ok(state_tx)
}

fn build_context(
    config: &NodeConfig,
    client: &Client,
    feed: Arc<FeedCache>,
    machine: &MachineInfo,
) -> NodeContext {
    let serves_dns = config.cluster_dns.is_some()
        && !config.runtime.is_simulated()
        && !config.policy.external_dns;
    NodeContext {
        runtime: Arc::clone(&config.runtime),
        env: Arc::clone(&config.env),
        objects: ObjectCache::new(client.clone(), Arc::clone(&config.env)).with_feed(feed),
        certificates: crate::volumes::PodCertificates::default(),
        events: NodeEventRecorder::start(client.clone(), &config.env, &config.name),
        data_dir: config.data_dir.clone(),
        root_dir: config.root_dir(),
        log_dir: config.log_dir.clone(),
        node: NodeSettings {
            cgroup_parent: config.cgroup_parent.clone(),
            cluster_dns: config
                .cluster_dns
                .map(|ip| ip.to_string())
                .unwrap_or_default(),
            cluster_domain: config.network.cluster.domain.clone(),
            resolv_conf: ResolvConfFile::open(config.network.resolv_conf.clone()),
            node_name: config.name.clone(),
            memory_bytes: machine.memory_bytes,
            seccomp_dir: config.root_dir().join("seccomp"),
            seccomp_default: config.policy.seccomp_default,
            masked_paths: if config.runtime.is_simulated() {
                Vec::new()
            } else {
                thermal_throttle_paths()
            },
            huge_page_sizes: machine.huge_pages.keys().copied().collect(),
            unified: if config.runtime.is_simulated() {
                Vec::new()
            } else {
                cgroups::unified_settings()
            },
        },
        node_ip: config.node_ip.to_string(),
        userns_pool: if config.runtime.is_simulated() {
            Ok(userns::DEFAULT_POOL)
        } else {
            userns::read_pool("/etc".as_ref())
        },
        host_ips: config.node_ips().map(|ip| ip.to_string()).collect(),
        allocatable: machine.allocatable(),
        root_cgroup_limits: machine.root_cgroup_limits(&config.policy.system_reserved),
        policy: config.policy.clone(),
        pressure: watch::Sender::default(),
        volumes_synced: watch::Sender::default(),
        rule_errors: watch::Sender::default(),
        policy_enforcer: Arc::new(proxy::PolicyEnforcer::new(config)),
        network_problems: Arc::default(),
        held_addresses: watch::Sender::default(),
        devices: Arc::default(),
        pull_records: PullRecords::new(
            (!config.runtime.is_simulated()).then_some(&config.data_dir),
        ),
        pull_limiter: PullLimiter::new(config.policy.max_parallel_image_pulls),
        node_credentials: NodeCredentials::new(
            &config.policy.credential_providers,
            &config.policy.registries,
            config.docker_configs(),
        ),
        is_shutting_down: watch::Sender::default(),
        session_state: watch::Sender::default(),
        tunnel_state: watch::Sender::default(),
        cgroup_driver: tokio::sync::OnceCell::new(),
        // Simulated pods send no DNS queries.
        dns_metrics: serves_dns.then(Arc::default),
        faults: Arc::new(FaultLeases::new(config, serves_dns)),
    }
}

/// Runs the session once the Node object has been built, which requires one response from the
/// runtime.
async fn run_session(mut session: Session<SyncInput>) {
    if session
        .node_json
        .wait_for(|json| !json.is_empty())
        .await
        .is_ok()
    {
        session.run().await;
    }
}

/// Periodically collects the node's usage and conditions for heartbeats. Never returns.
async fn update_node_status(
    ctx: Arc<NodeContext>,
    machine: MachineInfo,
    config: NodeConfig,
    port: u16,
    senders: (watch::Sender<Vec<u8>>, watch::Sender<HeartbeatData>),
) {
    let (node_json, heartbeat_tx) = senders;
    let mut meter = UsageMeter::default();
    let mut conditions = node_status::NodeConditions::default();
    let mut pressure = ctx.pressure.subscribe();
    let mut is_shutting_down = ctx.is_shutting_down.subscribe();
    let mut tunnel_state = ctx.tunnel_state.subscribe();
    let mut not_ready_count = 0_u64;
    loop {
        let readiness = ctx.runtime.readiness().await;
        conditions.is_shutting_down = *is_shutting_down.borrow_and_update();
        conditions.update(&readiness, ctx.env.now_wall(), ctx.env.now_mono());
        conditions
            .pressure
            .clone_from(&pressure.borrow_and_update());
        conditions.rule_errors.clone_from(&ctx.rule_errors.borrow());
        conditions.network_problem = ctx.network_problems.message();
        let tunnel = tunnel_state.borrow_and_update().clone();
        conditions.tunnel = config.network.is_behind_nat.then_some(tunnel);
        let is_node_missing = node_json.borrow().is_empty();
        if is_node_missing
            && let (Ok(version), Ok(features)) =
                (ctx.runtime.version().await, ctx.runtime.features().await)
        {
            let node = node_status::build_node(
                &config,
                &machine,
                (&version, &features),
                &conditions,
                port,
            );
            node_json.send_replace(node.to_string().into_bytes());
        }
        let stats = ctx.runtime.list_stats().await;
        let usage = meter.update(stats, ctx.env.now_mono());
        heartbeat_tx.send_replace(HeartbeatData {
            usage,
            conditions: conditions.to_json(),
        });
        // Poll faster until the runtime responds, because the node cannot register before that. Its
        // network usually becomes ready moments later.
        not_ready_count = if conditions.is_ready() {
            0
        } else {
            not_ready_count + 1
        };
        let interval = if node_json.borrow().is_empty()
            || (1..=MAX_FAST_STATUS_UPDATES).contains(&not_ready_count)
        {
            FAST_STATUS_INTERVAL
        } else {
            NODE_STATUS_INTERVAL
        };
        tokio::select! {
            biased;
            () = ctx.env.sleep(interval) => {}
            _ = pressure.changed() => {}
            _ = is_shutting_down.changed() => {}
            _ = tunnel_state.changed() => {}
            () = ctx.network_problems.probe_changed.notified() => {}
        }
    }
}
