//! Tests of the StatefulSet controller: pod identity, ordering and PVCs must be correct in any
//! order of controller and kubelet steps.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::statefulset;
use kontiki_control::controllers::{Input, PlanFailure};
use kontiki_control::plan::Verb;
use kontiki_control::{Action, Kind};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::common::{Cluster, is_active, is_ready};

fn stateful_set(spec: Value) -> Value {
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
            "template": {
                "metadata": { "labels": labels },
                "spec": { "containers": [{ "name": "c", "image": "v1" }] },
            },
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

fn spec_with_pvcs(retention: Value) -> Value {
    let data =
        json!({ "metadata": { "name": "data" }, "spec": { "accessModes": ["ReadWriteOnce"] } });
    json!({
        "replicas": 2,
        "volumeClaimTemplates": [data],
        "persistentVolumeClaimRetentionPolicy": retention,
    })
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::StatefulSet, "db").unwrap()["status"].clone()
}

fn counts(c: &Cluster) -> [i64; 5] {
    let status = status(c);
    [
        "replicas",
        "readyReplicas",
        "availableReplicas",
        "currentReplicas",
        "updatedReplicas",
    ]
    .map(|f| status[f].as_i64().unwrap_or(0))
}

fn pod_names(c: &Cluster) -> Vec<String> {
    c.pods()
        .map(|p| p["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

fn images(c: &Cluster) -> Vec<&str> {
    c.pods()
        .map(|p| p["spec"]["containers"][0]["image"].as_str().unwrap())
        .collect()
}

fn unavailable_count(c: &Cluster, replicas: usize) -> usize {
    replicas - c.pods().filter(|p| is_active(p) && is_ready(p)).count()
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

fn delete(c: &mut Cluster, kind: Kind, name: &str) {
    c.delete(kind, &ObjectKey::new("d", name), None, None);
}

fn fail_pod(c: &mut Cluster, name: &str) {
    let mut pod = c.get(Kind::Pod, name).unwrap().clone();
    pod["status"] = json!({ "phase": "Failed", "reason": "Evicted" });
    c.set_status(Kind::Pod, pod);
}

fn settled_cluster(seed: u64, spec: Value) -> Cluster {
    let mut c = Cluster::new(seed);
    c.apply(stateful_set(spec));
    c.settle(|_| true, |_| {});
    c.assert_idle();
    c
}

#[test]
fn statefulset_creates_pods_in_order_with_stable_identity() {
    let mut c = Cluster::new(1);
    let mut spec = spec_with_pvcs(json!({ "whenDeleted": "Retain", "whenScaled": "Retain" }));
    (spec["replicas"], spec["ordinals"]) = (json!(3), json!({ "start": 9 }));
    c.apply(stateful_set(spec));
    c.settle(
        |_| true,
        |c| {
            assert!(
                c.pods().filter(|p| !is_ready(p)).count() <= 1,
                "each pod must wait until its predecessor is ready"
            )
        },
    );
    c.assert_idle();
    assert_eq!(pod_names(&c), ["db-10", "db-11", "db-9"]);
    let pod = c.get(Kind::Pod, "db-10").unwrap();
    let status = status(&c);
    assert_eq!(
        pod["metadata"]["labels"],
        json!({
            "app": "db",
            "apps.kubernetes.io/pod-index": "10",
            "controller-revision-hash": status["updateRevision"],
            "statefulset.kubernetes.io/pod-name": "db-10",
        })
    );
    assert_eq!(
        (&pod["spec"]["hostname"], &pod["spec"]["subdomain"]),
        (&json!("db-10"), &json!("dbs"))
    );
    assert_eq!(
        pod["spec"]["volumes"],
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "data-db-10" } }])
    );
    let pvc = c.get(Kind::PersistentVolumeClaim, "data-db-10").unwrap();
    assert_eq!(
        (
            &pvc["metadata"]["labels"],
            &pvc["metadata"]["ownerReferences"]
        ),
        (&json!({ "app": "db" }), &Value::Null)
    );
    assert_eq!(counts(&c), [3; 5]);
    assert_eq!(
        (&status["currentRevision"], &status["observedGeneration"]),
        (&status["updateRevision"], &json!(1))
    );
    let revision = c
        .get(
            Kind::ControllerRevision,
            status["updateRevision"].as_str().unwrap(),
        )
        .unwrap();
    assert_eq!(revision["data"]["spec"]["template"]["$patch"], "replace");
}

