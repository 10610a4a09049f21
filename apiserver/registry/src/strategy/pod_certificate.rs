//! The strategy for PodCertificateRequests. The API server checks the PKCS #10 request and the
//! issued certificates, because this crate has no X.509 parser and no clock.

use kontiki_tree::{Value, json};

use super::{DEFAULT_STRATEGY, SelectableField, Strategy};
use crate::field::{Errors, Path};
use crate::json::{ensure_map, list_at, semantic_eq, set_default, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names;
use crate::validation::signer::{self, MIN_CERTIFICATE_SECONDS};
use crate::validation::status::cluster::validate_conditions;

/// The plural resource name.
pub const RESOURCE: &str = "podcertificaterequests";
/// The condition types. A request has at most one of them, and never changes after that.
const OUTCOMES: &[&str] = &["Issued", "Denied", "Failed"];
const DEFAULT_MAX_EXPIRATION_SECONDS: i64 = 24 * 3_600;
const MAX_UID_BYTES: usize = 128;
const MAX_CHAIN_BYTES: usize = 100 * 1024;

pub const STRATEGY: Strategy = Strategy {
    defaults: |request| {
        let spec = ensure_map(request, &["spec"]);
        set_default(spec, "maxExpirationSeconds", DEFAULT_MAX_EXPIRATION_SECONDS);
    },
    validate_create,
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("spec"), &new["spec"], &old["spec"])
    },
    validate_status,
    allow_unconditional_update: false,
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] = &[
    ("spec.nodeName", |r| str_at(r, &["spec", "nodeName"]).into()),
    ("spec.podName", |r| str_at(r, &["spec", "podName"]).into()),
    ("spec.signerName", |r| {
        str_at(r, &["spec", "signerName"]).into()
    }),
];

/// Returns `Issued`, `Denied` or `Failed`, or `None` while the request is pending.
pub fn outcome(request: &Value) -> Option<&str> {
    list_at(request, &["status", "conditions"])
        .iter()
        .filter(|condition| condition["status"] == "True")
        .map(|condition| str_at(condition, &["type"]))
        .find(|condition_type| OUTCOMES.contains(condition_type))
}

fn validate_create(request: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(request, "spec");
    let signer_name = spec.get("signerName");
    signer::validate_signer_name(&signer_name, errors);
    signer::validate_user_annotations(&spec.get("unverifiedUserAnnotations"), errors);
    for (name, uid) in [
        ("podName", "podUID"),
        ("serviceAccountName", "serviceAccountUID"),
        ("nodeName", "nodeUID"),
    ] {
        spec.get(name)
            .check_format(errors, names::dns1123_subdomain);
        let uid = spec.get(uid);
        if uid.text().is_empty() {
            errors.invalid(&uid.path, "", "must not be empty");
        } else if uid.text().len() > MAX_UID_BYTES {
            errors.too_long(&uid.path, MAX_UID_BYTES);
        }
    }
    let seconds = spec.get("maxExpirationSeconds");
    let max = signer::max_certificate_seconds(signer_name.text());
    if !(MIN_CERTIFICATE_SECONDS..=max).contains(&seconds.int().unwrap_or(0)) {
        let detail = format!("must be in the range [{MIN_CERTIFICATE_SECONDS}, {max}]");
        seconds.invalid(errors, detail);
    }
    spec.get("stubPKCS10Request").check_required(errors);
}

fn validate_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let conditions = status.get("conditions");
    for (index, condition) in conditions.items().enumerate() {
        condition.get("type").check_one_of_if_set(errors, OUTCOMES);
        condition
            .get("status")
            .check_one_of_if_set(errors, &["True"]);
        if index > 0 {
            let detail =
                r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            condition.get("type").invalid(errors, detail);
        }
    }
    validate_conditions(&conditions, errors);
    if !errors.is_empty() {
        return;
    }
    let only_conditions = json!({ "conditions": conditions.value });
    let (allowed, detail) = match (outcome(old), outcome(new)) {
        (None, Some("Issued")) => return validate_issued_status(&status, errors),
        (None, Some(_)) => (
            &only_conditions,
            "non-condition status fields must be empty when denying or failing the \
             PodCertificateRequest",
        ),
        (None, None) => (
            &old["status"],
            r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#,
        ),
        (Some(_), _) => (
            &old["status"],
            "immutable after PodCertificateRequest is issued, denied, or failed",
        ),
    };
    if !semantic_eq(status.value, allowed) {
        errors.invalid(&status.path, "<value omitted>", detail);
    }
}

fn validate_issued_status(status: &FieldValue<'_>, errors: &mut Errors) {
    let chain = status.get("certificateChain");
    if chain.text().len() > MAX_CHAIN_BYTES {
        errors.too_long(&chain.path, MAX_CHAIN_BYTES);
    }
    const MATCHES_CERTIFICATE: &str = "must be present and consistent with the issued certificate";
    for (field, detail) in [
        ("notBefore", MATCHES_CERTIFICATE),
        ("notAfter", MATCHES_CERTIFICATE),
        (
            "beginRefreshAt",
            "must be present and in the range [notbefore+10min, notafter-10min]",
        ),
    ] {
        if !status.get(field).is_set() {
            status.get(field).required(errors, detail);
        }
    }
}
