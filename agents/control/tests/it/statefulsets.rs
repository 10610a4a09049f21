//! StatefulSets: names, order and storage hold whatever the order in which controllers and kubelets act.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::statefulset;
use kontiki_control::controllers::{Failure, Input};
use kontiki_control::{Action, Kind};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::common::{Cluster, is_active, is_ready};

fn set(spec: Value) -> Value {
    let labels = json!({ "app": "db" });
    let mut set = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": { "name": "db" },
        "spec": {
            "replicas": 3,
            "serviceName": "dbs",
            "podManagementPolicy": "OrderedReady",
            "revisionHistoryLimit": 2,
            "selector": { "matchLabels": labels },
            "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": { "partition": 0 } },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [{ "name": "c", "image": "v1" }] } },
        },
    });
    for (field, value) in spec.as_object().unwrap() {
        if field == "image" {
            set["spec"]["template"]["spec"]["containers"][0]["image"] = value.clone();
        } else {
            set["spec"][field] = value.clone();
        }
    }
    set
}

fn claims(retention: Value) -> Value {
    let data = json!({ "metadata": { "name": "data" }, "spec": { "accessModes": ["ReadWriteOnce"] } });
    json!({ "replicas": 2, "volumeClaimTemplates": [data], "persistentVolumeClaimRetentionPolicy": retention })
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::StatefulSet, "db").unwrap()["status"].clone()
}

fn counts(c: &Cluster) -> [i64; 5] {
    let status = status(c);
    ["replicas", "readyReplicas", "availableReplicas", "currentReplicas", "updatedReplicas"].map(|f| status[f].as_i64().unwrap_or(0))
}

fn names(c: &Cluster) -> Vec<String> {
    c.pods().map(|p| p["metadata"]["name"].as_str().unwrap().to_owned()).collect()
}

fn images(c: &Cluster) -> Vec<&str> {
    c.pods().map(|p| p["spec"]["containers"][0]["image"].as_str().unwrap()).collect()
}

fn down(c: &Cluster, replicas: usize) -> usize {
    replicas - c.pods().filter(|p| is_active(p) && is_ready(p)).count()
}

fn rest(c: &mut Cluster) {
    while c.step() {}
}

fn delete(c: &mut Cluster, kind: Kind, name: &str) {
    c.delete(kind, &ObjectKey::new("d", name), None, None);
}

fn fail(c: &mut Cluster, name: &str) {
    let mut pod = c.get(Kind::Pod, name).unwrap().clone();
    pod["status"] = json!({ "phase": "Failed", "reason": "Evicted" });
    c.set_status(Kind::Pod, pod);
}

fn settled(seed: u64, spec: Value) -> Cluster {
    let mut c = Cluster::new(seed);
    c.apply(set(spec));
    c.settle(|_| true, |_| {});
    c.assert_idle();
    c
}

