//! Encrypts the CA keys of an installed cluster with the provider for Secrets.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kontiki_base::kv::{KeyValue, KvError, PutReq};

use super::cluster_keys::ClusterKeys;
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

    /// Replaces the cluster keys, for objects too. A server must first call this before it starts.
    pub fn set_cluster_keys(&self, keys: &ClusterKeys) {
        self.0.set_cluster_keys(keys);
    }

    /// Returns whether every stored value is known to be encrypted with its current key.
    pub fn is_settled(&self) -> bool {
        self.0.is_settled()
    }

    /// From now on, keeps the current providers if the file changes to ones that write plaintext.
    pub fn reject_plaintext_reloads(&self) {
        self.0.must_encrypt_ca_keys.store(true, Ordering::SeqCst);
    }

    /// Returns whether [`Self::encrypt`] fails, because Secrets are not encrypted.
    pub fn writes_plaintext(&self) -> bool {
        self.0.providers().writes_plaintext(Self::KEY.as_bytes())
    }

    /// # Errors
    /// Fails if a KMS plugin does, or if Secrets are not encrypted.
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

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "{aesgcm: {keys: [{name: one, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}";

    #[tokio::test]
    async fn cluster_key_encrypts_the_secrets_that_the_file_leaves_in_plaintext() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |providers: &str| {
            let header = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration";
            let resources = format!("[{{resources: [secrets], providers: [{providers}]}}]");
            std::fs::write(&file, format!("{header}\nresources: {resources}")).unwrap();
        };
        write(KEY);
        let cipher = CaKeyCipher::open(Some(file.path().into())).unwrap();
        let mut keys = ClusterKeys {
            secrets: vec![[1; 32]],
            active: Some(ClusterKeys::id(&[1; 32])),
        };
        cipher.set_cluster_keys(&keys);
        let encrypt = async || cipher.encrypt("key".into()).await;
        assert!(encrypt().await.unwrap().starts_with(b"k8s:enc:aesgcm:"));
        write(&format!("{{identity: {{}}}}, {KEY}"));
        cipher.0.reload().await.unwrap();
        let encrypted = encrypt().await.unwrap();
        assert!(ClusterKeys::have_encrypted(&encrypted));

        keys.active = Some("absent".into());
        cipher.set_cluster_keys(&keys);
        encrypt().await.unwrap_err();
        assert_eq!(cipher.decrypt(encrypted).await.unwrap(), "key");
    }

    #[tokio::test]
    async fn ca_keys_are_never_written_in_plaintext() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |providers: &str| {
            let header = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration";
            let resources = format!("[{{resources: [secrets], providers: [{providers}]}}]");
            std::fs::write(&file, format!("{header}\nresources: {resources}")).unwrap();
        };
        write(KEY);
        let open = || CaKeyCipher::open(Some(file.path().into())).unwrap();
        let (with_flag, without_flag) = (open(), open());
        with_flag.reject_plaintext_reloads();
        write(&format!("{{identity: {{}}}}, {KEY}"));

        let error = with_flag.0.reload().await.unwrap_err().to_string();
        assert!(error.contains("must stay encrypted"), "{error}");
        assert_ne!(with_flag.encrypt("key".into()).await.unwrap(), "key");
        without_flag.0.reload().await.unwrap();
        without_flag.encrypt("key".into()).await.unwrap_err();
    }
}
