//! Tests of the admission of pods, and of preemption for critical pods.

use super::*;
use crate::config::Capacity;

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
