//! PodDisruptionBudgets: how many more pods may be evicted (Kubernetes `pkg/controller/disruption`). The API server spends what is
//! written here; a budget that has changed meanwhile is counted again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kontiki_base::env::WallMs;
use serde_json::json;

use crate::controllers::controller::{Controller, Wake};
use crate::controllers::input::Input;
use crate::controllers::scale;
use crate::intstr::share;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, EventType, Guard, PatchType, Plan, Regarding};
use crate::selector;
use crate::world::{Seen, World};

/// A pod whose eviction was allowed counts as gone for so long; then it stays.
const DELETION_PATIENCE_MS: i64 = 120_000;

/// The condition that says whether anything may be evicted.
const ALLOWED: &str = "DisruptionAllowed";

/// The controller.
pub const CONTROLLER: Controller = Controller { name: "disruption-controller", reconcile, wakes, all, pace: Duration::from_millis(20) };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    let mut select = |namespace: &str, labels: Option<&Labels>| {
        let selects = |budget: &&Arc<PodDisruptionBudget>| selects(budget, labels);
        world.budgets.in_namespace(namespace).filter(selects).for_each(|budget| wake.object(&budget.metadata));
    };
    match seen {
        Seen::PodDisruptionBudget(pair) => pair.new.iter().for_each(|budget| wake.object(&budget.metadata)),
        Seen::Pod(pair) if pair.changed(view) => {
            pair.both().for_each(|pod| select(meta::namespace(&pod.metadata), pod.metadata.labels.as_ref()));
        }
        Seen::Deployment(pair) if pair.changed(|d| d.spec.as_ref().and_then(|s| s.replicas)) => {
            let Some(deployment) = &pair.new else { return };
            let template = deployment.spec.as_ref().and_then(|s| s.template.metadata.as_ref());
            select(meta::namespace(&deployment.metadata), template.and_then(|m| m.labels.as_ref()));
        }
        Seen::ReplicaSet(pair) if pair.changed(|rs| rs.spec.as_ref().and_then(|s| s.replicas)) => {
            let Some(set) = &pair.new else { return };
            let template = set.spec.as_ref().and_then(|s| s.template.as_ref()).and_then(|t| t.metadata.as_ref());
            select(meta::namespace(&set.metadata), template.and_then(|m| m.labels.as_ref()));
        }
        Seen::StatefulSet(pair) if pair.changed(|set| set.spec.as_ref().and_then(|s| s.replicas)) => {
            let Some(set) = &pair.new else { return };
            let template = set.spec.as_ref().and_then(|s| s.template.metadata.as_ref());
            select(meta::namespace(&set.metadata), template.and_then(|m| m.labels.as_ref()));
        }
        Seen::ReplicationController(pair) if pair.changed(|rc| rc.spec.as_ref().and_then(|s| s.replicas)) => {
            let Some(controller) = &pair.new else { return };
            let template = controller.spec.as_ref().and_then(|s| s.template.as_ref()).and_then(|t| t.metadata.as_ref());
            select(meta::namespace(&controller.metadata), template.and_then(|m| m.labels.as_ref()));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.budgets.all().for_each(|budget| wake.object(&budget.metadata));
}

/// What a budget sees of a pod.
fn view(pod: &Pod) -> impl PartialEq + use<> {
    (pod.metadata.labels.clone(), pod.metadata.uid.clone(), meta::pod_ready(pod), meta::deleting(&pod.metadata))
}

/// An empty selector selects every pod of the namespace, a missing one none.
fn selects(budget: &PodDisruptionBudget, labels: Option<&Labels>) -> bool {
    budget.spec.as_ref().and_then(|s| s.selector.as_ref()).is_some_and(|s| selector::matches(s, labels))
}

/// How many pods there should be, and how many of them must be well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Demand {
    expected: i32,
    healthy: i32,
}

/// One look at one budget.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(budget) = input.world.budgets.get(input.key) else { return plan };
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let pods = input.world.pods.such_in(&input.key.namespace, |pod| selector.is_some_and(|selector| pod.matches(selector)));
    let old = budget.status.clone().unwrap_or_default();
    let mut events = Vec::new();
    let new = match demand(budget, &pods, input.world, &mut events) {
        Ok(demand) => {
            let disrupted = disrupted(budget, &pods, input.now, &mut plan);
            let new = counted(budget, &old, demand, &pods, disrupted);
            let enough = new.disruptions_allowed > Some(0);
            let reason = if enough { "SufficientPods" } else { "InsufficientPods" };
            with_condition(new, enough, reason, String::new(), input.now)
        }
        // Nothing may be evicted on the strength of what is not known.
        Err(why) => {
            let message = format!("Failed to calculate the number of expected pods: {why}");
            events.push((EventType::Warning, "CalculateExpectedPodCountFailed", message));
            let new = PodDisruptionBudgetStatus { disruptions_allowed: Some(0), ..old };
            with_condition(new, false, "SyncFailed", why, input.now)
        }
    };
    if Some(&new) == budget.status.as_ref() {
        return plan;
    }
    let mut object = meta::to_json(budget.as_ref());
    object["status"] = meta::to_json(&new);
    let expect = meta::revision(&budget.metadata);
    plan.push(Action::Update { kind: Kind::PodDisruptionBudget, object, expect, subresource: "status" });
    if pods.is_empty() {
        events.push((EventType::Normal, "NoPods", "No matching pods found".to_owned()));
    }
    plan.actions.extend(events.into_iter().map(|event| tell(budget, event)));
    plan
}

