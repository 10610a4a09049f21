//! [`FieldMask`]: reduces the JSON of an object to the fields that a client asks for.
//!
//! A path is a list of JSON keys, separated by dots. A key that contains dots stands between
//! backticks, as in Google's field masks. A path that leads through a list applies to each element.

use std::collections::BTreeMap;
use std::fmt;

use kontiki_base::limits;
use kontiki_registry::json::Key;
use kontiki_registry::schema::messages::{
    Cardinality, FieldKind, JsonShape, MessageId, MessageTable,
};
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::codec::object_meta;
use crate::custom::schema::has_undeclared_fields;
use crate::partial;

/// The fields that every masked object has, so that clients can identify and cache it.
const ALWAYS_INCLUDED: [&str; 5] = [
    "apiVersion",
    "kind",
    "metadata.name",
    "metadata.namespace",
    "metadata.resourceVersion",
];

/// What the paths of a mask are checked against.
#[derive(Clone, Copy, Debug)]
pub enum Shape<'a> {
    BuiltIn(MessageId),
    /// The structural schema of a custom resource.
    Custom(&'a Value),
    /// Any path is accepted.
    Unknown,
}

/// A tree of the selected keys. A node without children selects the whole value.
#[derive(Debug, Default)]
pub struct FieldMask(BTreeMap<String, FieldMask>);

impl FieldMask {
    /// Parses paths, each of which can be a comma-separated list. Returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if a path is malformed, or names a field that the kind does not have.
    pub fn parse(paths: &[String], shape: Shape<'_>) -> Result<Option<Self>, Status> {
        if paths.is_empty() {
            return Ok(None);
        }
        if paths.iter().map(String::len).sum::<usize>() > limits::MAX_FIELD_MASK_BYTES {
            return Err(Status::bad_request(format!(
                "fields: may not be more than {} bytes",
                limits::MAX_FIELD_MASK_BYTES
            )));
        }
        let mut mask = Self::default();
        let requested = paths.iter().flat_map(|list| list.split(',')).map(str::trim);
        for path in ALWAYS_INCLUDED.into_iter().chain(requested) {
            let invalid = |reason| Status::bad_request(format!("fields: {path:?} {reason}"));
            let keys = split_path(path).ok_or_else(|| invalid("is not a valid path"))?;
            if !ALWAYS_INCLUDED.contains(&path) && !shape.has(&keys) {
                return Err(invalid("is not a field of this kind"));
            }
            mask.insert(&keys);
        }
        Ok(Some(mask))
    }

    fn insert(&mut self, keys: &[&str]) {
        let Some((first, rest)) = keys.split_first() else {
            return self.0.clear();
        };
        let is_already_whole = self.0.get(*first).is_some_and(|child| child.0.is_empty());
        if !is_already_whole {
            self.0.entry((*first).to_owned()).or_default().insert(rest);
        }
    }

    /// Returns the JSON text of an object with only the selected fields, marked as [`partial`].
    ///
    /// # Errors
    /// Fails if `json` is malformed.
    pub fn apply(&self, json: &[u8]) -> serde_json::Result<Vec<u8>> {
        let mut out = Vec::new();
        let filter = Filter {
            mask: self,
            out: &mut out,
            is_root: true,
        };
        filter.deserialize(&mut serde_json::Deserializer::from_slice(json))?;
        Ok(out)
    }
}

fn split_path(mut path: &str) -> Option<Vec<&str>> {
    let mut keys = Vec::new();
    while keys.len() < limits::MAX_OBJECT_DEPTH {
        let (key, rest) = match path.strip_prefix('`') {
            Some(quoted) => quoted.split_once('`')?,
            None => path.split_at(path.find('.').unwrap_or(path.len())),
        };
        keys.push(Some(key).filter(|key| !key.is_empty())?);
        if rest.is_empty() {
            return Some(keys);
        }
        path = rest.strip_prefix('.')?;
    }
    None
}

impl Shape<'_> {
    fn has(self, keys: &[&str]) -> bool {
        match (self, keys) {
            (Self::BuiltIn(id), _) => message_has(id, keys),
            (Self::Custom(_), ["metadata", rest @ ..]) => message_has(object_meta(), rest),
            (Self::Custom(schema), _) => schema_has(schema, keys),
            (Self::Unknown, _) => true,
        }
    }
}

fn message_has(id: MessageId, keys: &[&str]) -> bool {
    let Some((first, rest)) = keys.split_first() else {
        return true;
    };
    let message = MessageTable::get().message(id);
    match message.shape {
        JsonShape::Object => {}
        JsonShape::RawJson | JsonShape::SchemaOrBool | JsonShape::SchemaOrArray => return true,
        _ => return false,
    }
    let Some(field) = message.json_field(first) else {
        return false;
    };
    let rest = match field.cardinality {
        Cardinality::Map => rest.get(1..).unwrap_or_default(),
        _ => rest,
    };
    match field.kind {
        FieldKind::Msg(inner) => message_has(inner, rest),
        _ => rest.is_empty(),
    }
}

fn schema_has(schema: &Value, keys: &[&str]) -> bool {
    let Some((first, rest)) = keys.split_first() else {
        return true;
    };
    if has_undeclared_fields(schema) || schema["x-kubernetes-embedded-resource"] == true {
        return true;
    }
    if schema["items"].is_object() {
        return schema_has(&schema["items"], keys);
    }
    [
        &schema["properties"][first],
        &schema["additionalProperties"],
    ]
    .into_iter()
    .any(|child| child.is_object() && schema_has(child, rest))
}

