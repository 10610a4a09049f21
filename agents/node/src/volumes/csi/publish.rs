//! A volume of a driver comes to a pod: attached to the node, mounted there once, and then for the pod. It goes the other way round.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolume, PersistentVolumeSpec, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::{capability, secrets, timed};
use kontiki_control::controllers::storage::attach::attachment_name;
use kontiki_control::controllers::storage::words;
use kontiki_control::{Kind, meta};
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_service_capability::rpc::Type as Ability;
use kontiki_proto::csi::volume_capability::AccessType;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::driver::{Driver, text};
use super::held::{self, MOUNTED, NOTE, Note, TARGET};
use crate::objects::Objects;
use crate::time::to_time;
use crate::volumes::place::pod_dir;
use crate::volumes::{memory, token};
use crate::{blocking, note};

/// The key under which a driver receives the service account tokens that it requested.
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// A volume that stands in a pod's own specification, in the form of all others. It has no claim.
pub(in crate::volumes) fn inline(pod: &Pod, name: &str, source: &CSIVolumeSource) -> PersistentVolume {
    let handle = attachment_name(name, &source.driver, &meta::uid(&pod.metadata).0);
    let secret = source.node_publish_secret_ref.as_ref();
    let csi = CSIPersistentVolumeSource {
        driver: source.driver.clone(),
        volume_handle: handle.clone(),
        fs_type: source.fs_type.clone(),
        volume_attributes: source.volume_attributes.clone(),
        node_publish_secret_ref: secret.map(|s| SecretReference { name: Some(s.name.clone()), namespace: pod.metadata.namespace.clone() }),
        ..Default::default()
    };
    let mut volume = PersistentVolume { spec: Some(PersistentVolumeSpec { csi: Some(csi), ..Default::default() }), ..Default::default() };
    volume.metadata.name = Some(handle);
    volume
}

/// Whether a driver's volume was here and is no more, as after a restart of the machine: the pod would write into a bare directory.
pub(in crate::volumes) fn is_unmounted(target: &Path) -> io::Result<bool> {
    if !held::is_target(target) || !target.with_file_name(NOTE).try_exists()? {
        return Ok(false);
    }
    // A mount point that is missing or broken, as after a crash of a FUSE daemon, is published again as well.
    target.canonicalize().map_or(Ok(true), |target| Ok(!memory::is_mounted(&target)?))
}

/// A volume as a pod wants it.
#[derive(Clone, Copy)]
pub(in crate::volumes) struct Order<'a> {
    pub(in crate::volumes) volume: &'a PersistentVolume,
    pub(in crate::volumes) source: &'a CSIPersistentVolumeSource,
    pub(in crate::volumes) pod: &'a Pod,
    pub(in crate::volumes) read_only: bool,
}

impl Order<'_> {
    async fn request(
        self,
        home: &Path,
        note: &Note,
        about: &CSIDriverSpec,
        abilities: &[Ability],
        objects: &Objects,
    ) -> Result<wire::NodePublishVolumeRequest, String> {
        let (source, client) = (self.source, objects.client());
        let attaches = !note.inline && about.attach_required != Some(false);
        let mut request = wire::NodePublishVolumeRequest {
            volume_id: source.volume_handle.clone(),
            publish_context: if attaches { attachment(source, meta::node_of(self.pod), client).await? } else { HashMap::new() },
            staging_target_path: note.staging.as_deref().map(text).unwrap_or_default(),
            target_path: text(&home.join(TARGET)),
            volume_capability: Some(self.capability(abilities)),
            readonly: self.read_only || source.read_only == Some(true),
            secrets: secrets(client, source.node_publish_secret_ref.as_ref()).await?,
            volume_context: context(source, self.pod, about, note.inline),
        };
        if let Some(tokens) = tokens(self.pod, about, objects).await? {
            // Drivers and their libraries log the volume context, but not the secrets.
            let in_secrets = about.service_account_token_in_secrets == Some(true);
            let carrier = if in_secrets { &mut request.secrets } else { &mut request.volume_context };
            carrier.insert(TOKENS_KEY.to_owned(), tokens);
        }
        Ok(request)
    }

    /// A driver with `VOLUME_MOUNT_GROUP` applies the pod's `fsGroup` itself, as a mount option.
    fn capability(self, abilities: &[Ability]) -> wire::VolumeCapability {
        let mut capability = capability(self.volume, abilities.contains(&Ability::SingleNodeMultiWriter));
        let group = self.pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group);
        if let Some(AccessType::Mount(mount)) = &mut capability.access_type
            && let Some(group) = group.filter(|_| abilities.contains(&Ability::VolumeMountGroup))
        {
            mount.volume_mount_group = group.to_string();
        }
        capability
    }
}

