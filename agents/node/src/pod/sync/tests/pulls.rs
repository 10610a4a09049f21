//! Tests of image pulls that take a long time.

use super::containers::has_event;
use super::*;

/// Returns a node that pulls one image at a time, once the test sets `is_released`.
async fn node_with_stalled_pulls() -> Fixture {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let options = HollowOptions {
        pull_delay: Duration::MAX,
        ..HollowOptions::default()
    };
    fixture.runtime = Arc::new(HollowRuntime::new(fixture.env.clone(), options));
    let mut config = fixture.config();
    config.policy.max_parallel_image_pulls = Some(std::num::NonZero::<u16>::MIN);
    fixture.start_with(config);
    fixture
}

/// Adds a pod that is named after its image.
async fn start_pull(fixture: &Fixture, name: &str) {
    fixture.add_pod(name, single_container_spec(name), json!({}));
    let is_pulling = |s: &FakeServer| has_event(s, &format!("Pulling image {name:?}"));
    fixture.wait_until("the pull starts", is_pulling).await;
}

#[tokio::test]
async fn pull_of_the_old_image_does_not_count_for_the_new_one() {
    let fixture = node_with_stalled_pulls().await;
    fixture.runtime.import_image("new");
    start_pull(&fixture, "old").await;
    fixture.server.update_state(|s| {
        s.pods.get_mut("old").unwrap()["spec"] = single_container_spec("new");
    });
    let is_updated =
        |s: &FakeServer| s.state().pods["old"]["status"]["containerStatuses"][0]["image"] == "new";
    fixture.wait_until("the image changes", is_updated).await;
    fixture.env.is_released.send_replace(true);
    let is_pulled = |s: &FakeServer| has_event(s, "pulled image \"new\"");
    fixture.wait_until("the image is pulled", is_pulled).await;
}

#[tokio::test]
async fn queued_pull_of_a_deleted_pod_does_not_start() {
    let fixture = node_with_stalled_pulls().await;
    for name in ["first", "deleted", "last"] {
        start_pull(&fixture, name).await;
    }
    fixture.server.delete_pod("deleted", 5);
    let is_deleted = |s: &FakeServer| !s.state().pods.contains_key("deleted");
    fixture.wait_until("the pod is deleted", is_deleted).await;
    fixture.env.is_released.send_replace(true);
    let is_running = |s: &FakeServer| phase(s, "last") == "Running";
    fixture.wait_until("the last pod runs", is_running).await;
    assert_eq!(fixture.runtime.image_status("deleted").await.unwrap(), None);
}

#[tokio::test]
async fn runtime_gets_hours_for_a_pull() {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("cri.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let runtime = crate::runtime::cri::CriRuntime::new(socket);
    tokio::spawn(async move { runtime.pull_image("x", None, None).await });
    let (sender, mut timeouts) = tokio::sync::mpsc::channel(1);
    let service = hyper::service::service_fn(move |request: http::Request<_>| {
        sender
            .try_send(request.headers()["grpc-timeout"].clone())
            .unwrap();
        std::future::pending::<std::io::Result<http::Response<String>>>()
    });
    let stream = TokioIo::new(listener.accept().await.unwrap().0);
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(builder.serve_connection(stream, service));
    assert_eq!(
        timeouts.recv().await.unwrap(),
        "86400000m",
        "24 hours in ms"
    );
}
