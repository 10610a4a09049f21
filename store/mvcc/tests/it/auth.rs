//! Tests of etcd authentication and RBAC: user and role management, permission checks wherever a
//! request can name a key, and determinism across members.

use bytes::Bytes;
use kontiki_base::ids::{LogIndex, MemberId};
use kontiki_base::kv::{
    Compare, CompareOp, CompareTarget, DeleteReq, KvError, Op, PutReq, RangeReq, Txn,
};
use kontiki_base::{AuthError, KeyRange, LeaseId, Revision};
use kontiki_mvcc::auth::{
    self, Access, AuthCommand, AuthInfo, AuthReply, Permission, RevokedTokens,
};
use kontiki_mvcc::{Alarm, AlarmKind, Command, Reply, state_hash, verify};

use crate::generate::Choices;
use crate::util::{Store, key_range, put, put_leased, single_key, txn_of};

fn owned(name: &str) -> String {
    name.to_owned()
}

fn user_add(name: &str) -> AuthCommand {
    AuthCommand::UserAdd {
        name: owned(name),
        hash: Some(Bytes::from_static(b"hash")),
    }
}

fn role_add(name: &str) -> AuthCommand {
    AuthCommand::RoleAdd { name: owned(name) }
}

fn grant_role(name: &str, role: &str) -> AuthCommand {
    AuthCommand::UserGrant {
        name: owned(name),
        role: owned(role),
    }
}

fn revoke_role(name: &str, role: &str) -> AuthCommand {
    AuthCommand::UserRevoke {
        name: owned(name),
        role: owned(role),
    }
}

fn grant_permission(role: &str, access: Access, range: KeyRange) -> AuthCommand {
    AuthCommand::RoleGrant {
        name: owned(role),
        permission: Permission { access, range },
    }
}

fn user_delete(name: &str) -> AuthCommand {
    AuthCommand::UserDelete { name: owned(name) }
}

