//! Validation of ResourceSlices, in which a driver publishes its devices.

use kontiki_tree::Value;

use super::common::{self, validate_exactly_one_of, validate_named_list};
use crate::cel::device::is_semver;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::names;
use crate::validation::pod::affinity::validate_node_selector;

const NODE_SELECTION_FIELDS: [&str; 4] = [
    "nodeName",
    "nodeSelector",
    "allNodes",
    "perDeviceNodeSelection",
];
/// Maximum number of devices in a slice: normally, and when any device has taints or consumes
/// counters.
const MAX_DEVICES: (usize, usize) = (128, 64);

pub(super) fn validate_slice(slice: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(slice, "spec");
    let pool = spec.get("pool");
    let devices = spec.get("devices");
    let counter_sets = spec.get("sharedCounters");
    spec.get("driver")
        .check_required_format(errors, common::driver_name);
    pool.get("name")
        .check_required_format(errors, common::pool_name);
    pool.get("generation").check_non_negative(errors);
    if pool.get("resourceSliceCount").int().unwrap_or(0) <= 0 {
        errors.invalid(
            &pool.path.child("resourceSliceCount"),
            pool.get("resourceSliceCount").int().unwrap_or(0),
            "must be greater than zero",
        );
    }
    let per_device_selection = validate_node_selection(&spec, &NODE_SELECTION_FIELDS, errors)
        == Some(NODE_SELECTION_FIELDS[3]);
    if !devices.list().is_empty() && !counter_sets.list().is_empty() {
        errors.invalid(
            &spec.path,
            "",
            "only one of `sharedCounters` or `devices` is allowed",
        );
    }
    let uses_advanced_features = devices.list().iter().any(|device| {
        ["taints", "consumesCounters"]
            .iter()
            .any(|field| device[field][0].is_object())
    });
    validate_named_list(
        &devices,
        "name",
        if uses_advanced_features {
            MAX_DEVICES.1
        } else {
            MAX_DEVICES.0
        },
        errors,
    );
    devices
        .items()
        .for_each(|entry| validate_device(&entry, per_device_selection, errors));
    validate_named_list(&counter_sets, "name", 8, errors);
    counter_sets
        .items()
        .for_each(|set| validate_counters(&set.get("counters"), errors));
}

pub(super) fn validate_slice_update(new: &Value, old: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(new, "spec");
    spec.get("pool")
        .get("name")
        .check_immutable(errors, &old["spec"]["pool"]["name"]);
    ["driver", "nodeName"]
        .iter()
        .for_each(|field| spec.get(field).check_immutable(errors, &old["spec"][field]));
}

/// Validates the choice of nodes that can access the devices. Returns the one of `fields` that is
/// set.
fn validate_node_selection<'f>(
    parent: &FieldValue<'_>,
    fields: &[&'f str],
    errors: &mut Errors,
) -> Option<&'f str> {
    let chosen = validate_exactly_one_of(parent, fields, errors)?;
    let selection = parent.get(chosen);
    match chosen {
        "nodeName" => selection.check_format(errors, names::dns1123_subdomain),
        "nodeSelector" if selection.get("nodeSelectorTerms").list().len() > 1 => {
            selection
                .get("nodeSelectorTerms")
                .invalid(errors, "must have exactly one node selector term");
        }
        "nodeSelector" => validate_node_selector(&selection, errors),
        _ if !selection.is_true() => {
            selection.invalid(errors, "must be either unset or set to true")
        }
        _ => {}
    }
    Some(chosen)
}

fn validate_device(device: &FieldValue<'_>, per_device_selection: bool, errors: &mut Errors) {
    let attributes_and_capacity = [device.get("attributes"), device.get("capacity")];
    attributes_and_capacity
        .iter()
        .for_each(|map| common::validate_map_keys(map, common::attribute_name, errors));
    let count: usize = attributes_and_capacity
        .iter()
        .map(|map| map.entries().count())
        .sum();
    if count > 32 {
        errors.invalid(
            &device.path,
            count,
            "the total number of attributes and capacities must not exceed 32",
        );
    }
    for (_, attribute) in attributes_and_capacity[0].entries() {
        let Some(kind) =
            validate_exactly_one_of(&attribute, &["bool", "int", "string", "version"], errors)
        else {
            continue;
        };
        let value = attribute.get(kind);
        if value.text().len() > 64 {
            errors.too_long(&value.path, 64);
        } else if kind == "version" && !is_semver(value.text()) {
            value.invalid(
                errors,
                "must be a string compatible with semver.org spec 2.0.0",
            );
        }
    }
    super::request_policy::validate_policies(device, errors);
    super::allocated::validate_binding_conditions(device, errors);
    device.get("taints").check_max_items(errors, 16);
    for taint in device.get("taints").items() {
        super::taint::validate_taint(&taint, errors);
    }
    validate_named_list(&device.get("consumesCounters"), "counterSet", 2, errors);
    device
        .get("consumesCounters")
        .items()
        .for_each(|consumption| validate_counters(&consumption.get("counters"), errors));
    if per_device_selection {
        validate_node_selection(device, &NODE_SELECTION_FIELDS[..3], errors);
    } else if NODE_SELECTION_FIELDS[..3]
        .iter()
        .any(|field| device.get(field).is_set())
    {
        let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if \
            `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.invalid(&device.path, Value::Null, detail);
    }
}

fn validate_counters(map: &FieldValue<'_>, errors: &mut Errors) {
    if map.entries().next().is_none() {
        map.required(errors, "");
    }
    map.check_max_items(errors, 32);
    common::validate_map_keys(map, names::dns1123_label, errors);
}
