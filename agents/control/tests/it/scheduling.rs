//! Tests of the scheduler: unschedulable messages, filters and scoring, and the property that no
//! node is overcommitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::WallMs;
use kontiki_control::Action;
use kontiki_control::scheduler::{
    Decision, Snapshot, Unschedulable, explain, is_pending, num_feasible_nodes_to_find, schedule,
    unscheduled_condition,
};
use proptest::prelude::*;
use serde_json::{Value, json};

pub(crate) fn node(name: &str, cpu: &str, overrides: Value) -> Arc<Node> {
    let mut n = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
        "status": { "allocatable": { "cpu": cpu, "memory": "8Gi", "pods": "110" } },
    });
    merge(&mut n, overrides);
    Arc::new(serde_json::from_value(n).unwrap())
}

pub(crate) fn pod(name: &str, cpu: &str, overrides: Value) -> Arc<Pod> {
    let mut p = json!({
        "metadata": { "name": name, "namespace": "d", "uid": name },
        "spec": {
            "containers": [{
                "name": "c",
                "resources": { "requests": { "cpu": cpu, "memory": "1Gi" } },
            }],
        },
    });
    merge(&mut p, overrides);
    Arc::new(serde_json::from_value(p).unwrap())
}

fn merge(target: &mut Value, patch: Value) {
    match patch {
        Value::Object(patch) if target.is_object() => patch
            .into_iter()
            .for_each(|(k, v)| merge(&mut target[k], v)),
        Value::Null => {}
        patch => *target = patch,
    }
}

pub(crate) fn bound_to(p: Arc<Pod>, node: &str) -> Arc<Pod> {
    let mut p = (*p).clone();
    p.spec.as_mut().unwrap().node_name = Some(node.into());
    Arc::new(p)
}

pub(crate) fn snapshot(nodes: &[Arc<Node>], pods: &[Arc<Pod>]) -> Snapshot {
    let mut s = Snapshot::new();
    nodes.iter().for_each(|n| s.upsert_node(n.clone()));
    pods.iter().for_each(|p| s.upsert_pod(p.clone()));
    s
}

fn expect_unschedulable(s: &mut Snapshot, p: &Pod) -> String {
    match schedule(p, s, &BTreeMap::new()) {
        Decision::Unschedulable(reason) => reason.message(),
        Decision::Bind { node, .. } => panic!("bound to {node}"),
    }
}

fn expect_scheduled(s: &mut Snapshot, p: &Pod) -> String {
    match schedule(p, s, &BTreeMap::new()) {
        Decision::Bind { node, .. } => node,
        Decision::Unschedulable(reason) => panic!("{}", reason.message()),
    }
}

#[test]
fn unschedulable_message_extends_kube_scheduler_text_with_numbers() {
    let mut s = snapshot(
        &[node("n1", "2", Value::Null), node("n2", "2", Value::Null)],
        &[bound_to(pod("a", "800m", Value::Null), "n1")],
    );
    assert_eq!(
        expect_unschedulable(&mut s, &pod("p", "3", Value::Null)),
        "0/2 nodes are available: 2 Insufficient cpu. n1: cpu requested 3, free 1200m of \
         2; n2: cpu requested 3, free 2 of 2."
    );
    let tainted =
        json!({ "spec": { "taints": [{ "key": "k", "value": "v", "effect": "NoSchedule" }] } });
    s.upsert_node(node("n2", "2", tainted));
    s.upsert_node(node(
        "n3",
        "2",
        json!({ "spec": { "unschedulable": true } }),
    ));
    let message = expect_unschedulable(&mut s, &pod("p", "3", Value::Null));
    assert!(
        message.starts_with(
            "0/3 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint {k: v}, \
             1 node(s) were unschedulable."
        ),
        "{message}"
    );
    assert_eq!(
        expect_unschedulable(&mut Snapshot::new(), &pod("p", "1", Value::Null)),
        "no nodes available to schedule pods"
    );
}

