//! Secrets of the type `kubernetes.io/service-account-token`: whoever makes one for an account gets a token in it that counts as long as both
//! are there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kontiki_base::{Code, Revision};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::status::Status;
use kontiki_registry::val::{put, str_at};
use serde_json::{Value, json};

use super::claims::{Lasting, Named};
use crate::bootstrap::{options, server_user};
use crate::cache::change::Cached;
use crate::cache::row::{RowCache, Step};
use crate::core::Core;
use crate::error::Result;
use crate::verbs::Target;
use crate::verbs::update::Update;

const TYPE: &str = "kubernetes.io/service-account-token";
/// Annotations that say whose token it is. The second one is ours.
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// Where every namespace has the authority that has signed the API's certificate.
const ROOT_CA: &str = "kube-root-ca.crt";

/// Wait before what is not finished is looked at again.
const RETRY: Duration = Duration::from_secs(1);
/// Everything is looked at this often: a key may have gone that has signed a token.
const EVERY: Duration = Duration::from_secs(3_600);

/// The secret and the account of a token at which there was nothing to do.
struct Settled {
    secret: Revision,
    account: (Bytes, Revision),
}

/// All secrets of the type, by key.
type Known = BTreeMap<Bytes, Option<Settled>>;

/// Fills secrets until the server ends. The one that leads the store does it.
pub(crate) async fn run(core: Arc<Core>) {
    let rows = ["secrets", "serviceaccounts"].map(|plural| core.builtin("", "v1", plural));
    loop {
        if let (Some(secrets), Some(accounts)) = (core.cache(&rows[0]).await, core.cache(&rows[1]).await) {
            follow(&core, &secrets, &accounts).await;
        }
        core.env.sleep(RETRY).await;
    }
}

fn holds_token(secret: &Cached) -> bool {
    // The one field that selectors of secrets may name.
    secret.field(0) == Some(TYPE)
}

/// Until one of the caches cannot go on.
async fn follow(core: &Arc<Core>, secrets: &Arc<RowCache>, accounts: &Arc<RowCache>) {
    let applied = || core.hub.applied();
    let (mut one, mut other) = (secrets.subscribe(), accounts.subscribe());
    let (_, present, mut cursor) = secrets.snapshot_and_follow(secrets.row.storage_prefix(None).as_bytes(), applied);
    let mut known: Known = present.iter().filter(|secret| holds_token(secret)).map(|secret| (secret.key.clone(), None)).collect();
    drop(present);
    loop {
        match cursor.step(applied) {
            Step::Changes(changes) => {
                for change in changes {
                    match (&change.new, &change.old) {
                        (Some(new), _) if holds_token(new) => _ = known.insert(new.key.clone(), None),
                        (_, Some(old)) => _ = known.remove(&old.key),
                        _ => {}
                    }
                }
                continue;
            }
            Step::Idle(_) => {}
            Step::Lost | Step::Over => return,
        }
        let leads = core.kv.status().is_leader;
        let pause = if leads && !settle_all(core, secrets, accounts, &mut known).await { RETRY } else { EVERY };
        tokio::select! {
            _ = one.changed() => {}
            _ = other.changed() => {}
            () = core.kv.status_changed(core.kv.status()) => {}
            () = core.env.sleep(pause) => known.values_mut().for_each(|settled| *settled = None),
        }
    }
}

/// Whether all that there was to do could be done.
async fn settle_all(core: &Core, secrets: &RowCache, accounts: &RowCache, known: &mut Known) -> bool {
    let mut done = true;
    for (key, settled) in known {
        let Some(secret) = secrets.get(key) else { continue };
        let same = |s: &Settled| s.secret == secret.revision && accounts.get(&s.account.0).is_some_and(|a| a.revision == s.account.1);
        if settled.as_ref().is_some_and(same) {
            continue;
        }
        match settle(core, &secret).await {
            Ok(account) => *settled = account.map(|account| Settled { secret: secret.revision, account }),
            Err(status) => {
                tracing::debug!(%status, secret = %String::from_utf8_lossy(key), "the token of a secret is not in place");
                done = false;
            }
        }
    }
    done
}

/// One look at one secret. Gives its account if there is nothing to do.
async fn settle(core: &Core, secret: &Cached) -> Result<Option<(Bytes, Revision)>> {
    let secret = secret.value();
    let text = |path: &[&str]| str_at(&secret, path).to_owned();
    let [name, namespace, uid] = ["name", "namespace", "uid"].map(|field| text(&["metadata", field]));
    let target = Target::of(&core.builtin("", "v1", "secrets"), &namespace, &name);
    let of = Target::of(&core.builtin("", "v1", "serviceaccounts"), &namespace, &text(&["metadata", "annotations", ACCOUNT]));
    let account = core.read_for_write(&of).await?;
    let stated = text(&["metadata", "annotations", ACCOUNT_UID]);
    let account_uid = account.value.as_ref().map(|account| str_at(account, &["metadata", "uid"]).to_owned());
    let Some(account_uid) = account_uid.filter(|uid| stated.is_empty() || stated == *uid) else {
        tracing::info!(namespace, name, account = of.name, "a secret goes with the service account whose token it holds");
        let how = DeleteOptions { uid: Some(uid), ..DeleteOptions::default() };
        return match core.delete(&server_user(), &target, &how, &options()).await {
            Err(status) if !matches!(status.code, Code::NotFound | Code::Conflict) => Err(status),
            _ => Ok(None),
        };
    };
    let data = data(core, &secret, Lasting::new(&namespace, &name, Named { name: of.name.clone(), uid: account_uid.clone() })).await?;
    let is_there = |(key, value): (&&str, &String)| str_at(&secret, &["data", key]) == value;
    if stated == account_uid && data.iter().all(is_there) {
        return Ok(Some((of.key(), account.revision)));
    }
    let update = Update::own(target, move |live| {
        let mut new = live.clone();
        put(&mut new, &["metadata", "annotations", ACCOUNT_UID], json!(account_uid));
        data.iter().for_each(|(key, value)| put(&mut new, &["data", key], json!(value)));
        Ok(new)
    });
    core.update(&server_user(), &update, &options()).await.map(|_| None)
}

/// What the secret is to hold, in Base64. A token that is there stays, as long as its key does.
async fn data(core: &Core, secret: &Value, claims: Lasting) -> Result<BTreeMap<&'static str, String>> {
    let authority = Target::of(&core.builtin("", "v1", "configmaps"), &claims.namespace, ROOT_CA);
    let authority = core.read_for_write(&authority).await?.value.ok_or_else(|| Status::not_found(&authority.row, ROOT_CA))?;
    let ring = core.issuer.keys.signing(&*core.kv, &*core.env).await?;
    let old = STANDARD.decode(str_at(secret, &["data", "token"])).ok().and_then(|token| String::from_utf8(token).ok());
    let known = |token: &String| {
        let id = jsonwebtoken::decode_header(token).ok().and_then(|header| header.kid);
        id.is_some_and(|id| ring.find_for_secret(&id).is_some())
    };
    let token = match old.filter(known) {
        Some(token) => token,
        None => ring.sign(&claims, core.now_seconds())?,
    };
    let texts = [("token", token.as_str()), ("ca.crt", str_at(&authority, &["data", "ca.crt"])), ("namespace", &claims.namespace)];
    Ok(texts.into_iter().map(|(key, text)| (key, STANDARD.encode(text))).collect())
}
