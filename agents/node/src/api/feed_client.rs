//! Keeps the [`FeedCache`] up to date from a server's `Feed` stream.
//!
//! The stream goes to the server of the node's session. The session leaves a server that has lost
//! contact with the leader, whose feed would silently become outdated.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_client::api::{Client, jittered};
use kontiki_client::error::ApiError;
use kontiki_client::feed::{self, Decoder};
use kontiki_model::feed::topic::PODS;
use kontiki_proto::node::{FeedUpdate, TopicChecksum};
use tokio::sync::watch;
use tonic::Streaming;

use super::feed_cache::FeedCache;
use super::feed_fallback;

const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// The number of consecutive failures after which another server than the session's is tried.
const ATTEMPTS_PER_SERVER: usize = 5;
/// How long a stream stays at a server to which the node has no session.
const OTHER_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the server may be sending the first update to thousands of other nodes.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a server without the `Feed` call is asked again.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct FeedClient {
    pub(crate) node: String,
    pub(crate) client: Client,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) cache: Arc<FeedCache>,
    /// The index of the session's server, or `None` until the session starts.
    pub(crate) session_server: watch::Receiver<Option<usize>>,
    /// Whether this agent enforces NetworkPolicies.
    pub(crate) needs_policies: bool,
}

impl FeedClient {
    /// Follows the feed once a component needs it. Never returns.
    pub(crate) async fn run(self) {
        self.cache.wait_for_subscriber().await;
        loop {
            self.follow_servers().await;
            tracing::info!(
                node = %self.node,
                "the server has no node feed; watching the API until it is upgraded"
            );
            let policies = self.needs_policies;
            let fallback =
                feed_fallback::run(&self.client, &self.env, &self.node, &self.cache, policies);
            tokio::select! {
                () = Box::pin(fallback) => {}
                () = self.wait_for_upgrade() => {}
            }
        }
    }

    /// Reconnects until a server turns out not to have the `Feed` call.
    async fn follow_servers(&self) {
        let mut session_server = self.session_server.clone();
        let mut failures = 0;
        loop {
            let preferred = *session_server.borrow_and_update();
            let server = preferred.unwrap_or(0) + failures / ATTEMPTS_PER_SERVER;
            let has_session = preferred == Some(server % self.client.server_count());
            let mut made_progress = false;
            let attempt = async {
                let error = self.follow(server, &mut made_progress).await;
                self.cache.mark_disconnected();
                if error.code != Code::Unimplemented {
                    tracing::info!(node = %self.node, %error, "node feed ended; reconnecting");
                    let doublings = if made_progress { 0 } else { failures.min(10) };
                    let backoff = (MIN_BACKOFF * (1 << doublings)).min(MAX_BACKOFF);
                    self.env
                        .sleep(jittered(backoff, self.env.random_u64()))
                        .await;
                }
                error.code
            };
            let failure = tokio::select! {
                code = attempt => Some(code),
                Ok(()) = session_server.changed() => None,
                () = self.env.sleep(OTHER_SERVER_TIMEOUT), if !has_session => None,
            };
            self.cache.mark_disconnected();
            failures = match failure {
                Some(Code::Unimplemented) => return,
                Some(_) if !made_progress => failures + 1,
                _ => 0,
            };
        }
    }

    async fn open(&self, server: usize) -> Result<Streaming<FeedUpdate>, ApiError> {
        let mut request = self
            .cache
            .with_replica(|replica| feed::request(&self.node, replica));
        if self.needs_policies && !request.topics.iter().any(|known| known.topic == PODS) {
            request.topics.push(TopicChecksum {
                topic: PODS.to_owned(),
                checksum: 0,
            });
        }
        self.client.feed(server, request).await
    }

    /// Applies the updates of one stream, and returns why it ended.
    async fn follow(&self, server: usize, made_progress: &mut bool) -> ApiError {
        let error = |code, message: String| ApiError::new("feed", code, message);
        let mut stream = match self.open(server).await {
            Ok(stream) => stream,
            Err(error) => return error,
        };
        let mut decoder = Decoder::default();
        let mut message = tokio::select! {
            message = stream.message() => message,
            () = self.env.sleep(FIRST_MESSAGE_TIMEOUT) => {
                return error(Code::Timeout, "the server has sent no update".into());
            }
        };
        loop {
            match message.map(|message| message.map(|message| decoder.push(message))) {
                Err(status) => return ApiError::from_status("feed", &status),
                Ok(None) => return error(Code::Unavailable, "the server closed the stream".into()),
                Ok(Some(Err(cause))) => return error(Code::Internal, cause.to_string()),
                Ok(Some(Ok(None))) => {}
                Ok(Some(Ok(Some(changes)))) => {
                    self.cache.apply(&changes);
                    *made_progress = true;
                }
            }
            message = stream.message().await;
        }
    }

    /// Completes when the session's server accepts the `Feed` call.
    async fn wait_for_upgrade(&self) {
        loop {
            self.env.sleep(UPGRADE_CHECK_INTERVAL).await;
            let server = self.session_server.borrow().unwrap_or(0);
            match self.open(server).await {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "the node feed is still unavailable"),
            }
        }
    }
}
