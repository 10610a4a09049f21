//! ResourceClaims with their status, their templates, and DeviceClasses.

use std::collections::BTreeSet;

use serde_json::Value;

use super::words::{self, named, one_of};
use crate::cel::device::compile;
use crate::field::Errors;
use crate::val::same;
use crate::validate::meta::{annotations, labels};
use crate::validate::names;
use crate::validate::part::Part;
use crate::validate::pod::affinity::node_selector;

/// Of requests, selectors, constraints, configurations and results.
const MOST: usize = 32;
/// Of an expression, and of the parameters for a driver.
const BYTES: usize = 10 << 10;

/// What must hold of every DeviceClass.
pub fn class(class: &Value, e: &mut Errors) {
    let spec = Part::of(class, "spec");
    selectors(&spec.get("selectors"), e);
    configs(&spec.get("config"), &BTreeSet::new(), MOST, e);
}

/// What must hold of every ResourceClaimTemplate.
pub fn template(template: &Value, e: &mut Errors) {
    let (metadata, inner) = (Part::of(template, "spec").get("metadata"), Part::of(template, "spec").get("spec"));
    labels(metadata.get("labels").v, &metadata.path.child("labels"), e);
    annotations(metadata.get("annotations").v, &metadata.path.child("annotations"), e);
    spec(&inner, e);
}

/// What must hold of every ResourceClaim.
pub fn claim(claim: &Value, e: &mut Errors) {
    let (requests, status) = (spec(&Part::of(claim, "spec"), e), Part::of(claim, "status"));
    let (allocation, users) = (status.get("allocation"), status.get("reservedFor"));
    let results = allocation.get("devices").get("results");
    results.at_most(e, MOST);
    for result in results.items() {
        refers(&result.get("request"), &requests, e);
        result.get("driver").need_form(e, words::driver);
        result.get("pool").need_form(e, words::pool);
        result.get("device").need_form(e, names::dns1123_label);
    }
    configs(&allocation.get("devices").get("config"), &requests, 2 * MOST, e);
    if allocation.get("nodeSelector").is_set() {
        node_selector(&allocation.get("nodeSelector"), e);
    }
    users.at_most(e, 256);
    if !users.list().is_empty() && !allocation.is_set() {
        users.forbidden(e, "may not be specified when `allocated` is not set");
    }
    let mut seen = BTreeSet::new();
    for user in users.items() {
        ["resource", "name", "uid"].iter().for_each(|field| _ = user.get(field).need(e));
        if !seen.insert(user.get("uid").text()) {
            user.duplicate(e);
        }
    }
    let allocated: BTreeSet<[&str; 3]> = results.list().iter().map(device_id).collect();
    for device in status.get("devices").items().filter(|device| !allocated.contains(&device_id(device.v))) {
        e.invalid(&device.path, device.get("device").text(), "must be an allocated device in the claim");
    }
}

fn device_id(device: &Value) -> [&str; 3] {
    ["driver", "pool", "device"].map(|field| device[field].as_str().unwrap_or_default())
}

/// What must hold of a change of a ResourceClaim: nodes rely on its devices staying the same while pods have it.
pub fn claim_update(new: &Value, old: &Value, e: &mut Errors) {
    Part::of(new, "spec").immutable(e, &old["spec"]);
    let (status, before) = (Part::of(new, "status"), &old["status"]);
    let (allocation, users) = (status.get("allocation"), status.get("reservedFor"));
    if allocation.is_set() && !before["allocation"].is_null() && !same(allocation.v, &before["allocation"]) {
        allocation.invalid(e, "field is immutable");
    }
    let is_new = |user: &Value| before["reservedFor"].as_array().is_none_or(|known| !known.contains(user));
    if !new["metadata"]["deletionTimestamp"].is_null() && users.list().iter().any(is_new) {
        users.forbidden(e, "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set");
    }
}

