//! Accessors for the fields of built-in objects, whose names and types the compiler checks against
//! the schema.
//!
//! ```
//! use kontiki_registry::accessor::core_v1::Pod;
//! use kontiki_registry::field;
//!
//! let mut pod = kontiki_tree::json!({});
//! field!(Pod.spec.nodeName).set(&mut pod, "node-1");
//! assert_eq!(field!(Pod.spec.nodeName).get(&pod), "node-1");
//! ```
//!
//! A misspelled field does not compile:
//!
//! ```compile_fail
//! # use kontiki_registry::{accessor::core_v1::Pod, field};
//! field!(Pod.spec.nodename);
//! ```
//!
//! The types of this module are never instantiated. `build.rs` generates one for each message.

#![allow(non_snake_case, reason = "the fields have their JSON names")]

use std::marker::PhantomData;

use kontiki_tree::Value;

use crate::json;

/// Returns the [`Accessor`] of a field, such as `field!(Pod.spec.nodeName)`. Write a field that is
/// a Rust keyword as `r#type`.
#[macro_export]
macro_rules! field {
    ($root:ident $(.$name:ident)+) => {
        const {
            const PATH: &[&str] = &[$($crate::accessor::json_name(stringify!($name))),+];
            $crate::accessor::Accessor::new(PATH, |root: &$root| root$(.$name)+)
        }
    };
}

/// Reads and writes one field, of the type `T`.
pub struct Accessor<T> {
    path: &'static [&'static str],
    field_type: PhantomData<T>,
}

impl<T: Read> Accessor<T> {
    #[doc(hidden)]
    pub const fn new<Root>(path: &'static [&'static str], _: fn(&Root) -> &T) -> Self {
        Self {
            path,
            field_type: PhantomData,
        }
    }

    /// Returns the field, or its zero value if it is absent or has another type.
    pub fn get<'a>(&self, object: &'a Value) -> T::Output<'a> {
        T::read(self.value(object))
    }

    /// Returns the field as it is, or null.
    pub fn value<'a>(&self, object: &'a Value) -> &'a Value {
        json::at(object, self.path)
    }

    /// Sets the field, and creates its parents. Null removes it.
    pub fn set(&self, object: &mut Value, value: impl Into<Value>) {
        json::set_at(object, self.path, value.into());
    }

    pub fn remove(&self, object: &mut Value) -> Option<Value> {
        json::remove_at(object, self.path)
    }

    /// Makes the field of `target` the same as that of `source`.
    pub fn copy(&self, target: &mut Value, source: &Value) {
        json::copy_at(target, source, self.path);
    }
}

#[doc(hidden)]
pub const fn json_name(identifier: &'static str) -> &'static str {
    match identifier.as_bytes() {
        [b'r', b'#', ..] => identifier.split_at(2).1,
        _ => identifier,
    }
}

/// How a field of this type is read.
pub trait Read {
    type Output<'a>;

    fn read(value: &Value) -> Self::Output<'_>;
}

macro_rules! read_as_value {
    () => {
        type Output<'a> = &'a kontiki_tree::Value;

        fn read(value: &kontiki_tree::Value) -> Self::Output<'_> {
            value
        }
    };
}

/// A string, which includes times and quantities.
pub enum Str {}
pub enum Bool {}
pub enum Int {}
/// A list.
pub enum Items {}
/// A map, or a value that can have several types.
pub enum Any {}

/// An object of any kind.
pub struct Object {
    pub apiVersion: &'static Str,
    pub kind: &'static Str,
    pub metadata: &'static meta_v1::ObjectMeta,
}

impl Read for Str {
    type Output<'a> = &'a str;

    fn read(value: &Value) -> &str {
        value.as_str().unwrap_or_default()
    }
}

impl Read for Bool {
    type Output<'a> = bool;

    fn read(value: &Value) -> bool {
        *value == true
    }
}

impl Read for Int {
    type Output<'a> = Option<i64>;

    fn read(value: &Value) -> Option<i64> {
        value.as_i64()
    }
}

impl Read for Items {
    type Output<'a> = &'a [Value];

    fn read(value: &Value) -> &[Value] {
        json::list_at(value, &[])
    }
}

impl Read for Any {
    read_as_value!();
}

include!(concat!(env!("OUT_DIR"), "/types.rs"));

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::core_v1::{Pod, Service, Volume};

    #[test]
    fn fields_are_read_by_their_types() {
        let pod = json!({"spec": {"priority": 5, "hostNetwork": true, "containers": [{}]}});
        assert_eq!(field!(Pod.spec.priority).get(&pod), Some(5));
        assert!(field!(Pod.spec.hostNetwork).get(&pod));
        assert_eq!(field!(Pod.spec.containers).get(&pod), [json!({})]);
        assert_eq!(field!(Pod.metadata.deletionTimestamp).get(&pod), "");
    }

    #[test]
    fn keywords_and_inline_fields_have_their_json_names() {
        let mut object = json!({});
        field!(Service.spec.r#type).set(&mut object, "NodePort");
        field!(Volume.configMap.name).set(&mut object, "c");
        assert_eq!(
            object,
            json!({"spec": {"type": "NodePort"}, "configMap": {"name": "c"}})
        );
    }
}
