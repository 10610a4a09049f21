//! One request before those who want to be asked: in which order they are, and what comes of it.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::join_all;
use kontiki_registry::delete::{DeleteOptions, Propagation};
use kontiki_registry::hooks::matching::{Asked, Operation};
use kontiki_registry::hooks::review::Question;
use kontiki_registry::rbac::User;
use kontiki_registry::row::Row;
use kontiki_registry::schema::decode::{self, FieldValidation};
use kontiki_registry::val::str_at;
use serde_json::{Value, json};

use super::keep::All;
use crate::core::Core;
use crate::error::Result;
use crate::sub::scale;
use crate::verbs::{Target, WriteOptions, served, stored};

/// The subresource that shows a workload as a number of replicas.
const SCALE: &str = "scale";

/// A request, and those who may want to be asked about it.
pub(crate) struct Hearing<'a> {
    pub(super) core: &'a Core,
    pub(super) all: Arc<All>,
    pub(super) user: &'a User,
    pub(super) target: &'a Target,
    /// The kind as the request names it, and the other versions that its objects are served in.
    pub(super) rows: Vec<Arc<Row>>,
    pub(super) sub: &'a str,
    operation: Operation,
    /// The namespace that the object is in.
    namespace: Option<Value>,
    pub(super) options: &'a WriteOptions,
    /// The options as a review shows them.
    told: Value,
}

/// The request as one of them sees it: in the version that it knows.
pub(super) struct Seen<'v> {
    pub(super) version: usize,
    /// Without its objects.
    pub(super) request: Value,
    pub(super) object: Option<Cow<'v, Value>>,
    pub(super) old: Option<Cow<'v, Value>>,
}

/// The options of a creation or an update as a review shows them.
fn told(operation: Operation, options: &WriteOptions) -> Value {
    let kind = if operation == Operation::Create { "CreateOptions" } else { "UpdateOptions" };
    let mut told = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if !options.manager.is_empty() {
        told["fieldManager"] = json!(options.manager);
    }
    if options.dry_run {
        told["dryRun"] = json!(["All"]);
    }
    told
}

/// The options of a deletion as a review shows them.
fn told_of_deletion(how: &DeleteOptions) -> Value {
    let mut told = json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
    if let Some(seconds) = how.grace_period_seconds {
        told["gracePeriodSeconds"] = json!(seconds);
    }
    if let Some(policy) = how.propagation {
        told["propagationPolicy"] = json!(match policy {
            Propagation::Orphan => "Orphan",
            Propagation::Background => "Background",
            Propagation::Foreground => "Foreground",
        });
    }
    for (field, value) in [("uid", &how.uid), ("resourceVersion", &how.resource_version)] {
        if let Some(value) = value {
            told["preconditions"][field] = json!(value);
        }
    }
    told
}

impl Core {
    /// Those who may want to be asked about a write; `None` if there is nobody.
    pub(crate) async fn hearing<'a>(
        &'a self,
        user: &'a User,
        target: &'a Target,
        sub: &'a str,
        operation: Operation,
        options: &'a WriteOptions,
    ) -> Result<Option<Hearing<'a>>> {
        let row = &target.row;
        let Some(all) = self.who_asks(row, options).await? else { return Ok(None) };
        let registry = self.registry();
        let others = registry.rows().filter(|other| other.storage == row.storage && other.gvk() != row.gvk());
        let rows: Vec<Arc<Row>> = std::iter::once(row).chain(others).cloned().collect();
        if !all.may_mean(&Asked { operation, rows: &rows, sub, name: &target.name, namespace: None, object: None, old: None }) {
            return Ok(None);
        }
        let namespace = if row.namespaced {
            let target = Target::of(&self.builtin("", "v1", "namespaces"), "", &target.namespace);
            // One that is gone has no labels.
            Some(self.read_for_write(&target).await?.value.unwrap_or_default())
        } else {
            None
        };
        let told = told(operation, options);
        Ok(Some(Hearing { core: self, all, user, target, rows, sub, operation, namespace, options, told }))
    }

    /// Asks about the deletion of an object.
    pub(crate) async fn hear_deletion(
        &self,
        user: &User,
        target: &Target,
        old: &Value,
        how: &DeleteOptions,
        options: &WriteOptions,
    ) -> Result<()> {
        crate::nodes::check_removal(user, target, old)?;
        let Some(mut hearing) = self.hearing(user, target, "", Operation::Delete, options).await? else { return Ok(()) };
        hearing.told = told_of_deletion(how);
        hearing.ask_all(None, Some(old)).await
    }
}

/// Whether it is the turn of somebody who was asked when there had been `seen` changes: everybody is asked once, and who wants to once more, if
/// there were changes since.
fn is_due(looks_again: bool, seen: Option<usize>, changes: usize) -> bool {
    seen.is_none_or(|seen| looks_again && seen < changes)
}

/// The mutating phase of one request: which policies and webhooks have seen which state of the object.
pub(crate) struct Mutation<'a> {
    hearing: &'a Hearing<'a>,
    /// How often the object has been changed.
    changes: usize,
    /// For each policy, then each webhook: the value of `changes` after it last ran.
    seen: Vec<Option<usize>>,
}

