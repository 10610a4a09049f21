//! The Kubernetes `Status` object that failed requests return, with the same messages as
//! kube-apiserver.

use kontiki_base::{Code, KvError, limits};
use kontiki_tree::{Map, Value, json};

use crate::field::Errors;
use crate::json::{abbreviate, go_quote};
use crate::resource_type::ResourceType;

/// One cause of a failure (`metav1.StatusCause`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cause {
    /// Machine-readable reason.
    pub reason: String,
    pub message: String,
    /// Field path; may be empty.
    pub field: String,
}

/// The object that a failure concerns, and its causes (`metav1.StatusDetails`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    pub name: String,
    /// API group.
    pub group: String,
    /// The plural resource name for storage errors, or the kind for validation errors.
    pub kind: String,
    pub uid: String,
    pub causes: Vec<Cause>,
    /// Seconds to wait before retrying, also sent as the `Retry-After` header. Omitted if 0.
    pub retry_after_seconds: u32,
}

/// An API error (`metav1.Status` with `status: Failure`).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// The error class, used for gRPC status codes and retry decisions.
    pub code: Code,
    /// The HTTP status code, also serialized as `code`.
    pub http_code: u16,
    /// The machine-readable `reason`. Omitted if empty.
    pub reason: String,
    pub message: String,
    /// `Some` with empty details serializes as `{}`.
    pub details: Option<Box<Details>>,
    /// `metadata.continue`, set when a list's continue token has expired.
    pub continue_token: String,
    /// Whether an admission webhook could not be called. Not serialized: as in Kubernetes, a client
    /// sees this only in the message.
    pub is_failed_webhook_call: bool,
}

/// Messages for unknown routes and methods (apiserver `pkg/endpoints`).
const NO_RESOURCE_MESSAGE: &str = "the server could not find the requested resource";
const NO_METHOD_MESSAGE: &str = "the server does not allow this method on the requested resource";
const OPTIMISTIC_LOCK_MESSAGE: &str =
    "the object has been modified; please apply your changes to the latest version and try again";

