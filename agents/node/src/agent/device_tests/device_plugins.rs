//! Registration of device plugins, and allocation of their devices.

use k8s_openapi::api::core::v1::Pod;
use kontiki_proto::device as wire;
use kontiki_proto::device::registration_client::RegistrationClient;
use serde_json::{Value, json};

use super::fake_plugin::FakePlugin;
use super::{DEVICE_SOCKET, TestNode, eventually};
use crate::devices;
use crate::host::{checkpoint, socket};
use crate::pod_spec::find_container;

const RESOURCE: &str = "a.io/gpu";

async fn expect_allocatable(node: &TestNode, count: usize) {
    eventually("the number of allocatable devices", async || {
        let resources = node.inventory.allocatable_devices();
        resources.iter().flat_map(|r| &r.device_ids).count() == count
    })
    .await;
}

async fn node_with_plugin(endpoint: &str) -> (TestNode, FakePlugin) {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let path = node.root.join(format!("device-plugins/{endpoint}"));
    let plugin = FakePlugin::serve(&path, "", "", "");
    register(&node, endpoint, RESOURCE).await;
    expect_allocatable(&node, 4).await;
    (node, plugin)
}

async fn register(node: &TestNode, endpoint: &str, resource: &str) {
    let request = wire::RegisterRequest {
        version: "v1beta1".into(),
        endpoint: endpoint.into(),
        resource_name: resource.into(),
        options: None,
    };
    let mut client = RegistrationClient::new(socket::channel(&node.root.join(DEVICE_SOCKET)));
    client.register(request).await.unwrap();
}

fn container(name: &str, count: usize) -> Value {
    json!({"name": name, "resources": {"limits": {RESOURCE: count.to_string()}}})
}

fn pod(uid: &str, init: &[Value], containers: &[Value]) -> Pod {
    let spec = json!({"initContainers": init, "containers": containers});
    serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
}

async fn create_sandbox(node: &TestNode, pod: &Pod) -> anyhow::Result<()> {
    devices::allocate_pod(&node.inventory, &node.root, pod).await
}

async fn start(node: &TestNode, pod: &Pod, name: &str, sandbox: &str) {
    let c = find_container(pod, name).unwrap();
    let responses = devices::allocate(&node.inventory, &node.root, pod, c, sandbox).await;
    assert_eq!(responses.unwrap().len(), 1);
}

async fn ids(node: &TestNode, pod: &Pod, name: &str) -> String {
    let c = find_container(pod, name).unwrap();
    let allocated = devices::allocated_devices(&node.root, pod, c)
        .await
        .unwrap();
    allocated.into_iter().flat_map(|r| r.device_ids).collect()
}

#[tokio::test]
async fn plugin_in_the_registry_offers_devices_until_its_socket_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("plugins_registry/gpu.sock");
    let plugin = FakePlugin::serve(&path, "DevicePlugin", RESOURCE, "v1beta1");
    let node = TestNode::start(dir).await;
    plugin.expect_call("registered true").await;
    expect_allocatable(&node, 4).await;
    std::fs::remove_file(path).unwrap();
    expect_allocatable(&node, 0).await;
}

#[tokio::test]
async fn watcher_searches_subdirectories_skips_hidden_sockets_and_retries() {
    let dir = tempfile::tempdir().unwrap();
    let [nested, hidden] = ["a.io/gpu.sock", ".gpu.sock"].map(|name| {
        let path = dir.path().join("plugins_registry").join(name);
        FakePlugin::serve(&path, "DevicePlugin", RESOURCE, "v0")
    });
    let _node = TestNode::start(dir).await;
    let mut calls = Vec::new();
    eventually("the plugin is retried", async || {
        calls.extend(nested.take_calls());
        calls.len() > 1
    })
    .await;
    assert_eq!(calls[..2], ["registered false"; 2]);
    assert!(hidden.take_calls().is_empty());
}

#[tokio::test]
async fn endpoint_is_a_path_below_the_socket_directory() {
    node_with_plugin("/vendor/gpu.sock").await;
}

