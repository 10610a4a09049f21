//! What the node's device plugins offer.

use std::collections::BTreeMap;
use std::path::Path;

use kontiki_proto::device::DevicePluginOptions;
use kontiki_proto::device::device_plugin_client::DevicePluginClient;
use tokio::sync::{Mutex, watch};
use tonic::transport::Channel;

use crate::note;

/// In the agent's directory: the resources that plugins have ever offered.
pub(super) const KNOWN: &str = "device-resources.json";

/// One resource.
#[derive(Clone, Debug, Default)]
pub(super) struct Offer {
    /// `None` while it is away.
    pub(super) plugin: Option<(DevicePluginClient<Channel>, DevicePluginOptions)>,
    /// Whether each is healthy, by id.
    pub(super) devices: BTreeMap<String, bool>,
}

impl Offer {
    /// The devices that a container can be given.
    pub(super) fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.iter().filter(|(_, healthy)| **healthy && self.plugin.is_some()).map(|(id, _)| id)
    }
}

/// All resources.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    pub(super) offers: watch::Sender<BTreeMap<String, Offer>>,
    /// Held by whoever chooses devices.
    pub(super) choosing: Mutex<()>,
}

impl Inventory {
    /// Takes over what an earlier agent knew: a container must wait for its plugin to come back, and not start without its devices.
    pub(crate) fn remember(&self, data_dir: &Path) -> std::io::Result<()> {
        let names: Vec<String> = note::read(&data_dir.join(KNOWN))?.unwrap_or_default();
        self.offers.send_replace(names.into_iter().map(|name| (name, Offer::default())).collect());
        Ok(())
    }
}
