//! Disruption budgets: counted as Kubernetes counts them, and spent one eviction at a time.

use kontiki_base::object::ObjectKey;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, is_ready};

fn budget(spec: Value) -> Value {
    json!({ "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "b" }, "spec": spec })
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"].clone()
}

/// expected, desired, current, allowed
fn counts(c: &Cluster) -> [i64; 4] {
    let status = status(c);
    ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"].map(|field| status[field].as_i64().unwrap())
}

#[test]
fn the_table_of_budgets() {
    let mut c = Cluster::new(1);
    c.apply(deployment(5, json!(1), json!(1), "v1"));
    c.settle(|_| true, |_| {});
    let web = json!({ "matchLabels": { "app": "web" } });
    let table = [
        (json!({ "selector": web, "minAvailable": 2 }), [5, 2, 5, 3]),
        (json!({ "selector": web, "minAvailable": "50%" }), [5, 3, 5, 2]),
        (json!({ "selector": web, "maxUnavailable": 1 }), [5, 4, 5, 1]),
        (json!({ "selector": web, "maxUnavailable": "50%" }), [5, 2, 5, 3]),
        (json!({ "selector": web, "maxUnavailable": 9 }), [5, 0, 5, 5]),
        (json!({ "selector": web, "minAvailable": 9 }), [5, 9, 5, 0]),
        (json!({ "selector": {}, "minAvailable": 1 }), [5, 1, 5, 4]),
        (json!({ "minAvailable": 1 }), [0, 1, 0, 0]),
        (json!({ "selector": { "matchLabels": { "app": "none" } }, "minAvailable": 0 }), [0, 0, 0, 0]),
    ];
    for (spec, want) in table {
        c.apply(budget(spec.clone()));
        c.settle(|_| true, |_| {});
        assert_eq!(counts(&c), want, "{spec}");
        let condition = status(&c)["conditions"][0].clone();
        let (word, reason) = if want[3] > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
        assert_eq!(
            (&condition["type"], &condition["status"], &condition["reason"]),
            (&json!("DisruptionAllowed"), &json!(word), &json!(reason))
        );
        assert_eq!(status(&c)["observedGeneration"], c.get(Kind::PodDisruptionBudget, "b").unwrap()["metadata"]["generation"]);
        c.assert_idle();
    }
}

#[test]
fn what_is_not_known_allows_nothing() {
    let mut c = Cluster::new(2);
    c.apply(json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "j" } }));
    let uid = c.get(Kind::DaemonSet, "j").unwrap()["metadata"]["uid"].clone();
    let owner = json!([{ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "j", "uid": uid, "controller": true }]);
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "p", "labels": { "app": "j" }, "ownerReferences": owner }, "spec": { "containers": [] } });
    c.apply(pod);
    c.apply(budget(json!({ "selector": { "matchLabels": { "app": "j" } }, "maxUnavailable": 1 })));
    while c.step() {}
    let condition = status(&c)["conditions"][0].clone();
    assert_eq!(
        (&condition["reason"], &condition["message"]),
        (&json!("SyncFailed"), &json!("DaemonSet of apps/v1 does not implement the scale subresource"))
    );
    assert_eq!(status(&c)["disruptionsAllowed"], 0);
}

/// What the API server does with an eviction: the budget is spent and the pod deleted, or neither.
fn evict(c: &mut Cluster, pod: &str) -> bool {
    let mut budget = c.get(Kind::PodDisruptionBudget, "b").unwrap().clone();
    let allowed = budget["status"]["disruptionsAllowed"].as_i64().unwrap_or(0);
    if allowed == 0 || budget["status"]["observedGeneration"] != budget["metadata"]["generation"] {
        return false;
    }
    budget["status"]["disruptionsAllowed"] = json!(allowed - 1);
    budget["status"]["disruptedPods"][pod] = json!(meta::rfc3339(c.now));
    c.set_status(Kind::PodDisruptionBudget, budget);
    c.delete(Kind::Pod, &ObjectKey::new("d", pod), None, None);
    true
}

