//! Pods claim devices: from a template to a node, and back.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use kontiki_control::plan::Action;
use kontiki_control::schedule::devices::{Compile, Inventory, give_back};
use kontiki_control::schedule::{Decision, Snapshot, schedule, settle};
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, merge};
use crate::volumes;

/// An expression is the beginning of the names that it selects.
const PREFIX: Compile = |expression| {
    let prefix = expression.to_owned();
    Ok(Box::new(
        move |_, device| if prefix == "!" { Err("no such key".into()) } else { Ok(device["name"].as_str().unwrap().starts_with(&prefix)) },
    ))
};

fn apply(c: &mut Cluster, kind: Kind, name: &str, spec: Value) {
    c.apply(json!({"apiVersion": kind.api_version(), "kind": kind.word(), "metadata": {"name": name}, "spec": spec}));
}

fn slice(c: &mut Cluster, name: &str, more: &Value) {
    let mut spec = json!({"driver": "x.io", "nodeName": "n1", "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1}});
    merge(&mut spec, more);
    apply(c, Kind::ResourceSlice, name, spec);
}

/// On n1: a0 and a1 on the buses 0 and 1, and b0 on bus 1.
fn cluster() -> Cluster {
    let mut c = volumes::cluster(1);
    let devices = [("a0", 0), ("a1", 1), ("b0", 1)].map(|(name, bus)| json!({"name": name, "attributes": {"bus": {"int": bus}}}));
    slice(&mut c, "s", &json!({"devices": devices}));
    apply(&mut c, Kind::DeviceClass, "any", json!({"config": [{"opaque": {"driver": "x.io", "parameters": {"of": "class"}}}]}));
    c
}

fn asks(prefix: &str, more: Value) -> Value {
    let mut way = json!({"deviceClassName": "any", "selectors": [{"cel": {"expression": prefix}}]});
    merge(&mut way, &more);
    way
}

fn exactly(name: &str, prefix: &str, more: Value) -> Value {
    json!({"name": name, "exactly": asks(prefix, more)})
}

fn pod(c: &mut Cluster, name: &str, wish: Value) {
    apply(c, Kind::Pod, name, json!({"containers": [{"name": "c"}], "resourceClaims": [wish]}));
    while c.step() {}
}

fn seen(c: &Cluster, name: &str) -> (Arc<Pod>, Snapshot) {
    let mut snapshot = volumes::snapshot(c);
    snapshot.devices = Inventory::of(&c.world, PREFIX);
    (c.world.pods.get(&ObjectKey::new("d", name)).unwrap().clone(), snapshot)
}

/// The scheduler works on a pod until it is bound. Gives the node, or why there is none.
fn place(c: &mut Cluster, name: &str) -> Result<String, String> {
    loop {
        let (pod, mut snapshot) = seen(c, name);
        let node = match schedule(&pod, &mut snapshot, &BTreeMap::new()) {
            Decision::Bind { node, .. } => node,
            Decision::Unschedulable(why) => return Err(why.message()),
        };
        let Some(plan) = settle(&pod, &node, &mut snapshot) else {
            c.act(&Action::Bind { pod: meta::key(&pod.metadata), uid: meta::uid(&pod.metadata), node: node.clone() });
            return Ok(node);
        };
        assert!(!plan.actions.is_empty() && plan.actions.iter().all(|action| c.act(action)), "{plan:?}");
    }
}

/// A claim and a pod of this name. Gives `request=device …`, or why not.
fn claim(c: &mut Cluster, name: &str, devices: Value) -> String {
    apply(c, Kind::ResourceClaim, name, json!({"devices": devices}));
    pod(c, name, json!({"name": "w", "resourceClaimName": name}));
    if let Err(why) = place(c, name) {
        return why;
    }
    let results = &c.get(Kind::ResourceClaim, name).unwrap()["status"]["allocation"]["devices"]["results"];
    let each = results.as_array().unwrap().iter().map(|one| format!("{}={}", one["request"], one["device"]).replace('"', ""));
    each.collect::<Vec<_>>().join(" ")
}

#[test]
fn requests_and_constraints_are_met_or_explained() {
    let (a, b) = (exactly("r", "a", json!({})), exactly("s", "b", json!({})));
    let first_of =
        json!({"name": "r", "firstAvailable": [asks("a", json!({"name": "many", "count": 3})), asks("b", json!({"name": "one"}))]});
    for (devices, expected) in [
        (json!({"requests": [exactly("r", "", json!({"count": 2})), exactly("s", "a0", json!({}))]}), "r=a1 r=b0 s=a0"),
        (json!({"requests": [exactly("r", "a", json!({"allocationMode": "All"}))]}), "r=a0 r=a1"),
        (json!({"requests": [first_of]}), "r/one=b0"),
        (json!({"requests": [a, b], "constraints": [{"matchAttribute": "x.io/bus"}]}), "r=a1 s=b0"),
        (json!({"requests": [b, a], "constraints": [{"matchAttribute": "x.io/bus", "requests": ["s"]}]}), "s=b0 r=a0"),
        (json!({"requests": [exactly("r", "", json!({"count": 3}))], "constraints": [{"distinctAttribute": "x.io/bus"}]}), "do not meet"),
        (json!({"requests": [a], "constraints": [{"matchAttribute": "y.io/bus"}]}), "do not meet"),
        (json!({"requests": [exactly("r", "a", json!({"count": 3}))]}), "n1: claim c: request r wants 3 of class any: 2 match, 2 free"),
        (json!({"requests": [exactly("r", "c", json!({"allocationMode": "All"}))]}), "3 cannot allocate all claims"),
        (json!({"requests": [exactly("r", "!", json!({}))]}), "the selector `!` fails for device a0: no such key"),
        (json!({"requests": [exactly("r", "", json!({"deviceClassName": "typo"}))]}), "class typo, which does not exist"),
    ] {
        let said = claim(&mut cluster(), "c", devices);
        assert!(said.contains(expected), "{said}, not {expected}");
    }
}

#[test]
fn what_is_taken_tainted_or_a_part_of_something_taken_goes_to_nobody_but_administrators() {
    let mut c = cluster();
    let part = |name: &str, share: &str| json!({"name": name, "consumesCounters": [{"counterSet": "card", "counters": {"memory": {"value": share}}}]});
    let sick = json!({"name": "sick", "taints": [{"key": "k", "effect": "NoSchedule"}]});
    let pool = json!({"generation": 2, "resourceSliceCount": 2});
    slice(&mut c, "t", &json!({"pool": pool, "devices": [part("whole", "2Gi"), part("half0", "1Gi"), part("half1", "1Gi"), sick]}));
    let one = |prefix: &str, more: Value| json!({"requests": [exactly("r", prefix, more)]});
    assert!(claim(&mut c, "early", one("", json!({}))).contains("0 match"), "the pool is not complete");
    slice(&mut c, "u", &json!({"pool": pool, "sharedCounters": [{"name": "card", "counters": {"memory": {"value": "2Gi"}}}]}));
    let table = [
        ("half", json!({}), "r=half0"),
        ("half0", json!({}), "1 match, 0 free"),
        ("whole", json!({}), "counters"),
        ("sick", json!({}), "1 match, 0 free"),
        ("sick", json!({"tolerations": [{"key": "k", "operator": "Exists"}]}), "r=sick"),
        ("half", json!({"allocationMode": "All", "adminAccess": true}), "r=half0 r=half1"),
    ];
    for (number, (prefix, more, expected)) in table.into_iter().enumerate() {
        let said = claim(&mut c, &format!("c{number}"), one(prefix, more));
        assert!(said.contains(expected), "{said}, not {expected}");
    }
    c.drop_object(Kind::Pod, &ObjectKey::new("d", "c4"));
    assert_eq!(claim(&mut c, "last", one("half", json!({}))), "r=half1", "an administrator takes none away");
}

#[test]
fn a_claim_from_a_template_comes_and_goes_with_its_pod() {
    let mut c = cluster();
    let wish = json!({"name": "w", "resourceClaimTemplateName": "t"});
    pod(&mut c, "p", wish.clone());
    assert!(
        place(&mut c, "p").unwrap_err().contains("from its template") && c.events.iter().any(|event| event.contains("\"t\" not found"))
    );
    let config = json!([{"opaque": {"driver": "x.io", "parameters": {"of": "claim"}}}]);
    apply(
        &mut c,
        Kind::ResourceClaimTemplate,
        "t",
        json!({"spec": {"devices": {"requests": [exactly("r", "b", json!({}))], "config": config}}}),
    );
    pod(&mut c, "q", wish);
    assert_eq!(place(&mut c, "p").as_deref(), Ok("n1"));
    assert!(place(&mut c, "q").unwrap_err().contains("1 match, 0 free"));
    while c.step() {}
    c.assert_idle();
    let mut p = c.get(Kind::Pod, "p").unwrap().clone();
    let name = p["status"]["resourceClaimStatuses"][0]["resourceClaimName"].as_str().unwrap().to_owned();
    let given = &c.get(Kind::ResourceClaim, &name).unwrap()["status"]["allocation"];
    assert_eq!([0, 1].map(|at| given["devices"]["config"][at]["source"].clone()), ["FromClass", "FromClaim"]);
    assert_eq!(given["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"], json!(["n1"]));
    p["status"]["phase"] = json!("Succeeded");
    c.set_status(Kind::Pod, p);
    while c.step() {}
    assert_eq!(c.get(Kind::ResourceClaim, &name), None);
    assert_eq!(place(&mut c, "q").as_deref(), Ok("n1"));
}

#[test]
fn a_shared_claim_keeps_its_devices_until_its_last_pod_is_gone() {
    let mut c = cluster();
    claim(&mut c, "p", json!({"requests": [exactly("r", "a", json!({}))]}));
    pod(&mut c, "q", json!({"name": "w", "resourceClaimName": "p"}));
    assert_eq!(place(&mut c, "q").as_deref(), Ok("n1"));
    c.delete(Kind::ResourceClaim, &ObjectKey::new("d", "p"), None, None);
    for pod in ["p", "q"].map(|name| ObjectKey::new("d", name)) {
        c.delete(Kind::Pod, &pod, Some(30), None);
        while c.step() {}
        assert!(
            c.get(Kind::ResourceClaim, "p").unwrap()["status"]["reservedFor"].to_string().contains(&format!(r#""name":"{}""#, pod.name))
        );
        c.drop_object(Kind::Pod, &pod);
    }
    while c.step() {}
    assert_eq!(c.get(Kind::ResourceClaim, "p"), None);
}

#[test]
fn devices_count_as_taken_before_the_informer_says_so_and_are_given_back_by_who_fits_nowhere() {
    let mut c = cluster();
    for name in ["p", "q"] {
        apply(&mut c, Kind::ResourceClaim, name, json!({"devices": {"requests": [exactly("r", "b", json!({}))]}}));
        pod(&mut c, name, json!({"name": "w", "resourceClaimName": name}));
    }
    let ((p, mut snapshot), (q, _)) = (seen(&c, "p"), seen(&c, "q"));
    let first = settle(&p, "n1", &mut snapshot).unwrap();
    assert_eq!(settle(&p, "n1", &mut snapshot).unwrap().actions[0], first.actions[0], "it is not bound on an assumption");
    assert!(matches!(schedule(&q, &mut snapshot, &BTreeMap::new()), Decision::Unschedulable(_)));
    snapshot.devices.forget(&ObjectKey::new("d", "p"));
    assert!(matches!(schedule(&q, &mut snapshot, &BTreeMap::new()), Decision::Bind { .. }));
    assert!(c.act(&first.actions[0]) && place(&mut c, "q").is_err());
    assert!(give_back(&p, &seen(&c, "p").1.devices).actions.iter().all(|action| c.act(action)));
    assert_eq!(place(&mut c, "q").as_deref(), Ok("n1"));
}
