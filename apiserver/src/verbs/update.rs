//! The update and patch verbs. Both compute the new object from the live one, and store it only if
//! the live object has not changed (like upstream's `GuaranteedUpdate`).

use std::slice;

use kontiki_registry::admission::quota;
use kontiki_registry::authz::{self, User};
use kontiki_registry::resource_type::Subresource;
use kontiki_registry::status::Status;
use kontiki_registry::write_preconditions::{self, WriteDecision, WriteVerb};
use kontiki_tree::Value;

use super::commit::{CommitOutcome, PreparedWrite, WriteResult, is_at_revision};
use super::create::NewObject;
use super::retry::{Attempts, contention_error};
use super::state::Verbs;
use crate::admission::Admitted;
use crate::admission::chain::{AdmittedObject, Attributes};
use crate::admission::inputs::AdmissionInputs;
use crate::admission::object_checks::check_identity;
use crate::authz::AccessDetails;
use crate::error::Result;
use crate::memory::allowance::Growth;
use crate::memory::objects;
use crate::request::options::WriteOptions;
use crate::request::user::is_cluster_component;
use crate::storage::Target;
use crate::storage::cache::capacity::Share;
use crate::storage::get::LiveObject;
use crate::storage::key_write::{KeyOp, KeyWrite};

/// Computes the new object from the live one. It is called again after each conflict.
pub(crate) type UpdateFn<'a> = dyn Fn(Option<&Value>) -> Result<Value> + Send + Sync + 'a;

/// An update or a patch of one object.
pub(crate) struct Update<'a> {
    pub(crate) target: Target,
    pub(crate) subresource: Option<Subresource>,
    /// Determines which preconditions apply.
    pub(crate) verb: WriteVerb,
    /// One of the server's own controllers makes the change. The result is stored as it is, without
    /// admission or the rules that restrict what a client may change.
    pub(crate) is_internal: bool,
    pub(crate) update_fn: Box<UpdateFn<'a>>,
}

impl<'a> Update<'a> {
    /// Creates an update that the server itself makes to an existing object.
    pub(crate) fn internal(
        target: Target,
        update_fn: impl Fn(&Value) -> Result<Value> + Send + Sync + 'a,
    ) -> Self {
        let resource_type = target.resource_type.clone();
        let name = target.name.clone();
        let update_fn = move |live: Option<&Value>| {
            update_fn(live.ok_or_else(|| Status::not_found(&resource_type, &name))?)
        };
        Self {
            target,
            subresource: None,
            verb: WriteVerb::Patch,
            is_internal: true,
            update_fn: Box::new(update_fn),
        }
    }
}

impl std::fmt::Debug for Update<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Update")
            .field("target", &self.target)
            .field("verb", &self.verb)
            .finish_non_exhaustive()
    }
}

/// A change that the server derives from an admitted request: a pod gets the node of a Binding, a
/// PodDisruptionBudget is charged for an Eviction.
#[derive(Debug)]
pub(crate) struct DerivedUpdate<'a> {
    admitted: Admitted,
    pub(super) update: Update<'a>,
}

impl<'a> DerivedUpdate<'a> {
    pub(crate) fn new(
        admitted: Admitted,
        target: Target,
        update_fn: impl Fn(&Value) -> Result<Value> + Send + Sync + 'a,
    ) -> Self {
        Self {
            admitted,
            update: Update::internal(target, update_fn),
        }
    }
}

impl Verbs {
    pub(crate) async fn update(
        &self,
        user: &User,
        update: &Update<'_>,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        self.update_with_retries(user, update, None, options).await
    }

    /// Commits a derived update.
    pub(crate) async fn update_derived(
        &self,
        user: &User,
        derived: &DerivedUpdate<'_>,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        self.update_with_retries(user, &derived.update, Some(&derived.admitted), options)
            .await
    }

