//! Applies one object's change to the cluster state, and passes it on to the scheduler, the node
//! sessions, the node feed and the work queue.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Object;
use kontiki_control::cluster_state::{Applied, Change, InvalidObject, is_packed};
use kontiki_control::controllers::ReconcileRequest;
use kontiki_control::packed::PackedPod;
use kontiki_control::scheduler::{ClusterEvent, is_pending};
use kontiki_control::{Kind, feed, meta};
use kontiki_proto::env::{panic_message, record_task_panic};

use super::caches::Caches;
use crate::containment::Work;
use crate::metrics::KindLabel;

/// An object of which only the metadata is decoded.
#[derive(serde::Deserialize)]
pub(super) struct PartialObjectMetadata {
    pub(super) metadata: ObjectMeta,
}

/// Adds or updates an object. Returns its key, unless not even its metadata can be decoded.
pub(super) fn apply(caches: &Caches, kind: Kind, object: &Object) -> Option<ObjectKey> {
    // A restarted informer would list the object again, and never get past it.
    catch_unwind(AssertUnwindSafe(|| upsert(caches, kind, object))).unwrap_or_else(|payload| {
        record_task_panic("informer", &*payload);
        let error = format!("the informer panicked: {}", panic_message(&*payload));
        record_unreadable(caches, kind, object, error)
    })
}

/// Applies a change to the cluster state, and returns the reconciles that it triggers.
fn apply_change(
    caches: &Caches,
    kind: Kind,
    change: Change<'_>,
) -> Result<(Applied, Vec<ReconcileRequest>), InvalidObject> {
    let mut state = caches.state_mut();
    let applied = state.apply(kind, change)?;
    let describe = || Work::on_change(kind, &applied.key, &state);
    let dirty = caches.requests_for_object(&state, &applied.deltas, describe);
    Ok((applied, dirty))
}

fn upsert(caches: &Caches, kind: Kind, object: &Object) -> Option<ObjectKey> {
    match apply_change(caches, kind, Change::Upsert(&object.raw)) {
        Ok((applied, dirty)) => {
            if is_packed(kind)
                && let Some(lookup) = caches.json_lookup.get()
                && let Some(json) = lookup(kind, &applied.key)
            {
                caches.state_mut().share_json(kind, &applied.key, json);
            }
            let key = applied.key.clone();
            caches.unreadable.remove(kind, &key);
            dispatch_change(caches, kind, &applied, dirty);
            Some(key)
        }
        // The object exists, so a list that contains it must not remove its last readable
        // state.
        Err(error) => record_unreadable(caches, kind, object, error.reason),
    }
}

/// Logs, counts and reports an object that cannot be decoded, and returns its key.
fn record_unreadable(
    caches: &Caches,
    kind: Kind,
    object: &Object,
    error: String,
) -> Option<ObjectKey> {
    caches
        .metrics
        .unreadable
        .get_or_create(&KindLabel {
            kind: kind.plural(),
        })
        .inc();
    let Ok(PartialObjectMetadata { metadata }) = object.parse() else {
        tracing::error!(
            %kind,
            error,
            "cannot decode an object or its metadata; controllers ignore it"
        );
        return None;
    };
    let key = meta::key(&metadata);
    tracing::error!(
        %kind,
        %key,
        error,
        "cannot decode an object; controllers ignore its changes until it is corrected"
    );
    caches
        .unreadable
        .insert(kind, key.clone(), meta::uid(&metadata), error);
    Some(key)
}

/// Removes a deleted object.
pub(super) fn remove(caches: &Caches, kind: Kind, key: &ObjectKey) {
    caches.unreadable.remove(kind, key);
    if let Ok((applied, dirty)) = apply_change(caches, kind, Change::Remove(key)) {
        dispatch_change(caches, kind, &applied, dirty);
    }
}

