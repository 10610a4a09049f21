//! Checks that every [`EtcdError`] is either produced by a client request or listed as unreachable,
//! with the reason.

use std::collections::BTreeMap;

use kontiki_base::KvError;
use kontiki_mvcc::{Alarm, AlarmKind, Command};
use kontiki_proto::convert::error::{EtcdError, message_too_large};
use kontiki_proto::etcd::{authpb, v3electionpb, v3lockpb};
use kontiki_wait::eventually;
use pb::auth_client::AuthClient;
use pb::request_op::Request as Step;
use v3electionpb::election_client::ElectionClient;
use v3lockpb::lock_client::LockClient;

use super::*;
use crate::auth::AuthOptions;
use crate::raft::{Member, Role};

/// The errors that no request to a member can produce, each with the reason.
const UNREACHABLE: &[(EtcdError, &str)] = &[
    (
        EtcdError::WatchCanceled,
        "the client that would receive it has already disconnected",
    ),
    (
        EtcdError::RequestCanceled,
        "the client that would receive it has already disconnected",
    ),
    (
        EtcdError::DeadlineExceeded,
        "the client's gRPC library reports it when the deadline passes; a member's own timeout is \
         \"request timed out\"",
    ),
    (
        EtcdError::MemberExists,
        "a member ID is derived from the peer URLs, and duplicate URLs are detected first",
    ),
    (
        EtcdError::NotCapable,
        "this store has a single version, which supports every capability",
    ),
    (
        EtcdError::NoClusterVersion,
        "the cluster version is known from startup",
    ),
    (
        EtcdError::DowngradeInProgress,
        "a downgrade cannot be started",
    ),
    (
        EtcdError::TimeoutConnection,
        "a member does not infer the cause of a timeout",
    ),
    (
        EtcdError::TimeoutApply,
        "a member does not infer the cause of a timeout",
    ),
];

/// The status code and the scenario of each error produced so far, by error text.
#[derive(Default)]
struct ProducedErrors(BTreeMap<String, (Code, &'static str)>);

impl ProducedErrors {
    /// Asserts that `result` is exactly `etcd_error`, and records it.
    fn expect_error<T: std::fmt::Debug>(
        &mut self,
        scenario: &'static str,
        result: Result<T, Status>,
        etcd_error: EtcdError,
    ) {
        assert_eq!(
            code_and_message(result),
            (etcd_error.code(), etcd_error.text().to_owned()),
            "{scenario}"
        );
        self.0
            .insert(etcd_error.text().to_owned(), (etcd_error.code(), scenario));
    }
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: "v".into(),
        ..Default::default()
    }
}

fn txn(steps: Vec<Step>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: steps
            .into_iter()
            .map(|step| pb::RequestOp {
                request: Some(step),
            })
            .collect(),
        ..Default::default()
    }
}