impl Status {
    /// Creates a Status with the HTTP code and reason of `code`, and no details. Messages can quote
    /// request content, so long ones are truncated.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            http_code: code.http(),
            reason: code.reason().into(),
            message: abbreviate(&message.into(), limits::MAX_STATUS_MESSAGE_BYTES).into_owned(),
            details: None,
            continue_token: String::new(),
            is_failed_webhook_call: false,
        }
    }

    #[must_use]
    pub fn with_details(mut self, details: Details) -> Self {
        self.details = Some(Box::new(details));
        self
    }

    fn for_object(code: Code, message: String, name: &str, group: &str, kind: &str) -> Self {
        let name = abbreviate(name, limits::MAX_FIELD_ERROR_BYTES);
        Self::new(code, message).with_details(Details {
            name: name.into(),
            group: group.into(),
            kind: kind.into(),
            ..Details::default()
        })
    }

    /// 404: the object does not exist.
    pub fn not_found(resource_type: &ResourceType, name: &str) -> Self {
        Self::for_object(
            Code::NotFound,
            format!(
                "{} {} not found",
                resource_type.group_resource(),
                go_quote(name)
            ),
            name,
            &resource_type.group,
            &resource_type.plural,
        )
    }

    /// 404: the group exists, but the resource or subresource does not.
    pub fn no_such_resource() -> Self {
        Self::new(Code::NotFound, NO_RESOURCE_MESSAGE).with_details(Details::default())
    }

    /// 404: the namespace does not exist.
    pub fn no_such_namespace(ns: &str) -> Self {
        Self::for_object(
            Code::NotFound,
            format!("namespaces {} not found", go_quote(ns)),
            ns,
            "",
            "namespaces",
        )
    }

    /// 405: the path exists but does not support the method.
    pub fn method_not_allowed() -> Self {
        Self::new(Code::MethodNotAllowed, NO_METHOD_MESSAGE).with_details(Details::default())
    }

    /// 409: the object already exists. `terminating` is whether the existing object is being
    /// deleted.
    pub fn already_exists(resource_type: &ResourceType, name: &str, terminating: bool) -> Self {
        let prefix = if terminating {
            "object is being deleted: "
        } else {
            ""
        };
        let message = format!(
            "{prefix}{} {} already exists",
            resource_type.group_resource(),
            go_quote(name)
        );
        Self::for_object(
            Code::AlreadyExists,
            message,
            name,
            &resource_type.group,
            &resource_type.plural,
        )
    }

    /// 409: all names generated for `generateName` were already taken.
    pub fn generate_name_exhausted(resource_type: &ResourceType, name: &str) -> Self {
        let mut status = Self::already_exists(resource_type, name, false);
        status
            .message
            .push_str(", the server was not able to generate a unique name for the object");
        if let Some(details) = &mut status.details {
            details.retry_after_seconds = 1;
        }
        status
    }

    /// 409: `Operation cannot be fulfilled on pods "x": <cause>`.
    pub fn conflict(resource_type: &ResourceType, name: &str, cause: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {}: {cause}",
            resource_type.group_resource(),
            go_quote(name)
        );
        Self::for_object(
            Code::Conflict,
            message,
            name,
            &resource_type.group,
            &resource_type.plural,
        )
    }

    /// 409: the resource version in the request is stale.
    pub fn modified(resource_type: &ResourceType, name: &str) -> Self {
        Self::conflict(resource_type, name, OPTIMISTIC_LOCK_MESSAGE)
    }

    /// 409: a delete precondition failed. The message names the kind instead of the resource.
    pub fn delete_precondition(resource_type: &ResourceType, name: &str, cause: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} {}: {cause}",
            resource_type.group_kind(),
            go_quote(name)
        );
        Self::for_object(
            Code::Conflict,
            message,
            name,
            &resource_type.group,
            &resource_type.kind,
        )
    }

    /// 422: the object failed validation.
    pub fn invalid(resource_type: &ResourceType, name: &str, errors: &Errors) -> Self {
        Self::invalid_kind(&resource_type.group, &resource_type.kind, name, errors)
    }

    /// 422 for an arbitrary group and kind, such as `DeleteOptions.meta.k8s.io`.
    pub fn invalid_kind(group: &str, kind: &str, name: &str, errors: &Errors) -> Self {
        let mut messages: Vec<String> = Vec::new();
        let reported = &errors.0[..errors.0.len().min(limits::MAX_FIELD_ERRORS)];
        for e in reported {
            let text = e.to_string();
            if !messages.contains(&text) {
                messages.push(text);
            }
        }
        if errors.is_full() {
            messages.push("and more errors".into());
        }
        let name = &*abbreviate(name, limits::MAX_FIELD_ERROR_BYTES);
        let summary = if messages.len() == 1 {
            messages.remove(0)
        } else {
            format!("[{}]", messages.join(", "))
        };
        let group_kind = if group.is_empty() {
            kind.to_string()
        } else {
            format!("{kind}.{group}")
        };
        let causes = reported.iter().map(|e| Cause {
            reason: e.reason.cause_type().into(),
            message: e.body(),
            field: e.path.to_string(),
        });
        let mut status = Self::for_object(
            Code::Invalid,
            format!("{group_kind} {} is invalid: {summary}", go_quote(name)),
            name,
            group,
            kind,
        );
        if let Some(details) = &mut status.details {
            details.causes = causes.collect();
        }
        status
    }

    /// 400 Bad Request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(Code::BadRequest, message)
    }

    /// 401 Unauthorized.
    pub fn unauthorized() -> Self {
        Self::new(Code::Unauthenticated, "Unauthorized")
    }

    /// 403 from admission: `pods "x" is forbidden: <cause>`.
    pub fn forbidden(resource_type: &ResourceType, name: &str, cause: &str) -> Self {
        let object_label = if name.is_empty() {
            resource_type.group_resource()
        } else {
            format!("{} {}", resource_type.group_resource(), go_quote(name))
        };
        Self::for_object(
            Code::Forbidden,
            format!("{object_label} is forbidden: {cause}"),
            name,
            &resource_type.group,
            &resource_type.plural,
        )
    }

    /// 410: the requested revision has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(Code::Compacted, message)
    }

    /// 410: the snapshot of a paginated list has been compacted. `token` continues the list at the
    /// latest revision.
    pub fn continue_expired(token: String) -> Self {
        let message = "The provided continue parameter is too old to display a consistent list \
            result. You can start a new list without the continue parameter, or use the continue \
            token in this response to retrieve the remainder of the results. Continuing with the \
            provided token results in an inconsistent list - objects that were created, modified, \
            or deleted between the time the first chunk was returned and now may show up in the \
            list.";
        let mut status = Self::expired(message);
        status.continue_token = token;
        status
    }

    /// 504: the requested resource version is newer than the current one.
    pub fn too_large_resource_version(requested: u64, current: u64) -> Self {
        let cause = Cause {
            reason: "ResourceVersionTooLarge".into(),
            message: "Too large resource version".into(),
            field: String::new(),
        };
        Self::new(
            Code::FutureRevision,
            format!("Timeout: Too large resource version: {requested}, current: {current}"),
        )
        .with_details(Details {
            causes: vec![cause],
            retry_after_seconds: 1,
            ..Details::default()
        })
    }

    /// 413: the request body exceeds `limit` bytes.
    pub fn too_large(limit: usize) -> Self {
        Self::new(
            Code::TooLarge,
            format!("Request entity too large: limit is {limit}"),
        )
    }

    /// 415: the content type of the request body is not one of `accepted`.
    pub fn unsupported_media(accepted: &[&str]) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Self::new(Code::UnsupportedMedia, message)
    }

    /// 406: the client accepts none of the `offered` media types.
    pub fn not_acceptable(offered: &[&str]) -> Self {
        Self::new(
            Code::NotAcceptable,
            format!(
                "only the following media types are accepted: {}",
                offered.join(", ")
            ),
        )
    }

    /// 429 Too Many Requests.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Self {
        Self::new(Code::TooManyRequests, message).with_details(Details {
            retry_after_seconds,
            ..Details::default()
        })
    }

    /// 500 without a reason or details, which is how upstream reports an error that is not a
    /// Status.
    pub fn bare_error(message: impl Into<String>) -> Self {
        Self {
            reason: String::new(),
            ..Self::new(Code::Internal, message)
        }
    }

    /// 500: `Internal error occurred: <message>`.
    pub fn internal(message: &str) -> Self {
        let message = &*abbreviate(message, limits::MAX_STATUS_MESSAGE_BYTES);
        let cause = Cause {
            reason: String::new(),
            message: message.into(),
            field: String::new(),
        };
        Self::new(
            Code::Internal,
            format!("Internal error occurred: {message}"),
        )
        .with_details(Details {
            causes: vec![cause],
            ..Details::default()
        })
    }

    /// 501: the feature is not implemented, so the request fails instead of being silently ignored.
    pub fn unimplemented(feature: &str) -> Self {
        Self::new(Code::Unimplemented, format!("not implemented: {feature}"))
    }

    /// Returns the seconds for the `Retry-After` header, or `None` if the header is not sent.
    pub fn retry_after(&self) -> Option<u32> {
        self.details
            .as_ref()
            .map(|details| details.retry_after_seconds)
            .filter(|s| *s > 0)
    }

    /// Serializes the Status for a response body.
    pub fn to_json(&self) -> Value {
        let mut object = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "code": self.http_code,
        });
        if !self.continue_token.is_empty() {
            object["metadata"] = json!({"continue": self.continue_token});
        }
        for (key, text) in [("message", &self.message), ("reason", &self.reason)] {
            if !text.is_empty() {
                object[key] = json!(text);
            }
        }
        if let Some(details) = &self.details {
            object["details"] = details_to_json(details);
        }
        object
    }
}

