//! A driver behind a unix socket, and where the node remembers it.

use std::path::{Path, PathBuf};

use kontiki_client::csi::timed;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_client::NodeClient;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::volumes::place::inside;
use crate::{note, socket};

/// A path, as a driver is told it: its working directory is not the agent's.
pub(super) fn text(path: &Path) -> String {
    std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy().into_owned()
}

/// A driver that has made itself known. It stays known while the agent is restarted: pods that end need it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Driver {
    /// Its name.
    pub(super) name: String,
    /// Its socket.
    pub(super) endpoint: PathBuf,
}

fn file(data_dir: &Path, name: &str) -> Result<PathBuf, String> {
    let clean = inside(name)?;
    let single = clean.components().count() == 1;
    single.then(|| data_dir.join("drivers").join(format!("{name}.json"))).ok_or_else(|| format!("{name:?} is no driver's name"))
}

impl Driver {
    /// The driver of this name.
    ///
    /// # Errors
    /// If it has never come.
    pub(crate) async fn find(data_dir: &Path, name: &str) -> Result<Self, String> {
        let path = file(data_dir, name)?;
        let driver = note::load(&path).await.map_err(|e| format!("cannot read the registration of CSI driver {name}: {e}"))?;
        driver.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    /// Remembers it.
    ///
    /// # Errors
    /// Of the disk.
    pub(super) async fn keep(&self, data_dir: &Path) -> Result<(), String> {
        let path = file(data_dir, &self.name)?;
        note::save(&path, self).await
    }

    /// A way to its socket.
    pub(crate) fn channel(&self) -> Channel {
        socket::channel(&self.endpoint)
    }

    /// Its service of the node.
    pub(super) fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel())
    }

    /// What it can do on a node.
    ///
    /// # Errors
    /// If it does not answer.
    pub(super) async fn abilities(&self) -> Result<Vec<wire::node_service_capability::rpc::Type>, String> {
        let answer = self.node().node_get_capabilities(timed(wire::NodeGetCapabilitiesRequest {})).await;
        let answer = answer.map_err(|e| format!("driver {}: {}", self.name, e.message()))?.into_inner();
        let rpc = |c: wire::NodeServiceCapability| c.r#type.map(|wire::node_service_capability::Type::Rpc(rpc)| rpc.r#type());
        Ok(answer.capabilities.into_iter().filter_map(rpc).collect())
    }
}
