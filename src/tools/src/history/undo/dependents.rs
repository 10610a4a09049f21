//! What the garbage collector would delete along with the objects that an undo deletes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use kontiki_client::json::str_at;
use serde_json::Value;

use super::cascade::{owner_uid, owners};
use super::data_loss::{holds_other_data, risk_of_deletion};
use crate::history::client::HistoryClient;
use crate::history::object::{ObjectId, uid};

struct Dependent {
    id: ObjectId,
    uid: String,
    created: String,
    risk: Option<&'static str>,
}

/// These timestamps have one format, so they compare as text.
fn created(object: &Value) -> &str {
    str_at(object, &["metadata", "creationTimestamp"])
}

/// Returns the current objects that have owners, by the UID of each owner.
async fn by_owner(
    client: &HistoryClient,
    namespace: &str,
) -> Result<BTreeMap<String, Vec<Dependent>>> {
    let mut index: BTreeMap<String, Vec<Dependent>> = BTreeMap::new();
    let add = |id: &ObjectId, object: &Value| {
        for owner in owners(object) {
            let dependent = Dependent {
                id: id.clone(),
                uid: uid(object).into(),
                created: created(object).into(),
                risk: risk_of_deletion(id, object),
            };
            index
                .entry(owner_uid(owner).into())
                .or_default()
                .push(dependent);
        }
        false
    };
    client
        .find_live(namespace, &mut BTreeSet::new(), add)
        .await?;
    Ok(index)
}

/// Returns why these objects must not be deleted. `released` are the UIDs of objects that the same
/// transaction deletes, or frees from their owners.
pub(super) async fn obstacles(
    client: &HistoryClient,
    namespace: &str,
    deleted: &[(&ObjectId, &Value)],
    released: &BTreeSet<&str>,
    force: bool,
) -> Result<Vec<String>> {
    if deleted.is_empty() {
        return Ok(Vec::new());
    }
    let mut index = by_owner(client, namespace).await?;
    let mut obstacles = Vec::new();
    for (root, object) in deleted {
        let mut pending = index.remove(uid(object)).unwrap_or_default();
        while let Some(dependent) = pending.pop() {
            let id = &dependent.id;
            if released.contains(&*dependent.uid) {
                continue;
            } else if holds_other_data(id) {
                obstacles.push(format!(
                    "deleting {root} would delete {id} and all that it contains: if you mean that, \
                     delete it with kubectl"
                ));
            } else if let Some(risk) = dependent.risk.filter(|_| !force) {
                obstacles.push(format!(
                    "deleting {root} would delete {id}, and {risk}: add --force to delete it anyway"
                ));
            } else if *dependent.created < *created(object) && !force {
                obstacles.push(format!(
                    "deleting {root} would delete the older {id}: add --force to delete it anyway"
                ));
            }
            pending.extend(index.remove(&dependent.uid).unwrap_or_default());
        }
    }
    Ok(obstacles)
}
