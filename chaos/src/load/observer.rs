//! The observer: one watch on the whole store that starts at the first revision and is resumed
//! until it has seen every change.
//!
//! Its changes are the reference for the order of writes. It cannot miss a change, because
//! revisions are consecutive and it always resumes at the revision after the last one that it saw.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_proto::etcd::etcdserverpb::RangeRequest;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::mvccpb::event::EventType;

use super::kv::{KEY_PREFIX, RunContext, member_channel};
use super::watch;
use crate::check::kube::node_lifecycle::NODES_PREFIX;
use crate::history::{
    Change, INTERNAL_PREFIX, REGISTRY_PREFIX, Record, STEADY_NAMESPACE, WatchParams,
};

/// The observer switches members after this long without a message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

const RETRY_DELAY: Duration = Duration::from_millis(100);

fn is_churn(key: &str) -> bool {
    !key.starts_with(KEY_PREFIX)
        && !key.starts_with(NODES_PREFIX)
        && !key.split('/').any(|part| part == STEADY_NAMESPACE)
}

/// Records every change to the store in the history.
pub struct Observer {
    run: Arc<RunContext>,
    /// The first revision that has not been seen yet.
    next_revision: AtomicI64,
    /// Whether to omit the Kubernetes objects that the check `service` does not read.
    omits_churn: bool,
}

impl Observer {
    /// With `omits_churn`, the only Kubernetes objects that are recorded are the Nodes and those in
    /// [`STEADY_NAMESPACE`], so that hours of history fit in memory.
    pub fn new(run: Arc<RunContext>, omits_churn: bool) -> Self {
        Self {
            run,
            next_revision: AtomicI64::new(1),
            omits_churn,
        }
    }

    /// Records the current state in place of the changes that led to it. A recovery has compacted
    /// those.
    ///
    /// # Errors
    /// Fails if the first member does not respond.
    pub async fn start_from_current_state(&self) -> Result<()> {
        let everything = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..RangeRequest::default()
        };
        let mut client = KvClient::new(member_channel(&self.run.members[0])?);
        let state = client.range(everything).await;
        let mut state = state.context("cannot read the store")?.into_inner();
        state.kvs.sort_by_key(|kv| kv.mod_revision);
        state.kvs.iter().for_each(|kv| self.record(kv, true));
        let revision = state.header.unwrap_or_default().revision;
        self.next_revision.store(revision + 1, Ordering::Relaxed);
        Ok(())
    }

    /// Watches until the future is dropped. Unlike the clients, the observer does not stop with the
    /// workload.
    ///
    /// # Errors
    /// Fails if revisions were compacted before the observer saw them. The run cannot be checked in
    /// that case.
    pub async fn watch(&self) -> Result<()> {
        let mut member = 0;
        loop {
            let start = self.next_revision.load(Ordering::Relaxed);
            let params = WatchParams {
                key: "\0".into(),
                end: "\0".into(),
                start,
                ..WatchParams::default()
            };
            if let Ok(mut stream) = watch::open_watch(&self.run.members[member], &params).await {
                while let Ok(Ok(Some(response))) =
                    tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await
                {
                    if response.canceled && response.compact_revision > 0 {
                        bail!(
                            "the store was compacted at revision {} before the observer saw all \
                             earlier changes",
                            response.compact_revision
                        );
                    }
                    if response.canceled {
                        break;
                    }
                    for event in &response.events {
                        let Some(kv) = &event.kv else { continue };
                        self.record(kv, event.r#type() == EventType::Put);
                    }
                    let revision = response.header.as_ref().map_or(0, |h| h.revision);
                    if response.events.is_empty() && !response.created {
                        self.next_revision
                            .fetch_max(revision + 1, Ordering::Relaxed);
                    }
                    let last = response
                        .events
                        .iter()
                        .filter_map(|e| e.kv.as_ref())
                        .map(|kv| kv.mod_revision + 1)
                        .max();
                    self.next_revision
                        .fetch_max(last.unwrap_or(0), Ordering::Relaxed);
                }
            }
            member = (member + 1) % self.run.members.len();
            self.run.env.sleep(RETRY_DELAY).await;
        }
    }

    fn record(&self, kv: &kontiki_proto::etcd::mvccpb::KeyValue, is_put: bool) {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        // Skip keys that no check reads, because the overload fault writes many large values.
        if ![KEY_PREFIX, REGISTRY_PREFIX, INTERNAL_PREFIX]
            .iter()
            .any(|prefix| key.starts_with(prefix))
        {
            return;
        }
        if self.omits_churn && is_churn(&key) {
            return;
        }
        // Omit internal values: they include the CA private keys, and history files get shared.
        let value = if key.starts_with(INTERNAL_PREFIX) {
            &[]
        } else {
            &*kv.value
        };
        let value = is_put.then(|| String::from_utf8_lossy(value).into_owned());
        let create_revision = kv.create_revision;
        let version = kv.version;
        let lease = kv.lease;
        self.run.recorder.record(Record::Change(Change {
            revision: kv.mod_revision,
            key,
            value,
            create_revision,
            version,
            lease,
        }));
    }

    /// Waits until the observer has seen the revision that a linearizable read returns now, and
    /// returns that revision.
    ///
    /// # Errors
    /// Fails if no member responds, or if the observer does not catch up within `timeout`.
    pub async fn catch_up(&self, timeout: Duration) -> Result<i64> {
        let mut target_revision = None;
        let start = self.run.now();
        loop {
            for member in &self.run.members {
                if target_revision.is_none()
                    && let Ok(channel) = member_channel(member)
                {
                    let range = RangeRequest {
                        key: KEY_PREFIX.into(),
                        count_only: true,
                        ..RangeRequest::default()
                    };
                    target_revision = KvClient::new(channel)
                        .range(range)
                        .await
                        .ok()
                        .and_then(|r| r.into_inner().header)
                        .map(|h| h.revision);
                }
            }
            let next = self.next_revision.load(Ordering::Relaxed);
            if let Some(target_revision) =
                target_revision.filter(|target_revision| next > *target_revision)
            {
                return Ok(target_revision);
            }
            if Duration::from_nanos(self.run.now() - start) > timeout {
                target_revision
                    .context("cannot get the current revision: no member responds to a read")?;
                bail!(
                    "the observer is still at revision {} after {} s, but the store is at \
                     revision {}",
                    next - 1,
                    timeout.as_secs(),
                    target_revision.unwrap_or(0)
                );
            }
            self.run.env.sleep(RETRY_DELAY).await;
        }
    }
}
