//! Wrappers that record metrics for the WAL's disk, the storage engine and the peer transport.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use kontiki_base::ids::{LogPos, MemberId, Revision};
use kontiki_base::net::{
    NetError, PeerNet, PeerReceiver, PeerRpc, PeerSender, PeerStream, PeerStreamHalves,
};
use kontiki_mvcc::Batch;
use prometheus_client::metrics::gauge::Gauge;

use crate::engine::{AppliedMark, BoxView, Engine, EngineError};
use crate::metrics::{FromPeer, Metrics, ToPeer};
use crate::wal::{WalDisk, WalFile};

/// Creates instrumented wrappers that share a clock and a set of metrics.
#[derive(Clone)]
pub struct Meter {
    env: Arc<dyn Env>,
    metrics: Arc<Metrics>,
}

impl Meter {
    pub fn new(env: Arc<dyn Env>, metrics: Arc<Metrics>) -> Self {
        Self { env, metrics }
    }

    /// Wraps a disk to record fsync latency.
    pub fn wrap_disk(&self, inner: Arc<dyn WalDisk>) -> Arc<dyn WalDisk> {
        Arc::new(Metered {
            inner,
            meter: self.clone(),
        })
    }

    /// Returns the gauge for the moving average of the fsync latency.
    pub(crate) fn recent_fsync(&self) -> Gauge {
        self.metrics.recent_sync.clone()
    }

    /// Wraps an engine to record commit latency.
    pub fn wrap_engine(&self, inner: Arc<dyn Engine>) -> Arc<dyn Engine> {
        Arc::new(Metered {
            inner,
            meter: self.clone(),
        })
    }

    /// Wraps a peer transport to record traffic and round-trip times.
    pub fn wrap_net(&self, inner: Arc<dyn PeerNet>) -> Arc<dyn PeerNet> {
        Arc::new(Metered {
            inner,
            meter: self.clone(),
        })
    }

    /// Wraps a stream to peer `to` to record its traffic.
    pub(crate) fn wrap_stream(
        &self,
        to: MemberId,
        inner: Box<dyn PeerStream>,
    ) -> Box<dyn PeerStream> {
        let (sender, receiver) = inner.split();
        let sender = MeteredHalf {
            to,
            meter: self.clone(),
            inner: sender,
        };
        Box::new(PeerStreamHalves {
            sender,
            receiver: MeteredHalf {
                to,
                meter: self.clone(),
                inner: receiver,
            },
        })
    }

    /// Counts bytes received from a peer.
    pub(crate) fn record_received(&self, from: MemberId, bytes: usize) {
        self.metrics
            .peer_received
            .get_or_create(&FromPeer(from.get()))
            .inc_by(saturating_u64(bytes));
    }

    fn record_sent(&self, to: MemberId, bytes: usize) {
        self.metrics
            .peer_sent
            .get_or_create(&ToPeer(to.get()))
            .inc_by(saturating_u64(bytes));
    }

    fn record_failure(&self, to: MemberId) {
        self.metrics
            .peer_failures
            .get_or_create(&ToPeer(to.get()))
            .inc();
    }
}

fn saturating_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

struct Metered<T: ?Sized> {
    meter: Meter,
    inner: Arc<T>,
}

