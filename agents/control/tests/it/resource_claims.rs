//! Tests of dynamic resource allocation (DRA): ResourceClaim templates, device allocation by the
//! scheduler, and release.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_control::plan::Action;
use kontiki_control::scheduler::devices::{DeviceInventory, release_claims};
use kontiki_control::scheduler::preempt::CandidateSearch;
use kontiki_control::scheduler::{Decision, Snapshot, plan_prebind, schedule};
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::volumes;

type Predicate = Box<dyn Fn(&str, &Value) -> Result<bool, &'static str> + Send + Sync>;

/// A stand-in for the CEL compiler: an expression selects the devices whose names start with it,
/// and `!PREFIX` selects all but those, for which it fails to evaluate.
fn prefix_selector(expression: &str) -> Result<Predicate, Infallible> {
    let prefix = expression.to_owned();
    Ok(Box::new(move |_, device| {
        let name = device["name"].as_str().unwrap();
        match prefix.strip_prefix('!') {
            Some(failing) if name.starts_with(failing) => Err("no such key"),
            Some(_) => Ok(true),
            None => Ok(name.starts_with(&prefix)),
        }
    }))
}

pub(crate) fn apply(c: &mut Cluster, kind: Kind, name: &str, spec: Value) {
    c.apply(json!({
        "apiVersion": kind.api_version(),
        "kind": kind.name(),
        "metadata": { "name": name },
        "spec": spec,
    }));
}

pub(crate) fn apply_slice(c: &mut Cluster, name: &str, overrides: &Value) {
    let mut spec = json!({
        "driver": "x.io",
        "nodeName": "n1",
        "pool": { "name": "p", "generation": 1, "resourceSliceCount": 1 },
    });
    merge(&mut spec, overrides);
    apply(c, Kind::ResourceSlice, name, spec);
}

/// Returns a cluster whose node n1 has three devices: a0 on bus 0, and a1 and b0 on bus 1.
pub(crate) fn cluster_with_devices() -> Cluster {
    let mut c = volumes::cluster_with_storage(1);
    let devices = [("a0", 0), ("a1", 1), ("b0", 1)]
        .map(|(name, bus)| json!({"name": name, "attributes": {"bus": {"int": bus}}}));
    apply_slice(&mut c, "s", &json!({"devices": devices}));
    apply(
        &mut c,
        Kind::DeviceClass,
        "any",
        json!({"config": [{"opaque": {"driver": "x.io", "parameters": {"of": "class"}}}]}),
    );
    c
}

fn device_request(prefix: &str, overrides: Value) -> Value {
    let mut request =
        json!({"deviceClassName": "any", "selectors": [{"cel": {"expression": prefix}}]});
    merge(&mut request, &overrides);
    request
}

pub(crate) fn exact_request(name: &str, prefix: &str, overrides: Value) -> Value {
    json!({"name": name, "exactly": device_request(prefix, overrides)})
}

pub(crate) fn create_pod(c: &mut Cluster, name: &str, pod_claim: Value) {
    apply(
        c,
        Kind::Pod,
        name,
        json!({"containers": [{"name": "c"}], "resourceClaims": [pod_claim]}),
    );
    while c.step() {}
}

pub(crate) fn pod_and_snapshot(c: &Cluster, name: &str) -> (Arc<Pod>, Snapshot) {
    let mut snapshot = volumes::snapshot(c);
    snapshot.devices = DeviceInventory::from_state(&c.state, prefix_selector);
    (
        c.state
            .pods
            .get(&ObjectKey::new("d", name))
            .unwrap()
            .clone(),
        snapshot,
    )
}

/// Runs the scheduler for a pod until it is bound. Returns the node, or the reason why the pod is
/// unschedulable.
pub(crate) fn schedule_pod(c: &mut Cluster, name: &str) -> Result<String, String> {
    loop {
        let (pod, mut snapshot) = pod_and_snapshot(c, name);
        let node = match schedule(&pod, &mut snapshot, &BTreeMap::new()) {
            Decision::Bind { node, .. } => node,
            Decision::Unschedulable(reason) => return Err(reason.message()),
        };
        let Some(plan) = plan_prebind(&pod, &node, &mut snapshot) else {
            c.execute(&Action::Bind {
                pod: meta::key(&pod.metadata),
                uid: meta::uid(&pod.metadata),
                node: node.clone(),
            });
            return Ok(node);
        };
        assert!(
            !plan.actions.is_empty() && plan.actions.iter().all(|action| c.execute(action)),
            "{plan:?}"
        );
    }
}

