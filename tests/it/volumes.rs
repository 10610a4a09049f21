//! Tests local volumes: on a fresh cluster a StatefulSet's PVCs are provisioned and expanded, and
//! the PVs are deleted with their PVCs.

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::cluster::replace_pod;

const STATEFUL_SET: &str = r#"{"apiVersion":"apps/v1","kind":"StatefulSet",
    "metadata":{"name":"db"},"spec":{
    "serviceName":"db","replicas":2,"selector":{"matchLabels":{"app":"db"}},
    "persistentVolumeClaimRetentionPolicy":{"whenDeleted":"Delete","whenScaled":"Retain"},
    "template":{"metadata":{"labels":{"app":"db"}},
        "spec":{"containers":[{"name":"c","image":"kontiki.dev/demo:1",
        "volumeMounts":[{"name":"data","mountPath":"/data"}]}]}},
    "volumeClaimTemplates":[{"metadata":{"name":"data"},
        "spec":{"accessModes":["ReadWriteOnce"],
        "resources":{"requests":{"storage":"1Gi"}}}}]}}"#;

#[test]
fn statefulset_volumes_are_provisioned_and_deleted_with_it() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 2);
    let kubectl = |args: &[&str]| cluster.kubectl(args).expect_ok();
    let file = cluster.file("set.json");
    std::fs::write(&file, STATEFUL_SET).unwrap();
    kubectl(&["apply", "-f", file.to_str().unwrap()]);
    kubectl(&["rollout", "status", "statefulset/db", "--timeout=120s"]);
    let pvcs = kubectl(&["get", "pvc", "--no-headers"]);
    assert_eq!(
        pvcs.lines()
            .filter(|l| l.contains("Bound") && l.contains("1Gi") && l.contains("local"))
            .count(),
        2,
        "{pvcs}"
    );
    let pvs = kubectl(&["get", "pv", "--no-headers"]);
    assert_eq!(
        pvs.lines()
            .filter(|l| l.contains("Bound") && l.contains("default/data-db-"))
            .count(),
        2,
        "{pvs}"
    );

    let expand_patch = r#"{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}"#;
    kubectl(&["patch", "pvc", "data-db-0", "-p", expand_patch]);
    eventually("the PVC is expanded", || {
        kubectl(&["get", "pvc", "data-db-0", "--no-headers"]).contains("2Gi")
    });

    let node = kubectl(&["get", "pod", "db-0", "-o", "jsonpath={.spec.nodeName}"]);
    replace_pod(&cluster, "db-0");
    kubectl(&[
        "wait",
        "pod/db-0",
        "--for=condition=Ready",
        "--timeout=120s",
    ]);
    assert_eq!(
        kubectl(&["get", "pod", "db-0", "-o", "jsonpath={.spec.nodeName}"]),
        node,
        "the recreated pod runs on its volume's node"
    );

    kubectl(&["delete", "statefulset", "db"]);
    eventually("all PVCs and PVs are deleted", || {
        kubectl(&["get", "pvc,pv", "-o", "name"]).trim().is_empty()
    });
}
