//! A volume of a driver comes to a pod: attached to the node, mounted there once, and then for the pod. It goes the other way round.
//!
//! What was begun for a pod is noted beside the mount before it is begun: whoever cleans up after the pod knows whom to ask, also after a restart.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, PersistentVolume, Pod, SecretReference};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::storage::attach::attachment_name;
use kontiki_control::{Kind, meta};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as Ability;
use kontiki_proto::csi::volume_capability::access_mode::Mode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::driver::{Driver, timed};
use crate::env::entries;
use crate::objects::Objects;
use crate::volumes::place::pod_dir;

/// The directory of such volumes in that of a pod.
const MOUNTED: &str = "kubernetes.io~csi";
/// The note beside a mount.
const NOTE: &str = "vol_data.json";

/// One volume is staged and unstaged by one step at a time; different ones seldom meet.
static TURNS: [Mutex<()>; 16] = [const { Mutex::const_new(()) }; 16];

fn turn(volume: &str) -> &'static Mutex<()> {
    let sum = kontiki_control::name::fnv64(volume.as_bytes());
    &TURNS[usize::try_from(sum % 16).unwrap_or(0)]
}

/// What was begun for a pod.
#[derive(Debug, Serialize, Deserialize)]
struct Note {
    driver: String,
    volume: String,
    /// Where the volume is mounted for the whole node, if the driver does that.
    staging: Option<PathBuf>,
}

/// A volume with all that a driver wants to know of it.
struct Order<'a> {
    source: &'a CSIPersistentVolumeSource,
    capability: wire::VolumeCapability,
    attachment: HashMap<String, String>,
    context: HashMap<String, String>,
}

/// Mounts a volume for a pod. Gives where it is, and whether its files are to belong to the pod's group.
///
/// # Errors
/// In the words of whoever refused.
pub(in crate::volumes) async fn publish(
    volume: &PersistentVolume,
    source: &CSIPersistentVolumeSource,
    pod: &Pod,
    read_only: bool,
    data_dir: &Path,
    objects: &Objects,
) -> Result<(PathBuf, bool), String> {
    let driver = Driver::find(data_dir, &source.driver)?;
    let abilities = driver.abilities().await.map_err(|e| e.message().to_owned())?;
    let about: Option<CSIDriver> = find(objects, Kind::CSIDriver, &ObjectKey::new("", &source.driver)).await?;
    let order = Order {
        source,
        capability: capability(volume, source, &abilities),
        attachment: attachment(source, meta::node_of(pod), about.as_ref(), objects).await?,
        context: context(source, pod, about.as_ref()),
    };
    let home = pod_dir(data_dir, &meta::uid(&pod.metadata).0).join("volumes").join(MOUNTED).join(meta::name(&volume.metadata));
    let staging = abilities.contains(&Ability::StageUnstageVolume).then(|| staging_dir(data_dir, source));
    let note = Note { driver: source.driver.clone(), volume: source.volume_handle.clone(), staging: staging.clone() };
    let target = home.join("mount");
    let io = |e: io::Error| format!("{}: {e}", home.display());
    let _turn = turn(&source.volume_handle).lock().await;
    std::fs::create_dir_all(&home).map_err(io)?;
    std::fs::write(home.join(NOTE), serde_json::to_vec(&note).map_err(|e| e.to_string())?).map_err(io)?;
    if let Some(staging) = &staging {
        stage(&driver, &order, staging, objects).await?;
    }
    let request = wire::NodePublishVolumeRequest {
        volume_id: source.volume_handle.clone(),
        publish_context: order.attachment,
        staging_target_path: staging.map(|path| text(&path)).unwrap_or_default(),
        target_path: text(&target),
        volume_capability: Some(order.capability),
        readonly: read_only || source.read_only == Some(true),
        secrets: secrets(source.node_publish_secret_ref.as_ref(), objects).await?,
        volume_context: order.context,
    };
    driver.node().node_publish_volume(timed(request)).await.map_err(|e| e.message().to_owned())?;
    let policy = about.and_then(|d| d.spec.fs_group_policy).unwrap_or_else(|| "ReadWriteOnceWithFSType".into());
    let once = volume.spec.iter().flat_map(|s| s.access_modes.iter().flatten()).all(|mode| mode.starts_with("ReadWriteOnce"));
    let formatted = source.fs_type.as_ref().is_some_and(|kind| !kind.is_empty());
    Ok((target, policy == "File" || (policy == "ReadWriteOnceWithFSType" && once && formatted)))
}

