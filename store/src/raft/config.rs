//! Configuration and startup errors of a Raft member.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::ids::MemberId;
use kontiki_base::net::PeerNet;
use parking_lot::Mutex;

use super::consensus::ApplySink;
use crate::engine::space::SpaceLimits;
use crate::engine::{Engine, EngineError};
use crate::metrics::meter::Meter;
use crate::wal::{WalDisk, WalError, WalOptions};

/// Timeouts, intervals and batch sizes of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timings {
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum and maximum election timeout. An election gets at least the minimum, and more if the
    /// disks are slow. The maximum is the leader lease: a follower that has heard from the leader
    /// within that time votes for no other member.
    pub election: (Duration, Duration),
    /// Timeout for every request to [`Consensus`](super::Consensus).
    pub request: Duration,
    /// Maximum time between engine flushes while the state changes.
    pub flush_interval: Duration,
    /// The engine is also flushed whenever the WAL has grown by this many bytes. This bounds the
    /// replay after a restart.
    pub flush_bytes: u64,
    /// Minimum bytes of already flushed WAL to retain, so that a follower that was briefly offline
    /// needs no snapshot. The `maintenance` module decides when to retain more. A single-member
    /// cluster retains none.
    pub retain_wal_bytes: u64,
    /// Interval at which members compare hashes of recent writes.
    pub hash_check_interval: Duration,
    /// Interval between the starts of full scrub cycles over all stored data. A cycle does not
    /// start until the previous one has finished.
    pub scrub_interval: Duration,
    /// Number of compacted changes scanned, and versions removed, in one sweep step.
    pub sweep_batch: usize,
    /// Pause between sweep steps. A write waits for at most one removal, which takes a millisecond
    /// or two.
    pub sweep_pause: Duration,
}

impl Timings {
    /// Returns the minimum time without leader contact after which a follower campaigns: the leader
    /// lease plus one heartbeat, because other followers may have heard from the leader that much
    /// later.
    pub(super) fn leader_timeout(&self) -> Duration {
        self.election.1 + self.heartbeat
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(700), Duration::from_millis(1000)),
            request: Duration::from_secs(7),
            flush_interval: Duration::from_secs(300),
            flush_bytes: 1 << 30,
            retain_wal_bytes: 128 << 20,
            hash_check_interval: Duration::from_secs(1),
            scrub_interval: Duration::from_secs(600),
            sweep_batch: 1_000,
            sweep_pause: Duration::from_millis(1),
        }
    }
}

/// A member's durable storage.
pub enum Storage {
    /// RocksDB and WAL segments in a dedicated directory, which is created if missing.
    Dir {
        /// The data directory. Its parent must exist.
        path: PathBuf,
        /// Memory settings of the engine.
        engine: crate::engine::rocks::RocksOptions,
        wal: WalOptions,
        /// Never fsyncs the WAL, so a crash of the host can lose or corrupt the data.
        unsafe_no_fsync: bool,
    },
    /// Components supplied by the caller, for tests and the simulator.
    Parts {
        /// Stores the state machine's records.
        engine: Arc<dyn Engine>,
        /// Stores the WAL files.
        disk: Arc<dyn WalDisk>,
        wal: WalOptions,
        /// Directory for snapshot transfers in progress.
        scratch: PathBuf,
        /// The member that owns this storage, once claimed. Replaces the identity file of a real
        /// data directory.
        owner: Arc<Mutex<Option<MemberId>>>,
        /// Runs disk I/O in the calling task instead of on dedicated threads, for runtimes with a
        /// simulated clock.
        inline: bool,
    },
}

/// One entry of `--initial-cluster`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    /// URLs for peer traffic, as `http(s)://host:port`.
    pub peer_urls: Vec<String>,
    /// URLs for client traffic.
    pub client_urls: Vec<String>,
}

/// Configuration of a Raft member.
pub struct RaftConfig {
    /// This member's name. Must be listed in `initial_cluster`.
    pub name: String,
    /// All members at the first start, including this one. Every member of a new cluster gets the
    /// same list. After the first start, the stored membership takes precedence.
    pub initial_cluster: Vec<InitialMember>,
    /// Distinguishes clusters whose members have the same URLs. It is an input to the cluster ID
    /// and all member IDs.
    pub cluster_token: String,
    /// Joins an existing cluster instead of bootstrapping one. The member waits until the cluster
    /// lists its peer URLs.
    pub join: bool,
    /// An explicit member ID, for setups that assign IDs externally. With `None`, see
    /// [`super::member_id`].
    pub id: Option<MemberId>,
    /// The member's storage. Startup takes it out of the `Option`.
    pub storage: Option<Storage>,
    /// Transport to the other members.
    pub net: Arc<dyn PeerNet>,
    /// Clock, timers, randomness.
    pub env: Arc<dyn Env>,
    /// Receives applied batches.
    pub sink: Arc<dyn ApplySink>,
    pub timings: Timings,
    /// Records disk metrics, if set.
    pub meter: Option<Meter>,
    /// An incoming snapshot is rejected if it would leave less free disk space than these limits
    /// require.
    pub space_limits: SpaceLimits,
}

/// The reason why a member failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is inconsistent.
    #[error("configuration: {0}")]
    Config(String),
    /// The engine cannot be opened.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The WAL cannot be opened.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The data directory belongs to another member or cluster, or cannot be used.
    #[error("data directory: {0}")]
    DataDir(String),
    /// Raft failed to start.
    #[error("raft: {0}")]
    Raft(String),
}
