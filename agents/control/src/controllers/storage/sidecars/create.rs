//! From a claim and its class to the request for a volume, and from the driver's answer to the volume's object.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, SecretReference};
use k8s_openapi::api::storage::v1::StorageClass;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::call::{Answer, Call, FINALIZER, Map, Verb};
use super::route;
use crate::controllers::storage::matching::allows;
use crate::controllers::storage::words::{PROVISIONED_BY, SELECTED_NODE, asked, class_of, csi, is_bound, is_for, size, volume_name};
use crate::kind::Kind;
use crate::meta;
use crate::schedule::resources::show;
use crate::world::World;

/// Parameters that begin so are not the driver's.
const RESERVED: &str = "csi.storage.k8s.io/";
/// Secrets that a class names, and their fields in a volume.
const SECRETS: [(&str, &str); 5] = [
    ("controller-publish", "controllerPublishSecretRef"),
    ("controller-expand", "controllerExpandSecretRef"),
    ("node-stage", "nodeStageSecretRef"),
    ("node-publish", "nodePublishSecretRef"),
    ("node-expand", "nodeExpandSecretRef"),
];
/// Annotations of a volume: name and namespace of the secret with which it was made. Its class may be gone when it is deleted.
const MADE_WITH: [&str; 2] =
    ["volume.kubernetes.io/provisioner-deletion-secret-name", "volume.kubernetes.io/provisioner-deletion-secret-namespace"];

/// The name of the volume that is made for a claim, also to the driver: asked twice, it makes one.
pub(super) fn name_for(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", meta::uid(&claim.metadata))
}

/// The secret for making and deleting a volume.
pub(super) fn secret_of(volume: &PersistentVolume) -> Option<SecretReference> {
    let [name, namespace] = MADE_WITH.map(|key| meta::annotation(&volume.metadata, key).filter(|v| !v.is_empty()).map(str::to_owned));
    name.is_some().then_some(SecretReference { name, namespace })
}

/// Takes name and namespace of a secret out of the parameters.
fn take_secret(parameters: &mut Map, use_: &str, claim: &PersistentVolumeClaim) -> Result<Option<[String; 2]>, String> {
    let fill = |text: String| text.replace("${pv.name}", &name_for(claim)).replace("${pvc.namespace}", meta::namespace(&claim.metadata));
    match ["name", "namespace"].map(|part| parameters.remove(&format!("{RESERVED}{use_}-secret-{part}")).map(fill)) {
        [None, None] => Ok(None),
        [Some(name), Some(namespace)] => {
            // Whoever names a claim must not choose the namespace by it.
            let both = [name.replace("${pvc.name}", meta::name(&claim.metadata)), namespace];
            match both.iter().find(|text| text.contains("${")) {
                Some(text) => Err(format!("{text:?}: only ${{pv.name}}, ${{pvc.namespace}} and, in a name, ${{pvc.name}} are filled in")),
                None => Ok(Some(both)),
            }
        }
        _ => Err(format!("the parameters {RESERVED}{use_}-secret-name and -namespace go together")),
    }
}

