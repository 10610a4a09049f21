//! Keeps access revoked when a cluster is restored to a state from before the revocation.
//!
//! Nothing that grants access is taken from the later state: the restore may be meant to undo that.

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_base::Revision;
use kontiki_proto::revocation::key_id;
use kontiki_store::snapshot::entries::{Entries, Entry};

use super::records::{
    EPOCH_KEY, IDENTITIES_PREFIX, IdentityRecord, REMOVED_LOGINS_PREFIX, REVOKED_KEYS_PREFIX,
    REVOKED_PREFIX, ROTATION_GOAL_KEY,
};

/// The prefixes of the records that only ever take access away.
const REVOCATIONS: [&str; 5] = [
    REVOKED_PREFIX,
    REVOKED_KEYS_PREFIX,
    REMOVED_LOGINS_PREFIX,
    REVOKED_TOKEN_KEYS_PREFIX,
    ROTATION_GOAL_KEY,
];
/// The signing keys of service account tokens, which are revoked by deleting them.
const TOKEN_KEYS_PREFIX: &str = "/registry/tokenkeys/";
/// Followed by the name of a signing key that a restore has dropped, for the next restore.
const REVOKED_TOKEN_KEYS_PREFIX: &str = "/kontiki/revoked-token-keys/";
/// It gets another UID if all objects are deleted.
pub const SYSTEM_NAMESPACE_KEY: &str = "/registry/namespaces/kube-system";

/// What [`carry_over`] has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Carried {
    pub is_changed: bool,
    /// The nodes and logins that stay removed.
    pub names: Vec<String>,
    /// The number of signing keys that stay revoked.
    pub token_keys: usize,
}

fn identity_key(entry: &Entry) -> Result<String> {
    let record: IdentityRecord = serde_json::from_slice(&entry.value)?;
    Ok(key_id(&STANDARD.decode(record.key)?))
}

fn system_namespace_uid(state: &Entries) -> Option<String> {
    let stored = &state.get(SYSTEM_NAMESPACE_KEY.as_bytes())?.value;
    let namespace: serde_json::Value = serde_json::from_slice(stored).ok()?;
    namespace["metadata"]["uid"].as_str().map(str::to_owned)
}

/// Returns the names of the signing keys in `restored` that were revoked afterwards.
fn revoked_token_keys(restored: &Entries, later: &Entries, is_continuous: bool) -> Vec<String> {
    let has = |prefix: &str, name: &str| later.contains_key(format!("{prefix}{name}").as_bytes());
    let is_kept = |name: &String| {
        // The regular rotation keeps the public half of a key, for the tokens that it has signed.
        let retired = format!("{TOKEN_KEYS_PREFIX}retired.{name}.");
        has(TOKEN_KEYS_PREFIX, name) || later.keys().any(|key| key.starts_with(retired.as_bytes()))
    };
    let keys = restored.keys();
    let names = keys.filter_map(|key| key.strip_prefix(TOKEN_KEYS_PREFIX.as_bytes()));
    let mut names = Vec::from_iter(names.map(|name| String::from_utf8_lossy(name).into_owned()));
    // Keys that were lost with all objects were not revoked: the restore is meant to undo that.
    // Another restore loses only the newer keys, whereas a revocation deletes all of them.
    let is_missing_revoked = system_namespace_uid(restored) == system_namespace_uid(later)
        && (is_continuous || !names.iter().any(is_kept));
    names.retain(|name| {
        has(REVOKED_TOKEN_KEYS_PREFIX, name) || is_missing_revoked && !is_kept(name)
    });
    names
}

