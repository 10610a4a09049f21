//! `kontiki server`: one control plane member, with the store, API server, controllers and
//! scheduler in one process.
//!
//! The API server calls its store in process. Controllers keep warm caches on every member, but act
//! only on the Raft leader. There is no separate leader election: the store reports the term in
//! which this member leads.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::future::LocalBoxFuture;
use kontiki_agents::autoscale::AutoscalerState;
use kontiki_agents::containment::FAULT_INJECTION_VARIABLE;
use kontiki_agents::metrics::Metrics;
use kontiki_agents::session::{self, Caller as SessionCaller, Liveness, SessionConfig};
use kontiki_agents::{Caches, Controllers, ControllersConfig};
use kontiki_apiserver::{
    ApiConfig, ApiHandle, ApiServer, Caller, CheckFailure, ClientIdentity, ExtraCheck,
    ExtraMetrics, SecurityConfig, ServiceNetwork, TlsConfig,
};
use kontiki_base::env::Env;
use kontiki_client::{AbortOnDrop, ApiConfig as ClientConfig};
use kontiki_cluster::backup::server::ServerBackups;
use kontiki_cluster::config::check::load_static_tokens;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::config::tls::TlsArgs;
use kontiki_cluster::host::address::sort_local_first;
use kontiki_cluster::host::files::read_file;
use kontiki_cluster::lifecycle::installed::InstalledServer;
use kontiki_cluster::lifecycle::{cluster_key, data_format, network, supersession};
use kontiki_cluster::migrations::restrict_access;
use kontiki_cluster::store::config::member_config;
use kontiki_cluster::upgrade::versions::check_peers;
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_control::cluster_state::Settings;
use kontiki_proto::env::{SystemEnv, terminated, watch_termination};
use kontiki_store::raft::RaftStatus;
use kontiki_store::server::StoreHandle;
use tokio::sync::watch;

use crate::fitness::local::{Collector, ServerParts, announce_shutdown};
use crate::fitness::{Monitor, OverrunWatch, Verdict, write_guard};
use crate::local_client::{LocalServer, tunnel_relay, with_local_server};
use crate::memory::MemoryManager;
use crate::status::{ProblemCounts, StatusReporter};
use crate::store_runtime::{StoreRuntime, reload_on_hangup, wait_for_failure};
use crate::tasks::ServerLifecycle;
use crate::{diagnosis, witness};

/// Number of keys that are reconciled concurrently.
pub(crate) const CONTROLLER_WORKERS: usize = 8;

/// Time that the controllers, and then the reflectors, get to finish during shutdown. They stop
/// first, because the client port serves for as long as the store runs.
const TASK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// How much history can be read and watched. Less is kept if it exceeds [`MAX_HISTORY_BYTES`], or
/// if the disks have no space for it.
const HISTORY_WINDOW: Duration = Duration::from_secs(3600);
const MAX_HISTORY_BYTES: u64 = 16 << 30;

/// Runs the server until the process is terminated.
pub fn run(args: ServerArgs) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_server(args))
}

async fn run_server(mut args: ServerArgs) -> Result<()> {
    args.node_monitor.validate()?;
    let installed = InstalledServer::open(&mut args)?;
    // This replaces the http URL that an earlier version has stored.
    let listen = Some(args.member.listen_client).filter(|listen| listen.port() != 0);
    let advertised = &mut args.member.advertise_client_url;
    *advertised = advertised
        .take()
        .or(listen.map(|listen| format!("https://{listen}")));
    // This may wait for DNS, so it comes before the watchdog starts.
    args.api_servers = sort_local_first(args.api_servers, args.listen_api);
    let supersession = installed.as_ref().map(|server| server.supersession.clone());
    supersession::run_until_superseded(supersession, Box::pin(run_member(args, installed))).await
}

