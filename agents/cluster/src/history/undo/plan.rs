//! The plan that undoes a deletion. Building it changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::args::UndoArgs;
use super::cascade::{Deleted, Deletions, Orphan, owner_uid, owners};
use super::recreate;
use super::volumes::{self, Volume};
use crate::client::rest::Method;
use crate::history::client::{Change, HistoryClient, Range};
use crate::history::object::{ObjectId, is_terminating, uid};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const CONCURRENT_READS: usize = 16;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    Create,
    /// Overwrite the object that has the name now.
    Replace,
    /// An earlier attempt has restored it, as this object.
    Restored(Value),
    /// Leave the object with this UID, which has the name now, as it is.
    Keep(String),
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) deleted: Deleted,
    pub(super) action: Action,
    pub(super) request: Value,
    /// The references to owners that the plan restores, which have new UIDs afterwards.
    pub(super) later_owners: Vec<Value>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The PVs to reserve for their PVCs again.
    pub(super) released: Vec<ObjectId>,
    /// In the order in which they are carried out.
    pub(super) steps: Vec<Step>,
    pub(super) orphans: Vec<Orphan>,
    notes: Vec<String>,
    /// Why the plan cannot be carried out.
    pub(super) obstacles: Vec<String>,
}

pub(super) fn has_owner(object: &Value, reference: &Value) -> bool {
    let is_same = |o: &Value| o["kind"] == reference["kind"] && o["name"] == reference["name"];
    owners(object).iter().any(is_same)
}

impl Step {
    pub(super) fn is_done(&self) -> bool {
        match &self.action {
            Action::Create | Action::Replace => false,
            Action::Restored(live) => self.later_owners.iter().all(|o| has_owner(live, o)),
            Action::Keep(_) => true,
        }
    }
}

impl Plan {
    pub(super) fn is_empty(&self) -> bool {
        self.steps.iter().all(Step::is_done) && self.orphans.is_empty()
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "Plan:")?;
        for id in &self.released {
            writeln!(f, "  reserve  {id}")?;
        }
        for step in &self.steps {
            let verb = match step.action {
                Action::Create => "create",
                Action::Replace => "replace",
                _ if step.is_done() => "keep",
                _ => "adopt",
            };
            writeln!(f, "  {verb:<8} {}", step.deleted.id)?;
        }
        for orphan in &self.orphans {
            writeln!(f, "  adopt    {}", orphan.id)?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "{note}"))
    }
}

/// What a finished deletion has removed.
struct Outcome {
    deletions: Deletions,
    /// The deleted object and what it took along, owners first, each with its volume.
    taken: Vec<(Deleted, Volume)>,
}

/// Returns the namespace that contains all that a deletion can take along. Empty for any.
fn scope(root: &ObjectId) -> &str {
    if root.is("", "namespaces") {
        &root.name
    } else {
        &root.namespace
    }
}

async fn read_outcome(client: &HistoryClient, change: &Change) -> Result<Outcome> {
    let range = Range {
        after_revision: change.revision - 1,
        ..Range::default()
    };
    let mut deletions = Deletions::default();
    // The root comes first: once it is removed, the history has all that it contained.
    let root_changes = client.changes(&change.id, range).await?;
    root_changes.into_iter().for_each(|c| deletions.add(c));
    let add_other = |other: Change| {
        if other.id != change.id {
            deletions.add(other);
        }
    };
    client
        .visit_all(scope(&change.id), range, add_other)
        .await?;
    let mut taken = Vec::new();
    for deleted in deletions.cascade(uid(&change.before)) {
        taken.push((deleted.clone(), volumes::find(client, deleted).await?));
    }
    Ok(Outcome { deletions, taken })
}

/// Returns an object that the garbage collector has yet to delete or orphan. A restored owner has
/// another UID, and would not save it.
async fn find_dependent(
    client: &HistoryClient,
    outcome: &Outcome,
    namespace: &str,
) -> Result<Option<ObjectId>> {
    let deleted = outcome
        .taken
        .iter()
        .map(|(deleted, _)| uid(&deleted.object));
    let deleted: BTreeSet<&str> = deleted.collect();
    let is_dependent = |object: &Value| {
        let mut references = owners(object).iter();
        references.any(|reference| deleted.contains(owner_uid(reference)))
    };
    // Pods are replaced anyway, and can be many.
    let is_relevant = |id: &ObjectId| id.resource != "pods" && id.resource != "events";
    client.find_live(namespace, is_relevant, is_dependent).await
}

