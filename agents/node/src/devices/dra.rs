//! Dynamic resource allocation (DRA) on the node: prepares and unprepares ResourceClaims, like the
//! kubelet's DRA manager.
//!
//! Drivers prepare a claim before the pod's first container starts, and unprepare it when the last
//! pod that uses it has terminated. A checkpoint in the pod's directory is written before any
//! driver is called, so that a restarted agent knows what to unprepare.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_control::controllers::device::resource_claim;
use kontiki_control::dra::extended_resources;
use kontiki_control::{Kind, meta};
use kontiki_proto::dra as wire;
use kontiki_proto::dra::dra_plugin_client::DraPluginClient;
use kontiki_proto::plugin::PluginInfo;
use kontiki_proto::pod_resources::{CdiDevice, ClaimResource, DynamicResource};
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use tonic::transport::Channel;

use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, checkpoint, socket};

/// The plugin type that a DRA driver reports at registration. `SERVICE` is the gRPC service that it
/// must support.
pub(crate) const PLUGIN_TYPE: &str = "DRAPlugin";
const SERVICE: &str = "v1.DRAPlugin";
const CHECKPOINT_FILE: &str = "claims.json";
/// Stands in for the name in `spec.resourceClaims` that the claim for a pod's extended resources
/// does not have. It is not a valid name there.
const EXTENDED_CLAIM: &str = "<extended-resources>";

/// Pods prepare concurrently under the read lock. Unpreparing takes the write lock, so that a claim
/// is not unprepared for one pod while it is being prepared for another.
static PREPARE_LOCK: RwLock<()> = RwLock::const_new(());

/// The checkpoint of one ResourceClaim of a pod.
#[derive(Debug, Serialize, Deserialize)]
struct PreparedClaim {
    /// The claim's name in the pod's `spec.resourceClaims`, or [`EXTENDED_CLAIM`].
    wish: String,
    namespace: String,
    name: String,
    uid: String,
    /// The devices that each driver has prepared, by driver name.
    drivers: BTreeMap<String, Vec<PreparedDevice>>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PreparedDevice {
    /// The names of the requests that this device satisfies. Empty means all requests.
    requests: Vec<String>,
    /// The CDI device IDs for the runtime.
    names: Vec<String>,
    /// Earlier versions of the agent did not record the names of the pool and the device.
    #[serde(default)]
    pool: String,
    #[serde(default)]
    device: String,
}

impl PreparedClaim {
    fn to_wire(&self) -> Vec<wire::Claim> {
        vec![wire::Claim {
            namespace: self.namespace.clone(),
            uid: self.uid.clone(),
            name: self.name.clone(),
        }]
    }
}

async fn load_claims(pod_dir: &Path) -> io::Result<Vec<PreparedClaim>> {
    checkpoint::load(&pod_dir.join(CHECKPOINT_FILE))
        .await
        .map(Option::unwrap_or_default)
}

fn driver_file(root_dir: &RootDir, name: &str) -> anyhow::Result<PathBuf> {
    let is_valid = !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '-');
    is_valid
        .then(|| {
            root_dir
                .data_dir()
                .join("device-drivers")
                .join(format!("{name}.json"))
        })
        .with_context(|| format!("invalid DRA driver name {name:?}"))
}

/// Records the endpoint of a DRA driver that has registered at `socket`.
pub(crate) async fn register(
    root_dir: &RootDir,
    info: &PluginInfo,
    socket: &Path,
) -> anyhow::Result<()> {
    if !info
        .supported_versions
        .iter()
        .any(|version| version == SERVICE)
    {
        bail!(
            "the node agent requires {SERVICE}, but the driver supports only: {}",
            info.supported_versions.join(", ")
        );
    }
    let file = driver_file(root_dir, &info.name)?;
    let endpoint = if info.endpoint.is_empty() {
        socket
    } else {
        Path::new(&info.endpoint)
    };
    Ok(checkpoint::save(&file, &endpoint).await?)
}

async fn driver_client(root_dir: &RootDir, name: &str) -> anyhow::Result<DraPluginClient<Channel>> {
    let file = driver_file(root_dir, name)?;
    let endpoint: Option<PathBuf> = checkpoint::load(&file).await?;
    Ok(DraPluginClient::new(socket::channel(
        &endpoint.with_context(|| format!("DRA driver {name} is not registered on this node"))?,
    )))
}

