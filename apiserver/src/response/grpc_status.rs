//! Converts a Kubernetes `Status` to a gRPC status with machine-readable `google.rpc` error
//! details.

use std::collections::HashMap;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_registry::status::{Cause, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Domain of `google.rpc.ErrorInfo`.
const DOMAIN: &str = "kontiki.dev";

/// Size limits for an error's message, all of its field violations, a single value, and all
/// warnings of a response or an error.
///
/// A gRPC error is sent entirely in headers, where its message appears three times. Some clients
/// accept at most 8 KiB of headers, and others reduce a longer error to a generic failure.
const MAX_MESSAGE_BYTES: usize = 1_024;
const MAX_VIOLATIONS_BYTES: usize = 1_024;
const MAX_VALUE_BYTES: usize = 256;
const MAX_WARNINGS_BYTES: usize = 4_096;
const MAX_ERROR_WARNINGS_BYTES: usize = 512;

/// Truncates `text` to `max_bytes` and appends the number of omitted bytes.
fn truncate(text: &str, max_bytes: usize) -> String {
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let prefix = &text[..text.floor_char_boundary(max_bytes)];
    format!("{prefix}… ({} more bytes)", text.len() - prefix.len())
}

/// Converts a call's result, and adds its warnings as `warning` metadata.
pub(crate) fn with_warnings<T>(
    result: Result<T, Status>,
    warnings: &[String],
) -> Result<tonic::Response<T>, tonic::Status> {
    let mut result = result
        .map(tonic::Response::new)
        .map_err(|status| to_tonic(&status));
    let (metadata, budget) = match &mut result {
        Ok(response) => (response.metadata_mut(), MAX_WARNINGS_BYTES),
        Err(error) => (error.metadata_mut(), MAX_ERROR_WARNINGS_BYTES),
    };
    for warning in limit_warnings(warnings, budget) {
        // Printable ASCII always parses.
        if let Ok(value) = warning.parse() {
            metadata.append("warning", value);
        }
    }
    result
}

/// Escapes what is not printable ASCII, which is all that gRPC allows in text metadata.
fn escape_for_metadata(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            ' '..='~' => escaped.push(character),
            '…' => escaped.push_str("..."),
            _ => escaped.extend(character.escape_default()),
        }
    }
    escaped
}

/// Returns the distinct warnings that fit in `budget` bytes, as printable ASCII. If some do not
/// fit, a final warning gives their number.
fn limit_warnings(warnings: &[String], mut budget: usize) -> Vec<String> {
    let mut limited: Vec<String> = Vec::new();
    for (i, warning) in warnings
        .iter()
        .enumerate()
        .filter(|(i, warning)| !warnings[..*i].contains(warning))
    {
        let warning = escape_for_metadata(&truncate(warning, MAX_VALUE_BYTES));
        let Some(remaining) = budget.checked_sub(warning.len()) else {
            limited.push(format!("{} more warnings", warnings.len() - i));
            break;
        };
        budget = remaining;
        limited.push(warning);
    }
    limited
}

/// Adds the causes as field violations, up to the size limit.
fn add_field_violations(causes: &[Cause], details: &mut ErrorDetails) {
    let mut budget = MAX_VIOLATIONS_BYTES;
    for (i, cause) in causes.iter().enumerate() {
        let field = truncate(&cause.field, MAX_VALUE_BYTES);
        let message = truncate(&cause.message, MAX_VALUE_BYTES);
        let Some(remaining) = budget.checked_sub(field.len() + message.len()) else {
            details.add_bad_request_violation("", format!("{} more", causes.len() - i));
            return;
        };
        budget = remaining;
        details.add_bad_request_violation(field, message);
    }
}

/// Converts the error of a failed request to a gRPC status, and records it in the audit context.
pub(crate) fn to_tonic(status: &Status) -> tonic::Status {
    crate::audit::context::record_failure(status);
    let mut details = ErrorDetails::new();
    let mut metadata = HashMap::from([("http".to_owned(), status.http_code.to_string())]);
    if let Some(status_details) = &status.details {
        for (key, text) in [
            ("name", &status_details.name),
            ("group", &status_details.group),
            ("kind", &status_details.kind),
            ("uid", &status_details.uid),
        ] {
            if !text.is_empty() {
                metadata.insert(key.into(), truncate(text, MAX_VALUE_BYTES));
            }
        }
        if status_details.retry_after_seconds > 0 {
            details.set_retry_info(Some(Duration::from_secs(u64::from(
                status_details.retry_after_seconds,
            ))));
        }
        if matches!(status.code, Code::Invalid | Code::Forbidden) {
            add_field_violations(&status_details.causes, &mut details);
        }
    }
    if !status.continue_token.is_empty() {
        metadata.insert("continue".into(), status.continue_token.clone());
    }
    details.set_error_info(status.reason.clone(), DOMAIN, metadata);
    let precondition = match status.code {
        Code::Conflict => Some("RESOURCE_VERSION"),
        Code::Fenced => Some("FENCE_TERM"),
        Code::FailedPrecondition => Some("PRECONDITION"),
        _ => None,
    };
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    if let Some(conflict) = causes.find(|cause| cause.reason == "FieldManagerConflict") {
        details.add_precondition_failure_violation(
            "FIELD_MANAGER",
            truncate(&conflict.field, MAX_VALUE_BYTES),
            truncate(&conflict.message, MAX_VALUE_BYTES),
        );
    } else if let Some(kind) = precondition {
        let subject = status
            .details
            .as_ref()
            .map(|status_details| format!("{}/{}", status_details.kind, status_details.name))
            .unwrap_or_default();
        details.add_precondition_failure_violation(
            kind,
            truncate(&subject, MAX_VALUE_BYTES),
            truncate(&status.message, MAX_VALUE_BYTES),
        );
    }
    tonic::Status::with_error_details(
        tonic::Code::from_i32(status.code.grpc()),
        truncate(&status.message, MAX_MESSAGE_BYTES),
        details,
    )
}