#[test]
fn explain_suggests_smallest_change() {
    let s = snapshot(
        &[
            node("n1", "2", Value::Null),
            node("n2", "2500m", Value::Null),
        ],
        &[bound_to(pod("a", "800m", Value::Null), "n1")],
    );
    let explanation = explain(&pod("p", "3", Value::Null), &s, &BTreeMap::new());
    assert_eq!(explanation.nodes.len(), 2);
    assert_eq!(
        explanation.smallest_change.unwrap().to_string(),
        "on n2: request at most 2500m cpu, or free or add 500m"
    );
    assert_eq!(
        explain(&pod("p", "1", Value::Null), &s, &BTreeMap::new()).smallest_change,
        None
    );
}

#[test]
fn pod_scheduled_condition_is_written_only_when_reasons_or_generation_change() {
    let unschedulable = |reason: &str, numbers: &str| Unschedulable {
        nodes: 1,
        reasons: [(reason.to_owned(), 1)].into(),
        node_details: vec![("n".into(), numbers.into())],
        ..Unschedulable::default()
    };
    let p = pod("p", "3", json!({ "metadata": { "generation": 4 } }));
    let first = unscheduled_condition(&p, &unschedulable("Insufficient cpu", "free 1"), WallMs(0));
    let Some(Action::Patch {
        patch,
        subresource: "status",
        ..
    }) = first
    else {
        panic!("{first:?}")
    };
    assert_eq!(patch["status"]["conditions"][0]["observedGeneration"], 4);
    let mut written = json!(&*p);
    merge(&mut written, json!({ "status": patch["status"] }));
    let mut written: Pod = serde_json::from_value(written).unwrap();
    assert_eq!(
        unscheduled_condition(
            &written,
            &unschedulable("Insufficient cpu", "free 2"),
            WallMs(5_000)
        ),
        None
    );

    let other = unscheduled_condition(&written, &unschedulable("Too many pods", ""), WallMs(5_000));
    let Some(Action::Patch { patch, .. }) = other else {
        panic!("{other:?}")
    };
    assert_eq!(
        patch["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:00:00Z",
        "the condition's status did not change"
    );
    assert_eq!(patch["status"]["conditions"].as_array().unwrap().len(), 1);

    written.metadata.generation = Some(5);
    assert!(
        unscheduled_condition(
            &written,
            &unschedulable("Insufficient cpu", "free 1"),
            WallMs(5_000)
        )
        .is_some()
    );
}

#[test]
fn is_pending_accepts_only_pods_for_this_scheduler() {
    assert!(is_pending(&pod("p", "1", Value::Null)));
    for overrides in [
        json!({ "spec": { "schedulerName": "other" } }),
        json!({ "spec": { "schedulingGates": [{ "name": "g" }] } }),
        json!({ "spec": { "nodeName": "n" } }),
        json!({ "metadata": { "deletionTimestamp": "2024-01-01T00:00:00Z" } }),
        json!({ "status": { "phase": "Failed" } }),
    ] {
        assert!(
            !is_pending(&pod("p", "1", overrides.clone())),
            "{overrides}"
        );
    }
}

#[test]
fn node_sample_size_depends_on_cluster_size() {
    for (nodes, expected) in [
        (5, 5),
        (99, 99),
        (100, 100),
        (1000, 420),
        (5000, 500),
        (6000, 300),
        (10_000, 500),
    ] {
        assert_eq!(num_feasible_nodes_to_find(nodes), expected, "{nodes}");
    }
}

#[test]
fn filters_reject_host_port_affinity_and_spread_conflicts() {
    let port = json!({
        "spec": {
            "containers": [{ "name": "c", "ports": [{ "containerPort": 80, "hostPort": 80 }] }],
        },
    });
    let mut s = snapshot(
        &[node(
            "n1",
            "4",
            json!({ "metadata": { "labels": { "zone": "a" } } }),
        )],
        &[bound_to(pod("a", "1", port.clone()), "n1")],
    );
    let cases = [
        (
            port,
            "node(s) didn't have free ports for the requested pod ports",
        ),
        (
            json!({ "spec": { "nodeSelector": { "zone": "b" } } }),
            "node(s) didn't match Pod's node affinity/selector",
        ),
        (
            json!({
                "metadata": { "labels": { "x": "y" } },
                "spec": {
                    "affinity": {
                        "podAffinity": {
                            "requiredDuringSchedulingIgnoredDuringExecution": [{
                                "topologyKey": "zone",
                                "labelSelector": { "matchLabels": { "app": "none" } },
                            }],
                        },
                    },
                },
            }),
            "node(s) didn't match pod affinity rules",
        ),
        (
            json!({
                "spec": {
                    "topologySpreadConstraints": [{
                        "maxSkew": 1,
                        "topologyKey": "rack",
                        "whenUnsatisfiable": "DoNotSchedule",
                        "labelSelector": {},
                    }],
                },
            }),
            "node(s) didn't match pod topology spread constraints (missing required label)",
        ),
    ];
    for (overrides, expected) in cases {
        let message = expect_unschedulable(&mut s, &pod("p", "1", overrides));
        assert!(
            message.starts_with(&format!("0/1 nodes are available: 1 {expected}.")),
            "{message}"
        );
    }
}

#[test]
fn anti_affinity_is_symmetric_and_first_pod_satisfies_own_affinity() {
    let zone = |z: &str| json!({ "metadata": { "labels": { "zone": z } } });
    let anti_affinity = |app: &str, avoided_app: &str| {
        let term = json!([{
            "topologyKey": "zone",
            "labelSelector": { "matchLabels": { "app": avoided_app } },
        }]);
        json!({
            "metadata": { "labels": { "app": app } },
            "spec": {
                "affinity": {
                    "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": term },
                },
            },
        })
    };
    let mut s = snapshot(
        &[
            node("a1", "4", zone("a")),
            node("a2", "4", zone("a")),
            node("b1", "4", zone("b")),
        ],
        &[],
    );
    s.upsert_pod(bound_to(pod("w", "1", anti_affinity("web", "db")), "a1"));
    let db = pod(
        "p",
        "1",
        json!({ "metadata": { "labels": { "app": "db" } } }),
    );
    assert_eq!(
        expect_scheduled(&mut s, &db),
        "b1",
        "the scheduled pod's anti-affinity excludes zone a"
    );
    s.upsert_pod(bound_to(db, "b1"));
    assert_eq!(
        expect_scheduled(&mut s, &pod("q", "1", anti_affinity("cache", "web"))),
        "b1",
        "the pod's own anti-affinity excludes zone a"
    );
    let message = expect_unschedulable(&mut s, &pod("q", "1", anti_affinity("db", "db")));
    let expected = "1 node(s) didn't match pod anti-affinity rules, 2 node(s) didn't satisfy \
        existing pods anti-affinity rules";
    assert!(message.contains(expected), "{message}");

    let affinity =
        json!([{ "topologyKey": "zone", "labelSelector": { "matchLabels": { "app": "flock" } } }]);
    let affinity = json!({
        "spec": {
            "affinity": {
                "podAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": affinity },
            },
        },
    });
    let mut self_affine = affinity.clone();
    merge(
        &mut self_affine,
        json!({ "metadata": { "labels": { "app": "flock" } } }),
    );
    let message = expect_unschedulable(&mut s, &pod("stranger", "1", affinity));
    assert!(
        message.contains("3 node(s) didn't match pod affinity rules"),
        "{message}"
    );
    let first = pod("first", "1", self_affine.clone());
    let first_node = expect_scheduled(&mut s, &first);
    s.assume(first, &first_node);
    for i in 0..3 {
        assert_eq!(
            expect_scheduled(&mut s, &pod(&format!("f{i}"), "1", self_affine.clone()))[..1],
            first_node[..1],
            "the other pods must follow the first into its zone"
        );
    }
}

