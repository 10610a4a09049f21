//! The JSON status report that a server returns for its cluster. Fields may only be added, because
//! the CLI and the servers can have different versions.

use std::collections::BTreeMap;

use kontiki_base::problem::Cause;
use serde::{Deserialize, Serialize};

/// The URL path at which servers serve the report.
pub const STATUS_PATH: &str = "/console/status";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StatusReport {
    /// Name of the reporting server.
    pub(crate) server: String,
    /// The reporting server's clock, in seconds since the epoch.
    pub now: i64,
    pub members: Vec<Member>,
    pub nodes: Vec<Node>,
    pub problems: Vec<Problem>,
    /// The most recent elections, oldest first.
    pub(crate) elections: Vec<Election>,
}

impl StatusReport {
    /// Returns whether the reporting server sees no changes, so that its view of the nodes is old.
    pub fn is_stale(&self) -> bool {
        self.problems.iter().any(|problem| {
            let is_own = problem.machine.is_empty() || problem.machine == self.server;
            is_own && (problem.cause == Cause::NoQuorum || problem.cause == Cause::NoLeader)
        })
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Election {
    pub(crate) term: u64,
    /// Milliseconds since the epoch.
    pub(crate) at_ms: i64,
    pub(crate) leader: String,
    pub(crate) cause: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    #[default]
    Follower,
    Learner,
    Down,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Member {
    pub name: String,
    /// The member's peer URLs, separated by commas.
    pub address: String,
    pub role: Role,
    pub votes: bool,
    /// `None` for a member that is down.
    pub vitals: Option<Vitals>,
    /// Whether the server leaves clients to fitter ones.
    pub unfit: bool,
    /// `None` for a member that is down or has no `--floating-address`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub floating_address: Option<FloatingAddress>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FloatingAddress {
    pub address: String,
    /// Whether this member holds it.
    pub held: bool,
}

/// The health measurements that a member reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Vitals {
    pub version: String,
    pub term: u64,
    /// The name of the leader that it follows, or its own if it leads. Empty if it has no leader.
    pub(crate) leader: String,
    pub applied: u64,
    /// Number of entries behind the most advanced member.
    pub lag: u64,
    pub db_bytes: u64,
    /// Average latency of recent WAL fsyncs.
    pub sync_micros: i64,
    /// Lower bound on how far its clock is ahead of the reporting server's; negative if it is
    /// behind.
    pub(crate) skew_ms: i64,
    /// Start and end of its certificate's validity, in seconds since the epoch.
    pub certificate: Option<(i64, i64)>,
    /// In bytes.
    pub memory_budget: u64,
    /// Bytes used by each consumer.
    pub memory: BTreeMap<String, u64>,
    /// Its fatal error, if any, and the active store alarms.
    pub(crate) troubles: Vec<String>,
    /// `None` if it takes no scheduled backups.
    pub backup: Option<Backup>,
}

/// The state of a server's scheduled backups. Times are seconds since the epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Backup {
    /// A directory or an `s3://` URL.
    pub location: String,
    pub interval_seconds: i64,
    /// When the server started.
    pub(crate) started: i64,
    /// When the newest snapshot at the location was taken.
    pub newest: Option<i64>,
    /// When the server last proved that the newest backup restores.
    pub verified: Option<i64>,
    /// Whether the latest attempt failed.
    pub failing: bool,
    /// The latest failure since the server started, even if a later attempt succeeded.
    pub last_failure: Option<i64>,
    pub last_error: String,
}

/// Formats the time between `then` and `now`, such as `5 min ago`.
pub fn format_age(then: i64, now: i64) -> String {
    match (now - then).max(0) {
        seconds @ ..120 => format!("{seconds} s ago"),
        seconds @ ..7_200 => format!("{} min ago", seconds / 60),
        seconds @ ..172_800 => format!("{} h ago", seconds / 3_600),
        seconds => format!("{} days ago", seconds / 86_400),
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Node {
    pub name: String,
    pub ready: bool,
    /// Whether the node is silent but not marked unreachable yet.
    pub suspected: bool,
    pub cordoned: bool,
    pub address: String,
    pub cpu: String,
    pub memory: String,
    pub version: String,
    /// Descriptions of its abnormal conditions, phrased to follow the node's name.
    pub(crate) troubles: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The server or node that has the problem. Empty if it concerns the whole cluster.
    pub machine: String,
    /// The name of a [`Cause`], possibly of one that only a newer version knows.
    pub cause: String,
    /// Description of the problem.
    pub what: String,
    /// Suggested remedy.
    pub cure: String,
}

impl Problem {
    pub fn new(machine: &str, cause: Cause, what: String, cure: impl Into<String>) -> Self {
        Self {
            machine: machine.into(),
            cause: cause.name().into(),
            what,
            cure: cure.into(),
        }
    }
}
