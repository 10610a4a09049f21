//! Cached objects and changes. Each is serialized once, and all readers and watchers share the
//! bytes.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::Revision;
use kontiki_base::kv::KeyValue;
use kontiki_proto::memory::SMALL_BYTES;
use kontiki_registry::partial_json::Fields;
use kontiki_tree::Value;

use super::encodings::Encodings;
use super::index::IndexValue;
use super::replicas::{Replicas, Text};
use super::selectable::SelectableAttrs;
use crate::error::Result;
use crate::memory::objects::READ_COPIES;
use crate::memory::{Demand, Reservation, estimate};
use crate::storage::codec::{self, VersionSpan};

/// Approximate overhead of the maps, queues and reference counts for one object or change.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// The part of a watch event line that follows the object.
const EVENT_SUFFIX: &[u8] = b"}\n";

/// A serialized object, together with the labels and fields that selectors match on.
#[derive(Debug)]
pub(crate) struct CachedObject {
    /// Storage key.
    pub(crate) key: Bytes,
    /// Revision of the object's last write.
    pub(crate) revision: Revision,
    /// The object as a line of a JSON watch stream.
    event_line: Text,
    /// The event type that `event_line` is encoded with.
    event_type: EventType,
    selectable: SelectableAttrs,
    pub(crate) index_values: Box<[IndexValue]>,
    version_span: VersionSpan,
    /// Hash of the schema that the object was last checked against. The lowest bit holds the
    /// result.
    schema_check: AtomicU64,
    summary: OnceLock<Box<Value>>,
    /// Zero until it is first needed.
    decoded_bytes: AtomicUsize,
    pub(crate) encodings: Encodings,
}

impl CachedObject {
    /// Builds a cached object from its stored form. `None` if the bytes are not a valid object.
    pub(crate) fn new(key: Bytes, stored: &[u8], revision: Revision) -> Option<Self> {
        Self::with_event_type(&key, stored, revision, EventType::Added)
    }

    /// Like [`CachedObject::new`], for a request, which must reserve memory to parse the labels.
    pub(crate) async fn read(kv: &KeyValue) -> Result<Option<Arc<Self>>> {
        let build = || Self::new(kv.key.clone(), &kv.value, kv.mod_revision).map(Arc::new);
        if kv.value.len() <= SMALL_BYTES {
            return Ok(build());
        }
        let metadata = codec::metadata_of(&kv.value).unwrap_or_default();
        let reservation = Reservation::begin();
        reservation
            .grow_to(2 * estimate::of_json(metadata), Demand::AtMost)
            .await?;
        let object = build();
        reservation.shrink_to(0);
        Ok(object)
    }

    /// Like [`CachedObject::new`], but pre-encodes the watch event as `event_type`, the type that
    /// most watchers will receive. Copies the key and value, because the store's bytes are slices
    /// of larger buffers that would otherwise stay allocated.
    pub(super) fn with_event_type(
        key: &[u8],
        stored: &[u8],
        revision: Revision,
        event_type: EventType,
    ) -> Option<Self> {
        let value = super::outline::parse(stored)?;
        let mut line = BytesMut::with_capacity(
            event_type.event_prefix().len()
                + codec::max_spliced_len(stored, revision)
                + EVENT_SUFFIX.len(),
        );
        line.put_slice(event_type.event_prefix());
        let version_span = codec::splice_resource_version(&mut line, stored, revision)?;
        line.put_slice(EVENT_SUFFIX);
        Some(Self {
            key: Bytes::copy_from_slice(key),
            revision,
            event_line: Text::Owned(line.freeze()),
            event_type,
            selectable: SelectableAttrs::from_object(&value),
            index_values: IndexValue::of_object(&value),
            version_span,
            schema_check: AtomicU64::new(0),
            summary: OnceLock::new(),
            decoded_bytes: AtomicUsize::new(0),
            encodings: Encodings::default(),
        })
    }

    /// Makes the object share its JSON with its replicas.
    pub(super) fn shared_with(self, replicas: &Replicas) -> Self {
        Self {
            event_line: replicas.share(&self.key, self.event_line.to_bytes()),
            ..self
        }
    }

    /// Returns the object as JSON, including its `resourceVersion`.
    pub(crate) fn json(&self) -> Bytes {
        self.event_type.object_in(&self.event_line.to_bytes())
    }

    /// Returns a function like [`Self::json`] that does not keep the other encodings alive.
    pub(crate) fn detached_json(&self) -> impl Fn() -> Bytes + Send + Sync + use<> {
        let line = self.event_line.clone();
        let event_type = self.event_type;
        move || event_type.object_in(&line.to_bytes())
    }