/// Returns a pod patch with required terms of the given kind, `podAffinity` or `podAntiAffinity`.
fn required_affinity(affinity: &str, terms: Value) -> Value {
    json!({
        "spec": {
            "affinity": { affinity: { "requiredDuringSchedulingIgnoredDuringExecution": terms } },
        },
    })
}

fn labelled(labels: Value) -> Value {
    json!({ "metadata": { "labels": labels } })
}

#[test]
fn pod_affinity_needs_one_pod_that_matches_all_terms() {
    let term = |key: &str| {
        json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": { key: "yes" } },
        })
    };
    let mut s = snapshot(
        &[node("n1", "4", Value::Null), node("n2", "4", Value::Null)],
        &[],
    );
    s.upsert_pod(bound_to(
        pod("x", "1", labelled(json!({ "x": "yes" }))),
        "n1",
    ));
    s.upsert_pod(bound_to(
        pod("y", "1", labelled(json!({ "y": "yes" }))),
        "n1",
    ));
    let pending_pod = pod(
        "p",
        "1",
        required_affinity("podAffinity", json!([term("x"), term("y")])),
    );
    let message = expect_unschedulable(&mut s, &pending_pod);
    assert!(
        message.contains("2 node(s) didn't match pod affinity rules"),
        "{message}"
    );
    s.upsert_pod(bound_to(
        pod("both", "1", labelled(json!({ "x": "yes", "y": "yes" }))),
        "n2",
    ));
    assert_eq!(expect_scheduled(&mut s, &pending_pod), "n2");
}