async fn fetch_claims(pod: &Pod, client: &Client) -> anyhow::Result<Vec<PreparedClaim>> {
    let mut keys = Vec::new();
    for pod_claim in resource_claim::pod_claims(pod) {
        let key = resource_claim::claim_key(pod, pod_claim).with_context(|| {
            format!(
                "the ResourceClaim for pod claim {} has not been created from its template yet",
                pod_claim.name
            )
        })?;
        keys.push((pod_claim.name.as_str(), key));
    }
    if let Some(status) = extended_resources::claim_status(pod) {
        let key = ObjectKey::new(meta::namespace(&pod.metadata), &status.resource_claim_name);
        keys.push((EXTENDED_CLAIM, key));
    }
    let mut claims = Vec::new();
    for (name_in_pod, key) in keys {
        let claim: ResourceClaim = client
            .get(Kind::ResourceClaim, &key)
            .await
            .and_then(|object| object.parse())?;
        let Some(devices) = resource_claim::allocation(&claim)
            .filter(|_| resource_claim::is_reserved_for(&claim, pod))
        else {
            bail!(
                "ResourceClaim {key} is not reserved for this pod: only a scheduler can allocate \
                 and reserve it"
            );
        };
        let drivers = devices
            .devices
            .iter()
            .flat_map(|claims| claims.results.iter().flatten())
            .map(|result| (result.driver.clone(), Vec::new()));
        claims.push(PreparedClaim {
            wish: name_in_pod.to_owned(),
            uid: meta::uid(&claim.metadata).0,
            namespace: key.namespace,
            name: key.name,
            drivers: drivers.collect(),
        });
    }
    Ok(claims)
}

/// Prepares all ResourceClaims of a pod. The drivers are called every time, because a host reboot
/// undoes their work. The claims are fetched from the API only the first time.
pub(crate) async fn prepare(pod: &Pod, root_dir: &RootDir, client: &Client) -> anyhow::Result<()> {
    if resource_claim::pod_claims(pod).is_empty() && extended_resources::claim_status(pod).is_none()
    {
        return Ok(());
    }
    let dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let checkpointed = load_claims(&dir).await?;
    let mut prepared = if checkpointed.is_empty() {
        fetch_claims(pod, client).await?
    } else {
        checkpointed
    };
    // Check registration before writing the checkpoint: a driver that never registered has nothing
    // to unprepare, and must not block the pod's termination.
    let names: Vec<String> = prepared
        .iter()
        .flat_map(|claim| claim.drivers.keys().cloned())
        .collect();
    for name in &names {
        driver_client(root_dir, name).await?;
    }
    let _guard = PREPARE_LOCK.read().await;
    checkpoint::save(&dir.join(CHECKPOINT_FILE), &prepared).await?;
    for claim in &mut prepared {
        let claims = claim.to_wire();
        for (name, devices) in &mut claim.drivers {
            let driver_error = |cause: &str| {
                anyhow!(
                    "DRA driver {name} failed to prepare ResourceClaim {}: {cause}",
                    claim.name
                )
            };
            let mut plugin = driver_client(root_dir, name).await?;
            let response = plugin
                .node_prepare_resources(with_rpc_timeout(wire::NodePrepareResourcesRequest {
                    claims: claims.clone(),
                }))
                .await;
            let response = response
                .map_err(|e| driver_error(e.message()))?
                .into_inner()
                .claims
                .remove(&claim.uid)
                .ok_or_else(|| driver_error("the response has no result for the claim"))?;
            if !response.error.is_empty() {
                return Err(driver_error(&response.error));
            }
            *devices = response
                .devices
                .into_iter()
                .map(|device| PreparedDevice {
                    requests: device.request_names,
                    names: device.cdi_device_ids,
                    pool: device.pool_name,
                    device: device.device_name,
                })
                .collect();
        }
    }
    Ok(checkpoint::save(&dir.join(CHECKPOINT_FILE), &prepared).await?)
}

