//! Tests of the Cluster, Maintenance, Lock, Election and Health services, and of unknown methods.

use kontiki_proto::etcd::{v3electionpb, v3lockpb};
use kontiki_wait::{TIMEOUT, eventually};
use pb::auth_client::AuthClient;
use v3electionpb::election_client::ElectionClient;
use v3lockpb::lock_client::LockClient;

use super::*;

#[tokio::test]
#[allow(clippy::too_many_lines, reason = "the steps of one test scenario")]
async fn members_are_listed_and_changed() {
    let server = &start_server().await;
    let list = server
        .cluster()
        .member_list(pb::MemberListRequest { linearizable: true })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        list.header.unwrap().revision,
        0,
        "Cluster responses carry no revision"
    );
    assert_eq!(
        (
            list.members.len(),
            list.members[0].name.as_str(),
            list.members[0].id
        ),
        (1, "solo", 0xa11)
    );
    let add = |url: &str, learner| pb::MemberAddRequest {
        peer_ur_ls: vec![url.into()],
        is_learner: learner,
    };
    let invalid_url = code_and_message(server.cluster().member_add(add("nonsense", true)).await);
    assert_eq!(
        invalid_url,
        (
            Code::InvalidArgument,
            "etcdserver: given member URLs are invalid".into()
        )
    );
    let duplicate_url = code_and_message(
        server
            .cluster()
            .member_add(add("http://127.0.0.1:2380", true))
            .await,
    );
    assert_eq!(
        duplicate_url,
        (
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists".into()
        )
    );
    let added = server
        .cluster()
        .member_add(add("http://127.0.0.1:9", true))
        .await
        .unwrap()
        .into_inner();
    let member = added.member.unwrap();
    assert!(member.is_learner && member.name.is_empty() && added.members.len() == 2);
    let second = code_and_message(
        server
            .cluster()
            .member_add(add("http://127.0.0.1:10", true))
            .await,
    );
    assert_eq!(
        second,
        (
            Code::FailedPrecondition,
            "etcdserver: too many learner members in cluster".into()
        )
    );
    let promote = |id| async move {
        server
            .cluster()
            .member_promote(pb::MemberPromoteRequest { id })
            .await
    };
    assert_eq!(
        code_and_message(promote(1).await),
        (Code::NotFound, "etcdserver: member not found".into())
    );
    let voter = (
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member".to_owned(),
    );
    assert_eq!(code_and_message(promote(0xa11).await), voter);
    let move_to = |id, url: &str| pb::MemberUpdateRequest {
        id,
        peer_ur_ls: vec![url.into()],
    };
    let duplicate_update = code_and_message(
        server
            .cluster()
            .member_update(move_to(member.id, "http://127.0.0.1:2380"))
            .await,
    );
    assert_eq!(
        duplicate_update,
        (
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists".into()
        )
    );
    let moved = server
        .cluster()
        .member_update(move_to(member.id, "http://127.0.0.1:11"))
        .await
        .unwrap()
        .into_inner();
    assert!(
        moved
            .members
            .iter()
            .any(|m| m.peer_ur_ls == ["http://127.0.0.1:11"] && m.is_learner),
        "still a learner"
    );
    let promoted = promote(member.id).await.unwrap().into_inner();
    assert!(promoted.members.iter().all(|m| !m.is_learner));
    server
        .member
        .consensus
        .unreachable
        .lock()
        .push(kontiki_base::ids::MemberId::new(member.id));
    let unhealthy = code_and_message(
        server
            .cluster()
            .member_add(add("http://127.0.0.1:12", false))
            .await,
    );
    assert_eq!(
        unhealthy.1, "etcdserver: re-configuration failed due to not enough started members",
        "the promoted member has not started"
    );
    let removed = server
        .cluster()
        .member_remove(pb::MemberRemoveRequest { id: member.id })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(removed.members.len(), 1);
    let remove = code_and_message(
        server
            .cluster()
            .member_remove(pb::MemberRemoveRequest { id: 0xa11 })
            .await,
    );
    assert_eq!(
        remove,
        (
            Code::Unknown,
            "etcdserver: re-configuration failed due to not enough started members".into()
        )
    );
    let unknown = code_and_message(
        server
            .cluster()
            .member_remove(pb::MemberRemoveRequest { id: 5 })
            .await,
    );
    assert_eq!(
        unknown,
        (Code::NotFound, "etcdserver: member not found".into())
    );
}

#[tokio::test]
async fn status_needs_no_quorum() {
    let server = &start_server().await;
    server.put("k", "v").await;
    server
        .member
        .consensus
        .partitioned
        .store(true, std::sync::atomic::Ordering::Relaxed);
    let status = server
        .maintenance()
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.leader, status.raft_term, status.errors.len()),
        (0xa11, 1, 0)
    );
    assert!(
        status.version.starts_with("3.6.") && status.db_size > 0 && status.raft_applied_index > 0
    );
    assert_eq!(status.header.unwrap().revision, 2);
    server.member.consensus.update_status(|s| s.leader = None);
    let status = server
        .maintenance()
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.leader, status.errors),
        (0, vec!["etcdserver: no leader".to_owned()])
    );
}

