//! Envelope encryption with a KMS v2 plugin. The plugin encrypts one seed for each start of a server and each key of its own; every value has a key
//! that is derived from the seed, and carries the encrypted seed along. So reads and writes do not wait for the plugin, and outlast its absence.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::limits;
use kontiki_proto::kms::key_management_service_client::KeyManagementServiceClient;
use kontiki_proto::kms::{DecryptRequest, EncryptRequest, EncryptedObject, SourceType, StatusRequest};
use prost::Message as _;
use ring::aead::{AES_256_GCM, LessSafeKey};
use ring::hkdf::{HKDF_SHA256, Prk};
use tonic::transport::{Channel, Endpoint};

use super::gcm;

/// The length of a seed, and of what makes a value's key from it.
const SEED: usize = 32;

pub(super) struct Kms {
    endpoint: String,
    client: KeyManagementServiceClient<Channel>,
    seeds: Mutex<Seeds>,
}

#[derive(Default)]
struct Seeds {
    /// The one for writes, with the envelope that they go into.
    current: Option<Arc<(Prk, EncryptedObject)>>,
    /// By their encrypted form.
    known: BTreeMap<Vec<u8>, Prk>,
}

fn derive(seed: &Prk, info: &[u8]) -> Result<LessSafeKey, String> {
    Ok(LessSafeKey::new(seed.expand(&[info], &AES_256_GCM).map_err(|_| "no key can be derived")?.into()))
}

/// By which the plugin's log names a call.
fn uid() -> Result<String, String> {
    Ok(format!("{:032x}", u128::from_be_bytes(gcm::random()?)))
}

impl Kms {
    pub(super) fn new(endpoint: &str, timeout: Duration) -> Result<Self, String> {
        let socket = Endpoint::from_shared(endpoint.to_owned()).ok().filter(|_| endpoint.starts_with("unix:///"));
        let socket = socket.ok_or_else(|| format!("endpoint {endpoint:?} must be unix:///path/of/the/socket"))?;
        let client = KeyManagementServiceClient::new(socket.timeout(timeout).connect_timeout(timeout).connect_lazy());
        Ok(Self { endpoint: endpoint.into(), client, seeds: Mutex::default() })
    }

    fn seeds(&self) -> MutexGuard<'_, Seeds> {
        self.seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed(&self, why: &str) -> String {
        format!("the KMS plugin at {}: {why}", self.endpoint)
    }

    /// Asks which key the plugin uses, and makes a seed if that is another one than before. Returns whether it is.
    pub(super) async fn refresh(&self) -> Result<bool, String> {
        let status = self.client.clone().status(StatusRequest {}).await.map_err(|e| self.failed(e.message()))?.into_inner();
        if status.healthz != "ok" || !status.version.starts_with("v2") {
            return Err(self.failed(&format!("it has version {:?} and health {:?}, not \"v2\" and \"ok\"", status.version, status.healthz)));
        }
        if self.seeds().current.as_ref().is_some_and(|current| current.1.key_id == status.key_id) {
            return Ok(false);
        }
        let plaintext = Bytes::copy_from_slice(&gcm::random::<SEED>()?);
        let answer = self.client.clone().encrypt(EncryptRequest { plaintext: plaintext.clone(), uid: uid()? }).await;
        let answer = answer.map_err(|e| self.failed(e.message()))?.into_inner();
        let (key_id, source, annotations) = (answer.key_id, answer.ciphertext, answer.annotations);
        let envelope = EncryptedObject { data: Bytes::new(), key_id, source, annotations, source_type: SourceType::Seed.into() };
        // Nothing is written that could not be read after a restart.
        if envelope.key_id != status.key_id || self.decrypt(&envelope).await? != plaintext {
            return Err(self.failed("it does not encrypt with the key that it names, or does not decrypt what it has encrypted"));
        }
        let seed = self.remember(&envelope, &plaintext);
        self.seeds().current = Some(Arc::new((seed, envelope)));
        Ok(true)
    }

    async fn decrypt(&self, envelope: &EncryptedObject) -> Result<Bytes, String> {
        let EncryptedObject { key_id, source: ciphertext, annotations, .. } = envelope.clone();
        let answer = self.client.clone().decrypt(DecryptRequest { ciphertext, uid: uid()?, key_id, annotations }).await;
        Ok(answer.map_err(|e| self.failed(e.message()))?.into_inner().plaintext)
    }

    fn remember(&self, envelope: &EncryptedObject, plaintext: &[u8]) -> Prk {
        let (seed, mut seeds) = (Prk::new_less_safe(HKDF_SHA256, plaintext), self.seeds());
        if seeds.known.len() >= limits::KMS_SEEDS {
            seeds.known.pop_first();
        }
        seeds.known.insert(envelope.source.to_vec(), seed.clone());
        seed
    }

    pub(super) async fn seal(&self, key: &[u8], plain: &[u8]) -> Result<Vec<u8>, String> {
        if self.seeds().current.is_none() {
            self.refresh().await?;
        }
        let current = self.seeds().current.clone().ok_or_else(|| self.failed("it has given no key yet"))?;
        let info = gcm::random::<SEED>()?;
        let data = [&info[..], &gcm::seal(&derive(&current.0, &info)?, key, plain)?].concat().into();
        Ok(EncryptedObject { data, ..current.1.clone() }.encode_to_vec())
    }

    pub(super) async fn open(&self, key: &[u8], sealed: Bytes) -> Result<Vec<u8>, String> {
        let envelope = EncryptedObject::decode(sealed).map_err(|e| e.to_string())?;
        let known = self.seeds().known.get(&envelope.source[..]).cloned();
        let seed = match known {
            Some(seed) => seed,
            None => self.remember(&envelope, &self.decrypt(&envelope).await?),
        };
        let (info, sealed) = envelope.data.split_at_checked(SEED).ok_or("it is cut short")?;
        gcm::open(&derive(&seed, info)?, key, sealed)
    }

    /// Whether a value is under the key that the plugin uses now.
    pub(super) fn is_current(&self, sealed: Bytes) -> bool {
        let both = EncryptedObject::decode(sealed).ok().zip(self.seeds().current.clone());
        both.is_some_and(|(envelope, current)| envelope.key_id == current.1.key_id)
    }
}
