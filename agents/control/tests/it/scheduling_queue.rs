//! The scheduling queue and its hints: which events requeue which pods, back-off, the flush, and that no wake-up is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_control::meta;
use kontiki_control::schedule::queue::{FLUSH_INTERVAL, SchedulingQueue};
use kontiki_control::schedule::{ClusterEvent, Decision, Snapshot, schedule};
use kontiki_control::world::{Pair, Seen};
use serde_json::{Value, json};

use crate::common::Rng;
use crate::scheduling::{node, on, pod};

/// Longer than any back-off.
const BACKOFF: Duration = Duration::from_secs(11);

/// A scheduler without IO.
#[derive(Default)]
struct Scheduler {
    queue: SchedulingQueue,
    snapshot: Snapshot,
    nodes: BTreeMap<String, Arc<Node>>,
    pods: BTreeMap<String, Arc<Pod>>,
    now: Mono,
}

impl Scheduler {
    fn notify(&mut self, seen: &Seen) {
        ClusterEvent::of(seen).iter().for_each(|event| self.queue.handle(event, &self.snapshot));
    }

    fn put_node(&mut self, node: Arc<Node>) {
        self.snapshot.upsert_node(node.clone());
        let old = self.nodes.insert(meta::name(&node.metadata).to_owned(), node.clone());
        self.notify(&Seen::Node(Pair { old, new: Some(node) }));
    }

    fn remove_node(&mut self, name: &str) {
        self.snapshot.remove_node(name);
        let old = self.nodes.remove(name);
        self.notify(&Seen::Node(Pair { old, new: None }));
    }

    fn put_pod(&mut self, pod: Arc<Pod>) {
        self.snapshot.upsert_pod(pod.clone());
        match meta::node_of(&pod) {
            "" => self.queue.upsert(pod.clone(), self.now),
            _ => self.queue.remove(&meta::key(&pod.metadata)),
        }
        let old = self.pods.insert(meta::name(&pod.metadata).to_owned(), pod.clone());
        self.notify(&Seen::Pod(Pair { old, new: Some(pod) }));
    }

    fn remove_pod(&mut self, name: &str) {
        let key = ObjectKey::new("d", name);
        self.snapshot.remove_pod(&key);
        self.queue.remove(&key);
        let old = self.pods.remove(name);
        self.notify(&Seen::Pod(Pair { old, new: None }));
    }

    /// Advances the clock, attempts all active pods, and returns their names in order.
    fn attempts_after(&mut self, elapsed: Duration) -> Vec<String> {
        self.now = self.now.plus(elapsed);
        let mut attempted = Vec::new();
        while let Some(pod) = self.queue.pop(self.now) {
            attempted.push(meta::name(&pod.metadata).to_owned());
            match schedule(&pod, &mut self.snapshot, &BTreeMap::new()) {
                Decision::Bind { node, .. } => self.put_pod(on(pod, &node)),
                Decision::Unschedulable(why) => self.queue.unschedulable(&meta::key(&pod.metadata), why.filters, self.now),
            }
        }
        attempted
    }
}

fn labelled(app: &str) -> Value {
    json!({ "metadata": { "labels": { "app": app } } })
}

fn with_affinity(kind: &str, app: &str) -> Value {
    let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": { "matchLabels": { "app": app } } });
    json!({ "spec": { "affinity": { kind: { "requiredDuringSchedulingIgnoredDuringExecution": [term] } } } })
}

