//! The storage codec. An object is stored and served as the same JSON bytes, except that
//! `metadata.resourceVersion` is spliced in when it is served.

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::Revision;
use kontiki_base::object::Gvk;
use kontiki_registry::partial_json::Fields;
use kontiki_tree::{Map, Text, Value, write_string};
use serde::ser::{Serialize, Serializer};

use super::scanner::Scanner;

/// Bytes that `resourceVersion` adds to an object, not counting its digits.
const RESOURCE_VERSION_OVERHEAD: usize = "\"resourceVersion\":\"\",".len();

/// Initial size of the buffer into which an object is printed.
const TYPICAL_OBJECT_BYTES: usize = 4096;

/// Offset and length of the digits of `resourceVersion` in a serialized object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct VersionSpan {
    offset: usize,
    len: usize,
}

/// Encodes an object for storage: JSON without `resourceVersion`, which the store keeps as the mod
/// revision.
pub(crate) fn encode(object: &mut Value) -> Bytes {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("resourceVersion");
    }
    to_bytes(object)
}

/// Serializes a value to JSON, with its fields in Kubernetes' order.
pub(crate) fn to_bytes(value: &Value) -> Bytes {
    let mut json = Vec::with_capacity(TYPICAL_OBJECT_BYTES);
    Ordered::new(value).write_json(&mut json);
    json.shrink_to_fit();
    json.into()
}

/// Serializes an object's fields in the order that users and their tests expect from Kubernetes:
/// type, metadata, spec, other fields by name, status. The items of a list are ordered in the same
/// way.
pub(crate) struct Ordered<'a> {
    value: &'a Value,
    /// Field names in output order. The empty name marks the position of all other fields. Without
    /// any names, the value is printed as it is.
    order: &'static [&'static str],
}

/// The fields after `status` exist only in objects whose `status` is a string, such as `Status`.
const OBJECT_FIELD_ORDER: &[&str] = &[
    "kind",
    "apiVersion",
    "metadata",
    "spec",
    "",
    "status",
    "message",
    "reason",
    "details",
    "code",
];
/// [`splice_resource_version`] inserts `resourceVersion` at the same position.
const METADATA_FIELD_ORDER: &[&str] = &[
    "name",
    "generateName",
    "namespace",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "",
    "managedFields",
];
/// Field order of the `details` of a `Status`.
const DETAILS_FIELD_ORDER: &[&str] = &["name", "group", "kind", "uid", ""];

impl<'a> Ordered<'a> {
    /// Wraps an object or a list of objects.
    pub(crate) fn new(value: &'a Value) -> Self {
        Self {
            value,
            order: OBJECT_FIELD_ORDER,
        }
    }

    /// Returns the members of an object in output order, or `None` if the value needs no ordering.
    fn members(&self) -> Option<Vec<(&'a Text, Self)>> {
        let map = self.value.as_object().filter(|_| !self.order.is_empty())?;
        let position = |name: &str| self.order.iter().position(|field| *field == name);
        let default_position = position("");
        let member = |(name, value): (&'a Text, &'a Value)| {
            let order = match name.as_str() {
                "items" if value.is_array() => OBJECT_FIELD_ORDER,
                "metadata" if value.is_object() => METADATA_FIELD_ORDER,
                "details" if value.is_object() => DETAILS_FIELD_ORDER,
                _ => &[],
            };
            (name, Self { value, order })
        };
        let mut members: Vec<_> = map.iter().map(member).collect();
        members.sort_by_cached_key(|(name, _)| position(name).or(default_position));
        Some(members)
    }

    /// Returns the objects of a list, or `None` for any other value.
    fn items(&self) -> Option<impl Iterator<Item = Self>> {
        let items = self.value.as_array().filter(|_| !self.order.is_empty())?;
        Some(items.iter().map(|value| Self {
            value,
            order: if value.is_object() {
                OBJECT_FIELD_ORDER
            } else {
                &[]
            },
        }))
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        if let Some(members) = self.members() {
            write_separated(*b"{}", members, out, |(name, value), out| {
                write_string(name, out);
                out.push(b':');
                value.write_json(out);
            });
        } else if let Some(items) = self.items() {
            write_separated(*b"[]", items, out, |item, out| item.write_json(out));
        } else {
            self.value.write_json(out);
        }
    }
}

fn write_separated<T>(
    [open, close]: [u8; 2],
    items: impl IntoIterator<Item = T>,
    out: &mut Vec<u8>,
    write: impl Fn(T, &mut Vec<u8>),
) {
    out.push(open);
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(item, out);
    }
    out.push(close);
}

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if let Some(members) = self.members() {
            serializer.collect_map(members)
        } else if let Some(items) = self.items() {
            serializer.collect_seq(items)
        } else {
            self.value.serialize(serializer)
        }
    }
}

