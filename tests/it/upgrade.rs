//! Tests a rolling upgrade from the last release, and a rollback, one process at a time while
//! clients write and watch, and while real containers run. The submodules test installed clusters.
//!
//! `KONTIKI_EARLIER=FILE cargo nextest run --run-ignored only upgrade:: --no-capture`

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod apply;
mod maintenance;
mod site;
mod versions;
mod witness;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tests::Cluster;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_wait::blocking::eventually;
use kontiki_wait::pace;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;

use crate::containers::CriCluster;
use crate::drivers::{CSI_MANIFESTS, csi_driver_pod};
use crate::guards::admin_client;

const CLIENTS: usize = 50;
/// The name of the last object. Watchers stop when they see it.
const SENTINEL_NAME: &str = "end";

type Servers = [ResourcesClient<Channel>; 3];

fn secrets_resource() -> Option<api::Resource> {
    Some(api::Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "secrets".into(),
    })
}

/// Tries each server at most once, like a client with a list of endpoints. Returns the revision, or
/// `None` if an earlier attempt had already created the Secret.
async fn create_secret(servers: &Servers, first: usize, name: &str) -> Option<i64> {
    let object = Some(api::Object {
        raw: json!({"metadata": {"name": name}}).to_string().into(),
        ..Default::default()
    });
    let request = api::CreateRequest {
        resource: secrets_resource(),
        namespace: "default".into(),
        object,
        ..Default::default()
    };
    let mut errors = Vec::new();
    for server in servers.iter().cycle().skip(first).take(servers.len()) {
        match server.clone().create(request.clone()).await {
            Ok(response) => return Some(response.into_inner().revision),
            Err(status) if status.code() == Code::AlreadyExists && !errors.is_empty() => {
                return None;
            }
            Err(status) => errors.push(status),
        }
    }
    panic!("no server accepted {name}: {errors:?}");
}

async fn run_writer(servers: Servers, number: usize, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut names = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("w{number}-{}", names.len());
        create_secret(&servers, number, &name).await;
        names.push(name);
        pace(Duration::from_secs(2)).await;
    }
    names
}

/// Collects the names of watched Secrets. When a watch breaks, it resumes on the next server from
/// the last revision, and never relists.
async fn run_watcher(servers: Servers, number: usize, mut after_revision: i64) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for server in servers.iter().cycle().skip(number) {
        let request = api::WatchRequest {
            resource: secrets_resource(),
            namespace: "default".into(),
            after_revision,
            ..Default::default()
        };
        if let Ok(mut events) = server.clone().watch(request).await {
            while let Ok(Some(event)) = events.get_mut().message().await {
                let Some(object) = event.object else { continue };
                let name =
                    serde_json::from_slice::<Value>(&object.raw).unwrap()["metadata"]["name"]
                        .as_str()
                        .unwrap()
                        .to_owned();
                if name == SENTINEL_NAME {
                    return names;
                }
                assert!(
                    object.revision > after_revision && names.insert(name),
                    "an event was duplicated or out of order"
                );
                after_revision = object.revision;
            }
        }
        pace(Duration::from_millis(100)).await;
    }
    names
}

fn install_binary(build: &Path, target: &Path) {
    std::fs::copy(build, target.with_extension("new")).unwrap();
    std::fs::rename(target.with_extension("new"), target).unwrap();
}

fn earlier_binary() -> PathBuf {
    std::env::var_os("KONTIKI_EARLIER")
        .expect("KONTIKI_EARLIER must be the path of an earlier kontiki binary")
        .into()
}

/// Stops a process, which `kontiki up` restarts with the installed binary. Returns its old PID.
fn restart(cluster: &Cluster, group: &str, index: usize) -> i64 {
    let pid = || cluster.state()[group][index]["pid"].as_i64().unwrap();
    let old_pid = pid();
    assert!(old_pid > 0);
    let killed = Command::new("kill").arg(old_pid.to_string()).status();
    assert!(killed.unwrap().success());
    eventually("the process has restarted", || {
        ![0, old_pid].contains(&pid())
    });
    old_pid
}

