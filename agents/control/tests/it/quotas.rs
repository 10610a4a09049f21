//! Tests of the ResourceQuota controller: the hard limits and the usage in a quota's status.

use kontiki_base::Revision;
use kontiki_base::object::ObjectKey;
use kontiki_control::cluster_state::GraphEntry;
use kontiki_control::controllers::policy::quota;
use kontiki_control::{Action, Kind};
use serde_json::{Value, json};

use crate::common::Cluster;

fn quota(spec: Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": { "name": "q" },
        "spec": spec,
    })
}

fn pod(name: &str, cpu: &str) -> Value {
    let resources = json!({ "requests": { "cpu": cpu }, "limits": { "cpu": "1" } });
    let spec = json!({ "containers": [{ "name": "c", "resources": resources }], "nodeName": "n0" });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec })
}

fn status(c: &Cluster) -> Value {
    c.get(Kind::ResourceQuota, "q").unwrap()["status"].clone()
}

fn run_controllers(c: &mut Cluster) {
    while c.step() {}
}

#[test]
fn quota_usage_drops_when_pods_finish_or_are_deleted() {
    let mut c = Cluster::new(1);
    (0..3).for_each(|i| c.apply(pod(&format!("p{i}"), "250m")));
    c.apply(json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": "s" } }));
    let hard = json!({
        "pods": "5",
        "requests.cpu": "2",
        "limits.cpu": "9",
        "secrets": "3",
        "count/secrets": "3",
        "count/foos.ex.com": "1",
    });
    c.apply(quota(json!({ "hard": hard })));
    run_controllers(&mut c);
    let used = |pods: &str, requests: &str, limits: &str| {
        json!({
            "pods": pods,
            "requests.cpu": requests,
            "limits.cpu": limits,
            "secrets": "1",
            "count/secrets": "1",
            "count/foos.ex.com": "0",
        })
    };
    assert_eq!(
        status(&c),
        json!({ "hard": hard, "used": used("3", "750m", "3") })
    );
    let mut succeeded = c.get(Kind::Pod, "p0").unwrap().clone();
    succeeded["status"] = json!({ "phase": "Succeeded" });
    c.set_status(Kind::Pod, succeeded);
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"], used("2", "500m", "2"));
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "p1"));
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"], used("1", "250m", "1"));
    c.assert_idle();
    // The controller reverts changes that others make to the status.
    let mut tampered = c.get(Kind::ResourceQuota, "q").unwrap().clone();
    tampered["status"]["hard"]["pods"] = json!("500");
    c.set_status(Kind::ResourceQuota, tampered);
    run_controllers(&mut c);
    assert_eq!(status(&c)["hard"], hard);
}

#[test]
fn quota_scopes_select_counted_pods() {
    let mut c = Cluster::new(2);
    let mut with_deadline = pod("short", "1");
    with_deadline["spec"]["activeDeadlineSeconds"] = json!(10);
    c.apply(with_deadline);
    c.apply(pod("long", "1"));
    for (scope, cpu, pods) in [
        ("Terminating", "1", "1"),
        ("NotBestEffort", "2", "2"),
        ("BestEffort", "0", "0"),
    ] {
        c.apply(quota(json!({
            "scopes": [scope],
            "hard": { "pods": "5", "cpu": "9", "count/pods": "9", "count/secrets": "1" },
        })));
        run_controllers(&mut c);
        assert_eq!(
            status(&c)["used"],
            json!({ "pods": pods, "cpu": cpu, "count/pods": pods, "count/secrets": "0" }),
            "{scope}"
        );
    }
}

#[test]
fn pod_stuck_terminating_counts_until_grace_period_expires() {
    let mut c = Cluster::new(3);
    let mut terminating = pod("p", "1");
    terminating["metadata"]["deletionTimestamp"] = json!(kontiki_control::meta::rfc3339(
        kontiki_base::env::WallMs(c.now.0 + 30_000)
    ));
    terminating["metadata"]["deletionGracePeriodSeconds"] = json!(30);
    c.apply(terminating);
    c.apply(quota(json!({ "hard": { "pods": "1" } })));
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["pods"], "1");
    c.now.0 += 60_001;
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["pods"], "0");
}

#[test]
fn quota_waits_until_cache_has_caught_up() {
    let mut c = Cluster::new(4);
    c.apply(pod("p", "1"));
    c.apply(quota(json!({ "hard": { "pods": "5" } })));
    // The owner graph has a pod that the informer has not delivered yet. Admission may already have
    // charged it.
    let id = kontiki_control::cluster_state::ObjectId {
        kind: Kind::Pod,
        key: ObjectKey::new("d", "new"),
    };
    let mut entry =
        GraphEntry::from_metadata(&serde_json::from_value(json!({ "uid": "x" })).unwrap());
    entry.revision = Revision::new(1_000);
    kontiki_control::controllers::observe(&mut c.state, id.clone(), Some(entry));
    let key = ObjectKey::new("d", "q");
    let plan = c.run_controller(&quota::CONTROLLER, &key);
    assert!(plan.is_noop() && plan.requeue_delay.is_some());
    kontiki_control::controllers::observe(&mut c.state, id, None);
    let plan = c.run_controller(&quota::CONTROLLER, &key);
    assert!(
        matches!(
            &plan.actions[..],
            [Action::Update { object, .. }] if object["status"]["used"]["pods"] == "1"
        ),
        "{plan:?}"
    );
}