type Told = (EventType, &'static str, String);

fn tell(budget: &PodDisruptionBudget, (event_type, reason, message): Told) -> Action {
    let meta = &budget.metadata;
    let regarding = Regarding { kind: Kind::PodDisruptionBudget, key: meta::key(meta), uid: meta::uid(meta) };
    Action::Event { regarding, event_type, reason, message }
}

/// A number of healthy pods is counted against the pods that there are; shares are taken of what their owners want.
fn demand(budget: &PodDisruptionBudget, pods: &[&Arc<Pod>], world: &World, events: &mut Vec<Told>) -> Result<Demand, String> {
    let Some(spec) = &budget.spec else { return Ok(Demand { expected: 0, healthy: 0 }) };
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(most), _) => {
            let expected = expected(pods, world, events)?;
            Ok(Demand { expected, healthy: (expected - share(most, expected, true)).max(0) })
        }
        (None, Some(IntOrString::Int(least))) => Ok(Demand { expected: i32::try_from(pods.len()).unwrap_or(i32::MAX), healthy: *least }),
        (None, Some(least)) => {
            let expected = expected(pods, world, events)?;
            Ok(Demand { expected, healthy: share(least, expected, true) })
        }
        (None, None) => Ok(Demand { expected: 0, healthy: 0 }),
    }
}

/// What the owners of the pods want together. Pods without an owner are not counted.
fn expected(pods: &[&Arc<Pod>], world: &World, events: &mut Vec<Told>) -> Result<i32, String> {
    let mut scales = BTreeMap::new();
    let mut unmanaged = false;
    for pod in pods {
        match scale::of_pod(world, pod)? {
            Some(scale) => drop(scales.insert(scale.owner, scale.replicas)),
            None => unmanaged = true,
        }
    }
    if unmanaged {
        let message = "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a result, the status of the PDB cannot be \
                       calculated correctly, which may result in undefined behavior. To account for these pods please set \
                       \".spec.minAvailable\" field of the PDB to an integer value.";
        events.push((EventType::Warning, "UnmanagedPods", message.to_owned()));
    }
    Ok(scales.into_values().fold(0, i32::saturating_add))
}

/// The pods whose eviction was allowed and that are not yet seen to go.
fn disrupted(budget: &PodDisruptionBudget, pods: &[&Arc<Pod>], now: WallMs, plan: &mut Plan) -> BTreeMap<String, Time> {
    let listed = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let mut kept = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !meta::deleting(&pod.metadata)) {
        let name = meta::name(&pod.metadata);
        let Some(since) = listed.and_then(|pods| pods.get(name)) else { continue };
        let left = meta::millis(since).saturating_add(DELETION_PATIENCE_MS).saturating_sub(now.0);
        match u64::try_from(left) {
            Ok(left) => plan.recheck_in(Duration::from_millis(left + 1)),
            Err(_) => plan.push(give_back(budget, pod)),
        }
        kept.insert(name.to_owned(), since.clone());
    }
    kept
}

/// Takes a pod off that list, if it is really there still: the time on the list is another server's, and the pod seen here may be an old one.
fn give_back(budget: &PodDisruptionBudget, pod: &Pod) -> Action {
    let stays = Guard::Alive { kind: Kind::Pod, key: meta::key(&pod.metadata), uid: meta::uid(&pod.metadata) };
    Action::Patch {
        kind: Kind::PodDisruptionBudget,
        key: meta::key(&budget.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": meta::pin(&budget.metadata), "status": { "disruptedPods": { meta::name(&pod.metadata): null } } }),
        subresource: "status",
        guards: vec![stays],
    }
}

fn counted(
    budget: &PodDisruptionBudget,
    old: &PodDisruptionBudgetStatus,
    demand: Demand,
    pods: &[&Arc<Pod>],
    disrupted: BTreeMap<String, Time>,
) -> PodDisruptionBudgetStatus {
    let leaving = |pod: &Pod| meta::deleting(&pod.metadata) || disrupted.contains_key(meta::name(&pod.metadata));
    let healthy = pods.iter().filter(|pod| kontiki_base::mutant!("M76", !leaving(pod), true) && meta::pod_ready(pod)).count();
    let healthy = i32::try_from(healthy).unwrap_or(i32::MAX);
    // A budget without pods allows nothing: the first ones may appear before they are counted.
    let allowed = if demand.expected > 0 { healthy.saturating_sub(demand.healthy).max(0) } else { 0 };
    PodDisruptionBudgetStatus {
        conditions: old.conditions.clone(),
        current_healthy: Some(healthy),
        desired_healthy: Some(demand.healthy),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(demand.expected),
        observed_generation: budget.metadata.generation,
    }
}

/// The status with the one condition that it has; its time moves with its status only.
fn with_condition(
    mut status: PodDisruptionBudgetStatus,
    allowed: bool,
    reason: &str,
    message: String,
    now: WallMs,
) -> PodDisruptionBudgetStatus {
    let word = if allowed { "True" } else { "False" };
    let list = status.conditions.get_or_insert_default();
    let since = list.iter().find(|c| c.type_ == ALLOWED && c.status == word).map(|c| c.last_transition_time.clone());
    let condition = Condition {
        type_: ALLOWED.into(),
        status: word.into(),
        reason: reason.into(),
        message,
        observed_generation: status.observed_generation,
        last_transition_time: since.unwrap_or_else(|| meta::time(now)),
    };
    match list.iter_mut().find(|c| c.type_ == ALLOWED) {
        Some(old) => *old = condition,
        None => list.push(condition),
    }
    status
}
