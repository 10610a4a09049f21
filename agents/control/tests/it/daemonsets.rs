//! Tests of the DaemonSet controller: node eligibility, rolling updates, revision history and the
//! backoff for failed pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::plan::Propagation;
use kontiki_control::scheduler::{Decision, Snapshot, schedule};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::common::{Cluster, is_active, is_ready};

fn daemon_set(image: &str, strategy: Value) -> Value {
    let spec = json!({ "containers": [{ "name": "c", "image": image }] });
    json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": { "name": "ds", "namespace": "d" },
        "spec": {
            "selector": { "matchLabels": { "app": "ds" } },
            "revisionHistoryLimit": 2,
            "updateStrategy": strategy,
            "template": { "metadata": { "labels": { "app": "ds" } }, "spec": spec },
        },
    })
}

fn rolling_update(unavailable: Value, surge: Value) -> Value {
    json!({
        "type": "RollingUpdate",
        "rollingUpdate": { "maxUnavailable": unavailable, "maxSurge": surge },
    })
}

fn one_at_a_time() -> Value {
    rolling_update(json!(1), json!(0))
}

fn node(name: &str, labels: Value, spec: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": { "name": name, "labels": labels },
        "spec": spec,
    })
}

fn tainted_node(name: &str, key: &str, effect: &str) -> Value {
    node(
        name,
        json!({ "disk": "ssd" }),
        json!({ "podCIDR": "10.244.9.0/24", "taints": [{ "key": key, "effect": effect }] }),
    )
}

/// Replaces a node's status conditions.
fn set_node_conditions(c: &mut Cluster, name: &str, conditions: &[(&str, &str)]) {
    let mut node = c.get(Kind::Node, name).unwrap().clone();
    let conditions: Vec<Value> = conditions
        .iter()
        .map(|(type_, status)| json!({ "type": type_, "status": status }))
        .collect();
    node["status"] = json!({ "conditions": conditions });
    c.set_status(Kind::Node, node);
}

fn add_ready_node(c: &mut Cluster, name: &str, labels: Value, spec: Value) {
    c.apply(node(name, labels, spec));
    set_node_conditions(c, name, &[("Ready", "True")]);
}

/// Returns the node and image of every active pod, sorted.
fn active_pods(c: &Cluster) -> Vec<(String, String)> {
    let node_and_image = |p: &Value| {
        let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        (
            text(&p["spec"]["nodeName"]),
            text(&p["spec"]["containers"][0]["image"]),
        )
    };
    let mut pods: Vec<_> = c
        .pods()
        .filter(|p| is_active(p))
        .map(node_and_image)
        .collect();
    pods.sort();
    pods
}

fn pod_nodes(c: &Cluster) -> Vec<String> {
    active_pods(c).into_iter().map(|(node, _)| node).collect()
}

fn images(c: &Cluster) -> Vec<String> {
    active_pods(c).into_iter().map(|(_, image)| image).collect()
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::DaemonSet, "ds").unwrap()["status"].clone()
}

