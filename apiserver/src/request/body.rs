//! Reads request bodies and decodes them into objects of the requested resource type.

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use futures::StreamExt as _;
use kontiki_base::limits;
use kontiki_base::object::Gvk;
use kontiki_proto::memory::SMALL_BYTES;
use kontiki_registry::decode::{self, FieldValidation};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::json::{self, Parsed};
use kontiki_registry::schema::yaml;
use kontiki_registry::status::Status;
use kontiki_tree::{Map, Value};

use super::duplicate_keys;
use super::negotiate::MediaType;
use crate::error::Result;
use crate::memory::objects::{self, BYTE_COPIES};
use crate::memory::{self, Demand, Reservation, estimate};
use crate::util::go_json::go_json_error;

/// A body of unknown length reserves the maximum only once it is longer than this.
const USUAL_BODY_BYTES: usize = 256 << 10;

/// Reads a whole body. Fails with 413 if it is longer than [`limits::MAX_BODY_BYTES`].
pub(crate) async fn read(body: Body) -> Result<Bytes> {
    let declared = body.size_hint().upper().map(|length| length as usize);
    let limit = declared.unwrap_or(usize::MAX).min(limits::MAX_BODY_BYTES);
    let reservation = Reservation::begin();
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| {
            Status::bad_request(format!("cannot read the request body: {error}"))
        })?;
        let length = buffer.len() + chunk.len();
        if length > limits::MAX_BODY_BYTES {
            return Err(Status::too_large(limits::MAX_BODY_BYTES));
        }
        let passes = |bytes| (buffer.len()..length).contains(&bytes);
        if declared.is_none() && passes(SMALL_BYTES) {
            memory::keep(2 * USUAL_BODY_BYTES)?;
        }
        if passes(declared.map_or(USUAL_BODY_BYTES, |_| SMALL_BYTES)) {
            reservation
                .grow_to(BYTE_COPIES * limit, Demand::Body)
                .await?;
            buffer.reserve_exact(declared.map_or(0, |_| limit.saturating_sub(buffer.len())));
        }
        buffer.extend_from_slice(&chunk);
    }
    reservation.shrink_to(BYTE_COPIES * buffer.len());
    Ok(buffer.into())
}

/// Returns an upper bound for the memory that parsing a body needs.
fn decoded_bytes(media: MediaType, body: &[u8]) -> usize {
    match media {
        MediaType::Json => estimate::of_json(body),
        MediaType::Yaml => estimate::of_yaml(body),
        MediaType::Protobuf => estimate::of_protobuf(body),
    }
}

/// Like [`parse`], within the request's memory.
pub(crate) async fn decode_value(
    media: MediaType,
    body: &[u8],
    expected_kind: &str,
) -> Result<Value> {
    objects::decode(decoded_bytes(media, body), || {
        Ok(parse(media, body, expected_kind)?.value)
    })
    .await
}

/// Parses JSON, YAML or protobuf. `expected_kind` is used only in error messages.
pub(crate) fn parse(media: MediaType, body: &[u8], expected_kind: &str) -> Result<Parsed> {
    let unrecognized = |cause: &str| {
        let excerpt: String = String::from_utf8_lossy(body).chars().take(256).collect();
        let excerpt = if excerpt.is_empty() {
            "<empty>".into()
        } else {
            excerpt
        };
        let prefix =
            format!("the object provided is unrecognized (must be of type {expected_kind})");
        let cause = cause.replace(
            "recursion limit exceeded",
            "nested more than 128 levels deep",
        );
        Status::bad_request(format!(
            "{prefix}: couldn't get version/kind; json parse error: {cause} ({excerpt})"
        ))
    };
    match media {
        MediaType::Json => json::parse(body).map_err(|e| unrecognized(&go_json_error(body, &e))),
        MediaType::Yaml => parse_yaml(body)
            .map_err(|e| unrecognized(&format!("error converting YAML to JSON: {e}"))),
        MediaType::Protobuf => {
            let (_, value) = kontiki_registry::protobuf::decode(body)
                .map_err(|e| Status::bad_request(e.to_string()))?;
            Ok(Parsed {
                value,
                duplicates: Vec::new(),
            })
        }
    }
}

/// Parses a body whose media type is not known. Returns `None` if it is empty or malformed.
pub(crate) fn parse_any(body: &[u8]) -> Option<Value> {
    if body.is_empty() {
        return None;
    }
    if kontiki_registry::protobuf::is_enveloped(body) {
        return Some(kontiki_registry::protobuf::decode(body).ok()?.1);
    }
    Some(json::parse(body).or_else(|_| parse_yaml(body)).ok()?.value)
}

