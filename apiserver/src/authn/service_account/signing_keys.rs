//! The signing keys for service account tokens. They are kept in the store, where all servers share
//! them, under a prefix that the API does not serve.
//!
//! A new key is created every month. Older keys still verify the tokens that they signed, and the
//! oldest is removed once all of its tokens have expired. Tokens in Secrets never expire, so the
//! public half of a removed key is kept. It verifies only those tokens.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header};
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::kv::{
    Compare, CompareOp, CompareTarget, Consistency, DeleteReq, KeyValue, Kv, KvError, Op, PutReq,
    RangeReq, Txn,
};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};
use parking_lot::RwLock;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData as _};
use serde::Serialize;
use tokio::sync::Mutex;

use super::imported_keys::ImportedKey;
use crate::storage::keys::SIGNING_KEYS_PREFIX;

/// The public half of a retired key is stored in base64 under the prefix, followed by this marker,
/// its creation time, a dot and its ID. Servers of earlier releases skip such entries.
const RETIRED_MARKER: &str = "retired.";
/// At one key per month, this lasts a century. Beyond it, the oldest retired key is deleted.
const MAX_RETIRED_KEYS: usize = 1_200;
/// How often a new key is created.
const ROTATION_PERIOD_SECS: i64 = 30 * 86_400;
/// A new key starts to sign only after this delay, because external verifiers may cache the JWKS
/// for an hour.
const ACTIVATION_DELAY_SECS: i64 = 2 * 3_600;
/// The maximum lifetime of a token. A key is kept at least this long after it last signs.
pub(crate) const MAX_TOKEN_TTL_SECS: i64 = 365 * 86_400;
const _: () = assert!(
    ROTATION_PERIOD_SECS * (limits::MAX_TOKEN_SIGNING_KEYS as i64 - 1)
        > MAX_TOKEN_TTL_SECS + ACTIVATION_DELAY_SECS
);
/// Cached keys are reloaded after this long, because a key may have been added or removed.
const KEY_CACHE_TTL: Duration = Duration::from_secs(10);
/// The algorithm of the keys in the store.
pub(crate) const ALGORITHM: Algorithm = Algorithm::ES256;

pub(crate) struct SigningKey {
    /// The `kid` in a token's header.
    id: String,
    created_at: i64,
    encoding_key: EncodingKey,
    /// The public key as an uncompressed point: the byte 4, followed by two 32-byte coordinates.
    point: Vec<u8>,
}

