//! The control plane in a member's process: API server, session service, caches, controllers,
//! scheduler and fitness monitor, wired as in `kontiki server`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_agents::autoscale::AutoscalerState;
use kontiki_agents::informer::ResyncCheck;
use kontiki_agents::metrics::Metrics;
use kontiki_agents::session::{self, Caller as SessionCaller, Liveness, SessionConfig};
use kontiki_agents::{Caches, Controllers, ControllersConfig};
use kontiki_apiserver::{
    ApiConfig, ApiServer, Caller, HistorySettings, InProcessApiServer, SecurityConfig,
    ServiceNetwork, TlsConfig,
};
use kontiki_control::cluster_state::Settings;
use kontiki_server::fitness::Verdict;
use kontiki_server::fitness::simulated::{LocalHealth, SimulatedMonitor};
use kontiki_store::raft::RaftStatus;
use kontiki_store::simulated::Member;
use tokio::sync::watch;

use super::cloud::{MAX_INSTANCES, SimCloud};
use super::interface::SimInterface;
use super::platform::SimPlatform;
use super::recording_kv::RecordingKv;
use super::workloads::LOAD_BALANCER_RANGE;
use super::{api_client, node};
use crate::sim::oracle::Oracle;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::schedule::Knobs;
use crate::sim::schedule::workload::Workload;
use crate::sim::transport::net::Net;

/// The number of keys that are reconciled concurrently.
const WORKERS: usize = 4;
const RESYNC_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_EXPERIMENT_PODS: usize = 50;
/// Small enough for some runs to drop routine changes.
const HISTORY: HistorySettings = HistorySettings {
    max_age: Duration::from_secs(3_600),
    max_bytes: 256 << 10,
};

/// A running control plane. It stops with its process.
pub struct ControlPlane {
    api: Arc<InProcessApiServer>,
    address: SocketAddr,
}

impl ControlPlane {
    /// Returns the router of the Kubernetes API.
    pub fn router(&self) -> axum::Router {
        self.api.router(self.address)
    }

    /// Starts the control plane on a member.
    ///
    /// # Errors
    /// Fails if one of the components cannot be configured or started.
    pub fn start(
        member: &Member,
        process: &Arc<SimProcess>,
        net: &Arc<Net>,
        knobs: Knobs,
        oracle: &Arc<Oracle>,
        cloud: Option<Arc<SimCloud>>,
    ) -> Result<Self> {
        let monitor = start_monitor(member, process, net, knobs, oracle, false);
        let process = &process.main_runtime();
        let node_id = process.node();
        let env = process.env();
        let nodes = node::node_names(knobs.nodes.saturating_add(MAX_INSTANCES));
        let name = format!("m{node_id}");
        // A leader that has lost its majority must redirect nodes to its successor.
        let confirmed = watch_state(member, &monitor, process, |raft, _| {
            raft.leader.and(raft.leader_term())
        });
        let leadership = watch_state(member, &monitor, process, |raft, verdict| {
            raft.leader_term().filter(|_| verdict.trusts_clock())
        });
        let liveness = Arc::new(Liveness::new(env.clone()));
        let informer_lag = Duration::from_millis(knobs.informer_lag_ms.into());
        let client = api_client::lagging_config(
            process,
            net,
            knobs.members,
            usize::from(node_id),
            None,
            informer_lag,
        );
        let caches = Caches::new(
            &client,
            env.clone(),
            Arc::new(Metrics::default()),
            settings(knobs)?,
        )?;
        caches
            .snapshot()
            .devices
            .set_selector_compiler(kontiki_apiserver::device_selector);
        let autoscaling = Arc::new(AutoscalerState::default());
        if let Some(cloud) = cloud {
            autoscaling.set_provider(cloud);
        }
        let sessions = session::service(SessionConfig {
            caches: caches.clone(),
            leadership: confirmed,
            is_fit: watch_state(member, &monitor, process, |_, verdict| verdict.is_fit()),
            liveness: liveness.clone(),
            autoscaling: autoscaling.clone(),
            heartbeat_interval: session::HEARTBEAT_INTERVAL,
            peers: client,
            server: name.clone(),
            authorize: Arc::new(authorize),
        })?;
        let address = api_client::server_address(node_id);
        let has_experiments = knobs.workloads.contains(Workload::Experiments);
        let mut security = SecurityConfig::default();
        security.enable_experiments = has_experiments;
        let api = ApiServer::start_in_process(ApiConfig {
            client_memory: Default::default(),
            kv: Arc::new(RecordingKv {
                kv: member.kv(),
                node: node_id,
                oracle: Arc::clone(oracle),
                env: env.clone(),
                max_list_delay_us: knobs.lists_us,
            }),
            env,
            listen: address,
            tls: TlsConfig::default(),
            node_client: None,
            service_network: ServiceNetwork::default().known(),
            node_ports: Default::default(),
            advertise: vec![address],
            tokens: api_client::static_tokens(&nodes),
            issuers: Vec::new(),
            security,
            history: Some(HISTORY),
            extra_routes: Some(
                tonic::service::Routes::new(sessions)
                    .into_axum_router()
                    .reset_fallback(),
            ),
            extra_metrics: None,
            extra_checks: Vec::new(),
            server_name: name,
        })
        .context("the API server failed to start")?;
        let api = Arc::new(api);
        let health = {
            let api = Arc::clone(&api);
            let caches = caches.clone();
            move || LocalHealth {
                is_ready: api.is_ready() && caches.check_ready().is_ok(),
                ..LocalHealth::default()
            }
        };
        process.spawn(monitor.report(api_client::server_url(node_id), health));
        process.spawn(caches.clone().run(std::future::pending()));
        start_resync_check(member, process, &caches, oracle);
        let controllers = ControllersConfig {
            caches,
            leadership,
            liveness,
            autoscaling,
            workers: WORKERS,
            max_experiment_pods: has_experiments.then_some(MAX_EXPERIMENT_PODS),
        };
        process.spawn(
            async move { drop(Controllers::run(controllers, std::future::pending()).await) },
        );
        Ok(Self { api, address })
    }
}

