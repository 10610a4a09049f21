//! Selects preemption victims on one node (kube-scheduler's `SelectVictimsOnNode`).
//!
//! All lower-priority pods are removed, and then as many as possible are reprieved: first those
//! whose deletion would violate a PDB, then the most important.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::object::ObjectKey;

use super::affinity_class::NamespaceLabels;
use super::filter::PreparedPod;
use super::snapshot::{AssignedPod, Footprint, NodeInfo, Snapshot};
use crate::packed::PodSummary;
use crate::pending::priority;
use crate::store::Store;
use crate::{meta, selector};

/// A pod that may be preempted.
#[derive(Clone, Debug)]
pub(super) struct Victim {
    pub(super) key: ObjectKey,
    pub(super) summary: Arc<PodSummary>,
    footprint: Arc<Footprint>,
    /// Whether deleting the pod would violate a PDB.
    pub(super) violates_pdb: bool,
}

impl Victim {
    /// Returns a sort key that puts the most important pod first.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.summary.priority), self.summary.start_time_ms)
    }
}

/// Returns the victims on a node, or none if preemption would not make the pod fit. Leaves the
/// snapshot unchanged.
pub(super) fn select_on_node(
    node: &str,
    prepared: &PreparedPod<'_>,
    snapshot: &mut Snapshot,
    namespaces: &NamespaceLabels,
    pdbs: &Store<PodDisruptionBudget>,
) -> Vec<Victim> {
    if snapshot
        .node(node)
        .is_none_or(|info| prepared.is_rejected_by_node_itself(info, snapshot))
    {
        return Vec::new();
    }
    let candidates = lower_priority_pods(node, priority(prepared.pod), snapshot, pdbs);
    if candidates.is_empty() {
        candidates
    } else if prepared.competes_only_for_resources() {
        select_by_requests(node, candidates, prepared, snapshot)
    } else {
        select_by_simulation(node, candidates, prepared, snapshot, namespaces)
    }
}

/// Returns the node's pods with a priority below `threshold`, in the order in which they are
/// reprieved.
fn lower_priority_pods(
    node: &str,
    threshold: i32,
    snapshot: &Snapshot,
    pdbs: &Store<PodDisruptionBudget>,
) -> Vec<Victim> {
    let victim = |assigned: &AssignedPod| Victim {
        key: assigned.key(),
        summary: assigned.pod.summary.clone(),
        footprint: assigned.footprint.clone(),
        violates_pdb: false,
    };
    let mut candidates: Vec<Victim> = snapshot
        .node(node)
        .into_iter()
        .flat_map(|info| snapshot.pods_on(info))
        .filter(|assigned| assigned.pod.summary.priority < threshold)
        .map(victim)
        .collect();
    candidates.sort_by_key(Victim::rank);
    let mut remaining: BTreeMap<ObjectKey, i32> = BTreeMap::new();
    for Victim {
        key,
        summary,
        violates_pdb,
        ..
    } in &mut candidates
    {
        for pdb in pdbs.in_namespace(&key.namespace) {
            let selector = pdb
                .spec
                .as_ref()
                .and_then(|s| s.selector.as_ref())
                .filter(|s| !selector::is_everything(s));
            let status = pdb.status.as_ref();
            let already_disrupted = status
                .and_then(|s| s.disrupted_pods.as_ref())
                .is_some_and(|pods| pods.contains_key(&key.name));
            if !already_disrupted && selector.is_some_and(|s| summary.matches(s)) {
                let remaining = remaining
                    .entry(meta::key(&pdb.metadata))
                    .or_insert(status.and_then(|s| s.disruptions_allowed).unwrap_or(0));
                *remaining -= 1;
                *violates_pdb |= *remaining < 0;
            }
        }
    }
    candidates.sort_by_key(|victim| !victim.violates_pdb);
    candidates
}

