//! The metadata informer: watches the metadata of all objects of all kinds, which the API server's
//! `Survey` RPC delivers as one stream in revision order.
//!
//! It maintains the object graph that the garbage collector and the namespace controller use. Full
//! objects are cached by the regular informers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kontiki_base::backoff::Backoff;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid};
use kontiki_client::error::ApiError;
use kontiki_client::reflector::{self, Events, Failure, ListWatch, Recovery, Reset, Signals};
use kontiki_control::Kind;
use kontiki_control::cluster_state::{ClusterState, GraphEntry, ObjectId};
use kontiki_control::controllers::ReconcileRequest;
use kontiki_control::controllers::cluster::gc;
use kontiki_control::controllers::policy::quota;
use kontiki_control::kind::KindInfo;
use kontiki_proto::api as pb;

use super::caches::Caches;
use crate::containment::Work;

/// The group and the resource.
pub(super) const API_SERVICES: (&str, &str) = ("apiregistration.k8s.io", "apiservices");
const CRDS: (&str, &str) = ("apiextensions.k8s.io", "customresourcedefinitions");
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

/// Runs the informer until the future is dropped.
pub(super) async fn run(caches: Arc<Caches>) {
    let signals = Signals {
        reconnect: Some(&caches.reconnect),
        relist: None,
    };
    let informer = Informer {
        caches: caches.clone(),
        synced_revision: Revision::ZERO,
        stale_ids: BTreeSet::new(),
    };
    reflector::run(informer, &*caches.env, signals).await;
}

/// Records why the informer is failing, or that it works. The node feed has no versions while it
/// fails, so that nodes poll their mounted objects.
fn set_error(caches: &Caches, error: Option<String>) {
    let is_failing = error.is_some();
    if caches.metadata_error.send_replace(error).is_some() != is_failing {
        caches.feed.with(|feed| feed.invalidate_all_versions());
    }
}

struct Informer {
    caches: Arc<Caches>,
    /// The revision up to which all changes have been applied, or zero during the initial listing.
    synced_revision: Revision,
    /// The cached objects that the initial listing has not contained so far. Those that remain at
    /// its end have been deleted.
    stale_ids: BTreeSet<ObjectId>,
}

impl ListWatch for Informer {
    type Event = pb::SurveyResponse;

    const RELIST_BACKOFF: Backoff = BACKOFF;
    const RELIST_BACKOFF_RESET: Reset = Reset::Event;
    const RESUME_BACKOFF: Backoff = BACKOFF;

    /// The listing is the start of the stream.
    async fn list(&mut self) -> Result<Revision, ApiError> {
        Ok(Revision::ZERO)
    }

    async fn watch(&mut self, after: Revision) -> Result<Events<Self::Event>, ApiError> {
        self.synced_revision = after;
        let stream = self.caches.client.watch_metadata(after).await?;
        if after == Revision::ZERO {
            let state = self.caches.state();
            let ids = state.graph.all().map(|(id, _)| id);
            self.stale_ids = ids.filter(|id| !id.kind.is_aggregated()).cloned().collect();
        }
        let to_api_error = |status: tonic::Status| ApiError::from_status("survey", &status);
        Ok(stream.map_err(to_api_error).boxed())
    }

    async fn apply(&mut self, message: Self::Event) -> Result<Option<Revision>, ApiError> {
        let caches = &*self.caches;
        for kind in message.kinds {
            register_kind(caches, kind);
        }
        let mut entries: Vec<(ObjectId, Option<GraphEntry>)> = message
            .objects
            .into_iter()
            .filter_map(|object| to_graph_entry(caches, object))
            .collect();
        for (id, _) in &entries {
            self.stale_ids.remove(id);
        }
        let revision = Revision::new(message.revision);
        let ends_listing = self.synced_revision == Revision::ZERO && revision > Revision::ZERO;
        if ends_listing {
            let listed_at = &caches.metadata_listed_at;
            listed_at.fetch_max(revision.get(), Ordering::AcqRel);
            let deleted = std::mem::take(&mut self.stale_ids);
            entries.extend(deleted.into_iter().map(|id| (id, None)));
        }
        apply_metadata(caches, entries, revision);
        if ends_listing {
            // A list does not show the objects that were charged and deleted before it.
            caches.resync_controller(&quota::CONTROLLER);
        }
        let has_advanced = revision > self.synced_revision;
        self.synced_revision = revision.max(self.synced_revision);
        caches.queue.wait_for_capacity().await;
        Ok(has_advanced.then_some(revision))
    }

    fn recover(&mut self, Failure { error, .. }: &Failure) -> Recovery {
        if error.code == Code::Internal {
            set_error(&self.caches, Some(error.to_string()));
            self.caches.progressed.notify_waiters();
        }
        tracing::debug!(%error, synced_revision = %self.synced_revision, "resuming metadata watch");
        // Listing every object of the cluster is too expensive for any other error.
        match error.code {
            Code::Compacted => Recovery::Relist,
            _ => Recovery::Resume,
        }
    }
}