fn tainted() -> Value {
    json!({ "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } })
}

#[test]
fn queue_retries_only_the_pods_that_an_event_can_help() {
    let mut s = Scheduler::default();
    s.put_node(node("n1", "4", Value::Null));
    s.put_pod(on(pod("large", "3", Value::Null), "n1"));
    s.put_pod(pod("huge", "64", Value::Null));
    s.put_pod(pod("medium", "2", Value::Null));
    s.put_pod(pod("near-db", "0", with_affinity("podAffinity", "db")));
    s.put_pod(pod("ssd", "0", json!({ "spec": { "nodeSelector": { "disk": "ssd" } } })));
    assert_eq!(s.attempts_after(Duration::ZERO), ["huge", "medium", "near-db", "ssd"]);

    s.put_pod(pod("small", "100m", labelled("web")));
    assert_eq!(s.attempts_after(BACKOFF), ["small"]);
    s.put_pod(on(pod("large", "3", json!({ "status": { "phase": "Running" } })), "n1"));
    s.put_node(node("n1", "4", json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } })));
    s.put_pod(pod("huge", "64", json!({ "status": { "conditions": [{ "type": "PodScheduled", "status": "False" }] } })));
    s.remove_pod("small");
    assert_eq!(s.attempts_after(BACKOFF), [""; 0], "status updates and a small release help nobody");

    s.put_pod(on(pod("large", "3", json!({ "status": { "phase": "Succeeded" } })), "n1"));
    assert_eq!(s.attempts_after(BACKOFF), ["medium"]);
    s.put_pod(on(pod("db", "0", labelled("db")), "n1"));
    assert_eq!(s.attempts_after(BACKOFF), ["near-db"]);
    s.put_node(node("n1", "4", json!({ "metadata": { "labels": { "disk": "ssd" } } })));
    assert_eq!(s.attempts_after(BACKOFF), ["ssd"]);
    s.put_node(node("n2", "128", tainted()));
    assert_eq!(s.attempts_after(BACKOFF), [""; 0]);
    s.put_node(node("n2", "128", Value::Null));
    assert_eq!(s.attempts_after(BACKOFF), ["huge"]);
}

