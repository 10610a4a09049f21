//! Tests that the data directory and the backup of each release open whole, and that their objects
//! are served in today's form.
//!
//! `released_data/VERSION.tar.xz` is what that release wrote, so never modify one. To add one, run
//! `released_data/write.sh KONTIKI` with the released binary.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::ports::free_ports;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, run};
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Objects by `KIND/NAME`.
type Objects = BTreeMap<String, Value>;

fn archives() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("it/released_data");
    let files = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let archives = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|e| e == "xz")));
    assert!(!archives.is_empty());
    archives
}

fn has_programs() -> bool {
    ["kubectl", "etcdctl", "curl", "xz"].into_iter().all(have)
}

fn kubectl(cluster: &Cluster, line: &str) -> String {
    let args = Vec::from_iter(line.split(' '));
    cluster.kubectl(&args).expect_ok()
}

fn parse_objects(list: &str) -> Objects {
    let list: Value = serde_json::from_str(list).unwrap();
    let entry = |object: &Value| {
        let kind = object["kind"].as_str().unwrap();
        let name = object["metadata"]["name"].as_str().unwrap();
        (format!("{kind}/{name}"), object.clone())
    };
    let items = list["items"].as_array().unwrap();
    items.iter().map(entry).collect()
}

fn names(objects: &Objects) -> String {
    Vec::from_iter(objects.keys().map(String::as_str)).join(" ")
}

/// Unpacks a cluster, with `backup.db` and `objects.json` in its directory, and gives it free ports.
fn unpack(archive: &Path) -> Cluster {
    println!("opening {}", archive.display());
    let dir = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "--transform=s,^cluster,.,", "-xf"])
        .arg(archive)
        .current_dir(&dir);
    run(&mut tar, COMMAND_TIMEOUT).expect_ok();
    let cluster = Cluster::stopped(dir);
    let mut state = cluster.state();
    let ports = free_ports(4);
    state["forward"] = json!(format!("127.0.0.1:{}", ports[3]));
    for (name, port) in ["api", "client", "peer"].into_iter().zip(ports) {
        state["servers"][0][name] = json!(port);
    }
    std::fs::write(cluster.file("up.json"), state.to_string()).unwrap();
    cluster
}

/// Returns whether `new` has every value of `old`.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (_, Value::Null) => true,
        (_, Value::Object(old)) => old.iter().all(|(key, old)| contains(&new[key], old)),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

fn assert_is_whole(name: &str, new: &Value, old: &Value) {
    let is_maintained_by_servers = ["ConfigMap/kube-root-ca.crt", "Service/kubernetes"]
        .contains(&name)
        || name.ends_with(".chaos.kontiki.dev");
    let paths: &[&str] = match old["kind"].as_str().unwrap() {
        _ if is_maintained_by_servers => &["/metadata/uid"],
        // A node without an agent gets taints.
        "Node" => &["/metadata/uid", "/spec/podCIDRs"],
        // Faults may have been renamed.
        "Experiment" => &["/metadata/uid", "/metadata/generation", "/status/phase"],
        _ => &["/metadata/uid", "/metadata/generation", "/spec", "/data"],
    };
    for path in paths {
        let [new, old] = [new, old].map(|object| object.pointer(path).unwrap_or(&Value::Null));
        assert!(contains(new, old), "{name}: {path} was {old}, and is {new}");
    }
}

