//! Pod security standards: which pods a namespace takes, by its labels `pod-security.kubernetes.io/…` (admission plugin `PodSecurity`).
//!
//! [`checks`] holds what is checked, as a table; [`labels`] what the labels of a namespace say.

mod checks;
mod labels;

use std::collections::BTreeMap;

use serde_json::Value;

use super::Verdict;
use crate::row::Row;
use crate::status::Status;
use crate::val::{at, go_quote, list_at, str_at};

use self::checks::Violation;
use self::labels::{Level, Mode, Policy, Standard};

/// Existing pods that are held against a new standard. Whoever has more is told.
pub const PODS_CHECKED: usize = 3_000;

/// Whether a pod, or the pods that an object is about to make, may be in a namespace, and what is to be said about those that may.
///
/// # Errors
/// What a pod violates.
pub fn check(row: &Row, object: &Value, old: Option<&Value>, namespace: &Value) -> Result<Verdict, Status> {
    let Some(template) = template_of(row) else { return Ok(Verdict::default()) };
    let (policy, _) = Policy::of(&namespace["metadata"]["labels"]);
    let is_pod = row.kind == "Pod";
    let pod = at(object, template);
    if policy.is_open() || pod.is_null() || is_pod && old.is_some_and(|old| !matters(object, old)) {
        return Ok(Verdict::default());
    }
    if is_pod {
        let violations = checks::of(pod, policy.get(kontiki_base::mutant!("M79", Mode::Enforce, Mode::Audit)));
        if !violations.is_empty() {
            let why = format!("violates PodSecurity {}: {}", go_quote(&policy.get(Mode::Enforce).to_string()), details(&violations));
            return Err(Status::forbidden(row, str_at(object, &["metadata", "name"]), &why));
        }
    }
    let told = |mode: Mode| {
        let violations = checks::of(pod, policy.get(mode));
        let text = || format!("would violate PodSecurity {}: {}", go_quote(&policy.get(mode).to_string()), details(&violations));
        if violations.is_empty() { Vec::new() } else { vec![text()] }
    };
    Ok(Verdict { warnings: told(Mode::Warn), audit: told(Mode::Audit) })
}

/// Whether the labels of a namespace are right, and whether its pods have to be held against a standard that they did not know:
/// [`warn_of`] does it.
///
/// # Errors
/// What is wrong with the labels, unless it was before.
pub fn check_namespace(row: &Row, namespace: &Value, old: Option<&Value>) -> Result<(), Status> {
    let (_, wrong) = Policy::of(&namespace["metadata"]["labels"]);
    let before = old.map(|old| Policy::of(&old["metadata"]["labels"]).1);
    if wrong.is_empty() || before.is_some_and(|before| before == wrong) {
        return Ok(());
    }
    Err(Status::invalid(row, str_at(namespace, &["metadata", "name"]), &wrong))
}

/// The standard that the pods of a namespace have to be held against because its labels have become stricter.
fn stricter(new: &Value, old: &Value) -> Option<Standard> {
    let of = |namespace: &Value| Policy::of(&namespace["metadata"]["labels"]).0.get(Mode::Enforce);
    let (new, old) = (of(new), of(old));
    let relaxed = new.version == old.version && new.level <= old.level;
    (new != old && new.level != Level::Privileged && !relaxed).then_some(new)
}

/// Whether the pods of a namespace are needed for [`warn_of`].
pub fn asks_for_pods(new: &Value, old: &Value) -> bool {
    stricter(new, old).is_some()
}

/// What is to be said about the pods of a namespace that would not be let in again.
pub fn warn_of(new: &Value, old: &Value, pods: &[&Value]) -> Vec<String> {
    let Some(standard) = stricter(new, old) else { return Vec::new() };
    let mut alike: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in pods.iter().take(PODS_CHECKED) {
        let reasons: Vec<&str> = checks::of(pod, standard).iter().map(|violation| violation.reason).collect();
        if !reasons.is_empty() {
            alike.entry(reasons.join(", ")).or_default().push(str_at(pod, &["metadata", "name"]));
        }
    }
    let mut warnings = Vec::new();
    if pods.len() > PODS_CHECKED {
        let (some, all) = (PODS_CHECKED, pods.len());
        warnings.push(format!("new PodSecurity enforce level only checked against the first {some} of {all} existing pods"));
    }
    if !alike.is_empty() {
        let (name, standard) = (go_quote(str_at(new, &["metadata", "name"])), go_quote(&standard.to_string()));
        warnings.push(format!("existing pods in namespace {name} violate the new PodSecurity enforce level {standard}"));
    }
    let mut lines: Vec<String> = alike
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

fn details(violations: &[Violation]) -> String {
    let text = |v: &Violation| if v.detail.is_empty() { v.reason.to_owned() } else { format!("{} ({})", v.reason, v.detail) };
    violations.iter().map(text).collect::<Vec<_>>().join(", ")
}

/// Where a kind has the pod, or the template of its pods. `None` for kinds without pods.
fn template_of(row: &Row) -> Option<&'static [&'static str]> {
    Some(match (row.group.as_str(), row.kind.as_str()) {
        ("", "Pod") => &[],
        ("", "PodTemplate") => &["template"],
        ("", "ReplicationController") | ("apps", "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet") | ("batch", "Job") => {
            &["spec", "template"]
        }
        ("batch", "CronJob") => &["spec", "jobTemplate", "spec", "template"],
        _ => return None,
    })
}

