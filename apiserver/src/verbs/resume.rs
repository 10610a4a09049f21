//! Resuming a REST watch from a revision that changed several objects.
//!
//! A `Transact`, or the expiry of a lease that Events share, changes several objects of one resource at one revision. All of those events carry
//! the same resourceVersion, so a client that resumes from it may have received any number of them. The watch therefore sends them again, except
//! for the first: the client has the resourceVersion from one of them, so it has received at least that one.
//!
//! A client that has the resourceVersion from a list or a bookmark has missed nothing. To spare it the repeated events, lists and bookmarks
//! report the following revision, and the server writes a key of its own if no other write has made one yet.

use std::time::Duration;

use bytes::Bytes;
use kontiki_base::Revision;
use kontiki_base::kv::{KvError, Op, PutReq, Txn};
use kontiki_registry::row::Row;

use super::list::{ListRequest, Listed, Match};
use crate::core::Core;
use crate::error::Result;

/// Written only to advance the store's revision.
const REVISION_KEY: &[u8] = b"/registry/ranges/revision";
/// How long a list or a bookmark waits for the store's revision to advance.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(1);

impl Core {
    /// LIST for a client that may go on to watch from the list's resourceVersion.
    pub(crate) async fn list_for_watching(&self, request: &ListRequest) -> Result<Listed> {
        let listed = self.list(request).await?;
        let revision_is_fixed = request.page.is_some() || request.matching == Some(Match::Exact);
        if !revision_is_fixed && self.advance_past_shared(&request.selection.row, listed.revision).await {
            return self.list(request).await;
        }
        Ok(listed)
    }

    /// If `revision` changed several objects of the resource, makes sure that the caches are at a later one, and returns `true`.
    ///
    /// A failure is only logged: it makes a watch from `revision` repeat some events, and loses none.
    pub(super) async fn advance_past_shared(&self, row: &Row, revision: Revision) -> bool {
        let is_shared = self.hub.ready(row).is_some_and(|cache| cache.last_shared() == revision);
        if !is_shared || !self.kv.status().has_leader {
            return false;
        }
        let advanced = tokio::select! {
            advanced = self.advance_past(revision) => advanced,
            () = self.env.sleep(ADVANCE_TIMEOUT) => Err(KvError::Timeout),
        };
        if let Err(error) = &advanced {
            tracing::debug!(%error, %revision, "cannot advance the store's revision; a watch from this one will repeat some events");
        }
        advanced.is_ok()
    }

    async fn advance_past(&self, revision: Revision) -> std::result::Result<(), KvError> {
        // One write serves all lists and watches that are waiting.
        let _writing = self.revision_writes.lock().await;
        if self.hub.applied() > revision {
            return Ok(());
        }
        let put = PutReq { key: Bytes::from_static(REVISION_KEY), value: Bytes::from_static(b"{}"), ..PutReq::default() };
        let written = self.kv.txn(Txn { success: vec![Op::Put(put)], ..Txn::default() }, None).await?;
        if self.hub.reach(written.revision, ADVANCE_TIMEOUT).await { Ok(()) } else { Err(KvError::Timeout) }
    }
}
