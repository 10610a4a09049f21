//! The delete and deletecollection verbs.

use std::sync::Arc;

use kontiki_base::{Code, Revision};
use kontiki_registry::authz::User;
use kontiki_registry::delete::{self, DeleteDecision, DeleteOptions};
use kontiki_registry::json::str_at;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::commit::{CommitOutcome, PreparedWrite, WriteResult};
use super::retry::{Attempts, contention_error};
use super::state::Verbs;
use crate::admission::Admitted;
use crate::error::Result;
use crate::memory;
use crate::request::options::WriteOptions;
use crate::request::user::server_user;
use crate::storage::cache::TARGET_PAGE_BYTES;
use crate::storage::get::LiveObject;
use crate::storage::key_write::{KeyOp, KeyWrite};
use crate::storage::list::{
    ContinueToken, ListPage, ListRequest, ResourceVersionMatch, list_all_request,
};
use crate::storage::versions::to_storage_version;
use crate::storage::{Target, codec};
use crate::util::env::EnvExt as _;

/// Page size for listing the objects that a deletecollection deletes.
const DELETE_COLLECTION_PAGE_SIZE: usize = 500;

impl Verbs {
    /// Deletes an object, or marks it for deletion if it has finalizers or a grace period.
    pub(crate) async fn delete(
        &self,
        user: &User,
        target: &Target,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        let mut result = self
            .delete_stored(
                user,
                &self.converter.storage_target(target),
                delete_options,
                options,
            )
            .await?;
        // The delete has already succeeded, so a failure of the conversion webhook is ignored.
        if target.resource_type.has_conversion_webhook
            && !result.deleted
            && let Ok(object) = self
                .converter
                .convert_to_served(&target.resource_type, result.object.clone())
                .await
        {
            result.object = object;
            result.stored = None;
        }
        Ok(result)
    }

