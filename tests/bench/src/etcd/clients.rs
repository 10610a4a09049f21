//! Closed-loop load generators for the store: each client sends a request, waits for the response,
//! and sends the next. All clients on one connection form one [`LoadGenerator`], which one task
//! runs.
//!
//! This is not the workload of `kontiki chaos`, which sends unique values through tonic and records
//! every operation for the checkers. A benchmark shares its cores with the store, so it would then
//! measure its own client. These clients take values from a pool, and record only latencies.

use std::io;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::env::Env as _;
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::grpc_client::{Connection, Event};
use crate::stats::Histogram;

/// Returns a random number below `end`, without the cost of a division.
const fn below(rng: &mut SplitMix64, end: u64) -> u64 {
    ((rng.next_u64() as u128 * end as u128) >> 64) as u64
}

/// How long to wait for requests that are still in flight at the end of a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How many bytes are read from the socket at once.
const READ_BUFFER_BYTES: usize = 256 << 10;

/// The measured interval of a run, in nanoseconds on `clock`.
#[derive(Clone, Debug)]
pub(crate) struct RunWindow {
    /// Shared by all clients of the run.
    pub(crate) clock: SystemEnv,
    /// Inclusive.
    pub(crate) start: u64,
    /// Exclusive. No request is sent after this time.
    pub(crate) end: u64,
}

impl RunWindow {
    /// Returns the current time in nanoseconds.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.clock.now_mono().0.as_nanos()).unwrap_or(u64::MAX)
    }

    const fn contains(&self, now: u64) -> bool {
        self.start <= now && now < self.end
    }

    fn until(&self, nanos: u64) -> Duration {
        Duration::from_nanos(nanos.saturating_sub(self.now()))
    }
}

/// The results that clients have collected.
#[derive(Debug, Default)]
pub(crate) struct ClientStats {
    /// Request latencies, or the delivery delays of watch events.
    pub(crate) latencies: Histogram,
    /// Successful requests, or watch events received.
    pub(crate) completed: u64,
    /// Requests that ended without a response message.
    pub(crate) rejected: u64,
}

impl ClientStats {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.latencies.merge(&other.latencies);
        self.completed += other.completed;
        self.rejected += other.rejected;
    }
}

/// The behavior of all clients on one connection.
pub(crate) trait LoadGenerator: Send {
    /// Sends each client's first request.
    fn start(&mut self, connection: &mut Connection, window: &RunWindow, now: u64);

    /// Handles a response message for `client`.
    fn on_message(
        &mut self,
        connection: &mut Connection,
        window: &RunWindow,
        client: u32,
        body: &Bytes,
        now: u64,
    );

    /// Handles the end of a stream that delivered `messages` messages.
    fn on_stream_end(
        &mut self,
        connection: &mut Connection,
        window: &RunWindow,
        client: u32,
        messages: u64,
        now: u64,
    );

    /// Returns whether the streams stay open until the end of the run, when they are abandoned.
    fn is_streaming(&self) -> bool;

    fn stats(&self) -> &ClientStats;
}

/// Runs a load generator on a new connection.
///
/// # Errors
/// The connection fails, requests go unanswered, or the server closes a long-lived stream.
pub(crate) async fn drive(
    address: &str,
    generator: &mut dyn LoadGenerator,
    window: &RunWindow,
) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = stream.split();
    let mut connection = Connection::new(address);
    let mut input = BytesMut::with_capacity(READ_BUFFER_BYTES);
    let mut events = Vec::new();
    let time_limit = window.until(window.end)
        + if generator.is_streaming() {
            Duration::ZERO
        } else {
            DRAIN_TIMEOUT
        };
    let deadline = tokio::time::sleep(time_limit);
    tokio::pin!(deadline);
    generator.start(&mut connection, window, window.now());
    while connection.open_streams() > 0 {
        let has_output = !connection.output().is_empty();
        tokio::select! {
            biased;
            sent = writer.write_buf(connection.output()), if has_output => drop(sent?),
            read = reader.read_buf(&mut input) => {
                if read? == 0 {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "the server closed the connection",
                    ));
                }
                connection.feed(&mut input, &mut events)?;
                let now = window.now();
                for event in events.drain(..) {
                    match event {
                        Event::Message { client, body } => {
                            generator.on_message(&mut connection, window, client, &body, now)
                        }
                        Event::StreamEnded { client, messages } => {
                            generator.on_stream_end(&mut connection, window, client, messages, now)
                        }
                    }
                }
                input.reserve(READ_BUFFER_BYTES);
            }
            () = &mut deadline => {
                let unanswered = !generator.is_streaming();
                return if unanswered {
                    Err(io::Error::other(
                        "timed out waiting for responses to in-flight requests",
                    ))
                } else {
                    Ok(())
                };
            }
        }
    }
    let ended_early = generator.is_streaming() && window.now() < window.end;
    if ended_early {
        Err(io::Error::other(
            "the server closed a stream before the end of the run",
        ))
    } else {
        Ok(())
    }
}

