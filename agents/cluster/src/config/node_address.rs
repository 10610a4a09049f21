//! Chooses a node's addresses, and derives its network configuration and certificates from them.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_machinery::cidr::IpFamily;
use kontiki_node::NetworkConfig;

use super::agent::AgentArgs;
use crate::client::cert_manager::CertManager;
use crate::host::address;
use crate::host::paths::PKI_DIR;
use crate::pki::token::Role;

/// Returns the first `--node-ip`, or else the local address of the route to a server.
pub fn choose_node_ip(args: &AgentArgs, servers: &[String]) -> Result<IpAddr> {
    let route_source = || {
        servers
            .iter()
            .filter_map(|url| address::resolve(url))
            .find_map(address::source_ip_for)
    };
    args.node_ip
        .first()
        .copied()
        .or_else(route_source)
        .with_context(|| {
            format!(
                "cannot determine the node's IP address: no route to {}. Specify it with --node-ip",
                args.servers.join(",")
            )
        })
}

/// Returns the node's network configuration in a cluster with these settings. Fails if the node's
/// addresses do not fit the cluster's IP families.
pub fn network_config(
    args: &AgentArgs,
    cluster: ClusterNetwork,
    node_ip: IpAddr,
) -> Result<NetworkConfig> {
    let secondary_ip = secondary_ip(args, &cluster, node_ip)?;
    Ok(NetworkConfig {
        is_behind_nat: args.behind_nat,
        ..args.network.to_config(cluster, secondary_ip)?
    })
}

fn secondary_ip(
    args: &AgentArgs,
    cluster: &ClusterNetwork,
    node_ip: IpAddr,
) -> Result<Option<IpAddr>> {
    let families = cluster.families();
    let given: Vec<IpFamily> = args.node_ip.iter().copied().map(IpFamily::of).collect();
    ensure!(
        given.len() < 2 || given == families,
        "--node-ip must have one address for each of the cluster's IP families, in this order: {}",
        crate::config::network::join_list(&families)
    );
    // Pods that are simulated, or on loopback, have no routes that depend on the addresses.
    if args.cri_socket.is_none() || node_ip.is_loopback() {
        return Ok(args.node_ip.get(1).copied());
    }
    let primary = cluster.primary_family();
    ensure!(
        IpFamily::of(node_ip) == primary,
        "the node's address {node_ip} is not in the cluster's primary IP family: specify an \
         {primary} address with --node-ip"
    );
    let secondary_ip = families.get(1).map(|family| {
        let given = args.node_ip.get(1).copied();
        given
            .or_else(|| address::sibling_ip(node_ip))
            .with_context(|| {
                format!(
                    "the cluster is dual-stack, but the interface of {node_ip} has no {family} \
                 address: specify both addresses with --node-ip"
                )
            })
    });
    secondary_ip.transpose()
}

/// Returns the certificate manager of an installed agent.
pub fn cert_manager(args: &AgentArgs) -> Result<CertManager> {
    let manager = CertManager {
        dir: args.data_dir.join(PKI_DIR),
        role: Role::Agent,
        name: args.name.clone(),
        address: None,
        seed_servers: args.servers.clone(),
    };
    Ok(CertManager {
        address: Some(choose_node_ip(args, &manager.candidate_servers())?),
        ..manager
    })
}
