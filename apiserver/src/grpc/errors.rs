//! Statuses of Kubernetes as statuses of gRPC, with details that a program can read.

use std::collections::HashMap;
use std::time::Duration;

use kontiki_base::Code;
use kontiki_registry::status::{Cause, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// Domain of `google.rpc.ErrorInfo`.
const DOMAIN: &str = "kontiki.dev";

/// All of an error travels in headers, and its text stands there three times. Some clients take no more than 8 KiB of them; from others, all that
/// is left of a longer error is that something broke. So many bytes are kept of its text, of what is wrong with the single fields, of one word,
/// and of all warnings of an answer.
const TEXT: usize = 1_024;
const FIELDS: usize = 1_024;
const WORD: usize = 256;
const WARNINGS: usize = 4_096;

/// The beginning of a text that is longer than `most`.
fn shortened(text: &str, most: usize) -> String {
    if text.len() <= most {
        return text.to_owned();
    }
    let kept = &text[..text.floor_char_boundary(most)];
    format!("{kept}… ({} more bytes)", text.len() - kept.len())
}

/// As many warnings as an answer can carry, each once; the last one says how many are missing.
pub(super) fn fitting(warnings: &[String]) -> Vec<String> {
    let mut room = WARNINGS;
    let mut told: Vec<String> = Vec::new();
    for (i, warning) in warnings.iter().enumerate().filter(|(i, warning)| !warnings[..*i].contains(warning)) {
        let warning = shortened(warning, WORD);
        let Some(left) = room.checked_sub(warning.len()) else {
            told.push(format!("{} more warnings", warnings.len() - i));
            break;
        };
        room = left;
        told.push(warning);
    }
    told
}

/// What is wrong with which field, as far as there is room.
fn violations(causes: &[Cause], details: &mut ErrorDetails) {
    let mut room = FIELDS;
    for (i, cause) in causes.iter().enumerate() {
        let (field, message) = (shortened(&cause.field, WORD), shortened(&cause.message, WORD));
        let Some(left) = room.checked_sub(field.len() + message.len()) else {
            details.add_bad_request_violation("", format!("{} more", causes.len() - i));
            return;
        };
        room = left;
        details.add_bad_request_violation(field, message);
    }
}

/// The gRPC status of a failed request.
pub(crate) fn to_tonic(status: &Status) -> tonic::Status {
    crate::audit::notes::failed(status);
    let mut details = ErrorDetails::new();
    let mut metadata = HashMap::from([("http".to_owned(), status.http.to_string())]);
    if let Some(d) = &status.details {
        for (key, text) in [("name", &d.name), ("group", &d.group), ("kind", &d.kind), ("uid", &d.uid)] {
            if !text.is_empty() {
                metadata.insert(key.into(), shortened(text, WORD));
            }
        }
        if d.retry_after_seconds > 0 {
            details.set_retry_info(Some(Duration::from_secs(u64::from(d.retry_after_seconds))));
        }
        if status.code == Code::Invalid {
            violations(&d.causes, &mut details);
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
    if let Some(kind) = precondition {
        let subject = status.details.as_ref().map(|d| format!("{}/{}", d.kind, d.name)).unwrap_or_default();
        details.add_precondition_failure_violation(kind, shortened(&subject, WORD), shortened(&status.message, WORD));
    }
    tonic::Status::with_error_details(tonic::Code::from_i32(status.code.grpc()), shortened(&status.message, TEXT), details)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_registry::status::Details;

    #[test]
    fn a_stale_write_is_aborted_and_says_why() {
        let row = kontiki_registry::table::Registry::builtin().resource("", "v1", "pods").unwrap();
        let status = to_tonic(&Status::modified(&row, "p"));
        assert_eq!(status.code(), tonic::Code::Aborted);
        let details = status.get_error_details();
        assert_eq!(details.error_info().unwrap().reason, "Conflict");
        let violation = &details.precondition_failure().unwrap().violations[0];
        assert_eq!((violation.r#type.as_str(), violation.subject.as_str()), ("RESOURCE_VERSION", "pods/p"));
    }

    #[test]
    fn the_longest_error_fits_into_the_headers_that_every_client_takes() {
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
            let status = to_tonic(&Status::new(*code, "ü".repeat(50_000)).with_details(details.clone()));
            let headers = status.into_http::<axum::body::Body>();
            let size: usize = headers.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum();
            assert!(size < 8_000, "{code:?}: {size}");
        }
        let invalid = to_tonic(&Status::new(Code::Invalid, "x").with_details(details));
        let found = invalid.get_error_details().bad_request().unwrap().clone();
        assert!(found.field_violations.last().unwrap().description.ends_with(" more"), "{found:?}");
    }

    #[test]
    fn warnings_are_told_once_and_as_far_as_they_fit() {
        let many: Vec<String> = (0..200).map(|i| format!("unknown field \"spec.{i}{}\"", "x".repeat(80))).collect();
        let told = fitting(&many);
        assert!(told.iter().map(String::len).sum::<usize>() < WARNINGS + 100);
        assert_eq!(told.last().unwrap(), &format!("{} more warnings", 200 - (told.len() - 1)));
        assert_eq!(fitting(&["a".to_owned(), "a".to_owned(), "b".to_owned()]), ["a", "b"]);
    }

    #[test]
    fn every_code_keeps_its_grpc_number() {
        for code in Code::ALL {
            assert_eq!(to_tonic(&Status::new(*code, "x")).code() as i32, code.grpc());
        }
    }
}