    async fn update_with_retries(
        &self,
        user: &User,
        update: &Update<'_>,
        admitted: Option<&Admitted>,
        options: &WriteOptions,
    ) -> Result<WriteResult> {
        let mut current = self.read_for_admission(&update.target).await?;
        let _service_lock = self.lock_service_writes(&update.target.resource_type).await;
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let prepared = match self
                .prepare_any_update(user, update, admitted, &current, options)
                .await
            {
                // The error may be caused by a stale cache. Retry with the state from the store.
                Err(_) if !current.is_fresh => {
                    current = self.read_fresh(&update.target).await?;
                    continue;
                }
                other => other?,
            };
            if (prepared.is_noop() && options.can_skip_noop()) || options.dry_run {
                if !current.is_fresh {
                    current = self.read_fresh(&update.target).await?;
                    continue;
                }
                self.check_quotas(slice::from_ref(&prepared)).await?;
                return Ok(prepared.into_result(None));
            }
            match self
                .commit_with_quota(slice::from_ref(&prepared), options)
                .await?
            {
                CommitOutcome::Committed(revision) => {
                    return Ok(prepared.into_result(Some(revision)));
                }
                CommitOutcome::Conflict(mut states) => {
                    // Admission has read something from the cache that has changed since.
                    let mut inputs = prepared.preconditions.iter();
                    if inputs.any(|(key, revision)| !is_at_revision(&states, key, *revision)) {
                        self.storage.sync_caches().await?;
                    }
                    current = self
                        .decode_live(
                            &update.target.resource_type,
                            states.remove(&prepared.write.key).flatten(),
                        )
                        .await?;
                }
            }
        }
        Err(contention_error(&update.target))
    }

    /// Admits and prepares an update against the `current` state.
    pub(crate) async fn prepare_update(
        &self,
        user: &User,
        update: &Update<'_>,
        current: &LiveObject,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        self.prepare_any_update(user, update, None, current, options)
            .await
    }

    /// Prepares a derived update against the `current` state.
    pub(crate) async fn prepare_derived(
        &self,
        user: &User,
        derived: &DerivedUpdate<'_>,
        current: &LiveObject,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        self.prepare_any_update(
            user,
            &derived.update,
            Some(&derived.admitted),
            current,
            options,
        )
        .await
    }

    /// Prepares an update. `admitted` is set if the update derives from a request that has already
    /// passed admission.
    async fn prepare_any_update(
        &self,
        user: &User,
        update: &Update<'_>,
        admitted: Option<&Admitted>,
        current: &LiveObject,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        let Update {
            target,
            subresource,
            verb,
            ..
        } = update;
        let resource_type = &target.resource_type;
        let live = current.value.as_ref();
        if live.is_none() && (*verb == WriteVerb::Patch || subresource.is_some()) {
            return Err(Status::not_found(resource_type, &target.name));
        }
        let mut object = objects::update(&target.key(), || (update.update_fn)(live)).await?;
        if *verb != WriteVerb::Patch {
            kontiki_typed::partial::check_is_complete(&object)?;
        }
        check_identity(target, &mut object)?;
        match write_preconditions::decide_write(resource_type, *verb, &object, live)? {
            WriteDecision::Reject(reason) => {
                return Err(write_preconditions::rejection_status(
                    resource_type,
                    reason,
                    &target.name,
                    &object,
                    live,
                ));
            }
            WriteDecision::Insert => {
                return self
                    .prepare_create_on_update(user, update, object, options)
                    .await;
            }
            WriteDecision::Replace => {}
        }
        let Some(old) = live else {
            return Err(Status::not_found(resource_type, &target.name));
        };
        if update.is_internal {
            let admitted = admitted
                .cloned()
                .map_or_else(|| Admitted::internal(options), Ok)?;
            return self
                .prepare_admitted_update(
                    target,
                    AdmittedObject {
                        admitted,
                        object,
                        inputs: AdmissionInputs::default(),
                    },
                    old,
                    current,
                )
                .await;
        }
        let attributes = Attributes {
            user,
            target,
            subresource: subresource.as_ref(),
            verb: *verb,
            options,
        };
        let new = self.admission.admit_update(attributes, object, old).await?;
        let growth = Growth {
            resource_type,
            old,
            new: &new.object,
        };
        if !user.in_group("system:masters") && user.node_name().is_none() {
            self.exhaustion.check_growth(&target.namespace, &growth)?;
        }
        if !is_cluster_component(user) {
            let watch_cache = &self.storage.watch_cache;
            let check = |share| watch_cache.check_write(resource_type, &target.namespace, share);
            if let Err(refusal) = check(Share::Normal) {
                growth.unless_small(Err(refusal))?;
                growth.unless_tiny(check(Share::WithReserve))?;
            }
        }
        let mut prepared = self
            .prepare_admitted_update(target, new, old, current)
            .await?;
        if quota::handles_update(resource_type, subresource.as_ref().map(|s| s.name.as_str()))
            && !prepared.deleted
        {
            prepared.old_object = Some(old.clone());
        }
        Ok(prepared)
    }

    /// Turns an admitted object into a put, a delete (if the update completes a pending deletion),
    /// or a no-op.
    async fn prepare_admitted_update(
        &self,
        target: &Target,
        new: AdmittedObject,
        old: &Value,
        current: &LiveObject,
    ) -> Result<PreparedWrite> {
        let AdmittedObject {
            admitted,
            mut object,
            inputs,
        } = new;
        let deleted = write_preconditions::completes_deletion(&object, old);
        let is_unchanged = !deleted && write_preconditions::is_no_op(&object, old);
        let (object, op, extra_writes) = match (deleted, is_unchanged) {
            (true, _) => (object, KeyOp::Delete, inputs.extra_writes),
            (_, true) => (old.clone(), KeyOp::NoOp, Vec::new()),
            _ => {
                let value = self
                    .converter
                    .encode_for_storage(&target.resource_type, &mut object)
                    .await?;
                (object, KeyOp::Put(value), inputs.extra_writes)
            }
        };
        let write = KeyWrite {
            key: target.key(),
            expected_revision: current.revision,
            op,
        };
        let preconditions = inputs.preconditions;
        Ok(PreparedWrite {
            admitted,
            target: target.clone(),
            write,
            extra_writes,
            preconditions,
            old_object: None,
            object,
            created: false,
            deleted,
        })
    }

    /// Prepares a PUT or an apply of an object that does not exist yet.
    async fn prepare_create_on_update(
        &self,
        user: &User,
        update: &Update<'_>,
        mut object: Value,
        options: &WriteOptions,
    ) -> Result<PreparedWrite> {
        // The front end authorized only the update or patch verb.
        let Target {
            resource_type,
            namespace,
            name,
        } = &update.target;
        self.authorizer
            .check_access(
                user,
                "create",
                authz::Target::for_resource(resource_type, "", namespace, name),
                AccessDetails::version(&resource_type.version),
            )
            .await?;
        if let Some(meta) = object["metadata"].as_object_mut() {
            meta.remove("resourceVersion");
            meta.remove("uid");
        }
        self.prepare_create(
            user,
            &NewObject {
                target: update.target.clone(),
                body: object,
                is_apply: update.verb == WriteVerb::Apply,
            },
            options,
        )
        .await
    }
}