#[test]
fn quota_is_checked_again_if_a_deletion_is_observed_before_its_charge() {
    let mut c = Cluster::new(4);
    c.apply(quota(json!({ "hard": { "pods": "5" } })));
    c.settle_now();
    // A pod was charged and deleted. The informer of quotas has not delivered the charge yet.
    let key = ObjectKey::new("d", "q");
    let mut entry = GraphEntry::from_metadata(&c.state.quotas.get(&key).unwrap().metadata);
    entry.revision = Revision::new(1_000);
    let id = kontiki_control::cluster_state::ObjectId {
        kind: Kind::ResourceQuota,
        key: key.clone(),
    };
    kontiki_control::controllers::observe(&mut c.state, id, Some(entry));
    let plan = c.run_controller(&quota::CONTROLLER, &key);
    assert_eq!(plan.requeue_delay.map(|delay| delay.as_secs()), Some(0));
}

#[test]
fn replica_set_is_enqueued_when_quota_is_freed() {
    let mut c = Cluster::new(5);
    let selector = json!({ "matchLabels": { "a": "b" } });
    let template = json!({
        "metadata": { "labels": { "a": "b" } },
        "spec": { "containers": [{ "name": "c" }] },
    });
    let spec = json!({ "replicas": 2, "selector": selector, "template": template });
    c.apply(json!({
        "apiVersion": "apps/v1",
        "kind": "ReplicaSet",
        "metadata": { "name": "r" },
        "spec": spec,
    }));
    c.apply(quota(json!({ "hard": { "pods": "5" } })));
    let mut is_enqueued = |used: &str| {
        let mut quota = c.get(Kind::ResourceQuota, "q").unwrap().clone();
        quota["status"] = json!({ "hard": { "pods": "5" }, "used": { "pods": used } });
        c.queue.clear();
        c.set_status(Kind::ResourceQuota, quota);
        c.queue
            .iter()
            .any(|request| request.controller.name == "replicaset-controller")
    };
    assert_eq!(
        [
            is_enqueued("4"),
            is_enqueued("5"),
            is_enqueued("3"),
            is_enqueued("3")
        ],
        [false, false, true, false]
    );
}

#[test]
fn pod_that_leaves_a_scope_is_no_longer_counted() {
    let mut c = Cluster::new(6);
    c.apply(pod("p", "1"));
    c.apply(quota(
        json!({ "scopes": ["NotTerminating"], "hard": { "pods": "5" } }),
    ));
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["pods"], "1");
    let mut with_deadline = pod("p", "1");
    with_deadline["spec"]["activeDeadlineSeconds"] = json!(60);
    c.apply(with_deadline);
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["pods"], "0");
}

#[test]
fn resource_claim_counts_by_device_class_until_it_is_deleted() {
    let mut c = Cluster::new(7);
    let gold = "gold.deviceclass.resource.k8s.io/devices";
    let requests = json!([{
        "name": "r",
        "exactly": { "deviceClassName": "gold", "allocationMode": "ExactCount", "count": 2 },
    }]);
    let spec = json!({ "devices": { "requests": requests } });
    c.apply(json!({
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaim",
        "metadata": { "name": "c" },
        "spec": spec,
    }));
    c.apply(quota(json!({ "hard": { gold: "5" } })));
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"][gold], "2");
    c.remove_object(Kind::ResourceClaim, &ObjectKey::new("d", "c"));
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"][gold], "0");
}

#[test]
fn pvc_counts_for_its_old_attributes_class_until_the_volume_is_modified() {
    let mut c = Cluster::new(8);
    let gold = json!({ "spec": { "volumeAttributesClassName": "gold" } });
    c.apply(crate::volumes::new_pv("pv", gold.clone()));
    c.apply(crate::volumes::new_pvc("data", gold));
    let selector = json!({
        "matchExpressions": [{
            "scopeName": "VolumeAttributesClass",
            "operator": "In",
            "values": ["gold"],
        }],
    });
    c.apply(quota(
        json!({ "scopeSelector": selector, "hard": { "persistentvolumeclaims": "1" } }),
    ));
    run_controllers(&mut c);
    let mut pvc = c.get(Kind::PersistentVolumeClaim, "data").unwrap().clone();
    assert_eq!(pvc["status"]["currentVolumeAttributesClassName"], "gold");
    pvc["spec"]["volumeAttributesClassName"] = json!("silver");
    c.apply(pvc.clone());
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["persistentvolumeclaims"], "1");
    pvc["status"]["currentVolumeAttributesClassName"] = json!("silver");
    c.set_status(Kind::PersistentVolumeClaim, pvc);
    run_controllers(&mut c);
    assert_eq!(status(&c)["used"]["persistentvolumeclaims"], "0");
}
