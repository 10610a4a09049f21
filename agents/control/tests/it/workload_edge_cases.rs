//! Less common inputs of the workload and node controllers, with the results that Kubernetes gives.

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::node::lifecycle::zone_of;
use kontiki_control::controllers::workload::deployment;
use kontiki_control::plan::Verb;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};

use crate::common::{Cluster, manifest, workload};

fn settled(kind: Kind, spec: Value) -> Cluster {
    let mut c = Cluster::new(1);
    c.apply(workload(kind, spec));
    c.settle_now();
    c
}

fn set_image(c: &mut Cluster, kind: Kind, image: &str) {
    let template = json!({ "spec": { "containers": [{ "image": image }] } });
    c.patch(kind, "web", json!({ "spec": { "template": template } }));
}

fn specs(c: &Cluster, kind: Kind, field: &str) -> Vec<Value> {
    let spec = |name: &String| c.get(kind, name).unwrap()["spec"][field].clone();
    c.names(kind).iter().map(spec).collect()
}

#[test]
fn paused_deployment_updates_its_current_replica_set() {
    let mut c = settled(Kind::Deployment, json!({}));
    let spec = json!({ "paused": true, "minReadySeconds": 5, "replicas": 3 });
    c.apply(workload(Kind::Deployment, spec));
    c.settle_now();
    assert_eq!(specs(&c, Kind::ReplicaSet, "minReadySeconds"), [5]);
    assert_eq!(c.pods().count(), 3);
}

#[test]
fn zero_terminating_replicas_are_reported() {
    for kind in [Kind::Deployment, Kind::ReplicaSet] {
        let c = settled(kind, json!({}));
        assert_eq!(
            c.get(kind, "web").unwrap()["status"]["terminatingReplicas"],
            0
        );
    }
}

#[test]
fn recreate_waits_while_an_old_replica_set_reports_pods() {
    let spec = json!({ "replicas": 0, "strategy": { "type": "Recreate" } });
    let mut c = settled(Kind::Deployment, spec);
    let old = c.names(Kind::ReplicaSet).remove(0);
    c.patch(
        Kind::ReplicaSet,
        &old,
        json!({ "status": { "replicas": 1 } }),
    );
    set_image(&mut c, Kind::Deployment, "v2");
    let plan = c.run_controller(&deployment::CONTROLLER, &ObjectKey::new("d", "web"));
    assert!(
        plan.actions
            .iter()
            .all(|action| action.verb() != Verb::Create)
    );
}

#[test]
fn scaling_is_proportional_without_the_max_replicas_annotation() {
    let mut c = settled(Kind::Deployment, json!({}));
    set_image(&mut c, Kind::Deployment, "v2");
    c.settle(|_| false, |_| {});
    let metadata = json!({ "annotations": { "deployment.kubernetes.io/max-replicas": null } });
    for name in c.names(Kind::ReplicaSet) {
        c.patch(Kind::ReplicaSet, &name, json!({ "metadata": metadata }));
    }
    c.patch(
        Kind::Deployment,
        "web",
        json!({ "spec": { "replicas": 8, "paused": true } }),
    );
    c.settle_now();
    let mut sizes = specs(&c, Kind::ReplicaSet, "replicas");
    sizes.sort_by_key(Value::as_i64);
    assert_eq!(sizes, [3, 6]);
}

#[test]
fn scale_down_ignores_restarts_of_finished_init_containers() {
    let init = json!([{ "name": "once" }, { "name": "sidecar", "restartPolicy": "Always" }]);
    let mut c = settled(
        Kind::ReplicaSet,
        json!({ "template": { "spec": { "initContainers": init } } }),
    );
    let pods = c.names(Kind::Pod);
    for (pod, (name, count)) in pods.iter().zip([("once", 9), ("sidecar", 1)]) {
        let status = json!({ "initContainerStatuses": [{ "name": name, "restartCount": count }] });
        c.patch(Kind::Pod, pod, json!({ "status": status }));
    }
    c.patch(
        Kind::ReplicaSet,
        "web",
        json!({ "spec": { "replicas": 1 } }),
    );
    c.settle_now();
    assert_eq!(c.names(Kind::Pod), pods[..1]);
}

#[test]
fn job_keeps_the_pod_that_has_run_longest() {
    let mut c = settled(Kind::Job, json!({}));
    let first = c.names(Kind::Pod);
    for (elapsed_ms, parallelism) in [(60_000, 2), (3_000_000, 1)] {
        c.now.0 += elapsed_ms;
        c.patch(
            Kind::Job,
            "web",
            json!({ "spec": { "parallelism": parallelism } }),
        );
        c.settle_now();
    }
    assert_eq!(c.names(Kind::Pod), first);
}

#[test]
fn pvcs_inherit_the_owners_of_their_template() {
    for (is_controller, count) in [(true, 1), (false, 2)] {
        let owner = json!({ "apiVersion": "x/v1", "kind": "Db", "controller": is_controller });
        let metadata = json!({ "name": "data", "ownerReferences": [owner] });
        let spec = json!({
            "volumeClaimTemplates": [{ "metadata": metadata }],
            "persistentVolumeClaimRetentionPolicy": { "whenDeleted": "Delete" },
        });
        let c = settled(Kind::StatefulSet, spec);
        let pvc = c.get(Kind::PersistentVolumeClaim, "data-web-0").unwrap();
        let owners = pvc["metadata"]["ownerReferences"].as_array().unwrap();
        assert_eq!((&owners[0]["kind"], owners.len()), (&json!("Db"), count));
    }
}