/// Why a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidKey {
    #[error(transparent)]
    Pem(#[from] rcgen::Error),
    #[error("the key must use the P-256 curve")]
    WrongCurve,
    #[error("each key must be an RSA, P-256 or P-384 key")]
    UnsupportedType,
    #[error("cannot sign with the RSA key: {0}")]
    Rsa(#[from] jsonwebtoken::errors::Error),
}

fn token_header(algorithm: Algorithm, key_id: &str) -> Header {
    Header {
        typ: None,
        kid: Some(key_id.to_owned()),
        ..Header::new(algorithm)
    }
}

impl SigningKey {
    fn from_pem(created_at: i64, pem: &str) -> Result<Self, InvalidKey> {
        let pair = KeyPair::from_pem(pem)?;
        if !pair.is_compatible(&PKCS_ECDSA_P256_SHA256) {
            return Err(InvalidKey::WrongCurve);
        }
        let point = pair.public_key_raw().to_vec();
        Ok(Self {
            id: URL_SAFE_NO_PAD.encode(CertificateParams::default().key_identifier(&pair)),
            created_at,
            encoding_key: EncodingKey::from_ec_der(pair.serialized_der()),
            point,
        })
    }

    /// Returns a signed JWT with these claims.
    fn sign(&self, claims: &impl Serialize) -> Result<String, jsonwebtoken::errors::Error> {
        let header = token_header(ALGORITHM, &self.id);
        kontiki_proto::jwt::encode(&header, claims, &self.encoding_key)
    }

    /// Returns the public key as a JSON Web Key.
    fn to_jwk(&self) -> Value {
        let coordinate = |from: usize| {
            URL_SAFE_NO_PAD.encode(self.point.get(from..from + 32).unwrap_or_default())
        };
        json!({
            "use": "sig",
            "kty": "EC",
            "kid": self.id,
            "crv": "P-256",
            "alg": "ES256",
            "x": coordinate(1),
            "y": coordinate(33),
        })
    }
}

/// The public half of a key that no longer signs.
struct RetiredKey {
    storage_key: Bytes,
    id: String,
    point: Vec<u8>,
}

impl RetiredKey {
    /// Returns `None` if the entry does not hold a retired key.
    fn from_entry(entry: &KeyValue) -> Option<Self> {
        let name = std::str::from_utf8(&entry.key).ok()?;
        let (_, id) = name
            .strip_prefix(SIGNING_KEYS_PREFIX)?
            .strip_prefix(RETIRED_MARKER)?
            .split_once('.')?;
        let point = URL_SAFE_NO_PAD.decode(&entry.value).inspect_err(
            |error| tracing::error!(name, %error, "cannot decode a retired token signing key"),
        );
        Some(Self {
            storage_key: entry.key.clone(),
            id: id.to_owned(),
            point: point.ok()?,
        })
    }
}

/// A public key that verifies tokens.
#[derive(Clone, Copy)]
pub(crate) enum PublicKey<'a> {
    /// The point of one of this cluster's keys.
    Own(&'a [u8]),
    /// Any one of these keys.
    Imported(&'a [ImportedKey]),
}

impl PublicKey<'_> {
    /// Returns whether `signature` is this key's signature of `message`.
    pub(crate) fn verify(self, message: &str, signature: &str) -> bool {
        match self {
            Self::Own(point) => {
                let key = DecodingKey::from_ec_der(point);
                kontiki_proto::jwt::verify(signature, message.as_bytes(), &key, ALGORITHM)
                    .unwrap_or(false)
            }
            Self::Imported(keys) => keys.iter().any(|key| key.verify(message, signature)),
        }
    }
}

/// All keys at one store revision, ordered from oldest to newest.
#[derive(Default)]
pub(crate) struct KeySet {
    /// An administrator's key, which signs instead of `keys`. Its public half is in `imported`.
    fixed_signer: Option<(Header, EncodingKey)>,
    keys: Vec<SigningKey>,
    retired: Vec<RetiredKey>,
    imported: Vec<ImportedKey>,
    revision: Revision,
}

impl KeySet {
    /// Creates a set from an administrator's keys, with the IDs that kube-apiserver gives them.
    pub(crate) fn fixed(
        signing_key_pem: &str,
        public_keys: &[Vec<u8>],
    ) -> Result<Self, InvalidKey> {
        let import = |der: &[u8]| ImportedKey::from_der(der).ok_or(InvalidKey::UnsupportedType);
        let pair = KeyPair::from_pem(signing_key_pem)?;
        let public = import(&pair.subject_public_key_info())?;
        let private = match public.algorithm {
            Algorithm::RS256 => EncodingKey::from_rsa_pem(signing_key_pem.as_bytes())?,
            _ => EncodingKey::from_ec_der(pair.serialized_der()),
        };
        let fixed_signer = Some((token_header(public.algorithm, &public.id), private));
        let mut imported = vec![public];
        for der in public_keys {
            let key = import(der)?;
            if imported.iter().all(|known| known.id != key.id) {
                imported.push(key);
            }
        }
        Ok(Self {
            fixed_signer,
            imported,
            ..Self::default()
        })
    }

    /// Finds a key that is not retired.
    pub(crate) fn find(&self, id: &str) -> Option<PublicKey<'_>> {
        self.keys
            .iter()
            .find(|key| key.id == id)
            .map(|key| PublicKey::Own(&key.point))
            .or_else(|| {
                // Tokens from before Kubernetes 1.16 name no key.
                let is_imported = self
                    .imported
                    .iter()
                    .any(|key| id.is_empty() || key.id == id);
                is_imported.then_some(PublicKey::Imported(&self.imported))
            })
    }

    /// Returns whether tokens may have other algorithms than [`ALGORITHM`]. That is assumed until
    /// the keys are loaded.
    pub(crate) fn may_have_imported_keys(&self) -> bool {
        !self.imported.is_empty() || self.revision == Revision::ZERO
    }

    /// Finds a key for a token that is stored in a Secret. The key may be retired.
    pub(crate) fn find_for_secret(&self, id: &str) -> Option<PublicKey<'_>> {
        self.find(id).or_else(|| {
            self.retired
                .iter()
                .find(|key| key.id == id)
                .map(|key| PublicKey::Own(&key.point))
        })
    }

    /// Returns the key that signs now: the newest one whose activation delay has passed, or else
    /// the oldest.
    fn active_key(&self, now: i64) -> Option<&SigningKey> {
        self.keys
            .iter()
            .rfind(|key| key.created_at + ACTIVATION_DELAY_SECS <= now)
            .or(self.keys.first())
    }

    /// Returns a JWT with these claims, signed with the active key.
    pub(crate) fn sign(&self, claims: &impl Serialize, now: i64) -> Result<String, Status> {
        let signed = match (&self.fixed_signer, self.active_key(now)) {
            (Some((header, key)), _) => kontiki_proto::jwt::encode(header, claims, key),
            (None, Some(key)) => key.sign(claims),
            (None, None) => return Err(Status::internal("no token signing key is available")),
        };
        signed.map_err(|error| Status::internal(&error.to_string()))
    }

    /// Returns the public keys as JSON Web Keys.
    pub(crate) fn to_jwks(&self) -> Vec<Value> {
        let imported = self.imported.iter().map(|key| key.jwk.clone());
        self.keys
            .iter()
            .map(SigningKey::to_jwk)
            .chain(imported)
            .collect()
    }

    fn needs_rotation(&self, now: i64) -> bool {
        self.keys
            .last()
            .is_none_or(|newest| newest.created_at + ROTATION_PERIOD_SECS <= now)
    }
}