/// The request that a unary client sends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Puts a value at a random key.
    Put,
    /// Puts the current time, followed by a value, at the watched key.
    PutTimestamp,
    /// Reads one key.
    Get {
        /// Read the member's local state instead of a linearizable one.
        serializable: bool,
    },
    /// Reads a random key.
    GetAny,
    /// Four linearizable reads of random keys for each put.
    Mixed,
    /// Compare-and-swap of the client's own key on its last seen revision, as kube-apiserver does.
    Cas,
    /// Reads all keys under the dataset's prefix.
    Range,
    /// Puts every `step`th key once, in order, starting at `next`.
    Fill { next: u64, step: u64 },
}

/// The keys and values of a run.
#[derive(Clone, Debug)]
pub(crate) struct Dataset {
    /// The prefix of all keys. Ends with a slash.
    pub(crate) prefix: &'static str,
    /// Number of distinct keys.
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    /// Random bytes that values are sliced from, so that a store that compresses has no advantage.
    pub(crate) pool: Bytes,
}

/// Size of the pool of random bytes.
const POOL_BYTES: usize = 1 << 20;

impl Dataset {
    pub(crate) fn new(prefix: &'static str, keys: u64, value_bytes: usize) -> Self {
        let mut rng = SplitMix64(42);
        let mut pool = BytesMut::with_capacity(POOL_BYTES + value_bytes + 8);
        while pool.len() < POOL_BYTES + value_bytes {
            pool.put_u64(rng.next_u64());
        }
        Self {
            prefix,
            keys,
            value_bytes,
            pool: pool.freeze(),
        }
    }

    /// Returns the key with the given number.
    pub(crate) fn key(&self, number: u64) -> Bytes {
        format!("{}{number:020}", self.prefix).into()
    }

    /// Returns a random slice of the pool.
    pub(crate) fn random_value(&self, rng: &mut SplitMix64) -> Bytes {
        let offset = usize::try_from(below(rng, POOL_BYTES as u64)).unwrap_or(0);
        self.pool.slice(offset..offset + self.value_bytes)
    }
}

/// The key that the `watch` workload watches.
pub(crate) const WATCHED_KEY: &str = "/registry/watched";

/// Returns the range end for a prefix that ends with a slash.
fn prefix_end(prefix: &str) -> Bytes {
    format!("{}0", &prefix[..prefix.len() - 1]).into()
}

#[derive(Clone, Copy, Debug, Default)]
struct ClientState {
    sent_at: u64,
    /// The last seen revision of the client's key.
    mod_revision: i64,
}

/// Clients that send unary requests.
pub(crate) struct UnaryClients {
    kind: RequestKind,
    dataset: Dataset,
    clients: Vec<ClientState>,
    /// The index of this connection's first client among the clients of all connections.
    first_client: u64,
    rng: SplitMix64,
    scratch: BytesMut,
    stats: ClientStats,
}

const PUT_PATH: &str = "/etcdserverpb.KV/Put";
const RANGE_PATH: &str = "/etcdserverpb.KV/Range";
const TXN_PATH: &str = "/etcdserverpb.KV/Txn";

impl UnaryClients {
    /// Creates `count` clients, numbered from `first_client`.
    pub(crate) fn new(
        kind: RequestKind,
        dataset: Dataset,
        first_client: u64,
        count: u32,
        seed: u64,
    ) -> Self {
        let clients = vec![ClientState::default(); count as usize];
        Self {
            kind,
            dataset,
            clients,
            first_client,
            rng: SplitMix64(seed),
            scratch: BytesMut::new(),
            stats: ClientStats::default(),
        }
    }

