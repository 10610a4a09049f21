//! Tests of the Lease service: grants, TTLs, keep-alives and expiry.

use kontiki_wait::{eventually, let_time_pass};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::*;

async fn grant(server: &TestServer, id: i64, ttl: i64) -> pb::LeaseGrantResponse {
    server
        .lease()
        .lease_grant(pb::LeaseGrantRequest { id, ttl })
        .await
        .unwrap()
        .into_inner()
}

async fn put_with_lease(server: &TestServer, key: &str, lease: i64) {
    server
        .kv()
        .put(pb::PutRequest {
            key: key.to_owned().into(),
            lease,
            ..Default::default()
        })
        .await
        .unwrap();
}

async fn time_to_live(server: &TestServer, id: i64) -> pb::LeaseTimeToLiveResponse {
    server
        .lease()
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true })
        .await
        .unwrap()
        .into_inner()
}

#[tokio::test]
async fn leases_are_granted_listed_and_revoked() {
    let server = &start_server().await;
    let granted = grant(server, 0, 60).await;
    assert!(granted.id > 0 && granted.ttl == 60 && granted.error.is_empty());
    assert_eq!(
        granted.header.unwrap().revision,
        1,
        "a grant creates no revision"
    );
    assert_eq!(
        grant(server, -5, 0).await.ttl,
        1,
        "the TTL is raised to one and a half election timeouts"
    );
    let duplicate = server
        .lease()
        .lease_grant(pb::LeaseGrantRequest {
            id: granted.id,
            ttl: 60,
        })
        .await;
    assert_eq!(
        code_and_message(duplicate),
        (
            Code::FailedPrecondition,
            "etcdserver: lease already exists".into()
        )
    );
    let too_long = server
        .lease()
        .lease_grant(pb::LeaseGrantRequest {
            id: 0,
            ttl: 9_000_000_001,
        })
        .await;
    assert_eq!(
        code_and_message(too_long),
        (Code::OutOfRange, "etcdserver: too large lease TTL".into())
    );
    put_with_lease(server, "b", granted.id).await;
    put_with_lease(server, "a", granted.id).await;
    let mut leases: Vec<_> = server
        .lease()
        .lease_leases(pb::LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner()
        .leases
        .iter()
        .map(|l| l.id)
        .collect();
    leases.sort_unstable();
    assert_eq!(leases, [-5, granted.id]);
    let info = time_to_live(server, granted.id).await;
    assert!((58..=60).contains(&info.ttl) && info.granted_ttl == 60);
    assert_eq!(info.keys, ["a", "b"]);
    let revoked = server
        .lease()
        .lease_revoke(pb::LeaseRevokeRequest { id: granted.id })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        revoked.header.unwrap().revision,
        4,
        "both keys are deleted in one revision"
    );
    assert_eq!(server.get("a", "c").await.count, 0);
    let again = server
        .lease()
        .lease_revoke(pb::LeaseRevokeRequest { id: granted.id })
        .await;
    assert_eq!(
        code_and_message(again),
        (
            Code::NotFound,
            "etcdserver: requested lease not found".into()
        )
    );
    let missing = time_to_live(server, granted.id).await;
    assert_eq!(
        (missing.id, missing.ttl, missing.granted_ttl),
        (granted.id, -1, 0)
    );
}

#[tokio::test]
async fn keep_alive_responds_to_each_request() {
    let server = &start_server().await;
    let id = grant(server, 0, 60).await.id;
    let (tx, requests) = mpsc::channel(4);
    let mut responses = server
        .lease()
        .lease_keep_alive(ReceiverStream::new(requests))
        .await
        .unwrap()
        .into_inner();
    for (id, ttl) in [(id, 60), (424_242, 0), (id, 60)] {
        tx.send(pb::LeaseKeepAliveRequest { id }).await.unwrap();
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!(
            (response.id, response.ttl),
            (id, ttl),
            "a missing lease is not an error"
        );
    }
}

#[tokio::test]
async fn lease_expiry_deletes_attached_keys() {
    let server = &start_server().await;
    let granted_at = tokio::time::Instant::now();
    let id = grant(server, 0, 2).await.id;
    put_with_lease(server, "k", id).await;
    eventually("the lease expires", async || {
        server.get("k", "").await.count == 0
    })
    .await;
    assert!(
        granted_at.elapsed() >= Duration::from_secs(2),
        "the lease must not expire early"
    );
    assert_eq!(server.get("k", "").await.header.unwrap().revision, 3);
    assert_eq!(time_to_live(server, id).await.ttl, -1);
}

#[tokio::test]
async fn time_to_live_fails_without_a_leader() {
    let server = &start_server().await;
    let id = grant(server, 0, 60).await.id;
    server.member.consensus.update_status(|s| s.leader = None);
    let result = server
        .lease()
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false })
        .await;
    assert_eq!(
        code_and_message(result),
        (Code::Unavailable, "etcdserver: no leader".into())
    );
}

#[tokio::test]
async fn leader_change_restarts_lease_ttl() {
    let server = &start_server().await;
    let id = grant(server, 0, 2).await.id;
    server
        .member
        .consensus
        .update_status(|s| s.role = crate::raft::Role::Follower);
    let_time_pass(Duration::from_secs(2)).await;
    server.member.consensus.update_status(|s| {
        s.role = crate::raft::Role::Leader;
        s.term = s.term.next();
    });
    assert!(
        time_to_live(server, id).await.ttl >= 1,
        "the lease must outlive its original deadline, and have its full TTL"
    );
}
