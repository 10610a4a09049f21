//! `kontiki undo --since`: reverts a set of changes.
//!
//! Deleted objects are restored first, one by one, because each can need the new UID, the CRD or the
//! webhook of another. Updates and creations are then undone in one transaction, which fails if an
//! object has changed since it was checked.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::limits;
use kontiki_client::json::str_at;
use kontiki_proto::api;
use kontiki_proto::api::write::Write;
use serde_json::Value;

use super::args::UndoArgs;
use super::cascade::owners;
use super::change_set::{ChangeSet, Reverted};
use super::data_loss::{holds_other_data, obstacle_to_update, risk_of_deletion};
use super::outcome::{Outcome, Roots, wait_for_outcome};
use super::plan::{self, Plan, is_excepted};
use super::steps::{MAX_UPDATE_ATTEMPTS, check_owners_exist, confirm, restore_managers};
use super::{dependents, restore, volumes};
use crate::history::client::{Change, HistoryClient, Range};
use crate::history::object::{ObjectId, is_terminating, uid};
use crate::history::render::{self, DiffOptions};
use crate::transact;
use crate::transact::Rejected;

/// The objects of one transaction. The rest of the store's limit is for keys and managed fields.
const MAX_TRANSACTION_BYTES: usize = limits::MAX_REQUEST_BYTES / 3 * 2;

/// A write to an object that still exists.
struct Edit {
    id: ObjectId,
    live: Value,
    /// `None` deletes the object.
    reverted: Option<Reverted>,
}

/// What to do about one object.
enum Decision {
    Nothing,
    Edit(Box<Edit>),
    /// The plan mentions why the object stays as it is.
    Note(String),
    Obstacle(String),
}

struct Undo<'a> {
    client: &'a HistoryClient,
    args: &'a UndoArgs,
    changes: ChangeSet<'a>,
    exceptions: Vec<ObjectId>,
}

pub(super) async fn run(client: &HistoryClient, args: &UndoArgs) -> Result<()> {
    let undo = Undo {
        client,
        args,
        changes: ChangeSet::read(client, args).await?,
        exceptions: plan::resolve_exceptions(client, args).await?,
    };
    let mut plan = undo.plan_restores().await?;
    let edits = undo.plan_edits(&mut plan).await?;
    plan.obstacles
        .extend(undo.endangered_dependents(&edits).await?);
    undo.print(&mut plan, &edits)?;
    ensure!(
        plan.obstacles.is_empty(),
        "nothing was changed (--except leaves an object out):\n  {}",
        plan.obstacles.join("\n  ")
    );
    if plan.is_empty() && edits.is_empty() {
        println!("There is nothing to undo.");
        return Ok(());
    }
    let transactions = split(&edits);
    if transactions.len() > 1 {
        println!(
            "The changes need {} transactions, so they are not undone atomically.",
            transactions.len()
        );
    }
    for edits in &transactions {
        undo.transact(edits, true)
            .await
            .context("the server would reject this plan (see --except)")?;
    }
    if !confirm(args)? {
        return Ok(());
    }
    let ChangeSet { since, until, .. } = undo.changes;
    let advice = || {
        format!(
            "the undo is incomplete; to continue it, repeat the command with --since {since} --until {until}"
        )
    };
    restore::run(client, &plan, args)
        .await
        .with_context(advice)?;
    for edits in transactions {
        undo.commit(edits).await.with_context(advice)?;
    }
    Ok(())
}

/// Splits the edits into as few transactions as the server's limits allow.
fn split(mut edits: &[Edit]) -> Vec<&[Edit]> {
    let mut transactions = Vec::new();
    while !edits.is_empty() {
        let mut bytes = 0;
        let fitting = edits.iter().take_while(|edit| {
            let reverted = edit.reverted.as_ref();
            bytes += reverted
                .map_or(&edit.live, |reverted| &reverted.object)
                .to_string()
                .len();
            bytes <= MAX_TRANSACTION_BYTES
        });
        let (first, rest) = edits.split_at(fitting.count().clamp(1, limits::MAX_TRANSACT_OBJECTS));
        transactions.push(first);
        edits = rest;
    }
    transactions
}

