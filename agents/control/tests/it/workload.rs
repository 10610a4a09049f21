//! Tests of the ReplicationController controller, and of a Deployment's initial generation and
//! template comparison.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::workload::replicationcontroller;
use kontiki_control::controllers::{Input, PlanFailure};
use kontiki_control::plan::{Propagation, Verb};
use kontiki_control::{Action, Kind};
use serde_json::{Value, json};

use crate::common::{Cluster, deployment};

fn replication_controller(replicas: u32) -> Value {
    let template = json!({
        "metadata": { "labels": { "app": "rc" } },
        "spec": { "containers": [{ "name": "c", "image": "v1" }] },
    });
    let spec = json!({ "replicas": replicas, "selector": { "app": "rc" }, "template": template });
    json!({
        "apiVersion": "v1",
        "kind": "ReplicationController",
        "metadata": { "name": "rc" },
        "spec": spec,
    })
}

fn owner_kind(pod: &Value) -> &Value {
    &pod["metadata"]["ownerReferences"][0]["kind"]
}

#[test]
fn failed_deletion_is_reported_until_the_pod_is_gone() {
    let mut c = Cluster::new(1);
    c.apply(replication_controller(2));
    c.settle(|_| true, |_| {});
    c.apply(replication_controller(1));
    let failure = PlanFailure {
        code: Code::Forbidden,
        message: "denied".into(),
        object: ObjectKey::new("d", "rc-x"),
        verb: Verb::Delete,
    };
    let plan = (replicationcontroller::CONTROLLER.reconcile)(&Input {
        key: &ObjectKey::new("d", "rc"),
        state: &c.state,
        now: c.now,
        failure: Some(&failure),
    });
    let is_deletion = |action: &&Action| action.verb() == Verb::Delete;
    for action in plan.actions.iter().take_while(|a| !is_deletion(a)) {
        c.execute(action);
    }
    let conditions = |c: &Cluster| {
        c.get(Kind::ReplicationController, "rc").unwrap()["status"]["conditions"].clone()
    };
    assert_eq!(conditions(&c)[0]["reason"], "FailedDelete");
    let event = c.events.last().unwrap();
    assert!(
        event.starts_with("FailedDelete") && event.ends_with("Error deleting: denied"),
        "{event}"
    );
    c.settle(|_| true, |_| {});
    assert_eq!(conditions(&c), Value::Null);
}

#[test]
fn replication_controller_maintains_its_pods() {
    let mut c = Cluster::new(1);
    c.apply(replication_controller(3));
    c.settle(|_| true, |_| {});
    assert!(c.pods().count() == 3 && c.pods().all(|p| owner_kind(p) == "ReplicationController"));
    let status = c.get(Kind::ReplicationController, "rc").unwrap()["status"].clone();
    let expected = json!({
        "replicas": 3,
        "fullyLabeledReplicas": 3,
        "readyReplicas": 3,
        "availableReplicas": 3,
        "observedGeneration": 1,
    });
    assert_eq!(status, expected);
    c.assert_idle();

    // A pod that no longer matches is released and replaced. A pod that matches is adopted.
    let mut pod = c.pods().next().unwrap().clone();
    pod["metadata"]["labels"]["app"] = json!("other");
    let name = pod["metadata"]["name"].as_str().unwrap().to_owned();
    c.apply(pod);
    c.settle(|_| true, |_| {});
    assert_eq!(
        (
            owner_kind(c.get(Kind::Pod, &name).unwrap()),
            c.pods().count()
        ),
        (&Value::Null, 4)
    );
    c.apply(replication_controller(0));
    c.settle(|_| true, |_| {});
    assert_eq!(c.pods().count(), 1);
    let orphan = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "free", "labels": { "app": "rc" } },
        "spec": { "containers": [] },
    });
    c.apply(replication_controller(1));
    c.apply(orphan);
    c.settle(|_| true, |_| {});
    assert_eq!(
        c.pods()
            .filter(|p| owner_kind(p) == "ReplicationController")
            .count(),
        1
    );
    c.assert_idle();
}

#[test]
fn orphaned_pods_of_replication_controller_survive() {
    let mut c = Cluster::new(2);
    c.apply(replication_controller(2));
    c.settle(|_| true, |_| {});
    c.delete(
        Kind::ReplicationController,
        &ObjectKey::new("d", "rc"),
        None,
        Some(Propagation::Orphan),
    );
    c.settle(|_| true, |_| {});
    assert!(c.get(Kind::ReplicationController, "rc").is_none());
    assert!(c.pods().count() == 2 && c.pods().all(|p| owner_kind(p).is_null()));
}

#[test]
fn new_deployment_stays_at_generation_1() {
    let mut c = Cluster::new(3);
    c.apply(deployment(2, json!(1), json!(1), "v1"));
    c.settle(|_| true, |_| {});
    let web = c.get(Kind::Deployment, "web").unwrap();
    assert_eq!(
        web["metadata"]["annotations"]["deployment.kubernetes.io/revision"],
        "1"
    );
    assert_eq!(
        (
            &web["metadata"]["generation"],
            &web["status"]["observedGeneration"]
        ),
        (&json!(1), &json!(1))
    );
}

/// An empty `namespaceSelector` selects all namespaces, while an absent one selects the pod's own.
#[test]
fn empty_namespace_selector_differs_from_absent_one() {
    let mut c = Cluster::new(4);
    let with_namespace_selector = |selector: Value| {
        let mut d = deployment(1, json!(1), json!(1), "v1");
        let mut term = json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": { "app": "web" } },
        });
        if !selector.is_null() {
            term["namespaceSelector"] = selector;
        }
        let terms = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] });
        d["spec"]["template"]["spec"]["affinity"] = json!({ "podAntiAffinity": terms });
        d
    };
    for selector in [json!({}), Value::Null] {
        c.apply(with_namespace_selector(selector));
        c.settle(|_| true, |_| {});
    }
    assert_eq!(
        c.objects
            .keys()
            .filter(|(kind, _)| *kind == Kind::ReplicaSet)
            .count(),
        2,
        "the change must trigger a rollout"
    );
}

#[test]
fn plan_has_few_pods_of_a_large_template() {
    for (variables, expected) in [(0, 500), (5_000, 1)] {
        let mut cluster = Cluster::new(1);
        let mut controller = replication_controller(500);
        let env = vec![json!({"name": "A", "value": "b"}); variables];
        controller["spec"]["template"]["spec"]["containers"][0]["env"] = json!(env);
        cluster.apply(controller);
        let plan = cluster.run_controller(
            &replicationcontroller::CONTROLLER,
            &ObjectKey::new("d", "rc"),
        );
        let creates = plan
            .actions
            .iter()
            .filter(|action| matches!(action, Action::Create { .. }));
        assert_eq!(creates.count(), expected);
    }
}
