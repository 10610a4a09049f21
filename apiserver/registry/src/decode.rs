//! Decodes a request body into an object of a given kind, with the error messages of
//! kube-apiserver's decoder. Decoding checks the kind, normalizes the object against its built-in
//! or CRD schema, and reports unknown and duplicate fields.

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value};

use crate::field::{Errors, Path};
use crate::json::{NULL, go_quote};
use crate::resource_type::ResourceType;
use crate::schema::json::MAX_REPORTED_FIELDS;
use crate::schema::normalize::type_meta_error;
use crate::schema::{normalize_and_prune, normalize_changes, schema_of};
use crate::status::Status;
use crate::structural::PruneError;

/// The `fieldValidation` query parameter: how unknown and duplicate fields are handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FieldValidation {
    /// Drop them silently.
    Ignore,
    /// Drop them and return a warning for each.
    #[default]
    Warn,
    /// Reject the request.
    Strict,
}

impl FieldValidation {
    /// Parses the query parameter; an empty value selects the default. `options_kind` is the kind
    /// that an error names, such as `CreateOptions`.
    pub fn parse(text: &str, options_kind: &str) -> Result<Self, Status> {
        match text {
            "" | "Warn" => Ok(Self::Warn),
            "Ignore" => Ok(Self::Ignore),
            "Strict" => Ok(Self::Strict),
            other => {
                let mut errors = Errors::default();
                errors.unsupported(
                    &Path::new("fieldValidation"),
                    other,
                    &["", "Ignore", "Warn", "Strict"],
                );
                Err(Status::invalid_kind(
                    "meta.k8s.io",
                    options_kind,
                    "",
                    &errors,
                ))
            }
        }
    }
}

/// A decoded object and the warnings that decoding produced.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoded {
    /// The pruned object, with `apiVersion` and `kind` set.
    pub object: Value,
    /// Messages for `Warning` response headers.
    pub warnings: Vec<String>,
}

/// Decodes the body of a POST or PUT. `duplicates` holds the messages about keys that occur more
/// than once in the body.
pub fn decode(
    resource_type: &ResourceType,
    body: Value,
    duplicates: &[String],
    mode: FieldValidation,
) -> Result<Decoded, Status> {
    decode_with(
        &resource_type.gvk(),
        resource_type.custom_schema.is_some(),
        |body| normalize_resource(resource_type, body, &NULL),
        body,
        duplicates,
        mode,
    )
}

/// Like [`decode`], for the body of a subresource that has its own kind.
pub fn decode_as(
    gvk: &Gvk,
    body: Value,
    duplicates: &[String],
    mode: FieldValidation,
) -> Result<Decoded, Status> {
    decode_with(
        gvk,
        false,
        |body| Ok(normalize_and_prune(gvk, body)?),
        body,
        duplicates,
        mode,
    )
}

fn decode_with(
    gvk: &Gvk,
    is_custom_resource: bool,
    normalize: impl Fn(&mut Value) -> Result<Vec<String>, PruneError>,
    mut body: Value,
    duplicates: &[String],
    mode: FieldValidation,
) -> Result<Decoded, Status> {
    check_kind(gvk, &mut body)?;
    let decode_error = |message: &str| {
        Status::bad_request(format!(
            "{} in version {} cannot be handled as a {}: {message}",
            gvk.kind,
            go_quote(&gvk.version),
            gvk.kind
        ))
    };
    let unknown: Vec<String> = normalize(&mut body)
        .map_err(|e| decode_error(&e.to_string()))?
        .iter()
        .map(|unknown_field| format!("unknown field {}", go_quote(unknown_field)))
        .collect();
    let duplicates = duplicates.to_vec();
    // Upstream's decoder for built-in kinds skips unknown fields before it detects duplicates, so
    // an unknown field is not also reported as a duplicate.
    let problems: Vec<String> = if is_custom_resource {
        duplicates.into_iter().chain(unknown).collect()
    } else {
        let is_known_field = |duplicate: &String| {
            !unknown.iter().any(|unknown_field| {
                unknown_field.strip_prefix("unknown") == duplicate.strip_prefix("duplicate")
            })
        };
        unknown
            .iter()
            .cloned()
            .chain(duplicates.into_iter().filter(is_known_field))
            .collect()
    };
    match mode {
        FieldValidation::Strict if !problems.is_empty() => Err(decode_error(&format!(
            "strict decoding error: {}",
            problems.join(", ")
        ))),
        FieldValidation::Warn => Ok(Decoded {
            object: body,
            warnings: problems,
        }),
        _ => Ok(Decoded {
            object: body,
            warnings: Vec::new(),
        }),
    }
}

/// Normalizes an object against its built-in or CRD schema, and returns the paths of the unknown
/// fields that were pruned.
fn normalize_resource(
    resource_type: &ResourceType,
    object: &mut Value,
    stored: &Value,
) -> Result<Vec<String>, PruneError> {
    let mut unknown = normalize_changes(&resource_type.gvk(), object, stored)?;
    if let Some(schema) = &resource_type.custom_schema {
        unknown.extend(schema.prune(object)?);
        unknown.truncate(MAX_REPORTED_FIELDS);
        // The check keeps an object without such numbers shared with the stored one.
        if has_whole_float(object) {
            convert_whole_floats(object);
        }
    }
    Ok(unknown)
}

