//! Parses an `EncryptionConfiguration` and encrypts and decrypts values with its providers.
//!
//! A resource is written with the first provider of the first entry that lists it. Any provider in
//! the file can decrypt. As in kube-apiserver, an encrypted value starts with the type and name of
//! its provider. The cluster key takes over where the file would leave a secret in plaintext.

use super::cbc::CbcKey;
use super::cluster_keys::{self, COVERED_PREFIXES, ClusterKeys};
use super::error::EncryptionError;
use super::kms::KmsProvider;
use super::{gcm, secretbox};
use crate::error::ConfigError;
use crate::storage::keys::{CA_KEYS_KEY, REGISTRY_PREFIX, SIGNING_KEYS_PREFIX, encryption_key_of};
use crate::util::config_file;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kontiki_machinery::duration;
use kontiki_registry::resource_table::Registry;
use ring::aead::AES_128_GCM;
use ring::aead::AES_256_GCM;
use ring::aead::LessSafeKey;
use ring::aead::UnboundKey;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The prefix of every encrypted value.
const ENCRYPTED_PREFIX: &str = "k8s:enc:";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EncryptionConfiguration {
    resources: Vec<ResourceConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ResourceConfiguration {
    resources: Vec<String>,
    providers: Vec<ProviderConfiguration>,
}

#[derive(Deserialize)]
#[serde(
    rename_all = "lowercase",
    rename_all_fields = "camelCase",
    deny_unknown_fields
)]
enum ProviderConfiguration {
    Identity {},
    Aesgcm {
        keys: Vec<KeyConfiguration>,
    },
    Kms {
        api_version: String,
        name: String,
        endpoint: String,
        timeout: Option<String>,
    },
    Aescbc {
        keys: Vec<KeyConfiguration>,
    },
    Secretbox {
        keys: Vec<KeyConfiguration>,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyConfiguration {
    name: String,
    secret: String,
}

enum Cipher {
    Local(LocalKey),
    Kms(Box<KmsProvider>),
    /// A cluster key that this server does not have.
    Missing,
}

/// A key that the configuration file contains, or a cluster key.
enum LocalKey {
    AesGcm(Box<LessSafeKey>),
    AesCbc(CbcKey),
    Secretbox([u8; secretbox::KEY_BYTES]),
}

impl LocalKey {
    fn encrypt(&self, storage_key: &[u8], plaintext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        match self {
            Self::AesGcm(secret) => gcm::encrypt(secret, storage_key, plaintext),
            Self::AesCbc(secret) => secret.encrypt(plaintext),
            Self::Secretbox(secret) => secretbox::encrypt(secret, plaintext),
        }
    }

    fn decrypt(&self, storage_key: &[u8], ciphertext: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        match self {
            Self::AesGcm(secret) => gcm::decrypt(secret, storage_key, ciphertext),
            Self::AesCbc(secret) => secret.decrypt(ciphertext),
            Self::Secretbox(secret) => secretbox::decrypt(secret, ciphertext),
        }
    }
}

struct Provider {
    /// The prefix of the values that this provider encrypts.
    value_prefix: String,
    /// Identifies the key without revealing it. Empty for a KMS plugin.
    fingerprint: String,
    cipher: Cipher,
}

impl Provider {
    /// Returns a name such as `aesgcm:v1:one:8f3a01bc`, which is equal on two servers if they have
    /// the same key.
    fn key_name(&self) -> String {
        let name = format!("{}{}", self.value_prefix, self.fingerprint);
        name[ENCRYPTED_PREFIX.len()..].trim_end_matches(':').into()
    }

    /// Returns the ciphertext after the prefix, if this provider's prefix matches.
    fn strip_value_prefix(&self, value: &Bytes) -> Option<Bytes> {
        value
            .starts_with(self.value_prefix.as_bytes())
            .then(|| value.slice(self.value_prefix.len()..))
    }
}

/// The storage key prefixes of one configuration entry, and its providers. `None` is the `identity`
/// provider.
struct ProviderGroup {
    prefixes: Vec<String>,
    providers: Vec<Option<Provider>>,
}

#[derive(Default)]
struct ClusterProviders {
    write: Option<Provider>,
    read: Vec<Provider>,
}

impl ClusterProviders {
    fn new(keys: &ClusterKeys) -> Self {
        let provider = |id: &str, secret: Option<&[u8; 32]>| {
            let key = secret.and_then(|secret| UnboundKey::new(&AES_256_GCM, secret).ok());
            Provider {
                value_prefix: format!("{}{id}:", cluster_keys::VALUE_PREFIX),
                fingerprint: String::new(),
                cipher: key.map_or(Cipher::Missing, |key| {
                    Cipher::Local(LocalKey::AesGcm(Box::new(LessSafeKey::new(key))))
                }),
            }
        };
        let secrets = || keys.secrets.iter().map(|key| (ClusterKeys::id(key), key));
        Self {
            write: keys.active.as_ref().map(|active| {
                let secret = secrets().find(|(id, _)| id == active);
                provider(active, secret.map(|(_, secret)| secret))
            }),
            read: Vec::from_iter(secrets().map(|(id, secret)| provider(&id, Some(secret)))),
        }
    }
}

#[derive(Default)]
pub(super) struct Providers {
    /// The entries of the configuration file.
    groups: Arc<[ProviderGroup]>,
    cluster: Arc<ClusterProviders>,
}

/// The names of a server's encryption keys, for comparison with other servers.
#[derive(Clone, Debug, Default)]
pub struct KeyNames {
    /// The keys with which it encrypts.
    pub write: BTreeSet<String>,
    /// The keys with which it can decrypt.
    pub read: BTreeSet<String>,
}

/// Returns whether a stored value is encrypted.
pub(super) fn is_encrypted(key: &[u8], value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED_PREFIX.as_bytes())
        && encryption_key_of(key).starts_with(REGISTRY_PREFIX.as_bytes())
}

impl Providers {
    pub(super) fn parse(text: &str) -> Result<Self, ConfigError> {
        let file: EncryptionConfiguration = config_file::parse(
            text,
            "apiserver.config.k8s.io/v1",
            "EncryptionConfiguration",
        )?;
        if file.resources.is_empty() {
            return Err(ConfigError::invalid(
                "resources: at least one entry is required",
            ));
        }
        let registry = Registry::builtin();
        let groups = file.resources.iter().enumerate().map(|(index, entry)| {
            build_group(&registry, entry)
                .map_err(|error| ConfigError::within(format!("resources[{index}]"), error))
        });
        Ok(Self {
            groups: groups.collect::<Result<_, _>>()?,
            cluster: Arc::default(),
        })
    }

