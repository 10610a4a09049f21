//! Tests of the scheduling queue and its queueing hints: which events requeue which pods, backoff,
//! the periodic flush, and that no requeue is missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::{Delta, OldNew};
use kontiki_control::meta;
use kontiki_control::scheduler::queue::{FLUSH_INTERVAL, SchedulingQueue};
use kontiki_control::scheduler::{ClusterEvent, Decision, Snapshot, schedule};
use serde_json::{Value, json};

use crate::common::Rng;
use crate::scheduling::{bound_to, node, pod};

/// Longer than any backoff.
const PAST_MAX_BACKOFF: Duration = Duration::from_secs(11);

/// A scheduler without I/O.
#[derive(Default)]
struct Scheduler {
    queue: SchedulingQueue,
    snapshot: Snapshot,
    nodes: BTreeMap<String, Arc<Node>>,
    pods: BTreeMap<String, Arc<Pod>>,
    now: MonoTime,
}

impl Scheduler {
    fn notify(&mut self, delta: &Delta) {
        ClusterEvent::from_delta(delta)
            .iter()
            .for_each(|event| self.queue.handle(event, &self.snapshot));
    }

    fn upsert_node(&mut self, node: Arc<Node>) {
        self.snapshot.upsert_node(node.clone());
        let old = self
            .nodes
            .insert(meta::name(&node.metadata).to_owned(), node.clone());
        self.notify(&Delta::Node(OldNew {
            old,
            new: Some(node),
        }));
    }

    fn remove_node(&mut self, name: &str) {
        self.snapshot.remove_node(name);
        let old = self.nodes.remove(name);
        self.notify(&Delta::Node(OldNew { old, new: None }));
    }

    fn upsert_pod(&mut self, pod: Arc<Pod>) {
        self.snapshot.upsert_pod(pod.clone());
        match meta::node_name(&pod) {
            "" => self.queue.upsert(pod.clone(), self.now),
            _ => self.queue.remove(&meta::key(&pod.metadata)),
        }
        let old = self
            .pods
            .insert(meta::name(&pod.metadata).to_owned(), pod.clone());
        self.notify(&Delta::Pod(OldNew {
            old,
            new: Some(pod),
        }));
    }

    fn remove_pod(&mut self, name: &str) {
        let key = ObjectKey::new("d", name);
        self.snapshot.remove_pod(&key);
        self.queue.remove(&key);
        let old = self.pods.remove(name);
        self.notify(&Delta::Pod(OldNew { old, new: None }));
    }

    /// Advances the clock, attempts all active pods, and returns their names in order.
    fn attempts_after(&mut self, elapsed: Duration) -> Vec<String> {
        self.now = self.now.plus(elapsed);
        let mut attempted = Vec::new();
        while let Some((key, _)) = self.queue.pop(self.now) {
            let pod = self.pods[&key.name].clone();
            attempted.push(meta::name(&pod.metadata).to_owned());
            match schedule(&pod, &mut self.snapshot, &BTreeMap::new()) {
                Decision::Bind { node, .. } => self.upsert_pod(bound_to(pod, &node)),
                Decision::Unschedulable(reason) => {
                    self.queue
                        .unschedulable(&meta::key(&pod.metadata), reason.filters, self.now)
                }
            }
        }
        attempted
    }
}

fn labelled(app: &str) -> Value {
    json!({ "metadata": { "labels": { "app": app } } })
}

fn with_affinity(kind: &str, app: &str) -> Value {
    let term = json!({
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchLabels": { "app": app } },
    });
    json!({
        "spec": {
            "affinity": { kind: { "requiredDuringSchedulingIgnoredDuringExecution": [term] } },
        },
    })
}

fn tainted() -> Value {
    json!({ "spec": { "taints": [{ "key": "k", "effect": "NoSchedule" }] } })
}

#[test]
fn queue_counts_pods_by_state_and_their_attempts() {
    let mut scheduler = Scheduler::default();
    let lengths = |scheduler: &Scheduler| scheduler.queue.lengths().map(|(_, length)| length);
    let key = ObjectKey::new("d", "huge");
    scheduler.upsert_node(node("n1", "4", Value::Null));
    scheduler.upsert_pod(pod("huge", "64", Value::Null));
    assert_eq!(
        (lengths(&scheduler), scheduler.queue.attempt(&key)),
        ([1, 0, 0], 1)
    );
    scheduler.attempts_after(Duration::ZERO);
    assert_eq!(
        (lengths(&scheduler), scheduler.queue.attempt(&key)),
        ([0, 0, 1], 2)
    );
    scheduler.queue.retry_with_backoff(&key, scheduler.now);
    assert_eq!(lengths(&scheduler), [0, 1, 0]);
    scheduler.remove_pod("huge");
    assert_eq!(lengths(&scheduler), [0, 0, 0]);
}