/// This server's cache of the signing keys.
#[derive(Default)]
pub(crate) struct KeyCache {
    /// Replaces the keys in the store, and is never rotated.
    pub(super) fixed: Option<Arc<KeySet>>,
    cached: RwLock<(Arc<KeySet>, Option<MonoTime>)>,
    /// Counts the calls to `refresh`.
    refresh_requests: AtomicU64,
    /// Serializes reads of the store. Holds the value of `refresh_requests` that the last read
    /// satisfied.
    refresh_lock: Mutex<u64>,
}

fn now_secs(env: &dyn Env) -> i64 {
    env.now_wall().0.div_euclid(1_000)
}

impl KeyCache {
    pub(super) fn signing_algorithm(&self) -> Algorithm {
        let signer = self
            .fixed
            .as_ref()
            .and_then(|keys| keys.fixed_signer.as_ref());
        signer.map_or(ALGORITHM, |(header, _)| header.alg)
    }

    fn snapshot(&self) -> (Arc<KeySet>, Option<MonoTime>) {
        self.cached.read().clone()
    }

    /// Returns the cached keys, and reloads them if they have expired. Falls back to the expired
    /// keys if the store is unavailable or another reload is in progress.
    pub(crate) async fn get(&self, kv: &dyn Kv, env: &dyn Env) -> Arc<KeySet> {
        if let Some(fixed) = &self.fixed {
            return fixed.clone();
        }
        let (key_set, loaded_at) = self.snapshot();
        if loaded_at.is_some_and(|loaded_at| env.now_mono().since(loaded_at) < KEY_CACHE_TTL) {
            return key_set;
        }
        let Ok(_guard) = self.refresh_lock.try_lock() else {
            return key_set;
        };
        self.load(kv, env, Consistency::Serializable)
            .await
            .unwrap_or(key_set)
    }

    /// Reads the current keys from the store. Callers that arrive during a read share the next one.
    pub(crate) async fn refresh(&self, kv: &dyn Kv, env: &dyn Env) -> Result<Arc<KeySet>, KvError> {
        if let Some(fixed) = &self.fixed {
            return Ok(fixed.clone());
        }
        let ticket = self.refresh_requests.fetch_add(1, Ordering::SeqCst) + 1;
        let mut served = self.refresh_lock.lock().await;
        if *served >= ticket {
            return Ok(self.snapshot().0);
        }
        let requested = self.refresh_requests.load(Ordering::SeqCst);
        let key_set = self.load(kv, env, Consistency::Linearizable).await?;
        *served = requested;
        Ok(key_set)
    }