fn assert_has_todays_form(name: &str, object: &Value) {
    let spec = &object["spec"];
    match object["kind"].as_str().unwrap() {
        "Node" => {
            assert!(spec["podCIDR"].is_string(), "{name}: {spec}");
            assert_eq!(spec["podCIDR"], spec["podCIDRs"][0], "{name}");
        }
        "ResourceClaim" | "ResourceClaimTemplate" => {
            assert!(spec.to_string().contains(r#""operator":"Equal""#), "{spec}");
        }
        "Deployment" => {
            let annotations = &object["metadata"]["annotations"];
            assert!(annotations["deprecated.deployment.rollback.to"].is_null());
        }
        "Experiment" => assert!(!spec.to_string().contains("pod-pause"), "{spec}"),
        _ => {}
    }
}

/// Go clients read protobuf, in which one value that cannot be encoded fails the whole list.
fn assert_lists_as_protobuf(cluster: &Cluster, path: &str) {
    let mut curl = Command::new("curl");
    curl.current_dir(cluster.file("pki"))
        .args("-fsS -o /dev/null --cacert ca.crt --cert admin.crt --key admin.key".split(' '))
        .args(["-w", "%{content_type}", "-H"])
        .arg(format!("Accept: {PROTOBUF}"))
        .arg(format!("https://127.0.0.1:{}", cluster.server(0)["api"]) + path);
    assert_eq!(run(&mut curl, COMMAND_TIMEOUT).expect_ok(), PROTOBUF);
}

/// Starts the cluster, and compares it with what the release served.
fn check(cluster: &Cluster) {
    let old = parse_objects(&std::fs::read_to_string(cluster.file("objects.json")).unwrap());
    cluster.up(1, 1);
    // The controllers have seen the old workloads when they have rolled out a new one.
    kubectl(cluster, "create deployment new --image=new");
    kubectl(cluster, "rollout status deployment/new --timeout=120s");
    let new = parse_objects(&kubectl(cluster, &format!("get -o json {}", names(&old))));
    for (name, object) in &old {
        assert_is_whole(name, &new[name], object);
        assert_has_todays_form(name, &new[name]);
    }
    assert_lists_as_protobuf(cluster, "/api/v1/nodes");
    assert_lists_as_protobuf(
        cluster,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
    );

    // Every object can be updated, and that replaces no pod.
    kubectl(cluster, &format!("label {} updated=yes", names(&old)));
    kubectl(cluster, "scale deployment/new --replicas=2");
    kubectl(cluster, "rollout status deployment/new --timeout=120s");
    let workloads = "get -o json deployments,replicasets,pods -l app!=new";
    for (name, object) in parse_objects(&kubectl(cluster, workloads)) {
        let old = old.get(&name).unwrap_or_else(|| panic!("{name} is new"));
        assert!(object["metadata"]["deletionTimestamp"].is_null(), "{name}");
        if object["kind"] != "Pod" {
            assert_is_whole(&name, &object, old);
        }
    }

    eventually("the Event has a lease", || {
        let args = ["get", "-w", "json", "/registry/events/default/example"];
        let stored: Value = serde_json::from_str(&cluster.etcdctl(0, &args).expect_ok()).unwrap();
        stored["kvs"][0]["lease"].is_number()
    });
}

/// The object history exists since 0.3.0.
fn check_history(cluster: &Cluster, archive: &Path) {
    if !archive.ends_with("0.1.0.tar.xz") && !archive.ends_with("0.2.0.tar.xz") {
        let undo = ["undo", "--yes", "configmap/deleted"];
        cluster.kontiki_as_admin(&undo).expect_ok();
        let color = kubectl(cluster, "get configmap deleted -o jsonpath={.data.color}");
        assert_eq!(color, "green");
    }
}

#[test]
fn data_directory_of_each_release_opens_whole() {
    if !has_programs() {
        return;
    }
    for archive in archives() {
        let cluster = unpack(&archive);
        check(&cluster);
        check_history(&cluster, &archive);
    }
}

#[test]
fn backup_of_each_release_is_restored_whole() {
    if !has_programs() {
        return;
    }
    for archive in archives() {
        let cluster = unpack(&archive);
        std::fs::remove_dir_all(cluster.file("server-1")).unwrap();
        let mut restore = Command::new(kontiki_binary());
        restore
            .current_dir(cluster.file(""))
            .args("snapshot restore backup.db --data-dir server-1 --name server-1".split(' '))
            .arg(format!(
                "--initial-cluster=server-1=https://127.0.0.1:{}",
                cluster.server(0)["peer"]
            ));
        run(&mut restore, COMMAND_TIMEOUT).expect_ok();
        check(&cluster);
        check_history(&cluster, &archive);
    }
}
