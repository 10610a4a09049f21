//! K33, storage migration: a StorageVersionMigration of Secrets succeeds, and only after every
//! Secret has been written since it started.

use std::collections::BTreeMap;

use super::super::{Outcome, Tally, Violation};
use super::unfinished::check_end;
use super::{is_condition_true, namespaced_name, object_changes, str_at};
use crate::history::History;

const MIGRATIONS_PREFIX: &str = "/registry/storageversionmigrations/";
const MIGRATED: &str = "Secrets that a migration covered";

/// Runs the check `K33`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let secret_changes = object_changes(history, "/registry/secrets/");
    let mut secret_changes = secret_changes.iter().peekable();
    let mut last_writes = BTreeMap::new();
    for change in object_changes(history, MIGRATIONS_PREFIX) {
        while let Some(secret) = secret_changes.next_if(|s| s.revision <= change.revision) {
            match secret.after {
                Some(_) => last_writes.insert(secret.key, secret.revision),
                None => last_writes.remove(secret.key),
            };
        }
        let Some((before, migration)) = change.as_update() else {
            continue;
        };
        if is_condition_true(before, "Succeeded") || !is_condition_true(migration, "Succeeded") {
            continue;
        }
        let start = str_at(migration, "/status/resourceVersion")
            .parse()
            .unwrap_or(i64::MAX);
        for (key, written) in &last_writes {
            tally.count(MIGRATED);
            if *written <= start {
                let name = namespaced_name(migration);
                let detail = format!("migration {name} succeeded, but did not write {key}");
                tally.fail(Violation::new("K33", detail).revision(change.revision));
            }
        }
    }
    check_end(
        history,
        &mut tally,
        "K33",
        MIGRATIONS_PREFIX,
        "has not succeeded",
        |migration| !is_condition_true(migration, "Succeeded"),
    );
    tally.finish("K33", &[MIGRATED])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{passed, put};
    use super::*;

    #[test]
    fn secret_from_before_the_start_is_a_violation() {
        let secret = json!({"metadata": {"namespace": "d", "name": "s"}});
        let migration = |condition_type: &str| {
            let conditions = json!([{"type": condition_type, "status": "True"}]);
            let status = json!({"resourceVersion": "2", "conditions": conditions});
            json!({"metadata": {"name": "m", "uid": "m"}, "status": status})
        };
        for is_rewritten in [true, false] {
            let mut changes = vec![
                put(2, "secrets", &secret),
                put(3, "storageversionmigrations", &migration("Running")),
            ];
            changes.extend(is_rewritten.then(|| put(4, "secrets", &secret)));
            changes.push(put(5, "storageversionmigrations", &migration("Succeeded")));
            let history = History {
                changes,
                ..History::default()
            };
            assert_eq!(passed(check(&history)), Some(is_rewritten));
        }
    }
}
