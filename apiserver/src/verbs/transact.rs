//! The transact verb: commits several writes of any resources atomically at one revision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_base::kv::KeyValue;
use kontiki_base::{Code, Revision, Term, limits};
use kontiki_registry::authz::User;
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;

use super::commit::{CommitOutcome, PreparedWrite, WriteResult};
use super::create::NewObject;
use super::retry::Attempts;
use super::state::Verbs;
use super::update::{DerivedUpdate, Update};
use crate::audit::context::in_operation;
use crate::error::Result;
use crate::memory;
use crate::request::options::WriteOptions;
use crate::request::pending::PendingObjects;
use crate::storage::Target;
use crate::storage::codec;
use crate::storage::get::LiveObject;

/// One write of a transaction.
#[derive(Debug)]
pub(crate) enum WriteOp<'a> {
    Create(NewObject),
    Update(Update<'a>),
    /// An update that the server derives from an admitted request, such as a Binding.
    Derived(DerivedUpdate<'a>),
    Delete(Target, DeleteOptions),
}

impl WriteOp<'_> {
    pub(crate) fn target(&self) -> &Target {
        match self {
            Self::Create(new) => &new.target,
            Self::Update(update) => &update.target,
            Self::Derived(derived) => &derived.update.target,
            Self::Delete(target, _) => target,
        }
    }

    fn attribute(&self, error: Status) -> Status {
        let target = self.target();
        let name = match self {
            Self::Create(new) => str_at(&new.body, &["metadata", "name"]),
            _ => &target.name,
        };
        with_object_name(error, &target.resource_type.group_resource(), name)
    }
}

/// Makes the error of one write say which object of the transaction it concerns. Those of webhooks
/// and of apply conflicts, for example, do not.
pub(crate) fn with_object_name(mut error: Status, resource: &str, name: &str) -> Status {
    let is_named = error.details.as_ref().is_some_and(|d| d.name == name)
        && error.message.contains(&format!("{name:?}"));
    if !is_named && !name.is_empty() {
        error.message = format!("{resource} {name:?}: {}", error.message);
    }
    error
}

/// A condition of a transaction on an object that it does not write.
#[derive(Debug)]
pub(crate) struct Check {
    pub(crate) target: Target,
    pub(crate) expected: Expected,
    /// The check's index in its `Transact` request.
    pub(crate) operation: usize,
}

#[derive(Debug)]
pub(crate) enum Expected {
    Absent,
    /// The object exists, with this UID and this revision if they are given.
    Present(Option<String>, Option<Revision>),
}

impl Check {
    fn evaluate(&self, live: Option<&KeyValue>) -> Result<()> {
        let Target {
            resource_type,
            name,
            ..
        } = &self.target;
        match (&self.expected, live) {
            (Expected::Absent, None) => Ok(()),
            (Expected::Absent, Some(_)) => Err(Status::already_exists(resource_type, name, false)),
            (Expected::Present(..), None) => Err(Status::not_found(resource_type, name)),
            (Expected::Present(Some(uid), _), Some(live))
                if codec::uid_of(&live.value).as_ref() != Some(uid) =>
            {
                let cause = format!("the object no longer has the UID {uid}");
                Err(Status::conflict(resource_type, name, &cause))
            }
            (Expected::Present(_, Some(revision)), Some(live))
                if *revision != live.mod_revision =>
            {
                Err(Status::modified(resource_type, name))
            }
            (Expected::Present(..), Some(_)) => Ok(()),
        }
    }
}

/// Rejects a transaction with no writes or with too many.
pub(crate) fn check_transaction_size(writes: usize) -> Result<()> {
    if (1..=limits::MAX_TRANSACT_OBJECTS).contains(&writes) {
        return Ok(());
    }
    let hint = if writes == 0 {
        "; a check is not a write"
    } else {
        ""
    };
    Err(Status::bad_request(format!(
        "a transaction must have 1 to {} writes, but has {writes}{hint}",
        limits::MAX_TRANSACT_OBJECTS
    )))
}

