//! The garbage collector (Kubernetes `pkg/controller/garbagecollector`).
//!
//! It deletes objects whose owners no longer exist, holds an owner in foreground deletion until its
//! dependents are deleted, and orphans dependents on request.
//!
//! A deletion is planned from the informer cache, but executed only after the API server has
//! confirmed for each missing owner that no object with its UID exists. A stale cache alone never
//! causes a deletion. Neither does an object that cannot be decoded: it may be anyone's owner or
//! dependent.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kontiki_base::{Uid, mutant};
use serde_json::{Value, json};

use crate::cluster_state::{ClusterState, Delta, GraphEntry, ObjectId, OwnerGraph};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Action, EventType, PatchType, Plan, Precondition, Propagation, Regarding};

/// The finalizer of an owner that waits for its dependents to be deleted.
pub const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// The finalizer of an owner whose dependents must be orphaned.
pub const ORPHAN_FINALIZER: &str = "orphan";

/// How often an owner's deletion is retried while a possible dependent cannot be decoded.
const UNDECODABLE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The same while the dependents in aggregated APIs are not known yet.
const DISCOVERY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of the owner that an owner reference points to (upstream's `classifyReferences`).
#[derive(Clone, Debug, PartialEq, Eq)]
enum OwnerState {
    /// The owner exists and is not waiting for its dependents, or its kind is unknown.
    Solid,
    /// The owner is in foreground deletion and waits for its dependents to be deleted.
    Waiting,
    /// The owner is not in the cache. The precondition confirms its absence with the API server.
    Dangling(Precondition),
    /// A cluster-scoped object refers to a namespaced owner.
    InvalidScope,
}

/// The CRD of an owner may be created later. Upstream rereads discovery at this interval.
const UNKNOWN_KIND_RETRY_DELAY: Duration = Duration::from_secs(30);

pub const CONTROLLER: Controller = Controller {
    name: "generic-garbage-collector",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if let Delta::Object { id, old, new } = delta {
        enqueue_affected(&state.graph, id, old.as_ref(), new.as_ref(), enqueue);
    }
}

/// Enqueues the changed object, its dependents and its owners, as far as the change affects them.
fn enqueue_affected(
    graph: &OwnerGraph,
    id: &ObjectId,
    old: Option<&GraphEntry>,
    new: Option<&GraphEntry>,
    enqueue: &mut Enqueue<'_>,
) {
    if let Some(new) = new {
        let is_finalizing = new.deleting
            && (new.has_finalizer(FOREGROUND_FINALIZER) || new.has_finalizer(ORPHAN_FINALIZER));
        let edges_changed = old.is_none_or(|old| old.owners != new.owners || old.uid != new.uid);
        if is_finalizing || (edges_changed && !has_only_live_owners(graph, id, new)) {
            enqueue.key(id.to_key());
        }
        if is_finalizing && old.is_none_or(|old| !old.deleting || old.finalizers != new.finalizers)
        {
            graph
                .dependents(&new.uid)
                .for_each(|(dependent, _)| enqueue.key(dependent.to_key()));
        }
    }
    // An owner that could not be decoded had no UID, by which its dependents could be found.
    if old.is_some_and(|old| old.uid.0.is_empty()) {
        let names_it = |entry: &GraphEntry| entry.owners.iter().any(|o| o.name == id.key.name);
        let dependents = graph.all().filter(|(_, entry)| names_it(entry));
        dependents.for_each(|(dependent, _)| enqueue.key(dependent.to_key()));
    }
    if let Some(old) = old.filter(|old| new.is_none_or(|new| new.uid != old.uid)) {
        graph
            .dependents(&old.uid)
            .for_each(|(dependent, _)| enqueue.key(dependent.to_key()));
    }
    // An owner in foreground deletion may have been waiting for this object.
    for owner in old
        .filter(|old| new.is_none_or(|new| new.owners != old.owners))
        .into_iter()
        .flat_map(|old| old.owners.iter())
    {
        let Some(owner) = graph.owner_id(&id.key.namespace, owner) else {
            continue;
        };
        if graph.get(&owner).is_some_and(|entry| entry.deleting) {
            enqueue.key(owner.to_key());
        }
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    let graph = &state.graph;
    graph
        .all()
        .filter(|(id, entry)| entry.deleting || !has_only_live_owners(graph, id, entry))
        .for_each(|(id, _)| enqueue.key(id.to_key()));
}

/// Returns whether all owners of an object exist and are not being deleted. It then needs no
/// reconcile until one of them changes.
fn has_only_live_owners(graph: &OwnerGraph, id: &ObjectId, entry: &GraphEntry) -> bool {
    entry.owners.iter().all(|owner| {
        graph
            .owner_id(&id.key.namespace, owner)
            .and_then(|owner| graph.get(&owner))
            .is_some_and(|found| found.uid.0 == owner.uid && !found.deleting)
    })
}

/// Reconciles one object of any kind.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let graph = &input.state.graph;
    let Some(id) = ObjectId::from_key(input.key) else {
        return plan;
    };
    let Some(entry) = graph.get(&id) else {
        return plan;
    };
    if entry.deleting {
        let may_be_dependent =
            |other: &ObjectId| !id.kind.namespaced() || other.key.namespace == id.key.namespace;
        if graph.is_discovering {
            plan.requeue_after(DISCOVERY_RETRY_DELAY);
        } else if graph.undecodable().any(may_be_dependent) {
            plan.requeue_after(UNDECODABLE_RETRY_DELAY);
        } else if entry.has_finalizer(ORPHAN_FINALIZER) {
            orphan_dependents(graph, &id, entry, &mut plan);
        } else if entry.has_finalizer(FOREGROUND_FINALIZER)
            && !has_blocking_dependents(graph, entry)
        {
            plan.push(remove_finalizer(&id, entry, FOREGROUND_FINALIZER));
        }
        return plan;
    }
    let has_unknown_kind = |o: &OwnerReference| graph.owner_id(&id.key.namespace, o).is_none();
    if entry.owners.iter().any(has_unknown_kind) {
        plan.requeue_after(UNKNOWN_KIND_RETRY_DELAY);
    }
    if !entry.owners.is_empty() {
        attempt_to_delete(graph, &id, entry, &mut plan);
    }
    plan
}

/// Returns whether a dependent with `blockOwnerDeletion` still exists.
fn has_blocking_dependents(graph: &OwnerGraph, owner: &GraphEntry) -> bool {
    let blocks = |entry: &GraphEntry| {
        entry
            .owners
            .iter()
            .any(|o| o.uid == owner.uid.0 && o.block_owner_deletion == Some(true))
    };
    graph.dependents(&owner.uid).any(|(_, entry)| blocks(entry))
}

/// Removes the owner reference from all dependents, and the `orphan` finalizer once none is left.
fn orphan_dependents(graph: &OwnerGraph, id: &ObjectId, entry: &GraphEntry, plan: &mut Plan) {
    let mut dependents = graph.dependents(&entry.uid).peekable();
    if dependents.peek().is_none() {
        plan.push(remove_finalizer(id, entry, ORPHAN_FINALIZER));
    }
    for (dependent, dependent_entry) in dependents {
        plan.push(retain_owners(
            dependent,
            dependent_entry,
            |o| o.uid != entry.uid.0,
            Vec::new(),
        ));
    }
}

/// Deletes an object that has no solid owner. Otherwise removes its references to dangling and
/// waiting owners (upstream's `attemptToDeleteItem`).
fn attempt_to_delete(graph: &OwnerGraph, id: &ObjectId, entry: &GraphEntry, plan: &mut Plan) {
    let owner_states: Vec<OwnerState> = entry
        .owners
        .iter()
        .map(|owner| classify_owner(graph, id, owner))
        .collect();
    let preconditions: Vec<Precondition> = owner_states
        .iter()
        .filter_map(|c| {
            if let OwnerState::Dangling(precondition) = c {
                Some(precondition.clone())
            } else {
                None
            }
        })
        .collect();
    for owner in entry
        .owners
        .iter()
        .zip(&owner_states)
        .filter(|(o, c)| is_cross_namespace(graph, id, o, c))
        .map(|(o, _)| o)
    {
        let message = format!(
            "ownerRef [{}/{}, namespace: {}, name: {}, uid: {}] does not exist in namespace \"{}\"",
            owner.api_version,
            owner.kind,
            id.key.namespace,
            owner.name,
            owner.uid,
            id.key.namespace
        );
        let regarding = Regarding {
            kind: id.kind,
            key: id.key.clone(),
            uid: entry.uid.clone(),
        };
        plan.push(Action::Event {
            regarding,
            event_type: EventType::Warning,
            reason: "OwnerRefInvalidNamespace",
            message,
        });
    }
    let has_waiting_owner = owner_states.contains(&OwnerState::Waiting);
    let has_solid_owner = owner_states
        .iter()
        .any(|c| matches!(c, OwnerState::Solid | OwnerState::InvalidScope));
    if has_solid_owner {
        if has_waiting_owner || !preconditions.is_empty() {
            let stale_uids: Vec<&str> = entry
                .owners
                .iter()
                .zip(&owner_states)
                .filter(|(_, c)| matches!(c, OwnerState::Waiting | OwnerState::Dangling(_)))
                .map(|(o, _)| o.uid.as_str())
                .collect();
            plan.push(retain_owners(
                id,
                entry,
                |o| !stale_uids.contains(&o.uid.as_str()),
                preconditions,
            ));
        }
        return;
    }
    // If a dependent of this object is itself in foreground deletion, the ownership may form a
    // cycle whose members would wait for each other forever. Unblock the object's owners first; a
    // later reconcile then deletes it as usual.
    let may_form_cycle = || {
        graph.dependents(&entry.uid).any(|(_, dependent)| {
            dependent.deleting && dependent.has_finalizer(FOREGROUND_FINALIZER)
        })
    };
    if has_waiting_owner
        && entry
            .owners
            .iter()
            .any(|o| o.block_owner_deletion == Some(true))
        && may_form_cycle()
    {
        plan.push(unblock_owner_references(id, entry));
        return;
    }
    let has_dependents = graph.dependents(&entry.uid).next().is_some();
    let propagation = if has_waiting_owner && has_dependents {
        Propagation::Foreground
    } else if entry.has_finalizer(ORPHAN_FINALIZER) {
        Propagation::Orphan
    } else if entry.has_finalizer(FOREGROUND_FINALIZER) {
        Propagation::Foreground
    } else {
        Propagation::Background
    };
    plan.push(Action::Delete {
        kind: id.kind,
        key: id.key.clone(),
        uid: entry.uid.clone(),
        expected_revision: Some(entry.revision),
        grace_period_seconds: None,
        propagation: Some(propagation),
        preconditions,
    });
}

fn classify_owner(graph: &OwnerGraph, id: &ObjectId, owner: &OwnerReference) -> OwnerState {
    // If the kind is unknown, the owner's absence cannot be verified.
    let Some(owner_object) = graph.owner_id(&id.key.namespace, owner) else {
        return OwnerState::Solid;
    };
    let kind = owner_object.kind;
    if kind.namespaced() && !id.kind.namespaced() {
        return OwnerState::InvalidScope;
    }
    if graph
        .get(&owner_object)
        .is_some_and(|entry| entry.uid.0.is_empty())
    {
        return OwnerState::Solid;
    }
    // Mutant M41: matches owners by name only, so a new owner with the same name keeps the old
    // one's dependents.
    match graph
        .get(&owner_object)
        .filter(|entry| mutant!("M41", entry.uid.0 == owner.uid, true))
    {
        Some(entry) if entry.deleting && entry.has_finalizer(FOREGROUND_FINALIZER) => {
            OwnerState::Waiting
        }
        Some(_) => OwnerState::Solid,
        None => OwnerState::Dangling(Precondition::Absent {
            kind,
            key: owner_object.key,
            uid: Uid(owner.uid.clone()),
        }),
    }
}

/// Returns whether the reference points to an owner in a namespace that the dependent cannot refer
/// to.
fn is_cross_namespace(
    graph: &OwnerGraph,
    id: &ObjectId,
    owner: &OwnerReference,
    owner_state: &OwnerState,
) -> bool {
    match owner_state {
        OwnerState::InvalidScope => true,
        OwnerState::Dangling(_) => {
            let Some(kind) =
                Kind::from_reference(&owner.api_version, &owner.kind).filter(|k| k.namespaced())
            else {
                return false;
            };
            graph
                .find_by_uid(kind, &Uid(owner.uid.clone()))
                .is_some_and(|key| key.namespace != id.key.namespace)
        }
        OwnerState::Solid | OwnerState::Waiting => false,
    }
}

fn optimistic_lock(entry: &GraphEntry) -> Value {
    json!({ "uid": entry.uid.0, "resourceVersion": entry.revision.to_resource_version() })
}

fn metadata_patch(id: &ObjectId, metadata: Value, preconditions: Vec<Precondition>) -> Action {
    let patch = json!({ "metadata": metadata });
    Action::Patch {
        kind: id.kind,
        key: id.key.clone(),
        patch_type: PatchType::Merge,
        patch,
        subresource: "",
        preconditions,
    }
}

/// Clears `blockOwnerDeletion` on all of the object's owner references.
fn unblock_owner_references(id: &ObjectId, entry: &GraphEntry) -> Action {
    let unblock = |owner: &OwnerReference| OwnerReference {
        block_owner_deletion: Some(false),
        ..owner.clone()
    };
    let mut metadata = optimistic_lock(entry);
    metadata["ownerReferences"] = json!(entry.owners.iter().map(unblock).collect::<Vec<_>>());
    metadata_patch(id, metadata, Vec::new())
}

fn retain_owners(
    id: &ObjectId,
    entry: &GraphEntry,
    keep: impl Fn(&OwnerReference) -> bool,
    preconditions: Vec<Precondition>,
) -> Action {
    let remaining: Vec<&OwnerReference> = entry.owners.iter().filter(|o| keep(o)).collect();
    let mut metadata = optimistic_lock(entry);
    metadata["ownerReferences"] = if remaining.is_empty() {
        Value::Null
    } else {
        json!(remaining)
    };
    metadata_patch(id, metadata, preconditions)
}

fn remove_finalizer(id: &ObjectId, entry: &GraphEntry, name: &str) -> Action {
    let remaining: Vec<&String> = entry.finalizers.iter().filter(|f| *f != name).collect();
    let mut metadata = optimistic_lock(entry);
    metadata["finalizers"] = if remaining.is_empty() {
        Value::Null
    } else {
        json!(remaining)
    };
    metadata_patch(id, metadata, Vec::new())
}