/// Whether an update of a pod changes anything that a standard is about: an image, a container more.
fn matters(new: &Value, old: &Value) -> bool {
    ["containers", "initContainers", "ephemeralContainers"].iter().any(|list| {
        let (now, before) = (list_at(new, &["spec", list]), list_at(old, &["spec", list]));
        now.len() != before.len() || now.iter().zip(before).any(|(n, o)| n["image"] != o["image"])
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::Registry;

    fn namespace(labels: &[(&str, &str)]) -> Value {
        let labels: serde_json::Map<String, Value> =
            labels.iter().map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), json!(value))).collect();
        json!({"metadata": {"name": "ns", "labels": labels}})
    }

    fn row(group: &str, plural: &str) -> std::sync::Arc<Row> {
        Registry::builtin().resource(group, "v1", plural).unwrap()
    }

    #[test]
    fn pods_are_refused_and_templates_are_warned_about() {
        let spec = json!({"containers": [{"name": "c", "image": "i", "securityContext": {"privileged": true}}]});
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        let why = "privileged (container \"c\" must not set securityContext.privileged=true)";
        let baseline = namespace(&[("enforce", "baseline")]);
        let refused = check(&row("", "pods"), &pod, None, &baseline).unwrap_err();
        assert_eq!(
            (refused.http, refused.message),
            (403, format!("pods \"p\" is forbidden: violates PodSecurity \"baseline:latest\": {why}"))
        );
        let deployment = json!({"metadata": {"name": "d"}, "spec": {"template": {"spec": spec}}});
        let said = check(&row("apps", "deployments"), &deployment, None, &baseline).unwrap();
        assert_eq!(said.audit, [""; 0]);
        assert_eq!(said.warnings, [format!("would violate PodSecurity \"baseline:latest\": {why}")], "whoever enforces also warns");
        let warning = namespace(&[("warn", "baseline"), ("warn-version", "v1.30")]);
        assert_eq!(
            check(&row("", "pods"), &pod, None, &warning).unwrap().warnings,
            [format!("would violate PodSecurity \"baseline:v1.30\": {why}")]
        );
        assert_eq!(check(&row("", "pods"), &pod, None, &namespace(&[])).unwrap(), Verdict::default());
        assert_eq!(check(&row("", "configmaps"), &json!({}), None, &baseline).unwrap(), Verdict::default());
        let mut labelled = pod.clone();
        labelled["metadata"]["labels"] = json!({"a": "b"});
        assert!(check(&row("", "pods"), &labelled, Some(&pod), &baseline).is_ok(), "it is there, and runs nothing new");
        labelled["spec"]["containers"][0]["image"] = json!("j");
        assert!(check(&row("", "pods"), &labelled, Some(&pod), &baseline).is_err());
    }

    #[test]
    fn labels_must_be_right_once_they_change() {
        let row = row("", "namespaces");
        let (right, wrong) = (namespace(&[("enforce", "baseline")]), namespace(&[("enforce", "strict"), ("warn-version", "1.2")]));
        assert!(check_namespace(&row, &right, None).is_ok() && check_namespace(&row, &wrong, Some(&wrong)).is_ok());
        let refused = check_namespace(&row, &wrong, Some(&right)).unwrap_err();
        assert_eq!(refused.http, 422);
        assert!(
            refused.message.contains(
                "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must be one of privileged, baseline, restricted"
            ),
            "{}",
            refused.message
        );
        assert!(refused.message.contains("must be \"latest\" or \"v1.x\""), "{}", refused.message);
    }

    #[test]
    fn a_stricter_namespace_names_the_pods_that_would_not_be_let_in() {
        let pod = |name: &str, host: bool| json!({"metadata": {"name": name}, "spec": {"hostPID": host, "containers": [{"name": "c"}]}});
        let pods = [pod("c", true), pod("a", true), pod("b", false), pod("d", true)];
        let pods: Vec<&Value> = pods.iter().collect();
        let (open, baseline, restricted) = (namespace(&[]), namespace(&[("enforce", "baseline")]), namespace(&[("enforce", "restricted")]));
        let said = warn_of(&baseline, &open, &pods);
        assert_eq!(
            said,
            [
                "existing pods in namespace \"ns\" violate the new PodSecurity enforce level \"baseline:latest\"",
                "a (and 2 other pods): host namespaces",
            ]
        );
        for (new, old, asks) in
            [(&baseline, &open, true), (&open, &baseline, false), (&baseline, &restricted, false), (&restricted, &baseline, true)]
        {
            assert_eq!(asks_for_pods(new, old), asks);
        }
    }
}
