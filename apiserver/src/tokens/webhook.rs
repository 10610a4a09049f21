//! Tokens that another server knows: it is sent a TokenReview, and its yes or no is kept for a while.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::env::{Env, Mono};
use kontiki_base::limits;
use kontiki_registry::rbac::User;
use kontiki_registry::val::{list_at, str_at};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::refusal::Refusal;
use super::seen::Seen;
use crate::auth::known;
use crate::remote::{Remote, RemoteSettings};

/// The server that is asked.
pub struct TokenWebhookSettings {
    /// Where it is.
    pub remote: RemoteSettings,
    /// The version of TokenReview that it reads: `v1` or `v1beta1`.
    pub version: String,
    /// How long an answer is kept.
    pub ttl: Duration,
}

pub(crate) struct TokenWebhook {
    remote: Remote,
    version: String,
    ttl: Duration,
    /// When, and the status; by the hash of the question, which anybody can make as long as they like.
    answers: Seen<(Mono, Value)>,
    calls: Semaphore,
}

fn texts(list: &Value) -> Vec<String> {
    list_at(list, &[]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

impl TokenWebhook {
    pub(crate) async fn open(TokenWebhookSettings { remote, version, ttl }: TokenWebhookSettings) -> Result<Self, String> {
        let remote = Remote::open(remote).await?;
        Ok(Self { remote, version, ttl, answers: Seen::default(), calls: Semaphore::new(limits::TOKEN_REVIEWS) })
    }

    /// Whose a token is, and the audiences that the webhook names for it.
    pub(super) async fn holder(&self, env: &dyn Env, token: &str, audiences: &[String]) -> Result<(User, Vec<String>), Refusal> {
        let version = format!("authentication.k8s.io/{}", self.version);
        let question = json!({"apiVersion": version, "kind": "TokenReview", "spec": {"token": token, "audiences": audiences}}).to_string();
        let hash = STANDARD.encode(digest(&SHA256, question.as_bytes()));
        let answer = match self.answers.get(&hash).filter(|answer| env.now_mono().since(answer.0) < self.ttl) {
            Some(answer) => answer,
            None => {
                let status = self.ask(question).await.inspect_err(|why| tracing::warn!(why, "the token webhook gives no answer"));
                let answer = Arc::new((env.now_mono(), status.map_err(|_| Refusal::unanswered("the token webhook"))?));
                self.answers.put(&hash, &answer);
                answer
            }
        };
        let (status, user) = (&answer.1, &answer.1["user"]);
        let name = str_at(user, &["username"]);
        if status["authenticated"] != true || name.is_empty() {
            return Err(status["error"].as_str().map_or(Refusal::Foreign, |why| Refusal::Void(why.into())));
        }
        let extra = user["extra"].as_object().into_iter().flatten().map(|(key, values)| (key.clone(), texts(values))).collect();
        Ok((User { uid: str_at(user, &["uid"]).into(), extra, ..known(name.into(), texts(&user["groups"])) }, texts(&status["audiences"])))
    }

    async fn ask(&self, question: String) -> Result<Value, String> {
        let _place = self.calls.try_acquire().map_err(|_| "too many calls are under way")?;
        let review: Value = serde_json::from_slice(&self.remote.post(question).await?).map_err(|e| format!("it is no JSON: {e}"))?;
        Ok(review["status"].clone())
    }
}
