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

use super::claims::claim_of;
use super::place::volume_dir;
use super::{csi, link};
use crate::blocking;
use crate::lifecycle::spec;

/// A volume that is not measured in this time is left out.
const PATIENCE: Duration = Duration::from_secs(2);

/// Bytes and inodes of each claim that these pods have mounted.
pub async fn fullness(pods: impl Iterator<Item = &Pod>, data_dir: &Path, env: &dyn Env) -> Vec<(ObjectKey, Vec<VolumeUsage>)> {
    let mut places = BTreeMap::new();
    for pod in Vec::from_iter(pods) {
        for volume in spec(pod).volumes.iter().flatten() {
            let Some((claim, _)) = claim_of(pod, volume) else { continue };
            match link::target(&volume_dir(data_dir, pod, volume)).await {
                Ok(place) => places.extend(place.map(|place| (ObjectKey::new(meta::namespace(&pod.metadata), claim), place))),
                Err(error) => tracing::warn!(error, "cannot find a volume; its usage is not reported"),
            }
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
    blocking::probe_volume(&place, file_system).await.unwrap_or_else(|error| {
        tracing::debug!(path = %place.display(), %error, "cannot measure a volume; its usage is not reported");
        Vec::new()
    })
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
