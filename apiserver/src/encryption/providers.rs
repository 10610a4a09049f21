//! An `EncryptionConfiguration`. The first provider of the first entry that names a resource writes it; every provider of the file reads. A sealed
//! value begins with the kind and the name of its provider, as those of kube-apiserver do.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kontiki_registry::table::Registry;
use ring::aead::{AES_128_GCM, AES_256_GCM, LessSafeKey, UnboundKey};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::gcm;
use super::kms::Kms;
use crate::facts::go_duration;
use crate::{settings_file, tokens};

/// How every sealed value begins.
const SEALED: &str = "k8s:enc:";
/// Where all that the API server stores lies.
pub(super) const EVERYTHING: &str = "/registry/";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    resources: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    resources: Vec<String>,
    providers: Vec<Described>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase", rename_all_fields = "camelCase", deny_unknown_fields)]
enum Described {
    Identity {},
    Aesgcm { keys: Vec<Key> },
    Kms { api_version: String, name: String, endpoint: String, timeout: Option<String> },
    Aescbc(IgnoredAny),
    Secretbox(IgnoredAny),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    name: String,
    secret: String,
}

enum Cipher {
    Key(Box<LessSafeKey>),
    Kms(Box<Kms>),
}

struct Provider {
    /// How its values begin.
    head: String,
    cipher: Cipher,
}

impl Provider {
    /// What follows the head, if the value is one of its own.
    fn rest(&self, value: &Bytes) -> Option<Bytes> {
        value.starts_with(self.head.as_bytes()).then(|| value.slice(self.head.len()..))
    }
}

/// Keys of the store by their beginnings, and their providers; `None` is `identity`.
struct Group {
    prefixes: Vec<String>,
    providers: Vec<Option<Provider>>,
}

#[derive(Default)]
pub(super) struct Providers(Vec<Group>);

/// Whether a value of the store is ciphertext.
pub(super) fn is_sealed(key: &[u8], value: &[u8]) -> bool {
    value.starts_with(SEALED.as_bytes()) && key.starts_with(EVERYTHING.as_bytes())
}

impl Providers {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let file: File = settings_file::parse(text, "apiserver.config.k8s.io/v1", "EncryptionConfiguration")?;
        if file.resources.is_empty() {
            return Err("resources: at least one entry is required".into());
        }
        let kinds = Registry::builtin();
        let groups =
            file.resources.iter().enumerate().map(|(n, entry)| group(&kinds, entry).map_err(|why| format!("resources[{n}]: {why}")));
        groups.collect::<Result<_, _>>().map(Self)
    }

    fn writer(&self, key: &[u8]) -> Option<&Provider> {
        self.0.iter().find(|group| group.prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())))?.providers.first()?.as_ref()
    }

    /// Asks the plugins that write for their keys. Returns whether one has a new one.
    pub(super) async fn refresh(&self) -> Result<bool, String> {
        let mut changed = false;
        for group in &self.0 {
            if let Some(Some(Provider { cipher: Cipher::Kms(kms), .. })) = group.providers.first() {
                changed |= kms.refresh().await?;
            }
        }
        Ok(changed)
    }

    /// A value as it is to be stored.
    pub(super) async fn seal(&self, key: &[u8], plain: &Bytes) -> Result<Bytes, String> {
        let Some(Provider { head, cipher }) = self.writer(key) else { return Ok(plain.clone()) };
        let sealed = match cipher {
            Cipher::Key(secret) => gcm::seal(secret, key, plain)?,
            Cipher::Kms(kms) => Box::pin(kms.seal(key, plain)).await?,
        };
        Ok([head.as_bytes(), &sealed].concat().into())
    }

    /// The plain text of a sealed value.
    pub(super) async fn open(&self, key: &[u8], value: &Bytes) -> Result<Bytes, String> {
        let mut why = String::from("--encryption-provider-config of this server has no such key");
        for group in &self.0 {
            for provider in group.providers.iter().flatten() {
                let opened = match (provider.rest(value), &provider.cipher) {
                    (None, _) => continue,
                    (Some(sealed), Cipher::Key(secret)) => gcm::open(secret, key, &sealed),
                    (Some(sealed), Cipher::Kms(kms)) => Box::pin(kms.open(key, sealed)).await,
                };
                match opened {
                    Ok(plain) => return Ok(plain.into()),
                    Err(error) => why = error,
                }
            }
        }
        let head: Vec<_> = value.split(|byte| *byte == b':').skip(2).take(3).map(String::from_utf8_lossy).collect();
        Err(format!("it is encrypted with {:.100}, and {why}", head.join(":")))
    }

    /// Whether a value is stored as it would be written now.
    pub(super) fn is_current(&self, key: &[u8], value: &Bytes) -> bool {
        let Some(writer) = self.writer(key) else { return !is_sealed(key, value) };
        writer.rest(value).is_some_and(|sealed| match &writer.cipher {
            // Two entries may each have a key of this name.
            Cipher::Key(secret) => gcm::open(secret, key, &sealed).is_ok(),
            Cipher::Kms(kms) => kms.is_current(sealed),
        })
    }
}