    fn send_next(
        &mut self,
        connection: &mut Connection,
        window: &RunWindow,
        client: u32,
        now: u64,
    ) {
        if now >= window.end {
            return;
        }
        self.scratch.clear();
        let Some(path) = self.encode_next_request(client, now) else {
            return;
        };
        self.clients[client as usize].sent_at = now;
        connection.start_call(
            client,
            path,
            &self.scratch,
            true,
            self.kind == RequestKind::Cas,
        );
    }

    /// Encodes the next request into `scratch` and returns its gRPC path, or `None` if there are no
    /// more requests.
    fn encode_next_request(&mut self, client: u32, now: u64) -> Option<&'static str> {
        match &mut self.kind {
            RequestKind::Mixed if below(&mut self.rng, 5) > 0 => {
                let key = self.dataset.key(below(&mut self.rng, self.dataset.keys));
                encode_request(
                    &mut self.scratch,
                    &pb::RangeRequest {
                        key,
                        ..Default::default()
                    },
                    RANGE_PATH,
                )
            }
            RequestKind::GetAny => {
                let key = self.dataset.key(below(&mut self.rng, self.dataset.keys));
                encode_request(
                    &mut self.scratch,
                    &pb::RangeRequest {
                        key,
                        ..Default::default()
                    },
                    RANGE_PATH,
                )
            }
            RequestKind::Put | RequestKind::Mixed => {
                let key = self.dataset.key(below(&mut self.rng, self.dataset.keys));
                let value = self.dataset.random_value(&mut self.rng);
                encode_request(
                    &mut self.scratch,
                    &pb::PutRequest {
                        key,
                        value,
                        ..Default::default()
                    },
                    PUT_PATH,
                )
            }
            RequestKind::PutTimestamp => {
                let mut value = BytesMut::with_capacity(self.dataset.value_bytes + 8);
                value.put_u64(now);
                value.put_slice(&self.dataset.random_value(&mut self.rng));
                let request = pb::PutRequest {
                    key: WATCHED_KEY.into(),
                    value: value.freeze(),
                    ..Default::default()
                };
                encode_request(&mut self.scratch, &request, PUT_PATH)
            }
            RequestKind::Get { serializable } => {
                let request = pb::RangeRequest {
                    key: self.dataset.key(0),
                    serializable: *serializable,
                    ..Default::default()
                };
                encode_request(&mut self.scratch, &request, RANGE_PATH)
            }
            RequestKind::Cas => {
                let key = Bytes::from(format!(
                    "/registry/pods/bench/pod-{:08}",
                    self.first_client + u64::from(client)
                ));
                let value = self.dataset.random_value(&mut self.rng);
                encode_request(
                    &mut self.scratch,
                    &cas_txn(key, value, self.clients[client as usize].mod_revision),
                    TXN_PATH,
                )
            }
            RequestKind::Range => {
                let request = pb::RangeRequest {
                    key: self.dataset.prefix.into(),
                    range_end: prefix_end(self.dataset.prefix),
                    ..Default::default()
                };
                encode_request(&mut self.scratch, &request, RANGE_PATH)
            }
            RequestKind::Fill { next, step } => {
                let number = (*next < self.dataset.keys).then_some(*next)?;
                *next += *step;
                let value = self.dataset.random_value(&mut self.rng);
                encode_request(
                    &mut self.scratch,
                    &pb::PutRequest {
                        key: self.dataset.key(number),
                        value,
                        ..Default::default()
                    },
                    PUT_PATH,
                )
            }
        }
    }
}

#[allow(
    clippy::unnecessary_wraps,
    reason = "matches the return type of its caller"
)]
fn encode_request(
    out: &mut BytesMut,
    message: &impl prost::Message,
    path: &'static str,
) -> Option<&'static str> {
    message
        .encode(out)
        .expect("encoding into a growable buffer cannot fail");
    Some(path)
}

/// Builds kube-apiserver's update transaction: put if the key is still at `mod_revision` (0 if it
/// does not exist), otherwise read it.
fn cas_txn(key: Bytes, value: Bytes, mod_revision: i64) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Default::default()
    };
    let op = |request| {
        vec![pb::RequestOp {
            request: Some(request),
        }]
    };
    let put = pb::PutRequest {
        key: key.clone(),
        value,
        ..Default::default()
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: op(Request::RequestPut(put)),
        failure: op(Request::RequestRange(pb::RangeRequest {
            key,
            ..Default::default()
        })),
    }
}

