//! Dynamic provisioning of PVs.
//!
//! The built-in local provisioner runs here. Its volume is a directory on the node of the first
//! consuming pod, and the node agent creates the directory when it mounts the volume. For any other
//! provisioner, the PVC is annotated with the provisioner's name and the driver creates the volume.

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kontiki_base::{Code, local_storage};
use serde_json::{Value, json};

use crate::cluster_state::{ClusterState, attributes_classes};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Precondition, Verb};
use crate::pv_helpers::{PROVISIONED_BY, SELECTED_NODE, STORAGE_PROVISIONER, patch_if_unchanged};

/// The provisioner of StorageClasses whose PVs are created manually.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The access modes that a directory on one node supports.
const SUPPORTED_ACCESS_MODES: &[&str] = &["ReadWriteOnce", "ReadWriteOncePod"];

/// The reason why a local PV cannot be provisioned.
#[derive(Debug, PartialEq, Eq)]
enum ProvisionError {
    /// The PVC or its StorageClass is not supported.
    UnsupportedClaim(String),
    /// The selected node cannot hold the volume, but another node might.
    UnsuitableNode(String),
}

/// Provisions a local PV for the PVC, or hands the PVC over to its external provisioner.
pub(super) fn provision_claim(
    input: &Input<'_>,
    pvc: &PersistentVolumeClaim,
    class: &StorageClass,
    plan: &mut Plan,
) {
    let pvc_meta = &pvc.metadata;
    let event = |event_type, reason, message: String| {
        Action::event(
            Kind::PersistentVolumeClaim,
            pvc_meta,
            event_type,
            reason,
            message,
        )
    };
    let class_name = meta::name(&class.metadata);
    let provisioner = class.provisioner.as_str();
    if provisioner == NO_PROVISIONER {
        let message = format!(
            "no persistent volumes available for this claim, and StorageClass {class_name:?} has \
             no provisioner"
        );
        return plan.push(event(EventType::Normal, "FailedBinding", message));
    }
    if STORAGE_PROVISIONER
        .iter()
        .any(|key| meta::annotation(pvc_meta, key) != Some(provisioner))
    {
        let annotations: Value = STORAGE_PROVISIONER
            .iter()
            .map(|key| ((*key).to_owned(), Value::from(provisioner)))
            .collect();
        let patch = json!({ "metadata": { "annotations": annotations } });
        plan.push(patch_if_unchanged(
            Kind::PersistentVolumeClaim,
            pvc_meta,
            patch,
            Vec::new(),
        ));
    }
    if provisioner.starts_with("kubernetes.io/") {
        let message =
            format!("in-tree provisioner {provisioner} is not supported: use a CSI driver");
        return plan.push(event(EventType::Warning, "ProvisioningFailed", message));
    }
    if provisioner != local_storage::PROVISIONER {
        let message = format!(
            "Waiting for a volume to be created either by the external provisioner \
             '{provisioner}' or manually by the system administrator. If volume creation is \
             delayed, please verify that the provisioner is running and correctly registered."
        );
        return plan.push(event(EventType::Normal, "ExternalProvisioning", message));
    }
    let (cause, should_reschedule) = match build_local_pv(input.state, pvc, class) {
        Ok(object) => {
            if let Some(failure) = input
                .failure
                .filter(|f| f.verb == Verb::Create && f.code != Code::AlreadyExists)
            {
                let message = format!("cannot create the PV: {}", failure.message);
                plan.push(event(EventType::Warning, "ProvisioningFailed", message));
            }
            let message = format!(
                "Successfully provisioned volume {}",
                object["metadata"]["name"].as_str().unwrap_or_default()
            );
            let pvc_alive = Precondition::Alive {
                kind: Kind::PersistentVolumeClaim,
                key: meta::key(pvc_meta),
                uid: meta::uid(pvc_meta),
            };
            plan.push(Action::Create {
                kind: Kind::PersistentVolume,
                object,
                preconditions: vec![pvc_alive],
            });
            return plan.push(event(EventType::Normal, "ProvisioningSucceeded", message));
        }
        Err(ProvisionError::UnsupportedClaim(cause)) => (cause, false),
        Err(ProvisionError::UnsuitableNode(cause)) => (cause, true),
    };
    if should_reschedule {
        // Removing the annotation makes the scheduler select another node.
        let patch =
            json!({ "metadata": { "uid": pvc_meta.uid, "annotations": { SELECTED_NODE: null } } });
        let key = meta::key(pvc_meta);
        let patch_type = crate::plan::PatchType::Merge;
        plan.push(Action::Patch {
            kind: Kind::PersistentVolumeClaim,
            key,
            patch_type,
            patch,
            subresource: "",
            preconditions: Vec::new(),
        });
    }
    plan.push(event(
        EventType::Warning,
        "ProvisioningFailed",
        format!("failed to provision volume with StorageClass {class_name:?}: {cause}"),
    ));
}