fn register_kind(caches: &Caches, kind: pb::KindNames) {
    let scope_has_changed = Kind::from_gvk(&format!("{}/", kind.group), &kind.kind)
        .is_some_and(|known| known.namespaced() != kind.namespaced);
    let mut stored = caches.stored_resources.lock();
    stored.insert(format!("{}.{}", kind.resource, kind.group));
    let names = KindInfo {
        group: kind.group,
        plural: kind.resource,
        kind: kind.kind,
        namespaced: kind.namespaced,
        is_aggregated: false,
    };
    let registered = Kind::register(names);
    drop(stored);
    if let Err(names) = registered {
        tracing::warn!(
            group = names.group,
            kind = names.kind,
            "too many kinds; objects of this kind will not be garbage-collected or \
             deleted with their namespace"
        );
    } else if scope_has_changed {
        // The scope decides which object an owner reference means, and whether it is valid.
        caches.resync_controller(&gc::CONTROLLER);
    }
}

/// Converts object metadata to a graph entry, whose row is `None` for a deleted object. Returns
/// `None` if the kind is unknown. Also records the revision as the kind's last change.
fn to_graph_entry(
    caches: &Caches,
    object: pb::ObjectMetadata,
) -> Option<(ObjectId, Option<GraphEntry>)> {
    let kind = Kind::from_resource(&object.group, &object.resource)?;
    if let Some(progress) = caches.progress.get(kind.index()) {
        progress
            .last_change
            .fetch_max(object.revision, Ordering::AcqRel);
    }
    let id = ObjectId {
        kind,
        key: ObjectKey::new(object.namespace, object.name),
    };
    let owner = |owner: pb::Owner| OwnerReference {
        api_version: owner.api_version,
        block_owner_deletion: owner.block_owner_deletion,
        controller: owner.controller,
        kind: owner.kind,
        name: owner.name,
        uid: owner.uid,
    };
    let entry = (!object.gone).then(|| GraphEntry {
        uid: Uid(object.uid),
        revision: Revision::new(object.revision),
        owners: object.owners.into_iter().map(owner).collect(),
        finalizers: object.finalizers,
        deleting: object.deleting,
    });
    Some((id, entry))
}

/// Applies metadata changes to the graph. The graph is then complete up to `revision`, which is
/// zero while the initial listing is still in progress.
fn apply_metadata(
    caches: &Caches,
    entries: Vec<(ObjectId, Option<GraphEntry>)>,
    revision: Revision,
) {
    for (id, entry) in &entries {
        if (id.kind.group(), id.kind.plural()) == CRDS {
            let mut stored = caches.stored_resources.lock();
            match entry {
                Some(_) => stored.insert(id.key.name.clone()),
                None => stored.remove(&id.key.name),
            };
        }
    }
    let ids = entries.iter().map(|(id, _)| id);
    let is_api_service = |id: &ObjectId| (id.kind.group(), id.kind.plural()) == API_SERVICES;
    let has_api_service = ids.clone().any(is_api_service);
    let mountable = ids.filter(|id| matches!(id.kind, Kind::ConfigMap | Kind::Secret));
    let mountable: Vec<ObjectId> = mountable.cloned().collect();
    let mut state = caches.state_mut();
    let dirty = update_graph(caches, &mut state, entries);
    state.graph.advance_revision(revision);
    drop(state);
    for id in mountable {
        caches
            .feed
            .with(|feed| feed.invalidate_version(id.kind, &id.key));
    }
    caches.enqueue_all(dirty);
    if has_api_service {
        caches.api_services_changed.notify_one();
    }
    if revision > Revision::ZERO {
        caches.metadata_synced.store(true, Ordering::Release);
        set_error(caches, None);
    }
    caches.progressed.notify_waiters();
}

/// Applies changes that have no revision of this cluster's store.
pub(super) fn observe(caches: &Caches, entries: Vec<(ObjectId, Option<GraphEntry>)>) {
    let dirty = update_graph(caches, &mut caches.state_mut(), entries);
    caches.enqueue_all(dirty);
}

/// Returns the reconciles that the changes trigger.
fn update_graph(
    caches: &Caches,
    state: &mut ClusterState,
    entries: Vec<(ObjectId, Option<GraphEntry>)>,
) -> Vec<ReconcileRequest> {
    let mut dirty = Vec::new();
    for (id, entry) in entries {
        let deltas = state.observe(id.clone(), entry);
        let describe = || Work::on_metadata_change(id, state);
        dirty.extend(caches.requests_for_object(state, &deltas, describe));
    }
    dirty
}
