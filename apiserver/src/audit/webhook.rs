//! The audit webhook backend: sends events in order, as `EventList` batches, to a remote server.
//!
//! A batch leaves the buffer only after the receiver has accepted it, so it can be delivered twice.
//! If the receiver rejects what a batch contains, the batch is halved until the event at fault is
//! found. That event is dropped, so that it cannot hold up the others.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use kontiki_base::backoff::Backoff;
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::DependencyHealth;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::egress::error::RemoteError;
use crate::egress::remote::{RemoteClient, RemoteSettings};
use crate::error::ConfigError;

/// The delay after a failed send.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// How often a receiver may answer with status 500 before the events count as the cause. Upstream
/// gives up on a batch after as many attempts.
const MAX_INTERNAL_ERRORS: u32 = 5;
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
    /// The responses with status 500 since an event last left the buffer. Its lock ensures that only
    /// one task sends at a time.
    internal_errors: tokio::sync::Mutex<u32>,
    health: DependencyHealth,
}

/// Receives the reason for each event that is dropped.
pub(super) type OnDrop<'a> = &'a (dyn Fn(&str) + Sync);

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
        let (buffer, batch_ready, internal_errors) = Default::default();
        Ok(Self {
            remote: RemoteClient::open(remote).await?,
            max_size,
            max_wait,
            buffer,
            batch_ready,
            internal_errors,
            health: DependencyHealth::default(),
        })
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            Cause::AuditWebhook,
            format!("cannot send events to the audit webhook: {failure}"),
            "check the webhook and the network path to it; events are dropped once the buffer is \
             full",
        ))
    }

    fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock()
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
    pub(super) async fn run(&self, env: &dyn Env, on_drop: OnDrop<'_>) {
        loop {
            tokio::select! {
                () = self.batch_ready.notified() => {}
                () = env.sleep(self.max_wait) => {}
            }
            let mut backoff = RETRY_BACKOFF;
            while let Err(error) = self.flush(env, on_drop).await {
                tracing::warn!(%error, "cannot send events to the audit webhook; retrying");
                env.sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Tries to send the remaining events before the server stops.
    pub(super) async fn flush_on_shutdown(&self, env: &dyn Env, on_drop: OnDrop<'_>) {
        tokio::select! {
            _ = self.flush(env, on_drop) => {}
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
    async fn flush(&self, env: &dyn Env, on_drop: OnDrop<'_>) -> Result<(), RemoteError> {
        let mut internal_errors = self.internal_errors.lock().await;
        let mut remaining = self.buffer().events.len();
        let mut max_size = self.max_size;
        while remaining > 0 {
            let batch = self.oldest_events(remaining.min(max_size));
            let send = self.remote.post_json(event_list(&batch));
            if let Err(error) = self.health.observe(env, send).await {
                if !is_rejection(&error, &mut internal_errors) {
                    return Err(error);
                }
                if batch.len() > 1 {
                    max_size = batch.len() / 2;
                    continue;
                }
                on_drop(&format!("the webhook rejects the event: {error}"));
            }
            *internal_errors = 0;
            max_size = self.max_size.min(max_size.saturating_mul(2));
            let mut buffer = self.buffer();
            buffer.events.drain(..batch.len());
            buffer.bytes -= batch.iter().map(Bytes::len).sum::<usize>();
            remaining -= batch.len();
        }
        Ok(())
    }

    /// Returns up to `max_size` events that fit into one call, and at least one.
    fn oldest_events(&self, max_size: usize) -> Vec<Bytes> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for event in self.buffer().events.iter().take(max_size) {
            if bytes > 0 && bytes + event.len() > limits::MAX_AUDIT_BATCH_BYTES {
                break;
            }
            bytes += event.len();
            batch.push(event.clone());
        }
        batch
    }
}

fn event_list(events: &[Bytes]) -> Vec<u8> {
    let prefix = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
    let items = Vec::from_iter(events.iter().map(|event| event.trim_ascii_end()));
    [&prefix[..], &items.join(&b','), b"]}"].concat()
}

/// Returns whether the events caused `error`, so that sending them again is useless.
fn is_rejection(error: &RemoteError, internal_errors: &mut u32) -> bool {
    match error {
        RemoteError::Status(
            StatusCode::BAD_REQUEST
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNPROCESSABLE_ENTITY,
        ) => true,
        RemoteError::Status(StatusCode::INTERNAL_SERVER_ERROR) => {
            *internal_errors += 1;
            *internal_errors >= MAX_INTERNAL_ERRORS
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_internal_error_is_blamed_on_the_events() {
        let attempts_until_rejected = |status| {
            let mut count = 0;
            (1..100).find(|_| is_rejection(&RemoteError::Status(status), &mut count))
        };
        let internal = attempts_until_rejected(StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(internal, Some(MAX_INTERNAL_ERRORS));
        for status in [StatusCode::UNAUTHORIZED, StatusCode::SERVICE_UNAVAILABLE] {
            assert_eq!(attempts_until_rejected(status), None);
        }
    }
}
