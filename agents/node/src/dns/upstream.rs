//! Client for the upstream DNS servers in the node's `resolv.conf`, with failover and health
//! checks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_server::proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RecordType};
use kontiki_base::env::{Env, MonoTime};
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::cache::QueryKey;
use super::wire::MAX_UDP_PAYLOAD;
use crate::host::resolv_conf::HostResolvConf;

pub(super) const DNS_PORT: u16 = 53;
/// Timeout for each server in the first and in the second round.
const ATTEMPT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// Overall timeout of a query. Resolvers in pods wait for five seconds.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// The servers count as down after this many consecutive queries during which no server responded
/// to anything.
const MAX_UNANSWERED_QUERIES: u32 = 8;
/// While the servers are down, one query per interval is forwarded and the others fail immediately.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Dead servers are reported for this long after the last query. Without queries, nothing would
/// show that they have recovered.
const OUTAGE_REPORT_TTL: Duration = Duration::from_secs(60);
/// A query that is unanswered for this long triggers a health check of the servers. Checks are at
/// least this far apart.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(500);

/// Returns the node's nameservers, except this server itself (`own_ip`). Without any, it returns
/// localhost, as the C library does. A local resolver that forwards a query back causes no loop,
/// because identical queries share one upstream request. May block.
pub(super) fn usable_servers(resolv_conf: &HostResolvConf, own_ip: IpAddr) -> Vec<SocketAddr> {
    let parse = |server: &String| {
        let ip: IpAddr = server.split('%').next()?.parse().ok()?;
        // Unlike `parse`, this accepts the zone of a link-local address.
        let address = (server.as_str(), DNS_PORT).to_socket_addrs().ok()?.next()?;
        (ip != own_ip).then_some(address)
    };
    let mut servers = Vec::from_iter(resolv_conf.config.servers.iter().filter_map(parse));
    if servers.is_empty() {
        servers.push((Ipv4Addr::LOCALHOST, DNS_PORT).into());
    }
    servers
}

/// Sends queries to the upstream servers.
pub(super) struct Upstream {
    servers: RwLock<Vec<SocketAddr>>,
    /// Index of the server that last gave a usable response. It is tried first.
    preferred: AtomicUsize,
    health: Mutex<UpstreamHealth>,
    env: Arc<dyn Env>,
}

/// Tracks whether the upstream servers respond.
#[derive(Default)]
struct UpstreamHealth {
    /// Number of consecutive unanswered queries.
    unanswered: u32,
    /// The earliest time at which another query is forwarded while the servers are down.
    next_probe: MonoTime,
    last_result: MonoTime,
    /// Number of responses so far.
    responses: u64,
    /// The earliest time for the next health check.
    next_check: MonoTime,
}