/// Removes empty maps and lists from `metadata`. There, empty and absent mean the same, and only
/// the absent form is stored.
pub(crate) fn prune_empty_metadata(object: &mut Value) {
    let is_empty = |v: &Value| {
        v.as_object().is_some_and(Map::is_empty) || v.as_array().is_some_and(Vec::is_empty)
    };
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.retain(|_, v| !is_empty(v));
    }
}

pub(crate) fn set_resource_version(object: &mut Value, revision: Revision) {
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.insert(
            "resourceVersion".into(),
            Value::String(revision.to_resource_version().into()),
        );
    }
}

/// Decodes a stored object and sets its `resourceVersion`.
pub(crate) fn decode(stored: &[u8], revision: Revision) -> Result<Value, serde_json::Error> {
    let mut object = Fields::STORED_OBJECT.parse(stored)?;
    set_resource_version(&mut object, revision);
    Ok(object)
}

/// Returns an upper bound for the number of bytes that [`splice_resource_version`] appends.
pub(crate) fn max_spliced_len(stored: &[u8], revision: Revision) -> usize {
    stored.len() + revision.to_resource_version().len() + RESOURCE_VERSION_OVERHEAD
}

/// Appends a stored object to `out` with `resourceVersion` inserted, and returns the position of
/// its digits in the appended bytes. `None` if `stored` is not an object with metadata.
pub(crate) fn splice_resource_version(
    out: &mut BytesMut,
    stored: &[u8],
    revision: Revision,
) -> Option<VersionSpan> {
    let mut metadata = Scanner::of_object(stored)?.find("metadata")?;
    metadata.enter()?;
    // Insert it after `uid`, as Kubernetes does.
    let uid = metadata
        .find("uid")
        .and_then(|mut uid| uid.take_value().map(|_| uid.offset()));
    let split = uid.unwrap_or(metadata.offset());
    let digits = revision.to_resource_version();
    let start = out.len();
    out.put_slice(&stored[..split]);
    if uid.is_some() {
        out.put_u8(b',');
    }
    out.put_slice(b"\"resourceVersion\":\"");
    let offset = out.len() - start;
    out.put_slice(digits.as_bytes());
    out.put_u8(b'"');
    let rest = &stored[split..];
    if uid.is_none() && rest.iter().find(|b| !b.is_ascii_whitespace()) != Some(&b'}') {
        out.put_u8(b',');
    }
    out.put_slice(rest);
    Some(VersionSpan {
        offset,
        len: digits.len(),
    })
}

/// Returns a copy of a stored object with `resourceVersion` inserted. `None` if `stored` is not an
/// object with metadata.
pub(crate) fn with_resource_version(stored: &[u8], revision: Revision) -> Option<Bytes> {
    let mut json = BytesMut::with_capacity(max_spliced_len(stored, revision));
    splice_resource_version(&mut json, stored, revision)?;
    Some(json.freeze())
}

/// Returns the `metadata` of a serialized object.
pub(crate) fn metadata_of(json: &[u8]) -> Option<&[u8]> {
    Scanner::of_object(json)?.find("metadata")?.take_value()
}

/// Returns the UID of a serialized object.
pub(crate) fn uid_of(json: &[u8]) -> Option<String> {
    let mut metadata = Scanner::of_object(json)?.find("metadata")?;
    metadata.enter()?;
    string_member(metadata, "uid")
}

fn string_member(object: Scanner<'_>, name: &str) -> Option<String> {
    serde_json::from_slice(object.find(name)?.take_value()?).ok()
}

/// Returns the type of a serialized object.
pub(crate) fn kind_of(json: &[u8]) -> Option<Gvk> {
    let object = Scanner::of_object(json)?;
    Some(Gvk::from_api_version(
        &string_member(object, "apiVersion")?,
        &string_member(object, "kind")?,
    ))
}

