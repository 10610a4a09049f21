//! `AdmissionReview` (`admission.k8s.io`): requests to, and responses from, admission webhooks.

use base64::Engine as _;
use kontiki_base::Code;
use kontiki_base::object::Gvk;
use kontiki_tree::{Value, json};

use super::matching::AdmissionAttributes;
use crate::authz::User;
use crate::json::{int_at, list_at, str_at};
use crate::resource_type::ResourceType;
use crate::status::{Cause, Details, Status};

const GROUP: &str = "admission.k8s.io";
/// The `AdmissionReview` and `ConversionReview` versions that the server supports. They differ in
/// which fields a response may omit.
pub const SUPPORTED_REVIEW_VERSIONS: &[&str] = &["v1", "v1beta1"];

/// The data of an `AdmissionRequest`: everything that webhooks and policies learn about a request.
#[derive(Clone, Copy, Debug)]
pub struct ReviewRequest<'a> {
    /// The attributes that rules and selectors match.
    pub attributes: AdmissionAttributes<'a>,
    /// The requesting user.
    pub user: &'a User,
    /// The namespace of the request. Empty if it has none.
    pub namespace: &'a str,
    /// Whether the request is a dry run, which stores nothing.
    pub dry_run: bool,
    /// The operation's options, such as `CreateOptions`.
    pub options: &'a Value,
}

impl ReviewRequest<'_> {
    /// Returns the kind of the request body in this version of the resource. A subresource may have
    /// its own kind.
    fn request_kind(&self, resource_type: &ResourceType) -> Gvk {
        resource_type
            .subresource(self.attributes.subresource)
            .map_or_else(
                || resource_type.gvk(),
                |subresource| subresource.gvk.clone(),
            )
    }

    /// Returns the `AdmissionRequest` without its objects, which is also the CEL variable
    /// `request`. `version` is the index of the matched version in
    /// [`AdmissionAttributes::resource_types`].
    pub fn to_json(&self, version: usize) -> Value {
        let Some((requested, matched)) = self
            .attributes
            .resource_types
            .first()
            .zip(self.attributes.resource_types.get(version))
        else {
            return json!({});
        };
        let kind = |resource_type: &ResourceType| {
            let Gvk {
                group,
                version,
                kind,
            } = self.request_kind(resource_type);
            json!({"group": group, "version": version, "kind": kind})
        };
        let resource = |resource_type: &ResourceType| {
            json!({
                "group": resource_type.group,
                "version": resource_type.version,
                "resource": resource_type.plural,
            })
        };
        let mut request = json!({
            "kind": kind(matched),
            "resource": resource(matched),
            "requestKind": kind(requested),
            "requestResource": resource(requested),
            "operation": self.attributes.operation.as_str(),
            "userInfo": self.user.to_json(),
            "dryRun": self.dry_run,
            "options": self.options,
        });
        let subresource = self.attributes.subresource;
        for (field, text) in [
            ("name", self.attributes.name),
            ("namespace", self.namespace),
            ("subResource", subresource),
            ("requestSubResource", subresource),
        ] {
            if !text.is_empty() {
                request[field] = json!(text);
            }
        }
        request
    }
}

/// Builds the `AdmissionReview` to send to a webhook. `request` comes from
/// [`ReviewRequest::to_json`].
pub fn build_request(
    review_version: &str,
    uid: &str,
    mut request: Value,
    object: Option<&Value>,
    old_object: Option<&Value>,
) -> Value {
    request["uid"] = json!(uid);
    request["object"] = object.cloned().unwrap_or_default();
    request["oldObject"] = old_object.cloned().unwrap_or_default();
    json!({
        "kind": "AdmissionReview",
        "apiVersion": format!("{GROUP}/{review_version}"),
        "request": request,
    })
}

/// The parsed response of an admission webhook.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdmissionResponse {
    /// Whether the webhook admits the request.
    pub allowed: bool,
    /// The Status that explains a denial.
    pub status: Value,
    /// The JSON patch to apply to the object.
    pub patch: Option<Value>,
    /// Warnings to return to the client.
    pub warnings: Vec<String>,
    /// Keys and values for the audit log.
    pub audit_annotations: Vec<(String, String)>,
}

