//! Holds the encryption providers and reloads them from the `EncryptionConfiguration` file. If the
//! file is invalid, the previous providers stay in use.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_base::kv::{KeyValue, KvError, PutReq};
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::dependency::DependencyHealth;
use parking_lot::RwLock;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::cluster_keys::ClusterKeys;
use super::error::EncryptionError;
use super::providers::{KeyNames, Providers, is_encrypted};
use crate::error::ConfigError;
use crate::storage::keys::CA_KEYS_KEY;
use crate::util::config_file::{self, ReloadedFile};

const CA_KEYS_NEED_A_KEY: &str =
    "the CA keys must stay encrypted: make a key the first provider for secrets";

#[derive(Default)]
pub(crate) struct Keyring {
    pub(super) file: Option<ReloadedFile>,
    /// The file contents that the providers were built from. The lock is held during a reload.
    config_text: tokio::sync::Mutex<String>,
    providers: RwLock<Arc<Providers>>,
    /// The server is installed, so it has a cluster key or can get one while it runs.
    accepts_cluster_keys: AtomicBool,
    /// Some value may not be encrypted with its current write key.
    pub(super) needs_rewrite: AtomicBool,
    /// The server could not restart with a file that leaves the CA keys in plaintext.
    pub(super) must_encrypt_ca_keys: AtomicBool,
    /// 1 if the last full scan left every value under its current write key.
    pub(super) settled: Gauge,
    pub(super) kms_health: DependencyHealth,
}

fn parse_config(file: &Path, text: &str) -> Result<Arc<Providers>, ConfigError> {
    Providers::parse(text)
        .map(Arc::new)
        .map_err(|error| ConfigError::within(file.display(), error))
}

impl Keyring {
    pub(crate) fn open(file: Option<PathBuf>) -> Result<Self, ConfigError> {
        let Some(path) = &file else {
            return Ok(Self::default());
        };
        let text = config_file::read(path)?;
        Ok(Self {
            providers: parse_config(path, &text)?.into(),
            config_text: text.into(),
            file: file.map(ReloadedFile::new),
            kms_health: DependencyHealth::default(),
            accepts_cluster_keys: false.into(),
            needs_rewrite: true.into(),
            must_encrypt_ca_keys: false.into(),
            settled: Gauge::default(),
        })
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.file.is_some() || self.accepts_cluster_keys.load(Ordering::SeqCst)
    }

    pub(crate) fn set_cluster_keys(&self, keys: &ClusterKeys) {
        self.accepts_cluster_keys.store(true, Ordering::SeqCst);
        let mut providers = self.providers.write();
        *providers = Arc::new(providers.with_cluster_keys(keys));
        self.needs_rewrite.store(true, Ordering::SeqCst);
    }

    /// Returns whether every stored value is known to use its current write key.
    pub(super) fn is_settled(&self) -> bool {
        // A file that cannot be loaded may name another write key.
        let is_stale = self.file.as_ref().and_then(ReloadedFile::problem).is_some();
        !is_stale && !self.needs_rewrite.load(Ordering::SeqCst) && self.settled.get() == 1
    }

    pub(super) fn providers(&self) -> Arc<Providers> {
        self.providers.read().clone()
    }

    pub(crate) fn key_names(&self) -> KeyNames {
        self.providers().key_names()
    }

    pub(crate) fn loses_encryption(&self, key: &[u8], value: &[u8]) -> bool {
        is_encrypted(key, value) && self.providers().writes_plaintext(key)
    }

    /// Reloads the providers if the file has changed.
    pub(super) async fn reload(&self) -> Result<(), EncryptionError> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let mut current_text = self.config_text.lock().await;
        let text = file.read().await?;
        if text != *current_text {
            let providers = parse_config(&file.path, &text)?;
            if self.must_encrypt_ca_keys.load(Ordering::SeqCst)
                && providers.writes_plaintext(CA_KEYS_KEY.as_bytes())
            {
                return Err(ConfigError::within(file.path.display(), CA_KEYS_NEED_A_KEY).into());
            }
            providers.refresh().await?;
            {
                let mut current = self.providers.write();
                *current = Arc::new(providers.with_cluster_keys_of(&current));
            }
            *current_text = text;
            self.needs_rewrite.store(true, Ordering::SeqCst);
            tracing::info!(file = %file.path.display(), "reloaded the encryption configuration");
        }
        Ok(())
    }

    pub(crate) async fn encrypt(&self, put: &mut PutReq) -> Result<(), KvError> {
        if put.key == CA_KEYS_KEY && self.providers().writes_plaintext(&put.key) {
            return Err(KvError::Internal(CA_KEYS_NEED_A_KEY.into()));
        }
        if self.is_enabled() && !put.ignore_value {
            let encrypted = self.providers().encrypt(&put.key, &put.value).await;
            put.value = encrypted.map_err(|error| {
                KvError::Internal(format!(
                    "cannot encrypt {}: {error}",
                    put.key.escape_ascii()
                ))
            })?;
        }
        Ok(())
    }

    pub(crate) async fn decrypt(&self, kv: &mut KeyValue) -> Result<(), KvError> {
        if !is_encrypted(&kv.key, &kv.value) {
            return Ok(());
        }
        let providers = self.providers();
        let mut decrypted = providers.decrypt(&kv.key, &kv.value).await;
        // Another server may have loaded a new key first, so reload and retry.
        if decrypted.is_err()
            && Box::pin(self.reload()).await.is_ok()
            && !Arc::ptr_eq(&providers, &self.providers())
        {
            decrypted = self.providers().decrypt(&kv.key, &kv.value).await;
        }
        kv.value = decrypted.map_err(|error| {
            KvError::Internal(format!("cannot decrypt {}: {error}", kv.key.escape_ascii()))
        })?;
        Ok(())
    }

    /// Marks the store as needing a rewrite if a written value does not use the current key. The
    /// writer may have another configuration.
    pub(super) fn observe_write(&self, kv: &KeyValue) {
        if self.is_enabled()
            && !kv.value.is_empty()
            && !self.providers().is_current(&kv.key, &kv.value)
        {
            self.needs_rewrite.store(true, Ordering::SeqCst);
        }
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> + use<> {
        let kms = self.kms_health.failure().map(|failure| {
            Problem::new(
                Cause::Kms,
                format!("cannot use its KMS plugin: {failure}"),
                "repair the plugin before any server restarts; until then, cached keys stay in use",
            )
        });
        let file = self.file.as_ref().and_then(ReloadedFile::problem);
        kms.into_iter().chain(file)
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        if self.is_enabled() {
            let settled = i64::from(self.is_settled());
            let help = "1 if every stored object is encrypted with this server's current write key";
            registry.register("kontiki_encryption_settled", help, ConstGauge::new(settled));
        }
    }
}