    /// Returns a key set that can sign. Creates a new key first if one is due.
    pub(crate) async fn get_for_signing(
        &self,
        kv: &dyn Kv,
        env: &dyn Env,
    ) -> Result<Arc<KeySet>, KvError> {
        let key_set = self.get(kv, env).await;
        if self.fixed.is_some() || !key_set.needs_rotation(now_secs(env)) {
            return Ok(key_set);
        }
        let key_set = self.refresh(kv, env).await?;
        if !key_set.needs_rotation(now_secs(env)) {
            return Ok(key_set);
        }
        add_key(kv, env, &key_set).await?;
        self.refresh(kv, env).await
    }

    async fn load(
        &self,
        kv: &dyn Kv,
        env: &dyn Env,
        consistency: Consistency,
    ) -> Result<Arc<KeySet>, KvError> {
        let response = kv
            .range(RangeReq {
                consistency,
                ..RangeReq::new(key_range())
            })
            .await?;
        let keys = response.kvs.iter().filter_map(|kv| {
            let name = String::from_utf8_lossy(&kv.key);
            let created_at = name.strip_prefix(SIGNING_KEYS_PREFIX)?.parse().ok()?;
            let key = SigningKey::from_pem(
                created_at,
                std::str::from_utf8(&kv.value).unwrap_or_default(),
            );
            key.inspect_err(
                |error| tracing::error!(%name, %error, "cannot load a token signing key"),
            )
            .ok()
        });
        let retired = response
            .kvs
            .iter()
            .filter_map(RetiredKey::from_entry)
            .collect();
        let key_set = Arc::new(KeySet {
            fixed_signer: None,
            keys: keys.collect(),
            retired,
            imported: response
                .kvs
                .iter()
                .filter_map(ImportedKey::from_entry)
                .collect(),
            revision: response.revision,
        });
        *self.cached.write() = (key_set.clone(), Some(env.now_mono()));
        Ok(key_set)
    }
}

fn key_range() -> KeyRange {
    KeyRange::prefix(Bytes::from_static(SIGNING_KEYS_PREFIX.as_bytes()))
}

