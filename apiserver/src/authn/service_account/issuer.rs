//! [`TokenIssuer`]: verifies service account tokens, and checks that the objects to which they are
//! bound still exist.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_registry::authz::User;
use kontiki_registry::json::{go_quote, str_at};
use kontiki_tree::Value;
use serde::Deserialize as _;

use super::claims::{Claims, LEEWAY_SECS, LEGACY_ISSUER, LegacyClaims, ObjectRef, Validity};
use super::signing_keys::{ALGORITHM, KeyCache, KeySet, PublicKey};
use crate::authn::error::TokenError;
use crate::error::Result;
use crate::storage::{Storage, Target};
use crate::util::cache::ResultCache;
use crate::util::env::EnvExt as _;

/// The issuer if none is configured.
const DEFAULT_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The state for issuing and verifying service account tokens.
pub(crate) struct TokenIssuer {
    env: Arc<dyn Env>,
    storage: Arc<Storage>,
    /// The accepted issuers. New tokens use the first one.
    names: Vec<String>,
    keys: KeyCache,
    verified_tokens: ResultCache<VerifiedToken>,
}

impl TokenIssuer {
    /// Creates an issuer with these names, or with Kubernetes' default if there are none.
    pub(crate) fn new(env: Arc<dyn Env>, storage: Arc<Storage>, mut names: Vec<String>) -> Self {
        if names.is_empty() {
            names.push(DEFAULT_ISSUER.into());
        }
        Self {
            env,
            storage,
            names,
            keys: KeyCache::default(),
            verified_tokens: ResultCache::default(),
        }
    }

    /// Uses `keys`, if any, instead of those in the store.
    pub(crate) fn with_fixed_keys(mut self, keys: Option<Arc<KeySet>>) -> Self {
        self.keys.fixed = keys;
        self
    }

    /// Returns the `iss` claim for new tokens.
    pub(crate) fn name(&self) -> &str {
        self.names.first().map_or(DEFAULT_ISSUER, String::as_str)
    }

    /// Returns the audiences that this API server accepts.
    pub(crate) fn audiences(&self) -> &[String] {
        &self.names
    }

    pub(crate) fn signing_algorithm(&self) -> jsonwebtoken::Algorithm {
        self.keys.signing_algorithm()
    }

    /// Returns the keys for signing, and creates one if necessary.
    pub(crate) async fn signing_keys(&self) -> Result<Arc<KeySet>> {
        Ok(self
            .keys
            .get_for_signing(&*self.storage.kv, &*self.env)
            .await?)
    }

