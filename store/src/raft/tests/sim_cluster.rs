//! A simulated Raft cluster in one process, with an in-memory network that can be partitioned and
//! delayed, disks that can lose power, and tokio's paused clock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::env::{Abort, Env, MonoTime, Task, WallMs};
use kontiki_base::ids::{LeaseId, LogIndex, MemberId, Revision};
use kontiki_base::kv::{KvError, PutReq};
use kontiki_base::net::{
    NetError, PeerHandler, PeerNet, PeerReceiver, PeerRpc, PeerSender, PeerStream,
    PeerStreamHalves, Refusal,
};
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_mvcc::{Command, Outcome};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::engine::Engine;
use crate::engine::sim::SimEngine;
use crate::engine::space::{FreeSpace, SpaceLimits};
use crate::raft::*;
use crate::wal::sim::SimDisk;
use crate::wal::{WalDisk as _, WalOptions};

/// Simulated time and seeded randomness, on tokio's paused clock.
pub(in crate::raft) struct TestEnv {
    origin: tokio::time::Instant,
    rng: Mutex<SplitMix64>,
}

impl TestEnv {
    pub(in crate::raft) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            origin: tokio::time::Instant::now(),
            rng: Mutex::new(SplitMix64(seed)),
        })
    }
}

struct SpawnedTask(tokio::task::AbortHandle);

impl Abort for SpawnedTask {
    fn abort(&self) {
        self.0.abort();
    }
}

impl Env for TestEnv {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        Task(Box::new(SpawnedTask(tokio::spawn(task).abort_handle())))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(self.origin.elapsed())
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.origin.elapsed().as_millis() as i64)
    }

    fn random_u64(&self) -> u64 {
        let mut rng = self.rng.lock();
        rng.next_u53() ^ (rng.next_u53() << 32)
    }
}

/// The shared state of the simulated network: endpoints, injected faults and traffic counters.
pub(super) struct NetworkState {
    handlers: BTreeMap<MemberId, Arc<dyn PeerHandler>>,
    /// How often each member has been stopped or crashed. Streams opened in an earlier incarnation
    /// are broken.
    incarnations: BTreeMap<MemberId, u64>,
    /// The (from, to) pairs between which messages are dropped.
    cut_links: BTreeSet<(MemberId, MemberId)>,
    /// The (from, to) pairs for which calls and streams that `from` begins are dropped.
    blocked_dials: BTreeSet<(MemberId, MemberId)>,
    max_delay_us: u64,
    /// A member, and the additional delay of each message from or to it.
    pub(super) distant: Option<(MemberId, Duration)>,
    rng: SplitMix64,
    /// The address that the last heartbeat was sent to, by (sender, receiver).
    pub(super) heartbeat_addrs: BTreeMap<(MemberId, MemberId), String>,
    /// Number of messages sent, by RPC type.
    pub(super) message_counts: BTreeMap<PeerRpc, u64>,
    /// Bytes sent on streams, by RPC type.
    pub(super) stream_bytes: BTreeMap<PeerRpc, u64>,
    /// Calls of this RPC type are dropped and time out.
    pub(super) dropped_rpc: Option<PeerRpc>,
    /// Breaks a stream of this RPC type after this many more messages.
    pub(super) break_stream_after: Option<(PeerRpc, u64)>,
    /// Stalls a stream of this RPC type after this many more messages. The stream stays open but
    /// delivers nothing, as when a process is paused.
    pub(super) stall_stream_after: Option<(PeerRpc, u64)>,
}

pub(super) struct MemNet {
    local_id: MemberId,
    network: Arc<Mutex<NetworkState>>,
}

impl NetworkState {
    fn random_delay(&mut self, ends: [MemberId; 2]) -> Duration {
        let max = self.max_delay_us;
        let distant = self.distant.filter(|(id, _)| ends.contains(id));
        Duration::from_micros(self.rng.next_u53() % (max + 1))
            + distant.map_or(Duration::ZERO, |(_, delay)| delay)
    }

