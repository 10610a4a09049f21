//! A node falls silent: who is replaced at once, who after a lease, and who not at all.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_control::controllers::{self, node::outlook::outlook};
use kontiki_control::failover::{ANNOTATION, Lease};
use kontiki_control::world::NodeLiveness;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, merge};

/// A Deployment of one pod, whose node dies.
struct Story {
    c: Cluster,
    pod: String,
    node: String,
    reign_ms: u64,
}

impl Story {
    fn new(spec: &Value) -> Self {
        let mut c = Cluster::new(1);
        let mut web = deployment(1, json!(1), json!(0), "v1");
        web["spec"]["template"]["spec"]["tolerations"] = json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 }]);
        merge(&mut web["spec"], spec);
        c.apply(web);
        c.settle(|_| true, |_| {});
        let text = |at: &str| c.pods().next().unwrap().pointer(at).unwrap().as_str().unwrap().to_owned();
        Self { pod: text("/metadata/name"), node: text("/spec/nodeName"), c, reign_ms: 60_000 }
    }

    fn fenced(seconds: &str) -> Self {
        Self::new(&json!({ "template": { "metadata": { "annotations": { ANNOTATION: seconds } } } }))
    }

    fn old(&self) -> Option<Pod> {
        self.c.get(Kind::Pod, &self.pod).map(|pod| serde_json::from_value(pod.clone()).unwrap())
    }

    fn take_lease(&mut self, seconds: u64) {
        let pod = self.old().unwrap();
        let mut object = meta::to_json(&pod);
        object["status"]["conditions"] = Lease { term: Duration::from_secs(seconds), held: true }.conditions(&pod, self.c.now);
        self.c.set_status(Kind::Pod, object);
    }

    fn pass(&mut self, seconds: u64, silent: &[&str]) {
        for _ in 0..seconds {
            self.c.now.0 += 1_000;
            self.reign_ms += 1_000;
            let of = |node| NodeLiveness { last_beat_age_ms: (!silent.contains(&node)).then_some(0), since_leader_ms: self.reign_ms };
            let dirty = controllers::tick(&mut self.c.world, self.c.now, ["n0", "n1", "n2"].map(|node| (node.to_owned(), of(node))).into());
            self.c.queue.extend(dirty);
            while self.c.step() {}
        }
    }

    fn dead_for(&mut self, seconds: u64) {
        self.pass(seconds, &[&self.node.clone()]);
    }

    fn elect(&mut self) {
        self.reign_ms = 0;
        self.c.queue.extend(controllers::everything(&self.c.world));
    }

    fn active(&self) -> Vec<String> {
        self.c.pods().filter(|pod| is_active(pod)).map(|pod| pod["metadata"]["uid"].to_string()).collect()
    }

    fn says(&self, words: &str) {
        let said = outlook(&self.old().unwrap(), &self.c.world, self.c.now).join("\n");
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn a_replica_is_replaced_at_once_and_goes_with_its_toleration_whoever_leads() {
    let mut s = Story::new(&json!({}));
    s.dead_for(1);
    let both = s.active();
    assert_eq!(both.len(), 2);
    assert_eq!(s.c.get(Kind::Deployment, "web").unwrap()["status"]["replicas"], 1, "a rollout does not wait for the old one");
    s.dead_for(100);
    s.elect();
    s.dead_for(100);
    assert_eq!(s.active(), both);
    s.says("toleration ends in 100 s");
    s.dead_for(101);
    assert!(meta::deleting(&s.old().unwrap().metadata));
    assert_eq!(s.c.pods().count(), 2);
}

#[test]
fn a_replacement_that_does_not_run_yet_goes_when_the_node_is_back() {
    let mut s = Story::new(&json!({}));
    let before = s.active();
    s.dead_for(1);
    let mut node = s.c.get(Kind::Node, &s.node).unwrap().clone();
    node["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
    s.c.set_status(Kind::Node, node);
    s.pass(1, &[]);
    assert_eq!(s.active(), before);
}

#[test]
fn nothing_comes_or_goes_while_all_nodes_seem_lost() {
    for dead_before in [0, 1] {
        let mut s = Story::new(&json!({}));
        s.dead_for(dead_before);
        let before = s.active();
        s.pass(600, &["n0", "n1", "n2"]);
        assert_eq!(s.active(), before);
        s.says("3 of 3 nodes are not ready");
    }
}

#[test]
fn scaling_to_zero_takes_stranded_pods_along() {
    let mut s = Story::new(&json!({}));
    s.dead_for(1);
    let mut web = s.c.get(Kind::Deployment, "web").unwrap().clone();
    web["spec"]["replicas"] = json!(0);
    s.c.apply(web);
    s.dead_for(1);
    assert!(s.active().is_empty());
}

#[test]
fn who_must_not_run_twice_waits_and_says_why() {
    let pod = |spec: Value| Story::new(&json!({ "template": { "spec": spec } }));
    for (mut s, why) in [
        (Story::new(&json!({ "strategy": { "type": "Recreate", "rollingUpdate": null } })), "Recreate"),
        (pod(json!({ "nodeName": "n1" })), "names its node"),
        (pod(json!({ "tolerations": [{ "operator": "Exists" }] })), "has no end"),
        (pod(json!({ "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }] })), "claim data"),
        (Story::fenced("10"), "has not agreed"),
    ] {
        let before = s.active();
        s.dead_for(60);
        assert_eq!(s.active(), before, "{why}");
        s.says(why);
    }
}

#[test]
fn a_leased_pod_is_replaced_after_the_agreed_time_and_no_sooner() {
    // The annotation was lowered after the node had agreed, and the wall clock jumps beyond the pod's toleration.
    let mut s = Story::fenced("10");
    s.take_lease(20);
    s.dead_for(5);
    s.says("in about 20 s");
    s.c.now.0 += 3_600_000;
    s.dead_for(20);
    assert!(s.old().is_some() && s.c.pods().count() == 1);
    s.dead_for(1);
    assert!(s.old().is_none() && s.active().len() == 1);
}

#[test]
fn the_wait_begins_anew_with_a_new_lease_or_a_new_leader() {
    let mut s = Story::fenced("10");
    s.take_lease(10);
    s.dead_for(12);
    s.take_lease(10);
    s.dead_for(12);
    s.elect();
    s.dead_for(14);
    assert!(s.old().is_some());
    s.dead_for(1);
    assert!(s.old().is_none());
}

#[test]
fn an_annotation_that_cannot_be_followed_is_a_warning() {
    for bad in ["", "9", "30s", "-1", "3601"] {
        assert!(Story::fenced(bad).c.events.iter().any(|e| e.starts_with("InvalidFailover") && e.contains("from 10 to 3600")), "{bad}");
    }
}
