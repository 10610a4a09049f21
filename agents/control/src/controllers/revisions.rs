//! The ControllerRevision history of DaemonSets and StatefulSets, which `kubectl rollout undo` uses
//! (Kubernetes `pkg/controller/history`).
//!
//! A controller first calls [`sync_history`], which adopts and releases revisions, creates a
//! revision for the current pod template if there is none, and numbers it. While `current` is
//! `None`, that revision is being created: the controller updates its status but creates no pods,
//! and is enqueued again when the informer delivers the revision. Finally the controller calls
//! [`truncate_history`].

use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kontiki_base::object::ObjectKey;
use kontiki_machinery::hash::fnv32;
use serde_json::json;

use super::controller::Enqueue;
use super::controller_ref::{self, Claimant, Ownership};
use super::template_equality::canonical_form;
use crate::cluster_state::{ClusterState, OldNew};
use crate::kind::Kind;
use crate::plan::{Action, PatchType, Plan};
use crate::store::Store;
use crate::{meta, name, selector};

/// The pod label that identifies the pod's revision. Its value is the revision's hash ([`hash_of`])
/// for a DaemonSet, and the revision's name for a StatefulSet.
pub const REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// An owner's name is truncated to this length in the name of a revision.
const MAX_PREFIX_LEN: usize = 223;

/// The revisions of one DaemonSet or StatefulSet.
#[derive(Debug, Default)]
pub struct History<'a> {
    /// The revision of the current template, or `None` while it is being created.
    pub current: Option<&'a Arc<ControllerRevision>>,
    /// Other revisions with the current template. Their pods are up to date.
    pub duplicates: Vec<&'a Arc<ControllerRevision>>,
    /// Revisions with other templates, oldest first.
    pub old: Vec<&'a Arc<ControllerRevision>>,
    /// The new value of `status.collisionCount`.
    pub collision_count: Option<i32>,
}

impl<'a> History<'a> {
    pub fn all(&self) -> impl Iterator<Item = &'a Arc<ControllerRevision>> {
        self.old
            .iter()
            .chain(&self.duplicates)
            .chain(&self.current)
            .copied()
    }

    pub fn by_name(&self, name: &str) -> Option<&'a Arc<ControllerRevision>> {
        self.all()
            .find(|revision| meta::name(&revision.metadata) == name)
    }
}

/// Returns the pod template stored in a revision, or `None` if it is missing or cannot be decoded.
pub fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.get("spec")?.get("template")?.clone();
    template.as_object_mut()?.remove("$patch");
    crate::decode::from_value(&template).ok()
}

/// Returns the hash that distinguishes a revision from the others of its owner. It comes from the
/// hash label or, if that was removed, from the name.
pub fn hash_of(revision: &ControllerRevision) -> Option<&str> {
    let owner = meta::controller_of(&revision.metadata)
        .and_then(|owner| Kind::from_gvk(&owner.api_version, &owner.kind));
    let label = meta::label(
        &revision.metadata,
        hash_label(owner.unwrap_or(Kind::DaemonSet)),
    );
    label.or_else(|| meta::name(&revision.metadata).rsplit('-').next())
}

const fn hash_label(owner: Kind) -> &'static str {
    if matches!(owner, Kind::StatefulSet) {
        "controller.kubernetes.io/hash"
    } else {
        REVISION_HASH_LABEL
    }
}

/// Enqueues the controller of a changed revision if it is of this kind or, for an orphan, the
/// `owners` that could adopt it.
pub fn enqueue_owners<T: Metadata<Ty = ObjectMeta>>(
    kind: Kind,
    pair: &OldNew<ControllerRevision>,
    owners: &Store<T>,
    selector_of: impl Fn(&T) -> &LabelSelector,
    enqueue: &mut Enqueue<'_>,
) {
    if let Some(orphan) = pair.new.as_ref().map(|revision| &revision.metadata)
        && meta::controller_of(orphan).is_none()
    {
        owners
            .in_namespace(meta::namespace(orphan))
            .filter(|owner| selector::matches(selector_of(owner), orphan.labels.as_ref()))
            .for_each(|owner| enqueue.object(owner.metadata()));
    }
    for revision in pair.both() {
        if let Some(owner) = meta::controller_of(&revision.metadata)
            .filter(|owner| Kind::from_gvk(&owner.api_version, &owner.kind) == Some(kind))
        {
            enqueue.key(ObjectKey::new(
                meta::namespace(&revision.metadata),
                owner.name.clone(),
            ));
        }
    }
}

