//! Every node in order: pods that have ended go, so do pods too many, and a missing one comes. Only then is anything updated.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::view::{self, Place, View, event};
use super::{backoff, update};
use crate::controllers::input::Input;
use crate::controllers::revisions::POD_LABEL;
use crate::controllers::template::{self, Names};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// At most so many pods are created, and as many deleted, by one plan.
const BURST: usize = 250;
/// The annotation, and the label of pods, that numbered templates before there were revisions.
const TEMPLATE_GENERATION: (&str, &str) = ("deprecated.daemonset.template.generation", "pod-template-generation");

/// A node that gets a pod.
struct Need<'a> {
    node: &'a str,
    /// How many pods have ended there, one soon after the other.
    ended: u32,
}

/// What is to be done on all nodes.
#[derive(Default)]
struct Work<'a> {
    gone: Vec<&'a Arc<Pod>>,
    needs: Vec<Need<'a>>,
}

/// Deletes and creates pods.
pub(super) fn manage(view: &View<'_>, prototype: &Pod, input: &Input<'_>, plan: &mut Plan) {
    let mut work = Work::default();
    for (node, place) in &view.nodes {
        look_after(view, node, *place, &mut work, plan);
    }
    // Pods that wait for a node that does not exist would wait for ever.
    let lost = view.pods.iter().filter(|(node, _)| !view.nodes.contains_key(*node)).flat_map(|(_, pods)| pods);
    work.gone.extend(lost.filter(|pod| meta::node_of(pod).is_empty() && !meta::deleting(&pod.metadata)));
    if work.gone.is_empty() && work.needs.is_empty() {
        let step = update::step(view);
        work.gone = step.gone;
        work.needs.extend(step.second.into_iter().map(|node| Need { node, ended: 0 }));
    }
    for pod in work.gone.into_iter().take(BURST) {
        let (key, uid) = (meta::key(&pod.metadata), meta::uid(&pod.metadata));
        let message = format!("Deleted pod: {}", key.name);
        plan.push(Action::Delete { kind: Kind::Pod, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
        plan.push(event(view.set, EventType::Normal, "SuccessfulDelete", message));
    }
    if !input.world.namespace_active(&input.key.namespace) {
        return;
    }
    let (mut names, base) = (Names::new(&view.set.metadata, input.world), format!("{}-", input.key.name));
    for need in work.needs.into_iter().take(BURST) {
        let name = names.next(&base);
        let pod = daemon(view, prototype, &need, &name);
        plan.push(Action::Create { kind: Kind::Pod, object: meta::to_json(&pod), guards: Vec::new() });
        plan.push(event(view.set, EventType::Normal, "SuccessfulCreate", format!("Created pod: {name}")));
    }
}

fn daemon(view: &View<'_>, prototype: &Pod, need: &Need<'_>, name: &str) -> Pod {
    let owner = &view.set.metadata;
    let mut pod = template::pod(&view.spec.template, Kind::DaemonSet, owner, name);
    pod.spec.clone_from(&prototype.spec);
    pod.spec.iter_mut().for_each(|spec| view::pin(spec, need.node));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(view.hashes.first().map(|hash| (POD_LABEL.to_owned(), (*hash).to_owned())));
    let generation = meta::annotation(owner, TEMPLATE_GENERATION.0);
    labels.extend(generation.map(|generation| (TEMPLATE_GENERATION.1.to_owned(), generation.to_owned())));
    if need.ended > 0 {
        pod.metadata.annotations.get_or_insert_default().insert(backoff::ENDED_BEFORE.into(), need.ended.to_string());
    }
    pod
}

/// One node.
fn look_after<'a>(view: &View<'a>, node: &'a str, place: Place, work: &mut Work<'a>, plan: &mut Plan) {
    let pods = view.pods.get(node).map(Vec::as_slice).unwrap_or_default();
    let staying = pods.iter().copied().filter(|pod| !meta::deleting(&pod.metadata));
    if place == Place::Forbidden {
        return work.gone.extend(staying);
    }
    let (over, running): (Vec<_>, Vec<_>) = staying.partition(|pod| meta::terminal(pod));
    let (mut ended, mut waits) = (0, false);
    for pod in over {
        let left = backoff::left(pod, view.now);
        if left > 0 {
            plan.recheck_in(Duration::from_millis(left));
            waits = true;
            continue;
        }
        plan.push(farewell(view, pod, node));
        ended = ended.max(backoff::ended(pod, view.now));
        work.gone.push(pod);
    }
    let surges = view.surge(1) > 0;
    // One that is on its way out still holds ports and volumes, unless the pods are made to stand two of them.
    let free = surges || !pods.iter().any(|pod| meta::deleting(&pod.metadata));
    if place == Place::Wanted
        && kontiki_base::mutant!("M83", running.is_empty(), running.iter().all(|pod| meta::node_of(pod).is_empty()))
        && free
        && !waits
    {
        work.needs.push(Need { node, ended });
    }
    if !surges {
        return work.gone.extend(running.into_iter().skip(1));
    }
    // Two may stay: an old one that works, and a new one that does not yet.
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| view.is_new(pod));
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!meta::pod_ready(old) || view.available(new))
    {
        work.gone.push(old);
    }
    work.gone.extend(new.into_iter().skip(1).chain(old.into_iter().skip(1)));
}

/// Says why a pod that has ended goes.
fn farewell(view: &View<'_>, pod: &Pod, node: &str) -> Action {
    let key = meta::key(&pod.metadata);
    if meta::phase(pod) == "Failed" {
        let message = format!("Found failed daemon pod {key} on node {node}, will try to kill it");
        return event(view.set, EventType::Warning, "FailedDaemonPod", message);
    }
    event(
        view.set,
        EventType::Normal,
        "SucceededDaemonPod",
        format!("Found succeeded daemon pod {key} on node {node}, will try to delete it"),
    )
}
