//! Closed-loop tests of the Deployment controller. In any order of controller and kubelet steps, a
//! rollout must stay within its bounds, complete, and then cause no further writes.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::deployment::CONTROLLER;
use kontiki_control::controllers::{Input, PlanFailure};
use kontiki_control::plan::{Propagation, Verb};
use kontiki_control::{Action, Kind};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::common::{Cluster, deployment, is_active, is_ready};

fn images(cluster: &Cluster) -> Vec<String> {
    cluster
        .pods()
        .map(|p| {
            p["spec"]["containers"][0]["image"]
                .as_str()
                .unwrap()
                .to_owned()
        })
        .collect()
}

fn scaled_value(value: &Value, total: i64, round_up: bool) -> i64 {
    match value.as_str() {
        Some(text) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap();
            if round_up {
                (percent * total + 99) / 100
            } else {
                percent * total / 100
            }
        }
        None => value.as_i64().unwrap(),
    }
}

fn int_or_percent() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(json!("25%")),
        Just(json!("0%")),
        Just(json!("100%")),
        (0i64..4).prop_map(|n| json!(n))
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        max_shrink_iters: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// After a template change, the pod count never exceeds the maximum and the available pods
    /// never drop below the minimum, even if the new template never becomes ready.
    #[test]
    fn rollouts_stay_within_bounds(
        seed in any::<u64>(),
        replicas in 1u32..12,
        surge in int_or_percent(),
        unavailable in int_or_percent(),
        broken in any::<bool>()
    ) {
        let mut c = Cluster::new(seed);
        let max_surge = scaled_value(&surge, replicas.into(), true);
        let mut max_unavailable = scaled_value(&unavailable, replicas.into(), false);
        if max_surge == 0 && max_unavailable == 0 {
            max_unavailable = 1;
        }
        let max_pods = i64::from(replicas) + max_surge;
        let min_available = (i64::from(replicas) - max_unavailable).max(0);
        c.apply(deployment(
            replicas,
            surge.clone(),
            unavailable.clone(),
            "v1",
        ));
        c.settle(|_| true, |_| {});
        prop_assert_eq!(c.pods().count(), replicas as usize);
        c.assert_idle();

        c.apply(deployment(replicas, surge, unavailable, "v2"));
        let can_become_ready =
            move |pod: &Value| !broken || pod["spec"]["containers"][0]["image"] == "v1";
        c.settle(can_become_ready, |c| {
            let active = i64::try_from(c.pods().filter(|p| is_active(p)).count()).unwrap();
            let available =
                i64::try_from(c.pods().filter(|p| is_active(p) && is_ready(p)).count()).unwrap();
            assert!(
                active <= max_pods,
                "{active} pods, at most {max_pods} allowed"
            );
            assert!(
                available >= min_available,
                "{available} pods available, at least {min_available} required"
            );
        });
        c.assert_idle();
        if !broken {
            prop_assert_eq!(images(&c), vec!["v2"; replicas as usize]);
        } else if max_surge > 0 || max_unavailable > 0 {
            prop_assert!(
                images(&c).contains(&"v2".to_owned()),
                "the rollout must have started"
            );
        }
    }

    /// Any sequence of scaling, updates, rollbacks, pauses and pod deletions converges to the last
    /// spec, and then causes no further writes.
    #[test]
    fn deployment_converges_after_any_operations(
        seed in any::<u64>(),
        ops in prop::collection::vec((0u8..6, 0u32..9, 0usize..30), 1..12)
    ) {
        let mut c = Cluster::new(seed);
        let mut replicas = 3;
        let mut version = 1u32;
        let mut paused = false;
        c.apply(deployment(replicas, json!("25%"), json!("25%"), "v1"));
        for (op, n, steps) in ops {
            match op {
                0 => replicas = n,
                1 => version = n,
                2 => paused = !paused,
                3 => {
                    let victim = c
                        .pods()
                        .nth(n as usize)
                        .map(|p| p["metadata"]["name"].as_str().unwrap().to_owned());
                    if let Some(name) = victim {
                        c.delete(Kind::Pod, &ObjectKey::new("d", name), None, None);
                    }
                }
                _ => {}
            }
            let mut d = deployment(replicas, json!("25%"), json!("25%"), &format!("v{version}"));
            d["spec"]["paused"] = json!(paused);
            // kubectl preserves the annotations that the controller has written.
            if let Some(old) = c.get(Kind::Deployment, "web") {
                d["metadata"]["annotations"] = old["metadata"]["annotations"].clone();
            }
            c.apply(d);
            for _ in 0..steps {
                if !c.step() {
                    c.kubelet_step(|_| true);
                }
            }
        }
        let mut d = c.get(Kind::Deployment, "web").unwrap().clone();
        d["spec"]["paused"] = json!(false);
        c.apply(d);
        c.settle(|_| true, |_| {});
        prop_assert_eq!(images(&c), vec![format!("v{version}"); replicas as usize]);
        c.assert_idle();
        let d = c.get(Kind::Deployment, "web").unwrap();
        let count = |field: &str| d["status"][field].as_u64().unwrap_or(0);
        prop_assert_eq!(
            (
                count("replicas"),
                count("updatedReplicas"),
                count("availableReplicas")
            ),
            (replicas.into(), replicas.into(), replicas.into())
        );
        prop_assert_eq!(
            &d["status"]["observedGeneration"],
            &d["metadata"]["generation"]
        );
        let sets = c
            .objects
            .keys()
            .filter(|(k, _)| *k == Kind::ReplicaSet)
            .count();
        prop_assert!(
            sets <= 3,
            "expected the current ReplicaSet and at most two old ones, found {}",
            sets
        );
    }

    /// Two runs with the same seed execute byte-identical actions.
    #[test]
    fn same_seed_produces_same_actions(seed in any::<u64>()) {
        let run = || {
            let mut c = Cluster::new(seed);
            c.apply(deployment(5, json!(1), json!(1), "v1"));
            c.settle(|_| true, |_| {});
            c.apply(deployment(7, json!(1), json!(1), "v2"));
            c.settle(|_| true, |_| {});
            c.action_log
        };
        prop_assert_eq!(run(), run());
    }
}

