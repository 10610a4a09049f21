//! Starts an API server, and controls it while it runs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kontiki_base::env::Task;
use kontiki_base::object::ObjectKey;
use kontiki_base::problem::Problem;
use kontiki_proto::memory::Budget;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::closed_address::ClosedAddress;
use super::config::ApiConfig;
use super::listener::{ConnectionLimit, ListenerState, accept_loop};
use super::local::LocalConnector;
use super::parts::Parts;
use super::router::Router;
use super::tasks;
use super::tls::TlsConfig;
use crate::certificates::signer::SigningSettings;
use crate::controllers::kubernetes_endpoints::EndpointStates;
use crate::egress::tls::{ClientIdentity, node_connector};
use crate::egress::tunnels::TunnelRelay;
use crate::egress::webhook_health::UnreachableWebhook;
use crate::error::StartError;
use crate::filters::chain::{HandlerChain, Peer};
use crate::memory::allowance::{MemoryAllowance, MemoryUsage};
use crate::storage::cache::capacity::ObjectLimits;
use crate::storage::encryption::providers::KeyNames;

/// Returns the JSON of one version of a cached object, which may be stored compressed.
type SharedJson = Arc<dyn Fn() -> bytes::Bytes + Send + Sync>;

/// An API server. Start one with [`ApiServer::start`].
#[derive(Debug)]
pub struct ApiServer;

/// Handle of a running API server. Dropping it leaves the server running; [`ApiHandle::shutdown`]
/// stops it.
pub struct ApiHandle {
    addr: SocketAddr,
    server_name: String,
    parts: Parts,
    listener_state: watch::Sender<ListenerState>,
    local: LocalConnector,
    connections: ConnectionLimit,
    closed_address: watch::Sender<Option<IpAddr>>,
    done: tokio::sync::watch::Receiver<bool>,
    tasks: Vec<Task>,
}

impl std::fmt::Debug for ApiHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiHandle")
            .field("addr", &self.addr)
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

impl ApiHandle {
    /// Returns the bound address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns whether the server is ready: its caches are loaded and the store has a leader.
    pub fn is_ready(&self) -> bool {
        self.parts.health.is_ready()
    }

    /// Like [`Self::is_ready`], but leaves out the check `name`.
    pub fn is_ready_except(&self, name: &str) -> bool {
        self.parts.health.is_ready_except(name)
    }

    /// Reports the outside dependencies that are failing now, and changes that the object history
    /// misses. It waits for none of them.
    pub fn problems(&self) -> Vec<Problem> {
        let Parts {
            security,
            egress,
            env,
            ..
        } = &self.parts;
        let mut problems = security.authenticators.problems();
        problems.extend(
            security
                .token_webhook
                .iter()
                .filter_map(|webhook| webhook.problem()),
        );
        problems.extend(security.authorizers.problems());
        problems.extend(security.keyring.problems());
        problems.extend(self.parts.recorder_health.problem(env.now_mono()));
        problems.extend(security.audit.iter().flat_map(|audit| audit.problems()));
        if !security.is_sandbox {
            problems.extend(egress.webhook_health.problems(env.now_mono()));
            problems.extend(self.parts.aggregator.problems());
        }
        problems
    }

    /// Returns the admission and conversion webhooks that this server cannot connect to, by a name
    /// that is the same on every server. [`Self::problems`] leaves them out.
    pub fn unreachable_webhooks(&self) -> BTreeMap<String, UnreachableWebhook> {
        self.parts.egress.webhook_health.unreachable()
    }

    /// Returns the other webhooks to which a connection has failed in the last seconds.
    pub fn recently_unreachable_webhooks(&self) -> BTreeMap<String, Problem> {
        let health = &self.parts.egress.webhook_health;
        health.recently_unreachable(self.parts.env.now_mono())
    }

