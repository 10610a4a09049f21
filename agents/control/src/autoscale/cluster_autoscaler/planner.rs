//! One iteration of the cluster autoscaler: continues node drains, abandons instances that fail to
//! register, then scales up or down.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::MonoTime;
use kontiki_base::limits;

use super::backoff::GroupBackoffs;
use super::node_group::{GroupMembers, NodeGroup, has_taint};
use super::readiness::{is_ready, is_unreachable};
use super::scale_up::{self, ScaleUp};
use super::simulator::{ClusterSimulator, is_daemon_or_mirror_pod};
use super::{node_group, scale_down};
use crate::meta;
use crate::plural::counted;
use crate::taint::TO_BE_DELETED_TAINT;

/// The scale-down of a node is cancelled if the node is not empty after this time.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(10);
/// Time for bindings that were in flight when a node was tainted to arrive.
const DELETE_AFTER_TAINT_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of nodes that are removed concurrently. Only one of them may have pods to
/// drain.
const MAX_SCALE_DOWN_PARALLELISM: usize = 10;
/// Autoscaling stops when more than this many nodes, and more than this percentage of nodes, are
/// unreachable. Resizing the cluster would not fix such an outage. A group with that many broken
/// nodes is not scaled up.
const OUTAGE_THRESHOLD: (usize, usize) = (3, 45);

/// An action for the caller to execute.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variant docs describe the fields")]
pub enum Step {
    /// Increases a group's target size for these pods.
    ScaleUp {
        group: String,
        increase: usize,
        pods: Vec<Arc<Pod>>,
    },
    /// Lowers a group's target size by the requested instances that were never created.
    DecreaseTargetSize { group: String, decrease: usize },
    /// Terminates an instance.
    DeleteInstance {
        group: String,
        instance: String,
        node: Option<Arc<Node>>,
    },
    /// Taints a node for deletion.
    Taint(Arc<Node>),
    /// Removes the deletion taint, which cancels the node's scale-down.
    Untaint(Arc<Node>),
    /// Evicts a pod, if its PDB allows it.
    Evict(Arc<Pod>),
    /// Deletes the Node object of a terminated instance.
    DeleteNode(Arc<Node>),
    /// Reports to pods why they did not trigger a scale-up.
    ReportNoScaleUp { pods: Vec<Arc<Pod>>, reason: String },
}

/// The result of one autoscaler iteration.
#[derive(Debug, Default, PartialEq)]
pub struct Iteration {
    /// The actions, in execution order.
    pub steps: Vec<Step>,
    /// Human-readable status: the state of each group, and why underutilized nodes are kept.
    pub report: Vec<String>,
}

/// The time at which a condition was first observed, by name.
type StartTimes = BTreeMap<String, MonoTime>;

/// The cluster autoscaler's state between iterations.
#[derive(Debug, Default)]
pub struct Planner {
    /// Groups that have fewer started nodes than their target size.
    below_target: StartTimes,
    /// Instances that have not registered as nodes.
    unregistered: StartTimes,
    backoffs: GroupBackoffs,
    unneeded: StartTimes,
    being_deleted: StartTimes,
    /// Nodes whose instances the provider has agreed to terminate.
    instance_deleted: BTreeSet<String>,
    last_scale_up: Option<MonoTime>,
}

fn name(node: &Node) -> &str {
    meta::name(&node.metadata)
}

fn is_outage(affected: usize, total: usize) -> bool {
    affected > OUTAGE_THRESHOLD.0 && affected * 100 > total * OUTAGE_THRESHOLD.1
}

impl Planner {
    /// Returns whether nodes are being removed, in which case the next iteration should run soon.
    pub fn has_deletions_in_progress(&self) -> bool {
        !self.being_deleted.is_empty()
    }

    /// Records the result of executing a step.
    pub fn record_outcome(&mut self, step: &Step, outcome: Result<(), &dyn Error>, now: MonoTime) {
        match (step, outcome) {
            (Step::ScaleUp { group, .. }, Ok(())) => {
                self.last_scale_up = Some(now);
                self.below_target.insert(group.clone(), now);
            }
            (Step::ScaleUp { group, .. }, Err(error)) => {
                self.backoffs.record_failure(group, error.to_string(), now);
            }
            (
                Step::DeleteInstance {
                    node: Some(node), ..
                },
                Ok(()),
            ) => _ = self.instance_deleted.insert(name(node).into()),
            (Step::Taint(node), Ok(())) => _ = self.being_deleted.insert(name(node).into(), now),
            _ => {}
        }
    }

