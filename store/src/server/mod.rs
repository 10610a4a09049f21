//! Assembles and runs a store member: the Raft node, the services on top of it, and the client,
//! metrics and peer listeners.
//!
//! - `assembly`: connects the Raft node to the services.
//! - `auto_heal`: replaces a permanently unreachable voter with a learner.
//! - `history_limits`, `history_samples`: MVCC compaction by age and free disk space.

pub(crate) mod assembly;
pub(crate) mod auto_heal;
mod history_limits;
mod history_samples;

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use assembly::{ApplyFanout, ConsensusParts, EngineViews, SharedState, build_service, read_tip};
use kontiki_base::env::{Env, Task};
use kontiki_base::kv::Kv;
use kontiki_base::net::PeerNet;

use crate::auth::TokenStore;
use crate::config::{ConnectionOptions, StoreConfig};
use crate::engine::Engine;
use crate::error::StoreError;
use crate::grpc::fast_path::FastPathService;
use crate::http::{BoundListener, ListenerHandle, PortHandlers};
use crate::lease::expiry::LeaseTracker;
use crate::metrics::Metrics;
use crate::metrics::meter::Meter;
use crate::net::tls::{PeerClientTls, ServerTls};
use crate::net::{PeerServerHandle, TcpPeerNet, tls};
use crate::raft::node::{InitialMember, RaftConfig, RaftNode, Storage};
use crate::raft::{ApplySink, Consensus, RaftStatus};
use crate::read::{ViewSource, Workers};
use crate::service::local_kv::LocalStoreKv;
use crate::service::{MembershipApi, Service};
use crate::watch::WatchHub;
use crate::watch::hub::StoreRevisions;
use crate::write::quota::ApplyStatus;

/// How long in-flight client requests may take to finish during shutdown.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The entry point for starting a store member.
pub struct Store;

/// A running store member.
pub struct StoreHandle {
    service: Arc<Service>,
    env: Arc<dyn Env>,
    listeners: Vec<ListenerHandle>,
    peer_servers: Vec<PeerServerHandle>,
    certificates: Certificates,
    tasks: Vec<Task>,
    engine: Weak<dyn Engine>,
}

impl Store {
    /// Opens or creates the member and starts serving. Returns before a leader is known, unless
    /// this member is the only voter. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns a [`StoreError`] if startup fails, in which case nothing is left running.
    pub async fn start(config: StoreConfig) -> Result<StoreHandle, StoreError> {
        config.validate()?;
        let token_provider = config.auth.token_provider()?;
        let certificates = Certificates::new(&config)?;
        let ports = BoundPorts::bind(&config, &certificates).await?;
        let metrics = Arc::new(Metrics::new(config.extensive_metrics));
        let meter = Meter::new(Arc::clone(&config.env), Arc::clone(&metrics));
        let empty_tip = StoreRevisions {
            revision: kontiki_mvcc::INITIAL_REVISION,
            compact: kontiki_mvcc::NEVER_COMPACTED,
        };
        let hub = WatchHub::new(
            config.buffer_sizes.watch_limits(),
            empty_tip,
            Arc::clone(&metrics),
        );
        let lease_tracker = Arc::new(LeaseTracker::default());
        let apply_status = Arc::new(ApplyStatus::default());
        let token_store = Arc::new(TokenStore::new(config.auth.token_ttl));
        let sink = Arc::new(ApplyFanout {
            hub: Arc::clone(&hub),
            lease_tracker: Arc::clone(&lease_tracker),
            token_store: Arc::clone(&token_store),
            env: Arc::clone(&config.env),
            apply_status: Arc::clone(&apply_status),
            observer: None,
        });
        let net = TcpPeerNet::new(certificates.peer_client.clone());
        let local_id = net.local_id_cell();
        let node =
            RaftNode::start(raft_config(&config, &ports, Arc::new(net), &meter, sink)).await?;
        local_id.get_or_init(|| node.id());
        match serve(
            &config,
            &node,
            (ports, certificates, meter),
            SharedState {
                hub,
                lease_tracker,
                metrics,
                apply_status,
                token_store,
                token_provider,
            },
        )
        .await
        {
            Ok(handle) => Ok(handle),
            Err(error) => {
                let engine = Arc::downgrade(&node.engine());
                node.shutdown().await;
                close_engine(&*config.env, &engine, node).await;
                Err(error)
            }
        }
    }
}