#[test]
fn parallel_policy_does_not_wait_for_readiness() {
    let mut c = Cluster::new(2);
    c.apply(stateful_set(json!({ "podManagementPolicy": "Parallel" })));
    run_controllers(&mut c);
    assert_eq!(pod_names(&c), ["db-0", "db-1", "db-2"]);
    c.apply(stateful_set(
        json!({ "podManagementPolicy": "Parallel", "replicas": 1 }),
    ));
    run_controllers(&mut c);
    assert_eq!(
        pod_names(&c),
        ["db-0"],
        "scale-down must proceed although no pod was ever ready"
    );
}

#[test]
fn rolling_update_runs_from_highest_ordinal_to_partition() {
    let partition =
        |n: i32| json!({ "type": "RollingUpdate", "rollingUpdate": { "partition": n } });
    let mut c = settled_cluster(3, json!({ "replicas": 5 }));
    c.apply(stateful_set(
        json!({ "replicas": 5, "image": "v2", "updateStrategy": partition(3) }),
    ));
    c.settle(
        |_| true,
        |c| {
            assert!(unavailable_count(c, 5) <= 1);
            assert!(
                images(c).get(3).is_none_or(|image| *image != "v2")
                    || images(c).last() == Some(&"v2")
            );
        },
    );
    assert_eq!(images(&c), ["v1", "v1", "v1", "v2", "v2"]);
    assert_eq!(counts(&c), [5, 5, 5, 3, 2]);
    assert_ne!(status(&c)["currentRevision"], status(&c)["updateRevision"]);
    // Below the partition, a deleted pod is recreated from the current revision.
    delete(&mut c, Kind::Pod, "db-1");
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v1", "v1", "v1", "v2", "v2"]);
    c.apply(stateful_set(json!({ "replicas": 5, "image": "v2" })));
    c.settle(|_| true, |c| assert!(unavailable_count(c, 5) <= 1));
    assert_eq!((images(&c), counts(&c)), (vec!["v2"; 5], [5; 5]));
    assert_eq!(status(&c)["currentRevision"], status(&c)["updateRevision"]);
    c.assert_idle();
}

#[test]
fn rolling_update_replaces_max_unavailable_pods_at_once() {
    for (max_unavailable, policy, allowed) in [
        (json!(2), "Parallel", 2),
        (json!("50%"), "OrderedReady", 3),
        (json!("10%"), "Parallel", 1),
    ] {
        let strategy = json!({
            "type": "RollingUpdate",
            "rollingUpdate": { "partition": 0, "maxUnavailable": max_unavailable },
        });
        let spec = |image: &str| {
            json!({
                "replicas": 6,
                "podManagementPolicy": policy,
                "updateStrategy": strategy,
                "image": image,
            })
        };
        let mut c = settled_cluster(4, spec("v1"));
        c.apply(stateful_set(spec("v2")));
        let mut peak_unavailable = 0;
        c.settle(
            |_| true,
            |c| peak_unavailable = peak_unavailable.max(unavailable_count(c, 6)),
        );
        assert_eq!(
            (images(&c), peak_unavailable),
            (vec!["v2"; 6], allowed),
            "{policy}"
        );
    }
}

#[test]
fn parallel_statefulset_recovers_from_broken_template() {
    let spec = |image: &str| json!({ "podManagementPolicy": "Parallel", "image": image });
    let mut c = settled_cluster(5, spec("v1"));
    c.apply(stateful_set(spec("bad")));
    let can_become_ready = |pod: &Value| pod["spec"]["containers"][0]["image"] != "bad";
    c.settle(can_become_ready, |c| assert!(unavailable_count(c, 3) <= 1));
    assert_eq!(images(&c), ["v1", "v1", "bad"]);
    c.apply(stateful_set(spec("v3")));
    c.settle(can_become_ready, |c| assert!(unavailable_count(c, 3) <= 1));
    assert_eq!(images(&c), ["v3"; 3]);
}

#[test]
fn on_delete_strategy_replaces_only_deleted_pods() {
    let mut c = settled_cluster(6, json!({ "updateStrategy": { "type": "OnDelete" } }));
    c.apply(stateful_set(
        json!({ "updateStrategy": { "type": "OnDelete" }, "image": "v2" }),
    ));
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v1"; 3]);
    delete(&mut c, Kind::Pod, "db-1");
    c.settle(|_| true, |_| {});
    assert_eq!(
        (images(&c), counts(&c)),
        (vec!["v1", "v2", "v1"], [3, 3, 3, 2, 1])
    );
    for pod in ["db-0", "db-2"] {
        delete(&mut c, Kind::Pod, pod);
        c.settle(|_| true, |_| {});
    }
    assert_eq!(
        counts(&c),
        [3; 5],
        "the new revision becomes the current one"
    );
}