#[test]
fn queue_retries_a_pod_after_a_change_of_its_own_pvc_only() {
    let mut s = Scheduler::default();
    s.put_node(node("n1", "4", Value::Null));
    s.put_pod(pod("p", "1", json!({ "spec": { "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }] } })));
    assert_eq!(s.attempts_after(Duration::ZERO), ["p"]);
    for (event, attempts) in [
        (ClusterEvent::Pvc(ObjectKey::new("d", "other")), 0),
        (ClusterEvent::Devices, 0),
        (ClusterEvent::Pvc(ObjectKey::new("d", "data")), 1),
        (ClusterEvent::Storage, 1),
    ] {
        s.queue.handle(&event, &s.snapshot);
        assert_eq!(s.attempts_after(BACKOFF).len(), attempts, "{event:?}");
    }
}

#[test]
fn queue_retries_a_pod_whose_reason_has_gone_although_it_is_too_large() {
    let mut s = Scheduler::default();
    s.put_node(node("n1", "4", tainted()));
    s.put_pod(pod("huge", "64", Value::Null));
    s.attempts_after(Duration::ZERO);
    s.put_node(node("n1", "4", Value::Null));
    assert_eq!(s.attempts_after(BACKOFF), ["huge"]);
}

#[test]
fn queue_backs_off_exponentially_and_flushes_without_events() {
    let mut s = Scheduler::default();
    s.put_pod(pod("p", "1", Value::Null));
    assert_eq!(s.attempts_after(Duration::ZERO), ["p"]);
    let tick = Duration::from_millis(1);
    for seconds in [1, 2, 4, 8, 10, 10] {
        s.queue.handle(&ClusterEvent::Overflow, &s.snapshot);
        assert_eq!(s.attempts_after(Duration::from_secs(seconds) - tick), [""; 0], "{seconds} s");
        assert_eq!(s.attempts_after(tick), ["p"], "{seconds} s");
    }
    assert_eq!(s.queue.next_deadline(), Some(s.now.plus(FLUSH_INTERVAL)));
    assert_eq!(s.attempts_after(FLUSH_INTERVAL), ["p"]);
    s.put_pod(pod("p", "500m", Value::Null));
    assert_eq!(s.attempts_after(Duration::ZERO), ["p"], "a new spec ends the back-off");
    s.remove_pod("p");
    assert_eq!(s.queue.next_deadline(), None);
}

#[test]
fn queue_orders_by_priority_and_then_by_the_last_attempt() {
    let mut s = Scheduler::default();
    s.put_pod(pod("old", "1", Value::Null));
    s.attempts_after(Duration::ZERO);
    s.put_pod(pod("new", "1", Value::Null));
    let old = s.pods["old"].clone();
    s.queue.retry_with_backoff(&meta::key(&old.metadata), s.now);
    s.put_pod(pod("important", "1", json!({ "spec": { "priority": 10 } })));
    assert_eq!(s.attempts_after(BACKOFF), ["important", "new", "old"]);
}

#[test]
fn queue_retries_a_pod_that_can_preempt_although_the_released_capacity_is_not_enough() {
    let mut s = Scheduler::default();
    s.put_node(node("n1", "4", Value::Null));
    s.put_pod(on(pod("low", "2", Value::Null), "n1"));
    s.put_pod(on(pod("high", "2", json!({ "spec": { "priority": 20 } })), "n1"));
    s.put_pod(pod("p", "4", json!({ "spec": { "priority": 10 } })));
    s.attempts_after(Duration::ZERO);
    s.remove_pod("high");
    assert_eq!(s.attempts_after(BACKOFF), ["p"]);
}

fn random_pod(name: &str, rng: &mut Rng) -> Arc<Pod> {
    let app = ["a", "b"][rng.below(2)];
    let selector = json!({ "matchLabels": { "app": app } });
    let spread =
        json!({ "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector });
    let mut more = match rng.below(7) {
        0 => with_affinity("podAffinity", app),
        1 => with_affinity("podAntiAffinity", app),
        2 => json!({ "spec": { "topologySpreadConstraints": [spread] } }),
        3 => json!({ "spec": { "nodeSelector": { "disk": "ssd" } } }),
        4 => json!({ "spec": { "containers": [{ "name": "c", "ports": [{ "containerPort": 80, "hostPort": 80 }] }] } }),
        _ => json!({}),
    };
    let own = ["a", "b"][rng.below(2)];
    more["metadata"] = json!({ "labels": { "app": own } });
    pod(name, &rng.below(3).to_string(), more)
}

#[test]
fn hints_never_leave_a_pod_waiting_that_would_fit() {
    let mut checked = 0;
    for seed in 0..40 {
        let mut rng = Rng(seed);
        let mut s = Scheduler::default();
        for step in 0..60 {
            let node_name = format!("n{}", rng.below(3));
            let pod_name = format!("p{}", rng.below(10));
            match rng.below(10) {
                0 | 1 => {
                    let variants = [Value::Null, tainted(), json!({ "metadata": { "labels": { "disk": "ssd" } } })];
                    s.put_node(node(&node_name, &(1 + rng.below(3)).to_string(), variants[rng.below(3)].clone()));
                }
                2 => s.remove_node(&node_name),
                3 | 4 => s.remove_pod(&pod_name),
                _ => {
                    s.remove_pod(&pod_name);
                    s.put_pod(random_pod(&pod_name, &mut rng));
                }
            }
            while !s.attempts_after(BACKOFF).is_empty() {}
            let waiting: Vec<Arc<Pod>> = s.pods.values().filter(|pod| meta::node_of(pod).is_empty()).cloned().collect();
            for pod in waiting {
                let decision = schedule(&pod, &mut s.snapshot, &BTreeMap::new());
                assert!(matches!(decision, Decision::Unschedulable(_)), "seed {seed}, step {step}: {pod:?}");
                checked += 1;
            }
        }
    }
    assert!(checked > 1000, "{checked}");
}

#[test]
fn pod_that_restarts_all_containers_waits_for_a_node_that_declares_the_feature() {
    let mut s = Scheduler::default();
    s.put_node(node("n1", "4", Value::Null));
    let container = json!({ "name": "c", "restartPolicyRules": [{ "action": "RestartAllContainers" }] });
    s.put_pod(pod("p", "1", json!({ "spec": { "containers": [container] } })));
    assert_eq!(s.attempts_after(Duration::ZERO), ["p"]);
    assert_eq!(meta::node_of(&s.pods["p"]), "");

    s.put_node(node("n1", "4", json!({ "status": { "declaredFeatures": kontiki_base::node_features::DECLARED } })));
    assert_eq!(s.attempts_after(BACKOFF), ["p"]);
    assert_eq!(meta::node_of(&s.pods["p"]), "n1");
}
