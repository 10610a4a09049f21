//! Store configuration ([`StoreConfig`]) and its validation.
//!
//! - [`buffers`]: memory limits for caches and buffers.

pub mod buffers;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use buffers::BufferSizes;
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_proto::memory::Budget;

use crate::auth::AuthOptions;
use crate::engine::space::{DISK_RESERVE_BYTES, FsFreeSpace, SpaceLimits};
use crate::error::StoreError;
pub use crate::net::listen_url::{ListenUrl, ListenUrlError};
pub use crate::net::tls::{
    PeerTls, Pem, TlsOptions, TlsVersions, cipher_suites, find_cipher_suite,
};
use crate::raft::node::Timings;
pub use crate::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::write::compactor::{CompactionMode, Retention};

/// Size limits for a single client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    pub max_request_bytes: usize,
    /// Maximum number of operations, and of comparisons, in a transaction.
    pub max_txn_ops: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            max_request_bytes: limits::MAX_REQUEST_BYTES,
            max_txn_ops: limits::MAX_TXN_OPS,
        }
    }
}

/// Keepalive settings and limits for client connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionOptions {
    /// How often the server sends an HTTP/2 ping on an idle connection.
    pub keepalive_interval: Duration,
    /// How long the server waits for a ping response before it closes the connection.
    pub keepalive_timeout: Duration,
    /// Maximum number of concurrent streams on one connection, including watch streams.
    pub max_streams: u32,
    /// Maximum number of concurrent connections to one port.
    pub max_connections: usize,
}

impl Default for ConnectionOptions {
    fn default() -> Self {
        Self {
            keepalive_interval: Duration::from_secs(30),
            keepalive_timeout: Duration::from_secs(20),
            max_streams: 16_384,
            max_connections: limits::MAX_CLIENT_CONNECTIONS,
        }
    }
}

/// CORS and `Host` header restrictions for HTTP requests on the client port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpAccess {
    /// Allowed CORS origins, or `*` for all. If empty, no CORS headers are sent.
    pub cors_origins: Vec<String>,
    /// Host names accepted on plaintext ports. Empty or `*` allows any.
    pub allowed_hosts: Vec<String>,
}

/// Lets the value of one key keep clients from saving a snapshot that would be of no use. It does
/// not apply without a quorum, when nobody could change that value.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotVeto {
    pub key: &'static str,
    /// Takes the key's value, and returns why there must be no snapshot.
    pub reason: fn(&[u8]) -> Option<&'static str>,
}