#[tokio::test]
async fn maintenance_responses_match_etcd() {
    let server = &start_server().await;
    server.put("k", "v").await;
    let hash = |revision| async move {
        server
            .maintenance()
            .hash_kv(pb::HashKvRequest { revision })
            .await
    };
    let first = hash(0).await.unwrap().into_inner();
    assert_eq!((first.hash_revision, first.compact_revision), (2, -1));
    server.put("k", "w").await;
    assert_ne!(hash(0).await.unwrap().into_inner().hash, first.hash);
    assert_eq!(hash(2).await.unwrap().into_inner().hash, first.hash);
    assert_eq!(
        code_and_message(hash(9).await).1,
        "etcdserver: mvcc: required revision is a future revision"
    );
    assert_eq!(
        server
            .maintenance()
            .defragment(pb::DefragmentRequest {})
            .await
            .unwrap()
            .into_inner()
            .header,
        None
    );
    let move_leader = |target_id| async move {
        server
            .maintenance()
            .move_leader(pb::MoveLeaderRequest { target_id })
            .await
    };
    assert_eq!(
        code_and_message(move_leader(0).await),
        (
            Code::FailedPrecondition,
            "etcdserver: bad leader transferee".into()
        )
    );
    assert_eq!(
        move_leader(0xa11).await.unwrap().into_inner().header,
        None,
        "a transfer to the current leader succeeds"
    );
    server
        .member
        .consensus
        .update_status(|s| s.role = crate::raft::Role::Follower);
    assert_eq!(
        code_and_message(move_leader(0xa11).await),
        (Code::FailedPrecondition, "etcdserver: not leader".into())
    );
    let downgrade = |version: &str| pb::DowngradeRequest {
        action: 0,
        version: version.into(),
    };
    let malformed = code_and_message(server.maintenance().downgrade(downgrade("x")).await);
    assert_eq!(
        malformed,
        (
            Code::InvalidArgument,
            "etcdserver: wrong downgrade target version format".into()
        )
    );
    let too_old = code_and_message(server.maintenance().downgrade(downgrade("3.4.0")).await);
    assert_eq!(
        too_old,
        (
            Code::InvalidArgument,
            "etcdserver: invalid downgrade target version".into()
        )
    );
}