impl Store {
    fn apply_auth(&mut self, command: AuthCommand) -> Result<AuthReply, AuthError> {
        match self.apply(&Command::Auth(command)).reply {
            Ok(Reply::Auth(reply)) => Ok(reply),
            Err(KvError::Auth(error)) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn auth_revision(&self) -> u64 {
        auth::read_status(&self.view).unwrap().revision
    }

    /// Applies a command as `user` at the current auth revision. An empty name means an anonymous
    /// caller.
    fn apply_as(&mut self, user: &str, command: Command) -> Result<Reply, KvError> {
        let auth_info = if user.is_empty() {
            AuthInfo::anonymous()
        } else {
            AuthInfo {
                user: owned(user),
                revision: self.auth_revision(),
            }
        };
        self.apply(&command.with_auth(auth_info)).reply
    }

    /// Applies a command as `user`, and returns the auth error if it is rejected. Panics on any
    /// other error.
    fn check_access(&mut self, user: &str, command: Command) -> Result<(), AuthError> {
        match self.apply_as(user, command) {
            Ok(_) => Ok(()),
            Err(KvError::Auth(error)) => Err(error),
            Err(other) => panic!("{other}"),
        }
    }
}

/// Returns a store with auth enabled and the users root and alice. Alice may read `["r", "s")`,
/// write `["w", "x")`, and read and write `"b"`.
fn store_with_auth() -> Store {
    let mut store = Store::default();
    for command in [
        user_add("root"),
        grant_role("root", "root"),
        user_add("alice"),
        role_add("some"),
        grant_role("alice", "some"),
        grant_permission("some", Access::Read, key_range("r", "s")),
        grant_permission("some", Access::Write, key_range("w", "x")),
        grant_permission("some", Access::ReadWrite, single_key("b")),
        AuthCommand::Enable,
    ] {
        store.apply_auth(command).unwrap();
    }
    store
}

#[test]
#[allow(clippy::too_many_lines, reason = "a table of test cases")]
fn auth_commands_match_etcd_results_and_auth_revisions() {
    use AuthError::*;
    // Each row is a command and either the increase of the auth revision or the error.
    let table: Vec<(AuthCommand, Result<u64, AuthError>)> = vec![
        (AuthCommand::Enable, Err(RootUserAbsent)),
        (AuthCommand::Disable, Ok(0)),
        (user_add(""), Err(UserEmpty)),
        (user_add("root"), Ok(1)),
        (user_add("root"), Err(UserExists)),
        (AuthCommand::Enable, Err(RootRoleAbsent)),
        (grant_role("nobody", "nothing"), Err(UserNotFound)),
        (grant_role("root", "nothing"), Err(RoleNotFound)),
        (grant_role("root", "root"), Ok(1)),
        (grant_role("root", "root"), Ok(0)),
        (
            AuthCommand::Authenticate {
                user: owned("root"),
                prefix: owned("x"),
            },
            Err(NotEnabled),
        ),
        (role_add(""), Err(RoleEmpty)),
        (role_add("r"), Ok(1)),
        (role_add("r"), Err(RoleExists)),
        (
            grant_permission("none", Access::Read, single_key("k")),
            Err(RoleNotFound),
        ),
        (
            grant_permission("r", Access::Read, key_range("", "")),
            Err(InvalidManagement),
        ),
        (
            grant_permission("r", Access::Read, key_range("b", "a")),
            Err(InvalidManagement),
        ),
        (
            grant_permission("r", Access::Read, key_range("b", "b")),
            Err(InvalidManagement),
        ),
        (
            grant_permission("none", Access::Read, key_range("b", "a")),
            Err(InvalidManagement),
        ),
        (
            grant_permission("r", Access::Read, key_range("b", "\0")),
            Ok(1),
        ),
        (
            grant_permission("r", Access::Write, key_range("b", "\0")),
            Ok(1),
        ),
        (
            grant_permission("r", Access::Read, key_range("b", "c")),
            Ok(1),
        ),
        (
            AuthCommand::RoleRevoke {
                name: owned("none"),
                range: single_key("k"),
            },
            Err(RoleNotFound),
        ),
        (
            AuthCommand::RoleRevoke {
                name: owned("r"),
                range: single_key("b"),
            },
            Err(PermissionNotGranted),
        ),
        (
            AuthCommand::RoleRevoke {
                name: owned("r"),
                range: key_range("b", "c"),
            },
            Ok(1),
        ),
        (revoke_role("nobody", "r"), Err(UserNotFound)),
        (revoke_role("root", "r"), Err(RoleNotGranted)),
        (
            AuthCommand::UserPassword {
                name: owned("nobody"),
                hash: Bytes::new(),
            },
            Err(UserNotFound),
        ),
        (
            AuthCommand::UserPassword {
                name: owned("root"),
                hash: Bytes::from_static(b"new"),
            },
            Ok(1),
        ),
        (
            AuthCommand::UserAdd {
                name: owned("mute"),
                hash: None,
            },
            Ok(1),
        ),
        (
            AuthCommand::UserPassword {
                name: owned("mute"),
                hash: Bytes::from_static(b"new"),
            },
            Ok(1),
        ),
        (user_delete("nobody"), Err(UserNotFound)),
        (
            AuthCommand::RoleDelete {
                name: owned("none"),
            },
            Err(RoleNotFound),
        ),
        (
            AuthCommand::RoleDelete {
                name: owned("root"),
            },
            Err(RoleNotFound),
        ),
        (AuthCommand::Enable, Ok(0)),
        (AuthCommand::Enable, Ok(0)),
        (user_delete("root"), Err(InvalidManagement)),
        (revoke_role("root", "root"), Err(InvalidManagement)),
        (
            AuthCommand::RoleDelete {
                name: owned("root"),
            },
            Err(InvalidManagement),
        ),
        (
            AuthCommand::Authenticate {
                user: owned("nobody"),
                prefix: owned("x"),
            },
            Err(Failed),
        ),
        (
            AuthCommand::Authenticate {
                user: owned("mute"),
                prefix: owned("x"),
            },
            Err(Failed),
        ),
        (
            AuthCommand::Authenticate {
                user: owned("root"),
                prefix: owned("x"),
            },
            Ok(0),
        ),
        (AuthCommand::Disable, Ok(1)),
        (AuthCommand::Disable, Ok(0)),
        (revoke_role("root", "root"), Ok(1)),
        (AuthCommand::RoleDelete { name: owned("r") }, Ok(1)),
        (user_delete("root"), Ok(1)),
    ];
    let mut store = Store::default();
    for (command, expected) in table {
        let before = store.auth_revision();
        let result = store.apply_auth(command.clone());
        assert_eq!(
            result.clone().map(|_| store.auth_revision() - before),
            expected,
            "{command:?}"
        );
        assert!(
            result.is_ok() || store.auth_revision() == before,
            "{command:?} failed but changed the auth revision"
        );
        verify(&store.view).unwrap();
    }
    assert_eq!(
        kontiki_mvcc::current_revisions(&store.view)
            .unwrap()
            .revision,
        Revision(1),
        "auth changes must not advance the store revision"
    );
    assert_eq!(
        auth::user(&store.view, "mute").unwrap().unwrap().hash,
        None,
        "a user created without a password must not get one"
    );
}

#[test]
fn auth_reply_lists_revoked_tokens() {
    let mut store = store_with_auth();
    let revoked = |reply| match reply {
        Ok(AuthReply::Changed { revoked }) => revoked,
        other => panic!("{other:?}"),
    };
    let alice = RevokedTokens::Users(vec![owned("alice")]);
    let password = AuthCommand::UserPassword {
        name: owned("alice"),
        hash: Bytes::from_static(b"new"),
    };
    assert_eq!(revoked(store.apply_auth(password)), alice);
    assert_eq!(
        revoked(store.apply_auth(role_add("other"))),
        RevokedTokens::None
    );
    assert_eq!(
        revoked(store.apply_auth(AuthCommand::RoleDelete {
            name: owned("some")
        })),
        RevokedTokens::None,
        "deleting a role reduces its users' permissions but revokes no tokens"
    );
    assert!(
        auth::user(&store.view, "alice")
            .unwrap()
            .unwrap()
            .roles
            .is_empty()
    );
    assert_eq!(revoked(store.apply_auth(user_delete("alice"))), alice);
    let token = store
        .apply_auth(AuthCommand::Authenticate {
            user: owned("root"),
            prefix: owned("abc"),
        })
        .unwrap();
    assert_eq!(
        token,
        AuthReply::Token {
            token: format!("abc.{}", store.index),
            user: owned("root")
        }
    );
    assert_eq!(
        revoked(store.apply_auth(AuthCommand::Disable)),
        RevokedTokens::All
    );
}

#[test]
fn authenticate_works_during_corrupt_alarm() {
    let mut store = store_with_auth();
    let alarm = Alarm {
        kind: AlarmKind::Corrupt,
        member: MemberId(1),
        automatic: false,
    };
    store.apply_ok(Command::Alarm { raise: true, alarm });
    assert!(matches!(
        store.apply_err(Command::Put(put("k", "v"))),
        KvError::Corrupt(_)
    ));
    store
        .apply_auth(AuthCommand::Authenticate {
            user: owned("root"),
            prefix: owned("abc"),
        })
        .unwrap();
}

fn range_op(range: KeyRange) -> Op {
    Op::Range(RangeReq::new(range))
}

fn del(range: KeyRange, prev_kv: bool) -> DeleteReq {
    DeleteReq { range, prev_kv }
}

fn txn_command(txn: Txn) -> Command {
    Command::Txn { txn, fence: None }
}

#[test]
#[allow(clippy::too_many_lines, reason = "a table of test cases")]
fn permissions_are_checked_for_every_key_in_a_command() {
    use AuthError::PermissionDenied;
    let denied = Err(PermissionDenied);
    let compare = |key: &'static str| Compare {
        range: single_key(key),
        target: CompareTarget::Version(9),
        op: CompareOp::Equal,
    };
    let with_prev = |key: &'static str| PutReq {
        prev_kv: true,
        ..put(key, "v")
    };
    let nested = |op: Op| {
        txn_of(vec![Op::Txn(txn_of(vec![Op::Txn(Txn {
            failure: vec![op],
            ..Txn::default()
        })]))])
    };
    let table: Vec<(&str, Command, Result<(), AuthError>)> = vec![
        ("put", Command::Put(put("w1", "v")), Ok(())),
        ("put a read-only key", Command::Put(put("r1", "v")), denied),
        (
            "put outside the permitted ranges",
            Command::Put(put("z", "v")),
            denied,
        ),
        (
            "put a write-only key with prev_kv",
            Command::Put(with_prev("w1")),
            denied,
        ),
        (
            "put a read-write key with prev_kv",
            Command::Put(with_prev("b")),
            Ok(()),
        ),
        (
            "delete",
            Command::Delete(del(key_range("w", "x"), false)),
            Ok(()),
        ),
        (
            "delete one key past the permitted range",
            Command::Delete(del(key_range("w", "x\0"), false)),
            denied,
        ),
        (
            "delete an unbounded range",
            Command::Delete(del(key_range("w", "\0"), false)),
            denied,
        ),
        (
            "delete a write-only key with prev_kv",
            Command::Delete(del(single_key("w1"), true)),
            denied,
        ),
        (
            "delete a read-write key with prev_kv",
            Command::Delete(del(single_key("b"), true)),
            Ok(()),
        ),
        (
            "read in a transaction",
            txn_command(txn_of(vec![
                range_op(key_range("r", "s")),
                Op::Put(put("w1", "v")),
            ])),
            Ok(()),
        ),
        (
            "read a write-only key",
            txn_command(txn_of(vec![
                range_op(single_key("w1")),
                Op::Put(put("w1", "v")),
            ])),
            denied,
        ),
        (
            "compare a readable key",
            txn_command(Txn {
                compare: vec![compare("r1")],
                ..txn_of(vec![Op::Put(put("w1", "v"))])
            }),
            Ok(()),
        ),
        (
            "compare a write-only key",
            txn_command(Txn {
                compare: vec![compare("w1")],
                ..Txn::default()
            }),
            denied,
        ),
        (
            "put in the branch that is not taken",
            txn_command(Txn {
                success: vec![Op::Put(put("z", "v"))],
                failure: vec![],
                compare: vec![compare("r1")],
            }),
            denied,
        ),
        (
            "delete in the failure branch",
            txn_command(Txn {
                failure: vec![Op::Delete(del(single_key("z"), false))],
                ..Txn::default()
            }),
            denied,
        ),
        (
            "put with prev_kv in a transaction",
            txn_command(txn_of(vec![Op::Put(with_prev("w1"))])),
            denied,
        ),
        (
            "delete with prev_kv in a transaction",
            txn_command(txn_of(vec![Op::Delete(del(single_key("w1"), true))])),
            denied,
        ),
        (
            "permitted put in a nested transaction",
            txn_command(nested(Op::Put(put("w1", "v")))),
            Ok(()),
        ),
        (
            "put in a nested transaction",
            txn_command(nested(Op::Put(put("z", "v")))),
            denied,
        ),
        (
            "read in a nested transaction",
            txn_command(nested(range_op(single_key("z")))),
            denied,
        ),
        (
            "delete in a nested transaction",
            txn_command(nested(Op::Delete(del(single_key("r1"), false)))),
            denied,
        ),
        (
            "compaction",
            Command::Compact {
                revision: Revision(0),
            },
            denied,
        ),
        ("add a user", Command::Auth(user_add("mallory")), denied),
        (
            "grant a role",
            Command::Auth(grant_role("alice", "root")),
            denied,
        ),
        (
            "change another user's password",
            Command::Auth(AuthCommand::UserPassword {
                name: owned("root"),
                hash: Bytes::new(),
            }),
            denied,
        ),
        ("disable auth", Command::Auth(AuthCommand::Disable), denied),
    ];
    for (case, command, expected) in table {
        let mut store = store_with_auth();
        assert_eq!(
            store.check_access("alice", command.clone()),
            expected,
            "{case}"
        );
        let is_admin_only = matches!(command, Command::Auth(_) | Command::Compact { .. });
        let unknown_user_error = if is_admin_only {
            AuthError::UserNotFound
        } else {
            PermissionDenied
        };
        let mut store = store_with_auth();
        assert_eq!(
            store.check_access("ghost", command.clone()),
            Err(unknown_user_error),
            "{case}, as an unknown user"
        );
        assert_eq!(
            store.check_access("", command.clone()),
            Err(AuthError::UserEmpty),
            "{case}, as an anonymous user"
        );
        assert_eq!(
            store.check_access("root", command.clone()),
            Ok(()),
            "{case}, as root"
        );
        let stale_auth = AuthInfo {
            user: owned("alice"),
            revision: 3,
        };
        let mut store = store_with_auth();
        let outcome = store.apply(&command.with_auth(stale_auth)).reply;
        let stale_error = if is_admin_only {
            PermissionDenied
        } else {
            AuthError::OldRevision
        };
        assert_eq!(
            outcome,
            Err(KvError::Auth(stale_error)),
            "{case}, with a stale auth revision"
        );
    }
}

