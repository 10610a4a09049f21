//! Tests of the events, conditions and labels by which controllers inform users.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::controllers::workload::statefulset;
use serde_json::{Value, json};

use crate::common::{Cluster, manifest, workload};

#[track_caller]
fn assert_event(c: &mut Cluster, text: &str) {
    c.settle_now();
    assert!(c.events.concat().contains(text), "{:#?}", c.events);
}

#[test]
fn statefulset_reports_the_pvcs_that_it_cannot_use_or_own() {
    let owner = json!({"apiVersion": "reports.test/v1", "kind": "Db", "controller": true});
    let deleting = json!({"finalizers": ["a/b"], "deletionTimestamp": "2020-01-01T00:00:00Z"});
    for (metadata, event) in [
        (deleting, "failed error: pvc data-web-0 is being deleted"),
        (json!({"ownerReferences": [owner]}), "ConflictingController"),
        (json!({}), "Create Pod web-0 in StatefulSet web successful"),
    ] {
        let mut c = Cluster::new(1);
        let kind = Kind::PersistentVolumeClaim;
        c.apply(manifest(kind, "data-web-0", json!({})));
        c.patch(kind, "data-web-0", json!({"metadata": metadata}));
        let spec = json!({
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        });
        c.apply(workload(Kind::StatefulSet, spec));
        assert_event(&mut c, event);
    }
}

#[test]
fn cronjob_warns_of_a_time_zone_in_its_schedule() {
    let mut c = Cluster::new(1);
    c.apply(manifest(
        Kind::CronJob,
        "c",
        json!({"schedule": "TZ=UTC 0 0 * * *"}),
    ));
    assert_event(&mut c, "UnsupportedSchedule");
}

#[test]
fn namespace_lists_its_remaining_resources_alphabetically() {
    let mut c = Cluster::new(1);
    for kind in [Kind::Secret, Kind::Lease] {
        c.apply(manifest(kind, "x", Value::Null));
        c.patch(kind, "x", json!({"metadata": {"finalizers": ["a/b"]}}));
    }
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle_now();
    let status = c.get(Kind::Namespace, "d").unwrap()["status"].to_string();
    assert!(status.contains("remaining: leases"), "{status}");
}

#[test]
fn beta_labels_of_a_node_follow_the_stable_ones() {
    let mut c = Cluster::new(1);
    c.settle_now();
    for (label, value) in [("os", "linux"), ("arch", "arm"), ("arch", "arm64")] {
        let key = format!("kubernetes.io/{label}");
        c.patch(
            Kind::Node,
            "n0",
            json!({"metadata": {"labels": {&key: value}}}),
        );
        c.settle_now();
        let labels = &c.get(Kind::Node, "n0").unwrap()["metadata"]["labels"];
        assert_eq!(labels[format!("beta.{key}")], value);
    }
}

#[test]
fn namespace_conditions_keep_their_positions() {
    let mut c = Cluster::new(1);
    c.apply(manifest(Kind::Secret, "x", Value::Null));
    c.patch(
        Kind::Secret,
        "x",
        json!({"metadata": {"finalizers": ["a/b"]}}),
    );
    let mut namespace = c.get(Kind::Namespace, "d").unwrap().clone();
    let first = "NamespaceContentRemaining";
    namespace["status"]["conditions"] = json!([{"type": first, "status": "False"}]);
    c.set_status(Kind::Namespace, namespace);
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle_now();
    let condition = &c.get(Kind::Namespace, "d").unwrap()["status"]["conditions"][0];
    assert_eq!([&condition["type"], &condition["status"]], [first, "True"]);
}

#[test]
fn statefulset_reports_one_conflicting_controller_per_reconcile() {
    let mut c = Cluster::new(1);
    let owner = json!({"apiVersion": "reports.test/v1", "kind": "Db", "controller": true});
    let metadata = json!({"name": "data", "ownerReferences": [owner]});
    let spec = json!({
        "volumeClaimTemplates": [{"metadata": metadata, "spec": {}}],
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
    });
    c.apply(workload(Kind::StatefulSet, spec));
    assert_event(&mut c, "ConflictingController");
    let plan = c.run_controller(&statefulset::CONTROLLER, &ObjectKey::new("d", "web"));
    assert_eq!(plan.actions.len(), 1);
}
