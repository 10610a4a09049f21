//! The client of a CSI driver's Unix socket, and the driver's registration checkpoint.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use kontiki_client::csi::with_rpc_timeout;
use kontiki_proto::csi as wire;
use kontiki_proto::csi::node_client::NodeClient;
use serde::{Deserialize, Serialize};
use tonic::transport::Channel;

use crate::host::paths::RootDir;
use crate::host::{checkpoint, socket};
use crate::volumes::paths::clean_relative_path;

/// Formats a path for a driver. It must be absolute, because the driver has a different working
/// directory.
pub(super) fn absolute_path_string(path: &Path) -> String {
    std::path::absolute(path)
        .as_deref()
        .unwrap_or(path)
        .to_string_lossy()
        .into_owned()
}

/// Converts a failed call to an error that has only the driver's message, without the gRPC code.
pub(super) fn driver_error(status: tonic::Status) -> anyhow::Error {
    anyhow!("{}", status.message())
}

/// Returns whether the driver has given up a failed call, so that there is nothing to undo. After
/// any other failure, the operation may still be running.
pub(super) fn is_final(status: &tonic::Status) -> bool {
    use tonic::Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    let is_transport_error = std::error::Error::source(status).is_some();
    !is_transport_error
        && !matches!(
            status.code(),
            Aborted | Cancelled | DeadlineExceeded | ResourceExhausted | Unavailable
        )
}

/// A registered CSI driver. The registration survives agent restarts, because terminating pods need
/// the driver to unpublish their volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Driver {
    pub(super) name: String,
    /// The path of the driver's socket.
    pub(super) endpoint: PathBuf,
}

fn checkpoint_path(root_dir: &RootDir, name: &str) -> anyhow::Result<PathBuf> {
    let clean = clean_relative_path(name)?;
    let is_single_component = clean.components().count() == 1;
    is_single_component
        .then(|| {
            root_dir
                .data_dir()
                .join("drivers")
                .join(format!("{name}.json"))
        })
        .with_context(|| format!("invalid CSI driver name {name:?}"))
}

impl Driver {
    /// Loads the registration of the named driver.
    ///
    /// # Errors
    /// Fails if the driver has never registered.
    pub(crate) async fn find(root_dir: &RootDir, name: &str) -> anyhow::Result<Self> {
        let path = checkpoint_path(root_dir, name)?;
        let driver = checkpoint::load(&path)
            .await
            .with_context(|| format!("cannot read the registration of CSI driver {name}"))?;
        driver.with_context(|| {
            format!("driver name {name} not found in the list of registered CSI drivers")
        })
    }

    /// Saves the registration.
    ///
    /// # Errors
    /// Returns file system errors.
    pub(super) async fn save(&self, root_dir: &RootDir) -> anyhow::Result<()> {
        let path = checkpoint_path(root_dir, &self.name)?;
        Ok(checkpoint::save(&path, self).await?)
    }

    /// Returns a gRPC channel to the driver's socket.
    pub(crate) fn channel(&self) -> Channel {
        socket::channel(&self.endpoint)
    }

    /// Returns a client of the driver's Node service.
    pub(super) fn node_client(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel())
    }

    /// Calls `NodeGetCapabilities`.
    ///
    /// # Errors
    /// Fails if the driver does not respond.
    pub(super) async fn node_capabilities(
        &self,
    ) -> anyhow::Result<Vec<wire::node_service_capability::rpc::Type>> {
        let response = self
            .node_client()
            .node_get_capabilities(with_rpc_timeout(wire::NodeGetCapabilitiesRequest {}))
            .await;
        let response = response
            .map_err(driver_error)
            .with_context(|| format!("driver {}", self.name))?
            .into_inner();
        let rpc = |c: wire::NodeServiceCapability| {
            c.r#type
                .map(|wire::node_service_capability::Type::Rpc(rpc)| rpc.r#type())
        };
        Ok(response.capabilities.into_iter().filter_map(rpc).collect())
    }
}
