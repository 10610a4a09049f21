//! Strategies and validation for storage kinds: PVCs, PVs, StorageClasses, VolumeAttributesClasses,
//! VolumeAttachments and the CSI objects.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::{Map, Value, json};

use super::{DEFAULT_STRATEGY, GenerationPolicy, RETURNS_DELETED_OBJECT, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{copy_at, is_semantically_empty, list_mut, semantic_eq, set_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::pod::formats::validate_in_tree_source;
use crate::validation::pod::volumes::{is_pv_source, validate_csi_driver_name};
use crate::validation::pv::{validate_inline_pv_spec, validate_pv_spec};
use crate::validation::pvc::validate_pvc_spec;
use crate::validation::{names, status};

pub const PVC: Strategy = Strategy {
    defaults: defaults::cluster::default_pvc,
    prepare_create: prepare_pvc_create,
    validate: |pvc, errors| validate_pvc_spec(&FieldValue::from_field(pvc, "spec"), errors),
    prepare_update: |pvc, old| {
        if old["spec"]["dataSource"].is_null() {
            drop_unsupported_data_source(&mut pvc["spec"]);
        }
        normalize_data_sources(&mut pvc["spec"]);
    },
    validate_update: validate_pvc_update,
    validate_status: status::cluster::validate_pvc_status,
    ..RETURNS_DELETED_OBJECT
};

pub const PV: Strategy = Strategy {
    defaults: defaults::cluster::default_pv,
    prepare_create: |pv| {
        let now = &pv["metadata"]["creationTimestamp"];
        let status = json!({"phase": "Pending", "lastPhaseTransitionTime": now});
        set_at(pv, &["status"], status);
    },
    validate: |pv, errors| {
        let spec = FieldValue::from_field(pv, "spec");
        validate_pv_spec(&spec, errors);
        validate_in_tree_source(&spec, str_at(pv, &["metadata", "name"]), errors);
    },
    validate_update: validate_pv_update,
    ..RETURNS_DELETED_OBJECT
};

pub const STORAGE_CLASS: Strategy = Strategy {
    defaults: defaults::cluster::default_storage_class,
    validate: validate_storage_class,
    validate_update: |new, old, errors| {
        for (field, detail) in [
            ("parameters", "updates to parameters are forbidden."),
            ("provisioner", "updates to provisioner are forbidden."),
            ("reclaimPolicy", "updates to reclaimPolicy are forbidden."),
        ] {
            if !semantic_eq(&new[field], &old[field]) {
                errors.forbidden(&Path::new(field), detail);
            }
        }
        errors.immutable(
            &Path::new("volumeBindingMode"),
            &new["volumeBindingMode"],
            &old["volumeBindingMode"],
        );
    },
    ..RETURNS_DELETED_OBJECT
};

pub const CSI_DRIVER: Strategy = Strategy {
    generation: GenerationPolicy::SpecFromZero,
    defaults: defaults::cluster::default_csi_driver,
    allow_unconditional_update: false,
    validate: validate_csi_driver,
    validate_update: |new, old, errors| {
        for (field, reported_field) in [
            ("attachRequired", "attachedRequired"),
            ("volumeLifecycleModes", "volumeLifecycleModes"),
        ] {
            errors.immutable(
                &Path::new("spec").child(reported_field),
                &new["spec"][field],
                &old["spec"][field],
            );
        }
    },
    ..RETURNS_DELETED_OBJECT
};

pub const CSI_NODE: Strategy = Strategy {
    allow_unconditional_update: false,
    validate: validate_csi_node,
    validate_update: validate_csi_node_update,
    ..RETURNS_DELETED_OBJECT
};

pub const CSI_STORAGE_CAPACITY: Strategy = Strategy {
    allow_unconditional_update: false,
    validate: validate_csi_storage_capacity,
    validate_update: |new, old, errors| {
        for field in ["nodeTopology", "storageClassName"] {
            errors.immutable(&Path::new(field), &new[field], &old[field]);
        }
    },
    ..DEFAULT_STRATEGY
};

pub const VOLUME_ATTACHMENT: Strategy = Strategy {
    allow_unconditional_update: false,
    return_deleted_object: true,
    validate: validate_volume_attachment,
    validate_status: |new, _, errors| {
        let status = FieldValue::from_field(new, "status");
        for field in ["attachError", "detachError"] {
            status
                .get(field)
                .get("errorCode")
                .check_non_negative(errors);
        }
    },
    validate_update: |new, old, errors| {
        errors.immutable(&Path::new("spec"), &new["spec"], &old["spec"])
    },
    ..DEFAULT_STRATEGY
};

pub const VOLUME_ATTRIBUTES_CLASS: Strategy = Strategy {
    validate: |class, errors| {
        FieldValue::from_field(class, "driverName")
            .check_required_format(errors, |name| names::qualified_name(&name.to_lowercase()));
        let parameters = FieldValue::from_field(class, "parameters");
        if is_semantically_empty(parameters.value) {
            parameters.required(errors, "must contain at least one key/value pair");
        }
        validate_parameters(&parameters, errors);
    },
    validate_update: |new, old, errors| {
        for (field, detail) in [
            ("driverName", "updates to driverName are forbidden."),
            ("parameters", "updates to parameters are forbidden."),
        ] {
            if !semantic_eq(&new[field], &old[field]) {
                errors.forbidden(&Path::new(field), detail);
            }
        }
    },
    ..RETURNS_DELETED_OBJECT
};

fn prepare_pvc_create(pvc: &mut Value) {
    set_at(pvc, &["status"], json!({"phase": "Pending"}));
    drop_unsupported_data_source(&mut pvc["spec"]);
    normalize_data_sources(&mut pvc["spec"]);
}

/// Maintains `lastPhaseTransitionTime` in a PV's new status, unless the client has set a time.
pub(crate) fn set_phase_transition_time(pv: &mut Value, old: &Value, now: &str) {
    const PATH: &[&str] = &["status", "lastPhaseTransitionTime"];
    if str_at(pv, PATH).is_empty() {
        copy_at(pv, old, PATH);
    }
    if pv["status"]["phase"] != old["status"]["phase"] && str_at(pv, PATH) == str_at(old, PATH) {
        set_at(pv, PATH, json!(now));
    }
}

fn drop_unsupported_data_source(spec: &mut Value) {
    // The older `dataSource` field supports only PVCs and VolumeSnapshots. Other kinds have always
    // been dropped silently, and clients rely on that.
    let kind = (
        str_at(spec, &["dataSource", "apiGroup"]),
        str_at(spec, &["dataSource", "kind"]),
    );
    if spec["dataSourceRef"].is_null()
        && ![
            ("", "PersistentVolumeClaim"),
            ("snapshot.storage.k8s.io", "VolumeSnapshot"),
        ]
        .contains(&kind)
    {
        set_at(spec, &["dataSource"], Value::Null);
    }
}

/// Copies whichever of `dataSource` and `dataSourceRef` is set to the other, unless the source is
/// in another namespace.
fn normalize_data_sources(spec: &mut Value) {
    let data_source = spec["dataSource"].clone();
    let data_source_ref = spec["dataSourceRef"].clone();
    if !data_source.is_null() && data_source_ref.is_null() {
        set_at(spec, &["dataSourceRef"], data_source);
    } else if data_source.is_null()
        && !data_source_ref.is_null()
        && str_at(&data_source_ref, &["namespace"]).is_empty()
    {
        set_at(spec, &["dataSource"], data_source_ref);
    }
}

const IMMUTABLE_PVC_SPEC_MSG: &str = "spec is immutable after creation except resources.requests \
    and volumeAttributesClassName for bound claims";

fn validate_pvc_update(new: &Value, old: &Value, errors: &mut Errors) {
    let mut masked_spec = new["spec"].clone();
    // An imported PVC can be older than `dataSourceRef`.
    let mut old_spec = old["spec"].clone();
    normalize_data_sources(&mut old_spec);
    let old_spec = &old_spec;
    if str_at(old_spec, &["volumeName"]).is_empty() {
        copy_at(&mut masked_spec, old_spec, &["volumeName"]);
    }
    if validate_class_annotation_update(new, old, errors) {
        // A PVC that was created before a default StorageClass existed can be assigned one later.
        copy_at(&mut masked_spec, old_spec, &["storageClassName"]);
    }
    if new["status"]["phase"] == "Bound" {
        copy_at(&mut masked_spec, old_spec, &["volumeAttributesClassName"]);
        copy_at(
            &mut masked_spec,
            old_spec,
            &["resources", "requests", "storage"],
        );
    }
    let path = Path::new("spec");
    if !semantic_eq(&masked_spec, old_spec) {
        let mut message = format!("{IMMUTABLE_PVC_SPEC_MSG}\n");
        crate::validation::pod::write_diff("spec", &masked_spec, old_spec, &mut message);
        errors.forbidden(&path, message);
    }
    let parse_quantity = |v: &Value| {
        v.as_str()
            .and_then(|s| crate::quantity::Quantity::parse(s).ok())
    };
    let storage_request = |v: &Value| parse_quantity(&v["resources"]["requests"]["storage"]);
    // After a failed expansion the request can be lowered, but it must stay above the current
    // capacity.
    let current_capacity = parse_quantity(&old["status"]["capacity"]["storage"]);
    if let (Some(new_request), Some(old_request)) =
        (storage_request(&new["spec"]), storage_request(old_spec))
        && new_request < old_request
        && current_capacity.is_some_and(|f| new_request <= f)
    {
        let path = path.child("resources").child("requests").child("storage");
        errors.forbidden(&path, "field can not be less than status.capacity");
    }
    // A VolumeAttributesClass can be removed until it has been applied to the volume.
    let class = &new["spec"]["volumeAttributesClassName"];
    let is_applied = old["status"]["currentVolumeAttributesClassName"].is_string();
    if is_applied
        && *class != old_spec["volumeAttributesClassName"]
        && class.as_str().is_none_or(str::is_empty)
    {
        let cleared_value = if class.is_null() {
            "nil"
        } else {
            "empty string"
        };
        let detail = format!(
            "update to {cleared_value} is forbidden when status.currentVolumeAttributesClassName \
             is not nil"
        );
        errors.forbidden(&path.child("volumeAttributesClassName"), detail);
    }
}

/// Checks that the deprecated class annotation of a PVC is unchanged, or has moved to the spec.
/// Returns whether the update may set `storageClassName`.
fn validate_class_annotation_update(new: &Value, old: &Value, errors: &mut Errors) -> bool {
    const KEY: &str = "volume.beta.kubernetes.io/storage-class";
    let [class, old_class] = [new, old].map(|pvc| str_at(pvc, &["metadata", "annotations", KEY]));
    let may_set = old["spec"]["storageClassName"].is_null()
        && (old_class.is_empty() || new["spec"]["storageClassName"] == old_class);
    let has_moved = may_set && class.is_empty();
    if class != old_class && !has_moved {
        errors.invalid(
            &Path::new("metadata.annotations").child(KEY),
            class,
            "field is immutable",
        );
    }
    may_set
}

/// Returns whether a PV's node affinity is unchanged, apart from beta labels that became stable.
fn is_same_node_affinity(new: &Value, old: &Value) -> bool {
    let mut upgraded = old.clone();
    let terms = list_mut(&mut upgraded, &["required", "nodeSelectorTerms"]);
    for (i, term) in terms.iter_mut().enumerate() {
        for (j, requirement) in list_mut(term, &["matchExpressions"]).iter_mut().enumerate() {
            let stable = match str_at(requirement, &["key"]) {
                "beta.kubernetes.io/arch" => "kubernetes.io/arch",
                "beta.kubernetes.io/instance-type" => "node.kubernetes.io/instance-type",
                "beta.kubernetes.io/os" => "kubernetes.io/os",
                "failure-domain.beta.kubernetes.io/region" => "topology.kubernetes.io/region",
                "failure-domain.beta.kubernetes.io/zone" => "topology.kubernetes.io/zone",
                _ => continue,
            };
            if new["required"]["nodeSelectorTerms"][i]["matchExpressions"][j]["key"] == stable {
                requirement["key"] = json!(stable);
            }
        }
    }
    semantic_eq(new, &upgraded)
}

/// Returns the volume source of a PV spec, without `csi.controllerExpandSecretRef`.
fn immutable_volume_source(spec: &Value) -> Value {
    let mut source: Map = spec
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(k, _)| is_pv_source(k))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    if let Some(Value::Object(csi)) = source.get_mut("csi") {
        csi.remove("controllerExpandSecretRef");
    }
    Value::Object(source)
}

fn validate_pv_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    // `controllerExpandSecretRef` can be set later if it was unset.
    let expand_secret = |v: &Value| v["csi"]["controllerExpandSecretRef"].clone();
    if !semantic_eq(
        &immutable_volume_source(new_spec),
        &immutable_volume_source(old_spec),
    ) || (!expand_secret(old_spec).is_null()
        && !semantic_eq(&expand_secret(new_spec), &expand_secret(old_spec)))
    {
        let mut message = "spec.persistentvolumesource is immutable after creation\n".to_string();
        crate::validation::pod::write_diff(
            "spec",
            &immutable_volume_source(new_spec),
            &immutable_volume_source(old_spec),
            &mut message,
        );
        errors.forbidden(&Path::new("spec.persistentvolumesource"), message);
    }
    errors.immutable(
        &Path::new("volumeMode"),
        &new_spec["volumeMode"],
        &old_spec["volumeMode"],
    );
    if !old_spec["nodeAffinity"].is_null()
        && !is_same_node_affinity(&new_spec["nodeAffinity"], &old_spec["nodeAffinity"])
    {
        let detail = "field is immutable, except for updating from beta label to GA";
        errors.invalid(
            &Path::new("nodeAffinity"),
            new_spec["nodeAffinity"].clone(),
            detail,
        );
    }
    if old_spec["volumeAttributesClassName"].is_string()
        && new_spec["volumeAttributesClassName"].is_null()
    {
        errors.forbidden(
            &Path::new("spec.volumeAttributesClassName"),
            "update from non-nil value to nil is forbidden",
        );
    }
}

