//! Runs several real nodes on one host. Each node has its own network namespace and containerd, and
//! a bridge connects them.
//!
//! The nodes outlive the process that created them: if `kontiki up` is killed and restarted, it
//! finds them with their pods still running. [`Testbed::down`] removes everything. [`Testbed::up`]
//! first removes the leftovers of an interrupted run. Everything that is visible outside the data
//! directory (namespaces, cgroups, one network interface) has a name prefix derived from the data
//! directory, so clusters on one host do not collide.
//!
//! ```text
//!   root namespace        <prefix>-fab        <prefix>-n1               <prefix>-n2
//!   servers, .254 ─────── bridge br0 .1 ───── eth0 .11, containerd ──── eth0 .12, containerd …
//! ```
//!
//! Outbound traffic of nodes and pods is routed through the root namespace and masqueraded with the
//! host's address (see `egress`).
//!
//! - `plan`: names, addresses and directories.
//! - `preflight`: checks that the host has the required tools and kernel features.
//! - `node`: starts and removes one node.
//! - `standalone`: a node whose network the caller provides.
//! - `network`, `egress`: the namespaces, the bridge and outbound NAT.
//! - `firewall`: the rules in the host's iptables firewall.
//! - `dns`: the nodes' `resolv.conf`, and a forwarder to the host's resolvers.
//! - `cgroup`: the cgroups of a node.
//! - `containerd`: containerd's configuration.
//! - `mount_points`: the host's directories over which each node mounts its own.
//! - `exec`: the error type.

mod cgroup;
mod containerd;
mod dns;
mod egress;
mod exec;
mod firewall;
mod mount_points;
mod network;
mod node;
mod plan;
mod preflight;
mod standalone;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

pub use exec::TestbedError;
use kontiki_control::cluster_network::ClusterNetwork;
use parking_lot::{RwLock, RwLockReadGuard};
pub(crate) use plan::{NodePlan, Plan, overlaps_node_network};
pub use preflight::preflight;
pub use standalone::StandaloneNode;

use crate::host::lock::HostLock;

/// A running or planned set of nodes.
#[derive(Clone, Debug)]
pub(crate) struct Testbed {
    plan: Plan,
    /// Held shared while nodes are created or removed, and exclusively while containerd is
    /// restarted, because containerd looks dead on a partly created node.
    change_lock: Arc<RwLock<()>>,
    _subnet_reservation: Option<Arc<HostLock>>,
}

impl Testbed {
    /// Chooses names, addresses and directories without changing the host. The same arguments give
    /// the same plan, except for the subnet, which is neither in use on this host nor planned by
    /// another testbed.
    ///
    /// # Errors
    /// If there are more nodes than addresses, or the data directory's path is too long for a Unix
    /// socket in it.
    pub(crate) fn plan(data_dir: &Path, nodes: usize) -> Result<Self, TestbedError> {
        let (plan, reservation) = network::plan_with_subnet(data_dir, nodes)?;
        Ok(Self {
            plan,
            change_lock: Arc::default(),
            _subnet_reservation: reservation.map(Arc::new),
        })
    }

    /// Plans the nodes for a cluster with other network settings than the defaults.
    pub(crate) fn with_network(self, network: ClusterNetwork) -> Self {
        Self {
            plan: self.plan.with_network(network),
            ..self
        }
    }

    #[cfg(test)]
    pub(crate) fn layout(&self) -> &Plan {
        &self.plan
    }

    /// Returns the host's address on the nodes' network. Nodes use it to reach the servers, which
    /// run in the root namespace.
    pub(crate) fn host_ip(&self) -> IpAddr {
        self.plan.host_ip(self.plan.network.primary_family())
    }

    /// Returns the value of `--load-balancer-ranges` for the addresses that no node gets.
    pub(crate) fn load_balancer_ranges(&self) -> String {
        self.plan.load_balancer_ranges()
    }

    /// Starts all nodes. Running nodes and their pods are left alone; broken or partly created ones
    /// are recreated. Blocks for about half a second per new node.
    ///
    /// # Errors
    /// The first step that failed, with the output of the tool that it ran. Anything created until
    /// then is left for `down` or the next `up`.
    pub(crate) fn up(&self) -> Result<(), TestbedError> {
        let _changing = self.begin_change();
        network::ensure_bridge(&self.plan)?;
        firewall::allow_input(&self.plan)?;
        for node in &self.plan.nodes {
            node::ensure_running(&self.plan, node)?;
        }
        if let Err(error) = egress::enable(&self.plan) {
            tracing::warn!(
                %error,
                "cannot set up outbound NAT; pods can reach only the cluster and this host"
            );
        }
        self.remove_surplus_nodes()
    }

