//! Rolls a Deployment back to the revision in its [`ROLLBACK_ANNOTATION`], which is what remains of
//! `spec.rollbackTo` of the beta APIs.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::context::{DeploymentContext, ROLLBACK_ANNOTATION};
use super::revision::{ANNOTATIONS_TO_SKIP, revision_number, without_hash_label};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// Why the annotation is removed without a rollback.
#[derive(Debug, thiserror::Error)]
enum NoRollback {
    #[error("the Deployment's history has no such revision")]
    RevisionNotFound,
    #[error("that revision has the current template")]
    TemplateUnchanged,
}

impl NoRollback {
    const fn reason(&self) -> &'static str {
        match self {
            Self::RevisionNotFound => "DeploymentRollbackRevisionNotFound",
            Self::TemplateUnchanged => "DeploymentRollbackTemplateUnchanged",
        }
    }
}

/// Returns the revision to roll back to now.
pub(super) fn requested_revision(deployment: &Deployment) -> Option<i64> {
    let revision = meta::annotation(&deployment.metadata, ROLLBACK_ANNOTATION)?;
    let can_roll = deployment.spec.paused != Some(true) && !meta::is_deleting(&deployment.metadata);
    revision.parse().ok().filter(|_| can_roll)
}

/// Restores a revision if possible, and removes the annotation. The next reconcile rolls out.
pub(super) fn plan(ctx: &DeploymentContext<'_>, revision: i64) -> Plan {
    let mut deployment = ctx.deployment.clone();
    let annotations = deployment.metadata.annotations.get_or_insert_default();
    annotations.remove(ROLLBACK_ANNOTATION);
    let event = match find_target(ctx, revision) {
        Ok(target) => {
            restore(&mut deployment, target);
            let message = format!(
                "Rolled back to revision {}",
                revision_number(&target.metadata)
            );
            ctx.event(EventType::Normal, "DeploymentRollback", message)
        }
        Err(cause) => {
            let message = format!("Not rolling back to revision {revision}: {cause}");
            ctx.event(EventType::Warning, cause.reason(), message)
        }
    };
    let update = Action::Update {
        kind: Kind::Deployment,
        object: meta::to_json(&deployment),
        expected_revision: meta::revision(&deployment.metadata),
        subresource: "",
    };
    Plan {
        actions: vec![update, event],
        ..Plan::default()
    }
}

fn find_target<'a>(
    ctx: &DeploymentContext<'a>,
    revision: i64,
) -> Result<&'a Arc<ReplicaSet>, NoRollback> {
    let number = |rs: &Arc<ReplicaSet>| revision_number(&rs.metadata);
    if revision != 0 && ctx.new_rs.map(number) == Some(revision) {
        return Err(NoRollback::TemplateUnchanged);
    }
    ctx.old_replica_sets()
        .filter(|rs| number(rs) > 0 && (revision == 0 || number(rs) == revision))
        .max_by_key(|rs| number(rs))
        .ok_or(NoRollback::RevisionNotFound)
}

/// Annotations such as the change cause belong to a revision, so they are restored with it.
fn restore(deployment: &mut Deployment, target: &ReplicaSet) {
    if let Some(template) = &target.spec.template {
        deployment.spec.template = without_hash_label(template);
    }
    let is_copied = |key: &String| !ANNOTATIONS_TO_SKIP.contains(&key.as_str());
    let restored = target.metadata.annotations.clone().unwrap_or_default();
    let annotations = deployment.metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| !is_copied(key));
    annotations.extend(restored.into_iter().filter(|(key, _)| is_copied(key)));
}
