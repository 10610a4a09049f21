//! Reads history in revision order, for watches that start in the past or have fallen behind.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Event, EventKind, KeyValue, KvError};
use kontiki_base::limits::MAX_STORE_PAGE_BYTES;
use kontiki_base::mutant;

use crate::compact::for_each_retained_version;
use crate::storage::keys::{KeyVersion, RevisionStamp};
use crate::storage::state::ReadError;
use crate::storage::view::{Space, View, ViewError};
use crate::storage::{keys, state};

/// One call scans at most this many changes per event that it may return, plus
/// [`BASE_SCAN_BUDGET`]. This bounds the duration of a call for a range that rarely changes.
const SCAN_BUDGET_PER_EVENT: usize = 16;
const BASE_SCAN_BUDGET: usize = 1_024;

/// Returns the changes to a key range starting at revision `from`, in order, and the revision to
/// resume from.
///
/// Once all changes have been returned, the resume revision is the store's revision plus one. A
/// revision is never split, so the result can exceed `max_events` and [`MAX_STORE_PAGE_BYTES`]. The
/// result can be empty although more changes follow; the resume revision has then advanced. Events
/// have no `prev`; see [`read_prev_kv`].
///
/// # Errors
/// Returns [`KvError::Compacted`] if `from` is before the compact revision. A future revision is
/// not an error.
pub fn history(
    view: &dyn View,
    range: &KeyRange,
    from: Revision,
    max_events: usize,
) -> Result<(Vec<Event>, Revision), ReadError> {
    let revisions = state::current_revisions(view)?;
    // Mutant M50: a watch from a compacted revision silently starts at a later one.
    if mutant!("M50", from < revisions.compact, false) {
        return Err(KvError::Compacted {
            compact: revisions.compact,
        }
        .into());
    }
    if from > revisions.revision {
        return Ok((Vec::new(), from));
    }
    if range.is_single() {
        return single_key_history(view, &range.start, from, max_events, revisions.revision);
    }
    let scan_budget = max_events
        .saturating_mul(SCAN_BUDGET_PER_EVENT)
        .saturating_add(BASE_SCAN_BUDGET);
    let start = RevisionStamp::first(from.max(Revision::ZERO)).encode();
    let mut events = Vec::new();
    let mut value_bytes = 0;
    let mut last = Revision::ZERO;
    for (scanned, record) in view
        .scan(Space::Rev, Bound::Included(&start), Bound::Unbounded, false)
        .enumerate()
    {
        let (key, value) = record?;
        let stamp = RevisionStamp::decode(Space::Rev, &key)?;
        let is_full = events.len() >= max_events.max(1) || value_bytes >= MAX_STORE_PAGE_BYTES;
        if stamp.main != last && (is_full || scanned >= scan_budget) {
            return Ok((events, stamp.main));
        }
        last = stamp.main;
        let (deleted, key) = keys::decode_rev(&value)?;
        if range.contains(&key) {
            let event = read_event(view, key, stamp, deleted)?;
            value_bytes += event.kv.value.len();
            events.push(event);
        }
    }
    Ok((events, revisions.revision.next()))
}

/// Reads the history of one key from `Kv`, where its versions are adjacent, so changes to other
/// keys add no cost.
fn single_key_history(
    view: &dyn View,
    key: &Bytes,
    from: Revision,
    max_events: usize,
    current_revision: Revision,
) -> Result<(Vec<Event>, Revision), ReadError> {
    let newest = keys::versions_prefix(key);
    let oldest = keys::version_key(key, RevisionStamp::first(from.max(Revision::ZERO)));
    let mut events: Vec<Event> = Vec::new();
    let mut value_bytes = 0;
    for record in view.scan(
        Space::Kv,
        Bound::Included(&newest),
        Bound::Included(&oldest),
        true,
    ) {
        let (kv_key, bytes) = record?;
        let (_, stamp) = keys::split_version_key(&kv_key)?;
        if (events.len() >= max_events.max(1) || value_bytes >= MAX_STORE_PAGE_BYTES)
            && events
                .last()
                .is_some_and(|last| last.kv.mod_revision != stamp.main)
        {
            return Ok((events, stamp.main));
        }
        value_bytes += bytes.len();
        events.push(
            match state::key_value(key.clone(), stamp.main, KeyVersion::decode(&bytes)?) {
                Some(kv) => Event {
                    kind: EventKind::Put,
                    kv,
                    prev: None,
                },
                None => delete_event(key.clone(), stamp),
            },
        );
    }
    Ok((events, current_revision.next()))
}

