//! Tests of the admission of pods, and of preemption for critical pods.

use tokio::sync::{mpsc, watch};

use super::*;
use crate::config::Capacity;
use crate::pod::sync::{PodObservation, SyncLoop};

const CRITICAL: i32 = 2_000_000_000;

fn requesting(cpu: &str, priority: i32) -> Value {
    let mut spec = single_container_spec("x:1");
    spec["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    spec["priority"] = priority.into();
    spec
}

/// Adds a pod, and returns its first phase after `Pending`.
async fn submit(fixture: &Fixture, name: &str, spec: Value) -> String {
    fixture.add_pod(name, spec, json!({}));
    let is_decided = |s: &FakeServer| !["", "Pending"].contains(&phase(s, name).as_str());
    fixture.wait_until("the node decides", is_decided).await;
    phase(&fixture.server, name)
}

fn label_node(fixture: &Fixture, labels: Value) {
    let node = json!({"metadata": {"name": "n1", "labels": labels}});
    fixture
        .server
        .state()
        .objects
        .insert("nodes//n1".into(), node);
}

#[tokio::test]
async fn critical_pod_preempts_others_only_if_it_can_then_run() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let mut config = fixture.config();
    config.capacity = Some(Capacity {
        cpu_milli: 4_000,
        memory_bytes: 8 << 30,
        pods: 10,
    });
    fixture.start_with(config);
    label_node(&fixture, json!({}));
    let mut elsewhere = requesting("4", CRITICAL);
    elsewhere["nodeSelector"] = json!({"disk": "ssd"});
    for (name, spec, expected) in [
        ("small", requesting("1", 0), "Running"),
        ("large", requesting("3", 0), "Running"),
        ("important", requesting("1", 1_000), "Failed"),
        ("too-large", requesting("5", CRITICAL), "Failed"),
        ("elsewhere", elsewhere, "Failed"),
        ("critical", requesting("2", CRITICAL), "Running"),
    ] {
        assert_eq!(submit(&fixture, name, spec).await, expected, "{name}");
    }
    assert_eq!(fixture.running_containers().await.len(), 2);
    assert_eq!(phase(&fixture.server, "small"), "Running");
    let victim = fixture.server.state().pods["large"]["status"].clone();
    assert_eq!(victim["phase"], "Failed");
    assert_eq!(victim["reason"], "Preempting");
    let conditions = victim["conditions"].as_array().unwrap();
    assert!(conditions.iter().any(|c| c["type"] == "DisruptionTarget"));
}

#[tokio::test]
async fn pod_may_select_a_label_that_its_node_has_just_received() {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["nodeSelector"] = json!({"disk": "ssd"});
    label_node(&fixture, json!({}));
    assert_eq!(submit(&fixture, "early", spec.clone()).await, "Failed");
    label_node(&fixture, json!({"disk": "ssd"}));
    assert_eq!(submit(&fixture, "late", spec).await, "Running");
}

/// Returns a loop that has just received the pods `new` and `old`, which need the same host port.
async fn loop_with_conflicting_pods(fixture: &Fixture) -> SyncLoop {
    let mut sync_loop = SyncLoop::new(
        node_context(&fixture.config()).await,
        mpsc::channel(1).0,
        Arc::default(),
        watch::Sender::default(),
        watch::Sender::default(),
        Arc::default(),
    );
    let mut spec = single_container_spec("x:1");
    spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
    let pods = [("new", 2_000), ("old", 1_000)].map(|(name, created_ms)| {
        let created = crate::time::to_time(created_ms);
        let meta = json!({"name": name, "uid": name, "creationTimestamp": created});
        json!({"metadata": meta, "spec": spec}).to_string().into()
    });
    sync_loop.has_relisted = true;
    sync_loop.handle_pod_set(kontiki_proto::node::PodSet {
        pods: pods.into(),
        ..Default::default()
    });
    sync_loop
}

#[tokio::test]
async fn older_of_two_conflicting_pods_is_admitted() {
    let fixture = Fixture::new().await;
    // The order in which the runtime's queries return, and whether they succeed.
    for (queries, winner) in [
        ([("old", true), ("new", true)], "old"),
        ([("new", true), ("old", true)], "old"),
        ([("new", true), ("old", false)], "new"),
    ] {
        let mut sync_loop = loop_with_conflicting_pods(&fixture).await;
        for (uid, succeeds) in queries {
            sync_loop.handle_observation(PodObservation {
                uid: uid.into(),
                seq: 1,
                result: succeeds.then(Default::default),
                devices: Default::default(),
            });
            sync_loop.sync_due_pods();
        }
        for (uid, entry) in &sync_loop.pods {
            assert_eq!(entry.occupies_resources(), uid == winner, "{queries:?}");
        }
    }
}
