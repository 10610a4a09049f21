//! Well-known node taints, and toleration matching.

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};

/// The node reports that it is not ready.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// The node has stopped sending heartbeats.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// An administrator has cordoned the node.
pub const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// An administrator has declared the node out of service (non-graceful node shutdown).
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";
/// The taint on a node that is being drained. A new leader uses it to find scale-downs in progress.
pub const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// Returns whether the toleration tolerates the taint (Kubernetes `Toleration.ToleratesTaint`).
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    if (!effect.is_empty() && effect != taint.effect) || (!key.is_empty() && key != taint.key) {
        return false;
    }
    match toleration.operator.as_deref().unwrap_or_default() {
        "Exists" => true,
        "" | "Equal" => {
            !key.is_empty()
                && toleration.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default()
        }
        _ => false,
    }
}

/// Returns the pod's tolerations.
pub fn tolerations(pod: &Pod) -> &[Toleration] {
    pod.spec
        .as_ref()
        .and_then(|s| s.tolerations.as_deref())
        .unwrap_or_default()
}

/// Returns the first `NoSchedule` or `NoExecute` taint that the pod does not tolerate.
pub fn untolerated_taint<'a>(pod: &Pod, node: &'a Node) -> Option<&'a Taint> {
    let taints = node
        .spec
        .as_ref()
        .and_then(|s| s.taints.as_deref())
        .unwrap_or_default();
    let is_hard = |t: &&Taint| t.effect == "NoSchedule" || t.effect == "NoExecute";
    taints
        .iter()
        .filter(is_hard)
        .find(|taint| !tolerations(pod).iter().any(|t| tolerates(t, taint)))
}

/// Returns whether the node has the `out-of-service` taint.
pub fn is_out_of_service(node: &Node) -> bool {
    node.spec
        .iter()
        .flat_map(|s| s.taints.iter().flatten())
        .any(|t| t.key == OUT_OF_SERVICE)
}
