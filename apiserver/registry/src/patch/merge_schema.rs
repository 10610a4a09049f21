//! The schema information that patches need: list types and their keys, atomic maps, and the
//! strategic merge behavior of each field.
//!
//! It comes from the message table for built-in kinds, and from the CRD for a custom resource.

use std::sync::OnceLock;

use kontiki_base::object::Gvk;
use kontiki_tree::Value;

use crate::schema::messages::{
    Cardinality, Field, FieldKind, JsonShape, ListType, MessageId, MessageTable,
};

/// The type of a value at some path in a schema.
#[derive(Clone, Copy, Debug)]
pub enum TypeRef<'s> {
    /// A string, number, boolean or byte string.
    Scalar(FieldKind),
    /// A scalar, object or list that is treated as a single value.
    Atomic,
    /// A value without a schema: maps are merged, and lists are atomic.
    Schemaless,
    /// An object with the fields of a message.
    Message(MessageId),
    /// A map or list whose elements have the type of the field.
    Collection(&'static Field),
    /// A node of a custom resource's OpenAPI schema.
    Crd(&'s Value),
}

/// How server-side apply merges a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeStrategy {
    /// The value is replaced as a whole.
    Atomic,
    /// The fields are merged one by one.
    Object,
    /// The elements are merged according to the list type.
    List(ListType),
    /// The strategy depends on the JSON type of the value.
    Dynamic,
}

fn field_of(id: MessageId, name: &str) -> Option<&'static Field> {
    MessageTable::get().message(id).json_field(name)
}

/// Returns the type of a built-in kind, or [`TypeRef::Schemaless`] for any other kind.
pub fn type_of_kind(gvk: &Gvk) -> TypeRef<'static> {
    MessageTable::get()
        .find_kind(gvk)
        .map_or(TypeRef::Schemaless, TypeRef::Message)
}

/// Returns the name of a message, for error messages.
pub fn message_name(id: MessageId) -> &'static str {
    MessageTable::get().message(id).name
}

