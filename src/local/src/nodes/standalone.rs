//! A testbed node in a network namespace that the caller provides, as `kontiki chaos real` does.
//! All methods block.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::exec::TestbedError;
use super::mount_points::KUBELET_DIR;
use super::plan::{NodePlan, Plan};
use super::{cgroup, node};

type Result<T = ()> = std::result::Result<T, TestbedError>;

#[derive(Clone, Debug)]
pub struct StandaloneNode(NodePlan);

impl StandaloneNode {
    /// Plans the node `node-NUMBER` in the directory of that name below `data_dir`.
    ///
    /// # Errors
    /// Fails if the path is too long for a Unix socket.
    pub fn new(data_dir: &Path, number: usize, netns: String, ip: IpAddr) -> Result<Self> {
        let planned = Plan::new(data_dir, number, &[])?.node(number);
        Ok(Self(NodePlan {
            netns,
            ip,
            ips: vec![ip],
            ..planned
        }))
    }

    /// Kills and removes all nodes that were planned with this data directory.
    ///
    /// # Errors
    /// The first removal that failed. All others have still been attempted.
    pub fn remove_all(data_dir: &Path) -> Result {
        let plan = Plan::new(data_dir, 0, &[])?;
        let numbers = cgroup::node_indices(&plan.prefix).into_iter();
        let results: Vec<_> = numbers
            .map(|number| node::stop(&plan.node(number)))
            .collect();
        results.into_iter().collect()
    }

    /// Returns the directory in which the node's agent provisions volumes.
    pub fn volumes_dir(&self) -> PathBuf {
        kontiki_node::volumes::local_volumes_dir(&self.0.dir)
    }

    pub fn cri_socket(&self) -> &Path {
        &self.0.cri_socket
    }

    /// Returns a path to the kubelet's directory with the node's own mounts, such as the volumes of
    /// Secrets. It is valid until the node is powered off.
    pub fn kubelet_dir(&self) -> Result<PathBuf> {
        let pid = node::holder_pid(&self.0)
            .ok_or_else(|| TestbedError::NotRunning(self.0.name.clone()))?;
        Ok(format!("/proc/{pid}/root{KUBELET_DIR}").into())
    }

    /// Returns the flags with which an agent runs pods on this node.
    pub fn agent_flags(&self) -> Vec<String> {
        self.0.agent_flags()
    }

    /// Returns the prefix of a command line that runs on this node.
    pub fn command_prefix(&self) -> Vec<String> {
        self.0.enter(Vec::new())
    }

    /// Starts the node and its containerd, but no agent.
    pub fn power_on(&self) -> Result {
        node::start(&self.0)
    }

    /// Kills all processes of the node at once, even frozen ones.
    pub fn power_off(&self) -> Result {
        node::stop(&self.0)
    }

    pub fn import_images(&self, archive: &Path) -> Result {
        node::import(&self.0, archive)
    }

    /// Starts to freeze all processes of the node, including its pods, or thaws them.
    pub fn set_frozen(&self, is_frozen: bool) -> Result {
        cgroup::freeze(&self.0, is_frozen)
    }

    pub fn is_frozen(&self) -> Result<bool> {
        cgroup::is_frozen(&self.0)
    }

    /// Kills containerd. The containers keep running.
    pub fn kill_runtime(&self) -> Result {
        node::kill_containerd(&self.0)
    }

    pub fn start_runtime(&self) -> Result {
        node::ensure_containerd(&self.0)
    }
}