impl WalDisk for Metered<dyn WalDisk> {
    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn create(&self, name: &str, len: u64) -> io::Result<()> {
        self.inner.create(name, len)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>> {
        let inner = self.inner.open(name)?;
        Ok(Arc::new(Metered {
            inner,
            meter: self.meter.clone(),
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn latency(&self) -> Duration {
        self.inner.latency()
    }
}

impl WalFile for Metered<dyn WalFile> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.inner.read_at(offset, buf)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.inner.write_at(offset, data)
    }

    fn sync(&self) -> io::Result<()> {
        let start = self.meter.env.now_mono();
        let result = self.inner.sync();
        let elapsed = self.meter.env.now_mono().since(start);
        self.meter.metrics.fsync.observe(elapsed.as_secs_f64());
        result
    }
}

impl Engine for Metered<dyn Engine> {
    fn snapshot(&self) -> BoxView {
        self.inner.snapshot()
    }

    fn cached_snapshot(&self) -> BoxView {
        self.inner.cached_snapshot()
    }

    fn commit(&self, batch: Batch, applied: AppliedMark) -> Result<(), EngineError> {
        let start = self.meter.env.now_mono();
        let result = self.inner.commit(batch, applied);
        self.meter
            .metrics
            .commit
            .observe(self.meter.env.now_mono().since(start).as_secs_f64());
        result
    }

    fn applied(&self) -> AppliedMark {
        self.inner.applied()
    }

    fn flushed(&self) -> AppliedMark {
        self.inner.flushed()
    }

    fn flush(&self) -> Result<LogPos, EngineError> {
        self.inner.flush()
    }

    fn checkpoint(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        self.inner.checkpoint(dir)
    }

    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        self.inner.replace_from(dir)
    }

    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn size_in_use(&self) -> u64 {
        self.inner.size_in_use()
    }

    fn memory_usage(&self) -> u64 {
        self.inner.memory_usage()
    }

    fn release_memory(&self) -> Result<(), EngineError> {
        self.inner.release_memory()
    }

    fn is_waiting_for_space(&self) -> bool {
        self.inner.is_waiting_for_space()
    }

    fn begin_shutdown(&self) {
        self.inner.begin_shutdown();
    }

    fn mark_compacted(&self, before: Revision) {
        self.inner.mark_compacted(before);
    }

    fn drop_compacted_files(&self) -> Result<(), EngineError> {
        self.inner.drop_compacted_files()
    }

    fn reclaim_space(&self) -> Result<(), EngineError> {
        self.inner.reclaim_space()
    }
}

impl PeerNet for Metered<dyn PeerNet> {
    fn call(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let meter = self.meter.clone();
        let start = self.meter.env.now_mono();
        let sent_bytes = body.len();
        let call_future = self.inner.call(to, addr, rpc, body);
        Box::pin(async move {
            let response = call_future.await;
            match &response {
                Ok(body) => {
                    meter.record_sent(to, sent_bytes);
                    meter.record_received(to, body.len());
                    if rpc == PeerRpc::Heartbeat {
                        let elapsed = meter.env.now_mono().since(start).as_secs_f64();
                        meter
                            .metrics
                            .round_trip
                            .get_or_create(&ToPeer(to.get()))
                            .observe(elapsed);
                    }
                }
                // The request was delivered, but the peer rejected it.
                Err(NetError::Refused { .. }) => meter.record_sent(to, sent_bytes),
                Err(_) => {
                    meter.record_failure(to);
                    if rpc == PeerRpc::Heartbeat {
                        meter.metrics.heartbeat_failures.inc();
                    }
                }
            }
            response
        })
    }

    fn open(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>> {
        let meter = self.meter.clone();
        let open_future = self.inner.open(to, addr, rpc);
        Box::pin(async move {
            match open_future.await {
                Ok(inner) => Ok(meter.wrap_stream(to, inner)),
                Err(error) => {
                    meter.record_failure(to);
                    Err(error)
                }
            }
        })
    }
}

/// The sending or receiving half of an instrumented stream.
struct MeteredHalf<T: ?Sized> {
    to: MemberId,
    meter: Meter,
    inner: Box<T>,
}

impl PeerSender for MeteredHalf<dyn PeerSender> {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async move {
            let bytes = body.len();
            let result = self.inner.send(body).await;
            if result.is_ok() {
                self.meter.record_sent(self.to, bytes);
            } else {
                self.meter.record_failure(self.to);
            }
            result
        })
    }
}

impl PeerReceiver for MeteredHalf<dyn PeerReceiver> {
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        Box::pin(async move {
            let message = self.inner.recv().await;
            if let Some(Ok(body)) = &message {
                self.meter.record_received(self.to, body.len());
            }
            message
        })
    }
}
