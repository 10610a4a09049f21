//! The audit backend: passes events to the log file and the webhook.
//!
//! Each backend buffers its events, so neither can block a request. An event that does not fit into
//! the buffer is counted and reported in the server's log.

use super::log_file::{self, AuditLogMode, AuditLogSettings};
use super::webhook::AuditWebhook;
use super::webhook::AuditWebhookSettings;
use crate::error::ConfigError;
use crate::util::config_file;
use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::line_writer::{LineWriter, Ticket, WriteFailure};
use kontiki_registry::audit::Policy;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The audit policy and the backends that receive events.
pub struct AuditSettings {
    /// Path of the audit `Policy` file.
    pub policy: PathBuf,
    pub log: Option<AuditLogSettings>,
    pub webhook: Option<AuditWebhookSettings>,
}

pub(crate) struct AuditBackend {
    pub(crate) policy: Policy,
    /// The tasks whose events wait for memory, and what ends their wait.
    pub(crate) deferred: TaskTracker,
    pub(crate) flushing: CancellationToken,
    log: Option<LineWriter>,
    log_mode: AuditLogMode,
    webhook: Option<AuditWebhook>,
    event_count: Counter,
    rejected_count: Counter,
    dropped_count: Family<[(&'static str, &'static str); 1], Counter>,
}

/// The position of an event in the queue of the log file, or why it was dropped.
pub(crate) type QueuedEvent = Result<Ticket, WriteFailure>;

/// Sends events to the audit webhook, if one is configured, until the server stops.
pub(crate) async fn run_webhook(audit: Option<Arc<AuditBackend>>, env: Arc<dyn Env>) {
    if let Some(audit) = &audit
        && let Some(webhook) = &audit.webhook
    {
        let on_drop = |reason: &str| audit.record_dropped("webhook", reason);
        webhook.run(&*env, &on_drop).await;
    }
}

impl AuditBackend {
    pub(crate) async fn open(settings: AuditSettings) -> Result<Self, ConfigError> {
        let policy = config_file::parse(
            &config_file::read(&settings.policy)?,
            "audit.k8s.io/v1",
            "Policy",
        );
        let policy = policy.and_then(|policy: Policy| {
            policy
                .validate()
                .map(|()| policy)
                .map_err(ConfigError::invalid)
        });
        let policy =
            policy.map_err(|error| ConfigError::within(settings.policy.display(), error))?;
        let webhook = match settings.webhook {
            Some(webhook) => Some(AuditWebhook::open(webhook).await?),
            None => None,
        };
        let log_mode = settings
            .log
            .as_ref()
            .map(|log| log.mode)
            .unwrap_or_default();
        let log = match settings.log {
            Some(log) => Some(log_file::start_writer(log).await?),
            None => None,
        };
        Ok(Self {
            policy,
            deferred: TaskTracker::new(),
            flushing: CancellationToken::new(),
            log,
            log_mode,
            webhook,
            event_count: Counter::default(),
            rejected_count: Counter::default(),
            dropped_count: Family::default(),
        })
    }

    /// Queues an event for the backends. Returns `None` if there is no log file.
    pub(crate) fn write(&self, event: &Value) -> Option<QueuedEvent> {
        self.event_count.inc();
        let line = Bytes::from(format!("{event}\n"));
        let queued = self.log.as_ref().map(|log| log.push(line.clone()));
        // Mutant M109: a worker blocks until the audit log has accepted the event.
        kontiki_base::mutant!(
            "M109",
            while self.log.iter().any(|log| log.flush().is_err()) {
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
        );
        if let Some(Err(error)) = &queued {
            self.record_dropped("log", &error.to_string());
        }
        if self
            .webhook
            .as_ref()
            .is_some_and(|webhook| !webhook.try_enqueue(line))
        {
            self.record_dropped(
                "webhook",
                "the buffer is full because the webhook accepts events too slowly",
            );
        }
        queued
    }

    /// Waits for the `RequestReceived` event of a request, as far as the log's mode requires.
    pub(crate) async fn wait_until_logged(&self, event: QueuedEvent) -> Result<(), Status> {
        let Some(log) = self
            .log
            .as_ref()
            .filter(|_| self.log_mode != AuditLogMode::Batch)
        else {
            return Ok(());
        };
        let written = async { log.written(event?).await };
        if written.await.is_err() && self.log_mode == AuditLogMode::BlockingStrict {
            self.rejected_count.inc();
            return Err(Status::internal("failed to store audit event"));
        }
        Ok(())
    }

    /// Tries to deliver the buffered events before the server stops.
    pub(crate) async fn flush_on_shutdown(&self, env: &dyn Env) {
        self.flushing.cancel();
        self.deferred.close();
        self.deferred.wait().await;
        if let Some(webhook) = &self.webhook {
            let on_drop = |reason: &str| self.record_dropped("webhook", reason);
            webhook.flush_on_shutdown(env, &on_drop).await;
        }
        if let Some(log) = &self.log
            && let Err(error) = log.written(log.last_ticket()).await
        {
            tracing::error!(%error, "dropping audit events that were not written before shutdown");
        }
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let log = self
            .log
            .as_ref()
            .and_then(LineWriter::failure)
            .map(|failure| {
                Problem::new(
                    Cause::AuditLog,
                    format!("cannot write its audit log: {failure}"),
                    "check the disk or the reader of --audit-log-path; events are dropped once the \
                 buffer is full",
                )
            });
        let webhook = self.webhook.as_ref().and_then(AuditWebhook::problem);
        log.into_iter().chain(webhook)
    }

    fn record_dropped(&self, plugin: &'static str, reason: &str) {
        let dropped = self
            .dropped_count
            .get_or_create(&[("plugin", plugin)])
            .inc()
            + 1;
        if dropped.is_power_of_two() {
            tracing::error!(plugin, dropped, reason, "dropping audit events");
        }
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "apiserver_audit_event",
            "Number of audit events generated",
            self.event_count.clone(),
        );
        registry.register(
            "apiserver_audit_error",
            "Number of audit events that a backend dropped",
            self.dropped_count.clone(),
        );
        registry.register(
            "apiserver_audit_requests_rejected",
            "Number of requests that failed because their audit event was not written",
            self.rejected_count.clone(),
        );
    }
}