    /// Returns the channel that names a local address which the host is about to lose. Its
    /// connections end within [`crate::CLOSED_ADDRESS_DRAIN_TIME`].
    pub fn closed_address(&self) -> watch::Sender<Option<IpAddr>> {
        self.closed_address.clone()
    }

    /// Returns the connector for clients in this process.
    pub fn local_connector(&self) -> LocalConnector {
        self.local.clone()
    }

    /// Replaces the certificates for new connections, both from clients and to nodes and aggregated
    /// APIs. Closes the existing connections of clients that are no longer trusted.
    ///
    /// # Errors
    /// Fails if the certificates are invalid. The previous ones then stay in use.
    pub fn reload_certificates(
        &self,
        certificates: &TlsConfig,
        node_ca_pem: &[u8],
        signer: Option<SigningSettings>,
    ) -> Result<(), StartError> {
        let security = &self.parts.security;
        signer
            .map(|signer| security.set_signer(signer))
            .transpose()?;
        let tls = security.serving_tls(certificates)?;
        if let Some(front_proxy) = &self.parts.front_proxy {
            let node_ca_pem = security.with_signer_ca(node_ca_pem);
            let connector = node_connector(&node_ca_pem, &front_proxy.client_cert)?;
            let own = ClientIdentity {
                cert_pem: certificates.cert_pem.clone(),
                key_pem: certificates.key_pem.clone(),
                ca_pem: node_ca_pem,
            };
            let dedicated = security.front_proxy.borrow();
            front_proxy.reload(&own, dedicated.as_ref(), &certificates.client_ca_pem)?;
            self.parts.egress.set_node_connector(connector);
        }
        self.listener_state.send_modify(|state| state.tls = tls);
        Ok(())
    }

    /// Like [`SecurityConfig::set_front_proxy`](super::security::SecurityConfig::set_front_proxy).
    pub fn set_front_proxy(&self, identity: Option<ClientIdentity>) {
        self.parts.security.set_front_proxy(identity);
    }

    /// Lets this server reach the nodes behind NAT that have a tunnel only to other servers.
    pub fn set_tunnel_relay(&self, relay: TunnelRelay) {
        self.parts.egress.tunnels.set_relay(relay);
    }

    /// Sets the addresses of the servers behind the `kubernetes` Service.
    pub fn set_advertised_addresses(&self, servers: Vec<SocketAddr>) {
        self.parts.advertise.set(servers);
    }

    /// Sets which of the advertised addresses belong in the `kubernetes` Service.
    pub fn set_endpoint_states(&self, states: EndpointStates) {
        self.parts.advertise.set_states(states);
    }

    /// Sets whether this server's clock differs from the majority's. While it does, the server issues
    /// no tokens or certificates, and deletes nothing for its age.
    pub fn set_wrong_clock(&self, is_wrong: bool) {
        self.parts.verbs.set_wrong_clock(is_wrong);
    }

    /// Returns the names of the current encryption keys.
    pub fn key_names(&self) -> KeyNames {
        self.parts.security.key_names()
    }

    /// Returns whether the server has as many connections as its limit on open files allows.
    pub fn is_at_connection_limit(&self) -> bool {
        self.connections.is_reached()
    }

    /// Sets or clears the reason why the store has no quorum. While it is set, requests that fail
    /// for lack of a leader return this reason and no `Retry-After`, on which kubectl would
    /// silently retry ten times.
    pub fn set_no_quorum_reason(&self, reason: Option<String>) {
        self.listener_state
            .send_modify(|state| state.no_quorum_reason = reason);
    }

    /// Ends each HTTP/1.1 connection with its next response, so that its client moves to another
    /// server before the shutdown.
    pub fn announce_shutdown(&self) {
        self.listener_state
            .send_modify(|state| state.is_stopping = true);
    }

