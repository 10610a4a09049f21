//! The health of devices in container statuses.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kontiki_base::env::Env as _;
use serde_json::{Value, json};

use super::fake_plugin::FakePlugin;
use super::{TestNode, eventually};
use crate::devices::PodDevices;
use crate::host::checkpoint;

async fn node_with_devices() -> (TestNode, FakePlugin, Pod) {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let dir = node.root.join("plugins_registry");
    FakePlugin::serve(&dir.join("a"), "DevicePlugin", "a.io/gpu", "v1beta1");
    let services = "v1.DRAPlugin v1alpha1.DRAResourceHealth";
    let driver = FakePlugin::serve(&dir.join("b"), "DRAPlugin", "a.io", services);
    let allocations = json!([
        {"container": "c", "resource": "a.io/gpu", "ids": ["b"], "sandbox": "", "needs": []},
    ]);
    checkpoint::write(&node.root.join("pods/p/devices.json"), &allocations).unwrap();
    let devices = json!([
        {"requests": ["r/small"], "names": ["a.io/gpu=0"], "pool": "p", "device": "0"},
        {"requests": [], "names": [], "pool": "p", "device": "1"},
        {"requests": ["other"], "names": [], "pool": "p", "device": "2"},
    ]);
    let claims = json!([
        {"wish": "w", "namespace": "d", "name": "x", "uid": "x", "drivers": {"a.io": devices}},
    ]);
    checkpoint::write(&node.root.join("pods/p/claims.json"), &claims).unwrap();
    let resources = json!({"limits": {"a.io/gpu": "1"}, "claims": [{"name": "w", "request": "r"}]});
    let spec = json!({"containers": [{"name": "c", "resources": resources}]});
    let pod = serde_json::from_value(json!({"metadata": {"uid": "p"}, "spec": spec})).unwrap();
    (node, driver, pod)
}

/// Updates the pod's status as the sync loop does, until it shows the first DRA device like this.
async fn expect_health(node: &TestNode, pod: &mut Pod, mut first: Value) {
    first["resourceID"] = json!("a.io/gpu=0");
    let second = json!({"resourceID": "a.io/p/1", "health": "Unknown"});
    let expected = json!([
        {"name": "a.io/gpu", "resources": [{"resourceID": "b", "health": "Healthy"}]},
        {"name": "claim:w/r", "resources": [first, second]},
    ]);
    let devices = PodDevices::load(&node.root, pod).await;
    eventually("the health is reported", async || {
        let status = json!({"containerStatuses": [{"name": "c"}]});
        let mut status: PodStatus = serde_json::from_value(status).unwrap();
        devices.add_health(&mut status, pod, &node.inventory, node.clock.now_mono());
        pod.status = Some(status);
        json!(pod.status)["containerStatuses"][0]["allocatedResourcesStatus"] == expected
    })
    .await;
}

#[tokio::test]
async fn health_report_expires() {
    let (node, _driver, mut pod) = node_with_devices().await;
    expect_health(
        &node,
        &mut pod,
        json!({"health": "Unhealthy", "message": "hot"}),
    )
    .await;
    let devices = PodDevices::load(&node.root, &pod).await;
    for has_expired in [false, true] {
        node.clock.advance(Duration::from_secs(40));
        let now = node.clock.now_mono();
        assert_eq!(devices.has_changed(&pod, &node.inventory, now), has_expired);
    }
    expect_health(&node, &mut pod, json!({"health": "Unknown"})).await;
}

#[tokio::test]
async fn health_is_unknown_without_a_driver_except_for_finished_pods() {
    let (node, driver, mut pod) = node_with_devices().await;
    let unhealthy = json!({"health": "Unhealthy", "message": "hot"});
    expect_health(&node, &mut pod, unhealthy.clone()).await;
    driver.stop();
    expect_health(&node, &mut pod.clone(), json!({"health": "Unknown"})).await;
    std::fs::remove_dir_all(node.root.join("pods/p")).unwrap();
    expect_health(&node, &mut pod, unhealthy).await;
}
