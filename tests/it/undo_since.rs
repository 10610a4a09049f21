//! Tests `kontiki undo --since`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use crate::machines::assert_fails_with;
use crate::undo::{CRD, SHOP, apply, assert_contains, kontiki, kubectl};

fn config_map(name: &str, value: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{k: {value}}}}}\n---\n"
    )
}

/// Starts a cluster with the ConfigMaps `a` to `d` in the namespace `shop`. Also returns the flag
/// that selects all later changes.
fn start() -> Option<(Cluster, String)> {
    let cluster = have("kubectl").then(|| Cluster::start(1, 0))?;
    kubectl(&cluster, "create namespace shop");
    kubectl(
        &cluster,
        "create clusterrolebinding edit --clusterrole=edit --user=ann --user=bob",
    );
    // A controller aggregates the rules of `edit`.
    eventually("the users may edit", || {
        let can_patch = ["auth", "can-i", "patch", "configmaps", "--as=ann"];
        cluster.kubectl(&can_patch).success
    });
    apply(
        &cluster,
        "shop",
        &["a", "b", "c", "d"]
            .map(|name| config_map(name, "old"))
            .concat(),
    );
    let page: Value = serde_json::from_str(&kubectl(&cluster, "get --raw /history")).unwrap();
    Some((
        cluster,
        format!("--since {}", page["now"].as_str().unwrap()),
    ))
}

fn set(cluster: &Cluster, user: &str, name: &str, value: &str) {
    let patch = format!(r#"{{"data":{{"k":"{value}"}}}}"#);
    kubectl(
        cluster,
        &format!("--as={user} -n shop patch cm {name} -p {patch}"),
    );
}

fn values(cluster: &Cluster) -> String {
    kubectl(cluster, "-n shop get cm -o jsonpath={..data.k}")
}

#[test]
fn changes_of_one_user_are_undone_together_and_those_of_others_stay() {
    let Some((cluster, since)) = &start() else {
        return;
    };
    for (name, value) in [("a", "one"), ("a", "two"), ("b", "one"), ("c", "one")] {
        set(cluster, "ann", name, value);
    }
    for line in [
        "--as=ann -n shop delete cm c d",
        "--as=ann -n shop create cm e --from-literal=k=new",
        "--as=ann -n shop create cm f --from-literal=k=new",
        "--as=ann create cm elsewhere",
        "--as=bob -n shop label cm a f by=bob",
    ] {
        kubectl(cluster, line);
    }
    set(cluster, "bob", "b", "bob");
    let undo = |flags: &str| kontiki(cluster, &format!("undo {since} -n shop --by ann {flags}"));
    let refused = undo("--yes");
    assert_contains(
        &refused.stderr,
        &["nothing was changed", "configmaps/b", "configmaps/f"],
    );
    assert_fails_with(undo("--except cm/typo"), "matches nothing");
    assert_contains(&undo("secrets").expect_ok(), &["nothing to undo"]);
    let plan = undo("--force --dry-run").expect_ok();
    assert_contains(
        &plan,
        &[
            "revert   configmaps/a",
            "create   configmaps/c",
            "delete   configmaps/e",
        ],
    );
    assert_eq!(values(cluster), "two bob new new");

    undo("--except cm/b --except cm/f --yes").expect_ok();
    assert_eq!(values(cluster), "old bob old old new");
    let history = kontiki(cluster, "history -n shop cm -o json").expect_ok();
    let history: Vec<Value> = serde_json::from_str(&history).unwrap();
    let revision = |name: &str, kind: &str| {
        let is_undo =
            |c: &&Value| c["name"] == name && c["type"] == kind && c["user"] == "kontiki-admin";
        &history.iter().find(is_undo).unwrap()["revision"]
    };
    assert_eq!(revision("a", "MODIFIED"), revision("e", "DELETED"));

    undo("--force --yes").expect_ok();
    assert_eq!(values(cluster), "old old old old");
    assert_eq!(
        kubectl(cluster, "-n shop get cm -l by=bob -o name"),
        "configmap/a"
    );
    kubectl(cluster, "get cm elsewhere");
    // This would conflict if the undo had kept the fields for itself.
    apply(
        cluster,
        "shop",
        &(config_map("a", "next") + &config_map("c", "next")),
    );
}

#[test]
fn deleted_namespace_comes_back_as_it_was_at_that_time() {
    let Some((cluster, since)) = &start() else {
        return;
    };
    set(cluster, "ann", "a", "one");
    for line in [
        "-n shop create cm e --from-literal=k=new",
        "-n shop delete cm b",
        "delete namespace shop",
        "create namespace other",
    ] {
        kubectl(cluster, line);
    }
    let undo = || kontiki(cluster, &format!("undo {since} -A --yes")).expect_ok();
    assert_contains(&undo(), &["Not deleted: namespaces/other"]);
    assert_eq!(values(cluster), "old old old old");
    assert_contains(&undo(), &["nothing to undo"]);
}

#[test]
fn object_whose_dependent_is_a_volume_is_not_deleted() {
    let Some((cluster, since)) = &start() else {
        return;
    };
    let uid = kubectl(
        cluster,
        "-n shop create cm parent -o jsonpath={.metadata.uid}",
    );
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "parent", "uid": uid});
    let pvc = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": "data", "ownerReferences": [owner]},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    apply(cluster, "shop", &pvc.to_string());
    let undo = kontiki(cluster, &format!("undo {since} -n shop --force --yes"));
    assert_fails_with(undo, "would delete persistentvolumeclaims/data");
    kubectl(cluster, "-n shop get cm/parent pvc/data");
}