/// Whether the driver of what is mounted here wants to publish it again and again.
pub(in crate::volumes) async fn is_republished(target: &Path) -> Result<bool, String> {
    Ok(held::at(target).await?.is_some_and(|note| note.again))
}

/// Publishes a mounted volume once more, with new tokens and secrets. One that was given back meanwhile stays away.
///
/// # Errors
/// In the words of whoever refused. What is mounted stays.
pub(in crate::volumes) async fn republish(order: Order<'_>, target: &Path, data_dir: &Path, objects: &Objects) -> Result<(), String> {
    let _turn = held::turn(&order.source.volume_handle).await;
    let (Some(note), Some(home)) = (held::at(target).await?, target.parent()) else { return Ok(()) };
    let driver = Driver::find(data_dir, &note.driver).await?;
    let (about, abilities) = (wishes(&note.driver, note.inline, objects).await?, driver.abilities().await?);
    let request = order.request(home, &note, &about, &abilities, objects).await?;
    driver.node().node_publish_volume(timed(request)).await.map(drop).map_err(|e| e.message().to_owned())
}

/// Mounts a volume for a pod. Gives where it is, and whether its files are to belong to the pod's group.
///
/// # Errors
/// In the words of whoever refused.
pub(in crate::volumes) async fn publish(order: Order<'_>, data_dir: &Path, objects: &Objects) -> Result<(PathBuf, bool), String> {
    let Order { volume, source, pod, .. } = order;
    let (client, node, claim) = (objects.client(), meta::node_of(pod), words::reference(volume).map(words::claim_key));
    let driver = Driver::find(data_dir, &source.driver).await?;
    let inline = claim.is_none();
    let (about, abilities) = (wishes(&source.driver, inline, objects).await?, driver.abilities().await?);
    let home = pod_dir(data_dir, &meta::uid(&pod.metadata).0).join(MOUNTED).join(meta::name(&volume.metadata));
    let staging = (!inline && abilities.contains(&Ability::StageUnstageVolume)).then(|| staging_dir(data_dir, source));
    let (name, again) = (source.driver.clone(), about.requires_republish == Some(true));
    let mut note = Note { driver: name, volume: source.volume_handle.clone(), staging, inline, waiting: true, grows: None, again };
    let _turn = held::turn(&source.volume_handle).await;
    if !tokio::fs::try_exists(home.join(NOTE)).await.map_err(|e| format!("{}: {e}", home.display()))? {
        note::save(&home.join(NOTE), &note).await?;
    }
    // First say so, then look: what is attached after that stays attached.
    held::tell(data_dir, node, client).await?;
    let request = order.request(&home, &note, &about, &abilities, objects).await?;
    note.waiting = false;
    note::save(&home.join(NOTE), &note).await?;
    if note.staging.is_some() {
        stage(&driver, source, &request, client).await?;
    }
    let writable = !request.readonly;
    driver.node().node_publish_volume(timed(request)).await.map_err(|e| e.message().to_owned())?;
    if let Some(claim) = claim.filter(|_| writable && abilities.contains(&Ability::ExpandVolume)) {
        note::save(&home.join(NOTE), &Note { grows: Some((claim.namespace, claim.name)), ..note }).await?;
    }
    let policy = about.fs_group_policy.unwrap_or_else(|| "ReadWriteOnceWithFSType".into());
    let once = volume.spec.iter().flat_map(|s| s.access_modes.iter().flatten()).all(|mode| mode.starts_with("ReadWriteOnce"));
    let formatted = source.fs_type.as_ref().is_some_and(|kind| !kind.is_empty());
    let allows_chown = policy == "File" || (policy == "ReadWriteOnceWithFSType" && once && formatted);
    Ok((home.join(TARGET), writable && allows_chown && !abilities.contains(&Ability::VolumeMountGroup)))
}