/// The volume as far as it is known beforehand, and the parameters that are left for the driver.
fn draft(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<(PersistentVolume, Map), String> {
    let (about, spec, mut parameters) =
        (&claim.metadata, claim.spec.clone().unwrap_or_default(), class.parameters.clone().unwrap_or_default());
    if spec.selector.is_some() || spec.volume_attributes_class_name.is_some_and(|name| !name.is_empty()) {
        return Err("a claim with a selector or a volumeAttributesClassName gets no new volume".into());
    }
    let file_system = parameters.remove(&format!("{RESERVED}fstype")).filter(|_| spec.volume_mode.as_deref() != Some("Block"));
    let mut source = json!({ "driver": class.provisioner, "fsType": file_system });
    for (use_, field) in SECRETS {
        source[field] =
            json!(take_secret(&mut parameters, use_, claim)?.map(|[name, namespace]| json!({ "name": name, "namespace": namespace })));
    }
    let mut annotations = json!({ PROVISIONED_BY: class.provisioner });
    for (key, value) in MADE_WITH.into_iter().zip(take_secret(&mut parameters, "provisioner", claim)?.into_iter().flatten()) {
        annotations[key] = json!(value);
    }
    if let Some(unknown) = parameters.keys().find(|key| key.starts_with(RESERVED)) {
        return Err(format!("unknown parameter {unknown:?} of the class"));
    }
    let volume = json!({
        "metadata": { "name": name_for(claim), "annotations": annotations, "finalizers": [FINALIZER] },
        "spec": {
            "accessModes": spec.access_modes, "volumeMode": spec.volume_mode, "csi": source,
            "capacity": { "storage": spec.resources.and_then(|r| r.requests?.remove("storage")) },
            "claimRef": { "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": about.namespace, "name": about.name, "uid": about.uid },
            "storageClassName": class.metadata.name, "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
        },
    });
    Ok((serde_json::from_value(volume).map_err(|e| e.to_string())?, parameters))
}

/// The handle of the volume whose data the claim wants to begin with.
fn original(world: &World, claim: &PersistentVolumeClaim, driver: &str) -> Result<Option<String>, String> {
    let Some(spec) = claim.spec.as_ref().filter(|s| s.data_source.is_some() || s.data_source_ref.is_some()) else { return Ok(None) };
    let source = spec.data_source.as_ref().filter(|source| source.kind == "PersistentVolumeClaim");
    let name = &source.ok_or("only another claim can be a dataSource: for snapshots, run the driver with its own sidecars")?.name;
    let other = world.claims.get(&ObjectKey::new(meta::namespace(&claim.metadata), name)).filter(|other| is_bound(other));
    let volume = other.and_then(|other| world.volumes.get(&ObjectKey::new("", volume_name(other))).filter(|volume| is_for(volume, other)));
    let fits = volume.filter(|volume| size(volume) <= asked(claim)).and_then(|volume| csi(volume)).filter(|csi| csi.driver == driver);
    let why = || format!("claim {name:?} must be bound to a volume of driver {driver} that is no larger than its clone");
    Ok(Some(fits.ok_or_else(why)?.volume_handle.clone()))
}

/// The call that makes a claim's volume, or why none can.
pub(super) fn call(world: &World, claim: &PersistentVolumeClaim, driver: &str) -> Result<Call, String> {
    let class = world.storage_classes.get(&ObjectKey::new("", class_of(claim))).filter(|class| class.provisioner == driver);
    let class = class.ok_or_else(|| format!("there is no class {:?} of driver {driver}", class_of(claim)))?;
    let ((volume, parameters), name) = (draft(claim, class)?, name_for(claim));
    let allowed: Vec<Map> = route::hosts(world, driver, &name)
        .into_iter()
        .filter(|node| allows(class, node))
        .filter_map(|node| route::place(world, node, driver))
        .collect();
    let best = match meta::annotation(&claim.metadata, SELECTED_NODE) {
        Some(selected) => route::place(world, world.node(selected).ok_or_else(|| format!("node {selected} is gone"))?, driver),
        None => allowed.first().cloned(),
    };
    let mut nodes = route::nodes(world, driver, &name, |node| route::place(world, node, driver) == best);
    nodes.retain(|_| best.is_some());
    let others: BTreeSet<Map> = allowed.into_iter().filter(|place| Some(place) != best.as_ref()).collect();
    let places = best.into_iter().chain(others).filter(|place| !place.is_empty()).collect();
    let verb = Verb::Create { parameters, places, clone_of: original(world, claim, driver)? };
    Ok(Call {
        kind: Kind::PersistentVolumeClaim,
        about: claim.metadata.clone(),
        nodes,
        secret: secret_of(&volume),
        volume: Arc::new(volume),
        verb,
    })
}

/// So many bytes, as a capacity.
pub(super) fn capacity(bytes: i64) -> Value {
    json!({ "storage": show("ephemeral-storage", bytes) })
}

/// The object of the volume that the driver has made.
pub(super) fn object(draft: &PersistentVolume, answer: &Answer) -> Value {
    let mut object = meta::to_json(draft);
    let spec = &mut object["spec"];
    spec["csi"]["volumeHandle"] = json!(answer.handle);
    spec["csi"]["volumeAttributes"] = json!(answer.context);
    if answer.bytes > 0 && answer.bytes != size(draft) {
        spec["capacity"] = capacity(answer.bytes);
    }
    let term = |place: &Map| {
        let all: Value = place.iter().map(|(key, value)| json!({ "key": key, "operator": "In", "values": [value] })).collect();
        json!({ "matchExpressions": all })
    };
    let terms: Vec<Value> = answer.places.iter().filter(|place| !place.is_empty()).map(term).collect();
    if !terms.is_empty() {
        spec["nodeAffinity"] = json!({ "required": { "nodeSelectorTerms": terms } });
    }
    object
}
