//! Measures the capacity and usage of PVC volumes, and finds the state of volumes, for metrics.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Pod, Volume};
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_model::meta;
use kontiki_proto::csi::VolumeUsage;
use kontiki_proto::csi::volume_usage::Unit;

use super::paths::{is_linked, volume_dir};
use super::pvc::pvc_name;
use super::{csi, link};
use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::pod_spec::spec;

/// No usage is reported for a volume that cannot be measured within this time.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the name of the kubelet's plugin for a volume, and whether the volume is set up. The
/// plugin of a PVC is known only then.
pub(crate) async fn volume_state(
    root_dir: &RootDir,
    pod: &Pod,
    volume: &Volume,
) -> (&'static str, bool) {
    let dir = volume_dir(root_dir, pod, volume);
    if is_linked(volume) {
        // The setup of the volume reports an unreadable link.
        let target = link::target(&dir).await.unwrap_or_default();
        let plugin = match &target {
            Some(target) if csi::is_target_path(target) => "kubernetes.io/csi",
            Some(_) => "kubernetes.io/local-volume",
            None if volume.csi.is_some() => "kubernetes.io/csi",
            None => "unknown",
        };
        return (plugin, target.is_some());
    }
    let plugins = [
        (volume.empty_dir.is_some(), "kubernetes.io/empty-dir"),
        (volume.host_path.is_some(), "kubernetes.io/host-path"),
        (volume.config_map.is_some(), "kubernetes.io/configmap"),
        (volume.secret.is_some(), "kubernetes.io/secret"),
        (volume.projected.is_some(), "kubernetes.io/projected"),
        (volume.downward_api.is_some(), "kubernetes.io/downward-api"),
        (volume.image.is_some(), "kubernetes.io/image"),
    ];
    let plugin = plugins.into_iter().find(|(matches, _)| *matches);
    let is_set_up =
        volume.host_path.is_some() || blocking::with_path(&dir, |dir| dir.exists()).await;
    (plugin.map_or("unknown", |(_, name)| name), is_set_up)
}

/// Returns the byte and inode usage of each PVC that these pods have mounted.
pub async fn pvc_usage(
    pods: impl Iterator<Item = &Pod>,
    root_dir: &RootDir,
    env: &dyn Env,
) -> Vec<(ObjectKey, Vec<VolumeUsage>)> {
    let mut paths = BTreeMap::new();
    for pod in Vec::from_iter(pods) {
        for volume in spec(pod).volumes.iter().flatten() {
            let Some((pvc, _)) = pvc_name(pod, volume) else {
                continue;
            };
            match link::target(&volume_dir(root_dir, pod, volume)).await {
                Ok(path) => paths.extend(
                    path.map(|path| (ObjectKey::new(meta::namespace(&pod.metadata), pvc), path)),
                ),
                Err(error) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot find a volume; its usage is not reported"
                    )
                }
            }
        }
    }
    let measure = |(pvc, path): (ObjectKey, PathBuf)| async move {
        tokio::select! {
            usage = volume_usage(path, root_dir) => (pvc, usage),
            () = env.sleep(MEASURE_TIMEOUT) => (pvc, Vec::new()),
        }
    };
    join_all(paths.into_iter().map(measure)).await
}

async fn volume_usage(volume_path: PathBuf, root_dir: &RootDir) -> Vec<VolumeUsage> {
    if let Some(driver_usage) = csi::volume_stats(&volume_path, root_dir).await {
        return driver_usage;
    }
    blocking::probe_volume(&volume_path, file_system_usage)
        .await
        .unwrap_or_else(|error| {
            tracing::debug!(
                path = %volume_path.display(),
                %error,
                "cannot measure a volume; its usage is not reported"
            );
            Vec::new()
        })
}

/// Returns the usage of the file system that holds a directory. Returns nothing for a block device.
fn file_system_usage(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    if !path.is_dir() {
        return Ok(Vec::new());
    }
    let stat = nix::sys::statvfs::statvfs(path)?;
    let usage = |unit: Unit, unit_size: u64, total: u64, free: u64, available: u64| {
        let amount =
            |count: u64| i64::try_from(count.saturating_mul(unit_size)).unwrap_or(i64::MAX);
        VolumeUsage {
            unit: unit.into(),
            total: amount(total),
            used: amount(total.saturating_sub(free)),
            available: amount(available),
        }
    };
    Ok(vec![
        usage(
            Unit::Bytes,
            stat.fragment_size(),
            stat.blocks(),
            stat.blocks_free(),
            stat.blocks_available(),
        ),
        usage(
            Unit::Inodes,
            1,
            stat.files(),
            stat.files_free(),
            stat.files_available(),
        ),
    ])
}