/// Parses YAML within the limits for a request body.
pub(crate) fn parse_yaml(body: &[u8]) -> std::result::Result<Parsed, yaml::Error> {
    yaml::parse(body)
}

/// Returns the messages for duplicate keys in a YAML body: one per key, or, with strict validation,
/// a single error that lists them all. `paths` name the keys if their lines cannot be found.
pub(crate) fn duplicate_yaml_key_messages(
    body: &[u8],
    paths: &[String],
    validation: FieldValidation,
) -> Vec<String> {
    let mut lines = duplicate_keys::duplicate_key_lines(body);
    if lines.is_empty() {
        lines.extend(
            paths
                .iter()
                .map(|path| format!("key {path:?} already set in map")),
        );
    }
    if validation == FieldValidation::Strict {
        vec![format!("yaml: unmarshal errors:\n  {}", lines.join("\n  "))]
    } else {
        lines
    }
}

/// Decodes the object of a write request. Checks that it is of the resource's kind and has no
/// unknown fields.
pub(crate) async fn decode_object(
    resource_type: &ResourceType,
    media: MediaType,
    body: &[u8],
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value> {
    let decode = || {
        let parsed = parse(media, body, &resource_type.kind)?;
        let duplicates = duplicate_key_messages(media, body, &parsed, validation);
        let mut decoded = decode::decode(resource_type, parsed.value, &duplicates, validation)?;
        warnings.append(&mut decoded.warnings);
        if !decoded.object["metadata"].is_object() {
            decoded.object["metadata"] = Value::Object(Map::new());
        }
        Ok(decoded.object)
    };
    objects::decode(decoded_bytes(media, body), decode).await
}

/// Returns the messages for duplicate keys in a body.
fn duplicate_key_messages(
    media: MediaType,
    body: &[u8],
    parsed: &Parsed,
    validation: FieldValidation,
) -> Vec<String> {
    match media {
        MediaType::Yaml if !parsed.duplicates.is_empty() => {
            duplicate_yaml_key_messages(body, &parsed.duplicates, validation)
        }
        _ => parsed
            .duplicates
            .iter()
            .map(|path| format!("duplicate field {path:?}"))
            .collect(),
    }
}

/// Decodes the body of a subresource that has its own kind, such as Eviction or Binding.
pub(crate) async fn decode_as_kind(
    gvk: &Gvk,
    media: MediaType,
    body: &[u8],
    validation: FieldValidation,
    warnings: &mut Vec<String>,
) -> Result<Value> {
    let decode = || {
        let parsed = parse(media, body, &gvk.kind)?;
        let duplicates = duplicate_key_messages(media, body, &parsed, validation);
        let mut value = parsed.value;
        if gvk.kind == "Scale" {
            kontiki_typed::partial::check_is_complete(&value)?;
        }
        // Clients send evictions and bindings with different API versions but the same fields.
        if value["kind"].as_str() == Some(gvk.kind.as_str()) {
            value["apiVersion"] = Value::String(gvk.api_version().into());
        }
        let decoded = decode::decode_as(gvk, value, &duplicates, validation)?;
        warnings.extend(decoded.warnings);
        Ok(decoded.object)
    };
    objects::decode(decoded_bytes(media, body), decode).await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn invalid_json_gets_go_error_messages() {
        let message = |body: &[u8]| {
            parse(MediaType::Json, body, "ConfigMap")
                .unwrap_err()
                .message
        };
        let prefix = "the object provided is unrecognized (must be of type ConfigMap): couldn't \
            get version/kind; json parse error: ";
        assert_eq!(
            message(b""),
            format!("{prefix}unexpected end of JSON input (<empty>)")
        );
        assert_eq!(
            message(b"{not json"),
            format!(
                "{prefix}invalid character 'n' looking for beginning of object key string ({{not \
                 json)"
            )
        );
        assert!(
            message(r#"{"a":"#.repeat(140).as_bytes()).contains("nested more than 128 levels deep")
        );
    }

    #[test]
    fn json_and_yaml_decode_to_same_object() {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        let mut warnings = Vec::new();
        let mut read = |media, text: &str| {
            decode_object(
                &resource_type,
                media,
                text.as_bytes(),
                FieldValidation::Warn,
                &mut warnings,
            )
            .now_or_never()
            .unwrap()
            .unwrap()
        };
        let json = read(
            MediaType::Json,
            r#"{"metadata":{"name":"a"},"data":{"k":"v"},"nope":1}"#,
        );
        let yaml = read(
            MediaType::Yaml,
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata: {k: v}\n",
        );
        assert_eq!(json, yaml);
        assert_eq!(warnings, ["unknown field \"nope\""]);
    }
}
