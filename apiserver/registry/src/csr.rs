//! CertificateSigningRequest (CSR) policy: the rules of the built-in signers, auto-approval,
//! validation of status updates, and garbage collection.

use std::collections::BTreeSet;

use kontiki_tree::{Value, json};

use crate::field::{Errors, Path};
use crate::json::{list_at, list_mut, semantic_eq, str_at};
use crate::time;

/// The API group of CSRs.
pub const GROUP: &str = "certificates.k8s.io";
/// The plural resource name of CSRs.
pub const CSR_RESOURCE: &str = "certificatesigningrequests";

/// The signer of client certificates for the API server.
pub const API_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The signer of kubelet client certificates.
pub const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The signer of kubelet serving certificates.
pub const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";

/// Condition types that cannot be removed once they are set.
const TERMINAL_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];
/// How long an issued, denied or failed CSR is kept before it is deleted.
const FINISHED_TTL_SECONDS: i64 = 3_600;
/// How long any other CSR is kept.
const PENDING_TTL_SECONDS: i64 = 24 * 3_600;

/// The subject and the kinds of subject alternative names (SANs) that a CSR requests.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Becomes the user name of a client certificate.
    pub common_name: String,
    /// Become the groups of a client certificate.
    pub organizations: Vec<String>,
    pub has_dns_or_ip_sans: bool,
    pub has_email_or_uri_sans: bool,
}

impl Subject {
    /// Returns whether the subject is in `system:masters`. RBAC can neither limit nor revoke the
    /// access of such a certificate.
    pub fn is_system_masters(&self) -> bool {
        self.organizations
            .iter()
            .any(|group| group == "system:masters")
    }
}

/// The error for a CSR that requests the `system:masters` group.
pub const SYSTEM_MASTERS_FORBIDDEN: &str =
    "use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed";

pub fn signer_name(request: &Value) -> &str {
    str_at(request, &["spec", "signerName"])
}

/// Returns whether the CSR names one of the signers that the cluster implements.
pub fn has_builtin_signer(request: &Value) -> bool {
    [
        API_CLIENT_SIGNER,
        KUBELET_CLIENT_SIGNER,
        KUBELET_SERVING_SIGNER,
    ]
    .contains(&signer_name(request))
}

/// Returns the requested key usages.
pub fn usages(request: &Value) -> Vec<&str> {
    list_at(request, &["spec", "usages"])
        .iter()
        .filter_map(Value::as_str)
        .collect()
}

pub fn find_condition<'a>(request: &'a Value, condition_type: &str) -> Option<&'a Value> {
    list_at(request, &["status", "conditions"])
        .iter()
        .find(|condition| condition["type"] == condition_type)
}

/// Returns whether the CSR has been issued, was denied, or has failed.
pub fn is_finished(request: &Value) -> bool {
    !str_at(request, &["status", "certificate"]).is_empty()
        || ["Denied", "Failed"]
            .iter()
            .any(|condition_type| find_condition(request, condition_type).is_some())
}

/// The first rule of its signer that a CSR violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignerError {
    #[error(
        "usages must include {purpose:?}, and may otherwise include only \"digital signature\" \
         and \"key encipherment\""
    )]
    Usages { purpose: &'static str },
    #[error("{0}")]
    Subject(&'static str),
}

/// Validates a CSR against the rules of its signer.
pub fn validate_for_signer(request: &Value, subject: &Subject) -> Result<(), SignerError> {
    let signer = signer_name(request);
    let usages = usages(request);
    let purpose = if signer == KUBELET_SERVING_SIGNER {
        "server auth"
    } else {
        "client auth"
    };
    if !usages.contains(&purpose)
        || usages
            .iter()
            .any(|usage| ![purpose, "digital signature", "key encipherment"].contains(usage))
    {
        return Err(SignerError::Usages { purpose });
    }
    let is_node_signer = signer != API_CLIENT_SIGNER;
    let rules = [
        (
            is_node_signer && subject.organizations != ["system:nodes"],
            "subject organization is not system:nodes",
        ),
        (
            is_node_signer && !subject.common_name.starts_with("system:node:"),
            "subject common name does not begin with system:node:",
        ),
        (
            is_node_signer && subject.has_email_or_uri_sans,
            "email and URI subjectAltNames are not allowed",
        ),
        (
            signer == KUBELET_CLIENT_SIGNER && subject.has_dns_or_ip_sans,
            "DNS and IP subjectAltNames are not allowed",
        ),
        (
            signer == KUBELET_SERVING_SIGNER && !subject.has_dns_or_ip_sans,
            "DNS or IP subjectAltName is required",
        ),
        (subject.is_system_masters(), SYSTEM_MASTERS_FORBIDDEN),
    ];
    rules
        .into_iter()
        .find(|(is_violated, _)| *is_violated)
        .map_or(Ok(()), |(_, message)| Err(SignerError::Subject(message)))
}

/// Returns the CSR subresources that allow automatic approval: the requester must be authorized to
/// create one of them. Empty if the CSR is not eligible.
pub fn auto_approval_subresources(request: &Value, subject: &Subject) -> &'static [&'static str] {
    if signer_name(request) != KUBELET_CLIENT_SIGNER
        || validate_for_signer(request, subject).is_err()
    {
        return &[];
    }
    if request["spec"]["username"] == subject.common_name {
        &["selfnodeclient", "nodeclient"]
    } else {
        &["nodeclient"]
    }
}

