//! The webhook authorizer: sends a SubjectAccessReview to a remote server, and caches the answer.

use std::sync::{Arc, Once};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::DependencyHealth;
use kontiki_registry::authz::{Target, User};
use kontiki_registry::cel::Program;
use kontiki_registry::cel::check::check_lenient_returning;
use kontiki_registry::dynamic_admission::expression::{MatchConditions, to_cel_value};
use kontiki_registry::json::{abbreviate, remove_at};
use kontiki_tree::{Map, Value, json};
use prometheus_client::metrics::counter::Counter;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::request::{AccessRequest, Opinion, Verdict};
use crate::egress::error::RemoteError;
use crate::egress::remote::RemoteClient;
use crate::error::ConfigError;
use crate::util::cache::ResultCache;

/// Further reviews wait for their turn, within the webhook's timeout.
const MAX_CONCURRENT_REVIEWS: usize = 256;
/// A longer reason is cut, because it is cached.
const MAX_REASON_BYTES: usize = 1 << 10;
/// The delays before the retries of a review that a restart or an overload has failed.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(500)];

pub(super) struct WebhookOptions {
    pub(super) name: String,
    /// The SubjectAccessReview version to send: `v1` or `v1beta1`.
    pub(super) version: String,
    pub(super) authorized_ttl: Duration,
    pub(super) unauthorized_ttl: Duration,
    pub(super) timeout: Duration,
    pub(super) on_failure: Opinion,
    pub(super) conditions: MatchConditions,
}

pub(super) struct Webhook {
    options: WebhookOptions,
    remote: RemoteClient,
    /// Each verdict with its expiry, by the hash of its review.
    cache: ResultCache<(MonoTime, Verdict)>,
    call_permits: Semaphore,
    health: DependencyHealth,
    condition_warning: Once,
    answered_reviews: Counter,
    failed_reviews: Counter,
}

