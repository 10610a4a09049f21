//! Mounts CSI volumes for pods: waits for the attachment, stages the volume once per node
//! (`NodeStageVolume`), and publishes it for the pod (`NodePublishVolume`). Teardown unpublishes
//! it, and leaves the rest to `staging`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolume, PersistentVolumeSpec, Pod,
    SecretReference,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::{build_volume_capability, read_secret_data, with_rpc_timeout};
use kontiki_model::attachment::{
    DETACH_REQUESTED_ANNOTATION, attachment_name, kubelet_attachment_name,
};
use kontiki_model::{Kind, meta, pv_helpers};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kontiki_proto::csi::volume_capability::AccessType;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::driver::{Driver, absolute_path_string, driver_error, is_final};
use super::in_use::VolumeRecord;
use super::limits::{self, AttachLimitExceeded};
use super::paths::{self, CSI_VOLUMES_DIR, RECORD_FILE};
use super::{expand, in_use, staging};
use crate::api::object_cache::ObjectCache;
use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, checkpoint};
use crate::time::to_time;
use crate::volumes::{subpath, tmpfs, token};

/// The key under which a driver receives the service account tokens that it requested.
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Converts an inline CSI volume to a synthetic PV without a claim, so that it is handled like all
/// other CSI volumes.
pub(in crate::volumes) fn inline_pv(
    pod: &Pod,
    name: &str,
    source: &CSIVolumeSource,
) -> PersistentVolume {
    let handle = attachment_name(name, &source.driver, &meta::uid(&pod.metadata).0);
    let secret = source.node_publish_secret_ref.as_ref();
    let csi = CSIPersistentVolumeSource {
        driver: source.driver.clone(),
        volume_handle: handle.clone(),
        fs_type: source.fs_type.clone(),
        volume_attributes: source.volume_attributes.clone(),
        node_publish_secret_ref: secret.map(|s| SecretReference {
            name: Some(s.name.clone()),
            namespace: pod.metadata.namespace.clone(),
        }),
        ..Default::default()
    };
    let mut volume = PersistentVolume {
        spec: Some(PersistentVolumeSpec {
            csi: Some(csi),
            ..Default::default()
        }),
        ..Default::default()
    };
    volume.metadata.name = Some(handle);
    volume
}

/// Returns whether a CSI volume was published here and is no longer mounted, as after a host
/// reboot. The pod would otherwise write to a plain directory.
pub(in crate::volumes) fn is_unmounted(target: &Path) -> io::Result<bool> {
    let Some(volume_dir) = paths::volume_dir_of(target) else {
        return Ok(false);
    };
    if !volume_dir.join(RECORD_FILE).try_exists()? {
        return Ok(false);
    }
    // A mount point that is missing or broken, as after a crash of a FUSE daemon, is published
    // again as well. `canonicalize` alone does not access the mounted file system.
    target
        .metadata()
        .and_then(|_| target.canonicalize())
        .map_or(Ok(true), |target| Ok(!tmpfs::is_mounted(&target)?))
}

/// A CSI volume and how a pod uses it.
#[derive(Clone, Copy)]
pub(in crate::volumes) struct PublishParams<'a> {
    pub(in crate::volumes) volume: &'a PersistentVolume,
    pub(in crate::volumes) source: &'a CSIPersistentVolumeSource,
    pub(in crate::volumes) pod: &'a Pod,
    pub(in crate::volumes) read_only: bool,
}

