//! Errors of the API client, and the mapping from a gRPC status to the [`Code`] that determines
//! retries.

use kontiki_base::Code;
use tonic_types::StatusExt as _;

/// A failed API request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{op}: {message} ({code:?})")]
pub struct ApiError {
    /// The operation that failed, such as `get pods default/web`.
    pub op: String,
    pub code: Code,
    /// The error message from the server or the transport.
    pub message: String,
    /// The paths of the fields that failed validation, such as `metadata.uid`.
    pub invalid_fields: Vec<String>,
}

impl ApiError {
    /// Creates an error that was detected on the client side.
    pub fn new(op: impl Into<String>, code: Code, message: impl Into<String>) -> Self {
        Self {
            op: op.into(),
            code,
            message: message.into(),
            invalid_fields: Vec::new(),
        }
    }

    /// Converts a gRPC status. The [`Code`] is the one with the same gRPC code and Kubernetes
    /// reason.
    pub fn from_status(op: impl Into<String>, status: &tonic::Status) -> Self {
        let details = status.get_details_bad_request().into_iter();
        let violations = details.flat_map(|details| details.field_violations);
        Self {
            op: op.into(),
            code: code_from_status(status),
            message: status.message().to_owned(),
            invalid_fields: violations.map(|violation| violation.field).collect(),
        }
    }

    /// Returns whether the server rejected the write because an admission webhook did not answer.
    /// As in Kubernetes, only the message says so.
    pub(crate) fn is_failed_webhook_call(&self) -> bool {
        self.code == Code::Internal && self.message.contains("failed calling webhook")
    }

    /// Returns whether the server does not serve the resource, so that it cannot say whether the
    /// object exists. As in Kubernetes, only the message says so.
    pub fn is_unknown_resource(&self) -> bool {
        self.code == Code::NotFound
            && self
                .message
                .contains("could not find the requested resource")
    }

    /// Returns whether the server refused to create an object because its namespace is terminating.
    pub fn is_namespace_terminating(&self) -> bool {
        self.code == Code::Forbidden && self.invalid_fields == ["metadata.namespace"]
    }

    /// Returns whether the write may have been applied despite this error.
    pub fn is_ambiguous(&self) -> bool {
        matches!(
            self.code,
            Code::Timeout | Code::Unavailable | Code::NoLeader | Code::Cancelled
        )
    }
}

/// Invalid configuration that prevents an agent from starting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("no API endpoint is configured")]
    NoEndpoints,
    /// An endpoint URL is malformed or unsupported.
    #[error("invalid API endpoint {url:?}: {reason}")]
    BadEndpoint { url: String, reason: String },
    /// A certificate or key is not valid PEM.
    #[error("invalid TLS credentials: {0}")]
    BadCredentials(String),
    /// Any other invalid value.
    #[error("{0}")]
    Invalid(String),
}

/// Maps a gRPC status to an error code.
fn code_from_status(status: &tonic::Status) -> Code {
    let grpc_code = i32::from(status.code());
    let Some(info) = status.get_details_error_info() else {
        return code_without_details(status.code());
    };
    let violations = status
        .get_details_precondition_failure()
        .map(|p| p.violations)
        .unwrap_or_default();
    let fenced = violations.iter().any(|v| v.r#type == "FENCE_TERM");
    let candidates = || {
        Code::ALL
            .iter()
            .copied()
            .filter(|c| c.grpc() == grpc_code && c.reason() == info.reason)
    };
    // A stale fence and a failed precondition share their gRPC code and reason. They must be told
    // apart, because a fenced writer has to stop.
    candidates()
        .find(|c| (*c == Code::Fenced) == fenced)
        .or_else(|| candidates().next())
        .unwrap_or_else(|| code_without_details(status.code()))
}

/// Maps a status that has no error details. Such a status most likely comes from the transport
/// instead of the server.
fn code_without_details(code: tonic::Code) -> Code {
    match code {
        tonic::Code::Unknown
        | tonic::Code::Unavailable
        | tonic::Code::Cancelled
        | tonic::Code::Internal
        | tonic::Code::Aborted => {
            if code == tonic::Code::Aborted {
                Code::Conflict
            } else {
                Code::Unavailable
            }
        }
        tonic::Code::DeadlineExceeded => Code::Timeout,
        tonic::Code::FailedPrecondition => Code::FailedPrecondition,
        tonic::Code::Unauthenticated => Code::Unauthenticated,
        tonic::Code::PermissionDenied => Code::Forbidden,
        tonic::Code::NotFound => Code::NotFound,
        tonic::Code::AlreadyExists => Code::AlreadyExists,
        tonic::Code::ResourceExhausted => Code::TooManyRequests,
        // A compacted revision is reported with details. Without them, the status comes from the
        // client's own decoder: the message exceeds its size limit.
        tonic::Code::OutOfRange => Code::TooLarge,
        tonic::Code::Unimplemented => Code::Unimplemented,
        tonic::Code::DataLoss => Code::DataLoss,
        tonic::Code::InvalidArgument => Code::BadRequest,
        tonic::Code::Ok => Code::Internal,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn error_codes_round_trip_through_grpc_status() {
        for code in Code::ALL {
            let mut details =
                ErrorDetails::with_error_info(code.reason(), "kontiki.dev", HashMap::new());
            if *code == Code::Fenced {
                details.add_precondition_failure_violation("FENCE_TERM", "", "");
            }
            let status =
                tonic::Status::with_error_details(tonic::Code::from(code.grpc()), "text", details);
            let decoded = ApiError::from_status("x", &status).code;
            assert_eq!(
                (decoded.grpc(), decoded.reason(), decoded.retry()),
                (code.grpc(), code.reason(), code.retry()),
                "{code:?}"
            );
            assert_eq!(decoded == Code::Fenced, *code == Code::Fenced);
        }
    }

    #[test]
    fn field_violations_become_invalid_fields() {
        let details = ErrorDetails::with_bad_request_violation("metadata.uid", "immutable");
        let status = tonic::Status::with_error_details(tonic::Code::InvalidArgument, "", details);
        let error = ApiError::from_status("patch", &status);
        assert_eq!(error.invalid_fields, ["metadata.uid"]);
    }

    #[test]
    fn oversized_message_maps_to_too_large() {
        let status = tonic::Status::out_of_range(
            "Error, decoded message length too large: found 70000000 bytes",
        );
        assert_eq!(
            ApiError::from_status("list", &status).code,
            Code::TooLarge,
            "a relist would fail in the same way"
        );
    }

    #[test]
    fn transport_errors_map_to_unavailable() {
        for code in [
            tonic::Code::Unknown,
            tonic::Code::Unavailable,
            tonic::Code::Internal,
        ] {
            assert_eq!(
                ApiError::from_status("x", &tonic::Status::new(code, "h2")).code,
                Code::Unavailable
            );
        }
    }
}
