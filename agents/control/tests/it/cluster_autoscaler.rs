//! Tests of the cluster autoscaler's scale-up and scale-down decisions.

use std::time::Duration;

use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_control::autoscale::cluster_autoscaler::{
    ClusterSimulator, Instance, NodeGroup, Planner, Step,
};
use kontiki_control::cluster_state::Change;
use kontiki_control::scheduler::Snapshot;
use kontiki_control::taint::TO_BE_DELETED_TAINT;
use kontiki_control::{ClusterState, Kind, meta};
use serde_json::{Value, json};

use crate::common::merge;

const NO_STEPS: [&str; 0] = [];

#[derive(Default)]
struct Fixture {
    state: ClusterState,
    groups: Vec<NodeGroup>,
    planner: Planner,
    report: String,
}

fn node(name: &str, cpus: usize) -> Value {
    let status = json!({
        "allocatable": { "cpu": cpus.to_string(), "pods": "110" },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } },
        "status": status,
    })
}

fn pod_spec_requesting(cpus: usize) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpus.to_string()}}}]})
}

impl Fixture {
    fn upsert(&mut self, kind: Kind, mut object: Value, overrides: &Value) {
        merge(&mut object, overrides);
        self.state
            .apply(kind, Change::Upsert(object.to_string().as_bytes()))
            .unwrap();
    }

    fn add_group(&mut self, id: &str, cpus: usize, nodes: &[&str]) -> &mut NodeGroup {
        nodes
            .iter()
            .for_each(|name| self.upsert(Kind::Node, node(name, cpus), &json!({})));
        let instances = nodes
            .iter()
            .map(|name| Instance {
                id: format!("cloud://{name}"),
                ..Instance::default()
            })
            .collect();
        let template = serde_json::from_value(node("", cpus)).ok();
        self.groups.push(NodeGroup {
            id: id.into(),
            max: 1_000,
            target: nodes.len(),
            instances,
            template,
            ..NodeGroup::default()
        });
        self.groups.last_mut().unwrap()
    }

    /// Adds `count` ReplicaSet pods. If `node` is empty, they are unschedulable.
    fn add_pods(&mut self, app: &str, count: usize, cpus: usize, node: &str, overrides: &Value) {
        for index in 0..count {
            let owner = json!({
                "apiVersion": "apps/v1",
                "kind": "ReplicaSet",
                "name": app,
                "uid": app,
                "controller": true,
            });
            let metadata = json!({
                "name": format!("{app}{index}"),
                "namespace": "d",
                "labels": { "app": app },
                "ownerReferences": [owner],
            });
            let status = json!({
                "conditions": [{
                    "type": "PodScheduled",
                    "status": "False",
                    "reason": "Unschedulable",
                }],
            });
            let mut pod =
                json!({"metadata": metadata, "spec": pod_spec_requesting(cpus), "status": status});
            pod["spec"]["nodeName"] = node.into();
            self.upsert(Kind::Pod, pod, overrides);
        }
    }

    /// Runs one planner round at the given minute, reports every step as successful, and returns
    /// the steps as text.
    fn run_round(&mut self, minute: u64) -> Vec<String> {
        let mut snapshot = Snapshot::new();
        let now = MonoTime(Duration::from_mins(minute));
        self.state
            .nodes
            .all()
            .for_each(|node| snapshot.upsert_node(node.clone()));
        self.state
            .pods
            .all()
            .for_each(|pod| snapshot.upsert_pod(pod.clone()));
        let round = self.planner.plan(
            ClusterSimulator::new(&self.state, snapshot, WallMs(minute.cast_signed() * 60_000)),
            &self.groups,
            now,
        );
        self.report = round.report.join("\n");
        round
            .steps
            .iter()
            .for_each(|step| self.planner.record_outcome(step, Ok(()), now));
        let describe = |step: &Step| match step {
            Step::ScaleUp {
                group,
                increase: by,
                ..
            } => format!("{group} +{by}"),
            Step::DecreaseTargetSize {
                group,
                decrease: by,
            } => format!("{group} -{by}"),
            Step::DeleteInstance { instance, .. } => format!("release {instance}"),
            Step::Taint(node) => format!("taint {}", meta::name(&node.metadata)),
            Step::Untaint(node) => format!("untaint {}", meta::name(&node.metadata)),
            Step::DeleteNode(node) => format!("forget {}", meta::name(&node.metadata)),
            Step::Evict(pod) => format!("evict {}", meta::name(&pod.metadata)),
            Step::ReportNoScaleUp { reason, .. } => reason.clone(),
        };
        round.steps.iter().map(describe).collect()
    }
}