    fn incarnation(&self, id: MemberId) -> u64 {
        self.incarnations.get(&id).copied().unwrap_or(0)
    }

    fn is_link_up(&self, from: MemberId, to: MemberId) -> bool {
        !self.cut_links.contains(&(from, to))
    }

    fn can_dial(&self, from: MemberId, to: MemberId) -> bool {
        self.is_link_up(from, to) && !self.blocked_dials.contains(&(from, to))
    }

    /// Counts one stream message against `stall_stream_after`, and returns whether the stream
    /// stalls at this message.
    fn should_stall(&mut self, rpc: PeerRpc) -> bool {
        let Some((kind, remaining)) = &mut self.stall_stream_after else {
            return false;
        };
        if *kind != rpc {
            return false;
        }
        let is_due = *remaining == 0;
        if is_due {
            self.stall_stream_after = None;
        } else {
            *remaining -= 1;
        }
        is_due
    }
}

/// How long a caller waits before a lost message is reported as a timeout.
const LOST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(400);

impl PeerNet for MemNet {
    fn call(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let local_id = self.local_id;
        let network = self.network.clone();
        if rpc == PeerRpc::Heartbeat {
            network
                .lock()
                .heartbeat_addrs
                .insert((local_id, to), addr.to_owned());
        }
        Box::pin(async move {
            let (request_delay, reply_delay, handler) = {
                let mut state = network.lock();
                *state.message_counts.entry(rpc).or_default() += 1;
                (
                    state.random_delay([local_id, to]),
                    state.random_delay([local_id, to]),
                    state.handlers.get(&to).cloned(),
                )
            };
            let Some(handler) = handler else {
                return Err(NetError::Closed { to });
            };
            if crate::net::requires_target_member(rpc) && !handler.is_member(to) {
                return Err(NetError::Refused {
                    to,
                    reason: "another member is here".into(),
                });
            }
            tokio::time::sleep(request_delay).await;
            let is_lost = {
                let state = network.lock();
                !state.can_dial(local_id, to) || state.dropped_rpc == Some(rpc)
            };
            if is_lost {
                tokio::time::sleep(LOST_MESSAGE_TIMEOUT).await;
                return Err(NetError::Timeout { to });
            }
            let handler_timeout = if rpc == PeerRpc::Propose {
                Duration::from_secs(7)
            } else {
                Duration::from_secs(2)
            };
            let handler_task = tokio::spawn(handler.handle(rpc, body));
            let Ok(reply) = tokio::time::timeout(handler_timeout, handler_task).await else {
                return Err(NetError::Timeout { to });
            };
            tokio::time::sleep(reply_delay).await;
            if !network.lock().is_link_up(to, local_id) {
                tokio::time::sleep(LOST_MESSAGE_TIMEOUT).await;
                return Err(NetError::Timeout { to });
            }
            match reply {
                Ok(reply) => reply.map_err(|Refusal(reason)| NetError::Refused { to, reason }),
                Err(_) => Err(NetError::Unreachable {
                    to,
                    reason: "the peer died".into(),
                }),
            }
        })
    }