async fn stage(driver: &Driver, order: &Order<'_>, staging: &Path, objects: &Objects) -> Result<(), String> {
    std::fs::create_dir_all(staging).map_err(|e| format!("{}: {e}", staging.display()))?;
    let request = wire::NodeStageVolumeRequest {
        volume_id: order.source.volume_handle.clone(),
        publish_context: order.attachment.clone(),
        staging_target_path: text(staging),
        volume_capability: Some(order.capability.clone()),
        secrets: secrets(order.source.node_stage_secret_ref.as_ref(), objects).await?,
        volume_context: order.context.clone(),
    };
    driver.node().node_stage_volume(timed(request)).await.map(drop).map_err(|e| e.message().to_owned())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Where a volume is mounted for the whole node.
fn staging_dir(data_dir: &Path, source: &CSIPersistentVolumeSource) -> PathBuf {
    let plugins = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).join("plugins/kubernetes.io/csi");
    plugins.join(&source.driver).join(attachment_name(&source.volume_handle, &source.driver, "")).join("globalmount")
}

fn capability(volume: &PersistentVolume, source: &CSIPersistentVolumeSource, abilities: &[Ability]) -> wire::VolumeCapability {
    let spec = volume.spec.as_ref();
    let first = spec.and_then(|s| s.access_modes.as_ref()?.first()).map_or("", String::as_str);
    let mode = match (first, abilities.contains(&Ability::SingleNodeMultiWriter)) {
        ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
        ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
        ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
        (_, true) => Mode::SingleNodeMultiWriter,
        (_, false) => Mode::SingleNodeWriter,
    };
    let mount = wire::volume_capability::MountVolume {
        fs_type: source.fs_type.clone().unwrap_or_default(),
        mount_flags: spec.and_then(|s| s.mount_options.clone()).unwrap_or_default(),
        volume_mount_group: String::new(),
    };
    wire::VolumeCapability {
        access_mode: Some(wire::volume_capability::AccessMode { mode: mode.into() }),
        access_type: Some(wire::volume_capability::AccessType::Mount(mount)),
    }
}

/// What the attacher has said of the volume on this node; nothing if the driver needs no attaching.
async fn attachment(
    source: &CSIPersistentVolumeSource,
    node: &str,
    about: Option<&CSIDriver>,
    objects: &Objects,
) -> Result<HashMap<String, String>, String> {
    if about.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
        return Ok(HashMap::new());
    }
    let name = attachment_name(&source.volume_handle, &source.driver, node);
    let found: Option<VolumeAttachment> = find(objects, Kind::VolumeAttachment, &ObjectKey::new("", &name)).await?;
    let status = found.and_then(|attachment| attachment.status);
    match status {
        Some(status) if status.attached => Ok(status.attachment_metadata.into_iter().flatten().collect()),
        Some(status) => Err(match status.attach_error.and_then(|e| e.message) {
            Some(why) => format!("the volume cannot be attached to this node: {why}"),
            None => "the volume is being attached to this node".into(),
        }),
        None => Err("the volume is not attached to this node yet".into()),
    }
}

