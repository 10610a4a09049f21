//! An object that an admission policy protects must not hold up its controller's other writes.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::{cronjob, daemonset, job, replicaset};
use kontiki_control::controllers::{Controller, Input, PlanFailure};
use kontiki_control::plan::Verb;
use kontiki_control::{Action, Kind};
use serde_json::{Value, json};

use crate::common::{Cluster, is_active, manifest, workload};

/// Reconciles `web` a few times. The API refuses `verb` for the first object that gets it.
fn reconcile_with_refusal(c: &mut Cluster, controller: &Controller, verb: Verb) {
    let mut protected = None;
    let mut failure = None;
    for _ in 0..6 {
        let plan = (controller.reconcile)(&Input {
            key: &ObjectKey::new("d", "web"),
            state: &c.state,
            now: c.now,
            failure: failure.take().as_ref(),
        });
        for action in &plan.actions {
            if let Action::Delete { key, .. } | Action::Patch { key, .. } = action
                && action.verb() == verb
                && protected.get_or_insert_with(|| key.clone()) == key
            {
                failure = Some(PlanFailure {
                    code: Code::Forbidden,
                    message: "denied".into(),
                    object: key.clone(),
                    verb,
                });
            } else if failure.is_none() || plan.independent {
                assert!(c.execute(action));
            }
        }
    }
    assert!(failure.is_some(), "the refused write must be retried");
}

fn cluster_with(kind: Kind, spec: Value) -> Cluster {
    let mut c = Cluster::new(1);
    c.apply(workload(kind, spec));
    c.settle_now();
    c
}

fn active_pods(c: &Cluster) -> usize {
    c.pods().filter(|pod| is_active(pod)).count()
}

#[test]
fn replica_set_deletes_its_other_surplus_pods() {
    let mut c = cluster_with(Kind::ReplicaSet, json!({ "replicas": 3 }));
    c.apply(workload(Kind::ReplicaSet, json!({ "replicas": 0 })));
    reconcile_with_refusal(&mut c, &replicaset::CONTROLLER, Verb::Delete);
    assert_eq!(active_pods(&c), 1);
}

#[test]
fn daemonset_creates_the_pod_of_a_new_node() {
    let mut c = cluster_with(Kind::DaemonSet, json!({}));
    let taints = json!([{ "key": "k", "effect": "NoExecute" }]);
    c.patch(Kind::Node, "n0", json!({ "spec": { "taints": taints } }));
    c.apply(manifest(Kind::Node, "n3", json!({})));
    reconcile_with_refusal(&mut c, &daemonset::CONTROLLER, Verb::Delete);
    assert_eq!(active_pods(&c), 4);
}

#[test]
fn job_creates_pods_while_a_finalizer_cannot_be_removed() {
    let mut c = cluster_with(Kind::Job, json!({ "completions": 2 }));
    let pod = c.names(Kind::Pod).remove(0);
    c.patch(Kind::Pod, &pod, json!({"status": {"phase": "Succeeded"}}));
    reconcile_with_refusal(&mut c, &job::CONTROLLER, Verb::Patch);
    assert_eq!(active_pods(&c), 1);
}

#[test]
fn suspended_job_deletes_only_pods_without_the_finalizer() {
    for verb in [Verb::Patch, Verb::Delete] {
        let mut c = cluster_with(Kind::Job, json!({ "parallelism": 2 }));
        c.patch(Kind::Job, "web", json!({ "spec": { "suspend": true } }));
        reconcile_with_refusal(&mut c, &job::CONTROLLER, verb);
        assert_eq!(active_pods(&c), 1, "{verb:?}");
        c.settle_now();
        assert!(c.get(Kind::Job, "web").unwrap()["status"]["failed"].is_null());
    }
}

#[test]
fn failing_job_deletes_its_pods_while_a_finalizer_cannot_be_removed() {
    let mut c = cluster_with(Kind::Job, json!({ "parallelism": 3 }));
    c.now.0 += 2_000;
    let patch = json!({ "spec": { "activeDeadlineSeconds": 1 } });
    c.patch(Kind::Job, "web", patch);
    reconcile_with_refusal(&mut c, &job::CONTROLLER, Verb::Patch);
    assert_eq!(active_pods(&c), 0);
    c.settle_now();
    assert_eq!(c.get(Kind::Job, "web").unwrap()["status"]["failed"], 3);
}

/// Returns a cluster with a CronJob that has started two Jobs, and whose third run is due.
fn cluster_with_due_run(policy: &str) -> Cluster {
    let spec = json!({ "schedule": "* * * * *", "successfulJobsHistoryLimit": 0 });
    let mut c = cluster_with(Kind::CronJob, spec);
    for _ in 0..3 {
        c.settle_now();
        c.now.0 += 60_000;
    }
    let patch = json!({ "spec": { "concurrencyPolicy": policy } });
    c.patch(Kind::CronJob, "web", patch);
    c
}

#[test]
fn cronjob_runs_and_prunes_while_an_old_job_cannot_be_deleted() {
    for policy in ["Allow", "Replace"] {
        let mut c = cluster_with_due_run(policy);
        let old = c.names(Kind::Job);
        for name in &old {
            let status = json!({ "conditions": [{ "type": "Complete", "status": "True" }] });
            c.patch(Kind::Job, name, json!({ "status": status }));
        }
        reconcile_with_refusal(&mut c, &cronjob::CONTROLLER, Verb::Delete);
        let new = format!("web-{}", c.now.0 / 60_000);
        assert_eq!(c.names(Kind::Job), [old[0].clone(), new], "{policy}");
    }
}

#[test]
fn cronjob_does_not_run_beside_a_job_that_it_cannot_replace() {
    let mut c = cluster_with_due_run("Replace");
    let running = c.names(Kind::Job);
    reconcile_with_refusal(&mut c, &cronjob::CONTROLLER, Verb::Delete);
    assert_eq!(c.names(Kind::Job), running);
}
