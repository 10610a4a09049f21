//! Tests of the eviction manager.

use super::*;
use crate::eviction::policy::{ImageGcPolicy, PressureCondition, Signal};
use crate::eviction::thresholds::MetThreshold;
use crate::pod::sync::eviction_manager::EvictionManager;
use crate::runtime::ImageStore;

const DISK_IS_LOW: MetThreshold = MetThreshold {
    signal: Signal::NodeFsAvailable,
    soft: false,
    threshold: 1,
    available: 0,
};

async fn manager_without_pods(fixture: &Fixture) -> EvictionManager {
    let mut config = fixture.config();
    // This leads from any cgroup mount to the test's directory, where plain files need no root.
    config.cgroup_parent = format!("{}{}", "/..".repeat(16), fixture.dir.path().display());
    config.policy.cgroup_driver = Some(crate::cgroups::CgroupDriver::Cgroupfs);
    config.policy.image_gc = Some(ImageGcPolicy {
        high_threshold_percent: 0,
        low_threshold_percent: 0,
        minimum_age: Duration::from_secs(120),
    });
    let store = ImageStore {
        dir: Some(fixture.dir.path().to_owned()),
        sandbox_image: None,
    };
    let (inputs, _) = tokio::sync::mpsc::channel(1);
    EvictionManager::new(node_context(&config).await, inputs, store)
}

#[tokio::test]
async fn new_image_survives_disk_pressure_until_its_minimum_age() {
    let fixture = Fixture::new().await;
    fixture.runtime.import_image("x@sha256:1");
    let manager = manager_without_pods(&fixture).await;
    manager.reclaim(&[DISK_IS_LOW]).await.unwrap();
    assert_eq!(fixture.runtime.list_images().await.unwrap().len(), 1);
    fixture.env.skipped_seconds.store(120, Ordering::Relaxed);
    manager.reclaim(&[DISK_IS_LOW]).await.unwrap();
    assert_eq!(fixture.runtime.list_images().await.unwrap(), []);
}

#[tokio::test]
async fn low_disk_is_reported_in_events_of_the_node() {
    let fixture = Fixture::new().await;
    let manager = manager_without_pods(&fixture).await;
    manager.collect_images().await.unwrap();
    manager.reclaim(&[DISK_IS_LOW]).await.unwrap();
    for reason in ["FreeDiskSpaceFailed", "EvictionThresholdMet"] {
        let is_reported = |s: &FakeServer| containers::has_event(s, reason);
        fixture.wait_until(reason, is_reported).await;
    }
}

#[tokio::test]
async fn memory_of_a_pod_is_that_of_its_cgroup() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    let runs = |s: &FakeServer| phase(s, "web") == "Running";
    fixture.wait_until("the pod runs", runs).await;
    let pod = fixture.server.state().pods["web"].clone();
    let pods = vec![Arc::new(serde_json::from_value(pod).unwrap())];
    let manager = manager_without_pods(&fixture).await;
    let memory = async || {
        let measured = manager.measure_pods(pods.clone(), PressureCondition::MemoryPressure);
        measured.await.unwrap()[0].1.memory
    };
    assert_eq!(
        memory().await,
        4 << 20,
        "without a cgroup, containers count"
    );
    let cgroup = fixture.dir.path().join("besteffort/podweb");
    std::fs::create_dir_all(&cgroup).unwrap();
    std::fs::write(cgroup.join("memory.current"), "90000000").unwrap();
    std::fs::write(cgroup.join("memory.stat"), "inactive_file 10000000").unwrap();
    assert_eq!(memory().await, 80_000_000);
}
