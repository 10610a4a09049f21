//! Rules of devices that pods claim.

use super::{Generation, OBJECT_BACK, Rules, SelectableField};
use crate::defaults;
use crate::val::str_at;
use crate::validate::device::{claim, slice};
use crate::validate::part::Part;

/// DeviceClasses.
pub const DEVICE_CLASS: Rules = Rules { generation: Generation::Spec, validate: claim::class, ..OBJECT_BACK };
/// ResourceClaims.
pub const RESOURCE_CLAIM: Rules =
    Rules { defaults: defaults::cluster::resource_claim, validate: claim::claim, validate_update: claim::claim_update, ..OBJECT_BACK };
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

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
