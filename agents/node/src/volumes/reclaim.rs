//! Reclaims the disk space of locally provisioned PVs that are being deleted. A finalizer keeps
//! each PV until this node has removed its data, or moved it to the trash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kontiki_base::local_storage;
use kontiki_client::api::{Object, Scope};
use kontiki_model::{Kind, finalizers, meta, pv_helpers};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::context::VolumeContext;
use super::{local, trash};
use crate::api::reflector::{ReflectorEvent, run_reflector};
use crate::host::blocking;
use crate::host::paths::RootDir;

/// Interval between attempts for a volume that a pod still uses or that could not be removed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PURGE_INTERVAL: Duration = Duration::from_secs(10);

/// The PVs whose directories must be removed or may have to be restored, by name.
#[derive(Default)]
struct ReclaimQueue {
    volumes: Mutex<BTreeMap<String, PersistentVolume>>,
    changed: Notify,
    is_listed: AtomicBool,
}

impl ReclaimQueue {
    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, PersistentVolume>> {
        self.volumes.lock()
    }

    fn upsert(&self, object: &Object) {
        match object.parse::<PersistentVolume>() {
            Ok(volume) => {
                let metadata = &volume.metadata;
                // While the PV protection finalizer is present, a PVC may still be bound to the
                // volume.
                let is_protected =
                    finalizers::contains(metadata, pv_helpers::PV_PROTECTION_FINALIZER);
                let has_data = finalizers::contains(metadata, local_storage::DATA_FINALIZER);
                let name = meta::name(metadata).to_owned();
                if has_data && !(meta::is_deleting(metadata) && is_protected) {
                    self.lock().insert(name, volume)
                } else {
                    self.lock().remove(&name)
                };
            }
            Err(error) => tracing::warn!(%error, "cannot decode a PersistentVolume"),
        }
    }

    /// Removes a PV from the queue, unless it has changed meanwhile.
    fn finish(&self, volume: &PersistentVolume) {
        let name = meta::name(&volume.metadata);
        let mut volumes = self.lock();
        if volumes.get(name) == Some(volume) {
            volumes.remove(name);
        }
    }

    fn handle_event(&self, event: ReflectorEvent) {
        match event {
            ReflectorEvent::Replace(objects) => {
                self.lock().clear();
                objects.iter().for_each(|object| self.upsert(object));
                self.is_listed.store(true, Ordering::Relaxed);
            }
            ReflectorEvent::Upsert(object) => self.upsert(&object),
            ReflectorEvent::Delete(key) => drop(self.lock().remove(&key.name)),
        }
        self.changed.notify_one();
    }
}

/// Watches the PVs whose data is on this node and reclaims the deleted ones. Never returns.
pub(super) async fn run_reclaimer(ctx: &VolumeContext<'_>) {
    let queue = ReclaimQueue::default();
    let scope = Scope {
        label_selector: format!(
            "{}={}",
            local_storage::NODE_LABEL,
            local_storage::node_label_value(ctx.node_name)
        ),
        ..Scope::default()
    };
    let reflector = run_reflector(
        ctx.client,
        ctx.env,
        Kind::PersistentVolume,
        &scope,
        |event| queue.handle_event(event),
    );
    let worker = async {
        loop {
            let is_listed = queue.is_listed.load(Ordering::Relaxed);
            let pending: Vec<PersistentVolume> = queue.lock().values().cloned().collect();
            for volume in &pending {
                let name = meta::name(&volume.metadata);
                match reconcile(ctx, volume).await {
                    Ok(true) => queue.finish(volume),
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(
                            volume = name,
                            error = %format_args!("{error:#}"),
                            "cannot reclaim or restore a local volume; retrying"
                        )
                    }
                }
            }
            let are_restored = (queue.lock().values()).all(|pv| meta::is_deleting(&pv.metadata));
            ctx.is_synced.send_replace(is_listed && are_restored);
            let is_idle = queue.lock().is_empty();
            tokio::select! {
                () = queue.changed.notified() => {}
                () = ctx.env.sleep(RETRY_INTERVAL), if !is_idle => {}
            }
        }
    };
    tokio::join!(reflector, worker, run_trash_purger(ctx));
}

/// Returns false if a pod still uses a deleted volume.
async fn reconcile(ctx: &VolumeContext<'_>, volume: &PersistentVolume) -> anyhow::Result<bool> {
    if !meta::is_deleting(&volume.metadata) {
        // An undo has created the PV again. Its data must leave the trash even if no pod uses it.
        let dir = local::pv_dir(volume, ctx.root_dir)?;
        if !blocking::probe_volume(&dir, trash::take_back).await? {
            ctx.events.warn(
                Kind::PersistentVolume,
                meta::key(&volume.metadata),
                meta::uid(&volume.metadata),
                "VolumeDataMissing",
                &local::missing_data_message(&dir),
            );
        }
        return Ok(true);
    }
    let has_trash = !ctx.trash_retention.is_zero();
    let trash_at = has_trash.then(|| ctx.env.now_wall().0 / 1_000);
    let is_reclaimed = local::reclaim_pv(volume, ctx.root_dir, ctx.client, trash_at).await?;
    if is_reclaimed {
        let name = meta::name(&volume.metadata);
        tracing::info!(volume = name, "reclaimed local volume");
    }
    Ok(is_reclaimed)
}

/// Never returns. Nothing expires until the node knows which volumes were restored while it was off.
async fn run_trash_purger(ctx: &VolumeContext<'_>) {
    loop {
        ctx.env.sleep(PURGE_INTERVAL).await;
        let now_seconds = ctx.env.now_wall().0 / 1_000;
        let expiry = if *ctx.is_synced.borrow() {
            trash::expiry(now_seconds, ctx.trash_retention)
        } else {
            i64::MIN
        };
        purge_trash(ctx.root_dir, expiry, ctx.space_check.clone()).await;
    }
}

/// Removes the volumes that were deleted before the second `expiry`, and more while space is low.
pub(crate) async fn purge_trash(
    root_dir: &RootDir,
    expiry: i64,
    space: Arc<dyn trash::SpaceCheck>,
) {
    let dir = local::local_volumes_dir(root_dir.data_dir());
    let purged = blocking::change_volume(&dir, move |dir| trash::purge(dir, expiry, &*space));
    if let Err(error) = purged.await {
        tracing::warn!(%error, "cannot empty the trash of local volumes; retrying");
    }
}
