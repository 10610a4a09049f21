//! One object and one change as the watch cache keeps them: bytes that are shared by everybody who reads or watches.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::Revision;
use serde_json::Value;

use super::facets::Facets;
use crate::codec::{self, Digits};

/// What the maps, queues and counters around one object or change take, about.
const AROUND: usize = 128;
/// The end of a line of a watch, behind the object.
const TAIL: &[u8] = b"}\n";

/// An object: its serialized form, and the little that selectors look at.
#[derive(Debug)]
pub(crate) struct Cached {
    /// Storage key.
    pub(crate) key: Bytes,
    /// JSON with its `resourceVersion`.
    pub(crate) bytes: Bytes,
    /// Revision of its last write.
    pub(crate) revision: Revision,
    /// The line by which watches are told of it. `bytes` is a part of it.
    line: Bytes,
    /// What that line says.
    told: EventType,
    facets: Facets,
    digits: Digits,
    /// The schema that it was last held against; the lowest bit says whether it fitted.
    fits: AtomicU64,
    gist: OnceLock<Box<Value>>,
}

impl Cached {
    /// From the stored form. `None` if the bytes are no object.
    pub(crate) fn new(key: Bytes, stored: &[u8], revision: Revision) -> Option<Self> {
        Self::told(&key, stored, revision, EventType::Added)
    }

    /// The same, of an object that most watches will be told of as `told`. What is kept is copied: the store's own bytes are part of
    /// larger pieces, which would be kept with them.
    pub(super) fn told(key: &[u8], stored: &[u8], revision: Revision, told: EventType) -> Option<Self> {
        let value: Value = serde_json::from_slice(stored).ok()?;
        let mut line = BytesMut::with_capacity(told.head().len() + codec::spliced_len(stored, revision) + TAIL.len());
        line.put_slice(told.head());
        let digits = codec::splice(&mut line, stored, revision)?;
        line.put_slice(TAIL);
        let line = line.freeze();
        let bytes = line.slice(told.head().len()..line.len() - TAIL.len());
        Some(Self {
            key: Bytes::copy_from_slice(key),
            bytes,
            revision,
            line,
            told,
            facets: Facets::of(&value),
            digits,
            fits: AtomicU64::new(0),
            gist: OnceLock::new(),
        })
    }

    /// The tree.
    pub(crate) fn value(&self) -> Value {
        // It was read once already, in `new`.
        serde_json::from_slice(&self.bytes).unwrap_or_default()
    }

    /// The tree without status, annotations and managed fields. It is kept: for kinds that are small, and read whole for every write of another.
    pub(crate) fn gist(&self) -> &Value {
        self.gist.get_or_init(|| {
            let mut tree = self.value();
            for path in [&["status"][..], &["metadata", "annotations"], &["metadata", "managedFields"]] {
                kontiki_registry::val::take(&mut tree, path);
            }
            Box::new(tree)
        })
    }

    /// Whether the object is as a schema wants it, of which `hash` is the number: looked at once.
    pub(crate) fn fits(&self, hash: u64, look: impl FnOnce() -> bool) -> bool {
        let known = self.fits.load(Ordering::Relaxed);
        if known | 1 == hash | 1 {
            return known & 1 == 1;
        }
        let fits = look();
        self.fits.store(if fits { hash | 1 } else { hash & !1 }, Ordering::Relaxed);
        fits
    }

    /// The value of a label.
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.facets.label(key)
    }

    /// The value of the field that stands at this place in the rules of the kind that it is stored as.
    pub(crate) fn field(&self, number: usize) -> Option<&str> {
        self.facets.field(number)
    }

    /// The last part of its key, and the one before.
    pub(crate) fn name_and_parent(&self) -> (&str, &str) {
        let key = std::str::from_utf8(&self.key).unwrap_or_default();
        let (rest, name) = key.rsplit_once('/').unwrap_or(("", key));
        (name, rest.rsplit_once('/').map_or(rest, |(_, parent)| parent))
    }

    /// The line of a JSON watch stream that tells of it.
    pub(crate) fn line(&self, kind: EventType) -> Bytes {
        if kind == self.told { self.line.clone() } else { frame(kind.as_str(), &self.bytes) }
    }

    /// Bytes that it keeps in memory, about.
    pub(crate) fn weight(&self) -> usize {
        size_of::<Self>() + AROUND + self.key.len() + self.line.len() + self.facets.weight()
    }
}

/// The type of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventType {
    /// The object appeared, or came to match.
    Added,
    /// It changed.
    Modified,
    /// It is gone, or no longer matches.
    Deleted,
}

impl EventType {
    /// As it stands on the wire.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }

    /// A line of a watch up to the object.
    const fn head(self) -> &'static [u8] {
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
    /// When.
    pub(crate) revision: Revision,
    /// The object before, if there was one.
    pub(crate) old: Option<Arc<Cached>>,
    /// The object after, unless it was deleted.
    pub(crate) new: Option<Arc<Cached>>,
    /// The line that tells of a deletion: made for the first watcher, shared by all.
    gone: OnceLock<Bytes>,
}

impl Change {
    /// A change from `old` to `new`.
    pub(crate) fn new(revision: Revision, old: Option<Arc<Cached>>, new: Option<Arc<Cached>>) -> Self {
        Self { revision, old, new, gone: OnceLock::new() }
    }

