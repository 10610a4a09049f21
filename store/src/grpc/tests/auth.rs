//! Tests of auth over gRPC: authentication, tokens, and the authorization that each service
//! requires.

use kontiki_proto::convert::error::EtcdError;
use kontiki_proto::etcd::{authpb, v3electionpb, v3lockpb};
use pb::auth_client::AuthClient;
use tonic::Request;

use super::*;

/// A client that sends an auth token, if it has one.
#[derive(Clone)]
pub(super) struct TestClient<'a> {
    server: &'a TestServer,
    token: Option<String>,
}

impl TestClient<'_> {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }
        request
    }

    pub(super) fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.server.channel.clone())
    }

    pub(super) async fn add_user(&self, name: &str, password: &str) -> Result<(), Status> {
        let add = pb::AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        self.auth().user_add(self.request(add)).await.map(drop)
    }

    pub(super) async fn grant_role(&self, user: &str, role: &str) -> Result<(), Status> {
        self.auth()
            .user_grant_role(self.request(pb::AuthUserGrantRoleRequest {
                user: user.into(),
                role: role.into(),
            }))
            .await
            .map(drop)
    }

    pub(super) async fn add_role(&self, name: &str) -> Result<(), Status> {
        self.auth()
            .role_add(self.request(pb::AuthRoleAddRequest { name: name.into() }))
            .await
            .map(drop)
    }

    pub(super) async fn grant_permission(
        &self,
        role: &str,
        kind: authpb::permission::Type,
        key: &str,
        end: &str,
    ) -> Result<(), Status> {
        let perm = authpb::Permission {
            perm_type: kind.into(),
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
        };
        let grant = pb::AuthRoleGrantPermissionRequest {
            name: role.into(),
            perm: Some(perm),
        };
        self.auth()
            .role_grant_permission(self.request(grant))
            .await
            .map(drop)
    }

    async fn put(&self, key: &str) -> Result<i64, Status> {
        let put = pb::PutRequest {
            key: key.to_owned().into(),
            value: "v".into(),
            ..Default::default()
        };
        Ok(self
            .server
            .kv()
            .put(self.request(put))
            .await?
            .into_inner()
            .header
            .unwrap()
            .revision)
    }

    async fn get(&self, key: &str, end: &str) -> Result<usize, Status> {
        Ok(self
            .server
            .kv()
            .range(self.request(range(key, end)))
            .await?
            .into_inner()
            .kvs
            .len())
    }
}

impl TestServer {
    /// Returns a client without a token.
    pub(super) fn anonymous(&self) -> TestClient<'_> {
        TestClient {
            server: self,
            token: None,
        }
    }

    pub(super) async fn log_in(
        &self,
        name: &str,
        password: &str,
    ) -> Result<TestClient<'_>, Status> {
        let request = pb::AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        let token = AuthClient::new(self.channel.clone())
            .authenticate(request)
            .await?
            .into_inner()
            .token;
        Ok(TestClient {
            server: self,
            token: Some(token),
        })
    }

    /// Creates the users root and alice, enables auth and returns root's client. Alice may read and
    /// write the range `["a", "b")`.
    pub(super) async fn enable_auth(&self) -> TestClient<'_> {
        self.anonymous().add_user("root", "toor").await.unwrap();
        self.enable_auth_with_existing_root().await
    }

    /// Like [`TestServer::enable_auth`], but the user root must already exist.
    pub(super) async fn enable_auth_with_existing_root(&self) -> TestClient<'_> {
        let anonymous = self.anonymous();
        anonymous.grant_role("root", "root").await.unwrap();
        anonymous.add_user("alice", "secret").await.unwrap();
        anonymous.add_role("some").await.unwrap();
        anonymous.grant_role("alice", "some").await.unwrap();
        anonymous
            .grant_permission("some", authpb::permission::Type::Readwrite, "a", "b")
            .await
            .unwrap();
        anonymous
            .auth()
            .auth_enable(pb::AuthEnableRequest {})
            .await
            .unwrap();
        self.log_in("root", "toor").await.unwrap()
    }
}

pub(super) fn expected_error(error: EtcdError) -> (Code, String) {
    (error.code(), error.text().to_owned())
}

