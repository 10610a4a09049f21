//! Pod templates that Go decodes to equal values must not cause a rollout.

use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::{Cluster, workload};

const KINDS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];

fn with_pod_spec(kind: Kind, spec: &Value) -> Value {
    workload(kind, json!({ "template": { "spec": spec } }))
}

fn pods(c: &Cluster) -> Vec<Value> {
    c.pods().cloned().collect()
}

fn rolls_out(kind: Kind, from: &Value, to: &Value) -> bool {
    let mut c = Cluster::new(1);
    c.apply(with_pod_spec(kind, from));
    c.settle_now();
    let before = pods(&c);
    c.apply(with_pod_spec(kind, to));
    c.settle_now();
    pods(&c) != before
}

fn as_users_write() -> Value {
    json!({
        "hostNetwork": false,
        "containers": [{
            "env": [{ "valueFrom": { "resourceFieldRef": { "resource": "limits.memory" } } }],
            "resources": { "limits": { "memory": "1Gi", "cpu": "0.5" } },
            "livenessProbe": { "httpGet": { "port": 80, "httpHeaders": [{ "name": "a" }] } },
            "lifecycle": { "preStop": { "sleep": {} } },
        }],
        "securityContext": { "sysctls": [{ "name": "a" }] },
        "volumes": [
            { "emptyDir": { "sizeLimit": "1Ki", "medium": "" } },
            { "ephemeral": { "volumeClaimTemplate": { "spec": {} } } },
        ],
    })
}

fn as_go_writes() -> Value {
    let mut spec = as_users_write();
    spec["hostNetwork"] = Value::Null;
    spec["securityContext"]["sysctls"][0]["value"] = json!("");
    spec["volumes"][0]["emptyDir"] = json!({ "sizeLimit": "1024" });
    spec["volumes"][1]["ephemeral"]["volumeClaimTemplate"] =
        json!({ "metadata": {}, "spec": { "resources": {} } });
    let container = &mut spec["containers"][0];
    container["env"][0]["valueFrom"]["resourceFieldRef"]["divisor"] = json!("0");
    container["resources"]["limits"] = json!({ "memory": "1073741824", "cpu": "500m" });
    container["livenessProbe"]["httpGet"]["httpHeaders"][0]["value"] = json!("");
    container["lifecycle"]["preStop"]["sleep"]["seconds"] = json!(0);
    spec
}

#[test]
fn zero_values_and_quantity_spellings_cause_no_rollout() {
    for kind in KINDS {
        assert!(
            !rolls_out(kind, &as_users_write(), &as_go_writes()),
            "{kind}"
        );
        assert!(
            !rolls_out(kind, &as_go_writes(), &as_users_write()),
            "{kind}"
        );
    }
}

#[test]
fn default_that_a_stored_template_lacks_causes_no_rollout() {
    let spec = |optional: Option<bool>| {
        let source = json!({ "fileKeyRef": { "key": "k", "optional": optional } });
        json!({ "containers": [{ "env": [{ "valueFrom": source }] }] })
    };
    for optional in [false, true] {
        assert_eq!(
            rolls_out(Kind::StatefulSet, &spec(None), &spec(Some(optional))),
            optional
        );
    }
}

#[test]
fn meaningful_zero_values_cause_a_rollout() {
    let container = |fields| json!({ "containers": [fields] });
    let env = |value| container(json!({ "env": [{ "value": value }] }));
    let selector = |value| json!({ "nodeSelector": { "divisor": value } });
    let claim = |spec| json!({ "volumes": [{ "ephemeral": { "volumeClaimTemplate": spec } }] });
    for (from, to) in [
        (json!({}), json!({ "automountServiceAccountToken": false })),
        (json!({}), json!({ "terminationGracePeriodSeconds": 0 })),
        (json!({}), json!({ "overhead": { "cpu": "0" } })),
        (json!({}), selector("")),
        (selector("1k"), selector("1000")),
        (env("1k"), env("1000")),
        (
            claim(json!({})),
            claim(json!({ "spec": { "storageClassName": "" } })),
        ),
    ] {
        assert!(rolls_out(Kind::Deployment, &from, &to), "{to}");
    }
}

/// Earlier versions started a rollout for another encoding, so a history can contain both.
#[test]
fn equal_template_in_the_history_does_not_take_over() {
    for kind in KINDS {
        let mut c = Cluster::new(1);
        c.apply(workload(kind, json!({})));
        c.settle_now();
        let spec = json!({ "spec": { "template": { "spec": as_users_write() } } });
        let (history_kind, patch) = match kind {
            Kind::Deployment => (Kind::ReplicaSet, spec),
            _ => (Kind::ControllerRevision, json!({ "data": spec })),
        };
        let first = c.names(history_kind).remove(0);
        c.now.0 += 60_000;
        c.apply(with_pod_spec(kind, &as_go_writes()));
        c.settle_now();
        let before = pods(&c);
        c.patch(history_kind, &first, patch);
        c.settle_now();
        assert_eq!(pods(&c), before, "{kind}");
    }
}

/// Pods that are restored without their revision are recognized by these hashes.
#[test]
fn hashes_are_those_of_earlier_versions() {
    let mut names = Vec::new();
    for spec in [as_users_write(), as_go_writes()] {
        let mut c = Cluster::new(1);
        c.apply(with_pod_spec(Kind::Deployment, &spec));
        c.apply(with_pod_spec(Kind::StatefulSet, &spec));
        c.settle_now();
        assert_eq!(c.names(Kind::ReplicaSet), c.names(Kind::ControllerRevision));
        names.extend(c.names(Kind::ReplicaSet));
    }
    assert_eq!(names, ["web-78bb5dfcdb", "web-7f845cb87f"]);
}