/// Creates a ResourceClaim and a pod with this name, and schedules the pod. Returns the allocation
/// as `request=device …`, or the reason why the pod is unschedulable.
pub(crate) fn allocate(c: &mut Cluster, name: &str, devices: Value) -> String {
    apply(c, Kind::ResourceClaim, name, json!({"devices": devices}));
    create_pod(c, name, json!({"name": "w", "resourceClaimName": name}));
    if let Err(reason) = schedule_pod(c, name) {
        return reason;
    }
    let results =
        &c.get(Kind::ResourceClaim, name).unwrap()["status"]["allocation"]["devices"]["results"];
    let allocations = results
        .as_array()
        .unwrap()
        .iter()
        .map(|result| format!("{}={}", result["request"], result["device"]).replace('"', ""));
    allocations.collect::<Vec<_>>().join(" ")
}

#[test]
fn allocator_satisfies_or_explains_requests_and_constraints() {
    let a = exact_request("r", "a", json!({}));
    let b = exact_request("s", "b", json!({}));
    let first_available = json!({
        "name": "r",
        "firstAvailable": [
            device_request("a", json!({ "name": "many", "count": 3 })),
            device_request("b", json!({ "name": "one" })),
        ],
    });
    for (devices, expected) in [
        (
            json!({
                "requests": [
                    exact_request("r", "", json!({ "count": 2 })),
                    exact_request("s", "a0", json!({})),
                ],
            }),
            "r=a1 r=b0 s=a0",
        ),
        (
            json!({"requests": [exact_request("r", "a", json!({"allocationMode": "All"}))]}),
            "r=a0 r=a1",
        ),
        (json!({"requests": [first_available]}), "r/one=b0"),
        (
            json!({"requests": [a, b], "constraints": [{"matchAttribute": "x.io/bus"}]}),
            "r=a1 s=b0",
        ),
        (
            json!({
                "requests": [b, a],
                "constraints": [{ "matchAttribute": "x.io/bus", "requests": ["s"] }],
            }),
            "s=b0 r=a0",
        ),
        (
            json!({
                "requests": [exact_request("r", "", json!({ "count": 3 }))],
                "constraints": [{ "distinctAttribute": "x.io/bus" }],
            }),
            "do not meet",
        ),
        (
            json!({"requests": [a], "constraints": [{"matchAttribute": "y.io/bus"}]}),
            "do not meet",
        ),
        (
            json!({"requests": [exact_request("r", "a", json!({"count": 3}))]}),
            "n1: claim c: request r wants 3 of class any: 2 match, 2 free",
        ),
        (
            json!({"requests": [exact_request("r", "c", json!({"allocationMode": "All"}))]}),
            "3 cannot allocate all claims",
        ),
        (
            json!({"requests": [exact_request("r", "!", json!({}))]}),
            "the selector `!` fails for device a0: no such key",
        ),
        (
            json!({"requests": [exact_request("r", "", json!({"deviceClassName": "typo"}))]}),
            "class typo, which does not exist",
        ),
    ] {
        let outcome = allocate(&mut cluster_with_devices(), "c", devices);
        assert!(outcome.contains(expected), "{outcome}, not {expected}");
    }
}

#[test]
fn allocator_skips_allocated_tainted_and_overlapping_devices_except_for_admin_access() {
    let mut c = cluster_with_devices();
    let partition = |name: &str, memory: &str| {
        json!({
            "name": name,
            "consumesCounters": [{
                "counterSet": "card",
                "counters": { "memory": { "value": memory } },
            }],
        })
    };
    let tainted = json!({"name": "sick", "taints": [{"key": "k", "effect": "NoSchedule"}]});
    let pool = json!({"generation": 2, "resourceSliceCount": 2});
    apply_slice(
        &mut c,
        "t",
        &json!({
            "pool": pool,
            "devices": [
                partition("whole", "2Gi"),
                partition("half0", "1Gi"),
                partition("half1", "1Gi"),
                tainted,
            ],
        }),
    );
    let single_request = |prefix: &str, overrides: Value| {
        json!({
            "requests": [exact_request("r", prefix, overrides)],
        })
    };
    assert!(
        allocate(&mut c, "early", single_request("", json!({}))).contains("0 match"),
        "an incomplete pool must not be allocated from"
    );
    apply_slice(
        &mut c,
        "u",
        &json!({
            "pool": pool,
            "sharedCounters": [{ "name": "card", "counters": { "memory": { "value": "2Gi" } } }],
        }),
    );
    let cases = [
        ("half", json!({}), "r=half0"),
        ("half0", json!({}), "1 match, 0 free"),
        ("whole", json!({}), "counters"),
        ("sick", json!({}), "1 match, 0 free"),
        (
            "sick",
            json!({"tolerations": [{"key": "k", "operator": "Exists"}]}),
            "r=sick",
        ),
        (
            "half",
            json!({"allocationMode": "All", "adminAccess": true}),
            "r=half0 r=half1",
        ),
    ];
    for (number, (prefix, overrides, expected)) in cases.into_iter().enumerate() {
        let outcome = allocate(
            &mut c,
            &format!("c{number}"),
            single_request(prefix, overrides),
        );
        assert!(outcome.contains(expected), "{outcome}, not {expected}");
    }
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "c4"));
    assert_eq!(
        allocate(&mut c, "last", single_request("half", json!({}))),
        "r=half1",
        "admin access must not make a device unavailable"
    );
}

