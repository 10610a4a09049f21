//! Validation of ResourceClaims and their status, ResourceClaimTemplates and DeviceClasses.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::common::{self, validate_exactly_one_of, validate_named_list};
use crate::cel::device::compile;
use crate::field::Errors;
use crate::json::semantic_eq;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::{validate_annotations, validate_labels};
use crate::validation::names;
use crate::validation::pod::affinity::validate_node_selector;
use crate::validation::pod::resources::is_extended;

/// Maximum number of requests, selectors, constraints, configurations or allocation results.
const MAX_LIST_ITEMS: usize = 32;
/// Maximum size of a CEL expression, and of the opaque parameters for a driver.
const MAX_VALUE_BYTES: usize = 10 << 10;

pub(super) fn validate_device_class(class: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(class, "spec");
    let resource_name = spec.get("extendedResourceName");
    if resource_name.is_set() && !is_extended(resource_name.text()) {
        resource_name.invalid(errors, "must be a valid extended resource name");
    }
    validate_selectors(&spec.get("selectors"), errors);
    validate_configs(
        &spec.get("config"),
        &BTreeSet::new(),
        MAX_LIST_ITEMS,
        errors,
    );
}

pub(super) fn validate_claim_template(template: &Value, errors: &mut Errors) {
    let metadata = FieldValue::from_field(template, "spec").get("metadata");
    let claim_spec = FieldValue::from_field(template, "spec").get("spec");
    validate_labels(
        metadata.get("labels").value,
        &metadata.path.child("labels"),
        errors,
    );
    validate_annotations(
        metadata.get("annotations").value,
        &metadata.path.child("annotations"),
        errors,
    );
    for (field, _) in metadata.entries() {
        if !["labels", "annotations"].contains(&field) {
            metadata.get(field).forbidden(errors, "cannot be set");
        }
    }
    validate_claim_spec(&claim_spec, errors);
}

pub(super) fn validate_claim(claim: &Value, errors: &mut Errors) {
    let request_names = validate_claim_spec(&FieldValue::from_field(claim, "spec"), errors);
    let status = FieldValue::from_field(claim, "status");
    let allocation = status.get("allocation");
    let consumers = status.get("reservedFor");
    let results = allocation.get("devices").get("results");
    results.check_max_items(errors, MAX_LIST_ITEMS);
    for result in results.items() {
        validate_request_ref(&result.get("request"), &request_names, errors);
        result
            .get("driver")
            .check_required_format(errors, common::driver_name);
        result
            .get("pool")
            .check_required_format(errors, common::pool_name);
        result
            .get("device")
            .check_required_format(errors, names::dns1123_label);
    }
    validate_configs(
        &allocation.get("devices").get("config"),
        &request_names,
        2 * MAX_LIST_ITEMS,
        errors,
    );
    if allocation.get("nodeSelector").is_set() {
        validate_node_selector(&allocation.get("nodeSelector"), errors);
    }
    consumers.check_max_items(errors, 256);
    if !consumers.list().is_empty() && !allocation.is_set() {
        consumers.forbidden(errors, "may not be specified when `allocated` is not set");
    }
    let mut seen = BTreeSet::new();
    for consumer in consumers.items() {
        ["resource", "name", "uid"]
            .iter()
            .for_each(|field| _ = consumer.get(field).check_required(errors));
        if !seen.insert(consumer.get("uid").text()) {
            consumer.duplicate(errors);
        }
    }
}

pub(super) fn validate_claim_template_update(new: &Value, old: &Value, errors: &mut Errors) {
    FieldValue::from_field(new, "spec").check_immutable(errors, &old["spec"]);
}

/// Validates an update of a ResourceClaim. The allocation is immutable, because nodes rely on the
/// devices staying the same while pods use the claim.
pub(super) fn validate_claim_update(new: &Value, old: &Value, errors: &mut Errors) {
    FieldValue::from_field(new, "spec").check_immutable(errors, &old["spec"]);
    let status = FieldValue::from_field(new, "status");
    let old_status = &old["status"];
    let allocation = status.get("allocation");
    let consumers = status.get("reservedFor");
    if allocation.is_set()
        && !old_status["allocation"].is_null()
        && !semantic_eq(allocation.value, &old_status["allocation"])
    {
        allocation.invalid(errors, "field is immutable");
    }
    let is_new = |consumer: &Value| {
        old_status["reservedFor"]
            .as_array()
            .is_none_or(|old_consumers| !old_consumers.contains(consumer))
    };
    if !new["metadata"]["deletionTimestamp"].is_null() && consumers.list().iter().any(is_new) {
        consumers.forbidden(
            errors,
            "new entries may not be added while `deallocationRequested` \
            or `deletionTimestamp` are set",
        );
    }
}

