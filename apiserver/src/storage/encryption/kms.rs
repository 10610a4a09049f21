//! Envelope encryption with a KMS v2 plugin.
//!
//! The plugin encrypts one seed per server start and per KMS key. Each value has its own key,
//! derived from the seed, and is stored with the encrypted seed. Reads and writes therefore do not
//! wait for the plugin, and keep working while it is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::limits;
use kontiki_proto::kms::key_management_service_client::KeyManagementServiceClient;
use kontiki_proto::kms::{
    DecryptRequest, EncryptRequest, EncryptedObject, SourceType, StatusRequest,
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use ring::aead::{AES_256_GCM, LessSafeKey};
use ring::hkdf::{HKDF_SHA256, Prk};
use tonic::transport::{Channel, Endpoint};

use super::error::EncryptionError;
use super::gcm;
use crate::error::ConfigError;

/// Length of a seed, and of the HKDF info from which a value's key is derived.
const SEED_BYTES: usize = 32;

pub(super) struct KmsProvider {
    endpoint: String,
    client: KeyManagementServiceClient<Channel>,
    seeds: Mutex<Seeds>,
}

#[derive(Default)]
struct Seeds {
    /// The seed for writes, with the envelope that stores it in encrypted form.
    current: Option<Arc<(Prk, EncryptedObject)>>,
    /// Decrypted seeds, keyed by their ciphertext.
    decrypted: BTreeMap<Vec<u8>, Prk>,
}

fn derive_key(seed: &Prk, info: &[u8]) -> Result<LessSafeKey, EncryptionError> {
    Ok(LessSafeKey::new(
        seed.expand(&[info], &AES_256_GCM)
            .map_err(|_| EncryptionError::KeyDerivation)?
            .into(),
    ))
}

/// Returns a random ID that identifies a call in the plugin's log.
fn new_request_uid() -> Result<String, EncryptionError> {
    Ok(format!(
        "{:032x}",
        u128::from_be_bytes(gcm::random_bytes()?)
    ))
}

impl KmsProvider {
    pub(super) fn new(endpoint: &str, timeout: Duration) -> Result<Self, ConfigError> {
        let socket = Endpoint::from_shared(endpoint.to_owned())
            .ok()
            .filter(|_| endpoint.starts_with("unix:///"));
        let socket = socket.ok_or_else(|| {
            ConfigError::Invalid(format!(
                "endpoint {endpoint:?} must be unix:///path/of/the/socket"
            ))
        })?;
        let client = KeyManagementServiceClient::new(
            socket
                .timeout(timeout)
                .connect_timeout(timeout)
                .connect_lazy(),
        );
        Ok(Self {
            endpoint: endpoint.into(),
            client,
            seeds: Mutex::default(),
        })
    }

    fn lock_seeds(&self) -> MutexGuard<'_, Seeds> {
        self.seeds.lock()
    }

    fn plugin_error(&self, cause: &str) -> EncryptionError {
        EncryptionError::Plugin {
            endpoint: self.endpoint.clone(),
            cause: cause.to_owned(),
        }
    }

    /// Queries the plugin's current key ID, and generates a new seed if it has changed. Returns
    /// whether it has changed.
    pub(super) async fn refresh(&self) -> Result<bool, EncryptionError> {
        let status = self
            .client
            .clone()
            .status(StatusRequest {})
            .await
            .map_err(|e| self.plugin_error(e.message()))?
            .into_inner();
        if status.healthz != "ok" || !status.version.starts_with("v2") {
            return Err(self.plugin_error(&format!(
                "the status has version {:?} and healthz {:?}, but \"v2\" and \"ok\" are required",
                status.version, status.healthz
            )));
        }
        if self
            .lock_seeds()
            .current
            .as_ref()
            .is_some_and(|current| current.1.key_id == status.key_id)
        {
            return Ok(false);
        }
        let plaintext = Bytes::copy_from_slice(&gcm::random_bytes::<SEED_BYTES>()?);
        let response = self
            .client
            .clone()
            .encrypt(EncryptRequest {
                plaintext: plaintext.clone(),
                uid: new_request_uid()?,
            })
            .await;
        let response = response
            .map_err(|e| self.plugin_error(e.message()))?
            .into_inner();
        let key_id = response.key_id;
        let source = response.ciphertext;
        let annotations = response.annotations;
        let envelope = EncryptedObject {
            data: Bytes::new(),
            key_id,
            source,
            annotations,
            source_type: SourceType::Seed.into(),
        };
        // Check the round trip, so that nothing is written that could not be read after a restart.
        if envelope.key_id != status.key_id || self.decrypt_seed(&envelope).await? != plaintext {
            return Err(self.plugin_error(
                "Encrypt used another key ID than Status reported, or \
                Decrypt did not return the encrypted seed",
            ));
        }
        let seed = self.cache_seed(&envelope, &plaintext);
        self.lock_seeds().current = Some(Arc::new((seed, envelope)));
        Ok(true)
    }

    async fn decrypt_seed(&self, envelope: &EncryptedObject) -> Result<Bytes, EncryptionError> {
        let EncryptedObject {
            key_id,
            source: ciphertext,
            annotations,
            ..
        } = envelope.clone();
        let response = self
            .client
            .clone()
            .decrypt(DecryptRequest {
                ciphertext,
                uid: new_request_uid()?,
                key_id,
                annotations,
            })
            .await;
        Ok(response
            .map_err(|e| self.plugin_error(e.message()))?
            .into_inner()
            .plaintext)
    }

    fn cache_seed(&self, envelope: &EncryptedObject, plaintext: &[u8]) -> Prk {
        let seed = Prk::new_less_safe(HKDF_SHA256, plaintext);
        let mut seeds = self.lock_seeds();
        if seeds.decrypted.len() >= limits::MAX_CACHED_KMS_SEEDS {
            seeds.decrypted.pop_first();
        }
        seeds
            .decrypted
            .insert(envelope.source.to_vec(), seed.clone());
        seed
    }

    pub(super) async fn encrypt(
        &self,
        storage_key: &[u8],
        plaintext: &[u8],
    ) -> Result<Vec<u8>, EncryptionError> {
        if self.lock_seeds().current.is_none() {
            self.refresh().await?;
        }
        let current = self
            .lock_seeds()
            .current
            .clone()
            .ok_or_else(|| self.plugin_error("no encryption key is available yet"))?;
        let info = gcm::random_bytes::<SEED_BYTES>()?;
        let data = [
            &info[..],
            &gcm::encrypt(&derive_key(&current.0, &info)?, storage_key, plaintext)?,
        ]
        .concat()
        .into();
        Ok(EncryptedObject {
            data,
            ..current.1.clone()
        }
        .encode_to_vec())
    }

    pub(super) async fn decrypt_value(
        &self,
        storage_key: &[u8],
        ciphertext: Bytes,
    ) -> Result<Vec<u8>, EncryptionError> {
        let envelope = EncryptedObject::decode(ciphertext)?;
        let cached = self
            .lock_seeds()
            .decrypted
            .get(&envelope.source[..])
            .cloned();
        let seed = match cached {
            Some(seed) => seed,
            None => self.cache_seed(&envelope, &self.decrypt_seed(&envelope).await?),
        };
        let (info, ciphertext) = envelope
            .data
            .split_at_checked(SEED_BYTES)
            .ok_or(EncryptionError::Truncated)?;
        gcm::decrypt(&derive_key(&seed, info)?, storage_key, ciphertext)
    }

    /// Returns whether a value is encrypted with the plugin's current key.
    pub(super) fn is_current(&self, ciphertext: Bytes) -> bool {
        let envelope_and_seed = EncryptedObject::decode(ciphertext)
            .ok()
            .zip(self.lock_seeds().current.clone());
        envelope_and_seed.is_some_and(|(envelope, current)| envelope.key_id == current.1.key_id)
    }
}
