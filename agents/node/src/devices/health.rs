//! Reports the health of a container's devices in its `allocatedResourcesStatus`.

use std::collections::BTreeMap;
use std::io;

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, Pod, PodStatus, ResourceHealth, ResourceStatus,
};
use kontiki_base::env::MonoTime;

use super::allocate::allocated_devices;
use super::dra;
use super::dra_health::DeviceKey;
use super::inventory::DeviceInventory;
use crate::host::paths::RootDir;
use crate::pod_spec::containers;

#[derive(Debug)]
enum Provider {
    DevicePlugin,
    Dra(DeviceKey),
}

/// The devices of a container, by resource name and ID.
type Resources = BTreeMap<String, BTreeMap<String, Provider>>;

/// The devices in a pod's checkpoints, by container.
#[derive(Debug, Default)]
pub(crate) struct PodDevices(BTreeMap<String, Resources>);

async fn load_resources(root_dir: &RootDir, pod: &Pod, c: &Container) -> io::Result<Resources> {
    let mut found = Resources::new();
    let Some(resources) = &c.resources else {
        return Ok(found);
    };
    if resources
        .limits
        .iter()
        .flatten()
        .any(|(name, _)| name.contains('/'))
    {
        for devices in allocated_devices(root_dir, pod, c).await? {
            let ids = devices
                .device_ids
                .into_iter()
                .map(|id| (id, Provider::DevicePlugin));
            found.insert(devices.resource_name, ids.collect());
        }
    }
    if resources.claims.is_some() {
        for (resource, id, key) in dra::status_devices(root_dir, pod, c).await? {
            found
                .entry(resource)
                .or_default()
                .insert(id, Provider::Dra(key));
        }
    }
    Ok(found)
}

fn resource_status(
    name: &str,
    devices: &BTreeMap<String, Provider>,
    inventory: &DeviceInventory,
    now: MonoTime,
) -> ResourceStatus {
    let plugins = inventory.resources.borrow();
    let resources = devices.iter().map(|(id, provider)| {
        let (is_healthy, message) = match provider {
            Provider::DevicePlugin => (
                plugins.get(name).and_then(|p| p.devices.get(id).copied()),
                None,
            ),
            Provider::Dra(key) => {
                let report = inventory.dra_health.get(key, now);
                report
                    .map(|r| (r.is_healthy, r.message))
                    .unwrap_or_default()
            }
        };
        let health = match is_healthy {
            Some(true) => "Healthy",
            Some(false) => "Unhealthy",
            None => "Unknown",
        };
        ResourceHealth {
            resource_id: id.clone(),
            health: Some(health.to_owned()),
            message,
        }
    });
    ResourceStatus {
        name: name.to_owned(),
        resources: Some(resources.collect()),
    }
}

fn reported_status<'a>(pod: &'a Pod, container: &str) -> Option<&'a ContainerStatus> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses.iter().find(|status| status.name == container)
}

impl PodDevices {
    /// Reads no file for a pod that requests no devices.
    pub(crate) async fn load(root_dir: &RootDir, pod: &Pod) -> Self {
        let mut devices = Self::default();
        for c in containers(pod) {
            match load_resources(root_dir, pod, c).await {
                Ok(resources) if resources.is_empty() => {}
                Ok(resources) => _ = devices.0.insert(c.name.clone(), resources),
                Err(error) => tracing::warn!(%error, "cannot report the health of a pod's devices"),
            }
        }
        devices
    }

    fn health(
        &self,
        container: &str,
        inventory: &DeviceInventory,
        now: MonoTime,
    ) -> Option<Vec<ResourceStatus>> {
        let resources = self.0.get(container)?.iter();
        let statuses = resources.map(|(name, ids)| resource_status(name, ids, inventory, now));
        Some(statuses.collect())
    }

    /// Returns whether the health of a device differs from that in the pod's status.
    pub(crate) fn has_changed(
        &self,
        pod: &Pod,
        inventory: &DeviceInventory,
        now: MonoTime,
    ) -> bool {
        let mut statuses = self.0.keys().filter_map(|name| reported_status(pod, name));
        statuses.any(|s| s.allocated_resources_status != self.health(&s.name, inventory, now))
    }

    /// Adds the health to a new status. A pod that has released its devices keeps their last
    /// health, which may explain why it has failed.
    pub(crate) fn add_health(
        &self,
        status: &mut PodStatus,
        pod: &Pod,
        inventory: &DeviceInventory,
        now: MonoTime,
    ) {
        for c in status.container_statuses.iter_mut().flatten() {
            let last = || {
                reported_status(pod, &c.name)?
                    .allocated_resources_status
                    .clone()
            };
            c.allocated_resources_status = self.health(&c.name, inventory, now).or_else(last);
        }
    }
}