/// Returns, for each message, the fields that Go serializes even if they are not set.
fn zero_fields() -> &'static [Vec<(&'static str, Value)>] {
    static ZERO_FIELDS: OnceLock<Vec<Vec<(&'static str, Value)>>> = OnceLock::new();
    ZERO_FIELDS.get_or_init(|| {
        let by_message = MessageTable::get().iter().map(|(_, message)| {
            let fields = message.json_fields().into_iter();
            fields
                .filter_map(|field| Some((field.json_name, serialized_zero(field)?)))
                .collect()
        });
        by_message.collect()
    })
}

/// Returns the value that Go serializes for a field that is not set, or `None` if it omits it.
fn serialized_zero(field: &'static Field) -> Option<Value> {
    match (field.cardinality, singular_type(field)) {
        (Cardinality::Singular, TypeRef::Message(_)) if !field.is_pointer => {
            Some(Value::Object(kontiki_tree::Map::new()))
        }
        (Cardinality::Repeated, _) if field.keep_zero => Some(Value::Null),
        (Cardinality::Singular, TypeRef::Atomic) if field.keep_zero && field.is_pointer => {
            Some(Value::Null)
        }
        _ => None,
    }
}

static NULL: Value = Value::Null;

impl<'s> TypeRef<'s> {
    /// Returns the type of a field, or `None` if the schema does not allow the field.
    pub fn child(self, name: &str) -> Option<Self> {
        match self {
            Self::Scalar(_) | Self::Atomic => None,
            Self::Schemaless => Some(Self::Schemaless),
            Self::Message(id) => match field_of(id, name) {
                Some(field) if field.cardinality == Cardinality::Singular => {
                    Some(singular_type(field))
                }
                Some(field) => Some(Self::Collection(field)),
                None if is_type_meta(id, name) => Some(Self::Scalar(FieldKind::Str)),
                None => None,
            },
            Self::Collection(field) if field.cardinality == Cardinality::Map => {
                Some(element_type(field))
            }
            Self::Collection(_) => None,
            Self::Crd(node) => crd_child(node, name),
        }
    }

    /// Returns the strategic merge properties of a field, or `None` if it is not a field of a
    /// built-in message.
    pub fn field_info(self, name: &str) -> Option<&'static Field> {
        match self {
            Self::Message(id) => field_of(id, name),
            _ => None,
        }
    }

    /// Returns the type of a list's elements.
    pub fn element(self) -> Self {
        match self {
            Self::Collection(field) => element_type(field),
            Self::Crd(node) => node.get("items").map_or(Self::Schemaless, Self::Crd),
            _ => Self::Schemaless,
        }
    }

    /// Returns whether the schema declares the field by name, as opposed to allowing it as a map
    /// key.
    pub fn declares(self, name: &str) -> bool {
        match self {
            Self::Message(id) => field_of(id, name).is_some() || is_type_meta(id, name),
            Self::Crd(node) => {
                node.pointer("/properties")
                    .is_some_and(|p| p.get(name).is_some())
                    || is_crd_meta(node, name)
            }
            _ => false,
        }
    }

    pub fn merge_strategy(self) -> MergeStrategy {
        match self {
            Self::Scalar(_) | Self::Atomic => MergeStrategy::Atomic,
            Self::Schemaless => MergeStrategy::Dynamic,
            Self::Message(_) => MergeStrategy::Object,
            Self::Collection(field) => match field.cardinality {
                Cardinality::Repeated => match field.list_type {
                    ListType::Atomic => MergeStrategy::Atomic,
                    ref keyed => MergeStrategy::List(keyed.clone()),
                },
                _ if field.is_atomic => MergeStrategy::Atomic,
                _ => MergeStrategy::Object,
            },
            Self::Crd(node) => crd_merge_strategy(node),
        }
    }

    /// Adds the fields that Go always serializes: non-pointer structs, and nil lists without
    /// `omitempty`. Ownership is computed on this form, so that such a field never counts as added.
    pub fn normalized(self, mut value: Value) -> Value {
        self.add_zero_fields(&mut value);
        value
    }

    fn add_zero_fields(self, value: &mut Value) {
        match (self, value) {
            (Self::Message(id), Value::Object(map)) => {
                for (name, zero) in &zero_fields()[id.index()] {
                    if !map.contains_key(*name) {
                        map.insert((*name).into(), zero.clone());
                    }
                }
                for (name, field) in map {
                    if (field.is_object() || field.is_array())
                        && let Some(child) = self.child(name)
                    {
                        child.add_zero_fields(field);
                    }
                }
            }
            (Self::Collection(field), Value::Array(list)) => list
                .iter_mut()
                .for_each(|item| element_type(field).add_zero_fields(item)),
            (Self::Collection(field), Value::Object(map)) => map
                .values_mut()
                .for_each(|entry| element_type(field).add_zero_fields(entry)),
            _ => {}
        }
    }

    /// Returns the default for a key field that a list element omits.
    pub fn key_default(self, name: &str) -> Option<Value> {
        match self {
            Self::Message(id) => {
                let field = field_of(id, name)?;
                match field.kind {
                    FieldKind::Str if name == "protocol" => Some("TCP".into()),
                    FieldKind::Str if field.keep_zero => Some("".into()),
                    FieldKind::I32 | FieldKind::I64 if field.keep_zero => Some(0.into()),
                    _ => None,
                }
            }
            Self::Crd(node) => node
                .pointer("/properties")?
                .get(name)?
                .get("default")
                .cloned(),
            // A Secret reference is atomic and may have an empty name, which is omitted from the
            // JSON.
            Self::Atomic if name == "name" => Some("".into()),
            _ => None,
        }
    }
}

/// Returns whether a field is the `apiVersion` or `kind` of an object. The protobuf messages do not
/// have these fields.
fn is_type_meta(id: MessageId, name: &str) -> bool {
    (name == "apiVersion" || name == "kind") && field_of(id, "metadata").is_some()
}

/// Returns whether a field is `apiVersion`, `kind` or `metadata` of a custom resource or an
/// embedded resource, which has them even if its schema does not fully declare them.
fn is_crd_meta(node: &Value, name: &str) -> bool {
    matches!(name, "apiVersion" | "kind" | "metadata")
        && (node.pointer("/properties/apiVersion").is_some()
            || node.get("x-kubernetes-embedded-resource") == Some(&Value::Bool(true)))
}