#[cfg(test)]
mod tests {
    use kontiki_registry::status::Details;

    use super::*;

    #[test]
    fn conflict_maps_to_aborted_with_details() {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "pods")
            .unwrap();
        let status = to_tonic(&Status::modified(&resource_type, "p"));
        assert_eq!(status.code(), tonic::Code::Aborted);
        let details = status.get_error_details();
        assert_eq!(details.error_info().unwrap().reason, "Conflict");
        let violation = &details.precondition_failure().unwrap().violations[0];
        assert_eq!(
            (violation.r#type.as_str(), violation.subject.as_str()),
            ("RESOURCE_VERSION", "pods/p")
        );
    }

    #[test]
    fn forbidden_keeps_its_causes() {
        let details = Details {
            causes: vec![Cause {
                reason: "NamespaceTerminating".into(),
                message: "namespace a is being terminated".into(),
                field: "metadata.namespace".into(),
            }],
            ..Details::default()
        };
        let status = to_tonic(&Status::new(Code::Forbidden, "x").with_details(details));
        let violations = status.get_details_bad_request().unwrap().field_violations;
        assert_eq!(violations[0].field, "metadata.namespace");
    }

    #[test]
    fn largest_error_fits_in_8_kib_of_headers() {
        let cause = |i: usize| Cause {
            reason: "FieldValueInvalid".into(),
            message: "ü".repeat(300),
            field: format!("spec.{}[{i}]", "f".repeat(300)),
        };
        let details = Details {
            name: "n".repeat(2_000),
            group: "g".repeat(2_000),
            kind: "k".repeat(2_000),
            causes: (0..100).map(cause).collect(),
            ..Details::default()
        };
        for code in Code::ALL {
            let status =
                to_tonic(&Status::new(*code, "ü".repeat(50_000)).with_details(details.clone()));
            let headers = status.into_http::<axum::body::Body>();
            let size: usize = headers
                .headers()
                .iter()
                .map(|(name, value)| name.as_str().len() + value.len() + 32)
                .sum();
            assert!(size < 8_000, "{code:?}: {size}");
        }
        let invalid = to_tonic(&Status::new(Code::Invalid, "x").with_details(details));
        let bad_request = invalid.get_error_details().bad_request().unwrap().clone();
        assert!(
            bad_request
                .field_violations
                .last()
                .unwrap()
                .description
                .ends_with(" more"),
            "{bad_request:?}"
        );
    }

    #[test]
    fn warnings_are_deduplicated_and_limited() {
        let warnings: Vec<String> = (0..200)
            .map(|i| format!("unknown field \"spec.{i}{}\"", "x".repeat(80)))
            .collect();
        let limited = limit_warnings(&warnings, MAX_WARNINGS_BYTES);
        assert!(limited.iter().map(String::len).sum::<usize>() < MAX_WARNINGS_BYTES + 100);
        assert_eq!(
            limited.last().unwrap(),
            &format!("{} more warnings", 200 - (limited.len() - 1))
        );
        assert_eq!(
            limit_warnings(&["a".to_owned(), "a".to_owned(), "b".to_owned()], 10),
            ["a", "b"]
        );
    }

    #[test]
    fn warnings_are_printable_ascii() {
        let warnings = ["größe\n".to_owned(), "x".repeat(MAX_VALUE_BYTES + 1)];
        let response = with_warnings(Ok(()), &warnings).unwrap();
        let sent = response.metadata().get_all("warning").iter();
        let sent: Vec<_> = sent.map(|value| value.to_str().unwrap()).collect();
        assert_eq!(sent[0], r"gr\u{f6}\u{df}e\n");
        assert!(sent[1].ends_with("x... (1 more bytes)"), "{}", sent[1]);
    }

    #[test]
    fn every_code_maps_to_its_grpc_number() {
        for code in Code::ALL {
            assert_eq!(
                to_tonic(&Status::new(*code, "x")).code() as i32,
                code.grpc()
            );
        }
    }
}
