//! End-to-end tests of a whole cluster through kubectl and etcdctl, and of its shutdown.

use std::process::Command;

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;

/// Deletes a pod that is recreated under the same name, and waits for the replacement. It does not
/// let kubectl wait: older versions wait forever if the new pod appears between their get and their
/// list.
pub(crate) fn replace_pod(cluster: &Cluster, name: &str) {
    let uid = || {
        cluster
            .kubectl(&[
                "get",
                "pod",
                name,
                "--ignore-not-found",
                "-o",
                "jsonpath={.metadata.uid}",
            ])
            .expect_ok()
    };
    let old_uid = uid();
    cluster
        .kubectl(&["delete", "pod", name, "--wait=false"])
        .expect_ok();
    eventually("a new pod has the same name", || {
        ![old_uid.as_str(), ""].contains(&uid().as_str())
    });
}

#[test]
fn kubectl_runs_a_deployment() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(3, 2);
    let kubectl = |args: &[&str]| cluster.kubectl(args).expect_ok();
    let nodes = kubectl(&["get", "nodes", "--no-headers"]);
    assert_eq!(
        nodes.lines().filter(|l| l.contains(" Ready ")).count(),
        2,
        "{nodes}"
    );

    kubectl(&[
        "create",
        "deployment",
        "web",
        "--image=kontiki.dev/demo:1",
        "--replicas=3",
        "--port=8080",
    ]);
    kubectl(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    let wide = kubectl(&["get", "pods", "-o", "wide", "--no-headers"]);
    assert_eq!(
        wide.lines().filter(|l| l.contains("Running")).count(),
        3,
        "{wide}"
    );
    assert!(
        wide.contains("node-1") && wide.contains("node-2"),
        "spread over both nodes: {wide}"
    );

    kubectl(&["scale", "deployment/web", "--replicas=5"]);
    kubectl(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    let victim = kubectl(&["get", "pods", "-o", "name"])
        .lines()
        .next()
        .expect("there are pods")
        .to_owned();
    kubectl(&["delete", &victim, "--wait=true"]);
    eventually("the deleted pod is replaced", || {
        let pods = kubectl(&["get", "pods", "--no-headers"]);
        !pods.contains(victim.trim_start_matches("pod/"))
            && pods.lines().filter(|l| l.contains("Running")).count() == 5
    });

    kubectl(&["set", "image", "deployment/web", "demo=kontiki.dev/demo:2"]);
    kubectl(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    let images = kubectl(&[
        "get",
        "pods",
        "-o",
        "jsonpath={.items[*].spec.containers[*].image}",
    ]);
    assert!(
        images
            .split(' ')
            .filter(|i| *i == "kontiki.dev/demo:2")
            .count()
            >= 5,
        "{images}"
    );

    kubectl(&["delete", "deployment", "web"]);
    eventually("all pods and replica sets are gone", || {
        kubectl(&["get", "pods,replicasets", "-o", "name"])
            .trim()
            .is_empty()
    });
}

#[test]
fn unschedulable_pod_reports_failed_scheduling() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let pod = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"huge"},"spec":{"containers":[
        {"name":"c","image":"kontiki.dev/demo:1","resources":{"requests":{"cpu":"900"}}}]}}"#;
    let file = cluster.file("pod.json");
    std::fs::write(&file, pod).unwrap();
    let file = file.to_str().unwrap();
    assert!(
        cluster
            .kubectl(&["apply", "-f", file])
            .expect_ok()
            .contains("created")
    );
    assert!(
        cluster
            .kubectl(&["apply", "-f", file])
            .expect_ok()
            .contains("unchanged")
    );
    eventually("the pod has a FailedScheduling event", || {
        let text = cluster.kubectl(&["describe", "pod", "huge"]).expect_ok();
        text.contains("FailedScheduling")
            && text.contains("0/1 nodes are available: 1 Insufficient cpu")
    });
}

#[test]
fn resource_quota_is_enforced_and_released() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(3, 1);
    let kubectl = |args: &[&str]| cluster.kubectl(args).expect_ok();
    let used = || kubectl(&["get", "quota", "q", "-o", "jsonpath={.status.used.pods}"]);
    let pods = || kubectl(&["get", "pods", "--no-headers"]).lines().count();
    kubectl(&["create", "quota", "q", "--hard=pods=3"]);
    kubectl(&[
        "create",
        "deployment",
        "web",
        "--image=kontiki.dev/demo:1",
        "--replicas=5",
    ]);
    eventually("the quota is full", || used() == "3" && pods() == 3);
    let expected = "exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=3";
    eventually("an event reports the exceeded quota", || {
        kubectl(&["get", "events"]).contains(expected)
    });
    // Only the quota changes, and that alone must unblock the ReplicaSet.
    kubectl(&[
        "patch",
        "quota",
        "q",
        "--type=merge",
        "-p",
        r#"{"spec":{"hard":{"pods":"5"}}}"#,
    ]);
    kubectl(&["rollout", "status", "deployment/web", "--timeout=120s"]);
    assert_eq!((used(), pods()), ("5".into(), 5));
    kubectl(&["scale", "deployment/web", "--replicas=1"]);
    eventually("deleted pods release their quota", || used() == "1");
}

