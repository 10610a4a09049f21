//! Cached objects that are stored as JSON and decoded on demand.
//!
//! A decoded struct takes three to five times the memory of its JSON, which the API server's
//! watch cache holds anyway. An object is therefore decoded (unpacked) on access, and the struct is
//! dropped again (packed) after a period without access.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::de::DeserializeOwned;

use crate::{decoded_size, meta};

/// A cache is packed early after this many objects were unpacked, plus a share of its size.
const MIN_UNPACKS_PER_SCAN: usize = 1_000;
/// Packing scans the whole cache. This bounds the entries that are scanned per unpacked object.
const ENTRIES_PER_UNPACK: usize = 64;
/// A large object counts as several, so that the limit above also bounds the memory.
const BYTES_PER_UNPACK: usize = 32 << 10;

/// Returns the JSON of one version of an object, in whatever form its owner stores it.
pub type SharedJson = Arc<dyn Fn() -> Bytes + Send + Sync>;

pub(crate) struct LazyObject<T> {
    /// `None` if the object was not created from JSON. Such an object is never packed.
    json: Option<SharedJson>,
    decoded_bytes: u32,
    decode: fn(&[u8]) -> Arc<T>,
    unpacked: OnceLock<Arc<T>>,
    accessed: AtomicBool,
}

fn estimate<T>(json: &[u8]) -> u32 {
    u32::try_from(size_of::<T>() + decoded_size::of_json(json)).unwrap_or(u32::MAX)
}

impl<T: Metadata<Ty = ObjectMeta> + DeserializeOwned + Clone> LazyObject<T> {
    /// Creates an object that can be packed. `object` must be the decoded form of `json`.
    pub(crate) fn new(object: Arc<T>, json: Bytes) -> Self {
        Self {
            decoded_bytes: estimate::<T>(&json),
            json: Some(Arc::new(move || json.clone())),
            decode: |json| {
                meta::decode_for_cache(json)
                    .expect("the JSON was decoded before the object was packed")
            },
            unpacked: object.into(),
            accessed: false.into(),
        }
    }
}

impl<T> LazyObject<T> {
    /// Creates an object that is never packed. `json` is empty if it was not decoded.
    pub(crate) fn pinned(object: Arc<T>, json: &[u8]) -> Self {
        Self {
            decoded_bytes: estimate::<T>(json),
            json: None,
            decode: |_| unreachable!("an object without JSON is never packed"),
            unpacked: object.into(),
            accessed: false.into(),
        }
    }

    /// Returns the object, decoding it if necessary.
    pub(crate) fn unpack(&self) -> &Arc<T> {
        self.accessed.store(true, Ordering::Relaxed);
        self.unpacked.get_or_init(|| (self.decode)(&self.json()))
    }

    pub(crate) fn json(&self) -> Bytes {
        self.json.as_ref().map(|json| json()).unwrap_or_default()
    }

    pub(crate) fn is_unpacked(&self) -> bool {
        self.unpacked.get().is_some()
    }

    /// Returns the approximate size of the decoded struct, even while the object is packed.
    pub(crate) const fn decoded_bytes(&self) -> usize {
        self.decoded_bytes as usize
    }

    /// Returns the approximate memory use of the decoded struct. The JSON is usually shared.
    pub(crate) fn unpacked_bytes(&self) -> usize {
        usize::from(self.is_unpacked()) * self.decoded_bytes()
    }

    /// Replaces the buffer with `json` if their contents are equal, so that only one copy stays in
    /// memory.
    pub(crate) fn share_json(&mut self, json: SharedJson) {
        if json() == self.json() {
            self.json = Some(json);
        }
    }

    /// Drops the decoded struct, unless the object was accessed since the last call.
    pub(crate) fn pack_if_idle(&mut self) {
        if !std::mem::take(self.accessed.get_mut()) && self.json.is_some() {
            self.unpacked.take();
        }
    }
}

impl<T> Clone for LazyObject<T> {
    fn clone(&self) -> Self {
        Self {
            json: self.json.clone(),
            decoded_bytes: self.decoded_bytes,
            decode: self.decode,
            unpacked: self.unpacked.clone(),
            accessed: false.into(),
        }
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for LazyObject<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.unpack().fmt(f)
    }
}

/// Counts the objects of a cache that were unpacked since it was last packed. Without it, a relist
/// or a new leader would unpack the whole cache between two periodic packings.
#[derive(Debug, Default)]
pub(crate) struct UnpackCounter(AtomicUsize);

impl UnpackCounter {
    pub(crate) fn add(&self, decoded_bytes: usize) {
        let weight = 1 + decoded_bytes / BYTES_PER_UNPACK;
        self.0.fetch_add(weight, Ordering::Relaxed);
    }

    pub(crate) fn reset(&mut self) {
        *self.0.get_mut() = 0;
    }

    /// Returns whether a cache of `len` objects should be packed now.
    pub(crate) fn is_due(&self, len: usize) -> bool {
        self.0.load(Ordering::Relaxed) > MIN_UNPACKS_PER_SCAN + len / ENTRIES_PER_UNPACK
    }
}

impl Clone for UnpackCounter {
    fn clone(&self) -> Self {
        Self(self.0.load(Ordering::Relaxed).into())
    }
}
