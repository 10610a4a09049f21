//! The `Priority` admission plugin: resolves a pod's priority from its PriorityClass, and allows
//! only one global default class.

use kontiki_tree::{Value, json};

use super::Request;
use super::denial::Denial;
use crate::json::{bool_at, ensure_map, int_at, set_at, str_at};
use crate::resource_type::ResourceType;
use crate::status::Status;

/// Returns whether an object is a PriorityClass with `globalDefault: true`.
pub fn is_global_default(resource_type: &ResourceType, object: &Value) -> bool {
    resource_type.group == "scheduling.k8s.io"
        && resource_type.kind == "PriorityClass"
        && bool_at(object, &["globalDefault"])
}

/// Checks that at most one PriorityClass is the global default.
///
/// # Errors
/// Fails if `class` is a global default and another class already is one.
pub fn check_single_default(class: &Value, classes: &[&Value]) -> Result<(), Denial> {
    let name = &class["metadata"]["name"];
    let other = classes
        .iter()
        .find(|c| bool_at(c, &["globalDefault"]) && c["metadata"]["name"] != *name);
    match other.filter(|_| bool_at(class, &["globalDefault"])) {
        None => Ok(()),
        Some(other) => {
            let other = str_at(other, &["metadata", "name"]);
            Err(Denial::new(format!(
                "PriorityClass {other} is already marked as default. Only one default can exist"
            )))
        }
    }
}

/// Sets a pod's priority and preemption policy from its PriorityClass, or from the global default
/// if it names no class.
pub fn resolve_priority(
    req: &Request<'_>,
    pod: &mut Value,
    classes: &[&Value],
) -> Result<(), Status> {
    let reject = |pod: &Value, reason: String| {
        Err(Status::forbidden(
            req.resource_type,
            str_at(pod, &["metadata", "name"]),
            &reason,
        ))
    };
    let class_name = str_at(pod, &["spec", "priorityClassName"]).to_string();
    let class = if class_name.is_empty() {
        // If there are several global defaults, the one with the lowest value wins.
        let defaults = classes.iter().filter(|c| bool_at(c, &["globalDefault"]));
        defaults
            .min_by_key(|c| int_at(c, &["value"]).unwrap_or(0))
            .copied()
    } else {
        match system_class(&class_name).or_else(|| {
            classes
                .iter()
                .find(|c| c["metadata"]["name"] == class_name.as_str())
                .map(|c| (*c).clone())
        }) {
            Some(class) => return set_priority(req, pod, Some(&class)),
            None => {
                return reject(
                    pod,
                    format!("no PriorityClass with name {class_name} was found"),
                );
            }
        }
    };
    set_priority(req, pod, class)
}

/// Returns one of the two system PriorityClasses, which are usable even before their objects are
/// stored.
fn system_class(name: &str) -> Option<Value> {
    let value = match name {
        "system-node-critical" => 2_000_001_000,
        "system-cluster-critical" => 2_000_000_000,
        _ => return None,
    };
    Some(json!({
        "metadata": { "name": name },
        "value": value,
        "preemptionPolicy": "PreemptLowerPriority",
    }))
}

fn set_priority(req: &Request<'_>, pod: &mut Value, class: Option<&Value>) -> Result<(), Status> {
    let value = class.and_then(|c| int_at(c, &["value"])).unwrap_or(0);
    let policy = class.map_or("", |c| str_at(c, &["preemptionPolicy"]));
    let policy = if policy.is_empty() {
        "PreemptLowerPriority"
    } else {
        policy
    };
    let name = str_at(pod, &["metadata", "name"]);
    if let Some(specified) = int_at(pod, &["spec", "priority"]).filter(|p| *p != value) {
        let reason = format!(
            "the integer value of priority ({specified}) must not be provided in pod spec; \
             priority admission controller computed {value} from the given PriorityClass name"
        );
        return Err(Status::forbidden(req.resource_type, name, &reason));
    }
    let specified = str_at(pod, &["spec", "preemptionPolicy"]);
    if !specified.is_empty() && specified != policy {
        let reason = format!(
            "the string value of PreemptionPolicy ({specified}) must not be provided in pod spec; \
             priority admission controller computed {policy} from the given PriorityClass name"
        );
        return Err(Status::forbidden(req.resource_type, name, &reason));
    }
    if let Some(class) = class {
        set_at(
            pod,
            &["spec", "priorityClassName"],
            class["metadata"]["name"].clone(),
        );
    }
    let spec = ensure_map(pod, &["spec"]);
    spec.insert("priority".into(), json!(value));
    spec.insert("preemptionPolicy".into(), json!(policy));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_global_default_is_rejected() {
        let class = |name: &str, default: bool| {
            json!({
                "metadata": { "name": name },
                "globalDefault": default,
            })
        };
        let a = class("a", true);
        let b = class("b", true);
        let plain = class("c", false);
        assert_eq!(
            (
                check_single_default(&a, &[&a, &plain]),
                check_single_default(&plain, &[&a]),
                check_single_default(&b, &[&plain])
            ),
            (Ok(()), Ok(()), Ok(()))
        );
        assert_eq!(
            check_single_default(&b, &[&a]),
            Err(Denial::new(
                "PriorityClass a is already marked as default. Only one default can exist"
            ))
        );
    }
}
