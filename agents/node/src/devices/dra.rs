//! Dynamic resource allocation (DRA) on the node: prepares and unprepares ResourceClaims, like the
//! kubelet's DRA manager.
//!
//! Drivers prepare a claim before the pod's first container starts, and unprepare it when the last
//! pod that uses it has terminated. A checkpoint in the pod's directory is written before any
//! driver is called, so that a restarted agent knows what to unprepare.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::resource::v1::ResourceClaim;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::csi::with_rpc_timeout;
use kontiki_model::dra::claims::allocated_devices;
use kontiki_model::dra::{claims, extended_resources};
use kontiki_model::{Kind, meta};
use kontiki_proto::dra as wire;
use kontiki_proto::pod_resources::{CdiDevice, ClaimResource, DynamicResource};
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use super::dra_health::DeviceKey;
use super::{dra_drivers, pod_checkpoint};
use crate::host::blocking::{self, KeyedLocks};
use crate::host::checkpoint;
use crate::host::paths::{RootDir, pod_dir};

const CHECKPOINT_FILE: &str = "claims.json";
const NO_RESULT: &str = "the response has no result for the claim";
/// Stands in for the name in `spec.resourceClaims` that the claim for a pod's extended resources
/// does not have. It is not a valid name there.
const EXTENDED_CLAIM: &str = "<extended-resources>";

/// Held while a claim is added to a checkpoint and while it is unprepared, so that it is not
/// unprepared for one pod while it is being prepared for another.
static CLAIM_LOCKS: KeyedLocks = KeyedLocks::new();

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
    /// The allocated devices that no other claim may use, as `driver/pool/device`.
    #[serde(default)]
    exclusive_devices: BTreeSet<String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PreparedDevice {
    /// The names of the requests that this device satisfies. Empty means all requests.
    requests: Vec<String>,
    /// The CDI device IDs for the runtime.
    names: Vec<String>,
    /// 0.2.0 did not record the names of the pool and the device, and the disk does not tell them.
    #[serde(default)]
    pool: String,
    #[serde(default)]
    device: String,
    share_id: Option<String>,
}

impl PreparedDevice {
    /// A driver may report a subrequest (`request/subrequest`), whereas a container names only the
    /// request, or none to get all devices.
    fn satisfies(&self, request: Option<&str>) -> bool {
        request.is_none_or(str::is_empty)
            || self.requests.is_empty()
            || self
                .requests
                .iter()
                .any(|own| own.split('/').next() == request)
    }
}

impl PreparedClaim {
    fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// The name and the devices of a force-deleted pod's claim can be reused in the API while its
    /// containers still run.
    fn check_conflicts(&self, others: &[Self]) -> anyhow::Result<()> {
        for old in others.iter().filter(|other| other.uid != self.uid) {
            ensure!(
                old.key() != self.key(),
                "old ResourceClaim with same name {} and different UID {} still exists: waiting \
                 for its pod to stop",
                old.name,
                old.uid
            );
            if let Some(device) = old
                .exclusive_devices
                .intersection(&self.exclusive_devices)
                .next()
            {
                bail!("device {device} is still prepared for another pod: waiting for it to stop");
            }
        }
        Ok(())
    }

    fn to_wire(&self) -> Vec<wire::Claim> {
        vec![wire::Claim {
            namespace: self.namespace.clone(),
            uid: self.uid.clone(),
            name: self.name.clone(),
        }]
    }
}

async fn load_claims(pod_dir: &Path) -> io::Result<Vec<PreparedClaim>> {
    pod_checkpoint::load(pod_dir, CHECKPOINT_FILE).await
}

/// Preparation can do without a corrupt checkpoint, because the allocations are in the API.
fn skip_corrupt(error: io::Error) -> io::Result<Vec<PreparedClaim>> {
    if !pod_checkpoint::is_corrupt(&error) {
        return Err(error);
    }
    tracing::warn!(%error, "preparing ResourceClaims despite a corrupt checkpoint");
    Ok(Vec::new())
}