impl PublishParams<'_> {
    /// Returns the record for a first or repeated attempt. A volume keeps its paths.
    async fn new_record(
        self,
        previous: Option<&VolumeRecord>,
        capabilities: &[NodeCapability],
        root_dir: &RootDir,
    ) -> anyhow::Result<VolumeRecord> {
        let name = meta::name(&self.volume.metadata);
        let inline = pv_helpers::claim_ref(self.volume).is_none();
        let has_block_paths = pv_helpers::is_block(self.volume) && root_dir.has_kubelet_layout();
        let staging = if inline || !capabilities.contains(&NodeCapability::StageUnstageVolume) {
            None
        } else if has_block_paths {
            Some(staging::choose_block_path(root_dir, name, self.source).await?)
        } else {
            Some(paths::staging_dir(root_dir, self.source))
        };
        let pod_uid = meta::uid(&self.pod.metadata).0;
        Ok(VolumeRecord {
            driver: self.source.driver.clone(),
            volume: self.source.volume_handle.clone(),
            staging,
            inline,
            waiting: previous.is_none_or(|record| record.waiting),
            block_target: match previous {
                Some(record) => record.block_target.clone(),
                None => has_block_paths.then(|| paths::block_target(root_dir, name, &pod_uid)),
            },
            kubelet_keys: self.kubelet_keys(inline),
            ..VolumeRecord::default()
        })
    }

    fn kubelet_keys(self, inline: bool) -> BTreeMap<String, Value> {
        let source = self.source;
        let node_name = meta::node_name(self.pod);
        let attachment = kubelet_attachment_name(&source.volume_handle, &source.driver, node_name);
        let mode = if inline { "Ephemeral" } else { "Persistent" };
        let keys = [
            ("specVolID", meta::name(&self.volume.metadata)),
            ("volumeHandle", source.volume_handle.as_str()),
            ("driverName", source.driver.as_str()),
            ("nodeName", node_name),
            ("attachmentID", attachment.as_str()),
            ("volumeLifecycleMode", mode),
        ];
        keys.map(|(key, value)| (key.to_owned(), json!(value)))
            .into()
    }

    /// Also returns the UID of the VolumeAttachment, if the volume has one.
    async fn build_request(
        self,
        volume_dir: &Path,
        record: &VolumeRecord,
        driver_spec: &CSIDriverSpec,
        capabilities: &[NodeCapability],
        objects: &ObjectCache,
    ) -> anyhow::Result<(wire::NodePublishVolumeRequest, Option<String>)> {
        let source = self.source;
        let client = objects.client();
        let requires_attach = !record.inline && driver_spec.attach_required != Some(false);
        let (publish_context, attachment_uid) = if requires_attach {
            publish_context(self, driver_spec, objects).await?
        } else {
            (HashMap::new(), None)
        };
        let mut request = wire::NodePublishVolumeRequest {
            volume_id: source.volume_handle.clone(),
            publish_context,
            staging_target_path: record
                .staging
                .as_deref()
                .map(absolute_path_string)
                .unwrap_or_default(),
            target_path: absolute_path_string(&record.target(volume_dir)),
            volume_capability: Some(self.capability(capabilities)),
            readonly: self.read_only || source.read_only == Some(true),
            secrets: read_secret_data(client, source.node_publish_secret_ref.as_ref()).await?,
            volume_context: volume_context(source, self.pod, driver_spec, record.inline),
        };
        if let Some(tokens) = service_account_tokens(self.pod, driver_spec, objects).await? {
            // Drivers and their libraries log the volume context, but not the secrets.
            let in_secrets = driver_spec.service_account_token_in_secrets == Some(true);
            let destination = if in_secrets {
                &mut request.secrets
            } else {
                &mut request.volume_context
            };
            destination.insert(TOKENS_KEY.to_owned(), tokens);
        }
        Ok((request, attachment_uid))
    }

    /// A driver with `VOLUME_MOUNT_GROUP` applies the pod's `fsGroup` itself, as a mount option.
    fn capability(self, capabilities: &[NodeCapability]) -> wire::VolumeCapability {
        let mut requested = build_volume_capability(
            self.volume,
            capabilities.contains(&NodeCapability::SingleNodeMultiWriter),
        );
        let group = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.security_context.as_ref()?.fs_group);
        if let Some(AccessType::Mount(mount)) = &mut requested.access_type
            && let Some(group) =
                group.filter(|_| capabilities.contains(&NodeCapability::VolumeMountGroup))
        {
            mount.volume_mount_group = group.to_string();
        }
        requested
    }
}

