//! Controllers write only while their server leads. Two servers watch the same Deployment, so when
//! one of them has acted on it, the other has had the time to.

use kontiki_agents::Caches;
use kontiki_agents::metrics::ReconcileLabels;
use kontiki_base::Term;
use kontiki_control::Kind;
use serde_json::json;

use crate::common::{FakeApiServer, eventually};
use crate::{TestServer, create_namespace, deployment, key, observed_replicas, start_server};

/// Counts a server's reconciles of Deployments that have tried to write.
fn attempts(server: &TestServer) -> u64 {
    let count = |outcome| {
        let labels = ReconcileLabels {
            controller: "deployment-controller",
            outcome,
        };
        let reconciles = &server.caches.metrics.reconciles;
        reconciles.get_or_create(&labels).get()
    };
    ["done", "retry", "fenced"].into_iter().map(count).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn controllers_write_only_as_leader_of_the_current_term() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.with_state(|s| s.term = 5);
    fake.create(deployment(3));
    let follower = start_server(&api, &[], None).await;
    follower.caches.wait_until(Caches::has_synced).await;

    let leader = start_server(&api, &[], Some(4)).await;
    eventually("a write of the stale term is rejected", || {
        fake.with_state(|s| s.fenced_writes > 0)
    })
    .await;
    assert_eq!(fake.writes(), [""; 0]);

    leader.leadership.send_replace(Some(Term::new(5)));
    eventually("the leader has created the pods", || {
        observed_replicas(&fake) == 3
    })
    .await;
    assert_eq!(attempts(&follower), 0, "a follower must not write");

    // The Deployment stays queued for its progress deadline until the term ends.
    leader.leadership.send_replace(None);
    eventually("the controllers stop", || leader.caches.queue.is_empty()).await;
    let before = attempts(&leader);
    assert!(before > 0);
    fake.update(Kind::Deployment, &key("web"), |d| {
        d["spec"]["replicas"] = json!(9)
    });
    fake.with_state(|s| s.term = 6);
    follower.leadership.send_replace(Some(Term::new(6)));
    eventually("the next leader has scaled up", || {
        observed_replicas(&fake) == 9
    })
    .await;
    assert_eq!(attempts(&leader), before, "a former leader must not write");
}