    /// Sets the server's share of the process's memory, and frees what exceeds it. Call this
    /// periodically.
    pub fn set_memory_allowance(&self, allowance: MemoryAllowance) {
        let watch_cache = &self.parts.storage.watch_cache;
        watch_cache.set_event_limit(allowance.event_bytes);
        watch_cache.set_encoding_limit(allowance.encoding_bytes);
        self.parts.verbs.exhaustion.set(allowance.exhausted);
    }

    /// Limits the memory for objects. Call this periodically, and run [`Self::count_objects`].
    pub fn set_object_limits(&self, limits: ObjectLimits) {
        self.parts.storage.watch_cache.set_object_limits(limits);
    }

    /// Counts the stored objects toward the limits, until the store stops. Without this, only those
    /// count that have been listed or watched.
    pub async fn count_objects(&self) {
        let kv = &*self.parts.encrypted_store.inner;
        self.parts.storage.watch_cache.count_objects(kv).await;
    }

    /// Returns whether a resource that the controllers keep exceeds [`ObjectLimits::cache_bytes`].
    pub fn lacks_required_cache(&self) -> bool {
        self.parts.storage.watch_cache.lacks_required_cache()
    }

    /// Reports that the objects are near their limits, or beyond them.
    pub fn object_memory_problem(&self) -> Option<Problem> {
        self.parts.storage.watch_cache.capacity_problem()
    }

    /// Sets the namespaces in which creating or enlarging workloads fails for lack of memory.
    pub fn set_full_namespaces(&self, namespaces: Vec<String>) {
        self.parts.verbs.exhaustion.set_full_namespaces(namespaces);
    }

    /// Returns [`ApiConfig::client_memory`].
    pub fn client_memory(&self) -> &Budget {
        &self.parts.client_memory
    }

    pub fn memory_usage(&self) -> MemoryUsage {
        let watch_cache = &self.parts.storage.watch_cache;
        let (object_bytes, event_bytes) = watch_cache.memory_usage();
        MemoryUsage {
            object_bytes,
            unloaded_bytes: watch_cache.unloaded_bytes(),
            event_bytes,
        }
    }

    /// Returns a function that looks up the JSON of a built-in object in the watch cache, so that
    /// other caches in this process can share it. It takes the group, the resource and the key.
    pub fn cached_json_lookup(
        &self,
    ) -> impl Fn(&str, &str, &ObjectKey) -> Option<SharedJson> + Send + Sync + use<> {
        // A weak reference, because a strong one would keep the store alive.
        let storage = Arc::downgrade(&self.parts.storage);
        move |group, resource, key| {
            let storage = storage.upgrade()?;
            let resource_type = storage.builtin_type(group, "v1", resource);
            let cache = storage.watch_cache.get_ready(&resource_type)?;
            let object = cache.get(
                resource_type
                    .storage_key(&key.namespace, &key.name)
                    .as_bytes(),
            )?;
            Some(Arc::new(object.detached_json()) as SharedJson)
        }
    }

    /// Shuts down gracefully: fails readiness, ends watches, finishes requests in flight, and then
    /// closes connections.
    pub async fn shutdown(mut self) {
        self.parts.shutdown.begin();
        // An error means that the listener has already stopped.
        let _ = self.done.wait_for(|done| *done).await;
        self.parts.egress.tunnels.close_all();
        if let Some(audit) = &self.parts.security.audit {
            audit.flush_on_shutdown(&*self.parts.env).await;
        }
        for task in self.tasks.drain(..) {
            task.abort();
        }
    }
}

/// An API server without a listener, for the simulation, which has its own network.
pub struct InProcessApiServer {
    parts: Parts,
    chain: Arc<HandlerChain<Router>>,
    tasks: Vec<Task>,
}

impl std::fmt::Debug for InProcessApiServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InProcessApiServer").finish_non_exhaustive()
    }
}

