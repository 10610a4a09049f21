//! [`Index`]: a map from a key to a set of values, for the secondary indexes of caches.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

/// A multimap that never holds an empty set.
#[derive(Clone, Debug)]
pub(crate) struct Index<K, V>(BTreeMap<K, Values<V>>);

/// Most keys have one value, for which a `BTreeSet` would allocate space for eleven.
#[derive(Clone, Debug)]
enum Values<V> {
    One(V),
    Many(BTreeSet<V>),
}

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, V: Ord + Clone> Index<K, V> {
    pub(crate) fn insert(&mut self, key: K, value: V) {
        let Some(values) = self.0.get_mut(&key) else {
            self.0.insert(key, Values::One(value));
            return;
        };
        match values {
            Values::One(only) if *only == value => {}
            Values::One(only) => *values = Values::Many([only.clone(), value].into()),
            Values::Many(set) => _ = set.insert(value),
        }
    }

    /// Removes a value. Returns whether it was the last one of its key.
    pub(crate) fn remove<Q, W>(&mut self, key: &Q, value: &W) -> bool
    where
        K: Borrow<Q>,
        V: Borrow<W>,
        Q: Ord + ?Sized,
        W: Ord + ?Sized,
    {
        let was_last = match self.0.get_mut(key) {
            None => false,
            Some(Values::One(only)) => (*only).borrow() == value,
            Some(Values::Many(set)) => set.remove(value) && set.is_empty(),
        };
        if was_last {
            self.0.remove(key);
        }
        was_last
    }

    /// Returns the values of a key, in order.
    pub(crate) fn get<'a, Q>(&'a self, key: &Q) -> impl Iterator<Item = &'a V> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        let (one, many) = match self.0.get(key) {
            None => (None, None),
            Some(Values::One(only)) => (Some(only), None),
            Some(Values::Many(set)) => (None, Some(set)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    /// Returns the number of values of a key.
    pub(crate) fn count(&self, key: &K) -> usize {
        match self.0.get(key) {
            None => 0,
            Some(Values::One(_)) => 1,
            Some(Values::Many(set)) => set.len(),
        }
    }

    /// Returns all keys with each of their values.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&K, &V)> {
        self.keys()
            .flat_map(|key| self.get(key).map(move |value| (key, value)))
    }

    /// Returns the stored key that equals `key`.
    pub(crate) fn stored_key<Q>(&self, key: &Q) -> Option<&K>
    where
        K: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        self.0.get_key_value(key).map(|(key, _)| key)
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
