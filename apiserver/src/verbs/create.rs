//! CREATE.

use std::slice;

use kontiki_base::{Code, Revision};
use kontiki_registry::meta::GENERATE_NAME_TRIES;
use kontiki_registry::rbac::User;
use kontiki_registry::status::Status;
use kontiki_registry::write_rules::{self, Write, WriteDecision};
use serde_json::Value;

use super::admit::Gathered;
use super::chain::{AdmittedObject, Attributes};
use super::commit::{Committed, Done, Effect, KeyWrite, Prepared};
use super::{Current, Target, WRITE_TRIES, WriteOptions};
use crate::codec;
use crate::core::Core;
use crate::error::Result;

/// What is to be created.
#[derive(Clone, Debug)]
pub(crate) struct NewObject {
    /// Its kind and namespace; the name is empty until it is known.
    pub(crate) target: Target,
    /// The object as it was sent.
    pub(crate) body: Value,
    /// It was made by server-side apply, and says itself who owns its fields.
    pub(crate) applied: bool,
}

impl Core {
    /// Creates an object.
    pub(crate) async fn create(&self, user: &User, new: &NewObject, options: &WriteOptions) -> Result<Done> {
        let generated = str_of(&new.body, "name").is_empty() && !str_of(&new.body, "generateName").is_empty();
        let _turn = self.service_turn(&new.target.row).await;
        let mut names_tried = 0;
        for _ in 0..WRITE_TRIES {
            let prepared = self.prepare_create(user, new, options).await?;
            let row = &prepared.target.row;
            let taken = if options.dry_run {
                let there = self.read_fresh(&prepared.target).await?;
                if there.value.is_none() {
                    self.check_quotas(slice::from_ref(&prepared)).await?;
                    return Ok(prepared.done(None));
                }
                Some(there)
            } else {
                match self.commit_charged(slice::from_ref(&prepared), options.fence).await? {
                    Committed::At(revision) => return Ok(prepared.done(Some(revision))),
                    Committed::Stale(mut found) => match found.remove(&prepared.write.key).flatten() {
                        Some(kv) => Some(Current::stored(Some(kv))?),
                        None => None,
                    },
                }
            };
            let Some(taken) = taken else {
                // Not the name was taken: the namespace changed, or somebody else was given an address.
                self.catch_up().await?;
                continue;
            };
            names_tried += 1;
            if !generated {
                let terminating = taken.value.is_some_and(|v| v["metadata"]["deletionTimestamp"].is_string());
                return Err(Status::already_exists(row, &prepared.target.name, terminating));
            }
            if names_tried == GENERATE_NAME_TRIES {
                return Err(Status::generate_name_exhausted(row, &prepared.target.name));
            }
        }
        Err(contended(&new.target))
    }

    /// Decides a creation. The write expects that there is no such object.
    pub(crate) async fn prepare_create(&self, user: &User, new: &NewObject, options: &WriteOptions) -> Result<Prepared> {
        let Target { row, namespace, .. } = &new.target;
        self.budget.has_room()?;
        let mut object = new.body.clone();
        let decision = write_rules::decide_write(row, Write::Create, &object, None)?;
        if let Some(custom) = self.custom(row) {
            if custom.terminating {
                return Err(Status::forbidden(row, "", "create not allowed while custom resource definition is terminating"));
            }
            custom.shape(&mut object)?;
            if row.has_status() {
                // It is not taken from here, and may be half filled in.
                kontiki_registry::val::take(&mut object, &["status"]);
            }
        }
        let attributes = Attributes { user, target: &new.target, sub: None, applied: new.applied, options };
        let AdmittedObject { admitted, object, gathered } = self.admit_create(attributes, object).await?;
        // In Kubernetes it is the storage that refuses a resourceVersion, so admission answers first.
        if let WriteDecision::Refuse(why) = decision {
            return Err(write_rules::refusal(row, why, str_of(&new.body, "name"), &new.body, None));
        }
        let target = Target::of(row, namespace, str_of(&object, "name"));
        let value = codec::encode(&mut self.to_stored(row, object.clone()).await?);
        let write = KeyWrite { key: target.key(), expect: Revision::ZERO, effect: Effect::Put(value) };
        let Gathered { also, guards, .. } = gathered;
        Ok(Prepared { _admitted: admitted, target, write, also, guards, before: None, object, created: true, gone: false })
    }
}

/// A field of `metadata` that is text; empty if it is not there.
pub(crate) fn str_of<'a>(object: &'a Value, field: &str) -> &'a str {
    object["metadata"][field].as_str().unwrap_or_default()
}

/// The answer to a write that lost every race.
pub(crate) fn contended(target: &Target) -> Status {
    let what = format!("{} {:?}", target.row.group_resource(), target.name);
    Status::new(Code::Conflict, format!("{what} is written by too many at once; please try again"))
}