fn replica_set_sizes(c: &Cluster) -> Vec<(String, i64)> {
    let mut image_sizes: Vec<_> = c
        .objects
        .iter()
        .filter(|((k, _), _)| *k == Kind::ReplicaSet)
        .map(|(_, o)| {
            let image = o["spec"]["template"]["spec"]["containers"][0]["image"]
                .as_str()
                .unwrap()
                .to_owned();
            (image, o["spec"]["replicas"].as_i64().unwrap())
        })
        .collect();
    image_sizes.sort();
    image_sizes
}

/// Runs the controllers, without the kubelets, until their queue is empty.
fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

#[test]
fn rollout_and_proportional_scaling_match_documented_sizes() {
    let mut c = Cluster::new(1);
    c.apply(deployment(10, json!("25%"), json!("25%"), "v1"));
    c.settle(|_| true, |_| {});
    c.apply(deployment(10, json!("25%"), json!("25%"), "v2"));
    run_controllers(&mut c);
    // The new ReplicaSet starts with 13 - 10 = 3 pods. The old one shrinks by 10 + 3 - 8 - 3 = 2,
    // and the new one then grows by those two.
    assert_eq!(replica_set_sizes(&c), [("v1".into(), 8), ("v2".into(), 5)]);
    // Resized mid-rollout: 8 * 18/13 = 11.08, 5 * 18/13 = 6.92.
    let mut d = deployment(15, json!(3), json!("25%"), "v2");
    d["metadata"]["annotations"] =
        c.get(Kind::Deployment, "web").unwrap()["metadata"]["annotations"].clone();
    c.apply(d);
    let key = ObjectKey::new("d", "web");
    let plan = c.run_controller(&CONTROLLER, &key);
    let scaled: Vec<i64> = plan
        .actions
        .iter()
        .filter_map(|a| match a {
            Action::Patch {
                kind: Kind::ReplicaSet,
                patch,
                ..
            } => patch["spec"]["replicas"].as_i64(),
            _ => None,
        })
        .collect();
    assert_eq!(scaled, [11, 7]);
}

#[test]
fn recreate_waits_for_last_old_pod() {
    let mut c = Cluster::new(2);
    let recreate = |image: &str| {
        let mut d = deployment(3, json!(0), json!(0), image);
        d["spec"]["strategy"] = json!({ "type": "Recreate" });
        d
    };
    c.apply(recreate("v1"));
    c.settle(|_| true, |_| {});
    c.apply(recreate("v2"));
    c.settle(
        |_| true,
        |c| {
            let images = images(c);
            assert!(
                !(images.contains(&"v1".into()) && images.contains(&"v2".into())),
                "{images:?}"
            );
        },
    );
    assert_eq!(images(&c), ["v2"; 3]);
    c.assert_idle();
}