/// Returns the number and image of every ControllerRevision, in revision order.
fn history(c: &Cluster) -> Vec<(i64, String)> {
    let revisions = c
        .objects
        .iter()
        .filter(|((kind, _), _)| *kind == Kind::ControllerRevision)
        .map(|(_, r)| r);
    let image = |r: &Value| {
        r["data"]["spec"]["template"]["spec"]["containers"][0]["image"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let mut entries: Vec<_> = revisions
        .map(|r| (r["revision"].as_i64().unwrap(), image(r)))
        .collect();
    entries.sort();
    entries
}

fn history_entry(number: i64, image: &str) -> (i64, String) {
    (number, image.to_owned())
}

fn fail_pod_on(c: &mut Cluster, node: &str) {
    let mut pod = c
        .pods()
        .find(|p| is_active(p) && p["spec"]["nodeName"] == node)
        .unwrap()
        .clone();
    pod["status"] = json!({ "phase": "Failed" });
    c.set_status(Kind::Pod, pod);
}

#[test]
fn daemon_pod_stays_on_unreachable_node() {
    let mut c = Cluster::new(1);
    ["heard", "silent"]
        .iter()
        .for_each(|name| add_ready_node(&mut c, name, json!({}), json!({})));
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    let before = pod_nodes(&c).len();
    set_node_conditions(&mut c, "silent", &[("Ready", "Unknown")]);
    // `settle` would never return, because an unreachable node is requeued every second.
    for _ in 0..600 {
        while c.step() {}
        c.now.0 += 1_000;
    }
    assert!(
        c.get(Kind::Node, "silent")
            .is_some_and(|node| node.to_string().contains("node.kubernetes.io/unreachable"))
    );
    assert_eq!(
        c.pods().filter(|pod| crate::common::is_active(pod)).count(),
        before
    );
}

#[test]
fn daemonset_runs_one_pod_on_every_eligible_node() {
    let mut c = Cluster::new(1);
    let ssd = || json!({ "disk": "ssd" });
    add_ready_node(&mut c, "ready", ssd(), json!({}));
    add_ready_node(&mut c, "cordoned", ssd(), json!({ "unschedulable": true }));
    add_ready_node(&mut c, "unready", ssd(), json!({}));
    add_ready_node(&mut c, "full", ssd(), json!({}));
    set_node_conditions(
        &mut c,
        "full",
        &[("Ready", "True"), ("DiskPressure", "True")],
    );
    add_ready_node(&mut c, "reserved", ssd(), json!({}));
    c.apply(tainted_node("reserved", "team", "NoSchedule"));
    add_ready_node(
        &mut c,
        "spare",
        json!({ "disk": "ssd", "spare": "" }),
        json!({}),
    );
    let mut ds = daemon_set("v1", one_at_a_time());
    ds["spec"]["template"]["spec"]["nodeSelector"] = ssd();
    let not_spare =
        json!([{ "matchExpressions": [{ "key": "spare", "operator": "DoesNotExist" }] }]);
    ds["spec"]["template"]["spec"]["affinity"] = json!({
        "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": not_spare },
        },
    });
    c.apply(ds);
    c.settle(|_| true, |_| {});
    assert_eq!(pod_nodes(&c), ["cordoned", "full", "ready", "unready"]);
    let expected = json!({
        "currentNumberScheduled": 4,
        "desiredNumberScheduled": 4,
        "numberAvailable": 4,
        "numberMisscheduled": 0,
        "numberReady": 4,
        "observedGeneration": 1,
        "updatedNumberScheduled": 4,
    });
    assert_eq!(status(&c), expected);
    c.assert_idle();

    // An existing pod stays on a node where no new pod would be created, and is deleted from a node
    // where it must not run.
    c.apply(tainted_node("ready", "team", "NoSchedule"));
    c.apply(tainted_node("full", "team", "NoExecute"));
    c.apply(node("cordoned", json!({}), json!({})));
    add_ready_node(&mut c, "late", ssd(), json!({}));
    set_node_conditions(&mut c, "unready", &[("Ready", "False")]);
    c.settle(|_| true, |_| {});
    assert_eq!(pod_nodes(&c), ["late", "ready", "unready"]);
    assert_eq!(
        (
            &status(&c)["desiredNumberScheduled"],
            &status(&c)["numberMisscheduled"]
        ),
        (&json!(1), &json!(2))
    );
    c.assert_idle();
}

