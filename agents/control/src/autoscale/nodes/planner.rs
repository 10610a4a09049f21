//! One round of the cluster autoscaler: go on with nodes that leave, give up machines that do not come, then grow or shrink.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::Mono;
use kontiki_base::limits;

use super::cluster::{Cluster, is_daemon};
use super::group::{self, Group, LEAVING, Members, has_taint};
use super::grow::{self, Order};
use super::shrink;
use crate::meta;

/// A group that has failed gets no order for so long.
const BACK_OFF: Duration = Duration::from_mins(5);
/// A node that is not empty after so long stays.
const DRAIN: Duration = Duration::from_mins(10);
/// Bindings that were under way when a node was tainted have arrived after so long.
const SETTLE: Duration = Duration::from_secs(2);
/// So many nodes leave at a time, and only one of them with pods.
const AT_ONCE: usize = 10;
/// With more than so many nodes and so many percent silent, the trouble is not one of size.
const OUTAGE: (usize, usize) = (3, 45);

/// Something to do.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants say it")]
pub enum Step {
    /// Orders machines for these pods.
    Grow { group: String, by: usize, pods: Vec<Arc<Pod>> },
    /// Takes back orders that no machine has come of.
    Cancel { group: String, by: usize },
    /// Ends a machine.
    Release { group: String, instance: String, node: Option<Arc<Node>> },
    /// Marks a node as leaving.
    Taint(Arc<Node>),
    /// It stays after all.
    Untaint(Arc<Node>),
    /// Evicts a pod, if its budget allows.
    Evict(Arc<Pod>),
    /// Deletes the object of a node whose machine has ended.
    Forget(Arc<Node>),
    /// Tells pods why they get no node.
    Refuse { pods: Vec<Arc<Pod>>, why: String },
}

/// What a round has found.
#[derive(Debug, Default, PartialEq)]
pub struct Round {
    /// In this order.
    pub steps: Vec<Step>,
    /// For people: how the groups are, and why nodes with little to do stay.
    pub report: Vec<String>,
}

/// Since when something is so, by name.
type Since = BTreeMap<String, Mono>;

/// What is remembered between rounds.
#[derive(Debug, Default)]
pub struct Planner {
    /// Groups that have fewer nodes than are ordered.
    short: Since,
    /// Machines that are no nodes.
    unregistered: Since,
    failed: BTreeMap<String, (Mono, String)>,
    unneeded: Since,
    leaving: Since,
    /// Nodes whose machines the provider has agreed to end.
    released: BTreeSet<String>,
    grown: Option<Mono>,
}

fn name(node: &Node) -> &str {
    meta::name(&node.metadata)
}

fn is_silent(node: &Node) -> bool {
    meta::node_condition(node, "Ready") == "Unknown"
}

fn is_starting(node: &Node) -> bool {
    !is_silent(node) && (!meta::node_ready(node) || has_taint(node, "node.kubernetes.io/not-ready"))
}

impl Planner {
    /// Whether nodes are leaving: then the next round is soon.
    pub fn is_busy(&self) -> bool {
        !self.leaving.is_empty()
    }

    /// What has come of a step.
    pub fn done(&mut self, step: &Step, outcome: Result<(), String>, now: Mono) {
        match (step, outcome) {
            (Step::Grow { group, .. }, Ok(())) => {
                self.grown = Some(now);
                self.short.insert(group.clone(), now);
            }
            (Step::Grow { group, .. }, Err(why)) => _ = self.failed.insert(group.clone(), (now, why)),
            (Step::Release { node: Some(node), .. }, Ok(())) => _ = self.released.insert(name(node).into()),
            (Step::Taint(node), Ok(())) => _ = self.leaving.insert(name(node).into(), now),
            _ => {}
        }
    }

