//! Indexes from a CSI volume to its PVs, and on to their attachments, PVCs and pods, so that
//! reconciling one volume scans no store.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;

use super::delta::{Delta, OldNew};
use crate::meta;

/// Returns the names of the PVCs that a pod's volumes refer to. `true` marks an ephemeral PVC,
/// which is created and deleted with the pod.
pub fn pvcs_of_pod(pod: &Pod) -> impl Iterator<Item = (String, bool)> {
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes.filter_map(
        |volume| match (&volume.persistent_volume_claim, &volume.ephemeral) {
            (Some(source), _) => Some((source.claim_name.clone(), false)),
            (None, Some(_)) => Some((
                format!("{}-{}", meta::name(&pod.metadata), volume.name),
                true,
            )),
            (None, None) => None,
        },
    )
}

/// Returns the VolumeAttributesClasses that a PVC refers to: the desired one, the current one, and
/// the target of a modification in progress.
pub fn attributes_classes(pvc: &PersistentVolumeClaim) -> Vec<&str> {
    let status = pvc.status.as_ref();
    let desired = pvc
        .spec
        .as_ref()
        .and_then(|s| s.volume_attributes_class_name.as_deref());
    let current = status.and_then(|s| s.current_volume_attributes_class_name.as_deref());
    let target = status.and_then(|s| {
        s.modify_volume_status
            .as_ref()?
            .target_volume_attributes_class_name
            .as_deref()
    });
    [desired, current, target]
        .into_iter()
        .flatten()
        .filter(|name| !name.is_empty())
        .collect()
}

/// Maps a referenced value to the keys of the objects that refer to it.
#[derive(Clone, Debug, Default)]
struct Index(BTreeMap<String, BTreeSet<ObjectKey>>);

impl Index {
    fn update<T, V>(&mut self, pair: &OldNew<T>, values: impl Fn(&T) -> V)
    where
        T: Metadata<Ty = ObjectMeta>,
        V: IntoIterator<Item = String>,
    {
        if let Some(old) = pair.old.as_deref() {
            for value in values(old) {
                let Some(keys) = self.0.get_mut(&value) else {
                    continue;
                };
                keys.remove(&meta::key(old.metadata()));
                if keys.is_empty() {
                    self.0.remove(&value);
                }
            }
        }
        if let Some(new) = pair.new.as_deref() {
            for value in values(new) {
                self.0
                    .entry(value)
                    .or_default()
                    .insert(meta::key(new.metadata()));
            }
        }
    }

    fn get(&self, value: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.0.get(value).into_iter().flatten()
    }
}

/// The volume indexes, which [`super::ClusterState::apply`] keeps up to date.
#[derive(Clone, Debug, Default)]
pub struct VolumeIndex {
    pvs_by_volume: Index,
    pvs_by_claim_ref: Index,
    attachments_by_node: Index,
    attachments_by_pv: Index,
    pvcs_by_pv: Index,
    pods_by_pvc: Index,
    pvs_by_attributes_class: Index,
    pvcs_by_attributes_class: Index,
}

impl VolumeIndex {
    pub(super) fn observe(&mut self, delta: &Delta) {
        match delta {
            Delta::PersistentVolume(pair) => {
                self.pvs_by_volume.update(pair, |pv| {
                    let source = pv.spec.as_ref()?.csi.as_ref()?;
                    Some(format!("{}^{}", source.driver, source.volume_handle))
                });
                self.pvs_by_attributes_class.update(pair, |pv| {
                    pv.spec.as_ref()?.volume_attributes_class_name.clone()
                });
                self.pvs_by_claim_ref.update(pair, |pv| {
                    let pvc = pv.spec.as_ref()?.claim_ref.as_ref()?;
                    Some(format!(
                        "{}/{}",
                        pvc.namespace.as_ref()?,
                        pvc.name.as_ref()?
                    ))
                });
            }
            Delta::VolumeAttachment(pair) => {
                self.attachments_by_node
                    .update(pair, |attachment| [attachment.spec.node_name.clone()]);
                self.attachments_by_pv.update(pair, |attachment| {
                    attachment.spec.source.persistent_volume_name.clone()
                });
            }
            Delta::PersistentVolumeClaim(pair) => {
                self.pvcs_by_pv
                    .update(pair, |pvc| pvc.spec.as_ref()?.volume_name.clone());
                self.pvcs_by_attributes_class.update(pair, |pvc| {
                    Vec::from_iter(attributes_classes(pvc).into_iter().map(str::to_owned))
                });
            }
            Delta::Pod(pair) => self.pods_by_pvc.update(pair, |pod| {
                pvcs_of_pod(pod)
                    .map(|(name, _)| format!("{}/{name}", meta::namespace(&pod.metadata)))
                    .collect::<Vec<_>>()
            }),
            _ => {}
        }
    }

