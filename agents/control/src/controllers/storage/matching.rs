//! Selects the existing PV that best matches a PVC (upstream's `FindMatchingVolume`).

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm,
};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::pv_helpers::{
    claim_ref, class_of_pv, class_of_pvc, is_accessible_from, is_block, is_reserved_for,
    pv_capacity_bytes, pvc_request_bytes,
};
use crate::{meta, selector};

/// The PVs that [`find_matching_volume`] considers.
#[derive(Clone, Copy, Debug)]
pub enum MatchScope<'a> {
    All,
    /// Only PVs that are pre-bound to the PVC. The scheduler chooses among the others once a pod
    /// uses the PVC.
    PreBound,
    /// Only PVs that are accessible from this node.
    OnNode(&'a Node),
}

/// Returns whether the PV and the PVC are both raw block volumes, or both file systems.
pub(super) fn has_same_volume_mode(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> bool {
    let mode = pvc.spec.as_ref().and_then(|s| s.volume_mode.as_deref());
    is_block(pv) == (mode == Some("Block"))
}

/// Returns whether the PV has every access mode that the PVC requests.
fn has_access_modes(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> bool {
    let offered = pv.spec.as_ref().and_then(|s| s.access_modes.as_deref());
    let requested = pvc.spec.as_ref().and_then(|s| s.access_modes.as_deref());
    let is_offered = |mode| offered.unwrap_or_default().contains(mode);
    requested.unwrap_or_default().iter().all(is_offered)
}

/// Returns the reason why the PV does not satisfy the PVC, or `None` if it does (upstream's
/// `checkVolumeSatisfyClaim`).
pub fn find_mismatch(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> Option<&'static str> {
    let (Some(pv_spec), Some(pvc_spec)) = (&pv.spec, &pvc.spec) else {
        return Some("the PV or the PVC has no spec");
    };
    if meta::is_deleting(&pv.metadata) {
        Some("the PV is being deleted")
    } else if pv_capacity_bytes(pv) < pvc_request_bytes(pvc) {
        Some("requested PV is too small")
    } else if class_of_pvc(pvc) != class_of_pv(pv) {
        Some("storageClassName does not match")
    } else if pv_spec
        .volume_attributes_class_name
        .as_deref()
        .unwrap_or_default()
        != pvc_spec
            .volume_attributes_class_name
            .as_deref()
            .unwrap_or_default()
    {
        Some("volumeAttributesClassName does not match")
    } else if !has_same_volume_mode(pv, pvc) {
        Some("incompatible volumeMode")
    } else if !has_access_modes(pv, pvc) {
        Some("incompatible accessMode")
    } else {
        None
    }
}

/// Returns whether the node satisfies the StorageClass's `allowedTopologies`.
pub fn is_topology_allowed(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let matches_term = |term: &TopologySelectorTerm| {
        let mut requirements = term.match_label_expressions.iter().flatten();
        requirements.all(|r| {
            meta::label(&node.metadata, &r.key)
                .is_some_and(|value| r.values.iter().any(|v| v == value))
        })
    };
    terms.is_empty() || terms.iter().any(matches_term)
}

/// Returns the PV that is pre-bound to the PVC, or else the smallest PV that satisfies it.
/// `excluded` names the PVs that were already chosen for other PVCs.
pub fn find_matching_volume<'a>(
    pvc: &PersistentVolumeClaim,
    pvs: impl Iterator<Item = &'a Arc<PersistentVolume>>,
    scope: MatchScope<'_>,
    excluded: &[&str],
) -> Option<&'a Arc<PersistentVolume>> {
    let pvc_spec = pvc.spec.as_ref()?;
    let is_accessible = |pv: &PersistentVolume| {
        if let MatchScope::OnNode(node) = scope {
            is_accessible_from(node, pv)
        } else {
            true
        }
    };
    // The binder saves versatile PVs for the PVCs that need them. The scheduler goes by size alone.
    let rank = |pv: &PersistentVolume| {
        let modes = pv.spec.as_ref().and_then(|s| s.access_modes.as_ref());
        let modes = modes.filter(|_| matches!(scope, MatchScope::All));
        (modes.map(Vec::len), pv_capacity_bytes(pv))
    };
    let mut best = None;
    for pv in pvs {
        let is_unclaimed = claim_ref(pv).is_none();
        if meta::is_deleting(&pv.metadata)
            || excluded.contains(&meta::name(&pv.metadata))
            || !(is_unclaimed || is_reserved_for(pv, pvc))
        {
            continue;
        }
        if !is_unclaimed {
            // A pre-bound PV does not have to match the PVC's StorageClass or selector.
            if has_same_volume_mode(pv, pvc)
                && has_access_modes(pv, pvc)
                && pv_capacity_bytes(pv) >= pvc_request_bytes(pvc)
            {
                return is_accessible(pv).then_some(pv);
            }
            continue;
        }
        let selected = pvc_spec
            .selector
            .as_ref()
            .is_none_or(|s| selector::matches(s, pv.metadata.labels.as_ref()));
        let is_candidate = !matches!(scope, MatchScope::PreBound)
            && selected
            && find_mismatch(pv, pvc).is_none()
            && is_accessible(pv);
        if is_candidate && best.is_none_or(|(best_rank, _)| rank(pv) < best_rank) {
            best = Some((rank(pv), pv));
        }
    }
    best.map(|(_, pv)| pv)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn new_pvc(overrides: Value) -> PersistentVolumeClaim {
        let mut merged_spec = json!({
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "a",
            "resources": { "requests": { "storage": "5Gi" } },
        });
        merged_spec
            .as_object_mut()
            .unwrap()
            .extend(overrides.as_object().unwrap().clone());
        serde_json::from_value(json!({
            "metadata": { "name": "c", "namespace": "d", "uid": "u" },
            "spec": merged_spec,
        }))
        .unwrap()
    }

    fn new_pv(name: &str, size: &str, overrides: Value) -> Arc<PersistentVolume> {
        let mut merged_spec = json!({
            "accessModes": ["ReadWriteOnce", "ReadOnlyMany"],
            "storageClassName": "a",
            "capacity": { "storage": size },
        });
        merged_spec
            .as_object_mut()
            .unwrap()
            .extend(overrides.as_object().unwrap().clone());
        Arc::new(
            serde_json::from_value(json!({
                "metadata": { "name": name, "labels": { "disk": name } },
                "spec": merged_spec,
            }))
            .unwrap(),
        )
    }

    #[test]
    fn find_matching_volume_picks_smallest_match() {
        let affinity_to = |host: &str| {
            let term = json!({
                "matchExpressions": [{ "key": "host", "operator": "In", "values": [host] }],
            });
            json!({ "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } })
        };
        let pvs = [
            new_pv("small", "4Gi", json!({})),
            new_pv("large", "50Gi", json!({})),
            new_pv("fits", "6Gi", affinity_to("n1")),
            new_pv("block", "5Gi", json!({ "volumeMode": "Block" })),
            new_pv("other", "5Gi", json!({ "storageClassName": "b" })),
            new_pv(
                "theirs",
                "5Gi",
                json!({ "claimRef": { "namespace": "d", "name": "x" } }),
            ),
            new_pv(
                "old",
                "5Gi",
                json!({ "claimRef": { "namespace": "d", "name": "c", "uid": "earlier" } }),
            ),
            new_pv(
                "meant",
                "40Gi",
                json!({ "storageClassName": "", "claimRef": { "namespace": "d", "name": "mine" } }),
            ),
        ];
        let node = |host: &str| {
            serde_json::from_value::<Node>(
                json!({ "metadata": { "name": host, "labels": { "host": host } } }),
            )
            .unwrap()
        };
        let n1 = node("n1");
        let n2 = node("n2");
        let mut prebound_pvc = new_pvc(json!({}));
        prebound_pvc.metadata.name = Some("mine".into());
        let cases = [
            (new_pvc(json!({})), MatchScope::All, vec![], Some("fits")),
            (
                new_pvc(json!({})),
                MatchScope::All,
                vec!["fits"],
                Some("large"),
            ),
            (
                new_pvc(json!({})),
                MatchScope::OnNode(&n1),
                vec![],
                Some("fits"),
            ),
            (
                new_pvc(json!({})),
                MatchScope::OnNode(&n2),
                vec![],
                Some("large"),
            ),
            (new_pvc(json!({})), MatchScope::PreBound, vec![], None),
            (
                new_pvc(json!({ "volumeMode": "Block" })),
                MatchScope::All,
                vec![],
                Some("block"),
            ),
            (
                new_pvc(json!({ "accessModes": ["ReadWriteMany"] })),
                MatchScope::All,
                vec![],
                None,
            ),
            (
                new_pvc(json!({ "selector": { "matchLabels": { "disk": "large" } } })),
                MatchScope::All,
                vec![],
                Some("large"),
            ),
            (
                new_pvc(json!({ "storageClassName": "b" })),
                MatchScope::All,
                vec![],
                Some("other"),
            ),
            (
                new_pvc(json!({ "storageClassName": null })),
                MatchScope::All,
                vec![],
                None,
            ),
            (prebound_pvc.clone(), MatchScope::All, vec![], Some("meant")),
            (prebound_pvc, MatchScope::PreBound, vec![], Some("meant")),
        ];
        for (i, (pvc, scope, excluded, expected)) in cases.into_iter().enumerate() {
            let found = find_matching_volume(&pvc, pvs.iter(), scope, &excluded)
                .map(|pv| meta::name(&pv.metadata));
            assert_eq!(found, expected, "case {i}");
        }
    }
}