#[test]
fn scale_up_grows_cheapest_group_once() {
    let mut fixture = Fixture::default();
    fixture.add_group("tiny", 1, &[]).price = Some(0.1);
    fixture.add_group("snug", 4, &[]).price = Some(4.0);
    fixture.add_group("large", 16, &[]);
    fixture.add_pods("web", 6, 2, "", &json!({}));
    assert_eq!(
        fixture.run_round(0),
        ["snug +3"],
        "the group with the least waste is chosen"
    );
    fixture.groups[2].price = Some(10.0);
    assert_eq!(
        fixture.run_round(0),
        ["large +1"],
        "the group with the lowest price is chosen"
    );
    (fixture.groups[2].target, fixture.planner) = (1, Planner::default());
    assert_eq!(
        fixture.run_round(1),
        NO_STEPS,
        "upcoming nodes count as capacity, even after a leader change"
    );
}

#[test]
fn scale_up_balances_similar_groups_within_max_nodes_total() {
    for (balance, max_nodes_total, expected) in [
        (false, None, vec!["a +5"]),
        (true, None, vec!["a +2", "b +3"]),
        (true, Some(4), vec!["a +1", "b +1"]),
        (
            true,
            Some(2),
            vec![
                "a: max total nodes in cluster reached; b: max total nodes in cluster reached; c: \
                 max total nodes in cluster reached",
            ],
        ),
    ] {
        let mut fixture = Fixture::default();
        fixture.upsert(Kind::Node, node("stranger", 0), &json!({}));
        fixture.add_group("a", 4, &["a1"]);
        fixture.add_group("b", 4, &[]);
        fixture.add_group("c", 5, &[]);
        fixture.groups.iter_mut().for_each(|group| {
            (
                group.settings.balance_similar_groups,
                group.settings.max_nodes_total,
            ) = (balance, max_nodes_total)
        });
        fixture.add_pods("web", 6, 4, "", &json!({}));
        assert_eq!(fixture.run_round(0), expected);
    }
}

#[test]
fn scale_up_applies_scheduler_filters_to_template_nodes() {
    let term = json!({
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchLabels": { "app": "web" } },
    });
    for (spec, max, expected) in [
        (json!({}), 9, vec!["g +2"]),
        (json!({}), 1, vec!["g +1"]),
        (json!({}), 0, vec!["g: max node group size reached"]),
        (
            json!({
                "affinity": {
                    "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] },
                },
            }),
            9,
            vec!["g +4"],
        ),
        (
            json!({"nodeSelector": {"disk": "fast"}}),
            9,
            vec!["g: the pod would not fit a new node"],
        ),
        (json!({"priority": -11}), 9, vec![]),
    ] {
        let mut fixture = Fixture::default();
        fixture.add_group("g", 4, &[]).max = max;
        let daemon_set = json!({
            "metadata": { "name": "logs", "namespace": "d" },
            "spec": { "selector": {}, "template": { "spec": pod_spec_requesting(1) } },
        });
        fixture.upsert(Kind::DaemonSet, daemon_set, &json!({}));
        fixture.add_pods("web", 4, 1, "", &json!({"spec": spec}));
        assert_eq!(fixture.run_round(0), expected, "{spec}");
    }
}

#[test]
fn scale_up_falls_back_to_another_group_when_provisioning_fails() {
    let instances_with = |error: Option<&str>| {
        vec![Instance {
            id: "i-1".into(),
            error: error.map(Into::into),
            deleting: false,
        }]
    };
    for (instances, has_unknown_node, minute, expected) in [
        (vec![], false, 14, vec![]),
        (vec![], false, 15, vec!["first -1", "second +1"]),
        (
            instances_with(Some("out of stock")),
            false,
            0,
            vec!["release i-1", "second +1"],
        ),
        (
            instances_with(None),
            false,
            15,
            vec!["release i-1", "second +1"],
        ),
        // The unknown node may belong to this instance, so the instance is not released.
        (instances_with(None), true, 15, vec!["second +1"]),
    ] {
        let mut fixture = Fixture::default();
        let first = fixture.add_group("first", 2, &[]);
        (first.target, first.instances) = (1, instances);
        fixture.add_group("second", 8, &[]);
        if has_unknown_node {
            fixture.upsert(Kind::Node, node("unknown", 1), &json!({}));
        }
        fixture.add_pods("web", 1, 2, "", &json!({}));
        fixture.run_round(0);
        assert_eq!(fixture.run_round(minute), expected);
    }
}