/// Returns whether the driver of the volume mounted at `target` sets `requiresRepublish`.
pub(in crate::volumes) async fn requires_republish(target: &Path) -> io::Result<bool> {
    Ok(in_use::load_record(target)
        .await?
        .is_some_and(|record| record.again))
}

/// Publishes a mounted volume again with fresh tokens and secrets. Does nothing if the volume has
/// been unpublished in the meantime.
///
/// # Errors
/// Returns the error of the driver or the API. The existing mount stays in place.
pub(in crate::volumes) async fn republish(
    params: PublishParams<'_>,
    target: &Path,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<()> {
    let _guard = in_use::lock_volume(&params.source.volume_handle).await;
    let (Some(record), Some(volume_dir)) = (
        in_use::load_record(target).await?,
        paths::volume_dir_of(target),
    ) else {
        return Ok(());
    };
    let driver = Driver::find(root_dir, &record.driver).await?;
    let driver_spec = csi_driver_spec(&record.driver, record.inline, objects).await?;
    let capabilities = driver.node_capabilities().await?;
    let (request, _) = params
        .build_request(&volume_dir, &record, &driver_spec, &capabilities, objects)
        .await?;
    driver
        .node_client()
        .node_publish_volume(with_rpc_timeout(request))
        .await
        .map(drop)
        .map_err(driver_error)
}

/// Mounts a volume for a pod. Returns its path, and whether the agent must apply the pod's
/// `fsGroup` to it.
///
/// # Errors
/// Returns the error of the driver or the API.
pub(in crate::volumes) async fn publish(
    params: PublishParams<'_>,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<(PathBuf, bool)> {
    let PublishParams {
        volume,
        source,
        pod,
        ..
    } = params;
    let client = objects.client();
    let node_name = meta::node_name(pod);
    let claim = pv_helpers::claim_ref(volume).map(pv_helpers::claim_ref_key);
    let driver = Driver::find(root_dir, &source.driver).await?;
    let inline = claim.is_none();
    let driver_spec = csi_driver_spec(&source.driver, inline, objects).await?;
    let capabilities = driver.node_capabilities().await?;
    let volume_dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0)
        .join(CSI_VOLUMES_DIR)
        .join(meta::name(&volume.metadata));
    let record_file = volume_dir.join(RECORD_FILE);
    let guard = in_use::lock_volume(&source.volume_handle).await;
    let previous = blocking::with_path(&volume_dir, in_use::read_record).await?;
    let mut record = params
        .new_record(previous.as_ref(), &capabilities, root_dir)
        .await?;
    record.again = driver_spec.requires_republish == Some(true);
    if previous.is_none() {
        checkpoint::save(&record_file, &record).await?;
    }
    // Report the volume as in use before checking its attachment: a volume that is attached after
    // that point stays attached.
    if !inline {
        in_use::confirm_volumes_in_use(root_dir, node_name, client).await?;
    }
    let request = params
        .build_request(&volume_dir, &record, &driver_spec, &capabilities, objects)
        .await;
    if request
        .as_ref()
        .is_err_and(anyhow::Error::is::<AttachLimitExceeded>)
    {
        // The scheduler must learn of the new limit before it places the pod's replacement.
        Box::pin(limits::refresh(&driver.name, node_name, root_dir, client)).await;
    }
    let (request, attachment_uid) = request?;
    if let Some(mut staged) = record.staged_volume() {
        staged.attachment_uid = attachment_uid;
        Box::pin(staging::unstage_if_stale(
            &staged, node_name, root_dir, client,
        ))
        .await?;
        if !is_mounted_for_a_pod(&staged.path, root_dir).await? {
            let request = stage_request(source, &request, client).await?;
            staging::stage(&driver, &staged, request, root_dir).await?;
        }
    }
    let writable = !request.readonly;
    publish_and_record(&driver, request, &mut record, &record_file).await?;
    if let Some(claim) = claim.filter(|_| writable) {
        record.grows = Some((claim.namespace, claim.name));
        record.boot_id = in_use::current_boot_id().await;
        checkpoint::save(&record_file, &record).await?;
        drop(guard);
        Box::pin(expand::expand_before_start(
            &volume_dir,
            &record,
            root_dir,
            objects,
        ))
        .await;
    }
    let applies_fs_group = writable
        && allows_fs_group(params, &driver_spec)
        && !capabilities.contains(&NodeCapability::VolumeMountGroup);
    Ok((record.target(&volume_dir), applies_fs_group))
}

