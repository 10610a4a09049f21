//! Rules of claims, volumes, their classes and drivers.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::{Generation, OBJECT_BACK, PLAIN, Rules};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::val::{copy, is_empty, put, same, str_at};
use crate::validate::meta::label_selector;
use crate::validate::part::Part;
use crate::validate::pod::volumes::{csi_driver, is_source};
use crate::validate::{names, status, storage};

/// PersistentVolumeClaims.
pub const CLAIM: Rules = Rules {
    defaults: defaults::cluster::claim,
    prepare_create: prepare_claim,
    validate: |c, e| storage::claim_spec(&Part::of(c, "spec"), e),
    prepare_update: |c, _| same_sources(&mut c["spec"]),
    validate_update: claim_update,
    validate_status: status::cluster::persistent_volume_claim,
    ..OBJECT_BACK
};

/// PersistentVolumes.
pub const VOLUME: Rules = Rules {
    defaults: defaults::cluster::volume,
    prepare_create: |v| put(v, &["status"], json!({"phase": "Pending"})),
    validate: |v, e| storage::volume_spec(&Part::of(v, "spec"), e),
    validate_update: volume_update,
    ..OBJECT_BACK
};

/// StorageClasses.
pub const STORAGE_CLASS: Rules = Rules {
    defaults: defaults::cluster::storage_class,
    validate: storage_class,
    validate_update: |new, old, e| {
        for (field, why) in [
            ("parameters", "updates to parameters are forbidden."),
            ("provisioner", "updates to provisioner are forbidden."),
            ("reclaimPolicy", "updates to reclaimPolicy are forbidden."),
        ] {
            if !same(&new[field], &old[field]) {
                e.forbidden(&Path::new(field), why);
            }
        }
        e.immutable(&Path::new("volumeBindingMode"), &new["volumeBindingMode"], &old["volumeBindingMode"]);
    },
    ..OBJECT_BACK
};

/// CSIDrivers.
pub const CSI_DRIVER: Rules = Rules {
    generation: Generation::Spec,
    defaults: defaults::cluster::csi_driver,
    unconditional_update: false,
    validate: driver,
    validate_update: |new, old, e| {
        for (field, shown) in [("attachRequired", "attachedRequired"), ("volumeLifecycleModes", "volumeLifecycleModes")] {
            e.immutable(&Path::new("spec").child(shown), &new["spec"][field], &old["spec"][field]);
        }
    },
    ..OBJECT_BACK
};

/// CSINodes.
pub const CSI_NODE: Rules = Rules { unconditional_update: false, validate: csi_node, validate_update: csi_node_update, ..OBJECT_BACK };

/// CSIStorageCapacities.
pub const CSI_CAPACITY: Rules = Rules {
    unconditional_update: false,
    validate: capacity,
    validate_update: |new, old, e| {
        for field in ["nodeTopology", "storageClassName"] {
            e.immutable(&Path::new(field), &new[field], &old[field]);
        }
    },
    ..PLAIN
};

/// VolumeAttachments.
pub const ATTACHMENT: Rules = Rules {
    unconditional_update: false,
    delete_returns_object: true,
    validate: attachment,
    validate_update: |new, old, e| e.immutable(&Path::new("spec"), &new["spec"], &old["spec"]),
    ..PLAIN
};

/// VolumeAttributesClasses.
pub const ATTRIBUTES_CLASS: Rules = Rules {
    validate: |c, e| {
        Part::of(c, "driverName").need(e);
        let parameters = Part::of(c, "parameters");
        if is_empty(parameters.v) {
            parameters.required(e, "must contain at least one key/value pair");
        }
        parameters_fit(&parameters, e);
    },
    validate_update: |new, old, e| {
        for (field, why) in [("driverName", "updates to driverName are forbidden."), ("parameters", "updates to parameters are forbidden.")]
        {
            if !same(&new[field], &old[field]) {
                e.forbidden(&Path::new(field), why);
            }
        }
    },
    ..OBJECT_BACK
};

