//! Normalizes arbitrary JSON against the schema of a built-in kind, with the error messages of
//! kube-apiserver's decoder.
//!
//! Normalization checks types, prunes unknown fields, treats nulls as unset, canonicalizes
//! timestamps and quantities, and drops the fields that Go's encoder would omit. Equal objects
//! therefore become equal JSON trees.

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value};

use super::json::{self, MAX_REPORTED_FIELDS};
use super::{SchemaType, StructSchema, schema_of, struct_schema};
use crate::field::MAX_PATH_BYTES;
use crate::json::{NULL, abbreviate, go_quote};
use crate::quantity::{Quantity, QuantityError};
use crate::time;

/// Why a value does not fit its schema. The messages are those of Go's JSON decoder.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NormalizeError {
    #[error("json: cannot unmarshal {actual} into Go value of type {expected}")]
    WrongRootType { actual: String, expected: String },
    #[error("json: cannot unmarshal {actual} into Go struct field {field} of type {expected}")]
    WrongFieldType {
        actual: String,
        field: String,
        expected: String,
    },
    #[error("illegal base64 data at input byte {offset}")]
    Base64 { offset: usize },
    #[error(
        "parsing time {quoted} as \"2006-01-02T15:04:05Z07:00\": cannot parse {quoted} as \"2006\""
    )]
    Time { quoted: String },
    #[error("boolean or JSON schema expected")]
    NeitherBoolNorSchema,
    #[error(transparent)]
    Quantity(#[from] QuantityError),
}

/// Normalizes an object against the schema of a built-in kind, and returns the paths of the unknown
/// fields that were pruned. For a kind without a built-in schema, only the metadata is normalized.
pub fn normalize_and_prune(gvk: &Gvk, object: &mut Value) -> Result<Vec<String>, NormalizeError> {
    normalize_changes(gvk, object, &NULL)
}

/// Like [`normalize_and_prune`], for an object that was derived from the `stored` one. The parts
/// that they share are already normal, and stay shared.
pub fn normalize_changes(
    gvk: &Gvk,
    object: &mut Value,
    stored: &Value,
) -> Result<Vec<String>, NormalizeError> {
    let Some(schema) = schema_of(gvk) else {
        return normalize_object_meta(object, &json::LazyPath::Root);
    };
    let mut normalizer = Normalizer {
        unknown_paths: Vec::new(),
    };
    normalizer.visit_struct(
        schema,
        object,
        stored,
        &DecodePath {
            parent: None,
            step: PathStep::Root,
            struct_name: schema.short_name(),
        },
    )?;
    Ok(normalizer.unknown_paths)
}

/// Like [`normalize_and_prune`], for the metadata of any object. `path` is the location of the
/// object in the document.
pub fn normalize_object_meta(
    object: &mut Value,
    path: &json::LazyPath<'_>,
) -> Result<Vec<String>, NormalizeError> {
    let schema = struct_schema("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
    let (Some(schema), Some(metadata)) = (
        schema,
        object.get_mut("metadata").filter(|value| !value.is_null()),
    ) else {
        return Ok(Vec::new());
    };
    let mut normalizer = Normalizer {
        unknown_paths: Vec::new(),
    };
    normalizer.visit_struct(
        schema,
        metadata,
        &NULL,
        &DecodePath {
            parent: None,
            step: PathStep::Root,
            struct_name: schema.short_name(),
        },
    )?;
    let path = json::LazyPath::Key(path, "metadata");
    Ok(normalizer
        .unknown_paths
        .iter()
        .map(|field| json::LazyPath::Key(&path, field).to_string())
        .collect())
}

/// Returns the error for an `apiVersion` or `kind` whose value is not a string.
pub(crate) fn type_meta_error(field: &str, value: &Value) -> NormalizeError {
    let path = DecodePath {
        parent: None,
        step: PathStep::Field(field),
        struct_name: "",
    };
    type_mismatch_error(value, &path, "string")
}

/// Walks an object along its schema, normalizing values and collecting the paths of unknown fields.
struct Normalizer {
    unknown_paths: Vec<String>,
}

/// The current position in the object, as a linked list. It is formatted only when there is
/// something to report; otherwise a long map key would be copied for every value below it.
struct DecodePath<'a> {
    parent: Option<&'a DecodePath<'a>>,
    step: PathStep<'a>,
    /// The name of the Go struct that contains the field.
    struct_name: &'a str,
}