#[tokio::test]
async fn disabled_auth_accepts_any_caller() {
    let server = &start_server().await;
    let anonymous = server.anonymous();
    let status = anonymous
        .auth()
        .auth_status(pb::AuthStatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1));
    assert_eq!(
        code_and_message(server.log_in("root", "").await.map(drop)),
        expected_error(EtcdError::AuthNotEnabled)
    );
    assert_eq!(
        code_and_message(anonymous.auth().auth_enable(pb::AuthEnableRequest {}).await),
        expected_error(EtcdError::RootUserAbsent)
    );
    // A stale token is ignored.
    let stale_client = TestClient {
        server,
        token: Some("nonsense".into()),
    };
    stale_client.put("k").await.unwrap();
    assert_eq!(stale_client.get("k", "").await.unwrap(), 1);
}

#[tokio::test]
async fn authenticate_requires_correct_password() {
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let passwordless = pb::AuthUserAddRequest {
        name: "mute".into(),
        password: "ignored".into(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        ..Default::default()
    };
    root.auth()
        .user_add(root.request(passwordless))
        .await
        .unwrap();
    for (name, password, expected) in [
        ("alice", "wrong", EtcdError::AuthFailed),
        ("alice", "", EtcdError::AuthFailed),
        ("ghost", "secret", EtcdError::AuthFailed),
        ("", "", EtcdError::AuthFailed),
        ("mute", "ignored", EtcdError::NoPasswordUser),
        ("mute", "", EtcdError::NoPasswordUser),
    ] {
        assert_eq!(
            code_and_message(server.log_in(name, password).await.map(drop)),
            expected_error(expected),
            "{name} {password}"
        );
    }
    let token = server
        .log_in("alice", "secret")
        .await
        .unwrap()
        .token
        .unwrap();
    let (letters, index) = token.split_once('.').unwrap();
    assert!(
        letters.len() == 16 && letters.bytes().all(|b| b.is_ascii_alphabetic()),
        "{token}"
    );
    assert!(index.parse::<u64>().unwrap() > 0);
    for bad in [
        "nonsense",
        "abcdefghijklmnop.1",
        &format!("{letters}.1"),
        &format!("{letters}.{}", u64::MAX),
    ] {
        let forged = TestClient {
            server,
            token: Some(bad.to_owned()),
        };
        assert_eq!(
            code_and_message(forged.put("a").await),
            expected_error(EtcdError::InvalidToken),
            "{bad}"
        );
        assert_eq!(
            code_and_message(forged.get("a", "").await),
            expected_error(EtcdError::InvalidToken),
            "{bad}"
        );
    }
    let mut bearer_request = Request::new(range("a", ""));
    bearer_request
        .metadata_mut()
        .insert("authorization", format!("Bearer {token}").parse().unwrap());
    server.kv().range(bearer_request).await.unwrap();
}

#[tokio::test]
async fn tokens_are_invalidated_by_password_change_user_delete_and_auth_disable() {
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    alice.put("a").await.unwrap();
    let change = pb::AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "other".into(),
        ..Default::default()
    };
    root.auth()
        .user_change_password(root.request(change))
        .await
        .unwrap();
    assert_eq!(
        code_and_message(alice.put("a").await),
        expected_error(EtcdError::InvalidToken)
    );
    assert!(server.log_in("alice", "secret").await.is_err());
    let alice = server.log_in("alice", "other").await.unwrap();
    root.auth()
        .user_delete(root.request(pb::AuthUserDeleteRequest {
            name: "alice".into(),
        }))
        .await
        .unwrap();
    assert_eq!(
        code_and_message(alice.put("a").await),
        expected_error(EtcdError::InvalidToken)
    );
    root.auth()
        .auth_disable(root.request(pb::AuthDisableRequest {}))
        .await
        .unwrap();
    server.anonymous().put("z").await.unwrap();
    server
        .anonymous()
        .auth()
        .auth_enable(pb::AuthEnableRequest {})
        .await
        .unwrap();
    assert_eq!(
        code_and_message(root.put("a").await),
        expected_error(EtcdError::InvalidToken),
        "the token was issued before auth was disabled"
    );
}

