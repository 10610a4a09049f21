//! The schema of the built-in API, which is generated from Kubernetes' API files.
//!
//! [`StructSchema`] is the JSON view of a served type, for decoding and for CEL's type checks.
//!
//! - `source`: reads the generated file.
//! - [`messages`]: the types and their fields, for protobuf, patches and OpenAPI.
//! - [`normalize`]: type checks, pruning and canonical values.
//! - `implied`: the values that absent fields have in Go.
//! - [`json`], [`yaml`], [`budget`]: parsing of untrusted documents, and its limits.
//! - [`format`](mod@format), [`pattern`], `keywords`: OpenAPI string formats, regular expressions
//!   and keywords, which structural schemas and CEL share. `uri` and `alphabet` serve them.

mod alphabet;
pub mod budget;
pub mod format;
mod implied;
pub mod json;
pub(crate) mod keywords;
pub mod messages;
pub mod normalize;
pub mod pattern;
pub(crate) mod source;
pub(crate) mod unicode;
pub mod uri;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use kontiki_base::object::Gvk;
use kontiki_tree::Value;
pub use normalize::{NormalizeError, normalize_and_prune, normalize_changes};

use self::messages::{Cardinality, Field, FieldKind, JsonShape, Message, MessageTable};

/// The type of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaType {
    /// An object with fixed fields, identified by the name of its schema.
    Struct(StructRef),
    /// An object with arbitrary keys.
    Map(Box<SchemaType>),
    List(Box<SchemaType>),
    String,
    /// A base64-encoded string.
    Bytes,
    /// An integer of the given width in bits.
    Integer(u8),
    /// A floating-point number.
    Number,
    Boolean,
    /// An integer or a string (`intstr.IntOrString`).
    IntOrString,
    Quantity,
    /// A `metav1.Time`, with whole seconds.
    Time,
    /// A `metav1.MicroTime`, with microseconds.
    MicroTime,
    /// Any JSON value, stored as given.
    Any,
}

/// The name of a [`StructSchema`], which is looked up only once.
#[derive(Clone)]
pub struct StructRef {
    pub name: String,
    schema: OnceLock<Option<&'static StructSchema>>,
}

impl StructRef {
    fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            schema: OnceLock::new(),
        }
    }

    pub fn schema(&self) -> Option<&'static StructSchema> {
        *self.schema.get_or_init(|| struct_schema(&self.name))
    }
}

// Schemas can refer to each other in a cycle, so these do not follow the reference.
impl std::fmt::Debug for StructRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.name.fmt(f)
    }
}

impl PartialEq for StructRef {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for StructRef {}

/// The schema of an object with fixed fields (a Go struct).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StructSchema {
    /// The name of the schema, such as `io.k8s.api.core.v1.PodSpec`.
    pub name: &'static str,
    /// The last segment of the name, such as `PodSpec`.
    short_name: &'static str,
    pub fields: BTreeMap<String, SchemaType>,
    /// Fields that are not serialized when they are empty, zero or false (non-pointer Go fields
    /// with `omitempty`).
    pub omit_empty: BTreeSet<String>,
    /// Fields that Go always encodes, and the value that their absence stands for.
    pub implied: BTreeMap<String, Value>,
}

impl StructSchema {
    /// Returns the last segment of the name, such as `PodSpec`.
    pub fn short_name(&self) -> &str {
        self.short_name
    }
}

/// The served kinds, and the types that they contain.
struct Schemas {
    names_by_gvk: BTreeMap<Gvk, &'static str>,
    structs: BTreeMap<&'static str, StructSchema>,
}

fn schemas() -> &'static Schemas {
    static SCHEMAS: OnceLock<Schemas> = OnceLock::new();
    SCHEMAS.get_or_init(|| {
        let table = MessageTable::get();
        let mut names_by_gvk = BTreeMap::new();
        let mut pending = Vec::new();
        for gvk in served_kinds() {
            let id = table.find_kind(&gvk);
            let message = table.message(id.unwrap_or_else(|| panic!("the schema lacks {gvk}")));
            names_by_gvk.insert(gvk, message.openapi_name.as_str());
            pending.push(message);
        }
        let mut structs = BTreeMap::new();
        while let Some(message) = pending.pop() {
            if message.shape == JsonShape::Object {
                structs
                    .entry(message.openapi_name.as_str())
                    .or_insert_with(|| {
                        pending
                            .extend(message.json_fields().into_iter().filter_map(Field::message));
                        json_view(message)
                    });
            }
        }
        Schemas {
            names_by_gvk,
            structs,
        }
    })
}

/// Returns the kinds of the request and response bodies of the built-in resources.
fn served_kinds() -> Vec<Gvk> {
    let mut kinds = vec![
        Gvk::from_api_version("meta.k8s.io/v1", "DeleteOptions"),
        Gvk::from_api_version("v1", "Status"),
    ];
    for resource in source::entries("resource").filter(|entry| !entry.has("aggregated")) {
        kinds.push(resource.kind_in(resource));
        let subresources = resource.children.iter().map(|sub| sub.kind_in(resource));
        // Kinds such as `PodExecOptions` are query parameters.
        kinds.extend(subresources.filter(|gvk| !gvk.kind.ends_with("Options")));
    }
    kinds
}

/// Returns the name of a kind's schema, or `None` if the kind is not built in.
pub fn schema_name(gvk: &Gvk) -> Option<&'static str> {
    schemas().names_by_gvk.get(gvk).copied()
}

/// Returns the schema of a built-in kind.
pub fn schema_of(gvk: &Gvk) -> Option<&'static StructSchema> {
    struct_schema(schema_name(gvk)?)
}

