//! Allocates device plugin devices to containers, like the kubelet's device manager.
//!
//! The only record of an allocation is a checkpoint file in the pod's directory. It survives agent
//! restarts and is removed with the pod.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_client::csi::with_rpc_timeout;
use kontiki_model::dra::extended_resources::request_mappings;
use kontiki_model::meta;
use kontiki_proto::cri;
use kontiki_proto::device::{self as wire, ContainerAllocateResponse};
use kontiki_proto::pod_resources::ContainerDevices;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use super::inventory::{DeviceInventory, PluginResource};
use super::pod_checkpoint;
use crate::host::blocking::{self, KeyedLocks};
use crate::host::checkpoint;
use crate::host::paths::{RootDir, pod_dir};
use crate::pod_spec::{containers, init_containers, is_sidecar, resources};

const CHECKPOINT_FILE: &str = "devices.json";
const PLUGIN_UNAVAILABLE: &str = "the device plugin is not running on this node";

/// Held while a pod's checkpoint is updated.
static POD_LOCKS: KeyedLocks = KeyedLocks::new();
/// Held from the selection of a resource's devices until they are in a checkpoint.
static RESOURCE_LOCKS: KeyedLocks = KeyedLocks::new();

/// The devices of one resource that are allocated to one container.
#[derive(Debug, Serialize, Deserialize)]
struct DeviceAllocation {
    container: String,
    resource: String,
    ids: Vec<String>,
    /// The sandbox ID, or empty until a container starts. For a new sandbox, for example after a
    /// host reboot, the plugin is called again.
    sandbox: String,
    /// The plugin's `ContainerAllocateResponse`, protobuf-encoded.
    needs: Vec<u8>,
}

fn plugin_error(status: tonic::Status) -> anyhow::Error {
    anyhow!("device plugin error: {}", status.message())
}

async fn load_allocations(pod_dir: &Path) -> io::Result<Vec<DeviceAllocation>> {
    pod_checkpoint::load(pod_dir, CHECKPOINT_FILE).await
}

/// Returns the devices that are allocated to a container.
pub(crate) async fn allocated_devices(
    root_dir: &RootDir,
    pod: &Pod,
    c: &Container,
) -> io::Result<Vec<ContainerDevices>> {
    let mut allocations = load_allocations(&pod_dir(root_dir, &meta::uid(&pod.metadata).0)).await?;
    allocations.retain(|allocation| allocation.container == c.name);
    let to_wire = |allocation: DeviceAllocation| ContainerDevices {
        resource_name: allocation.resource,
        device_ids: allocation.ids,
    };
    Ok(allocations.into_iter().map(to_wire).collect())
}

/// A container's limit for the resource of one plugin.
struct DeviceRequest<'a> {
    container: &'a str,
    resource: &'a str,
    count: usize,
    offered: PluginResource,
}

impl DeviceRequest<'_> {
    fn find_in<'a>(&self, allocations: &'a [DeviceAllocation]) -> Option<&'a DeviceAllocation> {
        allocations
            .iter()
            .find(|a| a.container == self.container && a.resource == self.resource)
    }
}

/// Extended resources that no plugin has ever advertised are skipped, because they are only
/// counted. So are those that the scheduler has allocated through DRA.
fn device_requests<'a>(
    inventory: &DeviceInventory,
    pod: &Pod,
    c: &'a Container,
) -> Vec<DeviceRequest<'a>> {
    let known = inventory.resources.borrow();
    let limits = c.resources.iter().flat_map(|r| r.limits.iter().flatten());
    let requests = limits.filter_map(|(resource, _)| {
        let offered = known.get(resource)?;
        let is_from_dra = request_mappings(pod)
            .iter()
            .any(|mapping| mapping.container_name == c.name && mapping.resource_name == *resource);
        let count = usize::try_from(resources::limit(c, resource)).unwrap_or(0);
        (count > 0 && !is_from_dra).then(|| DeviceRequest {
            container: &c.name,
            resource,
            count,
            offered: offered.clone(),
        })
    });
    requests.collect()
}

/// Allocates the devices of all containers before a sandbox is created, because network plugins
/// such as Multus look them up while they set up the sandbox.
///
/// # Errors
/// Fails if some devices cannot be allocated now. The pod then gets none.
pub(crate) async fn allocate_pod(
    inventory: &DeviceInventory,
    root_dir: &RootDir,
    pod: &Pod,
) -> anyhow::Result<()> {
    let mut requests = Vec::new();
    for c in init_containers(pod).iter().chain(containers(pod)) {
        requests.extend(device_requests(inventory, pod, c));
    }
    satisfy(root_dir, pod, &requests, "").await?;
    Ok(())
}

