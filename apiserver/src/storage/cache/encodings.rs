//! The other encodings of a cached object, such as protobuf. They are stored beside its JSON, so
//! each is produced once for all gets, lists and watches, and is freed with its object.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use kontiki_base::limits;
use kontiki_registry::resource_type::ResourceType;
use parking_lot::Mutex;

/// The approximate size of an entry, without its key and data.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The memory that the encodings of all objects share.
#[derive(Debug)]
pub(crate) struct EncodingBudget {
    used_bytes: AtomicUsize,
    max_bytes: AtomicUsize,
    /// A watch event did not fit.
    is_full: AtomicBool,
}

impl Default for EncodingBudget {
    fn default() -> Self {
        Self {
            used_bytes: AtomicUsize::new(0),
            max_bytes: AtomicUsize::new(limits::MAX_ENCODING_CACHE_BYTES),
            is_full: AtomicBool::new(false),
        }
    }
}

impl EncodingBudget {
    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Sets the limit. Returns whether the caller must clear the encodings of all objects.
    pub(super) fn set_limit(&self, bytes: usize) -> bool {
        let bytes = bytes.min(limits::MAX_ENCODING_CACHE_BYTES);
        self.max_bytes.store(bytes, Ordering::Relaxed);
        self.is_full.swap(false, Ordering::Relaxed) || self.used_bytes() > bytes
    }

    /// A quarter of the budget is reserved for events, so a long list cannot displace them.
    fn try_charge(&self, bytes: usize, purpose: Purpose) -> bool {
        let max_bytes = self.max_bytes.load(Ordering::Relaxed);
        let reserved = max_bytes / 4;
        let limit = match purpose {
            Purpose::Event => max_bytes,
            Purpose::Read => max_bytes - reserved,
        };
        let add = |used: usize| Some(used + bytes).filter(|total| *total <= limit);
        let charge = self
            .used_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if charge.is_err() && purpose == Purpose::Event && bytes <= reserved {
            self.is_full.store(true, Ordering::Relaxed);
        }
        charge.is_ok()
    }
}

/// Why an object is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A change, which all other watchers are about to send too.
    Event,
    /// A get, a list, or the initial state of a watch.
    Read,
}

/// The encodings of one version of an object, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Encodings(Mutex<Vec<Entry>>);

impl Encodings {
    pub(super) fn clear(&self) {
        *self.0.lock() = Vec::new();
    }
}

#[derive(Debug)]
struct Entry {
    encoding: Encoding,
    data: Bytes,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let bytes = self.encoding.entry_bytes(&self.data);
        let used_bytes = &self.encoding.budget.used_bytes;
        used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// One way to encode the objects of a resource type.
#[derive(Clone, Debug)]
pub(crate) struct Encoding {
    key: Arc<str>,
    budget: Arc<EncodingBudget>,
}

impl Encoding {
    /// Two encoders may have the same `name` only if they give the same result for the same JSON.
    pub(crate) fn new(
        budget: &Arc<EncodingBudget>,
        resource_type: &ResourceType,
        name: &str,
    ) -> Self {
        // The version and the schema determine the JSON that is served for a stored object.
        let ResourceType { group, version, .. } = resource_type;
        let schema = resource_type.custom_schema.as_ref();
        let schema = schema.map_or(0, |schema| schema.hash());
        Self {
            key: format!("{group}/{version} {schema} {name}").into(),
            budget: budget.clone(),
        }
    }

    pub(crate) fn get(&self, encodings: &Encodings) -> Option<Bytes> {
        self.find(&encodings.0.lock())
    }

    /// Returns the cached form of an object, or calls `encode` and caches its result if it fits.
    pub(crate) fn get_or_encode<E>(
        &self,
        encodings: &Encodings,
        purpose: Purpose,
        encode: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        if let Some(data) = self.get(encodings) {
            return Ok(data);
        }
        // Encoding a large object takes too long to hold the lock.
        let data = encode()?;
        let mut entries = encodings.0.lock();
        if self.find(&entries).is_none() && self.budget.try_charge(self.entry_bytes(&data), purpose)
        {
            if entries.len() == limits::MAX_ENCODINGS_PER_OBJECT {
                entries.remove(0);
            }
            entries.reserve_exact(1);
            entries.push(Entry {
                encoding: self.clone(),
                // The encoder's buffer is larger than its contents.
                data: Bytes::copy_from_slice(&data),
            });
        }
        Ok(data)
    }

    fn find(&self, entries: &[Entry]) -> Option<Bytes> {
        let entry = entries.iter().find(|entry| entry.encoding.key == self.key);
        entry.map(|entry| entry.data.clone())
    }

    fn entry_bytes(&self, data: &Bytes) -> usize {
        ENTRY_OVERHEAD_BYTES + self.key.len() + data.len()
    }
}

#[cfg(test)]
mod tests {
    use kontiki_registry::resource_table::Registry;

    use super::*;

    const BYTES: usize = 10_000;

    fn encoding(budget: &Arc<EncodingBudget>, group: &str, name: &str) -> Encoding {
        let events = Registry::builtin().resource(group, "v1", "events").unwrap();
        Encoding::new(budget, &events, name)
    }

    /// Returns whether the encoder had to run.
    fn encodes(encoding: &Encoding, object: &Encodings, purpose: Purpose) -> bool {
        let mut has_run = false;
        let encode = || {
            has_run = true;
            Ok::<_, ()>(vec![0; BYTES].into())
        };
        let data = encoding.get_or_encode(object, purpose, encode).unwrap();
        assert_eq!(data.len(), BYTES);
        has_run
    }

    #[test]
    fn object_is_encoded_once_for_each_encoding_and_api_group() {
        let budget = Arc::default();
        let object = Encodings::default();
        for is_first in [true, false] {
            for (group, name) in [("", "a"), ("", "b"), ("events.k8s.io", "a")] {
                let encoding = encoding(&budget, group, name);
                assert_eq!(encodes(&encoding, &object, Purpose::Read), is_first);
            }
        }
    }

    #[test]
    fn object_keeps_its_latest_encodings_until_it_is_dropped() {
        let budget = Arc::default();
        let object = Encodings::default();
        for mask in 0..100 {
            let encoding = encoding(&budget, "", &mask.to_string());
            assert!(encodes(&encoding, &object, Purpose::Read));
            assert!(encoding.get(&object).is_some());
        }
        let count = budget.used_bytes() / BYTES;
        assert_eq!(count, limits::MAX_ENCODINGS_PER_OBJECT);
        drop(object);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn lists_leave_space_for_events_and_only_events_cause_an_eviction() {
        let budget = Arc::<EncodingBudget>::default();
        let limit = 8 * BYTES + BYTES / 2;
        budget.set_limit(limit);
        let encoding = encoding(&budget, "", "a");
        let objects: [Encodings; 10] = Default::default();
        for (purpose, cached, must_clear) in [(Purpose::Read, 6, false), (Purpose::Event, 8, true)]
        {
            for object in &objects {
                encodes(&encoding, object, purpose);
            }
            assert_eq!(budget.used_bytes() / BYTES, cached);
            assert_eq!(budget.set_limit(limit), must_clear);
        }
    }
}