async fn run_member(args: ServerArgs, installed: Option<InstalledServer>) -> Result<()> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let mut store_config = member_config(&args.member, &args.tls, env.clone())?;
    // Disable the quota, so that only the disk limits the size. The store compacts its own history,
    // because no other component does.
    store_config.quota_backend_bytes = -1;
    store_config.bookkeeping_prefix = Some("/kontiki/");
    store_config.snapshot_veto = installed.is_some().then_some(cluster_key::SNAPSHOT_VETO);
    (store_config.history_window, store_config.history_max_bytes) =
        (HISTORY_WINDOW, MAX_HISTORY_BYTES);
    let memory = MemoryManager::new(args.memory);
    store_config.buffer_sizes = memory.store_buffers();
    store_config.client_memory = memory.client_memory().clone();
    installed
        .iter()
        .for_each(|installed| installed.configure_store_tls(&mut store_config));
    let mut security = args.security.load(&args.tls.ca, &store_config).await?;
    security.enable_experiments = args.enable_experiments;
    security.is_sandbox = args.sandbox;
    let store_cas = kontiki_cluster::config::security::store_cas(&store_config);
    let backups = args
        .backups()
        .map(ServerBackups::new)
        .transpose()?
        .map(Arc::new);
    if let Err(error) = restrict_access(&store_config.data_dir) {
        tracing::warn!("other users of this host may be able to read Secrets: {error:#}");
    }
    let (store_runtime, store) = StoreRuntime::start(store_config).await?;
    let collector = Collector {
        args: &args,
        installed_api: installed.as_ref().and_then(|server| server.api),
        store: Arc::downgrade(store.service()),
        memory,
        backups,
    };
    let monitor = Monitor::start(
        store.service().clone(),
        &store_runtime.handle,
        collector.initial_state(&security.key_names()),
        args.floating.api_address(),
    )?;
    let member = async {
        // Remembers a signal that arrives between two phases of the startup.
        let termination = watch_termination();
        let is_ready = wait_for_cluster(&args, installed.as_ref(), &store).await;
        if !matches!(is_ready, Ok(true)) {
            monitor.shut_down_with(store).await;
            return is_ready.map(drop);
        }
        let known_network = installed
            .as_ref()
            .map(|server| server.network.clone())
            .unwrap_or_default();
        let backups = collector.backups.clone();
        let lifecycle =
            ServerLifecycle::new(&args, installed, &store, store_cas, backups, &monitor)?;
        if args.machine.witness {
            witness::run(lifecycle, store, collector, termination).await
        } else {
            Box::pin(serve(
                env,
                store,
                lifecycle,
                security,
                collector,
                known_network,
                termination,
            ))
            .await
        }
    };
    tokio::select! {
        outcome = Box::pin(member) => outcome,
        error = monitor.pulse() => Err(error),
    }
}

/// Fails if another member is too old, and waits until the cluster has the data format that this
/// server writes. Returns false if the process is terminated first.
async fn wait_for_cluster(
    args: &ServerArgs,
    installed: Option<&InstalledServer>,
    store: &StoreHandle,
) -> Result<bool> {
    let for_cluster_key = installed.map_or(0, InstalledServer::required_format);
    let needed = args.security.required_format().max(for_cluster_key);
    let ready = async {
        check_peers(store.service()).await?;
        data_format::wait_for_format(store.service(), needed).await
    };
    tokio::select! {
        ready = Box::pin(ready) => ready.map(|()| true),
        reason = wait_for_failure(store) => Err(anyhow::anyhow!("the store stopped: {reason}")),
        () = terminated() => Ok(false),
    }
}