    /// Returns the file's providers from `self`, and the cluster keys from `other`.
    pub(super) fn with_cluster_keys_of(&self, other: &Self) -> Self {
        Self {
            groups: self.groups.clone(),
            cluster: other.cluster.clone(),
        }
    }

    pub(super) fn with_cluster_keys(&self, keys: &ClusterKeys) -> Self {
        Self {
            groups: self.groups.clone(),
            cluster: Arc::new(ClusterProviders::new(keys)),
        }
    }

    pub(super) fn key_names(&self) -> KeyNames {
        let groups = || self.groups.iter().map(|group| &group.providers);
        let first = groups().filter_map(|providers| providers.first()?.as_ref());
        KeyNames {
            write: first.map(Provider::key_name).collect(),
            read: groups()
                .flatten()
                .flatten()
                .map(Provider::key_name)
                .collect(),
        }
    }

    fn write_provider(&self, key: &[u8]) -> Option<&Provider> {
        let key = encryption_key_of(key);
        let is_covered = |prefix: &&str| key.starts_with(prefix.as_bytes());
        self.configured_write_provider(key).or_else(|| {
            let cluster_key = self.cluster.write.as_ref();
            cluster_key.filter(|_| COVERED_PREFIXES.iter().any(is_covered))
        })
    }

    fn configured_write_provider(&self, key: &[u8]) -> Option<&Provider> {
        self.groups
            .iter()
            .find(|group| {
                group
                    .prefixes
                    .iter()
                    .any(|prefix| key.starts_with(prefix.as_bytes()))
            })?
            .providers
            .first()?
            .as_ref()
    }

    pub(super) fn writes_plaintext(&self, key: &[u8]) -> bool {
        self.write_provider(key).is_none()
    }

    /// Queries the KMS plugins that are used for writes. Returns whether any of them has a new key.
    pub(super) async fn refresh(&self) -> Result<bool, EncryptionError> {
        let mut changed = false;
        for group in self.groups.iter() {
            if let Some(Some(Provider {
                cipher: Cipher::Kms(kms),
                ..
            })) = group.providers.first()
            {
                changed |= kms.refresh().await?;
            }
        }
        Ok(changed)
    }

