//! Finishes the expansion of `local` volumes. The administrator enlarges the directory's file system or the raw device, and raises the
//! capacity of the PersistentVolume. The node has nothing to resize, and only reports the new capacity in the PVC.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_control::controllers::storage::{expansion, words};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta, quantity};
use serde_json::{Value, json};

use super::link;
use crate::blocking;
use crate::work::Workshop;

/// How often the PVCs of mounted `local` volumes are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Never returns.
pub(super) async fn run(shop: &Workshop) {
    loop {
        shop.env.sleep(CHECK_INTERVAL).await;
        for key in claims(&shop.data_dir).await {
            if let Err(error) = Box::pin(finish(&key, shop.objects.client())).await {
                tracing::info!(claim = %key, %error, "cannot check a local volume for expansion; retrying");
            }
        }
    }
}

/// The PVCs of all `local` volumes that pods of this node use.
pub(super) async fn claims(data_dir: &Path) -> BTreeSet<ObjectKey> {
    match blocking::with_path(data_dir, link::all_notes).await {
        Ok(notes) => {
            notes.into_iter().filter_map(|note| note.local_claim).map(|(namespace, name)| ObjectKey::new(namespace, name)).collect()
        }
        Err(error) => {
            tracing::warn!(%error, "cannot list the node's local volumes; none is expanded");
            BTreeSet::new()
        }
    }
}

async fn finish(key: &ObjectKey, client: &Client) -> Result<(), ApiError> {
    let claim: PersistentVolumeClaim = client.get(Kind::PersistentVolumeClaim, key).await?.parse()?;
    if !wants_more(&claim) {
        return Ok(());
    }
    let volume: PersistentVolume = client.get(Kind::PersistentVolume, &ObjectKey::new("", words::volume_name(&claim))).await?.parse()?;
    if let Some(patch) = status_patch(&claim, &volume) {
        client.patch(Kind::PersistentVolumeClaim, key, "status", PatchType::Merge, &patch).await?;
    }
    Ok(())
}

fn wants_more(claim: &PersistentVolumeClaim) -> bool {
    let capacity = claim.status.as_ref().and_then(|status| quantity::units(&status.capacity.as_ref()?.get("storage")?.0));
    capacity.is_some_and(|capacity| capacity < words::asked(claim))
}

/// The patch that ends the expansion, once the volume is as large as the PVC requests.
fn status_patch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let is_done = words::is_for(volume, claim) && words::size(volume) >= words::asked(claim);
    is_done.then(|| json!({"metadata": meta::pin(&claim.metadata), "status": expansion::grown(&meta::to_json(volume)["spec"]["capacity"])}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_volume_expansion_finishes_when_the_volume_is_large_enough() {
        let claim = |capacity: &str| -> PersistentVolumeClaim {
            let spec = json!({"volumeName": "pv", "resources": {"requests": {"storage": "2Gi"}}});
            let metadata = json!({"namespace": "d", "name": "c", "uid": "cu"});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": {"capacity": {"storage": capacity}}})).unwrap()
        };
        let volume = |capacity: &str| -> PersistentVolume {
            let spec = json!({"claimRef": {"namespace": "d", "name": "c", "uid": "cu"}, "capacity": {"storage": capacity}});
            serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap()
        };
        assert!(wants_more(&claim("1Gi")) && !wants_more(&claim("2Gi")));
        assert_eq!(status_patch(&claim("1Gi"), &volume("1Gi")), None);
        assert_eq!(status_patch(&claim("1Gi"), &volume("3Gi")).unwrap()["status"]["capacity"], json!({"storage": "3Gi"}));
    }
}