/// Runs the API server, controllers and scheduler on top of the store, then shuts everything down
/// in order.
async fn serve(
    env: Arc<dyn Env>,
    store: StoreHandle,
    lifecycle: ServerLifecycle<'_>,
    security: SecurityConfig,
    collector: Collector<'_>,
    known_network: watch::Sender<Option<ClusterNetwork>>,
    termination: impl Future<Output = ()>,
) -> Result<()> {
    let args = collector.args;
    let memory = &collector.memory;
    let monitor = lifecycle.monitor;
    monitor.wait_for_peers().await;
    // Node sessions need confirmed leadership: a leader that has lost its quorum must redirect
    // nodes to its successor.
    let confirmed_leadership = watch_state(&store, monitor, |raft, _| {
        raft.leader.and(raft.leader_term())
    });
    // Controllers delete what has expired, so they must not act on a wrong clock.
    let leadership = watch_state(&store, monitor, |raft, verdict| {
        raft.leader_term().filter(|_| !verdict.has_wrong_clock)
    });
    let liveness = Arc::new(Liveness::new(env.clone()));
    let client = lifecycle.client_config();
    let metrics = Arc::new(Metrics::default());
    let problem_counts = ProblemCounts::default();
    let extra_metrics = extra_metrics(&metrics, &collector, problem_counts.clone());
    let local_server = LocalServer::default();
    let local_client = with_local_server(client.clone(), local_server.clone());
    let caches = new_caches(args, &local_client, env.clone(), metrics)?;
    let overruns = OverrunWatch::open(caches.containment.clone(), &args.member.data_dir);
    monitor.update(|state| state.overruns = Some(overruns));
    let autoscaling = Arc::new(AutoscalerState::default());
    args.node_groups.apply(&autoscaling)?;
    let sessions = session::service(SessionConfig {
        caches: caches.clone(),
        leadership: confirmed_leadership,
        is_fit: watch_state(&store, monitor, |_, verdict| verdict.unfit_reason.is_none()),
        liveness: liveness.clone(),
        autoscaling: autoscaling.clone(),
        heartbeat_interval: args.node_monitor.node_heartbeat_interval,
        peers: client,
        server: args.member.name.clone(),
        authorize: Arc::new(authorize_session),
    })?;
    let sessions = tonic::service::Routes::new(sessions)
        .into_axum_router()
        .reset_fallback();
    let reporter = StatusReporter::new(store.service(), caches.clone(), monitor.verdict());
    let sessions = sessions.merge(crate::status::routes(&reporter));
    let sessions = sessions.merge(network::routes(known_network.subscribe()));
    let service_network = watch::Sender::default();
    let informers = informers_check(caches.clone(), args, lifecycle.client_config());
    let api = api_config(
        args,
        write_guard::guard(store.kv(), monitor.verdict()),
        env.clone(),
        sessions,
        service_network.subscribe(),
    )?;
    let api = ApiConfig {
        extra_metrics: Some(extra_metrics),
        extra_checks: vec![informers],
        client_memory: store.service().client_memory.clone(),
        security,
        ..api
    };
    let api: ApiHandle = ApiServer::start(lifecycle.extend_api_config(api).await)
        .await
        .context("cannot start the API server")?;
    local_server.get_or_init(|| api.local_connector());
    api.set_tunnel_relay(tunnel_relay(lifecycle.client_config()));
    let cached_json = api.cached_json_lookup();
    caches.share_json(Box::new(move |kind, key| {
        cached_json(kind.group(), kind.plural(), key)
    }));
    let (stop, stopped) = watch::channel(false);
    let reflectors = tokio::spawn(caches.clone().run(wait_for_stop(stopped.clone())));
    let controllers = ControllersConfig {
        caches: caches.clone(),
        leadership,
        liveness,
        autoscaling: autoscaling.clone(),
        workers: CONTROLLER_WORKERS,
        max_experiment_pods: args
            .enable_experiments
            .then_some(args.max_experiment_pods.into()),
    };
    let mut controllers = tokio::spawn(run_controllers(
        controllers,
        known_network.subscribe(),
        stopped,
    ));
    let _count_problems = AbortOnDrop::spawn(&env, "count-problems", problem_counts.run(reporter));
    let parts = ServerParts {
        api: &api,
        caches: &caches,
        autoscaling: &autoscaling,
    };
    let outcome = tokio::select! {
        () = collector.run(monitor, Some(parts)) => Ok(()),
        () = termination => Ok(()),
        Err(reason) = publish_network(args, &store, (&known_network, &service_network)) => Err(reason),
        () = reload_on_hangup(&store) => Ok(()),
        () = lifecycle.run(Some(&api)) => Ok(()),
        () = publish_root_ca(lifecycle.subscribe_client_config(), &caches) => Ok(()),
        () = memory.run(&store, &api, &caches, || monitor.peer_memory_budgets()) => Ok(()),
        reason = wait_for_failure(&store) => Err(anyhow::anyhow!("the store stopped: {reason}")),
        reason = data_format::wait_for_unsupported_format(store.service()) => Err(reason),
        result = &mut controllers => match result.context("the controllers panicked")? {
            Ok(()) => bail!("the controllers stopped unexpectedly"),
            Err(e) => Err(e).context("cannot start the controllers"),
        },
    };
    announce_shutdown(monitor);
    // Transfer leadership first, so that the next leader starts while this member is still
    // finishing its work.
    store.transfer_leadership().await;
    api.announce_shutdown();
    lifecycle.drain().await;
    let _ = stop.send(true);
    if !controllers.is_finished() {
        let _ = tokio::time::timeout(TASK_SHUTDOWN_TIMEOUT, controllers).await;
    }
    let _ = tokio::time::timeout(TASK_SHUTDOWN_TIMEOUT, reflectors).await;
    monitor.wait_for_address_release().await;
    api.shutdown().await;
    monitor.shut_down_with(store).await;
    outcome
}