/// What a driver's object says. Whoever may make pods chooses all attributes of an inline volume, so a driver must ask for that.
async fn wishes(driver: &str, inline: bool, objects: &Objects) -> Result<CSIDriverSpec, String> {
    let found = objects.get(Kind::CSIDriver, &ObjectKey::new("", driver)).await.map_err(|e| e.to_string())?;
    let about = found.map(|found| CSIDriver::deserialize(found.as_ref())).transpose().map_err(|e| e.to_string())?.unwrap_or_default().spec;
    let (mode, modes) = (if inline { "Ephemeral" } else { "Persistent" }, about.volume_lifecycle_modes.as_deref().unwrap_or_default());
    let allowed = modes.iter().any(|own| own == mode) || (modes.is_empty() && !inline);
    allowed.then_some(about).ok_or_else(|| format!("the CSIDriver {driver} does not have {mode} among its volumeLifecycleModes"))
}

async fn stage(
    driver: &Driver,
    source: &CSIPersistentVolumeSource,
    next: &wire::NodePublishVolumeRequest,
    client: &Client,
) -> Result<(), String> {
    let staging = next.staging_target_path.clone();
    // It can be mounted already, for another pod.
    blocking::probe_volume(Path::new(&staging), |dir| std::fs::create_dir_all(dir)).await.map_err(|e| format!("{staging}: {e}"))?;
    let request = wire::NodeStageVolumeRequest {
        volume_id: next.volume_id.clone(),
        publish_context: next.publish_context.clone(),
        staging_target_path: staging,
        volume_capability: next.volume_capability.clone(),
        secrets: secrets(client, source.node_stage_secret_ref.as_ref()).await?,
        volume_context: source.volume_attributes.clone().into_iter().flatten().collect(),
    };
    driver.node().node_stage_volume(timed(request)).await.map(drop).map_err(|e| e.message().to_owned())
}

/// Where a volume is mounted for the whole node.
fn staging_dir(data_dir: &Path, source: &CSIPersistentVolumeSource) -> PathBuf {
    let plugins = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned()).join("plugins/kubernetes.io/csi");
    plugins.join(&source.driver).join(attachment_name(&source.volume_handle, &source.driver, "")).join("globalmount")
}

/// What the attacher has said of the volume on this node. Never from a cache: it may be being detached.
async fn attachment(source: &CSIPersistentVolumeSource, node: &str, client: &Client) -> Result<HashMap<String, String>, String> {
    let key = ObjectKey::new("", attachment_name(&source.volume_handle, &source.driver, node));
    let order: VolumeAttachment = match client.get(Kind::VolumeAttachment, &key).await.and_then(|found| found.parse()) {
        // A node may read only the orders that there are for it.
        Err(e) if matches!(e.code, Code::NotFound | Code::Forbidden) => return Err("the volume is not attached to this node yet".into()),
        found => found.map_err(|e| e.to_string())?,
    };
    let status = order.status.filter(|_| !meta::deleting(&order.metadata)).unwrap_or_default();
    match status.attach_error.and_then(|e| e.message) {
        _ if status.attached => Ok(status.attachment_metadata.into_iter().flatten().collect()),
        Some(why) => Err(format!("the volume cannot be attached to this node: {why}")),
        None => Err("the volume is being attached to this node".into()),
    }
}