#[test]
fn ordered_scale_down_deletes_one_pod_at_a_time() {
    let mut c = settled_cluster(7, json!({ "replicas": 4 }));
    c.apply(stateful_set(json!({ "replicas": 1 })));
    c.settle(
        |_| true,
        |c| {
            let terminating: Vec<bool> = c.pods().map(|p| !is_active(p)).collect();
            assert!(
                terminating
                    .iter()
                    .rev()
                    .skip(1)
                    .all(|terminating| !terminating),
                "only the highest ordinal may be terminating: {terminating:?}"
            );
        },
    );
    assert_eq!(
        (pod_names(&c), counts(&c)),
        (vec!["db-0".to_owned()], [1; 5])
    );
}

#[test]
fn unavailable_pod_blocks_scale_down_of_higher_ordinals() {
    let mut c = settled_cluster(8, json!({}));
    fail_pod(&mut c, "db-0");
    c.apply(stateful_set(json!({ "replicas": 2 })));
    c.settle(|pod| pod["metadata"]["name"] != "db-0", |_| {});
    assert_eq!(
        pod_names(&c),
        ["db-0", "db-1", "db-2"],
        "db-2 must stay until db-0 is available again"
    );
    c.settle(|_| true, |_| {});
    assert_eq!(pod_names(&c), ["db-0", "db-1"]);
}

#[test]
fn evicted_pods_are_recreated() {
    let mut c = settled_cluster(9, json!({}));
    let uid = c.get(Kind::Pod, "db-1").unwrap()["metadata"]["uid"].clone();
    fail_pod(&mut c, "db-1");
    c.settle(|_| true, |_| {});
    let pod = c.get(Kind::Pod, "db-1").unwrap();
    assert!(is_ready(pod) && pod["metadata"]["uid"] != uid);
    c.assert_idle();
}

#[test]
fn statefulset_waits_for_min_ready_seconds() {
    let mut c = Cluster::new(10);
    c.apply(stateful_set(
        json!({ "replicas": 2, "minReadySeconds": 30 }),
    ));
    let start_ms = c.now.0;
    while c.step() || c.kubelet_step(|_| true) {}
    assert_eq!(
        (pod_names(&c), counts(&c)),
        (vec!["db-0".to_owned()], [1, 1, 0, 1, 1])
    );
    c.settle(|_| true, |_| {});
    assert_eq!((counts(&c), c.now.0 - start_ms), ([2; 5], 60_000));
}

#[test]
fn pvcs_follow_retention_policy() {
    for (when_deleted, when_scaled) in [
        ("Retain", "Retain"),
        ("Retain", "Delete"),
        ("Delete", "Retain"),
        ("Delete", "Delete"),
    ] {
        let policy =
            || spec_with_pvcs(json!({ "whenDeleted": when_deleted, "whenScaled": when_scaled }));
        let pvc_exists =
            |c: &Cluster, name: &str| c.get(Kind::PersistentVolumeClaim, name).is_some();
        let mut c = settled_cluster(11, policy());
        let mut scaled_down = policy();
        scaled_down["replicas"] = json!(1);
        c.apply(stateful_set(scaled_down));
        c.settle(|_| true, |_| {});
        c.assert_idle();
        assert_eq!(
            (pvc_exists(&c, "data-db-0"), pvc_exists(&c, "data-db-1")),
            (true, when_scaled == "Retain"),
            "{when_deleted} {when_scaled}"
        );
        c.apply(stateful_set(policy()));
        c.settle(|_| true, |_| {});
        assert!(pvc_exists(&c, "data-db-1") && counts(&c) == [2; 5]);
        delete(&mut c, Kind::StatefulSet, "db");
        c.settle(|_| true, |_| {});
        assert_eq!(
            (c.pods().count(), pvc_exists(&c, "data-db-0")),
            (0, when_deleted == "Retain"),
            "{when_deleted} {when_scaled}"
        );
    }
}

