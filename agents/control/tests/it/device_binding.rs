//! Tests of devices that must become ready before their pod is bound (`bindingConditions`).

use kontiki_control::Kind;
use kontiki_control::scheduler::devices::release_claims;
use kontiki_control::scheduler::{Decision, plan_prebind, schedule};
use serde_json::{Value, json};

use crate::common::Cluster;
use crate::resource_claims::{
    allocate, apply, apply_slice, cluster_with_devices, create_pod, exact_request, pod_and_snapshot,
};

#[derive(Debug, PartialEq)]
enum Attempt {
    Binds,
    Waits,
    Fails,
}

/// The pods `p` and `q` share the claim `c` for a device that every node can attach.
fn cluster() -> Cluster {
    let mut c = cluster_with_devices();
    let device = json!({
        "name": "remote",
        "bindingConditions": ["Attached", "Powered"],
        "bindingFailureConditions": ["Broken"],
    });
    let slice = json!({"nodeName": null, "pool": {"name": "fabric"}, "devices": [device]});
    apply_slice(&mut c, "t", &slice);
    let devices = json!({"requests": [exact_request("r", "remote", json!({}))]});
    apply(
        &mut c,
        Kind::ResourceClaim,
        "c",
        json!({"devices": devices}),
    );
    for pod in ["p", "q"] {
        create_pod(&mut c, pod, json!({"name": "w", "resourceClaimName": "c"}));
    }
    c.state.last_tick = c.now;
    c
}

fn attempt(c: &mut Cluster, name: &str) -> Attempt {
    let (pod, mut snapshot) = pod_and_snapshot(c, name);
    let (result, plan) = match schedule(&pod, &mut snapshot, &[].into()) {
        Decision::Bind { node, .. } => match plan_prebind(&pod, &node, &mut snapshot) {
            Some(plan) => (Attempt::Waits, plan),
            None => return Attempt::Binds,
        },
        Decision::Unschedulable(_) => (Attempt::Fails, release_claims(&pod, &snapshot.devices)),
    };
    assert!(plan.actions.iter().all(|action| c.execute(action)));
    result
}

fn report(c: &mut Cluster, conditions: &[&str]) {
    let time = "2024-01-01T00:00:00Z";
    let condition = |name| json!({"type": name, "status": "True", "lastTransitionTime": time});
    let mut device = json!({"driver": "x.io", "pool": "fabric", "device": "remote"});
    device["conditions"] = conditions.iter().map(condition).collect();
    c.patch(
        Kind::ResourceClaim,
        "c",
        json!({"status": {"devices": [device]}}),
    );
}

fn allocation(c: &Cluster) -> &Value {
    &c.get(Kind::ResourceClaim, "c").unwrap()["status"]["allocation"]
}

#[test]
fn pod_waits_for_all_binding_conditions() {
    let mut c = cluster();
    assert_eq!(attempt(&mut c, "p"), Attempt::Waits);
    report(&mut c, &["Attached"]);
    assert_eq!(attempt(&mut c, "p"), Attempt::Waits);
    assert_eq!(
        c.events
            .concat()
            .matches("BindingConditionsPending")
            .count(),
        1
    );
    report(&mut c, &["Attached", "Powered"]);
    c.state.last_tick.0 += 3_600_000;
    assert_eq!(attempt(&mut c, "p"), Attempt::Binds);
}

#[test]
fn failed_device_is_deallocated_when_its_last_pod_has_given_up() {
    let mut c = cluster();
    for pod in ["p", "q"] {
        assert_eq!(attempt(&mut c, pod), Attempt::Waits);
    }
    report(&mut c, &["Attached", "Powered", "Broken"]);
    for (pod, is_deallocated) in [("p", false), ("p", false), ("q", true)] {
        assert_eq!(attempt(&mut c, pod), Attempt::Fails);
        assert_eq!(allocation(&c).is_null(), is_deallocated);
    }
    assert_eq!(attempt(&mut c, "p"), Attempt::Waits);
}

#[test]
fn device_is_deallocated_ten_minutes_after_its_allocation() {
    let mut c = cluster();
    for (minutes, expected) in [
        (60, Attempt::Waits),
        (9, Attempt::Waits),
        (1, Attempt::Fails),
    ] {
        c.state.last_tick.0 += minutes * 60_000;
        assert_eq!(attempt(&mut c, "p"), expected);
    }
    assert!(allocation(&c).is_null());
}

#[test]
fn devices_without_binding_conditions_are_preferred() {
    let devices = json!({"requests": [exact_request("r", "", json!({"count": 2}))]});
    assert_eq!(allocate(&mut cluster(), "r", devices), "r=a0 r=a1");
}

#[test]
fn allocation_that_was_assumed_but_not_written_can_be_released() {
    let mut c = cluster_with_devices();
    let devices = json!({"requests": [exact_request("r", "a", json!({}))]});
    apply(
        &mut c,
        Kind::ResourceClaim,
        "c",
        json!({"devices": devices}),
    );
    create_pod(&mut c, "p", json!({"name": "w", "resourceClaimName": "c"}));
    let (pod, mut snapshot) = pod_and_snapshot(&c, "p");
    plan_prebind(&pod, "n1", &mut snapshot).unwrap();
    for is_allocated in [true, false] {
        let plan = release_claims(&pod, &snapshot.devices);
        assert!(plan.actions.iter().all(|action| c.execute(action)));
        assert_eq!(allocation(&c).is_object(), is_allocated);
        snapshot = pod_and_snapshot(&c, "p").1;
    }
}
