//! CSI node expansion (`NodeExpandVolume`). After the driver's controller has enlarged a volume,
//! the node expands it too, usually by growing its file system.

use super::driver::Driver;
use super::driver::absolute_path_string;
use super::driver::driver_error;
use super::in_use;
use super::in_use::RECORD_FILE;
use super::in_use::TARGET_DIR;
use super::in_use::VolumeRecord;
use crate::host::paths::RootDir;
use crate::volumes::context::VolumeContext;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::build_volume_capability;
use kontiki_client::csi::read_secret_data;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_control::Kind;
use kontiki_control::controllers::storage::expansion;
use kontiki_control::controllers::storage::pv_helpers;
use kontiki_control::meta;
use kontiki_control::plan::PatchType;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use serde_json::json;
use std::path::Path;

/// Expands each mounted, expandable volume whose PVC has a pending node resize.
pub(super) async fn expand_pending_volumes(ctx: &VolumeContext<'_>) {
    let client = ctx.client;
    let volumes = match in_use::all_records(ctx.root_dir).await {
        Ok(volumes) => volumes,
        Err(error) => {
            return tracing::warn!(%error, "cannot list the node's CSI volumes; none is expanded");
        }
    };
    for (volume_dir, record) in volumes {
        let Some((namespace, name)) = &record.grows else {
            continue;
        };
        let object = client
            .get(
                Kind::PersistentVolumeClaim,
                &ObjectKey::new(namespace, name),
            )
            .await;
        let Some(pvc) = object
            .and_then(|object| object.parse())
            .ok()
            .filter(expansion::is_node_resize_pending)
        else {
            continue;
        };
        if let Err(cause) = expand_volume(&pvc, &volume_dir, &record, ctx.root_dir, client).await {
            let message = format!(
                "driver {} on node {}: {cause:#}",
                record.driver, ctx.node_name
            );
            ctx.events.warn(
                Kind::PersistentVolumeClaim,
                meta::key(&pvc.metadata),
                meta::uid(&pvc.metadata),
                "FileSystemResizeFailed",
                &message,
            );
        }
    }
}

async fn expand_volume(
    pvc: &PersistentVolumeClaim,
    volume_dir: &Path,
    record: &VolumeRecord,
    root_dir: &RootDir,
    client: &Client,
) -> anyhow::Result<()> {
    let object = client
        .get(
            Kind::PersistentVolume,
            &ObjectKey::new("", pv_helpers::volume_name(pvc)),
        )
        .await;
    let volume: PersistentVolume = object.and_then(|object| object.parse())?;
    let Some(source) =
        pv_helpers::csi_source(&volume).filter(|source| source.volume_handle == record.volume)
    else {
        return Ok(());
    };
    let _guard = in_use::lock_volume(&record.volume).await;
    // The controller has not written the new size yet, or the pod has been removed in the meantime.
    if pv_helpers::pv_capacity_bytes(&volume) < pv_helpers::pvc_request_bytes(pvc)
        || !tokio::fs::try_exists(volume_dir.join(RECORD_FILE)).await?
    {
        return Ok(());
    }
    let driver = Driver::find(root_dir, &record.driver).await?;
    let request = wire::NodeExpandVolumeRequest {
        volume_id: record.volume.clone(),
        volume_path: absolute_path_string(&volume_dir.join(TARGET_DIR)),
        capacity_range: Some(wire::CapacityRange {
            required_bytes: pv_helpers::pv_capacity_bytes(&volume),
            limit_bytes: 0,
        }),
        staging_target_path: record
            .staging
            .as_deref()
            .map(absolute_path_string)
            .unwrap_or_default(),
        volume_capability: Some(build_volume_capability(
            &volume,
            driver
                .node_capabilities()
                .await?
                .contains(&NodeCapability::SingleNodeMultiWriter),
        )),
        secrets: read_secret_data(client, source.node_expand_secret_ref.as_ref()).await?,
    };
    driver
        .node_client()
        .node_expand_volume(with_rpc_timeout(request))
        .await
        .map_err(driver_error)?;
    let patch = json!({
        "metadata": meta::optimistic_lock(&pvc.metadata),
        "status": expansion::resize_finished_status(&meta::to_json(&volume)["spec"]["capacity"]),
    });
    client
        .patch(
            Kind::PersistentVolumeClaim,
            &meta::key(&pvc.metadata),
            "status",
            PatchType::Merge,
            &patch,
        )
        .await?;
    Ok(())
}
