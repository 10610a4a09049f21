//! Earlier pod templates of DaemonSets and StatefulSets, kept as ControllerRevisions: `kubectl rollout undo` goes back to one of them
//! (Kubernetes `pkg/controller/history`).
//!
//! A controller asks for its [`history`] first. That takes in and lets go, makes the revision of the present template if there is none, and
//! numbers it. While `current` is `None` the revision is being made: the controller writes its status and makes no pods; it is woken when
//! the revision has been seen. At the end it cleans up with [`clean_up`].

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::claim::{self, Claim, Claimant};
use super::controller::Wake;
use crate::kind::Kind;
use crate::meta;
use crate::name;
use crate::plan::{Action, PatchType, Plan};
use crate::selector;
use crate::world::{Pair, World};

/// The label of a pod that says of which revision it is: of a DaemonSet's pod the revision's [`hash_of`], of a StatefulSet's its name.
pub const POD_LABEL: &str = "controller-revision-hash";

/// The longest owner's name that stands whole in the name of a revision.
const PREFIX_MAX: usize = 223;

/// What is known of a controller's templates.
#[derive(Debug, Default)]
pub struct History<'a> {
    /// The revision of the present template; `None`: it is being made.
    pub current: Option<&'a Arc<ControllerRevision>>,
    /// Others that hold the same template: pods of theirs are up to date.
    pub same: Vec<&'a Arc<ControllerRevision>>,
    /// Those of other templates, oldest first.
    pub old: Vec<&'a Arc<ControllerRevision>>,
    /// The status's new `collisionCount`.
    pub collisions: Option<i32>,
}

impl<'a> History<'a> {
    /// All revisions.
    pub fn all(&self) -> impl Iterator<Item = &'a Arc<ControllerRevision>> {
        self.old.iter().chain(&self.same).chain(&self.current).copied()
    }

    /// The revision of this name.
    pub fn named(&self, name: &str) -> Option<&'a Arc<ControllerRevision>> {
        self.all().find(|revision| meta::name(&revision.metadata) == name)
    }
}

/// The pod template that a revision keeps; `None`: it keeps none that can be read.
pub fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.as_ref()?.0.get("spec")?.get("template")?.clone();
    template.as_object_mut()?.remove("$patch");
    crate::decode::from_value(&template).ok()
}

/// The hash by which a revision is told from others of its owner: in its labels, or, where somebody has taken them off, in its name.
pub fn hash_of(revision: &ControllerRevision) -> Option<&str> {
    let owner = meta::controller_of(&revision.metadata).and_then(|owner| Kind::of(&owner.api_version, &owner.kind));
    let label = meta::label(&revision.metadata, hash_label(owner.unwrap_or(Kind::DaemonSet)));
    label.or_else(|| meta::name(&revision.metadata).rsplit('-').next())
}

const fn hash_label(owner: Kind) -> &'static str {
    if matches!(owner, Kind::StatefulSet) { "controller.kubernetes.io/hash" } else { POD_LABEL }
}

/// Wakes the owner of a revision that has changed.
pub fn wake_owners(kind: Kind, pair: &Pair<ControllerRevision>, wake: &mut Wake<'_>) {
    for revision in pair.both() {
        if let Some(owner) = meta::controller_of(&revision.metadata).filter(|owner| Kind::of(&owner.api_version, &owner.kind) == Some(kind))
        {
            wake.key(ObjectKey::new(meta::namespace(&revision.metadata), owner.name.clone()));
        }
    }
}

/// Looks the revisions up, makes the present one if there is none, and gives it the highest number.
pub fn history<'a>(
    claimant: &Claimant<'_>,
    template: &PodTemplateSpec,
    collisions: Option<i32>,
    world: &'a World,
    plan: &mut Plan,
) -> History<'a> {
    let mut mine = claimed(claimant, world, plan);
    mine.sort_by_key(|r| (r.revision, r.metadata.creation_timestamp.as_ref().map(meta::millis), meta::name(&r.metadata).to_owned()));
    let wanted = meaning(meta::to_json(template));
    let is_present = |revision: &ControllerRevision| {
        revision.data.as_ref().and_then(|data| data.0.get("spec")?.get("template")).is_some_and(|t| meaning(t.clone()) == wanted)
    };
    let (mut same, old): (Vec<_>, Vec<_>) = mine.into_iter().partition(|revision| is_present(revision));
    let current = same.pop();
    let next = old.last().map_or(0, |newest| newest.revision) + 1;
    let mut history = History { current, same, old, collisions };
    match current {
        // One that is being taken in is numbered when that has been seen.
        Some(current) if current.revision < next && meta::controller_of(&current.metadata).is_some() => {
            let patch = json!({ "metadata": meta::pin(&current.metadata), "revision": next });
            let (kind, key) = (Kind::ControllerRevision, meta::key(&current.metadata));
            plan.push(Action::Patch { kind, key, patch_type: PatchType::Merge, patch, subresource: "", guards: Vec::new() });
        }
        Some(_) => {}
        None if meta::deleting(claimant.owner) || !world.namespace_active(meta::namespace(claimant.owner)) => {}
        None => {
            let hash = hash(&wanted, collisions);
            let key = ObjectKey::new(meta::namespace(claimant.owner), revision_name(meta::name(claimant.owner), &hash));
            if world.controller_revisions.get(&key).is_some() {
                // Another template has the same hash, or another owner the same name: the next look tries another one.
                history.collisions = Some(collisions.unwrap_or(0).saturating_add(1));
            } else {
                plan.push(create(claimant, template, &key, hash, next));
            }
        }
    }
    history
}

