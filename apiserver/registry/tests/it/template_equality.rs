//! Checks the controllers' comparison of pod templates against the schema, which they cannot
//! import: a field's zero value must equal its absence unless the Go field is a pointer.

use std::collections::BTreeSet;

use kontiki_control::controllers::template_equality::canonical_form;
use kontiki_registry::schema::messages::{
    Cardinality, Field, FieldKind, JsonShape, Message, MessageTable,
};
use serde_json::{Value, json};

/// Pointers that are required, or whose zero value is invalid, is the default, or describes the same
/// pods as their absence. Telling the two apart would restart the pods of existing workloads.
const POINTERS_WITHOUT_A_DISTINCT_ZERO: &[&str] = &[
    "AppArmorProfile.localhostProfile",
    "AzureDiskVolumeSource.cachingMode",
    "AzureDiskVolumeSource.fsType",
    "AzureDiskVolumeSource.kind",
    "AzureDiskVolumeSource.readOnly",
    "CSIVolumeSource.fsType",
    "CSIVolumeSource.readOnly",
    "ClusterTrustBundleProjection.name",
    "ClusterTrustBundleProjection.signerName",
    "Container.restartPolicy",
    "EphemeralContainer.restartPolicy",
    "EvictionResponder.priority",
    "FileKeySelector.optional",
    "GRPCAction.mode",
    "GRPCAction.service",
    "HTTPGetAction.protocol",
    "HostPathVolumeSource.type",
    "ISCSIVolumeSource.initiatorName",
    "Lifecycle.stopSignal",
    "PersistentVolumeClaimSpec.volumeMode",
    "PodDNSConfigOption.value",
    "PodResourceClaim.resourceClaimName",
    "PodResourceClaim.resourceClaimTemplateName",
    "PodSchedulingGroup.podGroupName",
    "PodSecurityContext.fsGroupChangePolicy",
    "PodSecurityContext.seLinuxChangePolicy",
    "PodSecurityContext.supplementalGroupsPolicy",
    "PodSpec.hostnameOverride",
    "PodSpec.preemptionPolicy",
    "PodSpec.resources",
    "PodSpec.runtimeClassName",
    "ScaleIOVolumeSource.secretRef",
    "SeccompProfile.localhostProfile",
    "SecurityContext.procMount",
    "TopologySpreadConstraint.nodeAffinityPolicy",
    "TopologySpreadConstraint.nodeTaintsPolicy",
    "TypedLocalObjectReference.apiGroup",
    "TypedObjectReference.apiGroup",
    "TypedObjectReference.namespace",
    "VolumeMount.mountPropagation",
    "VolumeMount.recursiveReadOnly",
    "WindowsSecurityContextOptions.gmsaCredentialSpec",
    "WindowsSecurityContextOptions.gmsaCredentialSpecName",
    "WindowsSecurityContextOptions.runAsUserName",
];

/// Returns the zero value of a field's type, or `None` if JSON writes it as null.
fn zero(field: &Field) -> Option<Value> {
    Some(match field.kind {
        FieldKind::Str | FieldKind::Bytes => json!(""),
        FieldKind::Bool => json!(false),
        FieldKind::I32 | FieldKind::I64 | FieldKind::F64 => json!(0),
        FieldKind::Msg(_) => match field.message()?.shape {
            JsonShape::Object => json!({}),
            JsonShape::Quantity => json!("0"),
            JsonShape::IntOrString => json!(0),
            _ => return None,
        },
    })
}

/// Adds the fields whose comparison differs from Go's, in `message` and below it. `embed` returns a
/// template that contains a value of the message.
fn find_differences(
    message: &Message,
    embed: &dyn Fn(Value) -> Value,
    found: &mut BTreeSet<String>,
) {
    let canonical = |value| canonical_form(&serde_json::from_value(embed(value)).unwrap());
    for field in message.json_fields() {
        let name = field.json_name;
        let Some(zero) = zero(field) else { continue };
        let equals_absence =
            |value: Value| canonical(json!({ name: value })) == canonical(json!({}));
        let is_as_in_go = match field.cardinality {
            Cardinality::Singular => equals_absence(zero) != field.is_pointer,
            Cardinality::Repeated => equals_absence(json!([])),
            Cardinality::Map => equals_absence(json!({})) && !equals_absence(json!({ "k": zero })),
        };
        if !is_as_in_go {
            found.insert(format!("{}.{name}", message.name));
        }
        if let Some(inner) = field.message().filter(|it| it.shape == JsonShape::Object) {
            let embed = |value: Value| match field.cardinality {
                Cardinality::Singular => embed(json!({ name: value })),
                Cardinality::Repeated => embed(json!({ name: [value] })),
                Cardinality::Map => embed(json!({ name: { "k": value } })),
            };
            find_differences(inner, &embed, found);
        }
    }
}

#[test]
fn zero_equals_absence_unless_the_field_is_a_pointer() {
    let table = MessageTable::get();
    let template = table.find("k8s.io.api.core.v1", "PodTemplateSpec").unwrap();
    let mut found = BTreeSet::new();
    find_differences(table.message(template), &|value| value, &mut found);
    assert_eq!(
        Vec::from_iter(found),
        POINTERS_WITHOUT_A_DISTINCT_ZERO,
        "update the lists in the controllers' template_equality.rs, or the one in this test"
    );
}
