//! Finds the key-values that events replaced. Apply does not provide them, because that would add
//! a read to every write.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use kontiki_base::ids::Revision;
use kontiki_base::kv::{Event, EventKind, KeyValue, KvError};
use kontiki_base::limits::MAX_STORE_PAGE_BYTES;
use kontiki_mvcc::{View, read_prev_kv};

/// The previous key-values of a sequence of complete revisions. The first watch that needs one
/// looks it up for all others.
#[derive(Debug, Default)]
pub struct PrevKvCache(OnceLock<Vec<OnceLock<Option<KeyValue>>>>);

impl PrevKvCache {
    /// Returns the key-value that the event at `index` replaced. Every call must pass the same
    /// `events`.
    ///
    /// # Errors
    /// [`KvError::Corrupt`] if the previous key-value cannot be read.
    pub fn get(
        &self,
        view: &dyn View,
        events: &[Event],
        index: usize,
    ) -> Result<Option<KeyValue>, KvError> {
        let slots = self.0.get_or_init(|| known_without_read(events));
        let (Some(slot), Some(Event { kv, .. })) = (slots.get(index), events.get(index)) else {
            return Ok(None);
        };
        if let Some(prev) = slot.get() {
            return Ok(prev.clone());
        }
        let prev = read_prev_kv(view, &kv.key, kv.mod_revision)
            .map_err(|error| KvError::Corrupt(error.to_string()))?;
        // Two streams may race here. Both find the same value.
        Ok(slot.get_or_init(|| prev).clone())
    }
}

/// Returns a slot for each event, which is filled if its key is new or an earlier event put it.
fn known_without_read(events: &[Event]) -> Vec<OnceLock<Option<KeyValue>>> {
    let mut last_puts = BTreeMap::new();
    let mut slots = Vec::with_capacity(events.len());
    for Event { kind, kv, .. } in events {
        let earlier = match kind {
            EventKind::Put => last_puts.insert(&kv.key, kv),
            EventKind::Delete => last_puts.remove(&kv.key),
        };
        let is_new_key = *kind == EventKind::Put && kv.version == 1;
        slots.push(if is_new_key || earlier.is_some() {
            OnceLock::from(earlier.cloned())
        } else {
            OnceLock::new()
        });
    }
    slots
}

/// Sets `prev` on each event. `events` must have every change of their keys in their revisions and
/// between them.
///
/// Once the previous values exceed [`MAX_STORE_PAGE_BYTES`], removes the remaining revisions, and
/// returns the last one that is kept.
///
/// # Errors
/// [`KvError::Corrupt`] if a previous key-value cannot be read.
pub fn fill_prev_kvs(
    view: &dyn View,
    events: &mut Vec<Event>,
) -> Result<Option<Revision>, KvError> {
    let cache = PrevKvCache::default();
    let mut bytes = 0;
    let mut last = None;
    for index in 0..events.len() {
        let prev = cache.get(view, events, index)?;
        let Some(event) = events.get_mut(index) else {
            break;
        };
        if bytes >= MAX_STORE_PAGE_BYTES && last != Some(event.kv.mod_revision) {
            events.truncate(index);
            return Ok(last);
        }
        bytes += prev.as_ref().map_or(0, |prev| prev.value.len());
        last = Some(event.kv.mod_revision);
        event.prev = prev;
    }
    Ok(None)
}