#[test]
fn mismatch_label_keys_separate_tenants() {
    let term = json!([{
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchExpressions": [{ "key": "tenant", "operator": "Exists" }] },
        "mismatchLabelKeys": ["tenant"],
    }]);
    let mut pending_pod = required_affinity("podAntiAffinity", term);
    merge(&mut pending_pod, labelled(json!({ "tenant": "a" })));
    let pending_pod = pod("p", "1", pending_pod);
    let mut s = snapshot(
        &[node("n1", "4", Value::Null), node("n2", "4", Value::Null)],
        &[],
    );
    s.upsert_pod(bound_to(
        pod("other", "1", labelled(json!({ "tenant": "b" }))),
        "n1",
    ));
    s.upsert_pod(bound_to(
        pod("own", "1", labelled(json!({ "tenant": "a" }))),
        "n2",
    ));
    assert_eq!(expect_scheduled(&mut s, &pending_pod), "n2");
    s.upsert_pod(bound_to(
        pod("another", "1", labelled(json!({ "tenant": "c" }))),
        "n2",
    ));
    let message = expect_unschedulable(&mut s, &pending_pod);
    assert!(
        message.contains("2 node(s) didn't match pod anti-affinity rules"),
        "{message}"
    );
}

#[test]
fn relabelling_a_pod_keeps_its_merged_anti_affinity() {
    let merged = json!({ "key": "rev", "operator": "In", "values": ["1"] });
    let term = json!([{
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchExpressions": [merged] },
        "matchLabelKeys": ["rev"],
    }]);
    let mut owner = required_affinity("podAntiAffinity", term);
    merge(&mut owner, labelled(json!({ "rev": "2" })));
    let owner = bound_to(pod("owner", "1", owner), "n1");
    let mut s = snapshot(&[node("n1", "4", Value::Null)], &[owner]);
    let message = expect_unschedulable(&mut s, &pod("p", "1", labelled(json!({ "rev": "1" }))));
    assert!(message.contains("anti-affinity"), "{message}");
}

#[test]
fn topology_spread_with_an_empty_selector_counts_no_pods() {
    let constraint = json!({
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {},
    });
    let spread = json!({ "spec": { "topologySpreadConstraints": [constraint] } });
    let mut s = snapshot(
        &[node("n1", "8", Value::Null), node("n2", "1", Value::Null)],
        &[bound_to(pod("other", "1", Value::Null), "n1")],
    );
    assert_eq!(expect_scheduled(&mut s, &pod("p", "2", spread)), "n1");
}

