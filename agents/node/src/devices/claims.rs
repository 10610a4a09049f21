//! Claims to devices on their node. Drivers prepare them before a pod's first container, and undo that when the last pod that has them has ended.
//!
//! A note in the pod's directory is written before a driver is asked: whatever becomes of the agent, its successor knows what to undo.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kontiki_client::api::Client;
use kontiki_client::csi::timed;
use kontiki_control::controllers::device::words;
use kontiki_control::{Kind, meta};
use kontiki_proto::dra as wire;
use kontiki_proto::dra::dra_plugin_client::DraPluginClient;
use kontiki_proto::plugin::PluginInfo;
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tonic::transport::Channel;

use crate::volumes::pod_dir;
use crate::{blocking, note, socket};

/// What the socket of such a driver says that it is, and the service that it must offer.
pub(crate) const TYPE: &str = "DRAPlugin";
const SERVICE: &str = "v1.DRAPlugin";
const NOTE: &str = "claims.json";

/// Pods are prepared side by side; a claim is not undone for one while it is prepared for another.
static TURN: RwLock<()> = RwLock::const_new(());

/// A claim of a pod.
#[derive(Debug, Serialize, Deserialize)]
struct Held {
    /// What the pod calls it.
    wish: String,
    namespace: String,
    name: String,
    uid: String,
    /// What each driver has prepared.
    drivers: BTreeMap<String, Vec<Device>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Device {
    /// What it is for; none: all.
    requests: Vec<String>,
    /// For the runtime.
    names: Vec<String>,
}

impl Held {
    fn wire(&self) -> Vec<wire::Claim> {
        vec![wire::Claim { namespace: self.namespace.clone(), uid: self.uid.clone(), name: self.name.clone() }]
    }
}

async fn held(pod_dir: &Path) -> Result<Vec<Held>, String> {
    note::load(&pod_dir.join(NOTE)).await.map(Option::unwrap_or_default).map_err(|e| e.to_string())
}

fn driver_file(data_dir: &Path, name: &str) -> Result<PathBuf, String> {
    let plain = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '-');
    plain.then(|| data_dir.join("device-drivers").join(format!("{name}.json"))).ok_or_else(|| format!("{name:?} is no driver's name"))
}

/// Remembers a driver that has made itself known at `socket`.
pub(crate) async fn register(data_dir: &Path, info: &PluginInfo, socket: &Path) -> Result<(), String> {
    if !info.supported_versions.iter().any(|version| version == SERVICE) {
        return Err(format!("this node agent speaks {SERVICE}, and the driver {}", info.supported_versions.join(", ")));
    }
    let file = driver_file(data_dir, &info.name)?;
    note::save(&file, &if info.endpoint.is_empty() { socket } else { Path::new(&info.endpoint) }).await
}

async fn driver(data_dir: &Path, name: &str) -> Result<DraPluginClient<Channel>, String> {
    let file = driver_file(data_dir, name)?;
    let endpoint: Option<PathBuf> = note::load(&file).await.map_err(|e| e.to_string())?;
    Ok(DraPluginClient::new(socket::channel(&endpoint.ok_or_else(|| format!("DRA driver {name} is not registered on this node"))?)))
}

async fn fetch(pod: &Pod, client: &Client) -> Result<Vec<Held>, String> {
    let mut all = Vec::new();
    for wish in words::wishes(pod) {
        let key = words::key(pod, wish).ok_or_else(|| format!("the claim {} was not made from its template yet", wish.name))?;
        let claim: ResourceClaim =
            client.get(Kind::ResourceClaim, &key).await.and_then(|found| found.parse()).map_err(|e| e.to_string())?;
        let Some(devices) = words::allocation(&claim).filter(|_| words::is_reserved_for(&claim, pod)) else {
            return Err(format!("ResourceClaim {key} is not reserved for this pod: only a scheduler gives it devices"));
        };
        let drivers = devices.devices.iter().flat_map(|all| all.results.iter().flatten()).map(|result| (result.driver.clone(), Vec::new()));
        all.push(Held {
            wish: wish.name.clone(),
            uid: meta::uid(&claim.metadata).0,
            namespace: key.namespace,
            name: key.name,
            drivers: drivers.collect(),
        });
    }
    Ok(all)
}

