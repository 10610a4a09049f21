//! CSI node expansion (`NodeExpandVolume`). After the driver's controller has enlarged a volume,
//! the node expands it too, usually by growing its file system.
//!
//! csi-resizer hands an expansion over in the PVC's `allocatedResourceStatuses`, and starts no
//! other until the node has finished or given up. The node therefore expands to the allocated size,
//! even if the PVC requests more by now. Older resizers and the built-in one only raise the PV's
//! capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt as _};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::{build_volume_capability, read_secret_data, with_rpc_timeout};
use kontiki_client::error::ApiError;
use kontiki_model::plan::{PatchType, Regarding};
use kontiki_model::pv_helpers::FILE_SYSTEM_RESIZE_PENDING;
use kontiki_model::{Kind, meta, pv_helpers, quantity};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use serde_json::{Value, json};
use tonic::Code;

use super::driver::{Driver, absolute_path_string, driver_error, is_final};
use super::in_use::{self, VolumeRecord};
use super::paths::RECORD_FILE;
use crate::api::object_cache::ObjectCache;
use crate::host::checkpoint;
use crate::host::paths::RootDir;
use crate::volumes::context::VolumeContext;

/// Interval between checks of the PVCs for a pending node expansion.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";
const ERROR_CONDITION: &str = "NodeResizeError";
/// The PVC conditions that a finished expansion removes.
const RESIZE_CONDITIONS: [&str; 4] = [
    "Resizing",
    "ControllerResizeError",
    FILE_SYSTEM_RESIZE_PENDING,
    ERROR_CONDITION,
];
/// PVC annotation: the driver's controller expands the volume on its own.
const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";

/// The directory and the record of one volume in each pod that uses it.
type Mounts = Vec<(PathBuf, VolumeRecord)>;

/// Expands the mounted volumes, independently of each other. Never returns.
pub(super) async fn run_expander(ctx: &VolumeContext<'_>) {
    let mut running = BTreeSet::new();
    let mut tasks = FuturesUnordered::new();
    loop {
        let mut finished = tasks
            .by_ref()
            .chain(stream::pending())
            .take_until(ctx.env.sleep(CHECK_INTERVAL));
        while let Some(handle) = finished.next().await {
            running.remove(&handle);
        }
        for (handle, mounts) in mounts_by_handle(ctx.root_dir).await {
            if running.insert(handle.clone()) {
                tasks.push(async move {
                    Box::pin(expand_if_pending(&mounts, ctx)).await;
                    handle
                });
            }
        }
    }
}

async fn mounts_by_handle(root_dir: &RootDir) -> BTreeMap<String, Mounts> {
    let records = in_use::all_records(root_dir).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the node's CSI volumes; none is expanded");
        Vec::new()
    });
    let mut volumes: BTreeMap<String, Mounts> = BTreeMap::new();
    for (dir, record) in records.into_iter().flatten() {
        let mounts = volumes.entry(record.volume.clone()).or_default();
        mounts.push((dir, record));
    }
    volumes
}

async fn expand_if_pending(mounts: &Mounts, ctx: &VolumeContext<'_>) {
    for (dir, record) in mounts {
        let volume = MountedVolume {
            dir,
            record,
            root_dir: ctx.root_dir,
            client: ctx.client,
            now: ctx.env.now_wall(),
        };
        let Some(pvc) = volume.get_pvc().await else {
            continue;
        };
        let kind = Kind::PersistentVolumeClaim;
        let key = meta::key(&pvc.metadata);
        let uid = meta::uid(&pvc.metadata);
        let actor = format!("driver {} on node {}", record.driver, ctx.node_name);
        match volume.reconcile(&pvc).await {
            Ok(false) => {}
            Ok(true) => ctx.events.inform(
                Regarding { kind, key, uid },
                "FileSystemResizeSuccessful",
                &format!("{actor} has expanded the volume"),
            ),
            Err(cause) => ctx.events.warn(
                kind,
                key,
                uid,
                "FileSystemResizeFailed",
                &format!("{actor}: {cause:#}"),
            ),
        }
    }
}

/// Expands a volume that has just been mounted, because its pod may be unable to start on a full
/// file system. After a failure the pod starts anyway, and the periodic check takes over.
pub(super) async fn expand_before_start(
    dir: &Path,
    record: &VolumeRecord,
    root_dir: &RootDir,
    objects: &ObjectCache,
) {
    let volume = MountedVolume {
        dir,
        record,
        root_dir,
        client: objects.client(),
        now: objects.now(),
    };
    if let Some(pvc) = volume.get_pvc().await
        && let Err(error) = volume.reconcile(&pvc).await
    {
        tracing::warn!(volume = record.volume, "cannot expand a volume: {error:#}");
    }
}

