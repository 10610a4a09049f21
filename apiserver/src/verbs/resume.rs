//! Resuming a REST watch from a revision that changed several objects.
//!
//! A `Transact`, or the expiry of a lease that Events share, changes several objects of one
//! resource at one revision. All of those events carry the same resourceVersion, so a client that
//! resumes from it may have received any number of them. The watch therefore sends them again,
//! except for the first: the client has the resourceVersion from one of them, so it has received at
//! least that one.
//!
//! A client that has the resourceVersion from a list or a bookmark has missed nothing. To spare it
//! the repeated events, lists and bookmarks report the following revision, and the server writes a
//! key of its own if no other write has made one yet.

use std::time::Duration;

use bytes::Bytes;
use kontiki_base::Revision;
use kontiki_base::kv::{KvError, Op, PutReq, Txn};
use kontiki_registry::resource_type::ResourceType;

use super::state::Verbs;
use crate::error::Result;
use crate::storage::list::{ListPage, ListRequest, ResourceVersionMatch};

/// Written only to advance the store's revision.
const REVISION_KEY: &[u8] = b"/registry/ranges/revision";
/// How long a list or a bookmark waits for the store's revision to advance.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(1);

impl Verbs {
    /// Lists objects for a client that may then watch from the list's resourceVersion.
    pub(super) async fn list_for_watch(&self, request: &ListRequest) -> Result<ListPage> {
        let list = self.list(request).await?;
        let revision_is_fixed = request.continue_token.is_some()
            || request.version_match == Some(ResourceVersionMatch::Exact);
        if !revision_is_fixed
            && self
                .advance_past_shared_revision(&request.selection.resource_type, list.revision)
                .await
        {
            return self.list(request).await;
        }
        Ok(list)
    }

    /// If `revision` changed several objects of the resource, makes sure that the caches are at a
    /// later one, and returns `true`.
    ///
    /// A failure is only logged: it makes a watch from `revision` repeat some events, and loses
    /// none.
    pub(super) async fn advance_past_shared_revision(
        &self,
        resource_type: &ResourceType,
        revision: Revision,
    ) -> bool {
        let is_shared = self
            .storage
            .watch_cache
            .get_changes(resource_type)
            .is_some_and(|cache| cache.last_shared() == revision);
        if !is_shared || !self.storage.kv.status().has_leader {
            return false;
        }
        let advanced = tokio::select! {
            advanced = self.advance_revision_past(revision) => advanced,
            () = self.env.sleep(ADVANCE_TIMEOUT) => Err(KvError::Timeout),
        };
        if let Err(error) = &advanced {
            tracing::debug!(
                %error,
                %revision,
                "cannot advance the store's revision; a watch from this one will repeat some \
                 events"
            );
        }
        advanced.is_ok()
    }

    async fn advance_revision_past(&self, revision: Revision) -> std::result::Result<(), KvError> {
        // One write serves all lists and watches that are waiting.
        let _write_lock = self.locks.revision.lock().await;
        if self.storage.watch_cache.applied_revision() > revision {
            return Ok(());
        }
        let put = PutReq {
            key: Bytes::from_static(REVISION_KEY),
            value: Bytes::from_static(b"{}"),
            ..PutReq::default()
        };
        let response = self
            .storage
            .kv
            .txn(
                Txn {
                    success: vec![Op::Put(put)],
                    ..Txn::default()
                },
                None,
            )
            .await?;
        if self
            .storage
            .watch_cache
            .wait_for_revision(response.revision, ADVANCE_TIMEOUT)
            .await
        {
            Ok(())
        } else {
            Err(KvError::Timeout)
        }
    }
}
