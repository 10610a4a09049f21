//! `kontiki undo`: reverts a change, a deletion with all that it took along, or a set of changes.
//!
//! An undo is a series of ordinary writes, so RBAC, admission and the audit log apply to each.
//!
//! - `args`: the flags.
//! - `revert`: takes one update out of the current object.
//! - `cascade`: finds what a deletion took along.
//! - `outcome`: waits for the deletion to finish, and reads it from the history.
//! - `recreate`: which deleted objects are created again, in which form and order.
//! - `volumes`: whether a PVC can get its volume back.
//! - `plan`: compares those objects with the cluster.
//! - `restore`: carries out the plan.
//! - `change_set`: the changes that `--since` selects.
//! - `data_loss`: the deletions and updates that would destroy a volume or a key.
//! - `dependents`: what deleting the objects that they created would take along.
//! - `since`: undoes those.
//! - `steps`: what both forms of the command share.

mod args;
mod cascade;
mod change_set;
mod data_loss;
mod dependents;
mod outcome;
mod plan;
mod recreate;
mod restore;
mod revert;
mod since;
mod steps;
mod volumes;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
pub use args::UndoArgs;
use kontiki_client::kube::Method;
use serde_json::{Value, json};

use self::data_loss::{holds_other_data, obstacle_to_update};
use self::steps::{MAX_UPDATE_ATTEMPTS, check_owners_exist, confirm, restore_managers};
use super::args::with_name;
use super::client::{Change, HistoryClient, Range, status_code};
use super::object::{is_terminating, uid};
use super::render::{self, DiffOptions};

pub async fn run(args: &UndoArgs) -> Result<()> {
    let client = HistoryClient::connect(&args.kube).await?;
    if args.since.is_some() {
        return Box::pin(since::run(&client, args)).await;
    }
    let namespace = &client.kube.namespace;
    let argument = with_name(
        args.target.as_deref().unwrap_or_default(),
        args.name.as_deref(),
    );
    let id = client.resolve(&argument, namespace).await?.id;
    ensure!(
        !id.name.is_empty(),
        "name one object, as in deployment/web, or add --since; `kontiki history` lists the recent changes"
    );
    let changes = client.changes(&id, Range::default()).await?;
    let change = select(&changes, args.revision).with_context(|| match args.revision {
        Some(revision) => format!("{id} has no change to undo at revision {revision}"),
        None if changes.first().is_some_and(|last| is_terminating(&last.before)) => format!(
            "cannot undo the deletion of {id}: the history no longer has its beginning; restore a \
             backup instead"
        ),
        None => format!(
            "{id} has no change to undo since {:.0}",
            client.complete_since
        ),
    })?;
    let Change { revision, time, .. } = change;
    let author = change.author();
    println!(
        "revision {revision}, {time}: {author} {} {id}",
        change.verb()
    );
    if change.begins_deletion {
        return Box::pin(undo_deletion(&client, change, args)).await;
    }
    ensure!(
        args.except.is_empty() && !args.keep_existing,
        "--except and --keep-existing apply only to a deletion"
    );
    ensure!(
        !args.empty_volumes || id.is("apps", "statefulsets"),
        "--empty-volumes applies only to a deletion, or to a StatefulSet that was scaled down"
    );
    if change.before.is_null() {
        undo_creation(&client, change, &changes, args).await
    } else {
        undo_update(&client, change, args).await
    }
}

/// Returns the change to undo: the one at `revision`, or else the last one that matters to a user.
/// `changes` are those of one object, newest first.
fn select(changes: &[Change], revision: Option<i64>) -> Option<&Change> {
    let deletion_of = |deleted_uid: &str| {
        let mut deletions = changes.iter().filter(|change| change.begins_deletion);
        deletions.find(|change| uid(&change.before) == deleted_uid)
    };
    let change = changes.iter().find(|change| match revision {
        Some(revision) => change.revision == revision,
        None => change.r#type != "MODIFIED" || change.begins_deletion || !change.is_by_cluster(),
    })?;
    if is_terminating(&change.before) {
        return deletion_of(uid(&change.before));
    }
    // An object that exists again, through an undo or otherwise, is deleted only by its revision.
    let is_recreation = revision.is_none() && change.before.is_null();
    let deletion = changes.iter().find(|change| change.begins_deletion);
    deletion.filter(|_| is_recreation).or(Some(change))
}

async fn undo_deletion(client: &HistoryClient, change: &Change, args: &UndoArgs) -> Result<()> {
    if change.time.parse::<jiff::Timestamp>()? < client.complete_since {
        eprintln!(
            "warning: the history is complete only since {:.0}, so this plan can lack objects: \
             compare it with a backup",
            client.complete_since
        );
    }
    let plan = plan::build(client, change, args).await?;
    render::print(&plan.to_string())?;
    ensure!(
        plan.obstacles.is_empty(),
        "nothing was changed:\n  {}",
        plan.obstacles.join("\n  ")
    );
    if plan.is_empty() {
        println!("There is nothing to restore. --revision chooses another change.");
    } else if confirm(args)? {
        restore::run(client, &plan, args).await.with_context(|| {
            format!(
                "the undo is incomplete; to continue it, repeat the command with --revision {}",
                change.revision
            )
        })?;
    }
    Ok(())
}