fn storage(resources: Option<&BTreeMap<String, Quantity>>) -> Option<&Quantity> {
    resources?.get("storage")
}

fn bytes(size: &Quantity) -> i64 {
    quantity::parse_units(&size.0).unwrap_or(0)
}

fn resize_status(pvc: &PersistentVolumeClaim) -> Option<&str> {
    let statuses = pvc.status.as_ref()?.allocated_resource_statuses.as_ref()?;
    statuses.get("storage").map(String::as_str)
}

fn capacity_bytes(pvc: &PersistentVolumeClaim) -> Option<i64> {
    storage(pvc.status.as_ref()?.capacity.as_ref()).map(bytes)
}

/// Returns the size of the expansion that waits for a node, if there is one.
fn pending_size<'a>(
    pvc: &'a PersistentVolumeClaim,
    pv: &'a PersistentVolume,
) -> Option<&'a Quantity> {
    let allocated = storage(pvc.status.as_ref()?.allocated_resources.as_ref());
    let pv_size = storage(pv.spec.as_ref()?.capacity.as_ref())?;
    let has_grown = bytes(pv_size) > capacity_bytes(pvc)?;
    match resize_status(pvc) {
        Some(PENDING | IN_PROGRESS) => allocated.or(Some(pv_size)),
        Some(_) => None,
        // The condition can be written before the PV's new capacity.
        None if pv_helpers::is_node_resize_pending(pvc) => {
            (has_grown || bytes(pv_size) >= pv_helpers::pvc_request_bytes(pvc)).then_some(pv_size)
        }
        None => (has_grown && allocated.is_none()).then_some(pv_size),
    }
}

/// Returns whether every node must expand the volume, although the first one updates the PVC.
fn is_expanded_on_every_node(pvc: &PersistentVolumeClaim) -> bool {
    let mut modes = pvc
        .spec
        .iter()
        .flat_map(|s| s.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany")
        && meta::annotation(&pvc.metadata, NOT_REQUIRED_ANNOTATION).is_none()
}

fn conditions(
    pvc: &PersistentVolumeClaim,
) -> impl Iterator<Item = &PersistentVolumeClaimCondition> {
    pvc.status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
}

fn finished_status(pvc: &PersistentVolumeClaim, size: &Quantity) -> Value {
    let others: Vec<_> = conditions(pvc)
        .filter(|c| !RESIZE_CONDITIONS.contains(&c.type_.as_str()))
        .collect();
    let mut status = pv_helpers::resize_finished_status(&json!({"storage": size}));
    if !others.is_empty() {
        status["conditions"] = json!(others);
    }
    status
}

/// Returns the PVC status patch for a final error. `INFEASIBLE` returns the PVC to the resizer,
/// which is also right if the call keeps failing and the user has asked for another size.
fn failed_status(
    pvc: &PersistentVolumeClaim,
    size: i64,
    error: &tonic::Status,
    now: WallMs,
) -> Value {
    let previous = conditions(pvc).find(|c| c.type_ == ERROR_CONDITION);
    let since = previous.and_then(|c| c.last_transition_time.as_ref());
    let condition = json!({
        "type": ERROR_CONDITION,
        "status": "True",
        "message": format!("cannot expand the volume on the node: {}", error.message()),
        "lastTransitionTime": meta::rfc3339(since.map_or(now, |time| WallMs(meta::millis(time)))),
    });
    let others = conditions(pvc).filter(|c| c.type_ != ERROR_CONDITION);
    let all: Vec<Value> = others.map(|c| json!(c)).chain([condition]).collect();
    let mut status = json!({"conditions": all});
    if matches!(
        error.code(),
        Code::InvalidArgument | Code::OutOfRange | Code::NotFound
    ) || (previous.is_some() && size != pv_helpers::pvc_request_bytes(pvc))
    {
        status["allocatedResourceStatuses"] = json!({"storage": INFEASIBLE});
    }
    status
}

/// A volume of one pod.
struct MountedVolume<'a> {
    dir: &'a Path,
    record: &'a VolumeRecord,
    root_dir: &'a RootDir,
    client: &'a Client,
    now: WallMs,
}