#[test]
fn claim_from_template_is_created_and_deleted_with_its_pod() {
    let mut c = cluster_with_devices();
    let pod_claim = json!({"name": "w", "resourceClaimTemplateName": "t"});
    create_pod(&mut c, "p", pod_claim.clone());
    assert!(
        schedule_pod(&mut c, "p")
            .unwrap_err()
            .contains("from its template")
            && c.events
                .iter()
                .any(|event| event.contains("\"t\" not found"))
    );
    let config = json!([{"opaque": {"driver": "x.io", "parameters": {"of": "claim"}}}]);
    apply(
        &mut c,
        Kind::ResourceClaimTemplate,
        "t",
        json!({
            "spec": {
                "devices": { "requests": [exact_request("r", "b", json!({}))], "config": config },
            },
        }),
    );
    create_pod(&mut c, "q", pod_claim);
    assert_eq!(schedule_pod(&mut c, "p").as_deref(), Ok("n1"));
    assert!(
        schedule_pod(&mut c, "q")
            .unwrap_err()
            .contains("1 match, 0 free")
    );
    while c.step() {}
    c.assert_idle();
    let mut p = c.get(Kind::Pod, "p").unwrap().clone();
    let name = p["status"]["resourceClaimStatuses"][0]["resourceClaimName"]
        .as_str()
        .unwrap()
        .to_owned();
    let allocation = &c.get(Kind::ResourceClaim, &name).unwrap()["status"]["allocation"];
    assert_eq!(
        [0, 1].map(|index| allocation["devices"]["config"][index]["source"].clone()),
        ["FromClass", "FromClaim"]
    );
    assert_eq!(
        allocation["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"],
        json!(["n1"])
    );
    p["status"]["phase"] = json!("Succeeded");
    c.set_status(Kind::Pod, p);
    while c.step() {}
    assert_eq!(c.get(Kind::ResourceClaim, &name), None);
    assert_eq!(schedule_pod(&mut c, "q").as_deref(), Ok("n1"));
}

