//! Tests of device taints: allocation, eviction, and the status of DeviceTaintRules.

use std::collections::BTreeMap;

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::resource_claims::{
    allocate, apply, apply_slice, cluster_with_devices, create_pod, exact_request, schedule_pod,
};

fn taint(c: &Cluster, effect: &str) -> Value {
    json!({"key": "k", "value": "v", "effect": effect, "timeAdded": meta::rfc3339(c.now)})
}

fn apply_rule(c: &mut Cluster, name: &str, selector: Value, effect: &str) {
    let spec = json!({"deviceSelector": selector, "taint": taint(c, effect)});
    apply(c, Kind::DeviceTaintRule, name, spec);
}

fn request(device: &str, tolerations: Value) -> Value {
    json!({"requests": [exact_request("r", device, json!({"tolerations": tolerations}))]})
}

fn tolerate(seconds: Value) -> Value {
    json!({"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds})
}

/// Returns a cluster in which the pod `p` uses the device a0.
fn cluster_with_pod(tolerations: Value) -> Cluster {
    let mut c = cluster_with_devices();
    assert_eq!(allocate(&mut c, "p", request("a0", tolerations)), "r=a0");
    run_for(&mut c, 0);
    c
}

fn run_for(c: &mut Cluster, seconds: i64) {
    while c.step() {}
    c.now = WallMs(c.now.0 + seconds * 1000);
    while c.step() {}
}

fn is_evicted(c: &Cluster, pod: &str) -> bool {
    let pod = c.get(Kind::Pod, pod).unwrap();
    let is_deleting = !pod["metadata"]["deletionTimestamp"].is_null();
    let conditions = pod["status"]["conditions"].to_string();
    assert_eq!(
        is_deleting,
        conditions.contains("DeletionByDeviceTaintManager")
    );
    is_deleting
}

fn eviction_events(c: &Cluster) -> Vec<&str> {
    let events = c.events.iter();
    events
        .filter_map(|event| event.strip_prefix("DeviceTaintManagerEviction: "))
        .collect()
}

fn condition(c: &Cluster) -> String {
    let condition = &c.get(Kind::DeviceTaintRule, "r").unwrap()["status"]["conditions"][0];
    assert_eq!(condition["type"], "EvictionInProgress");
    ["status", "reason", "message"]
        .map(|field| condition[field].as_str().unwrap())
        .join("|")
}

#[test]
fn rule_prevents_the_allocation_of_the_devices_that_it_selects() {
    let tainted = "1 match, 0 free, 1 with an untolerated taint";
    for (selector, effect, tolerations, expected) in [
        (json!({}), "NoSchedule", json!(null), tainted),
        (
            json!({"driver": "x.io", "pool": "p", "device": "a0"}),
            "NoExecute",
            json!(null),
            tainted,
        ),
        (json!(null), "NoSchedule", json!(null), "r=a0"),
        (json!({"driver": "y.io"}), "NoSchedule", json!(null), "r=a0"),
        (json!({"pool": "q"}), "NoSchedule", json!(null), "r=a0"),
        (json!({"device": "a1"}), "NoSchedule", json!(null), "r=a0"),
        (json!({}), "None", json!(null), "r=a0"),
        (
            json!({}),
            "NoSchedule",
            json!([{"key": "k", "value": "v"}]),
            "r=a0",
        ),
        (
            json!({}),
            "NoSchedule",
            json!([{"key": "k", "value": "w"}]),
            tainted,
        ),
        (
            json!({}),
            "NoSchedule",
            json!([tolerate(json!(null))]),
            tainted,
        ),
    ] {
        let mut c = cluster_with_devices();
        apply_rule(&mut c, "r", selector.clone(), effect);
        let outcome = allocate(&mut c, "p", request("a0", tolerations));
        assert!(outcome.contains(expected), "{selector} {effect}: {outcome}");
    }
}

#[test]
fn pod_is_evicted_when_its_toleration_expires() {
    let other = |field: &str, value: Value| {
        let mut toleration = tolerate(json!(null));
        merge(&mut toleration, &json!({field: value}));
        toleration
    };
    for (tolerations, expected) in [
        (json!(null), Some(0)),
        (json!([tolerate(json!(-5))]), Some(0)),
        (json!([tolerate(json!(30))]), Some(30)),
        (json!([tolerate(json!(30)), tolerate(json!(20))]), Some(20)),
        (json!([tolerate(json!(30)), tolerate(json!(null))]), None),
        (json!([tolerate(json!(i64::MAX))]), None),
        (json!([other("key", json!("l"))]), Some(0)),
        (json!([other("effect", json!(null))]), Some(0)),
    ] {
        for is_from_rule in [true, false] {
            let mut c = cluster_with_pod(tolerations.clone());
            if is_from_rule {
                apply_rule(&mut c, "r", json!({"device": "a0"}), "NoExecute");
            } else {
                let devices = json!([{"name": "a0", "taints": [taint(&c, "NoExecute")]}]);
                apply_slice(&mut c, "s", &json!({"devices": devices}));
            }
            let evicted_after = (0..60).find(|second| {
                run_for(&mut c, i64::from(*second > 0));
                is_evicted(&c, "p")
            });
            assert_eq!(evicted_after, expected, "{tolerations}");
            assert_eq!(
                eviction_events(&c),
                Vec::from_iter(expected.map(|_| "Marking for deletion"))
            );
        }
    }
}

#[test]
fn toleration_of_an_undated_taint_starts_when_it_is_first_observed() {
    let mut c = cluster_with_pod(json!([tolerate(json!(30))]));
    let devices = json!([{"name": "a0", "taints": [{"key": "k", "effect": "NoExecute"}]}]);
    apply_slice(&mut c, "s", &json!({"devices": devices}));
    for (seconds, expected) in [(29, false), (1, true)] {
        c.state.tick(c.now, BTreeMap::new());
        run_for(&mut c, seconds);
        assert_eq!(is_evicted(&c, "p"), expected);
    }
}

#[test]
fn eviction_is_cancelled_when_the_taint_goes_away() {
    let removals: [fn(&mut Cluster); 3] = [
        |c| apply_slice(c, "s", &json!({"devices": [{"name": "a0"}]})),
        |c| c.remove_object(Kind::ResourceSlice, &ObjectKey::new("", "s")),
        |c| apply_slice(c, "t", &json!({"pool": {"generation": 2}})),
    ];
    for remove in removals {
        let mut c = cluster_with_pod(json!([tolerate(json!(30))]));
        let devices = json!([{"name": "a0", "taints": [taint(&c, "NoExecute")]}]);
        apply_slice(&mut c, "s", &json!({"devices": devices}));
        run_for(&mut c, 10);
        remove(&mut c);
        run_for(&mut c, 60);
        assert!(!is_evicted(&c, "p"));
        assert_eq!(eviction_events(&c), ["Cancelling deletion"]);
    }
}

#[test]
fn rule_evicts_from_an_unpublished_device_but_spares_other_pods() {
    let mut c = cluster_with_pod(json!(null));
    allocate(&mut c, "other-device", request("a1", json!(null)));
    create_pod(
        &mut c,
        "unbound",
        json!({"name": "w", "resourceClaimName": "p"}),
    );
    c.remove_object(Kind::ResourceSlice, &ObjectKey::new("", "s"));
    apply_rule(&mut c, "weak", json!({}), "NoSchedule");
    apply_rule(&mut c, "r", json!({"device": "a0"}), "NoExecute");
    run_for(&mut c, 0);
    assert_eq!(
        ["p", "other-device", "unbound"].map(|pod| is_evicted(&c, pod)),
        [true, false, false]
    );
    // A pod can still join a claim that is already allocated.
    schedule_pod(&mut c, "unbound").unwrap();
    run_for(&mut c, 0);
    assert!(is_evicted(&c, "unbound"));
}

#[test]
fn rule_reports_the_progress_of_its_evictions_at_most_every_ten_seconds() {
    let mut c = cluster_with_pod(json!([tolerate(json!(5))]));
    apply_rule(&mut c, "r", json!({"device": "b0"}), "NoExecute");
    run_for(&mut c, 0);
    assert_eq!(condition(&c), "False|NotStarted|");
    apply_rule(&mut c, "r", json!({}), "NoExecute");
    run_for(&mut c, 9);
    assert!(is_evicted(&c, "p"));
    assert_eq!(
        condition(&c),
        "True|PodsPendingEviction|1 pod needs to be evicted in 1 namespace."
    );
    run_for(&mut c, 1);
    let history = "1 pod evicted since starting the controller.";
    assert_eq!(condition(&c), format!("False|Completed|{history}"));
    run_for(&mut c, 60);
    c.assert_idle();
    apply_rule(&mut c, "r", json!({}), "NoSchedule");
    run_for(&mut c, 0);
    assert_eq!(
        condition(&c),
        format!("False|OtherEffect|Eviction only happens for the NoExecute effect. {history}")
    );
}

#[test]
fn rule_without_effect_reports_once_what_it_would_evict() {
    let mut c = cluster_with_pod(json!(null));
    create_pod(&mut c, "q", json!({"name": "w", "resourceClaimName": "p"}));
    schedule_pod(&mut c, "q").unwrap();
    allocate(
        &mut c,
        "tolerant",
        request("a1", json!([tolerate(json!(null))])),
    );
    apply_rule(&mut c, "r", json!({"pool": "p"}), "None");
    run_for(&mut c, 0);
    let expected = "False|NoEffect|3 published devices selected. 2 allocated devices selected. 2 \
        pods would be evicted in 1 namespace if the effect was NoExecute. This information will not \
        be updated again. Recreate the DeviceTaintRule to trigger an update.";
    assert_eq!(condition(&c), expected);
    allocate(&mut c, "later", request("b0", json!(null)));
    run_for(&mut c, 60);
    c.assert_idle();
    assert_eq!(
        (condition(&c).as_str(), is_evicted(&c, "p")),
        (expected, false)
    );
}
