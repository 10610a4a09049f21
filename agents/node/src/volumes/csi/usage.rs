//! How full a driver says that a volume is.

use std::path::Path;

use kontiki_client::csi::timed;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as Ability;

use super::driver::{Driver, text};
use super::held;

/// Of the volume that is mounted here; `None` if it is no driver's. Empty if its driver does not tell.
pub(in crate::volumes) async fn usage(target: &Path, data_dir: &Path) -> Option<Vec<wire::VolumeUsage>> {
    let note = match held::at(target).await {
        Ok(note) => note?,
        Err(error) => {
            tracing::warn!(error, "cannot read the record of a CSI volume; its usage is not reported");
            return Some(Vec::new());
        }
    };
    let ask = async {
        let driver = Driver::find(data_dir, &note.driver).await.ok()?;
        driver.abilities().await.ok()?.contains(&Ability::GetVolumeStats).then_some(())?;
        let staging_target_path = note.staging.as_deref().map(text).unwrap_or_default();
        let request = wire::NodeGetVolumeStatsRequest { volume_id: note.volume.clone(), volume_path: text(target), staging_target_path };
        Some(driver.node().node_get_volume_stats(timed(request)).await.ok()?.into_inner().usage)
    };
    Some(ask.await.unwrap_or_default())
}
