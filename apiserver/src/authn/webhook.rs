//! The webhook token authenticator: sends a TokenReview to a remote server, and caches both
//! positive and negative results.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::limits;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::DependencyHealth;
use kontiki_registry::authz::User;
use kontiki_registry::json::{list_at, str_at};
use kontiki_tree::{Value, json};
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;

use super::credentials::authenticated_user;
use super::error::TokenError;
use crate::egress::error::RemoteError;
use crate::egress::remote::{RemoteClient, RemoteSettings};
use crate::error::ConfigError;
use crate::util::cache::ResultCache;

/// How often a failing webhook is called to see whether it has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// Settings of the token authentication webhook.
pub struct TokenWebhookSettings {
    pub remote: RemoteSettings,
    /// The TokenReview version to send: `v1` or `v1beta1`.
    pub version: String,
    /// How long a result is cached.
    pub ttl: Duration,
}

pub(crate) struct TokenWebhook {
    remote: RemoteClient,
    version: String,
    ttl: Duration,
    /// The time and status of each review. The key is a hash of the request, because a client can
    /// make the token arbitrarily long.
    cache: ResultCache<(MonoTime, Value)>,
    call_permits: Semaphore,
    health: DependencyHealth,
}

/// Has a failing webhook review an invalid token until it answers, so that the failure clears
/// without traffic. Runs until the server stops.
pub(crate) async fn probe_while_failing(webhook: Option<Arc<TokenWebhook>>, env: Arc<dyn Env>) {
    let Some(webhook) = webhook else { return };
    loop {
        let was_failing = webhook.health.failure().is_some();
        env.sleep(PROBE_INTERVAL).await;
        if was_failing && webhook.health.failure().is_some() {
            let review = webhook.review_request("kontiki-health-probe", &[]);
            if let Err(error) = webhook.observe_review(&*env, review).await {
                tracing::debug!(%error, "the probe of the token webhook failed");
            }
        }
    }
}

fn string_list(list: &Value) -> Vec<String> {
    list_at(list, &[])
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

impl TokenWebhook {
    pub(crate) async fn open(
        TokenWebhookSettings {
            remote,
            version,
            ttl,
        }: TokenWebhookSettings,
    ) -> Result<Self, ConfigError> {
        let remote = RemoteClient::open(remote).await?;
        Ok(Self {
            remote,
            version,
            ttl,
            cache: ResultCache::default(),
            call_permits: Semaphore::new(limits::MAX_CONCURRENT_TOKEN_REVIEWS),
            health: DependencyHealth::default(),
        })
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            Cause::TokenWebhook,
            format!("cannot call the token webhook: {failure}"),
            "check the webhook and the network path to it; its users cannot authenticate",
        ))
    }

    fn review_request(&self, token: &str, audiences: &[String]) -> String {
        json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.version),
            "kind": "TokenReview",
            "spec": { "token": token, "audiences": audiences },
        })
        .to_string()
    }

    /// Returns the token's user and the audiences that the webhook reports for it.
    pub(super) async fn authenticate(
        &self,
        env: &dyn Env,
        token: &str,
        audiences: &[String],
    ) -> Result<(User, Vec<String>), TokenError> {
        let review_request = self.review_request(token, audiences);
        let hash = STANDARD.encode(digest(&SHA256, review_request.as_bytes()));
        let entry = match self
            .cache
            .get(&hash)
            .filter(|entry| env.now_mono().since(entry.0) < self.ttl)
        {
            Some(entry) => entry,
            None => {
                let status = self
                    .observe_review(env, review_request)
                    .await
                    .inspect_err(|error| tracing::warn!(%error, "token webhook call failed"));
                let entry = Arc::new((
                    env.now_mono(),
                    status.map_err(|_| TokenError::unavailable("the token webhook"))?,
                ));
                self.cache.insert(&hash, &entry);
                entry
            }
        };
        let status = &entry.1;
        let user = &entry.1["user"];
        let name = str_at(user, &["username"]);
        if status["authenticated"] != true || name.is_empty() {
            return Err(status["error"]
                .as_str()
                .map_or(TokenError::Unrecognized, |error| {
                    TokenError::Invalid(error.into())
                }));
        }
        let extra = user["extra"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, values)| (key.to_string(), string_list(values)))
            .collect();
        Ok((
            User {
                uid: str_at(user, &["uid"]).into(),
                extra,
                ..authenticated_user(name.into(), string_list(&user["groups"]))
            },
            string_list(&status["audiences"]),
        ))
    }

    /// Sends a review, and records whether the webhook works. Some webhooks answer an invalid token
    /// with 401 or 403, which any client can cause, so these count as answers.
    async fn observe_review(&self, env: &dyn Env, request: String) -> Result<Value, ReviewError> {
        let call = async {
            match self.send_review(request).await {
                Err(error) if !error.is_refusal() => Err(error),
                answer => Ok(answer),
            }
        };
        self.health.observe(env, call).await?
    }

    async fn send_review(&self, review_request: String) -> Result<Value, ReviewError> {
        let _permit = self
            .call_permits
            .try_acquire()
            .map_err(|_| ReviewError::Overloaded)?;
        let review: Value = serde_json::from_slice(&self.remote.post_json(review_request).await?)
            .map_err(ReviewError::InvalidJson)?;
        Ok(review["status"].clone())
    }
}

/// Why the webhook gave no answer to a TokenReview.
#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error("too many concurrent token reviews")]
    Overloaded,
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error("the response is not valid JSON: {0}")]
    InvalidJson(serde_json::Error),
}

impl ReviewError {
    fn is_refusal(&self) -> bool {
        matches!(self, Self::Remote(RemoteError::Status(code)) if matches!(code.as_u16(), 401 | 403))
    }
}
