//! How much memory the objects of the informer caches take as structs. A volume, for example, can
//! take a hundred times its JSON.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Volume};
use memchr::memchr2;

/// An estimate for the items of other lists, and for a node of a map.
const STRUCT_BYTES: usize = 400;
/// A string's header, and what the allocator adds to its text.
const STRING_BYTES: usize = 32;
/// A pod with a sidecar and a few volumes takes less than this.
const ORDINARY_BYTES: usize = 64 << 10;

/// Returns the approximate size of what decoding this JSON allocates, without `managedFields`.
pub fn of_json(mut json: &[u8]) -> usize {
    let mut total = 0;
    // For each open list, the size of its items. `None` for an open object.
    let mut open = Vec::new();
    let mut name: &[u8] = &[];
    while let Some(&byte) = json.split_off_first() {
        match byte {
            b'"' => {
                name = take_string(&mut json);
                total += STRING_BYTES + name.len();
            }
            b'[' if open.len() == 2 && name == b"managedFields" => skip_list(&mut json),
            b'[' => open.push(Some(item_bytes(name))),
            b'{' => {
                total += open.last().copied().flatten().unwrap_or(0);
                open.push(None);
            }
            b']' | b'}' => _ = open.pop(),
            _ => {}
        }
    }
    total
}

/// Skips the rest of a list whose opening bracket has been read.
pub(crate) fn skip_list(json: &mut &[u8]) {
    let mut depth = 1_usize;
    while depth > 0
        && let Some(&byte) = json.split_off_first()
    {
        match byte {
            b'"' => _ = take_string(json),
            b'[' => depth += 1,
            b']' => depth -= 1,
            _ => {}
        }
    }
}

const fn item_bytes(list: &[u8]) -> usize {
    match list {
        b"volumes" | b"volumeClaimTemplates" => size_of::<Volume>(),
        b"containers" | b"initContainers" | b"ephemeralContainers" => size_of::<Container>(),
        _ => STRUCT_BYTES,
    }
}

/// Returns the rest of a string whose opening quote has been read.
fn take_string<'a>(json: &mut &'a [u8]) -> &'a [u8] {
    let mut from = 0;
    while let Some(found) = json.get(from..).and_then(|rest| memchr2(b'"', b'\\', rest)) {
        let (text, rest) = json.split_at(from + found);
        if let [b'"', rest @ ..] = rest {
            *json = rest;
            return text;
        }
        from += found + 2;
    }
    std::mem::take(json)
}

/// For each namespace that has unusually large objects, by how many bytes they exceed ordinary ones
/// when they are all decoded, as one reconcile can do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Excess(BTreeMap<String, usize>);

impl Excess {
    pub(crate) fn add(&mut self, namespace: &str, decoded_bytes: usize) {
        if decoded_bytes > ORDINARY_BYTES && !namespace.is_empty() {
            *self.0.entry(namespace.into()).or_default() += decoded_bytes - ORDINARY_BYTES;
        }
    }

    pub(crate) fn remove(&mut self, namespace: &str, decoded_bytes: usize) {
        if let Some(excess) = self.0.get_mut(namespace) {
            *excess -= decoded_bytes.saturating_sub(ORDINARY_BYTES);
            if *excess == 0 {
                self.0.remove(namespace);
            }
        }
    }

    /// Returns the namespaces whose excess in all `caches` together is above `limit`.
    pub(crate) fn namespaces_above(caches: &[&Self], limit: usize) -> impl Iterator<Item = String> {
        let mut sums = BTreeMap::<&str, usize>::new();
        for (namespace, bytes) in caches.iter().flat_map(|cache| &cache.0) {
            *sums.entry(namespace).or_default() += bytes;
        }
        sums.retain(|_, bytes| *bytes > limit);
        sums.into_keys().map(String::from)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volumes_count_as_structs_and_managed_fields_do_not_count() {
        let items = vec![json!({"name": "\"[{", "emptyDir": {}}); 100];
        let pod = json!({"metadata": {"managedFields": items}, "spec": {"volumes": items}});
        let per_volume = of_json(pod.to_string().as_bytes()) / 100;
        assert!((0..200).contains(&(per_volume - size_of::<Volume>())));
    }

    #[test]
    fn only_large_objects_fill_their_namespace() {
        let mut excess = Excess::default();
        for _ in 0..3 {
            excess.add("ordinary", ORDINARY_BYTES);
            excess.add("large", ORDINARY_BYTES + 10);
        }
        let full = |excess: &Excess| Vec::from_iter(Excess::namespaces_above(&[excess], 20));
        assert_eq!(full(&excess), ["large"]);
        excess.remove("large", ORDINARY_BYTES + 10);
        assert!(full(&excess).is_empty());
    }
}