/// Sends an alarm request and returns the alarms in the response as `(member ID, alarm type)`.
async fn alarm(server: &TestServer, action: i32, member_id: u64, alarm: i32) -> Vec<(u64, i32)> {
    let res = server
        .maintenance()
        .alarm(pb::AlarmRequest {
            action,
            member_id,
            alarm,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(res.header.unwrap().member_id, 0xa11);
    res.alarms
        .into_iter()
        .map(|alarm| (alarm.member_id, alarm.alarm))
        .collect()
}

#[tokio::test]
async fn alarms_are_activated_listed_and_deactivated() {
    const GET: i32 = 0;
    const ACTIVATE: i32 = 1;
    const DEACTIVATE: i32 = 2;
    let server = &start_server().await;
    let lease = pb::LeaseGrantRequest { ttl: 60, id: 7 };
    server.lease().lease_grant(lease).await.unwrap();
    server.put("k", "v").await;
    assert_eq!(alarm(server, GET, 0, 0).await, []);
    assert_eq!(
        alarm(server, ACTIVATE, 5, 0).await,
        [],
        "alarm type NONE is a no-op"
    );
    assert_eq!(
        alarm(server, DEACTIVATE, 5, 1).await,
        [],
        "the alarm is not active"
    );
    assert_eq!(alarm(server, ACTIVATE, 5, 1).await, [(5, 1)]);
    assert_eq!(
        alarm(server, ACTIVATE, 5, 1).await,
        [(5, 1)],
        "activation is idempotent"
    );
    assert_eq!(alarm(server, ACTIVATE, 0, 1).await, [(0, 1)]);
    assert_eq!(
        alarm(server, GET, 9, 0).await,
        [(0, 1), (5, 1)],
        "GET ignores the member ID"
    );
    assert_eq!(alarm(server, GET, 0, 2).await, []);
    let status = server
        .maintenance()
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        status.errors,
        ["alarm:NOSPACE ", "memberID:5 alarm:NOSPACE "]
    );
    // Requests that add data are rejected, both when proposed and when applied. Requests that free
    // space are accepted.
    let no_space = (
        Code::ResourceExhausted,
        "etcdserver: mvcc: database space exceeded".to_owned(),
    );
    let put = pb::PutRequest {
        key: "k".into(),
        value: "w".into(),
        ..Default::default()
    };
    assert_eq!(
        code_and_message(server.kv().put(put.clone()).await),
        no_space
    );
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    let txn = |op| pb::TxnRequest {
        failure: vec![op],
        ..Default::default()
    };
    let put_op = op(pb::request_op::Request::RequestPut(put.clone()));
    assert_eq!(
        code_and_message(server.kv().txn(txn(put_op)).await),
        no_space,
        "a put is rejected in either branch"
    );
    assert_eq!(
        code_and_message(
            server
                .lease()
                .lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 8 })
                .await
        ),
        no_space
    );
    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        ..Default::default()
    };
    server
        .kv()
        .txn(txn(op(pb::request_op::Request::RequestDeleteRange(
            delete.clone(),
        ))))
        .await
        .unwrap();
    server.kv().delete_range(delete).await.unwrap();
    server
        .kv()
        .compact(pb::CompactionRequest {
            revision: 2,
            physical: true,
        })
        .await
        .unwrap();
    server
        .lease()
        .lease_revoke(pb::LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    assert_eq!(alarm(server, DEACTIVATE, 5, 1).await, [(5, 1)]);
    assert_eq!(
        code_and_message(server.kv().put(put.clone()).await),
        no_space,
        "the second alarm is still active"
    );
    assert_eq!(alarm(server, DEACTIVATE, 0, 1).await, [(0, 1)]);
    server.kv().put(put.clone()).await.unwrap();

    assert_eq!(alarm(server, ACTIVATE, 5, 2).await, [(5, 2)]);
    let corrupt = (Code::DataLoss, "etcdserver: corrupt cluster".to_owned());
    assert_eq!(
        code_and_message(server.kv().put(put.clone()).await),
        corrupt
    );
    assert_eq!(
        code_and_message(server.kv().range(range("k", "")).await),
        corrupt
    );
    assert_eq!(
        code_and_message(server.lease().lease_leases(pb::LeaseLeasesRequest {}).await),
        corrupt
    );
    server
        .maintenance()
        .hash_kv(pb::HashKvRequest { revision: 0 })
        .await
        .unwrap();
    assert_eq!(alarm(server, DEACTIVATE, 5, 2).await, [(5, 2)]);
    server.kv().put(put).await.unwrap();
}

/// Waits until a lock or an election has this many holders and waiters.
async fn wait_for_keys(server: &TestServer, name: &str, count: i64) {
    let [start, end] = ['/', '0'].map(|last| format!("{name}{last}"));
    eventually(&format!("{name} has {count} keys"), async || {
        server.get(&start, &end).await.count == count
    })
    .await;
}

async fn assert_blocked(call: impl Future<Output: std::fmt::Debug>) {
    let result = tokio::time::timeout(Duration::from_millis(100), call).await;
    result.expect_err("the call must wait for the holder");
}

#[tokio::test]
async fn lock_is_exclusive_and_passes_to_next_waiter() {
    let server = &start_server().await;
    let mut lock = LockClient::new(server.channel.clone());
    let first = lock
        .lock(v3lockpb::LockRequest {
            name: "l".into(),
            lease: 0,
        })
        .await
        .unwrap()
        .into_inner();
    assert!(first.key.starts_with(b"l/"));
    let mut waiter = LockClient::new(server.channel.clone());
    let mut second = tokio::spawn(async move {
        waiter
            .lock(v3lockpb::LockRequest {
                name: "l".into(),
                lease: 0,
            })
            .await
    });
    wait_for_keys(server, "l", 2).await;
    assert_blocked(&mut second).await;
    lock.unlock(v3lockpb::UnlockRequest {
        key: first.key.clone(),
    })
    .await
    .unwrap();
    let second = tokio::time::timeout(TIMEOUT, second)
        .await
        .unwrap()
        .unwrap()
        .unwrap()
        .into_inner();
    assert_ne!(second.key, first.key);

    let mut abandoning_client = LockClient::new(server.channel.clone());
    let third = tokio::spawn(async move {
        abandoning_client
            .lock(v3lockpb::LockRequest {
                name: "l".into(),
                lease: 0,
            })
            .await
    });
    wait_for_keys(server, "l", 2).await;
    third.abort();
    wait_for_keys(server, "l", 1).await;
    let no_lease = code_and_message(
        lock.lock(v3lockpb::LockRequest {
            name: "l".into(),
            lease: 99,
        })
        .await,
    );
    assert_eq!(
        no_lease,
        (
            Code::NotFound,
            "etcdserver: requested lease not found".into()
        )
    );
}

