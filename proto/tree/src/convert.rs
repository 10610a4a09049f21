//! Conversions of Rust values into a [`Value`].

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::{List, Map, Number, Text, Value};

/// A type that [`json!`](crate::json) can interpolate. For other types, use
/// [`to_value`](crate::to_value).
pub trait ToValue {
    fn to_value(&self) -> Value;
}

/// Implements both `From` and [`ToValue`].
macro_rules! impl_conversions {
    ($($($type:ty),* => $convert:expr;)*) => {$($(
        impl From<$type> for Value {
            #[inline]
            fn from(value: $type) -> Self {
                $convert(value)
            }
        }

        impl ToValue for $type {
            fn to_value(&self) -> Value {
                Clone::clone(self).into()
            }
        }
    )*)*};
}

impl_conversions! {
    () => |()| Value::Null;
    bool => Value::Bool;
    Number => Value::Number;
    i8, i16, i32, i64, isize, u8, u16, u32, u64, usize => |n| Value::Number(Number::from(n));
    f64 => |n| Number::from_f64(n).map_or(Value::Null, Value::Number);
    Text => Value::String;
    List => Value::Array;
    Map => Value::Object;
}

impl From<&str> for Value {
    #[inline]
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl From<Cow<'_, str>> for Value {
    fn from(text: Cow<'_, str>) -> Self {
        (*text).into()
    }
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Null, Into::into)
    }
}

impl<T: Into<Value>> From<Vec<T>> for Value {
    fn from(items: Vec<T>) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Into<Value>, const N: usize> From<[T; N]> for Value {
    fn from(items: [T; N]) -> Self {
        items.into_iter().collect()
    }
}

impl<T: Clone + Into<Value>> From<&[T]> for Value {
    fn from(items: &[T]) -> Self {
        items.iter().cloned().collect()
    }
}

impl<T: Into<Value>> FromIterator<T> for Value {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }
}

impl<K: Into<Text>, V: Into<Value>> FromIterator<(K, V)> for Value {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self::Object(entries.into_iter().map(|(k, v)| (k, v.into())).collect())
    }
}

impl ToValue for Value {
    fn to_value(&self) -> Value {
        self.clone()
    }
}

impl ToValue for serde_json::Value {
    fn to_value(&self) -> Value {
        match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Number(number) => number.to_value(),
            Self::String(text) => text.to_value(),
            Self::Array(items) => items.to_value(),
            Self::Object(map) => map.iter().map(|(k, v)| (k, v.to_value())).collect(),
        }
    }
}

impl ToValue for IpAddr {
    fn to_value(&self) -> Value {
        self.to_string().into()
    }
}

impl ToValue for str {
    fn to_value(&self) -> Value {
        self.into()
    }
}

impl<T: ToValue> ToValue for Option<T> {
    fn to_value(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_value)
    }
}

impl<K: AsRef<str>, V: ToValue> ToValue for BTreeMap<K, V> {
    fn to_value(&self) -> Value {
        (self.iter().map(|(k, v)| (k.as_ref(), v.to_value()))).collect()
    }
}

macro_rules! impl_to_value {
    (|$this:ident| $convert:expr; $([$($parameters:tt)*] $type:ty),*) => {$(
        impl<$($parameters)*> ToValue for $type {
            fn to_value(&self) -> Value {
                let $this = self;
                $convert
            }
        }
    )*};
}

impl_to_value!(
    |pointer| ToValue::to_value(&**pointer);
    [] String,
    [T: ToValue + ToOwned + ?Sized] Cow<'_, T>,
    [T: ToValue + ?Sized] &T,
    [T: ToValue + ?Sized] &mut T,
    [T: ToValue + ?Sized] Box<T>,
    [T: ToValue + ?Sized] Arc<T>
);

impl_to_value!(
    |items| items.iter().map(T::to_value).collect();
    [T: ToValue] [T],
    [T: ToValue, const N: usize] [T; N],
    [T: ToValue] Vec<T>,
    [T: ToValue] BTreeSet<T>
);