/// The client and metrics ports, bound but not yet serving.
struct BoundPorts {
    clients: Vec<BoundListener>,
    metrics: Vec<BoundListener>,
}

impl BoundPorts {
    async fn bind(config: &StoreConfig, certificates: &Certificates) -> Result<Self, StoreError> {
        let mut ports = Self {
            clients: Vec::new(),
            metrics: Vec::new(),
        };
        for listen in &config.listen_clients {
            ports
                .clients
                .push(BoundListener::bind(*listen, certificates.client_server.as_ref()).await?);
        }
        for listen in &config.listen_metrics {
            ports
                .metrics
                .push(BoundListener::bind(*listen, certificates.client_server.as_ref()).await?);
        }
        Ok(ports)
    }
}

/// The TLS configurations of the client listeners, the peer listeners and outgoing peer
/// connections.
struct Certificates {
    client_server: Option<Arc<ServerTls>>,
    peer_server: Option<Arc<ServerTls>>,
    peer_client: Option<Arc<PeerClientTls>>,
}

impl Certificates {
    fn new(config: &StoreConfig) -> Result<Self, StoreError> {
        let client_server = config
            .client_tls
            .as_ref()
            .map(crate::http::load_client_port_tls)
            .transpose()?;
        let peer_server = config
            .peer_tls
            .as_ref()
            .map(|tls| tls::load_server_tls(&tls.server_options(), &[crate::net::ALPN]))
            .transpose()?;
        let peer_client = config
            .peer_tls
            .as_ref()
            .map(tls::load_peer_client_tls)
            .transpose()?;
        Ok(Self {
            client_server,
            peer_server,
            peer_client,
        })
    }
}

/// Builds the services for a started Raft node and opens its listeners.
async fn serve(
    config: &StoreConfig,
    node: &Arc<RaftNode>,
    (ports, certificates, meter): (BoundPorts, Certificates, Meter),
    shared: SharedState,
) -> Result<StoreHandle, StoreError> {
    let views: Arc<dyn ViewSource> = Arc::new(EngineViews(node.engine()));
    shared.hub.init_revisions(read_tip(&*views)?);
    let mut peer_servers = Vec::new();
    for listen in std::iter::once(&config.listen_peer).chain(&config.extra_listen_peers) {
        let served = crate::net::serve(
            *listen,
            certificates.peer_server.clone(),
            node.handler(),
            Some(meter.clone()),
            crate::net::PeerFilter {
                revoked_keys: config.revoked_keys.clone(),
                checks_address: config
                    .peer_tls
                    .as_ref()
                    .is_some_and(|tls| tls.checks_address),
                is_exempt: crate::raft::is_removal_check,
            },
        )
        .await;
        peer_servers.push(served.map_err(|error| StoreError::Listen {
            addr: listen.to_string(),
            reason: error.to_string(),
        })?);
    }
    let workers = Workers::threads();
    let parts = ConsensusParts {
        consensus: Arc::clone(node) as Arc<dyn Consensus>,
        membership: Arc::clone(node) as Arc<dyn MembershipApi>,
        views,
        workers,
    };
    let (service, lease_handler, mut tasks) = build_service(config, parts, shared);
    node.set_leader_handler(lease_handler);
    tasks.extend(
        config
            .auto_heal_timeout
            .map(|timeout| crate::server::auto_heal::spawn(Arc::clone(&service), timeout)),
    );
    // Early clients wait in the accept queue meanwhile. Otherwise their first health check would
    // fail, and cost them a whole polling interval.
    node.elect_if_sole_voter().await;
    // Limit connections across all ports, so that the engine and the WAL have enough file
    // descriptors.
    let clients = kontiki_proto::files::connections(config.connections.max_connections);
    if clients < config.connections.max_connections {
        tracing::warn!(
            allowed = clients,
            wanted = config.connections.max_connections,
            "the open file limit restricts client connections; raise it (LimitNOFILE, ulimit -n)"
        );
    }
    let (clients, metrics_limit) =
        connections_per_port(clients, ports.clients.len(), ports.metrics.len());
    let open = |bound: BoundListener, served: PortHandlers, clients: usize| {
        bound.refusing(config.revoked_keys.clone()).start(
            served,
            &config.env,
            ConnectionOptions {
                max_connections: clients,
                ..config.connections
            },
        )
    };
    let fast_path = FastPathService::new(&service);
    let mut listeners: Vec<ListenerHandle> = ports
        .clients
        .into_iter()
        .map(|bound| {
            let router = crate::http::with_access_control(
                crate::http::router(&service),
                &config.http_access,
                bound.is_tls(),
            );
            open(
                bound,
                PortHandlers::new(router, Arc::clone(&fast_path)),
                clients,
            )
        })
        .collect();
    let clients: Vec<String> = listeners
        .iter()
        .map(|listener| listener.addr.to_string())
        .collect();
    listeners.extend(ports.metrics.into_iter().map(|bound| {
        open(
            bound,
            crate::http::metrics_router(&service).into(),
            metrics_limit,
        )
    }));
    tracing::info!(
        name = config.name,
        client = clients.join(","),
        "ready to serve client requests"
    );
    let engine = Arc::downgrade(&node.engine());
    Ok(StoreHandle {
        service,
        env: Arc::clone(&config.env),
        listeners,
        peer_servers,
        certificates,
        tasks,
        engine,
    })
}