impl Undo<'_> {
    fn is_excepted(&self, id: &ObjectId) -> bool {
        self.exceptions
            .iter()
            .any(|exception| is_excepted(id, exception))
    }

    fn conflict(&self, id: &ObjectId, reverted: &Reverted) -> Option<String> {
        let fields = reverted.conflicts.join(", ");
        (!fields.is_empty() && !self.args.force).then(|| {
            format!(
                "{id} has other changes to {fields}: add --force to overwrite them, or --except"
            )
        })
    }

    /// Plans to restore the deleted objects, without their selected updates.
    async fn plan_restores(&self) -> Result<Plan> {
        let Self {
            client,
            args,
            changes,
            exceptions,
        } = self;
        let mut deletions = changes.deletions();
        deletions.retain(|change| !self.is_excepted(&change.id));
        let mut outcome = Outcome::default();
        if !deletions.is_empty() {
            let roots = Roots {
                changes: &deletions,
                named: None,
            };
            outcome = wait_for_outcome(client, roots, args.timeout).await?;
        }
        let taken = &mut outcome.taken;
        for (argument, exception) in args.except.iter().zip(exceptions) {
            let mut ids = taken
                .iter()
                .map(|(deleted, _)| &deleted.id)
                .chain(changes.objects.keys());
            ensure!(
                ids.any(|id| is_excepted(id, exception)),
                "nothing was changed: --except {argument} matches nothing that has changed"
            );
        }
        taken.retain(|(deleted, _)| changes.creation(&deleted.id, &deleted.object).is_none());
        let mut conflicts = Vec::new();
        for (deleted, _) in taken {
            let reverted = changes.revert(&deleted.id, &deleted.object);
            conflicts.extend(
                self.conflict(&deleted.id, &reverted)
                    .map(|text| (deleted.id.clone(), text)),
            );
            deleted.object = reverted.object;
            deleted.object["metadata"]["managedFields"] = reverted.managers.into();
        }
        let mut plan =
            plan::for_outcome(client, None, changes.namespace, outcome, exceptions, args).await?;
        let restored = restored_ids(&plan);
        conflicts.retain(|(id, _)| restored.contains(id));
        plan.obstacles
            .extend(conflicts.into_iter().map(|(_, text)| text));
        Ok(plan)
    }

    /// Returns the writes to the objects that `plan` does not restore, and adds their obstacles to it.
    async fn plan_edits(&self, plan: &mut Plan) -> Result<Vec<Edit>> {
        let restored = restored_ids(plan);
        let mut edits = Vec::new();
        for id in self.changes.objects.keys() {
            if restored.contains(id) || self.is_excepted(id) {
                continue;
            }
            if self.changes.objects[id]
                .iter()
                .any(|change| self.changes.may_replace_key(change))
            {
                plan.notes.push(format!(
                    "Not reverted: what service accounts have written to {id}, because it may be a \
                     key in use, and --by does not name them."
                ));
            }
            match self.decide(id).await? {
                Decision::Nothing => {}
                Decision::Edit(edit) => edits.push(*edit),
                Decision::Note(note) => plan.notes.push(note),
                Decision::Obstacle(obstacle) => plan.obstacles.push(obstacle),
            }
        }
        if self
            .changes
            .objects
            .values()
            .flatten()
            .any(|change| change.user.is_empty())
        {
            plan.notes
                .push("Changes whose user is unknown are not undone.".into());
        }
        Ok(edits)
    }

    /// Returns an obstacle for each object that must not go along with the deletions among `edits`.
    async fn endangered_dependents(&self, edits: &[Edit]) -> Result<Vec<String>> {
        let deletions = edits.iter().filter(|edit| edit.reverted.is_none());
        let deleted = Vec::from_iter(deletions.map(|edit| (&edit.id, &edit.live)));
        let ends_unowned = |edit: &&Edit| {
            edit.reverted
                .as_ref()
                .is_none_or(|reverted| owners(&reverted.object).is_empty())
        };
        let released = edits
            .iter()
            .filter(ends_unowned)
            .map(|edit| uid(&edit.live))
            .collect();
        dependents::obstacles(
            self.client,
            self.changes.namespace,
            &deleted,
            &released,
            self.args.force,
        )
        .await
    }

    /// Compares an object's selected changes with its current state.
    async fn decide(&self, id: &ObjectId) -> Result<Decision> {
        let selected = self.changes.selected(id);
        let Some(last) = selected.iter().find(|change| !change.begins_deletion) else {
            return Ok(Decision::Nothing);
        };
        let live = self.client.live(id, &last.after).await?;
        let Some(live) = live.filter(|live| !is_terminating(live)) else {
            return Ok(match self.changes.creation(id, &last.after) {
                Some(_) => Decision::Nothing,
                None => Decision::Note(format!("Not reverted: {id}, because it has been deleted.")),
            });
        };
        if let Some(creation) = self.changes.creation(id, &live) {
            return self.decide_deletion(creation, live).await;
        }
        let reverted = self.changes.revert(id, &live);
        let Some(first) = self.changes.updates(id, &live).pop() else {
            return Ok(Decision::Note(format!(
                "Kept: {id}, because it has been deleted and created again."
            )));
        };
        if reverted.object == live {
            return Ok(Decision::Nothing);
        }
        if let Some(conflict) = self.conflict(id, &reverted) {
            return Ok(Decision::Obstacle(conflict));
        }
        check_owners_exist(self.client, id, &live, &reverted.object).await?;
        if let Some(obstacle) = obstacle_to_update(self.client, id, &live, &reverted.object).await?
        {
            return Ok(Decision::Obstacle(obstacle));
        }
        if !self.args.empty_volumes {
            volumes::check_scale_up(self.client, first, &live, &reverted.object).await?;
        }
        Ok(Decision::Edit(Box::new(Edit {
            id: id.clone(),
            live,
            reverted: Some(reverted),
        })))
    }

    async fn decide_deletion(&self, creation: &Change, live: Value) -> Result<Decision> {
        let Change { id, revision, .. } = creation;
        let keep = |reason| {
            Ok(Decision::Note(format!(
                "Not deleted: {id}, because {reason}."
            )))
        };
        if holds_other_data(id) {
            return keep("that would delete all that it contains");
        }
        if owners(&live)
            .iter()
            .any(|owner| owner["controller"] == true)
        {
            return keep("its controller manages it");
        }
        if let Some(risk) = risk_of_deletion(id, &live) {
            return keep(risk);
        }
        // Such an object is often the record of a backup, or another part of a program's state.
        if creation.is_by_service_account() && self.args.by.is_empty() {
            return keep("a service account has created it, and --by does not name that");
        }
        // This read follows that of `live`, so it has every change that the deletion would discard.
        let range = Range {
            after_revision: *revision,
            ..Range::default()
        };
        let later = self.client.changes(id, range).await?;
        let is_kept = |change: &&Change| !change.is_by_cluster() && !self.changes.selects(change);
        Ok(match later.iter().find(is_kept) {
            Some(other) if !self.args.force => Decision::Obstacle(format!(
                "{} changed {id} at revision {}: add --force to delete it anyway, or --except",
                other.author(),
                other.revision
            )),
            _ => Decision::Edit(Box::new(Edit {
                id: id.clone(),
                live,
                reverted: None,
            })),
        })
    }

    fn print(&self, plan: &mut Plan, edits: &[Edit]) -> Result<()> {
        let ChangeSet {
            since,
            until,
            objects,
            ..
        } = &self.changes;
        let selected = objects
            .values()
            .flatten()
            .filter(|change| self.changes.selects(change));
        let users = Vec::from_iter(BTreeSet::from_iter(selected.map(Change::author))).join(", ");
        if users.is_empty() {
            println!(
                "No change from {since} to {until} matches; `kontiki history` lists them all."
            );
        } else {
            println!("Changes from {since} to {until}, by {users}");
        }
        let notes = std::mem::take(&mut plan.notes);
        if !plan.is_empty() || !edits.is_empty() {
            render::print(&plan.to_string())?;
        }
        let options = DiffOptions {
            show_secrets: self.args.show_secrets,
            ..DiffOptions::default()
        };
        for Edit { id, live, reverted } in edits {
            render::print(&match reverted {
                Some(reverted) => format!(
                    "  revert   {id}\n{}",
                    render::diff(live, &reverted.object, options)?
                ),
                None => format!("  delete   {id}\n"),
            })?;
        }
        notes
            .iter()
            .try_for_each(|note| render::print(&format!("{note}\n")))
    }

    /// Decides again about the planned objects, whose statuses at least can have changed, and sends
    /// the transaction. Returns the edits with their results.
    async fn transact(&self, planned: &[Edit], dry_run: bool) -> Result<Vec<(Edit, api::Object)>> {
        let is_conflict = |error: &Rejected| error.0.code() == tonic::Code::Aborted;
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let mut edits = Vec::new();
            for Edit { id, .. } in planned {
                match self.decide(id).await? {
                    Decision::Nothing => {}
                    Decision::Edit(edit) => edits.push(*edit),
                    Decision::Note(reason) | Decision::Obstacle(reason) => {
                        bail!("the plan is out of date: {reason}")
                    }
                }
            }
            if edits.is_empty() {
                return Ok(Vec::new());
            }
            let request = api::TransactRequest {
                writes: edits.iter().map(Edit::to_write).collect::<Result<_>>()?,
                options: Some(api::WriteOptions {
                    dry_run,
                    field_manager: "kontiki".into(),
                    ..api::WriteOptions::default()
                }),
            };
            match transact::commit(&self.client.kube, &request).await {
                Err(error) if error.downcast_ref().is_some_and(is_conflict) => {}
                response => return Ok(edits.into_iter().zip(response?.objects).collect()),
            }
        }
        bail!("the objects keep changing; try again, or select fewer")
    }

    async fn commit(&self, planned: &[Edit]) -> Result<()> {
        if let Some(obstacle) = self.endangered_dependents(planned).await?.pop() {
            bail!("the plan is out of date: {obstacle}");
        }
        for (Edit { id, live, reverted }, result) in self.transact(planned, false).await? {
            let Some(Reverted { managers, .. }) = reverted else {
                println!("{id} deleted");
                continue;
            };
            println!("{id} reverted");
            let written = serde_json::from_slice(&result.raw)?;
            let path = id.path_for(&live);
            if let Err(error) = restore_managers(self.client, &path, &managers, &written).await {
                eprintln!("warning: cannot restore the field managers of {id}: {error:#}");
            }
        }
        Ok(())
    }
}