    /// Like `authenticate_token`, for service account tokens only.
    pub(crate) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<(User, Vec<String>), TokenError> {
        let verified_token = self.verify_token(token).await?;
        let now = self.env.now_seconds();
        verified_token
            .validity
            .check(now)
            .map_err(|reason| TokenError::Invalid(reason.into()))?;
        let matched: Vec<String> = verified_token
            .audiences
            .iter()
            .filter(|audience| audiences.contains(audience))
            .cloned()
            .collect();
        if matched.is_empty() {
            let list = |names: &[String]| {
                names
                    .iter()
                    .map(|name| go_quote(name))
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            let actual = list(&verified_token.audiences);
            let expected = list(audiences);
            return Err(TokenError::Invalid(format!(
                "token audiences [{actual}] is invalid for the target audiences [{expected}]"
            )));
        }
        for dependency in &verified_token.dependencies {
            if !self
                .is_dependency_valid(dependency, now)
                .await
                .map_err(TokenError::Unavailable)?
            {
                let Target {
                    resource_type,
                    namespace,
                    name,
                } = &dependency.target;
                let qualified_name = if namespace.is_empty() {
                    name.clone()
                } else {
                    format!("{namespace}/{name}")
                };
                let kind = resource_type.kind.to_lowercase();
                return Err(TokenError::Invalid(format!(
                    "service account token has been invalidated: {kind} {qualified_name} was \
                     deleted or replaced"
                )));
            }
        }
        Ok((verified_token.user.clone(), matched))
    }

    /// Verifies that this cluster signed a token, and returns its contents.
    async fn verify_token(
        &self,
        token: &str,
    ) -> std::result::Result<Arc<VerifiedToken>, TokenError> {
        let mut ring = self.keys.get(&*self.storage.kv, &*self.env).await;
        if let Some(verified_token) = self.verified_tokens.get(token)
            && verified_token.find_key(&ring).is_some()
        {
            return Ok(verified_token);
        }
        let (message, signature) = token.rsplit_once('.').ok_or(TokenError::Unrecognized)?;
        let header = jsonwebtoken::decode_header(token)
            .ok()
            .filter(|header| header.alg == ALGORITHM || ring.may_have_imported_keys());
        let key_id = header
            .map(|header| header.kid.unwrap_or_default())
            .ok_or(TokenError::Unrecognized)?;
        let claims = message
            .split_once('.')
            .and_then(|(_, claims)| URL_SAFE_NO_PAD.decode(claims).ok())
            .ok_or(TokenError::Unrecognized)?;
        let verified_token = Arc::new(
            self.parse_token_claims(token, &key_id, &claims)
                .ok_or(TokenError::Unrecognized)?,
        );
        if verified_token.find_key(&ring).is_none() {
            // Another server may have just created the key.
            ring = self
                .keys
                .refresh(&*self.storage.kv, &*self.env)
                .await
                .map_err(|error| TokenError::Unavailable(error.into()))?;
        }
        if !verified_token
            .find_key(&ring)
            .is_some_and(|key| key.verify(message, signature))
        {
            return Err(TokenError::Unrecognized);
        }
        self.verified_tokens.insert(token, &verified_token);
        Ok(verified_token)
    }

    /// Parses a token's claims. Returns `None` if this cluster is not its issuer.
    fn parse_token_claims(
        &self,
        token: &str,
        key_id: &str,
        claims: &[u8],
    ) -> Option<VerifiedToken> {
        let claims: Value = serde_json::from_slice(claims).ok()?;
        if claims["iss"] == LEGACY_ISSUER {
            let claims = LegacyClaims::deserialize(&claims).ok()?;
            let dependencies = vec![
                TokenDependency::new(
                    &self.storage,
                    "serviceaccounts",
                    &claims.namespace,
                    &claims.account,
                    ObjectIdentity::Uid(claims.uid.clone()),
                ),
                TokenDependency::new(
                    &self.storage,
                    "secrets",
                    &claims.namespace,
                    &claims.secret,
                    ObjectIdentity::Token(STANDARD.encode(token)),
                ),
            ];
            // A legacy token has no audience and is valid for this API server.
            return Some(VerifiedToken {
                key_id: key_id.into(),
                user: claims.user(),
                audiences: self.names.clone(),
                validity: Validity::UNLIMITED,
                dependencies,
            });
        }
        let claims = Claims::deserialize(&claims)
            .ok()
            .filter(|claims| self.names.contains(&claims.iss))?;
        let user = claims.user();
        let dependencies = self.token_dependencies(&claims);
        let validity = claims.validity();
        Some(VerifiedToken {
            key_id: key_id.into(),
            user,
            audiences: claims.aud,
            validity,
            dependencies,
        })
    }

    fn token_dependencies(&self, claims: &Claims) -> Vec<TokenDependency> {
        let kubernetes = &claims.kubernetes;
        // In a pod-bound token, the node is only informational.
        let node = kubernetes
            .node
            .as_ref()
            .filter(|_| kubernetes.pod.is_none());
        let references = [
            ("serviceaccounts", Some(&kubernetes.serviceaccount)),
            ("pods", kubernetes.pod.as_ref()),
            ("secrets", kubernetes.secret.as_ref()),
            ("nodes", node),
        ];
        let to_dependency = |(plural, object): (&str, Option<&ObjectRef>)| {
            object.map(|object| {
                TokenDependency::new(
                    &self.storage,
                    plural,
                    &kubernetes.namespace,
                    &object.name,
                    ObjectIdentity::Uid(object.uid.clone()),
                )
            })
        };
        references.into_iter().filter_map(to_dependency).collect()
    }

    /// Returns whether an object that a token depends on still exists. A positive result from the
    /// cache is trusted, but a negative one is confirmed with the store.
    async fn is_dependency_valid(&self, dependency: &TokenDependency, now: i64) -> Result<bool> {
        if let Some(object) = self
            .storage
            .watch_cache
            .get_ready(&dependency.target.resource_type)
            .and_then(|cache| cache.get(&dependency.key))
        {
            if dependency.valid_at_revision.load(Ordering::Relaxed) == object.revision.get() {
                return Ok(true);
            }
            match dependency_state(&object.value(), &dependency.identity, now) {
                DependencyState::Valid => {
                    dependency
                        .valid_at_revision
                        .store(object.revision.get(), Ordering::Relaxed);
                    return Ok(true);
                }
                DependencyState::Terminating => return Ok(true),
                DependencyState::Invalid => {}
            }
        }
        let live = self.storage.read_fresh(&dependency.target).await?;
        Ok(live.value.is_some_and(|object| {
            dependency_state(&object, &dependency.identity, now) != DependencyState::Invalid
        }))
    }
}

/// A token whose signature has been verified.
pub(crate) struct VerifiedToken {
    /// The ID of the key that signed the token.
    key_id: String,
    user: User,
    audiences: Vec<String>,
    validity: Validity,
    /// The ServiceAccount and the object that the token is bound to.
    dependencies: Vec<TokenDependency>,
}

impl VerifiedToken {
    /// Returns the key that must have signed this token, if that key is still in the set.
    fn find_key<'a>(&self, ring: &'a KeySet) -> Option<PublicKey<'a>> {
        if self.validity == Validity::UNLIMITED {
            ring.find_for_secret(&self.key_id)
        } else {
            ring.find(&self.key_id)
        }
    }
}

