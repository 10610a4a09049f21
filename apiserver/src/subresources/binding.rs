//! The `pods/binding` subresource: assigns a pod to a node, which can happen only once.

use kontiki_base::{Code, mutant};
use kontiki_registry::authz::User;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::{copy_at, list_at, remove_at, set_at, str_at};
use kontiki_registry::status::{Details, Status};
use kontiki_registry::validation::field_value::FieldValue;
use kontiki_registry::validation::names;
use kontiki_tree::{Value, json};

use super::state::Subresources;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;
use crate::verbs::update::DerivedUpdate;

impl Subresources {
    /// Admits a Binding and returns the update that it makes to its pod. `target` and `subresource`
    /// are those of the request: either the pod and `binding`, or the `bindings` resource with the
    /// pod's name and no subresource.
    pub(crate) async fn admit_binding<'a>(
        &self,
        user: &User,
        target: &Target,
        subresource: &str,
        mut binding: Value,
        options: &WriteOptions,
    ) -> Result<DerivedUpdate<'a>> {
        let admitted = self
            .admission
            .admit_request(user, target, subresource, &mut binding, options)
            .await?;
        validate(&target.name, &binding)?;
        let pod = Target::new(
            &self.storage.builtin_type("", "v1", "pods"),
            &target.namespace,
            &target.name,
        );
        let now = self.env.now_rfc3339();
        Ok(DerivedUpdate::new(admitted, pod, move |live| {
            assign_node(live, &binding, &now)
        }))
    }
}

fn validate(pod: &str, binding: &Value) -> Result<()> {
    let binding_name = str_at(binding, &["metadata", "name"]);
    if !binding_name.is_empty() && binding_name != pod {
        return Err(Status::bad_request(
            "name in URL does not match name in Binding object",
        ));
    }
    let mut errors = Errors::default();
    let kind = str_at(binding, &["target", "kind"]);
    if !matches!(kind, "" | "Node") {
        errors.unsupported(&Path::new("target.kind"), kind, &["Node", "<empty>"]);
    }
    let node = FieldValue::from_field(binding, "target").get("name");
    node.check_required_format(&mut errors, names::dns1123_subdomain);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid_kind("", "Binding", pod, &errors))
    }
}

fn assign_node(live: &Value, binding: &Value, now: &str) -> Result<Value> {
    let name = str_at(live, &["metadata", "name"]);
    let conflict = |reason: String| {
        let message = format!("Operation cannot be fulfilled on pods/binding {name:?}: {reason}");
        Err(Status::new(Code::Conflict, message).with_details(Details {
            name: name.into(),
            kind: "pods/binding".into(),
            ..Details::default()
        }))
    };
    if !str_at(live, &["metadata", "deletionTimestamp"]).is_empty() {
        return conflict(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        ));
    }
    let node = str_at(live, &["spec", "nodeName"]);
    // Mutant M39: a pod that already has a node can be bound to another one.
    if mutant!("M39", !node.is_empty(), false) {
        return conflict(format!("pod {name} is already assigned to node {node:?}"));
    }
    if !list_at(live, &["spec", "schedulingGates"]).is_empty() {
        return conflict(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    let mut new = live.clone();
    for field in ["resourceVersion", "uid"] {
        if binding["metadata"][field]
            .as_str()
            .is_some_and(|t| !t.is_empty())
        {
            copy_at(&mut new, binding, &["metadata", field]);
        }
    }
    for field in ["annotations", "labels"] {
        for (key, value) in binding["metadata"][field].as_object().into_iter().flatten() {
            set_at(&mut new, &["metadata", field, key], value.clone());
        }
    }
    set_at(
        &mut new,
        &["spec", "nodeName"],
        str_at(binding, &["target", "name"]).into(),
    );
    remove_at(&mut new, &["status", "nominatedNodeName"]);
    set_condition(
        &mut new,
        json!({"type": "PodScheduled", "status": "True"}),
        now,
    );
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn pod_can_be_bound_only_once() {
        let pod = json!({
            "metadata": { "name": "p", "uid": "u", "resourceVersion": "5" },
            "spec": {},
            "status": { "nominatedNodeName": "n0" },
        });
        let binding =
            json!({"metadata": {"annotations": {"a": "b"}, "uid": "u2"}, "target": {"name": "n1"}});
        let bound = assign_node(&pod, &binding, NOW).unwrap();
        let expected = json!({
            "metadata": {
                "name": "p",
                "uid": "u2",
                "resourceVersion": "5",
                "annotations": { "a": "b" },
            },
            "spec": { "nodeName": "n1" },
            "status": {
                "conditions": [{
                    "type": "PodScheduled",
                    "status": "True",
                    "lastTransitionTime": NOW,
                }],
            },
        });
        assert_eq!(bound, expected);
        let error = assign_node(&bound, &binding, NOW).unwrap_err();
        assert_eq!(
            error.message,
            "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to \
             node \"n1\""
        );
        let gated =
            json!({"metadata": {"name": "p"}, "spec": {"schedulingGates": [{"name": "g"}]}});
        assert_eq!(
            assign_node(&gated, &binding, NOW).unwrap_err().http_code,
            409
        );
    }
}
