//! The record types of a history other than store operations: header, watch frames, member samples,
//! faults and node events.

use kontiki_experiment::fault::{Damage, FaultKind};
use kontiki_experiment::status::ProbeStatus;
use serde::{Deserialize, Serialize};

use super::address::{AttemptRecord, OwnerRecord};
use super::ops::{Change, ObservedKv, OpRequest, OpResponse};
use super::{Nanos, Op, UsageSample};

/// One line of a history file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Record {
    /// Identifies the run. Always the first record.
    Header(Header),
    /// The set-up has ended, and the run's clock starts. Replaces [`Header::started_ms`].
    Start { wall_ms: i64 },
    /// A client sent a request.
    Invoke {
        /// The operation's ID, which the matching `Return` repeats.
        id: u64,
        client: u16,
        member: usize,
        at: Nanos,
        #[serde(rename = "ask")]
        request: OpRequest,
    },
    /// A client got a response or gave up.
    Return {
        /// The ID from the matching `Invoke`.
        id: u64,
        at: Nanos,
        #[serde(rename = "answer")]
        response: OpResponse,
    },
    /// A complete operation. Used where nothing can crash between the request and the response.
    Op(Op),
    /// The observer saw a change.
    Change(Change),
    /// A frame of a store watch.
    Watch(WatchRecord),
    /// A member reported its status.
    Sample(MemberSample),
    /// A fault injection was attempted.
    Fault(FaultRecord),
    /// A fault healed.
    Heal(HealRecord),
    /// A member's state at the end of the run.
    Final(FinalState),
    /// Activity on a node.
    Node(NodeRecord),
    /// A frame of a list or watch of the Kubernetes API.
    Api(ApiWatchRecord),
    /// A probe, node or pod changed its state.
    Lane(LaneRecord),
    /// A client created a Deployment and waited for its ready endpoint.
    Rollout(RolloutRecord),
    /// A server was asked what `kontiki status` prints.
    Status(StatusSample),
    /// A machine no longer has the floating address.
    Owner(OwnerRecord),
    /// A request to the floating address has ended.
    Attempt(AttemptRecord),
    /// The resources that a machine uses were measured.
    Usage(UsageSample),
    /// A controller made a fenced write.
    Fenced(FencedWrite),
    /// A revision was applied for the first time on any member.
    Applied { at: Nanos, revision: i64 },
    /// The harness observed a violation directly.
    Alarm {
        /// The name of the violated check.
        check: String,
        /// A description of the violation.
        detail: String,
    },
    /// The run finished normally.
    End { at: Nanos },
    /// The evaluation of the run against its plan. Always the last record.
    Conclusion(Conclusion),
}

/// The part of a verdict that depends on the plan or the live cluster.
///
/// It is recorded so that reports and `kontiki chaos check` agree with the verdict that the run
/// printed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conclusion {
    /// Violations of the plan's bounds, as check name and detail.
    pub violations: Vec<(String, String)>,
    /// Attempted faults without proof that they took effect.
    pub unproved: Vec<String>,
    /// Coverage requirements of the plan that were not met.
    pub vacuous: Vec<String>,
    /// Checks that do not affect the verdict, because the plan omits them, or because they failed
    /// and the plan allows that.
    pub excluded: Vec<String>,
    /// The exit code of the user's command, if one ran.
    pub command_exit_code: Option<u8>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub probes: Vec<ProbeResult>,
}

/// The result of one of the user's probes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResult {
    /// What the probe requires.
    pub requirement: String,
    pub status: ProbeStatus,
}

/// The new state of a probe, node or pod. Each of them has a lane in the report's timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneRecord {
    pub at: Nanos,
    pub group: LaneGroup,
    pub name: String,
    pub state: LaneState,
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LaneGroup {
    Probe,
    Node,
    Pod,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LaneState {
    Up,
    /// Starting, terminating or cordoned.
    Degraded,
    Down,
    Gone,
}

/// One Deployment that a client created, and whether its Service got a ready endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutRecord {
    /// When the client sent its first request.
    pub at: Nanos,
    pub namespace: String,
    /// When the client saw a ready endpoint. `None` if it gave up.
    pub ready_at: Option<Nanos>,
    /// The sum of the timeouts of the admission webhooks that match the Deployment's pods.
    pub webhook_timeout: Nanos,
    /// Whether one of these webhooks has `failurePolicy: Fail`.
    pub needs_webhook: bool,
    /// Why the client's last failed request failed. Empty if none did.
    pub error: String,
}

