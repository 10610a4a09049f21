//! Tests of when the sync loop refreshes volumes.

use super::*;
use crate::pod::sync::entry::PodEntry;
use crate::pod::sync::observe::observe_pod;

#[tokio::test]
async fn restarted_agent_refreshes_the_volumes_of_a_terminating_pod() {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["volumes"] = json!([{"name": "v", "configMap": {"name": "m"}}]);
    fixture.add_pod("p", spec, json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "p") == "Running")
        .await;
    let pod = serde_json::from_value(fixture.server.state().pods["p"].clone()).unwrap();
    let mut entry = PodEntry::new(pod, true, 0, 0);
    entry.mark_deleted(0);
    assert!(!entry.needs_volume_refresh());
    let observed = observe_pod(fixture.runtime.as_ref(), "p", &entry.observed).await;
    entry.observed = Arc::new(observed.unwrap().0);
    assert!(entry.needs_volume_refresh());
}