/// Limits for all the parameters of one class together.
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_BYTES: usize = 256 * 1024;

fn validate_parameters(parameters: &FieldValue<'_>, errors: &mut Errors) {
    let Some(entries) = parameters.map() else {
        return;
    };
    if entries.len() > MAX_PARAMETERS {
        errors.too_long(&parameters.path, MAX_PARAMETERS);
    }
    if entries.contains_key("") {
        errors.invalid(&parameters.path, "", "field can not be empty.");
    }
    if entries
        .iter()
        .map(|(k, v)| k.len() + v.as_str().map_or(0, str::len))
        .sum::<usize>()
        > MAX_PARAMETERS_BYTES
    {
        errors.too_long(&parameters.path, MAX_PARAMETERS_BYTES);
    }
}

fn validate_storage_class(class: &Value, errors: &mut Errors) {
    let provisioner = FieldValue::from_field(class, "provisioner");
    provisioner.check_required_format(errors, |name| names::qualified_name(&name.to_lowercase()));
    validate_parameters(&FieldValue::from_field(class, "parameters"), errors);
    if class["reclaimPolicy"] != "" {
        FieldValue::from_field(class, "reclaimPolicy")
            .check_one_of_if_set(errors, &["Delete", "Retain"]);
    }
    FieldValue::from_field(class, "volumeBindingMode")
        .check_one_of(errors, &["Immediate", "WaitForFirstConsumer"]);
    // Upstream reports an empty term as a duplicate, too.
    let mut terms = BTreeSet::from([BTreeMap::new()]);
    for term in FieldValue::from_field(class, "allowedTopologies").items() {
        let mut seen = BTreeMap::new();
        for requirement in term.get("matchLabelExpressions").items() {
            let key = requirement.get("key");
            let values = requirement.get("values");
            if values.list().is_empty() {
                values.required(errors, "");
            }
            values
                .items()
                .enumerate()
                .filter(|(i, v)| values.list()[..*i].contains(v.value))
                .for_each(|(_, v)| v.duplicate(errors));
            key.check_format(errors, names::qualified_name);
            let values = BTreeSet::from_iter(values.items().map(|value| value.text()));
            if seen.insert(key.text(), values).is_some() {
                key.duplicate(errors);
            }
        }
        if !terms.insert(seen) {
            errors.duplicate(&term.path.child("matchLabelExpressions"), "");
        }
    }
}