fn delete_event(key: Bytes, stamp: RevisionStamp) -> Event {
    let kv = KeyValue {
        key,
        mod_revision: stamp.main,
        ..KeyValue::default()
    };
    Event {
        kind: EventKind::Delete,
        kv,
        prev: None,
    }
}

fn read_event(
    view: &dyn View,
    key: Bytes,
    stamp: RevisionStamp,
    deleted: bool,
) -> Result<Event, ViewError> {
    if deleted {
        return Ok(delete_event(key, stamp));
    }
    let version = match view.get(Space::Kv, &keys::version_key(&key, stamp))? {
        Some(bytes) => state::key_value(key, stamp.main, KeyVersion::decode(&bytes)?),
        None => None,
    };
    let kv = version.ok_or_else(|| keys::malformed(Space::Kv, "history: a put has no version"))?;
    Ok(Event {
        kind: EventKind::Put,
        kv,
        prev: None,
    })
}

/// Returns a key as it was just before `revision`, which is the `prev` of an event at that
/// revision.
///
/// Returns `None` if the key did not exist, or if the preceding revision is compacted (even if the
/// record has not been removed yet).
pub fn read_prev_kv(
    view: &dyn View,
    key: &[u8],
    revision: Revision,
) -> Result<Option<KeyValue>, ViewError> {
    // Mutant M47: the previous value is read at the event's own revision.
    let at = Revision(mutant!(
        "M47",
        revision.get().saturating_sub(1),
        revision.get()
    ));
    if at < state::compact_revision(view)? {
        Ok(None)
    } else {
        state::version_at(view, key, at)
    }
}

/// Returns one page of the versions that were written before the compact revision and are still
/// retained, and whether more pages follow.
///
/// The page is in write order and starts after `after`. Its size is at most `max_bytes` (keys plus
/// the map's overhead per entry), but it holds at least one version if any remain.
///
/// No index lists these versions in write order, so every call scans all versions.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn versions_before_compaction(
    view: &dyn View,
    after: RevisionStamp,
    max_bytes: usize,
) -> Result<(BTreeMap<RevisionStamp, Bytes>, bool), ViewError> {
    const ENTRY_OVERHEAD: usize = 96;
    let compact = state::compact_revision(view)?;
    let mut versions = BTreeMap::new();
    let mut bytes = 0;
    let mut more = false;
    let mut decode_result = Ok(());
    for_each_retained_version(view, compact, &mut |kv_key, stamp, _| {
        let beyond_page = || {
            more && versions
                .last_key_value()
                .is_some_and(|(last, _)| stamp > *last)
        };
        if stamp.main >= compact || stamp <= after || decode_result.is_err() || beyond_page() {
            return;
        }
        match keys::user_key(kv_key) {
            Ok(key) => {
                bytes += key.len() + ENTRY_OVERHEAD;
                versions.insert(stamp, Bytes::copy_from_slice(&key));
            }
            Err(error) => decode_result = Err(error),
        }
        while bytes > max_bytes && versions.len() > 1 {
            more = true;
            bytes -= versions
                .pop_last()
                .map_or(0, |(_, key)| key.len() + ENTRY_OVERHEAD);
        }
    })?;
    decode_result.map(|()| (versions, more))
}
