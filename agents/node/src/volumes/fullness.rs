//! How full the volumes behind claims are.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_control::meta;
use kontiki_proto::csi::VolumeUsage;
use kontiki_proto::csi::volume_usage::Unit;
use tokio::sync::Semaphore;

use super::claims::claim_of;
use super::csi;
use super::disk::blocking;
use super::place::volume_dir;
use crate::lifecycle::spec;

/// A volume that is not measured in this time is left out.
const PATIENCE: Duration = Duration::from_secs(2);
/// Threads that ask file systems. If all hang on dead mounts, volumes without a driver are left out.
static ASKING: Semaphore = Semaphore::const_new(4);

/// Bytes and inodes of each claim that these pods have mounted.
pub async fn fullness(pods: impl Iterator<Item = &Pod>, data_dir: &Path, env: &dyn Env) -> Vec<(ObjectKey, Vec<VolumeUsage>)> {
    let mut places = BTreeMap::new();
    for pod in pods {
        for volume in spec(pod).volumes.iter().flatten() {
            let Some((claim, _)) = claim_of(pod, volume) else { continue };
            let Ok(place) = std::fs::read_link(volume_dir(data_dir, pod, volume)) else { continue };
            places.insert(ObjectKey::new(meta::namespace(&pod.metadata), claim), place);
        }
    }
    let measure = |(claim, place): (ObjectKey, PathBuf)| async move {
        tokio::select! {
            usage = of(place, data_dir) => (claim, usage),
            () = env.sleep(PATIENCE) => (claim, Vec::new()),
        }
    };
    join_all(places.into_iter().map(measure)).await
}

async fn of(place: PathBuf, data_dir: &Path) -> Vec<VolumeUsage> {
    if let Some(said) = csi::usage(&place, data_dir).await {
        return said;
    }
    let turn = ASKING.acquire().await;
    let ask = move || {
        let _turn = turn;
        file_system(&place)
    };
    blocking(ask).await.unwrap_or_default()
}

/// A directory is as full as the file system that it lies on. Of a device nothing is known.
fn file_system(place: &Path) -> io::Result<Vec<VolumeUsage>> {
    if !place.is_dir() {
        return Ok(Vec::new());
    }
    let found = nix::sys::statvfs::statvfs(place)?;
    let usage = |unit: Unit, each: u64, total: u64, free: u64, available: u64| {
        let amount = |count: u64| i64::try_from(count.saturating_mul(each)).unwrap_or(i64::MAX);
        VolumeUsage { unit: unit.into(), total: amount(total), used: amount(total.saturating_sub(free)), available: amount(available) }
    };
    Ok(vec![
        usage(Unit::Bytes, found.fragment_size(), found.blocks(), found.blocks_free(), found.blocks_available()),
        usage(Unit::Inodes, 1, found.files(), found.files_free(), found.files_available()),
    ])
}
