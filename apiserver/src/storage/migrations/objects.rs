//! The conversions of built-in objects. An earlier release may have stored any JSON, so none of
//! them assumes a shape.

use kontiki_machinery::cidr;
use serde_json::{Value, json};

use crate::storage::scanner::Scanner;

pub(super) const ROLLBACK_TO: &str = "deprecated.deployment.rollback.to";

fn items<'a>(value: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    let list = value.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.into_iter().flatten()
}

/// Without this, the next update would add the default, and be refused for changing an immutable
/// spec.
pub(super) fn default_toleration_operators(object: &mut Value) -> bool {
    let mut is_changed = false;
    let mut set_defaults = |parent: &mut Value, pointer: &str| {
        for toleration in items(parent, pointer).filter_map(Value::as_object_mut) {
            let operator = toleration.entry("operator").or_insert(Value::Null);
            if operator.as_str().is_none_or(str::is_empty) {
                *operator = json!("Equal");
                is_changed = true;
            }
        }
    };
    for requests in ["/spec/devices/requests", "/spec/spec/devices/requests"] {
        for request in items(object, requests) {
            set_defaults(request, "/exactly/tolerations");
            for subrequest in items(request, "/firstAvailable") {
                set_defaults(subrequest, "/tolerations");
            }
        }
    }
    for result in items(object, "/status/allocation/devices/results") {
        set_defaults(result, "/tolerations");
    }
    is_changed
}

pub(super) fn pod_cidrs_differ(node: &[u8]) -> bool {
    let spec = Scanner::of_object(node).and_then(|node| node.find("spec"));
    let field = |name| {
        let mut spec = spec?;
        spec.enter()?;
        spec.find(name)?.take_value()
    };
    match (field("podCIDR"), field("podCIDRs")) {
        (None, None) => false,
        (Some(cidr), Some([b'[', list @ ..])) => !list.starts_with(cidr),
        _ => true,
    }
}

/// The agents give pods their addresses from `podCIDRs`, so that field wins, unlike in a request.
/// They ignore an invalid `podCIDR`, which in the list would fail the validation of every update.
pub(super) fn sync_pod_cidrs(node: &mut Value) -> bool {
    let Some(spec) = node.get_mut("spec").and_then(Value::as_object_mut) else {
        return false;
    };
    let before = spec.clone();
    let is_valid = |value: &Value| value.as_str().is_some_and(|text| cidr::parse(text).is_ok());
    let single = spec.remove("podCIDR").filter(is_valid);
    if let Some(first) = before.get("podCIDRs").and_then(|list| list.get(0)) {
        spec.insert("podCIDR".into(), first.clone());
    } else if let Some(single) = single {
        spec.insert("podCIDRs".into(), json!([single]));
        spec.insert("podCIDR".into(), single);
    }
    *spec != before
}

/// Today's controller would roll back, and an upgrade must not replace pods. A new annotation
/// increments the generation, and the controller leaves it in an observed generation only if it
/// cannot act on it.
pub(super) fn drop_ignored_rollback(deployment: &mut Value) -> bool {
    let metadata = &deployment["metadata"];
    let revision = metadata["annotations"][ROLLBACK_TO].as_str();
    let is_ignored = revision.is_some_and(|revision| revision.parse::<i64>().is_ok())
        && deployment["spec"]["paused"] != true
        && metadata["deletionTimestamp"].is_null()
        && deployment["status"]["observedGeneration"].as_i64() >= metadata["generation"].as_i64();
    let annotations = deployment.pointer_mut("/metadata/annotations");
    let annotations = annotations.and_then(Value::as_object_mut);
    is_ignored && annotations.is_some_and(|annotations| annotations.remove(ROLLBACK_TO).is_some())
}
