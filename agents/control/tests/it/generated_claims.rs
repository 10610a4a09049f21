//! Tests of ResourceClaims that a pod owns, in states that another writer has left behind.

use kontiki_control::Kind;
use kontiki_control::controllers::device::resource_claim::POD_CLAIM_NAME_ANNOTATION;
use serde_json::{Value, json};

use crate::common::Cluster;
use crate::resource_claims::{apply, cluster_with_devices, create_pod, schedule_pod};

/// Returns a cluster whose pod `p` waits for the template `t`.
fn cluster_with_pod() -> Cluster {
    let mut c = cluster_with_devices();
    let pod_claim = json!({"name": "w", "resourceClaimTemplateName": "t"});
    create_pod(&mut c, "p", pod_claim);
    c
}

fn create_owned_claim(c: &mut Cluster, annotations: Value) {
    let uid = &c.get(Kind::Pod, "p").unwrap()["metadata"]["uid"];
    let owner =
        json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
    c.apply(json!({
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaim",
        "metadata": {"name": "owned", "annotations": annotations, "ownerReferences": [owner]},
        "spec": {},
    }));
    while c.step() {}
}

fn set_pod_status(c: &mut Cluster, field: &str, value: Value) {
    let mut pod = c.get(Kind::Pod, "p").unwrap().clone();
    pod["status"][field] = value;
    c.set_status(Kind::Pod, pod);
    while c.step() {}
}

fn recorded_claim(c: &Cluster) -> Option<&str> {
    c.get(Kind::Pod, "p")?["status"]["resourceClaimStatuses"][0]["resourceClaimName"].as_str()
}

#[test]
fn claim_that_was_created_but_not_recorded_is_reused() {
    let mut c = cluster_with_pod();
    create_owned_claim(&mut c, json!({POD_CLAIM_NAME_ANNOTATION: "w"}));
    assert_eq!(recorded_claim(&c), Some("owned"));
    c.assert_idle();
}

#[test]
fn recorded_claim_that_the_pod_does_not_own_is_replaced() {
    let mut c = cluster_with_pod();
    apply(&mut c, Kind::ResourceClaim, "foreign", json!({}));
    let statuses = json!([{"name": "w", "resourceClaimName": "foreign"}]);
    set_pod_status(&mut c, "resourceClaimStatuses", statuses);
    apply(
        &mut c,
        Kind::ResourceClaimTemplate,
        "t",
        json!({"spec": {}}),
    );
    while c.step() {}
    let name = recorded_claim(&c).unwrap();
    assert!(name.starts_with("p-w-"), "{name}");
    assert!(c.get(Kind::ResourceClaim, name).is_some());
    c.assert_idle();
}

#[test]
fn claim_of_a_finished_pod_is_deleted_even_without_the_annotation() {
    let mut c = cluster_with_pod();
    create_owned_claim(&mut c, json!({}));
    set_pod_status(&mut c, "phase", "Failed".into());
    assert_eq!(c.get(Kind::ResourceClaim, "owned"), None);
}

#[test]
fn status_entry_without_a_name_means_that_no_claim_is_needed() {
    let mut c = cluster_with_pod();
    set_pod_status(&mut c, "resourceClaimStatuses", json!([{"name": "w"}]));
    apply(
        &mut c,
        Kind::ResourceClaimTemplate,
        "t",
        json!({"spec": {}}),
    );
    while c.step() {}
    assert_eq!(recorded_claim(&c), None);
    assert!(c.names(Kind::ResourceClaim).is_empty());
    schedule_pod(&mut c, "p").unwrap();
}