fn settings(knobs: Knobs) -> Result<Settings> {
    let mut settings = Settings::default();
    if knobs.workloads.contains(Workload::Addresses) {
        settings
            .load_balancer
            .ranges
            .push(LOAD_BALANCER_RANGE.parse()?);
    }
    Ok(settings)
}

/// Authorizes opening a node session or relaying heartbeats. Only the node itself and servers may
/// do so.
fn authorize(
    extensions: &tonic::Extensions,
    claimed: SessionCaller<'_>,
) -> Result<(), session::Denied> {
    let Some(Caller(user)) = extensions.get::<Caller>() else {
        return Err(session::Denied::Unauthenticated);
    };
    claimed.authorize(&user.name, &user.groups)
}

/// Checks the rule `resync` until it is violated.
fn start_resync_check(
    member: &Member,
    process: &Arc<SimProcess>,
    caches: &Arc<Caches>,
    oracle: &Arc<Oracle>,
) {
    let service = member.service().clone();
    let status = member.consensus().status();
    let caches = caches.clone();
    let oracle = oracle.clone();
    process.spawn(async move {
        let mut check = ResyncCheck::default();
        loop {
            caches.env.sleep(RESYNC_CHECK_INTERVAL).await;
            // The workers of a leader without a quorum stop when a write is fenced.
            if status.borrow().leader.is_none() {
                check = ResyncCheck::default();
            } else if let Some(missed) = check.find_missed(&caches, service.revision()).pop() {
                return oracle.report_violation("resync", missed);
            }
        }
    });
}

/// Starts the fitness monitor of a server or a witness.
pub fn start_monitor(
    member: &Member,
    process: &Arc<SimProcess>,
    net: &Arc<Net>,
    knobs: Knobs,
    oracle: &Arc<Oracle>,
    is_witness: bool,
) -> SimulatedMonitor {
    let platform = SimPlatform {
        process: Arc::clone(process),
        net: Arc::clone(net),
        oracle: Arc::clone(oracle),
    };
    let credentials = api_client::config(process, net, knobs.members, 0, None);
    let endpoint = (!is_witness).then(|| api_client::server_address(process.node()));
    let has_address = !is_witness && knobs.workloads.contains(Workload::Addresses);
    let interface = has_address.then(|| {
        let interface = SimInterface {
            node: process.node(),
            oracle: Arc::clone(oracle),
        };
        Box::new(interface) as Box<_>
    });
    SimulatedMonitor::start(
        member.service(),
        Arc::new(platform),
        credentials,
        endpoint,
        interface,
    )
}

/// Returns a channel that holds the current result of `derive`, and the default value once the store
/// has stopped.
fn watch_state<T: Copy + Default + PartialEq + Send + Sync + 'static>(
    member: &Member,
    monitor: &SimulatedMonitor,
    process: &Arc<SimProcess>,
    derive: fn(&RaftStatus, &Verdict) -> T,
) -> watch::Receiver<T> {
    let mut status = member.consensus().status();
    let mut verdict = monitor.verdict();
    let (sender, receiver) = watch::channel(derive(&status.borrow(), &verdict.borrow()));
    process.spawn(async move {
        while tokio::select! {
            biased;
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
