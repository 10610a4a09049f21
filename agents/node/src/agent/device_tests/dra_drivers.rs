//! Registration of DRA drivers, and preparation of claims.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::fake_plugin::FakePlugin;
use super::{TestNode, eventually};
use crate::agent::housekeeping::clean_up_orphaned_pods;
use crate::devices::dra;
use crate::host::checkpoint;
use crate::runtime::hollow::{HollowOptions, HollowRuntime};

const V1: &str = "v1.DRAPlugin";

fn serve(root: &Path, socket: &str, version: &str) -> FakePlugin {
    let path = root.join("plugins_registry").join(socket);
    FakePlugin::serve(&path, "DRAPlugin", "a.io", version)
}

async fn node_with_driver(version: &str) -> (TestNode, FakePlugin) {
    let dir = tempfile::tempdir().unwrap();
    let driver = serve(dir.path(), "old.sock", version);
    let node = TestNode::start(dir).await;
    driver.expect_call("registered true").await;
    (node, driver)
}

/// Stores a claim for `device` and returns its pod. Both have the UID `uid`.
fn pod_with_claim(node: &TestNode, uid: &str, claim: &str, device: &str) -> Pod {
    let result = json!({
        "request": "r", "driver": "a.io", "pool": "p", "device": device,
        "adminAccess": claim == "admin",
    });
    let object = json!({
        "metadata": {"name": claim, "namespace": "d", "uid": uid},
        "spec": {},
        "status": {
            "allocation": {"devices": {"results": [result]}},
            "reservedFor": [{"resource": "pods", "name": "p", "uid": uid}],
        },
    });
    let key = format!("resourceclaims/d/{claim}");
    node.server.state().objects.insert(key, object);
    let pod = json!({
        "metadata": {"name": "p", "namespace": "d", "uid": uid},
        "spec": {"containers": [], "resourceClaims": [{"name": "w", "resourceClaimName": claim}]},
    });
    serde_json::from_value(pod).unwrap()
}

async fn prepare(node: &TestNode, uid: &str, claim: &str, device: &str) -> anyhow::Result<()> {
    let pod = pod_with_claim(node, uid, claim, device);
    Box::pin(dra::prepare(&pod, &node.root, &node.client)).await
}

async fn expect_deleted_slices(node: &TestNode, driver: &str) {
    eventually("ResourceSlices are deleted", async || {
        node.clock.advance(Duration::from_secs(30));
        !node.server.state().deleted_collections.is_empty()
    })
    .await;
    let selector = format!("spec.nodeName=n1,spec.driver={driver}");
    assert_eq!(node.server.state().deleted_collections, [selector]);
}

#[tokio::test]
async fn removed_driver_loses_its_slices_and_does_not_block_new_pods() {
    let (node, _driver) = node_with_driver(V1).await;
    prepare(&node, "1", "c", "0").await.unwrap();
    std::fs::remove_file(node.root.join("plugins_registry/old.sock")).unwrap();
    eventually("the driver is deregistered", async || {
        let result = prepare(&node, "1", "c", "0").await;
        result.is_err_and(|e| format!("{e:#}").contains("is not registered"))
    })
    .await;
    prepare(&node, "2", "other", "1").await.unwrap_err();
    dra::unprepare(&node.root, "2").await.unwrap();
    assert!(node.server.state().deleted_collections.is_empty());
    expect_deleted_slices(&node, "a.io").await;
}

#[tokio::test]
async fn crashed_driver_loses_its_slices() {
    let (node, driver) = node_with_driver(V1).await;
    driver.stop();
    expect_deleted_slices(&node, "a.io").await;
}

#[tokio::test]
async fn restarted_agent_deletes_only_the_slices_of_drivers_that_do_not_return() {
    let dir = tempfile::tempdir().unwrap();
    for file in ["device-drivers/a.io.json", "device-drivers/b.io.json"] {
        checkpoint::write(&dir.path().join(file), &dir.path().join("gone.sock")).unwrap();
    }
    let driver = serve(dir.path(), "a.sock", V1);
    let node = TestNode::start(dir).await;
    driver.expect_call("registered true").await;
    expect_deleted_slices(&node, "b.io").await;
}

#[tokio::test]
async fn failed_rolling_update_returns_to_the_old_instance() {
    let (node, old) = node_with_driver(V1).await;
    let new = serve(&node.root, "new.sock", V1);
    new.expect_call("registered true").await;
    prepare(&node, "1", "c", "0").await.unwrap();
    assert_eq!(new.take_calls(), ["prepare 1"]);
    new.stop();
    eventually("the old instance is called", async || {
        prepare(&node, "1", "c", "0").await.is_ok() && old.take_calls() == ["prepare 1"]
    })
    .await;
}