/// Why the response of an admission webhook is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ResponseError {
    #[error(
        "expected webhook response of {expected_version}, Kind=AdmissionReview, got \
         {api_version}, Kind={kind}"
    )]
    WrongKind {
        expected_version: String,
        api_version: String,
        kind: String,
    },
    #[error("webhook response was absent")]
    NoResponse,
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("webhook returned response.patch but not response.patchType")]
    MissingPatchType,
    #[error("webhook returned unsupported patchType {0:?}; only \"JSONPatch\" is supported")]
    UnsupportedPatchType(String),
    #[error("response.patch: {0}")]
    PatchNotBase64(base64::DecodeError),
    #[error("response.patch: {0}")]
    PatchNotJson(serde_json::Error),
}

/// Parses the `AdmissionReview` that a webhook returned.
///
/// # Errors
/// Fails if the response is invalid or does not match the request.
pub fn parse_response(
    review_version: &str,
    uid: &str,
    body: &Value,
) -> Result<AdmissionResponse, ResponseError> {
    let strict = review_version == "v1";
    let api_version = str_at(body, &["apiVersion"]);
    let kind = str_at(body, &["kind"]);
    let expected_version = format!("{GROUP}/{review_version}");
    if strict && (api_version != expected_version || kind != "AdmissionReview") {
        return Err(ResponseError::WrongKind {
            expected_version,
            api_version: api_version.into(),
            kind: kind.into(),
        });
    }
    let response = &body["response"];
    if !response.is_object() {
        return Err(ResponseError::NoResponse);
    }
    let response_uid = str_at(response, &["uid"]);
    if strict && response_uid != uid {
        return Err(ResponseError::WrongUid {
            expected: uid.into(),
            actual: response_uid.into(),
        });
    }
    let patch = match str_at(response, &["patch"]) {
        "" => None,
        text => Some(decode_patch(
            strict,
            str_at(response, &["patchType"]),
            text,
        )?),
    };
    let warnings = list_at(response, &["warnings"])
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned);
    let audit_annotations = response["auditAnnotations"]
        .as_object()
        .into_iter()
        .flatten();
    Ok(AdmissionResponse {
        allowed: response["allowed"] == true,
        status: response["status"].clone(),
        patch,
        warnings: warnings.collect(),
        audit_annotations: audit_annotations
            .map(|(key, value)| {
                (
                    key.to_string(),
                    value.as_str().unwrap_or_default().to_owned(),
                )
            })
            .collect(),
    })
}

fn decode_patch(strict: bool, patch_type: &str, encoded: &str) -> Result<Value, ResponseError> {
    match patch_type {
        "JSONPatch" => {}
        "" if !strict => {}
        "" => return Err(ResponseError::MissingPatchType),
        other => return Err(ResponseError::UnsupportedPatchType(other.into())),
    }
    let bytes = base64::engine::general_purpose::STANDARD
        .decode(encoded)
        .map_err(ResponseError::PatchNotBase64)?;
    serde_json::from_slice(&bytes).map_err(ResponseError::PatchNotJson)
}

/// Builds the Status that the client receives when a webhook denies its request.
pub fn denial_status(webhook: &str, status: &Value) -> Status {
    let prefix = format!("admission webhook {webhook:?} denied the request");
    let message = match (str_at(status, &["message"]), str_at(status, &["reason"])) {
        ("", "") => format!("{prefix} without explanation"),
        ("", detail) | (detail, _) => format!("{prefix}: {detail}"),
    };
    // A denial must have an HTTP error code.
    let http_code = int_at(status, &["code"])
        .and_then(|code| u16::try_from(code).ok())
        .filter(|code| (400..600).contains(code))
        .unwrap_or(403);
    let reason = str_at(status, &["reason"]);
    let is_same_code =
        |code: &&Code| code.http() == http_code && (reason.is_empty() || code.reason() == reason);
    let code = Code::ALL
        .iter()
        .rev()
        .find(is_same_code)
        .copied()
        .unwrap_or(if http_code < 500 {
            Code::Forbidden
        } else {
            Code::Internal
        });
    let mut denial = Status::new(code, message);
    denial.http_code = http_code;
    if !reason.is_empty() || code.http() != http_code {
        denial.reason = reason.into();
    }
    if status["details"].is_object() {
        denial = denial.with_details(parse_details(&status["details"]));
    }
    denial
}