fn validate_csi_driver(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    for field in ["attachRequired", "podInfoOnMount", "storageCapacity"] {
        if !spec.get(field).is_set() {
            spec.get(field).required(errors, "");
        }
    }
    spec.get("fsGroupPolicy")
        .check_one_of_if_set(errors, &["File", "None", "ReadWriteOnceWithFSType"]);
    let mut seen = BTreeSet::new();
    for token in spec.get("tokenRequests").items() {
        let audience = token.get("audience");
        let seconds = token.get("expirationSeconds");
        if !seen.insert(audience.text()) {
            errors.duplicate(&audience.path, audience.text());
            continue;
        }
        match seconds.int() {
            Some(n) if n < 600 => {
                seconds.invalid(errors, "may not specify a duration less than 10 minutes")
            }
            Some(n) if n > 1 << 32 => seconds.invalid(
                errors,
                "may not specify a duration larger than 2^32 seconds",
            ),
            _ => {}
        }
    }
    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && seen.is_empty() {
        in_secrets.invalid(
            errors,
            "serviceAccountTokenInSecrets is set but no tokenRequests are specified",
        );
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < 10) {
        period.invalid(errors, "must be greater than or equal to 10 seconds");
    }
    for mode in spec.get("volumeLifecycleModes").items() {
        FieldValue::new(mode.value, spec.path.child("volumeLifecycleModes"))
            .check_one_of(errors, &["Ephemeral", "Persistent"]);
    }
}

