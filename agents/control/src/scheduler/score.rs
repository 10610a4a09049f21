//! Scores feasible nodes with kube-scheduler's formulas and weights. As upstream, scores are
//! combined and compared as integers.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_machinery::hash::fnv64;

use super::affinity;
use super::affinity::NamespaceLabels;
use super::devices::PodClaims;
use super::filter::count_untolerated_soft_taints;
use super::snapshot::{NodeInfo, Snapshot};
use crate::resources::{Resources, requests, requests_for_scoring};
use crate::selector;

/// The maximum score of one plugin.
const MAX_NODE_SCORE: i64 = 100;
const SCORED_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Returns `part * 100 / whole`, or 0 if `whole` is not positive or `part` exceeds it.
fn percent(part: i64, whole: i64) -> i64 {
    if whole <= 0 || part > whole {
        0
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

/// Returns `requested * 100 / allocatable`, or 0 if `requested` exceeds `allocatable`.
pub fn most_allocated(allocatable: i64, requested: i64) -> i64 {
    percent(requested, allocatable)
}

/// Scores how evenly resources are used: 100 minus the standard deviation of their requested
/// fractions, in percent. Each pair is `(allocatable, requested)`.
#[allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    reason = "fractions between 0 and 1, as kube-scheduler computes them"
)]
pub fn balanced_allocation(fractions: &[(i64, i64)]) -> i64 {
    let ratios: Vec<f64> = fractions
        .iter()
        .filter(|(allocatable, _)| *allocatable > 0)
        .map(|(allocatable, requested)| (*requested as f64 / *allocatable as f64).min(1.0))
        .collect();
    let std = match ratios.as_slice() {
        [] | [_] => 0.0,
        [a, b] => (a - b).abs() / 2.0,
        values => {
            let mean = values.iter().sum::<f64>() / values.len() as f64;
            (values.iter().map(|x| (x - mean) * (x - mean)).sum::<f64>() / values.len() as f64)
                .sqrt()
        }
    };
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
fn least_allocated_score(pod: &Resources, info: &NodeInfo) -> i64 {
    let resources = SCORED_RESOURCES
        .into_iter()
        .filter(|name| info.allocatable.get(name) > 0);
    let scores: Vec<i64> = resources
        .map(|name| {
            least_allocated(
                info.allocatable.get(name),
                info.scoring_requests
                    .get(name)
                    .saturating_add(pod.get(name)),
            )
        })
        .collect();
    scores.iter().sum::<i64>() / i64::try_from(scores.len().max(1)).unwrap_or(1)
}

/// Scores a node like `NodeResourcesBalancedAllocation`: 75 if the pod does not change the node's
/// balance, and up to 100 if it improves it. `pod` holds the pod's actual requests.
fn balance_score(pod: &Resources, info: &NodeInfo) -> i64 {
    if SCORED_RESOURCES.iter().all(|name| pod.get(name) == 0) {
        return 0;
    }
    let before = balanced_allocation(
        &SCORED_RESOURCES.map(|name| (info.allocatable.get(name), info.requested.get(name))),
    );
    let after = balanced_allocation(&SCORED_RESOURCES.map(|name| {
        (
            info.allocatable.get(name),
            info.requested.get(name).saturating_add(pod.get(name)),
        )
    }));
    MAX_NODE_SCORE / 2 + (MAX_NODE_SCORE / 2 + after - before) / 2
}

fn node_affinity_score(pod: &Pod, node: &Node) -> i64 {
    let affinity = pod
        .spec
        .as_ref()
        .and_then(|s| s.affinity.as_ref())
        .and_then(|a| a.node_affinity.as_ref());
    let terms = affinity
        .and_then(|a| {
            a.preferred_during_scheduling_ignored_during_execution
                .as_deref()
        })
        .unwrap_or_default();
    terms
        .iter()
        .filter(|t| selector::matches_node_term(&t.preference, node))
        .map(|t| i64::from(t.weight))
        .sum()
}

/// Returns the weighted sum of all plugin scores for each feasible node, in the same order.
pub fn score_nodes(
    pod: &Pod,
    feasible: &[(&str, &NodeInfo, &Node)],
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> Vec<i64> {
    let with_defaults = requests_for_scoring(pod);
    let actual = requests(pod);
    let mut total: Vec<i64> = feasible
        .iter()
        .map(|(_, info, _)| {
            least_allocated_score(&with_defaults, info) + balance_score(&actual, info)
        })
        .collect();
    let mut add = |weight: i64, part: Vec<i64>| {
        total
            .iter_mut()
            .zip(part)
            .for_each(|(t, p)| *t += weight * p)
    };

    let mut taints: Vec<i64> = feasible
        .iter()
        .map(|(_, _, node)| count_untolerated_soft_taints(pod, node))
        .collect();
    normalize(&mut taints, true);
    add(3, taints);

    let mut affinity: Vec<i64> = feasible
        .iter()
        .map(|(_, _, node)| node_affinity_score(pod, node))
        .collect();
    normalize(&mut affinity, false);
    add(2, affinity);

    add(
        1,
        snapshot.images.scores(
            pod,
            feasible.iter().map(|(name, _, _)| *name),
            snapshot.node_count(),
        ),
    );

    let weights = affinity::preferred_weights(pod, snapshot, namespaces);
    if !weights.is_empty() {
        add(
            2,
            normalize_min_max(
                &feasible
                    .iter()
                    .map(|(_, _, node)| affinity::preferred_score(&weights, node))
                    .collect::<Vec<_>>(),
            ),
        );
    }
    let mut soft = affinity::spread_constraints(pod, snapshot, false);
    soft.extend(affinity::default_spread_constraints(
        pod, snapshot, feasible,
    ));
    if !soft.is_empty() {
        add(2, spread_scores(&soft, feasible));
    }
    if let Some(scores) = device_scores(pod, feasible, snapshot) {
        add(2, scores);
    }
    total
}

/// Scores nodes like `DynamicResources`, or returns `None` if the pod has no preference.
fn device_scores(
    pod: &Pod,
    feasible: &[(&str, &NodeInfo, &Node)],
    snapshot: &Snapshot,
) -> Option<Vec<i64>> {
    pod.spec.as_ref()?.resource_claims.as_ref()?;
    let nodes = feasible.iter().map(|(_, _, node)| *node);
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

fn spread_scores(
    constraints: &[affinity::SpreadConstraint],
    feasible: &[(&str, &NodeInfo, &Node)],
) -> Vec<i64> {
    let raw_score = |node: &Node| {
        let per_constraint: Vec<f64> = constraints
            .iter()
            .filter_map(|c| c.raw_score(node))
            .collect();
        #[allow(clippy::cast_possible_truncation, reason = "a sum of pod counts")]
        (!per_constraint.is_empty()).then(|| per_constraint.iter().sum::<f64>().round() as i64)
    };
    let raw_scores: Vec<Option<i64>> = feasible
        .iter()
        .map(|(_, _, node)| raw_score(node))
        .collect();
    let min = raw_scores.iter().flatten().copied().min().unwrap_or(0);
    let max = raw_scores.iter().flatten().copied().max().unwrap_or(0);
    raw_scores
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
pub fn select_node<'a>(
    pod_uid: &str,
    feasible: &[(&'a str, &NodeInfo, &Node)],
    scores: &[i64],
) -> Option<(&'a str, i64)> {
    let hash = |node: &str| fnv64(format!("{pod_uid}/{node}").as_bytes());
    let ranked = feasible
        .iter()
        .zip(scores)
        .map(|((name, _, _), score)| (*score, hash(name), *name));
    ranked.max().map(|(score, _, name)| (name, score))
}

/// Returns the scores by node name, for explanations.
pub fn scores_by_node(
    feasible: &[(&str, &NodeInfo, &Node)],
    scores: &[i64],
) -> BTreeMap<String, i64> {
    feasible
        .iter()
        .zip(scores)
        .map(|((name, _, _), score)| ((*name).to_owned(), *score))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: i64 = 1 << 30;

    #[test]
    fn allocation_vectors() {
        assert_eq!(least_allocated(4000, 1500), 62);
        assert_eq!(least_allocated(8 * GIB, 3 * GIB), 62);
        assert_eq!(most_allocated(4000, 1500), 37);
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
        let amounts = |cpu, memory| {
            let mut resources = Resources::default();
            resources.set("cpu", cpu);
            resources.set("memory", memory);
            resources
        };
        let node = NodeInfo {
            allocatable: amounts(1000, 1000),
            requested: amounts(500, 0),
            ..NodeInfo::default()
        };
        assert_eq!(balance_score(&amounts(0, 500), &node), 87);
        assert_eq!(balance_score(&amounts(250, 250), &node), 75);
        assert_eq!(balance_score(&amounts(500, 0), &node), 62);
        assert_eq!(
            balance_score(&amounts(0, 0), &node),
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