    /// Returns the length of [`Self::json`].
    pub(crate) fn json_len(&self) -> usize {
        self.event_line.len() - self.event_type.event_prefix().len() - EVENT_SUFFIX.len()
    }

    /// Returns how much memory the object takes when it is parsed.
    pub(crate) fn decoded_bytes(&self) -> usize {
        if self.decoded_bytes.load(Ordering::Relaxed) == 0 {
            self.decoded_bytes
                .store(estimate::of_json(&self.json()), Ordering::Relaxed);
        }
        self.decoded_bytes.load(Ordering::Relaxed)
    }

    /// Parses the object, and reserves memory for the request to read it.
    pub(crate) async fn parse(&self) -> Result<Value> {
        Reservation::begin()
            .grow_to(READ_COPIES * self.decoded_bytes(), Demand::Exact)
            .await?;
        Ok(self.value())
    }

    /// Returns something small about the object, and keeps no memory for it.
    pub(crate) async fn inspect<T>(&self, read: impl FnOnce(&Value) -> T) -> Result<T> {
        let reservation = Reservation::begin();
        reservation
            .grow_to(self.decoded_bytes(), Demand::AtMost)
            .await?;
        let result = read(&self.value());
        reservation.shrink_to(0);
        Ok(result)
    }

    /// Parses the object. A request must have reserved memory for that.
    pub(crate) fn value(&self) -> Value {
        self.fields(Fields::STORED_OBJECT)
    }

    /// Like [`Self::value`], but chooses what is parsed.
    pub(crate) fn fields(&self, fields: Fields) -> Value {
        // Cannot fail: the constructor has already parsed these bytes.
        fields.parse(&self.json()).unwrap_or_default()
    }

    /// Returns the object with only the fields that identify it.
    pub(crate) fn identity(&self) -> Option<Self> {
        const NAMES: Fields = Fields::Only(&[
            ("name", Fields::All),
            ("namespace", Fields::All),
            ("uid", Fields::All),
        ]);
        const IDENTITY: Fields = Fields::Only(&[
            ("apiVersion", Fields::All),
            ("kind", Fields::All),
            ("metadata", NAMES),
        ]);
        let json = self.fields(IDENTITY).to_string();
        Self::new(self.key.clone(), json.as_bytes(), self.revision)
    }

    /// Returns the object without status, annotations and managed fields. The result is cached, so
    /// use this only for small resource types that are read in full on every write of another type.
    pub(crate) fn summary(&self) -> &Value {
        self.summary.get_or_init(|| {
            let mut object = self.value();
            for path in [
                &["status"][..],
                &["metadata", "annotations"],
                &["metadata", "managedFields"],
            ] {
                kontiki_registry::json::remove_at(&mut object, path);
            }
            Box::new(object)
        })
    }

    /// Returns whether the object conforms to the schema with this `hash`. Calls `check` only if
    /// the result for that schema is not cached.
    pub(crate) fn conforms_to_schema(&self, hash: u64, check: impl FnOnce() -> bool) -> bool {
        let cached_result = self.schema_check.load(Ordering::Relaxed);
        if cached_result | 1 == hash | 1 {
            return cached_result & 1 == 1;
        }
        let conforms = check();
        self.schema_check.store(
            if conforms { hash | 1 } else { hash & !1 },
            Ordering::Relaxed,
        );
        conforms
    }

    /// Returns whether [`Self::conforms_to_schema`] would say yes without a check.
    pub(crate) fn is_known_to_conform(&self, hash: u64) -> bool {
        self.schema_check.load(Ordering::Relaxed) == hash | 1
    }

    /// Returns the value of a label.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.selectable.label(key)
    }

    /// Returns the value of a selectable field, by its index in the strategy of the object's
    /// storage kind.
    pub(crate) fn field(&self, index: usize) -> Option<&str> {
        self.selectable.field(index)
    }

    /// Returns the last segment of the key, and the segment before it, which is the namespace of a
    /// namespaced object.
    pub(crate) fn name_and_parent(&self) -> (&str, &str) {
        let key = std::str::from_utf8(&self.key).unwrap_or_default();
        let (rest, name) = key.rsplit_once('/').unwrap_or(("", key));
        (
            name,
            rest.rsplit_once('/').map_or(rest, |(_, parent)| parent),
        )
    }

    /// Returns the object as a line of a JSON watch stream.
    pub(crate) fn event_line(&self, event_type: EventType) -> Bytes {
        if event_type == self.event_type {
            self.event_line.to_bytes()
        } else {
            encode_watch_event(event_type.as_str(), &self.json())
        }
    }

    /// Returns the approximate memory use, without the encodings, which have their own budget.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + ENTRY_OVERHEAD_BYTES
            + self.key.len()
            + self.event_line.own_bytes()
            + self.selectable.memory_bytes()
            + self.index_values.len() * ENTRY_OVERHEAD_BYTES
    }
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventType {
    /// The object was created, or started to match the selector.
    Added,
    Modified,
    /// The object was deleted, or no longer matches the selector.
    Deleted,
}

