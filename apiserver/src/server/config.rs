//! The API server's configuration. The binary builds it; nothing here reads the environment.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_base::kv::Kv;
use kontiki_proto::memory::Budget;
use kontiki_registry::admission::node_port::NodePortRange;
use tokio::sync::watch;

use super::security::SecurityConfig;
use super::tls::TlsConfig;
use crate::authn::credentials::StaticToken;
use crate::controllers::bootstrap::ServiceNetwork;
use crate::egress::tls::ClientIdentity;
use crate::history::retention::HistorySettings;

/// Configuration for [`crate::ApiServer::start`].
pub struct ApiConfig {
    pub kv: Arc<dyn Kv>,
    /// Clock, tasks and randomness.
    pub env: Arc<dyn Env>,
    /// Address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The serving certificate and the client CAs.
    pub tls: TlsConfig,
    /// Client certificate for connections to node agents. Without it, `pods/log` returns 501.
    pub node_client: Option<ClientIdentity>,
    /// The cluster's Service addresses. A new member learns them from the store, and creates no
    /// bootstrap objects while they are `None`.
    pub service_network: watch::Receiver<Option<ServiceNetwork>>,
    /// The ports that Services may newly take as node ports.
    pub node_ports: NodePortRange,
    /// Addresses at which clients in the cluster reach the API servers. They become the endpoints
    /// of the `kubernetes` Service.
    pub advertise: Vec<SocketAddr>,
    /// Static bearer tokens and their users.
    pub tokens: Vec<StaticToken>,
    /// Issuer URLs of service account tokens. New tokens use the first; tokens with any of them are
    /// accepted. If empty, Kubernetes' in-cluster name of the API is used.
    pub issuers: Vec<String>,
    /// Authentication providers, the CSR signer, flow control, audit logging and encryption at
    /// rest.
    pub security: SecurityConfig,
    /// How much object history is kept. With `None`, a leader deletes the history.
    pub history: Option<HistorySettings>,
    /// Additional gRPC services on the same port, such as the node session. They find the
    /// [`crate::Caller`] in the request's extensions, and must do their own authorization.
    pub extra_routes: Option<axum::Router>,
    /// Appends the metrics of other parts of the process to `/metrics`.
    pub extra_metrics: Option<ExtraMetrics>,
    /// Additional `/readyz` checks for other parts of the process.
    pub extra_checks: Vec<ExtraCheck>,
    /// The memory for clients, which the other ports of the process may share.
    pub client_memory: Budget,
    /// Name of this server in spans, audit IDs and leases.
    pub server_name: String,
}

impl fmt::Debug for ApiConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiConfig")
            .field("listen", &self.listen)
            .field("advertise", &self.advertise)
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

/// Appends metrics in the OpenMetrics text format, without the `# EOF`. Their names must differ
/// from those of the API server's own metrics.
pub type ExtraMetrics = Arc<dyn Fn(&mut String) + Send + Sync>;

/// The reason why a health check failed. Anonymous users can read it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct CheckFailure(pub String);

/// A `/readyz` check: its name, and the function that runs it. If the name starts with
/// `poststarthook/`, the check is a step of the startup, for which `/healthz` waits too.
pub type ExtraCheck = (
    &'static str,
    Arc<dyn Fn() -> Result<(), CheckFailure> + Send + Sync>,
);
