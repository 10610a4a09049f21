//! Tests garbage collection with owners and dependents in an aggregated API.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use crate::autoscaling::start_extension_server;
use crate::undo::{apply, kubectl};

const API_SERVICE: &str = "
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.ext.test}
spec: {group: ext.test, version: v1, groupPriorityMinimum: 100, versionPriority: 100,
       insecureSkipTLSVerify: true, service: {namespace: default, name: adapter}}
";

/// Creates a ConfigMap or a Gadget, and returns a reference to it.
fn create(cluster: &Cluster, kind: &str, name: &str, owners: &[&Value]) -> Value {
    let (root, version, plural) = match kind {
        "Gadget" => ("apis", "ext.test/v1", "gadgets"),
        _ => ("api", "v1", "configmaps"),
    };
    let metadata = json!({"name": name, "ownerReferences": owners});
    let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata});
    let file = cluster.file("object.json");
    std::fs::write(&file, object.to_string()).unwrap();
    let path = format!("/{root}/{version}/namespaces/default/{plural}");
    let created = kubectl(
        cluster,
        &format!("create --raw {path} -f {}", file.display()),
    );
    let created: Value = serde_json::from_str(&created).unwrap();
    let uid = &created["metadata"]["uid"];
    json!({"apiVersion": version, "kind": kind, "name": name, "uid": uid, "blockOwnerDeletion": true})
}

fn wait_until_gone(cluster: &Cluster, objects: &str) {
    eventually(&format!("{objects} are gone"), || {
        kubectl(cluster, &format!("get {objects} --ignore-not-found")).is_empty()
    });
}

#[test]
fn objects_of_an_aggregated_api_are_owners_and_dependents() {
    if !have("kubectl") || !have("python3") {
        return;
    }
    let cluster = &Cluster::start(1, 1);
    let mut server = start_extension_server(cluster, include_str!("../python/extension_server.py"));
    let register = || {
        apply(cluster, "default", API_SERVICE);
        let available = "--for=condition=Available apiservice/v1.ext.test";
        kubectl(cluster, &format!("wait --timeout=120s {available}"));
    };
    register();

    for (policy, has_dependents) in [
        ("background", false),
        ("foreground", false),
        ("orphan", true),
    ] {
        for (owner, dependent) in [("ConfigMap", "Gadget"), ("Gadget", "ConfigMap")] {
            let name = format!("{policy}-{}", owner.to_lowercase());
            let reference = create(cluster, owner, &name, &[]);
            create(cluster, dependent, &name, &[&reference]);
            // Once this one is collected, the informer has seen the others.
            let mut missing = reference.clone();
            missing["uid"] = json!("missing");
            create(cluster, "Gadget", "probe", &[&missing]);
            wait_until_gone(cluster, "Gadget/probe");

            let delete = format!("delete {owner}/{name} --wait=false --cascade={policy}");
            kubectl(cluster, &delete);
            wait_until_gone(cluster, &format!("{owner}/{name}"));
            if has_dependents {
                let owners = "-o jsonpath={.metadata.ownerReferences}";
                let owners = kubectl(cluster, &format!("get {dependent}/{name} {owners}"));
                assert_eq!(owners, "");
            } else {
                wait_until_gone(cluster, &format!("{dependent}/{name}"));
            }
        }
    }

    // An API that is away has not lost its objects.
    let owner = create(cluster, "Gadget", "owner", &[]);
    create(cluster, "ConfigMap", "kept", &[&owner]);
    let parent = create(cluster, "ConfigMap", "parent", &[]);
    create(cluster, "Gadget", "stray", &[&parent]);
    kubectl(cluster, "delete apiservice/v1.ext.test");
    create(cluster, "ConfigMap", "kept-too", &[&owner]);
    kubectl(cluster, "delete configmap/parent");
    register();
    wait_until_gone(cluster, "Gadget/stray");
    kubectl(cluster, "get configmap/kept configmap/kept-too");

    drop(server.stdin.take());
    server.wait().unwrap();
}
