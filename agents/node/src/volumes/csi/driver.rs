//! A driver behind a unix socket, and where the node remembers it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_client::NodeClient;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::socket;
use crate::volumes::place::inside;

/// A driver may format a disk.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A request with a deadline.
pub(super) fn timed<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

/// A driver that has made itself known. It stays known while the agent is restarted: pods that end need it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Driver {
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
    pub(super) fn find(data_dir: &Path, name: &str) -> Result<Self, String> {
        let missing = || format!("driver name {name} not found in the list of registered CSI drivers");
        let text = std::fs::read(file(data_dir, name)?).map_err(|_| missing())?;
        serde_json::from_slice(&text).map_err(|_| missing())
    }

    /// Remembers it.
    ///
    /// # Errors
    /// Of the disk.
    pub(super) fn keep(&self, data_dir: &Path) -> Result<(), String> {
        let path = file(data_dir, &self.name)?;
        let write = || {
            std::fs::create_dir_all(path.parent().unwrap_or(&path))?;
            let fresh = path.with_extension("json~");
            std::fs::write(&fresh, serde_json::to_vec(self)?)?;
            std::fs::rename(&fresh, &path)
        };
        write().map_err(|e: io::Error| format!("{}: {e}", path.display()))
    }

    /// Its service of the node.
    pub(super) fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(socket::channel(&self.endpoint))
    }

    /// What it can do on a node.
    ///
    /// # Errors
    /// If it does not answer.
    pub(super) async fn abilities(&self) -> Result<Vec<wire::node_service_capability::rpc::Type>, tonic::Status> {
        let answer = self.node().node_get_capabilities(timed(wire::NodeGetCapabilitiesRequest {})).await?.into_inner();
        let rpc = |c: wire::NodeServiceCapability| c.r#type.map(|wire::node_service_capability::Type::Rpc(rpc)| rpc.r#type());
        Ok(answer.capabilities.into_iter().filter_map(rpc).collect())
    }
}
