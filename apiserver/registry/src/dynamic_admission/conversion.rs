//! `ConversionReview` (`apiextensions.k8s.io`): requests to, and responses from, the webhooks that
//! convert custom resources between versions.

use kontiki_tree::{Value, json};

use super::review::SUPPORTED_REVIEW_VERSIONS;
use crate::json::{list_at, str_at};

/// Why the response of a conversion webhook is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConversionError {
    #[error(
        "expected webhook response of {GROUP}/v1, Kind=ConversionReview, got {api_version}, \
         Kind={kind}"
    )]
    WrongKind { api_version: String, kind: String },
    #[error("no response provided")]
    NoResponse,
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("{0}")]
    Failed(String),
    #[error("the webhook reported a failure without a message")]
    FailedWithoutMessage,
    #[error("webhook returned {actual} objects, expected {expected}")]
    WrongCount { expected: usize, actual: usize },
    #[error(
        "webhook returned converted object at index {index} with apiVersion {actual:?}, expected \
         {expected:?}"
    )]
    WrongVersion {
        index: usize,
        expected: String,
        actual: String,
    },
    #[error("webhook changed {field} of the object at index {index}: {old:?} became {new:?}")]
    IdentityChanged {
        index: usize,
        field: String,
        old: String,
        new: String,
    },
}

const GROUP: &str = "apiextensions.k8s.io";

/// Builds the `ConversionReview` that asks a webhook to convert `objects` to `api_version`.
pub fn build_request(
    review_version: &str,
    uid: &str,
    api_version: &str,
    objects: &[Value],
) -> Value {
    let request = json!({"uid": uid, "desiredAPIVersion": api_version, "objects": objects});
    json!({
        "kind": "ConversionReview",
        "apiVersion": format!("{GROUP}/{review_version}"),
        "request": request,
    })
}

/// Returns the converted objects from a webhook's response, in the order of `originals`. Of their
/// metadata, the webhook can change only labels and annotations.
///
/// # Errors
/// Fails if the webhook reports a failure, or if the response is invalid or does not match the
/// request.
pub fn parse_response(
    review_version: &str,
    uid: &str,
    api_version: &str,
    originals: &[Value],
    mut body: Value,
) -> Result<Vec<Value>, ConversionError> {
    if review_version == "v1" {
        let actual = str_at(&body, &["apiVersion"]);
        let kind = str_at(&body, &["kind"]);
        if actual != format!("{GROUP}/v1") || kind != "ConversionReview" {
            return Err(ConversionError::WrongKind {
                api_version: actual.into(),
                kind: kind.into(),
            });
        }
    }
    let Some(response) = body
        .get_mut("response")
        .filter(|response| response.is_object())
    else {
        return Err(ConversionError::NoResponse);
    };
    let actual = str_at(response, &["uid"]);
    if review_version == "v1" && actual != uid {
        return Err(ConversionError::WrongUid {
            expected: uid.into(),
            actual: actual.into(),
        });
    }
    if response["result"]["status"] != "Success" {
        let message = str_at(response, &["result", "message"]);
        return Err(if message.is_empty() {
            ConversionError::FailedWithoutMessage
        } else {
            ConversionError::Failed(message.into())
        });
    }
    let converted = match response["convertedObjects"].take() {
        Value::Array(list) => list,
        _ => Vec::new().into(),
    };
    if converted.len() != originals.len() {
        return Err(ConversionError::WrongCount {
            expected: originals.len(),
            actual: converted.len(),
        });
    }
    converted
        .into_iter()
        .zip(originals)
        .enumerate()
        .map(|(index, (new, old))| validate_converted(index, new, old, api_version))
        .collect()
}

/// Checks that a converted object has the desired version and the same identity, and restores its
/// metadata except labels and annotations.
fn validate_converted(
    index: usize,
    mut new: Value,
    old: &Value,
    api_version: &str,
) -> Result<Value, ConversionError> {
    let actual = str_at(&new, &["apiVersion"]);
    if actual != api_version {
        return Err(ConversionError::WrongVersion {
            index,
            expected: api_version.into(),
            actual: actual.into(),
        });
    }
    for path in [
        ["kind"].as_slice(),
        &["metadata", "name"],
        &["metadata", "namespace"],
        &["metadata", "uid"],
    ] {
        let new_value = str_at(&new, path);
        let old_value = str_at(old, path);
        if new_value != old_value {
            return Err(ConversionError::IdentityChanged {
                index,
                field: path.join("."),
                old: old_value.into(),
                new: new_value.into(),
            });
        }
    }
    let mut metadata = old["metadata"].clone();
    for field in ["labels", "annotations"] {
        match new["metadata"][field].take() {
            Value::Null => drop(metadata.as_object_mut().and_then(|meta| meta.remove(field))),
            actual => metadata[field] = actual,
        }
    }
    new["metadata"] = metadata;
    Ok(new)
}

/// Returns the first of the webhook's `conversionReviewVersions` that the server supports, if any.
pub fn negotiate_review_version(conversion: &Value) -> Option<&'static str> {
    let mut offered = list_at(conversion, &["webhook", "conversionReviewVersions"])
        .iter()
        .filter_map(Value::as_str);
    offered
        .find_map(|version| {
            SUPPORTED_REVIEW_VERSIONS
                .iter()
                .find(|supported| **supported == version)
        })
        .copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_return_same_objects_in_desired_version() {
        let originals = [json!({
            "apiVersion": "g/v1",
            "kind": "Foo",
            "metadata": { "name": "a", "uid": "u", "generation": 3, "labels": { "l": "1" } },
        })];
        let request = build_request("v1", "q", "g/v2", &originals);
        assert_eq!(
            (
                &request["request"]["desiredAPIVersion"],
                &request["request"]["objects"][0]
            ),
            (&json!("g/v2"), &originals[0])
        );
        let new = json!({
            "apiVersion": "g/v2",
            "kind": "Foo",
            "metadata": { "name": "a", "uid": "u", "annotations": { "n": "2" } },
            "spec": { "b": 1 },
        });
        let body = |object: &Value, status: &str| {
            let response = json!({
                "uid": "q",
                "result": { "status": status, "message": "why" },
                "convertedObjects": [object],
            });
            json!({
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "ConversionReview",
                "response": response,
            })
        };
        let parse =
            |object: &Value| parse_response("v1", "q", "g/v2", &originals, body(object, "Success"));
        let metadata = json!({"name": "a", "uid": "u", "generation": 3, "annotations": {"n": "2"}});
        let converted = parse(&new).unwrap().remove(0);
        assert_eq!(
            (&converted["metadata"], &converted["spec"]["b"]),
            (&metadata, &json!(1))
        );

        let mut renamed = new.clone();
        renamed["metadata"]["name"] = json!("b");
        assert!(
            parse(&renamed)
                .unwrap_err()
                .to_string()
                .contains("metadata.name")
        );
        assert!(
            parse(&originals[0])
                .unwrap_err()
                .to_string()
                .contains("expected \"g/v2\"")
        );
        assert_eq!(
            parse_response("v1", "q", "g/v2", &originals, body(&new, "Failure"))
                .unwrap_err()
                .to_string(),
            "why"
        );
        assert!(
            parse_response("v1", "x", "g/v2", &originals, body(&new, "Success"))
                .unwrap_err()
                .to_string()
                .contains("response.uid")
        );
        let no_objects = json!({"response": {"result": {"status": "Success"}}});
        assert_eq!(
            parse_response("v1beta1", "q", "g/v2", &originals, no_objects)
                .unwrap_err()
                .to_string(),
            "webhook returned 0 objects, expected 1"
        );
    }
}
