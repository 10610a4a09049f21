//! Reclaims the disk space of locally provisioned PVs that are being deleted. A finalizer keeps
//! each PV until this node has removed its data.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use kontiki_base::local_storage;
use kontiki_client::api::{Object, Scope};
use kontiki_control::controllers::finalizers;
use kontiki_control::controllers::storage::pv_protection;
use kontiki_control::{Kind, meta};
use tokio::sync::Notify;

use super::context::VolumeContext;
use super::local;
use crate::api::reflector::{ReflectorEvent, run_reflector};

/// Interval between attempts for a volume that a pod still uses or that could not be removed.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The PVs to reclaim, by name.
#[derive(Default)]
struct ReclaimQueue {
    volumes: Mutex<BTreeMap<String, PersistentVolume>>,
    changed: Notify,
}

impl ReclaimQueue {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, PersistentVolume>> {
        self.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn upsert(&self, object: &Object) {
        match object.parse::<PersistentVolume>() {
            Ok(volume) => {
                let metadata = &volume.metadata;
                // While the PV protection finalizer is present, a PVC may still be bound to the
                // volume.
                let is_reclaimable = finalizers::contains(metadata, local_storage::DATA_FINALIZER)
                    && !finalizers::contains(metadata, pv_protection::FINALIZER);
                let name = meta::name(metadata).to_owned();
                if meta::is_deleting(metadata) && is_reclaimable {
                    self.lock().insert(name, volume)
                } else {
                    self.lock().remove(&name)
                };
            }
            Err(error) => tracing::warn!(%error, "cannot decode a PersistentVolume"),
        }
    }

    fn handle_event(&self, event: ReflectorEvent) {
        match event {
            ReflectorEvent::Replace(objects) => {
                self.lock().clear();
                objects.iter().for_each(|object| self.upsert(object));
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
            let pending: Vec<PersistentVolume> = queue.lock().values().cloned().collect();
            for volume in &pending {
                let name = meta::name(&volume.metadata);
                match local::reclaim_pv(volume, ctx.root_dir, ctx.client).await {
                    Ok(true) => {
                        tracing::info!(volume = name, "reclaimed local volume");
                        queue.lock().remove(name);
                    }
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(
                            volume = name,
                            error = %format_args!("{error:#}"),
                            "cannot reclaim local volume; retrying"
                        )
                    }
                }
            }
            let is_idle = queue.lock().is_empty();
            tokio::select! {
                () = queue.changed.notified() => {}
                () = ctx.env.sleep(RETRY_INTERVAL), if !is_idle => {}
            }
        }
    };
    tokio::join!(reflector, worker);
}