fn restored_ids(plan: &Plan) -> BTreeSet<ObjectId> {
    let pending = plan.steps.iter().filter(|step| !step.is_done());
    pending.map(|step| step.deleted.id.clone()).collect()
}

impl Edit {
    /// Returns a write that fails unless the object is still at the revision of `live`.
    fn to_write(&self) -> Result<api::Write> {
        let Self { id, live, reverted } = self;
        let version = str_at(live, &["apiVersion"]).rsplit('/').next();
        let r#ref = Some(api::ObjectRef {
            resource: Some(api::Resource {
                group: id.group.clone(),
                version: version.unwrap_or_default().into(),
                resource: id.resource.clone(),
            }),
            namespace: id.namespace.clone(),
            name: id.name.clone(),
            subresource: String::new(),
        });
        let write = match reverted {
            Some(reverted) => Write::Update(api::UpdateRequest {
                r#ref,
                object: Some(api::Object {
                    raw: reverted.object.to_string().into(),
                    ..api::Object::default()
                }),
                options: None,
            }),
            None => Write::Delete(api::DeleteRequest {
                r#ref,
                preconditions: Some(api::Preconditions {
                    uid: uid(live).into(),
                    revision: str_at(live, &["metadata", "resourceVersion"]).parse()?,
                }),
                propagation_policy: "Background".into(),
                ..api::DeleteRequest::default()
            }),
        };
        Ok(api::Write { write: Some(write) })
    }
}
