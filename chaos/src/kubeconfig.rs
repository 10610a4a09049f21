//! Renders the kubeconfig that the user's commands get.

use serde_json::{Value, json};

/// Returns a kubeconfig with one context. `cluster` and `user` hold the settings of the entries
/// with those names.
pub(crate) fn render(cluster: &Value, user: &Value, namespace: &str) -> String {
    let context = json!({"cluster": "chaos", "user": "chaos", "namespace": namespace});
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "chaos",
        "clusters": [{"name": "chaos", "cluster": cluster}],
        "users": [{"name": "chaos", "user": user}],
        "contexts": [{"name": "chaos", "context": context}],
    });
    format!("{config:#}\n")
}