pub struct StoreConfig {
    /// This member's name, which must appear in `initial_cluster`.
    pub name: String,
    /// The data directory. It is created if missing, but its parent must exist.
    pub data_dir: PathBuf,
    /// etcd's `--unsafe-no-fsync`: writes are acknowledged from the page cache.
    pub unsafe_no_fsync: bool,
    /// Client listeners; empty for a store that is only used in process. Port 0 picks a free port.
    pub listen_clients: Vec<ListenUrl>,
    /// Listeners that serve only metrics and health checks.
    pub listen_metrics: Vec<ListenUrl>,
    /// URLs advertised to clients. If empty, the listen addresses are advertised.
    pub advertise_client_urls: Vec<String>,
    /// The peer listener. Port 0 picks a free port, which only works for a single-member cluster.
    pub listen_peer: SocketAddr,
    /// Additional peer listeners.
    pub extra_listen_peers: Vec<SocketAddr>,
    /// Names and peer URLs of all members of a new cluster, including this one; empty for a
    /// single-member cluster.
    pub initial_cluster: Vec<(String, Vec<String>)>,
    /// Distinguishes clusters whose members have the same URLs.
    pub cluster_token: String,
    /// Whether to join an existing cluster and wait to be added to it.
    pub join: bool,
    /// TLS settings for the `https` client and metrics listeners.
    pub client_tls: Option<TlsOptions>,
    /// Keepalive settings and limits for client connections.
    pub connections: ConnectionOptions,
    pub request_limits: RequestLimits,
    pub http_access: HttpAccess,
    /// Whether to record per-method gRPC latency, like etcd's `--metrics=extensive`.
    pub extensive_metrics: bool,
    /// Mutual TLS between members; `None` means plaintext.
    pub peer_tls: Option<PeerTls>,
    /// The keys whose certificates the client and peer ports refuse.
    pub revoked_keys: kontiki_proto::revocation::RevokedKeys,
    pub timings: Timings,
    /// Interval between progress notifications on idle watches that request them. etcd's default is
    /// ten minutes; kubeadm sets five seconds.
    pub progress_notify_interval: Duration,
    /// etcd's `--quota-backend-bytes`: 0 means the default of 2 GiB, and a negative value disables
    /// the quota.
    pub quota_backend_bytes: i64,
    /// A member with fewer free bytes than this is short of space. Writes are rejected while the
    /// other voters are no quorum, and resume automatically when space is freed.
    pub disk_reserve_bytes: u64,
    /// The keys in which the store's client records its own work. If this is set, a store that is
    /// short of disk space still accepts a limited amount of writes to them, lease grants, and
    /// deletes that come with a small put. Otherwise it rejects all of those, as etcd does.
    pub bookkeeping_prefix: Option<&'static str>,
    pub snapshot_veto: Option<SnapshotVeto>,
    /// etcd's `--auto-compaction-mode`, which determines how `auto_compaction_retention` is
    /// interpreted.
    pub auto_compaction_mode: CompactionMode,
    /// etcd's `--auto-compaction-retention`: hours, a duration or a number of revisions. "0"
    /// retains all history.
    pub auto_compaction_retention: String,
    /// If non-zero, overrides the `auto_compaction_*` fields: history older than this is compacted
    /// in small steps.
    pub history_window: Duration,
    /// Size of the history above which less than `history_window` is retained; 0 means no limit.
    /// The free disk space always limits it.
    pub history_max_bytes: u64,
    pub buffer_sizes: BufferSizes,
    /// The memory for the clients of the client ports.
    pub client_memory: Budget,
    /// How long a voter may be unreachable before a standby learner replaces it; `None` disables
    /// auto-heal.
    pub auto_heal_timeout: Option<Duration>,
    /// Token and password settings for client authentication.
    pub auth: AuthOptions,
    /// Source of time, timers, tasks and randomness.
    pub env: Arc<dyn Env>,
}

impl StoreConfig {
    /// Returns the configuration of a single-member cluster on free loopback ports, without TLS.
    pub fn single_node(name: &str, data_dir: PathBuf, env: Arc<dyn Env>) -> Self {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        Self {
            name: name.into(),
            data_dir,
            unsafe_no_fsync: false,
            listen_clients: vec![ListenUrl::plain(loopback)],
            listen_metrics: Vec::new(),
            advertise_client_urls: Vec::new(),
            listen_peer: loopback,
            extra_listen_peers: Vec::new(),
            initial_cluster: Vec::new(),
            cluster_token: "kontiki".into(),
            join: false,
            client_tls: None,
            connections: ConnectionOptions::default(),
            request_limits: RequestLimits::default(),
            http_access: HttpAccess::default(),
            extensive_metrics: false,
            peer_tls: None,
            revoked_keys: Default::default(),
            timings: Timings::default(),
            progress_notify_interval: Duration::from_secs(600),
            quota_backend_bytes: 0,
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            bookkeeping_prefix: None,
            snapshot_veto: None,
            auto_compaction_mode: CompactionMode::Periodic,
            auto_compaction_retention: "0".into(),
            history_window: Duration::ZERO,
            history_max_bytes: 0,
            buffer_sizes: BufferSizes::default(),
            client_memory: Budget::default(),
            auto_heal_timeout: None,
            auth: AuthOptions::default(),
            env,
        }
    }

    /// Returns the retention policy for etcd's automatic compaction.
    pub(crate) fn retention(&self) -> Retention {
        if !self.history_window.is_zero() {
            return Retention::Unlimited;
        }
        // `validate` has already rejected values that do not parse.
        Retention::parse(self.auto_compaction_mode, &self.auto_compaction_retention)
            .unwrap_or(Retention::Unlimited)
    }

