//! The default PriorityLevelConfigurations and FlowSchemas, with upstream's names and values.

use kontiki_tree::{Value, json};

use crate::json::semantic_eq;

/// The API group of both kinds.
pub const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// The resource name of PriorityLevelConfigurations.
pub const PRIORITY_LEVELS: &str = "prioritylevelconfigurations";
/// The resource name of FlowSchemas.
pub const FLOW_SCHEMAS: &str = "flowschemas";
/// The paths of the API server's health probes.
pub const PROBE_PATHS: [&str; 3] = ["/healthz", "/livez", "/readyz"];

/// The levels that queue: name, nominal concurrency shares, lendable percent, queues and hand size.
const QUEUING_LEVELS: [(&str, u32, u32, u32, u32); 6] = [
    ("system", 30, 33, 64, 6),
    ("node-high", 40, 25, 64, 6),
    ("leader-election", 10, 0, 16, 4),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
    ("global-default", 20, 50, 128, 6),
];

fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": kind,
        "metadata": { "name": name },
        "spec": spec,
    })
}

/// Returns the default PriorityLevelConfigurations.
pub fn priority_levels() -> Vec<Value> {
    let limited = |shares: u32, lendable: u32, response: Value| {
        let limited = json!({
            "nominalConcurrencyShares": shares,
            "lendablePercent": lendable,
            "limitResponse": response,
        });
        json!({"type": "Limited", "limited": limited})
    };
    let mandatory = [
        (
            "exempt",
            json!({
                "type": "Exempt",
                "exempt": { "nominalConcurrencyShares": 0, "lendablePercent": 0 },
            }),
        ),
        ("catch-all", limited(5, 0, json!({"type": "Reject"}))),
    ];
    let queuing = QUEUING_LEVELS.map(|(name, shares, lendable, queues, hand_size)| {
        (
            name,
            limited(
                shares,
                lendable,
                json!({
                    "type": "Queue",
                    "queuing": { "queues": queues, "handSize": hand_size, "queueLengthLimit": 50 },
                }),
            ),
        )
    });
    mandatory
        .iter()
        .chain(&queuing)
        .map(|(name, spec)| object("PriorityLevelConfiguration", name, spec))
        .collect()
}

/// Returns the default FlowSchemas.
pub fn flow_schemas() -> Vec<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let resource_rule = |verbs: &[&str], group: &str, resources: &[&str]| {
        json!({
            "verbs": verbs,
            "apiGroups": [group],
            "resources": resources,
            "namespaces": ["*"],
            "clusterScope": true,
        })
    };
    let all_users = json!([
        group("system:unauthenticated"),
        group("system:authenticated")
    ]);
    let kube_system_accounts = json!({
        "kind": "ServiceAccount",
        "serviceAccount": { "namespace": "kube-system", "name": "*" },
    });
    let manager = user("system:kube-controller-manager");
    let scheduler = user("system:kube-scheduler");
    let all_requests = json!({
        "resourceRules": [resource_rule(&["*"], "*", &["*"])],
        "nonResourceRules": [{ "verbs": ["*"], "nonResourceURLs": ["*"] }],
    });
    let probes = json!({"nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": PROBE_PATHS}]});
    let elections = json!({
        "resourceRules": [
            resource_rule(&["get", "create", "update"], "coordination.k8s.io", &["leases"]),
        ],
    });
    let node_health = json!({
        "resourceRules": [
            resource_rule(&["*"], "", &["nodes", "nodes/status"]),
            resource_rule(&["*"], "coordination.k8s.io", &["leases"]),
        ],
    });
    let table = [
        (
            "exempt",
            1,
            "exempt",
            "",
            json!([group("system:masters")]),
            &all_requests,
        ),
        ("probes", 2, "exempt", "", all_users.clone(), &probes),
        (
            "system-leader-election",
            100,
            "leader-election",
            "ByUser",
            json!([manager, scheduler, kube_system_accounts]),
            &elections,
        ),
        (
            "system-node-high",
            400,
            "node-high",
            "ByUser",
            json!([group("system:nodes")]),
            &node_health,
        ),
        (
            "system-nodes",
            500,
            "system",
            "ByUser",
            json!([group("system:nodes")]),
            &all_requests,
        ),
        (
            "kube-controller-manager",
            800,
            "workload-high",
            "ByNamespace",
            json!([manager]),
            &all_requests,
        ),
        (
            "kube-scheduler",
            800,
            "workload-high",
            "ByNamespace",
            json!([scheduler]),
            &all_requests,
        ),
        (
            "kube-system-service-accounts",
            900,
            "workload-high",
            "ByNamespace",
            json!([kube_system_accounts]),
            &all_requests,
        ),
        (
            "service-accounts",
            9_000,
            "workload-low",
            "ByUser",
            json!([group("system:serviceaccounts")]),
            &all_requests,
        ),
        (
            "global-default",
            9_900,
            "global-default",
            "ByUser",
            all_users.clone(),
            &all_requests,
        ),
        (
            "catch-all",
            10_000,
            "catch-all",
            "ByUser",
            all_users,
            &all_requests,
        ),
    ];
    let schemas = table.map(|(name, precedence, level, distinguisher, subjects, rule)| {
        let mut spec = json!({
            "matchingPrecedence": precedence,
            "priorityLevelConfiguration": { "name": level },
            "rules": [rule],
        });
        spec["rules"][0]["subjects"] = subjects;
        if !distinguisher.is_empty() {
            spec["distinguisherMethod"] = json!({"type": distinguisher});
        }
        object("FlowSchema", name, &spec)
    });
    schemas.into()
}

/// Returns whether an update changes the spec of a mandatory object. The `exempt` FlowSchema
/// guarantees access for administrators, and the `catch-all` objects guarantee that every request
/// has a priority level.
pub fn changes_mandatory_spec(plural: &str, name: &str, new: &Value, old: &Value) -> bool {
    matches!((plural, name), (_, "catch-all") | (FLOW_SCHEMAS, "exempt"))
        && !semantic_eq(&new["spec"], &old["spec"])
}
