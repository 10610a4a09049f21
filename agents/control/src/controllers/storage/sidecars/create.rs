//! Builds the `CreateVolume` call from a PVC and its StorageClass, and the PV from the driver's
//! response.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, SecretReference};
use k8s_openapi::api::storage::v1::StorageClass;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::call::{CsiOperation, DriverCall, DriverResponse, FINALIZER, StringMap};
use super::route;
use crate::cluster_state::ClusterState;
use crate::controllers::storage::matching::is_topology_allowed;
use crate::kind::Kind;
use crate::meta;
use crate::pv_helpers::{
    PROVISIONED_BY, SELECTED_NODE, class_of_pvc, csi_source, is_bound, is_reserved_for,
    pv_capacity_bytes, pvc_request_bytes, volume_name,
};
use crate::resources::format_amount;

/// StorageClass parameters with this prefix are not passed to the driver.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";
/// The Secrets that a StorageClass can name, each with its field in the PV's CSI source.
const SECRET_FIELDS: [(&str, &str); 5] = [
    ("controller-publish", "controllerPublishSecretRef"),
    ("controller-expand", "controllerExpandSecretRef"),
    ("node-stage", "nodeStageSecretRef"),
    ("node-publish", "nodePublishSecretRef"),
    ("node-expand", "nodeExpandSecretRef"),
];
/// PV annotations with the name and namespace of the provisioner Secret. They are needed because
/// the StorageClass may no longer exist when the volume is deleted.
const DELETION_SECRET_ANNOTATIONS: [&str; 2] = [
    "volume.kubernetes.io/provisioner-deletion-secret-name",
    "volume.kubernetes.io/provisioner-deletion-secret-namespace",
];

/// Why no volume can be provisioned for a PVC. It is the message of a `ProvisioningFailed` event.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProvisionError {
    #[error("StorageClass {class:?} with provisioner {driver} not found")]
    ClassNotFound { class: String, driver: String },
    #[error("unknown StorageClass parameter {0:?}")]
    UnknownParameter(String),
    #[error(
        "cannot resolve {0:?}: only ${{pv.name}}, ${{pvc.namespace}} and, in a Secret name, \
         ${{pvc.name}} are supported"
    )]
    UnknownToken(String),
    #[error(
        "StorageClass parameters {RESERVED_PREFIX}{purpose}-secret-name and -namespace must be \
         set together"
    )]
    IncompleteSecretRef { purpose: String },
    #[error("cannot provision a volume for a PVC that sets selector or volumeAttributesClassName")]
    UnsupportedField,
    #[error(
        "only a PVC is supported as dataSource: to restore snapshots, run the driver with its own \
         sidecars"
    )]
    UnsupportedDataSource,
    #[error(
        "source PVC {name:?} must be bound to a volume of driver {driver} that is no larger than \
         the clone"
    )]
    UnsuitableCloneSource { name: String, driver: String },
    #[error("selected node {0} does not exist")]
    SelectedNodeNotFound(String),
    #[error(transparent)]
    InvalidVolume(#[from] serde_json::Error),
}

/// Returns the name of the PV to provision for a PVC. The driver gets the same name, which makes
/// `CreateVolume` idempotent.
pub(super) fn pv_name_for(pvc: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", meta::uid(&pvc.metadata))
}

/// Returns the Secret for creating and deleting the volume.
pub(super) fn provisioner_secret(pv: &PersistentVolume) -> Option<SecretReference> {
    let [name, namespace] = DELETION_SECRET_ANNOTATIONS.map(|key| {
        meta::annotation(&pv.metadata, key)
            .filter(|v| !v.is_empty())
            .map(str::to_owned)
    });
    name.is_some()
        .then_some(SecretReference { name, namespace })
}

