//! Name resolution for testbed nodes.
//!
//! A node cannot use the host's `resolv.conf` as it is: a loopback address, such as that of
//! systemd-resolved, dnsmasq or Docker, means the node itself in its network namespace. Nodes
//! therefore query a forwarder on the bridge, which asks the host's resolvers from the host. That
//! also keeps the host's split DNS, and follows a laptop to another network.
//!
//! The forwarder listens inside the bridge's namespace, where neither a resolver on the host's port
//! 53 nor the host's firewall is in its way.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_cluster::host::tcp_proxy;
use kontiki_machinery::cidr::IpFamily;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::exec::{TestbedError, with_path};
use super::plan::{NodePlan, Plan};
use crate::host::netns;

const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
const DNS_PORT: u16 = 53;
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// Time for one resolver, after which the next one is asked too.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Clients wait for five seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Further queries and connections wait in the kernel's queues.
const MAX_QUERIES: usize = 128;
const MAX_CONNECTIONS: usize = 32;

pub(super) fn forwarder_ip(plan: &Plan) -> IpAddr {
    plan.bridge_ip(plan.network.primary_family())
}

/// Reads the host's `resolv.conf`. A missing file counts as empty, as it does for the C library.
fn read_host_conf() -> io::Result<String> {
    match std::fs::read(HOST_RESOLV_CONF) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}

fn nameserver(line: &str) -> Option<&str> {
    let mut fields = line.split_whitespace();
    fields.next().filter(|keyword| *keyword == "nameserver")?;
    fields.next()
}

/// Writes the node's `resolv.conf`: the host's, with `forwarder` in place of its name servers.
pub(super) fn write_resolv_conf(
    node: &NodePlan,
    forwarder: Option<IpAddr>,
) -> Result<(), TestbedError> {
    let mut conf = with_path(HOST_RESOLV_CONF, read_host_conf())?;
    if let Some(ip) = forwarder {
        let settings = conf.lines().filter(|line| nameserver(line).is_none());
        let settings: Vec<&str> = settings.filter(|line| !line.starts_with('#')).collect();
        conf = format!("nameserver {ip}\n{}\n", settings.join("\n").trim());
    }
    let path = node.resolv_conf();
    with_path(&path, std::fs::write(&path, conf))
}

/// Returns the host's current resolvers. Without any, the C library uses localhost.
async fn host_resolvers() -> io::Result<Vec<SocketAddr>> {
    let read = || {
        let conf = read_host_conf()?;
        // Unlike `parse`, this accepts the zone of a link-local address.
        let addresses = |server| (server, DNS_PORT).to_socket_addrs().into_iter().flatten();
        let is_address = |server: &&str| server.contains(':') || server.parse::<IpAddr>().is_ok();
        let servers = conf.lines().filter_map(nameserver).filter(is_address);
        let mut resolvers: Vec<SocketAddr> = servers.flat_map(addresses).collect();
        if resolvers.is_empty() {
            resolvers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
        }
        Ok(resolvers)
    };
    tokio::task::spawn_blocking(read).await?
}

async fn ask(resolver: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((IpFamily::of(resolver.ip()).unspecified(), 0)).await?;
    socket.connect(resolver).await?;
    socket.send(query).await?;
    let mut response = vec![0; MAX_DATAGRAM_BYTES];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

/// Returns the first response of the host's resolvers, which are asked in order.
async fn resolve(query: &[u8]) -> io::Result<Vec<u8>> {
    let mut attempts = FuturesUnordered::new();
    let mut resolvers = host_resolvers().await?.into_iter().peekable();
    let mut last_error = io::ErrorKind::NotFound.into();
    loop {
        attempts.extend(resolvers.next().map(|resolver| ask(resolver, query)));
        tokio::select! {
            attempt = attempts.next() => match attempt {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = tokio::time::sleep(RESOLVER_TIMEOUT), if resolvers.peek().is_some() => {}
        }
    }
}

async fn forward_connection(client: TcpStream) -> anyhow::Result<()> {
    let (_, server) = tcp_proxy::connect_any(&host_resolvers().await?, RESOLVER_TIMEOUT).await?;
    timeout(CONNECTION_TIMEOUT, tcp_proxy::splice(client, server)).await?
}

/// A host without DNS is normal, and the client reports its own failure.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "cannot forward a DNS query to the host's resolvers");
    }
}

pub(super) struct Forwarder {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Forwarder {
    pub(super) fn bind(plan: &Plan) -> Result<Self, TestbedError> {
        let address = SocketAddr::new(forwarder_ip(plan), DNS_PORT);
        let bind = || {
            let (udp, tcp) = netns::run_in(&plan.bridge_netns, || {
                Ok((
                    std::net::UdpSocket::bind(address)?,
                    std::net::TcpListener::bind(address)?,
                ))
            })?;
            udp.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            io::Result::Ok(Self {
                udp: UdpSocket::from_std(udp)?,
                tcp: TcpListener::from_std(tcp)?,
            })
        };
        bind()
            .map_err(|error| TestbedError::Plan(format!("cannot serve DNS on {address}: {error}")))
    }

    async fn forward_query(&self, query: Vec<u8>, client: SocketAddr) -> io::Result<()> {
        let response = timeout(QUERY_TIMEOUT, resolve(&query)).await??;
        self.udp.send_to(&response, client).await.map(drop)
    }

    /// Forwards queries until the future is dropped.
    pub(super) async fn run(self) {
        let mut queries = FuturesUnordered::new();
        let connections = tcp_proxy::serve(&self.tcp, MAX_CONNECTIONS, forward_connection);
        tokio::pin!(connections);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            tokio::select! {
                received = self.udp.recv_from(&mut buffer), if queries.len() < MAX_QUERIES => {
                    log_failure(received.map(|(length, client)| {
                        queries.push(self.forward_query(buffer[..length].to_vec(), client));
                    }));
                }
                Some(result) = queries.next() => log_failure(result),
                never = &mut connections => match never {},
            }
        }
    }
}