    fn open(
        &self,
        to: MemberId,
        _addr: &str,
        rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>> {
        let local_id = self.local_id;
        let network = self.network.clone();
        Box::pin(async move {
            let (handler, is_up, delay) = {
                let mut state = network.lock();
                (
                    state.handlers.get(&to).cloned(),
                    state.can_dial(local_id, to),
                    state.random_delay([local_id, to]),
                )
            };
            tokio::time::sleep(delay).await;
            let Some(handler) = handler else {
                return Err(NetError::Closed { to });
            };
            if !is_up {
                tokio::time::sleep(LOST_MESSAGE_TIMEOUT).await;
                return Err(NetError::Timeout { to });
            }
            let (client_tx, server_rx) = pipe(local_id, to, rpc, &network);
            let (server_tx, client_rx) = pipe(to, local_id, rpc, &network);
            let server_stream = PeerStreamHalves {
                sender: PipeSender(local_id, server_tx),
                receiver: PipeReceiver(server_rx),
            };
            tokio::spawn(async move { drop(handler.serve(rpc, Box::new(server_stream)).await) });
            Ok(Box::new(PeerStreamHalves {
                sender: PipeSender(to, client_tx),
                receiver: PipeReceiver(client_rx),
            }) as Box<dyn PeerStream>)
        })
    }
}

/// Creates one direction of a stream. Messages are delayed randomly. A partition, or a stop or
/// crash of either end, breaks the stream permanently.
fn pipe(
    from: MemberId,
    to: MemberId,
    rpc: PeerRpc,
    network: &Arc<Mutex<NetworkState>>,
) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>) {
    let (tx, mut inbound) = mpsc::channel::<Bytes>(8);
    let (outbound, rx) = mpsc::channel(8);
    let network = network.clone();
    let incarnations = {
        let state = network.lock();
        (state.incarnation(from), state.incarnation(to))
    };
    tokio::spawn(async move {
        while let Some(message) = inbound.recv().await {
            let delay = network.lock().random_delay([from, to]);
            tokio::time::sleep(delay).await;
            if network.lock().should_stall(rpc) {
                return std::future::pending().await;
            }
            {
                let mut state = network.lock();
                *state.message_counts.entry(rpc).or_default() += 1;
                if let Some((kind, remaining)) = &mut state.break_stream_after
                    && *kind == rpc
                {
                    if *remaining == 0 {
                        state.break_stream_after = None;
                        return;
                    }
                    *remaining -= 1;
                }
                *state.stream_bytes.entry(rpc).or_default() += message.len() as u64;
                if !state.is_link_up(from, to)
                    || (state.incarnation(from), state.incarnation(to)) != incarnations
                {
                    return;
                }
            }
            if outbound.send(message).await.is_err() {
                return;
            }
        }
    });
    (tx, rx)
}

struct PipeSender(MemberId, mpsc::Sender<Bytes>);
struct PipeReceiver(mpsc::Receiver<Bytes>);

impl PeerSender for PipeSender {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async {
            self.1.send(body).await.map_err(|_| NetError::Unreachable {
                to: self.0,
                reason: "broken".into(),
            })
        })
    }
}

impl PeerReceiver for PipeReceiver {
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        Box::pin(async { self.0.recv().await.map(Ok) })
    }
}

/// Records the last applied index and revision, and asserts that batches arrive in order.
#[derive(Default)]
pub(super) struct OrderCheckingSink {
    pub(super) last: Mutex<(LogIndex, Revision)>,
}

impl ApplySink for OrderCheckingSink {
    fn on_applied(&self, batch: AppliedBatch) {
        let mut last = self.last.lock();
        assert!(
            batch.index > last.0 && batch.revision >= last.1,
            "{:?} after {last:?}",
            batch.index
        );
        for event in &batch.events {
            assert!(event.kv.mod_revision > last.1 && event.kv.mod_revision <= batch.revision);
        }
        *last = (batch.index, batch.revision);
    }

    fn on_state_replaced(&self, revision: Revision, _compact: Revision) {
        self.last.lock().1 = revision;
    }
}

/// Reports a configurable number of free bytes on a disk.
pub(in crate::raft) struct FakeFreeSpace(pub(in crate::raft) AtomicU64);

impl FreeSpace for FakeFreeSpace {
    fn free_bytes(&self) -> std::io::Result<u64> {
        Ok(self.0.load(Ordering::Relaxed))
    }
}

pub(super) struct Host {
    pub(super) name: String,
    pub(super) id: MemberId,
    pub(super) engine: SimEngine,
    pub(super) disk: SimDisk,
    pub(super) free_space: Arc<FakeFreeSpace>,
    pub(super) node: Option<Arc<RaftNode>>,
    scratch: tempfile::TempDir,
}

pub(super) struct SimCluster {
    pub(super) env: Arc<TestEnv>,
    pub(super) network: Arc<Mutex<NetworkState>>,
    pub(super) hosts: Vec<Host>,
    pub(super) timings: Timings,
    initial_cluster: Vec<InitialMember>,
}

