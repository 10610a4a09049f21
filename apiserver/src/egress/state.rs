//! [`Egress`]: the credentials and limits that all outgoing connections share.

use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::status::Status;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsConnector;

use super::pool::ExternalClients;
use super::resolver::Resolver;
use super::tls::ReloadableClientCert;
use super::tunnels::NodeTunnels;
use super::webhook_health::WebhookHealth;
use crate::error::Result;
use crate::storage::Storage;

/// Opens connections to nodes, pods, Services, webhooks and aggregated API servers.
pub(crate) struct Egress {
    pub(super) env: Arc<dyn Env>,
    pub(super) storage: Arc<Storage>,
    /// TLS connector for node agents, with the server's client certificate.
    pub(super) node_tls: watch::Sender<Option<TlsConnector>>,
    /// Replaces `node_tls` for nodes that upstream's kubelet runs.
    pub(super) kubelet_tls: Option<TlsConnector>,
    /// The certificate that this server presents to aggregated API servers.
    pub(super) front_proxy_cert: Option<Arc<ReloadableClientCert>>,
    /// Connections to webhooks and aggregated API servers.
    pub(super) external_clients: ExternalClients,
    pub(super) resolver: Resolver,
    pub(crate) tunnels: NodeTunnels,
    pub(crate) webhook_health: WebhookHealth,
    /// One permit for each open connection to a node agent.
    agent_permits: Arc<Semaphore>,
    /// Whether the objects describe another cluster, which must not be contacted.
    pub(crate) is_sandbox: bool,
}

impl Egress {
    pub(crate) fn new(
        env: Arc<dyn Env>,
        storage: Arc<Storage>,
        node_tls: Option<TlsConnector>,
        kubelet_tls: Option<TlsConnector>,
        front_proxy_cert: Option<Arc<ReloadableClientCert>>,
        is_sandbox: bool,
    ) -> Self {
        Self {
            tunnels: NodeTunnels::new(env.clone()),
            env,
            storage,
            node_tls: watch::Sender::new(node_tls),
            kubelet_tls,
            front_proxy_cert,
            external_clients: ExternalClients::default(),
            resolver: Resolver::default(),
            webhook_health: WebhookHealth::default(),
            agent_permits: Arc::new(Semaphore::new(limits::MAX_AGENT_CONNECTIONS)),
            is_sandbox,
        }
    }

    /// Replaces the TLS connector for new connections to node agents.
    pub(crate) fn set_node_connector(&self, connector: TlsConnector) {
        self.node_tls.send_replace(Some(connector));
    }

    /// Takes a permit for one connection to a node. Fails with 429 if the limit is reached.
    pub(crate) fn acquire_permit(&self) -> Result<OwnedSemaphorePermit> {
        let permit = self.agent_permits.clone().try_acquire_owned();
        permit.map_err(|_| {
            Status::too_many_requests(
                "Too many connections to nodes are open, please try again later.",
                1,
            )
        })
    }
}