/// Removes the name and namespace of a Secret from the parameters, and returns them with their
/// tokens expanded.
fn take_secret_ref(
    parameters: &mut StringMap,
    purpose: &str,
    pvc: &PersistentVolumeClaim,
) -> Result<Option<[String; 2]>, ProvisionError> {
    let expand_tokens = |text: String| {
        text.replace("${pv.name}", &pv_name_for(pvc))
            .replace("${pvc.namespace}", meta::namespace(&pvc.metadata))
    };
    match ["name", "namespace"].map(|part| {
        parameters
            .remove(&format!("{RESERVED_PREFIX}{purpose}-secret-{part}"))
            .map(expand_tokens)
    }) {
        [None, None] => Ok(None),
        [Some(name), Some(namespace)] => {
            // `${pvc.name}` is not expanded in the namespace: the user who names a PVC must not be
            // able to choose the Secret's namespace.
            let name_and_namespace = [
                name.replace("${pvc.name}", meta::name(&pvc.metadata)),
                namespace,
            ];
            match name_and_namespace.iter().find(|text| text.contains("${")) {
                Some(text) => Err(ProvisionError::UnknownToken(text.clone())),
                None => Ok(Some(name_and_namespace)),
            }
        }
        _ => Err(ProvisionError::IncompleteSecretRef {
            purpose: purpose.to_owned(),
        }),
    }
}

/// Returns the PV as far as it is known before the call, and the remaining parameters for the
/// driver.
fn draft_pv(
    pvc: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Result<(PersistentVolume, StringMap), ProvisionError> {
    let pvc_meta = &pvc.metadata;
    let spec = pvc.spec.clone().unwrap_or_default();
    let mut parameters = class.parameters.clone().unwrap_or_default();
    if spec.selector.is_some()
        || spec
            .volume_attributes_class_name
            .is_some_and(|name| !name.is_empty())
    {
        return Err(ProvisionError::UnsupportedField);
    }
    let fs_type = parameters
        .remove(&format!("{RESERVED_PREFIX}fstype"))
        .filter(|_| spec.volume_mode.as_deref() != Some("Block"));
    let mut source = json!({ "driver": class.provisioner, "fsType": fs_type });
    for (purpose, field) in SECRET_FIELDS {
        source[field] = json!(
            take_secret_ref(&mut parameters, purpose, pvc)?
                .map(|[name, namespace]| json!({ "name": name, "namespace": namespace }))
        );
    }
    let mut annotations = json!({ PROVISIONED_BY: class.provisioner });
    for (key, value) in DELETION_SECRET_ANNOTATIONS.into_iter().zip(
        take_secret_ref(&mut parameters, "provisioner", pvc)?
            .into_iter()
            .flatten(),
    ) {
        annotations[key] = json!(value);
    }
    if let Some(unknown) = parameters
        .keys()
        .find(|key| key.starts_with(RESERVED_PREFIX))
    {
        return Err(ProvisionError::UnknownParameter(unknown.clone()));
    }
    let pv = json!({
        "metadata": {
            "name": pv_name_for(pvc),
            "annotations": annotations,
            "finalizers": [FINALIZER],
        },
        "spec": {
            "accessModes": spec.access_modes,
            "volumeMode": spec.volume_mode,
            "csi": source,
            "capacity": { "storage": spec.resources.and_then(|r| r.requests?.remove("storage")) },
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": pvc_meta.namespace,
                "name": pvc_meta.name,
                "uid": pvc_meta.uid,
            },
            "storageClassName": class.metadata.name,
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
        },
    });
    Ok((serde_json::from_value(pv)?, parameters))
}

/// Returns the handle of the volume that the PVC clones, or `None` if the PVC has no data source.
fn clone_source_handle(
    state: &ClusterState,
    pvc: &PersistentVolumeClaim,
    driver: &str,
) -> Result<Option<String>, ProvisionError> {
    let Some(spec) = pvc
        .spec
        .as_ref()
        .filter(|s| s.data_source.is_some() || s.data_source_ref.is_some())
    else {
        return Ok(None);
    };
    let source = spec
        .data_source
        .as_ref()
        .filter(|source| source.kind == "PersistentVolumeClaim");
    let name = &source.ok_or(ProvisionError::UnsupportedDataSource)?.name;
    let source_pvc = state
        .pvcs
        .get(&ObjectKey::new(meta::namespace(&pvc.metadata), name))
        .filter(|source_pvc| is_bound(source_pvc));
    let pv = source_pvc.and_then(|source_pvc| {
        state
            .pvs
            .get(&ObjectKey::new("", volume_name(source_pvc)))
            .filter(|pv| is_reserved_for(pv, source_pvc))
    });
    let csi_volume = pv
        .filter(|pv| pv_capacity_bytes(pv) <= pvc_request_bytes(pvc))
        .and_then(|pv| csi_source(pv))
        .filter(|csi| csi.driver == driver);
    let unsuitable = || ProvisionError::UnsuitableCloneSource {
        name: name.clone(),
        driver: driver.to_owned(),
    };
    Ok(Some(
        csi_volume.ok_or_else(unsuitable)?.volume_handle.clone(),
    ))
}

