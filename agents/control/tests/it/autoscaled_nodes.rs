//! The cluster autoscaler's decisions.

use std::time::Duration;

use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_control::autoscale::nodes::{Cluster, Group, Instance, LEAVING, Planner, Step};
use kontiki_control::schedule::Snapshot;
use kontiki_control::world::Change;
use kontiki_control::{Kind, World, meta};
use serde_json::{Value, json};

use crate::common::merge;

const NOTHING: [&str; 0] = [];

#[derive(Default)]
struct Scene {
    world: World,
    groups: Vec<Group>,
    planner: Planner,
    report: String,
}

fn node(name: &str, cpus: usize) -> Value {
    let status = json!({"allocatable": {"cpu": cpus.to_string(), "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]});
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}, "status": status})
}

fn asking(cpus: usize) -> Value {
    json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpus.to_string()}}}]})
}

impl Scene {
    fn put(&mut self, kind: Kind, mut object: Value, more: &Value) {
        merge(&mut object, more);
        self.world.apply(kind, Change::Upsert(object.to_string().as_bytes())).unwrap();
    }

    fn group(&mut self, id: &str, cpus: usize, nodes: &[&str]) -> &mut Group {
        nodes.iter().for_each(|name| self.put(Kind::Node, node(name, cpus), &json!({})));
        let instances = nodes.iter().map(|name| Instance { id: format!("cloud://{name}"), ..Instance::default() }).collect();
        let template = serde_json::from_value(node("", cpus)).ok();
        self.groups.push(Group { id: id.into(), max: 1_000, target: nodes.len(), instances, template, ..Group::default() });
        self.groups.last_mut().unwrap()
    }

    /// Without a node they are unschedulable.
    fn pods(&mut self, app: &str, count: usize, cpus: usize, node: &str, more: &Value) {
        for index in 0..count {
            let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": app, "uid": app, "controller": true});
            let metadata = json!({"name": format!("{app}{index}"), "namespace": "d", "labels": {"app": app}, "ownerReferences": [owner]});
            let status = json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]});
            let mut pod = json!({"metadata": metadata, "spec": asking(cpus), "status": status});
            pod["spec"]["nodeName"] = node.into();
            self.put(Kind::Pod, pod, more);
        }
    }

    /// A round; its steps succeed.
    fn at(&mut self, minute: u64) -> Vec<String> {
        let (mut snapshot, now) = (Snapshot::new(), Mono(Duration::from_mins(minute)));
        self.world.nodes.all().for_each(|node| snapshot.upsert_node(node.clone()));
        self.world.pods.all().for_each(|pod| snapshot.upsert_pod(pod.clone()));
        let round = self.planner.round(Cluster::of(&self.world, snapshot), &self.groups, now);
        self.report = round.report.join("\n");
        round.steps.iter().for_each(|step| self.planner.done(step, Ok(()), now));
        let word = |step: &Step| match step {
            Step::Grow { group, by, .. } => format!("{group} +{by}"),
            Step::Cancel { group, by } => format!("{group} -{by}"),
            Step::Release { instance, .. } => format!("release {instance}"),
            Step::Taint(node) => format!("taint {}", meta::name(&node.metadata)),
            Step::Untaint(node) => format!("untaint {}", meta::name(&node.metadata)),
            Step::Forget(node) => format!("forget {}", meta::name(&node.metadata)),
            Step::Evict(pod) => format!("evict {}", meta::name(&pod.metadata)),
            Step::Refuse { why, .. } => why.clone(),
        };
        round.steps.iter().map(word).collect()
    }
}

#[test]
fn the_group_with_the_least_cost_grows_once() {
    let mut s = Scene::default();
    s.group("tiny", 1, &[]).price = Some(0.1);
    s.group("snug", 4, &[]).price = Some(4.0);
    s.group("large", 16, &[]);
    s.pods("web", 6, 2, "", &json!({}));
    assert_eq!(s.at(0), ["snug +3"], "the least waste");
    s.groups[2].price = Some(10.0);
    assert_eq!(s.at(0), ["large +1"], "the least price");
    (s.groups[2].target, s.planner) = (1, Planner::default());
    assert_eq!(s.at(1), NOTHING, "what is coming counts, for a new leader, too");
}

#[test]
fn similar_groups_even_out_within_the_size_of_the_cluster() {
    for (balance, total, want) in [
        (false, None, vec!["a +5"]),
        (true, None, vec!["a +2", "b +3"]),
        (true, Some(4), vec!["a +1", "b +1"]),
        (
            true,
            Some(2),
            vec!["a: max total nodes in cluster reached; b: max total nodes in cluster reached; c: max total nodes in cluster reached"],
        ),
    ] {
        let mut s = Scene::default();
        s.put(Kind::Node, node("stranger", 0), &json!({}));
        s.group("a", 4, &["a1"]);
        s.group("b", 4, &[]);
        s.group("c", 5, &[]);
        s.groups.iter_mut().for_each(|group| (group.settings.balance, group.settings.max_nodes_total) = (balance, total));
        s.pods("web", 6, 4, "", &json!({}));
        assert_eq!(s.at(0), want);
    }
}

