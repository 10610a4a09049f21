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
use kontiki_control::dra::extended_resources::request_mappings;
use kontiki_control::meta;
use kontiki_proto::cri;
use kontiki_proto::device::{self as wire, ContainerAllocateResponse};
use kontiki_proto::pod_resources::ContainerDevices;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::inventory::{DeviceInventory, PluginResource};
use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, checkpoint};
use crate::pod_spec::{init_containers, is_sidecar, resources};

const CHECKPOINT_FILE: &str = "devices.json";
const PLUGIN_UNAVAILABLE: &str = "the device plugin is not running on this node";

/// The devices of one resource that are allocated to one container.
#[derive(Debug, Default, Serialize, Deserialize)]
struct DeviceAllocation {
    container: String,
    resource: String,
    ids: Vec<String>,
    /// The sandbox ID. In a new sandbox, for example after a host reboot, the plugin is called
    /// again.
    sandbox: String,
    /// The plugin's `ContainerAllocateResponse`, protobuf-encoded.
    needs: Vec<u8>,
}

fn plugin_error(status: tonic::Status) -> anyhow::Error {
    anyhow!("device plugin error: {}", status.message())
}

async fn load_allocations(pod_dir: &Path) -> io::Result<Vec<DeviceAllocation>> {
    checkpoint::load(&pod_dir.join(CHECKPOINT_FILE))
        .await
        .map(Option::unwrap_or_default)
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

/// Allocates the devices in a container's limits and returns the plugins' responses. Extended
/// resources that no plugin has ever advertised are skipped, because they are only counted. So
/// are those that the scheduler has allocated through DRA.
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
    let mut responses = Vec::new();
    for resource in c
        .resources
        .iter()
        .flat_map(|r| r.limits.iter().flatten())
        .map(|(name, _)| name)
    {
        let is_from_dra = request_mappings(pod)
            .iter()
            .any(|mapping| mapping.container_name == c.name && mapping.resource_name == *resource);
        let count = usize::try_from(resources::limit(c, resource)).unwrap_or(0);
        let Some(plugin_resource) = inventory
            .resources
            .borrow()
            .get(resource)
            .filter(|_| count > 0 && !is_from_dra)
            .cloned()
        else {
            continue;
        };
        let _guard = inventory.allocation_lock.lock().await;
        let allocation = DeviceAllocation {
            container: c.name.clone(),
            resource: resource.clone(),
            sandbox: sandbox.to_owned(),
            ..DeviceAllocation::default()
        };
        responses.push(
            allocate_resource(allocation, count, &plugin_resource, root_dir, pod)
                .await
                .with_context(|| format!("cannot allocate {count} of {resource}"))?,
        );
    }
    Ok(responses)
}

async fn allocate_resource(
    mut allocation: DeviceAllocation,
    count: usize,
    plugin_resource: &PluginResource,
    root_dir: &RootDir,
    pod: &Pod,
) -> anyhow::Result<ContainerAllocateResponse> {
    let dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let mut pod_allocations = load_allocations(&dir).await?;
    pod_allocations.retain(|existing| existing.sandbox == allocation.sandbox);
    if let Some(index) = pod_allocations.iter().position(|existing| {
        (&existing.container, &existing.resource) == (&allocation.container, &allocation.resource)
    }) {
        allocation = pod_allocations.swap_remove(index);
    } else {
        let (mut client, _) = plugin_resource.plugin.clone().context(PLUGIN_UNAVAILABLE)?;
        let mut in_use = BTreeSet::new();
        let mut other_pod_dirs =
            blocking::with_path(&root_dir.join("pods"), checkpoint::list).await?;
        other_pod_dirs.retain(|other| *other != dir);
        for other in &other_pod_dirs {
            let other_allocations = load_allocations(other).await?;
            in_use.extend(
                other_allocations
                    .into_iter()
                    .filter(|existing| existing.resource == allocation.resource)
                    .flat_map(|existing| existing.ids),
            );
        }
        // Regular init containers have exited by the time another container starts, so their
        // devices are reused.
        pod_allocations.retain(|existing| {
            !init_containers(pod).iter().any(|c| {
                c.name == existing.container && c.name != allocation.container && !is_sidecar(c)
            })
        });
        in_use.extend(
            pod_allocations
                .iter()
                .filter(|existing| existing.resource == allocation.resource)
                .flat_map(|existing| existing.ids.clone()),
        );
        allocation.ids = select_devices(plugin_resource, &in_use, count).await?;
        let request = wire::AllocateRequest {
            container_requests: vec![wire::ContainerAllocateRequest {
                devices_ids: allocation.ids.clone(),
            }],
        };
        let mut responses = client
            .allocate(with_rpc_timeout(request))
            .await
            .map_err(plugin_error)?
            .into_inner()
            .container_responses;
        allocation.needs = responses
            .pop()
            .context("the device plugin returned an empty Allocate response")?
            .encode_to_vec();
        let allocations: Vec<&DeviceAllocation> =
            pod_allocations.iter().chain([&allocation]).collect();
        checkpoint::save(&dir.join(CHECKPOINT_FILE), &allocations).await?;
    }
    if let Some((mut client, _)) = plugin_resource
        .plugin
        .clone()
        .filter(|(_, options)| options.pre_start_required)
    {
        client
            .pre_start_container(with_rpc_timeout(wire::PreStartContainerRequest {
                devices_ids: allocation.ids,
            }))
            .await
            .map_err(plugin_error)?;
    }
    Ok(ContainerAllocateResponse::decode(
        allocation.needs.as_slice(),
    )?)
}

/// Selects `count` free devices. If the plugin supports `GetPreferredAllocation`, its preferred
/// devices come first.
async fn select_devices(
    plugin_resource: &PluginResource,
    in_use: &BTreeSet<String>,
    count: usize,
) -> anyhow::Result<Vec<String>> {
    let mut free: Vec<String> = plugin_resource
        .healthy_ids()
        .filter(|id| !in_use.contains(*id))
        .cloned()
        .collect();
    if free.len() < count {
        bail!(
            "only {} of {} devices are healthy and free",
            free.len(),
            plugin_resource.devices.len()
        );
    }
    if let Some((mut client, _)) = plugin_resource
        .plugin
        .clone()
        .filter(|(_, options)| options.get_preferred_allocation_available)
    {
        let allocation_size = i32::try_from(count).unwrap_or(i32::MAX);
        let request = wire::ContainerPreferredAllocationRequest {
            available_device_ids: free.clone(),
            allocation_size,
            ..Default::default()
        };
        let response = client
            .get_preferred_allocation(with_rpc_timeout(wire::PreferredAllocationRequest {
                container_requests: vec![request],
            }))
            .await;
        let preferred = response
            .map_err(plugin_error)?
            .into_inner()
            .container_responses;
        free.sort_by_key(|id| {
            !preferred
                .iter()
                .any(|preference| preference.device_ids.contains(id))
        });
    }
    free.truncate(count);
    Ok(free)
}

/// Applies a plugin's response to a container's configuration. Environment variables and
/// annotations that the pod or the agent already set take precedence.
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
        config.devices.push(cri::Device {
            container_path,
            host_path,
            permissions,
        });
    }
    config.cdi_devices.extend(
        response
            .cdi_devices
            .into_iter()
            .map(|device| cri::CdiDevice { name: device.name }),
    );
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
