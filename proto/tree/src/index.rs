//! Indexing a [`Value`] with a key or a position. A missing member reads as null.

use std::ops;

use crate::{Map, Text, Value};

/// A key of an object, or a position in an array.
pub trait Index {
    fn select<'a>(&self, value: &'a Value) -> Option<&'a Value>;

    fn select_mut<'a>(&self, value: &'a mut Value) -> Option<&'a mut Value>;

    /// Adds a missing key with a null value, and turns null into an object for that.
    ///
    /// # Panics
    /// Panics if `value` has another type, or if a position is out of range.
    fn select_or_insert<'a>(&self, value: &'a mut Value) -> &'a mut Value;
}

impl Index for usize {
    fn select<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        value.as_array()?.get(*self)
    }

    fn select_mut<'a>(&self, value: &'a mut Value) -> Option<&'a mut Value> {
        value.as_array_mut()?.get_mut(*self)
    }

    fn select_or_insert<'a>(&self, value: &'a mut Value) -> &'a mut Value {
        self.select_mut(value)
            .unwrap_or_else(|| panic!("the JSON value has no item {self}"))
    }
}

impl Index for str {
    #[inline]
    fn select<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        value.as_object()?.get(self)
    }

    #[inline]
    fn select_mut<'a>(&self, value: &'a mut Value) -> Option<&'a mut Value> {
        value.as_object_mut()?.get_mut(self)
    }

    fn select_or_insert<'a>(&self, value: &'a mut Value) -> &'a mut Value {
        if value.is_null() {
            *value = Value::Object(Map::new());
        }
        match value {
            Value::Object(map) => map.entry(self).or_insert(Value::Null),
            _ => panic!("cannot set the key {self:?} in a JSON value that is not an object"),
        }
    }
}

/// Implements the trait for types that dereference to an index.
macro_rules! impl_by_deref {
    ($(impl$(<$parameter:ident>)? for $type:ty;)*) => {$(
        impl$(<$parameter: Index + ?Sized>)? Index for $type {
            #[inline]
            fn select<'a>(&self, value: &'a Value) -> Option<&'a Value> {
                Index::select(&**self, value)
            }

            #[inline]
            fn select_mut<'a>(&self, value: &'a mut Value) -> Option<&'a mut Value> {
                Index::select_mut(&**self, value)
            }

            fn select_or_insert<'a>(&self, value: &'a mut Value) -> &'a mut Value {
                Index::select_or_insert(&**self, value)
            }
        }
    )*};
}

impl_by_deref! {
    impl for String;
    impl for Text;
    impl<T> for &T;
}

impl<I: Index> ops::Index<I> for Value {
    type Output = Value;

    #[inline]
    fn index(&self, index: I) -> &Value {
        static NULL: Value = Value::Null;
        self.get(index).unwrap_or(&NULL)
    }
}

impl<I: Index> ops::IndexMut<I> for Value {
    fn index_mut(&mut self, index: I) -> &mut Value {
        index.select_or_insert(self)
    }
}