    async fn delete_stored(
        &self,
        user: &User,
        target: &Target,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        let mut current = self.read_for_admission(target).await?;
        let dry_run = delete_options.dry_run || options.dry_run;
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let prepared = match self
                .prepare_delete(user, target, &current, delete_options, options)
                .await
            {
                Err(_) if !current.is_fresh => {
                    current = self.read_fresh(target).await?;
                    continue;
                }
                other => other?,
            };
            if (prepared.is_noop() && options.can_skip_noop()) || dry_run {
                if !current.is_fresh {
                    current = self.read_fresh(target).await?;
                    continue;
                }
                return Ok(prepared.into_result(None));
            }
            match Box::pin(self.commit_delete(&prepared, &current, &[], options)).await? {
                CommitOutcome::Committed(revision) => {
                    return Ok(prepared.into_result(Some(revision)));
                }
                CommitOutcome::Conflict(mut states) => {
                    current = self
                        .decode_live(
                            &target.resource_type,
                            states.remove(&prepared.write.key).flatten(),
                        )
                        .await?;
                }
            }
        }
        Err(contention_error(target))
    }

    /// Admits and prepares a delete against the `current` state.
    pub(super) async fn prepare_delete(
        &self,
        user: &User,
        target: &Target,
        current: &LiveObject,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        let live = current
            .value
            .as_ref()
            .ok_or_else(|| Status::not_found(&target.resource_type, &target.name))?;
        let admitted = self
            .admission
            .admit_delete(user, target, live, delete_options, options)
            .await?;
        self.prepare_admitted_delete(admitted, target, current, delete_options)
    }

    /// Prepares a delete that has passed admission, either as a delete or as an Eviction.
    pub(crate) fn prepare_admitted_delete(
        &self,
        admitted: Admitted,
        target: &Target,
        current: &LiveObject,
        delete_options: &DeleteOptions,
    ) -> Result<PreparedWrite> {
        let resource_type = &target.resource_type;
        let Some(live) = &current.value else {
            return Err(Status::not_found(resource_type, &target.name));
        };
        let (object, op, deleted) = match delete::decide_delete(
            resource_type,
            live,
            delete_options,
            &self.env.now_rfc3339(),
        ) {
            DeleteDecision::Fail(status) => return Err(*status),
            DeleteDecision::AlreadyDeleting => (live.clone(), KeyOp::NoOp, false),
            DeleteDecision::Remove(last) => (last, KeyOp::Delete, true),
            DeleteDecision::MarkAndKeep(marked) => {
                let value = codec::encode(&mut to_storage_version(resource_type, marked.clone()));
                (marked, KeyOp::Put(value), false)
            }
        };
        let write = KeyWrite {
            key: target.key(),
            expected_revision: current.revision,
            op,
        };
        Ok(PreparedWrite {
            admitted,
            target: target.clone(),
            write,
            extra_writes: Vec::new(),
            preconditions: Vec::new(),
            old_object: None,
            object,
            created: false,
            deleted,
        })
    }

    /// Deletes the objects of a list one by one, and skips those that no longer exist. As in
    /// Kubernetes, returns the deleted objects as they were listed. They share their memory with
    /// the watch cache. Of a long list that is not cached, the later objects have only their names.
    ///
    /// With an idempotency key, every attempt deletes and returns the objects that existed when the
    /// key was recorded.
    pub(crate) async fn delete_collection(
        &self,
        user: &User,
        request: &ListRequest,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<ListPage> {
        let mut deleted = Vec::new();
        let mut page_request = request.clone();
        page_request.limit = if request.limit == 0 {
            DELETE_COLLECTION_PAGE_SIZE
        } else {
            request.limit
        };
        self.check_list_revision(user, "deletecollection", &page_request)
            .await?;
        let is_repeatable = options.idempotency.is_some() && !options.dry_run;
        if is_repeatable {
            let recorded = self.record_key(options).await?;
            if request.revision.is_none() && request.continue_token.is_none() {
                page_request.revision = Some(recorded);
                page_request.version_match = Some(ResourceVersionMatch::Exact);
            }
        }
        let options = &options.without_idempotency();
        let mut deleted_bytes = 0;
        let mut is_shared = true;
        loop {
            let list = self.list(&page_request).await?;
            // A cache that is loaded meanwhile does not share the earlier pages.
            is_shared &= self
                .storage
                .watch_cache
                .get_ready(&request.selection.resource_type)
                .is_some();
            let keeps_names_only = !is_shared && deleted_bytes >= TARGET_PAGE_BYTES;
            for object in &list.items {
                let Some(key) = request
                    .selection
                    .resource_type
                    .parse_storage_key(&object.key)
                else {
                    continue;
                };
                let target =
                    Target::new(&request.selection.resource_type, &key.namespace, &key.name);
                let deleting = Box::pin(async {
                    if !is_repeatable {
                        return self
                            .delete(user, &target, delete_options, options)
                            .await
                            .map(drop);
                    }
                    let uid = codec::uid_of(&object.json()).unwrap_or_default();
                    self.ensure_deleted(user, &target, uid, delete_options, options)
                        .await
                });
                match memory::scoped(deleting).await {
                    Ok(()) if keeps_names_only => deleted.extend(object.identity().map(Arc::new)),
                    Ok(()) => {
                        deleted_bytes += object.json_len();
                        deleted.push(object.clone());
                    }
                    Err(status) if status.code == Code::NotFound => {}
                    Err(status) => return Err(status),
                }
            }
            if request.limit > 0 || list.continue_token.is_none() {
                return Ok(ListPage {
                    revision: list.revision,
                    items: deleted,
                    continue_token: None,
                    remaining: None,
                });
            }
            if keeps_names_only {
                memory::release_held();
            }
            // Do not let the token expire: all pages must come from the first page's revision,
            // however long the deletion takes.
            page_request.continue_token = list.continue_token.map(|next| ContinueToken {
                listed_at: None,
                ..next
            });
        }
    }

    /// Records the idempotency key unless an earlier attempt has, and returns the record's
    /// revision.
    async fn record_key(&self, options: &WriteOptions) -> Result<Revision> {
        match self.commit(&[], options).await {
            Ok(CommitOutcome::Committed(revision)) => Ok(revision),
            Ok(CommitOutcome::Conflict(_)) => Err(Status::internal("an empty write conflicted")),
            Err(error) => Ok(self.replay(error, &[], options).await?.0),
        }
    }

    /// Deletes the object with this UID. Succeeds if it is already gone, and spares a newer object
    /// with the same name.
    async fn ensure_deleted(
        &self,
        user: &User,
        target: &Target,
        uid: String,
        delete_options: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<()> {
        let delete_options = DeleteOptions {
            uid: Some(uid.clone()),
            ..delete_options.clone()
        };
        let Err(error) = self.delete(user, target, &delete_options, options).await else {
            return Ok(());
        };
        match self.storage.read_fresh(target).await?.value {
            Some(live) if str_at(&live, &["metadata", "uid"]) == uid => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes the objects of a resource in one namespace, or in all if `namespace` is empty.
    /// Returns `true` if none remain.
    pub(crate) async fn delete_all(
        &self,
        resource_type: &Arc<ResourceType>,
        namespace: &str,
        options: &WriteOptions,
    ) -> Result<bool> {
        let request = list_all_request(resource_type, namespace);
        let any = ListRequest {
            limit: 1,
            ..request.clone()
        };
        if self.list(&any).await?.items.is_empty() {
            return Ok(true);
        }
        let delete_options = DeleteOptions::default();
        self.delete_collection(&server_user(), &request, &delete_options, options)
            .await?;
        Ok(self.list(&any).await?.items.is_empty())
    }
}