/// Returns the claims of all pods except the one in `own_dir`.
async fn load_other_claims(
    root_dir: &RootDir,
    own_dir: &Path,
    on_error: fn(io::Error) -> io::Result<Vec<PreparedClaim>>,
) -> io::Result<Vec<PreparedClaim>> {
    let mut claims = Vec::new();
    for dir in blocking::with_path(&root_dir.join("pods"), checkpoint::list).await? {
        if dir != own_dir {
            claims.extend(load_claims(&dir).await.or_else(on_error)?);
        }
    }
    Ok(claims)
}

/// Locks the claims in sorted order, so that two pods cannot deadlock.
async fn lock_claims(claims: &[PreparedClaim]) -> Vec<OwnedMutexGuard<()>> {
    let keys: BTreeSet<String> = claims.iter().map(PreparedClaim::key).collect();
    let mut guards = Vec::new();
    for key in keys {
        guards.push(CLAIM_LOCKS.lock(key.as_ref()).await);
    }
    guards
}

async fn fetch_claims(pod: &Pod, client: &Client) -> anyhow::Result<Vec<PreparedClaim>> {
    let mut keys = Vec::new();
    for pod_claim in claims::needed_claims(pod) {
        let key = claims::claim_key(pod, pod_claim).with_context(|| {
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
        ensure!(
            claims::allocation(&claim).is_some() && claims::is_reserved_for(&claim, pod),
            "ResourceClaim {key} is not reserved for this pod: only a scheduler can allocate and \
             reserve it"
        );
        let results = allocated_devices(&claim).iter();
        let drivers = results.clone().map(|r| (r.driver.clone(), Vec::new()));
        let exclusive_devices = results
            .filter(|r| r.admin_access != Some(true) && r.share_id.is_none())
            .map(|r| format!("{}/{}/{}", r.driver, r.pool, r.device))
            .collect();
        claims.push(PreparedClaim {
            wish: name_in_pod.to_owned(),
            uid: meta::uid(&claim.metadata).0,
            namespace: key.namespace,
            name: key.name,
            drivers: drivers.collect(),
            exclusive_devices,
        });
    }
    Ok(claims)
}

/// Prepares all ResourceClaims of a pod. The drivers are called every time, because a host reboot
/// undoes their work. The claims are fetched from the API only the first time.
pub(crate) async fn prepare(pod: &Pod, root_dir: &RootDir, client: &Client) -> anyhow::Result<()> {
    if claims::pod_claims(pod).is_empty() && extended_resources::claim_status(pod).is_none() {
        return Ok(());
    }
    let dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let mut claims = load_claims(&dir).await.or_else(skip_corrupt)?;
    if claims.is_empty() {
        claims = fetch_claims(pod, client).await?;
        admit_claims(root_dir, &dir, &claims).await?;
    }
    for claim in &mut claims {
        let drivers: Vec<String> = claim.drivers.keys().cloned().collect();
        for driver in drivers {
            let devices = prepare_claim(root_dir, &driver, claim)
                .await
                .with_context(|| {
                    format!(
                        "DRA driver {driver} failed to prepare ResourceClaim {}",
                        claim.name
                    )
                })?;
            claim.drivers.insert(driver, devices);
        }
    }
    Ok(checkpoint::save(&dir.join(CHECKPOINT_FILE), &claims).await?)
}

/// Writes a pod's first checkpoint, if its claims can be prepared now. Until then the pod has
/// nothing to unprepare, so a missing driver does not block its termination.
async fn admit_claims(
    root_dir: &RootDir,
    dir: &Path,
    claims: &[PreparedClaim],
) -> anyhow::Result<()> {
    let _guards = lock_claims(claims).await;
    let others = load_other_claims(root_dir, dir, skip_corrupt).await?;
    for claim in claims {
        for driver in claim.drivers.keys() {
            dra_drivers::endpoint(root_dir, driver).await?;
        }
        claim.check_conflicts(&others)?;
    }
    Ok(checkpoint::save(&dir.join(CHECKPOINT_FILE), &claims).await?)
}

async fn prepare_claim(
    root_dir: &RootDir,
    driver: &str,
    claim: &PreparedClaim,
) -> anyhow::Result<Vec<PreparedDevice>> {
    let mut response = dra_drivers::call(root_dir, driver, |mut plugin| async move {
        let claims = claim.to_wire();
        let request = with_rpc_timeout(wire::NodePrepareResourcesRequest { claims });
        plugin.node_prepare_resources(request).await
    })
    .await?;
    let result = response.claims.remove(&claim.uid).context(NO_RESULT)?;
    ensure!(result.error.is_empty(), result.error);
    let devices = result.devices.into_iter().map(|device| PreparedDevice {
        requests: device.request_names,
        names: device.cdi_device_ids,
        pool: device.pool_name,
        device: device.device_name,
        share_id: device.share_id,
    });
    Ok(devices.collect())
}

/// Returns the claims that a container uses, by their name in the pod, each with the request that
/// the container is limited to.
fn used_claims<'a>(pod: &'a Pod, c: &'a Container) -> Vec<(&'a str, Option<&'a str>)> {
    let named = c.resources.iter().flat_map(|r| r.claims.iter().flatten());
    let is_skipped = |name: &str| {
        claims::pod_claims(pod)
            .iter()
            .any(|claim| claim.name == name && !claims::is_needed(pod, claim))
    };
    let named = named
        .filter(|claim| !is_skipped(&claim.name))
        .map(|claim| (claim.name.as_str(), claim.request.as_deref()));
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
                    share_id: device.share_id,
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
        let devices = claim
            .drivers
            .values()
            .flatten()
            .filter(|device| device.satisfies(only_request));
        for name in devices.flat_map(|device| &device.names) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
    }
    Ok(names)
}