impl EventType {
    /// Returns the name that is used in watch events.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }

    /// Returns the object in a watch event line of this type.
    fn object_in(self, line: &Bytes) -> Bytes {
        line.slice(self.event_prefix().len()..line.len() - EVENT_SUFFIX.len())
    }

    /// Returns the part of a watch event line that precedes the object.
    const fn event_prefix(self) -> &'static [u8] {
        match self {
            Self::Added => b"{\"type\":\"ADDED\",\"object\":",
            Self::Modified => b"{\"type\":\"MODIFIED\",\"object\":",
            Self::Deleted => b"{\"type\":\"DELETED\",\"object\":",
        }
    }
}

/// A change of one object.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    /// The object before the change; `None` if it was created.
    pub(crate) old: Option<Arc<CachedObject>>,
    /// The object after the change; `None` if it was deleted.
    pub(crate) new: Option<Arc<CachedObject>>,
    /// The `DELETED` event line. Encoded for the first watcher, and shared by all others.
    deleted_line: OnceLock<Bytes>,
    deleted_encodings: Encodings,
}

impl Change {
    pub(crate) fn new(
        revision: Revision,
        old: Option<Arc<CachedObject>>,
        new: Option<Arc<CachedObject>>,
    ) -> Self {
        Self {
            revision,
            old,
            new,
            deleted_line: OnceLock::new(),
            deleted_encodings: Encodings::default(),
        }
    }

    /// Returns the approximate memory that only this change retains. The new state does not count,
    /// because it is either the current object or the old state of the next change.
    pub(crate) fn memory_bytes(&self) -> usize {
        let old = self.old.as_ref().map_or(0, |old| {
            old.memory_bytes()
                + old.event_line.own_base_bytes()
                + if self.new.is_none() {
                    old.event_line.len()
                } else {
                    0
                }
        });
        size_of::<Self>() + ENTRY_OVERHEAD_BYTES + old
    }

    /// Returns the old state and the new one, as far as they exist.
    pub(crate) fn states(&self) -> impl Iterator<Item = &Arc<CachedObject>> {
        self.old.iter().chain(&self.new)
    }

    /// Returns the event type for a watcher whose selector is `matches`; `None` if that watcher
    /// gets no event.
    pub(crate) fn event_type_for(
        &self,
        matches: impl Fn(&CachedObject) -> bool,
    ) -> Option<EventType> {
        let old = self.old.as_deref().is_some_and(&matches);
        let new = self.new.as_deref().is_some_and(&matches);
        match (old, new) {
            (false, true) => Some(EventType::Added),
            (true, true) => Some(EventType::Modified),
            (true, false) => Some(EventType::Deleted),
            (false, false) => None,
        }
    }

    /// Returns the state that an event of this type carries.
    pub(crate) fn event_object(&self, event_type: EventType) -> Option<&CachedObject> {
        if event_type == EventType::Deleted {
            self.old.as_deref()
        } else {
            self.new.as_deref()
        }
    }

    /// Returns the serialized object for an event of this type. For `DELETED`, that is the last
    /// state with the change's revision as its `resourceVersion`.
    pub(crate) fn object_bytes(&self, event_type: EventType) -> Bytes {
        if let (EventType::Added | EventType::Modified, Some(new)) = (event_type, &self.new) {
            return new.json();
        }
        let line = self.deleted_line();
        line.slice(
            EventType::Deleted.event_prefix().len().min(line.len())
                ..line.len().saturating_sub(EVENT_SUFFIX.len()),
        )
    }

    /// Returns the other encodings of [`Self::object_bytes`].
    pub(crate) fn encodings(&self, event_type: EventType) -> &Encodings {
        match (event_type, &self.new) {
            (EventType::Added | EventType::Modified, Some(new)) => &new.encodings,
            _ => &self.deleted_encodings,
        }
    }

    /// Returns the event as a line of a JSON watch stream.
    pub(crate) fn event_line(&self, event_type: EventType) -> Bytes {
        match (event_type, &self.new) {
            (EventType::Added | EventType::Modified, Some(new)) => new.event_line(event_type),
            _ => self.deleted_line(),
        }
    }

    fn deleted_line(&self) -> Bytes {
        let Some(old) = &self.old else {
            return Bytes::new();
        };
        let line = || {
            encode_watch_event(
                EventType::Deleted.as_str(),
                &codec::replace_resource_version(&old.json(), old.version_span, self.revision),
            )
        };
        // If the object only stopped matching a selector, few watchers need the line, so it is not
        // cached.
        if self.new.is_some() {
            line()
        } else {
            self.deleted_line.get_or_init(line).clone()
        }
    }
}