/// The last segment of a [`DecodePath`].
enum PathStep<'a> {
    Root,
    Field(&'a str),
    /// A map key.
    Key(&'a str),
    /// A list index.
    Index(usize),
}

impl DecodePath<'_> {
    fn child<'b>(&'b self, step: PathStep<'b>, struct_name: &'b str) -> DecodePath<'b> {
        DecodePath {
            parent: Some(self),
            step,
            struct_name,
        }
    }

    /// Formats the path with map keys and list indices, as used in reports of unknown fields.
    fn full_path(&self) -> String {
        let text = self.parent.map_or_else(String::new, DecodePath::full_path);
        match self.step {
            PathStep::Root => text,
            PathStep::Field(name) | PathStep::Key(name) if text.is_empty() => {
                abbreviate(name, MAX_PATH_BYTES).into_owned()
            }
            PathStep::Field(name) | PathStep::Key(name) => {
                text + "." + &abbreviate(name, MAX_PATH_BYTES)
            }
            PathStep::Index(i) => text + &format!("[{i}]"),
        }
    }

    /// Formats the path with struct fields only, as used in Go's type errors. Map keys and list
    /// indices are omitted.
    fn go_field_path(&self) -> String {
        let text = self
            .parent
            .map_or_else(String::new, DecodePath::go_field_path);
        match self.step {
            PathStep::Field(name) if text.is_empty() => name.to_owned(),
            PathStep::Field(name) => text + "." + name,
            PathStep::Root | PathStep::Key(_) | PathStep::Index(_) => text,
        }
    }
}

impl Normalizer {
    fn visit_struct(
        &mut self,
        schema: &StructSchema,
        object: &mut Value,
        stored: &Value,
        path: &DecodePath<'_>,
    ) -> Result<(), NormalizeError> {
        let map = match object {
            Value::Object(map) => map,
            other => {
                return Err(type_mismatch_error(
                    other,
                    path,
                    &go_type(&SchemaType::Struct(super::StructRef::new(schema.name))),
                ));
            }
        };
        let struct_name = schema.short_name();
        let mut keys_to_remove = Vec::new();
        for (key, value) in map.iter_mut() {
            match schema.fields.get(key.as_str()) {
                None => {
                    if self.unknown_paths.len() < MAX_REPORTED_FIELDS {
                        self.unknown_paths.push(
                            path.child(PathStep::Field(key), path.struct_name)
                                .full_path(),
                        );
                    }
                    keys_to_remove.push(key.clone());
                }
                Some(_) if value.is_null() => keys_to_remove.push(key.clone()),
                Some(field) => {
                    let path = path.child(PathStep::Field(key), struct_name);
                    self.visit_value(field, value, &stored[key], &path)?;
                    let is_dropped = value.is_null() && matches!(field, SchemaType::Struct(_));
                    if is_dropped || (is_zero(value) && schema.omit_empty.contains(key.as_str())) {
                        keys_to_remove.push(key.clone());
                    }
                }
            }
        }
        for key in keys_to_remove {
            map.remove(&key);
        }
        Ok(())
    }

    /// Normalizes the schema in a union such as `JSONSchemaPropsOrBool`. Go decodes it with custom
    /// code, which drops unknown fields without reporting them. It also drops a scalar in place of
    /// a schema or a list, which becomes null here.
    fn visit_union(
        &mut self,
        type_name: &str,
        value: &mut Value,
        path: &DecodePath<'_>,
    ) -> Result<(), NormalizeError> {
        let union = type_name.rsplit_once("Or");
        let Some((schema, other)) = union.and_then(|(name, or)| Some((struct_schema(name)?, or)))
        else {
            return Ok(());
        };
        match (other, &*value) {
            (_, Value::Object(_)) => {
                let reported = self.unknown_paths.len();
                self.visit_struct(schema, value, &NULL, path)?;
                self.unknown_paths.truncate(reported);
            }
            ("Bool", Value::Bool(_)) => {}
            ("Bool", _) => return Err(NormalizeError::NeitherBoolNorSchema),
            (_, Value::Array(_)) => {}
            _ => *value = Value::Null,
        }
        Ok(())
    }