#[test]
fn scheduler_binds_daemon_pod_to_its_pinned_node() {
    let mut c = Cluster::new(2);
    c.apply(daemon_set("v1", one_at_a_time()));
    let mut snapshot = Snapshot::new();
    for i in 0..400 {
        let node = json!({
            "metadata": { "name": format!("m{i}") },
            "status": { "allocatable": { "pods": "110" } },
        });
        snapshot.upsert_node(Arc::new(serde_json::from_value(node).unwrap()));
    }
    for i in [0, 399] {
        add_ready_node(&mut c, &format!("m{i}"), json!({}), json!({}));
    }
    while c.step() {}
    let schedule_pod = |p: &Value| {
        let pod = serde_json::from_value(p.clone()).unwrap();
        match schedule(&pod, &mut snapshot, &BTreeMap::new()) {
            Decision::Bind { node, .. } => node,
            Decision::Unschedulable(reason) => reason.message(),
        }
    };
    let mut results: Vec<String> = c.pods().map(schedule_pod).collect();
    results.sort();
    assert_eq!(&results[3..], ["m0", "m399"]);
    assert!(
        results[..3]
            .iter()
            .all(|reason| reason.contains("400 node(s) didn't match Pod's node affinity/selector")),
        "{results:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        max_shrink_iters: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// An update never exceeds `maxUnavailable` or `maxSurge`, even if the new template never
    /// becomes ready.
    #[test]
    fn daemonset_updates_stay_within_bounds(
        seed in any::<u64>(),
        extra_nodes in 0usize..6,
        limit in 1usize..5,
        surges in any::<bool>(),
        broken in any::<bool>()
    ) {
        let mut c = Cluster::new(seed);
        (0..extra_nodes)
            .for_each(|i| add_ready_node(&mut c, &format!("x{i}"), json!({}), json!({})));
        let node_count = 3 + extra_nodes;
        let strategy = if surges {
            rolling_update(json!(0), json!(limit))
        } else {
            rolling_update(json!(limit), json!(0))
        };
        c.apply(daemon_set("v1", strategy.clone()));
        c.settle(|_| true, |_| {});
        prop_assert_eq!(images(&c), vec!["v1"; node_count]);
        c.assert_idle();

        c.apply(daemon_set("v2", strategy));
        let (max_surge, max_unavailable) = if surges { (limit, 0) } else { (0, limit) };
        c.settle(
            |pod| !broken || pod["spec"]["containers"][0]["image"] == "v1",
            |c| {
                let mut available: Vec<_> = c
                    .pods()
                    .filter(|p| is_active(p) && is_ready(p))
                    .map(|p| p["spec"]["nodeName"].clone())
                    .collect();
                available.sort_by_key(Value::to_string);
                available.dedup();
                assert!(
                    available.len() + max_unavailable >= node_count,
                    "{} of {node_count} nodes have an available pod, maxUnavailable is \
                     {max_unavailable}",
                    available.len()
                );
                assert!(
                    active_pods(c).len() <= node_count + max_surge,
                    "{:?}",
                    active_pods(c)
                );
            },
        );
        c.assert_idle();
        let updated = images(&c).iter().filter(|image| *image == "v2").count();
        prop_assert_eq!(
            updated,
            if broken {
                limit.min(node_count)
            } else {
                node_count
            }
        );
        prop_assert_eq!(status(&c)["observedGeneration"].as_i64(), Some(2));
    }
}

#[test]
fn unavailable_old_pod_is_replaced_at_once_and_counts_against_max_unavailable() {
    let mut c = Cluster::new(3);
    c.apply(daemon_set("v1", rolling_update(json!("10%"), json!(0))));
    // The pod on one node never becomes ready.
    let can_become_ready = |pod: &Value| pod["spec"]["nodeName"] != "n1";
    c.settle(can_become_ready, |_| {});
    assert_eq!(
        (
            &status(&c)["numberAvailable"],
            &status(&c)["numberUnavailable"]
        ),
        (&json!(2), &json!(1))
    );
    c.apply(daemon_set("v2", rolling_update(json!("10%"), json!(0))));
    c.settle(can_become_ready, |_| {});
    // That pod is replaced immediately. Its replacement is not ready either, so no available pod is
    // deleted.
    let updated_nodes: Vec<_> = active_pods(&c)
        .into_iter()
        .filter(|(_, image)| image == "v2")
        .map(|(node, _)| node)
        .collect();
    assert_eq!(updated_nodes, ["n1"]);
    c.assert_idle();
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v2", "v2", "v2"]);
}

#[test]
fn on_delete_strategy_replaces_only_deleted_pods() {
    let mut c = Cluster::new(4);
    let on_delete = || json!({ "type": "OnDelete" });
    c.apply(daemon_set("v1", on_delete()));
    c.settle(|_| true, |_| {});
    c.apply(daemon_set("v2", on_delete()));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (images(&c), &status(&c)["updatedNumberScheduled"]),
        (vec!["v1".to_owned(); 3], &Value::Null)
    );
    let name = c.pods().find(|p| p["spec"]["nodeName"] == "n1").unwrap()["metadata"]["name"]
        .as_str()
        .unwrap()
        .to_owned();
    c.delete(Kind::Pod, &ObjectKey::new("d", name), None, None);
    c.settle(|_| true, |_| {});
    assert_eq!(
        (images(&c), &status(&c)["updatedNumberScheduled"]),
        (vec!["v1".into(), "v2".into(), "v1".into()], &json!(1))
    );
    c.assert_idle();
}

