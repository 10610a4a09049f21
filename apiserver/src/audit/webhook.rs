//! The audit webhook backend: sends events in order, as `EventList` batches, to a remote server.
//!
//! A batch leaves the buffer only after the receiver has accepted it, so it can be delivered twice.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_base::problem::Problem;
use kontiki_proto::dependency::DependencyHealth;
use tokio::sync::Notify;

use crate::egress::error::RemoteError;
use crate::egress::remote::{RemoteClient, RemoteSettings};
use crate::error::ConfigError;

/// The initial and the maximum delay after a failed send.
const RETRY_BACKOFF: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(8)];
/// How long a stopping server tries to send the remaining events.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The audit webhook's endpoint and batching settings.
pub struct AuditWebhookSettings {
    pub remote: RemoteSettings,
    /// Maximum number of events in a batch.
    pub max_size: usize,
    /// Maximum time that an event waits for its batch to fill.
    pub max_wait: Duration,
}

pub(crate) struct AuditWebhook {
    remote: RemoteClient,
    max_size: usize,
    max_wait: Duration,
    buffer: Mutex<Buffer>,
    /// Notified when the buffer holds a full batch.
    batch_ready: Notify,
    /// Ensures that only one task sends at a time.
    send_lock: tokio::sync::Mutex<()>,
    health: DependencyHealth,
}

#[derive(Default)]
struct Buffer {
    events: VecDeque<Bytes>,
    bytes: usize,
}

impl AuditWebhook {
    pub(super) async fn open(
        AuditWebhookSettings {
            remote,
            max_size,
            max_wait,
        }: AuditWebhookSettings,
    ) -> Result<Self, ConfigError> {
        if max_size == 0 || max_wait.is_zero() {
            return Err(ConfigError::invalid(
                "the audit webhook's maximum batch size and maximum wait must be greater than zero",
            ));
        }
        let (buffer, batch_ready, send_lock) = Default::default();
        Ok(Self {
            remote: RemoteClient::open(remote).await?,
            max_size,
            max_wait,
            buffer,
            batch_ready,
            send_lock,
            health: DependencyHealth::default(),
        })
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            "audit-webhook",
            format!("cannot send events to the audit webhook: {failure}"),
            "check the webhook and the network path to it; events are dropped once the buffer is \
             full",
        ))
    }

    fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Buffers an event. Returns `false` if the buffer is full.
    pub(super) fn try_enqueue(&self, event: Bytes) -> bool {
        let mut buffer = self.buffer();
        if buffer.bytes + event.len() > limits::MAX_AUDIT_BUFFER_BYTES {
            return false;
        }
        buffer.bytes += event.len();
        buffer.events.push_back(event);
        if buffer.events.len() >= self.max_size || buffer.bytes >= limits::MAX_AUDIT_BATCH_BYTES {
            self.batch_ready.notify_one();
        }
        true
    }

    /// Sends batches until the server stops.
    pub(crate) async fn run(&self, env: &dyn Env) {
        loop {
            tokio::select! {
                () = self.batch_ready.notified() => {}
                () = env.sleep(self.max_wait) => {}
            }
            let mut backoff = RETRY_BACKOFF[0];
            while let Err(error) = self.flush(env).await {
                tracing::warn!(%error, "cannot send events to the audit webhook; retrying");
                env.sleep(backoff).await;
                backoff = RETRY_BACKOFF[1].min(backoff * 2);
            }
        }
    }

    /// Tries to send the remaining events before the server stops.
    pub(crate) async fn flush_on_shutdown(&self, env: &dyn Env) {
        tokio::select! {
            _ = self.flush(env) => {}
            () = env.sleep(SHUTDOWN_FLUSH_TIMEOUT) => {}
        }
        let dropped = self.buffer().events.len();
        if dropped > 0 {
            tracing::error!(
                dropped,
                "dropping audit events that the webhook did not accept before shutdown"
            );
        }
    }

    /// Sends the events that are in the buffer when the call starts.
    async fn flush(&self, env: &dyn Env) -> Result<(), RemoteError> {
        let _send_guard = self.send_lock.lock().await;
        let mut remaining = self.buffer().events.len();
        while remaining > 0 {
            let mut batch = Vec::new();
            let mut bytes = 0;
            for event in self
                .buffer()
                .events
                .iter()
                .take(remaining.min(self.max_size))
            {
                if bytes > 0 && bytes + event.len() > limits::MAX_AUDIT_BATCH_BYTES {
                    break;
                }
                bytes += event.len();
                batch.push(event.slice_ref(event.trim_ascii_end()));
            }
            let prefix =
                br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
            let list = [&prefix[..], &batch.join(&b','), b"]}"].concat();
            self.health
                .observe(env, self.remote.post_json(list))
                .await?;
            let mut buffer = self.buffer();
            buffer.events.drain(..batch.len());
            buffer.bytes -= bytes;
            remaining -= batch.len();
        }
        Ok(())
    }
}
