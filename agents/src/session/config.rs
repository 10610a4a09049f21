//! Configuration of the node session service.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Term;
use kontiki_client::ApiConfig;
use tokio::sync::watch;

use super::auth::Authorize;
use super::liveness::Liveness;
use crate::autoscale::AutoscalerState;
use crate::informer::Caches;

/// Configuration of the node session service.
pub struct SessionConfig {
    /// The informer caches of this process.
    pub caches: Arc<Caches>,
    /// `Some(term)` while the local member is the leader and is in contact with a quorum.
    pub leadership: watch::Receiver<Option<Term>>,
    /// While this is false, the server keeps no node sessions or feeds, so that agents use other
    /// servers. It still accepts relayed heartbeats.
    pub is_fit: watch::Receiver<bool>,
    /// Node heartbeats, shared with the controllers.
    pub liveness: Arc<Liveness>,
    /// Usage samples and HPA decisions, shared with the autoscalers.
    pub autoscaling: Arc<AutoscalerState>,
    /// The interval at which agents must send heartbeats. It is sent to them in `Welcome`.
    pub heartbeat_interval: Duration,
    /// The other servers' endpoints, with this server's credentials. Has no endpoints if there are
    /// no other servers.
    pub peers: ApiConfig,
    /// This server's name, for agents' logs.
    pub server: String,
    pub authorize: Authorize,
}

impl std::fmt::Debug for SessionConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionConfig")
            .field("server", &self.server)
            .finish_non_exhaustive()
    }
}
