//! Encrypts the CA keys of an installed cluster with the provider for Secrets.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::kv::{KeyValue, KvError, PutReq};

use super::keyring::Keyring;

/// Encrypts and decrypts the value of [`Self::KEY`]. Key rotation rewrites it like any object.
#[derive(Clone)]
pub struct CaKeyCipher(pub(crate) Arc<Keyring>);

impl CaKeyCipher {
    /// The store key of the encrypted CA keys.
    pub const KEY: &str = crate::storage::keys::CA_KEYS_KEY;

    /// Reads an `EncryptionConfiguration` file. Without one, only plaintext can be read.
    ///
    /// # Errors
    /// Fails if that file is invalid.
    pub fn open(encryption_config: Option<PathBuf>) -> Result<Self, KvError> {
        Keyring::open(encryption_config)
            .map(|keyring| Self(Arc::new(keyring)))
            .map_err(|error| KvError::Internal(error.to_string()))
    }

    /// Returns whether [`Self::encrypt`] changes nothing, because Secrets are not encrypted.
    pub fn writes_plaintext(&self) -> bool {
        self.0.providers().writes_plaintext(Self::KEY.as_bytes())
    }

    /// # Errors
    /// Fails if a KMS plugin does.
    pub async fn encrypt(&self, value: Bytes) -> Result<Bytes, KvError> {
        let mut put = PutReq {
            key: Self::KEY.into(),
            value,
            ..PutReq::default()
        };
        self.0.encrypt(&mut put).await?;
        Ok(put.value)
    }

    /// # Errors
    /// Fails if no provider has the key.
    pub async fn decrypt(&self, value: Bytes) -> Result<Bytes, KvError> {
        let mut kv = KeyValue {
            key: Self::KEY.into(),
            value,
            ..KeyValue::default()
        };
        self.0.decrypt(&mut kv).await?;
        Ok(kv.value)
    }
}
