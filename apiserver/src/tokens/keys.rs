//! The keys that sign tokens. They lie in the store, where every server finds them, and beside its objects: the API does not serve them.
//!
//! Every month there is a new one. Older ones still verify what they have signed, and the oldest goes when all of that has ended.
//! Tokens in Secrets never expire, so the public half of a key that goes is kept. It verifies those tokens and no others.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header};
use kontiki_base::env::{Env, Mono};
use kontiki_base::kv::{Compare, CompareOp, CompareTarget, Consistency, DeleteReq, KeyValue, Kv, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_registry::status::Status;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;

/// Each key is a PEM under this prefix and the second in which it was made, of ten digits.
pub(crate) const PREFIX: &str = "/registry/tokenkeys/";
/// The public half of a retired key is stored, in base64, under the prefix, this word, the second in which it was made, a dot, and its
/// ID. Servers of earlier releases skip such entries.
const RETIRED: &str = "retired.";
/// At one key a month this is a century. Beyond it the oldest is deleted.
const MAX_RETIRED_KEYS: usize = 1_200;
/// A key is followed by the next one after so many seconds…
const MONTH: i64 = 30 * 86_400;
/// …which signs when others who verify tokens have had time to learn of it: they may keep the list of keys for an hour.
const KNOWN_AFTER: i64 = 2 * 3_600;
/// No token lives longer, in seconds: its key is there as long.
pub(super) const LONGEST_LIFE: i64 = 365 * 86_400;
const _: () = assert!(MONTH * (limits::TOKEN_KEYS as i64 - 1) > LONGEST_LIFE + KNOWN_AFTER);
/// Keys that were read longer ago are read again: one may have been added, or taken away.
const FRESH: Duration = Duration::from_secs(10);
/// The one algorithm.
pub(super) const ALGORITHM: Algorithm = Algorithm::ES256;

/// A key.
pub(super) struct Key {
    /// What tokens call it.
    id: String,
    made: i64,
    signs: EncodingKey,
    /// The public key: a point, as 4 and two numbers of 32 bytes.
    point: Vec<u8>,
}

impl Key {
    fn from_pem(made: i64, pem: &str) -> Result<Self, String> {
        let pair = KeyPair::from_pem(pem).map_err(|e| e.to_string())?;
        if !pair.is_compatible(&PKCS_ECDSA_P256_SHA256) {
            return Err("a key on the curve P-256 is needed".into());
        }
        let point = pair.public_key_raw().to_vec();
        Ok(Self {
            id: URL_SAFE_NO_PAD.encode(CertificateParams::default().key_identifier(&pair)),
            made,
            signs: EncodingKey::from_ec_der(pair.serialized_der()),
            point,
        })
    }

    /// A signed token.
    fn sign(&self, claims: &impl Serialize) -> Result<String, jsonwebtoken::errors::Error> {
        let header = Header { typ: None, kid: Some(self.id.clone()), ..Header::new(ALGORITHM) };
        jsonwebtoken::encode(&header, claims, &self.signs)
    }

    /// Its public part, as a JSON Web Key.
    fn public(&self) -> Value {
        let number = |from: usize| URL_SAFE_NO_PAD.encode(self.point.get(from..from + 32).unwrap_or_default());
        json!({"use": "sig", "kty": "EC", "kid": self.id, "crv": "P-256", "alg": "ES256", "x": number(1), "y": number(33)})
    }
}

/// The public half of a key that no longer signs.
struct RetiredKey {
    /// Its key in the store.
    entry: Bytes,
    id: String,
    point: Vec<u8>,
}

impl RetiredKey {
    /// `None` if the entry is not that of a retired key.
    fn read(entry: &KeyValue) -> Option<Self> {
        let name = std::str::from_utf8(&entry.key).ok()?;
        let (_, id) = name.strip_prefix(PREFIX)?.strip_prefix(RETIRED)?.split_once('.')?;
        let point = URL_SAFE_NO_PAD.decode(&entry.value).inspect_err(|error| tracing::error!(name, %error, "unreadable retired token key"));
        Some(Self { entry: entry.key.clone(), id: id.to_owned(), point: point.ok()? })
    }
}

/// A public key that verifies tokens.
#[derive(Clone, Copy)]
pub(super) struct PublicKey<'a>(&'a [u8]);

impl PublicKey<'_> {
    /// Whether this key has signed a message.
    pub(super) fn has_signed(self, message: &str, signature: &str) -> bool {
        jsonwebtoken::crypto::verify(signature, message.as_bytes(), &DecodingKey::from_ec_der(self.0), ALGORITHM).unwrap_or(false)
    }
}

/// All keys, the newest last, as the store had them at a revision.
#[derive(Default)]
pub(super) struct Ring {
    keys: Vec<Key>,
    retired: Vec<RetiredKey>,
    at: Revision,
}

