//! The legacy service account token controller: fills each Secret of type
//! `kubernetes.io/service-account-token` with a token. The token is valid as long as both the
//! Secret and the ServiceAccount exist.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kontiki_base::env::MonoTime;
use kontiki_base::kv::RangeReq;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::{set_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use super::reconcile_loop::{is_from_admission, report_failure};
use crate::authn::TokenIssuer;
use crate::authn::service_account::claims::{LegacyClaims, ObjectRef};
use crate::error::Result;
use crate::request::options::controller_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::resource::{Phase, ResourceCache, Step};
use crate::storage::cache::{FIRST_PAGE_OBJECTS, key_after};
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

const TOKEN_SECRET_TYPE: &str = "kubernetes.io/service-account-token";
/// The annotations that identify the token's ServiceAccount. This controller sets the second one.
const ACCOUNT_NAME_ANNOTATION: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID_ANNOTATION: &str = "kubernetes.io/service-account.uid";
/// The ConfigMap in every namespace that holds the CA of the API server's certificate.
const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";

/// Delay before retrying unfinished work.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often all Secrets are checked again, because the key that signed a token may have been
/// removed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(3_600);

/// A Secret's namespace and name.
type SecretName = (String, String);

/// All token Secrets. One that is up to date has the key and revision of its ServiceAccount.
type TokenSecrets = BTreeMap<SecretName, Option<(Bytes, Revision)>>;

/// Fills Secrets with service account tokens.
pub(crate) struct TokenSecretController {
    pub(crate) ctx: ControllerContext,
    pub(crate) issuer: Arc<TokenIssuer>,
}

impl TokenSecretController {
    /// Runs the controller until the server stops. Only the store's leader writes.
    pub(crate) async fn run(self) {
        let resource_types = ["secrets", "serviceaccounts"]
            .map(|plural| self.ctx.storage.builtin_type("", "v1", plural));
        loop {
            if let (Some(secrets), Some(accounts)) = (
                self.ctx.storage.ensure_changes(&resource_types[0]).await,
                self.ctx.storage.ensure_cache(&resource_types[1]).await,
            ) && let Err(status) = self.watch_and_sync(&secrets, &accounts).await
            {
                tracing::warn!(%status, "cannot read the token Secrets; retrying");
            }
            self.ctx.env.sleep(RETRY_DELAY).await;
        }
    }

    /// Finds the token Secrets, in the store if the cache has only the changes. Unlike a list, this
    /// skips the values that cannot be decoded.
    async fn find_all(&self, secrets: &ResourceCache) -> Result<TokenSecrets> {
        let storage = &self.ctx.storage;
        let prefix = Bytes::from(secrets.resource_type.storage_prefix(None));
        let unsynced =
            |secret: Arc<CachedObject>| is_token_secret(&secret).then(|| (name_of(&secret), None));
        if secrets.phase() == Phase::Ready {
            let (_, all) = secrets.snapshot(&prefix[..], || storage.watch_cache.applied_revision());
            return Ok(all.into_iter().filter_map(unsynced).collect());
        }
        let mut found = TokenSecrets::new();
        let mut request = RangeReq::new(KeyRange::prefix(prefix));
        request.limit = FIRST_PAGE_OBJECTS;
        loop {
            let page = storage.kv.range_page(request.clone()).await?;
            for kv in &page.kvs {
                found.extend(CachedObject::read(kv).await?.and_then(unsynced));
                request.range.start = key_after(&kv.key);
            }
            if !page.more {
                return Ok(found);
            }
        }
    }

    /// Syncs the token Secrets on every change. Returns when the watch on the Secret cache expires
    /// or terminates.
    async fn watch_and_sync(
        &self,
        secrets: &Arc<ResourceCache>,
        accounts: &Arc<ResourceCache>,
    ) -> Result<()> {
        let applied = || self.ctx.storage.watch_cache.applied_revision();
        let mut secret_changes = secrets.subscribe();
        let mut account_changes = accounts.subscribe();
        let (_, mut cursor) = secrets.cursor_at_end(applied);
        let mut token_secrets = self.find_all(secrets).await?;
        let mut refused = BTreeMap::new();
        loop {
            match cursor.advance(applied) {
                Step::Changes(changes) => {
                    for change in changes {
                        match (&change.new, &change.old) {
                            (Some(new), _) if is_token_secret(new) => {
                                _ = token_secrets.insert(name_of(new), None)
                            }
                            (_, Some(old)) => _ = token_secrets.remove(&name_of(old)),
                            _ => {}
                        }
                    }
                    continue;
                }
                Step::Idle(_) => {}
                Step::Expired | Step::Terminated => return Ok(()),
            }
            let is_leader = self.ctx.storage.kv.status().is_leader;
            let delay = if is_leader {
                self.sync_all(accounts, &mut token_secrets, &mut refused)
                    .await
            } else {
                RESYNC_INTERVAL
            };
            tokio::select! {
                _ = secret_changes.changed() => {}
                _ = account_changes.changed() => {}
                () = self.ctx.storage.kv.status_changed(self.ctx.storage.kv.status()) => {}
                () = self.ctx.env.sleep(delay) => {
                    token_secrets.values_mut().for_each(|synced| *synced = None)
                }
            }
        }
    }

    /// Syncs every Secret that is not known to be up to date. Returns when to check all again.
    /// `refused` has the time of the next attempt for each Secret that admission has refused.
    async fn sync_all(
        &self,
        accounts: &ResourceCache,
        token_secrets: &mut TokenSecrets,
        refused: &mut BTreeMap<SecretName, MonoTime>,
    ) -> Duration {
        let now = self.ctx.env.now_mono();
        refused.retain(|_, retry_at| *retry_at > now);
        let waits = refused.values().map(|retry_at| retry_at.since(now));
        let mut delay = waits.fold(RESYNC_INTERVAL, Duration::min);
        for (key, synced) in token_secrets {
            let is_unchanged = |(account, revision): &(Bytes, Revision)| {
                accounts
                    .get(account)
                    .is_some_and(|it| it.revision == *revision)
            };
            if synced.as_ref().is_some_and(is_unchanged) || refused.contains_key(key) {
                continue;
            }
            match self.sync_secret(key).await {
                Ok(account) => *synced = account,
                Err(status) => {
                    let retry_in = report_failure("serviceaccount_tokens_secret", &status);
                    if is_from_admission(&status) {
                        refused.insert(key.clone(), self.ctx.env.now_mono().plus(retry_in));
                    }
                    delay = delay.min(retry_in);
                }
            }
        }
        delay
    }

    /// Syncs one Secret. If it was already up to date, returns the key and revision of its
    /// ServiceAccount.
    async fn sync_secret(
        &self,
        (namespace, name): &SecretName,
    ) -> Result<Option<(Bytes, Revision)>> {
        let target = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "secrets"),
            namespace,
            name,
        );
        let secret = self.ctx.storage.read_for_write(&target).await?.value;
        let Some(secret) = secret.filter(|secret| secret["type"] == TOKEN_SECRET_TYPE) else {
            return Ok(None);
        };
        let text = |path: &[&str]| str_at(&secret, path).to_owned();
        let uid = text(&["metadata", "uid"]);
        let account_target = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "serviceaccounts"),
            namespace,
            &text(&["metadata", "annotations", ACCOUNT_NAME_ANNOTATION]),
        );
        let account = self.ctx.storage.read_for_write(&account_target).await?;
        let annotated_uid = text(&["metadata", "annotations", ACCOUNT_UID_ANNOTATION]);
        let account_uid = account
            .value
            .as_ref()
            .map(|account| str_at(account, &["metadata", "uid"]).to_owned());
        let Some(account_uid) =
            account_uid.filter(|uid| annotated_uid.is_empty() || annotated_uid == *uid)
        else {
            tracing::info!(
                namespace,
                name,
                account = account_target.name,
                "deleting a token Secret whose ServiceAccount no longer exists"
            );
            let delete_options = DeleteOptions {
                uid: Some(uid),
                ..DeleteOptions::default()
            };
            return match self
                .ctx
                .verbs
                .delete(
                    &server_user(),
                    &target,
                    &delete_options,
                    &controller_write_options(),
                )
                .await
            {
                Err(status) if !matches!(status.code, Code::NotFound | Code::Conflict) => {
                    Err(status)
                }
                _ => Ok(None),
            };
        };
        let data = self
            .desired_data(
                &secret,
                LegacyClaims::new(
                    namespace,
                    name,
                    ObjectRef {
                        name: account_target.name.clone(),
                        uid: account_uid.clone(),
                    },
                ),
            )
            .await?;
        let is_current = |(key, value): (&&str, &String)| str_at(&secret, &["data", key]) == value;
        if annotated_uid == account_uid && data.iter().all(is_current) {
            return Ok(Some((account_target.key(), account.revision)));
        }
        let update = Update::internal(target, move |live| {
            let mut new = live.clone();
            set_at(
                &mut new,
                &["metadata", "annotations", ACCOUNT_UID_ANNOTATION],
                json!(account_uid),
            );
            data.iter()
                .for_each(|(key, value)| set_at(&mut new, &["data", key], json!(value)));
            Ok(new)
        });
        self.ctx.update_with_admission(update).await.map(|()| None)
    }

    /// Returns the Secret's desired data, in base64. An existing token is kept as long as its
    /// signing key is known.
    async fn desired_data(
        &self,
        secret: &Value,
        claims: LegacyClaims,
    ) -> Result<BTreeMap<&'static str, String>> {
        let root_ca = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "configmaps"),
            &claims.namespace,
            ROOT_CA_CONFIG_MAP,
        );
        let root_ca = self
            .ctx
            .storage
            .read_for_write(&root_ca)
            .await?
            .value
            .ok_or_else(|| Status::not_found(&root_ca.resource_type, ROOT_CA_CONFIG_MAP))?;
        let key_set = self.issuer.signing_keys().await?;
        let old = STANDARD
            .decode(str_at(secret, &["data", "token"]))
            .ok()
            .and_then(|token| String::from_utf8(token).ok());
        let has_known_key = |token: &String| {
            let id = jsonwebtoken::decode_header(token)
                .ok()
                .and_then(|header| header.kid);
            id.is_some_and(|id| key_set.find_for_secret(&id).is_some())
        };
        let token = match old.filter(has_known_key) {
            Some(token) => token,
            None => key_set.sign(&claims, self.ctx.env.now_seconds())?,
        };
        let entries = [
            ("token", token.as_str()),
            ("ca.crt", str_at(&root_ca, &["data", "ca.crt"])),
            ("namespace", &claims.namespace),
        ];
        Ok(entries
            .into_iter()
            .map(|(key, text)| (key, STANDARD.encode(text)))
            .collect())
    }
}

fn name_of(secret: &CachedObject) -> SecretName {
    let (name, namespace) = secret.name_and_parent();
    (namespace.to_owned(), name.to_owned())
}

fn is_token_secret(secret: &CachedObject) -> bool {
    // Field 0 is `type`, the only selectable field that is specific to Secrets.
    secret.field(0) == Some(TOKEN_SECRET_TYPE)
}
