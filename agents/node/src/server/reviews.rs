//! Delegates authentication and authorization to the API server, with TokenReviews and
//! SubjectAccessReviews. The results are cached for as long as the kubelet caches them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_client::{ApiError, Client};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::host::ttl_cache::TtlCache;

const AUTHENTICATED_TTL: Duration = Duration::from_secs(120);
const ALLOWED_TTL: Duration = Duration::from_secs(300);
/// Applies to invalid tokens too. It is shorter than the other times, so a client that sends many
/// invalid tokens evicts mostly its own entries.
const DENIED_TTL: Duration = Duration::from_secs(30);
const MAX_CACHE_ENTRIES: usize = 1_024;

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct User {
    #[serde(rename = "username")]
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) groups: Vec<String>,
    pub(super) extra: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
struct Review {
    status: ReviewStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    authenticated: bool,
    user: User,
    allowed: bool,
}

/// Cache keys are hashes, so that they have a fixed size and hold no token.
type CacheKey = [u8; 32];

pub(super) struct Reviewer {
    client: Client,
    env: Arc<dyn Env>,
    node_name: String,
    users: TtlCache<CacheKey, Option<Arc<User>>>,
    decisions: TtlCache<CacheKey, bool>,
}

impl Reviewer {
    pub(super) fn new(client: Client, env: Arc<dyn Env>, node_name: String) -> Self {
        Self {
            client,
            env,
            node_name,
            users: TtlCache::new(MAX_CACHE_ENTRIES),
            decisions: TtlCache::new(MAX_CACHE_ENTRIES),
        }
    }

    /// Returns the user of a bearer token, or `None` if the token is invalid.
    pub(super) async fn authenticate(&self, token: &str) -> Result<Option<Arc<User>>, ApiError> {
        let key = Sha256::digest(token).into();
        if let Some(user) = self.users.get(&key, self.env.now_mono()) {
            return Ok(user);
        }
        let spec = json!({ "token": token });
        let review = self
            .client
            .create_review("authentication.k8s.io", "TokenReview", spec);
        let status = review.await?.parse::<Review>()?.status;
        let user = status.authenticated.then(|| Arc::new(status.user));
        let ttl = if user.is_some() {
            AUTHENTICATED_TTL
        } else {
            DENIED_TTL
        };
        self.users
            .insert(key, user.clone(), self.env.now_mono().plus(ttl));
        Ok(user)
    }

    /// Returns whether the user may use `verb` on a subresource of this node.
    pub(super) async fn is_allowed(
        &self,
        user: &User,
        verb: &str,
        subresource: &str,
    ) -> Result<bool, ApiError> {
        let spec = json!({
            "user": user.name,
            "uid": user.uid,
            "groups": user.groups,
            "extra": user.extra,
            "resourceAttributes": {
                "verb": verb,
                "version": "v1",
                "resource": "nodes",
                "subresource": subresource,
                "name": self.node_name,
            },
        });
        let key = Sha256::digest(spec.to_string()).into();
        if let Some(is_allowed) = self.decisions.get(&key, self.env.now_mono()) {
            return Ok(is_allowed);
        }
        let review = self
            .client
            .create_review("authorization.k8s.io", "SubjectAccessReview", spec);
        let is_allowed = review.await?.parse::<Review>()?.status.allowed;
        let ttl = if is_allowed { ALLOWED_TTL } else { DENIED_TTL };
        self.decisions
            .insert(key, is_allowed, self.env.now_mono().plus(ttl));
        Ok(is_allowed)
    }
}