/// The problems that one server reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusSample {
    /// When the request was sent.
    pub at: Nanos,
    pub returned_at: Nanos,
    pub member: usize,
    pub problems: Vec<ReportedProblem>,
    /// The series of the gauge `kontiki_problems` that are above zero. Only some samples scrape it.
    pub alerts: Vec<ReportedProblem>,
    /// Why the server gave no report.
    pub error: Option<String>,
}

/// A problem in a status report. Older versions report neither the machine nor the cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedProblem {
    /// The server or node that is blamed. Empty for the whole cluster.
    pub machine: String,
    pub cause: String,
    pub what: String,
}

impl StatusSample {
    pub fn is_clean(&self) -> bool {
        self.error.is_none() && self.problems.is_empty() && self.alerts.is_empty()
    }
}

/// A write that was fenced by a leadership term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FencedWrite {
    pub revision: i64,
    /// The term in which the writer claimed to act.
    pub term: u64,
    /// The member whose API server executed the write.
    pub member: usize,
}

/// Identifies a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Header {
    /// `sim` or `real`.
    #[serde(rename = "world")]
    pub mode: String,
    /// The plan's name.
    pub plan: String,
    /// The seed that determines the whole run (`sim`), or the choices of clients and faults
    /// (`real`).
    pub seed: u64,
    /// The version or commit under test.
    pub commit: String,
    /// The command that reproduces the run.
    pub replay: String,
    /// The member names, indexed by member number.
    pub members: Vec<String>,
    /// The enabled mutant, or empty if there is none.
    pub mutant: String,
    /// Whether the observer watched every key starting from the empty store. If so, the revisions
    /// of its changes have no gaps.
    pub observes_all: bool,
    /// Real-process mode only: whether no client deleted what a ReplicaSet, Deployment or CronJob
    /// controls or force-deleted a pod, and all agents ran the version under test.
    pub deletions_are_known: bool,
    /// Simulation only: whether backups were restored and compared with the history.
    pub restored_backups: bool,
    /// Whether no faults were requested. Any other run in which no fault took effect does not pass.
    pub baseline: bool,
    /// Wall-clock time of the start, in milliseconds since the Unix epoch; 0 in a simulation.
    pub started_ms: i64,
}

/// A frame of a store watch, or the request that opened the watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRecord {
    /// The watch's ID, unique in the run. A resumed watch gets a new ID.
    pub watch: u64,
    pub client: u16,
    pub member: usize,
    /// When the frame was sent or received.
    pub at: Nanos,
    pub frame: WatchFrame,
}

/// A message on a store watch. The first frame of every watch is [`WatchFrame::Requested`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchFrame {
    /// The client requested the watch.
    #[serde(rename = "asked")]
    Requested(WatchParams),
    /// The server created the watch.
    Created {
        /// The revision in the response header.
        revision: i64,
    },
    /// The server delivered events.
    Events {
        /// The revision in the response header.
        revision: i64,
        events: Vec<ObservedEvent>,
        /// Whether the response continues in the next frame. Only set if the watch requested
        /// `fragment`.
        #[serde(default)]
        fragment: bool,
    },
    /// A progress notification: all matching changes up to `revision` have been delivered.
    Progress {
        /// The revision in the response header.
        revision: i64,
    },
    /// The server cancelled the watch.
    Cancelled {
        /// The compact revision if the watch's start revision has been compacted, otherwise 0.
        #[serde(default)]
        compact: i64,
        /// The cancel reason that the client received.
        #[serde(default)]
        #[serde(rename = "why")]
        reason: String,
    },
    /// The connection broke, or the client closed the watch. This is the last frame.
    Closed,
}