const CLUSTER_TOKEN: &str = "test";

/// A member with fewer free bytes than this is short of space.
pub(super) const DISK_RESERVE: u64 = 100;

fn initial_member(n: usize) -> InitialMember {
    InitialMember {
        name: format!("m{n}"),
        peer_urls: vec![format!("http://m{n}:2380")],
        client_urls: vec![],
    }
}

impl SimCluster {
    pub(super) fn new(members: usize, seed: u64) -> Self {
        let network = NetworkState {
            handlers: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            blocked_dials: BTreeSet::new(),
            heartbeat_addrs: BTreeMap::new(),
            max_delay_us: 2_000,
            distant: None,
            rng: SplitMix64(seed),
            message_counts: BTreeMap::new(),
            stream_bytes: BTreeMap::new(),
            dropped_rpc: None,
            break_stream_after: None,
            stall_stream_after: None,
        };
        let timings = Timings {
            request: Duration::from_secs(5),
            flush_interval: Duration::from_secs(4),
            flush_bytes: 64 << 10,
            retain_wal_bytes: 16 << 10,
            ..Timings::default()
        };
        let initial_cluster = (0..members).map(initial_member).collect();
        let mut cluster = Self {
            env: TestEnv::new(seed),
            network: Arc::new(Mutex::new(network)),
            hosts: Vec::new(),
            timings,
            initial_cluster,
        };
        (0..members).for_each(|n| cluster.add_host(n));
        cluster
    }

    fn add_host(&mut self, n: usize) {
        let InitialMember {
            name, peer_urls, ..
        } = initial_member(n);
        let id = member_id(&peer_urls, CLUSTER_TOKEN);
        let scratch = tempfile::tempdir().unwrap();
        let free_space = Arc::new(FakeFreeSpace(u64::MAX.into()));
        self.hosts.push(Host {
            name,
            id,
            engine: SimEngine::new(),
            disk: SimDisk::new(),
            free_space,
            node: None,
            scratch,
        });
    }

    fn config(&self, n: usize) -> RaftConfig {
        let host = &self.hosts[n];
        let mut initial_cluster = self.initial_cluster.clone();
        let join = n >= initial_cluster.len();
        if join {
            initial_cluster.push(initial_member(n));
        }
        RaftConfig {
            name: host.name.clone(),
            initial_cluster,
            cluster_token: CLUSTER_TOKEN.into(),
            join,
            id: join.then_some(host.id),
            storage: Some(Storage::Parts {
                engine: Arc::new(host.engine.clone()),
                disk: Arc::new(host.disk.clone()),
                wal: WalOptions {
                    first_segment_bytes: 16 << 10,
                    segment_bytes: 64 << 10,
                    tail_bytes: 16 << 10,
                    max_spares: 2,
                },
                scratch: host.scratch.path().join("snapshots"),
                owner: Arc::default(),
                inline: true,
            }),
            net: Arc::new(MemNet {
                local_id: host.id,
                network: self.network.clone(),
            }),
            env: self.env.clone(),
            sink: Arc::new(OrderCheckingSink::default()),
            timings: self.timings.clone(),
            meter: None,
            space_limits: SpaceLimits {
                quota: None,
                reserve: DISK_RESERVE,
                disk: host.free_space.clone(),
            },
        }
    }

    pub(super) async fn try_start(&mut self, n: usize) -> Result<(), StartError> {
        let node = RaftNode::start(self.config(n)).await?;
        self.network
            .lock()
            .handlers
            .insert(self.hosts[n].id, node.handler());
        self.hosts[n].node = Some(node);
        Ok(())
    }

    pub(super) async fn start(&mut self, n: usize) {
        self.try_start(n)
            .await
            .unwrap_or_else(|e| panic!("member {n} failed to start: {e}"));
    }

    pub(super) async fn start_all(&mut self) {
        for n in 0..self.hosts.len() {
            if self.hosts[n].node.is_none() {
                self.start(n).await;
            }
        }
    }