    pub(crate) fn space_limits(&self) -> SpaceLimits {
        SpaceLimits {
            quota: SpaceLimits::quota_from_flag(self.quota_backend_bytes),
            reserve: self.disk_reserve_bytes,
            disk: Arc::new(FsFreeSpace(self.data_dir.clone())),
        }
    }

    /// Validates the configuration without any I/O.
    ///
    /// # Errors
    /// Returns [`StoreError::Config`] for the first problem found.
    pub fn validate(&self) -> Result<(), StoreError> {
        let fail = |message: String| Err(StoreError::Config(message));
        if self.name.is_empty() {
            return fail("member name must not be empty".into());
        }
        if !self.initial_cluster.is_empty()
            && !self
                .initial_cluster
                .iter()
                .any(|(name, _)| *name == self.name)
        {
            return fail(format!(
                "member {:?} is not in the initial cluster",
                self.name
            ));
        }
        if let Some((name, _)) = self
            .initial_cluster
            .iter()
            .find(|(_, urls)| urls.is_empty())
        {
            return fail(format!(
                "member {name:?} of the initial cluster has no peer URL"
            ));
        }
        let has_peers = self
            .initial_cluster
            .iter()
            .any(|(name, _)| *name != self.name);
        if has_peers && self.listen_peer.port() == 0 {
            return fail("a member of a cluster needs a fixed peer port".into());
        }
        if let Some(listen) = self
            .listen_clients
            .iter()
            .chain(&self.listen_metrics)
            .find(|l| l.tls && self.client_tls.is_none())
        {
            return fail(format!("{listen} needs a certificate and a key"));
        }
        if self.request_limits.max_request_bytes > limits::MAX_PEER_MESSAGE_BYTES / 2
            || self.request_limits.max_request_bytes == 0
        {
            return fail(format!(
                "max-request-bytes must be between 1 byte and {} bytes",
                limits::MAX_PEER_MESSAGE_BYTES / 2
            ));
        }
        if self.request_limits.max_txn_ops == 0 {
            return fail("max-txn-ops must be at least 1".into());
        }
        if self.progress_notify_interval < Duration::from_millis(100) {
            return fail("watch-progress-notify-interval must be at least 100 ms".into());
        }
        Retention::parse(self.auto_compaction_mode, &self.auto_compaction_retention)
            .map_err(|error| StoreError::Config(error.to_string()))?;
        let (min_election, max_election) = self.timings.election;
        if min_election < self.timings.heartbeat * 3 || max_election <= min_election {
            return fail(
                "the minimum election timeout must be at least 3 heartbeats and below the maximum"
                    .into(),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    fn config() -> StoreConfig {
        StoreConfig::single_node("a", "/nowhere".into(), Arc::new(SystemEnv::new()))
    }

    #[test]
    fn single_node_config_is_valid() {
        config().validate().unwrap();
    }

    #[test]
    fn invalid_configs_are_rejected() {
        let cluster = |names: &[&str]| {
            names
                .iter()
                .map(|n| ((*n).into(), vec!["http://127.0.0.1:1".into()]))
                .collect::<Vec<_>>()
        };
        type Mutation = fn(&mut StoreConfig);
        let cases: [(&str, Mutation); 8] = [
            ("auto compaction retention", |c| {
                c.auto_compaction_retention = "soon".into()
            }),
            ("needs a certificate", |c| c.listen_clients[0].tls = true),
            ("between 1 byte", |c| {
                c.request_limits.max_request_bytes = usize::MAX
            }),
            ("name must not be empty", |c| c.name.clear()),
            ("is not in the initial cluster", |c| {
                c.initial_cluster = vec![("b".into(), vec!["http://127.0.0.1:1".into()])]
            }),
            ("has no peer URL", |c| {
                c.initial_cluster = vec![("a".into(), vec![])]
            }),
            ("at least 100 ms", |c| {
                c.progress_notify_interval = Duration::ZERO
            }),
            ("election timeout", |c| {
                c.timings.election.1 = Duration::ZERO
            }),
        ];
        for (expected, mutate) in cases {
            let mut config = config();
            mutate(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        let mut config = config();
        config.initial_cluster = cluster(&["a", "b"]);
        assert!(
            config
                .validate()
                .unwrap_err()
                .to_string()
                .contains("fixed peer port")
        );
    }
}
