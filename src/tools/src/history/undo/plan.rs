//! The plan that undoes a deletion. Building it changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_client::kube::Method;
use serde_json::{Value, json};

use super::args::UndoArgs;
use super::cascade::{Deleted, Orphan, owner_uid, owners};
use super::data_loss::obstacle_to_update;
use super::outcome::{Outcome, Roots, wait_for_outcome};
use super::recreate;
use super::volumes::{Volume, goes_to_trash};
use crate::history::client::{Change, HistoryClient, status_code};
use crate::history::object::{ObjectId, is_terminating, uid};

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
    pub(super) notes: Vec<String>,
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

pub(super) async fn build(
    client: &HistoryClient,
    change: &Change,
    args: &UndoArgs,
) -> Result<Plan> {
    let exceptions = resolve_exceptions(client, args).await?;
    let roots = Roots {
        changes: &[change],
        named: Some(&change.id),
    };
    let outcome = wait_for_outcome(client, roots, args.timeout).await?;
    for (argument, exception) in args.except.iter().zip(&exceptions) {
        ensure!(
            outcome
                .taken
                .iter()
                .any(|(deleted, _)| is_excepted(&deleted.id, exception)),
            "nothing was changed: --except {argument} matches nothing that this deletion removed"
        );
    }
    for_outcome(
        client,
        Some(change),
        &change.id.namespace,
        outcome,
        &exceptions,
        args,
    )
    .await
}

pub(super) async fn resolve_exceptions(
    client: &HistoryClient,
    args: &UndoArgs,
) -> Result<Vec<ObjectId>> {
    let mut exceptions = Vec::new();
    for argument in &args.except {
        exceptions.push(client.resolve(argument, "").await?.id);
    }
    Ok(exceptions)
}

/// Plans to restore what was removed. `named` is the deletion, if the user has asked for only one.
pub(super) async fn for_outcome(
    client: &HistoryClient,
    named: Option<&Change>,
    namespace: &str,
    Outcome { deletions, taken }: Outcome,
    exceptions: &[ObjectId],
    args: &UndoArgs,
) -> Result<Plan> {
    let mut planner = Planner {
        named,
        client,
        args,
        plan: Plan::default(),
    };
    let mut wanted = planner.choose(taken, exceptions);
    planner.skip_missing_namespaces(&mut wanted).await?;
    let lives: Vec<Option<Value>> = stream::iter(&wanted)
        .map(|(deleted, _)| client.live(&deleted.id, &deleted.object))
        .buffered(CONCURRENT_READS)
        .try_collect()
        .await?;
    planner.add_steps(wanted, lives);
    planner.check_replacements().await?;
    planner.link_owners(deletions.orphans).await?;
    planner.check_visibility(namespace).await?;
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

pub(super) fn is_excepted(id: &ObjectId, exception: &ObjectId) -> bool {
    id.is(&exception.group, &exception.resource)
        && (exception.name.is_empty() || exception.name == id.name)
}

struct Planner<'a> {
    named: Option<&'a Change>,
    client: &'a HistoryClient,
    args: &'a UndoArgs,
    plan: Plan,
}