/// Gives the names by which its requests are referred to.
fn spec(spec: &Part<'_>, e: &mut Errors) -> BTreeSet<String> {
    let (devices, mut names) = (spec.get("devices"), BTreeSet::new());
    named(&devices.get("requests"), "name", MOST, e);
    for request in devices.get("requests").items() {
        let (name, choices) = (request.get("name").text(), request.get("firstAvailable"));
        match one_of(&request, &["exactly", "firstAvailable"], e) {
            Some("exactly") => asks(&request.get("exactly"), e),
            Some(_) => {
                named(&choices, "name", 8, e);
                choices.items().for_each(|choice| asks(&choice, e));
            }
            None => {}
        }
        names.extend(choices.items().map(|choice| format!("{name}/{}", choice.get("name").text())).chain([name.to_owned()]));
    }
    devices.get("constraints").at_most(e, MOST);
    for constraint in devices.get("constraints").items() {
        constraint.get("requests").items().for_each(|request| refers(&request, &names, e));
        let Some(attribute) = one_of(&constraint, &["matchAttribute", "distinctAttribute"], e).map(|kind| constraint.get(kind)) else {
            continue;
        };
        attribute.must(e, words::qualified);
        if !attribute.text().contains('/') {
            attribute.invalid(e, "a fully qualified name must be a domain and a name separated by a slash");
        }
    }
    configs(&devices.get("config"), &names, MOST, e);
    names
}

fn refers(request: &Part<'_>, names: &BTreeSet<String>, e: &mut Errors) {
    if !names.contains(request.text()) {
        request.invalid(e, "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'");
    }
}

fn asks(request: &Part<'_>, e: &mut Errors) {
    request.get("deviceClassName").need_form(e, names::dns1123_subdomain);
    selectors(&request.get("selectors"), e);
    let (mode, count) = (request.get("allocationMode"), request.get("count"));
    mode.one_of(e, &["All", "ExactCount"]);
    match (mode.text(), count.int().unwrap_or(0)) {
        ("All", 0) | ("ExactCount", 1..) => {}
        ("All", _) => count.invalid(e, "must not be specified when allocationMode is 'All'"),
        ("ExactCount", _) => count.invalid(e, "must be greater than zero"),
        _ => {}
    }
    words::keys(&request.get("capacity").get("requests"), words::qualified, e);
    request.get("tolerations").at_most(e, 16);
    for toleration in request.get("tolerations").items() {
        let (operator, value) = (toleration.get("operator"), toleration.get("value"));
        toleration.get("key").form(e, names::qualified_name);
        operator.one_of_if_set(e, &["Equal", "Exists"]);
        value.form(e, names::label_value);
        if operator.text() == "Exists" && !value.text().is_empty() {
            value.invalid(e, "must be empty for operator `Exists`");
        }
        if !toleration.get("effect").text().is_empty() {
            toleration.get("effect").one_of(e, &["NoExecute", "NoSchedule", "None"]);
        }
    }
}

fn selectors(all: &Part<'_>, e: &mut Errors) {
    all.at_most(e, MOST);
    for cel in all.items().take(MOST).map(|selector| selector.get("cel")) {
        let expression = cel.get("expression");
        if !cel.is_set() {
            cel.required(e, "");
        } else if expression.text().len() > BYTES {
            e.too_long(&expression.path, BYTES);
        } else if let Err(why) = compile(expression.text()) {
            expression.invalid(e, format!("compilation failed: {why}"));
        }
    }
}

fn configs(all: &Part<'_>, requests: &BTreeSet<String>, most: usize, e: &mut Errors) {
    all.at_most(e, most);
    for config in all.items() {
        config.get("requests").items().for_each(|request| refers(&request, requests, e));
        let (opaque, parameters) = (config.get("opaque"), config.get("opaque").get("parameters"));
        if !opaque.is_set() {
            opaque.required(e, "");
            continue;
        }
        opaque.get("driver").need_form(e, words::driver);
        match parameters.v {
            Value::Null => parameters.required(e, ""),
            Value::Object(_) if parameters.v.to_string().len() > BYTES => e.too_long(&parameters.path, BYTES),
            Value::Object(_) => {}
            _ => parameters.invalid(e, "parameters must be a valid JSON object"),
        }
    }
}
