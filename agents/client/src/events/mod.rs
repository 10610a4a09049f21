//! The Kubernetes event recorder, modelled on `client-go/tools/record`.
//!
//! A repeated event increments the count of the existing Event, similar events are aggregated into
//! one, and a spam filter limits the rate of events per object. Recording an event never blocks or
//! fails the caller. As in kube-controller-manager, each component has its own queue, so a busy one
//! does not delay the events of the others.

mod correlator;
mod queue;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_model::Kind;
use kontiki_model::meta::rfc3339;
use kontiki_model::plan::{EventType, PatchType, Regarding};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::correlator::{Correlation, EventCorrelator};
use self::queue::{EventReceiver, EventSender, QueuedEvent};
use crate::api::Client;

/// More than the number of components that record events.
const MAX_SOURCES: usize = 256;

/// Records events without blocking.
#[derive(Clone)]
pub struct Recorder {
    /// By source. Sources are constants, which bounds their number.
    queues: Arc<Mutex<BTreeMap<&'static str, EventSender>>>,
    new_sources: mpsc::Sender<EventReceiver>,
    env: Arc<dyn Env>,
    dropped: Counter,
}

impl std::fmt::Debug for Recorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Recorder")
    }
}

impl Recorder {
    /// Returns a recorder and a future that writes the recorded events for as long as it is polled.
    pub fn new(
        client: Client,
        env: Arc<dyn Env>,
        dropped: Counter,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        Self::with_host(String::new(), client, env, dropped)
    }

    /// Like [`Recorder::new`], but the events name `host` as their source host and reporting
    /// instance.
    pub fn with_host(
        host: String,
        client: Client,
        env: Arc<dyn Env>,
        dropped: Counter,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (new_sources, sources) = mpsc::channel(MAX_SOURCES);
        let recorder = Self {
            queues: Arc::default(),
            new_sources,
            env: env.clone(),
            dropped,
        };
        let new_writer =
            move |queue| write_events(host.clone(), client.clone(), env.clone(), queue);
        (recorder, run_writers(sources, new_writer))
    }

    /// Returns whether the future that writes the events has been dropped.
    pub fn has_stopped(&self) -> bool {
        self.new_sources.is_closed()
    }

    /// Queues an event. If the queue of `source` is full, it is combined with similar ones.
    pub fn record(
        &self,
        source: &'static str,
        regarding: Regarding,
        event_type: EventType,
        reason: &str,
        message: String,
    ) {
        self.record_with_field_path(
            source,
            regarding,
            String::new(),
            event_type,
            reason,
            message,
        );
    }

    /// Queues an event about the part of an object at `field_path`.
    pub fn record_with_field_path(
        &self,
        source: &'static str,
        regarding: Regarding,
        field_path: String,
        event_type: EventType,
        reason: &str,
        message: String,
    ) {
        let now = self.env.now_wall();
        let event = QueuedEvent {
            source,
            regarding,
            field_path,
            event_type,
            reason: reason.to_owned(),
            message,
            timestamp: now,
            first_timestamp: now,
            count: 1,
        };
        let mut queues = self.queues.lock();
        let queue = queues.entry(source).or_insert_with(|| {
            let (sender, receiver) = queue::channel();
            // If this fails, the queue has no receiver and refuses every event.
            drop(self.new_sources.try_send(receiver));
            sender
        });
        if !queue.send(event) {
            self.dropped.inc();
        }
    }
}

fn event_namespace(event: &QueuedEvent) -> String {
    let namespace = &event.regarding.key.namespace;
    if namespace.is_empty() {
        "default".into()
    } else {
        namespace.clone()
    }
}

fn event_object(event: &QueuedEvent, host: &str, name: &str, message: &str) -> Value {
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": { "name": name, "namespace": event_namespace(event) },
        "involvedObject": {
            "apiVersion": event.regarding.kind.api_version(),
            "kind": event.regarding.kind.name(),
            "namespace": event.regarding.key.namespace,
            "name": event.regarding.key.name,
            "uid": event.regarding.uid.0,
            "fieldPath": non_empty(&event.field_path),
        },
        "type": event.event_type.as_str(),
        "reason": event.reason,
        "message": message,
        "source": { "component": event.source, "host": non_empty(host) },
        "reportingComponent": event.source,
        "reportingInstance": host,
        "count": event.count,
        "firstTimestamp": rfc3339(event.first_timestamp),
        "lastTimestamp": rfc3339(event.timestamp),
    })
}

/// Runs one writer for each source. Returns when all recorders have been dropped and their events
/// written.
async fn run_writers<Writer: Future<Output = ()>>(
    mut sources: mpsc::Receiver<EventReceiver>,
    new_writer: impl Fn(EventReceiver) -> Writer,
) {
    let mut writers = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = writers.next() => {}
            Some(source) = sources.recv() => writers.push(new_writer(source)),
            else => return,
        }
    }
}

/// Writes the events of one source, in order.
async fn write_events(
    host: String,
    client: Client,
    env: Arc<dyn Env>,
    mut receiver: EventReceiver,
) {
    let mut correlator = EventCorrelator::default();
    while let Some(event) = receiver.recv().await {
        let result = match correlator.correlate(&event, env.now_mono()) {
            Correlation::Drop => continue,
            Correlation::Create(name, message) => client
                .create(Kind::Event, &event_object(&event, &host, &name, &message))
                .await
                .map_err(|e| (name, e)),
            Correlation::Increment {
                name,
                count,
                message,
            } => {
                let patch = json!({
                    "count": count,
                    "lastTimestamp": rfc3339(event.timestamp),
                    "message": message,
                });
                let key = ObjectKey::new(event_namespace(&event), name.clone());
                let patched = client
                    .patch(Kind::Event, &key, "", PatchType::Merge, &patch)
                    .await;
                match patched {
                    // The Event has expired. Recreate it with the accumulated count.
                    Err(e) if e.code == Code::NotFound => {
                        let mut object = event_object(&event, &host, &name, &message);
                        object["count"] = json!(count);
                        object["firstTimestamp"] =
                            json!(rfc3339(correlator.first_timestamp_of(&event, &message)));
                        client
                            .create(Kind::Event, &object)
                            .await
                            .map_err(|e| (name, e))
                    }
                    other => other.map_err(|e| (name, e)),
                }
            }
        };
        if let Err((name, error)) = result {
            correlator.forget(&name);
            tracing::debug!(%error, "cannot write event; dropping it");
        }
    }
}