/// Validates a claim spec, and returns the names by which its requests and subrequests can be
/// referenced.
fn validate_claim_spec(spec: &FieldValue<'_>, errors: &mut Errors) -> BTreeSet<String> {
    let devices = spec.get("devices");
    let mut request_names = BTreeSet::new();
    validate_named_list(&devices.get("requests"), "name", MAX_LIST_ITEMS, errors);
    for request in devices.get("requests").items() {
        let name = request.get("name").text();
        let subrequests = request.get("firstAvailable");
        match validate_exactly_one_of(&request, &["exactly", "firstAvailable"], errors) {
            Some("exactly") => validate_exact_request(&request.get("exactly"), errors),
            Some(_) => {
                validate_named_list(&subrequests, "name", 8, errors);
                subrequests
                    .items()
                    .for_each(|subrequest| validate_exact_request(&subrequest, errors));
            }
            None => {}
        }
        request_names.extend(
            subrequests
                .items()
                .map(|subrequest| format!("{name}/{}", subrequest.get("name").text()))
                .chain([name.to_owned()]),
        );
    }
    devices
        .get("constraints")
        .check_max_items(errors, MAX_LIST_ITEMS);
    for constraint in devices.get("constraints").items() {
        constraint
            .get("requests")
            .items()
            .for_each(|request| validate_request_ref(&request, &request_names, errors));
        let Some(attribute) = validate_exactly_one_of(
            &constraint,
            &["matchAttribute", "distinctAttribute"],
            errors,
        )
        .map(|kind| constraint.get(kind)) else {
            continue;
        };
        attribute.check_format(errors, common::attribute_name);
        if !attribute.text().contains('/') {
            attribute.invalid(
                errors,
                "a fully qualified name must be a domain and a name separated by a slash",
            );
        }
    }
    validate_configs(
        &devices.get("config"),
        &request_names,
        MAX_LIST_ITEMS,
        errors,
    );
    request_names
}

fn validate_request_ref(
    request: &FieldValue<'_>,
    request_names: &BTreeSet<String>,
    errors: &mut Errors,
) {
    if !request_names.contains(request.text()) {
        request.invalid(
            errors,
            "must be the name of a request in the claim or the name of a \
            request and a subrequest separated by '/'",
        );
    }
}

/// Validates the `exactly` field of a request, or one of its `firstAvailable` subrequests.
fn validate_exact_request(request: &FieldValue<'_>, errors: &mut Errors) {
    request
        .get("deviceClassName")
        .check_required_format(errors, names::dns1123_subdomain);
    validate_selectors(&request.get("selectors"), errors);
    let mode = request.get("allocationMode");
    let count = request.get("count");
    mode.check_one_of(errors, &["All", "ExactCount"]);
    match (mode.text(), count.int().unwrap_or(0)) {
        ("All", 0) | ("ExactCount", 1..) => {}
        ("All", _) => count.invalid(errors, "must not be specified when allocationMode is 'All'"),
        ("ExactCount", _) => count.invalid(errors, "must be greater than zero"),
        _ => {}
    }
    common::validate_map_keys(
        &request.get("capacity").get("requests"),
        common::attribute_name,
        errors,
    );
    request.get("tolerations").check_max_items(errors, 16);
    for toleration in request.get("tolerations").items() {
        let operator = toleration.get("operator");
        let value = toleration.get("value");
        toleration
            .get("key")
            .check_format_if_set(errors, names::qualified_name);
        operator.check_one_of_if_set(errors, &["Equal", "Exists"]);
        value.check_format_if_set(errors, names::label_value);
        if operator.text() == "Exists" && !value.text().is_empty() {
            value.invalid(errors, "must be empty for operator `Exists`");
        }
        if !toleration.get("effect").text().is_empty() {
            toleration
                .get("effect")
                .check_one_of(errors, &["NoExecute", "NoSchedule", "None"]);
        }
    }
}

fn validate_selectors(list: &FieldValue<'_>, errors: &mut Errors) {
    list.check_max_items(errors, MAX_LIST_ITEMS);
    for cel in list
        .items()
        .take(MAX_LIST_ITEMS)
        .map(|selector| selector.get("cel"))
    {
        let expression = cel.get("expression");
        if !cel.is_set() {
            cel.required(errors, "");
        } else if expression.text().len() > MAX_VALUE_BYTES {
            errors.too_long(&expression.path, MAX_VALUE_BYTES);
        } else if let Err(error) = compile(expression.text()) {
            expression.invalid(errors, format!("compilation failed: {error}"));
        }
    }
}

fn validate_configs(
    list: &FieldValue<'_>,
    request_names: &BTreeSet<String>,
    max_items: usize,
    errors: &mut Errors,
) {
    list.check_max_items(errors, max_items);
    for config in list.items() {
        config
            .get("requests")
            .items()
            .for_each(|request| validate_request_ref(&request, request_names, errors));
        let opaque = config.get("opaque");
        let parameters = config.get("opaque").get("parameters");
        if !opaque.is_set() {
            opaque.required(errors, "");
            continue;
        }
        opaque
            .get("driver")
            .check_required_format(errors, common::driver_name);
        match parameters.value {
            Value::Null => parameters.required(errors, ""),
            Value::Object(_) if parameters.value.to_string().len() > MAX_VALUE_BYTES => {
                errors.too_long(&parameters.path, MAX_VALUE_BYTES)
            }
            Value::Object(_) => {}
            _ => parameters.invalid(errors, "parameters must be a valid JSON object"),
        }
    }
}
