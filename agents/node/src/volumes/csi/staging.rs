//! Stages CSI volumes (`NodeStageVolume`), and unstages those that no pod uses any more.
//!
//! Unstaging is a background task, so that a failing driver does not keep a pod from terminating.
//! The volume stays in `status.volumesInUse`, and therefore attached, until the driver succeeds.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::stream::{self, FuturesUnordered, StreamExt as _};
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod};
use kontiki_base::backoff::Backoff;
use kontiki_client::api::{Client, Scope};
use kontiki_client::csi::with_rpc_timeout;
use kontiki_model::{Kind, meta};
use kontiki_proto::csi as wire;

use super::driver::{Driver, absolute_path_string, driver_error, is_final};
use super::in_use::{self, StagedVolume};
use super::paths;
use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, checkpoint};
use crate::volumes::context::VolumeContext;

const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_BACKOFF: Backoff = Backoff::new(SCAN_INTERVAL, Duration::from_secs(30));

/// Records a volume as staged, unless it has a valid record. Returns whether the record is new.
pub(super) async fn record(staged: &StagedVolume, root_dir: &RootDir) -> io::Result<bool> {
    let file = in_use::staged_record_file(root_dir, &staged.path);
    let existing = checkpoint::load::<StagedVolume>(&file).await;
    if !matches!(existing, Ok(Some(_))) {
        checkpoint::save(&file, staged).await?;
    }
    Ok(matches!(existing, Ok(None)))
}

async fn readable_volumes(root_dir: &RootDir) -> io::Result<Vec<StagedVolume>> {
    let staged = in_use::staged_volumes(root_dir).await?;
    Ok(staged.into_iter().flatten().collect())
}

/// Returns the staging path of a raw block volume. CSI allows only one for each volume, so a path
/// that another PV, or a release up to 0.3.0, has chosen stays. The caller holds the volume's lock.
pub(super) async fn choose_block_path(
    root_dir: &RootDir,
    pv_name: &str,
    source: &CSIPersistentVolumeSource,
) -> anyhow::Result<PathBuf> {
    let mut staged = readable_volumes(root_dir).await?;
    let records = in_use::all_records(root_dir).await?;
    staged.extend(
        records
            .iter()
            .flatten()
            .filter_map(|(_, record)| record.staged_volume()),
    );
    let is_same = |s: &&StagedVolume| s.driver == source.driver && s.volume == source.volume_handle;
    if let Some(same) = staged.iter().find(is_same) {
        return Ok(same.path.clone());
    }
    let path = paths::block_staging_dir(root_dir, pv_name);
    ensure!(
        staged.iter().all(|other| other.path != path),
        "the volume of an earlier PV with the name {pv_name} is still staged"
    );
    // An unreadable record for this path can be that of such a volume.
    let file = in_use::staged_record_file(root_dir, &path);
    blocking::with_path(&file, in_use::read_staged_volume).await?;
    Ok(path)
}

/// Stages a volume. The caller holds the volume's lock.
pub(super) async fn stage(
    driver: &Driver,
    staged: &StagedVolume,
    request: wire::NodeStageVolumeRequest,
    root_dir: &RootDir,
) -> anyhow::Result<()> {
    // The directory may already be a mount point, staged for another pod.
    blocking::probe_volume(&staged.path, |dir| std::fs::create_dir_all(dir))
        .await
        .with_context(|| staged.path.display().to_string())?;
    let is_first_call = record(staged, root_dir).await?;
    let result = driver
        .node_client()
        .node_stage_volume(with_rpc_timeout(request))
        .await;
    if is_first_call && result.as_ref().is_err_and(is_final) {
        remove_files(staged, root_dir).await?;
    }
    result.map(drop).map_err(driver_error)
}

