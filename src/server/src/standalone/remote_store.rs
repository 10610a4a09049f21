//! A store in another process, of which this API server is the only user. The server therefore
//! always leads, and its writes need no fence.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, KeyRange, LeaseId, Revision, Term};
use kontiki_proto::client::EtcdKv;
use tokio::time::Instant;

/// The term in which the server leads.
pub(super) const TERM: Term = Term::new(1);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Shorter than the 20 s after which envtest gives up, so that its user gets the reason.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(15);
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(20);
/// kube-apiserver's default.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct RemoteStore(EtcdKv);

impl RemoteStore {
    pub(super) fn new(urls: &[String], env: Arc<dyn Env>) -> Result<Self> {
        if let Some(url) = urls.iter().find(|url| !url.starts_with("http://")) {
            bail!("--etcd-servers={url} is not supported: the URL must start with http://");
        }
        let client = EtcdKv::new(urls, None, env, REQUEST_TIMEOUT);
        Ok(Self(client.context("invalid --etcd-servers")?))
    }

    /// The store may be starting at the same time.
    pub(super) async fn wait_until_reachable(&self) -> Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        let probe = || RangeReq::new(KeyRange::single(Bytes::from_static(b"health")));
        while let Err(error) = self.range(probe()).await {
            if Instant::now() >= deadline {
                return Err(error).context("cannot reach the store at --etcd-servers");
            }
            tokio::time::sleep(STARTUP_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Discards the history that is older than one interval, as kube-apiserver does.
    pub(super) async fn compact_periodically(&self) -> Infallible {
        loop {
            let revision = self.status().revision;
            tokio::time::sleep(COMPACTION_INTERVAL).await;
            match self.compact(revision).await {
                Ok(()) | Err(KvError::Compacted { .. }) => {}
                Err(error) => tracing::warn!(%error, "cannot compact the store; retrying later"),
            }
        }
    }
}

impl Kv for RemoteStore {
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        self.0.txn(txn, fence.filter(|term| *term != TERM))
    }

    fn status(&self) -> KvStatus {
        let status = self.0.status();
        KvStatus {
            term: TERM,
            is_leader: status.has_leader,
            ..status
        }
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        let term = self.0.status().term;
        self.0.status_changed(KvStatus { term, ..seen })
    }

    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.0.range(req)
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.0.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.0.watch(req)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.0.compact(revision)
    }
}