fn group(kinds: &Registry, entry: &Entry) -> Result<Group, String> {
    let prefixes = entry.resources.iter().map(|name| prefixes(kinds, name)).collect::<Result<Vec<_>, _>>()?.concat();
    let mut providers = Vec::new();
    for described in &entry.providers {
        match described {
            Described::Identity {} => providers.push(None),
            Described::Aesgcm { keys } if keys.is_empty() => return Err("aesgcm needs at least one key".into()),
            Described::Aesgcm { keys } => {
                for key in keys {
                    providers.push(Some(provider("aesgcm:v1", &key.name, secret(key)?)?));
                }
            }
            Described::Kms { api_version, .. } if api_version != "v2" => return Err("kms needs `apiVersion: v2`".into()),
            Described::Kms { name, endpoint, timeout, .. } => {
                let timeout = go_duration(timeout.as_deref().unwrap_or("3s")).ok_or("the timeout of kms must be a duration such as 3s")?;
                providers.push(Some(provider("kms:v2", name, Cipher::Kms(Box::new(Kms::new(endpoint, timeout)?)))?));
            }
            Described::Aescbc(_) | Described::Secretbox(_) => {
                return Err("aescbc and secretbox are not built: write aesgcm, which takes the same keys".into());
            }
        }
    }
    let heads: BTreeSet<_> = providers.iter().map(|provider| provider.as_ref().map(|provider| &provider.head)).collect();
    if prefixes.is_empty() || providers.is_empty() || heads.len() < providers.len() {
        return Err("it needs resources and providers, and no two keys may have the same name".into());
    }
    Ok(Group { prefixes, providers })
}

fn provider(kind: &str, name: &str, cipher: Cipher) -> Result<Provider, String> {
    if name.is_empty() || name.contains(':') {
        return Err(format!("the name {name:?} must not be empty or have a colon"));
    }
    Ok(Provider { head: format!("{SEALED}{kind}:{name}:"), cipher })
}

fn secret(Key { name, secret }: &Key) -> Result<Cipher, String> {
    let bytes = STANDARD.decode(secret.trim()).unwrap_or_default();
    let key = UnboundKey::new(&AES_256_GCM, &bytes).or_else(|_| UnboundKey::new(&AES_128_GCM, &bytes));
    let key = key.map_err(|_| format!("the secret of {name:?} must be 32 or 16 bytes in base64: `head -c 32 /dev/urandom | base64`"))?;
    Ok(Cipher::Key(Box::new(LessSafeKey::new(key))))
}

/// Where the objects lie that `secrets`, `widgets.example.com`, `*.apps`, `*.` or `*.*` stands for.
fn prefixes(kinds: &Registry, name: &str) -> Result<Vec<String>, String> {
    let (plural, group) = name.split_once('.').unwrap_or((name, ""));
    let built_in = kinds.rows().filter(|row| row.is_stored() && row.group == group && (plural == "*" || row.plural == plural));
    let mut all: Vec<String> = built_in.map(|row| row.storage_prefix(None)).collect();
    let may_be_custom = group.contains('.') && !kinds.has_group(group) && name == name.to_lowercase();
    match (plural, group) {
        ("*", "*") => all.push(EVERYTHING.into()),
        // Who has the keys that sign tokens can read every secret.
        ("*" | "secrets", "") => all.push(tokens::KEYS.into()),
        ("*", _) if may_be_custom => all.push(format!("{EVERYTHING}{group}/")),
        _ if may_be_custom => all.push(format!("{EVERYTHING}{group}/{plural}/")),
        _ => {}
    }
    if all.is_empty() || name == "*" {
        return Err(format!("there is no resource {name:?}: write the plural and the group, as in secrets, deployments.apps or *.*"));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}";

    fn parse(entries: &[(&str, &str)]) -> Result<Providers, String> {
        let entries: Vec<_> =
            entries.iter().map(|(name, provider)| format!("{{resources: ['{name}'], providers: [{provider}]}}")).collect();
        Providers::parse(&format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{}]",
            entries.join(",")
        ))
    }

    #[test]
    fn the_first_entry_that_names_a_resource_counts() {
        let keys = ["secrets/a/b", "tokenkeys/1", "events/a/b", "deployments/a/b", "example.com/widgets/b"];
        for (name, expected) in [
            ("secrets", [true, true, false, false, false]),
            ("*.apps", [false, false, false, true, false]),
            ("widgets.example.com", [false, false, false, false, true]),
            ("*.*", [true, true, false, true, true]),
        ] {
            let providers = parse(&[("events", "{identity: {}}"), (name, KEY)]).unwrap();
            assert_eq!(keys.map(|key| providers.writer(format!("/registry/{key}").as_bytes()).is_some()), expected, "{name}");
        }
    }

    #[test]
    fn what_would_leave_something_plain_is_refused() {
        for (name, provider, why) in [
            ("secret", KEY, "no resource \"secret\""),
            ("deployments", KEY, "no resource"),
            ("secrets", "", "needs resources and providers"),
            ("secrets", "{aesgcm: {keys: []}}, {identity: {}}", "at least one key"),
            ("secrets", "{aesgcm: {keys: [{name: k, secret: c2hvcnQ=}]}}", "32 or 16 bytes"),
            ("secrets", "{aescbc: {keys: []}}", "write aesgcm"),
            ("secrets", "{aesgmc: {}}", "resources[0].providers[0]"),
            ("secrets", "{kms: {apiVersion: v2, name: k, endpoint: /socket}}", "must be unix://"),
        ] {
            let said = parse(&[(name, provider)]).err().unwrap();
            assert!(said.contains(why), "{said}");
        }
    }

    #[tokio::test]
    async fn a_value_opens_only_whole_and_under_its_own_name() {
        let (providers, key, plain) = (parse(&[("secrets", KEY)]).unwrap(), b"/registry/secrets/a/b", Bytes::from("{}"));
        let sealed = providers.seal(key, &plain).await.unwrap();
        assert_ne!(sealed, providers.seal(key, &plain).await.unwrap());
        assert_eq!(providers.open(key, &sealed).await, Ok(plain));
        assert!(providers.open(b"/registry/secrets/mine/b", &sealed).await.is_err());
        for length in 0..sealed.len() {
            assert!(providers.open(key, &sealed.slice(..length)).await.is_err());
        }
    }
}