#[tokio::test]
async fn token_has_current_permissions_of_its_user() {
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    assert_eq!(
        code_and_message(alice.put("z").await),
        expected_error(EtcdError::PermissionDenied)
    );
    // A permission change takes effect without a new token.
    root.grant_permission("some", authpb::permission::Type::Write, "z", "")
        .await
        .unwrap();
    alice.put("z").await.unwrap();
    assert_eq!(
        code_and_message(alice.get("z", "").await),
        expected_error(EtcdError::PermissionDenied),
        "write permission does not include read permission"
    );
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "some".into(),
        key: "z".into(),
        range_end: Default::default(),
    };
    root.auth()
        .role_revoke_permission(root.request(revoke))
        .await
        .unwrap();
    assert_eq!(
        code_and_message(alice.put("z").await),
        expected_error(EtcdError::PermissionDenied)
    );
    let own_user = alice
        .auth()
        .user_get(alice.request(pb::AuthUserGetRequest {
            name: "alice".into(),
        }))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(own_user.roles, ["some"]);
    let own_role = alice
        .auth()
        .role_get(alice.request(pb::AuthRoleGetRequest {
            role: "some".into(),
        }))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        own_role
            .perm
            .iter()
            .map(|p| (p.perm_type, &p.key[..], &p.range_end[..]))
            .collect::<Vec<_>>(),
        [(2, &b"a"[..], &b"b"[..])]
    );
    let other = code_and_message(
        alice
            .auth()
            .user_get(alice.request(pb::AuthUserGetRequest {
                name: "root".into(),
            }))
            .await,
    );
    assert_eq!(other, expected_error(EtcdError::PermissionDenied));
    root.add_role("root").await.unwrap();
    let root_permissions = root
        .auth()
        .role_get(root.request(pb::AuthRoleGetRequest {
            role: "root".into(),
        }))
        .await
        .unwrap()
        .into_inner()
        .perm;
    assert_eq!(
        root_permissions
            .iter()
            .map(|p| (p.perm_type, &p.key[..], &p.range_end[..]))
            .collect::<Vec<_>>(),
        [(2, &b""[..], &b"\0"[..])]
    );
}

/// Calls every RPC of every service with an empty message, and returns the result of each.
async fn call_every_rpc(client: &TestClient<'_>) -> Vec<(&'static str, Result<(), Code>)> {
    let mut grpc = tonic::client::Grpc::new(client.server.channel.clone());
    let mut results = Vec::new();
    for (path, _) in crate::grpc::authz::RPC_REQUIREMENTS {
        // These RPCs stay open or block. They have their own tests.
        if ["Watch", "LeaseKeepAlive", "Observe", "Lock", "Campaign"]
            .iter()
            .any(|name| path.ends_with(&format!("/{name}")))
        {
            continue;
        }
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<pb::StatusRequest, pb::StatusRequest>::default();
        let call = grpc
            .server_streaming(
                client.request(pb::StatusRequest {}),
                path.parse().unwrap(),
                codec,
            )
            .await;
        let result = match call {
            Ok(response) => response.into_inner().message().await.map(drop),
            Err(status) => Err(status),
        };
        results.push((*path, result.map_err(|status| status.code())));
    }
    results
}

#[tokio::test]
async fn every_rpc_enforces_its_auth_requirement() {
    use crate::grpc::authz::{AuthRequirement, requirement_for};
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    let forged = TestClient {
        server,
        token: Some("abcdefghijklmnop.1".into()),
    };
    for (path, result) in call_every_rpc(&alice).await {
        let denied = result == Err(Code::PermissionDenied);
        assert_eq!(
            denied,
            matches!(
                requirement_for(path),
                AuthRequirement::Root | AuthRequirement::RootAtExecution
            ) || is_denied_by_handler(path),
            "{path}: {result:?}"
        );
    }
    for (path, result) in call_every_rpc(&server.anonymous()).await {
        // "user name is empty" has the same code as an empty message. Other tests check the error
        // text.
        if matches!(
            requirement_for(path),
            AuthRequirement::Authenticated | AuthRequirement::Root
        ) {
            assert_eq!(result, Err(Code::InvalidArgument), "{path}");
        }
    }
    for (path, result) in call_every_rpc(&forged).await {
        if matches!(
            requirement_for(path),
            AuthRequirement::Authenticated
                | AuthRequirement::Root
                | AuthRequirement::RootAtExecution
        ) {
            assert_eq!(result, Err(Code::Unauthenticated), "{path}");
        }
    }
    // An empty message fails validation, so root's calls do not move leadership or delete users.
    for (path, result) in call_every_rpc(&root).await {
        assert!(
            !matches!(result, Err(Code::PermissionDenied | Code::Unauthenticated)),
            "{path}: {result:?}"
        );
        if path.ends_with("/AuthDisable") {
            break;
        }
    }
}