async fn produce_kv_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    let kv = || server.kv();
    produced.expect_error("empty key", kv().put(put("")).await, EtcdError::EmptyKey);
    let ignore_value = pb::PutRequest {
        ignore_value: true,
        value: Default::default(),
        ..put("absent")
    };
    produced.expect_error(
        "ignore_value on a missing key",
        kv().put(ignore_value).await,
        EtcdError::KeyNotFound,
    );
    produced.expect_error(
        "ignore_value with a value",
        kv().put(pb::PutRequest {
            ignore_value: true,
            ..put("k")
        })
        .await,
        EtcdError::ValueProvided,
    );
    let lease = pb::PutRequest {
        ignore_lease: true,
        lease: 7,
        ..put("k")
    };
    produced.expect_error(
        "ignore_lease with a lease",
        kv().put(lease).await,
        EtcdError::LeaseProvided,
    );
    produced.expect_error(
        "129 operations",
        kv().txn(txn(vec![Step::RequestPut(put("k")); 129])).await,
        EtcdError::TooManyOps,
    );
    produced.expect_error(
        "duplicate key",
        kv().txn(txn(vec![Step::RequestPut(put("k")); 2])).await,
        EtcdError::DuplicateKey,
    );
    let bad_sort = pb::RangeRequest {
        sort_order: 9,
        ..range("k", "")
    };
    produced.expect_error(
        "unknown sort order",
        kv().range(bad_sort).await,
        EtcdError::InvalidSort,
    );
    let future = pb::RangeRequest {
        revision: 99,
        ..range("k", "")
    };
    produced.expect_error(
        "future revision",
        kv().range(future).await,
        EtcdError::FutureRev,
    );
    server.put("k", "v").await;
    server.put("k", "w").await;
    kv().compact(pb::CompactionRequest {
        revision: 3,
        physical: false,
    })
    .await
    .unwrap();
    let compacted = pb::RangeRequest {
        revision: 2,
        ..range("k", "")
    };
    produced.expect_error(
        "compacted revision",
        kv().range(compacted).await,
        EtcdError::Compacted,
    );
    let big = pb::PutRequest {
        value: vec![0; 1_600_000].into(),
        ..put("k")
    };
    produced.expect_error("1.6 MB", kv().put(big).await, EtcdError::RequestTooLarge);
    let huge = pb::PutRequest {
        value: vec![0; 2_200_000].into(),
        ..put("k")
    };
    let (code, text) = code_and_message(kv().put(huge).await);
    let size = text
        .split(['(', ' '])
        .find_map(|part| part.parse::<u64>().ok())
        .unwrap();
    assert_eq!(
        (code, text),
        (Code::ResourceExhausted, message_too_large(size, 2_097_152)),
        "2.2 MB: the gRPC transport rejects it"
    );
    let sorted = pb::RangeRequest {
        sort_order: 2,
        ..range("k", "")
    };
    produced.expect_error(
        "RangeStream with a sort order",
        kv().range_stream(sorted).await,
        EtcdError::StreamSort,
    );
    let filtered = pb::RangeRequest {
        min_mod_revision: 1,
        ..range("k", "")
    };
    produced.expect_error(
        "RangeStream with a revision filter",
        kv().range_stream(filtered).await,
        EtcdError::StreamFilter,
    );
}

async fn produce_lease_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    let grant = |id, ttl| async move {
        server
            .lease()
            .lease_grant(pb::LeaseGrantRequest { id, ttl })
            .await
    };
    grant(7, 60).await.unwrap();
    produced.expect_error(
        "duplicate lease ID",
        grant(7, 60).await,
        EtcdError::LeaseExists,
    );
    produced.expect_error(
        "TTL above the maximum",
        grant(8, 9_000_000_001).await,
        EtcdError::LeaseTtlTooLarge,
    );
    produced.expect_error(
        "no such lease",
        server
            .lease()
            .lease_revoke(pb::LeaseRevokeRequest { id: 9 })
            .await,
        EtcdError::LeaseNotFound,
    );
}