    /// Runs one iteration and returns the steps to execute.
    pub fn plan(
        &mut self,
        mut cluster: ClusterSimulator,
        groups: &[NodeGroup],
        now: MonoTime,
    ) -> Iteration {
        let mut iteration = Iteration::default();
        let unreachable_count = cluster
            .snapshot
            .nodes()
            .filter(|(.., node)| is_unreachable(node) && !has_taint(node, TO_BE_DELETED_TAINT))
            .count();
        if is_outage(unreachable_count, cluster.snapshot.node_count()) {
            self.unneeded.clear();
            iteration.report.push(format!(
                "{unreachable_count} nodes are unreachable: autoscaling \
                is paused until they recover or are deleted"
            ));
            return iteration;
        }
        let (all_members, ungrouped) =
            node_group::match_nodes_to_groups(groups, &cluster.snapshot, cluster.now);
        self.update_timers(&cluster, &all_members, now);
        let is_terminated = |node: &&Arc<Node>| {
            self.instance_deleted.contains(name(node))
                || (has_taint(node, TO_BE_DELETED_TAINT) && is_unreachable(node))
        };
        iteration.steps.extend(
            ungrouped
                .iter()
                .filter(is_terminated)
                .cloned()
                .map(Step::DeleteNode),
        );
        // Prefer the most utilized nodes as destinations for pods, because they are the last to be
        // removed.
        let mut real_nodes = cluster.node_names();
        real_nodes.sort_by(|a, b| {
            scale_down::node_utilization(&cluster, b)
                .total_cmp(&scale_down::node_utilization(&cluster, a))
        });
        let destinations =
            self.continue_drains(&mut cluster, &all_members, &real_nodes, now, &mut iteration);
        // An instance that appears unregistered may really be one of the nodes without a
        // `providerID`.
        let has_unidentified_nodes = ungrouped
            .iter()
            .any(|node| node_group::provider_id(node).is_none());
        for members in &all_members {
            let upcoming = self
                .check_provisioning(members, has_unidentified_nodes, now, &mut iteration)
                .min(members.group.max)
                .min(limits::MAX_LIVENESS_NODES);
            if let Some(template) = members.template().filter(|_| !cluster.pending.is_empty()) {
                (0..upcoming).for_each(|_| _ = cluster.add_template_node(&template));
            }
        }
        if self.plan_scale_up(
            &mut cluster,
            &all_members,
            ungrouped.len(),
            now,
            &mut iteration,
        ) {
            self.unneeded.clear();
        } else {
            self.plan_scale_down(
                &mut cluster,
                &all_members,
                (&real_nodes, destinations),
                now,
                &mut iteration,
            );
        }
        iteration
    }