/// Returns the key's revision according to the response to a [`cas_txn`].
fn revision_after_txn(body: &Bytes) -> Option<i64> {
    let reply = pb::TxnResponse::decode(body.clone()).ok()?;
    if reply.succeeded {
        return Some(reply.header?.revision);
    }
    match reply.responses.into_iter().next()?.response? {
        Response::ResponseRange(range) => Some(range.kvs.first().map_or(0, |kv| kv.mod_revision)),
        _ => None,
    }
}

impl LoadGenerator for UnaryClients {
    fn start(&mut self, connection: &mut Connection, window: &RunWindow, now: u64) {
        for client in 0..u32::try_from(self.clients.len()).unwrap_or(u32::MAX) {
            self.send_next(connection, window, client, now);
        }
    }

    fn on_message(&mut self, _: &mut Connection, _: &RunWindow, client: u32, body: &Bytes, _: u64) {
        if self.kind == RequestKind::Cas
            && let Some(revision) = revision_after_txn(body)
        {
            self.clients[client as usize].mod_revision = revision;
        }
    }

    fn on_stream_end(
        &mut self,
        connection: &mut Connection,
        window: &RunWindow,
        client: u32,
        messages: u64,
        now: u64,
    ) {
        if window.contains(now) {
            if messages > 0 {
                self.stats.completed += 1;
                self.stats
                    .latencies
                    .record(now - self.clients[client as usize].sent_at);
            } else {
                self.stats.rejected += 1;
            }
        }
        self.send_next(connection, window, client, now);
    }

    fn is_streaming(&self) -> bool {
        false
    }

    fn stats(&self) -> &ClientStats {
        &self.stats
    }
}

/// Watchers of one key, multiplexed onto shared streams as kube-apiserver's are.
pub(crate) struct Watchers {
    streams: u32,
    watches_per_stream: u32,
    messages: u64,
    stats: ClientStats,
}

/// One message in this many is decoded to measure its delivery delay.
const LATENCY_SAMPLE_RATE: u64 = 16;

impl Watchers {
    pub(crate) fn new(streams: u32, watches_per_stream: u32) -> Self {
        Self {
            streams,
            watches_per_stream,
            messages: 0,
            stats: ClientStats::default(),
        }
    }

    /// Returns the time at which the first event of a message was written.
    fn write_timestamp(body: &Bytes) -> Option<u64> {
        let response = pb::WatchResponse::decode(body.clone()).ok()?;
        let value = response.events.into_iter().next()?.kv?.value;
        Some(u64::from_be_bytes(value.get(..8)?.try_into().ok()?))
    }
}

/// Counts the events in a watch response without decoding them. Returns 0 if the message is
/// malformed.
fn count_events(mut body: &[u8]) -> u64 {
    const EVENTS_FIELD_NUMBER: u64 = 11;
    let mut events = 0;
    while !body.is_empty() {
        let Ok(tag) = prost::encoding::decode_varint(&mut body) else {
            return 0;
        };
        let Ok(number) = prost::encoding::decode_varint(&mut body) else {
            return 0;
        };
        if tag & 7 == 2 {
            let Some(rest) = usize::try_from(number).ok().and_then(|len| body.get(len..)) else {
                return 0;
            };
            body = rest;
            events += u64::from(tag >> 3 == EVENTS_FIELD_NUMBER);
        }
    }
    events
}

impl LoadGenerator for Watchers {
    fn start(&mut self, connection: &mut Connection, _: &RunWindow, _: u64) {
        let create = pb::WatchCreateRequest {
            key: WATCHED_KEY.into(),
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let message = request.encode_to_vec();
        for client in 0..self.streams {
            let stream =
                connection.start_call(client, "/etcdserverpb.Watch/Watch", &message, false, true);
            for _ in 1..self.watches_per_stream {
                connection.send(stream, &message, false);
            }
        }
    }

    fn on_message(
        &mut self,
        _: &mut Connection,
        window: &RunWindow,
        _: u32,
        body: &Bytes,
        now: u64,
    ) {
        if !window.contains(now) {
            return;
        }
        self.messages += 1;
        self.stats.completed += count_events(body);
        if self.messages.is_multiple_of(LATENCY_SAMPLE_RATE)
            && let Some(written_at) = Self::write_timestamp(body)
        {
            self.stats.latencies.record(now.saturating_sub(written_at));
        }
    }

    fn on_stream_end(&mut self, _: &mut Connection, _: &RunWindow, _: u32, _: u64, _: u64) {}

    fn is_streaming(&self) -> bool {
        true
    }

    fn stats(&self) -> &ClientStats {
        &self.stats
    }
}

/// Clients that each keep one lease alive on their own stream, as fast as the server responds.
pub(crate) struct KeepAliveClients {
    leases: Vec<i64>,
    streams: Vec<(u32, u64)>,
    stats: ClientStats,
}

impl KeepAliveClients {
    /// Creates one client for each lease.
    pub(crate) fn new(leases: Vec<i64>) -> Self {
        Self {
            leases,
            streams: Vec::new(),
            stats: ClientStats::default(),
        }
    }
}

impl LoadGenerator for KeepAliveClients {
    fn start(&mut self, connection: &mut Connection, _: &RunWindow, now: u64) {
        for (client, id) in (0..).zip(&self.leases) {
            let message = pb::LeaseKeepAliveRequest { id: *id }.encode_to_vec();
            self.streams.push((
                connection.start_call(
                    client,
                    "/etcdserverpb.Lease/LeaseKeepAlive",
                    &message,
                    false,
                    false,
                ),
                now,
            ));
        }
    }