/// Passes an applied change on to the scheduler, the node sessions, the node feed and the work
/// queue.
fn dispatch_change(caches: &Caches, kind: Kind, applied: &Applied, dirty: Vec<ReconcileRequest>) {
    let key = &applied.key;
    let node_and_uid = |p: &Arc<Pod>| (meta::node_name(p).to_owned(), meta::uid(&p.metadata));
    match kind {
        Kind::Pod => {
            update_scheduled_pod(caches, applied);
            caches.subscriptions.notify(
                key,
                applied.old_pod().map(node_and_uid),
                applied.new_pod().map(node_and_uid),
            );
        }
        Kind::Node => {
            let node = caches.state().nodes.get(key).cloned();
            let ready = node
                .as_ref()
                .map(|n| meta::node_condition_status(n, "Ready"));
            match ready.filter(|status| *status != "True") {
                Some(status) => caches
                    .unready_nodes()
                    .insert(key.name.clone(), status.into()),
                None => caches.unready_nodes().remove(&key.name),
            };
            let mut snapshot = caches.snapshot();
            match node {
                Some(node) => snapshot.upsert_node(node),
                None => snapshot.remove_node(&key.name),
            }
        }
        Kind::PersistentVolumeClaim
        | Kind::PersistentVolume
        | Kind::StorageClass
        | Kind::CSIDriver
        | Kind::CSINode
        | Kind::CSIStorageCapacity
        | Kind::VolumeAttachment => {
            let event = if kind == Kind::PersistentVolumeClaim {
                ClusterEvent::Pvc(key.clone())
            } else {
                ClusterEvent::Storage
            };
            for seen in &applied.deltas {
                if caches.snapshot().storage.apply(seen) {
                    caches.scheduler_inbox.push_event(event.clone());
                }
            }
        }
        Kind::Service => {
            for seen in &applied.deltas {
                caches.snapshot().services.observe(seen);
            }
        }
        Kind::DeviceClass | Kind::DeviceTaintRule | Kind::ResourceSlice | Kind::ResourceClaim => {
            for seen in &applied.deltas {
                if caches.snapshot().devices.apply(seen) {
                    caches.scheduler_inbox.push_event(ClusterEvent::Devices);
                }
            }
        }
        _ => {}
    }
    if feed::OBSERVED_KINDS.contains(&kind) {
        let deltas = applied.deltas.iter();
        caches
            .feed
            .with(|feed| deltas.for_each(|delta| feed.observe(key, delta)));
    }
    if caches.enqueueing.load(Ordering::Acquire) {
        applied
            .deltas
            .iter()
            .flat_map(ClusterEvent::from_delta)
            .for_each(|event| caches.scheduler_inbox.push_event(event));
    }
    caches.enqueue_all(dirty);
}

/// Applies the change of a pod to the scheduler's snapshot, and notifies the scheduler if the
/// pod is or was pending.
fn update_scheduled_pod(caches: &Caches, applied: &Applied) {
    let key = &applied.key;
    let packed = caches.state().pods.packed(key).map(PackedPod::to_packed);
    let mut snapshot = caches.snapshot();
    let assumed_on = snapshot
        .assigned_pod(key)
        .filter(|placed| placed.assumed)
        .map(|placed| snapshot.node_of(placed).to_owned());
    match applied.new_pod().cloned().zip(packed) {
        Some((pod, packed)) => snapshot.upsert_packed(pod, packed),
        None => snapshot.remove_pod(key),
    }
    // An assumed pod that disappears before its binding is observed frees capacity on a node
    // that neither its old nor its new state names.
    if let Some(node) = assumed_on.filter(|node| {
        snapshot
            .assigned_pod(key)
            .is_none_or(|placed| snapshot.node_of(placed) != node)
    }) {
        caches.scheduler_inbox.push_event(ClusterEvent::Node(node));
    }
    drop(snapshot);
    if applied
        .old_pod()
        .into_iter()
        .chain(applied.new_pod())
        .any(|pod| is_pending(pod))
    {
        caches.scheduler_inbox.push_pod(key);
    }
}