    /// Drops entries whose condition no longer holds, and records the start time of new ones.
    fn update_timers(
        &mut self,
        cluster: &ClusterSimulator,
        all_members: &[GroupMembers<'_>],
        now: MonoTime,
    ) {
        let start_time =
            |old: &StartTimes, key: &str| (key.to_owned(), old.get(key).copied().unwrap_or(now));
        let tainted = cluster
            .snapshot
            .nodes()
            .filter(|(.., node)| has_taint(node, TO_BE_DELETED_TAINT));
        self.being_deleted = tainted
            .map(|(name, ..)| start_time(&self.being_deleted, name))
            .collect();
        self.instance_deleted
            .retain(|node| self.being_deleted.contains_key(node));
        self.below_target = all_members
            .iter()
            .filter(|members| self.missing_node_count(members) > 0)
            .map(|members| start_time(&self.below_target, &members.group.id))
            .collect();
        self.unregistered = all_members
            .iter()
            .flat_map(|members| &members.unregistered)
            .map(|i| start_time(&self.unregistered, &i.id))
            .collect();
    }

    /// Returns how many nodes of the group's target size are not running yet.
    fn missing_node_count(&self, members: &GroupMembers<'_>) -> usize {
        let started = members.nodes.iter().filter(|(_, node)| {
            !members.is_starting(node) && !self.instance_deleted.contains(name(node))
        });
        members.group.target.saturating_sub(started.count())
    }

    /// Advances the scale-down of nodes that are tainted for deletion. Returns the nodes that their
    /// pods need as destinations.
    fn continue_drains(
        &self,
        cluster: &mut ClusterSimulator,
        all_members: &[GroupMembers<'_>],
        real_nodes: &[String],
        now: MonoTime,
        iteration: &mut Iteration,
    ) -> BTreeSet<String> {
        let mut destinations = BTreeSet::new();
        for GroupMembers { group, nodes, .. } in all_members {
            let mut removable = group.target.saturating_sub(group.min);
            for (instance, node) in nodes
                .iter()
                .filter(|(_, node)| !self.instance_deleted.contains(name(node)))
            {
                let Some(elapsed) = self
                    .being_deleted
                    .get(name(node))
                    .map(|since| now.since(*since))
                else {
                    continue;
                };
                // An unreachable node never confirms that a pod has terminated, so do not wait for
                // it.
                let mut pods = cluster.pods_on(name(node));
                pods.retain(|pod| {
                    !(is_daemon_or_mirror_pod(pod)
                        || is_unreachable(node) && meta::is_deleting(&pod.metadata))
                });
                let Some(Ok(new_destinations)) = (removable > 0 && elapsed < DRAIN_TIMEOUT)
                    .then(|| scale_down::simulate_node_removal(cluster, node, real_nodes))
                else {
                    iteration.steps.push(Step::Untaint(node.clone()));
                    continue;
                };
                removable -= 1;
                destinations.extend(new_destinations);
                iteration
                    .report
                    .push(format!("node {} is being removed", name(node)));
                if pods.is_empty() && elapsed >= DELETE_AFTER_TAINT_DELAY {
                    iteration.steps.push(Step::DeleteInstance {
                        group: group.id.clone(),
                        instance: instance.id.clone(),
                        node: Some(node.clone()),
                    });
                }
                iteration.steps.extend(
                    pods.into_iter()
                        .filter(|pod| !meta::is_deleting(&pod.metadata))
                        .map(Step::Evict),
                );
            }
        }
        destinations
    }

    /// Abandons instances that failed or did not register in time. Returns how many nodes are still
    /// expected to come up.
    fn check_provisioning(
        &mut self,
        members: &GroupMembers<'_>,
        has_unidentified_nodes: bool,
        now: MonoTime,
        iteration: &mut Iteration,
    ) -> usize {
        let group = members.group;
        let timeout = members.group.settings.max_provision_time;
        let is_overdue =
            |since: Option<&MonoTime>| since.is_some_and(|since| now.since(*since) >= timeout);
        let mut upcoming = self.missing_node_count(members);
        let mut failure = None;
        for instance in members
            .unregistered
            .iter()
            .filter(|i| i.error.is_some() || is_overdue(self.unregistered.get(&i.id)))
        {
            upcoming = upcoming.saturating_sub(1);
            failure = instance.error.clone().or_else(|| {
                Some(format!(
                    "instance {} did not register: no node has its name or providerID",
                    instance.id
                ))
            });
            if instance.error.is_some() || !has_unidentified_nodes {
                iteration.steps.push(Step::DeleteInstance {
                    group: group.id.clone(),
                    instance: instance.id.clone(),
                    node: None,
                });
            }
        }
        if is_overdue(self.below_target.get(&group.id)) {
            upcoming = 0;
            if let Some((_, node)) = members.nodes.iter().find(|(_, n)| members.is_starting(n)) {
                failure = Some(format!(
                    "node {} did not become ready within {timeout:?}",
                    name(node)
                ));
            }
            let decrease = group
                .target
                .saturating_sub(members.nodes.len() + members.unregistered.len());
            if decrease > 0 {
                failure = Some(format!(
                    "{decrease} requested instances were not created within {timeout:?}"
                ));
                iteration.steps.push(Step::DecreaseTargetSize {
                    group: group.id.clone(),
                    decrease,
                });
            }
        }
        if let Some(reason) = failure {
            self.backoffs.record_failure(&group.id, reason, now);
        }
        let backoff_note = self
            .backoffs
            .reason(&group.id, now)
            .map(|reason| format!("; backed off: {reason}"))
            .unwrap_or_default();
        let NodeGroup { id, min, max, .. } = group;
        iteration.report.push(format!(
            "group {id}: {}, {upcoming} upcoming (min {min}, max {max}){backoff_note}",
            counted(members.nodes.len(), "node")
        ));
        upcoming
    }

    /// Requests nodes for the pods that fit neither existing nor upcoming nodes. Returns whether a
    /// scale-up was planned.
    fn plan_scale_up(
        &self,
        cluster: &mut ClusterSimulator,
        all_members: &[GroupMembers<'_>],
        ungrouped_count: usize,
        now: MonoTime,
        iteration: &mut Iteration,
    ) -> bool {
        let pending = std::mem::take(&mut cluster.pending);
        let mut nodes = cluster.node_names();
        let [_, pods] = cluster.bin_pack(&pending, &mut nodes, None);
        if pods.is_empty() {
            return false;
        }
        let mut options = Vec::new();
        let mut rejections = Vec::new();
        let cluster_size =
            ungrouped_count + all_members.iter().map(GroupMembers::size).sum::<usize>();
        for members in all_members {
            if let Some(reason) = self.backoffs.reason(&members.group.id, now) {
                rejections.push(format!("{}: {reason}", members.group.id));
                continue;
            }
            let broken = members.broken_count();
            let total = members.nodes.len();
            if is_outage(broken, total) {
                let id = &members.group.id;
                rejections.push(format!("{id}: {broken} of its {total} nodes are not ready"));
                continue;
            }
            match scale_up::compute_expansion_option(cluster, members, &pods, cluster_size) {
                Ok(option) => options.push(option),
                Err(reason) => rejections.push(format!("{}: {reason}", members.group.id)),
            }
        }
        if options.is_empty() {
            let reason = if all_members.is_empty() {
                "the cloud provider has no node groups".into()
            } else {
                rejections.join("; ")
            };
            iteration.report.push(format!(
                "{} did not trigger a scale-up: {reason}",
                counted(pods.len(), "pod")
            ));
            iteration.steps.push(Step::ReportNoScaleUp { pods, reason });
            return false;
        }
        iteration
            .steps
            .extend(scale_up::plan_scale_ups(&options).into_iter().map(
                |ScaleUp {
                     group,
                     increase,
                     pods,
                 }| Step::ScaleUp {
                    group: group.id.clone(),
                    increase,
                    pods,
                },
            ));
        true
    }

    /// Finds a set of nodes that could all be removed together, and taints those that have been
    /// unneeded for long enough.
    fn plan_scale_down(
        &mut self,
        cluster: &mut ClusterSimulator,
        all_members: &[GroupMembers<'_>],
        nodes_and_destinations: (&[String], BTreeSet<String>),
        now: MonoTime,
        iteration: &mut Iteration,
    ) {
        let (real_nodes, mut destinations) = nodes_and_destinations;
        let previously_unneeded = std::mem::take(&mut self.unneeded);
        let mut candidates = Vec::new();
        let mut removable = Vec::new();
        for (index, GroupMembers { group, nodes, .. }) in all_members.iter().enumerate() {
            let untainted = || {
                nodes
                    .iter()
                    .map(|(_, node)| node)
                    .filter(|node| !has_taint(node, TO_BE_DELETED_TAINT))
            };
            removable.push(
                untainted()
                    .count()
                    .min(group.target)
                    .saturating_sub(group.min),
            );
            let utilization = untainted().map(|node| {
                (
                    scale_down::node_utilization(cluster, name(node)),
                    index,
                    node,
                )
            });
            candidates.extend(
                utilization.filter(|(utilization, ..)| {
                    *utilization < group.settings.utilization_threshold
                }),
            );
        }
        // Keep the choice stable by trying previously unneeded nodes first. Then order by not ready
        // first, lowest utilization, and descending name.
        let rank = |node: &Node| {
            (
                !previously_unneeded.contains_key(name(node)),
                is_ready(node),
            )
        };
        candidates.sort_by(|a, b| {
            rank(a.2)
                .cmp(&rank(b.2))
                .then(a.0.total_cmp(&b.0))
                .then(name(b.2).cmp(name(a.2)))
        });
        let mut deletion_count = self.being_deleted.len();
        let mut is_draining = !destinations.is_empty();
        for (_, index, node) in candidates {
            if removable[index] == 0 || destinations.contains(name(node)) {
                continue;
            }
            let new_destinations = match scale_down::check_pdbs(cluster, name(node))
                .and_then(|()| scale_down::simulate_node_removal(cluster, node, real_nodes))
            {
                Ok(new_destinations) => new_destinations,
                Err(reason) => {
                    iteration
                        .report
                        .push(format!("node {} cannot be removed: {reason}", name(node)));
                    continue;
                }
            };
            removable[index] -= 1;
            let settings = all_members[index].group.settings;
            let since = previously_unneeded.get(name(node)).copied().unwrap_or(now);
            self.unneeded.insert(name(node).into(), since);
            let required_time = if is_ready(node) {
                settings.unneeded_time
            } else {
                settings.unready_time
            };
            iteration.report.push(format!(
                "node {} is not needed and will be removed once it has \
                been unneeded for {required_time:?}",
                name(node)
            ));
            let is_due = now.since(since) >= required_time
                && self
                    .last_scale_up
                    .is_none_or(|scaled_up_at| now.since(scaled_up_at) >= settings.delay_after_add);
            if is_due
                && deletion_count < MAX_SCALE_DOWN_PARALLELISM
                && (new_destinations.is_empty() || !is_draining)
            {
                (deletion_count, is_draining) = (
                    deletion_count + 1,
                    is_draining || !new_destinations.is_empty(),
                );
                iteration.steps.push(Step::Taint(node.clone()));
            }
            destinations.extend(new_destinations);
        }
    }
}
