//! Commits a delete. A pod that gets no grace period is first stored with its `deletionTimestamp`,
//! and then removed, as in Kubernetes: controllers react to that first event. If the server fails
//! in between, the pod's node or the pod garbage collector removes it.

use std::slice;

use kontiki_base::{Code, Revision};
use kontiki_registry::json::str_at;

use super::commit::{CommitOutcome, PreparedWrite};
use super::retry::{Attempts, contention_error};
use super::state::Verbs;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::codec;
use crate::storage::get::LiveObject;
use crate::storage::key_write::KeyOp;
use crate::storage::versions::to_storage_version;

/// Returns the write that marks the object, if `delete` both begins and ends a graceful deletion.
fn mark_before(delete: &PreparedWrite, current: &LiveObject) -> Option<PreparedWrite> {
    let is_terminating = |object| !str_at(object, &["metadata", "deletionTimestamp"]).is_empty();
    let is_first = is_terminating(&delete.object) && !is_terminating(current.value.as_ref()?);
    (delete.deleted && is_first).then(|| {
        let mut stored = to_storage_version(&delete.target.resource_type, delete.object.clone());
        let mut mark = delete.clone();
        mark.write.op = KeyOp::Put(codec::encode(&mut stored));
        mark.deleted = false;
        mark
    })
}

impl Verbs {
    /// Commits `delete`, which was prepared from `current`. Its first write is atomic with `others`.
    pub(crate) async fn commit_delete(
        &self,
        delete: &PreparedWrite,
        current: &LiveObject,
        others: &[PreparedWrite],
        options: &WriteOptions,
    ) -> Result<CommitOutcome> {
        // An idempotency key covers one transaction.
        if options.idempotency.is_none()
            && let Some(mark) = mark_before(delete, current)
        {
            let writes: Vec<_> = others.iter().cloned().chain([mark]).collect();
            match self.commit(&writes, options).await {
                Ok(CommitOutcome::Committed(marked)) => {
                    let removed = self.remove_marked(delete.clone(), marked, options).await?;
                    return Ok(CommitOutcome::Committed(removed));
                }
                // An object that cannot be stored again must still be deletable.
                Err(error) if matches!(error.code, Code::NoSpace | Code::TooLarge) => {}
                outcome => return outcome,
            }
        }
        if others.is_empty() {
            return self.commit(slice::from_ref(delete), options).await;
        }
        let writes = [others, slice::from_ref(delete)].concat();
        self.commit(&writes, options).await
    }

    /// Removes the object that was marked at `revision`, unless another client does so first. Later
    /// updates do not matter, because they cannot add a finalizer.
    async fn remove_marked(
        &self,
        mut delete: PreparedWrite,
        mut revision: Revision,
        options: &WriteOptions,
    ) -> Result<Revision> {
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            delete.write.expected_revision = revision;
            let state = match self.commit(slice::from_ref(&delete), options).await? {
                CommitOutcome::Committed(removed) => return Ok(removed),
                CommitOutcome::Conflict(mut states) => states.remove(&delete.write.key).flatten(),
            };
            let current = self
                .decode_live(&delete.target.resource_type, state)
                .await?;
            let uid = current
                .value
                .as_ref()
                .map(|live| str_at(live, &["metadata", "uid"]));
            if uid != Some(str_at(&delete.object, &["metadata", "uid"])) {
                return Ok(revision);
            }
            revision = current.revision;
        }
        Err(contention_error(&delete.target))
    }
}
