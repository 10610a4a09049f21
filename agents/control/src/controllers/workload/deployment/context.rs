//! The inputs of one Deployment reconcile, and the annotations and labels that a Deployment sets on
//! its ReplicaSets.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use serde_json::{Value, json};

use super::super::replicaset::{desired_replicas, scale_patch};
use super::bounds::RolloutBounds;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// The Deployment's `spec.replicas` when it last scaled the ReplicaSet.
pub const DESIRED_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/desired-replicas";
/// The Deployment's `spec.replicas` plus `maxSurge` when it last scaled the ReplicaSet.
pub const MAX_REPLICAS_ANNOTATION: &str = "deployment.kubernetes.io/max-replicas";
/// The revision number of the pod template.
pub const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
/// The earlier revision numbers of a template that was rolled back to.
pub const REVISION_HISTORY_ANNOTATION: &str = "deployment.kubernetes.io/revision-history";
/// On a Deployment: the revision to roll back to, or 0 for the previous one.
pub const ROLLBACK_ANNOTATION: &str = "deprecated.deployment.rollback.to";
/// The label that distinguishes the pods of different templates.
pub const POD_TEMPLATE_HASH_LABEL: &str = "pod-template-hash";

/// A Deployment with its ReplicaSets and rollout bounds.
pub(crate) struct DeploymentContext<'a> {
    pub(crate) deployment: &'a Deployment,
    /// The owned ReplicaSets, oldest first.
    pub(crate) replica_sets: Vec<&'a Arc<ReplicaSet>>,
    /// The ReplicaSet that has the current template.
    pub(crate) new_rs: Option<&'a Arc<ReplicaSet>>,
    pub(crate) bounds: RolloutBounds,
}

impl<'a> DeploymentContext<'a> {
    /// Returns the ReplicaSets of earlier templates, oldest first.
    pub(crate) fn old_replica_sets(&self) -> impl Iterator<Item = &'a Arc<ReplicaSet>> + '_ {
        self.replica_sets
            .iter()
            .copied()
            .filter(|rs| self.new_rs.is_none_or(|new_rs| !Arc::ptr_eq(rs, new_rs)))
    }

    pub(crate) fn event(
        &self,
        event_type: EventType,
        reason: &'static str,
        message: String,
    ) -> Action {
        let meta = &self.deployment.metadata;
        Action::event(Kind::Deployment, meta, event_type, reason, message)
    }

    /// Scales a ReplicaSet, updates its replica annotations, and records an event if the size
    /// changes.
    pub(crate) fn scale(&self, rs: &ReplicaSet, to: i32, plan: &mut Plan) {
        let from = desired_replicas(rs);
        let annotations = self.replica_annotations();
        let has_stale_annotations = [DESIRED_REPLICAS_ANNOTATION, MAX_REPLICAS_ANNOTATION]
            .iter()
            .any(|k| meta::annotation(&rs.metadata, k) != annotations[k].as_str());
        if from == to && !has_stale_annotations {
            return;
        }
        plan.push(scale_patch(rs, to, annotations));
        if from != to {
            let direction = if to > from { "up" } else { "down" };
            let message = format!(
                "Scaled {direction} replica set {} from {from} to {to}",
                meta::name(&rs.metadata)
            );
            plan.push(self.event(EventType::Normal, "ScalingReplicaSet", message));
        }
    }

    pub(crate) fn replica_annotations(&self) -> Value {
        json!({
            DESIRED_REPLICAS_ANNOTATION: self.bounds.replicas.to_string(),
            MAX_REPLICAS_ANNOTATION: self.bounds.max_pods().to_string(),
        })
    }
}