/// Returns two nodes: `a` is busy but has capacity for one more pod, and `b` runs only that one
/// pod.
fn with_underused_node(overrides: &Value) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.add_group("g", 4, &["a", "b"]);
    fixture.add_pods("big", 1, 3, "a", &json!({}));
    fixture.add_pods("web", 1, 1, "b", overrides);
    fixture
}

fn scale_down_taint() -> Value {
    json!({"spec": {"taints": [{"key": TO_BE_DELETED_TAINT, "effect": "NoSchedule"}]}})
}

#[test]
fn scale_down_drains_node_before_removal_across_leader_change() {
    let mut fixture = with_underused_node(&json!({}));
    assert_eq!(
        [
            fixture.run_round(0),
            fixture.run_round(9),
            fixture.run_round(10)
        ],
        [vec![], vec![], vec!["taint b"]]
    );
    fixture.upsert(Kind::Node, node("b", 4), &scale_down_taint());
    fixture.planner = Planner::default();
    assert_eq!(fixture.run_round(11), ["evict web0"]);
    fixture.add_pods(
        "web",
        1,
        1,
        "b",
        &json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}}),
    );
    assert_eq!(fixture.run_round(12), NO_STEPS);
    fixture
        .state
        .apply(Kind::Pod, Change::Remove(&ObjectKey::new("d", "web0")))
        .unwrap();
    assert_eq!(
        [fixture.run_round(13), fixture.run_round(14)],
        [vec!["release cloud://b"], vec![]]
    );
    fixture.groups[0].instances.pop();
    fixture.groups[0].target = 1;
    assert_eq!(fixture.run_round(15), ["forget b"]);
}

#[test]
fn scale_down_aborts_drain_when_pods_no_longer_fit_elsewhere() {
    let mut fixture = with_underused_node(&json!({}));
    fixture.upsert(Kind::Node, node("b", 4), &scale_down_taint());
    fixture.add_pods("new", 1, 1, "a", &json!({}));
    assert_eq!(fixture.run_round(0), ["untaint b"]);
}

#[test]
fn scale_down_is_blocked_by_unmovable_pods() {
    let safe_to_evict = |value: &str| {
        json!({
            "annotations": { "cluster-autoscaler.kubernetes.io/safe-to-evict": value },
        })
    };
    let empty_dir = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    for (overrides, expected) in [
        (
            json!({"metadata": safe_to_evict("false")}),
            "not safe-to-evict",
        ),
        (
            json!({"metadata": {"ownerReferences": []}}),
            "no controller",
        ),
        (
            json!({"metadata": {"namespace": "kube-system"}}),
            "no PodDisruptionBudget",
        ),
        (
            json!({"metadata": {"labels": {"guarded": "yes"}}}),
            "allows no disruption",
        ),
        (
            json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "b"}}}),
            "fits no other node",
        ),
        (json!({"spec": empty_dir}), "local storage"),
        (
            json!({"spec": empty_dir, "metadata": safe_to_evict("true")}),
            "not needed",
        ),
    ] {
        let mut fixture = with_underused_node(&overrides);
        let pdb = json!({
            "metadata": { "name": "b", "namespace": "d" },
            "spec": { "selector": { "matchLabels": { "guarded": "yes" } } },
        });
        fixture.upsert(Kind::PodDisruptionBudget, pdb, &json!({}));
        fixture.run_round(0);
        assert_eq!(
            fixture.run_round(10).len(),
            usize::from(expected == "not needed"),
            "{expected}"
        );
        assert!(fixture.report.contains(expected), "{}", fixture.report);
    }
}

#[test]
fn scale_down_keeps_destination_nodes_and_min_size_and_pauses_in_outage() {
    let unreachable = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    for (min, overrides, expected) in [
        (0, json!({}), vec!["taint d", "taint c", "taint b"]),
        (3, json!({}), vec!["taint d"]),
        (0, unreachable, vec![]),
    ] {
        let mut fixture = Fixture::default();
        let names = ["a", "b", "c", "d"];
        fixture.add_group("g", 8, &names).min = min;
        names
            .iter()
            .for_each(|name| fixture.upsert(Kind::Node, node(name, 8), &overrides));
        fixture.add_pods("x", 1, 1, "a", &json!({}));
        fixture.add_pods("y", 1, 1, "b", &json!({}));
        fixture.run_round(0);
        assert_eq!(fixture.run_round(30), expected);
    }
}

/// Returns the overrides for a node that registered in minute 1.
fn new_node_with_taint(key: &str) -> Value {
    json!({
        "metadata": { "creationTimestamp": "1970-01-01T00:01:00Z" },
        "spec": { "taints": [{ "key": key, "effect": "NoSchedule" }] },
    })
}