/// Waits for the deletion to finish. Kubernetes cannot stop one that has begun.
async fn wait_for_outcome(
    client: &HistoryClient,
    change: &Change,
    timeout: Duration,
) -> Result<Outcome> {
    let started = Instant::now();
    let mut last_count = 0;
    let mut last_reported = None;
    loop {
        let outcome = read_outcome(client, change).await?;
        let unfinished = outcome.taken.iter().rev().find_map(|taken| match taken {
            // The removal of such an object is a routine change, which has not been read.
            (deleted, _) if recreate::is_left_to_controller(deleted) => None,
            (deleted, _) if !outcome.deletions.is_removed(deleted) => Some(deleted.id.clone()),
            (_, Volume::Deleting(pv)) => Some(pv.clone()),
            _ => None,
        });
        let unfinished = match unfinished {
            None => find_dependent(client, &outcome, scope(&change.id)).await?,
            found => found,
        };
        let count = outcome.taken.len() + outcome.deletions.orphans.len();
        match &unfinished {
            // The garbage collector may have acted between the two reads, so both are repeated.
            None if count == last_count && last_reported.is_none() => return Ok(outcome),
            Some(id) if started.elapsed() > timeout => bail!(
                "nothing was changed: {id} is still being deleted; check its finalizers and its \
                 node, or raise --timeout"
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

pub(super) async fn build(
    client: &HistoryClient,
    change: &Change,
    args: &UndoArgs,
) -> Result<Plan> {
    let mut exceptions = Vec::new();
    for argument in &args.except {
        exceptions.push(client.resolve(argument, "").await?.id);
    }
    let Outcome { deletions, taken } = wait_for_outcome(client, change, args.timeout).await?;
    let mut planner = Planner {
        client,
        args,
        plan: Plan::default(),
    };
    let wanted = planner.choose(taken, &exceptions);
    let lives: Vec<Option<Value>> = stream::iter(&wanted)
        .map(|(deleted, _)| client.live(&deleted.id, &deleted.object))
        .buffered(CONCURRENT_READS)
        .try_collect()
        .await?;
    for ((deleted, volume), live) in wanted.into_iter().zip(lives) {
        planner.add_step(deleted, volume, live);
    }
    planner.link_owners(deletions.orphans).await?;
    planner.check_visibility(scope(&change.id)).await?;
    let mut plan = planner.plan;
    plan.sort_steps();
    Ok(plan)
}

impl Plan {
    /// Within a rank, dependents precede their owners. An owner's controller would otherwise create
    /// them anew, with an empty volume or another password.
    fn sort_steps(&mut self) {
        let steps = self.steps.iter();
        let parents: BTreeMap<String, String> = steps
            .filter_map(|step| Some((uid(&step.deleted.object), step.later_owners.first()?)))
            .map(|(dependent, owner)| (dependent.into(), owner_uid(owner).into()))
            .collect();
        self.steps.sort_by_cached_key(|Step { deleted, .. }| {
            let first = parents.get(uid(&deleted.object));
            let ancestors = std::iter::successors(first, |owner| parents.get(*owner));
            // References can form a cycle.
            let depth = ancestors.take(parents.len()).count();
            let rank = recreate::rank(&deleted.id);
            (rank, std::cmp::Reverse(depth), deleted.id.clone())
        });
    }
}

struct Planner<'a> {
    client: &'a HistoryClient,
    args: &'a UndoArgs,
    plan: Plan,
}

impl Planner<'_> {
    /// Returns the objects that must be restored. The first of `taken` is the one that was named.
    fn choose(
        &mut self,
        taken: Vec<(Deleted, Volume)>,
        exceptions: &[ObjectId],
    ) -> Vec<(Deleted, Volume)> {
        let all = || taken.iter().map(|(deleted, _)| deleted);
        let endpoints_of = |id: &ObjectId| ObjectId::new("", "endpoints", &id.namespace, &id.name);
        let derived_endpoints: BTreeSet<ObjectId> = all()
            .filter(|d| d.id.is("", "services") && d.object["spec"]["selector"].is_object())
            .map(|service| endpoints_of(&service.id))
            .collect();
        let restorable: BTreeSet<String> = all()
            .filter(|deleted| !recreate::is_left_to_controller(deleted))
            .map(|deleted| uid(&deleted.object).into())
            .collect();
        let is_replaced = |owner: &Value| {
            recreate::is_managed_kind(owner) && !restorable.contains(owner_uid(owner))
        };
        let mut wanted = Vec::new();
        for (index, (deleted, volume)) in taken.into_iter().enumerate() {
            let id = &deleted.id;
            let is_excepted = |e: &ObjectId| {
                id.is(&e.group, &e.resource) && (e.name.is_empty() || e.name == id.name)
            };
            // An ephemeral volume, for example, belongs to a pod that a controller replaces.
            let references = owners(&deleted.object);
            let has_lost_owners = !references.is_empty() && references.iter().all(is_replaced);
            let reason = match index {
                _ if exceptions.iter().any(is_excepted) => Some("--except names it"),
                0 if recreate::is_left_to_controller(&deleted) => {
                    Some("its controller replaces it")
                }
                0 => None,
                _ if !restorable.contains(uid(&deleted.object)) => continue,
                _ if derived_endpoints.contains(id) => continue,
                _ if has_lost_owners => Some("a controller replaces its owner"),
                _ => recreate::reason_to_skip(&deleted),
            };
            match reason {
                Some(reason) => self.note(format!("Not restored: {id}, because {reason}.")),
                None => wanted.push((deleted, volume)),
            }
        }
        wanted
    }

    fn note(&mut self, note: String) {
        self.plan.notes.push(note);
    }

    fn add_step(&mut self, deleted: Deleted, volume: Volume, live: Option<Value>) {
        let mut request = recreate::to_request(&deleted);
        let action = live.map_or(Action::Create, |live| self.resolve_conflict(&deleted, live));
        match volume {
            _ if action != Action::Create => {}
            Volume::Ready | Volume::Deleting(_) => {}
            Volume::Released(pv) => self.plan.released.push(pv),
            Volume::Deleted(pv) => self.add_step(pv, Volume::Ready, None),
            Volume::Lost(reason) if self.args.empty_volumes => {
                recreate::release_volume(&mut request);
                self.note(format!(
                    "Gets an empty volume: {}, because {reason}.",
                    deleted.id
                ));
            }
            Volume::Lost(reason) => self.plan.obstacles.push(format!(
                "{} cannot get its volume back: {reason}; --empty-volumes gives it a new one",
                deleted.id
            )),
        }
        self.plan.steps.push(Step {
            deleted,
            action,
            request,
            later_owners: Vec::new(),
        });
    }

    /// Decides what to do about an object that has the name of a deleted one.
    fn resolve_conflict(&mut self, Deleted { id, object, .. }: &Deleted, live: Value) -> Action {
        let keep = Action::Keep(uid(&live).into());
        let remedy = if is_terminating(&live) {
            "it is being deleted; wait until it is gone"
        } else if recreate::stands_for(&live, uid(object)) {
            return Action::Restored(live);
        } else if self.args.keep_existing {
            return keep;
        } else if recreate::is_default_service_account(id) && is_unedited(&live) {
            return Action::Replace;
        } else if id.is("", "persistentvolumeclaims") {
            "delete it to get the old volume back, or add --keep-existing"
        } else if self.args.force {
            return Action::Replace;
        } else {
            "add --force to overwrite it, or --keep-existing"
        };
        let obstacle = format!("{id} has been created again: {remedy}");
        self.plan.obstacles.push(obstacle);
        keep
    }

    /// Decides what becomes of each owner reference. One to an owner that no longer exists is
    /// dropped, or the garbage collector would delete the restored object at once.
    async fn link_owners(&mut self, orphans: Vec<Orphan>) -> Result<()> {
        let Plan { steps, notes, .. } = &mut self.plan;
        let restored = steps.iter().map(|step| uid(&step.deleted.object).into());
        let restored: BTreeSet<String> = restored.collect();
        for step in steps {
            let id = &step.deleted.id;
            let mut existing = Vec::new();
            for reference in owners(&step.deleted.object) {
                if restored.contains(owner_uid(reference)) {
                    step.later_owners.push(reference.clone());
                    continue;
                }
                let is_same = |owner: &Value| {
                    recreate::stands_for(owner, owner_uid(reference)) && !is_terminating(owner)
                };
                let owner = self.client.live_owner(reference, &id.namespace).await?;
                if let Some(owner) = owner.filter(is_same) {
                    let mut reference = reference.clone();
                    reference["uid"] = uid(&owner).into();
                    existing.push(reference);
                } else {
                    let owner = &reference["name"];
                    notes.push(format!("Loses its owner {owner}, which is gone: {id}."));
                }
            }
            if !existing.is_empty() {
                step.request["metadata"]["ownerReferences"] = existing.into();
            }
        }
        for orphan in orphans {
            if restored.contains(owner_uid(&orphan.reference))
                && let Some(live) = self.client.live(&orphan.id, &orphan.object).await?
                && uid(&live) == uid(&orphan.object)
                && !has_owner(&live, &orphan.reference)
            {
                self.plan.orphans.push(orphan);
            }
        }
        Ok(())
    }

    /// The history omits what the user may not list, and does not say so.
    async fn check_visibility(&mut self, namespace: &str) -> Result<()> {
        let attributes =
            json!({"verb": "list", "group": "*", "resource": "*", "namespace": namespace});
        let review = json!({"spec": {"resourceAttributes": attributes}});
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        let review = self.client.kube.send(Method::POST, path, &review).await?;
        if review["status"]["allowed"] != true {
            self.note("The plan has only the kinds that you may list.".into());
        }
        Ok(())
    }
}

/// Returns whether a service account is as its controller has created it.
fn is_unedited(account: &Value) -> bool {
    let metadata = &account["metadata"];
    let settings = [
        &account["secrets"],
        &account["imagePullSecrets"],
        &account["automountServiceAccountToken"],
        &metadata["labels"],
        &metadata["annotations"],
    ];
    settings.into_iter().all(Value::is_null)
}
