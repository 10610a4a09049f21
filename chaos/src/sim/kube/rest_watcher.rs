//! A client that lists and watches one resource over REST, like client-go's reflector, on a
//! connection that can break after any event.
//!
//! It resumes on any server from the resourceVersion of the last event that it received, and
//! relists only when the server returns 410 Gone.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body::Body as _;
use kontiki_client::transport::Channel;
use serde_json::Value;
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::load_state::Load;
use crate::check::kube::{array_at, namespaced_name, str_at};
use crate::history::{ApiFrame, ApiWatchRecord, Nanos, Record};
use crate::sim::runtime::rng::RngStream;

/// The probability that the connection is cut after a new event, in parts per million.
const DISCONNECT_PPM: u32 = 300_000;
/// A connection that is silent for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A REST list-and-watch client.
pub struct RestWatcher {
    /// The plural name of a namespaced resource of the core group.
    pub resource: &'static str,
    /// The URL of each server, and a channel to it.
    pub servers: Vec<(String, Channel)>,
    /// The client's session ID in the history.
    pub session: u64,
    pub rng: RngStream,
    /// Provides the recorder and the stop signal.
    pub load: Arc<Load>,
    /// Returns the time on the history's clock.
    pub now: Box<dyn Fn() -> Nanos + Send + Sync>,
}

/// The position from which the client resumes.
struct Position {
    resource_version: i64,
    /// The objects whose event at that resourceVersion it has received.
    received: BTreeSet<String>,
}

/// A response body, read line by line.
struct Lines {
    body: Body,
    buffer: Vec<u8>,
}

impl Lines {
    /// Appends the next frame of the body to the buffer. Returns `None` if the body has ended,
    /// failed or timed out.
    async fn fill(&mut self) -> Option<()> {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx));
        let frame = timeout(IDLE_TIMEOUT, frame).await.ok()??.ok()?;
        self.buffer.extend_from_slice(frame.data_ref()?);
        Some(())
    }

    async fn next_event(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("a line of a watch is JSON"));
            }
            self.fill().await?;
        }
    }

    /// Parses the whole body as JSON. Returns `None` if it was truncated.
    async fn json(mut self) -> Option<Value> {
        while self.fill().await.is_some() {}
        serde_json::from_slice(&self.buffer).ok()
    }
}

fn resource_version(object: &Value) -> i64 {
    str_at(object, "/metadata/resourceVersion")
        .parse()
        .expect("a resourceVersion is a revision")
}

impl RestWatcher {
    /// Lists and watches until the load says to stop.
    pub async fn run(mut self) {
        let mut position = None;
        while !self.is_stopped() {
            let server = usize::try_from(self.rng.below(self.servers.len() as u64)).unwrap_or(0);
            position = match position {
                None => self.list(server).await,
                Some(position) => self.watch(server, position).await,
            };
            if position.is_none() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.load.stop_watching.load(Ordering::Relaxed)
    }

    fn record(&self, member: usize, frame: ApiFrame) {
        self.load.recorder.record(Record::Api(ApiWatchRecord {
            session: self.session,
            rest: true,
            member,
            at: (self.now)(),
            frame,
        }));
    }

    fn prefix(&self) -> String {
        format!("/registry/{}/", self.resource)
    }

    /// Sends a GET request, and returns the body if the request succeeded.
    async fn get(&self, server: usize, query: &str) -> Option<Lines> {
        let (url, channel) = self.servers[server].clone();
        let request = http::Request::get(format!("{url}/api/v1/{}{query}", self.resource))
            .body(Body::empty())
            .expect("the URL is valid");
        let response = timeout(IDLE_TIMEOUT, channel.oneshot(request))
            .await
            .ok()?
            .ok()?;
        response.status().is_success().then(|| Lines {
            body: response.into_body(),
            buffer: Vec::new(),
        })
    }

    async fn list(&self, server: usize) -> Option<Position> {
        let body = self.get(server, "").await?.json().await?;
        let revision = resource_version(&body);
        let items = array_at(&body, "/items")
            .iter()
            .map(|item| {
                (
                    self.prefix() + &namespaced_name(item),
                    resource_version(item),
                )
            })
            .collect();
        self.record(
            server,
            ApiFrame::List {
                prefix: self.prefix(),
                revision,
                items,
            },
        );
        Some(Position {
            resource_version: revision,
            received: BTreeSet::new(),
        })
    }

    /// Watches over one connection. Returns where to resume, or `None` if the client must relist.
    async fn watch(&mut self, server: usize, mut position: Position) -> Option<Position> {
        let query = format!(
            "?watch=true&allowWatchBookmarks=true&resourceVersion={}",
            position.resource_version
        );
        if let Some(mut lines) = self.get(server, &query).await {
            while !self.is_stopped()
                && let Some(event) = lines.next_event().await
            {
                if event["type"] == "ERROR" && event["object"]["code"] == 410 {
                    self.record(server, ApiFrame::Gone);
                    return None;
                }
                if event["type"] == "ERROR" {
                    break;
                }
                // Disconnect only after a new event. Disconnecting after a repeated one could keep
                // the client inside one large transaction forever.
                if self.receive(server, &event, &mut position) && self.rng.chance(DISCONNECT_PPM) {
                    self.record(server, ApiFrame::ClientDisconnected);
                    return Some(position);
                }
            }
            self.record(server, ApiFrame::Closed);
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Some(position)
    }

    /// Records an event and advances the position. Returns whether it is a change that the client
    /// had not received before.
    fn receive(&self, server: usize, event: &Value, position: &mut Position) -> bool {
        let revision = resource_version(&event["object"]);
        if revision != position.resource_version {
            *position = Position {
                resource_version: revision,
                received: BTreeSet::new(),
            };
        }
        if event["type"] == "BOOKMARK" {
            self.record(server, ApiFrame::Bookmark { revision });
            return false;
        }
        let key = self.prefix() + &namespaced_name(&event["object"]);
        let is_new = position.received.insert(key.clone());
        self.record(
            server,
            if event["type"] == "DELETED" {
                ApiFrame::Delete { key, revision }
            } else {
                ApiFrame::Put { key, revision }
            },
        );
        is_new
    }
}