fn prepare_claim(claim: &mut Value) {
    put(claim, &["status"], json!({"phase": "Pending"}));
    let spec = &mut claim["spec"];
    // The old field can name two kinds of sources. Others were always dropped, and clients have come to rely on it.
    let kind = (str_at(spec, &["dataSource", "apiGroup"]), str_at(spec, &["dataSource", "kind"]));
    if spec["dataSourceRef"].is_null() && ![("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot")].contains(&kind) {
        put(spec, &["dataSource"], Value::Null);
    }
    same_sources(spec);
}

/// Both fields that name what a volume begins with say the same, but for a source in another namespace.
fn same_sources(spec: &mut Value) {
    let (old, new) = (spec["dataSource"].clone(), spec["dataSourceRef"].clone());
    if !old.is_null() && new.is_null() {
        put(spec, &["dataSourceRef"], old);
    } else if old.is_null() && !new.is_null() && str_at(&new, &["namespace"]).is_empty() {
        put(spec, &["dataSource"], new);
    }
}

const CLAIM_FORBIDDEN: &str = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";

fn claim_update(new: &Value, old: &Value, e: &mut Errors) {
    let mut rest = new["spec"].clone();
    let was = &old["spec"];
    if str_at(was, &["volumeName"]).is_empty() {
        copy(&mut rest, was, &["volumeName"]);
    }
    if was["storageClassName"].is_null() {
        // A claim that was made before there was a default class may be given one.
        copy(&mut rest, was, &["storageClassName"]);
    }
    if new["status"]["phase"] == "Bound" {
        copy(&mut rest, was, &["volumeAttributesClassName"]);
        copy(&mut rest, was, &["resources", "requests", "storage"]);
    }
    let path = Path::new("spec");
    if !same(&rest, was) {
        let mut text = format!("{CLAIM_FORBIDDEN}\n");
        crate::validate::pod::diff("spec", &rest, was, &mut text);
        e.forbidden(&path, text);
    }
    let amount = |v: &Value| v.as_str().and_then(|s| crate::quantity::Quantity::parse(s).ok());
    let request = |v: &Value| amount(&v["resources"]["requests"]["storage"]);
    // After an enlargement that failed a claim may ask for less, but not for less than it has.
    let floor = amount(&old["status"]["capacity"]["storage"]);
    if let (Some(n), Some(o)) = (request(&new["spec"]), request(was))
        && n < o
        && floor.is_none_or(|f| n <= f)
    {
        let path = path.child("resources").child("requests").child("storage");
        e.forbidden(&path, "field can not be less than status.capacity");
    }
    // A class can be withdrawn until it has been applied to the volume.
    let class = &new["spec"]["volumeAttributesClassName"];
    let is_applied = old["status"]["currentVolumeAttributesClassName"].is_string();
    if is_applied && *class != was["volumeAttributesClassName"] && class.as_str().is_none_or(str::is_empty) {
        let to = if class.is_null() { "nil" } else { "empty string" };
        let why = format!("update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil");
        e.forbidden(&path.child("volumeAttributesClassName"), why);
    }
}

fn source(spec: &Value) -> Value {
    let mut source: Map<String, Value> =
        spec.as_object().into_iter().flatten().filter(|(k, _)| is_source(k)).map(|(k, v)| (k.clone(), v.clone())).collect();
    if let Some(Value::Object(csi)) = source.get_mut("csi") {
        csi.remove("controllerExpandSecretRef");
    }
    Value::Object(source)
}

