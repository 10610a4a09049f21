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
use kontiki_base::{Code, Revision};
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
use crate::storage::cache::resource::{ResourceCache, Step};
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

/// The revisions of a Secret and its ServiceAccount when the Secret was last found up to date.
struct SyncedRevisions {
    secret: Revision,
    account: (Bytes, Revision),
}

/// All token Secrets by storage key. `None` marks one that needs a sync.
type TokenSecrets = BTreeMap<Bytes, Option<SyncedRevisions>>;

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
                self.ctx.storage.ensure_cache(&resource_types[0]).await,
                self.ctx.storage.ensure_cache(&resource_types[1]).await,
            ) {
                self.watch_and_sync(&secrets, &accounts).await;
            }
            self.ctx.env.sleep(RETRY_DELAY).await;
        }
    }

    /// Syncs the token Secrets on every change. Returns when the watch on the Secret cache expires
    /// or terminates.
    async fn watch_and_sync(&self, secrets: &Arc<ResourceCache>, accounts: &Arc<ResourceCache>) {
        let applied = || self.ctx.storage.watch_cache.applied_revision();
        let mut secret_changes = secrets.subscribe();
        let mut account_changes = accounts.subscribe();
        let (_, existing, mut cursor) = secrets.snapshot_with_cursor(
            secrets.resource_type.storage_prefix(None).as_bytes(),
            applied,
        );
        let mut token_secrets: TokenSecrets = existing
            .iter()
            .filter(|secret| is_token_secret(secret))
            .map(|secret| (secret.key.clone(), None))
            .collect();
        drop(existing);
        let mut refused = BTreeMap::new();
        loop {
            match cursor.advance(applied) {
                Step::Changes(changes) => {
                    for change in changes {
                        match (&change.new, &change.old) {
                            (Some(new), _) if is_token_secret(new) => {
                                _ = token_secrets.insert(new.key.clone(), None)
                            }
                            (_, Some(old)) => _ = token_secrets.remove(&old.key),
                            _ => {}
                        }
                    }
                    continue;
                }
                Step::Idle(_) => {}
                Step::Expired | Step::Terminated => return,
            }
            let is_leader = self.ctx.storage.kv.status().is_leader;
            let delay = if is_leader {
                self.sync_all(secrets, accounts, &mut token_secrets, &mut refused)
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
        secrets: &ResourceCache,
        accounts: &ResourceCache,
        token_secrets: &mut TokenSecrets,
        refused: &mut BTreeMap<Bytes, MonoTime>,
    ) -> Duration {
        let now = self.ctx.env.now_mono();
        refused.retain(|_, retry_at| *retry_at > now);
        let waits = refused.values().map(|retry_at| retry_at.since(now));
        let mut delay = waits.fold(RESYNC_INTERVAL, Duration::min);
        for (key, synced) in token_secrets {
            let Some(secret) = secrets.get(key) else {
                continue;
            };
            let is_unchanged = |s: &SyncedRevisions| {
                s.secret == secret.revision
                    && accounts
                        .get(&s.account.0)
                        .is_some_and(|a| a.revision == s.account.1)
            };
            if synced.as_ref().is_some_and(is_unchanged) || refused.contains_key(key) {
                continue;
            }
            match self.sync_secret(&secret).await {
                Ok(account) => {
                    *synced = account.map(|account| SyncedRevisions {
                        secret: secret.revision,
                        account,
                    })
                }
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
    async fn sync_secret(&self, secret: &CachedObject) -> Result<Option<(Bytes, Revision)>> {
        let secret = secret.value();
        let text = |path: &[&str]| str_at(&secret, path).to_owned();
        let [name, namespace, uid] =
            ["name", "namespace", "uid"].map(|field| text(&["metadata", field]));
        let target = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "secrets"),
            &namespace,
            &name,
        );
        let account_target = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "serviceaccounts"),
            &namespace,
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
                    &namespace,
                    &name,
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

fn is_token_secret(secret: &CachedObject) -> bool {
    // Field 0 is `type`, the only selectable field that is specific to Secrets.
    secret.field(0) == Some(TOKEN_SECRET_TYPE)
}
