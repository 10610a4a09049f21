//! [`Map`]: the members of a JSON object, sorted by name.

mod iter;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::{fmt, ops};

use ecow::EcoVec;
pub use iter::{IntoIter, Iter, IterMut};

use crate::{Text, Value};

/// A larger map is a B-tree, because a lookup in the vector and an insertion take linear time.
const MAX_VECTOR_ENTRIES: usize = 32;

/// Most maps of an object fit, and growing the vector one step at a time is costly.
const INITIAL_CAPACITY: usize = 4;

/// A map that its clones share. Mutable access copies it first if it is shared, but not the maps and
/// lists in it.
#[derive(Clone)]
pub struct Map(Storage);

/// Has only two variants, so that it takes two words.
#[derive(Clone)]
enum Storage {
    Vector(EcoVec<(Text, Value)>),
    Boxed(Arc<Boxed>),
}

#[derive(Clone)]
enum Boxed {
    Tree(BTreeMap<Text, Value>),
    Unparsed {
        json: Box<str>,
        parsed: OnceLock<Map>,
    },
}

/// The parsed entries of a map.
enum Entries<Vector, Tree> {
    Vector(Vector),
    Tree(Tree),
}

use Entries::{Tree, Vector};

impl Map {
    pub const fn new() -> Self {
        Self(Storage::Vector(EcoVec::new()))
    }

    /// Returns a map that parses `json` when it is first read.
    ///
    /// `json` must be what printing a map yields: compact, with sorted keys. If it cannot be parsed,
    /// the map reads as empty.
    pub fn unparsed(json: impl Into<Box<str>>) -> Self {
        let json = json.into();
        if &*json == "{}" {
            return Self::new();
        }
        let parsed = OnceLock::new();
        Self(Storage::Boxed(Arc::new(Boxed::Unparsed { json, parsed })))
    }

    /// Returns the text that was given to [`Self::unparsed`], unless the map has been changed since.
    /// Code that walks a whole tree uses it to avoid the parsing.
    #[inline]
    pub fn as_unparsed(&self) -> Option<&str> {
        match &self.0 {
            Storage::Vector(_) => None,
            Storage::Boxed(boxed) => match &**boxed {
                Boxed::Tree(_) => None,
                Boxed::Unparsed { json, .. } => Some(json),
            },
        }
    }

    /// Returns false for an unparsed map that nobody has read yet.
    pub fn is_parsed(&self) -> bool {
        let Storage::Boxed(boxed) = &self.0 else {
            return true;
        };
        !matches!(&**boxed, Boxed::Unparsed { parsed, .. } if parsed.get().is_none())
    }

    /// Returns true if it takes no parsing and no walk to see that both maps are equal.
    #[inline]
    pub fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Storage::Vector(a), Storage::Vector(b)) => std::ptr::eq(a.as_slice(), b.as_slice()),
            (Storage::Boxed(a), Storage::Boxed(b)) => {
                Arc::ptr_eq(a, b)
                    || (self.as_unparsed()).is_some_and(|json| Some(json) == other.as_unparsed())
            }
            _ => false,
        }
    }

    #[inline]
    fn entries(&self) -> Entries<&[(Text, Value)], &BTreeMap<Text, Value>> {
        match &self.0 {
            Storage::Vector(entries) => Vector(entries),
            Storage::Boxed(boxed) => boxed.entries(),
        }
    }

    #[inline]
    fn entries_mut(&mut self) -> Entries<&mut EcoVec<(Text, Value)>, &mut BTreeMap<Text, Value>> {
        if let Storage::Boxed(boxed) = &self.0
            && let Some(parsed) = boxed.parsed()
        {
            *self = parsed.clone();
        }
        match &mut self.0 {
            Storage::Vector(entries) => Vector(entries),
            Storage::Boxed(boxed) => match Arc::make_mut(boxed) {
                Boxed::Tree(tree) => Tree(tree),
                Boxed::Unparsed { .. } => unreachable!("the map was replaced by its parsed form"),
            },
        }
    }

    /// Makes sure that the map may get one more entry.
    fn make_space(&mut self) {
        let Vector(entries) = self.entries_mut() else {
            return;
        };
        if entries.capacity() == 0 {
            *entries = EcoVec::with_capacity(INITIAL_CAPACITY);
        } else if entries.len() >= MAX_VECTOR_ENTRIES {
            let tree = std::mem::take(entries).into_iter().collect();
            self.0 = Storage::Boxed(Arc::new(Boxed::Tree(tree)));
        }
    }

    pub fn len(&self) -> usize {
        self.iter().len()
    }

    pub fn is_empty(&self) -> bool {
        self.as_unparsed().is_none() && self.iter().len() == 0
    }

    #[inline]
    pub fn get(&self, key: &(impl AsRef<str> + ?Sized)) -> Option<&Value> {
        self.find(key.as_ref())
    }

    fn find(&self, key: &str) -> Option<&Value> {
        match self.entries() {
            Vector(entries) => position(entries, key).map(|index| &entries[index].1),
            Tree(tree) => tree.get(key),
        }
    }

    pub fn contains_key(&self, key: &(impl AsRef<str> + ?Sized)) -> bool {
        self.get(key).is_some()
    }

    #[inline]
    pub fn get_mut(&mut self, key: &(impl AsRef<str> + ?Sized)) -> Option<&mut Value> {
        self.find_mut(key.as_ref())
    }

    fn find_mut(&mut self, key: &str) -> Option<&mut Value> {
        match self.entries_mut() {
            Vector(entries) => position(entries, key).map(|index| &mut entries.make_mut()[index].1),
            Tree(tree) => tree.get_mut(key),
        }
    }

    /// Sets a member, and returns its previous value.
    pub fn insert(&mut self, key: Text, value: Value) -> Option<Value> {
        self.make_space();
        match self.entries_mut() {
            Vector(entries) => match search(entries, &key) {
                Ok(index) => Some(std::mem::replace(&mut entries.make_mut()[index].1, value)),
                Err(index) if index == entries.len() => {
                    entries.push((key, value));
                    None
                }
                Err(index) => {
                    entries.insert(index, (key, value));
                    None
                }
            },
            Tree(tree) => tree.insert(key, value),
        }
    }

    pub fn entry(&mut self, key: impl Into<Text>) -> Entry<'_> {
        Entry {
            map: self,
            key: key.into(),
        }
    }

    #[inline]
    pub fn remove(&mut self, key: &(impl AsRef<str> + ?Sized)) -> Option<Value> {
        self.remove_member(key.as_ref())
    }

    fn remove_member(&mut self, key: &str) -> Option<Value> {
        match self.entries_mut() {
            Vector(entries) => position(entries, key).map(|index| entries.remove(index).1),
            Tree(tree) => tree.remove(key),
        }
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Text, &mut Value) -> bool) {
        match self.entries_mut() {
            Vector(entries) => entries.retain(|(key, value)| keep(key, value)),
            Tree(tree) => tree.retain(keep),
        }
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &Text> + ExactSizeIterator + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Value> + ExactSizeIterator + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Value> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_values(self) -> impl Iterator<Item = Value> {
        self.into_iter().map(|(_, value)| value)
    }
}