    /// Adds and starts a host that is not in the initial cluster, and returns its index.
    pub(super) async fn start_joiner(&mut self) -> usize {
        let n = self.hosts.len();
        self.add_host(n);
        self.start(n).await;
        n
    }

    fn disconnect(&mut self, n: usize) -> Option<Arc<RaftNode>> {
        let id = self.hosts[n].id;
        let mut state = self.network.lock();
        state.handlers.remove(&id);
        *state.incarnations.entry(id).or_default() += 1;
        self.hosts[n].node.take()
    }

    /// Simulates a power failure of a member.
    pub(super) async fn crash(&mut self, n: usize) {
        self.hosts[n].disk.fail_after(0);
        let Some(node) = self.disconnect(n) else {
            return;
        };
        node.kill().await;
        drop(node);
        // The engine reverts to its last flush, which may be ahead of the WAL.
        self.hosts[n].engine.crash();
        let env = self.env.clone();
        self.hosts[n].disk.crash(move || env.random_u64());
    }

    pub(super) async fn stop(&mut self, n: usize) {
        let Some(node) = self.hosts[n].node.take() else {
            return;
        };
        node.shutdown().await;
        self.disconnect(n);
    }

    /// Routes the messages for the departed member `from` to member `to`, as if `to` had taken over
    /// its address.
    pub(super) fn redirect_address(&self, from: usize, to: usize) {
        self.network
            .lock()
            .handlers
            .insert(self.hosts[from].id, self.node(to).handler());
    }

    /// Discards all of a member's stored data.
    pub(super) fn wipe(&mut self, n: usize) {
        self.hosts[n].engine = SimEngine::new();
        self.hosts[n].disk = SimDisk::new();
    }

    /// Copies a member's stored data, as a VM snapshot does.
    pub(super) fn copy_data(&self, n: usize) -> (SimEngine, SimDisk) {
        let host = &self.hosts[n];
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = dir.path().join("checkpoint");
        host.engine.checkpoint(&checkpoint).unwrap();
        let engine = SimEngine::new();
        engine.replace_from(&checkpoint).unwrap();
        let disk = SimDisk::new();
        for name in host.disk.list().unwrap() {
            let content = host.disk.content(&name).unwrap();
            disk.create(&name, content.len() as u64).unwrap();
            let file = disk.open(&name).unwrap();
            file.write_at(0, &content).unwrap();
            file.sync().unwrap();
        }
        (engine, disk)
    }

    /// Replaces the data that a member uses at its next start, and returns the previous data.
    pub(super) fn replace_data(
        &mut self,
        n: usize,
        (engine, disk): (SimEngine, SimDisk),
    ) -> (SimEngine, SimDisk) {
        let host = &mut self.hosts[n];
        (
            std::mem::replace(&mut host.engine, engine),
            std::mem::replace(&mut host.disk, disk),
        )
    }

    /// Starts a copy of a member at another address: it reaches the others, but they reach the
    /// original.
    pub(super) async fn start_copy(&mut self, n: usize) -> Result<Arc<RaftNode>, StartError> {
        let original = self.replace_data(n, self.copy_data(n));
        let config = self.config(n);
        self.replace_data(n, original);
        RaftNode::start(config).await
    }

