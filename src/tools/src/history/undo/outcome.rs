//! Waits for a deletion to finish, and reads from the history what it has removed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use serde_json::Value;
use tokio::time::Instant;

use super::cascade::{Deleted, Deletions, owner_uid, owners};
use super::recreate;
use super::volumes::{self, Volume};
use crate::history::client::{Change, HistoryClient, Range};
use crate::history::object::{ObjectId, uid};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The deletions to undo.
#[derive(Clone, Copy)]
pub(super) struct Roots<'a> {
    /// Oldest first, and never empty.
    pub(super) changes: &'a [&'a Change],
    /// The object that the user has asked for by name.
    pub(super) named: Option<&'a ObjectId>,
}

impl Roots<'_> {
    /// Returns the namespace of the deleted objects, or an empty string unless they share one.
    fn namespace(&self) -> &str {
        let first = &self.changes[0].id.namespace;
        let is_shared = self.changes.iter().all(|root| root.id.namespace == *first);
        if is_shared { first } else { "" }
    }

    /// Returns the deleted objects and what they took along, each name once.
    fn cascade<'a>(&self, deletions: &'a Deletions) -> Vec<&'a Deleted> {
        let mut ids = BTreeSet::new();
        let all = self
            .changes
            .iter()
            .flat_map(|root| deletions.cascade(uid(&root.before)));
        all.filter(|deleted| ids.insert(&deleted.id)).collect()
    }
}

/// What a finished deletion has removed.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) deletions: Deletions,
    /// The deleted object and what it took along, owners first, each with its volume.
    pub(super) taken: Vec<(Deleted, Volume)>,
}

/// Returns the collection whose routine changes are needed to restore an object.
fn routine_dependents(deleted: &Deleted) -> Option<ObjectId> {
    let collection = |group, resource| ObjectId::new(group, resource, &deleted.id.namespace, "");
    if deleted.id.is("apps", "deployments") {
        return Some(collection("apps", "replicasets"));
    }
    // Unlike the other controllers, that of CronJobs adopts no orphans.
    (deleted.id.is("batch", "cronjobs") && deleted.leaves_orphans)
        .then(|| collection("batch", "jobs"))
}

/// Adds what the garbage collector did to the dependents that no controller would bring back.
async fn add_routine_changes(
    client: &HistoryClient,
    roots: Roots<'_>,
    deletions: &mut Deletions,
) -> Result<()> {
    let range = Range {
        after_revision: roots.changes[0].revision,
        with_routine: true,
        since: None,
    };
    let cascade = roots.cascade(deletions).into_iter();
    for collection in BTreeSet::from_iter(cascade.filter_map(routine_dependents)) {
        let add = |change: Change| {
            if change.routine {
                deletions.add(change);
            }
            true
        };
        client.visit(&collection, range, add).await?;
    }
    Ok(())
}

/// Reads the deletions since `root`, in a namespace or, if that is empty, in the whole cluster.
async fn read_deletions(
    client: &HistoryClient,
    root: &Change,
    namespace: &str,
) -> Result<Deletions> {
    let range = Range {
        after_revision: root.revision - 1,
        ..Range::default()
    };
    let mut deletions = Deletions::default();
    // The root comes first: once it is removed, the history has all that it contained.
    let root_changes = client.changes(&root.id, range).await?;
    root_changes.into_iter().for_each(|c| deletions.add(c));
    let mut add_other = |other: Change| {
        if other.id != root.id {
            deletions.add(other);
        }
    };
    client.visit_all(namespace, range, &mut add_other).await?;
    if root.id.is("", "namespaces") && !namespace.is_empty() {
        client.visit_cluster_scoped(range, add_other).await?;
    }
    Ok(deletions)
}

/// Reads no more of the history than `roots` can have affected. The deletion of a namespace reaches
/// other namespaces only through a cluster-scoped dependent.
async fn read_related_deletions(client: &HistoryClient, roots: Roots<'_>) -> Result<Deletions> {
    if let [root] = roots.changes
        && root.id.is("", "namespaces")
    {
        let deletions = read_deletions(client, root, &root.id.name).await?;
        let mut dependents = deletions.cascade(uid(&root.before)).into_iter().skip(1);
        if dependents.all(|deleted| deleted.id.namespace == root.id.name) {
            return Ok(deletions);
        }
    }
    read_deletions(client, roots.changes[0], roots.namespace()).await
}