/// Returns the plugins' responses for a container that is about to start. Allocates what
/// [`allocate_pod`] has not, for example because the plugin registered later.
///
/// # Errors
/// Fails if the devices cannot be allocated now.
pub(crate) async fn allocate(
    inventory: &DeviceInventory,
    root_dir: &RootDir,
    pod: &Pod,
    c: &Container,
    sandbox: &str,
) -> anyhow::Result<Vec<ContainerAllocateResponse>> {
    let requests = device_requests(inventory, pod, c);
    let allocations = satisfy(root_dir, pod, &requests, sandbox).await?;
    let mut responses = Vec::new();
    for request in &requests {
        let allocation = request
            .find_in(&allocations)
            .expect("every request was satisfied");
        if request.offered.requires_pre_start {
            pre_start(request, allocation.ids.clone())
                .await
                .with_context(|| format!("cannot initialize {}", request.resource))?;
        }
        responses.push(ContainerAllocateResponse::decode(&*allocation.needs)?);
    }
    Ok(responses)
}

async fn pre_start(request: &DeviceRequest<'_>, devices_ids: Vec<String>) -> anyhow::Result<()> {
    let (mut client, _) = request.offered.plugin.clone().context(PLUGIN_UNAVAILABLE)?;
    let message = with_rpc_timeout(wire::PreStartContainerRequest { devices_ids });
    let response = client.pre_start_container(message).await;
    response.map(drop).map_err(plugin_error)
}

/// Allocates devices for the requests that have none in `sandbox`, and returns the pod's new
/// checkpoint.
async fn satisfy(
    root_dir: &RootDir,
    pod: &Pod,
    requests: &[DeviceRequest<'_>],
    sandbox: &str,
) -> anyhow::Result<Vec<DeviceAllocation>> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let _guard = POD_LOCKS.lock(dir.as_ref()).await;
    let saved = match load_allocations(&dir).await {
        // A pod without a sandbox uses no devices.
        Err(error) if sandbox.is_empty() && pod_checkpoint::is_corrupt(&error) => {
            tracing::warn!(dir = %dir.display(), "discarding a corrupt {CHECKPOINT_FILE}");
            release(&dir).await?;
            Vec::new()
        }
        saved => saved?,
    };
    let (mut own, previous): (Vec<_>, Vec<_>) = saved
        .into_iter()
        .partition(|a| a.sandbox.is_empty() || a.sandbox == sandbox);
    let missing = Vec::from_iter(requests.iter().filter(|r| r.find_in(&own).is_none()));
    let _guards = lock_resources(root_dir, &missing).await;
    let mut is_changed = !missing.is_empty();
    for request in missing {
        let taken = devices_of_other_pods(root_dir, &dir, request.resource).await?;
        let candidates = Candidates::new(request, pod, &own, &previous, taken);
        let allocation = allocate_from(request, candidates).await;
        own.push(allocation.with_context(|| {
            format!("cannot allocate {} of {}", request.count, request.resource)
        })?);
    }
    for allocation in own.iter_mut().filter(|a| a.sandbox != sandbox) {
        allocation.sandbox = sandbox.to_owned();
        is_changed = true;
    }
    if is_changed {
        checkpoint::save(&dir.join(CHECKPOINT_FILE), &own).await?;
    }
    Ok(own)
}

/// Locks the resources in sorted order, so that two pods cannot deadlock.
async fn lock_resources(
    root_dir: &RootDir,
    requests: &[&DeviceRequest<'_>],
) -> Vec<OwnedMutexGuard<()>> {
    let keys = BTreeSet::from_iter(requests.iter().map(|r| root_dir.join(r.resource)));
    let mut guards = Vec::new();
    for key in keys {
        guards.push(RESOURCE_LOCKS.lock(key.as_ref()).await);
    }
    guards
}

/// Fails on a corrupt checkpoint, because a device could otherwise be given to two pods.
async fn devices_of_other_pods(
    root_dir: &RootDir,
    own_dir: &Path,
    resource: &str,
) -> io::Result<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    for dir in blocking::with_path(&root_dir.join("pods"), checkpoint::list).await? {
        if dir != own_dir {
            let allocations = load_allocations(&dir).await?.into_iter();
            ids.extend(
                allocations
                    .filter(|a| a.resource == resource)
                    .flat_map(|a| a.ids),
            );
        }
    }
    Ok(ids)
}

/// The healthy devices that a container can get.
struct Candidates {
    /// Taken first: those of the pod's regular init containers, which the scheduler does not count
    /// twice, and then those that the container had in the previous sandbox.
    reused: Vec<String>,
    free: Vec<String>,
}