impl Planner<'_> {
    fn is_named(&self, id: &ObjectId) -> bool {
        self.named.is_some_and(|change| change.id == *id)
    }

    /// Returns how to run this undo again. Without the revision, the next one would restore the
    /// object that is in the way.
    fn repeat(&self) -> String {
        match self.named {
            Some(change) => format!("repeat the command with --revision {}", change.revision),
            None => "repeat the command".into(),
        }
    }

    /// Returns the objects that must be restored.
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
        for (deleted, volume) in taken {
            let id = &deleted.id;
            // An ephemeral volume, for example, belongs to a pod that a controller replaces.
            let references = owners(&deleted.object);
            let has_lost_owners = !references.is_empty() && references.iter().all(is_replaced);
            let reason = match self.is_named(id) {
                _ if exceptions.iter().any(|e| is_excepted(id, e)) => Some("--except names it"),
                true if recreate::is_left_to_controller(&deleted) => {
                    Some("its controller replaces it")
                }
                true => None,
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

    /// Removes the objects whose namespace is gone, and is not restored with them.
    async fn skip_missing_namespaces(&mut self, wanted: &mut Vec<(Deleted, Volume)>) -> Result<()> {
        let namespace_of = |id: &ObjectId| ObjectId::new("", "namespaces", "", &id.namespace);
        let restored = BTreeSet::from_iter(wanted.iter().map(|(deleted, _)| deleted.id.clone()));
        let needed = BTreeSet::from_iter(restored.iter().map(namespace_of));
        let mut missing = BTreeSet::new();
        for namespace in needed
            .difference(&restored)
            .filter(|id| !id.name.is_empty())
        {
            let is_missing = match self.client.kube.get(&namespace.path("v1")).await {
                Err(error) if status_code(&error) == Some(403) => false,
                Err(error) if status_code(&error) == Some(404) => true,
                live => is_terminating(&live?),
            };
            missing.extend(is_missing.then_some(&namespace.name));
        }
        let skipped = wanted.extract_if(.., |(deleted, _)| missing.contains(&deleted.id.namespace));
        for (Deleted { id, .. }, _) in skipped {
            let reason = format!("{} has been deleted", namespace_of(&id));
            if self.is_named(&id) {
                self.plan
                    .obstacles
                    .push(format!("{reason}: undo that first"));
            } else {
                self.note(format!("Not restored: {id}, because {reason}."));
            }
        }
        Ok(())
    }

    fn note(&mut self, note: String) {
        self.plan.notes.push(note);
    }

    /// `lives` has the object that now has the name of each wanted one.
    fn add_steps(&mut self, wanted: Vec<(Deleted, Volume)>, lives: Vec<Option<Value>>) {
        let (replica_sets, others): (Vec<_>, Vec<_>) = wanted
            .into_iter()
            .zip(lives)
            .partition(|((deleted, _), _)| deleted.is_irreplaceable && !self.is_named(&deleted.id));
        for ((deleted, volume), live) in others {
            self.add_step(deleted, volume, live);
        }
        // The ReplicaSets of a Deployment that is left out, or exists again, must start no pods.
        let steps = self.plan.steps.iter();
        let actions: BTreeMap<String, Action> = steps
            .map(|step| (uid(&step.deleted.object).into(), step.action.clone()))
            .collect();
        for ((deleted, volume), live) in replica_sets {
            let mut references = owners(&deleted.object).iter();
            match references.find_map(|owner| actions.get(owner_uid(owner))) {
                Some(Action::Create) => self.add_step(deleted, volume, live),
                Some(Action::Replace) => self.note(format!(
                    "Not restored: {}, because its Deployment has been created again. To get its \
                     pods back, delete that Deployment, and {}.",
                    deleted.id,
                    self.repeat()
                )),
                _ => {}
            }
        }
    }

    fn add_step(&mut self, deleted: Deleted, volume: Volume, live: Option<Value>) {
        let mut request = recreate::to_request(&deleted);
        let action = live.map_or(Action::Create, |live| self.resolve_conflict(&deleted, live));
        match volume {
            _ if action != Action::Create => {}
            Volume::Ready | Volume::Deleting(_) | Volume::AwaitsDriver(_) => {}
            Volume::Released(pv) => self.plan.released.push(pv),
            Volume::Deleted(pv) => {
                if goes_to_trash(&pv.object) {
                    self.note(format!(
                        "Needs its data from the node's trash: {}. If the data has been removed \
                         from there, its pods do not start until you replace the PVC.",
                        deleted.id
                    ));
                }
                self.add_step(pv, Volume::Ready, None);
            }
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

    /// Overwriting an object that has been created again must not delete its volumes.
    async fn check_replacements(&mut self) -> Result<()> {
        let Plan {
            steps, obstacles, ..
        } = &mut self.plan;
        for step in steps.iter().filter(|step| step.action == Action::Replace) {
            let Deleted { id, object, .. } = &step.deleted;
            if let Some(live) = self.client.live(id, object).await? {
                obstacles.extend(obstacle_to_update(self.client, id, &live, &step.request).await?);
            }
        }
        Ok(())
    }

    /// Decides what to do about an object that has the name of a deleted one.
    fn resolve_conflict(&mut self, Deleted { id, object, .. }: &Deleted, live: Value) -> Action {
        let keep = Action::Keep(uid(&live).into());
        let repeat = self.repeat();
        let remedy = if is_terminating(&live) {
            format!("it is being deleted; when it is gone, {repeat}")
        } else if recreate::stands_for(&live, uid(object)) {
            return Action::Restored(live);
        } else if self.args.keep_existing {
            return keep;
        } else if recreate::is_default_service_account(id) && is_unedited(&live) {
            return Action::Replace;
        } else if id.is("", "persistentvolumeclaims") {
            format!("add --keep-existing, or scale down its workload, delete it, and {repeat}")
        } else if id.is("batch", "jobs") || id.is("", "pods") {
            format!("add --keep-existing, or delete it and {repeat}")
        } else if self.args.force {
            return Action::Replace;
        } else {
            "add --force to overwrite it, or --keep-existing".into()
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
                && recreate::stands_for(&live, uid(&orphan.object))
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