impl Ring {
    /// The key with this ID, among those that verify every token.
    pub(super) fn find(&self, id: &str) -> Option<PublicKey<'_>> {
        self.keys.iter().find(|key| key.id == id).map(|key| PublicKey(&key.point))
    }

    /// The key with this ID, for a token that is stored in a Secret: it may be retired.
    pub(super) fn find_for_secret(&self, id: &str) -> Option<PublicKey<'_>> {
        self.find(id).or_else(|| self.retired.iter().find(|key| key.id == id).map(|key| PublicKey(&key.point)))
    }

    /// The key that signs now: the newest that others know.
    fn signer(&self, now: i64) -> Option<&Key> {
        self.keys.iter().rfind(|key| key.made + KNOWN_AFTER <= now).or(self.keys.first())
    }

    /// A signed token.
    pub(super) fn sign(&self, claims: &impl Serialize, now: i64) -> Result<String, Status> {
        let key = self.signer(now).ok_or_else(|| Status::internal("there is no key for tokens"))?;
        key.sign(claims).map_err(|error| Status::internal(&error.to_string()))
    }

    /// The public parts of all keys.
    pub(super) fn public(&self) -> Vec<Value> {
        self.keys.iter().map(Key::public).collect()
    }

    fn is_due(&self, now: i64) -> bool {
        self.keys.last().is_none_or(|newest| newest.made + MONTH <= now)
    }
}

/// The keys as far as they are known.
#[derive(Default)]
pub(super) struct Keys {
    known: RwLock<(Arc<Ring>, Option<Mono>)>,
    /// Number of those who wanted to know what the store has now.
    asked: AtomicU64,
    /// The store is asked by one at a time. Holds how many of them the last answer was for.
    answered: Mutex<u64>,
}

fn now(env: &dyn Env) -> i64 {
    env.now_wall().0.div_euclid(1_000)
}

impl Keys {
    fn known(&self) -> (Arc<Ring>, Option<Mono>) {
        self.known.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The keys, not much older than those of the store, unless it does not answer.
    pub(super) async fn ring(&self, kv: &dyn Kv, env: &dyn Env) -> Arc<Ring> {
        let (ring, read) = self.known();
        if read.is_some_and(|read| env.now_mono().since(read) < FRESH) {
            return ring;
        }
        let Ok(_turn) = self.answered.try_lock() else { return ring };
        self.read(kv, env, Consistency::Serializable).await.unwrap_or(ring)
    }

    /// The keys that the store has now. Those who ask while somebody reads share the next answer.
    pub(super) async fn newest(&self, kv: &dyn Kv, env: &dyn Env) -> Result<Arc<Ring>, KvError> {
        let own = self.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let mut answered = self.answered.lock().await;
        if *answered >= own {
            return Ok(self.known().0);
        }
        let asked = self.asked.load(Ordering::SeqCst);
        let ring = self.read(kv, env, Consistency::Linearizable).await?;
        *answered = asked;
        Ok(ring)
    }

    /// The keys, with one that signs. A new one is made when it is time.
    pub(super) async fn signing(&self, kv: &dyn Kv, env: &dyn Env) -> Result<Arc<Ring>, KvError> {
        let ring = self.ring(kv, env).await;
        if !ring.is_due(now(env)) {
            return Ok(ring);
        }
        let ring = self.newest(kv, env).await?;
        if !ring.is_due(now(env)) {
            return Ok(ring);
        }
        add(kv, env, &ring).await?;
        self.newest(kv, env).await
    }

    async fn read(&self, kv: &dyn Kv, env: &dyn Env, consistency: Consistency) -> Result<Arc<Ring>, KvError> {
        let found = kv.range(RangeReq { consistency, ..RangeReq::new(all()) }).await?;
        let keys = found.kvs.iter().filter_map(|kv| {
            let name = String::from_utf8_lossy(&kv.key);
            let made = name.strip_prefix(PREFIX)?.parse().ok()?;
            let key = Key::from_pem(made, std::str::from_utf8(&kv.value).unwrap_or_default());
            key.inspect_err(|error| tracing::error!(%name, %error, "a key for tokens cannot be used")).ok()
        });
        let retired = found.kvs.iter().filter_map(RetiredKey::read).collect();
        let ring = Arc::new(Ring { keys: keys.collect(), retired, at: found.revision });
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = (ring.clone(), Some(env.now_mono()));
        Ok(ring)
    }
}

fn all() -> KeyRange {
    KeyRange::prefix(Bytes::from_static(PREFIX.as_bytes()))
}

/// Adds a key to those that are known, unless another server has done so meanwhile.
async fn add(kv: &dyn Kv, env: &dyn Env, ring: &Ring) -> Result<(), KvError> {
    let pair = KeyPair::generate().map_err(|e| KvError::Internal(format!("no key for tokens can be made: {e}")))?;
    let at = |made: i64| Bytes::from(format!("{PREFIX}{made:010}"));
    // Clocks may have been set back.
    let made = now(env).max(ring.keys.last().map_or(0, |newest| newest.made + 1));
    let put = |key: Bytes, value: String| Op::Put(PutReq { key, value: value.into(), ..PutReq::default() });
    let delete = |key: Bytes| Op::Delete(DeleteReq { range: KeyRange::single(key), prev_kv: false });
    let mut success = vec![put(at(made), pair.serialize_pem())];
    let retiring = (ring.keys.len() + 1).saturating_sub(limits::TOKEN_KEYS);
    for key in ring.keys.iter().take(retiring) {
        success.push(delete(at(key.made)));
        success.push(put(format!("{PREFIX}{RETIRED}{:010}.{}", key.made, key.id).into(), URL_SAFE_NO_PAD.encode(&key.point)));
    }
    let surplus = (ring.retired.len() + retiring).saturating_sub(MAX_RETIRED_KEYS);
    success.extend(ring.retired.iter().take(surplus).map(|key| delete(key.entry.clone())));
    let unchanged = Compare { range: all(), target: CompareTarget::Mod(ring.at.next()), op: CompareOp::Less };
    let txn = Txn { compare: vec![unchanged], success, failure: Vec::new() };
    if kv.txn(txn, None).await?.succeeded {
        tracing::info!("made a key for the tokens of service accounts");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_base::BoxFuture;
    use kontiki_base::env::{Task, WallMs};
    use kontiki_mvcc::LocalKv;
    use kontiki_proto::env::SystemEnv;
    use std::sync::atomic::AtomicI64;

    /// A clock that is moved by hand, in seconds.
    struct Clock(SystemEnv, AtomicI64);

    impl Env for Clock {
        fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
            self.0.spawn(name, task)
        }

        fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
            self.0.sleep(d)
        }

        fn now_mono(&self) -> Mono {
            Mono(Duration::from_secs(self.1.load(Ordering::Relaxed).unsigned_abs()))
        }

        fn now_wall(&self) -> WallMs {
            WallMs(self.1.load(Ordering::Relaxed) * 1_000)
        }

        fn random_u64(&self) -> u64 {
            self.0.random_u64()
        }
    }