#[tokio::test]
async fn election_has_one_leader_and_notifies_observers() {
    let server = &start_server().await;
    let mut election = ElectionClient::new(server.channel.clone());
    let leader_request = || v3electionpb::LeaderRequest { name: "e".into() };
    assert_eq!(
        code_and_message(election.leader(leader_request()).await),
        (Code::Unknown, "election: no leader".into())
    );
    let campaign = |value: &'static str| v3electionpb::CampaignRequest {
        name: "e".into(),
        lease: 0,
        value: value.into(),
    };
    let leader_key = election
        .campaign(campaign("one"))
        .await
        .unwrap()
        .into_inner()
        .leader
        .unwrap();
    let mut observed = election
        .observe(leader_request())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        observed.message().await.unwrap().unwrap().kv.unwrap().value,
        "one"
    );
    let proclaim = v3electionpb::ProclaimRequest {
        leader: Some(leader_key.clone()),
        value: "uno".into(),
    };
    election.proclaim(proclaim.clone()).await.unwrap();
    assert_eq!(
        observed.message().await.unwrap().unwrap().kv.unwrap().value,
        "uno"
    );
    let mut other = ElectionClient::new(server.channel.clone());
    let mut second = tokio::spawn(async move { other.campaign(campaign("two")).await });
    wait_for_keys(server, "e", 2).await;
    assert_blocked(&mut second).await;
    election
        .resign(v3electionpb::ResignRequest {
            leader: Some(leader_key),
        })
        .await
        .unwrap();
    tokio::time::timeout(TIMEOUT, second)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(
        observed.message().await.unwrap().unwrap().kv.unwrap().value,
        "two"
    );
    assert_eq!(
        code_and_message(election.proclaim(proclaim).await),
        (Code::Unknown, "election: not leader".into())
    );
    let without_leader = code_and_message(
        election
            .resign(v3electionpb::ResignRequest { leader: None })
            .await,
    );
    assert_eq!(
        without_leader,
        (Code::Unknown, "\"leader\" field must be provided".into())
    );
}

#[tokio::test]
async fn health_is_served_and_unknown_methods_are_unimplemented() {
    let server = &start_server().await;
    let mut health = tonic_health::pb::health_client::HealthClient::new(server.channel.clone());
    let response = health
        .check(tonic_health::pb::HealthCheckRequest {
            service: String::new(),
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.status, 1, "SERVING");
    let mut grpc = tonic::client::Grpc::new(server.channel.clone());
    for path in ["/etcdserverpb.KV/Nope", "/no.such.Service/Nope"] {
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<pb::StatusRequest, pb::StatusRequest>::default();
        let call = grpc
            .unary(
                tonic::Request::new(pb::StatusRequest {}),
                path.parse().unwrap(),
                codec,
            )
            .await;
        assert_eq!(call.unwrap_err().code(), Code::Unimplemented, "{path}");
    }
}

#[tokio::test]
async fn learner_rejects_most_rpcs() {
    let server = &start_server().await;
    server.put("k", "v").await;
    server
        .member
        .consensus
        .update_status(|s| s.role = crate::raft::Role::Learner);
    let learner_error = (
        Code::FailedPrecondition,
        "etcdserver: rpc not supported for learner".to_owned(),
    );
    assert_eq!(
        code_and_message(server.kv().range(range("k", "")).await),
        learner_error
    );
    let stale = pb::RangeRequest {
        serializable: true,
        ..range("k", "")
    };
    assert_eq!(
        server.kv().range(stale).await.unwrap().into_inner().count,
        1
    );
    assert!(
        server
            .maintenance()
            .status(pb::StatusRequest {})
            .await
            .unwrap()
            .into_inner()
            .is_learner
    );
    assert_eq!(
        code_and_message(
            server
                .kv()
                .put(pb::PutRequest {
                    key: "k".into(),
                    ..Default::default()
                })
                .await
        ),
        learner_error
    );
    assert_eq!(
        code_and_message(
            server
                .cluster()
                .member_list(pb::MemberListRequest::default())
                .await
        ),
        learner_error
    );
    assert_eq!(
        code_and_message(
            server
                .maintenance()
                .alarm(pb::AlarmRequest::default())
                .await
        ),
        learner_error
    );
    assert_eq!(
        code_and_message(
            server
                .maintenance()
                .hash_kv(pb::HashKvRequest::default())
                .await
        ),
        learner_error
    );
    assert_eq!(
        code_and_message(
            AuthClient::new(server.channel.clone())
                .auth_status(pb::AuthStatusRequest {})
                .await
        ),
        learner_error
    );
    assert_eq!(
        code_and_message(server.watch().watch(tokio_stream::pending()).await),
        learner_error
    );
    let mut health = tonic_health::pb::health_client::HealthClient::new(server.channel.clone());
    assert_eq!(
        health
            .check(tonic_health::pb::HealthCheckRequest::default())
            .await
            .unwrap()
            .into_inner()
            .status,
        1
    );
}
