//! The custom resources `Experiment` and `ClusterExperiment`, and their RBAC objects.

use serde_json::{Value, json};

use crate::author;

pub const GROUP: &str = "chaos.kontiki.dev";
pub const VERSION: &str = "v1";
/// The plural name of the namespaced resource.
pub const EXPERIMENTS: &str = "experiments";
/// The plural name of the cluster-scoped resource.
pub const CLUSTER_EXPERIMENTS: &str = "clusterexperiments";
/// The ClusterRole that a RoleBinding grants to let someone run experiments in a namespace.
pub const ROLE: &str = "kontiki:experimenter";

/// Returns the REST path of the experiments in a namespace, or of the cluster-scoped ones.
pub fn collection_path(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("/apis/{GROUP}/{VERSION}/namespaces/{namespace}/{EXPERIMENTS}"),
        None => format!("/apis/{GROUP}/{VERSION}/{CLUSTER_EXPERIMENTS}"),
    }
}

/// Returns the REST path and content of each object that a cluster with experiments has.
pub fn objects() -> [(String, Value); 5] {
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": { "name": ROLE },
        "rules": [{
            "apiGroups": [GROUP],
            "resources": [EXPERIMENTS],
            "verbs": ["get", "list", "watch", "create", "update", "patch", "delete"],
        }],
    });
    let [action_role, action_binding] = action_rights();
    [
        action_role,
        action_binding,
        definition("Experiment", EXPERIMENTS, "Namespaced"),
        definition("ClusterExperiment", CLUSTER_EXPERIMENTS, "Cluster"),
        (
            format!("/apis/rbac.authorization.k8s.io/v1/clusterroles/{ROLE}"),
            role,
        ),
    ]
}

/// Returns the ClusterRole with what experiments do, and its binding to [`author::GROUP`].
fn action_rights() -> [(String, Value); 2] {
    const RBAC: &str = "rbac.authorization.k8s.io";
    let name = author::GROUP;
    let rule = |verb: &str, group: &str, resources: &[&str]| json!({ "verbs": [verb], "apiGroups": [group], "resources": resources });
    let role = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": "ClusterRole",
        "metadata": { "name": name },
        "rules": [
            // A probe can ask for a condition of any resource.
            rule("get", "*", &["*"]),
            rule("list", "", &["pods", "services"]),
            rule("delete", "", &["pods"]),
            rule("create", "", &["pods/eviction", "pods/exec", "pods/portforward"]),
            rule("patch", "", &["nodes"]),
        ],
    });
    let binding = json!({
        "apiVersion": format!("{RBAC}/v1"),
        "kind": "ClusterRoleBinding",
        "metadata": { "name": name },
        "roleRef": { "apiGroup": RBAC, "kind": "ClusterRole", "name": name },
        "subjects": [{ "apiGroup": RBAC, "kind": "Group", "name": name }],
    });
    [("clusterroles", role), ("clusterrolebindings", binding)]
        .map(|(plural, object)| (format!("/apis/{RBAC}/v1/{plural}/{name}"), object))
}

fn definition(kind: &str, plural: &str, scope: &str) -> (String, Value) {
    let name = format!("{plural}.{GROUP}");
    let path = format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}");
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": name },
        "spec": {
            "group": GROUP,
            "scope": scope,
            "names": { "kind": kind, "plural": plural },
            "versions": [{
                "name": VERSION,
                "served": true,
                "storage": true,
                "subresources": { "status": {} },
                "additionalPrinterColumns": [
                    { "name": "Phase", "type": "string", "jsonPath": ".status.phase" },
                    { "name": "Started", "type": "date", "jsonPath": ".status.startTime" },
                    { "name": "Message", "type": "string", "jsonPath": ".status.message" },
                ],
                "schema": { "openAPIV3Schema": schema() },
            }],
        },
    });
    (path, definition)
}

/// Admission validates the spec with [`crate::validate`], so the schema only documents it.
fn schema() -> Value {
    let object = |description: &str| {
        json!({
            "type": "object",
            "description": description,
            "x-kubernetes-preserve-unknown-fields": true,
        })
    };
    let mut spec = object("What to inject and check. It cannot be changed.");
    spec["properties"] = json!({
        "schedule": {
            "type": "array",
            "description": "The faults to inject. `kontiki chaos list` names them.",
            "items": object("An entry with `fault`, `where`, `when`, `for` and `id`."),
        },
        "probes": {
            "type": "array",
            "description": "The checks that decide the verdict. A failing one ends all faults.",
            "items": object("A probe with `name`, `check`, and optionally its thresholds."),
        },
        "duration": { "type": "string", "description": "For how long faults are started." },
        "seed": { "type": "integer", "description": "Seed for the random choices." },
        "cron": { "type": "string", "description": "A cron schedule in UTC on which to repeat." },
    });
    json!({
        "type": "object",
        "description": "A chaos experiment: faults on pods and API clients, and probes.",
        "required": ["spec"],
        "properties": { "spec": spec, "status": object("The author, and the latest run.") },
    })
}