/// Returns a copy of a serialized object with a different `resourceVersion`.
pub(crate) fn replace_resource_version(
    bytes: &[u8],
    span: VersionSpan,
    revision: Revision,
) -> Bytes {
    let text = revision.to_resource_version();
    let mut out = BytesMut::with_capacity(bytes.len() + text.len());
    out.put_slice(&bytes[..span.offset]);
    out.put_slice(text.as_bytes());
    out.put_slice(&bytes[span.offset + span.len..]);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn spliced(stored: &[u8], revision: i64) -> Option<(Bytes, VersionSpan)> {
        let mut out = BytesMut::new();
        let span = splice_resource_version(&mut out, stored, Revision::new(revision))?;
        assert!(out.len() <= max_spliced_len(stored, Revision::new(revision)));
        Some((out.freeze(), span))
    }

    #[test]
    fn only_objects_directly_in_items_are_reordered() {
        let list = json!({"items": [{"a": 1, "kind": "k"}, [{"a": 1, "kind": "k"}]]});
        let expected = r#"{"items":[{"kind":"k","a":1},[{"a":1,"kind":"k"}]]}"#;
        assert_eq!(to_bytes(&list), expected);
    }

    #[test]
    fn splicing_matches_setting_resource_version() {
        let objects = [
            json!({"metadata": {"name": "a"}}),
            json!({"metadata": {}}),
            json!({"metadata": {"uid": "u"}, "spec": {"uid": "v"}}),
            json!({"metadata": {"labels": {"uid": "x"}, "name": "a", "uid": "u", "generation": 1}}),
            json!({
                "apiVersion": "v1",
                "data": { "metadata": "{\"metadata\":{", "x\"metadata": { "a": [1, "]", {}] } },
                "kind": "K",
                "metadata": { "name": "n" },
            }),
            json!({
                "a": [[], { "metadata": { "b": 1 } }],
                "b": null,
                "c": 1.5,
                "d": true,
                "e": "\\",
                "metadata": { "name": "n", "resource": "x" },
                "z": {},
            }),
        ];
        for object in objects {
            let mut copy = object.clone();
            let stored = encode(&mut copy);
            let (bytes, span) = spliced(&stored, 17).unwrap();
            let mut expected = object.clone();
            set_resource_version(&mut expected, Revision::new(17));
            assert_eq!(serde_json::from_slice::<Value>(&bytes).unwrap(), expected);
            let replaced = replace_resource_version(&bytes, span, Revision::new(123_456));
            set_resource_version(&mut expected, Revision::new(123_456));
            assert_eq!(
                serde_json::from_slice::<Value>(&replaced).unwrap(),
                expected
            );
            assert_eq!(decode(&stored, Revision::new(123_456)).unwrap(), expected);
        }
    }

    #[test]
    fn fields_are_serialized_in_kubernetes_order() {
        let text = |v: Value| String::from_utf8(to_bytes(&v).to_vec()).unwrap();
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "b": 1, "a": { "kind": 1, "apiVersion": 2 } },
            "status": {},
            "spec": {},
        });
        let expected = r#"{"kind":"Pod","apiVersion":"v1","metadata":{"a":{"apiVersion":2,"kind":1},"b":1},"spec":{},"status":{}}"#;
        assert_eq!(text(pod.clone()), expected);
        assert_eq!(
            text(json!({"items": [pod, 1], "kind": "PodList"})),
            format!(r#"{{"kind":"PodList","items":[{expected},1]}}"#)
        );
        let config = json!({
            "apiVersion": "v1",
            "data": {},
            "binaryData": {},
            "kind": "ConfigMap",
            "metadata": {},
        });
        assert_eq!(
            text(config),
            r#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{},"binaryData":{},"data":{}}"#
        );
        let status = json!({
            "code": 404,
            "reason": "NotFound",
            "message": "m",
            "status": "Failure",
            "metadata": {},
            "apiVersion": "v1",
            "kind": "Status",
        });
        assert!(text(status).ends_with(
            r#""metadata":{},"status":"Failure","message":"m","reason":"NotFound","code":404}"#
        ));
    }

    #[test]
    fn splice_accepts_whitespace_and_rejects_invalid_input() {
        let (bytes, _) = spliced(b" { \"kind\" : \"K\" , \"metadata\" : { } }", 3).unwrap();
        assert_eq!(
            serde_json::from_slice::<Value>(&bytes).unwrap(),
            json!({"kind": "K", "metadata": {"resourceVersion": "3"}})
        );
        for bad in [
            &b""[..],
            b"[]",
            b"{}",
            b"{\"metadata\":1}",
            b"{\"a\":\"",
            b"k8s\0\x01",
            b"{\"a\" 1}",
        ] {
            assert!(spliced(bad, 3).is_none(), "{bad:?}");
        }
    }

    #[test]
    fn empty_metadata_is_not_stored() {
        let mut object = json!({
            "metadata": { "name": "a", "labels": {}, "finalizers": [], "generation": 0 },
            "data": {},
        });
        prune_empty_metadata(&mut object);
        assert_eq!(
            object,
            json!({"metadata": {"name": "a", "generation": 0}, "data": {}})
        );
    }

    #[test]
    fn stored_form_has_no_resource_version() {
        let mut object = json!({"metadata": {"name": "a", "resourceVersion": "9"}});
        assert_eq!(
            encode(&mut object),
            Bytes::from_static(b"{\"metadata\":{\"name\":\"a\"}}")
        );
    }
}