fn parse_details(json: &Value) -> Details {
    let text = |v: &Value, field: &str| str_at(v, &[field]).to_owned();
    let cause = |c: &Value| Cause {
        reason: text(c, "reason"),
        message: text(c, "message"),
        field: text(c, "field"),
    };
    Details {
        name: text(json, "name"),
        group: text(json, "group"),
        kind: text(json, "kind"),
        uid: text(json, "uid"),
        causes: list_at(json, &["causes"]).iter().map(cause).collect(),
        retry_after_seconds: int_at(json, &["retryAfterSeconds"])
            .and_then(|s| u32::try_from(s).ok())
            .unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamic_admission::matching::Operation;
    use crate::resource_table::Registry;

    #[test]
    fn request_includes_original_and_matched_versions() {
        let registry = Registry::builtin();
        let resource_types = ["v1", "v2"].map(|v| {
            registry
                .resource("autoscaling", v, "horizontalpodautoscalers")
                .unwrap()
        });
        let user = User {
            name: "bob".into(),
            ..User::default()
        };
        let attributes = AdmissionAttributes {
            operation: Operation::Update,
            resource_types: &resource_types,
            subresource: "status",
            name: "a",
            namespace: None,
            object: None,
            old_object: None,
        };
        let options = json!({"kind": "UpdateOptions"});
        let request = ReviewRequest {
            attributes,
            user: &user,
            namespace: "n",
            dry_run: true,
            options: &options,
        }
        .to_json(1);
        assert_eq!(request["kind"]["version"], "v2");
        assert_eq!(
            request["requestResource"],
            json!({"group": "autoscaling", "version": "v1", "resource": "horizontalpodautoscalers"})
        );
        assert_eq!(
            (
                &request["subResource"],
                &request["operation"],
                &request["dryRun"]
            ),
            (&json!("status"), &json!("UPDATE"), &json!(true))
        );
        let admission_review = build_request("v1", "u", request, Some(&json!({"a": 1})), None);
        assert_eq!(
            (
                &admission_review["request"]["object"]["a"],
                &admission_review["request"]["oldObject"]
            ),
            (&json!(1), &Value::Null)
        );
    }

    #[test]
    fn valid_responses_parse_and_invalid_ones_fail() {
        let body = |response: Value| {
            json!({
                "apiVersion": "admission.k8s.io/v1",
                "kind": "AdmissionReview",
                "response": response,
            })
        };
        let encoded =
            base64::engine::general_purpose::STANDARD.encode(r#"[{"op":"remove","path":"/a"}]"#);
        let valid = json!({
            "uid": "u",
            "allowed": true,
            "patch": encoded,
            "patchType": "JSONPatch",
            "warnings": ["w"],
            "auditAnnotations": { "k": "v" },
        });
        let parsed = parse_response("v1", "u", &body(valid.clone())).unwrap();
        assert!(parsed.allowed && parsed.patch.unwrap()[0]["op"] == "remove");
        assert_eq!(
            (parsed.warnings, parsed.audit_annotations),
            (vec!["w".to_owned()], vec![("k".to_owned(), "v".to_owned())])
        );
        let without = |field: &str| {
            let mut incomplete = valid.clone();
            incomplete[field].take();
            parse_response("v1", "u", &body(incomplete))
                .unwrap_err()
                .to_string()
        };
        assert_eq!(without("uid"), "expected response.uid=\"u\", got \"\"");
        assert_eq!(
            without("patchType"),
            "webhook returned response.patch but not response.patchType"
        );
        assert_eq!(
            parse_response("v1", "u", &body(Value::Null))
                .unwrap_err()
                .to_string(),
            "webhook response was absent"
        );
        assert!(
            parse_response("v1", "u", &json!({"response": valid}))
                .unwrap_err()
                .to_string()
                .starts_with("expected webhook response of")
        );
        assert!(
            parse_response("v1beta1", "u", &json!({"response": {"allowed": true}}))
                .unwrap()
                .allowed
        );
    }

    #[test]
    fn denial_status_keeps_webhook_message_code_and_reason() {
        // Columns: the webhook's status, then the expected message suffix, HTTP code and reason.
        for (status, message, http_code, reason) in [
            (json!(null), " without explanation", 403, "Forbidden"),
            (json!({"message": "no"}), ": no", 403, "Forbidden"),
            (json!({"reason": "because"}), ": because", 403, "because"),
            (
                json!({"message": "no", "code": 422, "reason": "Invalid"}),
                ": no",
                422,
                "Invalid",
            ),
            (
                json!({"message": "no", "code": 200}),
                ": no",
                403,
                "Forbidden",
            ),
            (json!({"message": "no", "code": 418}), ": no", 418, ""),
        ] {
            let denial = denial_status("w.x.io", &status);
            assert_eq!(
                denial.message,
                format!("admission webhook \"w.x.io\" denied the request{message}")
            );
            assert_eq!(
                (denial.http_code, denial.reason.as_str()),
                (http_code, reason),
                "{status}"
            );
        }
    }
}
