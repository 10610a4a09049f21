//! The simulated network: delivers delayed messages between processes over connections that behave
//! like TCP.
//!
//! It simulates the effects that packet-level faults have above the transport:
//!
//! - A lost packet is retransmitted, so its message is late.
//! - A cut link is silent. Callers notice through their own timeouts, and a connection breaks when
//!   its keepalive pings go unanswered.
//! - A link that drops large packets is silent for the messages that need one.
//! - A blocked port is silent too, but only for the connections that are made to it.
//! - When a process dies, its connections close after one message delay and its machine refuses new
//!   ones. A machine without power does neither.
//! - Messages on one stream stay in order, but calls can overtake each other.
//! - Calls that a transport may retry transparently can arrive twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::net::PeerHandler;
use kontiki_experiment::fault::Port;
use kontiki_store::net::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::sim::runtime::rng::RngStream;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::{NodeId, Trace, TraceEvent};

/// One direction of a link between two nodes.
struct Link {
    rng: RngStream,
    /// The minimum and maximum delay of a message.
    delay: (Duration, Duration),
    /// The probability that a transmission is lost and must be retransmitted, in parts per million.
    loss: u32,
    /// The probability that a retryable call arrives twice, in parts per million.
    duplicate: u32,
    /// The bandwidth in bytes per second, or `None` for unlimited.
    bandwidth: Option<u64>,
    /// When the link will have transmitted everything that is queued.
    busy_until: Instant,
    cut: bool,
    /// The size of the largest packet that arrives, or `None` for any size.
    mtu: Option<usize>,
}

/// A process on the network, with its listeners.
#[derive(Clone)]
pub struct Endpoint {
    pub process: Arc<SimProcess>,
    /// The Raft peer handler, once the member has started.
    pub peers: Option<Arc<dyn PeerHandler>>,
    /// The etcd API router, once the member has started.
    pub router: Option<axum::Router>,
    /// The Kubernetes API router, if the process runs an API server.
    pub api: Option<axum::Router>,
}

/// The connections from a client to one port of a server.
pub type Route = (NodeId, NodeId, Port);

struct Inner {
    blocked: BTreeSet<Route>,
    links: BTreeMap<(NodeId, NodeId), Link>,
    endpoints: BTreeMap<NodeId, Endpoint>,
    /// Each node's connection generation. It increases when the node's process dies or its
    /// connections are reset.
    generations: BTreeMap<NodeId, u64>,
    /// Machines without power, which send nothing.
    powered_off: BTreeSet<NodeId>,
    seed: u64,
    sent: u64,
    lost: u64,
}

/// The network of one simulation.
pub struct Net {
    inner: Mutex<Inner>,
    /// Signals every change of a link or process.
    changes: watch::Sender<u64>,
    trace: Arc<Trace>,
}

/// Why a message was not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryError {
    /// No response arrived before the timeout.
    Timeout,
    /// The connection broke, or the process that it was made to no longer exists.
    Reset,
    /// The machine is up, but no process is listening.
    Refused,
}

/// The bytes that a message needs in addition to its body: addresses, headers and acknowledgements.
const OVERHEAD_BYTES: usize = 100;

/// A message waits for the slowest of its packets. Those beyond the first window are left out.
const PACKET_BYTES: usize = 1_400;
const WINDOW_PACKETS: usize = 10;

/// The delay bounds of a link without faults.
const DEFAULT_DELAY: (Duration, Duration) =
    (Duration::from_micros(200), Duration::from_micros(1_800));

/// The initial TCP retransmission delay. It doubles with each attempt, up to one second.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(200);
const RETRANSMIT_BACKOFF: Backoff = Backoff::new(RETRANSMIT_DELAY, Duration::from_secs(1));

/// The longest queueing delay on a link. Packets that find the queue full are dropped and
/// retransmitted when it has space.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(2);

/// A connection breaks after it has been silent for this long.
pub const DEAD_CONNECTION_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_add(KEEPALIVE_TIMEOUT);

impl Link {
    fn new(seed: u64, from: NodeId, to: NodeId) -> Self {
        let rng = RngStream::new(seed, "link", (u64::from(from) << 16) | u64::from(to));
        Self {
            rng,
            delay: DEFAULT_DELAY,
            loss: 0,
            duplicate: 0,
            bandwidth: None,
            busy_until: Instant::now(),
            cut: false,
            mtu: None,
        }
    }

    /// Returns the time that the next packet loses to retransmissions.
    fn retransmission_time(&mut self) -> Duration {
        let mut delay = Duration::ZERO;
        let mut backoff = RETRANSMIT_BACKOFF;
        while self.rng.chance(self.loss) && delay < Duration::from_secs(5) {
            delay += backoff.next_delay();
        }
        delay
    }

