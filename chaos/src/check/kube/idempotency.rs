//! K31, idempotency keys: all attempts of a create with one key create at most one object.

use std::collections::BTreeMap;

use super::super::{Outcome, Tally, Violation};
use super::{namespaced_name, object_changes};
use crate::history::History;

/// The label in which the workload repeats the idempotency key of a Secret's create.
pub const KEY_LABEL: &str = "idempotency-key";
const CREATES: &str = "creates with an idempotency key";

/// Runs the check `K31`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut created = BTreeMap::new();
    for change in object_changes(history, "/registry/secrets/") {
        let (None, Some(secret)) = (&change.before, &change.after) else {
            continue;
        };
        let Some(key) = secret["metadata"]["labels"][KEY_LABEL].as_str() else {
            continue;
        };
        tally.count(CREATES);
        let name = namespaced_name(secret);
        if let Some(first) = created.insert(key.to_owned(), name.clone()) {
            let detail = format!("the idempotency key {key} created both {first} and {name}");
            tally.fail(Violation::new("K31", detail).revision(change.revision));
        }
    }
    tally.finish("K31", &[CREATES])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{passed, put};
    use super::*;

    #[test]
    fn two_objects_with_one_key_are_a_violation() {
        for (keys, expected) in [(["a", "b"], true), (["a", "a"], false)] {
            let create = |(revision, key)| {
                let labels = json!({ KEY_LABEL: key });
                let metadata =
                    json!({"namespace": "d", "name": format!("s{revision}"), "labels": labels});
                put(revision, "secrets", &json!({ "metadata": metadata }))
            };
            let history = History {
                changes: (2..).zip(keys).map(create).collect(),
                ..History::default()
            };
            assert_eq!(passed(check(&history)), Some(expected));
        }
    }
}