impl Upstream {
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        Self {
            servers: RwLock::default(),
            preferred: AtomicUsize::new(0),
            health: Mutex::default(),
            env,
        }
    }

    /// Replaces the servers. If they have changed, their health is reset.
    pub(super) fn set_servers(&self, servers: Vec<SocketAddr>) {
        let mut current = self.servers.write();
        if *current != servers {
            tracing::info!(
                ?servers,
                "forwarding external DNS queries to these upstream servers"
            );
            *current = servers;
            self.preferred.store(0, Ordering::Relaxed);
            *self.health() = UpstreamHealth::default();
        }
    }

    fn health(&self) -> parking_lot::MutexGuard<'_, UpstreamHealth> {
        self.health.lock()
    }

    /// Returns whether a query should be forwarded now. While the servers are down, only one query
    /// per [`PROBE_INTERVAL`] is admitted.
    pub(super) fn admit_query(&self) -> bool {
        if self.servers.read().is_empty() {
            return false;
        }
        let mut health = self.health();
        let now = self.env.now_mono();
        if health.unanswered >= MAX_UNANSWERED_QUERIES {
            if now < health.next_probe {
                return false;
            }
            health.next_probe = now.plus(PROBE_INTERVAL);
        }
        true
    }

    /// Returns the servers if they are down and pods still send queries for them.
    pub(super) fn dead_servers(&self) -> Vec<SocketAddr> {
        let servers = self.servers.read();
        let health = self.health();
        let is_recent = self.env.now_mono().since(health.last_result) < OUTAGE_REPORT_TTL;
        if is_recent && health.unanswered >= MAX_UNANSWERED_QUERIES {
            servers.clone()
        } else {
            Vec::new()
        }
    }

    /// Returns the first usable response and its size in bytes, or else a refusal. Returns `None`
    /// if no server responds.
    pub(super) async fn query(&self, query: &Query, key: &QueryKey) -> Option<(Message, usize)> {
        let servers = self.servers.read().clone();
        let responses_before = self.health().responses;
        let deadline = async {
            tokio::select! {
                () = self.env.sleep(QUERY_TIMEOUT) => {}
                () = self.check_health(&servers) => {}
            }
        };
        let response = tokio::select! {
            response = self.try_servers(&servers, query, key) => response,
            () = deadline => None,
        };
        // If a server answered something else meanwhile, only this query's zone is dead.
        if response.is_some() || self.health().responses == responses_before {
            self.record_result(response.is_some());
        }
        response
    }

    /// Distinguishes dead servers from a dead zone as CoreDNS does, by querying the root's NS
    /// records. Any response counts. Never returns.
    async fn check_health(&self, servers: &[SocketAddr]) {
        self.env.sleep(HEALTH_CHECK_DELAY).await;
        if self.claim_health_check() && !servers.is_empty() {
            let query = Query::query(Name::root(), RecordType::NS);
            let key = QueryKey::new(&query, false, false);
            let checks: Vec<_> = servers
                .iter()
                .map(|server| Box::pin(self.exchange(*server, &query, &key)))
                .collect();
            if futures::future::select_ok(checks).await.is_ok() {
                self.record_result(true);
            }
        }
        std::future::pending().await
    }

    fn claim_health_check(&self) -> bool {
        let now = self.env.now_mono();
        let mut health = self.health();
        let is_due = now >= health.next_check;
        if is_due {
            health.next_check = now.plus(HEALTH_CHECK_DELAY);
        }
        is_due
    }

    fn record_result(&self, responded: bool) {
        let mut health = self.health();
        health.last_result = self.env.now_mono();
        health.responses += u64::from(responded);
        health.unanswered = if responded {
            0
        } else {
            health.unanswered.saturating_add(1)
        };
    }

    async fn try_servers(
        &self,
        servers: &[SocketAddr],
        query: &Query,
        key: &QueryKey,
    ) -> Option<(Message, usize)> {
        let first = self.preferred.load(Ordering::Relaxed);
        for timeout in ATTEMPT_TIMEOUTS {
            let mut refusal = None;
            for index in (0..servers.len()).map(|i| (first + i) % servers.len()) {
                let response = tokio::select! {
                    response = self.exchange(servers[index], query, key) => response,
                    () = self.env.sleep(timeout) => Err(io::ErrorKind::TimedOut.into()),
                };
                match response {
                    Ok(response) if !is_refusal(&response.0) => {
                        self.preferred.store(index, Ordering::Relaxed);
                        return Some(response);
                    }
                    Ok(response) => refusal = Some(response),
                    Err(error) => {
                        tracing::debug!(
                            server = %servers[index],
                            %error,
                            "no response from an upstream DNS server"
                        )
                    }
                }
            }
            // A server that refused would refuse again in the second round.
            if refusal.is_some() {
                return refusal;
            }
        }
        None
    }

    /// Sends one query to one server over UDP, falling back to TCP. Returns the response and its
    /// size in bytes.
    async fn exchange(
        &self,
        server: SocketAddr,
        query: &Query,
        key: &QueryKey,
    ) -> io::Result<(Message, usize)> {
        let id = (self.env.random_u64() & 0xffff) as u16;
        let mut request = Message::new(id, MessageType::Query, OpCode::Query);
        request.metadata.recursion_desired = true;
        request.metadata.checking_disabled = key.checking_disabled;
        request.add_query(query.clone());
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_PAYLOAD)
            .set_dnssec_ok(key.dnssec_ok);
        request.set_edns(edns);
        let bytes = request.to_vec().map_err(io::Error::other)?;
        let local_address: SocketAddr = if server.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        // Each query uses a new source port, which an attacker would have to guess to spoof the
        // response.
        let socket = UdpSocket::bind(local_address).await?;
        socket.connect(server).await?;
        socket.send(&bytes).await?;
        let mut buffer = vec![0; 4_096];
        loop {
            let size = socket.recv(&mut buffer).await?;
            match Message::from_vec(&buffer[..size]) {
                Ok(response) if !is_response_to(&response, id, query) => {}
                Ok(response) if !response.metadata.truncation => return Ok((response, size)),
                _ => return exchange_tcp(server, &bytes, id, query).await,
            }
        }
    }
}

