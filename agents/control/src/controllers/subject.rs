//! Finds the object that a reconcile is about, so that a failure can be attributed to it.

use super::controller::ReconcileRequest;
use crate::cluster_state::ObjectId;
use crate::kind::Kind;

/// The kind that each controller's keys name. The other controllers reconcile the whole cluster at
/// once, or have keys of their own making.
const KEY_KINDS: &[(&str, Kind)] = &[
    ("cronjob-controller", Kind::CronJob),
    ("daemonset-controller", Kind::DaemonSet),
    ("deployment-controller", Kind::Deployment),
    ("device-taint-eviction-controller", Kind::Pod),
    ("device-taint-rule-controller", Kind::DeviceTaintRule),
    ("disruption-controller", Kind::PodDisruptionBudget),
    ("endpoint-controller", Kind::Service),
    ("endpointslice-controller", Kind::Service),
    ("endpointslice-mirroring-controller", Kind::Endpoints),
    ("ephemeral-volume-controller", Kind::Pod),
    ("extended-resource-controller", Kind::Node),
    ("failover-controller", Kind::Pod),
    ("job-controller", Kind::Job),
    ("job-orphan-controller", Kind::Pod),
    ("namespace-controller", Kind::Namespace),
    (
        "persistentvolume-binder-controller",
        Kind::PersistentVolumeClaim,
    ),
    (
        "persistentvolume-expander-controller",
        Kind::PersistentVolumeClaim,
    ),
    (
        "persistentvolume-protection-controller",
        Kind::PersistentVolume,
    ),
    (
        "persistentvolume-reclaimer-controller",
        Kind::PersistentVolume,
    ),
    (
        "persistentvolumeclaim-protection-controller",
        Kind::PersistentVolumeClaim,
    ),
    ("pod-garbage-collector-controller", Kind::Pod),
    ("replicaset-controller", Kind::ReplicaSet),
    ("replication-controller", Kind::ReplicationController),
    ("resource-claim-controller", Kind::Pod),
    ("resource-claim-release-controller", Kind::ResourceClaim),
    ("resourcequota-controller", Kind::ResourceQuota),
    ("root-ca-certificate-publisher", Kind::Namespace),
    ("service-account-controller", Kind::Namespace),
    ("stale-disruption-controller", Kind::Pod),
    ("statefulset-controller", Kind::StatefulSet),
    ("taint-eviction-controller", Kind::Pod),
    ("ttl-after-finished-controller", Kind::Job),
    (
        "volumeattributesclass-protection-controller",
        Kind::VolumeAttributesClass,
    ),
    ("volumes-attached-controller", Kind::Node),
];

impl ReconcileRequest {
    /// Returns the object that the key names, which need not exist.
    pub fn subject(&self) -> Option<ObjectId> {
        match KEY_KINDS
            .iter()
            .find(|(name, _)| *name == self.controller.name)
        {
            Some((_, kind)) => Some(ObjectId {
                kind: *kind,
                key: self.key.clone(),
            }),
            None => ObjectId::from_key(&self.key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::all;
    use super::*;

    #[test]
    fn table_names_existing_controllers() {
        for (name, _) in KEY_KINDS {
            assert!(all().any(|controller| controller.name == *name), "{name}");
        }
    }
}
