//! Syncs a DaemonSet's pods on every node: deletes terminated and surplus pods, and creates missing
//! ones. A rolling update proceeds only when none of that is left to do.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::context::{self, DaemonSetContext, Eligibility, event};
use super::{backoff, update};
use crate::controllers::input::Input;
use crate::controllers::revisions::REVISION_HASH_LABEL;
use crate::controllers::template::{self, PodNameGenerator};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// Maximum number of pods that one plan creates, and the maximum that it deletes.
const BURST_REPLICAS: usize = 250;
/// The DaemonSet annotation and the pod label that numbered templates before ControllerRevisions
/// existed.
const TEMPLATE_GENERATION: (&str, &str) = (
    "deprecated.daemonset.template.generation",
    "pod-template-generation",
);

/// A pod to create on a node.
struct NewPod<'a> {
    node: &'a str,
    /// The number of consecutive pod terminations on that node.
    terminations: u32,
}

/// The pods to delete and create, over all nodes.
#[derive(Default)]
struct PodChanges<'a> {
    to_delete: Vec<&'a Arc<Pod>>,
    to_create: Vec<NewPod<'a>>,
}

/// Deletes and creates daemon pods, including the next step of a rolling update.
pub(super) fn manage(
    ctx: &DaemonSetContext<'_>,
    prototype: &Pod,
    input: &Input<'_>,
    plan: &mut Plan,
) {
    let mut changes = PodChanges::default();
    for (node, eligibility) in &ctx.nodes {
        sync_node(ctx, node, *eligibility, &mut changes, plan);
    }
    // Unscheduled pods that target a nonexistent node would stay pending forever.
    let on_missing_nodes = ctx
        .pods
        .iter()
        .filter(|(node, _)| !ctx.nodes.contains_key(*node))
        .flat_map(|(_, pods)| pods);
    changes.to_delete.extend(
        on_missing_nodes
            .filter(|pod| meta::node_name(pod).is_empty() && !meta::is_deleting(&pod.metadata)),
    );
    if changes.to_delete.is_empty() && changes.to_create.is_empty() {
        let step = update::next_step(ctx);
        changes.to_delete = step.to_delete;
        changes
            .to_create
            .extend(step.surge_nodes.into_iter().map(|node| NewPod {
                node,
                terminations: 0,
            }));
    }
    for pod in changes.to_delete.into_iter().take(BURST_REPLICAS) {
        let message = format!("Deleted pod: {}", meta::name(&pod.metadata));
        plan.push(Action::delete(Kind::Pod, &pod.metadata));
        plan.push(event(
            ctx.set,
            EventType::Normal,
            "SuccessfulDelete",
            message,
        ));
    }
    if !input.state.is_namespace_active(&input.key.namespace) {
        return;
    }
    let mut names = PodNameGenerator::new(&ctx.set.metadata, input.state);
    let base = format!("{}-", input.key.name);
    let count = template::burst_size(&ctx.spec.template, BURST_REPLICAS);
    for new_pod in changes.to_create.into_iter().take(count) {
        let name = names.next(&base);
        let pod = build_daemon_pod(ctx, prototype, &new_pod, &name);
        plan.push(Action::Create {
            kind: Kind::Pod,
            object: meta::to_json(&pod),
            preconditions: Vec::new(),
        });
        plan.push(event(
            ctx.set,
            EventType::Normal,
            "SuccessfulCreate",
            format!("Created pod: {name}"),
        ));
    }
}

fn build_daemon_pod(
    ctx: &DaemonSetContext<'_>,
    prototype: &Pod,
    new_pod: &NewPod<'_>,
    name: &str,
) -> Pod {
    let owner = &ctx.set.metadata;
    let mut pod = template::pod_from_template(&ctx.spec.template, Kind::DaemonSet, owner, name);
    pod.spec.clone_from(&prototype.spec);
    pod.spec
        .iter_mut()
        .for_each(|spec| context::pin_to_node(spec, new_pod.node));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.extend(
        ctx.hashes
            .first()
            .map(|hash| (REVISION_HASH_LABEL.to_owned(), (*hash).to_owned())),
    );
    let generation = meta::annotation(owner, TEMPLATE_GENERATION.0);
    labels.extend(
        generation.map(|generation| (TEMPLATE_GENERATION.1.to_owned(), generation.to_owned())),
    );
    if new_pod.terminations > 0 {
        pod.metadata.annotations.get_or_insert_default().insert(
            backoff::TERMINATIONS_ANNOTATION.into(),
            new_pod.terminations.to_string(),
        );
    }
    pod
}

/// Decides which pods to delete from one node and whether to create one (upstream's
/// `podsShouldBeOnNode`).
fn sync_node<'a>(
    ctx: &DaemonSetContext<'a>,
    node: &'a str,
    eligibility: Eligibility,
    changes: &mut PodChanges<'a>,
    plan: &mut Plan,
) {
    let pods = ctx.pods.get(node).map(Vec::as_slice).unwrap_or_default();
    let live_pods = pods
        .iter()
        .copied()
        .filter(|pod| !meta::is_deleting(&pod.metadata));
    if eligibility == Eligibility::MustNotRun {
        return changes.to_delete.extend(live_pods);
    }
    let (terminated, running): (Vec<_>, Vec<_>) = live_pods.partition(|pod| meta::is_terminal(pod));
    let mut terminations = 0;
    let mut is_backing_off = false;
    for pod in terminated {
        let backoff_ms = backoff::remaining_ms(pod, ctx.now);
        if backoff_ms > 0 {
            plan.requeue_after(Duration::from_millis(backoff_ms));
            is_backing_off = true;
            continue;
        }
        plan.push(terminated_pod_event(ctx, pod, node));
        terminations = terminations.max(backoff::terminations_including(pod, ctx.now));
        changes.to_delete.push(pod);
    }
    let allows_surge = ctx.max_surge(1) > 0;
    // A terminating pod still holds its ports and volumes. It blocks a new pod unless `maxSurge`
    // allows two pods per node.
    let is_node_free = allows_surge || !pods.iter().any(|pod| meta::is_deleting(&pod.metadata));
    // Mutant M83: a daemon pod that is not yet bound to its node is not counted.
    if eligibility == Eligibility::ShouldRun
        && kontiki_base::mutant!(
            "M83",
            running.is_empty(),
            running.iter().all(|pod| meta::node_name(pod).is_empty())
        )
        && is_node_free
        && !is_backing_off
    {
        changes.to_create.push(NewPod { node, terminations });
    }
    if !allows_surge {
        return changes.to_delete.extend(running.into_iter().skip(1));
    }
    // With surge, a node may keep two pods: an old one that is ready and a new one that is not yet
    // available.
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| ctx.is_updated(pod));
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!meta::is_pod_ready(old) || ctx.is_available(new))
    {
        changes.to_delete.push(old);
    }
    changes
        .to_delete
        .extend(new.into_iter().skip(1).chain(old.into_iter().skip(1)));
}

/// Returns the event that explains why a terminated pod is deleted.
fn terminated_pod_event(ctx: &DaemonSetContext<'_>, pod: &Pod, node: &str) -> Action {
    let key = meta::key(&pod.metadata);
    if meta::phase(pod) == "Failed" {
        let message = format!("Found failed daemon pod {key} on node {node}, will try to kill it");
        return event(ctx.set, EventType::Warning, "FailedDaemonPod", message);
    }
    event(
        ctx.set,
        EventType::Normal,
        "SucceededDaemonPod",
        format!("Found succeeded daemon pod {key} on node {node}, will try to delete it"),
    )
}