    /// Encrypts a value with its write provider. Returns it unchanged if there is none.
    pub(super) async fn encrypt(
        &self,
        key: &[u8],
        plaintext: &Bytes,
    ) -> Result<Bytes, EncryptionError> {
        let Some(Provider {
            value_prefix,
            cipher,
            ..
        }) = self.write_provider(key)
        else {
            return Ok(plaintext.clone());
        };
        let ciphertext = match cipher {
            Cipher::Local(secret) => secret.encrypt(key, plaintext)?,
            Cipher::Kms(kms) => Box::pin(kms.encrypt(key, plaintext)).await?,
            Cipher::Missing => return Err(EncryptionError::MissingClusterKey),
        };
        Ok([value_prefix.as_bytes(), &ciphertext].concat().into())
    }

    /// Decrypts a value with the first provider that can.
    pub(super) async fn decrypt(
        &self,
        key: &[u8],
        value: &Bytes,
    ) -> Result<Bytes, EncryptionError> {
        let mut cause = if ClusterKeys::have_encrypted(value) {
            EncryptionError::MissingClusterKey
        } else {
            EncryptionError::UnknownKey
        };
        let mut candidates = Vec::from_iter(&self.cluster.read);
        for group in self.groups.iter() {
            candidates.extend(group.providers.iter().flatten());
        }
        for provider in candidates {
            let decrypted = match (provider.strip_value_prefix(value), &provider.cipher) {
                (None, _) | (_, Cipher::Missing) => continue,
                (Some(ciphertext), Cipher::Local(secret)) => secret.decrypt(key, &ciphertext),
                (Some(ciphertext), Cipher::Kms(kms)) => {
                    Box::pin(kms.decrypt_value(key, ciphertext)).await
                }
            };
            match decrypted {
                Ok(plaintext) => return Ok(plaintext.into()),
                Err(error) => cause = error,
            }
        }
        let provider_name: Vec<_> = value
            .split(|byte| *byte == b':')
            .skip(2)
            .take(3)
            .map(String::from_utf8_lossy)
            .collect();
        Err(EncryptionError::Undecryptable {
            provider: provider_name.join(":"),
            cause: Box::new(cause),
        })
    }