/// Maximum length of the ID that a CSI driver assigns to a node.
const MAX_NODE_ID_BYTES: usize = 256;

fn validate_csi_node(object: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for entry in FieldValue::from_field(object, "spec")
        .get("drivers")
        .items()
    {
        let name = entry.get("name");
        let id = entry.get("nodeID");
        let count = entry.get("allocatable").get("count");
        validate_csi_driver_name(&name, errors);
        if id.check_required(errors) && id.text().len() > MAX_NODE_ID_BYTES {
            id.invalid(
                errors,
                format!("must be {MAX_NODE_ID_BYTES} characters or less"),
            );
        }
        count.check_non_negative(errors);
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        for key in entry.get("topologyKeys").items() {
            names::qualified_name(key.text())
                .into_iter()
                .for_each(|detail| errors.invalid(&entry.path, key.text(), detail));
        }
    }
}

/// Validates that a driver's entry in a CSINode is immutable, except for `allocatable`, until the
/// driver is removed.
fn validate_csi_node_update(new: &Value, old: &Value, errors: &mut Errors) {
    let drivers = FieldValue::from_field(new, "spec").get("drivers");
    let old_drivers: BTreeMap<&str, &Value> = FieldValue::from_field(old, "spec")
        .get("drivers")
        .items()
        .map(|o| (o.get("name").text(), o.value))
        .collect();
    let mut seen = BTreeSet::new();
    for entry in drivers
        .items()
        .filter(|entry| seen.insert(entry.get("name").text()))
    {
        let old_entry = old_drivers.get(entry.get("name").text());
        let without_allocatable = |v: &Value| {
            let mut v = v.clone();
            crate::json::remove_at(&mut v, &["allocatable"]);
            v
        };
        if old_entry.is_some_and(|o| {
            !semantic_eq(&without_allocatable(o), &without_allocatable(entry.value))
        }) {
            errors.invalid(&drivers.path, entry.value.clone(), "field is immutable");
        }
    }
}

