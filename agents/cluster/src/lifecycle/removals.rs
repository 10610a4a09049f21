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
    REVOKED_PREFIX,
};

/// The prefixes of the records that only ever take access away.
const REVOCATIONS: [&str; 3] = [REVOKED_PREFIX, REVOKED_KEYS_PREFIX, REMOVED_LOGINS_PREFIX];
/// The signing keys of service account tokens, which are revoked by deleting them.
const TOKEN_KEYS_PREFIX: &str = "/registry/tokenkeys/";

/// What [`carry_over`] has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Carried {
    pub(crate) is_changed: bool,
    /// The nodes and logins that stay removed.
    pub(crate) names: Vec<String>,
}

fn identity_key(entry: &Entry) -> Result<String> {
    let record: IdentityRecord = serde_json::from_slice(&entry.value)?;
    Ok(key_id(&STANDARD.decode(record.key)?))
}

/// Applies to `restored`, the state at `revision`, the removals that a `later` state of the same
/// cluster has.
pub(crate) fn carry_over(
    restored: &mut Entries,
    revision: Revision,
    later: &Entries,
) -> Result<Carried> {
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
        } else if key.starts_with(TOKEN_KEYS_PREFIX.as_bytes())
            && is_continuous
            && !later.contains_key(key)
        {
            removed.push(key.clone());
        }
    }
    carried.is_changed |= !removed.is_empty();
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
        assert_eq!(keys, ["/kontiki/holders/agent/kept", "/kontiki/revoked/7"]);

        let revoked = format!("{REVOKED_KEYS_PREFIX}{}", key_id(&[0; 3]));
        later.extend(state(&[(EPOCH_KEY, "5"), (&revoked, "{}")]));
        let carried = carry_over(&mut earlier.clone(), Revision::ZERO, &later).unwrap();
        assert_eq!(carried.names, ["gone"]);
    }
}