#[test]
fn pods_come_in_order_and_have_an_identity() {
    let mut c = Cluster::new(1);
    let mut spec = claims(json!({ "whenDeleted": "Retain", "whenScaled": "Retain" }));
    (spec["replicas"], spec["ordinals"]) = (json!(3), json!({ "start": 9 }));
    c.apply(set(spec));
    c.settle(|_| true, |c| assert!(c.pods().filter(|p| !is_ready(p)).count() <= 1, "the next waits for the one before"));
    c.assert_idle();
    assert_eq!(names(&c), ["db-10", "db-11", "db-9"]);
    let (pod, status) = (c.get(Kind::Pod, "db-10").unwrap(), status(&c));
    assert_eq!(
        pod["metadata"]["labels"],
        json!({
            "app": "db",
            "apps.kubernetes.io/pod-index": "10",
            "controller-revision-hash": status["updateRevision"],
            "statefulset.kubernetes.io/pod-name": "db-10",
        })
    );
    assert_eq!((&pod["spec"]["hostname"], &pod["spec"]["subdomain"]), (&json!("db-10"), &json!("dbs")));
    assert_eq!(pod["spec"]["volumes"], json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data-db-10" } }]));
    let claim = c.get(Kind::PersistentVolumeClaim, "data-db-10").unwrap();
    assert_eq!((&claim["metadata"]["labels"], &claim["metadata"]["ownerReferences"]), (&json!({ "app": "db" }), &Value::Null));
    assert_eq!(counts(&c), [3; 5]);
    assert_eq!((&status["currentRevision"], &status["observedGeneration"]), (&status["updateRevision"], &json!(1)));
    let revision = c.get(Kind::ControllerRevision, status["updateRevision"].as_str().unwrap()).unwrap();
    assert_eq!(revision["data"]["spec"]["template"]["$patch"], "replace");
}

#[test]
fn parallel_pods_wait_for_nobody() {
    let mut c = Cluster::new(2);
    c.apply(set(json!({ "podManagementPolicy": "Parallel" })));
    rest(&mut c);
    assert_eq!(names(&c), ["db-0", "db-1", "db-2"]);
    c.apply(set(json!({ "podManagementPolicy": "Parallel", "replicas": 1 })));
    rest(&mut c);
    assert_eq!(names(&c), ["db-0"], "though none was ever ready");
}

#[test]
fn an_update_begins_at_the_top_and_ends_at_the_partition() {
    let partition = |n: i32| json!({ "type": "RollingUpdate", "rollingUpdate": { "partition": n } });
    let mut c = settled(3, json!({ "replicas": 5 }));
    c.apply(set(json!({ "replicas": 5, "image": "v2", "updateStrategy": partition(3) })));
    c.settle(
        |_| true,
        |c| {
            assert!(down(c, 5) <= 1);
            assert!(images(c).get(3).is_none_or(|image| *image != "v2") || images(c).last() == Some(&"v2"));
        },
    );
    assert_eq!(images(&c), ["v1", "v1", "v1", "v2", "v2"]);
    assert_eq!(counts(&c), [5, 5, 5, 3, 2]);
    assert_ne!(status(&c)["currentRevision"], status(&c)["updateRevision"]);
    // Below the partition a lost pod comes back as it was.
    delete(&mut c, Kind::Pod, "db-1");
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v1", "v1", "v1", "v2", "v2"]);
    c.apply(set(json!({ "replicas": 5, "image": "v2" })));
    c.settle(|_| true, |c| assert!(down(c, 5) <= 1));
    assert_eq!((images(&c), counts(&c)), (vec!["v2"; 5], [5; 5]));
    assert_eq!(status(&c)["currentRevision"], status(&c)["updateRevision"]);
    c.assert_idle();
}

#[test]
fn as_many_are_replaced_at_once_as_may_be_down() {
    for (most, policy, allowed) in [(json!(2), "Parallel", 2), (json!("50%"), "OrderedReady", 3), (json!("10%"), "Parallel", 1)] {
        let strategy = json!({ "type": "RollingUpdate", "rollingUpdate": { "partition": 0, "maxUnavailable": most } });
        let spec = |image: &str| json!({ "replicas": 6, "podManagementPolicy": policy, "updateStrategy": strategy, "image": image });
        let mut c = settled(4, spec("v1"));
        c.apply(set(spec("v2")));
        let mut worst = 0;
        c.settle(|_| true, |c| worst = worst.max(down(c, 6)));
        assert_eq!((images(&c), worst), (vec!["v2"; 6], allowed), "{policy}");
    }
}

#[test]
fn a_parallel_set_with_a_broken_template_is_cured_by_a_better_one() {
    let spec = |image: &str| json!({ "podManagementPolicy": "Parallel", "image": image });
    let mut c = settled(5, spec("v1"));
    c.apply(set(spec("bad")));
    let works = |pod: &Value| pod["spec"]["containers"][0]["image"] != "bad";
    c.settle(works, |c| assert!(down(c, 3) <= 1));
    assert_eq!(images(&c), ["v1", "v1", "bad"]);
    c.apply(set(spec("v3")));
    c.settle(works, |c| assert!(down(c, 3) <= 1));
    assert_eq!(images(&c), ["v3"; 3]);
}

#[test]
fn on_delete_nobody_else_replaces_pods() {
    let mut c = settled(6, json!({ "updateStrategy": { "type": "OnDelete" } }));
    c.apply(set(json!({ "updateStrategy": { "type": "OnDelete" }, "image": "v2" })));
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v1"; 3]);
    delete(&mut c, Kind::Pod, "db-1");
    c.settle(|_| true, |_| {});
    assert_eq!((images(&c), counts(&c)), (vec!["v1", "v2", "v1"], [3, 3, 3, 2, 1]));
}

#[test]
fn pods_go_in_order_and_one_at_a_time() {
    let mut c = settled(7, json!({ "replicas": 4 }));
    c.apply(set(json!({ "replicas": 1 })));
    c.settle(
        |_| true,
        |c| {
            let leaving: Vec<bool> = c.pods().map(|p| !is_active(p)).collect();
            assert!(leaving.iter().rev().skip(1).all(|leaving| !leaving), "only the last: {leaving:?}");
        },
    );
    assert_eq!((names(&c), counts(&c)), (vec!["db-0".to_owned()], [1; 5]));
}

#[test]
fn a_broken_pod_holds_up_those_above_it() {
    let mut c = settled(8, json!({}));
    fail(&mut c, "db-0");
    c.apply(set(json!({ "replicas": 2 })));
    c.settle(|pod| pod["metadata"]["name"] != "db-0", |_| {});
    assert_eq!(names(&c), ["db-0", "db-1", "db-2"], "db-2 stays until db-0 works again");
    c.settle(|_| true, |_| {});
    assert_eq!(names(&c), ["db-0", "db-1"]);
}

#[test]
fn evicted_pods_are_made_again() {
    let mut c = settled(9, json!({}));
    let uid = c.get(Kind::Pod, "db-1").unwrap()["metadata"]["uid"].clone();
    fail(&mut c, "db-1");
    c.settle(|_| true, |_| {});
    let pod = c.get(Kind::Pod, "db-1").unwrap();
    assert!(is_ready(pod) && pod["metadata"]["uid"] != uid);
    c.assert_idle();
}

#[test]
fn ready_is_not_yet_available() {
    let mut c = Cluster::new(10);
    c.apply(set(json!({ "replicas": 2, "minReadySeconds": 30 })));
    let begun = c.now.0;
    while c.step() || c.kubelet(|_| true) {}
    assert_eq!((names(&c), counts(&c)), (vec!["db-0".to_owned()], [1, 1, 0, 1, 1]));
    c.settle(|_| true, |_| {});
    assert_eq!((counts(&c), c.now.0 - begun), ([2; 5], 60_000));
}

#[test]
fn claims_go_with_whom_the_policy_says() {
    for (when_deleted, when_scaled) in [("Retain", "Retain"), ("Retain", "Delete"), ("Delete", "Retain"), ("Delete", "Delete")] {
        let policy = || claims(json!({ "whenDeleted": when_deleted, "whenScaled": when_scaled }));
        let has = |c: &Cluster, name: &str| c.get(Kind::PersistentVolumeClaim, name).is_some();
        let mut c = settled(11, policy());
        let mut smaller = policy();
        smaller["replicas"] = json!(1);
        c.apply(set(smaller));
        c.settle(|_| true, |_| {});
        c.assert_idle();
        assert_eq!((has(&c, "data-db-0"), has(&c, "data-db-1")), (true, when_scaled == "Retain"), "{when_deleted} {when_scaled}");
        c.apply(set(policy()));
        c.settle(|_| true, |_| {});
        assert!(has(&c, "data-db-1") && counts(&c) == [2; 5]);
        delete(&mut c, Kind::StatefulSet, "db");
        c.settle(|_| true, |_| {});
        assert_eq!((c.pods().count(), has(&c, "data-db-0")), (0, when_deleted == "Retain"), "{when_deleted} {when_scaled}");
    }
}

#[test]
fn no_pod_starts_with_the_claim_of_an_earlier_one() {
    for in_time in [false, true] {
        let policy = |replicas: i32| {
            let mut spec = claims(json!({ "whenDeleted": "Retain", "whenScaled": "Delete" }));
            spec["replicas"] = json!(replicas);
            spec
        };
        let mut c = settled(12, policy(2));
        let claim = |c: &Cluster| c.get(Kind::PersistentVolumeClaim, "data-db-1").map(|claim| claim["metadata"]["uid"].clone());
        let old = claim(&c);
        c.apply(set(policy(1)));
        rest(&mut c);
        assert!(c.get(Kind::Pod, "db-1").is_some_and(|pod| !is_active(pod)));
        if !in_time {
            c.kubelet(|_| true);
            assert!(c.get(Kind::Pod, "db-1").is_none() && claim(&c) == old);
        }
        c.apply(set(policy(2)));
        if in_time {
            // Seen while the pod was still ending: its storage is kept.
            rest(&mut c);
        }
        let starts = |c: &Cluster| c.get(Kind::Pod, "db-1").is_some_and(is_active);
        c.settle(|_| true, |c| assert!(!starts(c) || (claim(c).is_some() && (claim(c) == old) == in_time)));
        assert_eq!(counts(&c), [2; 5]);
        c.assert_idle();
    }
}

#[test]
fn people_are_told_why_a_pod_does_not_come() {
    let c = settled(16, json!({}));
    let key = ObjectKey::new("d", "db");
    let told = |code: Code, object: &str| {
        let failure = Failure { code, message: "why".into(), object: ObjectKey::new("d", object) };
        let plan = statefulset::reconcile(&Input { key: &key, world: &c.world, now: c.now, failure: Some(&failure) });
        plan.actions.iter().any(|a| matches!(a, Action::Event { reason: "FailedCreate", message, .. } if message.ends_with("why")))
    };
    assert!(told(Code::Forbidden, "db-1") && told(Code::AlreadyExists, "db-1"));
    assert!(!told(Code::AlreadyExists, "db-7c5c76dbbf"), "a revision gets another name");
}

#[test]
fn a_budget_knows_how_many_there_should_be() {
    let mut c = settled(15, json!({}));
    let spec = json!({ "maxUnavailable": "50%", "selector": { "matchLabels": { "app": "db" } } });
    c.apply(json!({ "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "b" }, "spec": spec }));
    c.settle(|_| true, |_| {});
    let status = &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"];
    assert_eq!((&status["expectedPods"], &status["disruptionsAllowed"]), (&json!(3), &json!(2)));
}

#[test]
fn an_earlier_template_is_not_kept_twice() {
    let revisions =
        |c: &Cluster| c.objects.iter().filter(|((kind, _), _)| *kind == Kind::ControllerRevision).map(|(_, r)| r.clone()).collect();
    let mut c = settled(13, json!({}));
    let mut seen = Vec::new();
    for image in ["v2", "v3", "v4", "v3"] {
        c.apply(set(json!({ "image": image })));
        c.settle(|_| true, |_| {});
        let kept: Vec<Value> = revisions(&c);
        assert!(kept.len() <= 3, "the present one and revisionHistoryLimit");
        seen.push(status(&c)["updateRevision"].clone());
    }
    assert_eq!((images(&c), &seen[3]), (vec!["v3"; 3], &seen[1]));
    let newest = revisions(&c).into_iter().max_by_key(|r: &Value| r["revision"].as_i64()).unwrap();
    assert_eq!((&newest["metadata"]["name"], &newest["revision"]), (&seen[3], &json!(5)));
    c.assert_idle();
}

#[test]
fn pods_without_an_owner_are_taken_in_by_their_name() {
    let mut c = Cluster::new(14);
    for name in ["db-0", "db-x"] {
        let labels = json!({ "app": "db" });
        c.apply(json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name, "labels": labels }, "spec": {} }));
    }
    c.apply(set(json!({ "replicas": 1 })));
    rest(&mut c);
    let pod = |name: &str| &c.get(Kind::Pod, name).unwrap()["metadata"];
    assert_eq!((&pod("db-0")["ownerReferences"][0]["name"], &pod("db-x")["ownerReferences"]), (&json!("db"), &Value::Null));
    assert_eq!(pod("db-0")["labels"]["apps.kubernetes.io/pod-index"], "0");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, max_shrink_iters: 200, failure_persistence: None, ..ProptestConfig::default() })]

    /// Any sequence of scaling, updates and lost pods arrives at what was asked for last, and then rests.
    #[test]
    fn anything_converges(seed in any::<u64>(), parallel in any::<bool>(), ops in prop::collection::vec((0u8..5, 0usize..6, 0usize..30), 1..12)) {
        let mut c = Cluster::new(seed);
        let (mut replicas, mut version, mut start) = (3, 1, 0);
        for (op, n, steps) in ops {
            match op {
                0 => replicas = n,
                1 => version = n,
                2 => start = n,
                _ => {
                    let victim = names(&c).get(n).cloned();
                    match victim {
                        Some(name) if op == 3 => delete(&mut c, Kind::Pod, &name),
                        Some(name) => fail(&mut c, &name),
                        None => {}
                    }
                }
            }
            let mut spec = claims(json!({ "whenDeleted": "Delete", "whenScaled": "Delete" }));
            (spec["replicas"], spec["image"], spec["ordinals"]) = (json!(replicas), json!(format!("v{version}")), json!({ "start": start }));
            spec["podManagementPolicy"] = json!(if parallel { "Parallel" } else { "OrderedReady" });
            c.apply(set(spec));
            for _ in 0..steps {
                let _ = c.step() || c.kubelet(|_| true);
            }
        }
        c.settle(|_| true, |_| {});
        c.assert_idle();
        let wanted: Vec<String> = (start..start + replicas).map(|ordinal| format!("db-{ordinal}")).collect();
        prop_assert_eq!(names(&c), wanted.clone());
        prop_assert_eq!(images(&c), vec![format!("v{version}"); replicas]);
        let has_claim = |pod: &String| c.get(Kind::PersistentVolumeClaim, &format!("data-{pod}")).is_some();
        prop_assert!(wanted.iter().all(has_claim));
    }
}