#[allow(clippy::too_many_lines, reason = "the steps of one test scenario")]
async fn produce_membership_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    let cluster = || server.cluster();
    let add = |url: &str, is_learner| pb::MemberAddRequest {
        peer_ur_ls: vec![url.into()],
        is_learner,
    };
    produced.expect_error(
        "invalid peer URL",
        cluster().member_add(add("nonsense", true)).await,
        EtcdError::BadMemberUrls,
    );
    produced.expect_error(
        "duplicate peer URL",
        cluster()
            .member_add(add("http://127.0.0.1:2380", true))
            .await,
        EtcdError::PeerUrlExists,
    );
    produced.expect_error(
        "promoting a voter",
        cluster()
            .member_promote(pb::MemberPromoteRequest { id: 0xa11 })
            .await,
        EtcdError::NotLearner,
    );
    produced.expect_error(
        "removing an unknown member",
        cluster()
            .member_remove(pb::MemberRemoveRequest { id: 5 })
            .await,
        EtcdError::MemberNotFound,
    );
    produced.expect_error(
        "removing the last voter",
        cluster()
            .member_remove(pb::MemberRemoveRequest { id: 0xa11 })
            .await,
        EtcdError::NotEnoughStarted,
    );
    let learner = cluster()
        .member_add(add("http://127.0.0.1:9", true))
        .await
        .unwrap()
        .into_inner()
        .member
        .unwrap();
    produced.expect_error(
        "a second learner",
        cluster().member_add(add("http://127.0.0.1:10", true)).await,
        EtcdError::TooManyLearners,
    );
    server.member.consensus.fail_next(KvError::Unavailable(
        EtcdError::LearnerNotReady.text().into(),
    ));
    produced.expect_error(
        "promoting a lagging learner",
        cluster()
            .member_promote(pb::MemberPromoteRequest { id: learner.id })
            .await,
        EtcdError::LearnerNotReady,
    );
    let move_leader = |target_id| async move {
        server
            .maintenance()
            .move_leader(pb::MoveLeaderRequest { target_id })
            .await
    };
    produced.expect_error(
        "moving leadership to an unknown member",
        move_leader(1).await,
        EtcdError::BadTransferee,
    );
    let other = kontiki_base::MemberId::new(0xb22);
    server.member.consensus.update_status(|s| {
        s.members.push(Member {
            id: other,
            learner: false,
            ..s.members[0].clone()
        })
    });
    produced.expect_error(
        "moving leadership to a member that does not take over",
        move_leader(0xb22).await,
        EtcdError::TimeoutLeaderFail,
    );
    server.member.consensus.unreachable.lock().push(other);
    let promote = cluster()
        .member_promote(pb::MemberPromoteRequest { id: learner.id })
        .await;
    produced.expect_error(
        "membership change without a reachable quorum",
        promote,
        EtcdError::Unhealthy,
    );
    server.member.consensus.unreachable.lock().clear();
    server
        .member
        .consensus
        .update_status(|s| s.role = Role::Follower);
    produced.expect_error(
        "MoveLeader on a follower",
        move_leader(0xb22).await,
        EtcdError::NotLeader,
    );
    server
        .member
        .consensus
        .update_status(|s| s.role = Role::Learner);
    produced.expect_error(
        "put on a learner",
        server.kv().put(put("k")).await,
        EtcdError::NotForLearner,
    );
    let downgrade = |action: i32, version: &str| pb::DowngradeRequest {
        action,
        version: version.into(),
    };
    server
        .member
        .consensus
        .update_status(|s| s.role = Role::Leader);
    produced.expect_error(
        "malformed downgrade version",
        server.maintenance().downgrade(downgrade(0, "x")).await,
        EtcdError::WrongDowngradeFormat,
    );
    produced.expect_error(
        "downgrade by two versions",
        server.maintenance().downgrade(downgrade(0, "3.4.0")).await,
        EtcdError::BadDowngradeTarget,
    );
    produced.expect_error(
        "canceling a downgrade that was not started",
        server.maintenance().downgrade(downgrade(2, "")).await,
        EtcdError::NoDowngrade,
    );
}

async fn produce_availability_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    for (error, etcd_error) in [
        (KvError::LeaderChanged, EtcdError::LeaderChanged),
        (KvError::Stopped, EtcdError::Stopped),
    ] {
        server.member.consensus.fail_next(error);
        produced.expect_error(
            "error from consensus",
            server.kv().put(put("k")).await,
            etcd_error,
        );
    }
    let alarm = |raise, kind| {
        let alarm = Alarm {
            kind,
            member: kontiki_base::MemberId::new(1),
            automatic: false,
        };
        server
            .member
            .service
            .proposer
            .propose(Command::Alarm { raise, alarm }, 0)
    };
    alarm(true, AlarmKind::NoSpace).await.unwrap();
    produced.expect_error(
        "NOSPACE alarm",
        server.kv().put(put("k")).await,
        EtcdError::NoSpace,
    );
    alarm(true, AlarmKind::Corrupt).await.unwrap();
    produced.expect_error(
        "CORRUPT alarm",
        server.kv().put(put("k")).await,
        EtcdError::Corrupt,
    );
    alarm(false, AlarmKind::Corrupt).await.unwrap();
    alarm(false, AlarmKind::NoSpace).await.unwrap();
    server
        .member
        .consensus
        .partitioned
        .store(true, std::sync::atomic::Ordering::Relaxed);
    produced.expect_error(
        "network partition",
        server.kv().range(range("k", "")).await,
        EtcdError::Timeout,
    );
    // Nothing commits, so proposals accumulate until the queue is full.
    let proposals: Vec<_> = (0..60)
        .map(|_| {
            let mut kv = server.kv();
            tokio::spawn(async move {
                kv.put(pb::PutRequest {
                    value: vec![0; 1_500_000].into(),
                    ..put("k")
                })
                .await
            })
        })
        .collect();
    let (first, _, rest) = futures::future::select_all(proposals).await;
    rest.iter().for_each(tokio::task::JoinHandle::abort);
    produced.expect_error(
        "90 MB of pending proposals",
        first.unwrap(),
        EtcdError::TooManyRequests,
    );
    server.member.consensus.update_status(|s| s.leader = None);
    let mut require_leader = tonic::Request::new(put("k"));
    require_leader
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    produced.expect_error(
        "hasleader without a leader",
        server.kv().put(require_leader).await,
        EtcdError::NoLeader,
    );
}

