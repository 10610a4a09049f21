//! Volume usage as reported by a CSI driver (`NodeGetVolumeStats`).

use std::path::Path;

use kontiki_client::csi::with_rpc_timeout;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as NodeCapability;

use super::driver::{Driver, absolute_path_string};
use super::in_use;
use crate::host::paths::RootDir;

/// Returns the usage of the volume mounted at `target`, or `None` if it is not a CSI volume. The
/// list is empty if the driver reports no stats.
pub(in crate::volumes) async fn volume_stats(
    target: &Path,
    root_dir: &RootDir,
) -> Option<Vec<wire::VolumeUsage>> {
    let record = match in_use::load_record(target).await {
        Ok(record) => record?,
        Err(error) => {
            tracing::warn!(
                error = error.to_string(),
                "cannot read the record of a CSI volume; its usage is not reported"
            );
            return Some(Vec::new());
        }
    };
    let query = async {
        let driver = Driver::find(root_dir, &record.driver).await.ok()?;
        driver
            .node_capabilities()
            .await
            .ok()?
            .contains(&NodeCapability::GetVolumeStats)
            .then_some(())?;
        let staging_target_path = record
            .staging
            .as_deref()
            .map(absolute_path_string)
            .unwrap_or_default();
        let request = wire::NodeGetVolumeStatsRequest {
            volume_id: record.volume.clone(),
            volume_path: absolute_path_string(target),
            staging_target_path,
        };
        Some(
            driver
                .node_client()
                .node_get_volume_stats(with_rpc_timeout(request))
                .await
                .ok()?
                .into_inner()
                .usage,
        )
    };
    Some(query.await.unwrap_or_default())
}