/// The fast path for a pod that competes only for resources, as most do. It compares requests and
/// does not modify the snapshot.
fn select_by_requests(
    node: &str,
    mut candidates: Vec<Victim>,
    prepared: &PreparedPod<'_>,
    snapshot: &Snapshot,
) -> Vec<Victim> {
    let Some(info) = snapshot.node(node) else {
        return Vec::new();
    };
    let request_of = |victim: &Victim, name: &str| match name {
        "pods" => 1,
        _ => victim.footprint.requests.get(name),
    };
    let free_without_candidates = |name| {
        candidates
            .iter()
            .map(|victim| request_of(victim, name))
            .fold(info.free(name), i64::saturating_add)
    };
    let mut spare: Vec<(&str, i64)> = prepared
        .effective_requests(info)
        .map(|(name, requested)| {
            (
                name,
                free_without_candidates(name).saturating_sub(requested),
            )
        })
        .collect();
    if spare.iter().any(|(_, spare)| *spare < 0) {
        return Vec::new();
    }
    candidates.retain(|victim| {
        let is_reprieved = spare
            .iter()
            .all(|(name, spare)| request_of(victim, name) <= *spare);
        spare
            .iter_mut()
            .filter(|_| is_reprieved)
            .for_each(|(name, spare)| *spare -= request_of(victim, name));
        !is_reprieved
    });
    candidates
}

/// The general path: removes the candidates from the snapshot, and reruns the filters as each one
/// is added back.
fn select_by_simulation(
    node: &str,
    candidates: Vec<Victim>,
    prepared: &PreparedPod<'_>,
    snapshot: &mut Snapshot,
    namespaces: &NamespaceLabels,
) -> Vec<Victim> {
    let fits = |snapshot: &Snapshot| {
        let prepared = PreparedPod::with_matcher(prepared.matcher, snapshot, namespaces);
        let passes_filters = |info: &NodeInfo| prepared.fits(info, snapshot);
        snapshot.node(node).is_some_and(passes_filters)
    };
    let removed: Vec<_> = candidates
        .into_iter()
        .filter_map(|victim| Some((snapshot.assigned_pod(&victim.key)?.clone(), victim)))
        .collect();
    removed
        .iter()
        .for_each(|(_, victim)| snapshot.remove_pod(&victim.key));
    let fits_without_all = fits(snapshot);
    let mut victims = Vec::new();
    for (assigned, victim) in removed {
        snapshot.assign(assigned.clone(), node);
        if fits_without_all && !fits(snapshot) {
            snapshot.remove_pod(&victim.key);
            victims.push((assigned, victim));
        }
    }
    victims
        .iter()
        .for_each(|(assigned, _)| snapshot.assign(assigned.clone(), node));
    victims.into_iter().map(|(_, victim)| victim).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use proptest::prelude::*;
    use serde_json::{from_value, json};

    use super::*;

    fn pod(name: usize, (priority, cpu, memory): (i32, u8, u8), node: &str) -> Arc<Pod> {
        let requests = json!({"cpu": cpu.to_string(), "memory": memory.to_string()});
        let spec = json!({
            "nodeName": node,
            "priority": priority,
            "containers": [{ "name": "c", "resources": { "requests": requests } }],
        });
        Arc::new(
            from_value(
                json!({"metadata": {"name": name.to_string(), "namespace": "d"}, "spec": spec}),
            )
            .unwrap(),
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn selection_by_requests_matches_simulation(
            existing in prop::collection::vec((0..4, 0..4_u8, 0..4_u8), 0..8),
            preemptor in (0..5, 0..9_u8, 0..9_u8)
        ) {
            let mut snapshot = Snapshot::new();
            let namespaces = NamespaceLabels::new();
            let node = json!({
                "metadata": { "name": "n" },
                "status": { "allocatable": { "cpu": "8", "memory": "8", "pods": "6" } },
            });
            snapshot.upsert_node(Arc::new(from_value(node).unwrap()));
            existing
                .into_iter()
                .enumerate()
                .for_each(|(name, spec)| snapshot.upsert_pod(pod(name, spec, "n")));
            let new = pod(99, preemptor, "");
            let prepared = PreparedPod::new(&new, &snapshot, &namespaces);
            let candidates = lower_priority_pods("n", preemptor.0, &snapshot, &Store::default());
            let keys = |victims: Vec<Victim>| {
                victims
                    .into_iter()
                    .map(|victim| victim.key)
                    .collect::<Vec<_>>()
            };
            let simulated = keys(select_by_simulation(
                "n",
                candidates.clone(),
                &prepared,
                &mut snapshot,
                &namespaces,
            ));
            prop_assert_eq!(
                keys(select_by_requests("n", candidates, &prepared, &snapshot)),
                simulated
            );
        }
    }
}
