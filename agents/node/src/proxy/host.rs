//! Tracks which addresses the cluster needs on this machine and on the servers, and on which
//! addresses the host listens.
//!
//! The agent does not know the configuration of a server on the same machine, so it finds that
//! server's ports by inspecting its sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::cidr::is_special;
use kontiki_model::proxy::reserved::CLUSTER_PORTS;
use kontiki_model::proxy::{Protocol, ServiceAddr};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::sockets::{self, Listeners};
use crate::config::NodeConfig;
use crate::host::blocking;

/// How often the host's sockets and addresses are read.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a port stays with a process that has stopped listening, and may be restarting.
const RESTART_GRACE: Duration = Duration::from_secs(30);
/// From this port on, the kernel numbers the sockets of clients by default.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// How long the resolved address of a server is used.
const RESOLVE_TTL: Duration = Duration::from_secs(600);

/// Scans the host and publishes the results of the latest scan.
#[derive(Default)]
pub(super) struct HostScanner {
    /// The addresses that no Service may take: the value for `NodeNetwork::reserved`. `None` until
    /// the first scan.
    pub(super) reserved: watch::Sender<Option<BTreeSet<SocketAddr>>>,
    /// The addresses on which processes of the host listen or have just listened, with wildcards
    /// expanded.
    pub(super) listening: watch::Sender<BTreeSet<ServiceAddr>>,
    last_seen: Mutex<BTreeMap<ServiceAddr, MonoTime>>,
}

#[derive(Clone, Default)]
struct Scan {
    listeners: Listeners,
    addresses: BTreeSet<IpAddr>,
    /// TCP ports of the servers on this machine. They stay reserved while a server restarts.
    server_ports: BTreeSet<u16>,
}

fn scan(previous: Scan) -> io::Result<Scan> {
    let listeners = sockets::list_listeners()?;
    let mut server_ports = previous.server_ports;
    if listeners.iter().any(|(inode, addr)| {
        addr.protocol == Protocol::Tcp && !previous.listeners.contains_key(inode)
    }) {
        let servers = sockets::kontiki_listeners(&listeners, Some(std::process::id()))?;
        let reachable = servers
            .iter()
            .filter(|addr| addr.protocol == Protocol::Tcp && !addr.address.is_loopback());
        server_ports.extend(reachable.map(|addr| addr.port));
    }
    Ok(Scan {
        listeners,
        addresses: sockets::local_addresses()?,
        server_ports,
    })
}

/// The API addresses of the servers by URL, with the time of the lookup.
type ResolvedServers = BTreeMap<String, (MonoTime, Vec<SocketAddr>)>;

async fn resolve_servers(config: &NodeConfig, servers: &mut ResolvedServers) {
    let urls = config
        .api
        .latest()
        .as_deref()
        .unwrap_or(&config.api)
        .endpoints
        .clone();
    servers.retain(|url, _| urls.contains(url));
    for url in urls {
        let now = config.env.now_mono();
        if servers
            .get(&url)
            .is_some_and(|(resolved_at, _)| now.since(*resolved_at) < RESOLVE_TTL)
        {
            continue;
        }
        let Some((host, port)) = host_and_port(&url) else {
            continue;
        };
        match tokio::net::lookup_host((host, port)).await {
            Ok(found) => {
                servers.insert(url, (now, found.collect()));
            }
            Err(error) => {
                tracing::debug!(url, %error, "cannot resolve a server's address; retrying")
            }
        }
    }
}

fn host_and_port(url: &str) -> Option<(String, u16)> {
    let uri: http::Uri = url.parse().ok()?;
    Some((
        uri.host()?.trim_matches(['[', ']']).to_owned(),
        uri.port_u16().unwrap_or(443),
    ))
}

/// Returns the addresses that no Service may take. `machines` are the IPs of the servers and of
/// this node.
fn reserved_addresses(
    machines: &BTreeSet<IpAddr>,
    server_ports: &BTreeSet<u16>,
) -> BTreeSet<SocketAddr> {
    let defaults = CLUSTER_PORTS
        .iter()
        .filter(|known| known.protocol == Protocol::Tcp)
        .map(|known| known.port);
    // Servers normally share their configuration, so the ports of the local one are reserved on the
    // others as well.
    let ports = defaults.chain(server_ports.iter().copied());
    ports
        .flat_map(|port| machines.iter().map(move |ip| SocketAddr::new(*ip, port)))
        .collect()
}

