//! Tests the node agent with real containers: static pods, image volumes, device plugins, ephemeral
//! storage limits and eviction.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kontiki_proto::device::device_plugin_server::{DevicePlugin, DevicePluginServer};
use kontiki_proto::device::registration_client::RegistrationClient;
use kontiki_proto::device::*;
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use crate::cluster::replace_pod;
use crate::containers::CriCluster;

/// An image whose registry is a closed port on the node itself.
const UNPULLABLE_IMAGE: &str = "127.0.0.1:1/absent:1";

/// A device plugin that offers the healthy devices `a` and `b` and one unhealthy device, and
/// prefers `b`.
struct TestDevicePlugin;

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl DevicePlugin for TestDevicePlugin {
    type ListAndWatchStream = BoxStream<ListAndWatchResponse>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> RpcResult<DevicePluginOptions> {
        Ok(Response::new(DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> RpcResult<Self::ListAndWatchStream> {
        let devices =
            [("0", "Unhealthy"), ("a", "Healthy"), ("b", "Healthy")].map(|(id, health)| Device {
                id: id.into(),
                health: health.into(),
            });
        Ok(Response::new(Box::pin(
            tokio_stream::once(Ok(ListAndWatchResponse {
                devices: devices.into(),
            }))
            .chain(tokio_stream::pending()),
        )))
    }

    async fn get_preferred_allocation(
        &self,
        _: Request<PreferredAllocationRequest>,
    ) -> RpcResult<PreferredAllocationResponse> {
        let preferred = ContainerPreferredAllocationResponse {
            device_ids: vec!["b".into()],
        };
        Ok(Response::new(PreferredAllocationResponse {
            container_responses: vec![preferred],
        }))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> RpcResult<AllocateResponse> {
        let envs = [(
            "WIDGET".into(),
            request.get_ref().container_requests[0].devices_ids.concat(),
        )]
        .into();
        let devices = vec![DeviceSpec {
            container_path: "/dev/widget".into(),
            host_path: "/dev/null".into(),
            permissions: "rw".into(),
        }];
        Ok(Response::new(AllocateResponse {
            container_responses: vec![ContainerAllocateResponse {
                envs,
                devices,
                ..Default::default()
            }],
        }))
    }

    async fn pre_start_container(
        &self,
        _: Request<PreStartContainerRequest>,
    ) -> RpcResult<PreStartContainerResponse> {
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

/// Starts and registers the plugin. It runs until the returned runtime is dropped.
fn start_device_plugin(dir: &Path) -> tokio::runtime::Runtime {
    // An agent that starts removes the plugins' sockets before it listens.
    eventually("the agent accepts registrations", || {
        UnixStream::connect(dir.join("kubelet.sock")).is_ok()
    });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let incoming = tokio_stream::wrappers::UnixListenerStream::new(
            tokio::net::UnixListener::bind(dir.join("w.sock")).unwrap(),
        );
        tokio::spawn(
            tonic::transport::Server::builder()
                .serve_with_incoming(DevicePluginServer::new(TestDevicePlugin), incoming),
        );
        let mut agent =
            RegistrationClient::connect(format!("unix://{}/kubelet.sock", dir.display()))
                .await
                .unwrap();
        let [version, endpoint, resource_name] =
            ["v1beta1", "w.sock", "example.com/widget"].map(String::from);
        agent
            .register(RegisterRequest {
                version,
                endpoint,
                resource_name,
                options: None,
            })
            .await
            .unwrap();
    });
    runtime
}

fn pod_manifest(name: &str, mut container: Value, volume: Option<Value>) -> String {
    (container["name"], container["image"]) = (json!("c"), json!("kontiki.dev/demo:1"));
    let spec = json!({
        "restartPolicy": "OnFailure",
        "containers": [container],
        "volumes": volume.as_slice(),
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

/// Imports the demo image under a different name in its index, to represent a user's own archive.
fn check_image_import(cluster: &CriCluster) {
    let file = cluster.0.file("mine.tar");
    let path = file.to_string_lossy();
    cluster
        .0
        .kontiki(&["image", "demo", "--output", &path])
        .expect_ok();
    let mut archive = std::fs::read(&file).unwrap();
    let offset = archive
        .windows(6)
        .position(|bytes| bytes == b"demo:2")
        .unwrap();
    archive[offset..offset + 4].copy_from_slice(b"mine");
    std::fs::write(&file, archive).unwrap();
    cluster.0.kontiki(&["image", "import", &path]).expect_ok();
    std::fs::write(&file, "no archive").unwrap();
    let import = cluster.0.kontiki(&["image", "import", &path]);
    assert!(
        !import.success
            && import.stderr.contains("docker save")
            && !import.stderr.contains("nsenter"),
        "{}",
        import.stderr
    );
}

/// A pod with a PVC, whose containers have their own restart policies.
const RESTART_RULES_POD: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: disk}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: ruled}
spec:
  volumes: [{name: v, persistentVolumeClaim: {claimName: disk}}]
  containers:
  - {name: stays, image: "kontiki.dev/demo:1", args: [exit, "1"], restartPolicy: Never, volumeMounts: [{name: v, mountPath: /v}]}
  - {name: returns, image: "kontiki.dev/demo:1", args: [exit, "42"], restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]}
"#;

fn check_restart_rules_and_volume_stats(cluster: &CriCluster) {
    let restarts = |name: &str| {
        cluster.kubectl(&format!(
            "get pod ruled -o \
            jsonpath={{.status.containerStatuses[?(@.name=={name:?})].restartCount}}"
        ))
    };
    eventually("the restart rule restarts the container", || {
        restarts("returns")
            .parse()
            .is_ok_and(|count: u32| count > 0)
    });
    assert_eq!(restarts("stays"), "0");
    let stderr = cluster
        .0
        .kubectl(&["exec", "ruled", "-c", "stays", "--", "/demo", "env"])
        .stderr;
    assert!(stderr.contains("is not running"), "{stderr}");
    cluster.wait_for_output(
        "get --raw /api/v1/nodes/node-1/proxy/metrics",
        r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="disk"}"#,
    );
    cluster.kubectl("delete pod ruled --wait=false");
}

/// Checks that no device is allocated twice, even if the node agent is killed in between.
fn check_device_allocation(cluster: &CriCluster) {
    let socket_dir = cluster.0.file("node-1/device-plugins");
    let widget_pod = |name: &str, command: &str| {
        pod_manifest(
            name,
            json!({"args": [command], "resources": {"limits": {"example.com/widget": "1"}}}),
            None,
        )
    };
    let get_allocatable = "get node node-1 -o jsonpath={.status.allocatable}";
    let _first_plugin = start_device_plugin(&socket_dir);
    cluster.apply(&widget_pod("holder", "sleep"));
    cluster.wait_for_output("exec holder -- /demo env", "WIDGET=b");
    cluster.kubectl("exec holder -- /demo cat /dev/widget");
    run(
        Command::new("kill").args(["-9", &cluster.0.state()["nodes"][0]["pid"].to_string()]),
        TIMEOUT,
    )
    .expect_ok();
    cluster.wait_for_output(get_allocatable, r#"widget":"0""#);
    let second_plugin = start_device_plugin(&socket_dir);
    cluster.wait_for_output(get_allocatable, r#"widget":"2""#);
    cluster.apply(&widget_pod("short", "env"));
    cluster.wait_for_output("logs short", "WIDGET=a");
    cluster.apply(&widget_pod("next", "env"));
    cluster.wait_for_output("logs next", "WIDGET=a");
    drop(second_plugin);
    cluster.wait_for_output(get_allocatable, r#"widget":"0""#);
}

fn restart_with_threshold(cluster: &CriCluster, threshold: &str) {
    cluster.0.kontiki(&["down"]).expect_ok();
    let mut up = Command::new(kontiki_binary());
    up.args([
        "up",
        "--detach",
        "--servers=1",
        "--nodes=1",
        "--runtime=cri",
        "--timeout=8m",
        "--while-process",
        &std::process::id().to_string(),
    ]);
    run(
        up.arg("--data-dir")
            .arg(cluster.0.file(""))
            .env("KONTIKI_EVICTION_HARD", threshold),
        Duration::from_secs(600),
    )
    .expect_ok();
}

/// A local PV as an undo creates it.
const RESTORED_PV: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: restored, labels: {kontiki.dev/node: node-1}, finalizers: [kontiki.dev/local-data]}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: 'PATH'}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]
";

#[test]
fn trash_is_emptied_before_the_node_reports_disk_pressure() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    let restored = cluster.0.file("node-1/volumes/restored");
    cluster.apply(&RESTORED_PV.replace("PATH", restored.to_str().unwrap()));
    cluster.wait_for_output("get pv restored", "Available");
    cluster.wait_for_output("get events -A", "VolumeDataMissing");
    let now = jiff::Timestamp::now().as_second();
    let trash = cluster.0.file(&format!("node-1/volumes/.trash/{now}"));
    for name in ["deleted", "restored"] {
        std::fs::create_dir_all(trash.join(name)).unwrap();
    }
    restart_with_threshold(&cluster, "imagefs.available<99.99%");
    cluster.wait_for_output(
        "get node node-1 -o jsonpath={.spec.taints}",
        "disk-pressure",
    );
    assert!(!trash.exists());
    assert!(restored.exists());
}

fn check_memory_pressure_eviction(cluster: &CriCluster) {
    restart_with_threshold(cluster, "memory.available<99.99%");
    cluster.wait_for_output(
        "get node node-1 -o jsonpath={.spec.taints}",
        "memory-pressure",
    );
    cluster.wait_for_output(
        "get pod tools -o jsonpath={.status.phase},{.status.message}",
        "Failed,The node was low on resource: memory.",
    );
    assert!(
        cluster
            .kubectl("get pod tools -o yaml")
            .contains("TerminationByKubelet")
    );
    cluster.wait_for_output("exec own-node-1 -- /demo hostname", "own-node-1");
}

#[test]
fn node_runs_static_pods_allocates_devices_and_evicts() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    check_image_import(&cluster);
    let manifest = cluster.0.file("node-1/manifests/own.json");
    std::fs::create_dir_all(manifest.parent().unwrap()).unwrap();
    std::fs::write(
        &manifest,
        pod_manifest("own", json!({"args": ["count"]}), None),
    )
    .unwrap();
    cluster.apply(&pod_manifest(
        "greedy",
        json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
        Some(json!({"name": "v", "emptyDir": {"sizeLimit": "8Ki"}})),
    ));
    let mounts = json!({
        "volumeMounts": [
            { "name": "v", "mountPath": "/v" },
            { "name": "v", "mountPath": "/tool", "subPath": "demo" },
        ],
    });
    cluster.apply(&pod_manifest(
        "tools",
        mounts,
        Some(json!({"name": "v", "image": {"reference": "kontiki.dev/mine:2"}})),
    ));
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    cluster.apply(&pod_manifest(
        "lacking",
        mounts,
        Some(json!({"name": "v", "image": {"reference": UNPULLABLE_IMAGE}})),
    ));
    cluster.apply(RESTART_RULES_POD);
    cluster.wait_for_output("get pod greedy", "Running");
    let pod_dir = cluster
        .0
        .file("node-1/pods")
        .join(cluster.kubectl("get pod greedy -o jsonpath={.metadata.uid}"));
    // The pod may be evicted before the command returns.
    cluster.0.kubectl(&[
        "exec",
        "greedy",
        "--",
        "/demo",
        "write",
        "/v/f",
        &"x".repeat(20_000),
    ]);
    cluster.wait_for_output(
        "exec tools -- /tool echo from the volume",
        "from the volume",
    );
    assert!(
        cluster
            .0
            .kubectl(&["exec", "tools", "--", "/demo", "write", "/v/f", "x"])
            .stderr
            .contains("Read-only")
    );

    cluster.wait_for_output("logs own-node-1", "line 1");
    let get_container_id =
        "get pod own-node-1 -o jsonpath={.status.containerStatuses[0].containerID}";
    cluster.wait_for_output(get_container_id, "containerd://");
    let container_id = cluster.kubectl(get_container_id);
    cluster.wait_for_output(
        "get events",
        &format!("Back-off pulling image {UNPULLABLE_IMAGE:?}"),
    );
    cluster.kubectl("delete pod lacking --wait=false");
    check_restart_rules_and_volume_stats(&cluster);
    check_device_allocation(&cluster);
    std::fs::write(&manifest, "spec: [").unwrap();
    cluster.wait_for_output("get events", "InvalidStaticPod");
    replace_pod(&cluster.0, "own-node-1");
    cluster.wait_for_output(get_container_id, &container_id);
    std::fs::write(
        &manifest,
        pod_manifest("own", json!({"env": [{"name": "NEW", "value": "1"}]}), None),
    )
    .unwrap();
    cluster.wait_for_output("exec own-node-1 -- /demo env", "NEW=1");

    cluster.wait_for_output(
        "get pod greedy -o jsonpath={.status.phase},{.status.message}",
        "Failed,Usage of EmptyDir volume",
    );
    eventually("the evicted pod's files are gone", || !pod_dir.exists());
    check_memory_pressure_eviction(&cluster);
    std::fs::remove_file(&manifest).unwrap();
    eventually("the mirror pod is deleted", || {
        !cluster.kubectl("get pods").contains("own-node-1")
    });
}

#[test]
fn up_restarts_a_containerd_that_dies() {
    let Some(cluster) = CriCluster::start(1) else {
        return;
    };
    let pid_file = cluster.0.file("node-1/containerd/containerd.pid");
    let pid = std::fs::read_to_string(pid_file).unwrap();
    run(Command::new("kill").args(["-KILL", pid.trim()]), TIMEOUT).expect_ok();
    cluster.kubectl("run web --image=kontiki.dev/demo:1");
    cluster.wait_for_output("get pod web", "Running");
}
