//! The etcd workload: real etcd clients on the simulated network that record their requests and
//! responses.
//!
//! Some clients read and write a few keys ([`super::generator`]), some use leases, and some watch
//! ([`super::watcher`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::generator::OpGenerator;
use crate::history::{KvOp, LeaseOp, Op, OpRequest, OpResponse, Record, Recorder};
use crate::load::etcd::{Transport, execute};
use crate::load::kv::{KEY_PREFIX, returns_to_home_member};
use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, Trace, TraceEvent};
use crate::sim::schedule::Knobs;
use crate::sim::transport::http::Channel;
use crate::sim::transport::net::Net;

/// The node ID of the first client.
pub const FIRST_CLIENT: NodeId = 100;

/// The number of clients that use leases.
const LEASE_CLIENTS: u16 = 3;

/// The number of clients that watch.
const WATCH_CLIENTS: u16 = 3;

/// An operation that takes longer than this has an unknown outcome.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

impl Transport for Channel {
    const HOLDS_STREAMS_OPEN: bool = true;
}

/// State shared by all clients of a run.
pub struct Load {
    /// When set, clients finish their current operation and stop.
    pub stop: AtomicBool,
    /// When set, watchers stop too.
    pub stop_watching: AtomicBool,
    pub recorder: Recorder,
    pub next_watch_id: AtomicU64,
}

impl Load {
    pub fn new(recorder: Recorder) -> Arc<Self> {
        Arc::new(Self {
            stop: AtomicBool::new(false),
            stop_watching: AtomicBool::new(false),
            recorder,
            next_watch_id: AtomicU64::new(1),
        })
    }
}

/// Returns the number of clients, each of which has its own node ID.
pub fn client_count(knobs: Knobs) -> u16 {
    u16::from(knobs.clients) + LEASE_CLIENTS + WATCH_CLIENTS
}

pub struct Client {
    pub(super) number: u16,
    pub(super) process: Arc<SimProcess>,
    net: Arc<Net>,
    pub(super) load: Arc<Load>,
    knobs: Knobs,
    pub(super) rng: RngStream,
    generator: OpGenerator,
    request_count: u64,
    pub(super) member: usize,
}

/// The tasks of the running clients.
pub struct ClientTasks {
    /// The key-value and lease clients, which stop on [`Load::stop`].
    pub writers: Vec<tokio::task::JoinHandle<()>>,
    /// The watch clients, which stop on [`Load::stop_watching`].
    pub watchers: Vec<tokio::task::JoinHandle<()>>,
}

/// Returns the member that a client connects to first.
fn home_member(number: u16, knobs: Knobs) -> usize {
    usize::from(number) % usize::from(knobs.members)
}

/// Starts all clients.
pub fn start(seed: u64, knobs: Knobs, net: &Arc<Net>, load: &Arc<Load>) -> ClientTasks {
    let client = |number: u16| {
        let process = SimProcess::new(seed, FIRST_CLIENT + number, 0, 0, Arc::clone(net.trace()));
        net.join(&process);
        Client {
            number,
            process,
            net: Arc::clone(net),
            load: Arc::clone(load),
            knobs,
            rng: RngStream::new(seed, "client", number.into()),
            generator: OpGenerator::new(
                number,
                knobs.keys,
                knobs.value_bytes,
                RngStream::new(seed, "choice", number.into()),
            ),
            request_count: 0,
            member: home_member(number, knobs),
        }
    };
    let mut writers = Vec::new();
    let mut watchers = Vec::new();
    for number in 0..client_count(knobs) {
        let client = client(number);
        let process = Arc::clone(&client.process);
        if number < u16::from(knobs.clients) {
            writers.push(process.spawn(client.read_and_write()));
        } else if number < u16::from(knobs.clients) + LEASE_CLIENTS {
            writers.push(process.spawn(client.use_leases()));
        } else {
            watchers.push(process.spawn(client.run_watches()));
        }
    }
    ClientTasks { writers, watchers }
}

impl Client {
    pub(super) fn is_stopped(&self) -> bool {
        self.load.stop.load(Ordering::Relaxed)
    }

    pub(super) fn trace(&self) -> &Arc<Trace> {
        self.net.trace()
    }

    pub(super) fn channel(&self) -> Channel {
        let node = NodeId::try_from(self.member).unwrap_or(0);
        Channel::new(
            Arc::clone(&self.process),
            Arc::clone(&self.net),
            node,
            REQUEST_TIMEOUT,
        )
    }

    pub(super) fn next_member(&mut self) {
        self.member = (self.member + 1) % usize::from(self.knobs.members + self.knobs.spares);
    }

    /// Executes an operation and records it. Like a real client, it stays with one member until a
    /// request fails, but it also switches occasionally.
    async fn request(&mut self, op: OpRequest) -> OpResponse {
        let trace = Arc::clone(self.trace());
        let member = self.member;
        self.request_count += 1;
        let call = trace.now();
        trace.log(
            self.process.node(),
            TraceEvent::Request,
            member as u64,
            self.request_count,
            format_args!("{} at n{member}", describe_request(&op)),
        );
        let response = execute(&self.channel(), &op, REQUEST_TIMEOUT).await;
        let ret = trace.now();
        let failed = matches!(
            response,
            OpResponse::Unknown { .. } | OpResponse::Refused { .. }
        );
        trace.log(
            self.process.node(),
            TraceEvent::Response,
            self.request_count,
            u64::from(failed),
            format_args!("{}", describe_response(&response)),
        );
        self.load.recorder.record(Record::Op(Op {
            client: self.number,
            member,
            call,
            ret,
            request: op,
            response: response.clone(),
        }));
        if failed {
            self.next_member();
        } else if self.rng.chance(20_000) {
            if returns_to_home_member(self.number) {
                self.member = home_member(self.number, self.knobs)
            } else {
                self.next_member()
            }
        }
        response
    }

