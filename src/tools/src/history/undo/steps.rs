//! The steps that the undo of one change and that of a set of changes share.

use std::io::IsTerminal as _;

use anyhow::{Result, bail, ensure};
use kontiki_client::kube::Method;
use serde_json::{Value, json};

use super::args::UndoArgs;
use super::cascade::{owner_uid, owners};
use super::revert;
use crate::history::client::{HistoryClient, status_code};
use crate::history::object::{ObjectId, is_terminating, uid};

/// How often an update is repeated if a controller changes the object meanwhile.
pub(super) const MAX_UPDATE_ATTEMPTS: usize = 20;

/// Returns whether to carry out the plan that has been printed.
pub(super) fn confirm(args: &UndoArgs) -> Result<bool> {
    if args.dry_run {
        println!("Nothing was changed (dry run).");
        return Ok(false);
    }
    if args.yes {
        return Ok(true);
    }
    ensure!(
        std::io::stdin().is_terminal(),
        "nothing was changed: add --yes to carry out this plan"
    );
    eprint!("Carry out this plan? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    let is_confirmed = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
    ensure!(is_confirmed, "nothing was changed");
    Ok(true)
}

/// The update that produced `written` has taken over its fields, so the next server-side apply would
/// conflict. This gives them back to `managers`, and keeps what controllers have claimed since.
pub(super) async fn restore_managers(
    client: &HistoryClient,
    path: &str,
    managers: &[Value],
    written: &Value,
) -> Result<()> {
    let wanted = json!({"metadata": {"managedFields": managers}});
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        let live = client.kube.get(path).await?;
        let patch = json!({"metadata": {
            "resourceVersion": live["metadata"]["resourceVersion"],
            "managedFields": revert::revert_managers([&wanted, written, &live]),
        }});
        match client.kube.send(Method::PATCH, path, &patch).await {
            Err(error) if status_code(&error) == Some(409) => {}
            outcome => return outcome.map(drop),
        }
    }
    bail!("the object keeps changing")
}

/// The garbage collector would delete an object that gets back the reference to a deleted owner.
pub(super) async fn check_owners_exist(
    client: &HistoryClient,
    id: &ObjectId,
    live: &Value,
    reverted: &Value,
) -> Result<()> {
    for reference in owners(reverted)
        .iter()
        .filter(|r| !owners(live).contains(r))
    {
        let owner = client.live_owner(reference, &id.namespace).await?;
        ensure!(
            owner.is_some_and(|o| uid(&o) == owner_uid(reference) && !is_terminating(&o)),
            "nothing was changed: its owner {} has been deleted, and would take {id} along",
            reference["name"]
        );
    }
    Ok(())
}
