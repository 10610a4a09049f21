//! UPDATE and PATCH: both make the new object from the live one, and store it if the live one is still the live one.

use std::slice;

use kontiki_registry::admit::quota;
use kontiki_registry::rbac::{self, User};
use kontiki_registry::row::Sub;
use kontiki_registry::status::Status;
use kontiki_registry::write_rules::{self, Write, WriteDecision};
use serde_json::Value;

use super::admit::Gathered;
use super::chain::{Admitted, AdmittedObject, Attributes};
use super::commit::{Committed, Done, Effect, KeyWrite, Prepared};
use super::create::{NewObject, contended};
use super::{Current, Target, WRITE_TRIES, WriteOptions, check_identity};
use crate::codec;
use crate::core::Core;
use crate::error::Result;

/// Makes the new object from the live one. Called again whenever a race was lost.
pub(crate) type Change<'a> = dyn Fn(Option<&Value>) -> Result<Value> + Send + Sync + 'a;

/// An update or a patch of one object.
pub(crate) struct Update<'a> {
    /// Which object.
    pub(crate) target: Target,
    /// Through which subresource.
    pub(crate) sub: Option<Sub>,
    /// What kind of write it is, for the preconditions.
    pub(crate) write: Write,
    /// The change is made by one of the server's own controllers: it is stored as it is, without admission and without the rules for what a
    /// client may change.
    pub(crate) own: bool,
    /// The new object.
    pub(crate) change: Box<Change<'a>>,
}

impl<'a> Update<'a> {
    /// A change that the server itself makes to an object that is there.
    pub(crate) fn own(target: Target, change: impl Fn(&Value) -> Result<Value> + Send + Sync + 'a) -> Self {
        let row = target.row.clone();
        let name = target.name.clone();
        let change = move |live: Option<&Value>| change(live.ok_or_else(|| Status::not_found(&row, &name))?);
        Self { target, sub: None, write: Write::Patch, own: true, change: Box::new(change) }
    }
}

impl std::fmt::Debug for Update<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Update").field("target", &self.target).field("write", &self.write).finish_non_exhaustive()
    }
}

/// A change that the server derives from an admitted request: a pod gets the node of a Binding, a PodDisruptionBudget is charged for an Eviction.
#[derive(Debug)]
pub(crate) struct DerivedUpdate<'a> {
    admitted: Admitted,
    pub(super) update: Update<'a>,
}

impl<'a> DerivedUpdate<'a> {
    pub(crate) fn new(admitted: Admitted, target: Target, change: impl Fn(&Value) -> Result<Value> + Send + Sync + 'a) -> Self {
        Self { admitted, update: Update::own(target, change) }
    }
}

impl Core {
    /// Updates an object.
    pub(crate) async fn update(&self, user: &User, update: &Update<'_>, options: &WriteOptions) -> Result<Done> {
        self.update_as(user, update, None, options).await
    }

    /// Carries out a derived update.
    pub(crate) async fn update_derived(&self, user: &User, derived: &DerivedUpdate<'_>, options: &WriteOptions) -> Result<Done> {
        self.update_as(user, &derived.update, Some(derived.admitted), options).await
    }

    async fn update_as(&self, user: &User, update: &Update<'_>, admitted: Option<Admitted>, options: &WriteOptions) -> Result<Done> {
        let _turn = self.service_turn(&update.target.row).await;
        let mut current = self.read_before_asking(&update.target).await?;
        for _ in 0..WRITE_TRIES {
            let prepared = match self.prepare_update_as(user, update, admitted, &current, options).await {
                // What a cache that lags made us refuse may be right by now.
                Err(_) if !current.fresh => {
                    current = self.read_fresh(&update.target).await?;
                    continue;
                }
                other => other?,
            };
            if prepared.is_noop() || options.dry_run {
                if !current.fresh {
                    current = self.read_fresh(&update.target).await?;
                    continue;
                }
                self.check_quotas(slice::from_ref(&prepared)).await?;
                return Ok(prepared.done(None));
            }
            match self.commit_charged(slice::from_ref(&prepared), options.fence).await? {
                Committed::At(revision) => return Ok(prepared.done(Some(revision))),
                Committed::Stale(mut found) => {
                    current = self.current(&update.target.row, found.remove(&prepared.write.key).flatten()).await?;
                }
            }
        }
        Err(contended(&update.target))
    }