fn validate_csi_storage_capacity(object: &Value, errors: &mut Errors) {
    FieldValue::from_field(object, "storageClassName")
        .check_format(errors, names::dns1123_subdomain);
    validate_label_selector(&object["nodeTopology"], &Path::new("nodeTopology"), errors);
    for field in ["capacity", "maximumVolumeSize"] {
        FieldValue::from_field(object, field).check_non_negative_quantity(errors);
    }
}

fn validate_volume_attachment(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    validate_csi_driver_name(&spec.get("attacher"), errors);
    spec.get("nodeName")
        .check_format(errors, names::dns1123_subdomain);
    let name = spec.get("source").get("persistentVolumeName");
    let inline = spec.get("source").get("inlineVolumeSpec");
    match (name.is_set(), inline.is_set()) {
        (false, false) => spec.get("source").required(
            errors,
            "must specify exactly one of inlineVolumeSpec and persistentVolumeName",
        ),
        (true, true) => spec.get("source").forbidden(
            errors,
            "must specify exactly one of inlineVolumeSpec and persistentVolumeName",
        ),
        (true, false) if name.text().is_empty() => {
            name.required(errors, "must specify non empty persistentVolumeName")
        }
        (true, false) => name.check_format(errors, names::dns1123_subdomain),
        (false, true) => validate_inline_pv_spec(&inline, errors),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pvc_attributes_class_can_be_removed_until_applied() {
        let errors = |status: Value| {
            let mut errors = Errors::default();
            let old = json!({"spec": {"volumeAttributesClassName": "gold"}, "status": status});
            validate_pvc_update(&json!({"spec": {}, "status": status}), &old, &mut errors);
            errors.0.len()
        };
        assert_eq!(errors(json!({"phase": "Bound"})), 0);
        assert_eq!(
            errors(json!({"phase": "Bound", "currentVolumeAttributesClassName": "gold"})),
            1
        );
    }
}