/// Returns the claims that a container uses, by their name in the pod, each with the request that
/// the container is limited to.
fn used_claims<'a>(pod: &'a Pod, c: &'a Container) -> Vec<(&'a str, Option<&'a str>)> {
    let named = c.resources.iter().flat_map(|r| r.claims.iter().flatten());
    let named = named.map(|claim| (claim.name.as_str(), claim.request.as_deref()));
    let extended = extended_resources::request_mappings(pod)
        .iter()
        .filter(|mapping| mapping.container_name == c.name)
        .map(|mapping| (EXTENDED_CLAIM, Some(mapping.request_name.as_str())));
    named.chain(extended).collect()
}

/// Returns the prepared devices of the ResourceClaims that a container uses.
pub(crate) async fn claimed_devices(
    root_dir: &RootDir,
    pod: &Pod,
    c: &Container,
) -> io::Result<Vec<DynamicResource>> {
    let mut claims = load_claims(&pod_dir(root_dir, &meta::uid(&pod.metadata).0)).await?;
    let used = used_claims(pod, c);
    claims.retain(|claim| used.iter().any(|(name, _)| *name == claim.wish));
    let to_wire = |claim: PreparedClaim| {
        let mut claim_resources = Vec::new();
        for (driver, devices) in claim.drivers {
            claim_resources.extend(devices.into_iter().map(|device| {
                ClaimResource {
                    cdi_devices: device
                        .names
                        .into_iter()
                        .map(|name| CdiDevice { name })
                        .collect(),
                    driver_name: driver.clone(),
                    pool_name: device.pool,
                    device_name: device.device,
                }
            }));
        }
        DynamicResource {
            claim_name: claim.name,
            claim_namespace: claim.namespace,
            claim_resources,
        }
    };
    Ok(claims.into_iter().map(to_wire).collect())
}

/// Returns the CDI device IDs of the devices that a container claims.
pub(crate) async fn container_cdi_devices(
    pod: &Pod,
    c: &Container,
    root_dir: &RootDir,
) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    let container_claims = used_claims(pod, c);
    let prepared = if container_claims.is_empty() {
        Vec::new()
    } else {
        load_claims(&pod_dir(root_dir, &meta::uid(&pod.metadata).0)).await?
    };
    for (name_in_pod, only_request) in container_claims {
        let claim = prepared
            .iter()
            .find(|claim| claim.wish == name_in_pod)
            .with_context(|| format!("pod claim {name_in_pod} is not prepared"))?;
        // A driver may report a subrequest (`request/subrequest`), whereas a container names only
        // the request.
        let is_requested = |request: &String| {
            only_request
                .is_none_or(|name| name.is_empty() || request.split('/').next() == Some(name))
        };
        let devices = claim.drivers.values().flatten().filter(|device| {
            device.requests.is_empty() || device.requests.iter().any(is_requested)
        });
        for name in devices.flat_map(|device| &device.names) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
    }
    Ok(names)
}

/// Unprepares the claims of a terminated pod, except those that another pod on this node uses.
pub(crate) async fn unprepare(root_dir: &RootDir, uid: &str) -> anyhow::Result<()> {
    let dir = pod_dir(root_dir, uid);
    let mut prepared = load_claims(&dir).await?;
    if prepared.is_empty() {
        return Ok(());
    }
    let _guard = PREPARE_LOCK.write().await;
    let mut other_pod_dirs = blocking::with_path(&root_dir.join("pods"), checkpoint::list).await?;
    other_pod_dirs.retain(|other| *other != dir);
    for other in &other_pod_dirs {
        let other_claims = load_claims(other).await?;
        prepared.retain(|claim| {
            other_claims
                .iter()
                .all(|other_claim| other_claim.uid != claim.uid)
        });
    }
    for claim in &prepared {
        for name in claim.drivers.keys() {
            let driver_error = |cause: &str| {
                anyhow!(
                    "DRA driver {name} failed to unprepare ResourceClaim {}: {cause}",
                    claim.name
                )
            };
            let mut plugin = driver_client(root_dir, name).await?;
            let response = plugin
                .node_unprepare_resources(with_rpc_timeout(wire::NodeUnprepareResourcesRequest {
                    claims: claim.to_wire(),
                }))
                .await;
            if let Some(failed) = response
                .map_err(|e| driver_error(e.message()))?
                .into_inner()
                .claims
                .values()
                .find(|result| !result.error.is_empty())
            {
                return Err(driver_error(&failed.error));
            }
        }
    }
    Ok(tokio::fs::remove_file(dir.join(CHECKPOINT_FILE)).await?)
}