#[test]
fn a_node_is_drained_and_the_budget_holds_all_the_time() {
    let mut c = Cluster::new(3);
    c.apply(deployment(6, json!(1), json!(1), "v1"));
    c.apply(budget(json!({ "selector": { "matchLabels": { "app": "web" } }, "minAvailable": 5 })));
    c.settle(|_| true, |_| {});
    let all: Vec<String> = c.pods().map(|p| p["metadata"]["name"].as_str().unwrap().to_owned()).collect();
    assert_eq!(all.len(), 6);
    for name in all {
        while !evict(&mut c, &name) {
            assert!(c.step() || c.kubelet(|_| true), "the budget never allows anything again");
        }
        let well = c.pods().filter(|p| is_active(p) && is_ready(p)).count();
        assert!(well >= 5, "{well} pods are well");
    }
    c.settle(|_| true, |_| {});
    assert_eq!(counts(&c), [6, 5, 6, 1]);
    assert!(status(&c)["disruptedPods"].is_null());
}

#[test]
fn an_eviction_that_does_not_happen_is_given_back() {
    let mut c = Cluster::new(4);
    c.apply(deployment(2, json!(1), json!(1), "v1"));
    c.apply(budget(json!({ "selector": { "matchLabels": { "app": "web" } }, "minAvailable": 1 })));
    c.settle(|_| true, |_| {});
    let mut spent = c.get(Kind::PodDisruptionBudget, "b").unwrap().clone();
    let name = c.pods().next().unwrap()["metadata"]["name"].as_str().unwrap().to_owned();
    spent["status"]["disruptionsAllowed"] = json!(0);
    spent["status"]["disruptedPods"] = json!({ name: meta::rfc3339(c.now) });
    c.set_status(Kind::PodDisruptionBudget, spent);
    while c.step() {}
    assert_eq!(counts(&c), [2, 1, 1, 0], "the pod counts as gone");
    c.now.0 += 121_000;
    c.settle(|_| true, |_| {});
    assert_eq!(counts(&c), [2, 1, 2, 1], "after two minutes it does not");
}

#[test]
fn an_eviction_by_a_server_with_a_slow_clock_is_not_given_back() {
    let mut c = Cluster::new(4);
    c.apply(deployment(2, json!(1), json!(1), "v1"));
    c.apply(budget(json!({ "selector": { "matchLabels": { "app": "web" } }, "minAvailable": 1 })));
    c.settle(|_| true, |_| {});
    let mut spent = c.get(Kind::PodDisruptionBudget, "b").unwrap().clone();
    let name = c.pods().next().unwrap()["metadata"]["name"].as_str().unwrap().to_owned();
    // The pod is deleted, and the controller hears of the budget first.
    c.objects.remove(&(Kind::Pod, ObjectKey::new("d", &name)));
    spent["status"]["disruptionsAllowed"] = json!(0);
    spent["status"]["disruptedPods"] = json!({ name: meta::rfc3339(c.now) });
    c.now.0 += 3_600_000;
    c.set_status(Kind::PodDisruptionBudget, spent);
    for _ in 0..20 {
        c.step();
    }
    assert_eq!(status(&c)["disruptionsAllowed"], 0);
}

#[test]
fn a_pod_that_was_spared_says_so() {
    let mut c = Cluster::new(5);
    let condition = |reason: &str| json!({ "type": "DisruptionTarget", "status": "True", "reason": reason, "lastTransitionTime": meta::rfc3339(c.now) });
    let pods = [("spared", condition("PreemptionByScheduler")), ("evicted", condition("TerminationByKubelet"))];
    for (name, condition) in pods {
        let spec = json!({ "nodeName": "n0", "containers": [] });
        let status = json!({ "phase": "Running", "conditions": [condition] });
        c.apply(json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec, "status": status }));
    }
    let word = |c: &Cluster, name: &str| c.get(Kind::Pod, name).unwrap()["status"]["conditions"][0]["status"].clone();
    while c.step() {}
    assert_eq!(word(&c, "spared"), "True");
    c.settle(|_| false, |_| {});
    assert_eq!((word(&c, "spared"), word(&c, "evicted")), (json!("False"), json!("True")));
}
