//! Tests of custom resources as owners: garbage collection when their CRD changes, and PDBs.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::kind::KindInfo;
use serde_json::json;

use crate::common::{Cluster, manifest};

/// The registry is shared by all tests, so each uses a group of its own.
fn register(group: &str, plural: &str, namespaced: bool) -> Kind {
    Kind::register(KindInfo {
        group: group.into(),
        plural: plural.into(),
        kind: "Pool".into(),
        namespaced,
        is_aggregated: false,
    })
    .unwrap()
}

/// Returns a cluster with the object `o`, which controls two pods.
fn cluster_with_owner(kind: Kind) -> Cluster {
    let mut c = Cluster::new(1);
    c.apply(manifest(kind, "o", json!({ "replicas": 2 })));
    for name in ["a", "b"] {
        let mut pod = manifest(Kind::Pod, name, json!({}));
        pod["metadata"]["ownerReferences"] = json!([{
            "apiVersion": kind.api_version(),
            "kind": kind.name(),
            "name": "o",
            "uid": c.get(kind, "o").unwrap()["metadata"]["uid"],
            "controller": true,
        }]);
        c.apply(pod);
    }
    c.settle_now();
    c
}

#[test]
fn recreated_crd_can_have_another_scope() {
    for namespace in ["d", "", "d"] {
        let kind = register("scope.test", "pools", !namespace.is_empty());
        let mut c = cluster_with_owner(kind);
        assert_eq!(c.pods().count(), 2);
        c.delete(kind, &ObjectKey::new(namespace, "o"), None, None);
        c.settle_now();
        assert_eq!(c.pods().count(), 0);
    }
}

#[test]
fn deletion_can_be_observed_after_the_new_scope() {
    let mut c = cluster_with_owner(register("late.test", "pools", true));
    c.remove_object(
        register("late.test", "pools", false),
        &ObjectKey::new("d", "o"),
    );
    c.settle_now();
    assert_eq!(c.pods().count(), 0);
}

#[test]
fn crd_with_a_conflicting_kind_name_causes_no_deletion() {
    let mut c = cluster_with_owner(register("conflict.test", "pools", true));
    register("conflict.test", "ponds", true);
    c.settle_now();
    assert_eq!(c.pods().count(), 2);
}

#[test]
fn pdb_follows_the_scale_of_a_custom_resource() {
    let kind = register("scale.test", "pools", true);
    let mut c = cluster_with_owner(kind);
    let spec = json!({ "selector": {}, "maxUnavailable": 1 });
    c.apply(manifest(Kind::PodDisruptionBudget, "b", spec));
    for (replicas, reason) in [
        (Some(2), "SufficientPods"),
        (Some(3), "InsufficientPods"),
        (None, "SyncFailed"),
    ] {
        c.patch(kind, "o", json!({ "spec": { "replicas": replicas } }));
        c.settle_now();
        let status = &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"];
        assert_eq!(status["conditions"][0]["reason"], reason);
    }
    // The CRD gains the subresource, which does not change the object.
    let owner = c
        .objects
        .get_mut(&(kind, ObjectKey::new("d", "o")))
        .unwrap();
    owner["spec"]["replicas"] = json!(2);
    c.settle(|_| true, |_| {});
    let status = &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"];
    assert_eq!(status["disruptionsAllowed"], 1);
}

#[test]
fn pdb_polls_the_scale_of_an_aggregated_owner() {
    let mut c = Cluster::new(1);
    let mut pod = manifest(Kind::Pod, "p", json!({}));
    pod["metadata"]["ownerReferences"] =
        json!([{ "apiVersion": "poll.test/v1", "kind": "Herd", "controller": true }]);
    c.apply(pod);
    let spec = json!({ "selector": {}, "maxUnavailable": 1 });
    c.apply(manifest(Kind::PodDisruptionBudget, "b", spec));
    for replicas in [2, 5] {
        c.aggregated_replicas = Some(replicas);
        c.now.0 += 10_000;
        c.settle_now();
        let status = &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"];
        assert_eq!(status["expectedPods"], replicas);
    }
}

#[test]
fn autoscaler_target_can_spell_its_kind_in_lowercase() {
    for kind in [Kind::StatefulSet, register("case.test", "pools", true)] {
        let find = |name: &str| Kind::from_reference(&kind.api_version(), name);
        assert_eq!(find(kind.name()), Some(kind));
        assert_eq!(find(&kind.name().to_lowercase()), Some(kind));
        assert_eq!(find(&kind.name().to_uppercase()), None);
    }
}
