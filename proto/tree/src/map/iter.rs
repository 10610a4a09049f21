//! Iterators over the members of a [`Map`], in the order of their keys.

use std::collections::btree_map;
use std::slice;

use super::Entries::{self, Tree, Vector};
use super::Map;
use crate::{Text, Value};

pub struct Iter<'a>(Entries<slice::Iter<'a, (Text, Value)>, btree_map::Iter<'a, Text, Value>>);

pub struct IterMut<'a>(
    Entries<slice::IterMut<'a, (Text, Value)>, btree_map::IterMut<'a, Text, Value>>,
);

pub struct IntoIter(Entries<ecow::vec::IntoIter<(Text, Value)>, btree_map::IntoIter<Text, Value>>);

/// Implements the iterator traits. `$convert` turns an item of the vector into one of the B-tree.
macro_rules! impl_iterator {
    ($name:ident $(<$lifetime:lifetime>)?, $item:ty, $convert:expr) => {
        impl$(<$lifetime>)? Iterator for $name$(<$lifetime>)? {
            type Item = $item;

            #[inline]
            fn next(&mut self) -> Option<$item> {
                match &mut self.0 {
                    Vector(entries) => entries.next().map($convert),
                    Tree(entries) => entries.next(),
                }
            }

            #[inline]
            fn size_hint(&self) -> (usize, Option<usize>) {
                match &self.0 {
                    Vector(entries) => entries.size_hint(),
                    Tree(entries) => entries.size_hint(),
                }
            }
        }

        impl$(<$lifetime>)? DoubleEndedIterator for $name$(<$lifetime>)? {
            fn next_back(&mut self) -> Option<$item> {
                match &mut self.0 {
                    Vector(entries) => entries.next_back().map($convert),
                    Tree(entries) => entries.next_back(),
                }
            }
        }

        impl$(<$lifetime>)? ExactSizeIterator for $name$(<$lifetime>)? {}
    };
}

impl_iterator!(Iter<'a>, (&'a Text, &'a Value), |(k, v)| (k, v));
impl_iterator!(IterMut<'a>, (&'a Text, &'a mut Value), |(k, v)| (&*k, v));
impl_iterator!(IntoIter, (Text, Value), |entry| entry);

impl Clone for Iter<'_> {
    fn clone(&self) -> Self {
        Self(match &self.0 {
            Vector(entries) => Vector(entries.clone()),
            Tree(entries) => Tree(entries.clone()),
        })
    }
}

impl Map {
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        Iter(match self.entries() {
            Vector(entries) => Vector(entries.iter()),
            Tree(tree) => Tree(tree.iter()),
        })
    }

    pub fn iter_mut(&mut self) -> IterMut<'_> {
        IterMut(match self.entries_mut() {
            Vector(entries) => Vector(entries.make_mut().iter_mut()),
            Tree(tree) => Tree(tree.iter_mut()),
        })
    }
}

impl IntoIterator for Map {
    type Item = (Text, Value);
    type IntoIter = IntoIter;

    fn into_iter(mut self) -> IntoIter {
        IntoIter(match self.entries_mut() {
            Vector(entries) => Vector(std::mem::take(entries).into_iter()),
            Tree(tree) => Tree(std::mem::take(tree).into_iter()),
        })
    }
}

impl<'a> IntoIterator for &'a Map {
    type Item = (&'a Text, &'a Value);
    type IntoIter = Iter<'a>;

    #[inline]
    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl<'a> IntoIterator for &'a mut Map {
    type Item = (&'a Text, &'a mut Value);
    type IntoIter = IterMut<'a>;

    fn into_iter(self) -> IterMut<'a> {
        self.iter_mut()
    }
}