/// Returns whether the handler denies alice's empty request, which names a user, role or election
/// that is not hers.
fn is_denied_by_handler(path: &str) -> bool {
    ["/UserGet", "/RoleGet", "/Leader"]
        .iter()
        .any(|name| path.ends_with(name))
}

#[tokio::test]
async fn key_permissions_are_enforced_for_every_kv_rpc() {
    use pb::request_op::Request as Step;
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = &server.log_in("alice", "secret").await.unwrap();
    let denied = expected_error(EtcdError::PermissionDenied);
    assert_eq!(
        code_and_message(server.anonymous().put("a").await),
        expected_error(EtcdError::UserEmpty)
    );
    assert_eq!(
        code_and_message(server.anonymous().get("a", "").await),
        expected_error(EtcdError::UserEmpty)
    );
    root.put("z").await.unwrap();
    alice.put("a1").await.unwrap();
    assert_eq!(alice.get("a", "b").await.unwrap(), 1);
    for end in ["b\0", "\0", "z"] {
        assert_eq!(
            code_and_message(alice.get("a", end).await),
            denied,
            "{end:?}"
        );
    }
    let stream = server
        .kv()
        .range_stream(alice.request(range("\0", "\0")))
        .await;
    assert_eq!(code_and_message(stream.map(drop)), denied);
    let delete = |key: &str, end: &str| pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: true,
    };
    assert_eq!(
        code_and_message(
            server
                .kv()
                .delete_range(alice.request(delete("a", "\0")))
                .await
        ),
        denied
    );
    server
        .kv()
        .delete_range(alice.request(delete("a", "b")))
        .await
        .unwrap();
    let txn = |steps: Vec<Step>| pb::TxnRequest {
        failure: steps
            .into_iter()
            .map(|step| pb::RequestOp {
                request: Some(step),
            })
            .collect(),
        ..Default::default()
    };
    let nest = |step: Step| txn(vec![Step::RequestTxn(txn(vec![step]))]);
    for step in [
        Step::RequestRange(range("z", "")),
        Step::RequestDeleteRange(delete("z", "")),
        Step::RequestPut(pb::PutRequest {
            key: "z".into(),
            ..Default::default()
        }),
    ] {
        assert_eq!(
            code_and_message(server.kv().txn(alice.request(nest(step.clone()))).await),
            denied,
            "{step:?}"
        );
        assert_eq!(
            code_and_message(
                server
                    .kv()
                    .txn(alice.request(txn(vec![step.clone()])))
                    .await
            ),
            denied,
            "{step:?}"
        );
        server.kv().txn(root.request(nest(step))).await.unwrap();
    }
    // A read-only transaction bypasses the Raft log, and must still be authorized.
    let reads = txn(vec![Step::RequestRange(range("a", "b"))]);
    server.kv().txn(alice.request(reads)).await.unwrap();
    assert_eq!(
        code_and_message(
            server
                .kv()
                .compact(alice.request(pb::CompactionRequest {
                    revision: 1,
                    physical: false
                }))
                .await
        ),
        denied
    );
    server
        .kv()
        .compact(root.request(pb::CompactionRequest {
            revision: 1,
            physical: false,
        }))
        .await
        .unwrap();
}

/// A lagging member catches up before it reads. The entries that it applies may enable auth and
/// write secrets.
#[tokio::test]
async fn read_is_authorized_after_its_read_barrier() {
    use kontiki_base::kv::PutReq;
    use kontiki_mvcc::Command;
    use kontiki_mvcc::auth::AuthCommand;
    for in_txn in [false, true] {
        let server = &start_server().await;
        let anonymous = server.anonymous();
        anonymous.add_user("root", "toor").await.unwrap();
        anonymous.grant_role("root", "root").await.unwrap();
        let secret = Command::Put(PutReq {
            key: "z".into(),
            value: "secret".into(),
            ..PutReq::default()
        });
        *server.member.consensus.unapplied.lock() =
            vec![Command::Auth(AuthCommand::Enable), secret];
        let result = if in_txn {
            let step = pb::RequestOp {
                request: Some(pb::request_op::Request::RequestRange(range("z", ""))),
            };
            server
                .kv()
                .txn(pb::TxnRequest {
                    success: vec![step],
                    ..Default::default()
                })
                .await
                .map(drop)
        } else {
            anonymous.get("z", "").await.map(drop)
        };
        assert_eq!(
            code_and_message(result),
            expected_error(EtcdError::UserEmpty),
            "in a transaction: {in_txn}"
        );
    }
}

