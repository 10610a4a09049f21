//! Scores nodes that already have a pod's images higher (kube-scheduler's ImageLocality plugin).

use k8s_openapi::api::core::v1::Pod;

use super::snapshot::{NodeInfo, Snapshot};

/// Images with a smaller total size are pulled too quickly to matter.
const MIN_THRESHOLD_BYTES: i64 = 23 << 20;
/// The size per container above which the score stops increasing.
const MAX_CONTAINER_THRESHOLD_BYTES: i64 = 1_000 << 20;

/// Returns a score from 0 to 100 for each candidate, or `None` if no node has any of the images.
///
/// An image's size is scaled by the fraction of nodes that have it. Otherwise the first node to
/// pull an image would attract all pods that use it.
pub(super) fn scores(pod: &Pod, candidates: &[&NodeInfo], snapshot: &Snapshot) -> Option<Vec<i64>> {
    let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX).max(1);
    let spec = pod.spec.as_ref()?;
    let containers = || {
        let init_containers = spec.init_containers.iter().flatten();
        spec.containers.iter().chain(init_containers)
    };
    let locations: Vec<_> = containers()
        .filter_map(|c| snapshot.image_sizes(c.image.as_deref()?))
        .collect();
    let max_threshold = MAX_CONTAINER_THRESHOLD_BYTES * count(containers().count());
    let score = |info: &&NodeInfo| {
        let sizes = locations.iter().filter_map(|size_by_node| {
            let size = size_by_node.get(&info.id)?;
            Some(size.saturating_mul(count(size_by_node.len())) / count(snapshot.node_count()))
        });
        let total = sizes.fold(0, i64::saturating_add);
        100 * (total.clamp(MIN_THRESHOLD_BYTES, max_threshold) - MIN_THRESHOLD_BYTES)
            / (max_threshold - MIN_THRESHOLD_BYTES)
    };
    (!locations.is_empty()).then(|| candidates.iter().map(score).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn image_score_depends_on_size_and_spread() {
        let status =
            json!({ "images": [{ "names": ["library/web:latest"], "sizeBytes": 300 << 20 }] });
        let node = |name, has_image: bool| {
            let node =
                json!({ "metadata": { "name": name }, "status": has_image.then_some(&status) });
            Arc::new(from_value(node).unwrap())
        };
        let pod = from_value(
            json!({ "metadata": {}, "spec": { "containers": [{ "name": "c", "image": "web" }] } }),
        )
        .unwrap();
        let mut snapshot = Snapshot::new();
        for name in ["a", "b", "c", "d"] {
            snapshot.upsert_node(node(name, name < "c"));
        }
        let candidates = ["a", "c"].map(|name| snapshot.node(name).unwrap());
        assert_eq!(scores(&pod, &candidates, &snapshot), Some(vec![12, 0]));
        snapshot.upsert_node(node("a", false));
        snapshot.remove_node("b");
        assert_eq!(snapshot.image_sizes("web"), None);
    }
}