fn details_to_json(details: &Details) -> Value {
    let mut fields = Map::new();
    for (key, text) in [
        ("name", &details.name),
        ("group", &details.group),
        ("kind", &details.kind),
        ("uid", &details.uid),
    ] {
        if !text.is_empty() {
            fields.insert(key.into(), json!(text));
        }
    }
    if !details.causes.is_empty() {
        let causes = details.causes.iter().map(|c| {
            let mut fields = Map::new();
            for (key, text) in [
                ("reason", &c.reason),
                ("message", &c.message),
                ("field", &c.field),
            ] {
                if !text.is_empty() {
                    fields.insert(key.into(), json!(text));
                }
            }
            Value::Object(fields)
        });
        fields.insert("causes".into(), causes.collect());
    }
    if details.retry_after_seconds > 0 {
        fields.insert(
            "retryAfterSeconds".into(),
            json!(details.retry_after_seconds),
        );
    }
    Value::Object(fields)
}

/// Returns the success Status for a deletion that removed the object.
pub fn deleted(resource_type: &ResourceType, name: &str, uid: &str) -> Value {
    let details = Details {
        name: name.into(),
        group: resource_type.group.clone(),
        kind: resource_type.plural.clone(),
        uid: uid.into(),
        ..Details::default()
    };
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Success",
        "details": details_to_json(&details),
    })
}

/// Returns the success Status for a POST to a subresource such as `binding` or `eviction`.
pub fn created() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201})
}

impl From<KvError> for Status {
    /// Maps a store error to an API error. The verb handlers report conflicts and missing keys
    /// themselves, with more detail.
    fn from(e: KvError) -> Self {
        match &e {
            KvError::Compacted { .. } => Self::expired(e.to_string()),
            KvError::TooLarge => Self::bare_error(e.to_string()),
            KvError::TooManyRequests => {
                Self::too_many_requests("Too many requests, please try again later.", 1)
            }
            KvError::Timeout => {
                Self::new(Code::Timeout, format!("Timeout: {e}")).with_details(Details {
                    retry_after_seconds: 1,
                    ..Details::default()
                })
            }
            KvError::NoLeader
            | KvError::LeaderChanged
            | KvError::Stopped
            | KvError::Unavailable(_) => Self::new(e.code(), e.to_string()).with_details(Details {
                retry_after_seconds: 1,
                ..Details::default()
            }),
            KvError::Internal(cause) => Self::internal(cause),
            _ => Self::new(e.code(), e.to_string()),
        }
    }
}