/// The parameters of a watch request (etcd's `WatchCreateRequest`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WatchParams {
    /// The first key of the range.
    pub key: String,
    /// The range end as in etcd: empty for a single key, "\0" for no upper bound.
    pub end: String,
    /// The first revision to deliver, or 0 for changes after the watch is created.
    pub start: i64,
    /// Whether events include the previous key-value pair.
    pub prev: bool,
    /// Whether to filter out puts.
    pub no_put: bool,
    /// Whether to filter out deletions.
    pub no_delete: bool,
    /// Whether large responses may be split.
    pub fragment: bool,
}

/// A watch event as the client received it. The `kv` of a deletion has only the key and the mod
/// revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObservedEvent {
    pub delete: bool,
    /// The key-value pair after the event.
    pub kv: ObservedKv,
    /// The key-value pair before the event, if it was requested and existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev: Option<ObservedKv>,
}

/// A member's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The member is not running or not responding.
    #[default]
    Down,
    Follower,
    Candidate,
    Leader,
    /// A non-voting follower.
    Learner,
}

/// The status that a member reported at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberSample {
    pub at: Nanos,
    pub member: usize,
    /// A counter that increases each time the member starts.
    #[serde(rename = "life")]
    pub incarnation: u32,
    /// The member ID that the member reports, or 0 if not reported. The ID changes when the member
    /// is replaced.
    pub id: u64,
    pub role: Role,
    pub term: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The commit index known to the member, or 0 if not reported.
    pub committed: u64,
    /// The store's revision at this member.
    pub revision: i64,
    /// The hash of the member's state at `hash_revision`, if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<u64>,
    pub hash_revision: i64,
    /// The compact revision of the hash. Hashes are comparable only between members with the same
    /// compact revision.
    pub hash_compact: i64,
}

/// An attempted fault injection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultRecord {
    /// The fault's ID, which the matching [`HealRecord`] repeats.
    pub id: u32,
    pub at: Nanos,
    #[serde(deserialize_with = "kontiki_experiment::migrate::deserialize_kind")]
    pub kind: FaultKind,
    /// The parameters that decide what the fault breaks, such as `api/in`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub variant: String,
    /// The start and end of the failure itself, if the fault also has a preparation or a repair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_effect: Option<(Nanos, Nanos)>,
    /// The affected members.
    pub members: Vec<usize>,
    /// The affected nodes.
    pub nodes: Vec<String>,
    /// The affected pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pods: Vec<String>,
    /// Further details. If not empty, this is the fault's label in the impact table.
    pub detail: String,
    pub outcome: FaultOutcome,
}

/// Whether a fault took effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultOutcome {
    /// The fault took effect.
    Installed {
        /// The evidence that the fault took effect.
        proof: String,
    },
    /// The fault was not injected, for a harmless reason such as the lack of a target.
    Skipped {
        #[serde(rename = "why")]
        reason: String,
    },
    /// It is unknown whether the fault took effect, so the run proves nothing about it.
    Indeterminate {
        /// What is known about the attempt.
        #[serde(rename = "why")]
        reason: String,
    },
}

impl Default for FaultOutcome {
    fn default() -> Self {
        Self::Indeterminate {
            reason: String::new(),
        }
    }
}

/// The end of a fault.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealRecord {
    /// The ID of the [`FaultRecord`].
    pub id: u32,
    pub at: Nanos,
    pub detail: String,
}

impl FaultRecord {
    /// Returns the record of a fault that has no targets and no proof yet.
    pub fn new(kind: FaultKind) -> Self {
        Self {
            id: 0,
            at: 0,
            kind,
            variant: String::new(),
            in_effect: None,
            members: Vec::new(),
            nodes: Vec::new(),
            pods: Vec::new(),
            detail: String::new(),
            outcome: FaultOutcome::default(),
        }
    }

    pub const fn took_effect(&self) -> bool {
        matches!(self.outcome, FaultOutcome::Installed { .. })
    }