/// The revisions of a controller. Those that it takes in count already, those that it lets go no longer.
fn claimed<'a>(claimant: &Claimant<'_>, world: &'a World, plan: &mut Plan) -> Vec<&'a Arc<ControllerRevision>> {
    let (owner, kind) = (claimant.owner, Kind::ControllerRevision);
    let mut mine = Vec::new();
    for revision in world.controller_revisions.in_namespace(meta::namespace(owner)) {
        let selected = selector::matches(claimant.selector, revision.metadata.labels.as_ref());
        match claim::claim(owner, &revision.metadata, selected) {
            Claim::Mine => mine.push(revision),
            Claim::Adopt => {
                plan.push(claim::adopt(claimant.kind, owner, kind, &revision.metadata, None));
                mine.push(revision);
            }
            Claim::Release => plan.push(claim::release(owner, kind, &revision.metadata)),
            Claim::Foreign => {}
        }
    }
    mine
}

/// A template as what it means.
fn meaning(mut template: Value) -> Value {
    template.as_object_mut().and_then(|map| map.remove("$patch"));
    meta::normalized(template)
}

/// The hash of a template; `collisions` tells apart two that have the same.
fn hash(meaning: &Value, collisions: Option<i32>) -> String {
    let mut bytes = meaning.to_string().into_bytes();
    bytes.extend(collisions.into_iter().flat_map(|count| i64::from(count).to_le_bytes()));
    name::safe_encode(name::fnv32(&bytes))
}

fn revision_name(owner: &str, hash: &str) -> String {
    // Names of objects are ASCII.
    format!("{}-{hash}", owner.get(..PREFIX_MAX).unwrap_or(owner))
}

fn create(claimant: &Claimant<'_>, template: &PodTemplateSpec, key: &ObjectKey, hash: String, number: i64) -> Action {
    let mut labels = template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
    labels.insert(hash_label(claimant.kind).into(), hash);
    // As a strategic merge patch that brings the template back: clients send it as it is.
    let mut data = meta::to_json(template);
    data["$patch"] = json!("replace");
    let mut object = json!({
        "apiVersion": Kind::ControllerRevision.api_version(),
        "kind": Kind::ControllerRevision.word(),
        "metadata": {
            "name": key.name,
            "namespace": key.namespace,
            "labels": labels,
            "ownerReferences": [meta::owner_ref(claimant.kind, claimant.owner)],
        },
        "data": { "spec": { "template": data } },
        "revision": number,
    });
    if let Some(annotations) = &claimant.owner.annotations {
        // Among them is the cause of the change, which `kubectl rollout history` shows.
        object["metadata"]["annotations"] = json!(annotations);
    }
    Action::Create { kind: Kind::ControllerRevision, object, guards: Vec::new() }
}

/// Deletes the oldest of `old` beyond a limit, but none that is in use. A negative limit keeps all.
pub fn clean_up(old: &[&Arc<ControllerRevision>], limit: Option<i32>, in_use: impl Fn(&ControllerRevision) -> bool, plan: &mut Plan) {
    let surplus = old.len().saturating_sub(usize::try_from(limit.unwrap_or(10)).unwrap_or(usize::MAX));
    for revision in old.iter().filter(|revision| !in_use(revision)).take(surplus) {
        plan.push(Action::Delete {
            kind: Kind::ControllerRevision,
            key: meta::key(&revision.metadata),
            uid: meta::uid(&revision.metadata),
            expect: None,
            grace: None,
            propagation: None,
            guards: Vec::new(),
        });
    }
}