#[test]
fn etcdctl_works_against_every_member() {
    if !have("etcdctl") {
        return;
    }
    let cluster = Cluster::start(3, 1);
    for member in 0..3 {
        let etcdctl = |args: &[&str]| cluster.etcdctl(member, args).expect_ok();
        let key = format!("it/{member}");
        assert_eq!(etcdctl(&["put", &key, "one"]).trim(), "OK");
        assert_eq!(etcdctl(&["get", &key, "--print-value-only"]).trim(), "one");
        assert!(etcdctl(&["get", "--prefix", "it/", "--keys-only"]).contains(&key));
        assert_eq!(etcdctl(&["member", "list"]).lines().count(), 3);
        assert_eq!(etcdctl(&["del", &key]).trim(), "1");
        assert!(etcdctl(&["endpoint", "status", "-w", "table"]).contains("RAFT TERM"));
    }
    let keys = cluster
        .etcdctl(0, &["get", "--prefix", "--keys-only", "/registry/"])
        .expect_ok();
    for key in ["/registry/namespaces/default", "/registry/minions/node-1"] {
        assert!(
            keys.lines().any(|line| line == key),
            "{key} is not among {keys}"
        );
    }
}

#[test]
fn acknowledged_writes_survive_killing_all_servers() {
    if !have("etcdctl") {
        return;
    }
    let cluster = Cluster::start(3, 1);
    for i in 0..20 {
        let key = format!("kept/{i}");
        let value = format!("v{i}");
        cluster.etcdctl(i % 3, &["put", &key, &value]).expect_ok();
    }
    let revision_before = current_revision(&cluster);
    for server in cluster.state()["servers"].as_array().expect("servers") {
        run_ok(
            &mut Command::new("kill"),
            &["-9", &server["pid"].to_string()],
        );
    }
    eventually("the servers are back", || {
        cluster.etcdctl(0, &["get", "kept/0"]).success && cluster.kontiki(&["status"]).success
    });
    for i in 0..20 {
        let value = cluster
            .etcdctl(i % 3, &["get", &format!("kept/{i}"), "--print-value-only"])
            .expect_ok();
        assert_eq!(value.trim(), format!("v{i}"));
    }
    assert!(
        current_revision(&cluster) >= revision_before,
        "the revision must not go backwards"
    );
}

fn run_ok(command: &mut Command, args: &[&str]) {
    kontiki_tests::run(command.args(args), TIMEOUT).expect_ok();
}

fn current_revision(cluster: &Cluster) -> i64 {
    let json = cluster
        .etcdctl(1, &["get", "kept/0", "-w", "json"])
        .expect_ok();
    let json: serde_json::Value = serde_json::from_str(&json).expect("etcdctl prints JSON");
    json["header"]["revision"]
        .as_i64()
        .expect("a header has a revision")
}

#[test]
fn down_leaves_no_processes() {
    let cluster = Cluster::start(1, 1);
    let pids: Vec<String> = ["servers", "nodes"]
        .iter()
        .flat_map(|k| cluster.state()[k].as_array().cloned().unwrap_or_default())
        .map(|p| p["pid"].to_string())
        .collect();
    assert_eq!(pids.len(), 2);
    assert!(
        cluster
            .kontiki(&["status"])
            .expect_ok()
            .contains("no problems found")
    );
    assert!(
        !cluster.kontiki(&["up", "--detach"]).success,
        "a second `up` on the same data directory must fail"
    );
    cluster.kontiki(&["down"]).expect_ok();
    for pid in pids {
        assert!(
            !std::path::Path::new("/proc").join(&pid).exists(),
            "process {pid} is still running"
        );
    }
    for (args, remedy) in [
        (&["status"][..], "start it with `kontiki up`"),
        (&["up", "--detach", "--servers", "3"], "use --servers 1,"),
    ] {
        let output = cluster.kontiki(args);
        assert!(
            !output.success && output.stderr.contains(remedy),
            "{args:?}: {}",
            output.stderr
        );
    }
}

#[test]
fn restarted_cluster_leaves_the_well_known_ports_to_others() {
    let cluster = Cluster::start(1, 1);
    cluster.kontiki(&["down"]).expect_ok();
    cluster.up(1, 1);
    let state = cluster.state();
    assert_ne!(state["forward"].as_str().unwrap(), "127.0.0.1:6443");
    assert_ne!(state["nodes"][0]["port"].as_u64().unwrap(), 10251);
}

#[test]
fn down_works_with_renamed_binary() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(
        kontiki_tests::cluster::kontiki_binary(),
        dir.path().join("k"),
    )
    .unwrap();
    let cluster = Cluster::start_with_binary(dir.path().join("k"), 1, 0, &["--any-ports"]);
    let api = format!("127.0.0.1:{}", cluster.server(0)["api"]);
    cluster.kontiki(&["down"]).expect_ok();
    assert!(std::net::TcpStream::connect(api).is_err());
}
