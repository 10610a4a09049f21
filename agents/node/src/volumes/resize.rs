//! Finishes the expansion of `local` volumes. The administrator enlarges the directory's file
//! system or the device, and raises the capacity of the PersistentVolume. The node grows a file
//! system that it has mounted itself, and reports the new capacity in the PVC.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, meta, pv_helpers, quantity};
use serde_json::{Value, json};

use super::context::VolumeContext;
use super::link;
use super::local_mount::LocalMount;
use crate::host::blocking;
use crate::host::paths::RootDir;

/// How often the PVCs of mounted `local` volumes are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically finishes pending expansions. Never returns.
pub(super) async fn run(ctx: &VolumeContext<'_>) {
    loop {
        ctx.env.sleep(CHECK_INTERVAL).await;
        for (key, mount) in local_volume_pvcs(ctx.root_dir).await {
            if let Err(error) = Box::pin(finish_expansion(&key, mount, ctx.client)).await {
                tracing::info!(
                    claim = %key,
                    %error,
                    "cannot check or expand a local volume; retrying"
                );
            }
        }
    }
}

/// Returns the PVCs of all `local` volumes that pods on this node use.
pub(super) async fn local_volume_pvcs(
    root_dir: &RootDir,
) -> BTreeMap<ObjectKey, Option<LocalMount>> {
    let root_dir = root_dir.clone();
    match blocking::run(move || link::load_all_infos(&root_dir)).await {
        Ok(infos) => infos
            .into_iter()
            .filter_map(|info| Some((info.local_claim?, info.mount)))
            .map(|((namespace, name), mount)| (ObjectKey::new(namespace, name), mount))
            .collect(),
        Err(error) => {
            tracing::warn!(%error, "cannot list the node's local volumes; none is expanded");
            BTreeMap::new()
        }
    }
}

async fn finish_expansion(
    key: &ObjectKey,
    mount: Option<LocalMount>,
    client: &Client,
) -> anyhow::Result<()> {
    let claim: PersistentVolumeClaim = client
        .get(Kind::PersistentVolumeClaim, key)
        .await?
        .parse()?;
    if !needs_expansion(&claim) {
        return Ok(());
    }
    let volume: PersistentVolume = client
        .get(
            Kind::PersistentVolume,
            &ObjectKey::new("", pv_helpers::volume_name(&claim)),
        )
        .await?
        .parse()?;
    if let Some(patch) = status_patch(&claim, &volume) {
        if let Some(mount) = mount {
            mount.grow().await?;
        }
        client
            .patch(
                Kind::PersistentVolumeClaim,
                key,
                "status",
                PatchType::Merge,
                &patch,
            )
            .await?;
    }
    Ok(())
}

fn needs_expansion(claim: &PersistentVolumeClaim) -> bool {
    let capacity = claim
        .status
        .as_ref()
        .and_then(|status| quantity::parse_units(&status.capacity.as_ref()?.get("storage")?.0));
    capacity.is_some_and(|capacity| capacity < pv_helpers::pvc_request_bytes(claim))
}

/// Returns the PVC status patch that finishes the expansion, once the PV is as large as the PVC
/// requests.
fn status_patch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Value> {
    let is_done = pv_helpers::is_reserved_for(volume, claim)
        && pv_helpers::pv_capacity_bytes(volume) >= pv_helpers::pvc_request_bytes(claim);
    is_done.then(|| {
        json!({
            "metadata": meta::optimistic_lock(&claim.metadata),
            "status": pv_helpers::resize_finished_status(&meta::to_json(volume)["spec"]["capacity"]),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_volume_expansion_finishes_when_the_volume_is_large_enough() {
        let claim = |capacity: &str| -> PersistentVolumeClaim {
            let spec = json!({"volumeName": "pv", "resources": {"requests": {"storage": "2Gi"}}});
            let metadata = json!({"namespace": "d", "name": "c", "uid": "cu"});
            serde_json::from_value(json!({
                "metadata": metadata,
                "spec": spec,
                "status": { "capacity": { "storage": capacity } },
            }))
            .unwrap()
        };
        let volume = |capacity: &str| -> PersistentVolume {
            let spec = json!({
                "claimRef": { "namespace": "d", "name": "c", "uid": "cu" },
                "capacity": { "storage": capacity },
            });
            serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap()
        };
        assert!(needs_expansion(&claim("1Gi")) && !needs_expansion(&claim("2Gi")));
        assert_eq!(status_patch(&claim("1Gi"), &volume("1Gi")), None);
        assert_eq!(
            status_patch(&claim("1Gi"), &volume("3Gi")).unwrap()["status"]["capacity"],
            json!({"storage": "3Gi"})
        );
    }
}
