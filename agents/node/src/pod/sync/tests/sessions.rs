//! Tests of the agent's choice of a server, and of an agent that the servers refuse.

use kontiki_model::failover;
use kontiki_wait::eventually;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_agent_runs_no_pods_until_it_is_accepted() {
    let fixture = Fixture::new().await;
    let wait_for_containers = async |count: usize| {
        eventually(&format!("the node runs {count} containers"), async || {
            fixture.running_containers().await.len() == count
        })
        .await;
    };
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    wait_for_containers(1).await;

    let refusal = tonic::Status::already_exists("another machine runs the node");
    fixture.server.state().session_error = Some(refusal);
    fixture.server.drop_sessions();
    wait_for_containers(0).await;
    let tries_again = |s: &FakeServer| s.state().hellos.last().unwrap().was_refused;
    fixture
        .wait_until("the agent tries again", tries_again)
        .await;
    assert!(fixture.running_containers().await.is_empty());

    fixture.server.state().session_error = None;
    wait_for_containers(1).await;
}

/// Restarts the fixture's agent with two servers. Returns the one that it has chosen, and the other.
async fn restart_with_two_servers(fixture: &mut Fixture) -> [FakeServer; 2] {
    fixture.stop().await;
    let mut servers = [(); 2].map(|()| FakeServer::new("10.2.0.0/24"));
    let mut config = fixture.config();
    config.api.endpoints.clear();
    for server in &servers {
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        config.api.endpoints.push(url);
    }
    fixture.start_with(config);
    let has_session = |server: &FakeServer| server.state().usage.is_some();
    let is_connected = |_: &FakeServer| servers.iter().any(has_session);
    fixture.wait_until("the agent connects", is_connected).await;
    servers.sort_by_key(|server| !has_session(server));
    servers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_leaves_a_server_after_two_lost_heartbeats() {
    for hangs in [true, false] {
        let mut fixture = Fixture::new().await;
        let [first, second] = restart_with_two_servers(&mut fixture).await;
        first.update_state(|state| (state.hangs, state.has_no_leader) = (hangs, !hangs));
        let has_moved = |_: &FakeServer| !second.state().hellos.is_empty();
        fixture.wait_until("the agent moves", has_moved).await;
        // A loaded machine can deliver the last heartbeat after the new session's `Hello`.
        assert!(first.state().lost_heartbeats <= 2, "hangs: {hangs}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_skips_a_server_that_does_not_respond_within_its_grace_period() {
    let mut fixture = Fixture::new().await;
    let [first, second] = restart_with_two_servers(&mut fixture).await;
    // The session has worked for a while.
    fixture.env.skipped_seconds.store(60, Ordering::Relaxed);
    second.state().hangs = true;
    let dropped_at = fixture.env.now_mono();
    first.drop_sessions();
    let has_returned = |_: &FakeServer| first.state().hellos.len() > 1;
    fixture.wait_until("the agent returns", has_returned).await;
    let gap = fixture.env.now_mono().since(dropped_at);
    assert!(gap < Duration::from_secs(5), "{gap:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_lease_is_renewed_only_with_a_session() {
    let fixture = Fixture::new().await;
    let lease = json!({"type": failover::CONDITION, "status": "True", "message": "10s"});
    let pod = json!({
        "metadata": {"name": "db", "namespace": "d", "uid": "db"},
        "spec": single_container_spec("x:1"),
        "status": {"conditions": [lease]},
    });
    fixture.server.update_state(|state| {
        state.objects.insert("pods/d/db".into(), pod.clone());
        state.pods.insert("db".into(), pod);
    });
    let is_running = |s: &FakeServer| phase(s, "db") == "Running";
    fixture.wait_until("the pod is running", is_running).await;

    // The API responds, but no server has decided yet whether this machine still has the node.
    fixture.server.state().session_error = Some(tonic::Status::unavailable("undecided"));
    fixture.server.drop_sessions();
    let has_tried = |count| move |s: &FakeServer| s.state().hellos.len() > count;
    fixture
        .wait_until("the session has ended", has_tried(1))
        .await;
    fixture.env.skipped_seconds.store(60, Ordering::Relaxed);
    // The backoff makes these attempts last longer than the interval between renewals.
    fixture
        .wait_until("the agent keeps trying", has_tried(6))
        .await;
    let is_renewed = |s: &FakeServer| {
        let events = &s.state().events;
        events.iter().any(|event| event.starts_with("LeaseExpired"))
    };
    assert!(!is_renewed(&fixture.server));

    fixture.server.state().session_error = None;
    fixture.wait_until("the lease is renewed", is_renewed).await;
}

#[tokio::test]
async fn running_agent_creates_its_node_again_only_after_a_restore() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod runs", |s| phase(s, "web") == "Running")
        .await;
    let may_create = |hello: &kontiki_proto::node::Hello| {
        !String::from_utf8_lossy(&hello.node_json).contains("deletionTimestamp")
    };
    fixture.server.state().hellos.clear();
    fixture.server.drop_sessions();
    fixture
        .wait_until("the agent returns", |s| !s.state().hellos.is_empty())
        .await;
    assert!(!fixture.server.state().hellos.iter().any(may_create));
    fixture
        .server
        .update_state(|s| s.revision_bump = 1_000_000_000);
    let registers = |s: &FakeServer| s.state().hellos.iter().any(may_create);
    fixture.wait_until("the agent registers", registers).await;
}