/// Returns the directory in which the node agent stores local volumes, or `None` if the node has no
/// local storage.
pub fn local_storage_dir(node: &Node) -> Option<&str> {
    meta::annotation(&node.metadata, local_storage::DIRECTORY_ANNOTATION)
        .filter(|dir| dir.starts_with('/'))
}

/// Returns a message that describes the first feature of the PVC or its StorageClass that a local
/// directory cannot provide.
fn find_unsupported_feature(pvc: &PersistentVolumeClaim, class: &StorageClass) -> Option<String> {
    let spec = pvc.spec.as_ref()?;
    let has_mount_options = class
        .mount_options
        .as_ref()
        .is_some_and(|has_mount_options| !has_mount_options.is_empty());
    let parameter = class.parameters.iter().flatten().next();
    let unsupported_mode = spec
        .access_modes
        .iter()
        .flatten()
        .find(|mode| !SUPPORTED_ACCESS_MODES.contains(&mode.as_str()));
    if let Some(mode) = unsupported_mode {
        Some(format!(
            "access mode {mode} is not supported: the volume is a directory on one node"
        ))
    } else if spec.volume_mode.as_deref() == Some("Block") {
        Some("volumeMode Block is not supported: the volume is a directory".into())
    } else if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        Some("dataSource and dataSourceRef are not supported for local volumes".into())
    } else if !attributes_classes(pvc).is_empty() {
        Some("volumeAttributesClassName is not supported: the volume is a directory".into())
    } else if spec.selector.is_some() {
        Some("claim Selector is not supported".into())
    } else if let Some((name, _)) = parameter {
        Some(format!("unknown StorageClass parameter {name:?}"))
    } else {
        has_mount_options
            .then(|| "mount options are not supported: the volume is a directory".into())
    }
}

/// Builds the PV for a PVC: a directory on the selected node.
fn build_local_pv(
    state: &ClusterState,
    pvc: &PersistentVolumeClaim,
    class: &StorageClass,
) -> Result<Value, ProvisionError> {
    if let Some(cause) = find_unsupported_feature(pvc, class) {
        return Err(ProvisionError::UnsupportedClaim(cause));
    }
    let Some(selected_node) = meta::annotation(&pvc.metadata, SELECTED_NODE) else {
        return Err(ProvisionError::UnsupportedClaim(
            "the StorageClass must set volumeBindingMode to WaitForFirstConsumer: the first pod \
             determines the volume's node"
                .into(),
        ));
    };
    let node = state.node(selected_node).ok_or_else(|| {
        ProvisionError::UnsuitableNode(format!("selected node {selected_node:?} does not exist"))
    })?;
    let parent_dir = local_storage_dir(node).ok_or_else(|| {
        ProvisionError::UnsuitableNode(format!(
            "node {selected_node:?} has no local storage directory"
        ))
    })?;
    let pvc_meta = &pvc.metadata;
    let spec = pvc.spec.clone().unwrap_or_default();
    let name = format!("pvc-{}", meta::uid(pvc_meta).0);
    let term = match meta::label(&node.metadata, "kubernetes.io/hostname") {
        Some(host) => {
            json!({
                "matchExpressions": [{
                    "key": "kubernetes.io/hostname",
                    "operator": "In",
                    "values": [host],
                }],
            })
        }
        None => {
            json!({
                "matchFields": [{
                    "key": "metadata.name",
                    "operator": "In",
                    "values": [selected_node],
                }],
            })
        }
    };
    Ok(json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "labels": { local_storage::NODE_LABEL: local_storage::node_label_value(selected_node) },
            "annotations": { PROVISIONED_BY: local_storage::PROVISIONER },
        },
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {
                "storage": spec
                    .resources
                    .as_ref()
                    .and_then(|r| r.requests.as_ref()?.get("storage")),
            },
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": pvc_meta.namespace,
                "name": pvc_meta.name,
                "uid": pvc_meta.uid,
                "resourceVersion": pvc_meta.resource_version,
            },
            "local": { "path": format!("{}/{name}", parent_dir.trim_end_matches('/')) },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } },
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": meta::name(&class.metadata),
            "volumeMode": "Filesystem",
        },
    }))
}