#[test]
fn queue_retries_only_the_pods_that_an_event_can_help() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_node(node("n1", "4", Value::Null));
    scheduler.upsert_pod(bound_to(pod("large", "3", Value::Null), "n1"));
    scheduler.upsert_pod(pod("huge", "64", Value::Null));
    scheduler.upsert_pod(pod("medium", "2", Value::Null));
    scheduler.upsert_pod(pod("near-db", "0", with_affinity("podAffinity", "db")));
    scheduler.upsert_pod(pod(
        "ssd",
        "0",
        json!({ "spec": { "nodeSelector": { "disk": "ssd" } } }),
    ));
    assert_eq!(
        scheduler.attempts_after(Duration::ZERO),
        ["huge", "medium", "near-db", "ssd"]
    );

    scheduler.upsert_pod(pod("small", "100m", labelled("web")));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["small"]);
    scheduler.upsert_pod(bound_to(
        pod("large", "3", json!({ "status": { "phase": "Running" } })),
        "n1",
    ));
    scheduler.upsert_node(node(
        "n1",
        "4",
        json!({ "status": { "conditions": [{ "type": "Ready", "status": "True" }] } }),
    ));
    scheduler.upsert_pod(pod(
        "huge",
        "64",
        json!({ "status": { "conditions": [{ "type": "PodScheduled", "status": "False" }] } }),
    ));
    scheduler.remove_pod("small");
    assert_eq!(
        scheduler.attempts_after(PAST_MAX_BACKOFF),
        [""; 0],
        "status updates and a small amount of freed capacity must not requeue any pod"
    );

    scheduler.upsert_pod(bound_to(
        pod("large", "3", json!({ "status": { "phase": "Succeeded" } })),
        "n1",
    ));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["medium"]);
    scheduler.upsert_pod(bound_to(pod("db", "0", labelled("db")), "n1"));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["near-db"]);
    scheduler.upsert_node(node(
        "n1",
        "4",
        json!({ "metadata": { "labels": { "disk": "ssd" } } }),
    ));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["ssd"]);
    scheduler.upsert_node(node("n2", "128", tainted()));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), [""; 0]);
    scheduler.upsert_node(node("n2", "128", Value::Null));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["huge"]);
}

#[test]
fn queue_retries_a_pod_after_a_change_of_its_own_pvc_only() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_node(node("n1", "4", Value::Null));
    scheduler.upsert_pod(pod("p", "1", json!({
        "spec": { "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }] },
    })));
    assert_eq!(scheduler.attempts_after(Duration::ZERO), ["p"]);
    for (event, attempts) in [
        (ClusterEvent::Pvc(ObjectKey::new("d", "other")), 0),
        (ClusterEvent::Devices, 0),
        (ClusterEvent::Pvc(ObjectKey::new("d", "data")), 1),
        (ClusterEvent::Storage, 1),
    ] {
        scheduler.queue.handle(&event, &scheduler.snapshot);
        assert_eq!(
            scheduler.attempts_after(PAST_MAX_BACKOFF).len(),
            attempts,
            "{event:?}"
        );
    }
}

#[test]
fn queue_retries_oversized_pod_when_its_failure_reason_is_resolved() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_node(node("n1", "4", tainted()));
    scheduler.upsert_pod(pod("huge", "64", Value::Null));
    scheduler.attempts_after(Duration::ZERO);
    scheduler.upsert_node(node("n1", "4", Value::Null));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["huge"]);
}

#[test]
fn queue_backs_off_exponentially_and_flushes_without_events() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_pod(pod("p", "1", Value::Null));
    assert_eq!(scheduler.attempts_after(Duration::ZERO), ["p"]);
    let tick = Duration::from_millis(1);
    for seconds in [1, 2, 4, 8, 10, 10] {
        scheduler
            .queue
            .handle(&ClusterEvent::Overflow, &scheduler.snapshot);
        assert_eq!(
            scheduler.attempts_after(Duration::from_secs(seconds) - tick),
            [""; 0],
            "{seconds} s"
        );
        assert_eq!(scheduler.attempts_after(tick), ["p"], "{seconds} s");
    }
    assert_eq!(
        scheduler.queue.next_deadline(),
        Some(scheduler.now.plus(FLUSH_INTERVAL))
    );
    assert_eq!(scheduler.attempts_after(FLUSH_INTERVAL), ["p"]);
    scheduler.upsert_pod(pod("p", "500m", Value::Null));
    assert_eq!(
        scheduler.attempts_after(Duration::ZERO),
        ["p"],
        "a spec change must end the backoff"
    );
    scheduler.remove_pod("p");
    assert_eq!(scheduler.queue.next_deadline(), None);
}

#[test]
fn queue_orders_by_priority_and_then_by_the_last_attempt() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_pod(pod("old", "1", Value::Null));
    scheduler.attempts_after(Duration::ZERO);
    scheduler.upsert_pod(pod("new", "1", Value::Null));
    let old = scheduler.pods["old"].clone();
    scheduler
        .queue
        .retry_with_backoff(&meta::key(&old.metadata), scheduler.now);
    scheduler.upsert_pod(pod("important", "1", json!({ "spec": { "priority": 10 } })));
    assert_eq!(
        scheduler.attempts_after(PAST_MAX_BACKOFF),
        ["important", "new", "old"]
    );
}

