//! Who must leave a node so that a pod can come: all that are less important go, and as many as possible come back, those that a disruption
//! budget protects first, then the most important.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::object::ObjectKey;

use super::affinity::NamespaceLabels;
use super::filter::Prepared;
use super::pending::priority;
use super::snapshot::{NodeInfo, Snapshot};
use crate::packed::Brief;
use crate::store::Store;
use crate::{meta, selector};

/// A pod that may have to go.
#[derive(Clone, Debug)]
pub(super) struct Victim {
    pub(super) key: ObjectKey,
    pub(super) brief: Arc<Brief>,
    /// Its going would break a budget.
    pub(super) guarded: bool,
}

impl Victim {
    /// The most important is the least.
    pub(super) fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.brief.priority), self.brief.started)
    }
}

/// Those of a node; none if that does not help. The snapshot is as before afterwards.
pub(super) fn on(
    node: &str,
    prepared: &Prepared<'_>,
    snapshot: &mut Snapshot,
    namespaces: &NamespaceLabels,
    budgets: &Store<PodDisruptionBudget>,
) -> Vec<Victim> {
    if snapshot.node(node).and_then(|info| info.node.as_ref()).is_none_or(|node| prepared.is_shut_out(node, snapshot)) {
        return Vec::new();
    }
    let lower = lower(node, priority(prepared.pod), snapshot, budgets);
    if lower.is_empty() {
        lower
    } else if prepared.needs_only_room() {
        by_sums(node, lower, prepared, snapshot)
    } else {
        by_trial(node, lower, prepared, snapshot, namespaces)
    }
}

/// The pods below a priority, in the order in which they come back.
fn lower(node: &str, than: i32, snapshot: &Snapshot, budgets: &Store<PodDisruptionBudget>) -> Vec<Victim> {
    let victim = |key: &ObjectKey| {
        let placed = snapshot.placed(key).filter(|placed| placed.pod.brief.priority < than)?;
        Some(Victim { key: key.clone(), brief: placed.pod.brief.clone(), guarded: false })
    };
    let mut lower: Vec<Victim> = snapshot.node(node).into_iter().flat_map(|info| &info.pods).filter_map(victim).collect();
    lower.sort_by_key(Victim::rank);
    let mut left: BTreeMap<ObjectKey, i32> = BTreeMap::new();
    for Victim { key, brief, guarded } in &mut lower {
        for budget in budgets.in_namespace(&key.namespace) {
            let selector = budget.spec.as_ref().and_then(|s| s.selector.as_ref()).filter(|s| !selector::is_everything(s));
            let status = budget.status.as_ref();
            let counted = status.and_then(|s| s.disrupted_pods.as_ref()).is_some_and(|pods| pods.contains_key(&key.name));
            if !counted && selector.is_some_and(|s| brief.matches(s)) {
                let left = left.entry(meta::key(&budget.metadata)).or_insert(status.and_then(|s| s.disruptions_allowed).unwrap_or(0));
                *left -= 1;
                *guarded |= *left < 0;
            }
        }
    }
    lower.sort_by_key(|victim| !victim.guarded);
    lower
}

/// For a pod that needs only room, which most do: nobody has to be taken out to see.
fn by_sums(node: &str, mut lower: Vec<Victim>, prepared: &Prepared<'_>, snapshot: &Snapshot) -> Vec<Victim> {
    let Some(info) = snapshot.node(node) else { return Vec::new() };
    let takes = |victim: &Victim, name: &str| match name {
        "pods" => 1,
        _ => snapshot.placed(&victim.key).map_or(0, |placed| placed.requests.get(name)),
    };
    let without_them = |name| lower.iter().map(|victim| takes(victim, name)).fold(info.free(name), i64::saturating_add);
    let mut spare: Vec<(&str, i64)> = prepared.wanted().map(|(name, wanted)| (name, without_them(name).saturating_sub(wanted))).collect();
    if spare.iter().any(|(_, spare)| *spare < 0) {
        return Vec::new();
    }
    lower.retain(|victim| {
        let stays = spare.iter().all(|(name, spare)| takes(victim, name) <= *spare);
        spare.iter_mut().filter(|_| stays).for_each(|(name, spare)| *spare -= takes(victim, name));
        !stays
    });
    lower
}

fn by_trial(node: &str, lower: Vec<Victim>, prepared: &Prepared<'_>, snapshot: &mut Snapshot, namespaces: &NamespaceLabels) -> Vec<Victim> {
    let fits = |snapshot: &Snapshot| {
        let takes = |info: &NodeInfo| Some(Prepared::of(prepared.pod, snapshot, namespaces).fits(info, info.node.as_ref()?, snapshot));
        snapshot.node(node).and_then(takes) == Some(true)
    };
    let out: Vec<_> = lower.into_iter().filter_map(|victim| Some((snapshot.placed(&victim.key)?.clone(), victim))).collect();
    out.iter().for_each(|(_, victim)| snapshot.remove_pod(&victim.key));
    let (helps, mut gone) = (fits(snapshot), Vec::new());
    for (placed, victim) in out {
        snapshot.put(victim.key.clone(), placed.clone());
        if helps && !fits(snapshot) {
            snapshot.remove_pod(&victim.key);
            gone.push((placed, victim));
        }
    }
    gone.iter().for_each(|(placed, victim)| snapshot.put(victim.key.clone(), placed.clone()));
    gone.into_iter().map(|(_, victim)| victim).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use proptest::prelude::*;
    use serde_json::{from_value, json};

    use super::*;

    fn pod(name: usize, (priority, cpu, memory): (i32, u8, u8), node: &str) -> Arc<Pod> {
        let requests = json!({"cpu": cpu.to_string(), "memory": memory.to_string()});
        let spec = json!({"nodeName": node, "priority": priority, "containers": [{"name": "c", "resources": {"requests": requests}}]});
        Arc::new(from_value(json!({"metadata": {"name": name.to_string(), "namespace": "d"}, "spec": spec})).unwrap())
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn sums_find_whom_the_filters_find(there in prop::collection::vec((0..4, 0..4_u8, 0..4_u8), 0..8), asks in (0..5, 0..9_u8, 0..9_u8)) {
            let (mut snapshot, namespaces) = (Snapshot::new(), NamespaceLabels::new());
            let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "8", "memory": "8", "pods": "6"}}});
            snapshot.upsert_node(Arc::new(from_value(node).unwrap()));
            there.into_iter().enumerate().for_each(|(name, its)| snapshot.upsert_pod(pod(name, its, "n")));
            let new = pod(99, asks, "");
            let (prepared, lower) = (Prepared::of(&new, &snapshot, &namespaces), lower("n", asks.0, &snapshot, &Store::default()));
            let keys = |victims: Vec<Victim>| victims.into_iter().map(|victim| victim.key).collect::<Vec<_>>();
            let tried = keys(by_trial("n", lower.clone(), &prepared, &mut snapshot, &namespaces));
            prop_assert_eq!(keys(by_sums("n", lower, &prepared, &snapshot)), tried);
        }
    }
}