#[test]
fn shared_claim_keeps_devices_until_last_pod_is_deleted() {
    let mut c = cluster_with_devices();
    allocate(
        &mut c,
        "p",
        json!({"requests": [exact_request("r", "a", json!({}))]}),
    );
    create_pod(&mut c, "q", json!({"name": "w", "resourceClaimName": "p"}));
    assert_eq!(schedule_pod(&mut c, "q").as_deref(), Ok("n1"));
    c.delete(Kind::ResourceClaim, &ObjectKey::new("d", "p"), None, None);
    for pod in ["p", "q"].map(|name| ObjectKey::new("d", name)) {
        c.delete(Kind::Pod, &pod, Some(30), None);
        while c.step() {}
        assert!(
            c.get(Kind::ResourceClaim, "p").unwrap()["status"]["reservedFor"]
                .to_string()
                .contains(&format!(r#""name":"{}""#, pod.name))
        );
        c.remove_object(Kind::Pod, &pod);
    }
    while c.step() {}
    assert_eq!(c.get(Kind::ResourceClaim, "p"), None);
}

#[test]
fn assumed_devices_count_as_allocated_and_unschedulable_pod_releases_them() {
    let mut c = cluster_with_devices();
    for name in ["p", "q"] {
        apply(
            &mut c,
            Kind::ResourceClaim,
            name,
            json!({"devices": {"requests": [exact_request("r", "b", json!({}))]}}),
        );
        create_pod(
            &mut c,
            name,
            json!({"name": "w", "resourceClaimName": name}),
        );
    }
    let (p, mut snapshot) = pod_and_snapshot(&c, "p");
    let (q, _) = pod_and_snapshot(&c, "q");
    let first = plan_prebind(&p, "n1", &mut snapshot).unwrap();
    assert_eq!(
        plan_prebind(&p, "n1", &mut snapshot).unwrap().actions[0],
        first.actions[0],
        "the pod must not be bound while its allocation is only assumed"
    );
    assert!(matches!(
        schedule(&q, &mut snapshot, &BTreeMap::new()),
        Decision::Unschedulable(_)
    ));
    snapshot.devices.forget(&ObjectKey::new("d", "p"));
    assert!(matches!(
        schedule(&q, &mut snapshot, &BTreeMap::new()),
        Decision::Bind { .. }
    ));
    assert!(c.execute(&first.actions[0]) && schedule_pod(&mut c, "q").is_err());
    assert!(
        release_claims(&p, &pod_and_snapshot(&c, "p").1.devices)
            .actions
            .iter()
            .all(|action| c.execute(action))
    );
    assert_eq!(schedule_pod(&mut c, "q").as_deref(), Ok("n1"));
}

#[test]
fn request_for_all_devices_waits_for_an_incomplete_pool() {
    let mut c = cluster_with_devices();
    let pool = json!({"name": "other", "resourceSliceCount": 2});
    apply_slice(
        &mut c,
        "t",
        &json!({"pool": pool, "devices": [{"name": "a2"}]}),
    );
    let all = json!({"requests": [exact_request("r", "a", json!({"allocationMode": "All"}))]});
    let outcome = allocate(&mut c, "early", all.clone());
    assert!(
        outcome.contains("x.io/other is currently being updated"),
        "{outcome}"
    );
    apply_slice(
        &mut c,
        "u",
        &json!({"pool": pool, "devices": [{"name": "a3"}]}),
    );
    assert_eq!(allocate(&mut c, "late", all), "r=a2 r=a3 r=a0 r=a1");
}

#[test]
fn invalid_pool_has_no_devices() {
    let counters = json!({"memory": {"value": "1"}});
    let card = json!([{"name": "card", "counters": counters}]);
    let consumer = json!([{
        "name": "c1",
        "consumesCounters": [{"counterSet": "missing", "counters": counters}],
    }]);
    for (second_slice, expected) in [
        (json!({"devices": [{"name": "c0"}]}), "two devices named c0"),
        (
            json!({"sharedCounters": card}),
            "two counter sets named card",
        ),
        (json!({"devices": consumer}), "c1 consumes a counter"),
    ] {
        let mut c = cluster_with_devices();
        let slices = [
            json!({"devices": [{"name": "c0"}]}),
            json!({"sharedCounters": card}),
            second_slice,
        ];
        for (number, mut slice) in slices.into_iter().enumerate() {
            slice["pool"] = json!({"name": "other", "resourceSliceCount": 3});
            apply_slice(&mut c, &format!("t{number}"), &slice);
        }
        let outcome = allocate(
            &mut c,
            "p",
            json!({"requests": [exact_request("r", "c", json!({}))]}),
        );
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn node_with_the_first_alternative_is_preferred() {
    for (first, second, expected) in [("a", "c", "r/first=a0"), ("c", "a", "r/first=c0")] {
        let mut c = cluster_with_devices();
        let slice = json!({"nodeName": "n2", "pool": {"name": "n2"}, "devices": [{"name": "c0"}]});
        apply_slice(&mut c, "t", &slice);
        let alternatives = [
            device_request(first, json!({"name": "first"})),
            device_request(second, json!({"name": "second"})),
        ];
        let devices = json!({"requests": [{"name": "r", "firstAvailable": alternatives}]});
        assert_eq!(allocate(&mut c, "p", devices), expected);
    }
}

#[test]
fn unschedulable_pod_releases_a_claim_that_is_allocated_but_unused() {
    let mut c = cluster_with_devices();
    let devices = json!({"requests": [exact_request("r", "b", json!({}))]});
    apply(
        &mut c,
        Kind::ResourceClaim,
        "p",
        json!({"devices": devices}),
    );
    let on_missing_node = json!({"key": "metadata.name", "operator": "In", "values": ["gone"]});
    let mut claim = c.get(Kind::ResourceClaim, "p").unwrap().clone();
    claim["status"] = json!({"allocation": {
        "nodeSelector": {"nodeSelectorTerms": [{"matchFields": [on_missing_node]}]},
    }});
    c.set_status(Kind::ResourceClaim, claim);
    create_pod(&mut c, "p", json!({"name": "w", "resourceClaimName": "p"}));
    assert!(schedule_pod(&mut c, "p").is_err());
    let (pod, snapshot) = pod_and_snapshot(&c, "p");
    let plan = release_claims(&pod, &snapshot.devices);
    assert!(plan.actions.iter().all(|action| c.execute(action)));
    assert_eq!(schedule_pod(&mut c, "p").as_deref(), Ok("n1"));
}

#[test]
fn selector_may_fail_for_devices_that_the_search_does_not_reach() {
    let mut c = cluster_with_devices();
    for (claim, selector, expected) in [
        ("p", "!b", "r=a0"),
        ("q", "!a0", "r=a1"),
        ("r", "!b", "fails for device b0"),
    ] {
        let devices = json!({"requests": [exact_request("r", selector, json!({}))]});
        let outcome = allocate(&mut c, claim, devices);
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn selector_that_fails_on_one_node_keeps_the_pod_off_the_others() {
    let mut c = cluster_with_devices();
    let slice = json!({"nodeName": "n2", "pool": {"name": "q"}, "devices": [{"name": "c0"}]});
    apply_slice(&mut c, "t", &slice);
    let devices = json!({"requests": [exact_request("r", "!c", json!({}))]});
    let outcome = allocate(&mut c, "p", devices);
    assert!(
        outcome.contains("CEL runtime error on node n2"),
        "{outcome}"
    );

    let (pod, snapshot) = pod_and_snapshot(&c, "p");
    let explanation = kontiki_control::scheduler::explain(&pod, &snapshot, &BTreeMap::new());
    assert!(outcome.contains(&explanation.prefilter_error.unwrap()));
}

#[test]
fn each_class_keeps_the_order_of_its_configurations() {
    let mut c = cluster_with_devices();
    let config = |of| json!({"opaque": {"driver": "x.io", "parameters": {"of": of}}});
    apply(
        &mut c,
        Kind::DeviceClass,
        "other",
        json!({"config": (["base", "class"].map(config))}),
    );
    let requests =
        ["any", "other"].map(|class| exact_request(class, "", json!({"deviceClassName": class})));
    allocate(&mut c, "p", json!({"requests": requests}));
    let status = &c.get(Kind::ResourceClaim, "p").unwrap()["status"];
    let last = &status["allocation"]["devices"]["config"][2];
    assert_eq!(last["opaque"], config("class")["opaque"]);
}

#[test]
fn alternative_that_leaves_no_room_for_a_later_request_is_skipped() {
    let mut c = cluster_with_devices();
    let devices: Value = (0..40).map(|i| json!({"name": format!("a{i}")})).collect();
    apply_slice(&mut c, "s", &json!({"devices": devices}));
    let alternatives = [("many", 32), ("one", 1)]
        .map(|(name, count)| device_request("a", json!({"name": name, "count": count})));
    let first = json!({"name": "r", "firstAvailable": alternatives});
    let devices = json!({"requests": [first, exact_request("s", "a", json!({}))]});
    assert_eq!(allocate(&mut c, "p", devices), "r/one=a0 s=a1");
}

#[test]
fn pod_whose_selector_fails_does_not_preempt() {
    for (selector, slice_count, may_preempt) in [("z", 1, true), ("!a", 1, false), ("!a", 2, false)]
    {
        let mut c = cluster_with_devices();
        // An incomplete pool on the same node must not hide the error.
        let pool = json!({"name": "q", "resourceSliceCount": slice_count});
        apply_slice(&mut c, "t", &json!({"pool": pool}));
        let devices = json!({"requests": [exact_request("r", selector, json!({}))]});
        let outcome = allocate(&mut c, "p", devices);
        let (pod, mut snapshot) = pod_and_snapshot(&c, "p");
        let decision = schedule(&pod, &mut snapshot, &BTreeMap::new());
        let Decision::Unschedulable(diagnosis) = decision else {
            panic!("{decision:?}");
        };
        let search = CandidateSearch::new(&pod, &diagnosis, &snapshot);
        assert_eq!(search.is_some(), may_preempt, "{outcome}");
    }
}