/// Unstages unused volumes, independently of each other. Never returns.
pub(super) async fn run_unstager(ctx: &VolumeContext<'_>) {
    let mut pending = BTreeSet::new();
    let mut tasks = FuturesUnordered::new();
    loop {
        match unused_volumes(ctx.root_dir).await {
            Ok(unused) => {
                for staged in unused {
                    if pending.insert(staged.path.clone()) {
                        tasks.push(unstage_with_retries(staged, ctx));
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "cannot list the staged CSI volumes; retrying"),
        }
        let mut finished = tasks
            .by_ref()
            .chain(stream::pending())
            .take_until(ctx.env.sleep(SCAN_INTERVAL));
        while let Some(staged) = finished.next().await {
            pending.remove(&staged.path);
        }
    }
}

/// Warns about each unreadable record, because it keeps all volumes of the node attached.
pub(super) async fn report_unreadable_records(ctx: &VolumeContext<'_>) {
    // `run_unstager` logs a failure to list the records.
    let staged = in_use::staged_volumes(ctx.root_dir).await;
    for error in staged.into_iter().flatten().filter_map(Result::err) {
        tracing::warn!("{error}");
        ctx.events
            .warn_node(ctx.node_name, "FailedUnmountDevice", &error.to_string());
    }
}

async fn unused_volumes(root_dir: &RootDir) -> io::Result<Vec<StagedVolume>> {
    let mut staged = readable_volumes(root_dir).await?;
    if !staged.is_empty() {
        let records = io::Result::<Vec<_>>::from_iter(in_use::all_records(root_dir).await?)?;
        let used: BTreeSet<_> = records
            .into_iter()
            .filter_map(|(_, record)| record.staging)
            .collect();
        staged.retain(|volume| !used.contains(&volume.path));
    }
    Ok(staged)
}

async fn unstage_with_retries(staged: StagedVolume, ctx: &VolumeContext<'_>) -> StagedVolume {
    let mut backoff = RETRY_BACKOFF;
    while let Err(error) = unstage_if_unused(&staged, ctx.root_dir).await {
        let StagedVolume { driver, volume, .. } = &staged;
        let message = format!("cannot unstage volume {volume} of driver {driver}: {error:#}");
        tracing::warn!("{message}; retrying");
        ctx.events
            .warn_node(ctx.node_name, "FailedUnmountDevice", &message);
        ctx.env.sleep(backoff.next_delay()).await;
    }
    staged
}

pub(super) async fn unstage_if_unused(
    staged: &StagedVolume,
    root_dir: &RootDir,
) -> anyhow::Result<()> {
    let _guard = in_use::lock_volume(&staged.volume).await;
    let unused = unused_volumes(root_dir).await?;
    if !unused.iter().any(|volume| volume.path == staged.path) {
        return Ok(());
    }
    unstage(staged, root_dir).await
}

/// Unstages a volume that was detached since it was staged, as after a failover. That mount has
/// lost its device or caches outdated data, but a driver would report it as staged. The caller holds
/// the volume's lock.
pub(super) async fn unstage_if_stale(
    wanted: &StagedVolume,
    node_name: &str,
    root_dir: &RootDir,
    client: &Client,
) -> anyhow::Result<()> {
    let file = in_use::staged_record_file(root_dir, &wanted.path);
    // `record` replaces an unreadable file.
    let existing = checkpoint::load::<StagedVolume>(&file).await.ok().flatten();
    if existing.is_none_or(|existing| existing.attachment_uid == wanted.attachment_uid) {
        return Ok(());
    }
    // An unreadable record may be that of a pod that uses the volume.
    let mut users: Vec<_> = io::Result::from_iter(in_use::all_records(root_dir).await?)?;
    users.retain(|(_, record)| !record.waiting && record.staging.as_ref() == Some(&wanted.path));
    if users.is_empty() {
        return unstage(wanted, root_dir).await;
    }
    // A failover ends all pods that use the volume. If one goes on, only the VolumeAttachment was
    // created again, as after a restore.
    let scope = Scope {
        field_selector: format!("spec.nodeName={node_name}"),
        ..Scope::default()
    };
    for pod in client.list(Kind::Pod, &scope).await?.1 {
        let pod: Pod = pod.parse()?;
        let dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
        let is_user = users.iter().any(|(d, _)| d.starts_with(&dir));
        if is_user && !meta::is_deleting(&pod.metadata) && !meta::is_terminal(&pod) {
            return Ok(());
        }
    }
    bail!("the volume was detached while a terminated pod had it mounted; waiting for that unmount")
}

async fn unstage(staged: &StagedVolume, root_dir: &RootDir) -> anyhow::Result<()> {
    let request = wire::NodeUnstageVolumeRequest {
        volume_id: staged.volume.clone(),
        staging_target_path: absolute_path_string(&staged.path),
    };
    let mut client = Driver::find(root_dir, &staged.driver).await?.node_client();
    match client.node_unstage_volume(with_rpc_timeout(request)).await {
        Err(status) if status.code() != tonic::Code::NotFound => Err(driver_error(status)),
        _ => Ok(remove_files(staged, root_dir).await?),
    }
}

async fn remove_files(staged: &StagedVolume, root_dir: &RootDir) -> io::Result<()> {
    // `remove_dir` removes only empty directories, so anything that is still mounted is left alone.
    let removed = blocking::probe_volume(&staged.path, |dir| {
        let depth = if dir.ends_with(paths::GLOBAL_MOUNT_DIR) {
            2
        } else {
            1
        };
        dir.ancestors()
            .take(depth)
            .try_for_each(std::fs::remove_dir)
    });
    if let Err(error) = removed.await {
        tracing::debug!(
            dir = %staged.path.display(),
            %error,
            "the staging directory of a volume was not removed"
        );
    }
    tokio::fs::remove_file(in_use::staged_record_file(root_dir, &staged.path)).await
}
