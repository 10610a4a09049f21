//! The levels and schemas that every cluster has, under Kubernetes' names and with its numbers.

use serde_json::{Value, json};

use crate::val::same;

/// The API group of both kinds.
pub const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// The plural name of levels.
pub const LEVELS: &str = "prioritylevelconfigurations";
/// The plural name of schemas.
pub const SCHEMAS: &str = "flowschemas";
/// Paths by which probes ask whether a server lives.
pub const PROBES: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// Name, shares, percent that may be lent, queues, queues of one flow.
const QUEUING: [(&str, u32, u32, u32, u32); 6] = [
    ("system", 30, 33, 64, 6),
    ("node-high", 40, 25, 64, 6),
    ("leader-election", 10, 0, 16, 4),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
    ("global-default", 20, 50, 128, 6),
];

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": name}, "spec": spec})
}

/// The levels.
pub fn levels() -> Vec<Value> {
    let limited = |shares: u32, lendable: u32, response: Value| {
        let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
        json!({"type": "Limited", "limited": limited})
    };
    let fixed = [
        ("exempt", json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}})),
        ("catch-all", limited(5, 0, json!({"type": "Reject"}))),
    ];
    let queuing = QUEUING.map(|(name, shares, lendable, queues, hand)| {
        (name, limited(shares, lendable, json!({"type": "Queue", "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": 50}})))
    });
    fixed.iter().chain(&queuing).map(|(name, spec)| object("PriorityLevelConfiguration", name, spec)).collect()
}

/// The schemas.
pub fn schemas() -> Vec<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let of = |verbs: &[&str], group: &str, resources: &[&str]| json!({"verbs": verbs, "apiGroups": [group], "resources": resources, "namespaces": ["*"], "clusterScope": true});
    let everybody = json!([group("system:unauthenticated"), group("system:authenticated")]);
    let system = json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let (manager, scheduler) = (user("system:kube-controller-manager"), user("system:kube-scheduler"));
    let all = json!({"resourceRules": [of(&["*"], "*", &["*"])], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let probes = json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": PROBES}]});
    let elections = json!({"resourceRules": [of(&["get", "create", "update"], "coordination.k8s.io", &["leases"])]});
    let alive = json!({"resourceRules": [of(&["*"], "", &["nodes", "nodes/status"]), of(&["*"], "coordination.k8s.io", &["leases"])]});
    let table = [
        ("exempt", 1, "exempt", "", json!([group("system:masters")]), &all),
        ("probes", 2, "exempt", "", everybody.clone(), &probes),
        ("system-leader-election", 100, "leader-election", "ByUser", json!([manager, scheduler, system]), &elections),
        ("system-node-high", 400, "node-high", "ByUser", json!([group("system:nodes")]), &alive),
        ("system-nodes", 500, "system", "ByUser", json!([group("system:nodes")]), &all),
        ("kube-controller-manager", 800, "workload-high", "ByNamespace", json!([manager]), &all),
        ("kube-scheduler", 800, "workload-high", "ByNamespace", json!([scheduler]), &all),
        ("kube-system-service-accounts", 900, "workload-high", "ByNamespace", json!([system]), &all),
        ("service-accounts", 9_000, "workload-low", "ByUser", json!([group("system:serviceaccounts")]), &all),
        ("global-default", 9_900, "global-default", "ByUser", everybody.clone(), &all),
        ("catch-all", 10_000, "catch-all", "ByUser", everybody, &all),
    ];
    let schemas = table.map(|(name, precedence, level, by, subjects, rule)| {
        let mut spec = json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level}, "rules": [rule]});
        spec["rules"][0]["subjects"] = subjects;
        if !by.is_empty() {
            spec["distinguisherMethod"] = json!({"type": by});
        }
        object("FlowSchema", name, &spec)
    });
    schemas.into()
}

/// Whether a write changes one of the objects that see to it that administrators get through, and that every request has a level.
pub fn changes_fixed(plural: &str, name: &str, new: &Value, old: &Value) -> bool {
    matches!((plural, name), (_, "catch-all") | (SCHEMAS, "exempt")) && !same(&new["spec"], &old["spec"])
}
