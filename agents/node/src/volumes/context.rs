//! The parts of the node that the background tasks for volumes use.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_client::api::Client;
use tokio::sync::watch;

use super::trash::SpaceCheck;
use crate::api::events::NodeEventRecorder;
use crate::devices::DeviceInventory;
use crate::host::paths::RootDir;

/// The node on which the background tasks run.
pub struct VolumeContext<'a> {
    pub node_name: &'a str,
    pub root_dir: &'a RootDir,
    pub client: &'a Client,
    pub env: &'a Arc<dyn Env>,
    /// Receives the device plugins and DRA drivers that the plugin watcher finds.
    pub(crate) devices: &'a DeviceInventory,
    /// How long the data of a deleted local volume stays in the trash.
    pub trash_retention: Duration,
    pub space_check: Arc<dyn SpaceCheck>,
    /// Set once the PVs are listed, and those that were restored have their directories back.
    pub is_synced: &'a watch::Sender<bool>,
    pub events: &'a NodeEventRecorder,
}
