//! The history of a run: one stream of records on one clock, stored in one file.
//!
//! Everything that the checkers need is a [`Record`]: client requests and responses, every watch
//! frame, member status samples, injected faults, and what the nodes actually ran. Simulation and
//! real-process mode write the same records. The checkers read nothing else, so a run can be
//! checked again from its file (`kontiki chaos check`).
//!
//! The file has one JSON record per line. If it is truncated, all complete lines remain valid.

use std::sync::{Arc, OnceLock};

use serde_json::Value;

mod address;
pub(crate) mod display;
pub mod file;
pub mod ops;
pub mod record;
mod usage;

pub use address::{AttemptRecord, FLOATING_MEMBER, OwnerRecord};
pub use file::{HistoryFileError, Recorder};
pub use ops::{
    CONFLICT_PREFIX, Change, Compare, CompareOp, CompareTarget, KvOp, KvOpResult, LeaseOp,
    ObservedKv, Op, OpRequest, OpResponse, RangeQuery,
};
pub use record::{
    ApiFrame, ApiWatchRecord, Conclusion, FaultOutcome, FaultRecord, FencedWrite, FinalState,
    Header, HealRecord, LaneGroup, LaneRecord, LaneState, MemberSample, NodeActivity, NodeRecord,
    ObservedEvent, ProbeResult, Record, ReportedProblem, Role, RolloutRecord, StatusSample,
    WatchFrame, WatchParams, WatchRecord,
};
pub use usage::{Resource, UsageSample};

/// Nanoseconds since the run started, on a monotonic clock shared by all clients, members and
/// faults. With real processes, everything that happens during the set-up has the time 0.
pub type Nanos = u64;

/// Key prefix of Kubernetes objects. Keys outside this prefix and [`INTERNAL_PREFIX`] belong to the
/// store workload.
pub const REGISTRY_PREFIX: &str = "/registry/";

/// Key prefix under which servers store their data about machines and CAs.
pub const INTERNAL_PREFIX: &str = "/kontiki/";

/// The namespace of the pods that nothing may disturb, for the check `service`.
pub const STEADY_NAMESPACE: &str = "chaos-steady";

/// All records of a run, grouped by kind. The records of each kind are in time order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub header: Header,
    /// All operations on the store, in any order.
    pub ops: Vec<Op>,
    /// All changes to the store in revision order, from an observer that missed none. This is the
    /// reference for the order of writes.
    pub changes: Vec<Change>,
    /// All frames of all client watches.
    pub watches: Vec<WatchRecord>,
    /// Status samples that the members reported.
    pub samples: Vec<MemberSample>,
    /// All attempted faults, whether or not they took effect.
    pub faults: Vec<FaultRecord>,
    /// The ends of faults.
    pub heals: Vec<HealRecord>,
    /// The state of each member at the end of the run.
    pub final_states: Vec<FinalState>,
    /// What the nodes actually ran.
    pub node_records: Vec<NodeRecord>,
    /// List and watch frames that Kubernetes API clients received.
    pub api_watches: Vec<ApiWatchRecord>,
    /// The states of probes, nodes and pods, in runs with real containers.
    pub lanes: Vec<LaneRecord>,
    /// The Deployments that the client of the check `service` created.
    pub rollouts: Vec<RolloutRecord>,
    /// The status reports of the servers.
    pub statuses: Vec<StatusSample>,
    /// Which machine had the floating address when.
    pub owners: Vec<OwnerRecord>,
    /// The requests to the floating address.
    pub attempts: Vec<AttemptRecord>,
    /// The resources that each machine used, in a soak run.
    pub usage: Vec<UsageSample>,
    /// Controller writes, in revision order.
    pub fenced_writes: Vec<FencedWrite>,
    /// When each revision of a Kubernetes object was first applied, in modes that can observe this.
    pub applied: Vec<(Nanos, i64)>,
    /// Failures that the harness observed directly, as check name and detail: a panic, a broken
    /// invariant, or a cluster that did not recover.
    pub alarms: Vec<(String, String)>,
    /// When the run ended. `None` if the harness was killed first.
    pub ended_at: Option<Nanos>,
    /// The evaluation of the run against its plan. `None` for simulations and for runs that did not
    /// finish.
    pub conclusion: Option<Conclusion>,
    /// Derived from [`Self::changes`].
    pub objects: ObjectCache,
}

/// The Kubernetes objects of all changes, parsed once and shared by all checks.
#[derive(Clone, Debug, Default)]
pub struct ObjectCache(OnceLock<Vec<Option<Arc<Value>>>>);

/// The cache is derived data, so it does not affect equality.
impl PartialEq for ObjectCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ObjectCache {}

impl History {
    /// Returns the object that each change wrote, or `None` for a deletion, a key that is not a
    /// Kubernetes object, or a value that cannot be parsed.
    ///
    /// The result is cached, so changes added after the first call are not included.
    pub fn objects(&self) -> &[Option<Arc<Value>>] {
        let parse = |change: &Change| {
            serde_json::from_str(change.value.as_deref().filter(|_| change.is_registry())?)
                .ok()
                .map(Arc::new)
        };
        self.objects
            .0
            .get_or_init(|| self.changes.iter().map(parse).collect())
    }

    /// Returns whether a run with real processes has ended without recording the results of its
    /// probes, its command and its recovery.
    pub(crate) fn lacks_conclusion(&self) -> bool {
        self.header.mode == "real" && self.ended_at.is_some() && self.conclusion.is_none()
    }

    /// Returns the latest time in the history.
    pub fn end_time(&self) -> Nanos {
        let ops = self.ops.iter().map(|op| op.ret);
        let rest = self
            .watches
            .iter()
            .map(|w| w.at)
            .chain(self.samples.iter().map(|s| s.at));
        ops.chain(rest)
            .chain(self.heals.iter().map(|h| h.at))
            .chain(self.faults.iter().map(|f| f.at))
            .chain(self.ended_at)
            .max()
            .unwrap_or(0)
    }

    pub fn is_simulated(&self) -> bool {
        self.header.mode == "sim"
    }

    /// Returns when `fault` healed, or the end of the run if it never did.
    pub fn heal_time(&self, fault: &FaultRecord) -> Nanos {
        self.heals
            .iter()
            .filter(|heal| heal.id == fault.id && heal.at >= fault.at)
            .map(|heal| heal.at)
            .min()
            .unwrap_or_else(|| self.end_time())
    }

    /// Returns when the failure itself ended, and the repair of `fault` began.
    pub fn repair_time(&self, fault: &FaultRecord) -> Nanos {
        fault
            .in_effect
            .map_or_else(|| self.heal_time(fault), |(_, until)| until)
    }

    /// Returns whether faults were requested but none took effect. Such a run never passes.
    pub fn lacks_faults(&self) -> bool {
        !self.header.baseline && !self.faults.iter().any(FaultRecord::took_effect)
    }

    /// Returns when the last fault healed, or 0 if no fault took effect.
    pub fn last_heal_time(&self) -> Nanos {
        self.faults
            .iter()
            .filter(|f| matches!(f.outcome, FaultOutcome::Installed { .. }))
            .map(|f| self.heal_time(f))
            .max()
            .unwrap_or(0)
    }
}
