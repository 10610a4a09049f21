//! Containers that identify their values by small integers, so that other tables can be vectors
//! indexed by those IDs.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// The position of a value in a [`Slab`]. It is reused after the value is removed, and depends on
/// the order of earlier changes, so it must never influence a decision.
pub(in crate::scheduler) type Id = u32;

/// A vector with stable positions. It fills the lowest vacancy first, so that it can shrink.
#[derive(Clone, Debug)]
pub(super) struct Slab<T> {
    values: Vec<Option<T>>,
    vacant: BTreeSet<Id>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            vacant: BTreeSet::new(),
        }
    }
}

impl<T> Slab<T> {
    /// Returns the ID that the next inserted value will get.
    pub(super) fn next_id(&self) -> Id {
        let end = Id::try_from(self.values.len()).expect("a slab has fewer than 2^32 values");
        self.vacant.first().copied().unwrap_or(end)
    }

    pub(super) fn insert(&mut self, value: T) -> Id {
        let id = self.next_id();
        if self.vacant.remove(&id) {
            self.values[id as usize] = Some(value);
        } else {
            // Doubling would waste up to half of the largest table of the scheduler.
            if self.values.len() == self.values.capacity() {
                self.values.reserve_exact(self.values.len() / 8 + 1);
            }
            self.values.push(Some(value));
        }
        id
    }

    pub(super) fn remove(&mut self, id: Id) -> T {
        let value = self.values[id as usize].take().expect("the ID is in use");
        self.vacant.insert(id);
        while self.values.last().is_some_and(Option::is_none) {
            self.values.pop();
            self.vacant.pop_last();
        }
        if self.values.len() < self.values.capacity() / 4 {
            self.values.shrink_to_fit();
        }
        value
    }

    /// Returns a number that is greater than every ID in use.
    pub(super) fn id_bound(&self) -> usize {
        self.values.len()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut().flatten()
    }
}

impl<T> Index<Id> for Slab<T> {
    type Output = T;

    fn index(&self, id: Id) -> &T {
        self.values[id as usize].as_ref().expect("the ID is in use")
    }
}

impl<T> IndexMut<Id> for Slab<T> {
    fn index_mut(&mut self, id: Id) -> &mut T {
        self.values[id as usize].as_mut().expect("the ID is in use")
    }
}

/// A key in an [`Interner`], and the data that belongs to it.
#[derive(Debug)]
pub(super) struct Interned<K: ?Sized, V> {
    pub(super) key: Arc<K>,
    pub(super) data: V,
    /// The number of users. The count of the `Arc` cannot serve, because copies of the snapshot
    /// share it.
    pub(super) users: usize,
}

impl<K: ?Sized, V: Clone> Clone for Interned<K, V> {
    fn clone(&self) -> Self {
        Self {
            key: self.key.clone(),
            data: self.data.clone(),
            users: self.users,
        }
    }
}

/// Stores each distinct key once, for as long as it has users.
#[derive(Debug)]
pub(super) struct Interner<K: ?Sized, V = ()> {
    ids: BTreeMap<Arc<K>, Id>,
    pub(super) entries: Slab<Interned<K, V>>,
}

impl<K: ?Sized, V> Default for Interner<K, V> {
    fn default() -> Self {
        Self {
            ids: BTreeMap::new(),
            entries: Slab::default(),
        }
    }
}

impl<K: ?Sized, V: Clone> Clone for Interner<K, V> {
    fn clone(&self) -> Self {
        Self {
            ids: self.ids.clone(),
            entries: self.entries.clone(),
        }
    }
}

impl<K: ?Sized + Ord, V: Default> Interner<K, V> {
    /// Adds a user of `key`, and returns the key's ID.
    pub(super) fn acquire(&mut self, key: impl Borrow<K> + Into<Arc<K>>) -> Id {
        if let Some(id) = self.id(key.borrow()) {
            self.entries[id].users += 1;
            return id;
        }
        let key: Arc<K> = key.into();
        let id = self.entries.insert(Interned {
            key: key.clone(),
            data: V::default(),
            users: 1,
        });
        self.ids.insert(key, id);
        id
    }

    /// Removes a user of a key. Returns whether it was the last one, which removes the key.
    pub(super) fn release(&mut self, id: Id) -> bool {
        self.entries[id].users -= 1;
        let was_last = self.entries[id].users == 0;
        if was_last {
            self.ids.remove(&*self.entries.remove(id).key);
        }
        was_last
    }

    pub(super) fn id(&self, key: &K) -> Option<Id> {
        self.ids.get(key).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slab_reuses_the_lowest_id_and_shrinks() {
        let mut slab = Slab::default();
        assert_eq!(["a", "b", "c"].map(|value| slab.insert(value)), [0, 1, 2]);
        assert_eq!([0, 1].map(|id| slab.remove(id)), ["a", "b"]);
        assert_eq!(slab.insert("d"), 0);
        assert_eq!(slab.remove(2), "c");
        assert_eq!((slab.id_bound(), slab.next_id()), (1, 1));
    }

    #[test]
    fn interner_keeps_a_key_until_its_last_user_releases_it() {
        let mut interner = Interner::<str>::default();
        let id = interner.acquire("a");
        assert_eq!(interner.acquire("a"), id);
        assert_eq!([id, id].map(|id| interner.release(id)), [false, true]);
        assert_eq!(interner.id("a"), None);
    }
}
