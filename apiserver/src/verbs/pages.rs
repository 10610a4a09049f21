//! [`Pages`]: reads a list that is too large for memory from the store, one page at a time.

use std::sync::Arc;

use kontiki_base::{Revision, limits};

use super::state::Verbs;
use crate::error::Result;
use crate::memory;
use crate::storage::cache::change::CachedObject;
use crate::storage::list::{ContinueToken, ListPage, ListRequest, ResourceVersionMatch, Selection};

/// The remaining pages of a list. A clone reads the same objects again.
#[derive(Clone)]
pub(crate) struct Pages {
    verbs: Arc<Verbs>,
    selection: Selection,
    /// `None` after the last page.
    next: Option<ContinueToken>,
}

impl Pages {
    /// Returns all pages of a list at `revision`.
    pub(super) fn at(verbs: &Arc<Verbs>, selection: &Selection, revision: Revision) -> Self {
        let first = ContinueToken {
            revision: Some(revision),
            start: String::new(),
            listed_at: None,
            // Saves counting the objects.
            remaining: Some(0),
        };
        Self {
            verbs: verbs.clone(),
            selection: selection.clone(),
            next: Some(first),
        }
    }

    /// Returns the next page, which can be empty. The request must no longer hold the previous one.
    /// This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Arc<CachedObject>>>> {
        memory::release_held();
        let Some(token) = &self.next else {
            return Ok(None);
        };
        let request = ListRequest {
            selection: self.selection.clone(),
            revision: None,
            version_match: None,
            limit: limits::MAX_LIST_PAGE_SIZE,
            continue_token: Some(ContinueToken {
                listed_at: None,
                ..token.clone()
            }),
        };
        let page = Box::pin(self.verbs.list(&request)).await?;
        memory::release();
        self.next = page.continue_token;
        Ok(Some(page.items))
    }
}

impl Verbs {
    /// Returns whether the client wants all objects at once, and they are not cached.
    pub(crate) fn needs_pages(&self, request: &ListRequest) -> bool {
        request.limit == 0
            && self
                .storage
                .lists_from_store(&request.selection.resource_type)
    }

    /// Like [`Self::list_for_watch`]. If the list needs pages, this returns the first objects, and the
    /// pages that have the others.
    pub(crate) async fn list_in_pages(
        self: &Arc<Self>,
        request: &ListRequest,
    ) -> Result<(ListPage, Option<Pages>)> {
        let selection = &request.selection;
        if !self.needs_pages(request) {
            return Ok((self.list_for_watch(request).await?, None));
        }
        let first = ListRequest {
            limit: limits::MAX_LIST_PAGE_SIZE,
            // With a limit, the default would be the exact revision.
            version_match: request
                .version_match
                .or(Some(ResourceVersionMatch::NotOlderThan)),
            ..request.clone()
        };
        let mut page = self.list_for_watch(&first).await?;
        page.remaining = None;
        let rest = page.continue_token.take().map(|next| Pages {
            verbs: self.clone(),
            selection: selection.clone(),
            next: Some(next),
        });
        Ok((page, rest))
    }
}