impl Candidates {
    fn new(
        request: &DeviceRequest<'_>,
        pod: &Pod,
        own: &[DeviceAllocation],
        previous: &[DeviceAllocation],
        mut taken: BTreeSet<String>,
    ) -> Self {
        let mut of_init = BTreeSet::new();
        for allocation in own.iter().filter(|a| a.resource == request.resource) {
            let is_init = |c: &Container| c.name == allocation.container && !is_sidecar(c);
            if init_containers(pod).iter().any(is_init) {
                of_init.extend(&allocation.ids);
            } else {
                taken.extend(allocation.ids.iter().cloned());
            }
        }
        let had = BTreeSet::from_iter(request.find_in(previous).into_iter().flat_map(|a| &a.ids));
        let (mut reused, free): (Vec<_>, Vec<_>) = request
            .offered
            .healthy_ids()
            .filter(|id| !taken.contains(*id))
            .cloned()
            .partition(|id| of_init.contains(id) || had.contains(id));
        reused.sort_by_key(|id| (!of_init.contains(id), !had.contains(id)));
        Self { reused, free }
    }
}

async fn allocate_from(
    request: &DeviceRequest<'_>,
    candidates: Candidates,
) -> anyhow::Result<DeviceAllocation> {
    let (mut client, _) = request.offered.plugin.clone().context(PLUGIN_UNAVAILABLE)?;
    let ids = select_devices(request, candidates).await?;
    let devices_ids = ids.clone();
    let container_requests = vec![wire::ContainerAllocateRequest { devices_ids }];
    let message = with_rpc_timeout(wire::AllocateRequest { container_requests });
    let response = client.allocate(message).await.map_err(plugin_error)?;
    let needs = response
        .get_ref()
        .container_responses
        .first()
        .context("the device plugin returned an empty Allocate response")?;
    Ok(DeviceAllocation {
        container: request.container.to_owned(),
        resource: request.resource.to_owned(),
        ids,
        sandbox: String::new(),
        needs: needs.encode_to_vec(),
    })
}

/// If the plugin supports `GetPreferredAllocation`, it chooses among the free devices.
async fn select_devices(
    request: &DeviceRequest<'_>,
    candidates: Candidates,
) -> anyhow::Result<Vec<String>> {
    let Candidates { reused, mut free } = candidates;
    let mut available = [&reused[..], &free].concat();
    if available.len() < request.count {
        bail!(
            "only {} of {} devices are healthy and free",
            available.len(),
            request.offered.devices.len()
        );
    }
    if let Some((mut client, options)) = request.offered.plugin.clone()
        && options.get_preferred_allocation_available
        && reused.len() < request.count
    {
        available.sort();
        let container_requests = vec![wire::ContainerPreferredAllocationRequest {
            available_device_ids: available,
            must_include_device_ids: reused.clone(),
            allocation_size: i32::try_from(request.count).unwrap_or(i32::MAX),
        }];
        let message = with_rpc_timeout(wire::PreferredAllocationRequest { container_requests });
        let response = client.get_preferred_allocation(message).await;
        let responses = response
            .map_err(plugin_error)?
            .into_inner()
            .container_responses;
        let preferred: BTreeSet<_> = responses.into_iter().flat_map(|r| r.device_ids).collect();
        free.sort_by_key(|id| !preferred.contains(id));
    }
    Ok(reused.into_iter().chain(free).take(request.count).collect())
}

/// Applies a plugin's response to a container's configuration. What the pod, the agent or another
/// plugin has already set takes precedence.
pub(crate) fn apply_allocation(
    response: ContainerAllocateResponse,
    config: &mut cri::ContainerConfig,
) {
    for (key, value) in response.envs {
        if config.envs.iter().all(|existing| existing.key != key) {
            config.envs.push(cri::KeyValue {
                key,
                value: value.into(),
            });
        }
    }
    for (key, value) in response.annotations {
        config.annotations.entry(key).or_insert(value);
    }
    for wire::Mount {
        container_path,
        host_path,
        read_only,
    } in response.mounts
    {
        if config
            .mounts
            .iter()
            .any(|m| m.container_path == container_path)
        {
            continue;
        }
        config.mounts.push(cri::Mount {
            container_path,
            host_path,
            readonly: read_only,
            ..Default::default()
        });
    }
    for wire::DeviceSpec {
        container_path,
        host_path,
        permissions,
    } in response.devices
    {
        if config
            .devices
            .iter()
            .any(|d| d.container_path == container_path)
        {
            continue;
        }
        config.devices.push(cri::Device {
            container_path,
            host_path,
            permissions,
        });
    }
    for wire::CdiDevice { name } in response.cdi_devices {
        if config.cdi_devices.iter().all(|device| device.name != name) {
            config.cdi_devices.push(cri::CdiDevice { name });
        }
    }
}

/// Frees the devices of a terminated pod by removing its checkpoint.
pub(crate) async fn release(pod_dir: &Path) -> io::Result<()> {
    tokio::fs::remove_file(pod_dir.join(CHECKPOINT_FILE))
        .await
        .or_else(|e| {
            if e.kind() == io::ErrorKind::NotFound {
                Ok(())
            } else {
                Err(e)
            }
        })
}