/// An object that must exist for a token to be valid.
struct TokenDependency {
    target: Target,
    key: Bytes,
    identity: ObjectIdentity,
    /// The revision of the object at which it was last found valid.
    valid_at_revision: AtomicI64,
}

/// Distinguishes an object from another one with the same name.
enum ObjectIdentity {
    Uid(String),
    /// A legacy token's Secret must hold the token itself, in base64.
    Token(String),
}

impl TokenDependency {
    fn new(
        storage: &Storage,
        plural: &str,
        namespace: &str,
        name: &str,
        identity: ObjectIdentity,
    ) -> Self {
        let target = Target::new(&storage.builtin_type("", "v1", plural), namespace, name);
        Self {
            key: target.key(),
            target,
            identity,
            valid_at_revision: AtomicI64::new(0),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DependencyState {
    Valid,
    /// The object is being deleted, and is still accepted until the leeway has passed.
    Terminating,
    Invalid,
}

fn dependency_state(object: &Value, identity: &ObjectIdentity, now: i64) -> DependencyState {
    let is_same = match identity {
        ObjectIdentity::Uid(uid) => str_at(object, &["metadata", "uid"]) == uid,
        ObjectIdentity::Token(token) => str_at(object, &["data", "token"]) == token,
    };
    if !is_same {
        return DependencyState::Invalid;
    }
    match str_at(object, &["metadata", "deletionTimestamp"]) {
        "" => DependencyState::Valid,
        deleted_at => {
            let deleted_at = deleted_at
                .parse::<jiff::Timestamp>()
                .map_or(0, |time| time.as_second());
            if deleted_at + LEEWAY_SECS > now {
                DependencyState::Terminating
            } else {
                DependencyState::Invalid
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn terminating_object_stays_valid_during_the_leeway() {
        let object =
            |deleted_at: Value| json!({"metadata": {"uid": "u", "deletionTimestamp": deleted_at}});
        let table = [
            (json!(null), "u", 0, DependencyState::Valid),
            (json!(null), "v", 0, DependencyState::Invalid),
            (
                json!("1970-01-01T01:00:00Z"),
                "u",
                3_659,
                DependencyState::Terminating,
            ),
            (
                json!("1970-01-01T01:00:00Z"),
                "u",
                3_660,
                DependencyState::Invalid,
            ),
            (
                json!("1970-01-01T01:00:00Z"),
                "v",
                0,
                DependencyState::Invalid,
            ),
        ];
        for (deleted_at, uid, now, expected) in table {
            assert_eq!(
                dependency_state(
                    &object(deleted_at.clone()),
                    &ObjectIdentity::Uid(uid.into()),
                    now
                ),
                expected,
                "{deleted_at} {uid} {now}"
            );
        }
    }
}
