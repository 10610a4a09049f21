//! The node's own name servers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use hickory_server::proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::{Name, RecordType};
use kontiki_base::env::{Env, Mono};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use super::cache::Asked;
use super::wire::DATAGRAM;
use crate::dns::Resolver;

/// The port of name servers.
pub(super) const PORT: u16 = 53;
/// How long each server may think, first and second time.
const WAITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// After this there is no answer: resolvers in pods wait for five seconds.
const DEADLINE: Duration = Duration::from_secs(4);
/// After this many queries during which no server answered anything, the servers count as down. Then only one query in each [`REST`] is
/// forwarded, and the others fail at once.
const SILENT: u32 = 8;
const REST: Duration = Duration::from_secs(1);
/// A query that is unanswered for this long triggers a health check of the servers. Checks are at least this far apart.
const HEALTH_CHECK_DELAY: Duration = Duration::from_millis(500);

/// Whom to ask about other names than the cluster's: the node's own servers, but for one that lives on a loopback interface, and for the one
/// at `own`, which is this one.
pub(super) fn servers(node: &Resolver, own: IpAddr) -> Vec<SocketAddr> {
    let servers = node.config.servers.iter().filter_map(|server| server.parse::<IpAddr>().ok());
    servers.filter(|ip| !ip.is_loopback() && !ip.is_unspecified() && *ip != own).map(|ip| SocketAddr::new(ip, PORT)).collect()
}

/// Asks them.
pub(super) struct Upstream {
    servers: RwLock<Vec<SocketAddr>>,
    /// The place of the server that answered last.
    current: AtomicUsize,
    silence: Mutex<Silence>,
    env: Arc<dyn Env>,
}

/// Questions in a row that nobody answered, and when the next may be asked after too many of them.
#[derive(Default)]
struct Silence {
    questions: u32,
    until: Mono,
    /// Number of responses so far.
    responses: u64,
    /// The earliest time for the next health check.
    next_check: Mono,
}

impl Upstream {
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        Self { servers: RwLock::default(), current: AtomicUsize::new(0), silence: Mutex::default(), env }
    }

    /// Whom to ask from now on.
    pub(super) fn set_servers(&self, servers: Vec<SocketAddr>) {
        let mut known = self.servers.write().unwrap_or_else(PoisonError::into_inner);
        if *known != servers {
            tracing::info!(?servers, "names outside the cluster are asked for there");
            *known = servers;
            self.current.store(0, Ordering::Relaxed);
            *self.silence() = Silence::default();
        }
    }

    fn silence(&self) -> std::sync::MutexGuard<'_, Silence> {
        self.silence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a question may get an answer.
    pub(super) fn hopeful(&self) -> bool {
        if self.servers.read().unwrap_or_else(PoisonError::into_inner).is_empty() {
            return false;
        }
        let (mut silence, now) = (self.silence(), self.env.now_mono());
        if silence.questions >= SILENT {
            if now < silence.until {
                return false;
            }
            silence.until = now.plus(REST);
        }
        true
    }

    /// The first good answer and its size, or else a refusal. `None`: nobody answers.
    pub(super) async fn ask(&self, query: &Query, asked: &Asked) -> Option<(Message, usize)> {
        let servers = self.servers.read().unwrap_or_else(PoisonError::into_inner).clone();
        let responses_before = self.silence().responses;
        let deadline = async {
            tokio::select! {
                () = self.env.sleep(DEADLINE) => {}
                () = self.check_health(&servers) => {}
            }
        };
        let answer = tokio::select! {
            answer = self.ask_all(&servers, query, asked) => answer,
            () = deadline => None,
        };
        // If a server answered something else meanwhile, only this query's zone is dead.
        if answer.is_some() || self.silence().responses == responses_before {
            self.heard(answer.is_some());
        }
        answer
    }

    /// Tells dead servers from a dead zone as CoreDNS does, by asking for the root's NS records. Any response counts. Never returns.
    async fn check_health(&self, servers: &[SocketAddr]) {
        self.env.sleep(HEALTH_CHECK_DELAY).await;
        if self.claim_health_check() && !servers.is_empty() {
            let query = Query::query(Name::root(), RecordType::NS);
            let asked = Asked::of(&query, false, false);
            let checks: Vec<_> = servers.iter().map(|server| Box::pin(self.exchange(*server, &query, &asked))).collect();
            if futures::future::select_ok(checks).await.is_ok() {
                self.heard(true);
            }
        }
        std::future::pending().await
    }

    fn claim_health_check(&self) -> bool {
        let now = self.env.now_mono();
        let mut silence = self.silence();
        let is_due = now >= silence.next_check;
        if is_due {
            silence.next_check = now.plus(HEALTH_CHECK_DELAY);
        }
        is_due
    }

    fn heard(&self, anything: bool) {
        let mut silence = self.silence();
        silence.responses += u64::from(anything);
        silence.questions = if anything { 0 } else { silence.questions.saturating_add(1) };
    }

    async fn ask_all(&self, servers: &[SocketAddr], query: &Query, asked: &Asked) -> Option<(Message, usize)> {
        let first = self.current.load(Ordering::Relaxed);
        for wait in WAITS {
            let mut refusal = None;
            for place in (0..servers.len()).map(|i| (first + i) % servers.len()) {
                let answer = tokio::select! {
                    answer = self.exchange(servers[place], query, asked) => answer,
                    () = self.env.sleep(wait) => Err(io::ErrorKind::TimedOut.into()),
                };
                match answer {
                    Ok(answer) if !refuses(&answer.0) => {
                        self.current.store(place, Ordering::Relaxed);
                        return Some(answer);
                    }
                    Ok(answer) => refusal = Some(answer),
                    Err(error) => tracing::debug!(server = %servers[place], %error, "a name server does not answer"),
                }
            }
            // To ask again would not change its mind.
            if refusal.is_some() {
                return refusal;
            }
        }
        None
    }

    /// One question to one server; its answer, and how long that was.
    async fn exchange(&self, server: SocketAddr, query: &Query, asked: &Asked) -> io::Result<(Message, usize)> {
        let id = (self.env.random_u64() & 0xffff) as u16;
        let mut question = Message::new(id, MessageType::Query, OpCode::Query);
        question.metadata.recursion_desired = true;
        question.metadata.checking_disabled = asked.unchecked;
        question.add_query(query.clone());
        let mut edns = Edns::new();
        edns.set_max_payload(DATAGRAM).set_dnssec_ok(asked.signed);
        question.set_edns(edns);
        let bytes = question.to_vec().map_err(io::Error::other)?;
        let own: SocketAddr = if server.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
        // Each question has a port of its own: who would forge an answer has to guess it.
        let socket = UdpSocket::bind(own).await?;
        socket.connect(server).await?;
        socket.send(&bytes).await?;
        let mut buffer = vec![0; 4_096];
        loop {
            let size = socket.recv(&mut buffer).await?;
            match Message::from_vec(&buffer[..size]) {
                Ok(answer) if !belongs(&answer, id, query) => {}
                Ok(answer) if !answer.metadata.truncation => return Ok((answer, size)),
                _ => return over_tcp(server, &bytes, id, query).await,
            }
        }
    }
}