    /// Returns whether a stored value uses the provider and key that a write would use now.
    pub(super) fn is_current(&self, key: &[u8], value: &Bytes) -> bool {
        let Some(writer) = self.write_provider(key) else {
            return !is_encrypted(key, value);
        };
        writer
            .strip_value_prefix(value)
            .is_some_and(|ciphertext| match &writer.cipher {
                // The prefix is not enough: two entries may have different keys with the same name.
                Cipher::Local(secret) => secret.decrypt(key, &ciphertext).is_ok(),
                Cipher::Kms(kms) => kms.is_current(ciphertext),
                Cipher::Missing => false,
            })
    }
}

fn build_group(
    registry: &Registry,
    entry: &ResourceConfiguration,
) -> Result<ProviderGroup, ConfigError> {
    let prefixes = entry
        .resources
        .iter()
        .map(|name| storage_prefixes(registry, name))
        .collect::<Result<Vec<_>, _>>()?
        .concat();
    let mut providers = Vec::new();
    for config in &entry.providers {
        match config {
            ProviderConfiguration::Identity {} => providers.push(None),
            ProviderConfiguration::Aesgcm { keys } => {
                providers.extend(local_providers("aesgcm", "32 or 16", keys, |secret| {
                    let key = UnboundKey::new(&AES_256_GCM, secret)
                        .or_else(|_| UnboundKey::new(&AES_128_GCM, secret));
                    Some(LocalKey::AesGcm(Box::new(LessSafeKey::new(key.ok()?))))
                })?);
            }
            ProviderConfiguration::Aescbc { keys } => {
                providers.extend(local_providers("aescbc", "32, 24 or 16", keys, |secret| {
                    CbcKey::new(secret).map(LocalKey::AesCbc)
                })?);
            }
            ProviderConfiguration::Secretbox { keys } => {
                providers.extend(local_providers("secretbox", "32", keys, |secret| {
                    secret.try_into().ok().map(LocalKey::Secretbox)
                })?);
            }
            ProviderConfiguration::Kms { api_version, .. } if api_version != "v2" => {
                return Err(ConfigError::invalid("kms needs `apiVersion: v2`"));
            }
            ProviderConfiguration::Kms {
                name,
                endpoint,
                timeout,
                ..
            } => {
                let timeout = duration::parse_unsigned(timeout.as_deref().unwrap_or("3s"))
                    .ok()
                    .filter(|timeout| !timeout.is_zero())
                    .ok_or_else(|| {
                        ConfigError::invalid(
                            "the kms timeout must be a positive duration such as 3s",
                        )
                    })?;
                providers.push(Some(build_provider(
                    "kms:v2",
                    name,
                    Cipher::Kms(Box::new(KmsProvider::new(endpoint, timeout)?)),
                )?));
            }
        }
    }
    let value_prefixes: BTreeSet<_> = providers
        .iter()
        .map(|provider| provider.as_ref().map(|provider| &provider.value_prefix))
        .collect();
    if prefixes.is_empty() || providers.is_empty() || value_prefixes.len() < providers.len() {
        return Err(ConfigError::invalid(
            "an entry needs resources and providers, and its keys must have distinct names",
        ));
    }
    Ok(ProviderGroup {
        prefixes,
        providers,
    })
}

fn build_provider(kind: &str, name: &str, cipher: Cipher) -> Result<Provider, ConfigError> {
    // k3s names its keys by a timestamp, which has colons.
    if name.is_empty() || name.contains(':') && matches!(cipher, Cipher::Kms(_)) {
        return Err(ConfigError::Invalid(format!(
            "the name {name:?} must not be empty or, for kms, contain a colon"
        )));
    }
    Ok(Provider {
        value_prefix: format!("{ENCRYPTED_PREFIX}{kind}:{name}:"),
        fingerprint: String::new(),
        cipher,
    })
}

/// Returns one provider for each key. `parse` accepts secrets of `sizes` bytes.
fn local_providers(
    kind: &str,
    sizes: &str,
    keys: &[KeyConfiguration],
    parse: fn(&[u8]) -> Option<LocalKey>,
) -> Result<Vec<Option<Provider>>, ConfigError> {
    if keys.is_empty() {
        return Err(ConfigError::Invalid(format!(
            "{kind} needs at least one key"
        )));
    }
    let provider = |KeyConfiguration { name, secret }: &KeyConfiguration| {
        let secret = STANDARD.decode(secret.trim()).unwrap_or_default();
        let key = parse(&secret).ok_or_else(|| {
            ConfigError::Invalid(format!(
                "the secret of {name:?} must be {sizes} bytes in base64: \
                 `head -c 32 /dev/urandom | base64`"
            ))
        })?;
        Ok(Some(Provider {
            fingerprint: ClusterKeys::id(&secret),
            ..build_provider(&format!("{kind}:v1"), name, Cipher::Local(key))?
        }))
    };
    keys.iter().map(provider).collect()
}

/// Returns the storage key prefixes for a resource pattern such as `secrets`,
/// `widgets.example.com`, `*.apps`, `*.` or `*.*`.
fn storage_prefixes(registry: &Registry, name: &str) -> Result<Vec<String>, ConfigError> {
    let (plural, group) = name.split_once('.').unwrap_or((name, ""));
    let built_in = registry.resource_types().filter(|resource_type| {
        resource_type.is_stored()
            && resource_type.group == group
            && (plural == "*" || resource_type.plural == plural)
    });
    let mut key_prefixes: Vec<String> = built_in
        .map(|resource_type| resource_type.storage_prefix(None))
        .collect();
    let may_be_custom =
        group.contains('.') && !registry.has_group(group) && name == name.to_lowercase();
    match (plural, group) {
        ("*", "*") => key_prefixes.push(REGISTRY_PREFIX.into()),
        // Encrypt the token signing keys and the CA keys along with Secrets: they allow forging
        // credentials that can read every Secret.
        ("*" | "secrets", "") => {
            key_prefixes.extend([SIGNING_KEYS_PREFIX.into(), CA_KEYS_KEY.into()])
        }
        ("*", _) if may_be_custom => key_prefixes.push(format!("{REGISTRY_PREFIX}{group}/")),
        _ if may_be_custom => key_prefixes.push(format!("{REGISTRY_PREFIX}{group}/{plural}/")),
        _ => {}
    }
    if key_prefixes.is_empty() || name == "*" {
        return Err(ConfigError::Invalid(format!(
            "unknown resource {name:?}: use the plural and the group, as in secrets, \
             deployments.apps or *.*"
        )));
    }
    Ok(key_prefixes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AES_PROVIDER: &str = "{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}";

    fn parse(entries: &[(&str, &str)]) -> Result<Providers, ConfigError> {
        let entries: Vec<_> = entries
            .iter()
            .map(|(name, provider)| format!("{{resources: ['{name}'], providers: [{provider}]}}"))
            .collect();
        Providers::parse(&format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: \
             [{}]",
            entries.join(",")
        ))
    }

    #[test]
    fn first_matching_entry_selects_the_write_provider() {
        let keys = [
            "secrets/a/b",
            "tokenkeys/1",
            "events/a/b",
            "deployments/a/b",
            "example.com/widgets/b",
        ];
        for (name, expected) in [
            ("secrets", [true, true, false, false, false]),
            ("*.apps", [false, false, false, true, false]),
            ("widgets.example.com", [false, false, false, false, true]),
            ("*.*", [true, true, false, true, true]),
        ] {
            let providers = parse(&[("events", "{identity: {}}"), (name, AES_PROVIDER)]).unwrap();
            assert_eq!(
                keys.map(|key| providers
                    .write_provider(format!("/registry/{key}").as_bytes())
                    .is_some()),
                expected,
                "{name}"
            );
        }
    }

    #[test]
    fn invalid_configuration_is_rejected() {
        for (name, provider, expected) in [
            ("secret", AES_PROVIDER, "unknown resource \"secret\""),
            ("deployments", AES_PROVIDER, "unknown resource"),
            ("secrets", "", "needs resources and providers"),
            (
                "secrets",
                "{aesgcm: {keys: []}}, {identity: {}}",
                "at least one key",
            ),
            (
                "secrets",
                "{aesgcm: {keys: [{name: k, secret: c2hvcnQ=}]}}",
                "32 or 16 bytes",
            ),
            ("secrets", "{aescbc: {keys: []}}", "at least one key"),
            (
                "secrets",
                "{secretbox: {keys: [{name: k, secret: c2hvcnQ=}]}}",
                "must be 32 bytes",
            ),
            ("secrets", "{aesgmc: {}}", "resources[0].providers[0]"),
            (
                "secrets",
                "{kms: {apiVersion: v2, name: k, endpoint: 'unix:///socket', timeout: 0s}}",
                "must be a positive duration",
            ),
            (
                "secrets",
                "{kms: {apiVersion: v2, name: k, endpoint: /socket}}",
                "must be unix://",
            ),
        ] {
            let error = parse(&[(name, provider)]).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn aescbc_and_secretbox_values_have_upstream_prefixes() {
        let key = b"/registry/secrets/a/b";
        let plaintext = Bytes::from("{}");
        let secret = STANDARD.encode([7; 32]);
        for kind in ["aescbc", "secretbox"] {
            let provider = format!("{{{kind}: {{keys: [{{name: 'k-12:00', secret: {secret}}}]}}}}");
            let providers = parse(&[("secrets", &provider)]).unwrap();
            let value = providers.encrypt(key, &plaintext).await.unwrap();
            assert!(value.starts_with(format!("k8s:enc:{kind}:v1:k-12:00:").as_bytes()));
            assert!(providers.is_current(key, &value));
            assert_eq!(providers.decrypt(key, &value).await.unwrap(), plaintext);
        }
    }

    #[tokio::test]
    async fn decrypt_rejects_truncated_or_moved_values() {
        let providers = parse(&[("secrets", AES_PROVIDER)]).unwrap();
        let key = b"/registry/secrets/a/b";
        let plaintext = Bytes::from("{}");
        let ciphertext = providers.encrypt(key, &plaintext).await.unwrap();
        assert_ne!(
            ciphertext,
            providers.encrypt(key, &plaintext).await.unwrap()
        );
        assert_eq!(providers.decrypt(key, &ciphertext).await, Ok(plaintext));
        assert!(
            providers
                .decrypt(b"/registry/secrets/mine/b", &ciphertext)
                .await
                .is_err()
        );
        for length in 0..ciphertext.len() {
            assert!(
                providers
                    .decrypt(key, &ciphertext.slice(..length))
                    .await
                    .is_err()
            );
        }
    }
}