#[test]
fn queue_retries_a_pod_that_can_preempt_although_the_released_capacity_is_not_enough() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_node(node("n1", "4", Value::Null));
    scheduler.upsert_pod(bound_to(pod("low", "2", Value::Null), "n1"));
    scheduler.upsert_pod(bound_to(
        pod("high", "2", json!({ "spec": { "priority": 20 } })),
        "n1",
    ));
    scheduler.upsert_pod(pod("p", "4", json!({ "spec": { "priority": 10 } })));
    scheduler.attempts_after(Duration::ZERO);
    scheduler.remove_pod("high");
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["p"]);
}

fn random_pod(name: &str, rng: &mut Rng) -> Arc<Pod> {
    let app = ["a", "b"][rng.below(2)];
    let selector = json!({ "matchLabels": { "app": app } });
    let spread = json!({
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": selector,
    });
    let mut overrides = match rng.below(7) {
        0 => with_affinity("podAffinity", app),
        1 => with_affinity("podAntiAffinity", app),
        2 => json!({ "spec": { "topologySpreadConstraints": [spread] } }),
        3 => json!({ "spec": { "nodeSelector": { "disk": "ssd" } } }),
        4 => {
            json!({
                "spec": {
                    "containers": [{
                        "name": "c",
                        "ports": [{ "containerPort": 80, "hostPort": 80 }],
                    }],
                },
            })
        }
        _ => json!({}),
    };
    let own_app = ["a", "b"][rng.below(2)];
    overrides["metadata"] = json!({ "labels": { "app": own_app } });
    pod(name, &rng.below(3).to_string(), overrides)
}

#[test]
fn hints_never_leave_schedulable_pod_waiting() {
    let mut checked = 0;
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut scheduler = Scheduler::default();
        for step in 0..60 {
            let node_name = format!("n{}", rng.below(3));
            let pod_name = format!("p{}", rng.below(10));
            match rng.below(10) {
                0 | 1 => {
                    let variants = [
                        Value::Null,
                        tainted(),
                        json!({ "metadata": { "labels": { "disk": "ssd" } } }),
                    ];
                    scheduler.upsert_node(node(
                        &node_name,
                        &(1 + rng.below(3)).to_string(),
                        variants[rng.below(3)].clone(),
                    ));
                }
                2 => scheduler.remove_node(&node_name),
                3 | 4 => scheduler.remove_pod(&pod_name),
                _ => {
                    scheduler.remove_pod(&pod_name);
                    scheduler.upsert_pod(random_pod(&pod_name, &mut rng));
                }
            }
            while !scheduler.attempts_after(PAST_MAX_BACKOFF).is_empty() {}
            let waiting: Vec<Arc<Pod>> = scheduler
                .pods
                .values()
                .filter(|pod| meta::node_name(pod).is_empty())
                .cloned()
                .collect();
            for pod in waiting {
                let decision = schedule(&pod, &mut scheduler.snapshot, &BTreeMap::new());
                assert!(
                    matches!(decision, Decision::Unschedulable(_)),
                    "seed {seed}, step {step}: {pod:?}"
                );
                checked += 1;
            }
        }
    }
    assert!(checked > 1000, "{checked}");
}

#[test]
fn pod_that_restarts_all_containers_waits_for_a_node_that_declares_the_feature() {
    let mut scheduler = Scheduler::default();
    scheduler.upsert_node(node("n1", "4", Value::Null));
    let container =
        json!({ "name": "c", "restartPolicyRules": [{ "action": "RestartAllContainers" }] });
    scheduler.upsert_pod(pod(
        "p",
        "1",
        json!({ "spec": { "containers": [container] } }),
    ));
    assert_eq!(scheduler.attempts_after(Duration::ZERO), ["p"]);
    assert_eq!(meta::node_name(&scheduler.pods["p"]), "");

    scheduler.upsert_node(node(
        "n1",
        "4",
        json!({ "status": { "declaredFeatures": kontiki_base::node_features::DECLARED } }),
    ));
    assert_eq!(scheduler.attempts_after(PAST_MAX_BACKOFF), ["p"]);
    assert_eq!(meta::node_name(&scheduler.pods["p"]), "n1");
}

#[test]
fn pod_that_may_preempt_is_retried_when_a_suspected_node_is_lost() {
    let mut s = Scheduler::default();
    let suspected = |ready: &str| {
        let conditions = json!([
            { "type": "Ready", "status": ready },
            { "type": "kontiki.dev/Suspected", "status": "True" },
        ]);
        node("n2", "1", json!({ "status": { "conditions": conditions } }))
    };
    s.upsert_node(node("n1", "1", Value::Null));
    s.upsert_node(suspected("True"));
    s.upsert_pod(bound_to(pod("low", "1", Value::Null), "n1"));
    s.upsert_pod(pod("high", "1", json!({ "spec": { "priority": 10 } })));
    assert_eq!(s.attempts_after(Duration::ZERO), ["high"]);
    s.upsert_node(suspected("Unknown"));
    assert_eq!(s.attempts_after(PAST_MAX_BACKOFF), ["high"]);
}