/// Whether a server says neither what there is, nor that there is nothing.
fn refuses(answer: &Message) -> bool {
    !matches!(answer.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// Whether a message is the answer to a question.
fn belongs(answer: &Message, id: u16, query: &Query) -> bool {
    // One that did not understand the question may not repeat it.
    let repeats = answer.queries.first().map_or(refuses(answer), |repeated| repeated == query);
    answer.metadata.id == id && answer.metadata.message_type == MessageType::Response && repeats
}

async fn over_tcp(server: SocketAddr, question: &[u8], id: u16, query: &Query) -> io::Result<(Message, usize)> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    let (message, size) = (Message::from_vec(&answer).map_err(io::Error::other)?, answer.len());
    if belongs(&message, id, query) { Ok((message, size)) } else { Err(io::Error::other("the answer is to another question")) }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    #[test]
    fn a_node_asks_no_server_of_its_own() {
        let node =
            Resolver::of("nameserver 127.0.0.53\nnameserver 10.96.0.10\nnameserver 192.0.2.1\nnameserver x\nnameserver fd00::1\n", None);
        let found = servers(&node, IpAddr::from([10, 96, 0, 10]));
        assert_eq!(found, ["192.0.2.1:53".parse().unwrap(), "[fd00::1]:53".parse().unwrap()]);
    }

    #[test]
    fn nobody_waits_for_servers_that_are_silent() {
        let upstream = Upstream::new(Arc::new(SystemEnv::new()));
        assert!(!upstream.hopeful(), "there is none");
        upstream.set_servers(vec!["192.0.2.1:53".parse().unwrap()]);
        for _ in 0..SILENT {
            assert!(upstream.hopeful());
            upstream.heard(false);
        }
        // One tries, for all.
        assert_eq!([upstream.hopeful(), upstream.hopeful(), upstream.hopeful()], [true, false, false]);
        upstream.heard(true);
        assert_eq!([upstream.hopeful(), upstream.hopeful()], [true, true]);
    }
}