    /// Returns when the failure began, after any preparation.
    pub fn onset(&self) -> Nanos {
        self.in_effect.map_or(self.at, |(from, _)| from)
    }

    /// Returns whether the fault may restart the affected processes.
    pub fn restarts_processes(&self) -> bool {
        self.kind.info().damage != Damage::None
    }

    /// Returns whether the fault erases the affected disks, or their newest data.
    pub fn wipes_disks(&self) -> bool {
        self.kind.info().damage == Damage::DataLoss
    }
}

/// A member's keys at the end of the run, read from that member after all faults have healed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FinalState {
    pub member: usize,
    /// The revision of the read.
    pub revision: i64,
    /// The keys of the store workload, in key order.
    pub kvs: Vec<ObservedKv>,
}

/// Activity observed on a node itself. This is ground truth, independent of what the API reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub at: Nanos,
    pub node: String,
    #[serde(rename = "fact")]
    pub activity: NodeActivity,
}

/// Something that happened on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeActivity {
    /// A container started.
    Start {
        uid: String,
        /// The pod's namespace and name.
        pod: String,
        container: String,
    },
    /// A container exited.
    Exit { uid: String, container: String },
    /// The machine is running.
    Up,
    /// The machine is down, including all of its containers.
    Down,
    /// The endpoint addresses to which the node routes a Service.
    Route {
        /// The Service's namespace and name.
        service: String,
        endpoints: Vec<String>,
    },
    /// The addresses that the node's DNS server returns for a Service.
    #[serde(rename = "name")]
    DnsRecord {
        /// The Service's namespace and name.
        service: String,
        addresses: Vec<String>,
    },
    /// A file in a pod's ConfigMap or Secret volume has new content.
    File {
        uid: String,
        volume: String,
        name: String,
        /// The content that a container would read.
        content: String,
    },
    /// A pod's projected volume has a new service account token.
    Token {
        uid: String,
        /// When the token expires.
        expires: Nanos,
    },
    /// A pod's projected volume has a new certificate.
    Certificate {
        uid: String,
        /// When the certificate expires. Zero if it does not belong to the mounted key.
        expires: Nanos,
    },
    /// The node's credentials were used to attempt a change.
    Attempt {
        /// The object's store key.
        key: String,
        /// Text that the object contains if the change was stored. `None` if the attempt was a
        /// deletion.
        marker: Option<String>,
        /// Whether a node may make this change.
        allowed: bool,
    },
    /// A server rejected an [`Attempt`](Self::Attempt) with HTTP 403.
    Refused,
}

/// A frame of a Kubernetes API list, or of the watch that follows the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiWatchRecord {
    /// The session's ID. A session is one informer of one client, across reconnects.
    pub session: u64,
    /// Whether the client uses REST instead of gRPC.
    #[serde(default)]
    pub rest: bool,
    pub member: usize,
    /// When the frame arrived.
    pub at: Nanos,
    pub frame: ApiFrame,
}

/// A message of a Kubernetes API list or watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApiFrame {
    /// A complete list.
    List {
        /// The store key prefix of the listed resource, such as `/registry/pods/`.
        prefix: String,
        /// The list's resource version.
        revision: i64,
        /// The store key and resource version of each object.
        items: Vec<(String, i64)>,
    },
    /// An object was added or changed.
    Put {
        /// The object's store key.
        key: String,
        /// The object's resource version.
        revision: i64,
    },
    /// An object was deleted.
    Delete {
        /// The object's store key.
        key: String,
        /// The resource version of the deletion.
        revision: i64,
    },
    /// A bookmark: all events up to `revision` have been delivered.
    Bookmark {
        /// The resource version.
        revision: i64,
    },
    /// The resource version is too old (410 Gone), so the client must list again.
    Gone,
    /// The connection broke. The client resumes from the last resource version that it saw.
    Closed,
    /// The client dropped the connection right after an event, discarding any data in flight, and
    /// resumes from that event.
    #[serde(rename = "cut")]
    ClientDisconnected,
}
