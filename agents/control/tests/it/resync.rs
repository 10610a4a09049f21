//! Tests of the event handlers: after any change, a resync must find nothing left to do.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::plan::Propagation;
use serde_json::{Value, json};

use crate::common::{Cluster, manifest, workload};

fn cluster_with_pdb(labels: Value) -> Cluster {
    let mut c = Cluster::new(1);
    c.apply(workload(Kind::StatefulSet, json!({})));
    let spec = json!({ "selector": { "matchLabels": labels }, "maxUnavailable": 1 });
    c.apply(manifest(Kind::PodDisruptionBudget, "b", spec));
    c.settle_now();
    c
}

fn pdb_status(c: &Cluster) -> &Value {
    &c.get(Kind::PodDisruptionBudget, "b").unwrap()["status"]
}

#[test]
fn pdb_follows_pods_that_are_orphaned_and_adopted() {
    let mut c = cluster_with_pdb(json!({ "app": "web" }));
    let key = ObjectKey::new("d", "web");
    c.delete(Kind::StatefulSet, &key, None, Some(Propagation::Orphan));
    c.settle_now();
    c.apply(workload(Kind::StatefulSet, json!({})));
    c.settle_now();
    assert_eq!(pdb_status(&c)["disruptionsAllowed"], 1);
}

#[test]
fn pdb_follows_scale_when_its_label_is_not_in_the_template() {
    let mut c = cluster_with_pdb(json!({ "apps.kubernetes.io/pod-index": "0" }));
    c.apply(workload(Kind::StatefulSet, json!({ "replicas": 3 })));
    c.settle_now();
    assert_eq!(pdb_status(&c)["expectedPods"], 3);
}

#[test]
fn cronjob_that_is_seen_before_its_namespace_gets_a_timer() {
    let mut c = Cluster::new(1);
    let mut cron_job = manifest(Kind::CronJob, "c", json!({ "schedule": "@daily" }));
    cron_job["metadata"]["namespace"] = json!("late");
    c.apply(cron_job);
    c.settle_now();
    c.apply(manifest(Kind::Namespace, "late", json!({})));
    c.settle_now();
}

#[test]
fn orphaned_revision_is_adopted_when_it_appears() {
    for kind in [Kind::StatefulSet, Kind::DaemonSet] {
        let mut c = Cluster::new(1);
        c.apply(workload(kind, json!({})));
        c.settle_now();
        let mut revision = manifest(Kind::ControllerRevision, "restored", Value::Null);
        revision["metadata"]["labels"] = json!({ "app": "web" });
        revision["data"] = json!({});
        c.apply(revision);
        c.settle_now();
    }
}

#[test]
fn quota_is_released_when_a_service_or_a_pod_shrinks() {
    let mut c = Cluster::new(1);
    let pod = |cpu| json!({ "containers": [{ "resources": { "requests": { "cpu": cpu } } }] });
    c.apply(manifest(Kind::Pod, "p", pod("2")));
    let service = json!({ "type": "NodePort", "ports": [{ "port": 80 }] });
    c.apply(manifest(Kind::Service, "s", service));
    let spec = json!({ "hard": { "cpu": "2", "services.nodeports": "1" } });
    c.apply(manifest(Kind::ResourceQuota, "q", spec));
    c.settle_now();
    c.patch(
        Kind::Service,
        "s",
        json!({ "spec": { "type": "ClusterIP" } }),
    );
    c.settle_now();
    c.patch(Kind::Pod, "p", json!({ "spec": pod("1") }));
    c.settle_now();
    c.patch(
        Kind::ResourceQuota,
        "q",
        json!({ "status": { "used": null } }),
    );
    c.settle_now();
}

#[test]
fn terminating_namespace_reports_the_remaining_finalizers() {
    let mut c = Cluster::new(1);
    let finalizers = |names: &[&str]| json!({ "metadata": { "finalizers": names } });
    c.apply(manifest(Kind::Secret, "s", Value::Null));
    c.patch(Kind::Secret, "s", finalizers(&["a/b", "a/c"]));
    c.delete(Kind::Namespace, &ObjectKey::new("", "d"), None, None);
    c.settle_now();
    c.patch(Kind::Secret, "s", finalizers(&["a/c"]));
    c.settle_now();
}