fn new_caches(
    args: &ServerArgs,
    client: &ClientConfig,
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
) -> Result<Arc<Caches>> {
    let root_ca = String::from_utf8(read_file(&args.tls.ca)?)
        .context("the CA certificate in --ca is not valid PEM")?;
    let settings = Settings {
        root_ca_pem: root_ca,
        node_suspicion_period: args.node_monitor.suspicion_period(),
        node_grace_period: args.node_monitor.node_monitor_grace_period,
        is_sandbox: args.sandbox,
        load_balancer: args.floating.load_balancer(),
        ..Settings::default()
    };
    let caches = Caches::new(client, env, metrics, settings)?;
    caches
        .snapshot()
        .devices
        .set_selector_compiler(kontiki_apiserver::device_selector);
    if crate::telemetry::env_var(FAULT_INJECTION_VARIABLE).as_deref() == Some("1") {
        caches.containment.enable_fault_injection();
    }
    Ok(caches)
}

/// Returns the function that appends the metrics of everything but the API server to `/metrics`.
fn extra_metrics(
    controllers: &Arc<Metrics>,
    collector: &Collector<'_>,
    problem_counts: ProblemCounts,
) -> ExtraMetrics {
    let write_controller_metrics = controllers.text_encoder();
    let memory = collector.memory.clone();
    let backups = collector.backups.clone();
    Arc::new(move |text: &mut String| {
        write_controller_metrics(text);
        memory.write_metrics(text);
        backups
            .iter()
            .for_each(|backups| backups.write_metrics(text));
        problem_counts.write_metrics(text);
        crate::status::write_process_metrics(text);
        crate::telemetry::write_metrics(text);
    })
}

/// Waits for the cluster's network settings, and passes them to the parts of the server.
async fn publish_network(
    args: &ServerArgs,
    store: &StoreHandle,
    (known, services): (
        &watch::Sender<Option<ClusterNetwork>>,
        &watch::Sender<Option<ServiceNetwork>>,
    ),
) -> Result<()> {
    let network = network::establish(store.service(), &args.network).await?;
    args.floating.validate_in(&network)?;
    // The copy is needed for the next start's certificates. A full disk must not stop the server.
    if let Err(error) = kontiki_cluster::client::network::save(&args.member.data_dir, &network) {
        tracing::warn!("cannot save the network settings: {error:#}");
    }
    services.send_replace(Some(network::service_network(&network)));
    known.send_replace(Some(network));
    Ok(())
}

/// Runs the controllers once the network settings are known.
async fn run_controllers(
    config: ControllersConfig,
    mut network: watch::Receiver<Option<ClusterNetwork>>,
    stopped: watch::Receiver<bool>,
) -> Result<()> {
    let known = async { network.wait_for(Option::is_some).await.ok()?.clone() };
    tokio::select! {
        Some(network) = known => config.caches.set_network(network),
        () = wait_for_stop(stopped.clone()) => return Ok(()),
    }
    Ok(Controllers::run(config, wait_for_stop(stopped)).await?)
}