fn volume_update(new: &Value, old: &Value, e: &mut Errors) {
    let (n, o) = (&new["spec"], &old["spec"]);
    // A driver may get the secret for enlargements later.
    let secret = |v: &Value| v["csi"]["controllerExpandSecretRef"].clone();
    if !same(&source(n), &source(o)) || (!secret(o).is_null() && !same(&secret(n), &secret(o))) {
        let mut text = "spec.persistentvolumesource is immutable after creation\n".to_string();
        crate::validate::pod::diff("spec", &source(n), &source(o), &mut text);
        e.forbidden(&Path::new("spec.persistentvolumesource"), text);
    }
    e.immutable(&Path::new("volumeMode"), &n["volumeMode"], &o["volumeMode"]);
    if !o["nodeAffinity"].is_null() && !same(&n["nodeAffinity"], &o["nodeAffinity"]) {
        let why = "field is immutable, except for updating from beta label to GA";
        e.invalid(&Path::new("nodeAffinity"), n["nodeAffinity"].clone(), why);
    }
    if o["volumeAttributesClassName"].is_string() && n["volumeAttributesClassName"].is_null() {
        e.forbidden(&Path::new("spec.volumeAttributesClassName"), "update from non-nil value to nil is forbidden");
    }
}

/// Parameters of a class, all together.
const PARAMETERS: usize = 512;
const PARAMETERS_BYTES: usize = 256 * 1024;

fn parameters_fit(parameters: &Part<'_>, e: &mut Errors) {
    let Some(all) = parameters.map() else { return };
    if all.len() > PARAMETERS {
        e.too_long(&parameters.path, PARAMETERS);
    }
    if all.contains_key("") {
        e.invalid(&parameters.path, "", "field can not be empty.");
    }
    if all.iter().map(|(k, v)| k.len() + v.as_str().map_or(0, str::len)).sum::<usize>() > PARAMETERS_BYTES {
        e.too_long(&parameters.path, PARAMETERS_BYTES);
    }
}

fn storage_class(c: &Value, e: &mut Errors) {
    let provisioner = Part::of(c, "provisioner");
    provisioner.need_form(e, |name| names::qualified_name(&name.to_lowercase()));
    parameters_fit(&Part::of(c, "parameters"), e);
    Part::of(c, "reclaimPolicy").one_of_if_set(e, &["Delete", "Retain"]);
    Part::of(c, "volumeBindingMode").one_of(e, &["Immediate", "WaitForFirstConsumer"]);
    for term in Part::of(c, "allowedTopologies").items() {
        let mut seen = BTreeSet::new();
        for r in term.get("matchLabelExpressions").items() {
            let (key, values) = (r.get("key"), r.get("values"));
            if values.list().is_empty() {
                values.required(e, "");
            }
            values.items().enumerate().filter(|(i, v)| values.list()[..*i].contains(v.v)).for_each(|(_, v)| v.duplicate(e));
            key.must(e, names::qualified_name);
            if !seen.insert(key.text()) {
                key.duplicate(e);
            }
        }
    }
}

fn driver(d: &Value, e: &mut Errors) {
    let name = Part::new(&d["metadata"]["name"], Path::new("metadata.name"));
    csi_driver(&name, e);
    let spec = Part::of(d, "spec");
    for field in ["attachRequired", "podInfoOnMount", "storageCapacity"] {
        if !spec.get(field).is_set() {
            spec.get(field).required(e, "");
        }
    }
    spec.get("fsGroupPolicy").one_of_if_set(e, &["File", "None", "ReadWriteOnceWithFSType"]);
    let mut seen = BTreeSet::new();
    for token in spec.get("tokenRequests").items() {
        let (audience, seconds) = (token.get("audience"), token.get("expirationSeconds"));
        if !seen.insert(audience.text()) {
            e.duplicate(&audience.path, audience.text());
            continue;
        }
        match seconds.int() {
            Some(n) if n < 600 => seconds.invalid(e, "may not specify a duration less than 10 minutes"),
            Some(n) if n > 1 << 32 => seconds.invalid(e, "may not specify a duration larger than 2^32 seconds"),
            _ => {}
        }
    }
    let in_secrets = spec.get("serviceAccountTokenInSecrets");
    if in_secrets.is_set() && seen.is_empty() {
        in_secrets.invalid(e, "serviceAccountTokenInSecrets is set but no tokenRequests are specified");
    }
    let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
    if period.int().is_some_and(|seconds| seconds < 10) {
        period.invalid(e, "must be greater than or equal to 10 seconds");
    }
    for mode in spec.get("volumeLifecycleModes").items() {
        Part::new(mode.v, spec.path.child("volumeLifecycleModes")).one_of(e, &["Ephemeral", "Persistent"]);
    }
}