/// Returns whether a response is an error, that is, neither NOERROR nor NXDOMAIN.
fn is_refusal(response: &Message) -> bool {
    !matches!(
        response.metadata.response_code,
        ResponseCode::NoError | ResponseCode::NXDomain
    )
}

/// Returns whether a message is the response to the query with this ID.
fn is_response_to(response: &Message, id: u16, query: &Query) -> bool {
    // A server that could not parse the query may omit the question section.
    let matches_query = response
        .queries
        .first()
        .map_or(is_refusal(response), |echoed| echoed == query);
    response.metadata.id == id
        && response.metadata.message_type == MessageType::Response
        && matches_query
}

async fn exchange_tcp(
    server: SocketAddr,
    request: &[u8],
    id: u16,
    query: &Query,
) -> io::Result<(Message, usize)> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(request.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&length.to_be_bytes(), request].concat())
        .await?;
    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;
    let message = Message::from_vec(&response).map_err(io::Error::other)?;
    let size = response.len();
    if is_response_to(&message, id, query) {
        Ok((message, size))
    } else {
        Err(io::Error::other(
            "the DNS response does not match the query",
        ))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::testing::clock::TestClock;

    #[test]
    fn dead_servers_are_reported_while_they_get_queries() {
        let clock = Arc::new(TestClock::default());
        let upstream = Upstream::new(clock.clone());
        let server = "192.0.2.1:53".parse().unwrap();
        upstream.set_servers(vec![server]);
        for _ in 0..MAX_UNANSWERED_QUERIES {
            assert_eq!(upstream.dead_servers(), []);
            upstream.record_result(false);
        }
        assert_eq!(upstream.dead_servers(), [server]);
        clock.advance(OUTAGE_REPORT_TTL);
        assert_eq!(upstream.dead_servers(), []);
    }

    #[test]
    fn usable_servers_include_loopback_but_not_the_own_address() {
        let resolv_conf = HostResolvConf::from_contents(
            "nameserver 127.0.0.53\nnameserver 10.96.0.10\nnameserver 192.0.2.1\nnameserver x\n\
             nameserver fd00::1\nnameserver fe80::1%lo\n",
            None,
        );
        let found = usable_servers(&resolv_conf, IpAddr::from([10, 96, 0, 10]));
        assert_eq!(
            found,
            [
                "127.0.0.53:53",
                "192.0.2.1:53",
                "[fd00::1]:53",
                "[fe80::1%1]:53"
            ]
            .map(|text| text.parse::<SocketAddr>().unwrap())
        );
        let found = usable_servers(&HostResolvConf::default(), IpAddr::from([10, 96, 0, 10]));
        assert_eq!(found, ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn queries_fail_fast_while_servers_are_down() {
        let upstream = Upstream::new(Arc::new(SystemEnv::new()));
        assert!(!upstream.admit_query(), "no server is configured");
        upstream.set_servers(vec!["192.0.2.1:53".parse().unwrap()]);
        for _ in 0..MAX_UNANSWERED_QUERIES {
            assert!(upstream.admit_query());
            upstream.record_result(false);
        }
        // Only one query is admitted, as a probe.
        assert_eq!(
            [
                upstream.admit_query(),
                upstream.admit_query(),
                upstream.admit_query()
            ],
            [true, false, false]
        );
        upstream.record_result(true);
        assert_eq!(
            [upstream.admit_query(), upstream.admit_query()],
            [true, true]
        );
    }
}