#[tokio::test]
async fn devices_are_allocated_once_before_the_sandbox_exists() {
    let (node, plugin) = node_with_plugin("gpu.sock").await;
    let too_large = pod("q", &[], &[container("c", 4), container("e", 1)]);
    let pod = pod("p", &[], &[container("c", 1), container("none", 0)]);
    for _ in 0..2 {
        create_sandbox(&node, &pod).await.unwrap();
        assert_eq!(ids(&node, &pod, "c").await, "d");
    }
    assert_eq!(plugin.take_calls(), ["prefer [] of abcd", "allocate d"]);
    start(&node, &pod, "c", "s1").await;
    assert_eq!(plugin.take_calls(), ["prestart d"]);

    devices::release(&node.root.join("pods/p")).await.unwrap();
    create_sandbox(&node, &too_large).await.unwrap_err();
    assert_eq!(ids(&node, &too_large, "c").await, "");
}

#[tokio::test]
async fn devices_of_init_containers_are_reused_but_not_those_of_sidecars() {
    let (node, plugin) = node_with_plugin("gpu.sock").await;
    let mut sidecar = container("sidecar", 1);
    sidecar["restartPolicy"] = "Always".into();
    let pod = pod("p", &[container("init", 2), sidecar], &[container("c", 2)]);
    create_sandbox(&node, &pod).await.unwrap();
    for (name, expected) in [("init", "da"), ("sidecar", "a"), ("c", "db")] {
        start(&node, &pod, name, "s1").await;
        assert_eq!(ids(&node, &pod, name).await, expected);
    }
    assert!(plugin.take_calls().contains(&"prefer [d] of bcd".into()));
}

#[tokio::test]
async fn container_keeps_its_devices_after_an_upgrade_and_in_a_new_sandbox() {
    let (node, plugin) = node_with_plugin("gpu.sock").await;
    let pod = pod("p", &[], &[container("c", 1)]);
    let saved = json!([
        {"container": "c", "resource": RESOURCE, "ids": ["b"], "sandbox": "s1", "needs": []},
    ]);
    let file = node.root.join("pods/p/devices.json");
    checkpoint::write(&file, &saved).unwrap();
    start(&node, &pod, "c", "s1").await;
    assert_eq!(plugin.take_calls(), ["prestart b"]);
    create_sandbox(&node, &pod).await.unwrap();
    start(&node, &pod, "c", "s2").await;
    assert_eq!(plugin.take_calls(), ["allocate b", "prestart b"]);
    let saved: Value = checkpoint::read(&file).unwrap().unwrap();
    assert_eq!(saved[0]["sandbox"], "s2");
}

#[test]
fn settings_that_several_plugins_request_are_applied_once() {
    let response = wire::ContainerAllocateResponse {
        mounts: vec![Default::default()],
        devices: vec![Default::default()],
        cdi_devices: vec![Default::default()],
        ..Default::default()
    };
    let mut config = Default::default();
    devices::apply_allocation(response.clone(), &mut config);
    devices::apply_allocation(response, &mut config);
    assert_eq!(
        [
            config.mounts.len(),
            config.devices.len(),
            config.cdi_devices.len()
        ],
        [1; 3]
    );
}

#[tokio::test]
async fn refused_plugin_is_retried_with_a_back_off() {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let serve = |name: &str, version| {
        let path = node.root.join("plugins_registry").join(name);
        FakePlugin::serve(&path, "DevicePlugin", RESOURCE, version)
    };
    let refused = serve("refused", "v0");
    // Each of these registrations needs another scan.
    for name in ["a", "b", "c", "d", "e"] {
        serve(name, "v1beta1").expect_call("registered true").await;
    }
    let mut attempts = refused.take_calls().len();
    assert!(attempts <= 2, "{attempts}");
    eventually("the plugin is retried", async || {
        node.clock.advance(std::time::Duration::from_secs(30));
        attempts += refused.take_calls().len();
        attempts > 2
    })
    .await;
}

#[test]
fn corrupt_list_of_resources_does_not_stop_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("device-resources.json"), "[").unwrap();
    let inventory = devices::DeviceInventory::default();
    inventory.restore_from_checkpoint(dir.path()).unwrap();
}

