//! Whether a deleted PVC can get its volume back.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use kontiki_base::local_storage;
use kontiki_client::json::{list_at, str_at};
use serde_json::Value;

use super::cascade::{Deleted, Deletions, RECLAIM_POLICY};
use super::data_loss::{ordinal_of_pvc, ordinals};
use crate::history::client::{Change, HistoryClient, Range, status_code};
use crate::history::object::{ObjectId, is_terminating, uid};

/// What became of the volume of a PVC.
#[derive(Debug)]
pub(super) enum Volume {
    /// The PVC had none, or its PV is reserved for it.
    Ready,
    /// The PV still refers to the deleted PVC.
    Released(ObjectId),
    /// The PV is about to be deleted.
    Deleting(ObjectId),
    /// The PV's driver is about to delete the data.
    AwaitsDriver(ObjectId),
    /// The PV was deleted, but its data was retained or is in the node's trash.
    Deleted(Deleted),
    /// The data is gone or out of reach, for this reason.
    Lost(String),
}

pub(super) async fn find(client: &HistoryClient, pvc: &Deleted) -> Result<Volume> {
    let name = str_at(&pvc.object, &["spec", "volumeName"]);
    if !pvc.id.is("", "persistentvolumeclaims") || name.is_empty() {
        return Ok(Volume::Ready);
    }
    let id = ObjectId::new("", "persistentvolumes", "", name);
    match client.live(&id, &pvc.object).await {
        Err(error) if status_code(&error) == Some(403) => Ok(Volume::Lost(format!(
            "you may not read {id}, so only an administrator can restore it"
        ))),
        Err(error) => Err(error),
        Ok(Some(live)) => Ok(inspect_live(id, &live, pvc)),
        Ok(None) => find_deleted(client, id, pvc).await,
    }
}

/// Returns who applies the reclaim policy. For a statically provisioned PV, that is its CSI driver,
/// unless 0.2.0 has marked it `Failed`.
fn provisioner(pv: &Value) -> &str {
    let path = ["metadata", "annotations", "pv.kubernetes.io/provisioned-by"];
    match str_at(pv, &path) {
        "" if pv["status"]["phase"] != "Failed" => str_at(pv, &["spec", "csi", "driver"]),
        annotated => annotated,
    }
}

fn is_deleted_with_pvc(pv: &Value) -> bool {
    pv["spec"][RECLAIM_POLICY] == "Delete" && !provisioner(pv).is_empty()
}

/// Returns whether deleting the PV moves its data to a node's trash.
pub(super) fn goes_to_trash(pv: &Value) -> bool {
    is_deleted_with_pvc(pv) && provisioner(pv) == local_storage::PROVISIONER
}

fn is_deleted_by_driver(pv: &Value) -> bool {
    is_deleted_with_pvc(pv) && !goes_to_trash(pv)
}

fn inspect_live(id: ObjectId, pv: &Value, pvc: &Deleted) -> Volume {
    let claim = &pv["spec"]["claimRef"];
    let is_for_pvc = claim["namespace"] == pvc.id.namespace && claim["name"] == pvc.id.name;
    let is_released = claim["uid"] == uid(&pvc.object);
    if is_released && is_deleted_by_driver(pv) {
        Volume::AwaitsDriver(id)
    } else if is_terminating(pv) || (is_released && goes_to_trash(pv)) {
        Volume::Deleting(id)
    } else if is_released {
        Volume::Released(id)
    } else if is_for_pvc || claim.is_null() {
        Volume::Ready
    } else {
        Volume::Lost(format!("{id} now belongs to another PVC"))
    }
}

async fn find_deleted(client: &HistoryClient, id: ObjectId, pvc: &Deleted) -> Result<Volume> {
    let changes = client.changes(&id, Range::default()).await?;
    let Some(deletion) = changes.iter().find(|change| change.begins_deletion) else {
        return Ok(Volume::Lost(format!("the history does not have {id}")));
    };
    let mut deleted = Deleted::new(deletion.clone());
    let mut deletions = Deletions::default();
    changes.into_iter().for_each(|change| deletions.add(change));
    deletions.apply_last_reclaim_policy(&mut deleted);
    let pv = &deleted.object;
    Ok(if pv["spec"]["claimRef"]["uid"] != uid(&pvc.object) {
        Volume::Lost(format!("{id} was given to another PVC"))
    } else if is_deleted_by_driver(pv) {
        let driver = provisioner(pv).escape_debug();
        Volume::Lost(format!("{driver} has deleted its data"))
    } else {
        Volume::Deleted(deleted)
    })
}

/// Fails if reverting the scale-down of a StatefulSet would give a replica an empty volume, because
/// its PVC has been deleted since.
pub(super) async fn check_scale_up(
    client: &HistoryClient,
    change: &Change,
    live: &Value,
    reverted: &Value,
) -> Result<()> {
    let templates = list_at(reverted, &["spec", "volumeClaimTemplates"]);
    let is_scaled = change.id.is("apps", "statefulsets") && ordinals(live) != ordinals(reverted);
    if !is_scaled || templates.is_empty() {
        return Ok(());
    }
    let is_for_added_replica = |pvc: &str| {
        ordinal_of_pvc(reverted, pvc)
            .is_some_and(|n: i64| ordinals(reverted).contains(&n) && !ordinals(live).contains(&n))
    };
    let range = Range {
        after_revision: change.revision,
        ..Range::default()
    };
    let mut is_deleted = BTreeMap::new();
    let record_latest = |Change { id, after, .. }| {
        if is_for_added_replica(&id.name) {
            is_deleted
                .entry(id)
                .or_insert(after.is_null() || is_terminating(&after));
        }
        true
    };
    let pvcs = ObjectId::new("", "persistentvolumeclaims", &change.id.namespace, "");
    client.visit(&pvcs, range, record_latest).await?;
    is_deleted.retain(|_, is_deleted| *is_deleted);
    let commands = Vec::from_iter(is_deleted.keys().map(|id| format!("kontiki undo {id}")));
    ensure!(
        commands.is_empty(),
        "nothing was changed: replicas would start with empty volumes; add --empty-volumes, or \
         restore their PVCs first:\n  {}\n\
         That restores the last volume of each. If a PVC was deleted more than once, choose a \
         --revision from `kontiki history pvc/NAME`",
        commands.join("\n  ")
    );
    Ok(())
}
