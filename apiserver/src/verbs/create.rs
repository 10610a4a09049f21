//! The create verb, including retries for `generateName`.

use std::slice;

use kontiki_base::Revision;
use kontiki_registry::authz::User;
use kontiki_registry::before_write::MAX_GENERATE_NAME_ATTEMPTS;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::{self, WriteDecision, WriteVerb};
use kontiki_tree::Value;

use super::commit::{CommitOutcome, PreparedWrite, WriteResult};
use super::retry::{Attempts, contention_error};
use super::state::Verbs;
use crate::admission::chain::{AdmittedObject, Attributes};
use crate::admission::inputs::AdmissionInputs;
use crate::error::Result;
use crate::memory::objects;
use crate::request::options::WriteOptions;
use crate::request::user::is_cluster_component;
use crate::storage::Target;
use crate::storage::cache::capacity::Share;
use crate::storage::get::LiveObject;
use crate::storage::key_write::{KeyOp, KeyWrite};

/// An object to create.
#[derive(Clone, Debug)]
pub(crate) struct NewObject {
    /// The resource type and namespace. The name may be empty until admission has determined it.
    pub(crate) target: Target,
    /// The object as the client sent it.
    pub(crate) body: Value,
    /// The object comes from server-side apply and already has its managed fields.
    pub(crate) is_apply: bool,
}

impl Verbs {
    pub(crate) async fn create(
        &self,
        user: &User,
        new: &NewObject,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        let uses_generate_name = str_at(&new.body, &["metadata", "name"]).is_empty()
            && !str_at(&new.body, &["metadata", "generateName"]).is_empty();
        let _service_lock = self.lock_service_writes(&new.target.resource_type).await;
        let mut name_attempts = 0;
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let prepared = self.prepare_create(user, new, options).await?;
            let resource_type = &prepared.target.resource_type;
            let existing = if options.dry_run {
                let live = self.read_fresh(&prepared.target).await?;
                if live.value.is_none() {
                    self.check_quotas(slice::from_ref(&prepared)).await?;
                    return Ok(prepared.into_result(None));
                }
                Some(live)
            } else {
                match self
                    .commit_with_quota(slice::from_ref(&prepared), options)
                    .await?
                {
                    CommitOutcome::Committed(revision) => {
                        return Ok(prepared.into_result(Some(revision)));
                    }
                    CommitOutcome::Conflict(mut states) => {
                        match states.remove(&prepared.write.key).flatten() {
                            Some(kv) => Some(LiveObject::decode(Some(kv)).await?),
                            None => None,
                        }
                    }
                }
            };
            let Some(existing) = existing else {
                // The conflict was not on the name: the namespace changed, or another Service was
                // allocated an address.
                self.storage.sync_caches().await?;
                continue;
            };
            name_attempts += 1;
            if !uses_generate_name {
                let terminating = existing
                    .value
                    .is_some_and(|v| v["metadata"]["deletionTimestamp"].is_string());
                return Err(Status::already_exists(
                    resource_type,
                    &prepared.target.name,
                    terminating,
                ));
            }
            if name_attempts == MAX_GENERATE_NAME_ATTEMPTS {
                return Err(Status::generate_name_exhausted(
                    resource_type,
                    &prepared.target.name,
                ));
            }
        }
        Err(contention_error(&new.target))
    }

    /// Prepares a create. The write has the precondition that the object does not exist.
    pub(crate) async fn prepare_create(
        &self,
        user: &User,
        new: &NewObject,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        let Target {
            resource_type,
            namespace,
            ..
        } = &new.target;
        self.exhaustion.check(resource_type, namespace)?;
        let watch_cache = &self.storage.watch_cache;
        // A namespace that has used up its share must still get its pods back after a drain.
        let share = match is_cluster_component(user) {
            true => Share::WithReserve,
            false => Share::Normal,
        };
        watch_cache.check_write(resource_type, namespace, share)?;
        let mut object = new.body.clone();
        let decision =
            write_preconditions::decide_write(resource_type, WriteVerb::Create, &object, None)?;
        if let Some(custom) = self.storage.custom_resource(resource_type) {
            if custom.terminating {
                return Err(Status::forbidden(
                    resource_type,
                    "",
                    "create not allowed while custom resource definition is terminating",
                ));
            }
            objects::prune_and_default(&custom.schema, &mut object).await?;
            if resource_type.has_status() {
                // A create ignores the status, which may be incomplete and so fail validation.
                kontiki_registry::json::remove_at(&mut object, &["status"]);
            }
        }
        let attributes = Attributes {
            user,
            target: &new.target,
            subresource: None,
            verb: if new.is_apply {
                WriteVerb::Apply
            } else {
                WriteVerb::Create
            },
            options,
        };
        let AdmittedObject {
            admitted,
            mut object,
            inputs,
        } = self.admission.admit_create(attributes, object).await?;
        // In Kubernetes it is the storage that refuses a resourceVersion, so admission answers
        // first.
        if let WriteDecision::Reject(reason) = decision {
            return Err(write_preconditions::rejection_status(
                resource_type,
                reason,
                str_at(&new.body, &["metadata", "name"]),
                &new.body,
                None,
            ));
        }
        let target = Target::new(
            resource_type,
            namespace,
            str_at(&object, &["metadata", "name"]),
        );
        let value = self
            .converter
            .encode_for_storage(resource_type, &mut object)
            .await?;
        let write = KeyWrite {
            key: target.key(),
            expected_revision: Revision::ZERO,
            op: KeyOp::Put(value),
        };
        let AdmissionInputs {
            extra_writes,
            preconditions,
            ..
        } = inputs;
        Ok(PreparedWrite {
            admitted,
            target,
            write,
            extra_writes,
            preconditions,
            old_object: None,
            object,
            created: true,
            deleted: false,
        })
    }
}
