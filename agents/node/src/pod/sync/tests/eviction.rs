//! Tests of the eviction manager on a node whose disk is low.

use super::*;
use crate::eviction::policy::{ImageGcPolicy, Signal};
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
async fn recent_image_is_removed_before_a_pod_is_evicted() {
    let fixture = Fixture::new().await;
    fixture.runtime.import_image("x@sha256:1");
    let manager = manager_without_pods(&fixture).await;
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