    /// Returns the causes of a member's problems.
    pub(super) fn causes(&self, n: usize) -> Vec<&'static str> {
        let problems = self.node(n).problems();
        problems
            .iter()
            .map(|problem| problem.cause.name())
            .collect()
    }

    pub(super) fn partition(&self, a: usize, b: usize) {
        let a = self.hosts[a].id;
        let b = self.hosts[b].id;
        self.network.lock().cut_links.extend([(a, b), (b, a)]);
    }

    /// Drops messages from `from` to `to`. The opposite direction still works.
    pub(super) fn partition_one_way(&self, from: usize, to: usize) {
        let from = self.hosts[from].id;
        let to = self.hosts[to].id;
        self.network.lock().cut_links.insert((from, to));
    }

    /// Drops the calls and streams that `from` begins. It still responds to those of `to`.
    pub(super) fn block_dialing(&self, from: usize, to: usize) {
        let link = (self.hosts[from].id, self.hosts[to].id);
        self.network.lock().blocked_dials.insert(link);
    }

    pub(super) fn isolate(&self, n: usize) {
        (0..self.hosts.len())
            .filter(|other| *other != n)
            .for_each(|other| self.partition(n, other));
    }

    pub(super) fn heal(&self) {
        let mut state = self.network.lock();
        state.cut_links.clear();
        state.blocked_dials.clear();
        state.max_delay_us = 2_000;
    }

    pub(super) fn set_max_delay(&self, max_delay_us: u64) {
        self.network.lock().max_delay_us = max_delay_us;
    }

    pub(super) fn node(&self, n: usize) -> Arc<RaftNode> {
        self.hosts[n].node.clone().unwrap()
    }

    pub(super) fn status(&self, n: usize) -> RaftStatus {
        self.node(n).status().borrow().clone()
    }

    /// Returns the running leader with the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let running = (0..self.hosts.len()).filter(|n| self.hosts[*n].node.is_some());
        running
            .filter(|n| self.status(*n).role == Role::Leader)
            .max_by_key(|n| self.status(*n).term)
    }

    pub(super) async fn wait_for_leader(&self) -> usize {
        for _ in 0..3_000 {
            if let Some(leader) = self.leader() {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!(
            "no leader: {:#?}",
            (0..self.hosts.len())
                .filter(|n| self.hosts[*n].node.is_some())
                .map(|n| self.status(n))
                .collect::<Vec<_>>()
        );
    }

    /// Waits until all running members have applied the same log, asserts that their states are
    /// equal, and returns a dump of that state.
    pub(super) async fn converge(&self) -> Vec<((kontiki_mvcc::Space, Bytes), Bytes)> {
        let leader = self.wait_for_leader().await;
        self.node(leader).read_barrier().await.unwrap();
        let mut statuses = Vec::new();
        for _ in 0..3_000 {
            statuses = (0..self.hosts.len())
                .filter(|n| self.hosts[*n].node.is_some())
                .map(|n| self.status(n))
                .collect();
            if statuses.iter().all(|status| {
                status.applied == statuses[0].last_index
                    && status.last_index == statuses[0].last_index
            }) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(
            statuses
                .iter()
                .all(|status| status.applied == statuses[0].last_index && status.fatal.is_none()),
            "no convergence: {statuses:#?}"
        );
        let running = self.hosts.iter().filter(|host| host.node.is_some());
        let hashes: BTreeSet<u64> = running
            .map(|host| kontiki_mvcc::state_hash(&*host.engine.snapshot()).unwrap())
            .collect();
        assert_eq!(hashes.len(), 1, "the members' states differ");
        self.hosts
            .iter()
            .find(|host| host.node.is_some())
            .unwrap()
            .engine
            .dump()
    }
}

/// Waits for a condition, for at most this many simulated seconds.
pub(super) async fn wait_for(description: &str, seconds: u64, condition: impl Fn() -> bool) {
    for _ in 0..seconds * 100 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("not within {seconds} s: {description}");
}

pub(super) fn put(key: &str, value: &str) -> Command {
    Command::Put(PutReq {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease: LeaseId::ZERO,
        ..PutReq::default()
    })
}

pub(super) async fn write(
    node: &RaftNode,
    key: &str,
    value: &str,
) -> Result<Vec<Outcome>, KvError> {
    node.propose(vec![put(key, value)], None).await
}

/// Returns the value and version of a key in one member's engine.
pub(super) fn read(engine: &SimEngine, key: &str) -> Option<(Bytes, i64)> {
    let found = kontiki_mvcc::get_at(&*engine.snapshot(), key.as_bytes(), Revision::ZERO).unwrap();
    found.map(|kv| (kv.value, kv.version))
}