/// Publishes changes of this server's CA bundle to pods, through `kube-root-ca.crt`.
async fn publish_root_ca(mut clients: watch::Receiver<Arc<ClientConfig>>, caches: &Caches) {
    while clients.changed().await.is_ok() {
        caches
            .set_root_ca(String::from_utf8_lossy(&clients.borrow_and_update().ca_pem).into_owned());
    }
}

/// Authorizes a caller to open a node session or relay heartbeats. Only the node itself and servers
/// may.
pub(crate) fn authorize_session(
    extensions: &tonic::Extensions,
    claimed: SessionCaller<'_>,
) -> Result<(), session::Denied> {
    let Some(Caller(user)) = extensions.get::<Caller>() else {
        return Err(session::Denied::Unauthenticated);
    };
    claimed.authorize(&user.name, &user.groups)
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    let _ = stopped.wait_for(|stop| *stop).await;
}

/// Returns a channel that holds the current result of `derive`, and the default value once the store
/// has stopped.
fn watch_state<T: Copy + Default + PartialEq + Send + Sync + 'static>(
    store: &StoreHandle,
    monitor: &Monitor,
    derive: fn(&RaftStatus, &Verdict) -> T,
) -> watch::Receiver<T> {
    let mut status = store.status();
    let mut verdict = monitor.verdict();
    let (sender, receiver) = watch::channel(derive(&status.borrow(), &verdict.borrow()));
    tokio::spawn(async move {
        while tokio::select! {
            changed = status.changed() => changed.is_ok(),
            changed = verdict.changed() => changed.is_ok(),
        } {
            let value = derive(&status.borrow_and_update(), &verdict.borrow_and_update());
            sender.send_if_modified(|current| std::mem::replace(current, value) != value);
        }
        sender.send_replace(T::default());
    });
    receiver
}

/// Returns the readiness check that the controllers' caches have synced. If they have not, it
/// reports a problem with the server's certificate first, since a manually issued certificate is
/// the usual cause.
fn informers_check(caches: Arc<Caches>, args: &ServerArgs, client: ClientConfig) -> ExtraCheck {
    let cert = args.tls.cert.clone();
    let cert_problem = move || diagnosis::certificate_problem(&cert, client.endpoints.first()?);
    let check = move || {
        let explain = |missing| cert_problem().unwrap_or_else(|| format!("{missing}"));
        caches.check_ready().map_err(explain).map_err(CheckFailure)
    };
    ("informers", Arc::new(check))
}

fn api_config(
    args: &ServerArgs,
    kv: Arc<dyn kontiki_base::kv::Kv>,
    env: Arc<dyn Env>,
    sessions: axum::Router,
    service_network: watch::Receiver<Option<ServiceNetwork>>,
) -> Result<ApiConfig> {
    let TlsArgs { ca, cert, key, .. } = &args.tls;
    let ca_pem = read_file(ca)?;
    let cert_pem = read_file(cert)?;
    let key_pem = read_file(key)?;
    Ok(ApiConfig {
        kv,
        env,
        listen: args.listen_api,
        client_memory: Default::default(),
        tls: TlsConfig {
            cert_pem: cert_pem.clone(),
            key_pem: key_pem.clone(),
            client_ca_pem: ca_pem.clone(),
        },
        node_client: Some(ClientIdentity {
            cert_pem,
            key_pem,
            ca_pem,
        }),
        service_network,
        node_ports: args.service_node_port_range,
        advertise: args.api_endpoints.clone(),
        tokens: args
            .token_auth_file
            .as_deref()
            .map(load_static_tokens)
            .transpose()?
            .unwrap_or_default(),
        issuers: args.service_account_issuers.clone(),
        security: Default::default(),
        history: args.history.settings(&args.member.data_dir)?,
        extra_routes: Some(sessions),
        extra_metrics: None,
        extra_checks: Vec::new(),
        server_name: args.member.name.clone(),
    })
}
