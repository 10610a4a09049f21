//! Finds, names and creates the new ReplicaSet (the one with the current pod template), and
//! maintains its revision number.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_machinery::hash::fnv32;
use serde_json::{Map, Value, json};

use super::context::{
    DESIRED_REPLICAS_ANNOTATION, DeploymentContext, MAX_REPLICAS_ANNOTATION,
    POD_TEMPLATE_HASH_LABEL, REVISION_ANNOTATION, REVISION_HISTORY_ANNOTATION, ROLLBACK_ANNOTATION,
};
use super::status::SyncOutcome;
use crate::controllers::template_equality::canonical_form;
use crate::controllers::workload::replicaset::desired_replicas;
use crate::kind::Kind;
use crate::plan::{Action, EventType, PatchType, Plan};
use crate::{meta, name};

/// Deployment annotations that are not copied to its ReplicaSets.
pub(super) const ANNOTATIONS_TO_SKIP: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION_ANNOTATION,
    REVISION_HISTORY_ANNOTATION,
    DESIRED_REPLICAS_ANNOTATION,
    MAX_REPLICAS_ANNOTATION,
    ROLLBACK_ANNOTATION,
];

/// Maximum length of an object's name.
const MAX_NAME_LEN: usize = 253;
/// Maximum length of the revision history annotation. Without a limit, rollbacks would eventually
/// make the ReplicaSet too large to update.
const MAX_HISTORY_LEN: usize = 2000;

/// Returns the object's revision annotation, or 0 if it has none.
pub fn revision_number(meta: &ObjectMeta) -> i64 {
    meta::annotation(meta, REVISION_ANNOTATION)
        .and_then(|n| n.parse().ok())
        .unwrap_or(0)
}

pub(super) fn without_hash_label(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    if let Some(labels) = template.metadata.as_mut().and_then(|m| m.labels.as_mut()) {
        labels.remove(POD_TEMPLATE_HASH_LABEL);
    }
    template
}

/// Returns the ReplicaSet that has the Deployment's template. `replica_sets` must be sorted by
/// creation time.
///
/// Releases up to 0.3.0 rolled out templates that differed only in their encoding. Upstream's choice
/// of the oldest match would roll those back, so the one in use comes first.
pub(crate) fn find_new_replica_set<'a>(
    deployment: &Deployment,
    replica_sets: &[&'a Arc<ReplicaSet>],
) -> Option<&'a Arc<ReplicaSet>> {
    let by_value = |template: &PodTemplateSpec| canonical_form(&without_hash_label(template));
    let desired = by_value(&deployment.spec.template);
    let mut candidates = replica_sets.to_vec();
    candidates.sort_by_key(|rs| Reverse((desired_replicas(rs) > 0, revision_number(&rs.metadata))));
    candidates.into_iter().find(|rs| {
        rs.spec
            .template
            .as_ref()
            .is_some_and(|t| by_value(t) == desired)
    })
}

/// Returns the `pod-template-hash` of the Deployment's template.
///
/// Kubernetes hashes a Go dump of the template. No other component recomputes the hash, so any
/// stable hash works. This one is FNV-1a over the template's canonical JSON, encoded as Kubernetes
/// encodes it.
pub fn template_hash(deployment: &Deployment) -> String {
    let template = without_hash_label(&deployment.spec.template);
    let mut bytes = meta::normalize(meta::to_json(&template))
        .to_string()
        .into_bytes();
    if let Some(count) = deployment.status.as_ref().and_then(|s| s.collision_count) {
        bytes.extend_from_slice(&i64::from(count).to_le_bytes());
    }
    name::safe_encode(fnv32(&bytes))
}

/// Returns the name of the ReplicaSet for the current template.
pub fn new_replica_set_name(deployment: &Deployment) -> String {
    let hash = template_hash(deployment);
    let name = meta::name(&deployment.metadata);
    let prefix = name.get(..MAX_NAME_LEN - hash.len() - 1).unwrap_or(name);
    format!("{}-{hash}", prefix.trim_end_matches('.'))
}

/// Returns the revision number for the current template.
fn next_revision(ctx: &DeploymentContext<'_>) -> i64 {
    ctx.old_replica_sets()
        .map(|rs| revision_number(&rs.metadata))
        .max()
        .unwrap_or(0)
        + 1
}

fn copied_annotations(deployment: &Deployment) -> Map<String, Value> {
    let annotations = deployment.metadata.annotations.iter().flatten();
    annotations
        .filter(|(k, _)| !ANNOTATIONS_TO_SKIP.contains(&k.as_str()))
        .map(|(k, v)| (k.clone(), json!(v)))
        .collect()
}