#[derive(Deserialize)]
struct ReviewStatus {
    allowed: Option<bool>,
    denied: Option<bool>,
    reason: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Remote(#[from] RemoteError),
    #[error("the response is not a SubjectAccessReview: {0}")]
    InvalidResponse(#[from] serde_json::Error),
}

impl Webhook {
    pub(super) fn new(options: WebhookOptions, remote: RemoteClient) -> Self {
        Self {
            remote: remote.with_timeout(options.timeout),
            options,
            cache: ResultCache::default(),
            call_permits: Semaphore::new(MAX_CONCURRENT_REVIEWS),
            health: DependencyHealth::default(),
            condition_warning: Once::new(),
            answered_reviews: Counter::default(),
            failed_reviews: Counter::default(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.options.name
    }

    /// Returns how many reviews had each result.
    pub(super) fn review_counts(&self) -> [(&'static str, u64); 2] {
        [
            ("success", self.answered_reviews.get()),
            ("error", self.failed_reviews.get()),
        ]
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let failure = self.health.failure()?;
        Some(Problem::new(
            Cause::AuthorizationWebhook,
            format!(
                "cannot call the authorization webhook {}: {failure}",
                self.options.name
            ),
            "check the webhook and the network path to it; `system:masters` is not affected",
        ))
    }

    /// Lets a failure clear without traffic.
    pub(super) async fn probe_if_failing(&self, env: &dyn Env) {
        if self.health.failure().is_some() {
            let user = User::anonymous();
            let spec = AccessRequest::new(&user, "get", Target::Path("/livez")).to_review();
            if let Err(error) = self.call(env, &self.encode(spec)).await {
                tracing::debug!(%error, "the probe of an authorization webhook failed");
            }
        }
    }

    pub(super) async fn authorize(&self, env: &dyn Env, request: AccessRequest<'_>) -> Verdict {
        let options = &self.options;
        let spec = request.to_review();
        let matches = options
            .conditions
            .evaluate(&[("request", to_cel_value(Some(&spec)))]);
        match matches {
            Ok(true) => {}
            Ok(false) => return Verdict::default(),
            Err(error) => {
                // Not a failure of the webhook: any client can send a request that causes this.
                self.condition_warning.call_once(|| {
                    tracing::warn!(webhook = options.name, %error, "cannot evaluate matchConditions");
                });
                return self.failure(&error);
            }
        }
        let review = self.encode(spec);
        let key = STANDARD.encode(digest(&SHA256, review.as_bytes()));
        if let Some(entry) = self
            .cache
            .get(&key)
            .filter(|entry| env.now_mono() < entry.0)
        {
            return entry.1.clone();
        }
        let verdict = match self.call(env, &review).await {
            Ok(verdict) => verdict,
            Err(error) => {
                // Every request fails during an outage, so the log gets ever fewer of them.
                let failures = self.failed_reviews.inc() + 1;
                if failures.is_power_of_two() {
                    tracing::warn!(webhook = options.name, failures, %error, "an authorization webhook failed");
                }
                return self.failure(&error);
            }
        };
        self.answered_reviews.inc();
        let ttl = match verdict.opinion {
            Opinion::Allow => options.authorized_ttl,
            Opinion::Deny | Opinion::None => options.unauthorized_ttl,
        };
        self.cache
            .insert(&key, &Arc::new((env.now_mono().plus(ttl), verdict.clone())));
        verdict
    }

    fn failure(&self, error: &dyn std::error::Error) -> Verdict {
        Verdict {
            opinion: self.options.on_failure,
            error: Some(format!(
                "authorization webhook {}: {error}",
                self.options.name
            )),
            ..Verdict::default()
        }
    }

    /// Omits empty fields, as Go does: policies test for their presence.
    fn encode(&self, mut spec: Value) -> String {
        if self.options.version == "v1beta1" {
            spec["group"] = remove_at(&mut spec, &["groups"]).unwrap_or_default();
        }
        for pointer in ["/resourceAttributes", ""] {
            if let Some(Value::Object(fields)) = spec.pointer_mut(pointer) {
                fields.retain(|_, value| ![json!(""), json!([]), json!({})].contains(value));
            }
        }
        let api_version = format!("authorization.k8s.io/{}", self.options.version);
        json!({"apiVersion": api_version, "kind": "SubjectAccessReview", "spec": spec}).to_string()
    }

    async fn call(&self, env: &dyn Env, review: &str) -> Result<Verdict, ReviewError> {
        let timeout = self.options.timeout;
        let within_timeout = async {
            tokio::select! {
                biased;
                () = env.sleep(timeout) => Err(ReviewError::Timeout(timeout)),
                response = self.post(env, review) => Ok(to_verdict(&response?)?),
            }
        };
        self.health.observe(env, within_timeout).await
    }

    async fn post(&self, env: &dyn Env, review: &str) -> Result<Vec<u8>, RemoteError> {
        // The semaphore is never closed.
        let _permit = self.call_permits.acquire().await;
        for delay in RETRY_DELAYS {
            match self.remote.post_json(review.to_owned()).await {
                Err(RemoteError::Status(code)) if code.is_server_error() || code == 429 => {}
                Err(RemoteError::Transport(error)) if !error.is_connect() => {}
                result => return result,
            }
            env.sleep(delay).await;
        }
        self.remote.post_json(review.to_owned()).await
    }
}

/// A response without a status has no opinion. One with a wrong type is an error, so that the
/// failure policy applies.
fn to_verdict(response: &[u8]) -> serde_json::Result<Verdict> {
    let review: Map = serde_json::from_slice(response)?;
    let Some(status) = review.get("status").filter(|status| !status.is_null()) else {
        return Ok(Verdict::default());
    };
    let status = ReviewStatus::deserialize(status)?;
    let opinion = match (status.allowed, status.denied) {
        (_, Some(true)) => Opinion::Deny,
        (Some(true), _) => Opinion::Allow,
        _ => Opinion::None,
    };
    let reason = status.reason.unwrap_or_default();
    Ok(Verdict::new(opinion, abbreviate(&reason, MAX_REASON_BYTES)))
}

/// Type-checks a match condition against the spec of a SubjectAccessReview.
pub(super) fn check_condition(expression: &str) -> Result<(), ConfigError> {
    let object = |strings: &str, mut properties: Value| {
        for name in strings.split(' ') {
            properties[name] = json!({"type": "string"});
        }
        json!({"type": "object", "properties": properties})
    };
    let strings = json!({"type": "array", "items": {"type": "string"}});
    let requirements =
        json!({"type": "array", "items": object("key operator", json!({"values": strings}))});
    let selector = object("rawSelector", json!({"requirements": requirements}));
    let selectors = json!({"fieldSelector": selector, "labelSelector": selector});
    let resource = object(
        "verb group version resource subresource namespace name",
        selectors,
    );
    let request = object(
        "user uid",
        json!({
            "groups": strings,
            "extra": {"type": "object", "additionalProperties": strings},
            "resourceAttributes": resource,
            "nonResourceAttributes": object("verb path", json!({})),
        }),
    );
    let program = Program::new(expression).map_err(ConfigError::invalid)?;
    let errors = check_lenient_returning(&program, &[("request", Some(&request))], &["bool"]);
    errors
        .first()
        .map_or(Ok(()), |error| Err(ConfigError::invalid(error)))
}