async fn first_watch_response(client: &TestClient<'_>, key: &str, end: &str) -> pb::WatchResponse {
    let create = pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let (tx, rx) = tokio::sync::mpsc::channel(1);
    tx.send(request).await.unwrap();
    let mut stream = client
        .server
        .watch()
        .watch(client.request(tokio_stream::wrappers::ReceiverStream::new(rx)))
        .await
        .unwrap()
        .into_inner();
    stream.message().await.unwrap().unwrap()
}

#[tokio::test]
async fn unauthorized_watch_is_canceled_with_a_reason() {
    let server = &start_server().await;
    server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    let forged = TestClient {
        server,
        token: Some("abcdefghijklmnop.1".into()),
    };
    let created = first_watch_response(&alice, "a", "b").await;
    assert!(created.created && !created.canceled && created.cancel_reason.is_empty());
    for (client, key, end, reason) in [
        (
            &alice,
            "b",
            "",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            &alice,
            "a",
            "\0",
            "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
        ),
        (
            &server.anonymous(),
            "a",
            "",
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty",
        ),
        (
            &forged,
            "a",
            "",
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token",
        ),
    ] {
        let response = first_watch_response(client, key, end).await;
        assert_eq!(
            (
                response.created,
                response.canceled,
                response.watch_id,
                response.cancel_reason.as_str()
            ),
            (true, true, -1, reason)
        );
    }
}