async fn read_outcome(client: &HistoryClient, roots: Roots<'_>) -> Result<Outcome> {
    let mut deletions = read_related_deletions(client, roots).await?;
    add_routine_changes(client, roots, &mut deletions).await?;
    let cascade = roots.cascade(&deletions);
    let deployments = recreate::deployments_that_need_replica_sets(&cascade);
    let mut taken = Vec::new();
    for mut deleted in cascade.iter().copied().cloned() {
        let is_needed = |owner: &Value| deployments.contains(owner_uid(owner));
        // A CronJob does not repeat a Job that was deleted by itself.
        let is_named_job = roots.named == Some(&deleted.id) && deleted.id.is("batch", "jobs");
        deleted.is_irreplaceable = is_named_job || owners(&deleted.object).iter().any(is_needed);
        deletions.apply_last_reclaim_policy(&mut deleted);
        let volume = volumes::find(client, &deleted).await?;
        taken.push((deleted, volume));
    }
    Ok(Outcome { deletions, taken })
}

/// Returns an object that the garbage collector has yet to delete or orphan. A restored owner has
/// another UID, and would not save it.
async fn find_dependent(
    client: &HistoryClient,
    outcome: &Outcome,
    namespace: &str,
    skipped: &mut BTreeSet<String>,
) -> Result<Option<ObjectId>> {
    let deleted = outcome
        .taken
        .iter()
        .map(|(deleted, _)| uid(&deleted.object));
    let deleted: BTreeSet<&str> = deleted.collect();
    let is_dependent = |_: &ObjectId, object: &Value| {
        let mut references = owners(object).iter();
        references.any(|reference| deleted.contains(owner_uid(reference)))
    };
    client.find_live(namespace, skipped, is_dependent).await
}

fn advice_for_stuck(id: &ObjectId) -> &'static str {
    if id.is("", "persistentvolumeclaims") {
        "scale down the workloads whose pods use it"
    } else {
        "check its finalizers and its node"
    }
}

/// Tells the user, once for each PV, how to save data that a driver has not deleted yet.
fn advise_retain(outcome: &Outcome, advised: &mut BTreeSet<ObjectId>) {
    const PATCH: &str = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    for (_, volume) in &outcome.taken {
        if let Volume::AwaitsDriver(pv) = volume
            && advised.insert(pv.clone())
        {
            eprintln!(
                "warning: the driver of {pv} is about to delete its data; to try to save it, run:\n  \
                 kubectl patch {pv} -p '{PATCH}'"
            );
        }
    }
}

/// Waits for the deletion to finish. Kubernetes cannot stop one that has begun.
pub(super) async fn wait_for_outcome(
    client: &HistoryClient,
    roots: Roots<'_>,
    timeout: Duration,
) -> Result<Outcome> {
    let started = Instant::now();
    let mut last_count = 0;
    let mut last_reported = None;
    let mut advised = BTreeSet::new();
    // Pods are replaced anyway, and can be many.
    let mut skipped = ["pods", "events", "events.events.k8s.io"]
        .map(String::from)
        .into();
    loop {
        let outcome = read_outcome(client, roots).await?;
        advise_retain(&outcome, &mut advised);
        let unfinished = outcome.taken.iter().rev().find_map(|taken| match taken {
            // The removal of such an object is a routine change, which the history may lack.
            (deleted, _)
                if deleted.is_irreplaceable || recreate::is_left_to_controller(deleted) =>
            {
                None
            }
            (deleted, _) if !outcome.deletions.is_removed(deleted) => Some(deleted.id.clone()),
            (_, Volume::Deleting(pv) | Volume::AwaitsDriver(pv)) => Some(pv.clone()),
            _ => None,
        });
        let unfinished = match unfinished {
            None => find_dependent(client, &outcome, roots.namespace(), &mut skipped).await?,
            found => found,
        };
        let count = outcome.taken.len() + outcome.deletions.orphans.len();
        match &unfinished {
            // The garbage collector may have acted between the two reads, so both are repeated.
            None if count == last_count && last_reported.is_none() => return Ok(outcome),
            Some(id) if started.elapsed() > timeout => bail!(
                "nothing was changed: {id} is still being deleted; {}, or raise --timeout",
                advice_for_stuck(id)
            ),
            Some(id) if unfinished != last_reported => {
                eprintln!("waiting for the deletion to finish: {id}");
            }
            _ => {}
        }
        last_count = count;
        last_reported = unfinished;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