#[test]
fn undo_deletes_no_volume_snapshot_or_key() {
    let Some((cluster, _)) = &start() else {
        return;
    };
    apply(cluster, "shop", &SHOP.replace("whenDeleted", "whenScaled"));
    let snapshots = CRD
        .replace("widgets", "volumesnapshots")
        .replace("Widget", "VolumeSnapshot")
        .replace(
            "example.com}",
            "example.com, annotations: {api-approved.kubernetes.io: unapproved}}",
        )
        .replace("example.com", "snapshot.storage.k8s.io");
    apply(cluster, "shop", &snapshots);
    kubectl(
        cluster,
        "wait --for=condition=Established crd --all --timeout=120s",
    );
    kubectl(
        cluster,
        "-n shop create rolebinding backup --clusterrole=edit --serviceaccount=shop:backup",
    );
    let backup = "--as=system:serviceaccount:shop:backup -n shop";
    eventually("the service account may edit", || {
        let can_create = format!("{backup} auth can-i create secrets");
        cluster
            .kubectl(&Vec::from_iter(can_create.split(' ')))
            .success
    });
    let page: Value = serde_json::from_str(&kubectl(cluster, "get --raw /history")).unwrap();
    let since = page["now"].as_str().unwrap();

    kubectl(cluster, "-n shop scale statefulset/db --replicas=0");
    kubectl(cluster, "-n shop scale statefulset/db --replicas=1");
    eventually("the PVC exists", || {
        cluster
            .kubectl(&["-n", "shop", "get", "pvc/data-db-0"])
            .success
    });
    let refused = kontiki(cluster, "undo -n shop statefulset/db --force --yes");
    assert_fails_with(refused, "would delete the PVCs data-db-0");
    kubectl(
        cluster,
        r#"-n shop patch statefulset/db -p {"spec":{"ordinals":{"start":5}}}"#,
    );
    eventually("the PVC exists", || {
        cluster
            .kubectl(&["-n", "shop", "get", "pvc/data-db-5"])
            .success
    });
    let undo = |flags| {
        kontiki(
            cluster,
            &format!("undo --since {since} -n shop --force --yes{flags}"),
        )
    };
    assert_fails_with(undo(""), "would delete the PVCs data-db-5");

    let snapshot =
        "{apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: s}}";
    apply(cluster, "shop", snapshot);
    for line in [
        "create secret generic key --from-literal=k=v",
        "create configmap state",
        r#"patch secret/password -p {"data":{"k":"AAAA"}}"#,
    ] {
        kubectl(cluster, &format!("{backup} {line}"));
    }
    set(cluster, "ann", "a", "new");
    undo(" --except statefulset/db").expect_ok();
    kubectl(
        cluster,
        "-n shop get volumesnapshot/s secret/key configmap/state",
    );
    assert_eq!(
        kubectl(
            cluster,
            "-n shop get secret/password cm/a -o jsonpath={..data.k}"
        ),
        "AAAA old"
    );

    assert!(!kontiki(cluster, "history -n shop secret/pasword --forget").success);
    let forgotten = kontiki(cluster, "history -n shop secret/password --forget").expect_ok();
    assert_contains(&forgotten, &["deleted from the history: 2"]);
    assert_eq!(
        kontiki(cluster, "history -n shop secret/password -o json")
            .expect_ok()
            .trim(),
        "[]"
    );
}