#[tokio::test]
async fn renamed_plugin_offers_its_devices_only_under_the_new_name() {
    let (node, plugin) = node_with_plugin("gpu.sock").await;
    register(&node, "gpu.sock", "a.io/alias").await;
    expect_allocatable(&node, 8).await;
    plugin.stop();
    expect_allocatable(&node, 0).await;
    let path = node.root.join("device-plugins/gpu.sock");
    std::fs::rename(&path, path.with_extension("old")).unwrap();
    FakePlugin::serve(&path, "", "", "");
    expect_allocatable(&node, 8).await;
    register(&node, "gpu.sock", "a.io/renamed").await;
    eventually("only the new name has devices", async || {
        let mut resources = node.inventory.allocatable_devices();
        resources.retain(|r| !r.device_ids.is_empty());
        resources
            .iter()
            .map(|r| &r.resource_name)
            .eq(["a.io/renamed"])
    })
    .await;
}

#[tokio::test]
async fn known_plugin_registers_while_the_checkpoint_cannot_be_written() {
    let (node, _plugin) = node_with_plugin("gpu.sock").await;
    std::fs::create_dir(node.root.join("device-resources.json~")).unwrap();
    register(&node, "gpu.sock", RESOURCE).await;
}

#[tokio::test]
async fn container_waits_for_a_plugin_that_must_initialize_its_devices() {
    let (node, plugin) = node_with_plugin("gpu.sock").await;
    let pod = pod("p", &[], &[container("c", 1)]);
    start(&node, &pod, "c", "s1").await;
    plugin.stop();
    expect_allocatable(&node, 0).await;
    let c = find_container(&pod, "c").unwrap();
    let result = devices::allocate(&node.inventory, &node.root, &pod, c, "s1").await;
    assert_eq!(
        result.unwrap_err().to_string(),
        "cannot initialize a.io/gpu"
    );
}

#[tokio::test]
async fn hung_allocation_does_not_delay_the_devices_of_other_plugins() {
    let (node, _plugin) = node_with_plugin("gpu.sock").await;
    let path = node.root.join("plugins_registry/hung.sock");
    let hung = FakePlugin::serve(&path, "DevicePlugin", "a.io/hung", "v1beta1");
    expect_allocatable(&node, 8).await;
    let waiting = json!({"name": "c", "resources": {"limits": {"a.io/hung": "1"}}});
    let waiting = pod("p", &[], &[waiting]);
    let other = async {
        hung.expect_call("allocate d").await;
        let pod = pod("q", &[], &[container("c", 1)]);
        eventually("the other pod gets its device", async || {
            create_sandbox(&node, &pod).await.is_ok()
        })
        .await;
        hung.stop();
    };
    tokio::join!(create_sandbox(&node, &waiting), other)
        .0
        .unwrap();
}

#[tokio::test]
async fn concurrent_pods_get_different_devices() {
    let (node, _plugin) = node_with_plugin("gpu.sock").await;
    let pods = ["p", "q", "r"].map(|uid| pod(uid, &[], &[container("c", 2)]));
    let results = futures::future::join_all(pods.iter().map(|pod| create_sandbox(&node, pod)));
    assert_eq!(results.await.iter().flatten().count(), 2);
}

#[tokio::test]
async fn corrupt_checkpoint_blocks_allocations_only_while_its_containers_may_run() {
    let (node, _plugin) = node_with_plugin("gpu.sock").await;
    let [p, q] = ["p", "q"].map(|uid| {
        checkpoint::write(&node.root.join(format!("pods/{uid}/devices.json")), &0).unwrap();
        pod(uid, &[], &[container("c", 1)])
    });
    let error = create_sandbox(&node, &q).await.unwrap_err().to_string();
    assert!(error.contains("pods/p/devices.json"), "{error}");
    assert!(error.contains("delete the pod with UID p"), "{error}");
    std::fs::write(node.root.join("pods/stray-file"), "").unwrap();
    create_sandbox(&node, &p).await.unwrap();
    create_sandbox(&node, &q).await.unwrap();
}