impl Mutation<'_> {
    /// One round: policies, then webhooks, one after the other. Returns whether they changed the object.
    pub(crate) async fn run(&mut self, object: &mut Value, old: Option<&Value>) -> Result<bool> {
        let hearing = self.hearing;
        let before = self.changes;
        let (policies_seen, webhooks_seen) = self.seen.split_at_mut(hearing.all.changing.len());
        for (bound, seen) in hearing.all.changing.iter().zip(policies_seen) {
            if is_due(bound.policy.looks_again, *seen, self.changes) {
                self.changes += usize::from(hearing.changed_by_policy(bound, object, old).await?);
                *seen = Some(self.changes);
            }
        }
        for (hook, seen) in hearing.all.mutating.iter().zip(webhooks_seen) {
            if is_due(hook.looks_again, *seen, self.changes) {
                self.changes += usize::from(hearing.changed_by_webhook(hook, object, old).await?);
                *seen = Some(self.changes);
            }
        }
        Ok(self.changes > before)
    }

    /// Records that a built-in plugin has changed the object since the last round.
    pub(crate) fn note_change(&mut self) {
        self.changes += 1;
    }
}

impl Hearing<'_> {
    /// The same, of a request that has no options.
    pub(super) fn without_options(self) -> Self {
        Self { told: Value::Null, ..self }
    }

    /// Begins the mutating phase.
    pub(crate) fn mutation(&self) -> Mutation<'_> {
        Mutation { hearing: self, changes: 0, seen: vec![None; self.all.changing.len() + self.all.mutating.len()] }
    }

    /// The whole mutating phase, for requests that no built-in plugin changes between its two rounds.
    pub(crate) async fn change(&self, object: &mut Value, old: Option<&Value>) -> Result<()> {
        let mut mutation = self.mutation();
        if mutation.run(object, old).await? {
            mutation.run(object, old).await?;
        }
        Ok(())
    }

    /// Asks those who may only refuse: policies, then all webhooks at once.
    pub(crate) async fn judge(&self, object: Option<&Value>, old: Option<&Value>) -> Result<()> {
        self.judged_by_policies(object, old).await?;
        join_all(self.all.validating.iter().map(|hook| self.judged_by_webhook(hook, object, old))).await.into_iter().collect()
    }

    /// Asks all of them about what leaves nothing to change: a deletion, a connection.
    pub(crate) async fn ask_all(&self, object: Option<&Value>, old: Option<&Value>) -> Result<()> {
        for hook in &self.all.mutating {
            self.judged_by_webhook(hook, object, old).await?;
        }
        self.judge(object, old).await
    }

    fn is_about_namespace(&self) -> bool {
        self.target.row.group.is_empty() && self.target.row.kind == "Namespace"
    }

    /// The request as rules see it.
    pub(super) fn asked<'v>(&'v self, object: Option<&'v Value>, old: Option<&'v Value>) -> Asked<'v> {
        // Before it is created, an object has the name that it wants.
        let name =
            if self.target.name.is_empty() { object.map_or("", |object| str_at(object, &["metadata", "name"])) } else { &self.target.name };
        Asked {
            operation: self.operation,
            rows: &self.rows,
            sub: self.sub,
            name,
            namespace: if self.is_about_namespace() { object.or(old) } else { self.namespace.as_ref() },
            object,
            old,
        }
    }

    /// The request in a version of its kind.
    pub(super) async fn seen<'v>(&'v self, asked: Asked<'v>, version: usize) -> Result<Seen<'v>> {
        let namespace = if self.is_about_namespace() { asked.name } else { &self.target.namespace };
        let request = Question { asked, user: self.user, namespace, dry_run: self.options.dry_run, options: &self.told }.describe(version);
        let (object, old) = (self.shown(asked.object, version).await?, self.shown(asked.old, version).await?);
        Ok(Seen { version, request, object, old })
    }

    /// An object in a version of its kind, as its subresource shows it.
    async fn shown<'v>(&self, object: Option<&'v Value>, version: usize) -> Result<Option<Cow<'v, Value>>> {
        Ok(match object {
            None => None,
            Some(object) if self.sub == SCALE => {
                Some(Cow::Owned(scale::for_admission(&scale::Paths::of(self.core, &self.target.row), object)))
            }
            Some(object) if version == 0 => Some(Cow::Borrowed(object)),
            Some(object) => Some(Cow::Owned(self.translated(object, 0, version).await?)),
        })
    }

    /// The namespace that the object is in.
    pub(super) fn namespace(&self) -> Option<&Value> {
        self.namespace.as_ref()
    }

    /// From one version of the kind to another.
    async fn translated(&self, value: &Value, from: usize, to: usize) -> Result<Value> {
        let (from, to) = (&self.rows[from], &self.rows[to]);
        if to.converts {
            return self.core.to_served(to, value.clone()).await;
        }
        Ok(served(to, stored(from, value.clone())))
    }

    /// The `object` as somebody has `changed` what was shown of it: in the version of the request, and with only those fields that the kind has.
    pub(super) async fn fitted(&self, mut changed: Value, version: usize, object: &Value) -> std::result::Result<Value, String> {
        let row = &self.rows[version];
        if let Some(sub) = row.subresource(self.sub).filter(|sub| sub.gvk != row.gvk()) {
            decode::conform(&sub.gvk, &mut changed)?;
            if self.sub != SCALE {
                return Ok(changed);
            }
            return scale::replacing(self.core, self.target, changed)(Some(object)).map_err(|e| e.message);
        }
        let decoded = decode::decode_patched(row, changed, &[], FieldValidation::Ignore).map_err(|e| e.message)?;
        if version == 0 { Ok(decoded.object) } else { self.translated(&decoded.object, version, 0).await.map_err(|e| e.message) }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn who_wants_to_look_again_does_so_only_after_a_change() {
        //  looks_again  seen  changes  due
        for (again, seen, changes, due) in
            [(false, None, 0, true), (false, Some(0), 3, false), (true, Some(1), 1, false), (true, Some(1), 2, true)]
        {
            assert_eq!(super::is_due(again, seen, changes), due, "{again} {seen:?} {changes}");
        }
    }
}