#[test]
fn lease_operations_require_permission_on_attached_keys() {
    let mut store = store_with_auth();
    let id = LeaseId(7);
    assert_eq!(
        store.check_access("", Command::LeaseGrant { id, ttl: 60 }),
        Err(AuthError::UserEmpty)
    );
    assert_eq!(
        store.check_access("alice", Command::LeaseGrant { id, ttl: 60 }),
        Ok(())
    );
    assert_eq!(
        store.check_access("alice", Command::Put(put_leased("w1", 7))),
        Ok(())
    );
    assert_eq!(
        store.check_access("root", Command::Put(put_leased("z", 7))),
        Ok(())
    );
    // A key that alice may not write is now attached to the lease. She could delete that key by
    // revoking the lease or by letting it expire.
    assert_eq!(
        store.check_access("alice", Command::Put(put_leased("w2", 7))),
        Err(AuthError::PermissionDenied)
    );
    let nested = txn_command(txn_of(vec![Op::Txn(txn_of(vec![Op::Put(put_leased(
        "w2", 7,
    ))]))]));
    assert_eq!(
        store.check_access("alice", nested),
        Err(AuthError::PermissionDenied)
    );
    assert_eq!(
        store.check_access("alice", Command::LeaseRevoke { id }),
        Err(AuthError::PermissionDenied)
    );
    let alice = AuthInfo {
        user: owned("alice"),
        revision: store.auth_revision(),
    };
    let denied = Err(AuthError::PermissionDenied.into());
    assert_eq!(auth::authorize_lease_write(&store.view, &alice, id), denied);
    assert_eq!(auth::authorize_lease_read(&store.view, &alice, id), denied);
    assert_eq!(
        auth::authorize_lease_write(&store.view, &alice, LeaseId(99)),
        Ok(()),
        "a missing lease has no attached keys to check"
    );
    assert_eq!(
        store.check_access("root", Command::LeaseRevoke { id }),
        Ok(())
    );
    assert!(store.get("z").is_none() && store.get("w1").is_none());
    // Commands that the cluster itself proposes carry no user and are not checked.
    store.apply_ok(Command::LeaseGrant { id, ttl: 60 });
    store.apply_ok(Command::LeaseExpire {
        id,
        term: crate::util::TERM,
        granted_up_to: LogIndex(store.index),
    });
}