/// Returns whether the CSR is old enough to be deleted. `now` is in seconds since the Unix epoch.
pub fn is_expired(request: &Value, now: i64) -> bool {
    let created = time::parse(str_at(request, &["metadata", "creationTimestamp"])).unwrap_or(now);
    let condition_times = TERMINAL_CONDITIONS.iter().filter_map(|condition_type| {
        time::parse(find_condition(request, condition_type)?["lastUpdateTime"].as_str()?)
    });
    now - condition_times.fold(created, i64::max)
        >= if is_finished(request) {
            FINISHED_TTL_SECONDS
        } else {
            PENDING_TTL_SECONDS
        }
}

/// Fills in missing `lastUpdateTime` and `lastTransitionTime` fields of conditions. A condition
/// whose status is unchanged keeps its old times.
pub fn set_condition_timestamps(new: &mut Value, old: &Value, now: &str) {
    for current in list_mut(new, &["status", "conditions"])
        .iter_mut()
        .filter(|current| current.is_object())
    {
        let previous = find_condition(old, str_at(current, &["type"]))
            .filter(|previous| previous["status"] == current["status"]);
        for field in ["lastUpdateTime", "lastTransitionTime"] {
            if current[field].is_null() {
                current[field] = json!(
                    previous
                        .and_then(|previous| previous[field].as_str())
                        .unwrap_or(now)
                );
            }
        }
    }
}

/// Validates a write to the `status` or `approval` subresource. Only `approval` may approve or
/// deny, and neither may remove a terminal condition or change an issued certificate.
pub fn validate_status_update(sub: &str, new: &Value, old: &Value, errors: &mut Errors) {
    let path = Path::new("status.conditions");
    let conditions = list_at(new, &["status", "conditions"]);
    for condition_type in TERMINAL_CONDITIONS {
        match (
            find_condition(old, condition_type),
            find_condition(new, condition_type),
        ) {
            (Some(_), None) => errors.forbidden(
                &path,
                format!("updates may not remove a condition of type {condition_type:?}"),
            ),
            (None, Some(_)) if sub != "approval" && condition_type != "Failed" => {
                errors.forbidden(
                    &path,
                    format!("updates may not add a condition of type {condition_type:?}"),
                );
            }
            (Some(before), Some(after))
                if sub != "approval"
                    && condition_type != "Failed"
                    && !semantic_eq(before, after) =>
            {
                errors.forbidden(
                    &path,
                    format!("updates may not modify a condition of type {condition_type:?}"),
                );
            }
            _ => {}
        }
    }
    validate_conditions(conditions, &path, errors);
    if find_condition(new, "Approved").is_some() && find_condition(new, "Denied").is_some() {
        errors.invalid(
            &path,
            "Denied",
            "Approved and Denied conditions are mutually exclusive",
        );
    }
    let issued = str_at(old, &["status", "certificate"]);
    if !issued.is_empty() && issued != str_at(new, &["status", "certificate"]) {
        errors.forbidden(
            &Path::new("status.certificate"),
            "updates may not modify existing certificate content",
        );
    }
}

fn validate_conditions(conditions: &[Value], path: &Path, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let condition_type = str_at(condition, &["type"]);
        if condition_type.is_empty() {
            errors.required(&path.child("type"), "");
        } else if !seen.insert(condition_type) {
            errors.duplicate(&path.child("type"), condition_type);
        }
        let allowed: &[&str] = if TERMINAL_CONDITIONS.contains(&condition_type) {
            &["True"]
        } else {
            &["False", "True", "Unknown"]
        };
        match str_at(condition, &["status"]) {
            "" => errors.required(&path.child("status"), ""),
            status if !allowed.contains(&status) => {
                errors.unsupported(&path.child("status"), status, allowed)
            }
            _ => {}
        }
    }
}