#[test]
fn daemonset_update_waits_for_min_ready_seconds() {
    let mut c = Cluster::new(5);
    let with_image = |image: &str| {
        let mut ds = daemon_set(image, one_at_a_time());
        ds["spec"]["minReadySeconds"] = json!(30);
        ds
    };
    c.apply(with_image("v1"));
    c.settle(|_| true, |_| {});
    let start = c.now;
    c.apply(with_image("v2"));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (images(&c), &status(&c)["numberAvailable"]),
        (vec!["v2".to_owned(); 3], &json!(3))
    );
    assert!(
        c.now.0 - start.0 >= 90_000,
        "each of the three pods must be ready for 30 seconds"
    );
}

#[test]
fn daemonset_rollout_can_be_undone() {
    let mut c = Cluster::new(6);
    for image in ["v1", "v2", "v3"] {
        c.apply(daemon_set(image, one_at_a_time()));
        c.settle(|_| true, |_| {});
    }
    assert_eq!(
        history(&c),
        [
            history_entry(1, "v1"),
            history_entry(2, "v2"),
            history_entry(3, "v3")
        ]
    );
    // Do what `kubectl rollout undo --to-revision=1` does: apply the revision's data as a patch.
    let revisions = c
        .objects
        .iter()
        .filter(|((kind, _), _)| *kind == Kind::ControllerRevision);
    let mut template = revisions
        .map(|(_, r)| r)
        .find(|r| r["revision"] == 1)
        .unwrap()["data"]["spec"]["template"]
        .clone();
    assert_eq!(
        template.as_object_mut().unwrap().remove("$patch"),
        Some(json!("replace"))
    );
    let mut ds = daemon_set("", one_at_a_time());
    assert_eq!(template, daemon_set("v1", Value::Null)["spec"]["template"]);
    ds["spec"]["template"] = template;
    c.apply(ds);
    c.settle(|_| true, |_| {});
    assert_eq!(
        (images(&c), history(&c)),
        (
            vec!["v1".to_owned(); 3],
            vec![
                history_entry(2, "v2"),
                history_entry(3, "v3"),
                history_entry(4, "v1")
            ]
        )
    );

    // `revisionHistoryLimit` keeps two old revisions.
    c.apply(daemon_set("v5", one_at_a_time()));
    c.settle(|_| true, |_| {});
    assert_eq!(
        history(&c),
        [
            history_entry(3, "v3"),
            history_entry(4, "v1"),
            history_entry(5, "v5")
        ]
    );
    c.assert_idle();
}