    fn visit_value(
        &mut self,
        field_type: &SchemaType,
        current: &mut Value,
        stored: &Value,
        path: &DecodePath<'_>,
    ) -> Result<(), NormalizeError> {
        if current.is_same(stored) {
            return Ok(());
        }
        match (field_type, &mut *current) {
            (SchemaType::Any, _) => Ok(()),
            (SchemaType::Struct(target), _) => match target.schema() {
                Some(schema) => self.visit_struct(schema, current, stored, path),
                None => self.visit_union(&target.name, current, path),
            },
            (SchemaType::Map(element_type), Value::Object(map)) => {
                for (key, value) in map.iter_mut() {
                    replace_null_with_zero(element_type, value);
                    self.visit_value(
                        element_type,
                        value,
                        &stored[key],
                        &path.child(PathStep::Key(key), path.struct_name),
                    )?;
                }
                Ok(())
            }
            (SchemaType::List(element_type), Value::Array(list)) => {
                for (i, value) in list.iter_mut().enumerate() {
                    replace_null_with_zero(element_type, value);
                    self.visit_value(
                        element_type,
                        value,
                        &stored[i],
                        &path.child(PathStep::Index(i), path.struct_name),
                    )?;
                }
                Ok(())
            }
            _ => normalize_scalar(field_type, current, path),
        }
    }
}

/// Returns whether Go's encoder omits this value from an `omitempty` field.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(b) => !b,
        Value::Number(n) => n.as_f64() == Some(0.0),
        Value::String(s) => s.is_empty(),
        Value::Array(a) => a.is_empty(),
        Value::Object(map) => map.is_empty(),
    }
}

/// Replaces a null list element or map value with the zero value of its type.
fn replace_null_with_zero(field_type: &SchemaType, value: &mut Value) {
    if value.is_null() {
        *value = match field_type {
            SchemaType::String | SchemaType::Bytes => "".into(),
            SchemaType::Quantity => "0".into(),
            SchemaType::Integer(_) | SchemaType::Number => 0.into(),
            SchemaType::Boolean => false.into(),
            SchemaType::Struct(_) | SchemaType::Map(_) => Value::Object(Map::new()),
            SchemaType::List(_) => Value::Array(Default::default()),
            _ => Value::Null,
        };
    }
}

fn normalize_scalar(
    field_type: &SchemaType,
    value: &mut Value,
    path: &DecodePath<'_>,
) -> Result<(), NormalizeError> {
    let wrong_type = |value: &Value| Err(type_mismatch_error(value, path, &go_type(field_type)));
    let new = match (field_type, &*value) {
        (SchemaType::String, Value::String(_))
        | (SchemaType::Boolean, Value::Bool(_))
        | (SchemaType::Number, Value::Number(_)) => return Ok(()),
        (SchemaType::IntOrString, Value::String(_)) => return Ok(()),
        (SchemaType::Time | SchemaType::MicroTime | SchemaType::IntOrString, Value::Null) => {
            return Ok(());
        }
        (SchemaType::Integer(bits), Value::Number(n)) => match n.as_i64() {
            Some(i) if *bits == 64 || i32::try_from(i).is_ok() => return Ok(()),
            _ => return wrong_type(value),
        },
        (SchemaType::IntOrString, Value::Number(n)) => match n.as_i64().map(i32::try_from) {
            Some(Ok(_)) => return Ok(()),
            _ => return wrong_type(value),
        },
        (SchemaType::Bytes, Value::String(s)) if STANDARD.decode(s).is_ok() => return Ok(()),
        (SchemaType::Bytes, Value::String(s)) => canonical_base64(s)?,
        (SchemaType::Quantity, Value::String(s)) => canonical_quantity(s.trim())?,
        (SchemaType::Quantity, Value::Number(n)) => canonical_quantity(&n.to_string())?,
        (SchemaType::Time, Value::String(s)) => time::normalize(s)
            .ok_or_else(|| time_parse_error(s))?
            .into(),
        (SchemaType::MicroTime, Value::String(s)) => time::normalize_micro(s)
            .ok_or_else(|| time_parse_error(s))?
            .into(),
        _ => return wrong_type(value),
    };
    *value = new;
    Ok(())
}

/// Removes what Go's decoder ignores: line breaks, and the unused bits of the last character.
fn canonical_base64(text: &str) -> Result<Value, NormalizeError> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        PAD.with_decode_allow_trailing_bits(true),
    );
    let text = text.replace(['\r', '\n'], "");
    let bytes = LENIENT.decode(&text).map_err(|e| NormalizeError::Base64 {
        offset: base64_offset(&e, &text),
    })?;
    Ok(STANDARD.encode(bytes).into())
}