    fn on_message(
        &mut self,
        connection: &mut Connection,
        window: &RunWindow,
        client: u32,
        _: &Bytes,
        now: u64,
    ) {
        let (stream, sent_at) = self.streams[client as usize];
        if window.contains(now) {
            self.stats.completed += 1;
            self.stats.latencies.record(now - sent_at);
        }
        let message = pb::LeaseKeepAliveRequest {
            id: self.leases[client as usize],
        }
        .encode_to_vec();
        self.streams[client as usize].1 = now;
        connection.send(stream, &message, false);
    }

    fn on_stream_end(&mut self, _: &mut Connection, _: &RunWindow, _: u32, _: u64, _: u64) {}

    fn is_streaming(&self) -> bool {
        true
    }

    fn stats(&self) -> &ClientStats {
        &self.stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_events_matches_full_decoding() {
        let event = |n: usize| kontiki_proto::etcd::mvccpb::Event {
            kv: Some(kontiki_proto::etcd::mvccpb::KeyValue {
                key: "k".into(),
                value: vec![7; n].into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        for events in [
            vec![],
            vec![event(0)],
            vec![event(300), event(8), event(70_000)],
        ] {
            let header = Some(pb::ResponseHeader {
                revision: 1 << 40,
                ..Default::default()
            });
            let body = pb::WatchResponse {
                header,
                watch_id: 7,
                created: true,
                events,
                ..Default::default()
            };
            assert_eq!(
                count_events(&body.encode_to_vec()),
                body.events.len() as u64
            );
        }
        assert_eq!(count_events(&[0x5a, 200]), 0, "truncated message");
    }

    #[test]
    fn revision_after_txn_handles_success_and_conflict() {
        let header = Some(pb::ResponseHeader {
            revision: 9,
            ..Default::default()
        });
        let succeeded = pb::TxnResponse {
            header,
            succeeded: true,
            responses: vec![],
        };
        assert_eq!(
            revision_after_txn(&succeeded.encode_to_vec().into()),
            Some(9)
        );
        let kv = kontiki_proto::etcd::mvccpb::KeyValue {
            mod_revision: 5,
            ..Default::default()
        };
        let range = |kvs| pb::ResponseOp {
            response: Some(Response::ResponseRange(pb::RangeResponse {
                kvs,
                ..Default::default()
            })),
        };
        let conflicted = |kvs| pb::TxnResponse {
            header,
            succeeded: false,
            responses: vec![range(kvs)],
        };
        assert_eq!(
            revision_after_txn(&conflicted(vec![kv]).encode_to_vec().into()),
            Some(5)
        );
        assert_eq!(
            revision_after_txn(&conflicted(vec![]).encode_to_vec().into()),
            Some(0),
            "the key does not exist yet"
        );
    }

    #[test]
    fn dataset_values_have_fixed_length_and_differ() {
        let dataset = Dataset::new("/a/", 10, 256);
        let mut rng = SplitMix64(1);
        let values: Vec<_> = (0..100).map(|_| dataset.random_value(&mut rng)).collect();
        assert!(values.iter().all(|v| v.len() == 256));
        assert!(values.windows(2).all(|pair| pair[0] != pair[1]));
        let first = dataset.key(0);
        let last = dataset.key(u64::MAX);
        assert!(
            first < last
                && &first[..] > dataset.prefix.as_bytes()
                && last < prefix_end(dataset.prefix)
        );
    }
}