/// The template, strategy and size all change while pods of both the old template and a never-ready
/// template exist.
#[test]
fn stuck_rollout_can_switch_to_recreate_with_new_size() {
    let mut c = Cluster::new(5);
    c.apply(deployment(4, json!(1), json!(1), "v1"));
    c.settle(|_| true, |_| {});
    c.apply(deployment(4, json!(1), json!(1), "bad"));
    c.settle(|p| p["spec"]["containers"][0]["image"] != "bad", |_| {});
    assert!(
        replica_set_sizes(&c).iter().all(|(_, size)| *size > 0),
        "{:?}",
        replica_set_sizes(&c)
    );
    let mut d = deployment(6, json!(1), json!(1), "v2");
    d["spec"]["strategy"] = json!({ "type": "Recreate" });
    c.apply(d);
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v2"; 6]);
    c.assert_idle();
}

#[test]
fn rollback_reuses_old_replica_set_with_new_revision() {
    let mut c = Cluster::new(3);
    for image in ["v1", "v2", "v1"] {
        let mut d = deployment(2, json!(1), json!(0), image);
        if let Some(old) = c.get(Kind::Deployment, "web") {
            d["metadata"]["annotations"] = old["metadata"]["annotations"].clone();
        }
        c.apply(d);
        c.settle(|_| true, |_| {});
    }
    assert_eq!(replica_set_sizes(&c), [("v1".into(), 2), ("v2".into(), 0)]);
    let d = c.get(Kind::Deployment, "web").unwrap();
    assert_eq!(
        d["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
        "3"
    );
    let replica_set = c
        .objects
        .values()
        .find(|o| o["kind"] == "ReplicaSet" && o["spec"]["replicas"] == 2)
        .unwrap();
    assert_eq!(
        replica_set["metadata"]["annotations"]["deployment.kubernetes.io/revision-history"],
        "1"
    );
    let progressing = d["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|c| c["type"] == "Progressing")
        .unwrap();
    assert_eq!(
        (&progressing["status"], &progressing["reason"]),
        (&json!("True"), &json!("NewReplicaSetAvailable"))
    );
}

#[test]
fn stuck_rollout_reports_progress_deadline_exceeded() {
    let mut c = Cluster::new(4);
    c.apply(deployment(2, json!(1), json!(0), "v1"));
    c.settle(|_| true, |_| {});
    c.apply(deployment(2, json!(1), json!(0), "bad"));
    c.settle(|p| p["spec"]["containers"][0]["image"] != "bad", |_| {});
    c.now.0 += 602_000;
    c.settle(|p| p["spec"]["containers"][0]["image"] != "bad", |_| {});
    let d = c.get(Kind::Deployment, "web").unwrap();
    let progressing = d["status"]["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|c| c["type"] == "Progressing")
        .unwrap();
    assert_eq!(
        (&progressing["status"], &progressing["reason"]),
        (&json!("False"), &json!("ProgressDeadlineExceeded"))
    );
    assert_eq!(
        images(&c).iter().filter(|i| *i == "v1").count(),
        2,
        "the old pods must keep running"
    );
    c.assert_idle();
}

fn replica_sets(c: &Cluster) -> Vec<Value> {
    c.objects
        .iter()
        .filter(|((kind, _), _)| *kind == Kind::ReplicaSet)
        .map(|(_, rs)| rs.clone())
        .collect()
}

/// Reconciles only the Deployment, and executes its plan up to the first create action. Returns the
/// object of that action.
fn reconcile_until_create(c: &mut Cluster, failure: Option<&PlanFailure>) -> Option<Value> {
    let key = ObjectKey::new("d", "web");
    let plan = (CONTROLLER.reconcile)(&Input {
        key: &key,
        state: &c.state,
        now: c.now,
        failure,
    });
    for action in plan.actions {
        if let Action::Create { object, .. } = action {
            return Some(object);
        }
        assert!(c.execute(&action), "{action:?}");
    }
    None
}

#[test]
fn deployment_that_adopts_a_replica_set_creates_no_other() {
    let mut c = Cluster::new(1);
    let mut web = deployment(1, json!(1), json!(0), "v1");
    c.apply(web.clone());
    c.settle(|_| true, |_| {});
    let uid = replica_sets(&c)[0]["metadata"]["uid"].clone();
    c.delete(
        Kind::Deployment,
        &ObjectKey::new("d", "web"),
        None,
        Some(Propagation::Orphan),
    );
    c.settle(|_| true, |_| {});
    web["metadata"]["name"] = json!("heir");
    c.apply(web);
    c.settle(
        |_| true,
        |c| assert_eq!((replica_sets(c).len(), c.pods().count()), (1, 1)),
    );
    let adopted = &replica_sets(&c)[0]["metadata"];
    assert_eq!(
        (&adopted["uid"], &adopted["ownerReferences"][0]["name"]),
        (&uid, &json!("heir"))
    );
    assert_eq!(
        c.get(Kind::Deployment, "heir").unwrap()["status"]["availableReplicas"],
        1
    );
}

#[test]
fn deployment_reports_rejected_replica_set() {
    let mut c = Cluster::new(1);
    c.apply(deployment(1, json!(1), json!(0), "v1"));
    let progressing = |c: &Cluster| {
        let conditions = c.get(Kind::Deployment, "web").unwrap()["status"]["conditions"]
            .as_array()
            .unwrap();
        conditions
            .iter()
            .find(|condition| condition["type"] == "Progressing")
            .unwrap()
            .clone()
    };
    let rejected = reconcile_until_create(&mut c, None).unwrap();
    let object = ObjectKey::new("d", rejected["metadata"]["name"].as_str().unwrap());
    let failure = PlanFailure {
        code: Code::Forbidden,
        message: "exceeded quota".into(),
        object,
        verb: Verb::Create,
    };
    assert!(
        reconcile_until_create(&mut c, Some(&failure)).is_some(),
        "the controller must retry the creation"
    );
    assert_eq!(
        (&progressing(&c)["status"], &progressing(&c)["reason"]),
        (&json!("False"), &json!("ReplicaSetCreateError"))
    );
    assert!(
        c.events
            .iter()
            .any(|event| event.starts_with("ReplicaSetCreateError")
                && event.ends_with("exceeded quota")),
        "{:?}",
        c.events
    );
    c.settle(|_| true, |_| {});
    assert_eq!(progressing(&c)["reason"], "NewReplicaSetAvailable");
}

#[test]
fn recreate_waits_until_the_old_replica_set_has_observed_its_scale_down() {
    let mut c = Cluster::new(1);
    let recreate = |image: &str| {
        let mut web = deployment(2, json!(0), json!(0), image);
        web["spec"]["strategy"] = json!({ "type": "Recreate" });
        web
    };
    c.apply(recreate("v1"));
    let old = reconcile_until_create(&mut c, None).unwrap();
    c.apply(old);
    // The ReplicaSet controller may be creating its pods right now.
    c.apply(recreate("v2"));
    for _ in 0..3 {
        assert_eq!(reconcile_until_create(&mut c, None), None);
    }
    c.settle(|_| true, |_| {});
    assert_eq!(images(&c), ["v2", "v2"]);
}

#[test]
fn replica_set_name_and_revision_history_stay_within_the_limits_of_the_api() {
    let mut c = Cluster::new(1);
    let roll_to = |c: &mut Cluster, image: &str| {
        let mut web = deployment(0, json!(1), json!(0), image);
        web["metadata"]["name"] = json!("w".repeat(253));
        c.apply(web);
        run_controllers(c);
    };
    roll_to(&mut c, "v1");
    let mut first = replica_sets(&c).remove(0);
    let name = first["metadata"]["name"].as_str().unwrap().to_owned();
    assert_eq!(name.len(), 253);
    let history = "deployment.kubernetes.io/revision-history";
    first["metadata"]["annotations"][history] = json!(["999"; 500].join(","));
    c.apply(first);
    roll_to(&mut c, "v2");
    roll_to(&mut c, "v1");
    let truncated = c.get(Kind::ReplicaSet, &name).unwrap()["metadata"]["annotations"][history]
        .as_str()
        .unwrap();
    assert!(
        truncated.len() <= 2000 && truncated.starts_with("999,") && truncated.ends_with(",1"),
        "{truncated}"
    );
}

#[test]
fn paused_deployment_prunes_its_history() {
    let mut c = Cluster::new(1);
    for image in ["v1", "v2"] {
        c.apply(deployment(1, json!(1), json!(0), image));
        c.settle(|_| true, |_| {});
    }
    let mut web = deployment(1, json!(1), json!(0), "v3");
    web["spec"]["paused"] = json!(true);
    web["spec"]["revisionHistoryLimit"] = json!(0);
    c.apply(web);
    c.settle(|_| true, |_| {});
    assert_eq!(replica_set_sizes(&c), [("v2".into(), 1)]);
}