#[test]
fn cronjob_starts_its_run_when_another_job_frees_the_name() {
    let mut c = Cluster::new(1);
    c.apply(manifest(
        Kind::CronJob,
        "c",
        json!({ "schedule": "* * * * *" }),
    ));
    c.now.0 += 60_000;
    let name = format!("c-{}", c.now.0 / 60_000);
    c.apply(manifest(Kind::Job, &name, json!({})));
    c.settle_now();
    c.remove_object(Kind::Job, &ObjectKey::new("d", &name));
    c.settle_now();
    assert_eq!(c.names(Kind::Job), [name]);
}

const APPLIED_KINDS: [Kind; 7] = [
    Kind::Deployment,
    Kind::ReplicaSet,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::Job,
    Kind::PodDisruptionBudget,
    Kind::Service,
];
const DERIVED_KINDS: [Kind; 7] = [
    Kind::Pod,
    Kind::Pod,
    Kind::ControllerRevision,
    Kind::PersistentVolumeClaim,
    Kind::ServiceAccount,
    Kind::Endpoints,
    Kind::EndpointSlice,
];

fn pick<T: Clone>(c: &mut Cluster, choices: &[T]) -> T {
    choices[c.rng.below(choices.len())].clone()
}

fn apply_random_object(c: &mut Cluster) {
    let kind = pick(c, &APPLIED_KINDS);
    let labels = json!({ "kind": kind.name() });
    let selected = json!({ "kind": pick(c, &APPLIED_KINDS[..3]).name() });
    let containers = json!([{ "name": "c", "image": pick(c, &["v1", "v2"]) }]);
    let spec = match kind {
        Kind::PodDisruptionBudget => {
            json!({ "selector": { "matchLabels": selected }, "maxUnavailable": 1 })
        }
        Kind::Service => json!({ "selector": selected, "ports": [{ "port": 80 }] }),
        _ => json!({
            "replicas": c.rng.below(3),
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": containers } },
            "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": {} }],
        }),
    };
    if c.get(kind, kind.plural()).is_some() {
        c.patch(kind, kind.plural(), json!({ "spec": spec }));
    } else {
        c.apply(manifest(kind, kind.plural(), spec));
    }
}

fn change_random_object(c: &mut Cluster) {
    let kind = pick(c, &[&APPLIED_KINDS[..], &DERIVED_KINDS].concat());
    let names = c.names(kind);
    if names.is_empty() {
        return;
    }
    let name = pick(c, &names);
    match c.rng.below(4) {
        0 => c.patch(
            kind,
            &name,
            json!({ "metadata": { "ownerReferences": null } }),
        ),
        1 if kind == Kind::Pod => c.patch(kind, &name, json!({ "status": { "phase": "Failed" } })),
        1 => c.patch(kind, &name, json!({ "metadata": { "labels": null } })),
        _ => {
            let policy = pick(
                c,
                &[
                    None,
                    Some(Propagation::Foreground),
                    Some(Propagation::Orphan),
                ],
            );
            c.delete(kind, &ObjectKey::new("d", name), None, policy);
        }
    }
}

#[test]
fn resync_changes_nothing_after_random_changes() {
    for seed in 0..3 {
        let mut c = Cluster::new(seed);
        for _ in 0..25 {
            apply_random_object(&mut c);
            c.settle_now();
            change_random_object(&mut c);
            c.settle_now();
        }
    }
}

#[test]
fn quota_that_waits_for_a_finalizer_is_still_released() {
    let mut c = Cluster::new(1);
    c.apply(manifest(Kind::Pod, "p", json!({})));
    let mut quota = manifest(Kind::ResourceQuota, "q", json!({ "hard": { "pods": "1" } }));
    quota["metadata"]["finalizers"] = json!(["a/b"]);
    c.apply(quota);
    c.settle_now();
    c.delete(Kind::ResourceQuota, &ObjectKey::new("d", "q"), None, None);
    c.remove_object(Kind::Pod, &ObjectKey::new("d", "p"));
    c.settle_now();
    let status = &c.get(Kind::ResourceQuota, "q").unwrap()["status"];
    assert_eq!(status["used"]["pods"], "0");
}
