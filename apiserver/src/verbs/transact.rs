//! TRANSACT: several writes of any kinds, all at one revision or none at all.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kontiki_base::kv::KeyValue;
use kontiki_base::{Code, Revision, Term, limits};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::rbac::User;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;

use super::commit::{Committed, Done, Prepared};
use super::create::NewObject;
use super::update::{DerivedUpdate, Update};
use super::{Current, Target, WRITE_TRIES, WriteOptions};
use crate::core::Core;
use crate::error::Result;

/// One write of a transaction.
#[derive(Debug)]
pub(crate) enum OneWrite<'a> {
    /// A new object.
    Create(NewObject),
    /// An update or a patch.
    Update(Update<'a>),
    /// A binding.
    Derived(DerivedUpdate<'a>),
    /// A deletion.
    Delete(Target, DeleteOptions),
}

impl OneWrite<'_> {
    fn row(&self) -> &Row {
        match self {
            Self::Create(new) => &new.target.row,
            Self::Update(update) => &update.target.row,
            Self::Derived(derived) => &derived.update.target.row,
            Self::Delete(target, _) => &target.row,
        }
    }
}

/// Refuses a transaction with no writes, or with too many.
pub(crate) fn check_size(writes: usize) -> Result<()> {
    if (1..=limits::TRANSACT_OBJECTS).contains(&writes) {
        return Ok(());
    }
    Err(Status::bad_request(format!("a transaction takes 1 to {} writes, not {writes}", limits::TRANSACT_OBJECTS)))
}

impl Core {
    /// Carries out writes that all have the same options, at one revision.
    pub(crate) async fn transact(&self, user: &User, writes: &[OneWrite<'_>], options: &WriteOptions) -> Result<(Revision, Vec<Done>)> {
        let writes: Vec<_> = writes.iter().map(|write| (write, options)).collect();
        self.transact_each(user, &writes).await
    }

    /// Carries out all writes at one revision, each with its own options. Every write is decided against the state before the transaction: no
    /// write sees another one, and two writes of one object are refused. A dry run is checked like the others and not written. The fencing
    /// term of any write holds for all.
    pub(crate) async fn transact_each(&self, user: &User, writes: &[(&OneWrite<'_>, &WriteOptions)]) -> Result<(Revision, Vec<Done>)> {
        check_size(writes.len())?;
        let fence = common_fence(writes)?;
        let dry_runs: Vec<bool> = writes.iter().map(|(_, options)| options.dry_run).collect();
        // The first attempt may decide on what the caches say: the commit finds out if they lag.
        let mut fresh = dry_runs.contains(&true) || writes.iter().any(|(write, _)| self.hooks.concern(write.row()));
        for _ in 0..WRITE_TRIES {
            let prepared = match self.prepare_all(user, writes, fresh).await {
                Err(_) if !fresh => {
                    fresh = true;
                    continue;
                }
                other => other?,
            };
            match self.commit_unless_dry(&prepared, &dry_runs, fence).await? {
                Committed::At(revision) => {
                    let done = prepared.into_iter().zip(dry_runs).map(|(write, dry_run)| write.done((!dry_run).then_some(revision)));
                    return Ok((revision, done.collect()));
                }
                Committed::Stale(found) => refuse_if_taken(&prepared, &found)?,
            }
            self.catch_up().await?;
            fresh = true;
        }
        Err(Status::new(Code::Conflict, "the objects of the transaction are written by too many at once; please try again"))
    }

    async fn prepare_all(&self, user: &User, writes: &[(&OneWrite<'_>, &WriteOptions)], fresh: bool) -> Result<Vec<Prepared>> {
        let mut prepared = Vec::with_capacity(writes.len());
        for (write, options) in writes {
            prepared.push(match write {
                OneWrite::Create(new) => self.prepare_create(user, new, options).await?,
                OneWrite::Update(update) => {
                    let current = self.found(&update.target, fresh).await?;
                    self.prepare_update(user, update, &current, options).await?
                }
                OneWrite::Derived(derived) => {
                    let current = self.found(&derived.update.target, fresh).await?;
                    self.prepare_derived(user, derived, &current, options).await?
                }
                OneWrite::Delete(target, how) => {
                    let target = &self.in_storage(target);
                    let current = self.found(target, fresh).await?;
                    self.prepare_delete(user, target, &current, how, options).await?
                }
            });
        }
        check_distinct(&prepared)?;
        Ok(prepared)
    }

    /// Commits the writes that are no dry runs, on the condition that the objects of the others are unchanged.
    async fn commit_unless_dry(&self, prepared: &[Prepared], dry_runs: &[bool], fence: Option<Term>) -> Result<Committed> {
        if !dry_runs.contains(&true) {
            return self.commit_charged(prepared, fence).await;
        }
        self.refuse_there(prepared).await?;
        self.check_quotas(prepared).await?;
        if !dry_runs.contains(&false) {
            return Ok(Committed::At(self.quorum_revision().await?));
        }
        let writes = prepared.iter().zip(dry_runs).map(|(write, dry_run)| if *dry_run { write.as_condition() } else { write.clone() });
        self.commit_charged(&writes.collect::<Vec<_>>(), fence).await
    }

    /// What a commit would find out: that a new object's name is taken.
    async fn refuse_there(&self, prepared: &[Prepared]) -> Result<()> {
        for new in prepared.iter().filter(|p| p.created) {
            if self.read_fresh(&new.target).await?.value.is_some() {
                return Err(Status::already_exists(&new.target.row, &new.target.name, false));
            }
        }
        Ok(())
    }

    async fn found(&self, target: &Target, fresh: bool) -> Result<Current> {
        if fresh { self.read_fresh(target).await } else { self.read_for_write(target).await }
    }
}

/// The fencing term of a transaction. It is committed in one term, so its writes cannot name different ones.
fn common_fence(writes: &[(&OneWrite<'_>, &WriteOptions)]) -> Result<Option<Term>> {
    let terms: BTreeSet<Term> = writes.iter().filter_map(|(_, options)| options.fence).collect();
    if terms.len() > 1 {
        return Err(Status::bad_request("the writes of one transaction name different fencing terms"));
    }
    Ok(terms.first().copied())
}

/// A name that was taken between the decision and the commit; other lost races are tried again.
fn refuse_if_taken(prepared: &[Prepared], found: &BTreeMap<Bytes, Option<KeyValue>>) -> Result<()> {
    for new in prepared.iter().filter(|p| p.created) {
        if found.get(&new.write.key).is_some_and(Option::is_some) {
            return Err(Status::already_exists(&new.target.row, &new.target.name, false));
        }
    }
    Ok(())
}

/// Two writes of one object have no order within one revision. The same goes for two Services: each would be given the addresses
/// that are free before the transaction.
fn check_distinct(prepared: &[Prepared]) -> Result<()> {
    let mut keys = BTreeSet::new();
    for one in prepared {
        let what = format!("{} {:?}", one.target.row.group_resource(), one.target.name);
        if !keys.insert(&one.write.key) {
            return Err(Status::new(Code::BadRequest, format!("two writes of {what} in one transaction")));
        }
        if one.also.iter().any(|also| !keys.insert(&also.key)) {
            let message = format!("{what}: one transaction can allocate addresses for one Service only");
            return Err(Status::new(Code::BadRequest, message));
        }
    }
    Ok(())
}