/// Builds the `CreateVolume` call for a PVC.
pub(super) fn build_call(
    state: &ClusterState,
    pvc: &PersistentVolumeClaim,
    driver: &str,
) -> Result<DriverCall, ProvisionError> {
    let class = state
        .storage_classes
        .get(&ObjectKey::new("", class_of_pvc(pvc)))
        .filter(|class| class.provisioner == driver);
    let class = class.ok_or_else(|| ProvisionError::ClassNotFound {
        class: class_of_pvc(pvc).to_owned(),
        driver: driver.to_owned(),
    })?;
    let (pv, parameters) = draft_pv(pvc, class)?;
    let pv_name = pv_name_for(pvc);
    let allowed: Vec<StringMap> = route::driver_nodes(state, driver, &pv_name)
        .into_iter()
        .filter(|node| is_topology_allowed(class, node))
        .filter_map(|node| route::node_topology(state, node, driver))
        .collect();
    let preferred = match meta::annotation(&pvc.metadata, SELECTED_NODE) {
        Some(selected) => route::node_topology(
            state,
            state
                .node(selected)
                .ok_or_else(|| ProvisionError::SelectedNodeNotFound(selected.to_owned()))?,
            driver,
        ),
        None => allowed.first().cloned(),
    };
    let mut nodes = route::candidate_nodes(state, driver, &pv_name, |node| {
        route::node_topology(state, node, driver) == preferred
    });
    nodes.retain(|_| preferred.is_some());
    let other_topologies: BTreeSet<StringMap> = allowed
        .into_iter()
        .filter(|topology| Some(topology) != preferred.as_ref())
        .collect();
    let topologies = preferred
        .into_iter()
        .chain(other_topologies)
        .filter(|topology| !topology.is_empty())
        .collect();
    let operation = CsiOperation::Create {
        parameters,
        topologies,
        source_handle: clone_source_handle(state, pvc, driver)?,
    };
    Ok(DriverCall {
        kind: Kind::PersistentVolumeClaim,
        object_meta: pvc.metadata.clone(),
        nodes,
        secret: provisioner_secret(&pv),
        volume: Arc::new(pv),
        operation,
    })
}

/// Returns a `capacity` resource list with this many bytes of storage.
pub(super) fn capacity_json(bytes: i64) -> Value {
    json!({ "storage": format_amount("ephemeral-storage", bytes) })
}

/// Completes the draft PV with the driver's `CreateVolume` response.
pub(super) fn build_pv(draft: &PersistentVolume, response: &DriverResponse) -> Value {
    let mut object = meta::to_json(draft);
    let spec = &mut object["spec"];
    spec["csi"]["volumeHandle"] = json!(response.handle);
    spec["csi"]["volumeAttributes"] = json!(response.context);
    if response.capacity_bytes > 0 && response.capacity_bytes != pv_capacity_bytes(draft) {
        spec["capacity"] = capacity_json(response.capacity_bytes);
    }
    let term = |topology: &StringMap| {
        let expressions: Value = topology
            .iter()
            .map(|(key, value)| json!({ "key": key, "operator": "In", "values": [value] }))
            .collect();
        json!({ "matchExpressions": expressions })
    };
    let terms: Vec<Value> = response
        .topologies
        .iter()
        .filter(|topology| !topology.is_empty())
        .map(term)
        .collect();
    if !terms.is_empty() {
        spec["nodeAffinity"] = json!({ "required": { "nodeSelectorTerms": terms } });
    }
    object
}