#[test]
fn pod_never_starts_with_pvc_owned_by_its_predecessor() {
    for pod_still_exists in [false, true] {
        let policy = |replicas: i32| {
            let mut spec =
                spec_with_pvcs(json!({ "whenDeleted": "Retain", "whenScaled": "Delete" }));
            spec["replicas"] = json!(replicas);
            spec
        };
        let mut c = settled_cluster(12, policy(2));
        let pvc_uid = |c: &Cluster| {
            c.get(Kind::PersistentVolumeClaim, "data-db-1")
                .map(|pvc_uid| pvc_uid["metadata"]["uid"].clone())
        };
        let old_uid = pvc_uid(&c);
        c.apply(stateful_set(policy(1)));
        run_controllers(&mut c);
        assert!(c.get(Kind::Pod, "db-1").is_some_and(|pod| !is_active(pod)));
        if !pod_still_exists {
            c.kubelet_step(|_| true);
            assert!(c.get(Kind::Pod, "db-1").is_none() && pvc_uid(&c) == old_uid);
        }
        c.apply(stateful_set(policy(2)));
        if pod_still_exists {
            // The scale-up is observed while the pod is still terminating, so its PVC is kept.
            run_controllers(&mut c);
        }
        let is_pod_active = |c: &Cluster| c.get(Kind::Pod, "db-1").is_some_and(is_active);
        c.settle(
            |_| true,
            |c| {
                assert!(
                    !is_pod_active(c)
                        || (pvc_uid(c).is_some() && (pvc_uid(c) == old_uid) == pod_still_exists)
                )
            },
        );
        assert_eq!(counts(&c), [2; 5]);
        c.assert_idle();
    }
}

#[test]
fn failed_write_records_an_event_with_its_verb() {
    let c = settled_cluster(16, json!({}));
    let key = ObjectKey::new("d", "db");
    let reason = |verb: Verb, code: Code, object: &str| {
        let failure = PlanFailure {
            code,
            message: "why".into(),
            object: ObjectKey::new("d", object),
            verb,
        };
        let plan = statefulset::reconcile(&Input {
            key: &key,
            state: &c.state,
            now: c.now,
            failure: Some(&failure),
        });
        plan.actions.iter().find_map(|action| match action {
            Action::Event {
                reason, message, ..
            } if message.ends_with("why") => Some(*reason),
            _ => None,
        })
    };
    for (verb, code, expected) in [
        (Verb::Create, Code::Forbidden, "FailedCreate"),
        (Verb::Create, Code::AlreadyExists, "FailedCreate"),
        (Verb::Delete, Code::Forbidden, "FailedDelete"),
        (Verb::Patch, Code::Forbidden, "FailedUpdate"),
    ] {
        assert_eq!(reason(verb, code, "db-1"), Some(expected));
    }
    assert_eq!(
        reason(Verb::Create, Code::AlreadyExists, "db-7c5c76dbbf"),
        None,
        "a revision name conflict is resolved without an event"
    );
}

#[test]
fn pdb_uses_statefulset_scale() {
    let mut c = settled_cluster(15, json!({}));
    let spec = json!({ "maxUnavailable": "50%", "selector": { "matchLabels": { "app": "db" } } });
    c.apply(json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": { "name": "b" },
        "spec": spec,
    }));
    c.settle(|_| true, |_| {});
    let status = &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"];
    assert_eq!(
        (&status["expectedPods"], &status["disruptionsAllowed"]),
        (&json!(3), &json!(2))
    );
}

#[test]
fn rollback_reuses_existing_revision() {
    let revisions = |c: &Cluster| {
        c.objects
            .iter()
            .filter(|((kind, _), _)| *kind == Kind::ControllerRevision)
            .map(|(_, r)| r.clone())
            .collect()
    };
    let mut c = settled_cluster(13, json!({}));
    let mut update_revisions = Vec::new();
    for image in ["v2", "v3", "v4", "v3"] {
        c.apply(stateful_set(json!({ "image": image })));
        c.settle(|_| true, |_| {});
        let retained: Vec<Value> = revisions(&c);
        assert!(
            retained.len() <= 3,
            "expected at most the current revision plus revisionHistoryLimit"
        );
        update_revisions.push(status(&c)["updateRevision"].clone());
    }
    assert_eq!(
        (images(&c), &update_revisions[3]),
        (vec!["v3"; 3], &update_revisions[1])
    );
    let newest = revisions(&c)
        .into_iter()
        .max_by_key(|r: &Value| r["revision"].as_i64())
        .unwrap();
    assert_eq!(
        (&newest["metadata"]["name"], &newest["revision"]),
        (&update_revisions[3], &json!(5))
    );
    c.assert_idle();
}