    /// Decides an update against the object as it was found.
    pub(crate) async fn prepare_update(
        &self,
        user: &User,
        update: &Update<'_>,
        current: &Current,
        options: &WriteOptions,
    ) -> Result<Prepared> {
        self.prepare_update_as(user, update, None, current, options).await
    }

    /// Decides a derived update against the object as it was found.
    pub(crate) async fn prepare_derived(
        &self,
        user: &User,
        derived: &DerivedUpdate<'_>,
        current: &Current,
        options: &WriteOptions,
    ) -> Result<Prepared> {
        self.prepare_update_as(user, &derived.update, Some(derived.admitted), current, options).await
    }

    /// `admitted`: the request that the update derives from has passed admission already.
    async fn prepare_update_as(
        &self,
        user: &User,
        update: &Update<'_>,
        admitted: Option<Admitted>,
        current: &Current,
        options: &WriteOptions,
    ) -> Result<Prepared> {
        let Update { target, sub, write, .. } = update;
        let row = &target.row;
        let live = current.value.as_ref();
        if live.is_none() && (*write == Write::Patch || sub.is_some()) {
            return Err(Status::not_found(row, &target.name));
        }
        let mut object = (update.change)(live)?;
        check_identity(target, &mut object)?;
        match write_rules::decide_write(row, *write, &object, live)? {
            WriteDecision::Refuse(why) => return Err(write_rules::refusal(row, why, &target.name, &object, live)),
            WriteDecision::Insert => return self.insert(user, update, object, options).await,
            WriteDecision::Replace => {}
        }
        let Some(old) = live else { return Err(Status::not_found(row, &target.name)) };
        if update.own {
            let admitted = admitted.map_or_else(|| Admitted::internal(options), Ok)?;
            return self.settle(target, AdmittedObject { admitted, object, gathered: Gathered::default() }, old, current).await;
        }
        let attributes = Attributes { user, target, sub: sub.as_ref(), applied: *write == Write::Apply, options };
        let new = self.admit_update(attributes, object, old).await?;
        let mut prepared = self.settle(target, new, old, current).await?;
        if quota::follows(row, sub.as_ref().map(|s| s.name.as_str())) && !prepared.gone {
            prepared.before = Some(old.clone());
        }
        Ok(prepared)
    }

    /// What an accepted new state comes to: a write, the end of a deletion, or nothing.
    async fn settle(&self, target: &Target, new: AdmittedObject, old: &Value, current: &Current) -> Result<Prepared> {
        let AdmittedObject { admitted, object, gathered } = new;
        let gone = write_rules::completes_deletion(&object, old);
        let keep = !gone && write_rules::is_no_op(&object, old);
        let (object, effect, also) = match (gone, keep) {
            (true, _) => (object, Effect::Delete, gathered.also),
            (_, true) => (old.clone(), Effect::Keep, Vec::new()),
            _ => {
                let value = codec::encode(&mut self.to_stored(&target.row, object.clone()).await?);
                (object, Effect::Put(value), gathered.also)
            }
        };
        let write = KeyWrite { key: target.key(), expect: current.revision, effect };
        let guards = gathered.guards;
        Ok(Prepared { _admitted: admitted, target: target.clone(), write, also, guards, before: None, object, created: false, gone })
    }

    /// A PUT or an apply of an object that is not there yet.
    async fn insert(&self, user: &User, update: &Update<'_>, mut object: Value, options: &WriteOptions) -> Result<Prepared> {
        // The door has asked only whether they may change it.
        let Target { row, namespace, name } = &update.target;
        self.allow(user, "create", rbac::Target::row(row, "", namespace, name))?;
        if let Some(meta) = object["metadata"].as_object_mut() {
            meta.remove("resourceVersion");
            meta.remove("uid");
        }
        self.prepare_create(
            user,
            &NewObject { target: update.target.clone(), body: object, applied: update.write == Write::Apply },
            options,
        )
        .await
    }
}
