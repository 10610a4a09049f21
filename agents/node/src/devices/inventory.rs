//! The devices that the node's device plugins advertise.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kontiki_proto::device::DevicePluginOptions;
use kontiki_proto::device::device_plugin_client::DevicePluginClient;
use kontiki_proto::pod_resources::ContainerDevices;
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;

use super::dra_drivers::DraDrivers;
use super::dra_health::DraHealth;
use crate::host::checkpoint;

/// The file in the agent's data directory that lists every resource that a plugin has ever
/// registered.
pub(super) const RESOURCES_CHECKPOINT_FILE: &str = "device-resources.json";

/// One extended resource of a device plugin.
#[derive(Clone, Debug, Default)]
pub(super) struct PluginResource {
    /// `None` while the plugin is disconnected.
    pub(super) plugin: Option<(DevicePluginClient<Channel>, DevicePluginOptions)>,
    /// Whether the plugin has asked for `PreStartContainer`, even if it is disconnected now.
    pub(super) requires_pre_start: bool,
    /// Whether each device is healthy, by device ID.
    pub(super) devices: BTreeMap<String, bool>,
}

impl PluginResource {
    /// Returns the devices that can be allocated: the healthy ones, and none while the plugin is
    /// disconnected.
    pub(super) fn healthy_ids(&self) -> impl Iterator<Item = &String> {
        self.devices
            .iter()
            .filter(|(_, healthy)| **healthy && self.plugin.is_some())
            .map(|(id, _)| id)
    }
}

/// The sockets of a registered device plugin.
#[derive(Clone, Debug)]
pub(super) struct PluginSockets {
    /// The socket in `plugins_registry`, unless the plugin has registered at `kubelet.sock`.
    pub(super) registration: Option<PathBuf>,
    pub(super) endpoint: PathBuf,
    /// The inode and modification time of the endpoint, if it existed at registration.
    endpoint_id: Option<(u64, i64, i64)>,
}

impl PluginSockets {
    pub(super) async fn new(registration: Option<PathBuf>, endpoint: PathBuf) -> Self {
        let metadata = tokio::fs::metadata(&endpoint).await.ok();
        Self {
            registration,
            endpoint,
            endpoint_id: metadata.map(|m| (m.ino(), m.mtime(), m.mtime_nsec())),
        }
    }

    /// Returns whether this plugin has created a new socket in place of that of `old`.
    pub(super) fn replaces(&self, old: &Self) -> bool {
        self.endpoint == old.endpoint
            && old.endpoint_id.is_some()
            && self.endpoint_id != old.endpoint_id
    }
}

/// The node's device plugins, by resource name, and its DRA drivers.
#[derive(Debug, Default)]
pub(crate) struct DeviceInventory {
    pub(super) resources: watch::Sender<BTreeMap<String, PluginResource>>,
    /// The plugin that has registered last for each resource, or `None` after it has deregistered.
    pub(super) plugins: watch::Sender<BTreeMap<String, watch::Sender<Option<PluginSockets>>>>,
    pub(super) dra_drivers: DraDrivers,
    pub(super) dra_health: DraHealth,
    /// Held while a resource is added to the checkpoint.
    pub(super) registration_lock: Mutex<()>,
}

impl DeviceInventory {
    /// Returns the healthy devices of each resource, including those that containers use.
    pub(crate) fn allocatable_devices(&self) -> Vec<ContainerDevices> {
        let to_wire = |(name, resource): (&String, &PluginResource)| ContainerDevices {
            resource_name: name.clone(),
            device_ids: resource.healthy_ids().cloned().collect(),
        };
        self.resources.borrow().iter().map(to_wire).collect()
    }

    /// Restores the resource names that an earlier agent knew, so that a container waits for its
    /// plugin to reconnect instead of starting without its devices.
    pub(crate) fn restore_from_checkpoint(&self, data_dir: &Path) -> std::io::Result<()> {
        let names: Vec<String> = match checkpoint::read(&data_dir.join(RESOURCES_CHECKPOINT_FILE)) {
            // The file is corrupt. The plugins register again, which rewrites it.
            Err(error) if error.raw_os_error().is_none() => {
                tracing::warn!(%error, "ignoring the list of device plugin resources");
                Vec::new()
            }
            names => names?.unwrap_or_default(),
        };
        self.resources.send_replace(
            names
                .into_iter()
                .map(|name| (name, PluginResource::default()))
                .collect(),
        );
        Ok(())
    }
}