fn context(source: &CSIPersistentVolumeSource, pod: &Pod, about: Option<&CSIDriver>) -> HashMap<String, String> {
    let mut context: HashMap<String, String> = source.volume_attributes.clone().into_iter().flatten().collect();
    if about.is_some_and(|driver| driver.spec.pod_info_on_mount == Some(true)) {
        let account = pod.spec.as_ref().and_then(|s| s.service_account_name.clone()).unwrap_or_default();
        let pod = &pod.metadata;
        for (key, value) in [
            ("pod.name", meta::name(pod)),
            ("pod.namespace", meta::namespace(pod)),
            ("pod.uid", meta::uid(pod).0.as_str()),
            ("serviceAccount.name", account.as_str()),
            ("ephemeral", "false"),
        ] {
            context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
        }
    }
    context
}

async fn secrets(reference: Option<&SecretReference>, objects: &Objects) -> Result<HashMap<String, String>, String> {
    let Some(reference) = reference else { return Ok(HashMap::new()) };
    let key = ObjectKey::new(reference.namespace.clone().unwrap_or_default(), reference.name.clone().unwrap_or_default());
    let found = objects.get(Kind::Secret, &key).await.map_err(|e| e.to_string())?.ok_or_else(|| format!("secret {key} not found"))?;
    let text = |(name, bytes): (String, Vec<u8>)| Ok((name, String::from_utf8(bytes).map_err(|_| format!("secret {key} is no text"))?));
    entries(Kind::Secret, &found).into_iter().map(text).collect()
}

async fn find<T: DeserializeOwned>(objects: &Objects, kind: Kind, key: &ObjectKey) -> Result<Option<T>, String> {
    let found = objects.get(kind, key).await.map_err(|e| e.to_string())?;
    found.map(|found| serde_json::from_value((*found).clone()).map_err(|e| format!("{} {key}: {e}", kind.word()))).transpose()
}

/// Gives back what was mounted for a pod; what no other pod uses is taken from the node.
///
/// # Errors
/// If a driver does not do it: the pod keeps its files until it does.
pub(in crate::volumes) async fn unpublish(data_dir: &Path, pod: &Path) -> io::Result<()> {
    let homes = pod.join("volumes").join(MOUNTED);
    for home in list(&homes)? {
        let Ok(bytes) = std::fs::read(home.join(NOTE)) else { continue };
        let note: Note = serde_json::from_slice(&bytes)?;
        let _turn = turn(&note.volume).lock().await;
        let driver = Driver::find(data_dir, &note.driver).map_err(io::Error::other)?;
        let refused = |e: tonic::Status| io::Error::other(format!("driver {}: {}", note.driver, e.message()));
        let request = wire::NodeUnpublishVolumeRequest { volume_id: note.volume.clone(), target_path: text(&home.join("mount")) };
        driver.node().node_unpublish_volume(timed(request)).await.map_err(refused)?;
        if let Some(staging) = note.staging.as_ref().filter(|staging| !is_staged_for_others(data_dir, &home, staging)) {
            let request = wire::NodeUnstageVolumeRequest { volume_id: note.volume.clone(), staging_target_path: text(staging) };
            driver.node().node_unstage_volume(timed(request)).await.map_err(refused)?;
            // Only if it is empty: what is still mounted is not touched.
            let _ = std::fs::remove_dir(staging);
        }
        // The last: whoever is interrupted begins again.
        std::fs::remove_file(home.join(NOTE))?;
    }
    Ok(())
}

/// Whether another pod has the volume, too.
fn is_staged_for_others(data_dir: &Path, own: &Path, staging: &Path) -> bool {
    let pods = list(&data_dir.join("pods")).unwrap_or_default();
    let homes = pods.iter().flat_map(|pod| list(&pod.join("volumes").join(MOUNTED)).unwrap_or_default());
    let note = |home: PathBuf| serde_json::from_slice::<Note>(&std::fs::read(home.join(NOTE)).ok()?).ok();
    homes.filter(|home| home != own).filter_map(note).any(|note| note.staging.as_deref() == Some(staging))
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}
