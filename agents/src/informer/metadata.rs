//! The metadata informer: watches the metadata of all objects of all kinds, which the API server's
//! `Survey` RPC delivers as one stream in revision order.
//!
//! It maintains the object graph that the garbage collector and the namespace controller use. Full
//! objects are cached by the regular informers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid};
use kontiki_client::api::jittered;
use kontiki_client::error::ApiError;
use kontiki_control::cluster_state::{GraphEntry, ObjectId};
use kontiki_control::kind::KindInfo;
use kontiki_control::{Kind, controllers};
use kontiki_proto::api as pb;

use super::caches::Caches;

/// Runs the informer until the future is dropped.
pub(super) async fn run(caches: Arc<Caches>) {
    let mut backoff = Duration::from_millis(20);
    let mut synced_revision = Revision::ZERO;
    loop {
        let previous_revision = synced_revision;
        let error = consume_stream(&caches, &mut synced_revision).await.err();
        match error.as_ref().map(|error| error.code) {
            Some(Code::Compacted) => synced_revision = Revision::ZERO,
            // During an upgrade, the server may be an earlier version that lacks this RPC.
            Some(Code::Unimplemented) => caches.client.switch_server(),
            _ => {}
        }
        if let Some(error) = error {
            if error.code == Code::Internal {
                caches.metadata_error.send_replace(Some(error.to_string()));
            }
            tracing::debug!(%error, %synced_revision, "resuming metadata watch");
        }
        backoff = if synced_revision > previous_revision {
            Duration::from_millis(20)
        } else {
            (backoff * 2).min(Duration::from_secs(2))
        };
        caches
            .env
            .sleep(jittered(backoff, caches.env.random_u64()))
            .await;
    }
}

/// Applies the messages of one stream. `synced_revision` is the revision up to which all changes
/// have been applied, or zero before the initial listing.
async fn consume_stream(caches: &Caches, synced_revision: &mut Revision) -> Result<(), ApiError> {
    let to_api_error = |status: &tonic::Status| ApiError::from_status("survey", status);
    let mut stream = caches.client.watch_metadata(*synced_revision).await?;
    // Cached objects that the initial listing does not contain have been deleted.
    let mut stale_ids: BTreeSet<ObjectId> = if *synced_revision == Revision::ZERO {
        caches
            .state()
            .graph
            .all()
            .map(|(id, _)| id.clone())
            .collect()
    } else {
        BTreeSet::new()
    };
    while let Some(message) = stream
        .message()
        .await
        .map_err(|status| to_api_error(&status))?
    {
        for kind in message.kinds {
            let names = KindInfo {
                group: kind.group,
                plural: kind.resource,
                kind: kind.kind,
                namespaced: kind.namespaced,
            };
            if let Err(names) = Kind::register(names) {
                tracing::warn!(
                    group = names.group,
                    kind = names.kind,
                    "too many kinds; objects of this kind will not be garbage-collected or \
                     deleted with their namespace"
                );
            }
        }
        let mut entries: Vec<(ObjectId, Option<GraphEntry>)> = message
            .objects
            .into_iter()
            .filter_map(to_graph_entry)
            .collect();
        for (id, _) in &entries {
            stale_ids.remove(id);
        }
        let revision = Revision::new(message.revision);
        if revision > Revision::ZERO {
            entries.extend(
                std::mem::take(&mut stale_ids)
                    .into_iter()
                    .map(|id| (id, None)),
            );
        }
        apply_metadata(caches, entries, revision);
        *synced_revision = revision.max(*synced_revision);
        caches.queue.wait_for_capacity().await;
    }
    Ok(())
}

/// Converts object metadata to a graph entry, whose row is `None` for a deleted object. Returns
/// `None` if the kind is unknown.
fn to_graph_entry(object: pb::ObjectMetadata) -> Option<(ObjectId, Option<GraphEntry>)> {
    let kind = Kind::from_resource(&object.group, &object.resource)?;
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
    let mut state = caches.state_mut();
    let dirty: Vec<_> = entries
        .into_iter()
        .flat_map(|(id, entry)| controllers::observe(&mut state, id, entry))
        .collect();
    state.graph.advance_revision(revision);
    drop(state);
    caches.enqueue_all(dirty);
    if revision > Revision::ZERO {
        caches.metadata_synced.store(true, Ordering::Release);
        caches.metadata_error.send_replace(None);
    }
    caches.progressed.notify_waiters();
}