    /// Decides.
    pub fn round(&mut self, mut cluster: Cluster, groups: &[Group], now: Mono) -> Round {
        let mut round = Round::default();
        let silent = cluster.snapshot.nodes().filter(|(.., node)| is_silent(node) && !has_taint(node, LEAVING)).count();
        if silent > OUTAGE.0 && silent * 100 > cluster.snapshot.nodes().count() * OUTAGE.1 {
            self.unneeded.clear();
            round.report.push(format!("{silent} nodes are silent: nothing is scaled until they are back or deleted"));
            return round;
        }
        let (all, strangers) = group::join(groups, &cluster.snapshot);
        self.tidy(&cluster, &all, now);
        let ended = |node: &&Arc<Node>| self.released.contains(name(node)) || (has_taint(node, LEAVING) && is_silent(node));
        round.steps.extend(strangers.iter().filter(ended).cloned().map(Step::Forget));
        // The fullest first: they are the last to go.
        let mut real = cluster.names();
        real.sort_by(|a, b| shrink::utilization(&cluster, b).total_cmp(&shrink::utilization(&cluster, a)));
        let hosts = self.drain(&mut cluster, &all, &real, now, &mut round);
        // A machine that seems to be no node may be one of these.
        let unsure = strangers.iter().any(|node| group::provider_id(node).is_none());
        for members in &all {
            let coming = self.follow(members, unsure, now, &mut round).min(members.group.max).min(limits::LIVENESS_NODES);
            if let Some(template) = members.template().filter(|_| !cluster.pending.is_empty()) {
                (0..coming).for_each(|_| _ = cluster.imagine(&template));
            }
        }
        if self.grow(&mut cluster, &all, strangers.len(), &mut round) {
            self.unneeded.clear();
        } else {
            self.shrink(&mut cluster, &all, (&real, hosts), now, &mut round);
        }
        round
    }