/// Maximum connections per metrics port. There are few scrapers, and they should not use up client
/// connections.
const MAX_METRICS_CONNECTIONS: usize = 16;

/// Splits `total` connections into (limit per client port, limit per metrics port).
fn connections_per_port(total: usize, client_ports: usize, metrics_ports: usize) -> (usize, usize) {
    let metrics_limit = MAX_METRICS_CONNECTIONS
        .min(total / 8 / metrics_ports.max(1))
        .max(1);
    (
        ((total.saturating_sub(metrics_limit * metrics_ports)) / client_ports.max(1)).max(1),
        metrics_limit,
    )
}

fn raft_config(
    config: &StoreConfig,
    ports: &BoundPorts,
    net: Arc<dyn PeerNet>,
    meter: &Meter,
    sink: Arc<dyn ApplySink>,
) -> RaftConfig {
    let client_urls = |name: &str| {
        if name == config.name {
            advertised_client_urls(config, ports)
        } else {
            Vec::new()
        }
    };
    let mut initial_cluster: Vec<InitialMember> = config
        .initial_cluster
        .iter()
        .map(|(name, urls)| InitialMember {
            name: name.clone(),
            peer_urls: urls.clone(),
            client_urls: client_urls(name),
        })
        .collect();
    if initial_cluster.is_empty() {
        let scheme = if config.peer_tls.is_some() {
            "https"
        } else {
            "http"
        };
        let peer_urls = vec![format!("{scheme}://{}", config.listen_peer)];
        initial_cluster.push(InitialMember {
            name: config.name.clone(),
            peer_urls,
            client_urls: client_urls(&config.name),
        });
    }
    RaftConfig {
        name: config.name.clone(),
        initial_cluster,
        cluster_token: config.cluster_token.clone(),
        join: config.join,
        storage: Some(Storage::Dir {
            path: config.data_dir.clone(),
            engine: config.buffer_sizes.engine_options(),
            wal: config.buffer_sizes.wal_options(),
            unsafe_no_fsync: config.unsafe_no_fsync,
        }),
        id: None,
        net: meter.wrap_net(net),
        env: Arc::clone(&config.env),
        sink,
        timings: config.timings.clone(),
        meter: Some(meter.clone()),
        space_limits: config.space_limits(),
    }
}

/// Returns the configured client URLs, or those of the bound ports if there are none.
fn advertised_client_urls(config: &StoreConfig, ports: &BoundPorts) -> Vec<String> {
    if config.advertise_client_urls.is_empty() {
        ports.clients.iter().map(BoundListener::url).collect()
    } else {
        config.advertise_client_urls.clone()
    }
}

impl StoreHandle {
    /// Returns the storage engine's memory usage in bytes.
    pub fn engine_memory_bytes(&self) -> u64 {
        self.engine
            .upgrade()
            .map_or(0, |engine| engine.memory_usage())
    }