#[test]
fn status_names_the_new_revision_as_soon_as_it_has_observed_the_new_generation() {
    let mut c = Cluster::new(1);
    c.apply(set(json!({})));
    c.settle(|_| true, |_| {});
    let first = status(&c)["updateRevision"].clone();
    c.apply(set(json!({ "image": "v2" })));
    c.settle(|_| true, |c| assert_eq!(status(c)["observedGeneration"] == 1, status(c)["updateRevision"] == first, "{}", status(c)));
    assert_eq!(status(&c)["observedGeneration"], 2);
}

#[test]
fn negative_revision_history_limit_keeps_all_revisions() {
    let mut c = Cluster::new(1);
    for image in ["v1", "v2", "v3"] {
        c.apply(set(json!({ "replicas": 1, "revisionHistoryLimit": -1, "image": image })));
        c.settle(|_| true, |_| {});
    }
    assert_eq!(c.world.controller_revisions.len(), 3);
}

#[test]
fn ordered_scale_down_does_not_wait_for_failed_pods() {
    let mut c = Cluster::new(1);
    c.apply(set(json!({ "replicas": 3 })));
    c.settle(|_| true, |_| {});
    fail(&mut c, "db-1");
    fail(&mut c, "db-2");
    c.apply(set(json!({ "replicas": 1 })));
    c.settle(|_| true, |_| {});
    assert_eq!(names(&c), ["db-0"]);
}
