//! Rules of devices that pods claim.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Generation, OBJECT_BACK, Rules, SelectableField};
use crate::defaults;
use crate::val::{at_mut, list_at, str_at, take};
use crate::validate::device::{claim, slice};
use crate::validate::part::Part;

/// DeviceClasses.
pub const DEVICE_CLASS: Rules = Rules { generation: Generation::Spec, validate: claim::class, ..OBJECT_BACK };
/// ResourceClaims.
pub const RESOURCE_CLAIM: Rules = Rules {
    defaults: defaults::cluster::resource_claim,
    prepare_status: drop_deallocated_device_statuses,
    validate: claim::claim,
    validate_update: claim::claim_update,
    validate_status: |new, old, e| {
        claim::claim(new, e);
        claim::claim_update(new, old, e);
    },
    ..OBJECT_BACK
};
/// ResourceClaimTemplates.
pub const RESOURCE_CLAIM_TEMPLATE: Rules = Rules {
    defaults: defaults::cluster::resource_claim_template,
    validate: claim::template,
    validate_update: |new, old, e| Part::of(new, "spec").immutable(e, &old["spec"]),
    ..OBJECT_BACK
};
/// ResourceSlices.
pub const RESOURCE_SLICE: Rules = Rules {
    generation: Generation::Spec,
    fields: SLICE_FIELDS,
    validate: slice::check,
    validate_update: slice::check_update,
    ..OBJECT_BACK
};

const SLICE_FIELDS: &[SelectableField] =
    &[("spec.nodeName", |s| str_at(s, &["spec", "nodeName"]).into()), ("spec.driver", |s| str_at(s, &["spec", "driver"]).into())];

/// Removes what drivers reported about the devices that this write deallocates, so that a scheduler need not know of `status.devices`.
fn drop_deallocated_device_statuses(claim: &mut Value, old: &Value) {
    let still_allocated = allocated_devices(claim);
    let deallocated: BTreeSet<DeviceId> = allocated_devices(old).difference(&still_allocated).cloned().collect();
    let Some(Value::Array(statuses)) = at_mut(claim, &["status", "devices"]) else { return };
    statuses.retain(|status| !deallocated.contains(&device_id(status)));
    if statuses.is_empty() {
        take(claim, &["status", "devices"]);
    }
}

/// Driver, pool, device name and share.
type DeviceId = [String; 4];

fn device_id(device: &Value) -> DeviceId {
    ["driver", "pool", "device", "shareID"].map(|field| str_at(device, &[field]).to_owned())
}

fn allocated_devices(claim: &Value) -> BTreeSet<DeviceId> {
    list_at(claim, &["status", "allocation", "devices", "results"]).iter().map(device_id).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::field::Errors;

    /// The fields that are named when this is put into a good object.
    fn wrong(rules: &Rules, good: &Value, patch: &Value) -> String {
        let (mut object, mut e) = (good.clone(), Errors::default());
        json_patch::merge(&mut object, patch);
        (rules.defaults)(&mut object);
        (rules.validate)(&object, &mut e);
        e.0.iter().map(|error| error.path.to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn mistakes_in_claims_are_named() {
        let one = |exactly: Value| json!({"requests": [{"name": "a", "exactly": exactly}]});
        let good = json!({"spec": {"devices": one(json!({"deviceClassName": "gpu"}))}});
        for (devices, field) in [
            (json!({"constraints": [{"requests": ["a"], "matchAttribute": "x.io/bus"}]}), ""),
            (json!({"requests": [{"name": "a"}]}), "requests[0]"),
            (json!({"requests": [{"name": "a", "firstAvailable": [{"name": "b"}]}]}), "requests[0].firstAvailable[0].deviceClassName"),
            (one(json!({"deviceClassName": "gpu", "allocationMode": "All", "count": 2})), "requests[0].exactly.count"),
            (
                one(json!({"deviceClassName": "gpu", "selectors": [{"cel": {"expression": "gpu.x"}}]})),
                "requests[0].exactly.selectors[0].cel.expression",
            ),
            (json!({"constraints": [{"requests": ["b"], "matchAttribute": "x.io/bus"}]}), "constraints[0].requests[0]"),
            (json!({"constraints": [{"matchAttribute": "bus"}]}), "constraints[0].matchAttribute"),
            (json!({"config": [{"opaque": {"driver": "x.io"}}]}), "config[0].opaque.parameters"),
        ] {
            assert_eq!(wrong(&RESOURCE_CLAIM, &good, &json!({"spec": {"devices": devices}})).trim_start_matches("spec.devices."), field);
        }
        let user = json!({"status": {"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]}});
        assert_eq!(wrong(&RESOURCE_CLAIM, &good, &user), "status.reservedFor");
    }

    fn allocated_claim() -> Value {
        let result = json!({"request": "a", "driver": "x.io", "pool": "p", "device": "d"});
        json!({
            "metadata": {"name": "c", "namespace": "default", "uid": "u", "resourceVersion": "1"},
            "spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1}}]}},
            "status": {"allocation": {"devices": {"results": [result]}}, "devices": [{"driver": "x.io", "pool": "p", "device": "d"}]},
        })
    }

    /// Merges a patch into the status of an allocated claim. Returns the stored status, or the message of the refusal.
    fn patch_status(patch: &Value) -> Result<Value, String> {
        let row = crate::table::Registry::builtin().resource("resource.k8s.io", "v1", "resourceclaims").unwrap();
        let old = allocated_claim();
        let mut claim = old.clone();
        json_patch::merge(&mut claim["status"], patch);
        crate::meta::prepare_update(&row, &mut claim, &old, row.subresource("status"), "").map_err(|status| status.to_string())?;
        Ok(claim["status"].take())
    }

    #[test]
    fn claim_status_writes_are_validated() {
        let pod = json!({"resource": "pods", "name": "p", "uid": "u"});
        assert_eq!(patch_status(&json!({"reservedFor": [pod]})).unwrap()["devices"], allocated_claim()["status"]["devices"]);
        let other_device = json!({"request": "a", "driver": "x.io", "pool": "p", "device": "e"});
        for (patch, expected) in [
            (json!({"allocation": {"devices": {"results": [other_device]}}}), "field is immutable"),
            (json!({"allocation": null, "reservedFor": [pod]}), "status.reservedFor: Forbidden"),
            (json!({"devices": [{"driver": "x.io", "pool": "p", "device": "e"}]}), "must be an allocated device"),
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
    fn mistakes_in_slices_are_named() {
        let good = json!({"spec": {"driver": "x.io", "nodeName": "n", "pool": {"name": "a/b", "resourceSliceCount": 1}}});
        for (spec, field) in [
            (json!({"devices": [{"name": "a", "attributes": {"y.io/v": {"version": "1.0.0"}}}]}), ""),
            (json!({"allNodes": true}), "spec"),
            (json!({"pool": {"resourceSliceCount": 0}}), "spec.pool.resourceSliceCount"),
            (json!({"devices": [{"name": "a"}, {"name": "a"}]}), "spec.devices[1].name"),
            (json!({"devices": [{"name": "a", "attributes": {"v": {"version": "1.0"}}}]}), "spec.devices[0].attributes[v].version"),
            (json!({"devices": [{"name": "a", "attributes": {"a-b": {"int": 1}}}]}), "spec.devices[0].attributes[a-b]"),
            (json!({"nodeName": null, "perDeviceNodeSelection": true, "devices": [{"name": "a"}]}), "spec.devices[0]"),
        ] {
            assert_eq!(wrong(&RESOURCE_SLICE, &good, &json!({"spec": spec})), field);
        }
    }
}
