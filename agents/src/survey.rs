//! Follows the metadata of every object of every kind, which the API server gives as one stream in the order of the store: the graph that the
//! garbage collector and the deletion of namespaces stand on. Whole objects are the informers' business.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid};
use kontiki_client::api::jittered;
use kontiki_client::error::ApiError;
use kontiki_control::Kind;
use kontiki_control::controllers;
use kontiki_control::kind::Words;
use kontiki_control::world::{GraphRow, ObjectId};
use kontiki_proto::api as pb;

use crate::informer::Caches;

/// How far the survey is.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    synced: AtomicBool,
}

impl Survey {
    /// Whether everything has been seen once.
    pub(crate) fn synced(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }
}

/// Follows until dropped.
pub(crate) async fn follow(caches: std::sync::Arc<Caches>) {
    let mut pause = Duration::from_millis(20);
    let mut reached = Revision::ZERO;
    loop {
        let before = reached;
        let error = listen(&caches, &mut reached).await.err();
        match error.as_ref().map(|error| error.code) {
            Some(Code::Compacted) => reached = Revision::ZERO,
            // A server of an earlier version, while the servers are being upgraded.
            Some(Code::Unimplemented) => caches.client.move_on(),
            _ => {}
        }
        if let Some(error) = error {
            tracing::debug!(%error, %reached, "the survey is resumed");
        }
        pause = if reached > before { Duration::from_millis(20) } else { (pause * 2).min(Duration::from_secs(2)) };
        caches.env.sleep(jittered(pause, caches.env.random_u64())).await;
    }
}

/// Takes in what one stream says. `reached`: everything up to there has been taken in; zero: nothing yet.
async fn listen(caches: &Caches, reached: &mut Revision) -> Result<(), ApiError> {
    let failed = |status: &tonic::Status| ApiError::from_status("survey", status);
    let mut stream = caches.client.survey(*reached).await?;
    // What is not among the objects that there are is gone.
    let mut missing: BTreeSet<ObjectId> =
        if *reached == Revision::ZERO { caches.world().graph.all().map(|(id, _)| id.clone()).collect() } else { BTreeSet::new() };
    while let Some(message) = stream.message().await.map_err(|status| failed(&status))? {
        for kind in message.kinds {
            let words = Words { group: kind.group, plural: kind.resource, word: kind.kind, namespaced: kind.namespaced };
            if let Err(words) = Kind::learn(words) {
                tracing::warn!(
                    group = words.group,
                    kind = words.word,
                    "too many kinds: objects of this one are neither collected nor emptied"
                );
            }
        }
        let mut rows: Vec<(ObjectId, Option<GraphRow>)> = message.objects.into_iter().filter_map(row).collect();
        for (id, _) in &rows {
            missing.remove(id);
        }
        let revision = Revision::new(message.revision);
        if revision > Revision::ZERO {
            rows.extend(std::mem::take(&mut missing).into_iter().map(|id| (id, None)));
        }
        caches.survey(rows, revision);
        *reached = revision.max(*reached);
        caches.queue.room().await;
    }
    Ok(())
}

/// An object as the graph has it; `None` if nobody knows its kind.
fn row(object: pb::ObjectMetadata) -> Option<(ObjectId, Option<GraphRow>)> {
    let kind = Kind::named(&object.group, &object.resource)?;
    let id = ObjectId { kind, key: ObjectKey::new(object.namespace, object.name) };
    let owner = |owner: pb::Owner| OwnerReference {
        api_version: owner.api_version,
        block_owner_deletion: owner.block_owner_deletion,
        controller: owner.controller,
        kind: owner.kind,
        name: owner.name,
        uid: owner.uid,
    };
    let row = (!object.gone).then(|| GraphRow {
        uid: Uid(object.uid),
        revision: Revision::new(object.revision),
        owners: object.owners.into_iter().map(owner).collect(),
        finalizers: object.finalizers,
        deleting: object.deleting,
    });
    Some((id, row))
}

impl Caches {
    /// Takes in what has become of objects of any kind. `revision`: nothing up to there is missing then; zero: something is.
    fn survey(&self, rows: Vec<(ObjectId, Option<GraphRow>)>, revision: Revision) {
        let mut world = self.world_mut();
        let dirty: Vec<_> = rows.into_iter().flat_map(|(id, row)| controllers::observe(&mut world, id, row)).collect();
        world.graph.reach(revision);
        drop(world);
        self.wake(dirty);
        if revision > Revision::ZERO {
            self.surveyed.synced.store(true, Ordering::Release);
        }
        self.moved.notify_waiters();
    }
}