#[tokio::test]
async fn lease_access_requires_permission_on_attached_keys() {
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    let grant = || pb::LeaseGrantRequest { id: 0, ttl: 600 };
    assert_eq!(
        code_and_message(
            server
                .lease()
                .lease_grant(server.anonymous().request(grant()))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    assert_eq!(
        code_and_message(
            server
                .lease()
                .lease_leases(server.anonymous().request(pb::LeaseLeasesRequest {}))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    let id = server
        .lease()
        .lease_grant(alice.request(grant()))
        .await
        .unwrap()
        .into_inner()
        .id;
    let renew = |client: &TestClient<'_>| {
        let request = client.request(tokio_stream::iter([pb::LeaseKeepAliveRequest { id }]));
        let mut lease = server.lease();
        async move {
            lease
                .lease_keep_alive(request)
                .await?
                .into_inner()
                .message()
                .await
        }
    };
    assert_eq!(renew(&alice).await.unwrap().unwrap().ttl, 600);
    let attach_root_key = pb::PutRequest {
        key: "z".into(),
        lease: id,
        ..Default::default()
    };
    server
        .kv()
        .put(root.request(attach_root_key))
        .await
        .unwrap();
    let denied = expected_error(EtcdError::PermissionDenied);
    assert_eq!(code_and_message(renew(&alice).await), denied);
    let ttl_request = |keys| pb::LeaseTimeToLiveRequest { id, keys };
    for keys in [false, true] {
        assert_eq!(
            code_and_message(
                server
                    .lease()
                    .lease_time_to_live(alice.request(ttl_request(keys)))
                    .await
            ),
            denied
        );
    }
    assert_eq!(
        code_and_message(
            server
                .lease()
                .lease_revoke(alice.request(pb::LeaseRevokeRequest { id }))
                .await
        ),
        denied
    );
    let attach_own_key = pb::PutRequest {
        key: "a".into(),
        lease: id,
        ..Default::default()
    };
    assert_eq!(
        code_and_message(server.kv().put(alice.request(attach_own_key)).await),
        denied,
        "alice may not use a lease that has root's key attached"
    );
    assert_eq!(
        server
            .lease()
            .lease_time_to_live(root.request(ttl_request(true)))
            .await
            .unwrap()
            .into_inner()
            .keys,
        ["z"]
    );
    assert_eq!(renew(&root).await.unwrap().unwrap().ttl, 600);
    server
        .lease()
        .lease_revoke(root.request(pb::LeaseRevokeRequest { id }))
        .await
        .unwrap();
}

#[tokio::test]
async fn locks_and_elections_require_permission_on_their_keys() {
    let server = &start_server().await;
    server.enable_auth().await;
    let alice = &server.log_in("alice", "secret").await.unwrap();
    let mut lock = v3lockpb::lock_client::LockClient::new(server.channel.clone());
    let mut election = v3electionpb::election_client::ElectionClient::new(server.channel.clone());
    let denied = expected_error(EtcdError::PermissionDenied);
    let lock_request = |name: &str| v3lockpb::LockRequest {
        name: name.to_owned().into(),
        lease: 0,
    };
    assert_eq!(
        code_and_message(lock.lock(alice.request(lock_request("z"))).await),
        denied
    );
    assert_eq!(
        code_and_message(
            lock.lock(server.anonymous().request(lock_request("a")))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    let lock_key = lock
        .lock(alice.request(lock_request("a")))
        .await
        .unwrap()
        .into_inner()
        .key;
    let unlock = |key: bytes::Bytes| v3lockpb::UnlockRequest { key };
    assert_eq!(
        code_and_message(
            lock.unlock(server.anonymous().request(unlock(lock_key.clone())))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    assert_eq!(
        code_and_message(lock.unlock(alice.request(unlock("z".into()))).await),
        denied
    );
    lock.unlock(alice.request(unlock(lock_key))).await.unwrap();
    let campaign = |name: &str| v3electionpb::CampaignRequest {
        name: name.to_owned().into(),
        lease: 0,
        value: "me".into(),
    };
    assert_eq!(
        code_and_message(election.campaign(alice.request(campaign("z"))).await),
        denied
    );
    let leader = election
        .campaign(alice.request(campaign("a")))
        .await
        .unwrap()
        .into_inner()
        .leader;
    let leader_request = |name: &str| v3electionpb::LeaderRequest {
        name: name.to_owned().into(),
    };
    assert_eq!(
        election
            .leader(alice.request(leader_request("a")))
            .await
            .unwrap()
            .into_inner()
            .kv
            .unwrap()
            .value,
        "me"
    );
    assert_eq!(
        code_and_message(election.leader(alice.request(leader_request("z"))).await),
        denied
    );
    let observed = election
        .observe(server.anonymous().request(leader_request("a")))
        .await
        .unwrap()
        .into_inner()
        .message()
        .await;
    assert_eq!(
        code_and_message(observed),
        expected_error(EtcdError::UserEmpty)
    );
    let proclaim = v3electionpb::ProclaimRequest {
        leader: leader.clone(),
        value: "still me".into(),
    };
    assert_eq!(
        code_and_message(
            election
                .proclaim(server.anonymous().request(proclaim.clone()))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    election.proclaim(alice.request(proclaim)).await.unwrap();
    let resign = v3electionpb::ResignRequest { leader };
    assert_eq!(
        code_and_message(
            election
                .resign(server.anonymous().request(resign.clone()))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    election.resign(alice.request(resign)).await.unwrap();
}

#[tokio::test]
async fn alarm_get_requires_authentication_and_changes_require_root() {
    let server = &start_server().await;
    let root = server.enable_auth().await;
    let alice = server.log_in("alice", "secret").await.unwrap();
    let get = || pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Get.into(),
        ..Default::default()
    };
    let clear = || pb::AlarmRequest {
        action: pb::alarm_request::AlarmAction::Deactivate.into(),
        ..Default::default()
    };
    assert_eq!(
        code_and_message(
            server
                .maintenance()
                .alarm(server.anonymous().request(get()))
                .await
        ),
        expected_error(EtcdError::UserEmpty)
    );
    server
        .maintenance()
        .alarm(alice.request(get()))
        .await
        .unwrap();
    assert_eq!(
        code_and_message(server.maintenance().alarm(alice.request(clear())).await),
        expected_error(EtcdError::PermissionDenied)
    );
    server
        .maintenance()
        .alarm(root.request(clear()))
        .await
        .unwrap();
}

#[tokio::test]
async fn in_process_kv_bypasses_auth() {
    use kontiki_base::kv::{Kv as _, Op, PutReq, RangeReq, Txn};
    let server = &start_server().await;
    server.enable_auth().await;
    let kv =
        crate::service::local_kv::LocalStoreKv::new(std::sync::Arc::clone(&server.member.service));
    let put = Op::Put(PutReq {
        key: "z".into(),
        ..PutReq::default()
    });
    kv.txn(
        Txn {
            success: vec![put],
            ..Txn::default()
        },
        None,
    )
    .await
    .unwrap();
    assert_eq!(
        kv.range(RangeReq::new(kontiki_base::KeyRange::single("z")))
            .await
            .unwrap()
            .count,
        1
    );
}