#[test]
fn recreated_daemonset_adopts_orphaned_pods_and_revision() {
    let mut c = Cluster::new(7);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    let names = |c: &Cluster| {
        c.pods()
            .map(|p| p["metadata"]["name"].clone())
            .collect::<Vec<_>>()
    };
    let before = names(&c);
    c.delete(
        Kind::DaemonSet,
        &ObjectKey::new("d", "ds"),
        None,
        Some(Propagation::Orphan),
    );
    c.settle(|_| true, |_| {});
    assert!(c.get(Kind::DaemonSet, "ds").is_none() && names(&c) == before);
    // Adoption works even if the hash label was removed from the revision.
    let mut revision = c
        .objects
        .iter()
        .find(|((kind, _), _)| *kind == Kind::ControllerRevision)
        .unwrap()
        .1
        .clone();
    revision["metadata"]["labels"] = json!({ "app": "ds" });
    c.apply(revision);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (names(&c), history(&c)),
        (before, vec![history_entry(1, "v1")])
    );
    let uid = &c.get(Kind::DaemonSet, "ds").unwrap()["metadata"]["uid"];
    assert!(
        c.pods()
            .all(|p| p["metadata"]["ownerReferences"][0]["uid"] == *uid)
    );
    c.assert_idle();
}

#[test]
fn revision_name_collision_increments_collision_count() {
    let mut c = Cluster::new(8);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    let mut conflicting = c
        .objects
        .iter()
        .find(|((kind, _), _)| *kind == Kind::ControllerRevision)
        .unwrap()
        .1
        .clone();

    let mut c = Cluster::new(8);
    c.apply(json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "x" } }));
    let uid = c.get(Kind::DaemonSet, "x").unwrap()["metadata"]["uid"].clone();
    conflicting["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "name": "x",
        "uid": uid,
        "controller": true,
    }]);
    c.apply(conflicting);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    assert_eq!(
        (&status(&c)["collisionCount"], &status(&c)["numberReady"]),
        (&json!(1), &json!(3))
    );
    assert_eq!(
        history(&c),
        [history_entry(1, "v1"), history_entry(1, "v1")],
        "expected the other owner's revision, and this DaemonSet's under another name"
    );
    c.assert_idle();
}

#[test]
fn failed_daemon_pods_are_replaced_with_exponential_backoff() {
    let mut c = Cluster::new(9);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    let mut backoffs = Vec::new();
    for _ in 0..6 {
        let failed_at = c.now;
        fail_pod_on(&mut c, "n1");
        c.settle(|_| true, |_| {});
        assert_eq!(pod_nodes(&c), ["n0", "n1", "n2"]);
        backoffs.push((c.now.0 - failed_at.0) / 1_000);
    }
    assert_eq!(backoffs, [0, 1, 2, 4, 8, 16]);
    assert!(
        c.events
            .iter()
            .any(|e| e.starts_with("FailedDaemonPod: Found failed daemon pod d/ds-")),
        "{:?}",
        c.events
    );
    c.assert_idle();

    // After a long-lived pod the backoff resets: that pod is replaced immediately, and the next one
    // after a second.
    c.now = WallMs(c.now.0 + 3_600_000);
    let failed_at = c.now;
    fail_pod_on(&mut c, "n1");
    c.settle(|_| true, |_| {});
    assert_eq!(c.now, failed_at);
    fail_pod_on(&mut c, "n1");
    c.settle(|_| true, |_| {});
    assert_eq!(c.now.0 - failed_at.0, 1_000);
}

#[test]
fn terminating_daemonset_creates_no_pods() {
    let mut c = Cluster::new(10);
    c.apply(daemon_set("v1", one_at_a_time()));
    c.settle(|_| true, |_| {});
    c.delete(
        Kind::DaemonSet,
        &ObjectKey::new("d", "ds"),
        None,
        Some(Propagation::Foreground),
    );
    add_ready_node(&mut c, "late", json!({}), json!({}));
    c.settle(
        |_| true,
        |c| assert!(!pod_nodes(c).contains(&"late".to_owned())),
    );
    assert!(
        c.get(Kind::DaemonSet, "ds").is_none() && c.pods().count() == 0 && history(&c).is_empty()
    );
}
