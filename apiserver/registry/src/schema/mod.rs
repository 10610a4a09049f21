//! Schemas of the built-in kinds: a tree of typed fields, built once from k8s-openapi's JSON
//! schemas.
//!
//! They drive decoding (type checks, unknown fields, pruning) and the OpenAPI documents.
//!
//! - `kinds`: the k8s-openapi type of each built-in kind.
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
mod kinds;
pub mod normalize;
pub mod pattern;
pub(crate) mod uri;
pub mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use kontiki_base::object::Gvk;
pub use normalize::{NormalizeError, normalize_and_prune};
use serde_json::Value;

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
    pub name: String,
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
        self.name.rsplit('.').next().unwrap_or(&self.name)
    }
}

struct Schemas {
    names_by_gvk: BTreeMap<(String, String, String), String>,
    structs: BTreeMap<String, StructSchema>,
    json_schemas: BTreeMap<String, Value>,
}

fn schemas() -> &'static Schemas {
    static SCHEMAS: OnceLock<Schemas> = OnceLock::new();
    SCHEMAS.get_or_init(|| {
        let raw = kinds::definitions();
        let nodes = raw
            .iter()
            .filter_map(|(name, v)| Some((name.clone(), parse_struct(name, v)?)))
            .collect();
        let names = kinds::all()
            .into_iter()
            .map(|((g, v, k), name)| ((g.into(), v.into(), k.into()), name))
            .collect();
        Schemas {
            names_by_gvk: names,
            structs: nodes,
            json_schemas: raw,
        }
    })
}

/// Returns the name of a kind's schema, or `None` if the kind is not built in.
pub fn schema_name(gvk: &Gvk) -> Option<&'static str> {
    schemas()
        .names_by_gvk
        .get(&(gvk.group.clone(), gvk.version.clone(), gvk.kind.clone()))
        .map(String::as_str)
}

/// Returns the schema of a built-in kind.
pub fn schema_of(gvk: &Gvk) -> Option<&'static StructSchema> {
    struct_schema(schema_name(gvk)?)
}

/// Looks up a struct schema by name.
pub fn struct_schema(name: &str) -> Option<&'static StructSchema> {
    schemas().structs.get(name)
}

/// Looks up the original JSON schema, which includes descriptions, by name.
pub fn json_schema(name: &str) -> Option<&'static Value> {
    schemas().json_schemas.get(name)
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

/// Parses the schema of an object with fixed fields. Returns `None` for named scalars, unions and
/// free-form objects.
fn parse_struct(name: &str, definition: &Value) -> Option<StructSchema> {
    if scalar_by_name(name).is_some() {
        return None;
    }
    let properties = definition.get("properties")?.as_object()?;
    let fields: BTreeMap<String, SchemaType> = properties
        .iter()
        .map(|(k, definition)| (k.clone(), parse_type(definition)))
        .collect();
    let omitted = fields
        .iter()
        .filter(|(field, field_type)| is_omit_empty(name, field, field_type))
        .map(|(field, _)| field.clone())
        .collect();
    let implied = fields
        .iter()
        .filter_map(|(field, field_type)| {
            let flags = presence_flags(name, field);
            Some((
                field.clone(),
                implied::implied_value(name, field, field_type, flags)?,
            ))
        })
        .collect();
    Some(StructSchema {
        name: name.into(),
        fields,
        omit_empty: omitted,
        implied,
    })
}

/// Records which fields of the Go types are pointers, and which are serialized even when empty.
const PRESENCE_TSV: &str = include_str!("../../data/protobuf-presence.tsv");

/// Returns the presence flags (`ptr`, `val`, `keep`) of the fields, keyed by schema name and field
/// name.
fn field_presence() -> &'static BTreeMap<(String, &'static str), &'static str> {
    static PRESENCE_MAP: OnceLock<BTreeMap<(String, &'static str), &'static str>> = OnceLock::new();
    PRESENCE_MAP.get_or_init(|| {
        let parse_line = |line: &'static str| {
            let [package, message, _, field, flags] = line.split('\t').collect::<Vec<_>>()[..]
            else {
                return None;
            };
            let package = package.strip_prefix("k8s.io.")?.replace('_', "-");
            Some(((format!("io.k8s.{package}.{message}"), field), flags))
        };
        PRESENCE_TSV
            .lines()
            .skip(1)
            .filter_map(parse_line)
            .collect()
    })
}

fn presence_flags<'a>(schema: &str, field: &'a str) -> &'a str {
    field_presence()
        .get(&(schema.to_string(), field))
        .copied()
        .unwrap_or("")
}

fn is_omit_empty(schema: &str, field: &str, field_type: &SchemaType) -> bool {
    let flags = presence_flags(schema, field);
    match field_type {
        // An absent list of policies gets a default, but an empty one is invalid.
        SchemaType::List(_) if schema.ends_with(".HPAScalingRules") => false,
        // This is a pointer, which the table lists under its protobuf name.
        SchemaType::Boolean if field == "x-kubernetes-preserve-unknown-fields" => false,
        SchemaType::Map(_) | SchemaType::List(_) => !flags.contains("keep"),
        SchemaType::String
        | SchemaType::Bytes
        | SchemaType::Integer(_)
        | SchemaType::Number
        | SchemaType::Boolean => !flags.contains("keep") && !flags.contains("ptr"),
        _ => false,
    }
}

fn scalar_by_name(name: &str) -> Option<SchemaType> {
    Some(match name.strip_prefix("io.k8s.apimachinery.pkg.")? {
        "api.resource.Quantity" => SchemaType::Quantity,
        "util.intstr.IntOrString" => SchemaType::IntOrString,
        "apis.meta.v1.Time" => SchemaType::Time,
        "apis.meta.v1.MicroTime" => SchemaType::MicroTime,
        "apis.meta.v1.FieldsV1" | "runtime.RawExtension" => SchemaType::Any,
        _ => return None,
    })
}

fn parse_type(definition: &Value) -> SchemaType {
    if let Some(name) = definition["$ref"]
        .as_str()
        .and_then(|r| r.rsplit('/').next())
    {
        return scalar_by_name(name).unwrap_or_else(|| SchemaType::Struct(StructRef::new(name)));
    }
    match definition["type"].as_str() {
        Some("string") if definition["format"] == "byte" => SchemaType::Bytes,
        Some("string") => SchemaType::String,
        Some("integer") => SchemaType::Integer(if definition["format"] == "int64" {
            64
        } else {
            32
        }),
        Some("number") => SchemaType::Number,
        Some("boolean") => SchemaType::Boolean,
        Some("array") => SchemaType::List(Box::new(parse_type(&definition["items"]))),
        Some("object") => match definition.get("additionalProperties") {
            Some(value_schema) if value_schema.is_object() => {
                SchemaType::Map(Box::new(parse_type(value_schema)))
            }
            _ => SchemaType::Any,
        },
        _ => SchemaType::Any,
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
    fn every_schema_reference_resolves() {
        for (name, definition) in &schemas().json_schemas {
            for reference in references(definition) {
                assert!(
                    json_schema(reference).is_some(),
                    "{name} refers to {reference}"
                );
            }
        }
        assert!(
            schemas().json_schemas.len() > 500,
            "{}",
            schemas().json_schemas.len()
        );
    }
}