#[test]
fn statefulset_revisions_in_use_do_not_count_toward_the_history_limit() {
    let spec = json!({ "revisionHistoryLimit": 1, "updateStrategy": { "type": "OnDelete" } });
    let mut c = settled(Kind::StatefulSet, spec);
    for image in ["v2", "v3", "v4"] {
        set_image(&mut c, Kind::StatefulSet, image);
        c.settle_now();
    }
    assert_eq!(c.names(Kind::ControllerRevision).len(), 3);
}

#[test]
fn daemonset_adopts_and_replaces_a_failed_pod() {
    let mut c = settled(Kind::DaemonSet, json!({}));
    let pod = c.names(Kind::Pod).remove(0);
    c.patch(Kind::Pod, &pod, json!({ "status": { "phase": "Failed" } }));
    c.patch(
        Kind::Pod,
        &pod,
        json!({ "metadata": { "ownerReferences": null } }),
    );
    c.settle_now();
    assert_eq!(c.pods().count(), 3);
}

#[test]
fn pdb_uses_the_replica_set_if_its_owner_is_another_groups_deployment() {
    let mut c = settled(Kind::ReplicaSet, json!({}));
    let owner = json!({ "apiVersion": "x/v1", "kind": "Deployment", "controller": true });
    c.patch(
        Kind::ReplicaSet,
        "web",
        json!({ "metadata": { "ownerReferences": [owner] } }),
    );
    let spec = json!({ "selector": {}, "maxUnavailable": 1 });
    c.apply(manifest(Kind::PodDisruptionBudget, "b", spec));
    c.settle_now();
    let pdb = c.get(Kind::PodDisruptionBudget, "b").unwrap();
    assert_eq!(pdb["status"]["disruptionsAllowed"], 1);
}

#[test]
fn pdb_reports_an_evicted_pod_that_was_not_deleted() {
    let mut c = settled(Kind::StatefulSet, json!({}));
    let mut pdb = manifest(Kind::PodDisruptionBudget, "b", json!({ "selector": {} }));
    pdb["status"] = json!({ "disruptedPods": { "web-0": meta::rfc3339(WallMs(0)) } });
    c.apply(pdb);
    c.settle_now();
    assert!(c.events.iter().any(|event| event.starts_with("NotDeleted")));
}

#[test]
fn pod_gc_deletes_evicted_pods_first() {
    let mut c = Cluster::new(1);
    c.state.settings.terminated_pod_gc_threshold = 1;
    for (name, reason) in [("older", "Error"), ("newer", "Evicted")] {
        let mut pod = manifest(Kind::Pod, name, json!({ "nodeName": "n0" }));
        pod["status"] = json!({ "phase": "Failed", "reason": reason });
        c.apply(pod);
        c.now.0 += 1_000;
    }
    c.settle_now();
    assert_eq!(c.names(Kind::Pod), ["older"]);
}

#[test]
fn pod_gc_does_not_delete_again_while_a_finalizer_remains() {
    let mut c = Cluster::new(1);
    let mut pod = manifest(Kind::Pod, "p", json!({}));
    pod["metadata"]["finalizers"] = json!(["a/b"]);
    pod["metadata"]["deletionTimestamp"] = json!(meta::rfc3339(c.now));
    pod["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    c.apply(pod);
    while c.step() {}
    c.assert_idle();
}

#[test]
fn users_can_set_well_known_taints_with_other_effects() {
    let mut c = Cluster::new(1);
    let taints = json!([
        { "key": "node.kubernetes.io/unschedulable", "effect": "NoExecute" },
        { "key": "node.kubernetes.io/not-ready", "effect": "PreferNoSchedule" },
    ]);
    c.patch(Kind::Node, "n0", json!({ "spec": { "taints": taints } }));
    c.settle_now();
    assert_eq!(specs(&c, Kind::Node, "taints")[0], taints);
}

#[test]
fn moving_a_node_to_a_healthier_zone_starts_its_eviction() {
    let mut c = Cluster::new(1);
    c.apply(manifest(Kind::Node, "n3", json!({})));
    for (name, ready) in [
        ("n0", "False"),
        ("n1", "False"),
        ("n2", "False"),
        ("n3", "True"),
    ] {
        let conditions = json!([{ "type": "Ready", "status": ready }]);
        c.patch(
            Kind::Node,
            name,
            json!({ "status": { "conditions": conditions } }),
        );
    }
    c.settle_now();
    let labels = json!({ "failure-domain.beta.kubernetes.io/zone": "b" });
    c.patch(
        Kind::Node,
        "n0",
        json!({ "metadata": { "labels": labels } }),
    );
    assert!(zone_of(c.state.node("n0").unwrap()).ends_with('b'));
    c.settle_now();
    assert_eq!(specs(&c, Kind::Node, "taints")[0][1]["effect"], "NoExecute");
}
