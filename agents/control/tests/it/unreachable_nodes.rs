//! Tests of pod replacement on unreachable nodes: which pods are replaced immediately, which after
//! their failover lease, and which never.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_control::cluster_state::NodeLiveness;
use kontiki_control::controllers::node::explain::explain_unreachable_node;
use kontiki_control::controllers::{self};
use kontiki_control::failover::{ANNOTATION, FailoverLease};
use kontiki_control::suspicion::is_suspected;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, is_ready, manifest, merge};

fn report_ready(node: &mut Value) {
    let conditions = node["status"]["conditions"].as_array_mut().unwrap();
    let ready = conditions.iter_mut().find(|c| c["type"] == "Ready");
    ready.unwrap()["status"] = json!("True");
}

/// A Deployment with one pod, whose node the tests make unreachable.
struct Fixture {
    cluster: Cluster,
    pod_name: String,
    node_name: String,
    since_leader_ms: u64,
}

impl Fixture {
    fn new(spec: &Value) -> Self {
        let mut cluster = Cluster::new(1);
        let mut web = deployment(1, json!(1), json!(0), "v1");
        web["spec"]["template"]["spec"]["tolerations"] =
            json!([{ "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 }]);
        merge(&mut web["spec"], spec);
        cluster.apply(web);
        cluster.settle(|_| true, |_| {});
        let text = |pointer: &str| {
            cluster
                .pods()
                .next()
                .unwrap()
                .pointer(pointer)
                .unwrap()
                .as_str()
                .unwrap()
                .to_owned()
        };
        Self {
            pod_name: text("/metadata/name"),
            node_name: text("/spec/nodeName"),
            cluster,
            since_leader_ms: 60_000,
        }
    }

    fn with_failover(seconds: &str) -> Self {
        Self::new(
            &json!({ "template": { "metadata": { "annotations": { ANNOTATION: seconds } } } }),
        )
    }

    fn original_pod(&self) -> Option<Pod> {
        self.cluster
            .get(Kind::Pod, &self.pod_name)
            .map(|pod| serde_json::from_value(pod.clone()).unwrap())
    }

    fn take_lease(&mut self, seconds: u64) {
        let pod = self.original_pod().unwrap();
        let mut object = meta::to_json(&pod);
        object["status"]["conditions"] = FailoverLease {
            duration: Duration::from_secs(seconds),
            held: true,
        }
        .pod_conditions(&pod, self.cluster.now);
        self.cluster.set_status(Kind::Pod, object);
    }

    /// Advances the clock second by second, with heartbeats from all nodes except the `unreachable`
    /// ones.
    fn advance(&mut self, seconds: u64, unreachable: &[&str]) {
        for _ in 0..seconds {
            self.cluster.now.0 += 1_000;
            self.since_leader_ms += 1_000;
            let liveness = |node| NodeLiveness {
                heartbeat_age_ms: (!unreachable.contains(&node)).then_some(0),
                since_leader_ms: self.since_leader_ms,
            };
            let requests = controllers::tick(
                &mut self.cluster.state,
                self.cluster.now,
                ["n0", "n1", "n2"]
                    .map(|node| (node.to_owned(), liveness(node)))
                    .into(),
            );
            self.cluster.queue.extend(requests);
            while self.cluster.step() {}
        }
    }

    /// Advances the clock without heartbeats from the pod's node.
    fn advance_unreachable(&mut self, seconds: u64) {
        self.advance(seconds, &[&self.node_name.clone()]);
    }

    fn elect_new_leader(&mut self) {
        self.since_leader_ms = 0;
        self.cluster
            .queue
            .extend(controllers::all_requests(&self.cluster.state));
    }

    fn active_pod_uids(&self) -> Vec<String> {
        self.cluster
            .pods()
            .filter(|pod| is_active(pod))
            .map(|pod| pod["metadata"]["uid"].to_string())
            .collect()
    }

    fn assert_explanation(&self, expected: &str) {
        let explanation = explain_unreachable_node(
            &self.original_pod().unwrap(),
            &self.cluster.state,
            self.cluster.now,
        )
        .join("\n");
        assert!(explanation.contains(expected), "{explanation}");
    }
}

#[test]
fn replica_is_replaced_immediately_and_evicted_on_time_across_leader_change() {
    let mut fixture = Fixture::new(&json!({}));
    fixture.advance_unreachable(1);
    let original_and_replacement = fixture.active_pod_uids();
    assert_eq!(original_and_replacement.len(), 2);
    assert_eq!(
        fixture.cluster.get(Kind::Deployment, "web").unwrap()["status"]["replicas"],
        1,
        "the replaced pod must not count, so that a rollout does not wait for it"
    );
    fixture.advance_unreachable(100);
    fixture.elect_new_leader();
    fixture.advance_unreachable(100);
    assert_eq!(fixture.active_pod_uids(), original_and_replacement);
    fixture.assert_explanation("toleration expires in 100 s");
    fixture.advance_unreachable(101);
    assert!(meta::is_deleting(&fixture.original_pod().unwrap().metadata));
    assert_eq!(fixture.cluster.pods().count(), 2);
}

#[test]
fn pending_replacement_is_deleted_when_node_recovers() {
    let mut fixture = Fixture::new(&json!({}));
    let before = fixture.active_pod_uids();
    fixture.advance_unreachable(1);
    let mut node = fixture
        .cluster
        .get(Kind::Node, &fixture.node_name)
        .unwrap()
        .clone();
    report_ready(&mut node);
    fixture.cluster.set_status(Kind::Node, node);
    fixture.advance(3, &[]);
    assert_eq!(fixture.active_pod_uids(), before);
}

#[test]
fn node_whose_status_arrives_before_its_heartbeat_stays_ready() {
    let mut fixture = Fixture::new(&json!({}));
    let is_node_ready =
        |f: &Fixture| meta::is_node_ready(f.cluster.state.node(&f.node_name).unwrap());
    fixture.advance_unreachable(2);
    assert!(!is_node_ready(&fixture));
    let node = fixture.cluster.get(Kind::Node, &fixture.node_name);
    let mut node = node.unwrap().clone();
    report_ready(&mut node);
    fixture.cluster.set_status(Kind::Node, node);
    while fixture.cluster.step() {}
    fixture.advance_unreachable(2);
    assert!(is_node_ready(&fixture));
    fixture.advance_unreachable(5);
    assert!(!is_node_ready(&fixture), "no heartbeat has followed");
}

#[test]
fn pods_are_unchanged_while_all_nodes_are_unreachable() {
    for head_start_seconds in [0, 1] {
        let mut fixture = Fixture::new(&json!({}));
        fixture.advance_unreachable(head_start_seconds);
        let before = fixture.active_pod_uids();
        fixture.advance(600, &["n0", "n1", "n2"]);
        assert_eq!(fixture.active_pod_uids(), before);
        fixture.assert_explanation("3 of 3 nodes are silent");
    }
}

#[test]
fn scaling_to_zero_deletes_pods_on_unreachable_nodes() {
    let mut fixture = Fixture::new(&json!({}));
    fixture.advance_unreachable(1);
    let mut web = fixture
        .cluster
        .get(Kind::Deployment, "web")
        .unwrap()
        .clone();
    web["spec"]["replicas"] = json!(0);
    fixture.cluster.apply(web);
    fixture.advance_unreachable(1);
    assert!(fixture.active_pod_uids().is_empty());
}

#[test]
fn pod_that_must_not_run_twice_is_not_replaced_and_reports_why() {
    let with_pod_spec = |spec: Value| Fixture::new(&json!({ "template": { "spec": spec } }));
    for (mut fixture, reason) in [
        (
            Fixture::new(&json!({ "strategy": { "type": "Recreate", "rollingUpdate": null } })),
            "Recreate",
        ),
        (with_pod_spec(json!({ "nodeName": "n1" })), "sets nodeName"),
        (
            with_pod_spec(json!({ "tolerations": [{ "operator": "Exists" }] })),
            "has no time limit",
        ),
        (
            with_pod_spec(json!({
                "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }],
            })),
            "volume v holds state",
        ),
        (
            Fixture::with_failover("10"),
            "has not taken the pod's failover lease",
        ),
    ] {
        let before = fixture.active_pod_uids();
        fixture.advance_unreachable(60);
        assert_eq!(fixture.active_pod_uids(), before, "{reason}");
        fixture.assert_explanation(reason);
    }
}

#[test]
fn leased_pod_is_replaced_only_after_lease_expires() {
    // The annotation (10 s) is lower than the lease that the node took (20 s), and the wall clock
    // jumps past the pod's toleration.
    let mut fixture = Fixture::with_failover("10");
    fixture.take_lease(20);
    fixture.advance_unreachable(5);
    fixture.assert_explanation("in about 20 s");
    fixture.cluster.now.0 += 3_600_000;
    fixture.advance_unreachable(20);
    assert!(fixture.original_pod().is_some() && fixture.cluster.pods().count() == 1);
    fixture.advance_unreachable(1);
    assert!(fixture.original_pod().is_none() && fixture.active_pod_uids().len() == 1);
}

#[test]
fn failover_wait_restarts_with_new_lease_or_leader() {
    let mut fixture = Fixture::with_failover("10");
    fixture.take_lease(10);
    fixture.advance_unreachable(12);
    fixture.take_lease(10);
    fixture.advance_unreachable(12);
    fixture.elect_new_leader();
    fixture.advance_unreachable(14);
    assert!(fixture.original_pod().is_some());
    fixture.advance_unreachable(1);
    assert!(fixture.original_pod().is_none());
}

#[test]
fn invalid_failover_annotation_records_warning() {
    for invalid in ["", "9", "30s", "-1", "3601"] {
        assert!(
            Fixture::with_failover(invalid)
                .cluster
                .events
                .iter()
                .any(|e| e.starts_with("InvalidFailover") && e.contains("from 10 to 3600")),
            "{invalid}"
        );
    }
}

/// A Deployment with pods on every node, and the time of each node's last heartbeat.
struct Outage {
    cluster: Cluster,
    now_ms: u64,
    last_heartbeat_ms: [u64; 3],
}

impl Outage {
    const NODES: [&str; 3] = ["n0", "n1", "n2"];
    const REPLICAS: u32 = 15;

    fn new() -> Self {
        let mut cluster = Cluster::new(1);
        cluster.apply(deployment(Self::REPLICAS, json!(1), json!(0), "v1"));
        cluster.settle(|_| true, |_| {});
        let outage = Self {
            cluster,
            now_ms: 60_000,
            // Heartbeats are not in step, so the grace periods end at different ticks.
            last_heartbeat_ms: [60_000, 59_400, 58_800],
        };
        assert_eq!(outage.trusted_nodes(), Self::NODES);
        outage
    }

    /// Advances the clock. The first `connected` nodes send heartbeats and report that they are
    /// ready.
    fn advance(&mut self, seconds: u64, connected: usize) {
        for _ in 0..seconds * 2 {
            self.now_ms += 500;
            self.cluster.now.0 += 500;
            self.last_heartbeat_ms[..connected].fill(self.now_ms);
            let liveness = self.last_heartbeat_ms.map(|at| NodeLiveness {
                heartbeat_age_ms: Some(self.now_ms - at),
                since_leader_ms: self.now_ms,
            });
            let liveness = Self::NODES.map(str::to_owned).into_iter().zip(liveness);
            let requests = controllers::tick(
                &mut self.cluster.state,
                self.cluster.now,
                liveness.collect(),
            );
            self.cluster.queue.extend(requests);
            for name in &Self::NODES[..connected] {
                let mut node = self.cluster.get(Kind::Node, name).unwrap().clone();
                report_ready(&mut node);
                self.cluster.set_status(Kind::Node, node);
            }
            while self.cluster.step() {}
        }
    }

    /// Returns the nodes that get traffic.
    fn trusted_nodes(&self) -> Vec<&str> {
        let is_trusted = |name: &&str| !is_suspected(self.cluster.state.node(name).unwrap());
        Self::NODES.into_iter().filter(is_trusted).collect()
    }

    #[track_caller]
    fn assert_pods_are_untouched(&self) {
        let pods = self.cluster.pods();
        let untouched: Vec<_> = pods.map(is_active).collect();
        assert_eq!(untouched, [true; Self::REPLICAS as usize]);
        assert_eq!(self.trusted_nodes(), Self::NODES);
    }
}

#[test]
fn leader_that_hears_no_node_marks_the_nodes_and_their_pods_but_evicts_none() {
    let mut outage = Outage::new();
    outage.advance(600, 0);
    outage.assert_pods_are_untouched();
    assert!(!outage.cluster.pods().any(is_ready));
    for name in Outage::NODES {
        let node = outage.cluster.state.node(name).unwrap();
        assert_eq!(meta::node_condition_status(node, "Ready"), "Unknown");
    }
}

#[test]
fn nodes_that_return_one_by_one_keep_their_pods() {
    for (silence, gap) in [(20, 3), (20, 15), (7, 3)] {
        let mut outage = Outage::new();
        outage.advance(silence, 0);
        for connected in 1..=3 {
            outage.advance(gap, connected);
        }
        outage.assert_pods_are_untouched();
    }
}

#[test]
fn node_that_does_not_return_is_suspected_after_the_recovery_period() {
    let mut outage = Outage::new();
    outage.advance(20, 0);
    outage.advance(19, 2);
    outage.assert_pods_are_untouched();
    outage.advance(4, 2);
    assert_eq!(outage.trusted_nodes(), ["n0", "n1"]);
}

#[test]
fn node_that_has_returned_has_its_usual_grace_period() {
    let mut outage = Outage::new();
    outage.advance(20, 0);
    outage.advance(2, 2);
    outage.advance(7, 1);
    assert_eq!(outage.trusted_nodes(), ["n0", "n2"]);
}

#[test]
fn short_silence_of_all_nodes_does_not_delay_the_detection_of_a_dead_one() {
    let mut outage = Outage::new();
    outage.advance(4, 0);
    outage.assert_pods_are_untouched();
    outage.advance(2, 2);
    assert_eq!(outage.trusted_nodes(), ["n0", "n1"]);
}

#[test]
fn lost_replica_is_replaced_once_the_strategy_allows_it() {
    let mut fixture = Fixture::new(&json!({ "strategy": { "type": "Recreate" } }));
    fixture.advance_unreachable(10);
    let patch = json!({ "spec": { "strategy": { "type": "RollingUpdate" } } });
    fixture.cluster.patch(Kind::Deployment, "web", patch);
    fixture.advance_unreachable(1);
    assert_eq!(fixture.cluster.pods().count(), 2);
}

#[test]
fn lost_replica_is_replaced_once_its_shared_pvc_is_observed() {
    let source = json!({ "claimName": "data", "readOnly": true });
    let volume = json!({ "name": "v", "persistentVolumeClaim": source });
    let mut fixture = Fixture::new(&json!({ "template": { "spec": { "volumes": [volume] } } }));
    fixture.advance_unreachable(10);
    let spec = json!({ "accessModes": ["ReadWriteMany"] });
    fixture
        .cluster
        .apply(manifest(Kind::PersistentVolumeClaim, "data", spec));
    fixture.advance_unreachable(1);
    assert_eq!(fixture.cluster.pods().count(), 2);
}

#[test]
fn toleration_keeps_running_when_a_node_that_is_not_ready_becomes_unreachable() {
    for (not_ready_seconds, remaining) in [(Some(30), 10), (Some(40), 20), (None, 30)] {
        let tolerations = json!([
            { "key": "node.kubernetes.io/not-ready", "tolerationSeconds": not_ready_seconds },
            { "key": "node.kubernetes.io/unreachable", "tolerationSeconds": 30 },
        ]);
        let spec = json!({ "tolerations": tolerations });
        let mut fixture = Fixture::new(&json!({ "template": { "spec": spec } }));
        let status = json!({ "conditions": [{ "type": "Ready", "status": "False" }] });
        fixture
            .cluster
            .patch(Kind::Node, &fixture.node_name, json!({ "status": status }));
        fixture.advance(20, &[]);
        for (seconds, is_evicted) in [(remaining, false), (1, true)] {
            fixture.advance_unreachable(seconds);
            let pod = fixture.original_pod().unwrap();
            assert_eq!(
                meta::is_deleting(&pod.metadata),
                is_evicted,
                "{not_ready_seconds:?}"
            );
        }
    }
}