    /// Frees the engine's caches and write buffers. Subsequent reads come from disk.
    pub async fn release_memory(&self) {
        let Some(engine) = self.engine.upgrade() else {
            return;
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || engine.release_memory()).await {
            tracing::warn!(%error, "cannot release storage engine memory");
        }
    }

    /// Returns an in-process client.
    pub fn kv(&self) -> Arc<dyn Kv> {
        Arc::new(LocalStoreKv::new(Arc::clone(&self.service)))
    }

    /// Returns the address of the first client listener, if any.
    pub fn client_addr(&self) -> Option<SocketAddr> {
        self.listeners.first().map(|listener| listener.addr)
    }

    /// Returns the addresses of the client listeners and then of the metrics listeners, each in
    /// configuration order.
    pub fn listen_addrs(&self) -> Vec<SocketAddr> {
        self.listeners
            .iter()
            .map(|listener| listener.addr)
            .collect()
    }

    /// Reloads all certificates now. They are also reloaded on the first connection after a file
    /// has changed.
    ///
    /// # Errors
    /// Returns [`StoreError::Tls`] if the files are unusable. The previous certificates stay in
    /// use.
    pub fn reload_certificates(&self) -> Result<(), StoreError> {
        let Certificates {
            client_server,
            peer_server,
            peer_client,
        } = &self.certificates;
        client_server
            .iter()
            .chain(peer_server)
            .try_for_each(|tls| tls.reload())?;
        peer_client.iter().try_for_each(|tls| tls.reload())
    }

    /// Returns a receiver for the latest Raft status.
    pub fn status(&self) -> tokio::sync::watch::Receiver<RaftStatus> {
        self.service.status.clone()
    }

    /// Returns the member's services, for front ends other than the client port.
    pub const fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// If this member is the leader, transfers leadership to another member and waits briefly for
    /// the transfer to complete.
    pub async fn transfer_leadership(&self) {
        self.service.consensus.hand_over_leadership().await;
    }

    /// Shuts down gracefully.
    ///
    /// Leadership is transferred first, while clients are still served, so that their writes
    /// continue on the new leader. Then watches are closed, in-flight requests are drained, Raft is
    /// stopped and the files are closed. The files stay open as long as a [`StoreHandle::kv`]
    /// client or a watch is alive.
    pub async fn shutdown(self) {
        let Self {
            service,
            env,
            listeners,
            peer_servers,
            certificates: _,
            tasks,
            engine,
        } = self;
        service.consensus.hand_over_leadership().await;
        service.hub.close();
        futures::future::join_all(
            listeners
                .iter()
                .map(|listener| listener.close(&*env, SHUTDOWN_GRACE_PERIOD)),
        )
        .await;
        tasks.iter().for_each(Task::abort);
        service.consensus.shutdown().await;
        for server in peer_servers {
            server.stop().await;
        }
        close_engine(&*env, &engine, (service, listeners)).await;
    }
}

/// Drops the engine's `owners`, and returns when its files are closed.
async fn close_engine(env: &dyn Env, engine: &Weak<dyn Engine>, owners: impl Send) {
    let Some(engine) = engine.upgrade() else {
        return;
    };
    drop(owners);
    // Aborted tasks stop asynchronously and hold the engine until they do.
    let deadline = env.now_mono().plus(SHUTDOWN_GRACE_PERIOD);
    while Arc::strong_count(&engine) > 1 {
        if env.now_mono() >= deadline {
            tracing::warn!(
                "the store has stopped but is still referenced, so its files remain open"
            );
            return;
        }
        env.sleep(Duration::from_millis(2)).await;
    }
    // Dropping the last reference closes the files, which can be slow.
    drop(tokio::task::spawn_blocking(move || drop(engine)).await);
}

#[cfg(test)]
mod tests {
    use super::connections_per_port;

    #[test]
    fn connection_limit_is_split_between_client_and_metrics_ports() {
        assert_eq!(connections_per_port(16_384, 1, 0).0, 16_384);
        assert_eq!(connections_per_port(16_384, 1, 1), (16_368, 16));
        assert_eq!(connections_per_port(64, 2, 1), (28, 8));
        assert_eq!(
            connections_per_port(1, 1, 1),
            (1, 1),
            "each port gets at least one connection"
        );
    }
}
