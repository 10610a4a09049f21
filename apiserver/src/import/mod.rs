//! Converts what kube-apiserver stored in etcd to Kontiki's stored form, to migrate a cluster. The
//! keys are the same; the values become JSON in the storage version.
//!
//! - `protobuf`: decodes stored protobuf, also in API versions that are no longer served.
//! - `versions`: converts objects from older API versions.

mod protobuf;
mod versions;

use std::path::PathBuf;

use bytes::Bytes;
use kontiki_base::kv::{KeyValue, KvError, PutReq};
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::gaps;
use kontiki_registry::json::str_at;
use kontiki_registry::protobuf::is_enveloped;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::Value;

use self::versions::DecodeResult;
use crate::authn::service_account::imported_keys::ImportedKey;
use crate::storage::codec;
use crate::storage::encryption::cluster_keys::ClusterKeys;
use crate::storage::encryption::keyring::Keyring;

const REGISTRY_PREFIX: &str = "/registry/";
/// Prefixes of the keys in which kube-apiserver and k3s keep their own state.
const INTERNAL_PREFIXES: &[&str] = &[
    "/registry/health",
    "/registry/masterleases/",
    "/registry/peerserverleases/",
    "/registry/ranges/",
    "compact_rev_key",
    "/bootstrap/",
    "k3s/",
];

/// Why a stored value cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The `EncryptionConfiguration` is invalid, or has no key for a value.
    #[error("{0}")]
    Encryption(String),
    #[error("cannot decode {key}: {reason}")]
    Undecodable { key: String, reason: String },
    #[error("the service account key is not an RSA, P-256 or P-384 key")]
    UnsupportedKey,
}

impl From<KvError> for ImportError {
    fn from(error: KvError) -> Self {
        Self::Encryption(match error {
            KvError::Internal(message) => message,
            other => other.to_string(),
        })
    }
}

/// What one etcd key holds.
#[derive(Debug, PartialEq)]
pub enum Imported {
    /// An object of a built-in or custom resource, in its storage version.
    Object {
        /// The resource's name, such as `deployments.apps`.
        resource: String,
        object: Value,
        /// The features that the object uses and that have no effect in Kontiki.
        warnings: Vec<&'static str>,
    },
    /// State of the old control plane, which Kontiki does not need.
    Internal,
    /// An object of a resource that Kontiki does not serve, or a key of another etcd client.
    Unknown {
        /// The part of the key that similar keys share.
        prefix: String,
    },
}

/// Decodes the values of a kube-apiserver's etcd, and encodes them for Kontiki's store.
pub struct ObjectImporter {
    registry: Registry,
    keyring: Keyring,
}

impl std::fmt::Debug for ObjectImporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObjectImporter").finish_non_exhaustive()
    }
}

impl ObjectImporter {
    /// `encryption_config` is the `EncryptionConfiguration` file that decrypts the old values and
    /// encrypts the new ones.
    ///
    /// # Errors
    /// Fails if that file is invalid.
    pub fn open(encryption_config: Option<PathBuf>) -> Result<Self, ImportError> {
        Ok(Self {
            registry: Registry::builtin(),
            keyring: Keyring::open(encryption_config)
                .map_err(|error| ImportError::Encryption(error.to_string()))?,
        })
    }

    /// Also decrypts and encrypts with these keys.
    pub fn set_cluster_keys(&self, keys: &ClusterKeys) {
        self.keyring.set_cluster_keys(keys);
    }

    /// Decrypts and decodes the value of one key.
    ///
    /// # Errors
    /// Fails if the key belongs to a served resource and its value is not a valid object.
    pub async fn decode(&self, key: &Bytes, value: Bytes) -> Result<Imported, ImportError> {
        let name = String::from_utf8_lossy(key);
        let resource_type = self.registry.resource_type_for_key(key);
        let resource = resource_type.map(|resource_type| resource_type.group_resource());
        let Some(resource) = resource.or_else(|| custom_resource(&name)) else {
            return Ok(classify_other(&name));
        };
        let mut kv = KeyValue {
            key: key.clone(),
            value,
            ..KeyValue::default()
        };
        self.keyring.decrypt(&mut kv).await?;
        let decoded = match resource_type {
            Some(resource_type) => decode_builtin(resource_type, &kv.value),
            None => parse_json(&kv.value),
        };
        let object = decoded.map_err(|error| ImportError::Undecodable {
            key: name.into_owned(),
            reason: error.to_string(),
        })?;
        let warnings = resource_type.map(|resource_type| gaps::warnings(resource_type, &object));
        Ok(Imported::Object {
            resource,
            object,
            warnings: warnings.unwrap_or_default(),
        })
    }

