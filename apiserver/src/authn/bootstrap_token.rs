//! Bootstrap tokens, with which kubelets request their first certificate. A token has the form
//! `ID.SECRET`, and is defined by the Secret `kube-system/bootstrap-token-ID`.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::{Code, Revision};
use kontiki_registry::authz::User;
use kontiki_registry::json::str_at;
use kontiki_tree::Value;

use super::error::TokenError;
use crate::storage::{Storage, Target};
use crate::util::secret::secrets_match;

pub(crate) const NAMESPACE: &str = "kube-system";
pub(crate) const NAME_PREFIX: &str = "bootstrap-token-";
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";

/// The contents of a bootstrap token's Secret.
pub(crate) struct BootstrapToken {
    pub(crate) id: String,
    pub(crate) secret: String,
    pub(crate) is_expired: bool,
    pub(crate) may_sign: bool,
    may_authenticate: bool,
    extra_groups: String,
}

impl BootstrapToken {
    /// Returns `None` if the Secret is not a well-formed bootstrap token, or is being deleted.
    pub(crate) fn from_secret(object: &Value, now: i64) -> Option<Self> {
        let data = |key: &str| {
            String::from_utf8(STANDARD.decode(str_at(object, &["data", key])).ok()?).ok()
        };
        let expiration = data("expiration")?;
        let token = Self {
            id: data("token-id")?,
            secret: data("token-secret")?,
            // As upstream, an expiration that cannot be parsed counts as past.
            is_expired: !expiration.is_empty()
                && !expiration
                    .parse::<jiff::Timestamp>()
                    .is_ok_and(|time| time.as_second() > now),
            may_sign: data("usage-bootstrap-signing")? == "true",
            may_authenticate: data("usage-bootstrap-authentication")? == "true",
            extra_groups: data("auth-extra-groups")?,
        };
        let is_valid = object["type"] == SECRET_TYPE
            && object["metadata"]["deletionTimestamp"].is_null()
            && str_at(object, &["metadata", "name"]).strip_prefix(NAME_PREFIX) == Some(&token.id)
            && is_well_formed(&token.id, &token.secret);
        is_valid.then_some(token)
    }

    /// Returns the token's user, or `None` if it claims a group that is not a bootstrappers' group.
    fn user(&self) -> Option<User> {
        let mut groups = BTreeSet::from([GROUP]);
        for group in self
            .extra_groups
            .split(',')
            .filter(|group| !group.is_empty())
        {
            let suffix = group.strip_prefix(GROUP)?.strip_prefix(':')?;
            let is_valid = suffix.ends_with(is_token_char)
                && suffix.chars().all(|c| is_token_char(c) || ":-".contains(c));
            groups.insert(is_valid.then_some(group)?);
        }
        let groups = groups.into_iter().chain(["system:authenticated"]);
        Some(User {
            name: format!("system:bootstrap:{}", self.id),
            groups: groups.map(str::to_owned).collect(),
            ..User::default()
        })
    }
}

fn is_token_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

fn is_well_formed(id: &str, secret: &str) -> bool {
    id.len() == 6 && secret.len() == 16 && id.chars().chain(secret.chars()).all(is_token_char)
}

/// Returns the user of a bootstrap token. `now` is in seconds since the epoch.
pub(super) async fn authenticate(
    storage: &Storage,
    token: &str,
    now: i64,
) -> Result<User, TokenError> {
    let (id, secret) = token
        .split_once('.')
        .filter(|(id, secret)| is_well_formed(id, secret))
        .ok_or(TokenError::Unrecognized)?;
    let target = Target::new(
        &storage.builtin_type("", "v1", "secrets"),
        NAMESPACE,
        &format!("{NAME_PREFIX}{id}"),
    );
    let object = match storage.get(&target, Some(Revision::ZERO)).await {
        Ok(object) => object.value(),
        Err(status) if status.code == Code::NotFound => return Err(TokenError::Unrecognized),
        Err(status) => {
            tracing::warn!(%status, "cannot read the Secret of a bootstrap token");
            return Err(TokenError::unavailable("the store"));
        }
    };
    BootstrapToken::from_secret(&object, now)
        .filter(|stored| secrets_match(stored.secret.as_bytes(), secret.as_bytes()))
        .filter(|stored| stored.may_authenticate && !stored.is_expired)
        .and_then(|stored| stored.user())
        .ok_or(TokenError::Unrecognized)
}
