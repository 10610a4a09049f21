//! What a node does by itself, with real containers: static pods, image volumes, devices, limits on its disk, eviction.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kontiki_proto::device::device_plugin_server::{DevicePlugin, DevicePluginServer};
use kontiki_proto::device::registration_client::RegistrationClient;
use kontiki_proto::device::*;
use kontiki_tests::cluster::program;
use kontiki_tests::run;
use serde_json::{Value, json};
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use crate::cluster::{eventually, replace_pod};
use crate::containers::Containers;

/// At a port of the node itself where nobody listens.
const ABSENT: &str = "127.0.0.1:1/absent:1";

/// Offers the devices a, b and a broken one, and likes b best.
struct Plugin;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = BoxStream<ListAndWatchResponse>;

    async fn get_device_plugin_options(&self, _: Request<Empty>) -> Answer<DevicePluginOptions> {
        Ok(Response::new(DevicePluginOptions { pre_start_required: true, get_preferred_allocation_available: true }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Answer<Self::ListAndWatchStream> {
        let all =
            [("0", "Unhealthy"), ("a", "Healthy"), ("b", "Healthy")].map(|(id, health)| Device { id: id.into(), health: health.into() });
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(ListAndWatchResponse { devices: all.into() })).chain(tokio_stream::pending()))))
    }

    async fn get_preferred_allocation(&self, _: Request<PreferredAllocationRequest>) -> Answer<PreferredAllocationResponse> {
        let best = ContainerPreferredAllocationResponse { device_ids: vec!["b".into()] };
        Ok(Response::new(PreferredAllocationResponse { container_responses: vec![best] }))
    }

    async fn allocate(&self, request: Request<AllocateRequest>) -> Answer<AllocateResponse> {
        let envs = [("WIDGET".into(), request.get_ref().container_requests[0].devices_ids.concat())].into();
        let devices = vec![DeviceSpec { container_path: "/dev/widget".into(), host_path: "/dev/null".into(), permissions: "rw".into() }];
        Ok(Response::new(AllocateResponse { container_responses: vec![ContainerAllocateResponse { envs, devices, ..Default::default() }] }))
    }

    async fn pre_start_container(&self, _: Request<PreStartContainerRequest>) -> Answer<PreStartContainerResponse> {
        Ok(Response::new(PreStartContainerResponse {}))
    }
}

/// The plugin runs until the answer is dropped.
fn plug_in(dir: &Path) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let incoming = tokio_stream::wrappers::UnixListenerStream::new(tokio::net::UnixListener::bind(dir.join("w.sock")).unwrap());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(DevicePluginServer::new(Plugin), incoming));
        let mut agent = RegistrationClient::connect(format!("unix://{}/kubelet.sock", dir.display())).await.unwrap();
        let [version, endpoint, resource_name] = ["v1beta1", "w.sock", "example.com/widget"].map(String::from);
        agent.register(RegisterRequest { version, endpoint, resource_name, options: None }).await.unwrap();
    });
    runtime
}

fn pod(name: &str, mut container: Value, volume: Option<Value>) -> String {
    (container["name"], container["image"]) = (json!("c"), json!("kontiki.dev/demo:1"));
    let spec = json!({"restartPolicy": "OnFailure", "containers": [container], "volumes": volume.as_slice()});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

/// The demo's archive with another name in its index stands for a user's own.
fn an_archive_is_imported(c: &Containers) {
    let file = c.0.file("mine.tar");
    let path = file.to_string_lossy();
    c.0.kontiki(&["image", "demo", "--output", &path]).expect_ok();
    let mut archive = std::fs::read(&file).unwrap();
    let at = archive.windows(6).position(|bytes| bytes == b"demo:2").unwrap();
    archive[at..at + 4].copy_from_slice(b"mine");
    std::fs::write(&file, archive).unwrap();
    c.0.kontiki(&["image", "import", &path]).expect_ok();
    std::fs::write(&file, "no archive").unwrap();
    let refused = c.0.kontiki(&["image", "import", &path]);
    assert!(!refused.ok && refused.err.contains("docker save"), "{}", refused.err);
}

/// A pod with a claim, whose containers have restart policies of their own.
const RULED: &str = r#"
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
  - {name: stays, image: "kontiki.dev/demo:1", args: [exit, "1"], restartPolicy: Never}
  - {name: returns, image: "kontiki.dev/demo:1", args: [exit, "42"], restartPolicy: Never, restartPolicyRules: [{action: Restart, exitCodes: {operator: In, values: [42]}}]}
"#;

fn containers_follow_their_own_rules_and_claims_are_measured(c: &Containers) {
    let restarts =
        |name: &str| c.kubectl(&format!("get pod ruled -o jsonpath={{.status.containerStatuses[?(@.name=={name:?})].restartCount}}"));
    eventually("the rule brings its container back", || restarts("returns").parse().is_ok_and(|count: u32| count > 0));
    assert_eq!(restarts("stays"), "0");
    let refused = c.0.kubectl(&["exec", "ruled", "-c", "stays", "--", "/demo", "env"]).err;
    assert!(refused.contains("does not run"), "{refused}");
    c.until(
        "get --raw /api/v1/nodes/node-1/proxy/metrics",
        r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="disk"}"#,
    );
    c.kubectl("delete pod ruled --wait=false");
}

