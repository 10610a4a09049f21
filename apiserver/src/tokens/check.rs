//! Whose a token is, and whether it still counts: its account and what it is bound to must be there, and be the same ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::HeaderMap;
use kontiki_registry::rbac::User;
use kontiki_registry::status::Status;
use kontiki_registry::val::{go_quote, str_at};
use serde::Deserialize as _;
use serde_json::Value;

use super::claims::{Claims, LEEWAY, Lasting, Life, Named, OF_SECRETS};
use super::keys::{ALGORITHM, Keys, PublicKey, Ring};
use super::refusal::Refusal;
use super::seen::Seen;
use crate::auth::{self, Shown};
use crate::core::Core;
use crate::error::Result;
use crate::verbs::Target;

/// Who issues tokens where nothing else is said.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// What this server needs to issue tokens and to know them again.
pub(crate) struct Issuer {
    /// The first one issues. Tokens of the others count as well.
    names: Vec<String>,
    pub(super) keys: Keys,
    seen: Seen<Verified>,
}

impl Issuer {
    /// By its names; without any, the one that Kubernetes has.
    pub(crate) fn new(mut names: Vec<String>) -> Self {
        if names.is_empty() {
            names.push(ISSUER.into());
        }
        Self { names, keys: Keys::default(), seen: Seen::default() }
    }

    /// The name that new tokens get.
    pub(super) fn name(&self) -> &str {
        self.names.first().map_or(ISSUER, String::as_str)
    }

    /// Whom a token for this API is meant for.
    pub(crate) fn audiences(&self) -> &[String] {
        &self.names
    }
}

/// A token whose signature is right.
pub(super) struct Verified {
    /// The key that has signed it.
    key: String,
    user: User,
    audiences: Vec<String>,
    life: Life,
    /// The account, and what the token is bound to.
    needs: Vec<Need>,
}

impl Verified {
    /// The key that must have signed this token, if it is still there.
    fn key_in<'a>(&self, ring: &'a Ring) -> Option<PublicKey<'a>> {
        if self.life == Life::LASTING { ring.find_for_secret(&self.key) } else { ring.find(&self.key) }
    }
}

/// An object without which a token does not count.
struct Need {
    target: Target,
    key: Bytes,
    mark: Mark,
    /// The revision at which it was looked at, and was the right one.
    right_at: AtomicI64,
}

/// By what an object is told from another one of its name.
enum Mark {
    Uid(String),
    /// A secret holds the token itself, in Base64.
    Token(String),
}

impl Need {
    fn new(core: &Core, plural: &str, namespace: &str, name: &str, mark: Mark) -> Self {
        let target = Target::of(&core.builtin("", "v1", plural), namespace, name);
        Self { key: target.key(), target, mark, right_at: AtomicI64::new(0) }
    }
}

/// What an object is to a token that needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Right,
    /// It is being deleted, and counts for a while.
    Going,
    Wrong,
}

fn state(object: &Value, mark: &Mark, now: i64) -> State {
    let same = match mark {
        Mark::Uid(uid) => str_at(object, &["metadata", "uid"]) == uid,
        Mark::Token(token) => str_at(object, &["data", "token"]) == token,
    };
    if !same {
        return State::Wrong;
    }
    match str_at(object, &["metadata", "deletionTimestamp"]) {
        "" => State::Right,
        ends => {
            let ends = ends.parse::<jiff::Timestamp>().map_or(0, |time| time.as_second());
            if ends + LEEWAY > now { State::Going } else { State::Wrong }
        }
    }
}

impl Core {
    /// Who makes a request. A token that is present and wrong is refused, even where nobody would be let in.
    pub(crate) async fn identify(&self, certificate: Option<&User>, headers: &HeaderMap, path: &str) -> Result<User> {
        match auth::identify(certificate, headers, &self.tokens)? {
            Shown::User(user) if user == User::anonymous() && !self.guards.is_open(path) => Err(Status::unauthorized()),
            Shown::User(user) => Ok(user),
            Shown::Token(token) => self.holder(&token, self.issuer.audiences()).await.map(|(user, _)| user).map_err(Refusal::status),
        }
    }

    /// Whom a token stands for, and for which of these audiences. A token that the cluster has issued is shown to nobody else.
    pub(crate) async fn holder(&self, token: &str, audiences: &[String]) -> std::result::Result<(User, Vec<String>), Refusal> {
        let mut found = self.account(token, audiences).await;
        for provider in &self.guards.logins.rules().providers {
            if matches!(found, Err(Refusal::Foreign)) {
                found = Box::pin(provider.holder(&*self.env, token)).await.map(|user| (user, Vec::new()));
            }
        }
        if let (Err(Refusal::Foreign), Some(webhook)) = (&found, &self.guards.token_webhook) {
            found = Box::pin(webhook.holder(&*self.env, token, audiences)).await;
        }
        let (user, named) = found?;
        // One that names no audience is for this API.
        let mut meant = if named.is_empty() { self.issuer.names.clone() } else { named };
        meant.retain(|one| audiences.contains(one));
        if meant.is_empty() { Err(Refusal::Void("the token is meant for another audience".into())) } else { Ok((user, meant)) }
    }

