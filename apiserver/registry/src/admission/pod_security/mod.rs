//! The `PodSecurity` admission plugin: applies the Pod Security Standards that a namespace selects
//! with its `pod-security.kubernetes.io/…` labels.
//!
//! [`checks`] holds the table of checks, and [`labels`] parses the namespace labels.

mod checks;
mod config;
mod labels;

use std::collections::BTreeMap;

use kontiki_tree::Value;

use self::checks::Violation;
pub use self::config::Config;
use self::labels::{Level, Mode, Policy, Standard};
use super::ValidationOutcome;
use crate::json::{at, go_quote, list_at, str_at};
use crate::resource_type::ResourceType;
use crate::status::Status;

/// The maximum number of existing pods that are checked against a new enforce level. The client
/// gets a warning if the namespace has more.
pub const MAX_PODS_CHECKED: usize = 3_000;

/// Checks a pod, or the pod template of a workload, against the policy of its namespace. Returns
/// the violations of the warn and audit levels.
///
/// # Errors
/// Returns Forbidden if a pod violates the enforce level. Templates are never rejected.
pub fn check(
    config: &Config,
    resource_type: &ResourceType,
    object: &Value,
    old: Option<&Value>,
    namespace: &Value,
) -> Result<ValidationOutcome, Status> {
    let Some(template_path) = pod_template_path(resource_type) else {
        return Ok(ValidationOutcome::default());
    };
    let policy = config.policy_of(namespace);
    let is_pod = resource_type.kind == "Pod";
    let pod = at(object, template_path);
    if policy.is_fully_privileged()
        || pod.is_null()
        || config.exempts_pod(pod)
        || is_pod && old.is_some_and(|old| !is_significant_update(object, old))
    {
        return Ok(ValidationOutcome::default());
    }
    if is_pod {
        // Mutant M79: the audit level is enforced instead of the enforce level.
        let violations = checks::evaluate(
            pod,
            policy.get(kontiki_base::mutant!("M79", Mode::Enforce, Mode::Audit)),
        );
        if !violations.is_empty() {
            let reason = format!(
                "violates PodSecurity {}: {}",
                go_quote(&policy.get(Mode::Enforce).to_string()),
                format_violations(&violations)
            );
            return Err(Status::forbidden(
                resource_type,
                str_at(object, &["metadata", "name"]),
                &reason,
            ));
        }
    }
    let messages_for = |mode: Mode| {
        let violations = checks::evaluate(pod, policy.get(mode));
        let text = || {
            format!(
                "would violate PodSecurity {}: {}",
                go_quote(&policy.get(mode).to_string()),
                format_violations(&violations)
            )
        };
        if violations.is_empty() {
            Vec::new()
        } else {
            vec![text()]
        }
    };
    Ok(ValidationOutcome {
        warnings: messages_for(Mode::Warn),
        audit_violations: messages_for(Mode::Audit),
    })
}

/// Validates the Pod Security labels of a namespace. Existing pods are checked separately, by
/// [`existing_pod_warnings`].
///
/// # Errors
/// Returns Invalid for malformed labels, unless the old object had the same errors.
pub fn check_namespace(
    resource_type: &ResourceType,
    namespace: &Value,
    old: Option<&Value>,
) -> Result<(), Status> {
    let (_, errors) = Policy::default().with_labels(&namespace["metadata"]["labels"]);
    let old_errors = old.map(|old| Policy::default().with_labels(&old["metadata"]["labels"]).1);
    if errors.is_empty() || old_errors.is_some_and(|old_errors| old_errors == errors) {
        return Ok(());
    }
    Err(Status::invalid(
        resource_type,
        str_at(namespace, &["metadata", "name"]),
        &errors,
    ))
}

/// Returns the new enforce standard if an update of the namespace may have made it stricter, so
/// that existing pods must be checked against it.
fn stricter_standard(config: &Config, new: &Value, old: &Value) -> Option<Standard> {
    let new = config.policy_of(new).get(Mode::Enforce);
    let old = config.policy_of(old).get(Mode::Enforce);
    let is_relaxed = new.version == old.version && new.level <= old.level;
    (new != old && new.level != Level::Privileged && !is_relaxed).then_some(new)
}

