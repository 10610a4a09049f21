//! A volume that its driver's controller has made larger grows on the node, too: its file system, mostly.

use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::{capability, secrets, timed};
use kontiki_control::controllers::storage::{expansion, words};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as Ability;
use serde_json::json;

use super::driver::{Driver, text};
use super::held::{self, NOTE, Note, TARGET};
use crate::work::Workshop;

/// Looks at the claims of all mounted volumes that can grow.
pub(super) async fn all(shop: &Workshop) {
    let client = shop.objects.client();
    let volumes = match held::all(&shop.data_dir).await {
        Ok(volumes) => volumes,
        Err(error) => return tracing::warn!(%error, "cannot list the node's CSI volumes; none is expanded"),
    };
    for (home, note) in volumes {
        let Some((namespace, name)) = &note.grows else { continue };
        let found = client.get(Kind::PersistentVolumeClaim, &ObjectKey::new(namespace, name)).await;
        let Some(claim) = found.and_then(|found| found.parse()).ok().filter(expansion::waits_for_node) else { continue };
        if let Err(why) = grow(&claim, &home, &note, &shop.data_dir, client).await {
            let message = format!("driver {} on node {}: {why}", note.driver, shop.node.node_name);
            shop.events.warn(
                Kind::PersistentVolumeClaim,
                meta::key(&claim.metadata),
                meta::uid(&claim.metadata),
                "FileSystemResizeFailed",
                &message,
            );
        }
    }
}

async fn grow(claim: &PersistentVolumeClaim, home: &Path, note: &Note, data_dir: &Path, client: &Client) -> Result<(), String> {
    let found = client.get(Kind::PersistentVolume, &ObjectKey::new("", words::volume_name(claim))).await;
    let volume: PersistentVolume = found.and_then(|found| found.parse()).map_err(|e| e.to_string())?;
    let Some(source) = words::csi(&volume).filter(|source| source.volume_handle == note.volume) else { return Ok(()) };
    let _turn = held::turn(&note.volume).await;
    // The controller has not written the new size yet, or the pod has gone meanwhile.
    if words::size(&volume) < words::asked(claim) || !tokio::fs::try_exists(home.join(NOTE)).await.map_err(|e| e.to_string())? {
        return Ok(());
    }
    let driver = Driver::find(data_dir, &note.driver).await?;
    let request = wire::NodeExpandVolumeRequest {
        volume_id: note.volume.clone(),
        volume_path: text(&home.join(TARGET)),
        capacity_range: Some(wire::CapacityRange { required_bytes: words::size(&volume), limit_bytes: 0 }),
        staging_target_path: note.staging.as_deref().map(text).unwrap_or_default(),
        volume_capability: Some(capability(&volume, driver.abilities().await?.contains(&Ability::SingleNodeMultiWriter))),
        secrets: secrets(client, source.node_expand_secret_ref.as_ref()).await?,
    };
    driver.node().node_expand_volume(timed(request)).await.map_err(|e| e.message().to_owned())?;
    let patch = json!({"metadata": meta::pin(&claim.metadata), "status": expansion::grown(&meta::to_json(&volume)["spec"]["capacity"])});
    let written = client.patch(Kind::PersistentVolumeClaim, &meta::key(&claim.metadata), "status", PatchType::Merge, &patch).await;
    written.map(drop).map_err(|e| e.to_string())
}