/// Encodes one line of a JSON watch stream.
pub(crate) fn encode_watch_event(event_type: &str, object: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(object.len() + event_type.len() + 24);
    out.put_slice(b"{\"type\":\"");
    out.put_slice(event_type.as_bytes());
    out.put_slice(b"\",\"object\":");
    out.put_slice(object);
    out.put_slice(EVENT_SUFFIX);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn cached(label: &str, revision: i64) -> Arc<CachedObject> {
        let stored = json!({
            "kind": "ConfigMap",
            "metadata": { "name": "a", "labels": { "l": label } },
            "data": { "k": "v" },
        })
        .to_string();
        Arc::new(
            CachedObject::new("/k".into(), stored.as_bytes(), Revision::new(revision)).unwrap(),
        )
    }

    #[test]
    fn selector_transitions() {
        let matches = |c: &CachedObject| c.label("l") == Some("y");
        let y = || Some(cached("y", 5));
        let n = || Some(cached("n", 6));
        // Columns: old state, new state, expected event type.
        let table = [
            (None, y(), Some(EventType::Added)),
            (n(), y(), Some(EventType::Added)),
            (y(), y(), Some(EventType::Modified)),
            (y(), n(), Some(EventType::Deleted)),
            (y(), None, Some(EventType::Deleted)),
            (n(), None, None),
            (None, n(), None),
            (n(), n(), None),
        ];
        for (old, new, expected) in table {
            assert_eq!(
                Change::new(Revision::new(7), old, new).event_type_for(matches),
                expected
            );
        }
    }

    #[test]
    fn deleted_event_has_last_state_and_deletion_revision() {
        for new in [Some(cached("n", 9)), None] {
            let change = Change::new(Revision::new(9), Some(cached("y", 5)), new);
            let event: Value =
                serde_json::from_slice(&change.event_line(EventType::Deleted)).unwrap();
            assert_eq!(
                event["object"]["metadata"],
                json!({"name": "a", "labels": {"l": "y"}, "resourceVersion": "9"})
            );
            let object: Value =
                serde_json::from_slice(&change.object_bytes(EventType::Deleted)).unwrap();
            assert_eq!(
                (&event["type"], event["object"].clone()),
                (&json!("DELETED"), object)
            );
        }
        let change = Change::new(Revision::new(9), Some(cached("y", 5)), None);
        assert_eq!(
            change.event_line(EventType::Deleted).as_ptr(),
            change.event_line(EventType::Deleted).as_ptr(),
            "the line is encoded once for all watchers"
        );
    }

    #[test]
    fn object_and_its_event_line_share_memory() {
        let stored = json!({"kind": "ConfigMap", "metadata": {"name": "a"}}).to_string();
        for encoded_as in [EventType::Added, EventType::Modified] {
            let object = CachedObject::with_event_type(
                b"/k",
                stored.as_bytes(),
                Revision::new(7),
                encoded_as,
            )
            .unwrap();
            let line = object.event_line(encoded_as);
            assert_eq!(
                line.as_ptr().wrapping_add(encoded_as.event_prefix().len()),
                object.json().as_ptr()
            );
            for event_type in [EventType::Added, EventType::Modified] {
                let event: Value = serde_json::from_slice(&object.event_line(event_type)).unwrap();
                assert_eq!(
                    (&event["type"], &event["object"]),
                    (&json!(event_type.as_str()), &object.value())
                );
            }
        }
    }

    #[test]
    fn base_counts_as_a_change_once_it_is_replaced() {
        let object = Arc::into_inner(cached("y", 5)).unwrap();
        let base = Some(Arc::new(object.shared_with(&Replicas::default())));
        let memory_of = |old, new| Change::new(Revision::new(9), old, new).memory_bytes();
        let owned = || Some(cached("y", 5));
        assert_eq!(memory_of(None, base.clone()), memory_of(None, owned()));
        assert!(memory_of(base, owned()) >= memory_of(owned(), owned()));
    }

    #[test]
    fn change_counts_only_memory_that_it_alone_retains() {
        let old = cached("y", 5);
        let new = cached("n", 9);
        let memory_of = |old: Option<&Arc<CachedObject>>, new: Option<&Arc<CachedObject>>| {
            Change::new(Revision::new(9), old.cloned(), new.cloned()).memory_bytes()
        };
        assert_eq!(
            memory_of(Some(&old), Some(&new)) - memory_of(None, Some(&new)),
            old.memory_bytes()
        );
        assert!(
            memory_of(Some(&old), None) > memory_of(Some(&old), Some(&new)),
            "a deletion also retains its event line"
        );
    }
}