/// Restarts each process of `group` in turn, and rolls out a Deployment after each restart.
fn rolling_restart(cluster: &Cluster, group: &str) {
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    for index in 0..cluster.state()[group].as_array().unwrap().len() {
        let old_pid = restart(cluster, group, index);
        eventually("all servers are ready", || {
            (1..=3).all(|server| {
                kubectl(&format!(
                    "--context=kontiki-server-{server} get --raw /readyz"
                ))
                .success
            })
        });
        kubectl(&format!("set env deployment/web AFTER={old_pid}")).expect_ok();
        kubectl("rollout status deployment/web --timeout=120s").expect_ok();
        println!("{group} {index}: restarted, and the rollout completed");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a build of the last release"]
async fn rolling_upgrade_and_rollback_lose_no_writes_or_events() {
    let earlier_binary = earlier_binary();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("kontiki");
    install_binary(&earlier_binary, &target);
    let cluster = Cluster::start_with_binary(target.clone(), 3, 2, &[]);
    cluster
        .kubectl(&["create", "deployment", "web", "--image=web", "--replicas=2"])
        .expect_ok();
    let store = format!("127.0.0.1:{}", cluster.server(0)["client"]);
    let plan = Command::new(kontiki_binary())
        .args(["upgrade", "plan", "--endpoints", &store])
        .env("KONTIKI_DATA_DIR", cluster.file(""))
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&plan.stdout).contains(", leader)"),
        "{plan:?}"
    );
    let servers = [0, 1, 2].map(|server| admin_client(&cluster, server));
    let stop = Arc::new(AtomicBool::new(false));
    let start_revision = create_secret(&servers, 0, "first").await.unwrap();
    let watchers: JoinSet<_> = (0..CLIENTS)
        .map(|number| run_watcher(servers.clone(), number, start_revision))
        .collect();
    let writers: JoinSet<_> = (0..CLIENTS)
        .map(|number| run_writer(servers.clone(), number, stop.clone()))
        .collect();
    for (build, order) in [
        (kontiki_binary(), ["servers", "nodes"]),
        (earlier_binary, ["nodes", "servers"]),
    ] {
        install_binary(&build, &target);
        order
            .into_iter()
            .for_each(|group| rolling_restart(&cluster, group));
    }
    stop.store(true, Ordering::Relaxed);
    let written: BTreeSet<String> = writers.join_all().await.into_iter().flatten().collect();
    create_secret(&servers, 0, SENTINEL_NAME).await;
    for seen in timeout(Duration::from_secs(60), watchers.join_all())
        .await
        .expect("every watcher should be able to resume from its last revision")
    {
        assert_eq!(seen.symmetric_difference(&written).next(), None);
    }
    assert_eq!(
        cluster
            .kubectl(&["get", "secrets", "-o", "name"])
            .expect_ok()
            .lines()
            .count(),
        written.len() + 2
    );
    println!("{} writes, each seen by {CLIENTS} watchers", written.len());
}

const WORKLOAD_KINDS: [&str; 3] = ["Deployment", "StatefulSet", "Job"];

/// Returns the manifests of a PVC and of a workload that mounts it. Both are called `name`.
fn workload(kind: &str, name: &str, resource_field_ref: &Value) -> String {
    let pvc = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {
            "storageClassName": "disks",
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Mi"}},
        },
    });
    let container = json!({
        "name": "c",
        "image": "kontiki.dev/demo:1",
        "resources": {"limits": {"memory": "64Mi"}},
        "env": [{"name": "GOMEMLIMIT", "valueFrom": {"resourceFieldRef": resource_field_ref}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let mut spec = json!({"template": {
        "metadata": {"labels": {"app": name}},
        "spec": {
            "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        },
    }});
    let api_version = if kind == "Job" {
        spec["template"]["spec"]["restartPolicy"] = json!("OnFailure");
        "batch/v1"
    } else {
        spec["selector"] = json!({"matchLabels": {"app": name}});
        "apps/v1"
    };
    let workload =
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec});
    format!("{pvc}\n{workload}")
}

/// Applies one workload of each kind, and waits until their pods run.
fn run_workloads(cluster: &CriCluster, prefix: &str, resource_field_ref: &Value) {
    for kind in WORKLOAD_KINDS {
        let name = format!("{prefix}-{}", kind.to_lowercase());
        cluster.apply(&workload(kind, &name, resource_field_ref));
        cluster.wait_for_output(&format!("get pods -l app={name}"), "Running");
    }
}

#[test]
#[ignore = "needs a build of the last release"]
fn upgrade_restarts_no_container_and_keeps_csi_volumes() {
    let [dir, disks] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let target = dir.path().join("kontiki");
    install_binary(&earlier_binary(), &target);
    let Some(cluster) = CriCluster::start_with_binary(target.clone(), 1, &[]) else {
        return;
    };
    cluster.apply(CSI_MANIFESTS);
    cluster.apply(&csi_driver_pod("node-1", disks.path()));
    run_workloads(&cluster, "old", &json!({"resource": "limits.memory"}));
    cluster.kubectl("exec old-statefulset-0 -- /demo write /data/f kept");
    let old_containers = || {
        let columns = "NAME:.metadata.name,DELETED:.metadata.deletionTimestamp,\
                       ID:.status.containerStatuses[0].containerID,\
                       STARTED:.status.containerStatuses[0].state.running.startedAt";
        let pods = cluster.kubectl(&format!("get pods -o custom-columns={columns}"));
        let old_pods = pods.lines().filter(|pod| pod.starts_with("old-"));
        old_pods
            .map(|pod| pod.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect::<Vec<_>>()
    };
    let before = old_containers();
    assert_eq!(before.len(), WORKLOAD_KINDS.len());

    install_binary(&kontiki_binary(), &target);
    let as_go_writes_it = json!({"resource": "limits.memory", "divisor": "0"});
    for group in ["servers", "nodes"] {
        restart(&cluster.0, group, 0);
        eventually("the server is ready", || {
            cluster.0.kubectl(&["get", "--raw", "/readyz"]).success
        });
        run_workloads(&cluster, "old", &as_go_writes_it);
        // Once new workloads run, the controllers and the agent have also seen the old ones.
        run_workloads(&cluster, group, &as_go_writes_it);
        assert_eq!(old_containers(), before, "after upgrading the {group}");
    }

    cluster.kubectl("delete pod old-statefulset-0");
    cluster.wait_for_output("exec old-statefulset-0 -- /demo cat /data/f", "kept");
    cluster.kubectl("delete deployments,statefulsets,jobs,pvc --all --wait=false");
    eventually("all PVs and VolumeAttachments are deleted", || {
        cluster
            .kubectl("get pv,volumeattachments -o name")
            .is_empty()
    });
    let journal = std::fs::read_to_string(disks.path().join("journal")).unwrap();
    assert!(!journal.contains("WRONG"), "{journal}");
}