/// The longest id that a node can have with a driver.
const NODE_ID_BYTES: usize = 192;

fn csi_node(n: &Value, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for d in Part::of(n, "spec").get("drivers").items() {
        let (name, id, count) = (d.get("name"), d.get("nodeID"), d.get("allocatable").get("count"));
        csi_driver(&name, e);
        if id.need(e) && id.text().len() > NODE_ID_BYTES {
            id.invalid(e, format!("must be {NODE_ID_BYTES} characters or less"));
        }
        count.non_negative(e);
        if !seen.insert(name.text()) {
            name.duplicate(e);
        }
        for key in d.get("topologyKeys").items() {
            names::qualified_name(key.text()).into_iter().for_each(|why| e.invalid(&d.path, key.text(), why));
        }
    }
}

/// What a driver has said of a node stays until the driver goes.
fn csi_node_update(new: &Value, old: &Value, e: &mut Errors) {
    let drivers = Part::of(new, "spec").get("drivers");
    let old_drivers: BTreeMap<&str, &Value> = Part::of(old, "spec").get("drivers").items().map(|o| (o.get("name").text(), o.v)).collect();
    let mut seen = BTreeSet::new();
    for d in drivers.items().filter(|d| seen.insert(d.get("name").text())) {
        let before = old_drivers.get(d.get("name").text());
        let strip = |v: &Value| {
            let mut v = v.clone();
            crate::val::take(&mut v, &["allocatable"]);
            v
        };
        if before.is_some_and(|o| !same(&strip(o), &strip(d.v))) {
            e.invalid(&drivers.path, d.v.clone(), "field is immutable");
        }
    }
}

fn capacity(c: &Value, e: &mut Errors) {
    Part::of(c, "storageClassName").must(e, names::dns1123_subdomain);
    label_selector(&c["nodeTopology"], &Path::new("nodeTopology"), e);
    for field in ["capacity", "maximumVolumeSize"] {
        Part::of(c, field).non_negative_quantity(e);
    }
}

fn attachment(a: &Value, e: &mut Errors) {
    let spec = Part::of(a, "spec");
    csi_driver(&spec.get("attacher"), e);
    spec.get("nodeName").must(e, names::dns1123_subdomain);
    let (name, inline) = (spec.get("source").get("persistentVolumeName"), spec.get("source").get("inlineVolumeSpec"));
    match (name.is_set(), inline.is_set()) {
        (false, false) => spec.get("source").required(e, "must specify exactly one of inlineVolumeSpec and persistentVolumeName"),
        (true, true) => spec.get("source").forbidden(e, "must specify exactly one of inlineVolumeSpec and persistentVolumeName"),
        (true, false) if name.text().is_empty() => name.required(e, "must specify non empty persistentVolumeName"),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_class_of_a_pvc_can_be_withdrawn_until_it_is_applied() {
        let errors = |status: Value| {
            let mut errors = Errors::default();
            let old = json!({"spec": {"volumeAttributesClassName": "gold"}, "status": status});
            claim_update(&json!({"spec": {}, "status": status}), &old, &mut errors);
            errors.0.len()
        };
        assert_eq!(errors(json!({"phase": "Bound"})), 0);
        assert_eq!(errors(json!({"phase": "Bound", "currentVolumeAttributesClassName": "gold"})), 1);
    }
}
