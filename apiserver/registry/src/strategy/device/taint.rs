//! Device taints, in ResourceSlices and in DeviceTaintRules.

use kontiki_tree::Value;

use super::common::{driver_name, pool_name};
use crate::field::Errors;
use crate::json::{at_mut, list_at, list_mut};
use crate::validation::field_value::FieldValue;
use crate::validation::names;
use crate::validation::status::cluster::validate_conditions;

const MAX_RULE_CONDITIONS: usize = 8;

pub(super) fn validate_taint(taint: &FieldValue<'_>, errors: &mut Errors) {
    taint
        .get("key")
        .check_required_format(errors, names::qualified_name);
    taint
        .get("value")
        .check_format_if_set(errors, names::label_value);
    taint
        .get("effect")
        .check_one_of(errors, &["NoExecute", "NoSchedule", "None"]);
}

pub(super) fn validate_rule(rule: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(rule, "spec");
    let selector = spec.get("deviceSelector");
    for (field, format) in [
        ("driver", driver_name as fn(&str) -> Vec<String>),
        ("pool", pool_name),
        ("device", names::dns1123_label),
    ] {
        if selector.get(field).is_set() {
            selector.get(field).check_required_format(errors, format);
        }
    }
    validate_taint(&spec.get("taint"), errors);
}

pub(super) fn validate_rule_status(rule: &Value, _: &Value, errors: &mut Errors) {
    let conditions = FieldValue::from_field(rule, "status").get("conditions");
    validate_conditions(&conditions, errors);
    conditions.check_max_items(errors, MAX_RULE_CONDITIONS);
}

/// Sets `timeAdded` in the taints of a DeviceTaintRule or a ResourceSlice, because tolerations with
/// `tolerationSeconds` count from it. `old` is the stored object, or null.
pub fn set_taint_times(kind: &str, object: &mut Value, old: &Value, now: &str) {
    match kind {
        "DeviceTaintRule" => {
            if let Some(taint) = at_mut(object, &["spec", "taint"]) {
                set_time_added(taint, &old["spec"]["taint"], now);
            }
        }
        "ResourceSlice" => {
            let old_devices = list_at(old, &["spec", "devices"]);
            for device in list_mut(object, &["spec", "devices"]) {
                if list_at(device, &["taints"]).is_empty() {
                    continue;
                }
                let old_device = old_devices.iter().find(|old| old["name"] == device["name"]);
                let old_taints = old_device.map_or(&[][..], |old| list_at(old, &["taints"]));
                for taint in list_mut(device, &["taints"]) {
                    let old_taint = old_taints.iter().find(|old| is_same_taint(old, taint));
                    set_time_added(taint, old_taint.unwrap_or(&Value::Null), now);
                }
            }
        }
        _ => {}
    }
}

fn is_same_taint(a: &Value, b: &Value) -> bool {
    ["key", "value", "effect"]
        .iter()
        .all(|field| a[field] == b[field])
}

/// A taint keeps its time while it is unchanged, and gets a new one when its effect changes. A time
/// that the client changes is kept.
fn set_time_added(taint: &mut Value, old: &Value, now: &str) {
    let sent = &taint["timeAdded"];
    let time = if sent.is_null() && is_same_taint(taint, old) && !old["timeAdded"].is_null() {
        old["timeAdded"].clone()
    } else if sent.is_null() || (*sent == old["timeAdded"] && taint["effect"] != old["effect"]) {
        now.into()
    } else {
        return;
    };
    if let Some(fields) = taint.as_object_mut() {
        fields.insert("timeAdded".into(), time);
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn time_added_changes_only_with_the_taint() {
        let taint =
            |effect, time: Option<&str>| json!({"key": "k", "effect": effect, "timeAdded": time});
        let old = json!({"spec": {"taint": taint("None", Some("old"))}});
        for (effect, sent, expected) in [
            ("None", None, "old"),
            ("None", Some("old"), "old"),
            ("NoExecute", None, "now"),
            ("NoExecute", Some("old"), "now"),
            ("NoExecute", Some("chosen"), "chosen"),
        ] {
            let mut rule = json!({"spec": {"taint": taint(effect, sent)}});
            set_taint_times("DeviceTaintRule", &mut rule, &old, "now");
            assert_eq!(
                rule["spec"]["taint"]["timeAdded"], expected,
                "{effect} {sent:?}"
            );
        }

        let slice = |taints| json!({"spec": {"devices": [{"name": "d", "taints": taints}]}});
        let mut new = slice([taint("NoExecute", None), taint("None", None)].to_vec());
        let old = slice([taint("None", Some("old"))].to_vec());
        set_taint_times("ResourceSlice", &mut new, &old, "now");
        let expected = [taint("NoExecute", Some("now")), taint("None", Some("old"))];
        assert_eq!(new, slice(expected.to_vec()));
    }
}