/// Returns the value of a number such as `1.0` or `1e3`, which Go writes as an integer.
fn whole_float(value: &Value) -> Option<i64> {
    let float = value.as_f64().filter(|_| value.is_f64())?;
    (float.fract() == 0.0 && float.abs() < i64::MAX as f64).then_some(float as i64)
}

fn has_whole_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_whole_float),
        Value::Object(fields) => fields.values().any(has_whole_float),
        scalar => whole_float(scalar).is_some(),
    }
}

fn convert_whole_floats(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(convert_whole_floats),
        Value::Object(fields) => fields.values_mut().for_each(convert_whole_floats),
        scalar => {
            if let Some(integer) = whole_float(scalar) {
                *scalar = integer.into();
            }
        }
    }
}

/// Decodes the result of a JSON, merge or strategic merge patch of `stored`. Errors are a 422 on the field
/// `patch`. `duplicates` is as for [`decode`], but refers to the patch. Errors quote the JSON
/// of `patched` as it was before decoding, which `original` must return.
pub fn decode_patched(
    resource_type: &ResourceType,
    stored: &Value,
    mut patched: Value,
    original: impl Fn() -> String,
    duplicates: &[String],
    mode: FieldValidation,
) -> Result<Decoded, Status> {
    let invalid_patch = |patched_json: String, message: String| {
        let mut e = Errors::default();
        e.invalid(&Path::new("patch"), patched_json, message);
        Status::invalid_kind("", "", "", &e)
    };
    let unknown = normalize_resource(resource_type, &mut patched, stored)
        .map_err(|e| invalid_patch(original(), e.to_string()))?;
    let unknown = unknown
        .iter()
        .map(|unknown_field| format!("unknown field {}", go_quote(unknown_field)));
    let problems: Vec<String> = duplicates.iter().cloned().chain(unknown).collect();
    match mode {
        FieldValidation::Strict if !problems.is_empty() => Err(invalid_patch(
            original(),
            format!("strict decoding error: {}", problems.join(", ")),
        )),
        FieldValidation::Warn => Ok(Decoded {
            object: patched,
            warnings: problems,
        }),
        _ => Ok(Decoded {
            object: patched,
            warnings: Vec::new(),
        }),
    }
}

/// Fills in a missing `apiVersion` and `kind`, and rejects an object of another kind.
pub fn check_kind(expected: &Gvk, value: &mut Value) -> Result<(), Status> {
    let Some(map) = value.as_object_mut() else {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): couldn't get version/kind; \
             json parse error: not an object",
            expected.kind
        )));
    };
    for key in ["apiVersion", "kind"] {
        if let Some(value) = map
            .get(key)
            .filter(|value| !value.is_string() && !value.is_null())
        {
            let message = type_meta_error(key, value);
            let kind = &expected.kind;
            return Err(Status::bad_request(format!(
                "the object provided is unrecognized (must be of type {kind}): couldn't get \
                 version/kind; json parse error: {message}"
            )));
        }
    }
    let get_str = |map: &Map, k: &str| map.get(k).and_then(Value::as_str).unwrap_or("").to_string();
    let api_version = get_str(map, "apiVersion");
    let kind = get_str(map, "kind");
    let expected_api_version = expected.api_version();
    let actual = Gvk::from_api_version(
        if api_version.is_empty() {
            &expected_api_version
        } else {
            &api_version
        },
        if kind.is_empty() {
            &expected.kind
        } else {
            &kind
        },
    );
    if actual == *expected {
        map.insert("apiVersion".into(), expected.api_version().into());
        map.insert("kind".into(), expected.kind.clone().into());
        return Ok(());
    }
    Err(Status::bad_request(if actual.kind == expected.kind {
        format!(
            "the API version in the data ({api_version}) does not match the expected API version \
             ({})",
            expected.api_version()
        )
    } else if schema_of(&actual).is_some() {
        let internal_package = |g: &str| {
            if g.is_empty() {
                "core".to_string()
            } else {
                g.split('.').next().unwrap_or(g).to_string()
            }
        };
        format!(
            "{} in version {} cannot be handled as a {}: converting ({}.{}) to ({}.{}): unknown \
             conversion",
            actual.kind,
            go_quote(&actual.version),
            expected.kind,
            actual.version,
            actual.kind,
            internal_package(&expected.group),
            expected.kind
        )
    } else {
        format!(
            "no kind {} is registered for version {} in scheme \"kontiki\"",
            go_quote(&actual.kind),
            go_quote(&actual.api_version())
        )
    }))
}

/// Returns the paths of fields that the kind does not have. Type errors are not reported; use
/// [`normalize_and_prune`] for those.
pub fn unknown_fields(resource_type: &ResourceType, object: &Value) -> Vec<String> {
    normalize_and_prune(&resource_type.gvk(), &mut object.clone()).unwrap_or_default()
}