impl InProcessApiServer {
    /// Returns a router that serves requests as if they came from `addr`. Callers can authenticate
    /// only with tokens.
    pub fn router(&self, addr: SocketAddr) -> axum::Router {
        let chain = Arc::clone(&self.chain);
        let peer = Arc::new(Peer {
            addr,
            user: None,
            expires: None,
            is_revoked: false,
            connection: None,
        });
        axum::Router::new().fallback(move |request: axum::extract::Request| {
            Arc::clone(&chain).serve(Arc::clone(&peer), request)
        })
    }

    /// Returns whether the server is ready: its caches are loaded and the store has a leader.
    pub fn is_ready(&self) -> bool {
        self.parts.health.is_ready()
    }

    /// Ends all watches and aborts the background tasks.
    pub fn shutdown(mut self) {
        self.parts.shutdown.begin();
        self.tasks.drain(..).for_each(|task| task.abort());
    }
}

/// Builds the handler chain and spawns the background tasks: everything except the listener.
fn build_server(
    config: ApiConfig,
    advertise: Vec<SocketAddr>,
) -> Result<InProcessApiServer, StartError> {
    let extra_routes = config.extra_routes.clone();
    let parts = Parts::new(config, advertise)?;
    let chain = Arc::new(parts.handler_chain(extra_routes));
    let tasks = tasks::spawn_all(&parts);
    Ok(InProcessApiServer {
        parts,
        chain,
        tasks,
    })
}

impl ApiServer {
    /// Binds the listen address and spawns the server's tasks. The server accepts requests
    /// immediately, and becomes ready once its caches are loaded.
    pub async fn start(mut config: ApiConfig) -> Result<ApiHandle, StartError> {
        let (state, state_receiver) = watch::channel(ListenerState {
            tls: config.security.serving_tls(&config.tls)?,
            no_quorum_reason: None,
            is_stopping: false,
            revoked_keys: config.security.revoked_keys.clone(),
        });
        if let Some(node_client) = &mut config.node_client {
            node_client.ca_pem = config.security.with_signer_ca(&node_client.ca_pem);
        }
        let listen = config.listen;
        let listen_error = |source| StartError::Listen {
            addr: listen,
            source,
        };
        let listener = TcpListener::bind(listen).await.map_err(listen_error)?;
        let addr = listener.local_addr().map_err(listen_error)?;
        let advertise = if config.advertise.is_empty() {
            vec![addr]
        } else {
            config.advertise.clone()
        };
        let server_name = config.server_name.clone();
        let InProcessApiServer {
            parts,
            chain,
            mut tasks,
        } = build_server(config, advertise)?;
        let (done, finished) = tokio::sync::watch::channel(false);
        let shutdown = parts.shutdown.clone();
        let local = LocalConnector {
            chain: Arc::downgrade(&chain),
            egress: Arc::downgrade(&parts.egress),
            state: state.subscribe(),
            shutdown: shutdown.clone(),
        };
        let connections = ConnectionLimit::new();
        let limit = connections.clone();
        let (closed_address, closed) = watch::channel(None);
        let closed = ClosedAddress(closed);
        tasks.push(parts.env.spawn(
            "api-listener",
            Box::pin(async move {
                accept_loop(listener, state_receiver, chain, limit, closed, shutdown).await;
                done.send_replace(true);
            }),
        ));
        tracing::info!(%addr, "API server is listening");
        Ok(ApiHandle {
            addr,
            server_name,
            parts,
            listener_state: state,
            local,
            connections,
            closed_address,
            done: finished,
            tasks,
        })
    }

    /// Starts an API server without a listener. `config.listen` is not bound, and the serving
    /// certificate in `config.tls` is not used.
    ///
    /// # Errors
    /// Fails if the client certificate for node agents is invalid.
    pub fn start_in_process(config: ApiConfig) -> Result<InProcessApiServer, StartError> {
        let advertise = if config.advertise.is_empty() {
            vec![config.listen]
        } else {
            config.advertise.clone()
        };
        build_server(config, advertise)
    }
}