impl Verbs {
    /// Commits writes that all have the same options, at one revision.
    pub(crate) async fn transact(
        &self,
        user: &User,
        writes: &[WriteOp<'_>],
        options: &WriteOptions,
    ) -> Result<(Revision, Vec<WriteResult>)> {
        let writes: Vec<_> = writes.iter().map(|write| (write, options)).collect();
        self.transact_each(user, &writes, &[]).await
    }

    /// Commits writes at one revision, each with its own options.
    ///
    /// The admission of a write sees the writes before it, but two writes of the same object are
    /// rejected. A dry-run write is checked like the others but not stored. The fencing term and
    /// the idempotency key of any write apply to all. `checks` must hold just before the commit.
    pub(crate) async fn transact_each(
        &self,
        user: &User,
        writes: &[(&WriteOp<'_>, &WriteOptions)],
        checks: &[Check],
    ) -> Result<(Revision, Vec<WriteResult>)> {
        check_transaction_size(writes.len())?;
        let commit_options = WriteOptions {
            manager: writes
                .first()
                .map(|(_, o)| o.manager.clone())
                .unwrap_or_default(),
            fence: common_fence(writes)?,
            idempotency: writes.iter().find_map(|(_, o)| o.idempotency.clone()),
            ..WriteOptions::default()
        };
        let dry_runs: Vec<bool> = writes.iter().map(|(_, options)| options.dry_run).collect();
        // The first attempt may read from the caches. If they are stale, the commit fails and the
        // next attempt reads from the store.
        let mut from_store = dry_runs.contains(&true)
            || writes.iter().any(|(write, _)| {
                self.admission
                    .dynamic
                    .may_apply_to(&write.target().resource_type)
            });
        let mut attempts = Attempts::new(&*self.env);
        while attempts.begin() {
            let conditions = self.evaluate_checks(checks).await?;
            let mut prepared = match self.prepare_all(user, writes, from_store).await {
                Err(_) if !from_store => {
                    from_store = true;
                    continue;
                }
                other => other?,
            };
            prepared[0].preconditions.extend(conditions);
            match self
                .commit_unless_dry(&prepared, &dry_runs, &commit_options)
                .await?
            {
                CommitOutcome::Committed(revision) => {
                    let results = prepared
                        .into_iter()
                        .zip(dry_runs)
                        .map(|(write, dry_run)| write.into_result((!dry_run).then_some(revision)));
                    return Ok((revision, results.collect()));
                }
                CommitOutcome::Conflict(states) => {
                    check_name_conflicts(writes, &prepared, &states)?
                }
            }
            self.storage.sync_caches().await?;
            from_store = true;
        }
        Err(Status::new(
            Code::Conflict,
            "cannot commit the transaction: too many concurrent writes to its objects; please try \
             again",
        ))
    }

    /// Fails unless all checks hold, and returns the revisions at which they do.
    async fn evaluate_checks(&self, checks: &[Check]) -> Result<Vec<(Bytes, Revision)>> {
        let mut revisions = Vec::with_capacity(checks.len());
        for check in checks {
            let evaluating = memory::scoped(async {
                let live = self.storage.read_stored(&check.target).await?;
                check.evaluate(live.as_ref())?;
                Ok(live.map_or(Revision::ZERO, |live| live.mod_revision))
            });
            let revision = in_operation(check.operation, Box::pin(evaluating)).await?;
            revisions.push((check.target.key(), revision));
        }
        Ok(revisions)
    }

    async fn prepare_all(
        &self,
        user: &User,
        writes: &[(&WriteOp<'_>, &WriteOptions)],
        from_store: bool,
    ) -> Result<Vec<PreparedWrite>> {
        let mut prepared = Vec::with_capacity(writes.len());
        let mut keys = BTreeSet::new();
        // A write that is stored must not depend on a dry run.
        let mut stored = PendingObjects::default();
        let mut with_dry_runs = PendingObjects::default();
        for (write, options) in writes {
            let pending = if options.dry_run {
                &with_dry_runs
            } else {
                &stored
            };
            let with_pending = WriteOptions {
                pending: pending.clone(),
                ..WriteOptions::clone(options)
            };
            let preparing = std::pin::pin!(self.prepare_one(user, write, with_pending, from_store));
            let next = in_operation(options.operation, preparing)
                .await
                .map_err(|error| match writes.len() {
                    1 => error,
                    _ => write.attribute(error),
                })?;
            if !keys.insert(next.write.key.clone()) {
                return Err(written_twice(&next.target));
            }
            with_dry_runs.add(&next.target, &next.write.op);
            if !options.dry_run {
                stored.add(&next.target, &next.write.op);
            }
            prepared.push(next);
        }
        Ok(prepared)
    }

    async fn prepare_one(
        &self,
        user: &User,
        write: &WriteOp<'_>,
        options: WriteOptions,
        from_store: bool,
    ) -> Result<PreparedWrite> {
        match write {
            WriteOp::Create(new) => self.prepare_create(user, new, &options).await,
            WriteOp::Update(update) => {
                let current = self.read_live(&update.target, from_store).await?;
                self.prepare_update(user, update, &current, &options).await
            }
            WriteOp::Derived(derived) => {
                let current = self.read_live(&derived.update.target, from_store).await?;
                self.prepare_derived(user, derived, &current, &options)
                    .await
            }
            WriteOp::Delete(target, delete_options) => {
                let target = &self.converter.storage_target(target);
                let current = self.read_live(target, from_store).await?;
                self.prepare_delete(user, target, &current, delete_options, &options)
                    .await
            }
        }
    }

    /// Commits the writes that are not dry runs, on the condition that the objects of the dry runs
    /// are unchanged.
    async fn commit_unless_dry(
        &self,
        prepared: &[PreparedWrite],
        dry_runs: &[bool],
        options: &WriteOptions,
    ) -> Result<CommitOutcome> {
        if !dry_runs.contains(&true) {
            return self.commit_with_quota(prepared, options).await;
        }
        self.check_names_available(prepared).await?;
        self.check_quotas(prepared).await?;
        if !dry_runs.contains(&false) {
            return Ok(CommitOutcome::Committed(
                self.storage.quorum_revision().await?,
            ));
        }
        let writes = prepared.iter().zip(dry_runs).map(|(write, dry_run)| {
            if *dry_run {
                write.to_precondition()
            } else {
                write.clone()
            }
        });
        self.commit_with_quota(&writes.collect::<Vec<_>>(), options)
            .await
    }

    /// Checks that the names of new objects are free. A dry run needs this, because normally the
    /// commit detects a name conflict.
    async fn check_names_available(&self, prepared: &[PreparedWrite]) -> Result<()> {
        for new in prepared.iter().filter(|p| p.created) {
            if self.read_fresh(&new.target).await?.value.is_some() {
                return Err(Status::already_exists(
                    &new.target.resource_type,
                    &new.target.name,
                    false,
                ));
            }
        }
        Ok(())
    }

    async fn read_live(&self, target: &Target, from_store: bool) -> Result<LiveObject> {
        if from_store {
            self.read_fresh(target).await
        } else {
            self.read_for_write(target).await
        }
    }
}

/// Returns the fencing term of a transaction. A transaction is committed in one term, so its writes
/// cannot specify different ones.
fn common_fence(writes: &[(&WriteOp<'_>, &WriteOptions)]) -> Result<Option<Term>> {
    let terms: BTreeSet<Term> = writes
        .iter()
        .filter_map(|(_, options)| options.fence)
        .collect();
    if terms.len() > 1 {
        return Err(Status::bad_request(
            "the writes of a transaction must not have different fencing terms",
        ));
    }
    Ok(terms.first().copied())
}

/// Returns `AlreadyExists` if the name of a new object was taken between prepare and commit. Other
/// conflicts are retried. That includes an apply, which then updates the object.
fn check_name_conflicts(
    writes: &[(&WriteOp<'_>, &WriteOptions)],
    prepared: &[PreparedWrite],
    states: &BTreeMap<Bytes, Option<KeyValue>>,
) -> Result<()> {
    for ((write, _), new) in writes.iter().zip(prepared) {
        let exists = states.get(&new.write.key).is_some_and(Option::is_some);
        if exists && matches!(write, WriteOp::Create(_)) {
            return Err(Status::already_exists(
                &new.target.resource_type,
                &new.target.name,
                false,
            ));
        }
    }
    Ok(())
}

/// Two writes of the same object would have no order within one revision.
fn written_twice(target: &Target) -> Status {
    Status::bad_request(format!(
        "two writes of {} {:?} in one transaction",
        target.resource_type.group_resource(),
        target.name
    ))
}
