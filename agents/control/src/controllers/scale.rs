//! Finds the desired replica count of a pod's controller (the scale finders of upstream's
//! disruption controller).

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};

use crate::cluster_state::{ClusterState, ObjectId, ScaleSource, ScaleUnreadable};
use crate::kind::Kind;
use crate::meta;

/// A controller and its desired replica count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    /// The controller's UID. For a ReplicaSet that a Deployment owns, this is the Deployment's UID.
    pub owner: Uid,
    pub replicas: i32,
}

/// Why the scale of a pod's controller is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScaleError {
    #[error("{kind} of {api_version} does not implement the scale subresource")]
    UnsupportedKind { kind: String, api_version: String },
    #[error("found no controllers for pod {pod:?}")]
    ControllerNotFound { pod: String },
    #[error("cannot read the scale subresource of {kind} {name}: {cause}")]
    Unreadable {
        kind: String,
        name: String,
        cause: ScaleUnreadable,
    },
    #[error("the scale subresources of the controllers have not been read yet")]
    NotRead(Vec<ScaleSource>),
}

/// Returns the scale of the pod's controller, or `Ok(None)` if the pod has no controller. Fails if
/// the controller does not exist or its kind is not supported.
pub fn of_pod(state: &ClusterState, pod: &Pod, now: WallMs) -> Result<Option<Scale>, ScaleError> {
    let Some(owner) = meta::controller_of(&pod.metadata) else {
        return Ok(None);
    };
    let key = ObjectKey::new(meta::namespace(&pod.metadata), owner.name.clone());
    let uid = Uid(owner.uid.clone());
    let id = state.graph.owner_id(&key.namespace, owner);
    let id = id.filter(|id| !id.kind.is_aggregated());
    let scale = match id.as_ref().map(|id| id.kind) {
        Some(Kind::Deployment) => of_deployment(state, &key, uid),
        Some(Kind::Other(_)) => id
            .and_then(|id| of_custom_resource(state, id, owner, now))
            .transpose()?,
        None => {
            let source = ScaleSource::Aggregated {
                api_version: owner.api_version.clone(),
                kind: owner.kind.clone(),
                key,
                uid,
            };
            Some(from_reading(state, source, Revision::ZERO, owner, now)?)
        }
        Some(Kind::ReplicaSet) => of_replica_set(state, &key, &uid),
        Some(Kind::ReplicationController) => {
            let controller = state
                .replication_controllers
                .get(&key)
                .filter(|rc| meta::uid(&rc.metadata) == uid);
            controller.map(|rc| Scale {
                owner: uid,
                replicas: desired_replicas(rc.spec.as_ref().and_then(|s| s.replicas)),
            })
        }
        Some(Kind::StatefulSet) => {
            let set = state
                .stateful_sets
                .get(&key)
                .filter(|set| meta::uid(&set.metadata) == uid);
            set.map(|set| Scale {
                owner: uid,
                replicas: desired_replicas(set.spec.replicas),
            })
        }
        _ => {
            return Err(ScaleError::UnsupportedKind {
                kind: owner.kind.clone(),
                api_version: owner.api_version.clone(),
            });
        }
    };
    scale
        .map(Some)
        .ok_or_else(|| ScaleError::ControllerNotFound {
            pod: meta::name(&pod.metadata).to_owned(),
        })
}

fn of_replica_set(state: &ClusterState, key: &ObjectKey, uid: &Uid) -> Option<Scale> {
    let set = state
        .replica_sets
        .get(key)
        .filter(|set| meta::uid(&set.metadata) == *uid)?;
    let deployment = meta::controller_of(&set.metadata).and_then(|owner| {
        let key = ObjectKey::new(&key.namespace, &owner.name);
        of_deployment(state, &key, Uid(owner.uid.clone()))
    });
    Some(deployment.unwrap_or_else(|| Scale {
        owner: uid.clone(),
        replicas: desired_replicas(set.spec.replicas),
    }))
}

fn of_deployment(state: &ClusterState, key: &ObjectKey, uid: Uid) -> Option<Scale> {
    let deployment = state.deployments.get(key)?;
    (meta::uid(&deployment.metadata) == uid).then(|| Scale {
        owner: uid,
        replicas: desired_replicas(deployment.spec.replicas),
    })
}

/// Returns `None` if the object does not exist.
fn of_custom_resource(
    state: &ClusterState,
    id: ObjectId,
    owner: &OwnerReference,
    now: WallMs,
) -> Option<Result<Scale, ScaleError>> {
    let entry = state
        .graph
        .get(&id)
        .filter(|entry| entry.uid.0 == owner.uid)?;
    let source = ScaleSource::CustomResource(id);
    Some(from_reading(state, source, entry.revision, owner, now))
}

fn from_reading(
    state: &ClusterState,
    source: ScaleSource,
    revision: Revision,
    owner: &OwnerReference,
    now: WallMs,
) -> Result<Scale, ScaleError> {
    let reading = state.custom_scales.get(&source, revision, now);
    match reading.map(|reading| reading.replicas.clone()) {
        Some(Ok(replicas)) => Ok(Scale {
            owner: Uid(owner.uid.clone()),
            replicas,
        }),
        Some(Err(cause)) => Err(ScaleError::Unreadable {
            kind: owner.kind.clone(),
            name: owner.name.clone(),
            cause,
        }),
        None => Err(ScaleError::NotRead(vec![source])),
    }
}

/// Returns whether the scale of the pod's controller can change without any event.
pub fn needs_polling(pod: &Pod) -> bool {
    meta::controller_of(&pod.metadata)
        .map(|owner| Kind::from_gvk(&owner.api_version, &owner.kind))
        .is_some_and(|kind| kind.is_none_or(Kind::is_aggregated))
}

/// Returns `spec.replicas`, which the API server defaults to 1.
fn desired_replicas(replicas: Option<i32>) -> i32 {
    replicas.unwrap_or(1).max(0)
}