#[test]
fn new_nodes_are_judged_by_the_schedulers_filters() {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}});
    for (spec, max, want) in [
        (json!({}), 9, vec!["g +2"]),
        (json!({}), 1, vec!["g +1"]),
        (json!({}), 0, vec!["g: max node group size reached"]),
        (json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}), 9, vec!["g +4"]),
        (json!({"nodeSelector": {"disk": "fast"}}), 9, vec!["g: the pod would not fit a new node"]),
        (json!({"priority": -11}), 9, vec![]),
    ] {
        let mut s = Scene::default();
        s.group("g", 4, &[]).max = max;
        let daemons = json!({"metadata": {"name": "logs", "namespace": "d"}, "spec": {"selector": {}, "template": {"spec": asking(1)}}});
        s.put(Kind::DaemonSet, daemons, &json!({}));
        s.pods("web", 4, 1, "", &json!({"spec": spec}));
        assert_eq!(s.at(0), want, "{spec}");
    }
}

#[test]
fn machines_that_do_not_come_are_given_up_for_another_group() {
    let machine = |error: Option<&str>| vec![Instance { id: "i-1".into(), error: error.map(Into::into), deleting: false }];
    for (instances, stranger, minute, want) in [
        (vec![], false, 14, vec![]),
        (vec![], false, 15, vec!["first -1", "second +1"]),
        (machine(Some("out of stock")), false, 0, vec!["release i-1", "second +1"]),
        (machine(None), false, 15, vec!["release i-1", "second +1"]),
        // It may be that node.
        (machine(None), true, 15, vec!["second +1"]),
    ] {
        let mut s = Scene::default();
        let first = s.group("first", 2, &[]);
        (first.target, first.instances) = (1, instances);
        s.group("second", 8, &[]);
        if stranger {
            s.put(Kind::Node, node("unknown", 1), &json!({}));
        }
        s.pods("web", 1, 2, "", &json!({}));
        s.at(0);
        assert_eq!(s.at(minute), want);
    }
}

/// Node `a` is busy, with room for one more pod. `b` has that one.
fn lopsided(more: &Value) -> Scene {
    let mut s = Scene::default();
    s.group("g", 4, &["a", "b"]);
    s.pods("big", 1, 3, "a", &json!({}));
    s.pods("web", 1, 1, "b", more);
    s
}

fn leaving() -> Value {
    json!({"spec": {"taints": [{"key": LEAVING, "effect": "NoSchedule"}]}})
}

#[test]
fn a_node_is_emptied_before_it_goes_whoever_leads() {
    let mut s = lopsided(&json!({}));
    assert_eq!([s.at(0), s.at(9), s.at(10)], [vec![], vec![], vec!["taint b"]]);
    s.put(Kind::Node, node("b", 4), &leaving());
    s.planner = Planner::default();
    assert_eq!(s.at(11), ["evict web0"]);
    s.pods("web", 1, 1, "b", &json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}}));
    assert_eq!(s.at(12), NOTHING);
    s.world.apply(Kind::Pod, Change::Remove(&ObjectKey::new("d", "web0"))).unwrap();
    assert_eq!([s.at(13), s.at(14)], [vec!["release cloud://b"], vec![]]);
    s.groups[0].instances.pop();
    s.groups[0].target = 1;
    assert_eq!(s.at(15), ["forget b"]);
}

#[test]
fn a_drain_ends_when_the_room_is_gone() {
    let mut s = lopsided(&json!({}));
    s.put(Kind::Node, node("b", 4), &leaving());
    s.pods("new", 1, 1, "a", &json!({}));
    assert_eq!(s.at(0), ["untaint b"]);
}

#[test]
fn what_keeps_a_node() {
    let safe = |word: &str| json!({"annotations": {"cluster-autoscaler.kubernetes.io/safe-to-evict": word}});
    let scratch = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
    for (more, said) in [
        (json!({"metadata": safe("false")}), "not safe-to-evict"),
        (json!({"metadata": {"ownerReferences": []}}), "no controller"),
        (json!({"metadata": {"namespace": "kube-system"}}), "no budget"),
        (json!({"metadata": {"labels": {"guarded": "yes"}}}), "allows no disruption"),
        (json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "b"}}}), "fits no other node"),
        (json!({"spec": scratch}), "local storage"),
        (json!({"spec": scratch, "metadata": safe("true")}), "not needed"),
    ] {
        let mut s = lopsided(&more);
        let budget = json!({"metadata": {"name": "b", "namespace": "d"}, "spec": {"selector": {"matchLabels": {"guarded": "yes"}}}});
        s.put(Kind::PodDisruptionBudget, budget, &json!({}));
        s.at(0);
        assert_eq!(s.at(10).len(), usize::from(said == "not needed"), "{said}");
        assert!(s.report.contains(said), "{}", s.report);
    }
}

#[test]
fn nodes_do_not_go_into_each_other_nor_below_the_minimum_nor_in_an_outage() {
    let silent = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    for (min, more, want) in [(0, json!({}), vec!["taint d", "taint c", "taint b"]), (3, json!({}), vec!["taint d"]), (0, silent, vec![])] {
        let (mut s, names) = (Scene::default(), ["a", "b", "c", "d"]);
        s.group("g", 8, &names).min = min;
        names.iter().for_each(|name| s.put(Kind::Node, node(name, 8), &more));
        s.pods("x", 1, 1, "a", &json!({}));
        s.pods("y", 1, 1, "b", &json!({}));
        s.at(0);
        assert_eq!(s.at(30), want);
    }
}