/// The volume's attributes, and what the driver wants to know of the pod.
fn context(source: &CSIPersistentVolumeSource, pod: &Pod, about: &CSIDriverSpec, inline: bool) -> HashMap<String, String> {
    let mut context: HashMap<String, String> = source.volume_attributes.clone().into_iter().flatten().collect();
    let mut tell = |key: &str, value: &str| context.insert(format!("csi.storage.k8s.io/{key}"), value.to_owned());
    if about.pod_info_on_mount == Some(true) {
        tell("pod.name", meta::name(&pod.metadata));
        tell("pod.namespace", meta::namespace(&pod.metadata));
        tell("pod.uid", &meta::uid(&pod.metadata).0);
        tell("serviceAccount.name", pod.spec.as_ref().and_then(|s| s.service_account_name.as_deref()).unwrap_or_default());
        tell("ephemeral", &inline.to_string());
    }
    context
}

/// The service account tokens that the driver requested, as JSON by audience.
async fn tokens(pod: &Pod, about: &CSIDriverSpec, objects: &Objects) -> Result<Option<String>, String> {
    let mut tokens = Value::Null;
    for wish in about.token_requests.iter().flatten() {
        let seconds = wish.expiration_seconds.unwrap_or(token::LIFE);
        let token = token::request(pod, Some(wish.audience.as_str()).filter(|audience| !audience.is_empty()), seconds, objects).await?;
        tokens[&wish.audience] = json!({"token": token, "expirationTimestamp": to_time(objects.now().0 + seconds * 1_000)});
    }
    Ok((!tokens.is_null()).then(|| tokens.to_string()))
}

/// Gives back what was mounted for a pod; what no other pod uses is taken from the node.
///
/// # Errors
/// If a driver does not do it: the pod keeps its files until it does.
pub(in crate::volumes) async fn unpublish(data_dir: &Path, pod: &Path) -> io::Result<()> {
    for (home, note) in blocking::with_path(pod, held::of_pod).await? {
        let _turn = held::turn(&note.volume).await;
        if !note.waiting {
            take_back(data_dir, &home, &note).await?;
        }
        // The last: whoever is interrupted begins again.
        tokio::fs::remove_file(home.join(NOTE)).await?;
    }
    Ok(())
}

async fn take_back(data_dir: &Path, home: &Path, note: &Note) -> io::Result<()> {
    let driver = Driver::find(data_dir, &note.driver).await.map_err(io::Error::other)?;
    // An inline volume is gone after the first call, whose answer may have been lost.
    let unless_gone = |e: tonic::Status| match e.code() {
        tonic::Code::NotFound => Ok(()),
        _ => Err(io::Error::other(format!("driver {}: {}", note.driver, e.message()))),
    };
    let request = wire::NodeUnpublishVolumeRequest { volume_id: note.volume.clone(), target_path: text(&home.join(TARGET)) };
    driver.node().node_unpublish_volume(timed(request)).await.map(drop).or_else(unless_gone)?;
    let Some(staging) = &note.staging else { return Ok(()) };
    if !held::all(data_dir).await?.iter().any(|(place, other)| place != home && !other.waiting && other.staging == note.staging) {
        let request = wire::NodeUnstageVolumeRequest { volume_id: note.volume.clone(), staging_target_path: text(staging) };
        driver.node().node_unstage_volume(timed(request)).await.map(drop).or_else(unless_gone)?;
        // Only if they are empty: what is still mounted is not touched.
        if let Err(error) = blocking::probe_volume(staging, |dir| dir.ancestors().take(2).try_for_each(std::fs::remove_dir)).await {
            tracing::debug!(dir = %staging.display(), %error, "the staging directory of a volume was not removed");
        }
    }
    Ok(())
}