    /// Bytes that are in memory because of it alone, about. The new state is none of them: it is the present one, or the next change's
    /// old one.
    pub(crate) fn weight(&self) -> usize {
        let old = self.old.as_ref().map_or(0, |old| old.weight() + if self.new.is_none() { old.line.len() } else { 0 });
        size_of::<Self>() + AROUND + old
    }

    /// What the change is to a watcher that sees only objects that `matches` holds for; `None` if nothing.
    pub(crate) fn seen_by(&self, matches: impl Fn(&Cached) -> bool) -> Option<EventType> {
        let old = self.old.as_deref().is_some_and(&matches);
        let new = self.new.as_deref().is_some_and(&matches);
        match (old, new) {
            (false, true) => Some(EventType::Added),
            (true, true) => Some(EventType::Modified),
            (true, false) => Some(EventType::Deleted),
            (false, false) => None,
        }
    }

    /// The state that an event of this type shows.
    pub(crate) fn shown(&self, kind: EventType) -> Option<&Cached> {
        if kind == EventType::Deleted { self.old.as_deref() } else { self.new.as_deref() }
    }

    /// The object that an event of this type shows: for a deletion the last state, stamped with the revision of the change.
    pub(crate) fn object(&self, kind: EventType) -> Bytes {
        if let (EventType::Added | EventType::Modified, Some(new)) = (kind, &self.new) {
            return new.bytes.clone();
        }
        let line = self.gone();
        line.slice(EventType::Deleted.head().len().min(line.len())..line.len().saturating_sub(TAIL.len()))
    }

    /// The event as one line of a JSON watch stream.
    pub(crate) fn line(&self, kind: EventType) -> Bytes {
        match (kind, &self.new) {
            (EventType::Added | EventType::Modified, Some(new)) => new.line(kind),
            _ => self.gone(),
        }
    }

    fn gone(&self) -> Bytes {
        let Some(old) = &self.old else { return Bytes::new() };
        let line = || frame(EventType::Deleted.as_str(), &codec::restamp(&old.bytes, old.digits, self.revision));
        // One that only leaves a selection is gone for few.
        if self.new.is_some() { line() } else { self.gone.get_or_init(line).clone() }
    }
}

/// One line of a JSON watch stream.
pub(crate) fn frame(kind: &str, object: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(object.len() + kind.len() + 24);
    out.put_slice(b"{\"type\":\"");
    out.put_slice(kind.as_bytes());
    out.put_slice(b"\",\"object\":");
    out.put_slice(object);
    out.put_slice(TAIL);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cached(label: &str, revision: i64) -> Arc<Cached> {
        let stored = json!({"kind": "ConfigMap", "metadata": {"name": "a", "labels": {"l": label}}, "data": {"k": "v"}}).to_string();
        Arc::new(Cached::new("/k".into(), stored.as_bytes(), Revision::new(revision)).unwrap())
    }

    #[test]
    fn selector_transitions() {
        let matches = |c: &Cached| c.label("l") == Some("y");
        let (y, n) = (|| Some(cached("y", 5)), || Some(cached("n", 6)));
        //            old   new   seen as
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
        for (old, new, seen) in table {
            assert_eq!(Change::new(Revision::new(7), old, new).seen_by(matches), seen);
        }
    }

    #[test]
    fn deletion_shows_the_last_state_at_the_deletion() {
        for new in [Some(cached("n", 9)), None] {
            let change = Change::new(Revision::new(9), Some(cached("y", 5)), new);
            let event: Value = serde_json::from_slice(&change.line(EventType::Deleted)).unwrap();
            assert_eq!(event["object"]["metadata"], json!({"name": "a", "labels": {"l": "y"}, "resourceVersion": "9"}));
            let object: Value = serde_json::from_slice(&change.object(EventType::Deleted)).unwrap();
            assert_eq!((&event["type"], event["object"].clone()), (&json!("DELETED"), object));
        }
        let change = Change::new(Revision::new(9), Some(cached("y", 5)), None);
        assert_eq!(change.line(EventType::Deleted).as_ptr(), change.line(EventType::Deleted).as_ptr(), "made once for all watchers");
    }

    #[test]
    fn an_object_and_the_line_that_tells_of_it_are_the_same_memory() {
        let stored = json!({"kind": "ConfigMap", "metadata": {"name": "a"}}).to_string();
        for told in [EventType::Added, EventType::Modified] {
            let object = Cached::told(b"/k", stored.as_bytes(), Revision::new(7), told).unwrap();
            let line = object.line(told);
            assert_eq!(line.as_ptr().wrapping_add(told.head().len()), object.bytes.as_ptr());
            for kind in [EventType::Added, EventType::Modified] {
                let event: Value = serde_json::from_slice(&object.line(kind)).unwrap();
                assert_eq!((&event["type"], &event["object"]), (&json!(kind.as_str()), &object.value()));
            }
        }
    }

    #[test]
    fn a_change_weighs_what_only_it_keeps() {
        let (old, new) = (cached("y", 5), cached("n", 9));
        let weight =
            |old: Option<&Arc<Cached>>, new: Option<&Arc<Cached>>| Change::new(Revision::new(9), old.cloned(), new.cloned()).weight();
        assert_eq!(weight(Some(&old), Some(&new)) - weight(None, Some(&new)), old.weight());
        assert!(weight(Some(&old), None) > weight(Some(&old), Some(&new)), "the line of a deletion is kept with it");
    }
}
