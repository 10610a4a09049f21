//! Strategies for Dynamic Resource Allocation (DRA): DeviceClasses, ResourceClaims,
//! ResourceClaimTemplates, ResourceSlices and DeviceTaintRules.
//!
//! - `slice`: validation of ResourceSlices.
//! - `claim`: validation of ResourceClaims and their status, ResourceClaimTemplates and
//!   DeviceClasses.
//! - `request_policy`: the amounts in which claims can consume a shared device.
//! - `allocated`: share IDs, binding conditions, and what drivers report of allocated devices.
//! - `taint`: device taints and DeviceTaintRules.
//! - `common`: name formats and list checks that the others use.

mod allocated;
mod claim;
mod common;
mod request_policy;
#[cfg(test)]
mod sharing_tests;
mod slice;
mod taint;

use std::collections::BTreeSet;

use kontiki_tree::Value;

pub use self::taint::set_taint_times;
use super::{
    GenerationPolicy, RETURNS_DELETED_OBJECT, SelectableField, Strategy, WITH_SPEC_GENERATION,
};
use crate::defaults;
use crate::json::{at_mut, list_at, remove_at, str_at};

pub const DEVICE_CLASS: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    validate: claim::validate_device_class,
    ..RETURNS_DELETED_OBJECT
};
pub const DEVICE_TAINT_RULE: Strategy = Strategy {
    validate: taint::validate_rule,
    validate_status: taint::validate_rule_status,
    return_deleted_object: true,
    ..WITH_SPEC_GENERATION
};
pub const RESOURCE_CLAIM: Strategy = Strategy {
    defaults: defaults::cluster::default_resource_claim,
    prepare_status: drop_deallocated_device_statuses,
    validate: claim::validate_claim,
    validate_update: claim::validate_claim_update,
    validate_status: |new, old, errors| {
        claim::validate_claim(new, errors);
        claim::validate_claim_update(new, old, errors);
        allocated::validate_status(new, old, errors);
    },
    ..RETURNS_DELETED_OBJECT
};
pub const RESOURCE_CLAIM_TEMPLATE: Strategy = Strategy {
    defaults: defaults::cluster::default_resource_claim_template,
    validate: claim::validate_claim_template,
    validate_update: claim::validate_claim_template_update,
    ..RETURNS_DELETED_OBJECT
};
pub const RESOURCE_SLICE: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    selectable_fields: SLICE_SELECTABLE_FIELDS,
    validate: slice::validate_slice,
    validate_update: slice::validate_slice_update,
    ..RETURNS_DELETED_OBJECT
};

const SLICE_SELECTABLE_FIELDS: &[SelectableField] = &[
    ("spec.nodeName", |s| str_at(s, &["spec", "nodeName"]).into()),
    ("spec.driver", |s| str_at(s, &["spec", "driver"]).into()),
    ("spec.pool.name", |s| {
        str_at(s, &["spec", "pool", "name"]).into()
    }),
];

/// Removes the driver-reported statuses of the devices that this write deallocates, so that a
/// scheduler does not need to handle `status.devices`.
fn drop_deallocated_device_statuses(claim: &mut Value, old: &Value) {
    let still_allocated = allocated_devices(claim);
    let deallocated: BTreeSet<DeviceId> = allocated_devices(old)
        .difference(&still_allocated)
        .cloned()
        .collect();
    let Some(Value::Array(statuses)) = at_mut(claim, &["status", "devices"]) else {
        return;
    };
    statuses.retain(|status| !deallocated.contains(&device_id(status)));
    if statuses.is_empty() {
        remove_at(claim, &["status", "devices"]);
    }
}

/// Driver, pool, device name and share ID.
type DeviceId = [String; 4];

fn device_id(device: &Value) -> DeviceId {
    ["driver", "pool", "device", "shareID"].map(|field| str_at(device, &[field]).to_owned())
}

