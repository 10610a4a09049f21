//! The namespace controller: empties a terminating namespace, pods first, and then removes its
//! finalizer (Kubernetes `pkg/controller/namespace/deletion`).

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, GraphEntry, OwnerGraph};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::{Input, PlanFailure};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan, Propagation, Verb};

/// The entry in `spec.finalizers` that keeps a namespace until it is empty.
const FINALIZER: &str = "kubernetes";

/// How often a terminating namespace is reconciled if nothing changes. The deletion of any object
/// in it triggers a reconcile sooner.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// Requeue delay while the owner graph has not caught up with the namespace's revision.
const CACHE_SYNC_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Up to this many objects of a kind are deleted with one request.
const MAX_COLLECTION_SIZE: usize = 50;
/// Maximum number of single deletes per kind and reconcile.
const MAX_DELETES_PER_KIND: usize = 500;
/// Pods are only marked for deletion, which triggers no reconcile.
const NEXT_PIECE_DELAY: Duration = Duration::from_millis(200);

pub const CONTROLLER: Controller = Controller {
    name: "namespace-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(200),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        // The controller's own status updates must not cut short the backoff after a failure.
        Delta::Namespace(pair)
            if pair.changed(|ns| (meta::is_deleting(&ns.metadata), ns.spec.clone())) =>
        {
            pair.new
                .iter()
                .filter(|ns| meta::is_deleting(&ns.metadata))
                .for_each(|ns| enqueue.object(&ns.metadata))
        }
        // The conditions count the remaining objects and their finalizers.
        Delta::Object { id, old, new }
            if old.as_ref().map(|o| &o.finalizers) != new.as_ref().map(|o| &o.finalizers)
                && !id.key.namespace.is_empty()
                && !state.is_namespace_active(&id.key.namespace) =>
        {
            enqueue.key(ObjectKey::new("", id.key.namespace.clone()));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .namespaces
        .all()
        .for_each(|ns| enqueue.object(&ns.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(ns) = input
        .state
        .namespaces
        .get(input.key)
        .filter(|ns| meta::is_deleting(&ns.metadata))
    else {
        return plan;
    };
    let finalizers = ns
        .spec
        .as_ref()
        .and_then(|s| s.finalizers.clone())
        .unwrap_or_default();
    if !finalizers.iter().any(|f| f == FINALIZER) {
        return plan;
    }
    let namespace = &input.key.name;
    let content: BTreeMap<Kind, u64> = input.state.graph.counts_by_kind(namespace).collect();
    update_status(ns, input, &content, &mut plan);
    plan.requeue_after(RESYNC_INTERVAL);
    if content.is_empty() {
        // Nothing can be created in a terminating namespace, so it is really empty once the owner
        // graph has reached the namespace's revision.
        if input.state.graph.revision() >= meta::revision(&ns.metadata) {
            finalize(ns, finalizers, &mut plan);
        } else {
            plan.requeue_after(CACHE_SYNC_RETRY_DELAY);
        }
        return plan;
    }
    // An object that cannot be deleted must not block the deletion of the others.
    plan.independent = true;
    // Delete pods first: they may need the other objects while they terminate.
    let has_pods = content.contains_key(&Kind::Pod);
    for kind in content.into_keys().filter(|k| !has_pods || *k == Kind::Pod) {
        delete_objects(&input.state.graph, kind, namespace, &mut plan);
    }
    plan
}

/// Deletes the objects of a kind that are not being deleted yet. One request for very many objects
/// would time out, so those are deleted one by one, a piece per reconcile.
fn delete_objects(graph: &OwnerGraph, kind: Kind, namespace: &str, plan: &mut Plan) {
    let objects = || graph.in_namespace(kind, namespace);
    // An object that cannot be decoded has no UID, and only a collection delete reports it.
    let is_deletable = |entry: &GraphEntry| !entry.deleting && !entry.uid.0.is_empty();
    let is_large = objects().nth(MAX_COLLECTION_SIZE).is_some();
    if is_large && objects().any(|(_, entry)| is_deletable(entry)) {
        let piece = objects().filter(|(_, entry)| is_deletable(entry));
        plan.actions.extend(
            piece
                .take(MAX_DELETES_PER_KIND)
                .map(|(key, entry)| Action::Delete {
                    kind,
                    key: key.clone(),
                    uid: entry.uid.clone(),
                    expected_revision: None,
                    grace_period_seconds: None,
                    propagation: Some(Propagation::Background),
                    preconditions: Vec::new(),
                }),
        );
        plan.requeue_after(NEXT_PIECE_DELAY);
    } else if objects().any(|(_, entry)| !entry.deleting) {
        plan.push(Action::DeleteCollection {
            kind,
            namespace: namespace.to_owned(),
        });
    }
}

/// Deletes the Events, which the owner graph does not track, and then removes the `kubernetes`
/// finalizer.
fn finalize(ns: &Namespace, finalizers: Vec<String>, plan: &mut Plan) {
    plan.push(Action::DeleteCollection {
        kind: Kind::Event,
        namespace: meta::name(&ns.metadata).to_owned(),
    });
    let mut object = meta::to_json(ns);
    let remaining: Vec<String> = finalizers.into_iter().filter(|f| f != FINALIZER).collect();
    object["spec"]["finalizers"] = json!(remaining);
    // A status update earlier in this plan may have changed the `resourceVersion`. Finalizing needs
    // only the UID.
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("resourceVersion");
    }
    plan.push(Action::Update {
        kind: Kind::Namespace,
        object,
        expected_revision: kontiki_base::Revision::ZERO,
        subresource: "finalize",
    });
}

fn update_status(
    ns: &Namespace,
    input: &Input<'_>,
    content: &BTreeMap<Kind, u64>,
    plan: &mut Plan,
) {
    let Input { state, now, .. } = *input;
    let old = ns.status.clone().unwrap_or_default();
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let mut set_condition = |type_: &str, is_true: bool, reason: (&str, &str), message: String| {
        let status = if is_true { "True" } else { "False" };
        let reason = if is_true { reason.0 } else { reason.1 };
        let is_unchanged = |c: &NamespaceCondition| {
            c.type_ == type_
                && c.status == status
                && c.reason.as_deref() == Some(reason)
                && c.message.as_deref() == Some(&message)
        };
        if !conditions.iter().any(is_unchanged) {
            let transition_time = conditions
                .iter()
                .find(|c| c.type_ == type_ && c.status == status)
                .and_then(|c| c.last_transition_time.clone());
            let position = conditions.iter().position(|c| c.type_ == type_);
            conditions.retain(|c| c.type_ != type_);
            conditions.insert(
                position.unwrap_or(conditions.len()),
                NamespaceCondition {
                    type_: type_.into(),
                    status: status.into(),
                    reason: Some(reason.into()),
                    message: Some(message),
                    last_transition_time: Some(transition_time.unwrap_or_else(|| meta::time(now))),
                },
            );
        }
    };
    set_condition(
        "NamespaceDeletionDiscoveryFailure",
        false,
        ("", "ResourcesDiscovered"),
        "All resources successfully discovered".into(),
    );
    set_condition(
        "NamespaceDeletionGroupVersionParsingFailure",
        false,
        ("", "ParsedGroupVersions"),
        "All legacy kube types successfully parsed".into(),
    );
    // The API server refuses to finalize while an aggregated API may still have objects.
    let is_current = |failure: &&PlanFailure| !content.is_empty() || failure.verb == Verb::Update;
    let failure = input.failure.filter(is_current);
    let message = failure.map_or_else(
        || "All content successfully deleted, may be waiting on finalization".into(),
        |failure| format!("Failed to delete all resource types: {}", failure.message),
    );
    set_condition(
        "NamespaceDeletionContentFailure",
        failure.is_some(),
        ("ContentDeletionFailed", "ContentDeleted"),
        message,
    );
    let mut remaining: Vec<String> = content
        .iter()
        .map(|(kind, n)| {
            format!(
                "{}.{} has {n} resource instances",
                kind.plural(),
                kind.group()
            )
        })
        .collect();
    remaining.sort();
    let message = if remaining.is_empty() {
        "All content successfully removed".into()
    } else {
        format!("Some resources are remaining: {}", remaining.join(", "))
    };
    set_condition(
        "NamespaceContentRemaining",
        !remaining.is_empty(),
        ("SomeResourcesRemain", "ContentRemoved"),
        message,
    );
    let finalizer_counts = count_finalizers(state, content, meta::name(&ns.metadata));
    let message = if finalizer_counts.is_empty() {
        "All content-preserving finalizers finished".into()
    } else {
        let list: Vec<String> = finalizer_counts
            .iter()
            .map(|(name, n)| format!("{name} in {n} resource instances"))
            .collect();
        format!(
            "Some content in the namespace has finalizers remaining: {}",
            list.join(", ")
        )
    };
    set_condition(
        "NamespaceFinalizersRemaining",
        !finalizer_counts.is_empty(),
        ("SomeFinalizersRemain", "ContentHasNoFinalizers"),
        message,
    );
    let status = json!({ "phase": "Terminating", "conditions": conditions });
    if old.phase.as_deref() == Some("Terminating") && old.conditions.as_ref() == Some(&conditions) {
        return;
    }
    let mut object = meta::to_json(ns);
    object["status"] = status;
    plan.push(Action::Update {
        kind: Kind::Namespace,
        object,
        expected_revision: meta::revision(&ns.metadata),
        subresource: "status",
    });
}

/// Counts the objects in the namespace that have each finalizer.
fn count_finalizers(
    state: &ClusterState,
    content: &BTreeMap<Kind, u64>,
    namespace: &str,
) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for kind in content.keys() {
        for (_, entry) in state.graph.in_namespace(*kind, namespace) {
            for finalizer in &entry.finalizers {
                *counts.entry(finalizer.clone()).or_default() += 1;
            }
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use kontiki_base::{Revision, Uid};

    use super::*;
    use crate::cluster_state::ObjectId;

    /// Returns the names that one reconcile deletes singly, and whether it deletes the collection.
    fn deletions(total: usize, already_deleting: usize) -> (Vec<String>, bool) {
        let mut graph = OwnerGraph::default();
        for number in 0..total {
            let key = ObjectKey::new("ns", format!("{number:04}"));
            let entry = GraphEntry {
                uid: Uid(key.name.clone()),
                revision: Revision::ZERO,
                owners: [].into(),
                finalizers: Vec::new(),
                deleting: number < already_deleting,
            };
            graph.upsert(
                ObjectId {
                    kind: Kind::Pod,
                    key,
                },
                entry,
            );
        }
        let mut plan = Plan::empty();
        delete_objects(&graph, Kind::Pod, "ns", &mut plan);
        let names = plan.actions.iter().filter_map(|action| match action {
            Action::Delete { key, .. } => Some(key.name.clone()),
            _ => None,
        });
        let is_collection = |action: &Action| matches!(action, Action::DeleteCollection { .. });
        (names.collect(), plan.actions.iter().any(is_collection))
    }

    #[test]
    fn large_collections_are_deleted_in_pieces() {
        assert_eq!(deletions(MAX_COLLECTION_SIZE, 0), (Vec::new(), true));
        let next_piece = (1_000..1_000 + MAX_DELETES_PER_KIND).map(|number| number.to_string());
        assert_eq!(deletions(3_000, 1_000), (next_piece.collect(), false));
        assert_eq!(deletions(3_000, 3_000), (Vec::new(), false));
    }
}
