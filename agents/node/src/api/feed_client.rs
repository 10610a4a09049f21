//! Keeps the [`FeedCache`] up to date from a server's `Feed` stream.
//!
//! The stream goes to the server of the node's session. The session leaves a server that has lost
//! contact with the leader, whose feed would silently become outdated.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::backoff::{Backoff, jittered};
use kontiki_base::env::Env;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::feed::{self, Decoder};
use kontiki_model::feed::topic::PODS;
use kontiki_proto::node::{FeedUpdate, TopicChecksum};
use tokio::sync::watch;
use tonic::Streaming;

use super::feed_cache::FeedCache;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
/// The number of consecutive failures after which another server than the session's is tried.
const ATTEMPTS_PER_SERVER: usize = 5;
/// How long a stream stays at a server to which the node has no session.
const OTHER_SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the server may be sending the first update to thousands of other nodes.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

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
        let mut session_server = self.session_server.clone();
        let mut failures = 0;
        let mut has_logged = false;
        loop {
            let preferred = *session_server.borrow_and_update();
            let server = preferred.unwrap_or(0) + failures / ATTEMPTS_PER_SERVER;
            let has_session = preferred == Some(server % self.client.server_count());
            let mut made_progress = false;
            let attempt = async {
                let error = self.follow(server, &mut made_progress).await;
                self.cache.mark_disconnected();
                // The session tries one server after the other, and each makes the feed try again.
                if made_progress || !std::mem::replace(&mut has_logged, true) {
                    tracing::info!(node = %self.node, %error, "node feed ended; reconnecting");
                }
                let doublings = if made_progress { 0 } else { failures };
                let backoff = BACKOFF.delay(u32::try_from(doublings).unwrap_or(u32::MAX));
                self.env
                    .sleep(jittered(backoff, self.env.random_u64()))
                    .await;
            };
            let has_failed = tokio::select! {
                () = attempt => true,
                Ok(()) = session_server.changed() => false,
                () = self.env.sleep(OTHER_SERVER_TIMEOUT), if !has_session => false,
            };
            self.cache.mark_disconnected();
            has_logged &= !made_progress;
            failures = if has_failed && !made_progress {
                failures + 1
            } else {
                0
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
}
