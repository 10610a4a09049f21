//! Service account tokens for projected volumes, like the kubelet's token manager.
//!
//! The file in the volume is the only cache: an existing token is kept until it is due for renewal.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::{Pod, ServiceAccountTokenProjection};
use kontiki_base::object::ObjectKey;
use kontiki_model::Kind;
use serde_json::{Value, json};

use crate::api::object_cache::ObjectCache;
use crate::pod_spec::spec;

/// The lifetime that is requested if the projection specifies none.
pub(super) const DEFAULT_TOKEN_TTL_SECONDS: i64 = 3_600;
/// A token is renewed at this age at the latest, regardless of its lifetime.
const MAX_TOKEN_AGE_SECONDS: i64 = 86_400;
/// If a token appears to be issued further in the future than this, the node's clock is behind and
/// the token's age is unknown.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

/// When a token was issued and when it expires, in seconds since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TokenValidity {
    issued_at: i64,
    expires_at: i64,
}

impl TokenValidity {
    /// Reads the times from a token's claims. Returns `None` if they cannot be parsed, in which
    /// case the token's lifetime is unknown.
    fn of(token: &[u8]) -> Option<Self> {
        let claims = URL_SAFE_NO_PAD
            .decode(token.split(|b| *b == b'.').nth(1)?)
            .ok()?;
        let claims: Value = serde_json::from_slice(&claims).ok()?;
        Some(Self {
            issued_at: claims["iat"].as_i64()?,
            expires_at: claims["exp"].as_i64()?,
        })
    }

    /// Returns whether the token is due for renewal, normally after 80% of the requested lifetime,
    /// or of a shorter one that the server has granted.
    fn needs_renewal(self, requested_ttl: i64, now: i64) -> bool {
        let ttl = requested_ttl.min(self.expires_at - self.issued_at);
        now >= self.issued_at + (ttl / 5 * 4).min(MAX_TOKEN_AGE_SECONDS)
            || now + MAX_CLOCK_SKEW_SECONDS < self.issued_at
    }
}

/// Returns when a token expires, in seconds since the epoch.
pub(super) fn expires_at(token: &str) -> Option<i64> {
    Some(TokenValidity::of(token.as_bytes())?.expires_at)
}

/// Returns the token for a projected file: `existing` (the file's current content) if it is not due
/// for renewal, and a new token otherwise.
///
/// # Errors
/// Fails if no new token can be obtained and there is no unexpired existing one.
pub(super) async fn get_or_renew(
    pod: &Pod,
    source: &ServiceAccountTokenProjection,
    existing: Option<Vec<u8>>,
    now: i64,
    objects: &ObjectCache,
) -> anyhow::Result<Vec<u8>> {
    let requested_ttl = source
        .expiration_seconds
        .unwrap_or(DEFAULT_TOKEN_TTL_SECONDS);
    let existing = existing
        .and_then(|token| Some((TokenValidity::of(&token)?, token)))
        .filter(|(validity, _)| now < validity.expires_at);
    if let Some((_, token)) = existing
        .as_ref()
        .filter(|(validity, _)| !validity.needs_renewal(requested_ttl, now))
    {
        return Ok(token.clone());
    }
    match (
        request(pod, source.audience.as_deref(), requested_ttl, objects).await,
        existing,
    ) {
        (Ok(token), _) => Ok(token.into_bytes()),
        // The existing token is still valid.
        (Err(error), Some((_, token))) => {
            tracing::info!(
                pod = pod.metadata.name,
                error = %format_args!("{error:#}"),
                "cannot renew the pod's service account token; keeping the current one"
            );
            Ok(token)
        }
        (Err(error), None) => Err(error),
    }
}

/// Requests a token for the pod's service account, bound to the pod.
pub(crate) async fn request(
    pod: &Pod,
    audience: Option<&str>,
    expiration_seconds: i64,
    objects: &ObjectCache,
) -> anyhow::Result<String> {
    let meta = &pod.metadata;
    let account = spec(pod)
        .service_account_name
        .as_deref()
        .unwrap_or("default");
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audience.into_iter().collect::<Vec<_>>(),
            "expirationSeconds": expiration_seconds,
            "boundObjectRef": {
                "apiVersion": "v1",
                "kind": "Pod",
                "name": meta.name,
                "uid": meta.uid,
            },
        },
    });
    let key = ObjectKey::new(meta.namespace.as_deref().unwrap_or_default(), account);
    let response = objects
        .client()
        .create_subresource(Kind::ServiceAccount, &key, "token", &request)
        .await?;
    let response: Value = response.parse()?;
    response["status"]["token"]
        .as_str()
        .map(str::to_owned)
        .context("the TokenRequest response contains no token")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_renewed_before_it_expires() {
        let token = |issued_at: i64, expires_at: i64| {
            let claims =
                URL_SAFE_NO_PAD.encode(json!({"iat": issued_at, "exp": expires_at}).to_string());
            format!("e30.{claims}.c2ln").into_bytes()
        };
        // Columns: validity of the token, requested lifetime, current time, whether renewal is due.
        let table = [
            ((0, 3_600), 3_600, 0, false),
            ((0, 3_600), 3_600, 2_879, false),
            ((0, 3_600), 3_600, 2_880, true),
            // The API server extends the lifetime of tokens for legacy clients.
            ((0, 31_536_000), 3_607, 2_900, true),
            ((0, 31_536_000), 31_536_000, 86_399, false),
            ((0, 31_536_000), 31_536_000, 86_400, true),
            // The API server has shortened the lifetime.
            ((0, 600), 3_600, 479, false),
            ((0, 600), 3_600, 480, true),
            ((0, 600), 3_600, 600, true),
            // The node's clock was set back.
            ((1_000, 1_600), 600, 990, false),
            ((1_000, 1_600), 600, 900, true),
        ];
        for ((issued_at, expires_at), requested_ttl, now, due) in table {
            assert_eq!(
                TokenValidity::of(&token(issued_at, expires_at))
                    .unwrap()
                    .needs_renewal(requested_ttl, now),
                due,
                "{issued_at} {expires_at} {requested_ttl} {now}"
            );
        }
        for broken in [&b""[..], b"a.b.c", b"opaque"] {
            assert_eq!(TokenValidity::of(broken), None);
        }
    }
}
