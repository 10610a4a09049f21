//! The RBAC objects for agents of version 0.2.0 and earlier, which watch all pods and Nodes.
//!
//! A node reports its own version. So the binding is made only once, when a cluster gets its first
//! server that restricts nodes, and the existence of the ClusterRole records that.

use kontiki_registry::json::str_at;
use kontiki_registry::rbac::GROUP;
use kontiki_tree::{Value, json};

use crate::error::Result;
use crate::storage::{Storage, Target};

const NAME: &str = "kontiki:legacy-agents";

/// Returns the resource and content of each object to create, in order.
pub(super) async fn missing_objects(storage: &Storage) -> Result<Vec<(&'static str, Value)>> {
    let role = Target::new(&storage.builtin_type(GROUP, "v1", "clusterroles"), "", NAME);
    if storage.read_fresh(&role).await?.value.is_some() {
        return Ok(Vec::new());
    }
    let nodes = storage.list_cached_objects("", "nodes", None).await?;
    let subjects = Vec::from_iter(nodes.iter().filter_map(|node| legacy_user(&node.value())));
    let api_version = format!("{GROUP}/v1");
    let mut objects = Vec::new();
    if !subjects.is_empty() {
        let binding = json!({
            "apiVersion": api_version,
            "kind": "ClusterRoleBinding",
            "metadata": {"name": NAME},
            "roleRef": {"kind": "ClusterRole", "name": NAME},
            "subjects": subjects,
        });
        objects.push(("clusterrolebindings", binding));
    }
    let verbs = ["get", "list", "watch"];
    let role = json!({
        "apiVersion": api_version,
        "kind": "ClusterRole",
        "metadata": {"name": NAME},
        "rules": [{"apiGroups": [""], "resources": ["nodes", "pods"], "verbs": verbs}],
    });
    objects.push(("clusterroles", role));
    Ok(objects)
}

fn legacy_user(node: &Value) -> Option<Value> {
    let version = str_at(node, &["status", "nodeInfo", "kubeletVersion"]);
    let name = format!("system:node:{}", str_at(node, &["metadata", "name"]));
    version
        .starts_with("v1.36.0+kontiki")
        .then(|| json!({"kind": "User", "name": name}))
}
