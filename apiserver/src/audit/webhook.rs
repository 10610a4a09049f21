//! The log as `EventList`s to another server, in order. A batch leaves the buffer when the receiver has taken it, so it may arrive twice.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::limits;
use tokio::sync::Notify;

use crate::remote::{Remote, RemoteSettings};

/// The first and the longest wait after a failure.
const BACKOFF: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(30)];
/// A server that ends tries for so long to send the rest.
const GOODBYE: Duration = Duration::from_secs(3);

/// The receiver, and how events are gathered for it.
pub struct AuditWebhookSettings {
    /// Where it is.
    pub remote: RemoteSettings,
    /// A batch has at most so many events.
    pub max_size: usize,
    /// An event waits at most so long for others.
    pub max_wait: Duration,
}

pub(crate) struct Webhook {
    remote: Remote,
    max_size: usize,
    max_wait: Duration,
    buffer: Mutex<Buffer>,
    /// A batch is complete.
    full: Notify,
    /// Held by whoever sends.
    sending: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Buffer {
    events: VecDeque<Bytes>,
    bytes: usize,
}

impl Webhook {
    pub(super) async fn open(AuditWebhookSettings { remote, max_size, max_wait }: AuditWebhookSettings) -> Result<Self, String> {
        if max_size == 0 || max_wait.is_zero() {
            return Err("the size and the wait of batches must be more than zero".into());
        }
        let (buffer, full, sending) = Default::default();
        Ok(Self { remote: Remote::open(remote).await?, max_size, max_wait, buffer, full, sending })
    }

    fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes an event if there is room.
    pub(super) fn offer(&self, event: Bytes) -> bool {
        let mut buffer = self.buffer();
        if buffer.bytes + event.len() > limits::AUDIT_BUFFER_BYTES {
            return false;
        }
        buffer.bytes += event.len();
        buffer.events.push_back(event);
        if buffer.events.len() >= self.max_size || buffer.bytes >= limits::AUDIT_BATCH_BYTES {
            self.full.notify_one();
        }
        true
    }

    /// Sends until the server ends.
    pub(crate) async fn run(&self, env: &dyn Env) {
        loop {
            tokio::select! {
                () = self.full.notified() => {}
                () = env.sleep(self.max_wait) => {}
            }
            let mut backoff = BACKOFF[0];
            while let Err(why) = self.send().await {
                tracing::warn!(why, "the audit webhook does not take events: they are kept and sent again");
                env.sleep(backoff).await;
                backoff = BACKOFF[1].min(backoff * 2);
            }
        }
    }

    /// Sends what is left.
    pub(crate) async fn finish(&self, env: &dyn Env) {
        tokio::select! {
            _ = self.send() => {}
            () = env.sleep(GOODBYE) => {}
        }
        let lost = self.buffer().events.len();
        if lost > 0 {
            tracing::error!(lost, "the server ends, and the audit webhook has not taken the last events");
        }
    }

    /// Sends the events that are there now.
    async fn send(&self) -> Result<(), String> {
        let _alone = self.sending.lock().await;
        let mut left = self.buffer().events.len();
        while left > 0 {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for event in self.buffer().events.iter().take(left.min(self.max_size)) {
                if bytes > 0 && bytes + event.len() > limits::AUDIT_BATCH_BYTES {
                    break;
                }
                bytes += event.len();
                batch.push(event.slice_ref(event.trim_ascii_end()));
            }
            let head = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
            self.remote.post([&head[..], &batch.join(&b','), b"]}"].concat()).await?;
            let mut buffer = self.buffer();
            buffer.events.drain(..batch.len());
            buffer.bytes -= bytes;
            left -= batch.len();
        }
        Ok(())
    }
}
