//! The strategy and validation for Nodes.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, SelectableField, StatusMetadataPolicy, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{bool_at, is_semantically_empty, list_at, semantic_eq, set_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources::validate_resource_quantity;
use crate::validation::{names, net, status};

pub const STRATEGY: Strategy = Strategy {
    status_metadata: StatusMetadataPolicy::Writable,
    allow_status_on_create: true,
    defaults: defaults::cluster::default_node,
    prepare_create: |node| {
        sync_pod_cidrs(node);
        drop_config_status(node, &Value::Null);
    },
    prepare_status: drop_config_status,
    prepare_update: |node, _| sync_pod_cidrs(node),
    validate: validate_node,
    validate_update: validate_node_update,
    validate_status: |new, old, errors| {
        validate_node(new, errors);
        status::cluster::validate_node_status(new, old, errors);
    },
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] = &[("spec.unschedulable", |n| {
    bool_at(n, &["spec", "unschedulable"]).to_string()
})];

/// Drops the status of dynamic kubelet configuration, which Kubernetes has removed, unless the
/// stored node has one.
fn drop_config_status(node: &mut Value, old: &Value) {
    if old["status"]["config"].is_null() {
        set_at(node, &["status", "config"], Value::Null);
    }
}

/// Keeps `podCIDR` equal to the first entry of `podCIDRs`. If they differ, `podCIDR` wins.
fn sync_pod_cidrs(node: &mut Value) {
    let cidr = node["spec"]["podCIDR"].clone();
    let first = node["spec"]["podCIDRs"][0].clone();
    if cidr.is_null() {
        set_at(node, &["spec", "podCIDR"], first);
    } else if cidr != first {
        set_at(node, &["spec", "podCIDRs"], Value::Array(vec![cidr].into()));
    }
}

fn validate_node(node: &Value, errors: &mut Errors) {
    // Upstream reports taint errors under `metadata`.
    let path = Path::new("metadata.taints");
    let mut seen = BTreeSet::new();
    for (i, taint) in list_at(node, &["spec", "taints"]).iter().enumerate() {
        let path = path.index(i);
        let key = str_at(taint, &["key"]);
        let value = str_at(taint, &["value"]);
        let effect = str_at(taint, &["effect"]);
        for detail in names::qualified_name(key) {
            errors.invalid(&path.child("key"), key, detail);
        }
        for detail in names::label_value(value) {
            errors.invalid(&path.child("value"), value, detail);
        }
        match effect {
            "" => errors.required(&path.child("effect"), ""),
            "NoSchedule" | "PreferNoSchedule" | "NoExecute" => {}
            other => errors.unsupported(
                &path.child("effect"),
                other,
                &["NoSchedule", "PreferNoSchedule", "NoExecute"],
            ),
        }
        if !seen.insert((key, effect)) {
            errors.duplicate(&path, taint.clone());
        }
    }
    let cidrs = FieldValue::from_field(node, "spec").get("podCIDRs");
    cidrs.items().for_each(|c| net::validate_cidr(&c, errors));
    let count_in_family = |is_ipv6: bool| {
        cidrs
            .items()
            .filter(|c| c.text().contains(':') == is_ipv6)
            .count()
    };
    if count_in_family(false) > 1 || count_in_family(true) > 1 {
        cidrs.invalid(
            errors,
            "may specify no more than one CIDR for each IP family",
        );
    }
    for list in ["capacity", "allocatable"] {
        for (name, amount) in FieldValue::from_field(node, "status").get(list).entries() {
            let path = Path::new("status").child(list).child(name);
            validate_resource_quantity(name, &FieldValue::new(amount.value, path), errors);
        }
    }
}

fn validate_node_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    if !is_semantically_empty(&old_spec["podCIDRs"])
        && !semantic_eq(&new_spec["podCIDRs"], &old_spec["podCIDRs"])
    {
        errors.forbidden(
            &Path::new("spec.podCIDRs"),
            "node updates may not change podCIDR except from \"\" to valid",
        );
    }
    if new_spec["externalID"] != old_spec["externalID"] {
        errors.forbidden(&Path::new("spec.externalID"), "field is immutable");
    }
    let old_provider_id = str_at(old_spec, &["providerID"]);
    if !old_provider_id.is_empty() && old_provider_id != str_at(new_spec, &["providerID"]) {
        errors.forbidden(
            &Path::new("spec.providerID"),
            "node updates may not change providerID except from \"\" to valid",
        );
    }
}
