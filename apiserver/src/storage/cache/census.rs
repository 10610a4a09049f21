//! [`Census`]: the size of the stored objects of each resource and namespace, cached or not.
//!
//! Events are not counted. They can outnumber all other objects, and need no cache.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::LazyLock;

use kontiki_base::kv::KeyValue;
use kontiki_registry::resource_table::Registry;

use crate::storage::keys::REGISTRY_PREFIX;

pub(super) const EVENTS_PREFIX: &str = "/registry/events/";

/// What a cached object typically needs besides its key and its JSON.
const OBJECT_OVERHEAD_BYTES: usize = 512;

static BUILT_IN_PREFIXES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let registry = Registry::builtin();
    let types = registry.storage_types();
    types.map(|stored| stored.storage_prefix(None)).collect()
});

pub(super) fn is_built_in(prefix: &str) -> bool {
    BUILT_IN_PREFIXES.contains(prefix)
}

/// Returns the storage prefix and the namespace of an object's key.
fn split_key(key: &[u8]) -> Option<(&str, &str)> {
    let key = str::from_utf8(key).ok()?;
    let path = key.strip_prefix(REGISTRY_PREFIX)?;
    let mut prefixes = path
        .match_indices('/')
        .map(|(index, _)| &key[..=REGISTRY_PREFIX.len() + index]);
    let short = prefixes.next()?;
    let prefix = if is_built_in(short) {
        short
    } else {
        // The group of every custom resource has a dot.
        let long = prefixes.next()?;
        (is_built_in(long) || short.contains('.')).then_some(long)?
    };
    let namespace = key[prefix.len()..].split_once('/');
    Some((prefix, namespace.map_or("", |(namespace, _)| namespace)))
}

#[derive(Debug, Default)]
struct Tally {
    bytes: usize,
    by_namespace: BTreeMap<String, usize>,
}

#[derive(Debug, Default)]
pub(super) struct Census {
    /// By storage prefix.
    resources: BTreeMap<String, Tally>,
    /// By the hash of the key. A watch event does not say how large the previous state was.
    sizes: BTreeMap<u64, usize>,
}

impl Census {
    /// Records the new state of a key. An empty value means that it was deleted.
    pub(super) fn record(&mut self, kv: &KeyValue) {
        let Some((prefix, namespace)) = split_key(&kv.key).filter(|key| key.0 != EVENTS_PREFIX)
        else {
            return;
        };
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&kv.key);
        let (old, new) = if kv.value.is_empty() {
            (self.sizes.remove(&hash), 0)
        } else {
            let size = OBJECT_OVERHEAD_BYTES + kv.key.len() + kv.value.len();
            (self.sizes.insert(hash, size), size)
        };
        // Two keys with the same hash make the sums inexact.
        let replace = |sum: &mut usize| *sum = (*sum + new).saturating_sub(old.unwrap_or(0));
        let tally = self.resources.entry(prefix.into()).or_default();
        replace(&mut tally.bytes);
        let in_namespace = tally.by_namespace.entry(namespace.into()).or_default();
        replace(in_namespace);
        if *in_namespace == 0 {
            tally.by_namespace.remove(namespace);
        }
        if tally.by_namespace.is_empty() {
            self.resources.remove(prefix);
        }
    }

    /// Returns the storage prefix and the size of each resource that has objects.
    pub(super) fn resources(&self) -> impl Iterator<Item = (&str, usize)> {
        let resources = self.resources.iter();
        resources.map(|(prefix, tally)| (prefix.as_str(), tally.bytes))
    }

    pub(super) fn bytes_in(&self, prefix: &str, namespace: &str) -> usize {
        let tally = self.resources.get(prefix);
        *tally
            .and_then(|tally| tally.by_namespace.get(namespace))
            .unwrap_or(&0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_split_without_their_crds() {
        for (key, expected) in [
            ("/registry/minions/n", Some(("/registry/minions/", ""))),
            ("/registry/pods/a/b", Some(("/registry/pods/", "a"))),
            (
                "/registry/services/specs/a/b",
                Some(("/registry/services/specs/", "a")),
            ),
            ("/registry/a.io/w/a/b", Some(("/registry/a.io/w/", "a"))),
            ("/registry/a.io/w/b", Some(("/registry/a.io/w/", ""))),
            ("/registry/a.io/w", None),
            ("/registry/tokenkeys/1", None),
            ("/kontiki/servers/a", None),
        ] {
            assert_eq!(split_key(key.as_bytes()), expected, "{key}");
        }
    }

    #[test]
    fn updates_replace_the_size_and_deletes_leave_nothing() {
        let mut census = Census::default();
        let mut write = |name: &str, bytes: usize| {
            census.record(&KeyValue {
                key: format!("/registry/pods/{name}").into(),
                value: vec![0; bytes].into(),
                ..KeyValue::default()
            });
            (
                census.bytes_in("/registry/pods/", "a"),
                census.resources.len(),
            )
        };
        let (first, _) = write("a/x", 1_000);
        assert_eq!(write("b/x", 5_000), (first, 1));
        assert_eq!(write("a/x", 1_500), (first + 500, 1));
        assert_eq!(write("a/x", 0), (0, 1));
        assert_eq!(write("b/x", 0), (0, 0));
    }
}