#[test]
fn default_spreading_ignores_terminating_replicas() {
    let owner = json!({
        "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "r", "controller": true,
    });
    let replica = |name: &str, deleted_at: Option<&str>| {
        let metadata = json!({ "ownerReferences": [owner], "deletionTimestamp": deleted_at });
        pod(name, "1m", json!({ "metadata": metadata }))
    };
    let mut pods = vec![bound_to(replica("running", None), "n2")];
    for name in ["a", "b", "c"] {
        pods.push(bound_to(replica(name, Some("2026-01-01T00:00:00Z")), "n1"));
    }
    let nodes = [node("n1", "64", Value::Null), node("n2", "64", Value::Null)];
    let mut s = snapshot(&nodes, &pods);
    assert_eq!(expect_scheduled(&mut s, &replica("new", None)), "n1");
}

#[test]
fn topology_spread_respects_max_skew_and_min_domains() {
    let labels = |z: &str| json!({ "metadata": { "labels": { "zone": z } } });
    let spread = |min: Option<i32>| {
        json!({
            "metadata": { "labels": { "app": "s" } },
            "spec": {
                "topologySpreadConstraints": [{
                    "maxSkew": 1,
                    "minDomains": min,
                    "topologyKey": "zone",
                    "whenUnsatisfiable": "DoNotSchedule",
                    "labelSelector": { "matchLabels": { "app": "s" } },
                }],
            },
        })
    };
    let nodes = [
        node("na", "64", labels("A")),
        node("nb", "64", labels("B")),
        node("nc", "64", labels("C")),
    ];
    let mut pods = Vec::new();
    for (n, count) in [("na", 3), ("nb", 2), ("nc", 2)] {
        for i in 0..count {
            pods.push(bound_to(
                pod(
                    &format!("{n}{i}"),
                    "1m",
                    json!({ "metadata": { "labels": { "app": "s" } } }),
                ),
                n,
            ));
        }
    }
    let mut s = snapshot(&nodes, &pods);
    assert_ne!(
        expect_scheduled(&mut s, &pod("p", "1m", spread(None))),
        "na"
    );
    let message = expect_unschedulable(&mut s, &pod("p", "1m", spread(Some(4))));
    assert!(
        message.starts_with(
            "0/3 nodes are available: 3 node(s) didn't match pod topology spread constraints."
        ),
        "{message}"
    );
}

#[test]
fn replicas_are_spread_over_hosts_by_default() {
    let owner = json!([{
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "name": "r",
        "uid": "r",
        "controller": true,
    }]);
    let replica = |i: usize| {
        pod(
            &format!("r{i}"),
            "10m",
            json!({ "metadata": { "ownerReferences": owner } }),
        )
    };
    let mut s = snapshot(
        &[
            node("n1", "8", Value::Null),
            node("n2", "8", Value::Null),
            node("n3", "8", Value::Null),
        ],
        &[],
    );
    let mut counts = BTreeMap::new();
    for i in 0..9 {
        let p = replica(i);
        let n = expect_scheduled(&mut s, &p);
        s.assume(p, &n);
        *counts.entry(n).or_insert(0) += 1;
    }
    assert_eq!(counts.into_values().collect::<Vec<_>>(), [3, 3, 3]);
}

