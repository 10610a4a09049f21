//! Removes what a stopped agent has left on its host, for `kontiki uninstall`. Every step can be
//! repeated.
//!
//! - `pods`: containers, cgroups, mounts and logs
//! - `network`: routes, devices, addresses and firewall rules

mod network;
mod pods;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::host::paths::RootDir;
use crate::host::{blocking, logind, plugin_access};
use crate::images::registries::Registries;
use crate::network::CONFLIST_FILE;
use crate::runtime::cri::CriRuntime;
use crate::runtime::{PodRuntime as _, RuntimeError};
use crate::server::pod_resources;

/// Directories that are created on demand for the agent or its pods, children first.
const SHARED_DIRS: [&str; 3] = [
    "/var/lib/cni/results",
    "/var/lib/cni",
    "/run/systemd/logind.conf.d",
];

/// The settings of an agent that ran real containers.
#[derive(Debug)]
pub struct InstalledNode {
    pub cri_socket: PathBuf,
    pub root_dir: RootDir,
    pub log_dir: PathBuf,
    pub cgroup_parent: String,
    /// The addresses that the agent may have served cluster DNS on.
    pub dns_addresses: Vec<IpAddr>,
    /// The CNI configuration directory, if the runtime cannot be asked for it.
    pub default_cni_dir: PathBuf,
}

/// Returns whether the file existed.
async fn remove_file(path: &Path) -> Result<bool> {
    match tokio::fs::remove_file(path).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        result => result
            .map(|()| true)
            .with_context(|| format!("cannot remove {}", path.display())),
    }
}

impl InstalledNode {
    /// Removes the node's pods and its changes to the host. The agent's directories remain, with
    /// nothing mounted in the pods' directories. Returns whether the runtime was running; if not,
    /// it still has records of the pods.
    ///
    /// # Errors
    /// Fails if the agent or a container is still running, or something cannot be removed.
    pub async fn clean_up(&self) -> Result<bool> {
        let agent =
            tokio::net::UnixStream::connect(self.root_dir.join(pod_resources::SOCKET)).await;
        ensure!(
            agent.is_err(),
            "a kubelet, or an agent outside systemd, is still running: stop it first"
        );
        let runtime = CriRuntime::new(&self.cri_socket);
        let is_runtime_up = match runtime.version().await {
            Err(RuntimeError::Unreachable(_)) => false,
            version => version
                .map(|_| true)
                .context("the container runtime does not respond")?,
        };
        let mut cni_dir = None;
        if is_runtime_up {
            // The runtime needs the CNI configuration to release the pods' networks.
            pods::remove_from_runtime(&runtime, &self.root_dir).await?;
            cni_dir = runtime.network_config_dir().await?;
            if let Some(dir) = runtime.registry_config_dir().await? {
                blocking::run(move || Registries::default().write_hosts(&dir)).await?;
            }
        }
        pods::remove_cgroups(&self.cgroup_parent).await?;
        if blocking::with_path(&self.root_dir, plugin_access::is_bound_to_itself).await? {
            blocking::with_path(&self.root_dir, crate::volumes::unmount_below).await?;
        }
        blocking::with_path(&self.log_dir, pods::remove_logs)
            .await
            .with_context(|| format!("cannot remove the logs in {}", self.log_dir.display()))?;
        let cni_dir = cni_dir.as_ref().unwrap_or(&self.default_cni_dir);
        remove_file(&cni_dir.join(CONFLIST_FILE)).await?;
        network::remove(&self.dns_addresses).await?;
        if remove_file(logind::DELAY_DROP_IN.as_ref()).await? {
            logind::reload().await?;
        }
        for dir in SHARED_DIRS {
            // This fails, as intended, if the directory is missing or another program uses it.
            let _ = tokio::fs::remove_dir(dir).await;
        }
        Ok(is_runtime_up)
    }
}

/// Removes a file, or a directory after unmounting everything in it. Data behind a mount is never
/// deleted. Blocks on file I/O.
///
/// # Errors
/// Fails if a mount remains or a file cannot be removed.
pub fn remove_path(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
        Ok(metadata) if metadata.is_dir() => {
            crate::volumes::unmount_below(path)?;
            std::fs::remove_dir_all(path)
        }
        Ok(_) => std::fs::remove_file(path),
    }
}
