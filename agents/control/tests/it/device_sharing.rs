//! Tests of devices that several claims share (`allowMultipleAllocations`).

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::scheduler::{Decision, plan_prebind, schedule};
use serde_json::{Value, json};

use crate::common::Cluster;
use crate::resource_claims::{
    allocate, apply, apply_slice, cluster_with_devices, create_pod, exact_request,
    pod_and_snapshot, schedule_pod,
};

fn shared_device(name: &str, policy: &Value) -> Value {
    let capacity = json!({"memory": {"value": "8Gi", "requestPolicy": policy}});
    json!({"name": name, "allowMultipleAllocations": true, "capacity": capacity})
}

fn cluster_with_policy(policy: &Value) -> Cluster {
    let mut c = cluster_with_devices();
    apply_slice(
        &mut c,
        "s",
        &json!({"devices": [shared_device("a", policy)]}),
    );
    c
}

/// Returns one request for each amount of memory. An empty amount is left out.
fn requests(amounts: &[&str]) -> Value {
    let requests = amounts.iter().enumerate().map(|(index, amount)| {
        let memory = Some(amount).filter(|amount| !amount.is_empty());
        let capacity = json!({"capacity": {"requests": {"memory": memory}}});
        exact_request(&format!("r{index}"), "", capacity)
    });
    json!({"requests": requests.collect::<Value>()})
}

fn results<'a>(c: &'a Cluster, claim: &str) -> &'a Value {
    &c.get(Kind::ResourceClaim, claim).unwrap()["status"]["allocation"]["devices"]["results"]
}

#[test]
fn claims_share_a_device_until_its_capacity_is_used() {
    let mut c = cluster_with_policy(&Value::Null);
    assert_eq!(
        allocate(&mut c, "p", requests(&["2Gi", "2Gi"])),
        "r0=a r1=a"
    );
    assert_ne!(
        results(&c, "p")[0]["shareID"],
        results(&c, "p")[1]["shareID"]
    );
    assert!(allocate(&mut c, "sum", requests(&["3Gi", "2Gi"])).contains("do not meet"));
    assert_eq!(allocate(&mut c, "q", requests(&["4Gi"])), "r0=a");
    assert!(allocate(&mut c, "last", requests(&["1"])).contains("1 match, 0 free"));
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "p"));
    while c.step() {}
    assert_eq!(schedule_pod(&mut c, "last").as_deref(), Ok("n1"));
}

#[test]
fn consumed_capacity_follows_the_request_policy() {
    let steps = json!({"min": "1Gi", "step": "2Gi", "max": "5Gi"});
    let range = json!({"default": "3Gi", "validRange": steps});
    let fractions = json!({"default": "1", "validRange": {"min": "0", "step": "250m"}});
    let values = json!({"default": "1Gi", "validValues": ["1Gi", "4Gi"]});
    for (policy, requested, consumed) in [
        (&Value::Null, "", Some("8Gi")),
        (&Value::Null, "9Gi", None),
        (&Value::Null, "-1Gi", Some("0")),
        (&range, "", Some("3Gi")),
        (&range, "1", Some("1Gi")),
        (&range, "4Gi", Some("5Gi")),
        (&range, "6Gi", None),
        (&fractions, "1100m", Some("1250m")),
        (&values, "2Gi", Some("4Gi")),
        (&values, "5Gi", None),
    ] {
        let mut c = cluster_with_policy(policy);
        allocate(&mut c, "p", requests(&[requested]));
        let actual = &results(&c, "p")[0]["consumedCapacity"]["memory"];
        assert_eq!(actual.as_str(), consumed, "{requested} with {policy}");
    }
}

#[test]
fn exclusive_and_shared_allocations_of_a_device_do_not_mix() {
    for is_shared_at_first in [false, true] {
        let mut c = cluster_with_devices();
        for (claim, is_shared) in [("p", is_shared_at_first), ("q", !is_shared_at_first)] {
            let device = json!({"name": "a", "allowMultipleAllocations": is_shared});
            apply_slice(&mut c, "s", &json!({"devices": [device]}));
            allocate(&mut c, claim, requests(&[""]));
        }
        assert!(results(&c, "p").is_array() && results(&c, "q").is_null());
    }
}

#[test]
fn shared_partition_consumes_its_counters_once() {
    let mut c = cluster_with_devices();
    let counters = |value| json!({"slots": {"value": value}});
    let devices = ["a", "b", "c"].map(|name| {
        let mut device = shared_device(name, &Value::Null);
        device["consumesCounters"] = json!([{"counterSet": "card", "counters": counters("1")}]);
        device
    });
    let pool = json!({"resourceSliceCount": 2});
    let sets = json!([{"name": "card", "counters": counters("2")}]);
    apply_slice(&mut c, "s", &json!({"pool": pool, "devices": devices}));
    apply_slice(&mut c, "t", &json!({"pool": pool, "sharedCounters": sets}));
    assert_eq!(
        allocate(&mut c, "p", requests(&["4Gi"; 3])),
        "r0=a r1=a r2=b"
    );
    assert_eq!(allocate(&mut c, "q", requests(&["4Gi"])), "r0=b");
    assert!(allocate(&mut c, "r", requests(&["4Gi"])).contains("counters"));
}

#[test]
fn assumed_share_counts_until_it_is_forgotten() {
    let mut c = cluster_with_policy(&Value::Null);
    let [p, q, r] = ["p", "q", "r"].map(|name| {
        apply(
            &mut c,
            Kind::ResourceClaim,
            name,
            json!({"devices": requests(&["4Gi"])}),
        );
        create_pod(
            &mut c,
            name,
            json!({"name": "w", "resourceClaimName": name}),
        );
        pod_and_snapshot(&c, name).0
    });
    let (_, mut snapshot) = pod_and_snapshot(&c, "p");
    plan_prebind(&p, "n1", &mut snapshot);
    plan_prebind(&q, "n1", &mut snapshot);
    for fits in [false, true] {
        let decision = schedule(&r, &mut snapshot, &[].into());
        assert_eq!(matches!(decision, Decision::Bind { .. }), fits);
        snapshot.devices.forget(&ObjectKey::new("d", "q"));
    }
}