/// Claims the owner's revisions, creates one for the current template if there is none, and gives
/// the current one the highest revision number.
pub fn sync_history<'a>(
    claimant: &Claimant<'_>,
    template: &PodTemplateSpec,
    collision_count: Option<i32>,
    state: &'a ClusterState,
    plan: &mut Plan,
) -> History<'a> {
    let mut owned = claim_revisions(claimant, state, plan);
    owned.sort_by_key(|r| {
        (
            r.revision,
            r.metadata.creation_timestamp.as_ref().map(meta::millis),
            meta::name(&r.metadata).to_owned(),
        )
    });
    let desired = canonical_form(template);
    let matches_template = |revision: &ControllerRevision| {
        template_of(revision).is_some_and(|t| canonical_form(&t) == desired)
    };
    let (mut duplicates, old): (Vec<_>, Vec<_>) = owned
        .into_iter()
        .partition(|revision| matches_template(revision));
    let current = duplicates.pop();
    let next_revision = old.last().and_then(|newest| newest.revision).unwrap_or(0) + 1;
    let mut history = History {
        current,
        duplicates,
        old,
        collision_count,
    };
    match current {
        // A revision that is being adopted is renumbered only after the adoption has been observed.
        Some(current)
            if current.revision.unwrap_or(0) < next_revision
                && meta::controller_of(&current.metadata).is_some() =>
        {
            let patch = json!({
                "metadata": meta::optimistic_lock(&current.metadata),
                "revision": next_revision,
            });
            let kind = Kind::ControllerRevision;
            let key = meta::key(&current.metadata);
            plan.push(Action::Patch {
                kind,
                key,
                patch_type: PatchType::Merge,
                patch,
                subresource: "",
                preconditions: Vec::new(),
            });
        }
        Some(_) => {}
        None if meta::is_deleting(claimant.owner)
            || !state.is_namespace_active(meta::namespace(claimant.owner)) => {}
        None => {
            let hash = template_hash(template, collision_count);
            let key = ObjectKey::new(
                meta::namespace(claimant.owner),
                revision_name(meta::name(claimant.owner), &hash),
            );
            if state.controller_revisions.get(&key).is_some() {
                // The name is taken, by another template with the same hash or by another owner
                // with the same name. The next reconcile tries another hash.
                history.collision_count = Some(collision_count.unwrap_or(0).saturating_add(1));
            } else {
                plan.push(create_revision(
                    claimant,
                    template,
                    &key,
                    hash,
                    next_revision,
                ));
            }
        }
    }
    history
}

/// Plans adoptions and releases, and returns the claimant's revisions as they will be afterwards.
fn claim_revisions<'a>(
    claimant: &Claimant<'_>,
    state: &'a ClusterState,
    plan: &mut Plan,
) -> Vec<&'a Arc<ControllerRevision>> {
    let owner = claimant.owner;
    let kind = Kind::ControllerRevision;
    let mut owned = Vec::new();
    for revision in state
        .controller_revisions
        .in_namespace(meta::namespace(owner))
    {
        let selected = selector::matches(claimant.selector, revision.metadata.labels.as_ref());
        match controller_ref::classify(owner, &revision.metadata, selected) {
            Ownership::Owned => owned.push(revision),
            Ownership::Adopt => {
                plan.push(controller_ref::adopt(
                    claimant.kind,
                    owner,
                    kind,
                    &revision.metadata,
                    None,
                ));
                owned.push(revision);
            }
            Ownership::Release => {
                plan.push(controller_ref::release(owner, kind, &revision.metadata))
            }
            Ownership::Foreign => {}
        }
    }
    owned
}

/// Hashes a template. `collision_count` changes the result after a hash collision.
fn template_hash(template: &PodTemplateSpec, collision_count: Option<i32>) -> String {
    let mut bytes = meta::normalize(meta::to_json(template))
        .to_string()
        .into_bytes();
    bytes.extend(
        collision_count
            .into_iter()
            .flat_map(|count| i64::from(count).to_le_bytes()),
    );
    name::safe_encode(fnv32(&bytes))
}

fn revision_name(owner: &str, hash: &str) -> String {
    // Object names are ASCII, so any byte offset is a character boundary.
    format!("{}-{hash}", owner.get(..MAX_PREFIX_LEN).unwrap_or(owner))
}

fn create_revision(
    claimant: &Claimant<'_>,
    template: &PodTemplateSpec,
    key: &ObjectKey,
    hash: String,
    revision: i64,
) -> Action {
    let mut labels = template
        .metadata
        .as_ref()
        .and_then(|m| m.labels.clone())
        .unwrap_or_default();
    labels.insert(hash_label(claimant.kind).into(), hash);
    // The data is a strategic merge patch that restores the template. Clients send it unchanged.
    let mut data = meta::to_json(template);
    data["$patch"] = json!("replace");
    let mut object = json!({
        "apiVersion": Kind::ControllerRevision.api_version(),
        "kind": Kind::ControllerRevision.name(),
        "metadata": {
            "name": key.name,
            "namespace": key.namespace,
            "labels": labels,
            "ownerReferences": [meta::owner_ref(claimant.kind, claimant.owner)],
        },
        "data": { "spec": { "template": data } },
        "revision": revision,
    });
    if let Some(annotations) = &claimant.owner.annotations {
        // The annotations include the change cause, which `kubectl rollout history` shows.
        object["metadata"]["annotations"] = json!(annotations);
    }
    Action::Create {
        kind: Kind::ControllerRevision,
        object,
        preconditions: Vec::new(),
    }
}

/// Deletes the oldest revisions in `old` that exceed the history limit, skipping those in use. A
/// negative limit keeps all revisions.
pub fn truncate_history(
    old: &[&Arc<ControllerRevision>],
    limit: Option<i32>,
    in_use: impl Fn(&ControllerRevision) -> bool,
    plan: &mut Plan,
) {
    let excess = old
        .len()
        .saturating_sub(usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX));
    for revision in old.iter().filter(|revision| !in_use(revision)).take(excess) {
        plan.push(Action::delete(Kind::ControllerRevision, &revision.metadata));
    }
}
