//! DELETE, of one object and of a collection.

use std::slice;

use kontiki_registry::delete::{self, DeleteDecision, DeleteOptions};
use kontiki_registry::rbac::User;
use kontiki_registry::status::Status;

use super::chain::Admitted;
use super::commit::{Committed, Done, Effect, KeyWrite, Prepared};
use super::create::contended;
use super::list::{ListRequest, Listed, Token};
use super::{Current, Target, WRITE_TRIES, WriteOptions, stored};
use crate::codec;
use crate::core::Core;
use crate::error::Result;

/// Objects per page of a collection that is deleted.
const COLLECTION_PAGE: usize = 500;

impl Core {
    /// Deletes an object, or begins to.
    pub(crate) async fn delete(&self, user: &User, target: &Target, how: &DeleteOptions, options: &WriteOptions) -> Result<Done> {
        let mut done = self.delete_stored(user, &self.in_storage(target), how, options).await?;
        // What is done is done, whether its webhook can show it or not.
        if target.row.converts
            && !done.gone
            && let Ok(object) = self.to_served(&target.row, done.object.clone()).await
        {
            done.object = object;
        }
        Ok(done)
    }

    async fn delete_stored(&self, user: &User, target: &Target, how: &DeleteOptions, options: &WriteOptions) -> Result<Done> {
        let mut current = self.read_before_asking(target).await?;
        let dry_run = how.dry_run || options.dry_run;
        for _ in 0..WRITE_TRIES {
            let prepared = match self.prepare_delete(user, target, &current, how, options).await {
                Err(_) if !current.fresh => {
                    current = self.read_fresh(target).await?;
                    continue;
                }
                other => other?,
            };
            if prepared.is_noop() || dry_run {
                if !current.fresh {
                    current = self.read_fresh(target).await?;
                    continue;
                }
                return Ok(prepared.done(None));
            }
            match self.commit(slice::from_ref(&prepared), options.fence).await? {
                Committed::At(revision) => return Ok(prepared.done(Some(revision))),
                Committed::Stale(mut found) => {
                    current = self.current(&target.row, found.remove(&prepared.write.key).flatten()).await?;
                }
            }
        }
        Err(contended(target))
    }

    /// Decides a deletion against the object as it was found.
    pub(super) async fn prepare_delete(
        &self,
        user: &User,
        target: &Target,
        current: &Current,
        how: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<Prepared> {
        let live = current.value.as_ref().ok_or_else(|| Status::not_found(&target.row, &target.name))?;
        let admitted = self.admit_delete(user, target, live, how, options).await?;
        self.prepare_admitted_delete(admitted, target, current, how)
    }

    /// Decides a deletion that has passed admission: as a deletion, or as an Eviction.
    pub(crate) fn prepare_admitted_delete(
        &self,
        admitted: Admitted,
        target: &Target,
        current: &Current,
        how: &DeleteOptions,
    ) -> Result<Prepared> {
        let row = &target.row;
        let Some(live) = &current.value else { return Err(Status::not_found(row, &target.name)) };
        let (object, effect, gone) = match delete::decide_delete(row, live, how, &self.now()) {
            DeleteDecision::Fail(status) => return Err(*status),
            DeleteDecision::AlreadyDeleting => (live.clone(), Effect::Keep, false),
            DeleteDecision::Remove(last) => (last, Effect::Delete, true),
            DeleteDecision::MarkAndKeep(marked) => {
                let value = codec::encode(&mut stored(row, marked.clone()));
                (marked, Effect::Put(value), false)
            }
        };
        let write = KeyWrite { key: target.key(), expect: current.revision, effect };
        Ok(Prepared {
            _admitted: admitted,
            target: target.clone(),
            write,
            also: Vec::new(),
            guards: Vec::new(),
            before: None,
            object,
            created: false,
            gone,
        })
    }

    /// Deletes what a list shows, one by one. Objects that are gone meanwhile are passed over. As in Kubernetes, returns the deleted objects
    /// as they were listed; they share their memory with the watch cache.
    pub(crate) async fn delete_collection(
        &self,
        user: &User,
        request: &ListRequest,
        how: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<Listed> {
        let mut deleted = Vec::new();
        let mut page = request.clone();
        page.limit = if request.limit == 0 { COLLECTION_PAGE } else { request.limit };
        loop {
            let listed = self.list(&page).await?;
            for object in &listed.items {
                let Some(key) = request.selection.row.key_of(&object.key) else { continue };
                let target = Target::of(&request.selection.row, &key.namespace, &key.name);
                match self.delete(user, &target, how, options).await {
                    Ok(_) => deleted.push(object.clone()),
                    Err(status) if status.code == kontiki_base::Code::NotFound => {}
                    Err(status) => return Err(status),
                }
            }
            if request.limit > 0 || listed.next.is_none() {
                return Ok(Listed { revision: listed.revision, items: deleted, next: None, remaining: None });
            }
            // However long it takes: what is deleted was there when this began.
            page.page = listed.next.map(|next| Token { since: None, ..next });
        }
    }
}