    /// Returns the delay of the next message of the given size, including retransmissions.
    fn transit_time(&mut self, bytes: usize) -> Duration {
        let micros = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
        let mut delay =
            Duration::from_micros(self.rng.between(micros(self.delay.0), micros(self.delay.1)));
        let packets = match self.loss {
            0 => 1,
            _ => (bytes / PACKET_BYTES + 1).min(WINDOW_PACKETS),
        };
        let slowest = (0..packets).map(|_| self.retransmission_time()).max();
        delay += slowest.unwrap_or_default();
        if let Some(bandwidth) = self.bandwidth {
            let now = Instant::now();
            let nanos = (bytes + OVERHEAD_BYTES) as u64 * 1_000_000_000 / bandwidth.max(1);
            self.busy_until =
                (self.busy_until.max(now) + Duration::from_nanos(nanos)).min(now + MAX_QUEUE_DELAY);
            delay += self.busy_until - now;
        }
        delay
    }
}

impl Net {
    /// Creates a fully connected network.
    pub fn new(seed: u64, trace: Arc<Trace>) -> Arc<Self> {
        let inner = Inner {
            blocked: BTreeSet::new(),
            links: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            generations: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            seed,
            sent: 0,
            lost: 0,
        };
        Arc::new(Self {
            inner: Mutex::new(inner),
            changes: watch::Sender::new(0),
            trace,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub const fn trace(&self) -> &Arc<Trace> {
        &self.trace
    }

    /// Attaches a process to the network, without any listeners yet.
    pub fn join(&self, process: &Arc<SimProcess>) {
        let endpoint = Endpoint {
            process: Arc::clone(process),
            peers: None,
            router: None,
            api: None,
        };
        let mut inner = self.lock();
        inner.powered_off.remove(&process.node());
        inner.endpoints.insert(process.node(), endpoint);
    }

    /// Registers a process's peer and etcd API listeners.
    pub fn listen(
        &self,
        process: &Arc<SimProcess>,
        peers: Option<Arc<dyn PeerHandler>>,
        router: Option<axum::Router>,
    ) {
        let mut inner = self.lock();
        if let Some(endpoint) = inner
            .endpoints
            .get_mut(&process.node())
            .filter(|endpoint| Arc::ptr_eq(&endpoint.process, process))
        {
            endpoint.peers = peers;
            endpoint.router = router;
        }
    }

    /// Registers a process's Kubernetes API listener.
    pub fn listen_api(&self, process: &Arc<SimProcess>, router: axum::Router) {
        let mut inner = self.lock();
        if let Some(endpoint) = inner
            .endpoints
            .get_mut(&process.node())
            .filter(|endpoint| Arc::ptr_eq(&endpoint.process, process))
        {
            endpoint.api = Some(router);
        }
    }

    /// Detaches a process that died. `powered_off` is whether its machine lost power too.
    pub fn leave(&self, node: NodeId, powered_off: bool) {
        {
            let mut inner = self.lock();
            inner.endpoints.remove(&node);
            *inner.generations.entry(node).or_default() += 1;
            if powered_off {
                inner.powered_off.insert(node);
            }
        }
        self.notify_change();
    }

    /// Returns the process on a node, if there is one.
    pub fn endpoint(&self, node: NodeId) -> Option<Endpoint> {
        self.lock().endpoints.get(&node).cloned()
    }

    /// Returns a node's connection generation. Connections from an earlier generation are broken.
    pub fn generation(&self, node: NodeId) -> u64 {
        self.lock().generations.get(&node).copied().unwrap_or(0)
    }

    /// Modifies the link from one node to another, creating it if necessary.
    fn update_link(&self, from: NodeId, to: NodeId, update: impl FnOnce(&mut Link)) {
        let mut inner = self.lock();
        let seed = inner.seed;
        update(
            inner
                .links
                .entry((from, to))
                .or_insert_with(|| Link::new(seed, from, to)),
        );
    }

    /// Cuts or restores a link in one direction.
    pub fn set_cut(&self, from: NodeId, to: NodeId, cut: bool) {
        self.update_link(from, to, |link| link.cut = cut);
        self.notify_change();
    }

    /// Drops the packets in one direction that are larger than `mtu`, without telling the sender.
    pub fn set_mtu(&self, from: NodeId, to: NodeId, mtu: Option<usize>) {
        self.update_link(from, to, |link| link.mtu = mtu);
        self.notify_change();
    }

    /// Returns whether a message of this size needs no packet that is too large for the link.
    pub fn fits(&self, from: NodeId, to: NodeId, bytes: usize) -> bool {
        let mtu = self.lock().links.get(&(from, to)).and_then(|link| link.mtu);
        mtu.is_none_or(|mtu| bytes + OVERHEAD_BYTES <= mtu)
    }

    /// Blocks exactly these routes.
    pub fn set_blocked(&self, routes: BTreeSet<Route>) {
        self.lock().blocked = routes;
        self.notify_change();
    }

    pub fn is_blocked(&self, route: Route) -> bool {
        self.lock().blocked.contains(&route)
    }

    /// Retransmits the first packet of a call while its route is blocked.
    ///
    /// # Errors
    /// Fails if the route is still blocked after `timeout`.
    pub async fn pass_firewall(
        &self,
        route: Route,
        timeout: Duration,
    ) -> Result<(), DeliveryError> {
        let started = Instant::now();
        while self.is_blocked(route) {
            if started.elapsed() >= timeout {
                self.lock().lost += 1;
                return Err(DeliveryError::Timeout);
            }
            tokio::time::sleep(RETRANSMIT_DELAY).await;
        }
        Ok(())
    }

    /// Sets the delay bounds in one direction. `None` restores the default.
    pub fn set_delay(&self, from: NodeId, to: NodeId, bounds: Option<(Duration, Duration)>) {
        self.update_link(from, to, |link| {
            link.delay = bounds.unwrap_or(DEFAULT_DELAY)
        });
    }

    /// Sets the loss and duplication rates in one direction, in parts per million.
    pub fn set_loss(&self, from: NodeId, to: NodeId, loss: u32, duplicate: u32) {
        self.update_link(from, to, |link| {
            (link.loss, link.duplicate) = (loss, duplicate)
        });
    }

    /// Sets the bandwidth in one direction, in bytes per second. `None` means unlimited.
    pub fn set_bandwidth(&self, from: NodeId, to: NodeId, bandwidth: Option<u64>) {
        self.update_link(from, to, |link| link.bandwidth = bandwidth);
    }

    /// Breaks all connections of a node, as a middlebox does.
    pub fn reset(&self, node: NodeId) {
        *self.lock().generations.entry(node).or_default() += 1;
        self.notify_change();
    }

    fn notify_change(&self) {
        self.changes.send_modify(|version| *version += 1);
    }

    /// Returns a receiver that is notified of every change of a link or process.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns the number of messages sent and the number that never arrived.
    pub fn message_counts(&self) -> (u64, u64) {
        let inner = self.lock();
        (inner.sent, inner.lost)
    }

    /// Counts a message of the given size as sent, and returns its delay.
    pub fn transit_time(&self, from: NodeId, to: NodeId, bytes: usize) -> Duration {
        let mut delay = Duration::ZERO;
        self.update_link(from, to, |link| delay = link.transit_time(bytes));
        self.lock().sent += 1;
        delay
    }

    /// Decides at random whether the next call arrives twice.
    pub fn should_duplicate(&self, from: NodeId, to: NodeId) -> bool {
        let mut duplicate = false;
        self.update_link(from, to, |link| {
            duplicate = {
                let rate = link.duplicate;
                link.rng.chance(rate)
            }
        });
        duplicate
    }

    /// Returns whether the link currently carries packets.
    pub fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        let inner = self.lock();
        !inner.links.get(&(from, to)).is_some_and(|link| link.cut)
    }

    /// Returns whether keepalive pings are currently answered: both directions are open and the
    /// remote machine has power.
    pub fn answers_pings(&self, from: NodeId, to: NodeId) -> bool {
        let inner = self.lock();
        let cut = |a, b| inner.links.get(&(a, b)).is_some_and(|link| link.cut);
        !cut(from, to) && !cut(to, from) && !inner.powered_off.contains(&to)
    }

    fn is_powered_off(&self, node: NodeId) -> bool {
        self.lock().powered_off.contains(&node)
    }

    /// Delivers a message of the given size to a node, and completes when it arrives. While the
    /// link is cut, packets are retransmitted until `timeout`.
    ///
    /// # Errors
    /// Returns a [`DeliveryError`] if the message does not arrive.
    pub async fn deliver(
        &self,
        from: NodeId,
        to: NodeId,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Endpoint, DeliveryError> {
        let started = Instant::now();
        let generation = self.generation(to);
        tokio::time::sleep(self.transit_time(from, to, bytes)).await;
        let mut backoff = RETRANSMIT_BACKOFF;
        while !self.is_open(from, to) || !self.fits(from, to, bytes) {
            if started.elapsed() >= timeout {
                self.lock().lost += 1;
                self.trace.record(from, TraceEvent::Lost, u64::from(to), 0);
                return Err(DeliveryError::Timeout);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        if let Some(endpoint) = self.endpoint(to) {
            // A restarted process does not know the connection.
            return if self.generation(to) == generation {
                Ok(endpoint)
            } else {
                Err(DeliveryError::Reset)
            };
        }
        let powered_off = self.is_powered_off(to);
        // The machine's refusal has to travel the reverse link.
        if powered_off || !self.is_open(to, from) {
            tokio::time::sleep(timeout.saturating_sub(started.elapsed())).await;
            return Err(DeliveryError::Timeout);
        }
        tokio::time::sleep(self.transit_time(to, from, 0)).await;
        Err(DeliveryError::Refused)
    }
}