    fn begin_change(&self) -> RwLockReadGuard<'_, ()> {
        self.change_lock.read()
    }

    /// Restarts containerd on every running node where it has died. Does nothing while nodes are
    /// being created or removed.
    pub(crate) fn restart_dead_runtimes(&self) {
        let Some(_exclusive) = self.change_lock.try_write() else {
            return;
        };
        for index in network::node_indices(&self.plan.prefix) {
            let node = self.plan.node(index);
            match node::restart_dead_containerd(&node) {
                Ok(true) => {
                    tracing::warn!(node = node.name, "containerd had exited and was restarted")
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::error!(node = node.name, %error, "cannot restart containerd; retrying")
                }
            }
        }
    }

    /// Removes nodes that are left from an earlier run with more nodes.
    fn remove_surplus_nodes(&self) -> Result<(), TestbedError> {
        for index in network::node_indices(&self.plan.prefix) {
            if index > self.plan.nodes.len() {
                node::remove(&self.plan.node(index))?;
            }
        }
        Ok(())
    }

    /// Stops and removes all processes, pods, namespaces, mounts, cgroups and interfaces. Images
    /// and logs stay in the data directory. Succeeds if they are already gone.
    ///
    /// # Errors
    /// The last removal that failed. All others have still been attempted.
    pub(crate) fn down(&self) -> Result<(), TestbedError> {
        let _changing = self.begin_change();
        let mut outcome = Ok(());
        let mut indices = network::node_indices(&self.plan.prefix);
        indices.extend(cgroup::node_indices(&self.plan.prefix));
        indices.extend(1..=self.plan.nodes.len());
        for index in indices {
            outcome = node::remove(&self.plan.node(index)).and(outcome);
        }
        outcome = network::remove_bridge(&self.plan).and(outcome);
        outcome = firewall::remove_rules(&self.plan).and(outcome);
        egress::disable(&self.plan).and(outcome)
    }

    /// Runs [`Testbed::down`] for a data directory whose number of nodes is unknown. If it has no
    /// testbed, this needs neither root privileges nor any tool.
    ///
    /// # Errors
    /// As [`Testbed::down`].
    pub(crate) fn clean(data_dir: &Path) -> Result<(), TestbedError> {
        let plan = Plan::new(data_dir, 0, &[])?;
        let exists = network::exists(&plan)
            || !cgroup::node_indices(&plan.prefix).is_empty()
            || egress::is_enabled(&plan);
        if !exists {
            return Ok(());
        }
        let testbed = Self {
            plan,
            change_lock: Arc::default(),
            _subnet_reservation: None,
        };
        testbed.down()
    }

    /// Returns a future that forwards the nodes' DNS queries to the host's resolvers until it is
    /// dropped. Call this after [`Testbed::up`], inside a tokio runtime.
    ///
    /// # Errors
    /// If the forwarder cannot listen on the bridge.
    pub(crate) fn forward_dns(&self) -> Result<impl Future<Output = ()> + use<>, TestbedError> {
        Ok(dns::Forwarder::bind(&self.plan)?.run())
    }

    /// Returns the planned node with this zero-based index.
    ///
    /// # Panics
    /// If the plan has fewer nodes.
    #[cfg(test)]
    pub(crate) fn node(&self, index: usize) -> &NodePlan {
        &self.plan.nodes[index]
    }

    /// Imports an OCI or Docker image archive into the containerd of every node.
    ///
    /// # Errors
    /// If a node is not running, or containerd rejects the archive.
    pub(crate) fn import_image(&self, archive: &Path) -> Result<(), TestbedError> {
        network::node_indices(&self.plan.prefix)
            .into_iter()
            .try_for_each(|number| node::import(&self.plan.node(number), archive))
    }

    /// Returns the plan of the node with this zero-based index, whether or not that node exists.
    pub(crate) fn node_plan(&self, index: usize) -> NodePlan {
        self.plan.node(index + 1)
    }

    /// Starts an additional node and imports the images in `archive` into it.
    pub(crate) fn add_node(&self, index: usize, archive: &Path) -> Result<(), TestbedError> {
        let _changing = self.begin_change();
        node::ensure_running(&self.plan, &self.node_plan(index))?;
        node::import(&self.node_plan(index), archive)
    }

    /// Removes a node that `add_node` started. Its directory is kept.
    pub(crate) fn remove_node(&self, index: usize) -> Result<(), TestbedError> {
        let _changing = self.begin_change();
        node::remove(&self.node_plan(index))
    }

    /// Kills all processes of a node at once, like a power failure. Its directory is kept, and `up`
    /// starts it again.
    ///
    /// # Errors
    /// As [`Testbed::down`], for this node.
    #[cfg(test)]
    pub(crate) fn crash_node(&self, index: usize) -> Result<(), TestbedError> {
        node::remove(self.node(index))
    }

    /// Freezes or thaws every process of a node, including its pods, to simulate a hang.
    ///
    /// # Errors
    /// If the node's cgroup cannot be written.
    #[cfg(test)]
    pub(crate) fn freeze_node(&self, index: usize, frozen: bool) -> Result<(), TestbedError> {
        cgroup::freeze(self.node(index), frozen)
    }

    /// Takes a node's only network link down, or brings it up again.
    ///
    /// # Errors
    /// If the link does not exist.
    #[cfg(test)]
    pub(crate) fn isolate_node(&self, index: usize, isolated: bool) -> Result<(), TestbedError> {
        network::set_link(&self.plan, self.node(index), !isolated)
    }
}