/// Applies to `restored`, the state at `revision`, the removals that a `later` state of the same
/// cluster has.
pub fn carry_over(restored: &mut Entries, revision: Revision, later: &Entries) -> Result<Carried> {
    let mut carried = Carried::default();
    for (key, entry) in later {
        let is_new = entry.stamp.is_none_or(|stamp| stamp.main > revision);
        if is_new && REVOCATIONS.iter().any(|it| key.starts_with(it.as_bytes())) {
            let value = entry.value.clone();
            restored.insert(key.clone(), Entry { stamp: None, value });
            carried.is_changed = true;
        }
    }
    // A revocation expires with the key's last certificate, and then only the missing record shows
    // the removal. After another restore, a record can also be missing because that one lost it.
    let epoch = |state: &Entries| state.get(EPOCH_KEY.as_bytes()).map(|it| it.value.clone());
    let is_continuous = epoch(restored) == epoch(later);
    let mut removed = Vec::new();
    for (key, entry) in restored.iter() {
        if let Some(role_and_name) = key.strip_prefix(IDENTITIES_PREFIX.as_bytes()) {
            let damaged = || format!("the record {} is damaged", key.escape_ascii());
            let id = identity_key(entry).with_context(damaged)?;
            let later_id = later.get(key).map(identity_key).transpose();
            let is_gone = later_id.with_context(damaged)?.as_ref() != Some(&id);
            let is_revoked = later.contains_key(format!("{REVOKED_KEYS_PREFIX}{id}").as_bytes());
            if is_revoked || is_gone && is_continuous {
                let role_and_name = String::from_utf8_lossy(role_and_name);
                let name = role_and_name.split_once('/').unwrap_or_default().1;
                carried.names.push(name.into());
                removed.push(key.clone());
            }
        }
    }
    for name in revoked_token_keys(restored, later, is_continuous) {
        restored.remove(format!("{TOKEN_KEYS_PREFIX}{name}").as_bytes());
        let record = Entry {
            stamp: None,
            value: "true".into(),
        };
        restored.insert(format!("{REVOKED_TOKEN_KEYS_PREFIX}{name}").into(), record);
        carried.token_keys += 1;
    }
    carried.is_changed |= !removed.is_empty() || carried.token_keys > 0;
    restored.retain(|key, _| removed.binary_search(key).is_err());
    Ok(carried)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(records: &[(&str, &str)]) -> Entries {
        let entry = |(key, value): &(&str, &str)| {
            let value = match key.strip_prefix(IDENTITIES_PREFIX) {
                Some(_) => format!(r#"{{"key":"{value}","address":null,"expires":0,"step":0}}"#),
                None => (*value).to_owned(),
            };
            let value = value.into();
            ((*key).to_owned().into(), Entry { stamp: None, value })
        };
        records.iter().map(entry).collect()
    }

    #[test]
    fn signing_key_is_dropped_only_if_it_was_revoked() {
        const KEY: &str = "/registry/tokenkeys/0000000001";
        let namespace = (
            "/registry/namespaces/kube-system",
            r#"{"metadata":{"uid":"a"}}"#,
        );
        let restore = |later: &Entries| {
            let mut restored = state(&[(KEY, ""), namespace]);
            carry_over(&mut restored, Revision::ZERO, later).unwrap();
            restored
        };
        let has_key = |state: &Entries| state.contains_key(KEY.as_bytes());
        let wiped = (namespace.0, r#"{"metadata":{"uid":"b"}}"#);
        assert!(has_key(&restore(&state(&[wiped]))));
        let retired = ("/registry/tokenkeys/retired.0000000001.id", "");
        assert!(has_key(&restore(&state(&[namespace, retired]))));

        let mut first = restore(&state(&[namespace]));
        assert!(!has_key(&first));
        first.extend(state(&[(EPOCH_KEY, "5")]));
        assert!(!has_key(&restore(&first)));

        let recovered = (EPOCH_KEY, "5");
        assert!(!has_key(&restore(&state(&[namespace, recovered]))));
        // Another restore has returned to the time before this key was made.
        let older = ("/registry/tokenkeys/0000000000", "");
        let mut restored = state(&[older, (KEY, ""), namespace]);
        let later = state(&[older, namespace, recovered]);
        carry_over(&mut restored, Revision::ZERO, &later).unwrap();
        assert!(has_key(&restored));
    }

    #[test]
    fn later_ca_rotation_continues() {
        let mut restored = state(&[("/kontiki/rotation", "0")]);
        let later = state(&[("/kontiki/rotation", "3")]);
        carry_over(&mut restored, Revision::ZERO, &later).unwrap();
        assert_eq!(restored[b"/kontiki/rotation".as_slice()].value, "3");
    }

    #[test]
    fn missing_record_is_a_removal_unless_another_restore_lies_between() {
        let earlier = state(&[
            ("/kontiki/holders/agent/gone", "AAAA"),
            ("/kontiki/holders/agent/kept", "BBBB"),
            ("/kontiki/holders/user/rejoined", "CCCC"),
            ("/registry/tokenkeys/1", ""),
        ]);
        let mut later = state(&[
            ("/kontiki/holders/agent/kept", "BBBB"),
            ("/kontiki/holders/user/rejoined", "DDDD"),
            ("/kontiki/holders/admin/intruder", "EEEE"),
            ("/kontiki/revoked/7", "0"),
        ]);
        let mut restored = earlier.clone();
        let carried = carry_over(&mut restored, Revision::ZERO, &later).unwrap();
        assert_eq!(carried.names, ["gone", "rejoined"]);
        let keys = Vec::from_iter(restored.keys().cloned());
        assert_eq!(
            keys,
            [
                "/kontiki/holders/agent/kept",
                "/kontiki/revoked-token-keys/1",
                "/kontiki/revoked/7"
            ]
        );

        let revoked = format!("{REVOKED_KEYS_PREFIX}{}", key_id(&[0; 3]));
        later.extend(state(&[(EPOCH_KEY, "5"), (&revoked, "{}")]));
        let carried = carry_over(&mut earlier.clone(), Revision::ZERO, &later).unwrap();
        assert_eq!(carried.names, ["gone"]);
    }
}