    /// The same, of a service account.
    async fn account(&self, token: &str, audiences: &[String]) -> std::result::Result<(User, Vec<String>), Refusal> {
        let known = self.verified(token).await?;
        let now = self.now_seconds();
        known.life.check(now).map_err(|why| Refusal::Void(why.into()))?;
        let meant: Vec<String> = known.audiences.iter().filter(|one| audiences.contains(one)).cloned().collect();
        if meant.is_empty() {
            let list = |names: &[String]| names.iter().map(|name| go_quote(name)).collect::<Vec<_>>().join(" ");
            let (has, wants) = (list(&known.audiences), list(audiences));
            return Err(Refusal::Void(format!("token audiences [{has}] is invalid for the target audiences [{wants}]")));
        }
        for need in &known.needs {
            if !self.is_there(need, now).await.map_err(Refusal::Unclear)? {
                let Target { row, namespace, name } = &need.target;
                let place = if namespace.is_empty() { name.clone() } else { format!("{namespace}/{name}") };
                let what = row.kind.to_lowercase();
                return Err(Refusal::Void(format!(
                    "service account token has been invalidated: its {what} {place} is gone, or another one"
                )));
            }
        }
        Ok((known.user.clone(), meant))
    }

    /// The content of a token that this cluster has signed.
    async fn verified(&self, token: &str) -> std::result::Result<Arc<Verified>, Refusal> {
        let mut ring = self.issuer.keys.ring(&*self.kv, &*self.env).await;
        if let Some(known) = self.issuer.seen.get(token)
            && known.key_in(&ring).is_some()
        {
            return Ok(known);
        }
        let (message, signature) = token.rsplit_once('.').ok_or(Refusal::Foreign)?;
        let header = jsonwebtoken::decode_header(token).ok().filter(|header| header.alg == ALGORITHM);
        let id = header.and_then(|header| header.kid).ok_or(Refusal::Foreign)?;
        let claims = message.split_once('.').and_then(|(_, claims)| URL_SAFE_NO_PAD.decode(claims).ok()).ok_or(Refusal::Foreign)?;
        let known = Arc::new(self.read(token, &id, &claims).ok_or(Refusal::Foreign)?);
        if known.key_in(&ring).is_none() {
            // Another server may have made it a moment ago.
            ring = self.issuer.keys.newest(&*self.kv, &*self.env).await.map_err(|error| Refusal::Unclear(error.into()))?;
        }
        if !known.key_in(&ring).is_some_and(|key| key.has_signed(message, signature)) {
            return Err(Refusal::Foreign);
        }
        self.issuer.seen.put(token, &known);
        Ok(known)
    }

    /// What a token says if it is of this cluster, and what it needs.
    fn read(&self, token: &str, key: &str, claims: &[u8]) -> Option<Verified> {
        let claims: Value = serde_json::from_slice(claims).ok()?;
        if claims["iss"] == OF_SECRETS {
            let claims = Lasting::deserialize(&claims).ok()?;
            let needs = vec![
                Need::new(self, "serviceaccounts", &claims.namespace, &claims.account, Mark::Uid(claims.uid.clone())),
                Need::new(self, "secrets", &claims.namespace, &claims.secret, Mark::Token(STANDARD.encode(token))),
            ];
            // It names no audience: it is for this API.
            return Some(Verified {
                key: key.into(),
                user: claims.user(),
                audiences: self.issuer.names.clone(),
                life: Life::LASTING,
                needs,
            });
        }
        let claims = Claims::deserialize(&claims).ok().filter(|claims| self.issuer.names.contains(&claims.iss))?;
        let (user, needs, life) = (claims.user(), self.needs(&claims), claims.life());
        Some(Verified { key: key.into(), user, audiences: claims.aud, life, needs })
    }

    fn needs(&self, claims: &Claims) -> Vec<Need> {
        let of = &claims.of;
        // Where a pod runs is told for information.
        let node = of.node.as_ref().filter(|_| of.pod.is_none());
        let all =
            [("serviceaccounts", Some(&of.serviceaccount)), ("pods", of.pod.as_ref()), ("secrets", of.secret.as_ref()), ("nodes", node)];
        let need = |(plural, object): (&str, Option<&Named>)| {
            object.map(|object| Need::new(self, plural, &of.namespace, &object.name, Mark::Uid(object.uid.clone())))
        };
        all.into_iter().filter_map(need).collect()
    }

    /// Whether an object that a token needs is there. The cache says so; that it is not is believed only of the store.
    async fn is_there(&self, need: &Need, now: i64) -> Result<bool> {
        if let Some(object) = self.hub.ready(&need.target.row).and_then(|cache| cache.get(&need.key)) {
            if need.right_at.load(Ordering::Relaxed) == object.revision.get() {
                return Ok(true);
            }
            match state(&object.value(), &need.mark, now) {
                State::Right => {
                    need.right_at.store(object.revision.get(), Ordering::Relaxed);
                    return Ok(true);
                }
                State::Going => return Ok(true),
                State::Wrong => {}
            }
        }
        let fresh = self.read_fresh(&need.target).await?;
        Ok(fresh.value.is_some_and(|object| state(&object, &need.mark, now) != State::Wrong))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_deleted_counts_a_little_longer() {
        let object = |ends: Value| json!({"metadata": {"uid": "u", "deletionTimestamp": ends}});
        let table = [
            (json!(null), "u", 0, State::Right),
            (json!(null), "v", 0, State::Wrong),
            (json!("1970-01-01T01:00:00Z"), "u", 3_659, State::Going),
            (json!("1970-01-01T01:00:00Z"), "u", 3_660, State::Wrong),
            (json!("1970-01-01T01:00:00Z"), "v", 0, State::Wrong),
        ];
        for (ends, uid, now, expected) in table {
            assert_eq!(state(&object(ends.clone()), &Mark::Uid(uid.into()), now), expected, "{ends} {uid} {now}");
        }
    }
}