async fn produce_auth_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    let anonymous = server.anonymous();
    let auth = || anonymous.auth();
    let enable = || async { auth().auth_enable(pb::AuthEnableRequest {}).await };
    produced.expect_error(
        "enabling auth without a root user",
        enable().await,
        EtcdError::RootUserAbsent,
    );
    anonymous.add_user("root", "toor").await.unwrap();
    produced.expect_error(
        "enabling auth when root lacks the root role",
        enable().await,
        EtcdError::RootRoleAbsent,
    );
    produced.expect_error(
        "authenticating while auth is disabled",
        server.log_in("root", "toor").await.map(drop),
        EtcdError::AuthNotEnabled,
    );
    produced.expect_error(
        "duplicate user",
        anonymous.add_user("root", "toor").await,
        EtcdError::UserExists,
    );
    produced.expect_error(
        "empty user name",
        anonymous.add_user("", "x").await,
        EtcdError::UserEmpty,
    );
    produced.expect_error(
        "73-byte password",
        anonymous.add_user("long", &"x".repeat(73)).await,
        EtcdError::PasswordTooLong,
    );
    produced.expect_error(
        "granting a role to an unknown user",
        anonymous.grant_role("ghost", "root").await,
        EtcdError::UserNotFound,
    );
    produced.expect_error(
        "no such role",
        anonymous.grant_role("root", "none").await,
        EtcdError::RoleNotFound,
    );
    produced.expect_error(
        "empty role name",
        anonymous.add_role("").await,
        EtcdError::RoleEmpty,
    );
    let revoke = || pb::AuthUserRevokeRoleRequest {
        name: "root".into(),
        role: "root".into(),
    };
    produced.expect_error(
        "revoking a role that was not granted",
        auth().user_revoke_role(revoke()).await,
        EtcdError::RoleNotGranted,
    );
    let root = server.enable_auth_with_existing_root().await;
    produced.expect_error(
        "duplicate role",
        root.add_role("some").await,
        EtcdError::RoleExists,
    );
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: "some".into(),
        perm: None,
    };
    produced.expect_error(
        "grant without a permission",
        root.auth().role_grant_permission(root.request(grant)).await,
        EtcdError::PermissionNotGiven,
    );
    let revoke_permission = pb::AuthRoleRevokePermissionRequest {
        role: "some".into(),
        key: "nothing".into(),
        range_end: Default::default(),
    };
    produced.expect_error(
        "revoking a permission that was not granted",
        root.auth()
            .role_revoke_permission(root.request(revoke_permission))
            .await,
        EtcdError::PermissionNotGranted,
    );
    produced.expect_error(
        "revoking the root role from root",
        root.auth().user_revoke_role(root.request(revoke())).await,
        EtcdError::InvalidAuthMgmt,
    );
    let bad = root
        .grant_permission("some", authpb::permission::Type::Read, "b", "a")
        .await;
    produced.expect_error(
        "permission on an empty range",
        bad,
        EtcdError::InvalidAuthMgmt,
    );
    produced.expect_error(
        "no token",
        server.kv().put(put("k")).await,
        EtcdError::UserEmpty,
    );
    produced.expect_error(
        "a wrong password",
        server.log_in("alice", "wrong").await.map(drop),
        EtcdError::AuthFailed,
    );
    let passwordless = pb::AuthUserAddRequest {
        name: "mute".into(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    root.auth()
        .user_add(root.request(passwordless))
        .await
        .unwrap();
    produced.expect_error(
        "password login of a passwordless user",
        server.log_in("mute", "x").await.map(drop),
        EtcdError::NoPasswordUser,
    );
    let alice = server.log_in("alice", "secret").await.unwrap();
    produced.expect_error(
        "key outside the user's permissions",
        server.kv().put(alice.request(put("z"))).await,
        EtcdError::PermissionDenied,
    );
    let mut forged = tonic::Request::new(put("k"));
    forged
        .metadata_mut()
        .insert("token", "abcdefghijklmnop.1".parse().unwrap());
    produced.expect_error(
        "forged token",
        server.kv().put(forged).await,
        EtcdError::InvalidToken,
    );
}

async fn produce_jwt_errors(produced: &mut ProducedErrors) {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: String| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let provider = |token: String| {
        AuthOptions {
            token,
            ..AuthOptions::default()
        }
        .token_provider()
        .unwrap()
    };
    let secret = file("secret", "a secret".into());
    let server = start_server_with_token_provider(provider(format!(
        "jwt,sign-method=HS256,priv-key={secret}"
    )))
    .await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    server.kv().put(alice.request(put("a"))).await.unwrap();
    root.add_role("another").await.unwrap();
    produced.expect_error(
        "JWT with an old auth revision",
        server.kv().put(alice.request(put("a"))).await,
        EtcdError::AuthOldRevision,
    );
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let public = file("pub.pem", pair.public_key_pem());
    let server = start_server_with_token_provider(provider(format!(
        "jwt,sign-method=EdDSA,pub-key={public}"
    )))
    .await;
    let anonymous = server.anonymous();
    anonymous.add_user("root", "toor").await.unwrap();
    anonymous.grant_role("root", "root").await.unwrap();
    AuthClient::new(server.channel.clone())
        .auth_enable(pb::AuthEnableRequest {})
        .await
        .unwrap();
    produced.expect_error(
        "member without a signing key",
        server.log_in("root", "toor").await.map(drop),
        EtcdError::VerifyOnly,
    );
}

async fn produce_lock_and_election_errors(produced: &mut ProducedErrors) {
    let server = &start_server().await;
    let mut election = ElectionClient::new(server.channel.clone());
    let request = v3electionpb::LeaderRequest { name: "e".into() };
    produced.expect_error(
        "an election without candidates",
        election.leader(request).await,
        EtcdError::ElectionNoLeader,
    );
    let without_leader = v3electionpb::ProclaimRequest {
        leader: None,
        value: "v".into(),
    };
    produced.expect_error(
        "Proclaim without a leader key",
        election.proclaim(without_leader).await,
        EtcdError::MissingLeaderKey,
    );
    let non_leader = v3electionpb::LeaderKey {
        name: "e".into(),
        key: "e/1".into(),
        rev: 1,
        lease: 0,
    };
    let proclaim = v3electionpb::ProclaimRequest {
        leader: Some(non_leader),
        value: "v".into(),
    };
    produced.expect_error(
        "Proclaim by a non-leader",
        election.proclaim(proclaim).await,
        EtcdError::ElectionNotLeader,
    );
    let mut lock = LockClient::new(server.channel.clone());
    let lock_key = lock
        .lock(v3lockpb::LockRequest {
            name: "l".into(),
            lease: 0,
        })
        .await
        .unwrap()
        .into_inner()
        .key;
    let lease = server
        .lease()
        .lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 })
        .await
        .unwrap()
        .into_inner()
        .id;
    let mut waiter = LockClient::new(server.channel.clone());
    let second = tokio::spawn(async move {
        waiter
            .lock(v3lockpb::LockRequest {
                name: "l".into(),
                lease,
            })
            .await
    });
    eventually("the second client waits", async || {
        server.get("l/", "l0").await.count == 2
    })
    .await;
    server
        .lease()
        .lease_revoke(pb::LeaseRevokeRequest { id: lease })
        .await
        .unwrap();
    lock.unlock(v3lockpb::UnlockRequest { key: lock_key })
        .await
        .unwrap();
    produced.expect_error(
        "lease revoked while waiting for a lock",
        second.await.unwrap(),
        EtcdError::MutexExpired,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_etcd_error_is_produced_or_listed_as_unreachable() {
    let mut produced = ProducedErrors::default();
    produce_kv_errors(&mut produced).await;
    produce_lease_errors(&mut produced).await;
    produce_membership_errors(&mut produced).await;
    produce_availability_errors(&mut produced).await;
    produce_auth_errors(&mut produced).await;
    produce_jwt_errors(&mut produced).await;
    produce_lock_and_election_errors(&mut produced).await;
    for etcd_error in EtcdError::ALL {
        let unreachable_reason = UNREACHABLE
            .iter()
            .find(|(listed, _)| listed == etcd_error)
            .map(|(_, reason)| *reason);
        let scenario = produced
            .0
            .get(etcd_error.text())
            .map(|(_, scenario)| *scenario);
        assert!(
            scenario.is_some() != unreachable_reason.is_some(),
            "{etcd_error:?}: produced by {scenario:?}, unreachable because {unreachable_reason:?}"
        );
    }
}
