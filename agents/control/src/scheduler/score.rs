//! Scores feasible nodes with kube-scheduler's formulas and weights. As upstream, scores are
//! combined and compared as integers.

use k8s_openapi::api::core::v1::Pod;
use kontiki_machinery::hash::Fnv64;

use super::affinity_class::NamespaceLabels;
use super::devices::PodClaims;
use super::filter::PreparedPod;
use super::snapshot::node_match::NodeMatch;
use super::snapshot::{CpuMemory, NodeInfo, Snapshot, Utilization, cpu_memory};
use super::{affinity, image_locality, spread};
use crate::resources::requests_for_scoring;

/// The maximum score of one plugin.
const MAX_NODE_SCORE: i64 = 100;

/// Returns `part * 100 / whole`, or 0 if `whole` is not positive or `part` exceeds it.
fn percent(part: i64, whole: i64) -> i64 {
    if whole <= 0 || part > whole {
        0
    } else if let Some(scaled) = part.checked_mul(MAX_NODE_SCORE) {
        scaled / whole
    } else {
        i64::try_from(i128::from(part) * i128::from(MAX_NODE_SCORE) / i128::from(whole))
            .unwrap_or(0)
    }
}

/// Returns `(allocatable - requested) * 100 / allocatable`, or 0 if `requested` exceeds
/// `allocatable`.
pub fn least_allocated(allocatable: i64, requested: i64) -> i64 {
    if requested > allocatable {
        0
    } else {
        percent(allocatable - requested, allocatable)
    }
}

/// Scores how evenly two resources are used: 100 minus the standard deviation of their requested
/// fractions, in percent. Each pair is `(allocatable, requested)`.
#[allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "fractions between 0 and 1, as kube-scheduler computes them"
)]
pub fn balanced_allocation(fractions: &[(i64, i64); 2]) -> i64 {
    if fractions.iter().any(|(allocatable, _)| *allocatable <= 0) {
        return MAX_NODE_SCORE;
    }
    let ratio =
        |(allocatable, requested): (i64, i64)| (requested as f64 / allocatable as f64).min(1.0);
    let std = (ratio(fractions[0]) - ratio(fractions[1])).abs() / 2.0;
    ((1.0 - std) * MAX_NODE_SCORE as f64) as i64
}

/// Scales scores to `100 * score / max`, or to 100 minus that if `reverse` is true. If all scores
/// are 0, the reversed scores are all 100.
pub fn normalize(scores: &mut [i64], reverse: bool) {
    let max = scores.iter().copied().max().unwrap_or(0);
    for s in scores {
        *s = match (max, reverse) {
            (0, true) => MAX_NODE_SCORE,
            (0, false) => 0,
            (_, false) => MAX_NODE_SCORE * *s / max,
            (_, true) => MAX_NODE_SCORE - MAX_NODE_SCORE * *s / max,
        };
    }
}

/// Scores a node like `NodeResourcesFit` with the `LeastAllocated` strategy. `pod` holds the pod's
/// requests with the scoring defaults.
fn least_allocated_score(pod: CpuMemory, node: &Utilization) -> i64 {
    let score = |resource: usize| {
        let requested = node.scoring_requests[resource].saturating_add(pod[resource]);
        least_allocated(node.allocatable[resource], requested)
    };
    // A resource that the node lacks scores 0, and does not count for the mean.
    let sum = score(0) + score(1);
    let has_both = node.allocatable.iter().all(|amount| *amount > 0);
    if has_both { sum / 2 } else { sum }
}

/// Scores a node like `NodeResourcesBalancedAllocation`: 75 if the pod does not change the node's
/// balance, and up to 100 if it improves it. `pod` holds the pod's actual requests.
fn balance_score(pod: CpuMemory, node: &Utilization) -> i64 {
    if pod == [0, 0] {
        return 0;
    }
    let balance_with = |added: CpuMemory| {
        let fraction = |resource: usize| {
            let requested = node.requested[resource].saturating_add(added[resource]);
            (node.allocatable[resource], requested)
        };
        balanced_allocation(&[fraction(0), fraction(1)])
    };
    MAX_NODE_SCORE / 2 + (MAX_NODE_SCORE / 2 + balance_with(pod) - balance_with([0, 0])) / 2
}