impl Boxed {
    fn parsed(&self) -> Option<&Map> {
        let Self::Unparsed { json, parsed } = self else {
            return None;
        };
        Some(parsed.get_or_init(|| serde_json::from_str(json).unwrap_or_default()))
    }

    fn entries(&self) -> Entries<&[(Text, Value)], &BTreeMap<Text, Value>> {
        match self {
            Self::Tree(tree) => Tree(tree),
            Self::Unparsed { .. } => self.parsed().map_or(Vector(&[]), Map::entries),
        }
    }
}

/// Most keys differ in their length, so this is faster than a binary search.
#[inline]
fn position(entries: &[(Text, Value)], key: &str) -> Option<usize> {
    entries.iter().position(|(name, _)| name.as_str() == key)
}

/// Returns the index of a key, or where it belongs. Parsed keys usually come in order.
fn search(entries: &[(Text, Value)], key: &str) -> Result<usize, usize> {
    if entries.last().is_none_or(|(last, _)| last.as_str() < key) {
        return Err(entries.len());
    }
    entries.binary_search_by(|(name, _)| name.as_str().cmp(key))
}

/// A member of a map, which may not exist yet.
#[derive(Debug)]
pub struct Entry<'a> {
    map: &'a mut Map,
    key: Text,
}

impl<'a> Entry<'a> {
    pub fn or_insert(self, default: Value) -> &'a mut Value {
        self.or_insert_with(|| default)
    }

    pub fn or_insert_with(self, default: impl FnOnce() -> Value) -> &'a mut Value {
        self.map.make_space();
        match self.map.entries_mut() {
            Vector(entries) => {
                let index = position(entries, &self.key).unwrap_or_else(|| {
                    let (Ok(index) | Err(index)) = search(entries, &self.key);
                    entries.insert(index, (self.key, default()));
                    index
                });
                &mut entries.make_mut()[index].1
            }
            Tree(tree) => tree.entry(self.key).or_insert_with(default),
        }
    }
}

impl Default for Map {
    fn default() -> Self {
        Self::new()
    }
}

impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || (self.len() == other.len() && self.iter().eq(other))
    }
}

impl Eq for Map {}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: AsRef<str> + ?Sized> ops::Index<&K> for Map {
    type Output = Value;

    /// # Panics
    /// Panics if the key is missing.
    fn index(&self, key: &K) -> &Value {
        self.get(key).expect("the map has the key")
    }
}

impl<K: AsRef<str> + ?Sized> ops::IndexMut<&K> for Map {
    fn index_mut(&mut self, key: &K) -> &mut Value {
        self.get_mut(key).expect("the map has the key")
    }
}

impl<K: Into<Text>> Extend<(K, Value)> for Map {
    fn extend<I: IntoIterator<Item = (K, Value)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key.into(), value);
        }
    }
}

impl<K: Into<Text>> FromIterator<(K, Value)> for Map {
    fn from_iter<I: IntoIterator<Item = (K, Value)>>(entries: I) -> Self {
        let entries = entries.into_iter();
        let capacity = entries.size_hint().0.min(MAX_VECTOR_ENTRIES);
        let mut map = Self(Storage::Vector(EcoVec::with_capacity(capacity)));
        map.extend(entries);
        map
    }
}
