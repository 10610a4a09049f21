//! Tests of the probes of a container that has only just started.

use super::containers::has_event;
use super::*;

async fn start_failing(probe: &str) -> Fixture {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["containers"][0][probe] =
        json!({"exec": {"command": ["exit", "1"]}, "periodSeconds": 100, "failureThreshold": 1});
    fixture.add_pod("web", spec, json!({}));
    let has_failed = |s: &FakeServer| has_event(s, "probe failed");
    fixture.wait_until("the probe fails", has_failed).await;
    fixture
}

#[tokio::test]
async fn container_has_a_whole_period_to_pass_its_startup_probe() {
    let fixture = start_failing("startupProbe").await;
    // Events are written in order, so this pod's come after the decision about the first.
    fixture.add_pod("later", single_container_spec("later:1"), json!({}));
    fixture
        .wait_until("a later pod starts", |s| has_event(s, "later:1"))
        .await;
    let is_killed = |s: &FakeServer| has_event(s, "Killing");
    assert!(!is_killed(&fixture.server));
    fixture.env.skipped_seconds.store(100, Ordering::Relaxed);
    fixture.server.update_state(|_| {});
    fixture
        .wait_until("the container is killed", is_killed)
        .await;
}

#[tokio::test]
async fn first_readiness_probe_is_repeated_before_its_period_ends() {
    let fixture = start_failing("readinessProbe").await;
    fixture.env.skipped_seconds.store(50, Ordering::Relaxed);
    fixture.server.update_state(|_| {});
    let is_repeated = |s: &FakeServer| has_event(s, "again: Readiness probe failed");
    fixture
        .wait_until("the probe is repeated", is_repeated)
        .await;
}