impl MountedVolume<'_> {
    /// Returns `None` if the volume is not expandable, or its PVC cannot be read at the moment.
    async fn get_pvc(&self) -> Option<PersistentVolumeClaim> {
        let (namespace, name) = self.record.grows.as_ref()?;
        // A driver refuses to expand a volume that a reboot has unmounted, and that error is final.
        if self.record.boot_id != in_use::current_boot_id().await {
            return None;
        }
        let key = ObjectKey::new(namespace, name);
        let object = self.client.get(Kind::PersistentVolumeClaim, &key).await;
        let pvc = object.and_then(|object| object.parse());
        pvc.inspect_err(|error| tracing::debug!(%error, "cannot check a PVC for expansion"))
            .ok()
    }

    /// Returns whether it has finished the PVC's expansion.
    async fn reconcile(&self, pvc: &PersistentVolumeClaim) -> anyhow::Result<bool> {
        let Some(capacity) = capacity_bytes(pvc) else {
            return Ok(false);
        };
        let is_resizing = resize_status(pvc).is_some()
            || pv_helpers::is_node_resize_pending(pvc)
            || capacity < pv_helpers::pvc_request_bytes(pvc);
        if !is_resizing && self.record.size == Some(capacity) {
            return Ok(false);
        }
        let key = ObjectKey::new("", pv_helpers::volume_name(pvc));
        let pv: PersistentVolume = self
            .client
            .get(Kind::PersistentVolume, &key)
            .await?
            .parse()?;
        if pv_helpers::csi_source(&pv).is_none_or(|s| s.volume_handle != self.record.volume) {
            return Ok(false);
        }
        let _guard = in_use::lock_volume(&self.record.volume).await;
        let record_file = self.dir.join(RECORD_FILE);
        // The pod may have been removed in the meantime.
        let Some(mut record) = checkpoint::load::<VolumeRecord>(&record_file).await? else {
            return Ok(false);
        };
        let mut size = capacity;
        if let Some(pending) = pending_size(pvc, &pv) {
            if !self.driver_can_expand().await? {
                return Ok(false);
            }
            self.expand_and_report(pvc.clone(), &pv, pending).await?;
            size = bytes(pending);
        } else if is_expanded_on_every_node(pvc)
            && record.size.is_some_and(|old| old < size)
            && self.driver_can_expand().await?
        {
            self.call_driver(&pv, size).await?.map_err(driver_error)?;
        }
        if record.size.replace(size) != Some(size) {
            checkpoint::save(&record_file, &record).await?;
        }
        Ok(size != capacity)
    }

    /// An upgrade of the driver can change the answer while the volume is mounted.
    async fn driver_can_expand(&self) -> anyhow::Result<bool> {
        let driver = Driver::find(self.root_dir, &self.record.driver).await?;
        let capabilities = driver.node_capabilities().await?;
        Ok(capabilities.contains(&NodeCapability::ExpandVolume))
    }

    async fn expand_and_report(
        &self,
        mut pvc: PersistentVolumeClaim,
        pv: &PersistentVolume,
        size: &Quantity,
    ) -> anyhow::Result<()> {
        if resize_status(&pvc) == Some(PENDING) {
            let status = json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}});
            pvc = self.patch_status(&pvc, status).await?;
        }
        let result = self.call_driver(pv, bytes(size)).await?;
        let status = match &result {
            Ok(()) => Some(finished_status(&pvc, size)),
            Err(error) => (is_final(error) && resize_status(&pvc).is_some())
                .then(|| failed_status(&pvc, bytes(size), error, self.now)),
        };
        if let Some(status) = status {
            self.patch_status(&pvc, status).await?;
        }
        result.map_err(driver_error)
    }

    /// Returns the outcome of `NodeExpandVolume`. Fails if the request cannot be built.
    async fn call_driver(
        &self,
        pv: &PersistentVolume,
        required_bytes: i64,
    ) -> anyhow::Result<tonic::Result<()>> {
        let driver = Driver::find(self.root_dir, &self.record.driver).await?;
        let capabilities = driver.node_capabilities().await?;
        let is_multi_writer = capabilities.contains(&NodeCapability::SingleNodeMultiWriter);
        let secret = pv_helpers::csi_source(pv).and_then(|s| s.node_expand_secret_ref.as_ref());
        let staging = self.record.staging.as_deref();
        let request = with_rpc_timeout(wire::NodeExpandVolumeRequest {
            volume_id: self.record.volume.clone(),
            volume_path: absolute_path_string(&self.record.target(self.dir)),
            capacity_range: Some(wire::CapacityRange {
                required_bytes,
                limit_bytes: 0,
            }),
            staging_target_path: staging.map(absolute_path_string).unwrap_or_default(),
            volume_capability: Some(build_volume_capability(pv, is_multi_writer)),
            secrets: read_secret_data(self.client, secret).await?,
        });
        Ok(driver
            .node_client()
            .node_expand_volume(request)
            .await
            .map(drop))
    }

    async fn patch_status(
        &self,
        pvc: &PersistentVolumeClaim,
        status: Value,
    ) -> Result<PersistentVolumeClaim, ApiError> {
        let patch = json!({"metadata": meta::optimistic_lock(&pvc.metadata), "status": status});
        let kind = Kind::PersistentVolumeClaim;
        let key = meta::key(&pvc.metadata);
        self.client
            .patch(kind, &key, "status", PatchType::Merge, &patch)
            .await?
            .parse()
    }
}