    /// Returns the PVs that refer to a CSI volume.
    pub fn pvs(&self, driver: &str, handle: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.pvs_by_volume.get(&format!("{driver}^{handle}"))
    }

    /// Returns the `VolumeAttachment`s of a PV.
    pub fn attachments(&self, pv: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.attachments_by_pv.get(pv)
    }

    /// Returns the `VolumeAttachment`s of a node.
    pub fn attachments_on(&self, node: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.attachments_by_node.get(node)
    }

    /// Returns the PVs whose `claimRef` names this PVC.
    pub fn reserved_pvs(&self, pvc: &ObjectKey) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.pvs_by_claim_ref
            .get(&format!("{}/{}", pvc.namespace, pvc.name))
    }

    /// Returns the PVCs whose `volumeName` is this PV.
    pub fn pvcs(&self, pv: &str) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.pvcs_by_pv.get(pv)
    }

    /// Returns whether a PV or a PVC refers to a VolumeAttributesClass.
    pub fn uses_attributes_class(&self, name: &str) -> bool {
        self.pvs_by_attributes_class.0.contains_key(name)
            || self.pvcs_by_attributes_class.0.contains_key(name)
    }

    /// Returns the pods that refer to a PVC.
    pub fn pods(&self, pvc: &ObjectKey) -> impl Iterator<Item = &ObjectKey> + use<'_> {
        self.pods_by_pvc
            .get(&format!("{}/{}", pvc.namespace, pvc.name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster_state::{Change, ClusterState};
    use crate::kind::Kind;

    fn upsert(state: &mut ClusterState, kind: Kind, uid: &str, spec: &Value) {
        let object = json!({"metadata": {"namespace": "d", "name": "x", "uid": uid}, "spec": spec});
        state
            .apply(kind, Change::Upsert(object.to_string().as_bytes()))
            .unwrap();
    }

    #[test]
    fn volume_index_follows_replaced_and_removed_objects() {
        let mut state = ClusterState::default();
        for name in ["old", "new"] {
            upsert(
                &mut state,
                Kind::PersistentVolume,
                name,
                &json!({"csi": {"driver": "disks", "volumeHandle": name}}),
            );
            upsert(
                &mut state,
                Kind::PersistentVolumeClaim,
                name,
                &json!({"volumeName": name}),
            );
            let attachment = json!({
                "attacher": "disks",
                "nodeName": "n",
                "source": { "persistentVolumeName": name },
            });
            upsert(&mut state, Kind::VolumeAttachment, name, &attachment);
            let pod = json!({
                "containers": [],
                "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": name } }],
            });
            upsert(&mut state, Kind::Pod, name, &pod);
        }
        let counts = |index: &VolumeIndex, name: &str| {
            let pods = index.pods(&ObjectKey::new("d", name)).count();
            [
                index.pvs("disks", name).count(),
                index.pvcs(name).count(),
                index.attachments(name).count(),
                pods,
            ]
        };
        assert_eq!(counts(&state.volume_index, "old"), [0; 4]);
        assert_eq!(counts(&state.volume_index, "new"), [1; 4]);
        state
            .apply(Kind::Pod, Change::Remove(&ObjectKey::new("d", "x")))
            .unwrap();
        assert!(state.volume_index.pods_by_pvc.0.is_empty());
    }
}