/// Returns the verb for which the user must be authorized on the CSR's signer to make this write,
/// if any.
pub fn required_signer_verb(sub: &str, new: &Value, old: &Value) -> Option<&'static str> {
    match sub {
        "approval" => Some("approve"),
        "status" if !semantic_eq(&new["status"], &old["status"]) => Some("sign"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signers_enforce_their_subject_and_usage_rules() {
        let subject_of = |user: &str, group: &str, hosts| Subject {
            common_name: user.into(),
            organizations: vec![group.into()],
            has_dns_or_ip_sans: hosts,
            has_email_or_uri_sans: false,
        };
        for (signer, usages, subject, expected_error) in [
            (
                API_CLIENT_SIGNER,
                &["client auth"][..],
                subject_of("jane", "devs", false),
                "",
            ),
            (
                API_CLIENT_SIGNER,
                &["client auth", "server auth"],
                subject_of("jane", "devs", true),
                "usages must",
            ),
            (
                API_CLIENT_SIGNER,
                &["client auth", "cert sign"],
                subject_of("jane", "devs", false),
                "usages must",
            ),
            (
                API_CLIENT_SIGNER,
                &["digital signature"],
                subject_of("jane", "devs", false),
                "usages must",
            ),
            (
                API_CLIENT_SIGNER,
                &["client auth"],
                subject_of("jane", "system:masters", false),
                "use of",
            ),
            (
                KUBELET_CLIENT_SIGNER,
                &["client auth"],
                subject_of("system:node:a", "system:nodes", false),
                "",
            ),
            (
                KUBELET_CLIENT_SIGNER,
                &["client auth"],
                subject_of("system:node:a", "system:nodes", true),
                "DNS and IP",
            ),
            (
                KUBELET_CLIENT_SIGNER,
                &["client auth"],
                subject_of("system:node:a", "devs", false),
                "subject organization",
            ),
            (
                KUBELET_CLIENT_SIGNER,
                &["client auth"],
                subject_of("jane", "system:nodes", false),
                "subject common name",
            ),
            (
                KUBELET_SERVING_SIGNER,
                &["server auth"],
                subject_of("system:node:a", "system:nodes", true),
                "",
            ),
            (
                KUBELET_SERVING_SIGNER,
                &["server auth"],
                subject_of("system:node:a", "system:nodes", false),
                "DNS or IP",
            ),
        ] {
            let error = validate_for_signer(
                &json!({"spec": {"signerName": signer, "usages": usages}}),
                &subject,
            )
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
            assert!(
                error.starts_with(expected_error) && error.is_empty() == expected_error.is_empty(),
                "{signer} {usages:?} {subject:?}: {error}"
            );
        }
    }

    #[test]
    fn finished_csr_expires_after_an_hour_and_pending_after_a_day() {
        let conditions_of = |condition_type: &str| {
            json!([{
                "type": condition_type,
                "lastUpdateTime": time::format(100),
            }])
        };
        for (status, expiry) in [
            (json!({}), PENDING_TTL_SECONDS),
            (
                json!({"conditions": conditions_of("Approved")}),
                100 + PENDING_TTL_SECONDS,
            ),
            (
                json!({"conditions": conditions_of("Approved"), "certificate": "eA=="}),
                100 + FINISHED_TTL_SECONDS,
            ),
            (
                json!({"conditions": conditions_of("Denied")}),
                100 + FINISHED_TTL_SECONDS,
            ),
        ] {
            let request =
                json!({"metadata": {"creationTimestamp": time::format(0)}, "status": status});
            assert_eq!(
                [expiry - 1, expiry].map(|now| is_expired(&request, now)),
                [false, true],
                "{request}"
            );
        }
    }

    #[test]
    fn status_update_cannot_rewrite_the_approval_or_add_malformed_conditions() {
        let approved = json!({"type": "Approved", "status": "True", "reason": "Checked"});
        let modified = json!({"type": "Approved", "status": "True", "reason": "Other"});
        let custom =
            |condition_type: &str, status: &str| json!({"type": condition_type, "status": status});
        let old = json!({"status": {"conditions": [approved]}});
        for (sub, conditions, valid) in [
            ("status", json!([approved, custom("Queued", "False")]), true),
            ("approval", json!([modified]), true),
            ("status", json!([modified]), false),
            ("status", json!([approved, custom("", "True")]), false),
            ("status", json!([approved, custom("Queued", "")]), false),
            (
                "status",
                json!([approved, custom("Queued", "Maybe")]),
                false,
            ),
            (
                "status",
                json!([approved, custom("Failed", "False")]),
                false,
            ),
            (
                "status",
                json!([approved, custom("Queued", "True"), custom("Queued", "True")]),
                false,
            ),
        ] {
            let mut errors = Errors::default();
            validate_status_update(
                sub,
                &json!({"status": {"conditions": conditions}}),
                &old,
                &mut errors,
            );
            assert_eq!(errors.is_empty(), valid, "{sub} {conditions}");
        }
    }
}
