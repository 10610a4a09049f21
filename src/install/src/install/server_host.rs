//! Prepares the host of a new server: chooses its addresses, and checks it against the cluster's
//! network.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use kontiki_control::cluster_network::ClusterNetwork;

use super::installer::Installer;
use super::preflight;
use crate::doctor::machine::Machine;
use crate::doctor::network::unreachable_servers;
use kontiki_cluster::client::machines::FailoverClient;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::address;
use kontiki_cluster::store::config::peer_listen_address;

fn ports(args: &ServerArgs) -> [(&'static str, SocketAddr); 3] {
    [
        ("listen-api", args.listen_api),
        ("listen-client", args.member.listen_client),
        ("listen-peer", peer_listen_address(&args.member)),
    ]
}

/// Returns the address that the server advertises, and sets those on which it listens. `restored`
/// is the network of the cluster whose snapshot is being restored.
pub(super) fn choose_addresses(
    installer: &mut Installer<ServerArgs>,
    restored: Option<&ClusterNetwork>,
) -> Result<IpAddr> {
    let args = installer.service_args()?;
    let ip = match (args.machine.advertise_address, &installer.join) {
        (Some(ip), _) => ip,
        (None, Some(url)) => address::resolve(url)
            .and_then(address::source_ip_for)
            .with_context(|| format!("cannot resolve {url} or find a route to it"))?,
        (None, None) => {
            address::primary_ip(args.network.resolve(restored.cloned())?.primary_family())?
        }
    };
    ensure!(
        !ip.is_unspecified() && !ip.is_multicast(),
        "other machines cannot reach this one at {ip}: choose another --advertise-address"
    );
    let is_new_cluster = installer.join.is_none() && restored.is_none();
    if is_new_cluster && let Some([pods, services]) = args.network.implied_ranges(ip) {
        installer.set("cluster-cidr", pods.to_string());
        installer.set("service-cluster-ip-range", services.to_string());
    }
    // Listen on all addresses, because the host's address may change. A loopback address is kept,
    // so that several servers can run on one host.
    let host = if ip.is_loopback() {
        ip
    } else {
        address::unspecified_ip(ip)
    };
    for (flag, default_addr) in ports(&args) {
        installer.set_default(flag, SocketAddr::new(host, default_addr.port()).to_string());
    }
    Ok(ip)
}

/// Whether the server's ports must be free. During a dry run, the old control plane has them.
pub(super) enum PortCheck {
    Run,
    Skip,
}

/// Checks the host, and returns the network of the cluster that the server creates, restores or
/// joins.
pub(super) async fn check(
    installer: &Installer<ServerArgs>,
    ip: IpAddr,
    restored: Option<ClusterNetwork>,
    port_check: PortCheck,
    replace: bool,
) -> Result<ClusterNetwork> {
    let args = installer.service_args()?;
    let mut cluster = None;
    let mut existing = restored;
    if let Some(url) = &installer.join {
        let token = installer
            .token
            .as_ref()
            .context("--token is required: create one with `kontiki token create server`")?;
        let mut client = FailoverClient::with_pin([url.clone()], token.pin)?;
        let (mut description, network) = preflight::describe_cluster(&mut client).await?;
        let own_address = SocketAddr::new(ip, args.listen_api.port()).to_string();
        // A witness is not advertised.
        let replaces_server = replace && !args.machine.witness;
        omit_replaced(&mut description.servers, &own_address, replaces_server).await;
        cluster = Some(description);
        existing = Some(network);
    }
    let is_new_cluster = existing.is_none();
    let network = args.network.resolve(existing)?;
    let machine = Machine {
        network: &network,
        is_new_cluster,
        cluster: cluster.as_ref(),
        ip: Some(ip),
        ports: match port_check {
            PortCheck::Run => ports(&args).into(),
            PortCheck::Skip => Vec::new(),
        },
    };
    let mut findings = machine.check_common(network.backend).await;
    let was_guessed = args.machine.advertise_address.is_none() && installer.join.is_none();
    findings.extend(machine.check_advertised(was_guessed));
    preflight::conclude(installer, &findings)?;
    Ok(network)
}

/// Removes the server that this one replaces from the advertised addresses. They have no names, so
/// at another address it is recognized by being the only one that is down.
async fn omit_replaced(servers: &mut Vec<String>, own_address: &str, replace: bool) {
    if servers.iter().any(|server| server == own_address) {
        servers.retain(|server| server != own_address);
    } else if replace && servers.len() > 1 {
        let unreachable = unreachable_servers(servers).await;
        if let [lost] = unreachable.as_slice() {
            servers.retain(|server| server != lost);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_replaced_server_may_be_down() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let up = listener.local_addr().unwrap().to_string();
        let up = up.as_str();
        // Nothing can listen on port 0.
        let [lost, down, new] = ["127.0.0.2:0", "127.0.0.3:0", "127.0.0.4:0"];
        for (advertised, own, replace, checked) in [
            (vec![up, lost], new, true, vec![up]),
            (vec![up, lost, down], lost, true, vec![up, down]),
            (vec![up, lost, down], new, true, vec![up, lost, down]),
            (vec![up, down], new, false, vec![up, down]),
            (vec![down], new, true, vec![down]),
        ] {
            let mut servers: Vec<_> = advertised.into_iter().map(String::from).collect();
            omit_replaced(&mut servers, own, replace).await;
            assert_eq!(servers, checked);
        }
    }
}