/// Looks up a struct schema by name.
pub fn struct_schema(name: &str) -> Option<&'static StructSchema> {
    schemas().structs.get(name)
}

/// Iterates over the schemas of the served kinds, and of the structs that they contain.
pub fn struct_schemas() -> impl ExactSizeIterator<Item = &'static StructSchema> {
    schemas().structs.values()
}

/// Returns the names of the schemas that a JSON schema refers to with `$ref`.
pub fn references(value: &Value) -> Vec<&str> {
    match value {
        Value::Object(m) => m
            .iter()
            .flat_map(|(k, value)| match value {
                Value::String(s) if k == "$ref" => s.rsplit('/').next().into_iter().collect(),
                other => references(other),
            })
            .collect(),
        Value::Array(a) => a.iter().flat_map(references).collect(),
        _ => Vec::new(),
    }
}

fn json_view(message: &'static Message) -> StructSchema {
    let mut schema = StructSchema {
        name: &message.openapi_name,
        short_name: message.openapi_name.rsplit('.').next().unwrap_or_default(),
        fields: BTreeMap::new(),
        omit_empty: BTreeSet::new(),
        implied: BTreeMap::new(),
    };
    for &name in message.type_meta_fields() {
        schema.fields.insert(name.into(), SchemaType::String);
        schema.omit_empty.insert(name.into());
    }
    for field in message.json_fields() {
        let field_type = json_type(field);
        if is_omit_empty(message, field) {
            schema.omit_empty.insert(field.json_name.into());
        }
        if let Some(value) = implied::implied_value(schema.name, field, &field_type) {
            schema.implied.insert(field.json_name.into(), value);
        }
        schema.fields.insert(field.json_name.into(), field_type);
    }
    schema
}

fn is_omit_empty(parent: &Message, field: &Field) -> bool {
    match (field.cardinality, field.kind) {
        // An absent list of policies gets a default, but an empty one is invalid.
        (Cardinality::Repeated, _) if parent.name == "HPAScalingRules" => false,
        (Cardinality::Singular, FieldKind::Msg(_)) => false,
        _ => !field.keep_zero && !field.is_pointer,
    }
}

fn json_type(field: &Field) -> SchemaType {
    let element = match field.kind {
        FieldKind::Str => SchemaType::String,
        FieldKind::Bool => SchemaType::Boolean,
        FieldKind::I32 => SchemaType::Integer(32),
        FieldKind::I64 => SchemaType::Integer(64),
        FieldKind::F64 => SchemaType::Number,
        FieldKind::Bytes => SchemaType::Bytes,
        FieldKind::Msg(id) => message_type(MessageTable::get().message(id)),
    };
    match field.cardinality {
        Cardinality::Singular => element,
        Cardinality::Repeated => SchemaType::List(Box::new(element)),
        Cardinality::Map => SchemaType::Map(Box::new(element)),
    }
}

fn message_type(message: &Message) -> SchemaType {
    match message.shape {
        JsonShape::Time => SchemaType::Time,
        JsonShape::MicroTime => SchemaType::MicroTime,
        JsonShape::Duration => SchemaType::String,
        JsonShape::Quantity => SchemaType::Quantity,
        JsonShape::IntOrString => SchemaType::IntOrString,
        JsonShape::RawJson => SchemaType::Any,
        JsonShape::List => json_type(&message.fields[0]),
        JsonShape::Object
        | JsonShape::SchemaOrBool
        | JsonShape::SchemaOrArray
        | JsonShape::SchemaOrStrings => SchemaType::Struct(StructRef::new(&message.openapi_name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gvk(api_version: &str, kind: &str) -> Gvk {
        Gvk::from_api_version(api_version, kind)
    }

    #[test]
    fn builtin_schemas_have_the_expected_field_types() {
        let pod = schema_of(&gvk("v1", "Pod")).unwrap();
        assert_eq!(pod.short_name(), "Pod");
        let SchemaType::Struct(spec) = &pod.fields["spec"] else {
            panic!("spec must be a struct")
        };
        let spec = spec.schema().unwrap();
        assert_eq!(
            spec.fields["terminationGracePeriodSeconds"],
            SchemaType::Integer(64)
        );
        assert_eq!(
            spec.fields["nodeSelector"],
            SchemaType::Map(Box::new(SchemaType::String))
        );
        let container = struct_schema("io.k8s.api.core.v1.ContainerPort").unwrap();
        assert_eq!(container.fields["containerPort"], SchemaType::Integer(32));
        let limits = struct_schema("io.k8s.api.core.v1.ResourceRequirements").unwrap();
        assert_eq!(
            limits.fields["limits"],
            SchemaType::Map(Box::new(SchemaType::Quantity))
        );
        assert_eq!(
            struct_schema("io.k8s.api.core.v1.HTTPGetAction")
                .unwrap()
                .fields["port"],
            SchemaType::IntOrString
        );
        assert_eq!(
            schema_of(&gvk("v1", "Secret")).unwrap().fields["data"],
            SchemaType::Map(Box::new(SchemaType::Bytes))
        );
        assert_eq!(
            struct_schema("io.k8s.api.coordination.v1.LeaseSpec")
                .unwrap()
                .fields["renewTime"],
            SchemaType::MicroTime
        );
    }

    #[test]
    fn inlined_and_renamed_fields_keep_the_zero_values_that_go_keeps() {
        for (name, field) in [
            ("core.v1.EphemeralContainer", "restartPolicy"),
            ("admissionregistration.v1.Validation", "expression"),
        ] {
            let schema = struct_schema(&format!("io.k8s.api.{name}")).unwrap();
            assert!(
                schema.fields.contains_key(field) && !schema.omit_empty.contains(field),
                "{name}"
            );
        }
    }
}