    /// Forgets what is over, and notes since when the rest is so.
    fn tidy(&mut self, cluster: &Cluster, all: &[Members<'_>], now: Mono) {
        let since = |old: &Since, key: &str| (key.to_owned(), old.get(key).copied().unwrap_or(now));
        let tainted = cluster.snapshot.nodes().filter(|(.., node)| has_taint(node, LEAVING));
        self.leaving = tainted.map(|(name, ..)| since(&self.leaving, name)).collect();
        self.released.retain(|node| self.leaving.contains_key(node));
        self.failed.retain(|_, (at, _)| now.since(*at) < BACK_OFF);
        self.short = all.iter().filter(|members| self.lacking(members) > 0).map(|members| since(&self.short, &members.group.id)).collect();
        self.unregistered = all.iter().flat_map(|members| &members.unregistered).map(|i| since(&self.unregistered, &i.id)).collect();
    }

    /// How many of the ordered nodes do not work yet.
    fn lacking(&self, members: &Members<'_>) -> usize {
        let there = members.nodes.iter().filter(|(_, node)| !is_starting(node) && !self.released.contains(name(node)));
        members.group.target.saturating_sub(there.count())
    }

    /// Goes on with the nodes that leave. Gives the nodes that their pods need.
    fn drain(&self, cluster: &mut Cluster, all: &[Members<'_>], real: &[String], now: Mono, round: &mut Round) -> BTreeSet<String> {
        let mut hosts = BTreeSet::new();
        for Members { group, nodes, .. } in all {
            let mut spare = group.target.saturating_sub(group.min);
            for (instance, node) in nodes.iter().filter(|(_, node)| !self.released.contains(name(node))) {
                let Some(took) = self.leaving.get(name(node)).map(|since| now.since(*since)) else { continue };
                // A silent node will never say that a pod has ended.
                let mut pods = cluster.pods_on(name(node));
                pods.retain(|pod| !(is_daemon(pod) || is_silent(node) && meta::deleting(&pod.metadata)));
                let Some(Ok(taken)) = (spare > 0 && took < DRAIN).then(|| shrink::vacate(cluster, node, real)) else {
                    round.steps.push(Step::Untaint(node.clone()));
                    continue;
                };
                spare -= 1;
                hosts.extend(taken);
                round.report.push(format!("node {} leaves", name(node)));
                if pods.is_empty() && took >= SETTLE {
                    round.steps.push(Step::Release { group: group.id.clone(), instance: instance.id.clone(), node: Some(node.clone()) });
                }
                round.steps.extend(pods.into_iter().filter(|pod| !meta::deleting(&pod.metadata)).map(Step::Evict));
            }
        }
        hosts
    }

    /// Gives up what does not come. Says how many nodes can still be counted on.
    fn follow(&mut self, members: &Members<'_>, unsure: bool, now: Mono, round: &mut Round) -> usize {
        let (group, patience) = (members.group, members.group.settings.max_provision_time);
        let overdue = |since: Option<&Mono>| since.is_some_and(|since| now.since(*since) >= patience);
        let (mut coming, mut trouble) = (self.lacking(members), None);
        for instance in members.unregistered.iter().filter(|i| i.error.is_some() || overdue(self.unregistered.get(&i.id))) {
            coming = coming.saturating_sub(1);
            trouble = instance.error.clone().or_else(|| Some(format!("no node has the name or the providerID of {}", instance.id)));
            if instance.error.is_some() || !unsure {
                round.steps.push(Step::Release { group: group.id.clone(), instance: instance.id.clone(), node: None });
            }
        }
        if overdue(self.short.get(&group.id)) {
            coming = 0;
            let by = group.target.saturating_sub(members.nodes.len() + members.unregistered.len());
            if by > 0 {
                trouble = Some(format!("{by} machines did not come within {patience:?}"));
                round.steps.push(Step::Cancel { group: group.id.clone(), by });
            }
        }
        self.failed.extend(trouble.map(|why| (group.id.clone(), (now, why))));
        let failed = self.failed.get(&group.id).map(|(_, why)| format!("; backed off: {why}")).unwrap_or_default();
        let Group { id, min, max, .. } = group;
        round.report.push(format!("group {id}: {} nodes, {coming} coming (min {min}, max {max}){failed}", members.nodes.len()));
        coming
    }

    /// Orders nodes for the pods that fit neither those that are there nor those that come. `others`: nodes of no group.
    fn grow(&self, cluster: &mut Cluster, all: &[Members<'_>], others: usize, round: &mut Round) -> bool {
        let (pending, mut nodes) = (std::mem::take(&mut cluster.pending), cluster.names());
        let [_, pods] = cluster.pack(&pending, &mut nodes, None);
        if pods.is_empty() {
            return false;
        }
        let (mut offers, mut refusals) = (Vec::new(), Vec::new());
        let total = others + all.iter().map(Members::size).sum::<usize>();
        for members in all {
            let failed = self.failed.get(&members.group.id);
            match failed.map_or_else(|| grow::offer(cluster, members, &pods, total), |(_, why)| Err(why.as_str())) {
                Ok(offer) => offers.push(offer),
                Err(why) => refusals.push(format!("{}: {why}", members.group.id)),
            }
        }
        if offers.is_empty() {
            let why = if all.is_empty() { "the provider has no groups".into() } else { refusals.join("; ") };
            round.report.push(format!("{} pods get no node: {why}", pods.len()));
            round.steps.push(Step::Refuse { pods, why });
            return false;
        }
        round.steps.extend(grow::orders(&offers).into_iter().map(|Order { group, by, pods }| Step::Grow {
            group: group.id.clone(),
            by,
            pods,
        }));
        true
    }

    /// Finds the nodes that could all go together, and marks those of which that has been so for long enough.
    fn shrink(&mut self, cluster: &mut Cluster, all: &[Members<'_>], places: (&[String], BTreeSet<String>), now: Mono, round: &mut Round) {
        let ((real, mut hosts), before) = (places, std::mem::take(&mut self.unneeded));
        let (mut candidates, mut spare) = (Vec::new(), Vec::new());
        for (index, Members { group, nodes, .. }) in all.iter().enumerate() {
            let staying = || nodes.iter().map(|(_, node)| node).filter(|node| !has_taint(node, LEAVING));
            spare.push(staying().count().min(group.target).saturating_sub(group.min));
            let used = staying().map(|node| (shrink::utilization(cluster, name(node)), index, node));
            candidates.extend(used.filter(|(used, ..)| *used < group.settings.utilization_threshold));
        }
        // Who was found before stays found; then the dead, the emptiest, the last.
        let rank = |node: &Node| (!before.contains_key(name(node)), meta::node_ready(node));
        candidates.sort_by(|a, b| rank(a.2).cmp(&rank(b.2)).then(a.0.total_cmp(&b.0)).then(name(b.2).cmp(name(a.2))));
        let (mut leaving, mut draining) = (self.leaving.len(), !hosts.is_empty());
        for (_, index, node) in candidates {
            if spare[index] == 0 || hosts.contains(name(node)) {
                continue;
            }
            let taken = match shrink::within_budgets(cluster, name(node)).and_then(|()| shrink::vacate(cluster, node, real)) {
                Ok(taken) => taken,
                Err(why) => {
                    round.report.push(format!("node {} stays: {why}", name(node)));
                    continue;
                }
            };
            spare[index] -= 1;
            let (settings, since) = (all[index].group.settings, before.get(name(node)).copied().unwrap_or(now));
            self.unneeded.insert(name(node).into(), since);
            let wait = if meta::node_ready(node) { settings.unneeded_time } else { settings.unready_time };
            round.report.push(format!("node {} is not needed, and goes after {wait:?} of that", name(node)));
            let due = now.since(since) >= wait && self.grown.is_none_or(|at| now.since(at) >= settings.delay_after_add);
            if due && leaving < AT_ONCE && (taken.is_empty() || !draining) {
                (leaving, draining) = (leaving + 1, draining || !taken.is_empty());
                round.steps.push(Step::Taint(node.clone()));
            }
            hosts.extend(taken);
        }
    }
}