/// Returns whether a pod has a working mount of the volume at `staging_path`, which proves that it
/// is staged. A driver may refuse to stage it again, for example with another `fsGroup`.
async fn is_mounted_for_a_pod(staging_path: &Path, root_dir: &RootDir) -> io::Result<bool> {
    for (dir, record) in in_use::all_records(root_dir).await?.into_iter().flatten() {
        if record.waiting || record.staging.as_deref() != Some(staging_path) {
            continue;
        }
        match blocking::probe_volume(&record.target(&dir), is_unmounted).await {
            Ok(true) => {}
            Ok(false) => return Ok(true),
            // The probe of a hung volume would time out once for each pod.
            Err(_) => break,
        }
    }
    Ok(false)
}

/// Calls `NodePublishVolume`, and records whether the pod's teardown must undo that.
async fn publish_and_record(
    driver: &Driver,
    request: wire::NodePublishVolumeRequest,
    record: &mut VolumeRecord,
    record_file: &Path,
) -> anyhow::Result<()> {
    if let Some(dir) = record.block_target.as_deref().and_then(Path::parent) {
        tokio::fs::create_dir_all(dir)
            .await
            .with_context(|| dir.display().to_string())?;
    }
    let is_first_call = std::mem::replace(&mut record.waiting, false);
    checkpoint::save(record_file, record).await?;
    let result = driver
        .node_client()
        .node_publish_volume(with_rpc_timeout(request))
        .await;
    if is_first_call && result.as_ref().is_err_and(is_final) {
        record.waiting = true;
        checkpoint::save(record_file, record).await?;
    }
    result.map(drop).map_err(driver_error)
}

/// Returns whether the driver's `fsGroupPolicy` lets the agent change the volume's group.
fn allows_fs_group(params: PublishParams<'_>, driver_spec: &CSIDriverSpec) -> bool {
    let spec = params.volume.spec.as_ref();
    // An inline volume has no access modes.
    let is_read_write_once = spec
        .and_then(|s| s.access_modes.as_ref())
        .is_none_or(|modes| modes.iter().any(|mode| mode.starts_with("ReadWriteOnce")));
    let fs_type = params.source.fs_type.as_deref().unwrap_or_default();
    match driver_spec.fs_group_policy.as_deref() {
        Some("File") => true,
        Some("None") => false,
        _ => is_read_write_once && !fs_type.is_empty(),
    }
}

/// Returns the spec of the CSIDriver object, after checking the volume lifecycle mode. Any user who
/// can create pods controls all attributes of an inline volume, so a driver must opt in to them.
async fn csi_driver_spec(
    driver: &str,
    inline: bool,
    objects: &ObjectCache,
) -> anyhow::Result<CSIDriverSpec> {
    let object = objects
        .get(Kind::CSIDriver, &ObjectKey::new("", driver))
        .await?;
    let driver_spec = object
        .map(|object| CSIDriver::deserialize(object.as_ref()))
        .transpose()?
        .unwrap_or_default()
        .spec;
    let mode = if inline { "Ephemeral" } else { "Persistent" };
    let modes = driver_spec
        .volume_lifecycle_modes
        .as_deref()
        .unwrap_or_default();
    let allowed = modes.iter().any(|supported| supported == mode) || (modes.is_empty() && !inline);
    allowed.then_some(driver_spec).with_context(|| {
        format!("CSIDriver {driver} does not list {mode} in its volumeLifecycleModes")
    })
}