/// Creates the ReplicaSet for the current template with `size` replicas.
pub(crate) fn create_new_replica_set(
    ctx: &DeploymentContext<'_>,
    size: i32,
    outcome: &mut SyncOutcome,
    plan: &mut Plan,
) {
    let deployment = ctx.deployment;
    let spec = &deployment.spec;
    let hash = template_hash(deployment);
    let rs_name = new_replica_set_name(deployment);
    let mut template = spec.template.clone();
    let labels = template
        .metadata
        .get_or_insert_default()
        .labels
        .get_or_insert_default();
    labels.insert(POD_TEMPLATE_HASH_LABEL.into(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector.clone();
    selector
        .match_labels
        .get_or_insert_default()
        .insert(POD_TEMPLATE_HASH_LABEL.into(), hash);
    let mut annotations = copied_annotations(deployment);
    let revision = next_revision(ctx).to_string();
    annotations.insert(REVISION_ANNOTATION.into(), json!(revision));
    if let Value::Object(replica_annotations) = ctx.replica_annotations() {
        annotations.extend(replica_annotations);
    }
    let object = json!({
        "apiVersion": Kind::ReplicaSet.api_version(),
        "kind": Kind::ReplicaSet.name(),
        "metadata": {
            "name": rs_name,
            "namespace": deployment.metadata.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": [meta::owner_ref(Kind::Deployment, &deployment.metadata)],
        },
        "spec": {
            "replicas": size,
            "minReadySeconds": spec.min_ready_seconds.unwrap_or(0),
            "selector": selector,
            "template": template,
        },
    });
    plan.push(Action::Create {
        kind: Kind::ReplicaSet,
        object,
        preconditions: Vec::new(),
    });
    if size > 0 {
        let message = format!("Scaled up replica set {rs_name} from 0 to {size}");
        plan.push(ctx.event(EventType::Normal, "ScalingReplicaSet", message));
    }
    outcome.created_name = Some(rs_name);
    outcome.revision = Some(revision);
}

/// Updates the new ReplicaSet's revision, copied annotations and `minReadySeconds` if they are out
/// of date. Returns whether a write was planned.
pub(crate) fn sync_new_replica_set(
    ctx: &DeploymentContext<'_>,
    outcome: &mut SyncOutcome,
    plan: &mut Plan,
) -> bool {
    let Some(new_rs) = ctx.new_rs else {
        return false;
    };
    outcome.found_name = Some(meta::name(&new_rs.metadata).to_owned());
    let min_ready = ctx.deployment.spec.min_ready_seconds.unwrap_or(0);
    let current_min_ready = new_rs.spec.min_ready_seconds.unwrap_or(0);
    let current = revision_number(&new_rs.metadata);
    let expected = next_revision(ctx);
    let mut annotations = copied_annotations(ctx.deployment);
    annotations.retain(|k, v| meta::annotation(&new_rs.metadata, k) != v.as_str());
    if current < expected {
        annotations.insert(REVISION_ANNOTATION.into(), json!(expected.to_string()));
        if current > 0 {
            let history =
                meta::annotation(&new_rs.metadata, REVISION_HISTORY_ANNOTATION).unwrap_or_default();
            let joined = if history.is_empty() {
                current.to_string()
            } else {
                format!("{history},{current}")
            };
            let mut truncated = joined.as_str();
            while truncated.len() > MAX_HISTORY_LEN {
                truncated = truncated.split_once(',').map_or("", |(_, newer)| newer);
            }
            annotations.insert(REVISION_HISTORY_ANNOTATION.into(), json!(truncated));
        }
    }
    let changed = !annotations.is_empty() || min_ready != current_min_ready;
    if changed {
        let mut metadata = meta::optimistic_lock(&new_rs.metadata);
        metadata["annotations"] = Value::Object(annotations);
        let mut patch = json!({ "metadata": metadata });
        if min_ready != current_min_ready {
            patch["spec"] = json!({ "minReadySeconds": min_ready });
        }
        let key = meta::key(&new_rs.metadata);
        plan.push(Action::Patch {
            kind: Kind::ReplicaSet,
            key,
            patch_type: PatchType::Merge,
            patch,
            subresource: "",
            preconditions: Vec::new(),
        });
    }
    outcome.revision = Some(current.max(expected).to_string());
    changed
}
