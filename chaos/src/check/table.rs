//! The list of all checks and rules, with the predicates that `kontiki chaos list` and the reports
//! show.

use super::store::{
    durability, lease, linearizability, monotonic, raft, serializable, state_hash, watch,
};
use super::{Outcome, Verdict, growth, harness, kube, users};
use crate::history::History;

/// The definition of a check.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// The name that plans and reports use.
    pub name: &'static str,
    /// The property that must hold, as shown to users.
    pub predicate: &'static str,
    pub evaluator: Evaluator,
}

/// How a check is evaluated.
#[derive(Clone, Copy, Debug)]
pub enum Evaluator {
    /// By a function of the recorded history.
    History(fn(&History) -> Outcome),
    /// By the harness while it runs the plan. The harness records a violation as an alarm. The
    /// function returns the verdict if there is none.
    Harness(fn(&History) -> Verdict),
    /// The check is not evaluated, for this reason.
    NotImplemented(&'static str),
}

/// Every check, in the order in which they are reported.
pub const CHECKS: &[Check] = &[
    Check {
        name: "linearizable",
        predicate: "a single order of all key-value operations explains every response and \
                    respects real time; it is the order of the revisions in the responses",
        evaluator: Evaluator::History(linearizability::check),
    },
    Check {
        name: "serializable",
        predicate: "a serializable read, or a read at an old revision, returns exactly the state \
                    at the revision that it names, and that revision was written before the read \
                    returned",
        evaluator: Evaluator::History(serializable::check),
    },
    Check {
        name: "durable",
        predicate: "a write acknowledged before members lost power, were killed or lost their \
                    disk is in the store at the end of the run",
        evaluator: Evaluator::History(durability::check),
    },
    Check {
        name: "read-your-writes",
        predicate: "after a client writes revision r, its linearizable reads return revision r or \
                    later, and so do its serializable reads from a member that has already \
                    returned r to it",
        evaluator: Evaluator::History(monotonic::check_read_your_writes),
    },
    Check {
        name: "revisions-forward",
        predicate: "the revisions in a member's responses never decrease between restarts of that \
                    member",
        evaluator: Evaluator::History(monotonic::check_revisions_forward),
    },
    Check {
        name: "watch",
        predicate: "every watch is ordered, unique, atomic, reliable, resumable and bookmarkable; \
                    every event matches the watch's range and filters; prev_kv is the state one \
                    revision earlier; a watch from a compacted revision is rejected",
        evaluator: Evaluator::History(watch::check),
    },
    Check {
        name: "lease",
        predicate: "the granted TTL is at least the requested TTL; a lease lasts for its TTL \
                    after its last acknowledged renewal was sent; all its keys are deleted at one \
                    revision; an ended lease never returns; the remaining TTL grows only by \
                    renewal or a leader change",
        evaluator: Evaluator::History(lease::check),
    },
    Check {
        name: "equal-hashes",
        predicate: "all members have the same state hash at the same revision and compact revision",
        evaluator: Evaluator::History(state_hash::check),
    },
    Check {
        name: "raft",
        predicate: "each term has at most one leader; a member's term never decreases, even \
                    across power loss; its applied index and revision never decrease between \
                    restarts; it applies only committed entries",
        evaluator: Evaluator::History(raft::check),
    },
    Check {
        name: "K1",
        predicate: "bind once: a pod's nodeName is set at most once, and its containers run only \
                    on that node",
        evaluator: Evaluator::History(kube::binding::check),
    },
    Check {
        name: "K2",
        predicate: "capacity: at each binding, the requests of the node's non-terminal pods fit \
                    its allocatable resources, and no two of those pods share a host port",
        evaluator: Evaluator::History(kube::capacity::check),
    },
    Check {
        name: "K3",
        predicate: "StatefulSet identity: containers of two pods with the same StatefulSet \
                    ordinal never run at the same time",
        evaluator: Evaluator::History(kube::statefulset::check),
    },
    Check {
        name: "K4",
        predicate: "convergence: at the end of the run, every Deployment and ReplicaSet has \
                    observed its latest generation and has exactly the desired replicas",
        evaluator: Evaluator::History(kube::convergence::check),
    },
    Check {
        name: "K5",
        predicate: "no orphans: at the end of the run, every controller owner reference names an \
                    existing UID, and every running container belongs to an existing pod",
        evaluator: Evaluator::History(kube::orphan::check),
    },
    Check {
        name: "K6",
        predicate: "no wrongful deletion: no controller deletes a ReplicaSet, a running Job or a \
                    replica that its owner still needs",
        evaluator: Evaluator::History(kube::wrongful_delete::check),
    },
    Check {
        name: "K7",
        predicate: "PodDisruptionBudgets: every eviction leaves enough ready pods, counted from \
                    the history",
        evaluator: Evaluator::History(kube::pdb::check),
    },
    Check {
        name: "K8",
        predicate: "accurate endpoints: a ready endpoint refers to a pod that ran within the last \
                    2 s, or 8 s if its node went down and another pod can serve",
        evaluator: Evaluator::History(kube::endpoints::check),
    },
    Check {
        name: "K9",
        predicate: "no lost updates: an object keeps its UID and creation time until it is \
                    deleted, and a stale copy never overwrites it",
        evaluator: Evaluator::History(kube::lost_update::check),
    },
    Check {
        name: "K10",
        predicate: "generation: metadata.generation increases by one if and only if the spec \
                    changes; observedGeneration never exceeds it and never decreases",
        evaluator: Evaluator::History(kube::generation::check),
    },
    Check {
        name: "K11",
        predicate: "informer consistency: a client's list plus the following watch events equals \
                    the store's objects at every resource version that the client receives, and \
                    resource versions never decrease",
        evaluator: Evaluator::History(kube::informer::check),
    },
    Check {
        name: "K12",
        predicate: "fencing: no controller writes with a lower leader term than an earlier \
                    controller write",
        evaluator: Evaluator::History(kube::fencing::check),
    },
    Check {
        name: "K13",
        predicate: "rollout: whenever one of a Deployment's ReplicaSets is scaled up, their \
                    desired replicas total at most replicas + maxSurge",
        evaluator: Evaluator::History(kube::rollout::check),
    },
    Check {
        name: "K14",
        predicate: "node lifecycle: a node is suspected only if a fault blocked its heartbeats, \
                    never because one server or all servers failed; no pod is evicted before its \
                    toleration expires",
        evaluator: Evaluator::History(kube::node_lifecycle::check),
    },
    Check {
        name: "K15",
        predicate: "uniqueness: at every revision, no two non-terminal pods share an IP (unless \
                    their node restarted in between), no two Services share a cluster IP or node \
                    port, and no two objects share a UID",
        evaluator: Evaluator::History(kube::uniqueness::check),
    },
    Check {
        name: "K16",
        predicate: "quota: at each pod creation, the namespace's active pods are within its \
                    ResourceQuotas",
        evaluator: Evaluator::History(kube::admission::check_quotas),
    },
    Check {
        name: "K17",
        predicate: "teardown: a pod's containers stop before its object is removed, unless its \
                    node was down, it was force-deleted, or its Node is deleted and it has no \
                    failover lease",
        evaluator: Evaluator::History(kube::teardown::check),
    },
    Check {
        name: "K18",
        predicate: "every revision has one audit record",
        evaluator: Evaluator::NotImplemented(
            "audit events carry no revision, and neither simulation nor real-process mode records \
             them",
        ),
    },
    Check {
        name: "K19",
        predicate: "pod security: no privileged pod is stored at a revision at which its \
                    namespace forbids privileged pods",
        evaluator: Evaluator::History(kube::admission::check_pod_security),
    },
    Check {
        name: "K20",
        predicate: "no stale routes: no node routes to an address at which no container has run \
                    for 2 s, or 10 s if another node failed and another pod can serve",
        evaluator: Evaluator::History(kube::dataplane::check_stale_routes),
    },
    Check {
        name: "K21",
        predicate: "no empty Services: every node has an endpoint for every Service that has had \
                    a ready pod for 2 s",
        evaluator: Evaluator::History(kube::dataplane::check_missing_endpoints),
    },
    Check {
        name: "K22",
        predicate: "DNS: at the end of the run, every node resolves each Service to its cluster \
                    IP, or to its ready pods if it is headless",
        evaluator: Evaluator::History(kube::dataplane::check_dns),
    },
    Check {
        name: "K23",
        predicate: "workloads: DaemonSets, Jobs and CronJobs never exceed their concurrency \
                    limits; at the end of the run, StatefulSets and DaemonSets are complete, Jobs \
                    have counted each pod once, and every bound PVC has exactly one PV",
        evaluator: Evaluator::History(kube::workloads::check),
    },
    Check {
        name: "K24",
        predicate: "devices: no device is allocated to two ResourceClaims; a pod is bound only \
                    when its claims are allocated and reserved for it, and they stay reserved \
                    until it terminates",
        evaluator: Evaluator::History(kube::devices::check),
    },
    Check {
        name: "K25",
        predicate: "resumed watches: a REST client that disconnects after any event and resumes \
                    from that event's resourceVersion receives every change",
        evaluator: Evaluator::History(kube::rest_watch::check),
    },
    Check {
        name: "K26",
        predicate: "fresh mounts: a running pod's ConfigMap and Secret files are at most 2 \
                    minutes old, and its service account token and certificate are renewed on time",
        evaluator: Evaluator::History(kube::mounts::check),
    },
    Check {
        name: "K27",
        predicate: "terminal phase: a deleted pod on a node reaches the phase Succeeded or \
                    Failed, and no pod is in one of these phases while one of its containers runs, \
                    unless its Node is deleted and it has no failover lease",
        evaluator: Evaluator::History(kube::pod_phase::check),
    },
    Check {
        name: "K28",
        predicate: "node restriction: a node's credentials cannot make a forbidden change, either \
                    through its session or through the API",
        evaluator: Evaluator::History(kube::node_restriction::check),
    },
    Check {
        name: "K29",
        predicate: "no starvation: a pod that fits on any node is bound within 2 s, however many \
                    unschedulable pods are queued before it",
        evaluator: Evaluator::History(kube::starvation::check),
    },
    Check {
        name: "K30",
        predicate: "experiments: through changes of the leader, a chaos experiment keeps the pods \
                    that it chose, deletes those that it reports, finishes, and leaves no cordon",
        evaluator: Evaluator::History(kube::experiments::check),
    },
    Check {
        name: "K31",
        predicate: "idempotency keys: all attempts of a create with one key, on any servers, create \
                    at most one object",
        evaluator: Evaluator::History(kube::idempotency::check),
    },
    Check {
        name: "K32",
        predicate: "device taints: a device with an untolerated taint is not allocated; a pod is \
                    evicted if, and only if, its device has an untolerated NoExecute taint; at the \
                    end of the run, every DeviceTaintRule reports that eviction is over",
        evaluator: Evaluator::History(kube::device_taints::check),
    },
    Check {
        name: "K33",
        predicate: "storage migration: a StorageVersionMigration succeeds, and only after every \
                    object has been written since it started",
        evaluator: Evaluator::History(kube::storage_migration::check),
    },
    Check {
        name: "K34",
        predicate: "load balancer addresses: at the end of the run, every LoadBalancer Service has \
                    its own address from the ranges, on a ready node that can serve it",
        evaluator: Evaluator::History(kube::load_balancer::check),
    },
    Check {
        name: "K35",
        predicate: "no harm on suspicion: for upstream's 50 s, a silent node and its pods stay \
                    Ready, and Services keep their last endpoints; a pod is not deleted in favor \
                    of its spare",
        evaluator: Evaluator::History(kube::harmless::check),
    },
    Check {
        name: "K36",
        predicate: "one writer: a pod and its replacement on another node cannot both write to a \
                    volume, unless Kubernetes would have replaced the pod too; deleting a Node \
                    does not release a pod that has a failover lease",
        evaluator: Evaluator::History(kube::one_writer::check),
    },
    Check {
        name: "autoscale",
        predicate: "replicas stay within the HPA's bounds and do not decrease within the \
                    stabilization window after a scale-up; no node is removed while it has active \
                    pods",
        evaluator: Evaluator::History(kube::autoscale::check),
    },
    Check {
        name: "service",
        predicate: "while a majority of the servers is healthy, every new Deployment has a ready \
                    endpoint within 10 s plus the timeouts of the webhooks that match, no healthy \
                    pod loses its readiness or is replaced, and no healthy node is marked \
                    unreachable",
        evaluator: Evaluator::History(users::service::check),
    },
    Check {
        name: "honest-status",
        predicate: "while a majority of the servers is healthy, the status of every healthy server \
                    names the machine and the cause within 15 s of a fault and blames nothing \
                    else, an alert covers the fault, and the status is clean within 30 s of the \
                    repair",
        evaluator: Evaluator::History(users::honest_status::check),
    },
    Check {
        name: users::stable_leader::NAME,
        predicate: "in a run that keeps creating Deployments, neither load, nor a sick follower, \
                    nor a fault that all servers share causes an election",
        evaluator: Evaluator::History(users::stable_leader::check),
    },
    Check {
        name: users::one_owner::NAME,
        predicate: "no two machines ever have the API's floating address at the same time",
        evaluator: Evaluator::History(users::one_owner::check),
    },
    Check {
        name: growth::NAME,
        predicate: "in the second half of a soak run, the memory, file descriptors, threads and \
                    disk use of no server or node still grow, and neither does the backup location",
        evaluator: Evaluator::History(growth::check),
    },
    Check {
        name: "panic",
        predicate: "no Kontiki component panics and no member stops permanently under faults that \
                    Kontiki is designed to survive",
        evaluator: Evaluator::Harness(harness::at_end),
    },
    Check {
        name: "invariant",
        predicate: "no member violates an internal invariant (`base::invariant`)",
        evaluator: Evaluator::Harness(harness::at_end),
    },
    Check {
        name: "converge",
        predicate: "after the last fault, the cluster serves requests again within the time \
                    limit",
        evaluator: Evaluator::Harness(harness::at_end),
    },
    Check {
        name: "restore",
        predicate: "in a simulation with backups, a restore to any second yields the state at one \
                    revision, which the cluster had during that second, and is refused only if no \
                    backup can have it; a restore of the latest state succeeds, and has the last \
                    change; the oldest revisions expire first; and another cluster's backups stay \
                    as they are",
        evaluator: Evaluator::Harness(harness::restore),
    },
    Check {
        name: "availability",
        predicate: "while the faults are within what the cluster tolerates, writes are \
                    acknowledged again within 10 s of any fault, and within the plan's limits",
        evaluator: Evaluator::Harness(harness::availability),
    },
    Check {
        name: "coverage",
        predicate: "the run did what its plan requires: faults took effect, and operations \
                    succeeded between them",
        evaluator: Evaluator::Harness(harness::at_end),
    },
];

/// The name and predicate of each rule. Checks that verify several properties report violations
/// under these names.
pub(super) const RULES: &[(&str, &str)] = &[
    (
        "lost-write",
        "a write acknowledged at revision r is the change that the store has at r",
    ),
    (
        "phantom",
        "every change was requested by an operation that may have happened, and contains all of \
         that operation's writes",
    ),
    (
        "twice",
        "an operation takes effect at most once, even if its outcome is unknown",
    ),
    (
        "stale-read",
        "a response at revision R shows exactly the state after the changes up to R",
    ),
    (
        "wrong-compare",
        "a compare succeeds if and only if it holds in the state before the operation",
    ),
    (
        "wrong-refusal",
        "a read is rejected as compacted only if its revision was compacted",
    ),
    (
        "real-time",
        "an operation invoked after another one returned comes after it in revision order",
    ),
    (
        "revision-order",
        "the revisions of changes never decrease, and a revision changes each key at most once",
    ),
    (
        "revision-gap",
        "every revision from the first to the last has a change",
    ),
    (
        "wrong-version",
        "a key's create revision and version are consistent with its changes",
    ),
    (
        "ordered",
        "the revisions of a watch's events never decrease",
    ),
    ("unique", "no watch delivers a change twice"),
    ("atomic", "all events of a revision arrive in one response"),
    (
        "reliable",
        "no event is missing between the first and the last event of a watch, and every event is \
         a real change",
    ),
    (
        "resumable",
        "a watch's first event is the first matching change at or after its start revision",
    ),
    (
        "bookmarkable",
        "a progress notification at r means that r exists and all matching changes up to r were \
         delivered; none arrives later",
    ),
    (
        "filter",
        "every event is in the watch's range and passes its filters",
    ),
    (
        "prev",
        "an event's prev_kv is the key's state one revision earlier",
    ),
    (
        "compacted",
        "a watch is cancelled as compacted only if a client requested that compaction and it \
         covers the watch's next revision",
    ),
    ("election-safety", "each term has at most one leader"),
    (
        "double-vote",
        "a member votes for at most one candidate per term, under any fault",
    ),
    (
        "leader-completeness",
        "a new leader has every entry that was known to be committed in earlier terms",
    ),
    (
        "log-matching",
        "log entries with the same index and term are identical on all members",
    ),
    (
        "committed-stays",
        "an entry that one member knew to be committed is the entry that every member has at that \
         index",
    ),
    (
        "log-kept",
        "a member that acknowledged an entry to a leader still has that entry after any restart, \
         if the entry is committed",
    ),
    (
        "term-forward",
        "a member's term never decreases, and no restart resets it below a term in which the \
         member voted",
    ),
    (
        "applied-forward",
        "a member's applied index never decreases, and the member purges no log entries beyond it",
    ),
    (
        "replicas-equal",
        "every revision has the same effect on every member, and members at the same log position \
         have the same state",
    ),
    (
        "members",
        "members that have applied the same entries agree on the voters, and a removed member \
         knows that it was removed",
    ),
    (
        "step-aside",
        "in a simulation, a server that hangs or has a blocked port does not lead 8 s later, \
         unless another fault has hit the servers",
    ),
    (
        "node-copy",
        "in a simulation, a copy of a running node starts no container, and the Node gets the \
         condition DuplicateAgent",
    ),
    (
        "resync",
        "in a simulation, a resync of every controller would write nothing for a key that is not \
         queued anyway",
    ),
    (
        "same-seed",
        "the same seed produces the same run, event by event",
    ),
    (
        "sim",
        "the simulation itself is sound: a killed process leaves nothing behind",
    ),
    (
        "delivered",
        "at the end of the run, an open watch has received every matching change that is at least \
         5 s old",
    ),
    (
        "liveness-progress",
        "if a member has working links to a majority whose disks complete writes, a write succeeds \
         within 15 s plus 25 times the slowest fsync",
    ),
    (
        "liveness-needless-election",
        "a leader is replaced only if another would be clearly better, and not at all once that \
         time has passed: twice with servers, four times with a lossy link",
    ),
    (
        "liveness-clients",
        "within twice that time, a write succeeds through the floating address and through every \
         endpoint of the `kubernetes` Service, and a witness leads only if no server could",
    ),
    (
        "liveness-needless-move",
        "a server that reaches the leader and a majority, and whose disk and webhook are no worse \
         than the others', stays in the Service and keeps the floating address",
    ),
    (
        "upgrade-one-at-a-time",
        "an upgrade never restarts two members at once",
    ),
    (
        "upgrade-quorum",
        "an upgrade does not begin to restart a member that the quorum needs",
    ),
    (
        "upgrade-skew",
        "no node has a later minor version than a member",
    ),
    (
        "upgrade-complete",
        "when an upgrade is complete, every machine has its version for good",
    ),
    (
        "upgrade-final",
        "the data format is raised only when no member can be rolled back to a binary that cannot \
         read it",
    ),
    (
        "upgrade-ends",
        "after the faults, an upgrade finishes or is rolled back without its command, and the next \
         one completes",
    ),
];