async fn stage_request(
    source: &CSIPersistentVolumeSource,
    publish_request: &wire::NodePublishVolumeRequest,
    client: &Client,
) -> anyhow::Result<wire::NodeStageVolumeRequest> {
    Ok(wire::NodeStageVolumeRequest {
        volume_id: publish_request.volume_id.clone(),
        publish_context: publish_request.publish_context.clone(),
        staging_target_path: publish_request.staging_target_path.clone(),
        volume_capability: publish_request.volume_capability.clone(),
        secrets: read_secret_data(client, source.node_stage_secret_ref.as_ref()).await?,
        volume_context: source
            .volume_attributes
            .clone()
            .into_iter()
            .flatten()
            .collect(),
    })
}

/// Finds the VolumeAttachment under upstream's name, or under that of earlier versions.
async fn get_attachment(
    source: &CSIPersistentVolumeSource,
    node_name: &str,
    client: &Client,
) -> anyhow::Result<VolumeAttachment> {
    for name in [
        kubelet_attachment_name(&source.volume_handle, &source.driver, node_name),
        attachment_name(&source.volume_handle, &source.driver, node_name),
    ] {
        match client
            .get(Kind::VolumeAttachment, &ObjectKey::new("", name))
            .await
        {
            // A node may read only its own existing VolumeAttachments, so a missing one can yield
            // `Forbidden`.
            Err(e) if matches!(e.code, Code::NotFound | Code::Forbidden) => {}
            object => return Ok(object?.parse()?),
        }
    }
    bail!("the volume is not attached to this node yet")
}

/// Returns the attachment metadata and the UID of the volume's VolumeAttachment for this node.
/// Bypasses the cache, because the volume may be in the process of detaching.
async fn publish_context(
    params: PublishParams<'_>,
    driver_spec: &CSIDriverSpec,
    objects: &ObjectCache,
) -> anyhow::Result<(HashMap<String, String>, Option<String>)> {
    let node_name = meta::node_name(params.pod);
    let volume_attachment = get_attachment(params.source, node_name, objects.client()).await?;
    let metadata = &volume_attachment.metadata;
    let is_detaching = meta::is_deleting(metadata)
        || meta::annotation(metadata, DETACH_REQUESTED_ANNOTATION).is_some();
    let status = volume_attachment
        .status
        .filter(|_| !is_detaching)
        .unwrap_or_default();
    limits::check_attachment(&status, params.pod, driver_spec, objects.now())?;
    match status.attach_error.and_then(|e| e.message) {
        _ if status.attached => {
            let context = status.attachment_metadata.into_iter().flatten().collect();
            Ok((context, metadata.uid.clone()))
        }
        Some(message) => Err(anyhow!(
            "the volume cannot be attached to this node: {message}"
        )),
        None => Err(anyhow!("the volume is being attached to this node")),
    }
}

/// Returns the volume's attributes, plus the pod information if the driver sets `podInfoOnMount`.
fn volume_context(
    source: &CSIPersistentVolumeSource,
    pod: &Pod,
    driver_spec: &CSIDriverSpec,
    inline: bool,
) -> HashMap<String, String> {
    let mut context: HashMap<String, String> = source
        .volume_attributes
        .clone()
        .into_iter()
        .flatten()
        .collect();
    let mut insert = |key: &str, value: &str| {
        context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned())
    };
    if driver_spec.pod_info_on_mount == Some(true) {
        insert("pod.name", meta::name(&pod.metadata));
        insert("pod.namespace", meta::namespace(&pod.metadata));
        insert("pod.uid", &meta::uid(&pod.metadata).0);
        insert(
            "serviceAccount.name",
            pod.spec
                .as_ref()
                .and_then(|s| s.service_account_name.as_deref())
                .unwrap_or_default(),
        );
        insert("ephemeral", &inline.to_string());
    }
    context
}