fn allocated_devices(claim: &Value) -> BTreeSet<DeviceId> {
    list_at(claim, &["status", "allocation", "devices", "results"])
        .iter()
        .map(device_id)
        .collect()
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::field::Errors;

    /// Merges `patch` into a valid object and returns the paths of the validation errors, separated
    /// by spaces.
    fn error_paths(strategy: &Strategy, valid: &Value, patch: &Value) -> String {
        let mut object = valid.clone();
        let mut errors = Errors::default();
        object = crate::patch::merge(&object, patch).unwrap();
        (strategy.defaults)(&mut object);
        (strategy.validate)(&object, &mut errors);
        errors
            .0
            .iter()
            .map(|error| error.path.to_string())
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn a_device_class_needs_a_valid_extended_resource_name() {
        let errors = |name: &str| {
            let spec = json!({"spec": {"extendedResourceName": name}});
            error_paths(&DEVICE_CLASS, &json!({}), &spec)
        };
        assert_eq!(errors("example.com/gpu"), "");
        for name in ["", "gpu", "cpu", "kubernetes.io/gpu"] {
            assert_eq!(errors(name), "spec.extendedResourceName", "{name}");
        }
    }

    #[test]
    fn toleration_gets_the_default_operator() {
        let request = json!({
            "name": "a",
            "exactly": {"deviceClassName": "gpu", "tolerations": [{"key": "k"}]},
        });
        let claim = json!({"spec": {"devices": {"requests": [request]}}});
        let template = json!({"spec": claim});
        for (strategy, mut new) in [(RESOURCE_CLAIM, claim), (RESOURCE_CLAIM_TEMPLATE, template)] {
            (strategy.defaults)(&mut new);
            assert!(new.to_string().contains(r#""operator":"Equal""#), "{new}");
        }
    }

    #[test]
    fn resource_claim_errors_name_the_invalid_field() {
        let single_request =
            |exactly: Value| json!({"requests": [{"name": "a", "exactly": exactly}]});
        let valid = json!({"spec": {"devices": single_request(json!({"deviceClassName": "gpu"}))}});
        for (devices, field) in [
            (
                json!({"constraints": [{"requests": ["a"], "matchAttribute": "x.io/bus"}]}),
                "",
            ),
            (json!({"requests": [{"name": "a"}]}), "requests[0]"),
            (
                json!({"requests": [{"name": "a", "firstAvailable": [{"name": "b"}]}]}),
                "requests[0].firstAvailable[0].deviceClassName",
            ),
            (
                single_request(
                    json!({"deviceClassName": "gpu", "allocationMode": "All", "count": 2}),
                ),
                "requests[0].exactly.count",
            ),
            (
                single_request(json!({
                    "deviceClassName": "gpu",
                    "selectors": [{ "cel": { "expression": "gpu.x" } }],
                })),
                "requests[0].exactly.selectors[0].cel.expression",
            ),
            (
                json!({"constraints": [{"requests": ["b"], "matchAttribute": "x.io/bus"}]}),
                "constraints[0].requests[0]",
            ),
            (
                json!({"constraints": [{"matchAttribute": "bus"}]}),
                "constraints[0].matchAttribute",
            ),
            (
                json!({"config": [{"opaque": {"driver": "x.io"}}]}),
                "config[0].opaque.parameters",
            ),
        ] {
            assert_eq!(
                error_paths(
                    &RESOURCE_CLAIM,
                    &valid,
                    &json!({"spec": {"devices": devices}})
                )
                .trim_start_matches("spec.devices."),
                field
            );
        }
        let reservation =
            json!({"status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
        assert_eq!(
            error_paths(&RESOURCE_CLAIM, &valid, &reservation),
            "status.reservedFor"
        );
    }

    fn allocated_claim() -> Value {
        let result = json!({"request": "a", "driver": "x.io", "pool": "p", "device": "d"});
        json!({
            "metadata": { "name": "c", "namespace": "default", "uid": "u", "resourceVersion": "1" },
            "spec": {
                "devices": {
                    "requests": [{
                        "name": "a",
                        "exactly": {
                            "deviceClassName": "gpu",
                            "allocationMode": "ExactCount",
                            "count": 1,
                        },
                    }],
                },
            },
            "status": {
                "allocation": { "devices": { "results": [result] } },
                "devices": [{ "driver": "x.io", "pool": "p", "device": "d" }],
            },
        })
    }

    /// Merges a patch into the status of an allocated claim. Returns the stored status, or the
    /// error message.
    fn patch_status(patch: &Value) -> Result<Value, String> {
        let resource_type = crate::resource_table::Registry::builtin()
            .resource("resource.k8s.io", "v1", "resourceclaims")
            .unwrap();
        let old = allocated_claim();
        let mut claim = old.clone();
        claim["status"] = crate::patch::merge(&claim["status"], patch).unwrap();
        crate::before_write::prepare_update(
            &resource_type,
            &mut claim,
            &old,
            resource_type.subresource("status"),
            "",
        )
        .map_err(|status| status.to_string())?;
        Ok(claim["status"].take())
    }

    #[test]
    fn claim_status_writes_are_validated() {
        let pod = json!({"resource": "pods", "name": "p", "uid": "u"});
        assert_eq!(
            patch_status(&json!({"reservedFor": [pod]})).unwrap()["devices"],
            allocated_claim()["status"]["devices"]
        );
        let other_device = json!({"request": "a", "driver": "x.io", "pool": "p", "device": "e"});
        for (patch, expected) in [
            (
                json!({"allocation": {"devices": {"results": [other_device]}}}),
                "field is immutable",
            ),
            (
                json!({"allocation": null, "reservedFor": [pod]}),
                "status.reservedFor: Forbidden",
            ),
            (
                json!({"devices": [{"driver": "x.io", "pool": "p", "device": "e"}]}),
                "must be an allocated device",
            ),
        ] {
            let message = patch_status(&patch).unwrap_err();
            assert!(message.contains(expected), "{patch}: {message}");
        }
    }

    #[test]
    fn claim_deallocation_drops_device_statuses() {
        assert_eq!(patch_status(&json!({"allocation": null})), Ok(json!({})));
    }

    #[test]
    fn resource_slice_errors_name_the_invalid_field() {
        let valid = json!({
            "spec": {
                "driver": "x.io",
                "nodeName": "n",
                "pool": { "name": "a/b", "resourceSliceCount": 1 },
            },
        });
        for (spec, field) in [
            (
                json!({"devices": [{"name": "a", "attributes": {"y.io/v": {"version": "1.0.0"}}}]}),
                "",
            ),
            (json!({"allNodes": true}), "spec"),
            (
                json!({"pool": {"resourceSliceCount": 0}}),
                "spec.pool.resourceSliceCount",
            ),
            (
                json!({"devices": [{"name": "a"}, {"name": "a"}]}),
                "spec.devices[1].name",
            ),
            (
                json!({"devices": [{"name": "a", "attributes": {"v": {"version": "1.0"}}}]}),
                "spec.devices[0].attributes[v].version",
            ),
            (
                json!({"devices": [{"name": "a", "attributes": {"a-b": {"int": 1}}}]}),
                "spec.devices[0].attributes[a-b]",
            ),
            (
                json!({
                    "nodeName": null,
                    "perDeviceNodeSelection": true,
                    "devices": [{ "name": "a" }],
                }),
                "spec.devices[0]",
            ),
        ] {
            assert_eq!(
                error_paths(&RESOURCE_SLICE, &valid, &json!({"spec": spec})),
                field
            );
        }
    }
}