/// Returns the devices of a container's named claims, each with its resource name and ID in
/// `allocatedResourcesStatus`.
pub(super) async fn status_devices(
    root_dir: &RootDir,
    pod: &Pod,
    c: &Container,
) -> io::Result<Vec<(String, String, DeviceKey)>> {
    let claims = load_claims(&pod_dir(root_dir, &meta::uid(&pod.metadata).0)).await?;
    let mut found = Vec::new();
    for (name, request) in used_claims(pod, c) {
        let resource = match request {
            _ if name == EXTENDED_CLAIM => continue,
            None | Some("") => format!("claim:{name}"),
            Some(request) => format!("claim:{name}/{request}"),
        };
        let claim = claims.iter().filter(|claim| claim.wish == name);
        for (driver, devices) in claim.flat_map(|claim| &claim.drivers) {
            for device in devices.iter().filter(|device| device.satisfies(request)) {
                let key = DeviceKey {
                    driver: driver.clone(),
                    name: format!("{}/{}", device.pool, device.device),
                };
                let id = device
                    .names
                    .first()
                    .cloned()
                    .unwrap_or_else(|| format!("{driver}/{}", key.name));
                found.push((resource.clone(), id, key));
            }
        }
    }
    Ok(found)
}

/// Unprepares the claims of a terminated pod, except those that another pod on this node uses.
pub(crate) async fn unprepare(root_dir: &RootDir, uid: &str) -> anyhow::Result<()> {
    let dir = pod_dir(root_dir, uid);
    let mut prepared = load_claims(&dir).await?;
    if prepared.is_empty() {
        return Ok(());
    }
    let _guards = lock_claims(&prepared).await;
    // A pod with a corrupt checkpoint may share any of these claims.
    let others = load_other_claims(root_dir, &dir, Err).await?;
    prepared.retain(|claim| others.iter().all(|other| other.uid != claim.uid));
    for claim in &prepared {
        for driver in claim.drivers.keys() {
            unprepare_claim(root_dir, driver, claim)
                .await
                .with_context(|| {
                    format!(
                        "DRA driver {driver} failed to unprepare ResourceClaim {}",
                        claim.name
                    )
                })?;
        }
    }
    Ok(tokio::fs::remove_file(dir.join(CHECKPOINT_FILE)).await?)
}

async fn unprepare_claim(
    root_dir: &RootDir,
    driver: &str,
    claim: &PreparedClaim,
) -> anyhow::Result<()> {
    let mut response = dra_drivers::call(root_dir, driver, |mut plugin| async move {
        let claims = claim.to_wire();
        let request = with_rpc_timeout(wire::NodeUnprepareResourcesRequest { claims });
        plugin.node_unprepare_resources(request).await
    })
    .await?;
    let result = response.claims.remove(&claim.uid).context(NO_RESULT)?;
    ensure!(result.error.is_empty(), result.error);
    Ok(())
}