/// Returns the service account tokens that the driver requested, as JSON keyed by audience.
async fn service_account_tokens(
    pod: &Pod,
    driver_spec: &CSIDriverSpec,
    objects: &ObjectCache,
) -> anyhow::Result<Option<String>> {
    let mut tokens = Value::Null;
    for token_request in driver_spec.token_requests.iter().flatten() {
        let seconds = token_request
            .expiration_seconds
            .unwrap_or(token::DEFAULT_TOKEN_TTL_SECONDS);
        let token = token::request(
            pod,
            Some(token_request.audience.as_str()).filter(|audience| !audience.is_empty()),
            seconds,
            objects,
        )
        .await?;
        let expires_at = token::expires_at(&token).unwrap_or(objects.now().0 / 1_000 + seconds);
        tokens[&token_request.audience] = json!({
            "token": token,
            "expirationTimestamp": to_time(expires_at * 1_000),
        });
    }
    Ok((!tokens.is_null()).then(|| tokens.to_string()))
}

/// Unpublishes all CSI volumes of a pod, independently of each other.
///
/// # Errors
/// Fails if a driver call fails. The pod's files are kept until it succeeds.
pub(in crate::volumes) async fn unpublish(root_dir: &RootDir, pod_path: &Path) -> io::Result<()> {
    let records = blocking::with_path(pod_path, in_use::pod_records).await?;
    let tasks = Vec::from_iter(records.into_iter().map(|entry| tear_down(root_dir, entry)));
    futures::future::join_all(tasks).await.into_iter().collect()
}

async fn tear_down(root_dir: &RootDir, entry: in_use::ReadRecord) -> io::Result<()> {
    let (volume_dir, record) = entry?;
    let _guard = in_use::lock_volume(&record.volume).await;
    if !record.waiting {
        unpublish_one(root_dir, &volume_dir, &record).await?;
        // The record of the staged volume may be corrupt, and 0.2.0 and 0.3.0 wrote none.
        if let Some(staged) = record.staged_volume() {
            staging::record(&staged, root_dir).await?;
        }
    }
    if let Some(target) = &record.block_target {
        blocking::change_volume(target, remove_block_target).await?;
    }
    // Remove the record last, so that an interrupted teardown starts over.
    tokio::fs::remove_file(volume_dir.join(RECORD_FILE)).await
}

/// Removes what a driver has left at a target path, and the PV's directory after its last pod.
fn remove_block_target(target: &Path) -> io::Result<()> {
    use io::ErrorKind::{DirectoryNotEmpty, NotFound};
    let tolerate = |e: io::Error| match e.kind() {
        NotFound | DirectoryNotEmpty => Ok(()),
        _ => Err(e),
    };
    subpath::unmount(target).or_else(tolerate)?;
    target
        .parent()
        .map_or(Ok(()), std::fs::remove_dir)
        .or_else(tolerate)
}

async fn unpublish_one(
    root_dir: &RootDir,
    volume_dir: &Path,
    record: &VolumeRecord,
) -> io::Result<()> {
    let driver = Driver::find(root_dir, &record.driver)
        .await
        .map_err(|e| io::Error::other(format!("{e:#}")))?;
    // An inline volume is gone after the first call, whose response may have been lost.
    let ignore_not_found = |e: tonic::Status| match e.code() {
        tonic::Code::NotFound => Ok(()),
        _ => Err(io::Error::other(format!(
            "driver {}: {}",
            record.driver,
            e.message()
        ))),
    };
    let request = wire::NodeUnpublishVolumeRequest {
        volume_id: record.volume.clone(),
        target_path: absolute_path_string(&record.target(volume_dir)),
    };
    driver
        .node_client()
        .node_unpublish_volume(with_rpc_timeout(request))
        .await
        .map(drop)
        .or_else(ignore_not_found)
}