#[tokio::test]
async fn recreated_claim_waits_until_its_predecessor_is_unprepared() {
    let (node, driver) = node_with_driver(V1).await;
    prepare(&node, "1", "c", "0").await.unwrap();
    // A claim from a template gets a new name, but can get the same device.
    for (claim, device) in [("c", "0"), ("c", "1"), ("generated", "0")] {
        prepare(&node, "2", claim, device).await.unwrap_err();
        dra::unprepare(&node.root, "2").await.unwrap();
    }
    prepare(&node, "3", "admin", "0").await.unwrap();
    dra::unprepare(&node.root, "1").await.unwrap();
    prepare(&node, "2", "c", "0").await.unwrap();
    assert_eq!(
        driver.take_calls(),
        ["prepare 1", "prepare 3", "unprepare 1", "prepare 2"]
    );
}

#[tokio::test]
async fn driver_may_serve_only_v1beta1() {
    let (node, driver) = node_with_driver("v1beta1.DRAPlugin").await;
    prepare(&node, "1", "c", "0").await.unwrap();
    dra::unprepare(&node.root, "1").await.unwrap();
    assert_eq!(driver.take_calls(), ["prepare 1", "unprepare 1"]);
}

#[tokio::test]
async fn claim_that_the_driver_skips_stays_prepared() {
    let (node, _driver) = node_with_driver(V1).await;
    prepare(&node, "1", "skipped", "0").await.unwrap();
    dra::unprepare(&node.root, "1").await.unwrap_err();
    assert!(node.root.join("pods/1/claims.json").exists());
}

#[tokio::test]
async fn hung_unprepare_does_not_delay_other_claims() {
    let (node, driver) = node_with_driver(V1).await;
    prepare(&node, "1", "hung", "0").await.unwrap();
    let other = async {
        driver.expect_call("unprepare 1").await;
        eventually("the other claim is prepared", async || {
            prepare(&node, "2", "c", "1").await.is_ok()
        })
        .await;
        driver.stop();
    };
    tokio::join!(dra::unprepare(&node.root, "1"), other)
        .0
        .unwrap();
}

#[tokio::test]
async fn claims_of_a_pod_that_was_deleted_while_no_agent_ran_are_unprepared() {
    let (node, driver) = node_with_driver(V1).await;
    prepare(&node, "p-1", "skipped", "0").await.unwrap();
    prepare(&node, "p-2", "c", "1").await.unwrap();
    let runtime = HollowRuntime::new(node.clock.clone(), HollowOptions::default());
    let logs = node.root.join("logs");
    let clean_up = clean_up_orphaned_pods(&runtime, &node.client, "n1", &node.root, &logs);
    clean_up.await.unwrap_err();
    assert_eq!(driver.take_calls()[2..], ["unprepare p-1", "unprepare p-2"]);
    let remaining = checkpoint::list(&node.root.join("pods")).unwrap();
    assert_eq!(remaining, [node.root.join("pods/p-1")]);
}

#[tokio::test]
async fn container_starts_without_a_claim_that_its_pod_does_not_need() {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let pod = json!({
        "metadata": {"name": "p", "namespace": "d", "uid": "1"},
        "spec": {
            "containers": [{"name": "c", "resources": {"claims": [{"name": "w"}]}}],
            "resourceClaims": [{"name": "w", "resourceClaimTemplateName": "t"}],
        },
        "status": {"resourceClaimStatuses": [{"name": "w"}]},
    });
    let pod: Pod = serde_json::from_value(pod).unwrap();
    Box::pin(dra::prepare(&pod, &node.root, &node.client))
        .await
        .unwrap();
    let container = &crate::pod_spec::containers(&pod)[0];
    let devices = dra::container_cdi_devices(&pod, container, &node.root).await;
    assert!(devices.unwrap().is_empty());
}

#[tokio::test]
async fn corrupt_checkpoint_blocks_only_unpreparing_until_it_is_rebuilt() {
    let (node, driver) = node_with_driver(V1).await;
    checkpoint::write(&node.root.join("pods/1/claims.json"), &0).unwrap();
    prepare(&node, "2", "other", "1").await.unwrap();
    let error = dra::unprepare(&node.root, "2")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("pods/1/claims.json"), "{error}");
    assert!(error.contains("delete the pod with UID 1"), "{error}");
    prepare(&node, "1", "c", "0").await.unwrap();
    dra::unprepare(&node.root, "2").await.unwrap();
    assert_eq!(
        driver.take_calls(),
        ["prepare 2", "prepare 1", "unprepare 2"]
    );
}