    /// Returns the plaintext of a value, which need not be encrypted.
    ///
    /// # Errors
    /// Fails if the `EncryptionConfiguration` has no key for it.
    pub async fn decrypt(&self, key: Bytes, value: Bytes) -> Result<Bytes, ImportError> {
        let mut kv = KeyValue {
            key,
            value,
            ..KeyValue::default()
        };
        self.keyring.decrypt(&mut kv).await?;
        Ok(kv.value)
    }

    /// Returns whether a value is encrypted, and a server would rewrite it in plaintext.
    pub fn loses_encryption(&self, key: &[u8], value: &[u8]) -> bool {
        self.keyring.loses_encryption(key, value)
    }

    /// Returns the value that stores `object` at `key`.
    ///
    /// # Errors
    /// Fails if the value cannot be encrypted.
    pub async fn encode(&self, key: &Bytes, mut object: Value) -> Result<Bytes, ImportError> {
        codec::prune_empty_metadata(&mut object);
        self.encrypt(key, codec::encode(&mut object)).await
    }

    /// Returns the key and value that make the cluster accept the service account tokens that were
    /// signed with a key. `public_key` is a `SubjectPublicKeyInfo` in DER.
    ///
    /// # Errors
    /// Fails if the key's type is not supported, or the value cannot be encrypted.
    pub async fn encode_token_key(&self, public_key: &[u8]) -> Result<(Bytes, Bytes), ImportError> {
        let (key, value) = ImportedKey::to_entry(public_key).ok_or(ImportError::UnsupportedKey)?;
        let key = Bytes::from(key);
        let value = self.encrypt(&key, value.into()).await?;
        Ok((key, value))
    }

    async fn encrypt(&self, key: &Bytes, value: Bytes) -> Result<Bytes, ImportError> {
        let mut put = PutReq {
            key: key.clone(),
            value,
            ..PutReq::default()
        };
        self.keyring.encrypt(&mut put).await?;
        Ok(put.value)
    }
}

/// Returns the resource's name for a key of the form `/registry/GROUP/PLURAL/…`.
fn custom_resource(key: &str) -> Option<String> {
    let (group, rest) = key.strip_prefix(REGISTRY_PREFIX)?.split_once('/')?;
    let (plural, _) = rest.split_once('/')?;
    group.contains('.').then(|| format!("{plural}.{group}"))
}

fn classify_other(key: &str) -> Imported {
    if INTERNAL_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix))
    {
        return Imported::Internal;
    }
    let segments = if key.starts_with(REGISTRY_PREFIX) {
        3
    } else {
        2
    };
    Imported::Unknown {
        prefix: key.split_inclusive('/').take(segments).collect(),
    }
}

fn parse_json(stored: &[u8]) -> DecodeResult {
    let object: Value = serde_json::from_slice(stored)?;
    if str_at(&object, &["metadata", "uid"]).is_empty() {
        return Err("the value has no metadata.uid".into());
    }
    Ok(object)
}

/// Like kube-apiserver's storage decoder, this converts the object and applies today's defaults.
fn decode_builtin(resource_type: &ResourceType, stored: &[u8]) -> DecodeResult {
    let object = if is_enveloped(stored) {
        protobuf::decode(resource_type, stored)?
    } else {
        parse_json(stored)?
    };
    let object = versions::to_storage_version(resource_type, object)?;
    let mut object = decode(resource_type, object, &[], FieldValidation::Ignore)?.object;
    (resource_type.strategy.defaults)(&mut object);
    Ok(object)
}

#[cfg(test)]
mod tests;