#[test]
fn permissions_are_not_checked_while_auth_is_disabled() {
    let mut store = Store::default();
    assert_eq!(store.check_access("", Command::Put(put("k", "v"))), Ok(()));
    assert_eq!(
        store.check_access("ghost", Command::Auth(user_add("root"))),
        Ok(())
    );
    assert_eq!(
        auth::authorize_read(&store.view, &AuthInfo::anonymous(), &single_key("k")),
        Ok(())
    );
    assert_eq!(
        auth::require_admin(&store.view, &AuthInfo::anonymous()),
        Ok(())
    );
}

/// Two members that apply the same log have byte-identical states, and the state passes the
/// consistency check.
#[test]
fn members_reach_same_state_with_random_auth_commands() {
    let mut enabled_steps = 0;
    for seed in 0..20 {
        let mut choices = Choices::seeded(seed);
        let mut first = Store::default();
        let mut second = Store::default();
        for _ in 0..400 {
            let revision = kontiki_mvcc::current_revisions(&first.view)
                .unwrap()
                .revision;
            let command = choices.any_command(revision);
            let outcome = first.apply(&command);
            assert_eq!(
                outcome,
                second.apply(&Command::decode(command.encode()).unwrap())
            );
            enabled_steps += u32::from(auth::read_status(&first.view).unwrap().enabled);
        }
        verify(&first.view).unwrap();
        assert_eq!(first.view, second.view);
        let first_hash = state_hash(&first.view).unwrap();
        second
            .apply_auth(AuthCommand::UserAdd {
                name: owned("one more"),
                hash: None,
            })
            .unwrap();
        assert_ne!(
            state_hash(&second.view).unwrap(),
            first_hash,
            "users are part of the state"
        );
    }
    assert!(enabled_steps > 100, "auth was enabled in too few steps");
}