#[test]
fn node_with_a_startup_taint_is_upcoming_until_provisioning_times_out() {
    for key in [
        "startup-taint.cluster-autoscaler.kubernetes.io/driver",
        "ignore-taint.cluster-autoscaler.kubernetes.io/driver",
        "node.cloudprovider.kubernetes.io/uninitialized",
        "node.kubernetes.io/network-unavailable",
        "node.cilium.io/agent-not-ready",
    ] {
        let mut fixture = Fixture::default();
        fixture.add_group("g", 4, &[]).target = 1;
        fixture.add_pods("web", 1, 4, "", &json!({}));
        fixture.run_round(0);
        fixture.groups.clear();
        fixture.add_group("g", 4, &["a"]);
        fixture.add_group("larger", 8, &[]);
        fixture.upsert(Kind::Node, node("a", 4), &new_node_with_taint(key));
        assert_eq!(fixture.run_round(1), NO_STEPS, "{key}");
        assert_eq!(fixture.run_round(14), NO_STEPS, "{key}");
        assert_eq!(fixture.run_round(15), ["larger +1"], "{key}");
    }
}

#[test]
fn template_node_does_not_inherit_status_taints() {
    for key in [
        "status-taint.cluster-autoscaler.kubernetes.io/busy",
        "node.cloudprovider.kubernetes.io/shutdown",
    ] {
        let mut fixture = Fixture::default();
        fixture.add_group("g", 4, &["a"]);
        fixture.upsert(Kind::Node, node("a", 4), &new_node_with_taint(key));
        fixture.add_pods("web", 1, 4, "", &json!({}));
        assert_eq!(fixture.run_round(1), ["g +1"], "{key}");
    }
}

#[test]
fn broken_node_is_not_upcoming_and_a_mostly_broken_group_does_not_grow() {
    let mut broken = new_node_with_taint("node.kubernetes.io/not-ready");
    broken["status"] = json!({ "conditions": [{ "type": "Ready", "status": "False" }] });
    for (names, expected) in [
        (&["a"][..], "g +1"),
        (&["a", "b", "c", "d"], "g: 4 of its 4 nodes are not ready"),
    ] {
        let mut fixture = Fixture::default();
        fixture.add_group("g", 4, names);
        for name in names {
            fixture.upsert(Kind::Node, node(name, 4), &broken);
        }
        fixture.add_pods("web", 1, 4, "", &json!({}));
        assert_eq!(fixture.run_round(60), [expected]);
    }
}

#[test]
fn unschedulable_pod_of_another_scheduler_triggers_a_scale_up() {
    let mut fixture = Fixture::default();
    fixture.add_group("g", 4, &[]);
    fixture.add_pods(
        "web",
        1,
        4,
        "",
        &json!({ "spec": { "schedulerName": "volcano" } }),
    );
    assert_eq!(fixture.run_round(0), ["g +1"]);
}

#[test]
fn capacity_that_a_preemptor_waits_for_is_not_free() {
    let mut fixture = Fixture::default();
    fixture.add_group("g", 4, &["a"]);
    fixture.add_pods(
        "urgent",
        1,
        4,
        "",
        &json!({ "status": { "nominatedNodeName": "a" } }),
    );
    fixture.add_pods("web", 1, 4, "", &json!({}));
    assert_eq!(fixture.run_round(0), ["g +1"]);
}

#[test]
fn two_failing_groups_do_not_starve_a_third() {
    let mut fixture = Fixture::default();
    for (id, cpus) in [("a", 2), ("b", 4), ("c", 8)] {
        fixture.add_group(id, cpus, &[]);
    }
    fixture.add_pods("web", 1, 2, "", &json!({}));
    let mut tried = String::new();
    for minute in (0..=90).step_by(15) {
        let steps = fixture.run_round(minute);
        let id = steps.last().unwrap().strip_suffix(" +1").unwrap();
        for group in &mut fixture.groups {
            group.target = usize::from(group.id == id);
        }
        tried.push_str(id);
    }
    assert_eq!(tried, "abababc");
}

#[test]
fn scale_down_keeps_a_node_with_the_data_of_an_unused_volume() {
    let mut fixture = with_underused_node(&json!({}));
    let metadata = json!({
        "name": "v",
        "labels": { "kontiki.dev/node": "b" },
        "finalizers": ["kontiki.dev/local-data"],
    });
    fixture.upsert(
        Kind::PersistentVolume,
        json!({ "metadata": metadata }),
        &json!({}),
    );
    fixture.run_round(0);
    assert_eq!(fixture.run_round(10), [""; 0]);
    assert!(fixture.report.contains("PV v"), "{}", fixture.report);
}