/// Returns whether [`existing_pod_warnings`] needs the pods of the namespace for this update.
pub fn must_check_existing_pods(config: &Config, new: &Value, old: &Value) -> bool {
    stricter_standard(config, new, old).is_some()
}

/// Returns warnings about the existing pods that violate the namespace's new enforce standard.
pub fn existing_pod_warnings(
    config: &Config,
    new: &Value,
    old: &Value,
    pods: &[&Value],
) -> Vec<String> {
    let Some(standard) = stricter_standard(config, new, old) else {
        return Vec::new();
    };
    let mut pods_by_reasons: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in pods.iter().take(MAX_PODS_CHECKED) {
        let reasons: Vec<&str> = checks::evaluate(pod, standard)
            .iter()
            .map(|violation| violation.reason)
            .collect();
        if !reasons.is_empty() && !config.exempts_pod(pod) {
            pods_by_reasons
                .entry(reasons.join(", "))
                .or_default()
                .push(str_at(pod, &["metadata", "name"]));
        }
    }
    let mut warnings = Vec::new();
    if pods.len() > MAX_PODS_CHECKED {
        let checked = MAX_PODS_CHECKED;
        let total = pods.len();
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first \
            {checked} of {total} existing pods"
        ));
    }
    if !pods_by_reasons.is_empty() {
        let name = go_quote(str_at(new, &["metadata", "name"]));
        let standard = go_quote(&standard.to_string());
        warnings.push(format!(
            "existing pods in namespace {name} violate the new PodSecurity enforce level \
             {standard}"
        ));
    }
    let mut lines: Vec<String> = pods_by_reasons
        .iter()
        .map(|(reasons, names)| {
            let first = names.iter().min().copied().unwrap_or_default();
            match names.len() {
                1 => format!("{first}: {reasons}"),
                2 => format!("{first} (and 1 other pod): {reasons}"),
                n => format!("{first} (and {} other pods): {reasons}", n - 1),
            }
        })
        .collect();
    lines.sort();
    warnings.extend(lines);
    warnings
}

fn format_violations(violations: &[Violation]) -> String {
    let text = |violation: &Violation| {
        if violation.detail.is_empty() {
            violation.reason.to_owned()
        } else {
            format!("{} ({})", violation.reason, violation.detail)
        }
    };
    violations.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Returns the field path of a kind's pod template, which is empty for a Pod. Returns `None` for
/// kinds without a template.
fn pod_template_path(resource_type: &ResourceType) -> Option<&'static [&'static str]> {
    Some(
        match (resource_type.group.as_str(), resource_type.kind.as_str()) {
            ("", "Pod") => &[],
            ("", "PodTemplate") => &["template"],
            ("", "ReplicationController")
            | ("apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet")
            | ("batch", "Job") => &["spec", "template"],
            ("batch", "CronJob") => &["spec", "jobTemplate", "spec", "template"],
            _ => return None,
        },
    )
}

