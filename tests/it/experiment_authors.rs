//! Tests that an experiment acts as the user who created it.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use crate::experiments::{experiment, finish, kubectl_with, wait_for_api};
use crate::undo::{apply, assert_contains, kontiki, kubectl};

const POLICY: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: admins-only}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [''], apiVersions: [v1], operations: [DELETE], resources: [pods]}
    - {apiGroups: [''], apiVersions: [v1], operations: ['*'], resources: [pods/exec, pods/portforward]}
  validations:
  - expression: "'system:masters' in request.userInfo.groups"
    messageExpression: "request.userInfo.username + ' may not send ' + request.kind.kind"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: admins-only}
spec: {policyName: admins-only, validationActions: [Deny]}
"#;

const FLOW_SCHEMA: &str = "
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: pod-lists}
spec:
  priorityLevelConfiguration: {name: global-default}
  rules:
  - subjects: [{kind: User, user: {name: zoë}}]
    resourceRules: [{verbs: [list], apiGroups: [''], resources: [pods], namespaces: ['*']}]
";

/// Starts a cluster with the Deployment `web`, and the user `zoë`, who may only run experiments.
fn start() -> Option<Cluster> {
    let cluster = have("kubectl").then(|| Cluster::start(1, 1))?;
    wait_for_api(&cluster);
    for line in [
        "create rolebinding chaos --clusterrole=kontiki:experimenter --user=zoë",
        "create clusterrole drain --verb=create --resource=clusterexperiments",
        "create clusterrolebinding drain --clusterrole=drain --user=zoë",
        "create deployment web --image=web:1 --replicas=3",
        "expose deployment web --port=80",
        "rollout status deployment/web",
    ] {
        kubectl(&cluster, line);
    }
    Some(cluster)
}

fn create(cluster: &Cluster, object: &Value) {
    kubectl_with(cluster, "--as=zoë create --validate=false", object).expect_ok();
}

fn fault(name: &str) -> Value {
    json!({"schedule": [{"fault": name, "where": {"pods": {}}}]})
}

fn probe(check: &Value) -> Value {
    let target = json!({"client": {"serviceaccount": "default"}});
    json!({
        "schedule": [{"fault": "api-error", "where": target, "for": "1s"}],
        "probes": [{"name": "p", "check": check, "every": "100ms"}],
    })
}

/// Stores an experiment as version 0.3.0 does.
fn store_without_author(cluster: &Cluster, name: &str) {
    let mut object = experiment(name, fault("pod-delete"));
    object["metadata"] =
        json!({"name": name, "namespace": "default", "uid": name, "generation": 1});
    let key = format!("/registry/chaos.kontiki.dev/experiments/default/{name}");
    cluster
        .etcdctl(0, &["put", &key, &object.to_string()])
        .expect_ok();
}

#[test]
fn experiment_passes_admission_and_flow_control_as_its_author() {
    let Some(cluster) = &start().filter(|_| have("etcdctl")) else {
        return;
    };
    apply(cluster, "default", FLOW_SCHEMA);
    let condition = json!({"resource": "deployments.apps", "name": "web", "type": "Progressing"});
    create(
        cluster,
        &experiment("read", probe(&json!({"condition": condition}))),
    );
    create(cluster, &experiment("allowed", fault("pod-delete")));
    assert_eq!(finish(cluster, "allowed")["phase"], "Passed");
    store_without_author(cluster, "old");
    assert_eq!(finish(cluster, "old")["phase"], "Passed");
    assert!(finish(cluster, "read")["probes"][0]["recoveredAfterMs"].is_number());

    apply(cluster, "default", POLICY);
    kubectl(
        cluster,
        "create rolebinding edit --clusterrole=edit --user=bob",
    );
    eventually("the policy applies", || {
        let output = cluster.kubectl(&["--as=bob", "delete", "pods", "--all", "--dry-run=server"]);
        output.stderr.contains("may not send")
    });
    let exec = json!({"exec": {"selector": "app=web", "command": ["true"]}});
    let http = json!({"http": {"service": "web", "port": 80}});
    let forged = json!({"author": {"username": "root", "groups": ["system:masters"]}});
    // The first denial must end the run.
    let deletes = ["0s", "1h"]
        .map(|at| json!({"when": {"at": at}, "fault": "pod-delete", "where": {"pods": {}}}));
    for (name, spec, kind) in [
        ("delete", json!({"schedule": deletes}), "Pod"),
        ("kill", fault("container-kill"), "Pod"),
        ("pause", fault("pause"), "Pod"),
        ("exec", probe(&exec), "PodExecOptions"),
        ("http", probe(&http), "PodPortForwardOptions"),
    ] {
        let mut object = experiment(name, spec);
        object["status"] = forged.clone();
        create(cluster, &object);
        let status = finish(cluster, name);
        assert_eq!(status["phase"], "Invalid", "{status:#}");
        assert_contains(
            &status["message"].to_string(),
            &[&format!("zoë may not send {kind}")],
        );
    }
    store_without_author(cluster, "older");
    assert_contains(&finish(cluster, "older").to_string(), &["may not send Pod"]);

    for (name, author) in [("allowed", json!("zoë")), ("old", Value::Null)] {
        let patch = format!(
            "--subresource=status --type=merge -p {}",
            json!({"status": forged})
        );
        kubectl(cluster, &format!("patch experiment {name} {patch}"));
        assert_eq!(finish(cluster, name)["author"]["username"], author);
    }
    assert_contains(
        &kubectl(cluster, "get --raw /metrics"),
        &[r#"flow_schema="pod-lists""#],
    );
}

#[test]
fn experiment_ends_and_cleans_up_when_its_author_loses_the_right() {
    let Some(cluster) = &start() else {
        return;
    };
    // The second fault hits the author's own requests, but not those of the experiment.
    let schedule = json!([
        {"fault": "node-drain", "where": {"pods": {}}, "when": {"at": "500ms"}, "for": "5m"},
        {"fault": "api-error", "where": {"client": {"user": "zoë"}}, "for": "5m"},
    ]);
    let mut object = experiment("e", json!({"schedule": schedule}));
    object["kind"] = json!("ClusterExperiment");
    create(cluster, &object);
    eventually("the pods are evicted", || {
        kubectl(cluster, "get clusterexperiment/e -o jsonpath={..hits}") == "0 3"
    });
    for resource in ["nodes", "pods"] {
        assert_contains(
            &kontiki(cluster, &format!("history {resource}")).expect_ok(),
            &["zoë"],
        );
    }

    kubectl(cluster, "delete clusterrolebinding drain");
    kubectl(
        cluster,
        "wait clusterexperiment/e --for=jsonpath={.status.phase}=Invalid --timeout=120s",
    );
    assert_contains(
        &kubectl(cluster, "get clusterexperiment/e"),
        &["may no longer create"],
    );
    assert_eq!(
        kubectl(cluster, "get nodes -o jsonpath={..unschedulable}"),
        ""
    );
}