#[test]
fn orphan_pods_are_adopted_by_name() {
    let mut c = Cluster::new(14);
    for name in ["db-0", "db-x"] {
        let labels = json!({ "app": "db" });
        c.apply(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": { "name": name, "labels": labels },
            "spec": {},
        }));
    }
    c.apply(stateful_set(json!({ "replicas": 1 })));
    run_controllers(&mut c);
    let pod = |name: &str| &c.get(Kind::Pod, name).unwrap()["metadata"];
    assert_eq!(
        (
            &pod("db-0")["ownerReferences"][0]["name"],
            &pod("db-x")["ownerReferences"]
        ),
        (&json!("db"), &Value::Null)
    );
    assert_eq!(pod("db-0")["labels"]["apps.kubernetes.io/pod-index"], "0");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        max_shrink_iters: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Any sequence of scaling, updates, pod deletions and pod failures converges to the last spec,
    /// and then causes no further writes.
    #[test]
    fn statefulset_converges_after_any_operations(
        seed in any::<u64>(),
        parallel in any::<bool>(),
        ops in prop::collection::vec((0u8..5, 0usize..6, 0usize..30), 1..12)
    ) {
        let mut c = Cluster::new(seed);
        let mut replicas = 3;
        let mut version = 1;
        let mut start = 0;
        for (op, n, steps) in ops {
            match op {
                0 => replicas = n,
                1 => version = n,
                2 => start = n,
                _ => {
                    let victim = pod_names(&c).get(n).cloned();
                    match victim {
                        Some(name) if op == 3 => delete(&mut c, Kind::Pod, &name),
                        Some(name) => fail_pod(&mut c, &name),
                        None => {}
                    }
                }
            }
            let mut spec = spec_with_pvcs(json!({
                "whenDeleted": "Delete",
                "whenScaled": "Delete",
            }));
            (spec["replicas"], spec["image"], spec["ordinals"]) = (
                json!(replicas),
                json!(format!("v{version}")),
                json!({
                    "start": start,
                }),
            );
            spec["podManagementPolicy"] = json!(if parallel { "Parallel" } else { "OrderedReady" });
            c.apply(stateful_set(spec));
            for _ in 0..steps {
                let _ = c.step() || c.kubelet_step(|_| true);
            }
        }
        c.settle(|_| true, |_| {});
        c.assert_idle();
        let expected: Vec<String> = (start..start + replicas)
            .map(|ordinal| format!("db-{ordinal}"))
            .collect();
        prop_assert_eq!(pod_names(&c), expected.clone());
        prop_assert_eq!(images(&c), vec![format!("v{version}"); replicas]);
        let has_pvc = |pod: &String| {
            c.get(Kind::PersistentVolumeClaim, &format!("data-{pod}"))
                .is_some()
        };
        prop_assert!(expected.iter().all(has_pvc));
    }
}

#[test]
fn update_revision_changes_together_with_observed_generation() {
    let mut c = Cluster::new(1);
    c.apply(stateful_set(json!({})));
    c.settle(|_| true, |_| {});
    let first = status(&c)["updateRevision"].clone();
    c.apply(stateful_set(json!({ "image": "v2" })));
    c.settle(
        |_| true,
        |c| {
            assert_eq!(
                status(c)["observedGeneration"] == 1,
                status(c)["updateRevision"] == first,
                "{}",
                status(c)
            )
        },
    );
    assert_eq!(status(&c)["observedGeneration"], 2);
}

#[test]
fn negative_revision_history_limit_keeps_all_revisions() {
    let mut c = Cluster::new(1);
    for image in ["v1", "v2", "v3"] {
        c.apply(stateful_set(
            json!({ "replicas": 1, "revisionHistoryLimit": -1, "image": image }),
        ));
        c.settle(|_| true, |_| {});
    }
    assert_eq!(c.state.controller_revisions.len(), 3);
}

#[test]
fn ordered_scale_down_does_not_wait_for_failed_pods() {
    let mut c = Cluster::new(1);
    c.apply(stateful_set(json!({ "replicas": 3 })));
    c.settle(|_| true, |_| {});
    fail_pod(&mut c, "db-1");
    fail_pod(&mut c, "db-2");
    c.apply(stateful_set(json!({ "replicas": 1 })));
    c.settle(|_| true, |_| {});
    assert_eq!(pod_names(&c), ["db-0"]);
}