#[test]
fn preferences_break_ties_between_nodes() {
    let disk = json!({ "metadata": { "labels": { "disk": "ssd" } } });
    let mut s = snapshot(&[node("n1", "8", Value::Null), node("n2", "8", disk)], &[]);
    let term = json!([{
        "weight": 10,
        "preference": {
            "matchExpressions": [{ "key": "disk", "operator": "In", "values": ["ssd"] }],
        },
    }]);
    let p = pod(
        "p",
        "1",
        json!({
            "spec": {
                "affinity": {
                    "nodeAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": term },
                },
            },
        }),
    );
    assert_eq!(expect_scheduled(&mut s, &p), "n2");
    let soft_taint =
        json!({ "spec": { "taints": [{ "key": "k", "effect": "PreferNoSchedule" }] } });
    let mut s = snapshot(
        &[node("n1", "8", Value::Null), node("n2", "8", soft_taint)],
        &[],
    );
    for i in 0..10 {
        assert_eq!(
            expect_scheduled(&mut s, &pod(&format!("p{i}"), "1", Value::Null)),
            "n1"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Every bound pod fits its node, only pods that fit nowhere are unschedulable, and the same
    /// input gives the same result.
    #[test]
    fn scheduler_never_overcommits_nodes(
        nodes in prop::collection::vec((500i64..4000, 1i64..6), 1..8),
        pods in prop::collection::vec(1i64..1500, 1..40),
    ) {
        let run = || {
            let mut s = Snapshot::new();
            for (i, (cpu, max)) in nodes.iter().enumerate() {
                let overrides = json!({ "status": { "allocatable": { "pods": max.to_string() } } });
                s.upsert_node(node(&format!("n{i}"), &format!("{cpu}m"), overrides));
            }
            let mut placed = Vec::new();
            for (i, cpu) in pods.iter().enumerate() {
                let p = pod(
                    &format!("p{i}"),
                    &format!("{cpu}m"),
                    json!({
                        "spec": {
                            "containers": [{
                                "name": "c",
                                "resources": { "requests": { "cpu": format!("{cpu}m") } },
                            }],
                        },
                    }),
                );
                let fits = s
                    .nodes()
                    .any(|(_, info, _)| info.free("cpu") >= *cpu && info.free("pods") >= 1);
                match schedule(&p, &mut s, &BTreeMap::new()) {
                    Decision::Bind { node, .. } => {
                        s.assume(p, &node);
                        placed.push(Some(node));
                    }
                    Decision::Unschedulable(reason) => {
                        assert!(!fits, "{}", reason.message());
                        placed.push(None);
                    }
                }
                for (name, info, _) in s.nodes() {
                    assert!(
                        info.free("cpu") >= 0 && info.free("pods") >= 0,
                        "{name} is overcommitted"
                    );
                }
            }
            placed
        };
        prop_assert_eq!(run(), run());
    }
}

#[test]
fn huge_requests_do_not_affect_other_pods() {
    let requesting = |requests: Value| {
        json!({
            "spec": { "containers": [{ "name": "c", "resources": { "requests": requests } }] },
        })
    };
    let max_memory = || requesting(json!({ "memory": "9223372036854775807" }));
    // This pod set its own `nodeName`, and the node has not rejected it yet.
    let mut s = snapshot(
        &[node("n1", "3", Value::Null), node("n2", "3", Value::Null)],
        &[bound_to(pod("greedy", "1", max_memory()), "n1")],
    );
    assert_eq!(
        expect_scheduled(&mut s, &pod("idle", "1", requesting(Value::Null))),
        "n2",
        "the less allocated node must be chosen"
    );
    for overrides in [max_memory(), requesting(json!({ "cpu": "1e30" }))] {
        assert!(
            expect_unschedulable(&mut s, &pod("greedy2", "1", overrides))
                .starts_with("0/2 nodes are available: 2 Insufficient ")
        );
    }
}

#[test]
fn node_sample_covers_all_zones_when_nodes_are_named_by_zone() {
    let zone_label = "topology.kubernetes.io/zone";
    let mut s = Snapshot::new();
    for zone in ["a", "b", "c"] {
        for index in 0..100 {
            let labels = labelled(json!({ zone_label: zone }));
            s.upsert_node(node(&format!("{zone}-{index}"), "4", labels));
        }
    }
    let in_c = json!({ "key": zone_label, "operator": "In", "values": ["c"] });
    let terms = json!([{ "weight": 1, "preference": { "matchExpressions": [in_c] } }]);
    let affinity = json!({ "preferredDuringSchedulingIgnoredDuringExecution": terms });
    let p = pod(
        "p",
        "1",
        json!({ "spec": { "affinity": { "nodeAffinity": affinity } } }),
    );
    for _ in 0..10 {
        let node = expect_scheduled(&mut s, &p);
        assert!(node.starts_with("c-"), "{node}");
    }
}