    fn ids(ring: &Ring) -> Vec<String> {
        ring.keys.iter().map(|key| key.id.clone()).collect()
    }

    #[tokio::test]
    async fn servers_share_their_keys() {
        let (kv, env) = (LocalKv::new(), Clock(SystemEnv::new(), AtomicI64::new(1_000)));
        let (one, two) = (Keys::default(), Keys::default());
        let (first, second) = tokio::join!(one.signing(&kv, &env), two.signing(&kv, &env));
        let first = first.unwrap();
        assert_eq!((ids(&first).len(), ids(&first)), (1, ids(&second.unwrap())));
        add(&kv, &env, &first).await.unwrap();
        add(&kv, &env, &first).await.unwrap();
        let both = two.newest(&kv, &env).await.unwrap();
        assert_eq!((ids(&both).len(), &ids(&both)[0]), (2, &ids(&first)[0]), "who is second adds none");
        assert_eq!(ids(&*one.ring(&kv, &env).await), ids(&first), "known for a while");
        env.1.fetch_add(10, Ordering::Relaxed);
        assert_eq!(ids(&*one.ring(&kv, &env).await), ids(&both));
    }

    #[tokio::test]
    async fn keys_follow_one_another_and_outlive_what_they_signed() {
        let (kv, env, keys) = (LocalKv::new(), Clock(SystemEnv::new(), AtomicI64::new(1_000)), Keys::default());
        let mut last_signed = std::collections::BTreeMap::new();
        for day in 0..1_000 {
            let now = env.1.fetch_add(86_400, Ordering::Relaxed) + 86_400;
            let ring = keys.signing(&kv, &env).await.unwrap();
            assert!(ring.keys.len() <= limits::TOKEN_KEYS);
            let signer = ring.signer(now).unwrap();
            assert!(ring.keys.len() == 1 || now - signer.made >= KNOWN_AFTER, "others know it");
            last_signed.insert(signer.id.clone(), now);
            let needed = last_signed.iter().filter(|(_, signed)| **signed + LONGEST_LIFE >= now);
            needed.for_each(|(id, _)| assert!(ring.find(id).is_some(), "day {day}"));
        }
        assert!(last_signed.len() > 30, "{}", last_signed.len());
        let ring = keys.newest(&kv, &env).await.unwrap();
        assert!(last_signed.keys().all(|id| ring.find_for_secret(id).is_some()), "tokens in Secrets outlive the rotation");
        assert!(last_signed.keys().any(|id| ring.find(id).is_none()), "retired keys verify no other tokens");
    }

    #[tokio::test]
    async fn what_a_key_has_signed_it_knows() {
        let (kv, env, keys) = (LocalKv::new(), SystemEnv::new(), Keys::default());
        let ring = keys.signing(&kv, &env).await.unwrap();
        let token = ring.sign(&json!({"a": 1}), now(&env)).unwrap();
        let (message, signature) = token.rsplit_once('.').unwrap();
        let header = jsonwebtoken::decode_header(&token).unwrap();
        let key = ring.find(&header.kid.unwrap()).unwrap();
        assert!(key.has_signed(message, signature));
        assert!(!key.has_signed(&message.replace('e', "f"), signature) && !key.has_signed(message, "junk"));
    }
}