/// Returns the weighted sum of all plugin scores for each feasible node, in the same order.
pub(super) fn score_nodes(
    prepared: &PreparedPod<'_>,
    feasible: &[&NodeInfo],
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> Vec<i64> {
    let pod = prepared.pod;
    let with_defaults = cpu_memory(&requests_for_scoring(pod));
    let mut total: Vec<i64> = feasible
        .iter()
        .map(|info| {
            least_allocated_score(with_defaults, &info.utilization)
                + balance_score(prepared.cpu_memory, &info.utilization)
        })
        .collect();
    let mut add = |weight: i64, part: Vec<i64>| {
        total
            .iter_mut()
            .zip(part)
            .for_each(|(t, p)| *t += weight * p)
    };

    let matches: Vec<NodeMatch> = feasible.iter().map(|n| prepared.matcher.get(n)).collect();
    let mut taints: Vec<i64> = matches.iter().map(|m| m.soft_taints.into()).collect();
    normalize(&mut taints, true);
    add(3, taints);

    let mut affinity: Vec<i64> = matches.iter().map(|m| m.affinity_weight.into()).collect();
    normalize(&mut affinity, false);
    add(2, affinity);

    if let Some(scores) = image_locality::scores(pod, feasible, snapshot) {
        add(1, scores);
    }
    let weights = affinity::preferred_weights(&prepared.class, snapshot, namespaces);
    if !weights.is_empty() {
        let sums: Vec<i64> = feasible.iter().map(|info| weights.total(info)).collect();
        add(2, normalize_min_max(&sums));
    }
    let costs = spread::costs(prepared.matcher, &prepared.class, feasible, snapshot);
    add(2, normalize_spread_costs(&costs));
    if let Some(scores) = device_scores(pod, feasible, snapshot) {
        add(2, scores);
    }
    if !prepared.volumes.unbound_pvcs.is_empty() {
        let score = |info: &&NodeInfo| storage_score(prepared, info, snapshot).unwrap_or(0);
        add(1, feasible.iter().map(score).collect());
    }
    total
}

/// Scores a node like `VolumeBinding`: the percentage of storage that the pod's unbound PVCs leave
/// free, averaged over their classes. Returns `None` if the node's storage is unknown.
fn storage_score(prepared: &PreparedPod<'_>, info: &NodeInfo, snapshot: &Snapshot) -> Option<i64> {
    let classes = prepared
        .volumes
        .utilization_by_class(info.node.as_ref()?, &snapshot.storage);
    let sum: i64 = classes
        .values()
        .filter(|(available, requested)| requested < available)
        .map(|(available, requested)| MAX_NODE_SCORE - percent(*requested, *available))
        .sum();
    let count = i64::try_from(classes.len()).ok()?;
    (sum + count / 2).checked_div(count)
}

/// Scores nodes like `DynamicResources`, or returns `None` if the pod has no preference.
fn device_scores(pod: &Pod, feasible: &[&NodeInfo], snapshot: &Snapshot) -> Option<Vec<i64>> {
    pod.spec.as_ref()?.resource_claims.as_ref()?;
    let nodes = feasible.iter().filter_map(|info| info.node.as_deref());
    let claims = PodClaims::new(pod, &snapshot.devices);
    let mut scores = claims.preference_scores(nodes, &snapshot.devices)?;
    normalize(&mut scores, false);
    Some(scores)
}

/// Maps scores linearly so that the lowest becomes 0 and the highest 100.
fn normalize_min_max(scores: &[i64]) -> Vec<i64> {
    let min = scores.iter().copied().min().unwrap_or(0);
    let max = scores.iter().copied().max().unwrap_or(0);
    scores
        .iter()
        .map(|s| {
            if max == min {
                0
            } else {
                MAX_NODE_SCORE * (s - min) / (max - min)
            }
        })
        .collect()
}

/// Gives the lowest cost 100, and a node without a cost 0.
fn normalize_spread_costs(costs: &[Option<i64>]) -> Vec<i64> {
    let min = costs.iter().flatten().copied().min().unwrap_or(0);
    let max = costs.iter().flatten().copied().max().unwrap_or(0);
    costs
        .iter()
        .map(|r| {
            r.map_or(0, |r| {
                if max == 0 {
                    MAX_NODE_SCORE
                } else {
                    MAX_NODE_SCORE * (max + min - r) / max
                }
            })
        })
        .collect()
}

/// Returns the node with the highest score. Ties are broken by a hash of the pod's UID and the
/// node's name, which is deterministic but does not always favour the first node.
pub(super) fn select_node<'a>(
    pod_uid: &str,
    feasible: &[&'a NodeInfo],
    scores: &[i64],
) -> Option<(&'a str, i64)> {
    let highest = scores.iter().copied().max()?;
    let prefix = Fnv64::new().chain(pod_uid).chain("/");
    let best = feasible.iter().zip(scores).filter(|(_, s)| **s == highest);
    let ranked = best.map(|(info, _)| (prefix.chain(&*info.name).finish(), &*info.name));
    ranked.max().map(|(_, name)| (name, highest))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: i64 = 1 << 30;

    #[test]
    fn allocation_vectors() {
        assert_eq!(least_allocated(4000, 1500), 62);
        assert_eq!(least_allocated(8 * GIB, 3 * GIB), 62);
        assert_eq!(least_allocated(4000, 6000), 0);
        assert_eq!(
            balanced_allocation(&[(4000, 1500), (8 * GIB, 3 * GIB)]),
            100
        );
        assert_eq!(balanced_allocation(&[(1000, 1000), (1000, 0)]), 50);
        assert_eq!(
            balanced_allocation(&[(1000, 3000), (1000, 1000)]),
            100,
            "a fraction is at most 1"
        );
    }

    #[test]
    fn balance_score_reflects_change_in_balance() {
        let node = Utilization {
            allocatable: [1000, 1000],
            requested: [500, 0],
            ..Utilization::default()
        };
        assert_eq!(balance_score([0, 500], &node), 87);
        assert_eq!(balance_score([250, 250], &node), 75);
        assert_eq!(balance_score([500, 0], &node), 62);
        assert_eq!(
            balance_score([0, 0], &node),
            0,
            "a pod without requests is not scored"
        );
    }

    #[test]
    fn normalization_vectors() {
        let run = |mut s: Vec<i64>, reverse| {
            normalize(&mut s, reverse);
            s
        };
        assert_eq!(run(vec![2, 4], true), [50, 0]);
        assert_eq!(run(vec![0, 0], true), [100, 100]);
        assert_eq!(run(vec![5, 10, 0], false), [50, 100, 0]);
        assert_eq!(run(vec![0, 0], false), [0, 0]);
        assert_eq!(normalize_min_max(&[-3, 0, 3]), [0, 50, 100]);
    }
}