/// Has all claims of a pod prepared. Drivers are asked each time, since a restart of the machine undoes their work; the API only the first.
pub(crate) async fn prepare(pod: &Pod, data_dir: &Path, client: &Client) -> Result<(), String> {
    if words::wishes(pod).is_empty() {
        return Ok(());
    }
    let dir = pod_dir(data_dir, &meta::uid(&pod.metadata).0);
    let known = held(&dir).await?;
    let mut all = if known.is_empty() { fetch(pod, client).await? } else { known };
    // A driver that has never come has nothing to undo, and must not keep the pod from ending.
    let names: Vec<String> = all.iter().flat_map(|claim| claim.drivers.keys().cloned()).collect();
    for name in &names {
        driver(data_dir, name).await?;
    }
    let _turn = TURN.read().await;
    note::save(&dir.join(NOTE), &all).await?;
    for claim in &mut all {
        let claims = claim.wire();
        for (name, devices) in &mut claim.drivers {
            let said = |why: &str| format!("driver {name} has not prepared ResourceClaim {}: {why}", claim.name);
            let mut plugin = driver(data_dir, name).await?;
            let answer = plugin.node_prepare_resources(timed(wire::NodePrepareResourcesRequest { claims: claims.clone() })).await;
            let answer =
                answer.map_err(|e| said(e.message()))?.into_inner().claims.remove(&claim.uid).ok_or_else(|| said("its answer lacks it"))?;
            if !answer.error.is_empty() {
                return Err(said(&answer.error));
            }
            *devices =
                answer.devices.into_iter().map(|device| Device { requests: device.request_names, names: device.cdi_device_ids }).collect();
        }
    }
    note::save(&dir.join(NOTE), &all).await
}

/// The names by which the runtime knows the devices that a container claims.
pub(crate) async fn of_container(pod: &Pod, c: &Container, data_dir: &Path) -> Result<Vec<String>, String> {
    let (mut names, wanted) = (Vec::new(), c.resources.as_ref().and_then(|r| r.claims.as_deref()).unwrap_or_default());
    let all = if wanted.is_empty() { Vec::new() } else { held(&pod_dir(data_dir, &meta::uid(&pod.metadata).0)).await? };
    for wish in wanted {
        let claim = all.iter().find(|claim| claim.wish == wish.name).ok_or_else(|| format!("the claim {} is not prepared", wish.name))?;
        // A driver may name the subrequest, a container names the request.
        let is_meant =
            |request: &String| wish.request.as_deref().is_none_or(|one| one.is_empty() || request.split('/').next() == Some(one));
        let devices = claim.drivers.values().flatten().filter(|device| device.requests.is_empty() || device.requests.iter().any(is_meant));
        names.extend(devices.flat_map(|device| device.names.clone()));
    }
    Ok(names)
}

/// Undoes the claims of a pod that has ended, unless another pod of this node has them.
pub(crate) async fn release(data_dir: &Path, uid: &str) -> Result<(), String> {
    let dir = pod_dir(data_dir, uid);
    let mut all = held(&dir).await?;
    if all.is_empty() {
        return Ok(());
    }
    let _turn = TURN.write().await;
    let mut others = blocking::with_path(&data_dir.join("pods"), note::list).await.map_err(|e| e.to_string())?;
    others.retain(|other| *other != dir);
    for other in &others {
        let theirs = held(other).await?;
        all.retain(|claim| theirs.iter().all(|their| their.uid != claim.uid));
    }
    for claim in &all {
        for name in claim.drivers.keys() {
            let said = |why: &str| format!("driver {name} has not unprepared ResourceClaim {}: {why}", claim.name);
            let mut plugin = driver(data_dir, name).await?;
            let answer = plugin.node_unprepare_resources(timed(wire::NodeUnprepareResourcesRequest { claims: claim.wire() })).await;
            if let Some(failed) = answer.map_err(|e| said(e.message()))?.into_inner().claims.values().find(|one| !one.error.is_empty()) {
                return Err(said(&failed.error));
            }
        }
    }
    tokio::fs::remove_file(dir.join(NOTE)).await.map_err(|e| e.to_string())
}