/// Copies the selected parts of a JSON value.
struct Filter<'a> {
    mask: &'a FieldMask,
    out: &'a mut Vec<u8>,
    is_root: bool,
}

impl Filter<'_> {
    fn write<E: Error>(&mut self, value: &(impl serde::Serialize + ?Sized)) -> Result<(), E> {
        serde_json::to_writer(&mut *self.out, value).map_err(E::custom)
    }

    fn child<'a>(&'a mut self, mask: &'a FieldMask) -> Filter<'a> {
        Filter {
            mask,
            out: self.out,
            is_root: false,
        }
    }

    /// Adds the marker to the metadata that has just been written.
    fn mark_as_partial<E: Error>(&mut self) -> Result<(), E> {
        if self.out.pop_if(|last| *last == b'}').is_none() {
            return Ok(());
        }
        if !self.out.ends_with(b"{") {
            self.out.push(b',');
        }
        self.write(partial::FIELD)?;
        self.out.push(b':');
        self.write(&partial::marker("read with a field mask"))?;
        self.out.push(b'}');
        Ok(())
    }

    /// Ends an object or a list, each of whose members is followed by a comma.
    fn close(self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for Filter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(mut self, json: D) -> Result<(), D::Error> {
        if self.mask.0.is_empty() {
            self.write(<&RawValue as serde::Deserialize>::deserialize(json)?)
        } else {
            json.deserialize_any(self)
        }
    }
}

/// A scalar has no fields to select from, so it is copied.
macro_rules! copy_scalars {
    ($($method:ident $type:ty;)*) => {$(
        fn $method<E: Error>(mut self, value: $type) -> Result<(), E> {
            self.write(&value)
        }
    )*};
}

impl<'de> Visitor<'de> for Filter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    copy_scalars! {
        visit_bool bool;
        visit_i64 i64;
        visit_u64 u64;
        visit_f64 f64;
        visit_str &str;
    }

    fn visit_unit<E: Error>(mut self) -> Result<(), E> {
        self.write(&())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        let mask = self.mask;
        self.out.push(b'[');
        while list.next_element_seed(self.child(mask))?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let children = &self.mask.0;
        self.out.push(b'{');
        while let Some(Key(key)) = map.next_key()? {
            let Some(mask) = children.get(&*key) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            self.write(&key)?;
            self.out.push(b':');
            map.next_value_seed(self.child(mask))?;
            if self.is_root && key == "metadata" {
                self.mark_as_partial()?;
            }
            self.out.push(b',');
        }
        self.close(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::object::Gvk;
    use kontiki_tree::json;

    use super::*;

    fn pod() -> Shape<'static> {
        let pod = Gvk::from_api_version("v1", "Pod");
        Shape::BuiltIn(MessageTable::get().find_kind(&pod).unwrap())
    }

    fn masked(paths: &str, object: &Value) -> Value {
        let mask = FieldMask::parse(&[paths.into()], pod()).unwrap().unwrap();
        let json = mask.apply(object.to_string().as_bytes()).unwrap();
        let mut masked = serde_json::from_slice(&json).unwrap();
        partial::check_is_complete(&masked).unwrap_err();
        kontiki_registry::json::remove_at(&mut masked, &["metadata", partial::FIELD]);
        masked
    }

    #[test]
    fn mask_selects_fields_through_lists_and_maps() {
        let object = json!({
            "kind": "Pod",
            "metadata": {"name": "a", "uid": "u", "labels": {"a.b/c": "\",", "d": "e"}},
            "spec": {"containers": [{"name": "x", "image": "i"}, {"name": "y"}], "volumes": []},
            "status": {"phase": "Running"},
        });
        let paths = "metadata.labels.`a.b/c`, spec.containers.image,spec.volumes.secret";
        let expected = json!({
            "kind": "Pod",
            "metadata": {"name": "a", "labels": {"a.b/c": "\","}},
            "spec": {"containers": [{"image": "i"}, {}], "volumes": []},
        });
        assert_eq!(masked(paths, &object), expected);
        for paths in ["metadata,metadata.uid", "metadata.uid,metadata"] {
            let expected = json!({"kind": "Pod", "metadata": object["metadata"]});
            assert_eq!(masked(paths, &object), expected);
        }
    }

    #[test]
    fn path_must_be_a_field_of_the_kind() {
        let schema = json!({"properties": {
            "list": {"items": {"properties": {"size": {"type": "integer"}}}},
            "free": {"x-kubernetes-preserve-unknown-fields": true},
        }});
        let custom = Shape::Custom(&schema);
        for (shape, path, is_valid) in [
            (pod(), "spec.containers.livenessProbe.httpGet.port", true),
            (pod(), "spec.node_name", false),
            (pod(), "spec.nodeName.length", false),
            (pod(), "spec..nodeName", false),
            (pod(), "metadata.labels.`open", false),
            (pod(), "", false),
            (custom, "list.size", true),
            (custom, "free.any.thing", true),
            (custom, "metadata.labels", true),
            (custom, "list.color", false),
            (custom, "metadata.color", false),
        ] {
            let parsed = FieldMask::parse(&[path.into()], shape);
            assert_eq!(parsed.is_ok(), is_valid, "{path}");
        }
    }
}
