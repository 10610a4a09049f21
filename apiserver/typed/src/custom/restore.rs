//! Restores what a custom resource loses on its way through its message: nulls, empty lists and
//! maps, and the last digits of large untyped integers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kontiki_registry::json::list_at;
use kontiki_tree::Value;

/// The path of a list whose edited items cannot be matched with the stored ones.
#[derive(Debug, Default, thiserror::Error)]
#[error(
    "cannot update {}: its items have nulls or empty lists that protobuf cannot express, and it is \
     unclear which edited item they belong to; edit one item at a time, use Patch, or give the list \
     x-kubernetes-list-map-keys in the CRD",
    .0.trim_start_matches('.')
)]
pub(crate) struct AmbiguousList(String);

type Restored = Result<(), AmbiguousList>;

/// Takes the parts of `submitted` that the client has not changed from `stored`. `seen` is `stored`
/// after a round trip through the message.
pub(crate) fn restore(
    schema: &Value,
    submitted: &mut Value,
    seen: &Value,
    stored: &Value,
) -> Restored {
    match (submitted, seen, stored) {
        (Value::Object(submitted), Value::Object(seen), Value::Object(stored)) => {
            for (key, stored) in stored {
                let declared = schema["properties"].get(key);
                let schema = declared.unwrap_or(&schema["additionalProperties"]);
                match (submitted.get_mut(key), seen.get(key)) {
                    (Some(submitted), Some(seen)) => restore(schema, submitted, seen, stored)
                        .map_err(|list| AmbiguousList(format!(".{key}{}", list.0)))?,
                    (None, None) => drop(submitted.insert(key.clone(), stored.clone())),
                    _ => {}
                }
            }
        }
        (Value::Array(submitted), Value::Array(seen), Value::Array(stored))
            if seen.len() == stored.len() && seen != stored =>
        {
            for (index, origin) in find_origins(schema, submitted, seen, stored)? {
                if submitted[index] == seen[origin] {
                    submitted[index].clone_from(&stored[origin]);
                    continue;
                }
                restore(
                    &schema["items"],
                    &mut submitted[index],
                    &seen[origin],
                    &stored[origin],
                )
                .map_err(|list| AmbiguousList(format!("[{index}]{}", list.0)))?;
            }
        }
        (submitted, ..) if submitted == seen => submitted.clone_from(stored),
        _ => {}
    }
    Ok(())
}

/// Maps the index of each submitted item that is not new to its index in the stored list. Without
/// list-map keys, an item is recognized if it is unchanged, has kept a unique `name`, or is the only
/// one left.
fn find_origins(
    schema: &Value,
    submitted: &[Value],
    seen: &[Value],
    stored: &[Value],
) -> Result<BTreeMap<usize, usize>, AmbiguousList> {
    let mut matching = Matching {
        submitted,
        seen,
        origins: BTreeMap::new(),
        unmatched: (0..seen.len()).collect(),
    };
    let keys = list_at(schema, &["x-kubernetes-list-map-keys"]);
    if !keys.is_empty() {
        matching.match_by(|item| {
            let values = keys
                .iter()
                .filter_map(Value::as_str)
                .map(|key| item[key].clone());
            Some(Value::from_iter(values).to_string())
        });
        return Ok(matching.origins);
    }
    matching.match_by(|item| Some(item.to_string()));
    let names = BTreeSet::from_iter(seen.iter().filter_map(|item| item["name"].as_str()));
    if names.len() == seen.len() {
        matching.match_by(|item| item["name"].as_str().map(String::from));
    }
    let mut unmatched = matching.unmatched.iter();
    match (submitted.len() - matching.origins.len(), unmatched.len()) {
        (1, 1) => matching.match_by(|_| Some(String::new())),
        (1.., _) if unmatched.any(|&origin| has_lost_data(&seen[origin], &stored[origin])) => {
            return Err(AmbiguousList::default());
        }
        _ => {}
    }
    Ok(matching.origins)
}

/// Returns whether the values differ in more than the notation of a number, such as `1.0` and `1`.
fn has_lost_data(seen: &Value, stored: &Value) -> bool {
    match (seen, stored) {
        (Value::Object(seen), Value::Object(stored)) => stored
            .iter()
            .any(|(key, stored)| seen.get(key).is_none_or(|seen| has_lost_data(seen, stored))),
        (Value::Array(seen), Value::Array(stored)) if seen.len() == stored.len() => seen
            .iter()
            .zip(stored)
            .any(|(seen, stored)| has_lost_data(seen, stored)),
        (Value::Number(seen), Value::Number(stored)) => {
            seen.to_string().trim_end_matches(".0") != stored.to_string().trim_end_matches(".0")
        }
        _ => seen != stored,
    }
}

struct Matching<'a> {
    submitted: &'a [Value],
    seen: &'a [Value],
    /// Indexes into `seen`, by index into `submitted`.
    origins: BTreeMap<usize, usize>,
    /// The other indexes into `seen`.
    unmatched: BTreeSet<usize>,
}

impl Matching<'_> {
    /// Pairs the remaining items that have the same key, in their order.
    fn match_by(&mut self, key_of: impl Fn(&Value) -> Option<String>) {
        let mut candidates: BTreeMap<String, VecDeque<usize>> = BTreeMap::new();
        for &origin in &self.unmatched {
            if let Some(key) = key_of(&self.seen[origin]) {
                candidates.entry(key).or_default().push_back(origin);
            }
        }
        for (index, item) in self.submitted.iter().enumerate() {
            if !self.origins.contains_key(&index)
                && let Some(origin) =
                    key_of(item).and_then(|key| candidates.get_mut(&key)?.pop_front())
            {
                self.origins.insert(index, origin);
                self.unmatched.remove(&origin);
            }
        }
    }
}