/// Returns whether a pod update must be checked again: it changes an image or the number of
/// containers.
fn is_significant_update(new: &Value, old: &Value) -> bool {
    ["containers", "initContainers", "ephemeralContainers"]
        .iter()
        .any(|list| {
            let new_containers = list_at(new, &["spec", list]);
            let old_containers = list_at(old, &["spec", list]);
            new_containers.len() != old_containers.len()
                || new_containers
                    .iter()
                    .zip(old_containers)
                    .any(|(n, o)| n["image"] != o["image"])
        })
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    fn namespace(labels: &[(&str, &str)]) -> Value {
        let labels: kontiki_tree::Map = labels
            .iter()
            .map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), json!(value)))
            .collect();
        json!({"metadata": {"name": "ns", "labels": labels}})
    }

    fn builtin_type(group: &str, plural: &str) -> std::sync::Arc<ResourceType> {
        Registry::builtin().resource(group, "v1", plural).unwrap()
    }

    #[test]
    fn violating_pods_are_rejected_and_templates_get_warnings() {
        let spec = json!({
            "containers": [{
                "name": "c",
                "image": "i",
                "securityContext": { "privileged": true },
            }],
        });
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        let reason = "privileged (container \"c\" must not set securityContext.privileged=true)";
        let baseline = namespace(&[("enforce", "baseline")]);
        let status = check(
            &Config::default(),
            &builtin_type("", "pods"),
            &pod,
            None,
            &baseline,
        )
        .unwrap_err();
        assert_eq!(
            (status.http_code, status.message),
            (
                403,
                format!(
                    "pods \"p\" is forbidden: violates PodSecurity \"baseline:latest\": {reason}"
                )
            )
        );
        let deployment = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": spec}}});
        let outcome = check(
            &Config::default(),
            &builtin_type("apps", "deployments"),
            &deployment,
            None,
            &baseline,
        )
        .unwrap();
        assert_eq!(outcome.audit_violations, [""; 0]);
        assert_eq!(
            outcome.warnings,
            [format!(
                "would violate PodSecurity \"baseline:latest\": {reason}"
            )],
            "the warn level defaults to the enforce level"
        );
        let warning = namespace(&[("warn", "baseline"), ("warn-version", "v1.30")]);
        assert_eq!(
            check(
                &Config::default(),
                &builtin_type("", "pods"),
                &pod,
                None,
                &warning
            )
            .unwrap()
            .warnings,
            [format!(
                "would violate PodSecurity \"baseline:v1.30\": {reason}"
            )]
        );
        assert_eq!(
            check(
                &Config::default(),
                &builtin_type("", "pods"),
                &pod,
                None,
                &namespace(&[])
            )
            .unwrap(),
            ValidationOutcome::default()
        );
        assert_eq!(
            check(
                &Config::default(),
                &builtin_type("", "configmaps"),
                &json!({}),
                None,
                &baseline
            )
            .unwrap(),
            ValidationOutcome::default()
        );
        let mut labelled = pod.clone();
        labelled["metadata"]["labels"] = json!({"a": "b"});
        assert!(
            check(
                &Config::default(),
                &builtin_type("", "pods"),
                &labelled,
                Some(&pod),
                &baseline
            )
            .is_ok(),
            "a label change on an existing pod is not checked"
        );
        labelled["spec"]["containers"][0]["image"] = json!("j");
        assert!(
            check(
                &Config::default(),
                &builtin_type("", "pods"),
                &labelled,
                Some(&pod),
                &baseline
            )
            .is_err()
        );
    }

    #[test]
    fn namespace_labels_are_validated_when_they_change() {
        let resource_type = builtin_type("", "namespaces");
        let valid = namespace(&[("enforce", "baseline")]);
        let invalid = namespace(&[("enforce", "strict"), ("warn-version", "1.2")]);
        assert!(
            check_namespace(&resource_type, &valid, None).is_ok()
                && check_namespace(&resource_type, &invalid, Some(&invalid)).is_ok()
        );
        let status = check_namespace(&resource_type, &invalid, Some(&valid)).unwrap_err();
        assert_eq!(status.http_code, 422);
        assert!(
            status.message.contains(
                "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": \
                 must be one of privileged, baseline, restricted"
            ),
            "{}",
            status.message
        );
        assert!(
            status.message.contains("must be \"latest\" or \"v1.x\""),
            "{}",
            status.message
        );
    }

    #[test]
    fn stricter_enforce_level_warns_about_existing_pods() {
        let pod = |name: &str, host: bool| {
            json!({
                "metadata": { "name": name },
                "spec": { "hostPID": host, "containers": [{ "name": "c" }] },
            })
        };
        let pods = [
            pod("c", true),
            pod("a", true),
            pod("b", false),
            pod("d", true),
        ];
        let pods: Vec<&Value> = pods.iter().collect();
        let privileged = namespace(&[]);
        let baseline = namespace(&[("enforce", "baseline")]);
        let restricted = namespace(&[("enforce", "restricted")]);
        let warnings = existing_pod_warnings(&Config::default(), &baseline, &privileged, &pods);
        assert_eq!(
            warnings,
            [
                "existing pods in namespace \"ns\" violate the new PodSecurity enforce level \
                 \"baseline:latest\"",
                "a (and 2 other pods): host namespaces",
            ]
        );
        for (new, old, expected) in [
            (&baseline, &privileged, true),
            (&privileged, &baseline, false),
            (&baseline, &restricted, false),
            (&restricted, &baseline, true),
        ] {
            assert_eq!(
                must_check_existing_pods(&Config::default(), new, old),
                expected
            );
        }
    }
}
