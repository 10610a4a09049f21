//! Tests that controllers do work in proportion to what has changed.

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::{Change, NodeLiveness};
use kontiki_control::controllers::node::{lifecycle, pod_gc};
use kontiki_control::controllers::{self, Controller, Input, ReconcileRequest};
use kontiki_control::plan::Action;
use kontiki_control::{ClusterState, Kind};
use serde_json::{Value, json};

fn apply(state: &mut ClusterState, kind: Kind, object: &Value) -> Vec<ReconcileRequest> {
    let json = object.to_string();
    let applied = controllers::apply(state, kind, Change::Upsert(json.as_bytes()));
    applied.unwrap().1
}

fn pod(name: &str, status: &Value) -> Value {
    json!({
        "metadata": {"namespace": "d", "name": name, "uid": name, "labels": {"app": "a"}},
        "spec": {"nodeName": "n0", "containers": []},
        "status": status,
    })
}

/// Packs all pods, reconciles the whole cluster, and returns the names of the written objects.
fn written_names(controller: &Controller, state: &mut ClusterState) -> Vec<String> {
    state.pack_idle();
    state.pack_idle();
    let plan = (controller.reconcile)(&Input {
        key: &ObjectKey::default(),
        state,
        now: WallMs(0),
        failure: None,
    });
    let name = |action| match action {
        Action::Patch { key, .. } | Action::Delete { key, .. } => Some(key.name),
        _ => None,
    };
    plan.actions.into_iter().filter_map(name).collect()
}

#[test]
fn pod_gc_decodes_only_the_oldest_pods() {
    let mut state = ClusterState::default();
    state.settings.terminated_pod_gc_threshold = 3;
    for (name, year) in [
        ("a", 2024),
        ("b", 2021),
        ("c", 2025),
        ("d", 2020),
        ("e", 2023),
    ] {
        let mut pod = pod(name, &json!({"phase": "Succeeded"}));
        pod["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
        apply(&mut state, Kind::Pod, &pod);
    }
    assert_eq!(written_names(&pod_gc::CONTROLLER, &mut state), ["d", "b"]);
    assert_eq!(state.pods.unpacked_count(), 2);
}

#[test]
fn failed_node_is_marked_before_the_pods_of_other_failed_nodes() {
    let mut state = ClusterState::default();
    let status = |status: &str| {
        let types = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
        json!({"conditions": types.map(|name| json!({"type": name, "status": status}))})
    };
    for (name, ready) in [("n0", "Unknown"), ("n1", "True")] {
        let node = json!({"metadata": {"name": name}, "status": status(ready)});
        apply(&mut state, Kind::Node, &node);
    }
    let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    let healthy = json!({"metadata": {"name": "n2"}, "status": ready});
    apply(&mut state, Kind::Node, &healthy);
    for (n, ready) in (0..500).zip(["True", "False"].into_iter().cycle()) {
        apply(
            &mut state,
            Kind::Pod,
            &pod(&format!("p{n}"), &status(ready)),
        );
    }
    let liveness = |name: &str| {
        let liveness = NodeLiveness {
            heartbeat_age_ms: (name == "n2").then_some(0),
            since_leader_ms: 600_000,
        };
        (name.to_owned(), liveness)
    };
    controllers::tick(
        &mut state,
        WallMs(0),
        ["n0", "n1", "n2"].map(liveness).into(),
    );
    let names = written_names(&lifecycle::CONTROLLER, &mut state);
    assert_eq!(names[..3], ["n0", "n1", "p0"]);
    assert_eq!(state.pods.unpacked_count(), 250);
}

#[test]
fn status_update_of_an_orphan_does_not_search_for_owners() {
    let mut state = ClusterState::default();
    let set = json!({
        "metadata": {"namespace": "d", "name": "set"},
        "spec": {"selector": {"matchLabels": {"app": "a"}}},
    });
    apply(&mut state, Kind::ReplicaSet, &set);
    let enqueues_set = |phase| {
        let requests = apply(&mut state, Kind::Pod, &pod("p", &json!({"phase": phase})));
        requests.iter().any(|request| request.key.name == "set")
    };
    assert_eq!(["Pending", "Running"].map(enqueues_set), [true, false]);
}