/// Returns those of the host's addresses that other machines can use.
fn external_ips(config: &NodeConfig, addresses: &BTreeSet<IpAddr>) -> Vec<IpAddr> {
    let cluster = &config.network.cluster;
    let is_external =
        |ip: &IpAddr| !is_special(*ip) && !cluster.all_cidrs().any(|cidr| cidr.contains(ip));
    addresses.iter().copied().filter(is_external).collect()
}

fn warn_unreadable(error: &io::Error) {
    tracing::warn!(
        %error,
        "cannot read the host's sockets; port conflicts of Services may go unnoticed"
    );
}

impl HostScanner {
    /// Scans the host periodically. Never returns.
    pub(super) async fn run(&self, config: &NodeConfig) {
        let mut latest = Scan::default();
        let mut servers = ResolvedServers::new();
        loop {
            let previous = latest.clone();
            match blocking::run(move || scan(previous)).await {
                Ok(found) => latest = found,
                Err(error) => warn_unreadable(&error),
            }
            self.publish_listeners(config, &latest.listeners, &latest.addresses);
            resolve_servers(config, &mut servers).await;
            self.publish(config, &latest, &servers);
            config.env.sleep(SCAN_INTERVAL).await;
        }
    }

    fn publish(&self, config: &NodeConfig, scan: &Scan, servers: &ResolvedServers) {
        let local_ips = external_ips(config, &scan.addresses);
        let endpoints: Vec<SocketAddr> = servers
            .values()
            .flat_map(|(_, addresses)| addresses.iter().copied())
            .collect();

        let mut machines: BTreeSet<IpAddr> = endpoints
            .iter()
            .map(|endpoint| endpoint.ip())
            .chain(config.node_ips())
            .collect();
        if !scan.server_ports.is_empty() {
            // A local server may be reachable at an address of the machine other than the node IP.
            machines.extend(&local_ips);
        }
        let mut reserved_addrs = reserved_addresses(&machines, &scan.server_ports);
        reserved_addrs.extend(endpoints);
        if let Some(listen) = config.listen {
            reserved_addrs.extend(
                IpFamily::ALL.map(|family| SocketAddr::new(family.unspecified(), listen.port())),
            );
        }
        if let Some(dns) = config.cluster_dns.filter(|_| !config.policy.external_dns) {
            reserved_addrs.insert(SocketAddr::new(dns, 53));
        }
        self.reserved.send_if_modified(|known| {
            known.replace(reserved_addrs.clone()).as_ref() != Some(&reserved_addrs)
        });
    }

    /// Reads the host's sockets now.
    pub(super) async fn scan_listeners(&self, config: &NodeConfig) {
        let found = blocking::run(|| Ok((sockets::list_listeners()?, sockets::local_addresses()?)));
        match found.await {
            Ok((listeners, addresses)) => self.publish_listeners(config, &listeners, &addresses),
            Err(error) => warn_unreadable(&error),
        }
    }

    fn publish_listeners(
        &self,
        config: &NodeConfig,
        listeners: &Listeners,
        addresses: &BTreeSet<IpAddr>,
    ) {
        let local_ips = external_ips(config, addresses);
        let expanded = listeners.values().flat_map(|addr| {
            let covered = local_ips
                .iter()
                .filter(|ip| sockets::covers(addr.address, **ip));
            covered.map(|ip| ServiceAddr {
                address: *ip,
                ..*addr
            })
        });
        let now = config.env.now_mono();
        let mut last_seen = self.last_seen.lock();
        last_seen.retain(|addr, seen_at| {
            let may_be_client = addr.protocol == Protocol::Udp && addr.port >= FIRST_EPHEMERAL_PORT;
            !may_be_client && now.since(*seen_at) < RESTART_GRACE
        });
        last_seen.extend(expanded.map(|addr| (addr, now)));
        let current = BTreeSet::from_iter(last_seen.keys().copied());
        self.listening.send_if_modified(|known| {
            let is_changed = *known != current;
            *known = current;
            is_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_a_local_server_are_reserved_on_all_servers() {
        let machines = BTreeSet::from([IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2])]);
        let reserved_addrs = reserved_addresses(&machines, &BTreeSet::from([7_380]));
        for address in ["192.0.2.1:7380", "192.0.2.2:7380", "192.0.2.2:2379"] {
            assert!(
                reserved_addrs.contains(&address.parse().unwrap()),
                "{address}"
            );
        }
        assert_eq!(
            host_and_port("https://c1.example.com:7443/"),
            Some(("c1.example.com".to_owned(), 7_443))
        );
    }
}