/// The agent is killed in the middle.
fn no_device_is_given_twice(c: &Containers) {
    let sockets = c.0.file("node-1/device-plugins");
    let asking = |name: &str, does: &str| pod(name, json!({"args": [does], "resources": {"limits": {"example.com/widget": "1"}}}), None);
    let offered = "get node node-1 -o jsonpath={.status.allocatable}";
    let _first = plug_in(&sockets);
    c.apply(&asking("holder", "sleep"));
    c.until("exec holder -- /demo env", "WIDGET=b");
    c.kubectl("exec holder -- /demo cat /dev/widget");
    run(Command::new("kill").args(["-9", &c.0.state()["nodes"][0]["pid"].to_string()]), Duration::from_secs(5)).expect_ok();
    c.until(offered, r#"widget":"0""#);
    let second = plug_in(&sockets);
    c.until(offered, r#"widget":"2""#);
    c.apply(&asking("short", "env"));
    c.until("logs short", "WIDGET=a");
    c.apply(&asking("next", "env"));
    c.until("logs next", "WIDGET=a");
    drop(second);
    c.until(offered, r#"widget":"0""#);
}

fn memory_runs_short(c: &Containers) {
    c.0.kontiki(&["down"]).expect_ok();
    let mut up = Command::new(program());
    up.args(["up", "--detach", "--servers=1", "--nodes=1", "--runtime=cri", "--while-process", &std::process::id().to_string()]);
    run(up.arg("--data-dir").arg(c.0.file("")).env("KONTIKI_EVICTION_HARD", "memory.available<99.99%"), Duration::from_secs(150))
        .expect_ok();
    c.until("get node node-1 -o jsonpath={.spec.taints}", "memory-pressure");
    c.until("get pod tools -o jsonpath={.status.phase},{.status.message}", "Failed,The node was low on resource: memory.");
    assert!(c.kubectl("get pod tools -o yaml").contains("TerminationByKubelet"));
    c.until("exec own-node-1 -- /demo hostname", "own-node-1");
}

#[test]
fn a_node_runs_its_own_pods_hands_out_devices_and_keeps_itself_alive() {
    let Some(c) = Containers::start(1) else { return };
    an_archive_is_imported(&c);
    let manifest = c.0.file("node-1/manifests/own.json");
    std::fs::create_dir_all(manifest.parent().unwrap()).unwrap();
    std::fs::write(&manifest, pod("own", json!({"args": ["count"]}), None)).unwrap();
    c.apply(&pod(
        "greedy",
        json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
        Some(json!({"name": "v", "emptyDir": {"sizeLimit": "8Ki"}})),
    ));
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/tool", "subPath": "demo"}]});
    c.apply(&pod("tools", mounts, Some(json!({"name": "v", "image": {"reference": "kontiki.dev/mine:2"}}))));
    let mounts = json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    c.apply(&pod("lacking", mounts, Some(json!({"name": "v", "image": {"reference": ABSENT}}))));
    c.apply(RULED);
    c.until("get pod greedy", "Running");
    let files = c.0.file("node-1/pods").join(c.kubectl("get pod greedy -o jsonpath={.metadata.uid}"));
    // It may be evicted before it answers.
    c.0.kubectl(&["exec", "greedy", "--", "/demo", "write", "/v/f", &"x".repeat(20_000)]);
    c.until("exec tools -- /tool echo from the volume", "from the volume");
    assert!(c.0.kubectl(&["exec", "tools", "--", "/demo", "write", "/v/f", "x"]).err.contains("Read-only"));

    c.until("logs own-node-1", "line 1");
    let container = "get pod own-node-1 -o jsonpath={.status.containerStatuses[0].containerID}";
    c.until(container, "containerd://");
    let first = c.kubectl(container);
    c.until("get events", &format!("Back-off pulling image {ABSENT:?}"));
    c.kubectl("delete pod lacking --wait=false");
    containers_follow_their_own_rules_and_claims_are_measured(&c);
    no_device_is_given_twice(&c);
    std::fs::write(&manifest, "spec: [").unwrap();
    c.until("get events", "InvalidStaticPod");
    replace_pod(&c.0, "own-node-1");
    c.until(container, &first);
    std::fs::write(&manifest, pod("own", json!({"env": [{"name": "NEW", "value": "1"}]}), None)).unwrap();
    c.until("exec own-node-1 -- /demo env", "NEW=1");

    c.until("get pod greedy -o jsonpath={.status.phase},{.status.message}", "Failed,Usage of EmptyDir volume");
    eventually("the evicted pod's files are gone", || !files.exists());
    memory_runs_short(&c);
    std::fs::remove_file(&manifest).unwrap();
    eventually("the mirror is gone", || !c.kubectl("get pods").contains("own-node-1"));
}