fn canonical_quantity(s: &str) -> Result<Value, NormalizeError> {
    Ok(Quantity::parse(s)?.to_string().into())
}

fn base64_offset(e: &base64::DecodeError, text: &str) -> usize {
    match e {
        base64::DecodeError::InvalidByte(offset, _)
        | base64::DecodeError::InvalidLastSymbol(offset, _) => *offset,
        _ => text.len() / 4 * 4,
    }
}

fn time_parse_error(s: &str) -> NormalizeError {
    NormalizeError::Time {
        quoted: go_quote(s),
    }
}

fn type_mismatch_error(
    value: &Value,
    path: &DecodePath<'_>,
    expected_type: &str,
) -> NormalizeError {
    let actual = match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(n) if expected_type.starts_with("int") => format!("number {n}"),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(_) => "array".into(),
        Value::Object(_) => "object".into(),
    };
    let expected = expected_type.to_owned();
    let go_path = path.go_field_path();
    if go_path.is_empty() {
        return NormalizeError::WrongRootType { actual, expected };
    }
    NormalizeError::WrongFieldType {
        actual,
        field: format!("{}.{go_path}", path.struct_name),
        expected,
    }
}

/// Returns the Go type name used in error messages.
fn go_type(field_type: &SchemaType) -> String {
    match field_type {
        SchemaType::Struct(super::StructRef { name, .. }) => {
            let mut parts = name.rsplit('.');
            let short = parts.next().unwrap_or(name);
            format!("{}.{short}", parts.next().unwrap_or("v1"))
        }
        SchemaType::Map(element_type) => format!("map[string]{}", go_type(element_type)),
        SchemaType::List(element_type) => format!("[]{}", go_type(element_type)),
        SchemaType::String => "string".into(),
        SchemaType::Bytes => "[]uint8".into(),
        SchemaType::Integer(bits) => format!("int{bits}"),
        SchemaType::Number => "float64".into(),
        SchemaType::Boolean => "bool".into(),
        SchemaType::IntOrString => "int32".into(),
        SchemaType::Quantity => "resource.Quantity".into(),
        SchemaType::Time => "v1.Time".into(),
        SchemaType::MicroTime => "v1.MicroTime".into(),
        SchemaType::Any => "interface {}".into(),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn field_paths_in_errors_match_upstream() {
        let pod = Gvk::from_api_version("v1", "Pod");
        let pod_with_port = |port: Value| {
            json!({
                "spec": { "containers": [{ "name": "c" }, { "name": "d", "ports": [port] }] },
            })
        };
        assert_eq!(
            normalize_and_prune(&pod, &mut pod_with_port(json!({"nope": 1}))),
            Ok(vec!["spec.containers[1].ports[0].nope".to_owned()])
        );
        let message = "json: cannot unmarshal string into Go struct field \
            ContainerPort.spec.containers.ports.containerPort of type int32";
        assert_eq!(
            normalize_and_prune(&pod, &mut pod_with_port(json!({"containerPort": "x"})))
                .map_err(|e| e.to_string()),
            Err(message.to_owned())
        );
    }

    #[test]
    fn null_stays_in_the_enum_of_a_crd() {
        let gvk = Gvk::from_api_version("apiextensions.k8s.io/v1", "CustomResourceDefinition");
        let schema = json!({"openAPIV3Schema": {"enum": ["a", null]}});
        let sent = json!({"spec": {"versions": [{"schema": schema}]}});
        let mut normalized = sent.clone();
        normalize_and_prune(&gvk, &mut normalized).unwrap();
        assert_eq!(normalized, sent);
    }

    #[test]
    fn unknown_field_reports_are_capped() {
        let fields: Map = (0..2 * MAX_REPORTED_FIELDS)
            .map(|i| (format!("x{i}"), Value::from(i)))
            .collect();
        let mut object = Value::Object(fields);
        assert_eq!(
            normalize_and_prune(&Gvk::from_api_version("v1", "Pod"), &mut object)
                .unwrap()
                .len(),
            MAX_REPORTED_FIELDS
        );
        assert_eq!(
            object,
            json!({}),
            "all unknown fields must be pruned, including unreported ones"
        );
    }
}