fn singular_type(field: &'static Field) -> TypeRef<'static> {
    match field.kind {
        _ if field.is_atomic => TypeRef::Atomic,
        FieldKind::Msg(id) => message_type(id),
        kind => TypeRef::Scalar(kind),
    }
}

fn element_type(field: &'static Field) -> TypeRef<'static> {
    match field.kind {
        FieldKind::Msg(id) => message_type(id),
        kind => TypeRef::Scalar(kind),
    }
}

fn message_type(id: MessageId) -> TypeRef<'static> {
    let message = MessageTable::get().message(id);
    match message.shape {
        JsonShape::Object if message.is_atomic => TypeRef::Atomic,
        JsonShape::Object => TypeRef::Message(id),
        _ => TypeRef::Atomic,
    }
}

fn crd_child<'s>(node: &'s Value, name: &str) -> Option<TypeRef<'s>> {
    if let Some(child) = node.get("properties").and_then(|p| p.get(name)) {
        // A CRD declares `metadata` as an object without properties, so use the built-in ObjectMeta
        // type.
        let is_bare_metadata = name == "metadata"
            && child.get("properties").is_none()
            && node.pointer("/properties/kind").is_some();
        return Some(if is_bare_metadata {
            object_meta()
        } else {
            TypeRef::Crd(child)
        });
    }
    if is_crd_meta(node, name) {
        return Some(if name == "metadata" {
            object_meta()
        } else {
            TypeRef::Scalar(FieldKind::Str)
        });
    }
    match node.get("additionalProperties") {
        Some(schema @ Value::Object(_)) => Some(TypeRef::Crd(schema)),
        Some(Value::Bool(true)) => Some(TypeRef::Schemaless),
        _ if node.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) => {
            Some(TypeRef::Schemaless)
        }
        _ => None,
    }
}

fn object_meta() -> TypeRef<'static> {
    MessageTable::get()
        .find("k8s.io.apimachinery.pkg.apis.meta.v1", "ObjectMeta")
        .map_or(TypeRef::Schemaless, TypeRef::Message)
}

fn crd_merge_strategy(node: &Value) -> MergeStrategy {
    let text = |key: &str| node.get(key).and_then(Value::as_str).unwrap_or("");
    match text("type") {
        "object" if text("x-kubernetes-map-type") == "atomic" => MergeStrategy::Atomic,
        "object" => MergeStrategy::Object,
        "array" => match text("x-kubernetes-list-type") {
            "map" => {
                let keys = node
                    .get("x-kubernetes-list-map-keys")
                    .unwrap_or(&NULL)
                    .as_array();
                MergeStrategy::List(ListType::Map(
                    keys.map(|k| {
                        k.iter()
                            .filter_map(|v| v.as_str().map(str::to_owned))
                            .collect()
                    })
                    .unwrap_or_default(),
                ))
            }
            "set" => MergeStrategy::List(ListType::Set),
            _ => MergeStrategy::Atomic,
        },
        "" if node.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) => {
            MergeStrategy::Dynamic
        }
        _ => MergeStrategy::Atomic,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn walk<'s>(kind: TypeRef<'s>, path: &[&str]) -> TypeRef<'s> {
        path.iter().fold(kind, |t, name| {
            if *name == "[]" {
                t.element()
            } else {
                t.child(name).unwrap_or_else(|| panic!("{name}"))
            }
        })
    }

    #[test]
    fn builtin_lists_have_their_list_types_and_keys() {
        let deployment = type_of_kind(&Gvk::from_api_version("apps/v1", "Deployment"));
        let pod = walk(deployment, &["spec", "template", "spec"]);
        assert_eq!(
            pod.child("containers").unwrap().merge_strategy(),
            MergeStrategy::List(ListType::Map(vec!["name".into()]))
        );
        let ports = walk(pod, &["containers", "[]", "ports"]);
        assert_eq!(
            ports.merge_strategy(),
            MergeStrategy::List(ListType::Map(vec![
                "containerPort".into(),
                "protocol".into()
            ]))
        );
        assert_eq!(ports.element().key_default("protocol"), Some("TCP".into()));
        assert_eq!(
            walk(pod, &["imagePullSecrets", "[]"]).key_default("name"),
            Some("".into())
        );
        assert_eq!(
            pod.child("tolerations").unwrap().merge_strategy(),
            MergeStrategy::Atomic
        );
        assert_eq!(
            pod.child("nodeSelector").unwrap().merge_strategy(),
            MergeStrategy::Atomic
        );
        assert_eq!(
            walk(deployment, &["spec", "selector"]).merge_strategy(),
            MergeStrategy::Atomic
        );
        assert_eq!(
            walk(deployment, &["metadata", "finalizers"]).merge_strategy(),
            MergeStrategy::List(ListType::Set)
        );
        assert_eq!(
            walk(deployment, &["metadata", "labels"]).merge_strategy(),
            MergeStrategy::Object
        );
        assert!(deployment.child("bogus").is_none());
        // Ephemeral containers inherit their fields by inlining.
        let env = walk(pod, &["ephemeralContainers", "[]", "env"]);
        assert_eq!(
            env.merge_strategy(),
            MergeStrategy::List(ListType::Map(vec!["name".into()]))
        );
    }
}
