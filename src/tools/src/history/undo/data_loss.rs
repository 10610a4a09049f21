//! The writes of an undo that would destroy data which no later undo can bring back.

use std::ops::Range;

use anyhow::{Context as _, Result};
use kontiki_client::json::{list_at, str_at};
use serde_json::Value;

use super::cascade::{self, RECLAIM_POLICY};
use crate::history::client::HistoryClient;
use crate::history::object::ObjectId;

/// Returns whether deleting an object deletes other objects, or the contents of a volume or of a
/// snapshot.
pub(super) fn holds_other_data(id: &ObjectId) -> bool {
    let is_snapshot =
        id.group.ends_with("snapshot.storage.k8s.io") && !id.resource.ends_with("classes");
    cascade::is_container(id)
        || id.is("", "persistentvolumeclaims")
        || id.is("", "persistentvolumes")
        || is_snapshot
}

/// Returns why deleting an object may lose more than its manifest.
pub(super) fn risk_of_deletion(id: &ObjectId, object: &Value) -> Option<&'static str> {
    let is_custom = id.group.contains('.')
        && !id.group.ends_with(".k8s.io")
        && !id.group.ends_with("kontiki.dev");
    if id.is("", "secrets") {
        Some("it may hold the only copy of a key")
    } else if is_custom && !list_at(object, &["metadata", "finalizers"]).is_empty() {
        Some("its operator may delete data along with it")
    } else {
        None
    }
}

pub(super) fn ordinals(set: &Value) -> Range<i64> {
    let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    start..start + set["spec"]["replicas"].as_i64().unwrap_or(0)
}

/// Returns the replica of a StatefulSet to which a PVC with this name belongs.
pub(super) fn ordinal_of_pvc(set: &Value, pvc: &str) -> Option<i64> {
    let name = |object| str_at(object, &["metadata", "name"]);
    let mut templates = list_at(set, &["spec", "volumeClaimTemplates"]).iter();
    templates.find_map(|template| {
        let prefix = format!("{}-{}-", name(template), name(set));
        pvc.strip_prefix(&prefix)?.parse().ok()
    })
}

/// Returns why `live` must not be replaced with `wanted`: a controller would then delete a volume.
pub(super) async fn obstacle_to_update(
    client: &HistoryClient,
    id: &ObjectId,
    live: &Value,
    wanted: &Value,
) -> Result<Option<String>> {
    if id.is("apps", "statefulsets") {
        let pvcs = pvcs_deleted_by_scale_down(client, id, live, wanted).await?;
        return Ok((!pvcs.is_empty()).then(|| {
            format!(
                "scaling down {id} would delete the PVCs {}, because it has whenScaled: Delete; if \
                 you mean that, change it with kubectl",
                pvcs.join(", ")
            )
        }));
    }
    Ok(
        (id.is("", "persistentvolumes") && is_reclaimed(live, wanted)).then(|| {
            format!(
                "changing {id} would delete its data, because of the reclaim policy Delete; if you \
             mean that, change it with kubectl"
            )
        }),
    )
}

fn is_reclaimed(live: &Value, wanted: &Value) -> bool {
    let deletes = |pv: &Value| pv["spec"][RECLAIM_POLICY] == "Delete";
    let claim = |pv: &Value| pv["spec"]["claimRef"]["uid"].clone();
    let is_released =
        claim(wanted) != claim(live) || live["status"]["phase"] != "Bound" && !deletes(live);
    deletes(wanted) && claim(wanted).is_string() && is_released
}

async fn pvcs_deleted_by_scale_down(
    client: &HistoryClient,
    id: &ObjectId,
    live: &Value,
    wanted: &Value,
) -> Result<Vec<String>> {
    let deletes =
        |set: &Value| set["spec"]["persistentVolumeClaimRetentionPolicy"]["whenScaled"] == "Delete";
    // The pods of an earlier scale-down may still be there when the policy changes.
    let is_doomed =
        |n: i64| !ordinals(wanted).contains(&n) && (ordinals(live).contains(&n) || !deletes(live));
    if !deletes(wanted) || deletes(live) && ordinals(live) == ordinals(wanted) {
        return Ok(Vec::new());
    }
    let path = ObjectId::new("", "persistentvolumeclaims", &id.namespace, "").path("v1");
    let pvcs = client.kube.get(&path).await;
    let pvcs = pvcs.with_context(|| format!("cannot tell which PVCs {id} would delete"))?;
    let names = list_at(&pvcs, &["items"])
        .iter()
        .map(|pvc| str_at(pvc, &["metadata", "name"]));
    let doomed = names.filter(|name| ordinal_of_pvc(live, name).is_some_and(is_doomed));
    Ok(doomed.map(String::from).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_is_reclaimed_if_it_ends_up_released_with_the_policy_delete() {
        let pv = |policy: &str, claim: &str, phase: &str| json!({"spec": {RECLAIM_POLICY: policy, "claimRef": {"uid": claim}}, "status": {"phase": phase}});
        for (live, policy, claim, expected) in [
            (pv("Retain", "a", "Released"), "Delete", "a", true),
            (pv("Delete", "a", "Bound"), "Delete", "earlier", true),
            (pv("Retain", "a", "Bound"), "Delete", "a", false),
            (pv("Delete", "a", "Bound"), "Retain", "earlier", false),
        ] {
            assert_eq!(
                is_reclaimed(&live, &pv(policy, claim, "")),
                expected,
                "{live}"
            );
        }
    }
}
