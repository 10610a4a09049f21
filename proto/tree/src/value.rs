//! [`Value`] and its accessors.

use std::borrow::Cow;
use std::fmt;

use crate::{Index, List, Map, Number, Text};

/// Any JSON value. Cloning it takes constant time.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Value {
    #[default]
    Null,
    Bool(bool),
    Number(Number),
    String(Text),
    Array(List),
    Object(Map),
}

const _: () = assert!(size_of::<Value>() <= 24);

impl Value {
    /// Returns a member of an object, or an item of an array.
    #[inline]
    pub fn get(&self, index: impl Index) -> Option<&Value> {
        index.select(self)
    }

    #[inline]
    pub fn get_mut(&mut self, index: impl Index) -> Option<&mut Value> {
        index.select_mut(self)
    }

    #[inline]
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    #[inline]
    pub fn is_boolean(&self) -> bool {
        matches!(self, Self::Bool(_))
    }

    #[inline]
    pub fn is_number(&self) -> bool {
        matches!(self, Self::Number(_))
    }

    #[inline]
    pub fn is_string(&self) -> bool {
        matches!(self, Self::String(_))
    }

    #[inline]
    pub fn is_array(&self) -> bool {
        matches!(self, Self::Array(_))
    }

    #[inline]
    pub fn is_object(&self) -> bool {
        matches!(self, Self::Object(_))
    }

    pub fn is_i64(&self) -> bool {
        self.as_number().is_some_and(Number::is_i64)
    }

    #[inline]
    pub fn as_i64(&self) -> Option<i64> {
        self.as_number()?.as_i64()
    }

    pub fn is_u64(&self) -> bool {
        self.as_number().is_some_and(Number::is_u64)
    }

    #[inline]
    pub fn as_u64(&self) -> Option<u64> {
        self.as_number()?.as_u64()
    }

    pub fn is_f64(&self) -> bool {
        self.as_number().is_some_and(Number::is_f64)
    }

    #[inline]
    pub fn as_f64(&self) -> Option<f64> {
        self.as_number()?.as_f64()
    }

    #[inline]
    pub fn as_bool(&self) -> Option<bool> {
        match self {
            Self::Bool(value) => Some(*value),
            _ => None,
        }
    }

    #[inline]
    pub fn as_number(&self) -> Option<&Number> {
        match self {
            Self::Number(number) => Some(number),
            _ => None,
        }
    }

    #[inline]
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    #[inline]
    pub fn as_array(&self) -> Option<&Vec<Value>> {
        match self {
            Self::Array(list) => Some(list),
            _ => None,
        }
    }

    #[inline]
    pub fn as_array_mut(&mut self) -> Option<&mut Vec<Value>> {
        match self {
            Self::Array(list) => Some(list),
            _ => None,
        }
    }

    #[inline]
    pub fn as_object(&self) -> Option<&Map> {
        match self {
            Self::Object(map) => Some(map),
            _ => None,
        }
    }

    #[inline]
    pub fn as_object_mut(&mut self) -> Option<&mut Map> {
        match self {
            Self::Object(map) => Some(map),
            _ => None,
        }
    }

    /// Returns the value at a JSON pointer (RFC 6901), such as `/spec/containers/0`.
    pub fn pointer(&self, pointer: &str) -> Option<&Value> {
        pointer_tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Array(list) => list.get(parse_index(&token)?),
            _ => value.get(&*token),
        })
    }

    pub fn pointer_mut(&mut self, pointer: &str) -> Option<&mut Value> {
        pointer_tokens(pointer)?.try_fold(self, |value, token| match value {
            Self::Array(list) => list.get_mut(parse_index(&token)?),
            _ => value.get_mut(&*token),
        })
    }

    /// Returns whether both values are one shared map or list. That implies that they are equal, and
    /// takes no walk.
    #[inline]
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Object(a), Self::Object(b)) => a.is_same(b),
            (Self::Array(a), Self::Array(b)) => std::ptr::eq(&**a, &**b),
            _ => false,
        }
    }

    /// Returns the value, and leaves null in its place.
    pub fn take(&mut self) -> Value {
        std::mem::take(self)
    }
}

fn pointer_tokens(pointer: &str) -> Option<impl Iterator<Item = Cow<'_, str>>> {
    let mut tokens = pointer.split('/');
    (tokens.next()?.is_empty()).then(|| tokens.map(unescape))
}

fn unescape(token: &str) -> Cow<'_, str> {
    if token.contains('~') {
        token.replace("~1", "/").replace("~0", "~").into()
    } else {
        token.into()
    }
}

fn parse_index(token: &str) -> Option<usize> {
    let is_canonical = token == "0" || !token.starts_with(['+', '0']);
    token.parse().ok().filter(|_| is_canonical)
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Implements comparisons with other types, in both directions.
macro_rules! impl_partial_eq {
    ($($type:ty),* => |$value:ident, $other:ident| $is_equal:expr) => {$(
        impl PartialEq<$type> for Value {
            #[inline]
            fn eq(&self, $other: &$type) -> bool {
                let $value = self;
                $is_equal
            }
        }

        impl PartialEq<Value> for $type {
            fn eq(&self, value: &Value) -> bool {
                value == self
            }
        }
    )*};
}

/// Lets a borrowed value be compared with a literal.
macro_rules! impl_partial_eq_for_references {
    ($($type:ty),*) => {$(
        impl PartialEq<$type> for &Value {
            fn eq(&self, other: &$type) -> bool {
                **self == *other
            }
        }

        impl PartialEq<$type> for &mut Value {
            fn eq(&self, other: &$type) -> bool {
                **self == *other
            }
        }
    )*};
}

impl_partial_eq!(str, &str, String, Text => |value, text| value.as_str() == Some(AsRef::<str>::as_ref(text)));
impl_partial_eq!(bool => |value, flag| value.as_bool() == Some(*flag));
impl_partial_eq!(f64 => |value, number| value.as_f64() == Some(*number));
impl_partial_eq!(i32, i64, u8, u16, u32, u64, usize => |value, number| {
    value.as_number() == Some(&Number::from(*number))
});
impl_partial_eq_for_references!(bool, f64, i32, i64, u8, u16, u32, u64, usize);
