//! Tests of slow pulls, lifecycle hooks, and the files of old container instances.

use super::*;

pub(super) fn has_event(server: &FakeServer, text: &str) -> bool {
    server.state().events.iter().any(|e| e.contains(text))
}

fn add_pod_with_hooks(fixture: &Fixture, post_start: [&str; 2]) {
    let mut spec = single_container_spec("x:1");
    spec["containers"][0]["lifecycle"] = json!({
        "postStart": {"exec": {"command": post_start}},
        "preStop": {"exec": {"command": ["exit", "1"]}},
    });
    fixture.add_pod("web", spec, json!({}));
}

#[tokio::test]
async fn post_start_hook_may_take_an_hour() {
    let fixture = Fixture::new().await;
    fixture
        .env
        .shortens_long_sleeps
        .store(true, Ordering::Relaxed);
    add_pod_with_hooks(&fixture, ["sleep", "3600"]);
    let has_failed = |s: &FakeServer| has_event(s, "FailedPostStartHook");
    let has_ended = |s: &FakeServer| {
        has_failed(s) || s.state().pods["web"]["status"]["containerStatuses"][0]["ready"] == true
    };
    fixture.wait_until("the hook ends", has_ended).await;
    assert!(!has_failed(&fixture.server));
}

#[tokio::test]
async fn pre_stop_hook_runs_after_a_failed_post_start_hook() {
    let fixture = Fixture::new().await;
    add_pod_with_hooks(&fixture, ["exit", "1"]);
    let has_run = |s: &FakeServer| has_event(s, "FailedPreStopHook");
    fixture.wait_until("the hook has run", has_run).await;
}

#[tokio::test]
async fn slow_pull_is_canceled_once_its_pod_is_deleted() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    fixture
        .env
        .shortens_long_sleeps
        .store(true, Ordering::Relaxed);
    let options = HollowOptions {
        pull_delay: Duration::from_secs(1 << 30),
        ..HollowOptions::default()
    };
    fixture.runtime = Arc::new(HollowRuntime::new(fixture.env.clone(), options));
    fixture.start();
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pull starts", |s| has_event(s, "Pulling"))
        .await;
    let is_canceled = |s: &FakeServer| has_event(s, "no longer needs");
    assert!(!is_canceled(&fixture.server));
    fixture.server.delete_pod("web", 5);
    fixture.wait_until("the pull ends", is_canceled).await;
}

#[tokio::test]
async fn files_of_an_old_instance_are_deleted_with_it() {
    let fixture = Fixture::new().await;
    fixture.runtime.require_volumes();
    let create = |name: &str| {
        let path = fixture.dir.path().join("pods").join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, "text").unwrap();
        path
    };
    let old = [
        "d_web_web/c/0.log",
        "d_web_web/c/0.log.17",
        "web/containers/c/0",
    ]
    .map(create);
    let kept = [
        "d_web_web/c/1.log",
        "d_web_web/c/2.log",
        "d_web_web/b/0.log",
    ]
    .map(create);
    fixture.add_pod("web", single_container_spec("x:0"), json!({}));
    for attempt in 0..3 {
        fixture.server.update_state(|s| {
            s.pods.get_mut("web").unwrap()["spec"] = single_container_spec(&format!("x:{attempt}"));
        });
        let is_running = |s: &FakeServer| {
            let status = &s.state().pods["web"]["status"]["containerStatuses"][0];
            status["restartCount"] == attempt && status["ready"] == true
        };
        fixture.wait_until("the instance runs", is_running).await;
    }
    let are_deleted = |_: &FakeServer| !old.iter().any(|path| path.exists());
    fixture
        .wait_until("the files are deleted", are_deleted)
        .await;
    assert!(kept.iter().all(|path| path.exists()));
}

#[tokio::test]
async fn pre_stop_hook_runs_for_a_pod_that_was_removed_while_the_agent_was_down() {
    let mut fixture = Fixture::new().await;
    add_pod_with_hooks(&fixture, ["exit", "0"]);
    fixture
        .wait_until("the pod runs", |s| phase(s, "web") == "Running")
        .await;
    fixture.stop().await;
    fixture.server.update_state(|s| s.pods.clear());
    fixture.start();
    let has_run = |s: &FakeServer| has_event(s, "FailedPreStopHook");
    fixture.wait_until("the hook has run", has_run).await;
}

#[tokio::test]
async fn image_that_is_imported_ends_the_backoff_of_its_pull() {
    let fixture = Fixture::new().await;
    let skip = |seconds| {
        fixture
            .env
            .skipped_seconds
            .fetch_add(seconds, Ordering::Relaxed);
        fixture.server.update_state(|_| {});
    };
    let image = "invalid.invalid/x:1";
    fixture.add_pod("web", single_container_spec(image), json!({}));
    let has_long_backoff = |s: &FakeServer| {
        skip(5);
        let statuses = s.state().statuses.get("web").cloned().unwrap_or_default();
        let is_failed_pull = |status: &&Value| status.to_string().contains("ErrImagePull");
        statuses.iter().filter(is_failed_pull).count() >= 5
    };
    fixture
        .wait_until("pulls keep failing", has_long_backoff)
        .await;
    fixture.runtime.import_image(image);
    let imported_at = fixture.env.now_mono();
    let runs = |s: &FakeServer| {
        // The backoff has more than a minute left.
        if fixture.env.now_mono().since(imported_at).as_secs() < 30 {
            skip(10);
        }
        phase(s, "web") == "Running"
    };
    fixture.wait_until("the pod runs", runs).await;
}

#[tokio::test]
async fn starts_and_failures_of_pods_with_a_user_namespace_are_counted() {
    let metrics = &crate::metrics::METRICS;
    let starts = metrics.userns_pod_starts.get();
    let errors = metrics.userns_pod_errors.get();
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["hostUsers"] = false.into();
    spec["runtimeClassName"] = "missing".into();
    fixture.add_pod("web", spec, json!({}));
    let is_counted = |_: &FakeServer| {
        metrics.userns_pod_starts.get() > starts && metrics.userns_pod_errors.get() > errors
    };
    fixture.wait_until("both counters rise", is_counted).await;
}