/// Gets the object that a change concerns. Fails if it has been deleted since.
async fn get_changed(client: &HistoryClient, change: &Change) -> Result<Value> {
    let is_same = |live: &Value| recreate::stands_for(live, uid(&change.after));
    let live = client.live(&change.id, &change.after).await?;
    live.filter(is_same)
        .context("the object has been deleted since: undo that first")
}

async fn undo_update(client: &HistoryClient, change: &Change, args: &UndoArgs) -> Result<()> {
    for attempt in 0..MAX_UPDATE_ATTEMPTS {
        let live = get_changed(client, change).await?;
        let (reverted, conflicts) = revert::revert(&change.before, &change.after, &live);
        if reverted == live {
            println!("The change has been undone already.");
            return Ok(());
        }
        if attempt == 0 {
            let options = DiffOptions {
                show_secrets: args.show_secrets,
                ..DiffOptions::default()
            };
            render::print(&format!(
                "Plan:\n{}",
                render::diff(&live, &reverted, options)?
            ))?;
        }
        ensure!(
            conflicts.is_empty() || args.force,
            "nothing was changed: these fields were changed again later; add --force to overwrite \
             them:\n  {}",
            conflicts.join("\n  ")
        );
        check_owners_exist(client, &change.id, &live, &reverted).await?;
        if let Some(obstacle) = obstacle_to_update(client, &change.id, &live, &reverted).await? {
            bail!("nothing was changed: {obstacle}");
        }
        if !args.empty_volumes {
            volumes::check_scale_up(client, change, &live, &reverted).await?;
        }
        if attempt == 0 && !confirm(args)? {
            return Ok(());
        }
        let path = change.id.path_for(&reverted);
        let written = match client.kube.send(Method::PUT, &path, &reverted).await {
            Err(error) if status_code(&error) == Some(409) => continue,
            outcome => outcome?,
        };
        println!("{} reverted", change.id);
        let managers = revert::revert_managers([&change.before, &change.after, &live]);
        if let Err(error) = restore_managers(client, &path, &managers, &written).await {
            eprintln!("warning: cannot restore the field managers: {error:#}");
        }
        return Ok(());
    }
    bail!("nothing was changed: the object keeps changing; try again")
}

async fn undo_creation(
    client: &HistoryClient,
    change: &Change,
    changes: &[Change],
    args: &UndoArgs,
) -> Result<()> {
    let id = &change.id;
    let live = get_changed(client, change).await?;
    ensure!(
        args.revision.is_some(),
        "nothing was changed: only its creation can be undone; to delete {id}, add --revision {}",
        change.revision
    );
    println!("Plan:\n  delete {id}, with the objects that it owns");
    let is_later = |other: &&Change| other.revision > change.revision && !other.is_by_cluster();
    if let Some(later) = changes.iter().find(is_later).filter(|_| !args.force) {
        bail!(
            "nothing was changed: {} changed it at revision {}; add --force to delete it anyway",
            later.author(),
            later.revision
        );
    }
    ensure!(
        args.force || !holds_other_data(id),
        "nothing was changed: this would also delete all that {id} contains; add --force to do so"
    );
    let deleted = [(id, &live)];
    let obstacles = dependents::obstacles(
        client,
        &id.namespace,
        &deleted,
        &BTreeSet::new(),
        args.force,
    )
    .await?;
    ensure!(
        obstacles.is_empty(),
        "nothing was changed:\n  {}",
        obstacles.join("\n  ")
    );
    if confirm(args)? {
        let options = json!({
            "preconditions": {"uid": uid(&live)},
            "propagationPolicy": "Background",
        });
        let path = id.path_for(&live);
        client.kube.send(Method::DELETE, &path, &options).await?;
        println!("{id} deleted");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_change_of_a_user_or_start_of_a_deletion_is_selected() {
        let old = json!({"metadata": {"uid": "1"}});
        let marked = json!({"metadata": {"uid": "1", "deletionTimestamp": "now"}});
        let recreated = json!({"metadata": {"uid": "2"}});
        let steps = [
            ("alice", "ADDED", &old),
            ("alice", "MODIFIED", &old),
            ("kontiki:s1", "MODIFIED", &old),
            ("alice", "MODIFIED", &marked),
            ("kontiki:s1", "DELETED", &Value::Null),
            ("alice", "ADDED", &recreated),
        ];
        let mut changes: Vec<Change> = Vec::new();
        let mut selected = Vec::new();
        for (revision, (user, kind, after)) in (1..).zip(steps) {
            let change = Change {
                revision,
                user: user.into(),
                begins_deletion: *after == marked,
                r#type: kind.into(),
                before: changes.first().map(|c| c.after.clone()).unwrap_or_default(),
                after: after.clone(),
                ..Change::default()
            };
            changes.insert(0, change);
            selected.push(select(&changes, None).unwrap().revision);
        }
        assert_eq!(selected, [1, 2, 2, 4, 4, 4]);
        let at = |revision| select(&changes, Some(revision)).map(|change| change.revision);
        assert_eq!([3, 5, 6, 7].map(at), [Some(3), Some(4), Some(6), None]);
    }
}