    async fn read_and_write(mut self) {
        while !self.is_stopped() {
            let think_ms = self.rng.below(u64::from(self.knobs.think_ms) + 1);
            tokio::time::sleep(Duration::from_millis(think_ms)).await;
            let (slot, op) = self.generator.next_op();
            let response = self.request(op.clone()).await;
            self.generator.observe(slot, &op, &response);
        }
    }

    async fn put_leased(&mut self, key: String, lease: i64) {
        let value = self.generator.unique_value();
        self.request(OpRequest::Single(KvOp::Put {
            key,
            value,
            lease,
            prev: false,
        }))
        .await;
    }

    /// Repeatedly grants a lease, attaches keys, keeps it alive for a while, and then revokes it or
    /// lets it expire.
    async fn use_leases(mut self) {
        let mut number = 0;
        while !self.is_stopped() {
            number += 1;
            let id = i64::from(self.number) * 1_000_000 + number;
            let requested_ttl = i64::try_from(self.rng.between(2, 5)).unwrap_or(2);
            let OpResponse::Lease { ttl, .. } = self
                .request(OpRequest::Lease(LeaseOp::Grant {
                    id,
                    ttl: requested_ttl,
                }))
                .await
            else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let keys = if self.rng.chance(150_000) {
                self.rng.between(4, 20)
            } else {
                self.rng.between(1, 3)
            };
            for key in 0..keys {
                self.put_leased(format!("{KEY_PREFIX}lease-{}-{key}", self.number), id)
                    .await;
            }
            self.keep_alive(id, ttl).await;
            if self.rng.chance(250_000) {
                self.reassign_key(id).await;
            }
            if self.rng.chance(400_000) {
                self.request(OpRequest::Lease(LeaseOp::Revoke { id })).await;
                if self.rng.chance(400_000) {
                    // Simulate a client that does not know about the revocation.
                    self.request(OpRequest::Lease(LeaseOp::KeepAlive { id }))
                        .await;
                }
            } else {
                // Let the lease expire. That must happen regardless of faults on the member that
                // tracks its TTL.
                tokio::time::sleep(Duration::from_secs(u64::try_from(ttl).unwrap_or(1))).await;
            }
        }
    }

    /// Renews a lease several times, either early or just before it expires.
    async fn keep_alive(&mut self, id: i64, ttl: i64) {
        let millis = u64::try_from(ttl).unwrap_or(1) * 1_000;
        let bounds = if self.rng.chance(300_000) {
            (millis * 7 / 10, millis * 97 / 100)
        } else {
            (millis / 6, millis / 3)
        };
        let max_renewals = *self.rng.pick(&[8, 8, 40]);
        for _ in 0..self.rng.below(max_renewals) {
            tokio::time::sleep(Duration::from_millis(self.rng.between(bounds.0, bounds.1))).await;
            let lease_op = if self.rng.chance(200_000) {
                LeaseOp::TimeToLive { id }
            } else {
                LeaseOp::KeepAlive { id }
            };
            if self.is_stopped()
                || matches!(
                    self.request(OpRequest::Lease(lease_op)).await,
                    OpResponse::Lease { ttl, .. } if ttl <= 0
                )
            {
                break;
            }
        }
    }

    /// Detaches one key from its lease, or moves it to a new lease that is left to expire.
    async fn reassign_key(&mut self, from: i64) {
        let key = format!("{KEY_PREFIX}lease-{}-0", self.number);
        let id = from + 500_000;
        match self.rng.below(3) {
            0 => self.put_leased(key, 0).await,
            _ => {
                if let OpResponse::Lease { .. } = self
                    .request(OpRequest::Lease(LeaseOp::Grant { id, ttl: 4 }))
                    .await
                {
                    self.put_leased(key, id).await;
                }
            }
        }
    }
}

/// Removes the padding from a value, which leaves the part that identifies its writer.
fn strip_padding(value: &str) -> &str {
    value.trim_end_matches('_')
}

fn describe_request(op: &OpRequest) -> String {
    match op {
        OpRequest::Put { key, value } => format!("put {key}={}", strip_padding(value)),
        OpRequest::Cas { key, expect, value } => {
            format!("cas {key}@{expect}={}", strip_padding(value))
        }
        other => truncate(format!("{other:?}")),
    }
}

fn describe_response(response: &OpResponse) -> String {
    match response {
        OpResponse::Read { revision, found } => format!(
            "read at {revision}: {:?}",
            found
                .as_ref()
                .map(|(v, mod_revision)| (strip_padding(v), mod_revision))
        ),
        other => truncate(format!("{other:?}")),
    }
}

/// Truncates a long text at its padding or after 160 characters.
fn truncate(text: String) -> String {
    let mut parts: VecDeque<&str> = text.split("____").collect();
    let first = parts
        .pop_front()
        .unwrap_or_default()
        .chars()
        .take(160)
        .collect();
    if parts.is_empty() && text.len() <= 160 {
        text
    } else {
        first
    }
}
