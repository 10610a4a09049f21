//! Selects and runs the checks for a server and for a node.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use kontiki_control::cluster_network::{Backend, ClusterNetwork};
use kontiki_proto::machine::Description;

use super::report::{Check, Finding};
use super::{closed_ports, kernel, network, runtime};

/// What is known about the machine and its cluster.
pub(crate) struct Machine<'a> {
    pub(crate) network: &'a ClusterNetwork,
    /// Whether the cluster does not exist yet, so that its ranges can still be chosen.
    pub(crate) is_new_cluster: bool,
    /// The response of a server of the cluster.
    pub(crate) cluster: Option<&'a Description>,
    pub(crate) ip: Option<IpAddr>,
    /// The addresses that must be free, with their flags.
    pub(crate) ports: Vec<(&'static str, SocketAddr)>,
}

impl Machine<'_> {
    /// Runs the checks that apply to every machine.
    pub(crate) async fn check_common(&self, backend: Backend) -> Vec<Finding> {
        let mut findings = Vec::new();
        // A cluster on loopback has no routes.
        if !self.ip.is_some_and(|ip| ip.is_loopback()) {
            findings =
                network::check_ranges(self.network, backend, self.ip, self.is_new_cluster).await;
        }
        if let Some(cluster) = self.cluster {
            findings.push(network::check_servers(&cluster.servers).await);
        }
        if !self.ports.is_empty() {
            findings.extend(network::check_ports(&self.ports));
            // The cluster itself does not use the port for etcd clients.
            let needed = self
                .ports
                .iter()
                .filter(|(flag, _)| *flag != "listen-client");
            let listeners: Vec<_> = needed.map(|(_, address)| *address).collect();
            findings.extend(self.check_reachable(&listeners));
        }
        findings.push(kernel::check_clock(self.cluster.map(|cluster| cluster.now)));
        findings
    }

    /// Checks that the firewall admits connections to these listeners.
    pub(super) fn check_reachable(&self, listeners: &[SocketAddr]) -> Option<Finding> {
        closed_ports::check(self.network.primary_family(), listeners)
    }

    /// Checks the address of a server. `was_guessed` is whether it came from the default route.
    pub(crate) fn check_advertised(&self, was_guessed: bool) -> Option<Finding> {
        self.ip
            .map(|ip| network::check_advertised(self.network, ip, was_guessed))
    }

    /// Checks what a node needs to run containers. `backend` is `None` on a node that yields to any
    /// CNI configuration that it finds.
    pub(crate) async fn check_node(
        &self,
        socket: Result<&Path, &anyhow::Error>,
        backend: Option<Backend>,
    ) -> Vec<Finding> {
        let may_use_vxlan = !matches!(backend, Some(Backend::HostGw | Backend::None));
        let mut findings = kernel::check_kernel(&self.network.families(), may_use_vxlan);
        findings.extend(kernel::check_cgroups(Path::new("/sys/fs/cgroup")));
        let described = match socket {
            Ok(socket) => runtime::describe_runtime(socket)
                .await
                .map(|name| (socket, name))
                .map_err(|e| format!("{e:#}")),
            Err(error) => Err(format!("{error:#}")),
        };
        match described {
            Ok((socket, name)) => {
                findings.push(Check::Runtime.ok(name));
                findings.extend(runtime::check_cni(socket, backend).await);
            }
            Err(error) => {
                findings.push(Check::Runtime.problem("no container runtime responds", error))
            }
        }
        findings.extend(network::check_firewall(self.network).await);
        findings
    }
}
