//! Which pods of a Job go, and which come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use kontiki_base::env::WallMs;
use serde_json::json;

use super::backoff;
use super::finish::Tally;
use super::policy::{self, Verdict};
use super::view::{INDEX, TRACKING, View, ended_at, is_tracked};
use crate::controllers::input::Input;
use crate::controllers::pods::deletion_order;
use crate::controllers::template::{self, Names};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan, Regarding};

/// At most so many pods are created or deleted by one plan.
const BURST: usize = 500;
/// How many pods of an index have failed before this one and counted…
const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// …and how many that did not count.
const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Where a container finds the index of its pod.
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

/// An event about a Job.
pub(super) fn event(view: &View<'_>, event_type: EventType, reason: &'static str, message: String) -> Action {
    let meta = &view.job.metadata;
    let regarding = Regarding { kind: Kind::Job, key: meta::key(meta), uid: meta::uid(meta) };
    Action::Event { regarding, event_type, reason, message }
}

/// Takes the finalizer off a pod. Whatever else happens to the pod meanwhile, this remains right.
pub(super) fn release(pod: &Pod) -> Action {
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Strategic,
        patch: json!({ "metadata": { "uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [TRACKING] } }),
        subresource: "",
        guards: Vec::new(),
    }
}

/// Deletes pods that are not to be counted.
pub(super) fn dismiss(view: &View<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) {
    plan.actions.extend(pods.iter().filter(|pod| is_tracked(pod)).map(|pod| release(pod)));
    delete(view, pods, plan);
}

/// Deletes pods.
pub(super) fn delete(view: &View<'_>, pods: &[&Arc<Pod>], plan: &mut Plan) {
    for pod in pods {
        let (key, uid) = (meta::key(&pod.metadata), meta::uid(&pod.metadata));
        let message = format!("Deleted pod: {}", key.name);
        plan.push(Action::Delete { kind: Kind::Pod, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
        plan.push(event(view, EventType::Normal, "SuccessfulDelete", message));
    }
}

/// Brings the number of active pods to what it should be.
pub(super) fn manage(view: &View<'_>, tally: &Tally, input: &Input<'_>, plan: &mut Plan) {
    let active = view.active();
    if view.suspended() {
        dismiss(view, &active[..active.len().min(BURST)], plan);
        return;
    }
    let parallelism = view.spec.parallelism.unwrap_or(1).max(0);
    let working = i32::try_from(active.len()).unwrap_or(i32::MAX);
    let wanted = match view.spec.completions {
        Some(completions) => (completions - tally.succeeded).clamp(0, parallelism),
        // The first success says that the work is done: whoever works on ends by itself.
        None if tally.succeeded > 0 => working,
        None => parallelism,
    };
    let surplus = surplus(view, &active, usize::try_from(working - wanted).unwrap_or(0), input.now);
    if !surplus.is_empty() {
        dismiss(view, &surplus[..surplus.len().min(BURST)], plan);
        return;
    }
    let ending = if view.replaces_ended_only() { view.terminating().len() } else { 0 };
    let missing = usize::try_from(wanted - working).unwrap_or(0).saturating_sub(ending).min(BURST);
    if missing > 0 && input.world.namespace_active(meta::namespace(&view.job.metadata)) {
        create(view, tally, missing, input, plan);
    }
}

/// Pods whose index is another's too, or none, and as many more as there are too many, in the order in which ReplicaSets choose.
fn surplus<'a>(view: &View<'_>, active: &[&'a Arc<Pod>], too_many: usize, now: WallMs) -> Vec<&'a Arc<Pod>> {
    let mut ranked = active.to_vec();
    ranked.sort_by(|a, b| deletion_order(a, b, &BTreeMap::new(), now));
    let mut surplus = Vec::new();
    if view.indexed() {
        let mut kept = BTreeSet::new();
        // The last in the order is the one worth keeping.
        let (unique, others): (Vec<_>, Vec<_>) = ranked.into_iter().rev().partition(|pod| view.index(pod).is_some_and(|i| kept.insert(i)));
        ranked = unique.into_iter().rev().collect();
        surplus = others;
    }
    let more = too_many.saturating_sub(surplus.len());
    surplus.extend(ranked.into_iter().take(more));
    surplus
}

fn create(view: &View<'_>, tally: &Tally, count: usize, input: &Input<'_>, plan: &mut Plan) {
    let mut names = Names::new(&view.job.metadata, input.world);
    let job = meta::name(&view.job.metadata);
    if !view.indexed() {
        let left = backoff::of_job(view, input.now);
        if left > 0 {
            return plan.recheck_in(Duration::from_millis(left));
        }
        let base = format!("{job}-");
        (0..count).for_each(|_| spawn(view, names.next(&base), None, None, plan));
        return;
    }
    let mut taken = tally.completed.clone();
    tally.failed_indexes.iter().for_each(|failed| taken.extend(failed));
    let ending = if view.replaces_ended_only() { view.terminating() } else { Vec::new() };
    view.active().into_iter().chain(ending).filter_map(|pod| view.index(pod)).for_each(|index| taken.insert(index));
    if !view.limits_indexes() {
        let left = backoff::of_job(view, input.now);
        if left > 0 {
            return plan.recheck_in(Duration::from_millis(left));
        }
    }
    for index in taken.missing(count, view.completions()) {
        let before = if view.limits_indexes() { last_failed(view, index) } else { None };
        let left = before.map_or(0, |pod| backoff::left(failures(pod) + 1, ended_at(pod), input.now));
        if left > 0 {
            plan.recheck_in(Duration::from_millis(left));
            continue;
        }
        spawn(view, names.next(&indexed_base(job, index)), Some(index), before, plan);
    }
}

/// The name gives way where it is too long, the index stays.
fn indexed_base(job: &str, index: i32) -> String {
    let tail = format!("-{index}-");
    let room = crate::name::BASE_MAX.saturating_sub(tail.len());
    format!("{}{tail}", job.get(..room).unwrap_or(job))
}

fn spawn(view: &View<'_>, name: String, index: Option<i32>, before: Option<&Arc<Pod>>, plan: &mut Plan) {
    let owner = &view.job.metadata;
    let mut pod = template::pod(&view.spec.template, Kind::Job, owner, &name);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|f| f == TRACKING) {
        finalizers.push(TRACKING.to_owned());
    }
    if let Some(index) = index {
        pod.metadata.generate_name = Some(indexed_base(meta::name(owner), index));
        pod.metadata.labels.get_or_insert_default().insert(INDEX.into(), index.to_string());
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(INDEX.into(), index.to_string());
        if view.limits_indexes() {
            let (counted, ignored) = before.map_or((0, 0), |pod| counts_after(view, pod));
            annotations.insert(FAILURES.into(), counted.to_string());
            if ignored > 0 {
                annotations.insert(IGNORED.into(), ignored.to_string());
            }
        }
        if let Some(spec) = &mut pod.spec {
            spec.hostname = Some(format!("{}-{index}", meta::name(owner)));
            spec.init_containers.iter_mut().flatten().chain(&mut spec.containers).for_each(tell_index);
        }
    }
    plan.push(Action::Create { kind: Kind::Pod, object: meta::to_json(&pod), guards: Vec::new() });
    plan.push(event(view, EventType::Normal, "SuccessfulCreate", format!("Created pod: {name}")));
}

fn tell_index(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().all(|v| v.name != INDEX_VARIABLE) {
        let field_ref = ObjectFieldSelector { field_path: format!("metadata.labels['{INDEX}']"), ..Default::default() };
        let value_from = Some(EnvVarSource { field_ref: Some(field_ref), ..Default::default() });
        variables.push(EnvVar { name: INDEX_VARIABLE.into(), value: None, value_from });
    }
}

fn number(pod: &Pod, annotation: &str) -> usize {
    meta::annotation(&pod.metadata, annotation).and_then(|n| n.parse().ok()).unwrap_or(0)
}

/// How many pods of its index failed before this one.
fn failures(pod: &Pod) -> usize {
    number(pod, FAILURES) + number(pod, IGNORED)
}

/// The same with this one, which has failed, too: those that count, and those that do not.
fn counts_after(view: &View<'_>, pod: &Pod) -> (usize, usize) {
    let ignored = policy::judge(view.spec.pod_failure_policy.as_ref(), pod) == Verdict::Ignored;
    (number(pod, FAILURES) + usize::from(!ignored), number(pod, IGNORED) + usize::from(ignored))
}

/// Whether the index of a pod that has failed may not be tried again.
pub(super) fn fails_index(view: &View<'_>, pod: &Pod) -> bool {
    let Some(limit) = view.spec.backoff_limit_per_index.and_then(|limit| usize::try_from(limit).ok()) else { return false };
    match policy::judge(view.spec.pod_failure_policy.as_ref(), pod) {
        Verdict::FailsIndex => true,
        Verdict::Ignored => false,
        Verdict::Counts | Verdict::FailsJob(_) => number(pod, FAILURES) >= limit,
    }
}

/// The newest pod of an index that has failed: its successor goes on counting from it.
pub(super) fn last_failed<'a>(view: &View<'a>, index: i32) -> Option<&'a Arc<Pod>> {
    let failed = view.pods.iter().copied().filter(|pod| view.index(pod) == Some(index) && view.failed_undismissed(pod));
    failed.max_by_key(|pod| (failures(pod), ended_at(pod)))
}