/// Adds a new key and retires the oldest ones, unless another server has changed the keys since
/// `key_set` was read.
async fn add_key(kv: &dyn Kv, env: &dyn Env, key_set: &KeySet) -> Result<(), KvError> {
    let pair = KeyPair::generate()
        .map_err(|e| KvError::Internal(format!("cannot generate a token signing key: {e}")))?;
    let storage_key =
        |created_at: i64| Bytes::from(format!("{SIGNING_KEYS_PREFIX}{created_at:010}"));
    // The new key must sort last even if the clock has been set back.
    let created_at = now_secs(env).max(
        key_set
            .keys
            .last()
            .map_or(0, |newest| newest.created_at + 1),
    );
    let put = |key: Bytes, value: String| {
        Op::Put(PutReq {
            key,
            value: value.into(),
            ..PutReq::default()
        })
    };
    let delete = |key: Bytes| {
        Op::Delete(DeleteReq {
            range: KeyRange::single(key),
            prev_kv: false,
        })
    };
    let mut success = vec![put(storage_key(created_at), pair.serialize_pem())];
    let retiring = (key_set.keys.len() + 1).saturating_sub(limits::MAX_TOKEN_SIGNING_KEYS);
    for key in key_set.keys.iter().take(retiring) {
        success.push(delete(storage_key(key.created_at)));
        success.push(put(
            format!(
                "{SIGNING_KEYS_PREFIX}{RETIRED_MARKER}{:010}.{}",
                key.created_at, key.id
            )
            .into(),
            URL_SAFE_NO_PAD.encode(&key.point),
        ));
    }
    let surplus = (key_set.retired.len() + retiring).saturating_sub(MAX_RETIRED_KEYS);
    success.extend(
        key_set
            .retired
            .iter()
            .take(surplus)
            .map(|key| delete(key.storage_key.clone())),
    );
    let unchanged = Compare {
        range: key_range(),
        target: CompareTarget::Mod(key_set.revision.next()),
        op: CompareOp::Less,
    };
    let txn = Txn {
        compare: vec![unchanged],
        success,
        failure: Vec::new(),
    };
    if kv.txn(txn, None).await?.succeeded {
        tracing::info!("created a new service account token signing key");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicI64;

    use kontiki_base::BoxFuture;
    use kontiki_base::env::{Task, WallMs};
    use kontiki_mvcc::LocalKv;
    use kontiki_proto::env::SystemEnv;

    use super::*;

    /// An environment whose clock, in seconds, the test sets.
    struct ManualClock(SystemEnv, AtomicI64);

    impl Env for ManualClock {
        fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
            self.0.spawn(name, task)
        }

        fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
            self.0.sleep(d)
        }

        fn now_mono(&self) -> MonoTime {
            MonoTime(Duration::from_secs(
                self.1.load(Ordering::Relaxed).unsigned_abs(),
            ))
        }

        fn now_wall(&self) -> WallMs {
            WallMs(self.1.load(Ordering::Relaxed) * 1_000)
        }

        fn random_u64(&self) -> u64 {
            self.0.random_u64()
        }
    }

    fn key_ids(key_set: &KeySet) -> Vec<String> {
        key_set.keys.iter().map(|key| key.id.clone()).collect()
    }

    #[tokio::test]
    async fn servers_share_their_keys() {
        let kv = LocalKv::new();
        let env = ManualClock(SystemEnv::new(), AtomicI64::new(1_000));
        let first_server = KeyCache::default();
        let second_server = KeyCache::default();
        let (first, second) = tokio::join!(
            first_server.get_for_signing(&kv, &env),
            second_server.get_for_signing(&kv, &env)
        );
        let first = first.unwrap();
        assert_eq!(
            (key_ids(&first).len(), key_ids(&first)),
            (1, key_ids(&second.unwrap()))
        );
        add_key(&kv, &env, &first).await.unwrap();
        add_key(&kv, &env, &first).await.unwrap();
        let both = second_server.refresh(&kv, &env).await.unwrap();
        assert_eq!(
            (key_ids(&both).len(), &key_ids(&both)[0]),
            (2, &key_ids(&first)[0]),
            "the second add should lose the race"
        );
        assert_eq!(
            key_ids(&*first_server.get(&kv, &env).await),
            key_ids(&first),
            "the keys should still be cached"
        );
        env.1.fetch_add(10, Ordering::Relaxed);
        assert_eq!(key_ids(&*first_server.get(&kv, &env).await), key_ids(&both));
    }

    #[tokio::test]
    async fn rotated_keys_outlive_their_tokens() {
        let kv = LocalKv::new();
        let env = ManualClock(SystemEnv::new(), AtomicI64::new(1_000));
        let keys = KeyCache::default();
        let mut last_signed = std::collections::BTreeMap::new();
        for day in 0..1_000 {
            let now = env.1.fetch_add(86_400, Ordering::Relaxed) + 86_400;
            let key_set = keys.get_for_signing(&kv, &env).await.unwrap();
            assert!(key_set.keys.len() <= limits::MAX_TOKEN_SIGNING_KEYS);
            let signer = key_set.active_key(now).unwrap();
            assert!(
                key_set.keys.len() == 1 || now - signer.created_at >= ACTIVATION_DELAY_SECS,
                "a key should sign only after its activation delay"
            );
            last_signed.insert(signer.id.clone(), now);
            let needed = last_signed
                .iter()
                .filter(|(_, signed)| **signed + MAX_TOKEN_TTL_SECS >= now);
            needed.for_each(|(id, _)| assert!(key_set.find(id).is_some(), "day {day}"));
        }
        assert!(last_signed.len() > 30, "{}", last_signed.len());
        let key_set = keys.refresh(&kv, &env).await.unwrap();
        assert!(
            last_signed
                .keys()
                .all(|id| key_set.find_for_secret(id).is_some()),
            "tokens in Secrets outlive the rotation"
        );
        assert!(
            last_signed.keys().any(|id| key_set.find(id).is_none()),
            "retired keys verify no other tokens"
        );
    }

    #[tokio::test]
    async fn key_verifies_only_its_own_signatures() {
        let kv = LocalKv::new();
        let env = SystemEnv::new();
        let keys = KeyCache::default();
        let key_set = keys.get_for_signing(&kv, &env).await.unwrap();
        let token = key_set.sign(&json!({"a": 1}), now_secs(&env)).unwrap();
        let (message, signature) = token.rsplit_once('.').unwrap();
        let header = jsonwebtoken::decode_header(&token).unwrap();
        let key = key_set.find(&header.kid.unwrap()).unwrap();
        assert!(key.verify(message, signature));
        assert!(!key.verify(&message.replace('e', "f"), signature) && !key.verify(message, "junk"));
    }
}
