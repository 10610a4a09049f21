//! [`Service`] operations with permission checks, for requests from etcd clients.
//!
//! Trusted callers (the in-process API server and the cluster itself) use [`Service`] directly.
//!
//! If permissions change while a request is in flight, the caller is authenticated again and the
//! request is retried. If that yields the same identity (a JWT contains the auth revision at which
//! it was issued), the request fails and the client must get a new token.

use kontiki_base::ids::{LeaseId, Revision};
use kontiki_base::kv::{
    Consistency, DeleteReq, DeleteRes, Op, PutReq, PutRes, RangeReq, RangeRes, Txn, TxnRes,
};
use kontiki_base::{AuthError, KeyRange, KvError};
use kontiki_mvcc::auth::{self, AuthCommand, AuthInfo, AuthReply, AuthStatus, Role, User};
use kontiki_mvcc::{Command, ReadError, Reply, View, is_read_only};

use crate::auth::{Caller, TokenProvider, is_stale_identity};
use crate::lease::TimeToLive;
use crate::service::{Service, unexpected_reply};

/// Maximum attempts for a request while permissions keep changing.
const MAX_AUTH_ATTEMPTS: usize = 16;

/// A [`Service`] that checks every operation against one caller's permissions.
#[derive(Clone, Copy)]
pub(crate) struct AuthorizedService<'a> {
    service: &'a Service,
    caller: &'a Caller,
}

impl Service {
    /// Returns a handle that performs operations on behalf of `caller`.
    pub(crate) const fn for_caller<'a>(&'a self, caller: &'a Caller) -> AuthorizedService<'a> {
        AuthorizedService {
            service: self,
            caller,
        }
    }
}

impl AuthorizedService<'_> {
    /// Proposes a command with the caller's identity, which is authorized when the command is
    /// applied.
    async fn propose(&self, command: Command, max_txn_ops: usize) -> Result<Reply, KvError> {
        let Service { auth, proposer, .. } = self.service;
        let mut identity = auth.authenticate(self.caller).await?;
        if self.caller.is_anonymous() {
            // Without credentials, authenticating again cannot change the result.
            return proposer
                .propose(command.with_auth(identity), max_txn_ops)
                .await;
        }
        for _ in 0..MAX_AUTH_ATTEMPTS {
            match proposer
                .propose(command.clone().with_auth(identity.clone()), max_txn_ops)
                .await
            {
                Err(error) if is_stale_identity(&error) => {
                    let refreshed = auth.authenticate(self.caller).await?;
                    if refreshed == identity {
                        return Err(error);
                    }
                    identity = refreshed;
                }
                other => return other,
            }
        }
        Err(AuthError::OldRevision.into())
    }

    /// Runs a read that must be authorized both before and after it executes.
    async fn authorized_read<T, F>(
        &self,
        linearizable: bool,
        check_access: impl Fn(&dyn View, &AuthInfo) -> Result<(), ReadError> + Send + Sync,
        read: impl Fn() -> F + Send + Sync,
    ) -> Result<T, KvError>
    where
        F: Future<Output = Result<T, KvError>> + Send,
        T: Send,
    {
        let auth = &self.service.auth;
        for _ in 0..MAX_AUTH_ATTEMPTS {
            let checked_revision = if auth.auth_status()?.enabled {
                if linearizable {
                    self.service.reader.read_barrier().await?;
                }
                Some(auth.authorize(self.caller, &check_access).await?)
            } else {
                None
            };
            let result = read().await?;
            // A lagging member may have caught up before the read, and auth may be enabled now.
            let latest = auth.auth_status()?;
            if !latest.enabled || checked_revision == Some(latest.revision) {
                return Ok(result);
            }
        }
        Err(AuthError::OldRevision.into())
    }

    /// Reads a range.
    pub(crate) async fn range(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        if req.range.start.is_empty() {
            return Err(KvError::EmptyKey);
        }
        let linearizable = req.consistency == Consistency::Linearizable;
        let range = req.range.clone();
        self.authorized_read(
            linearizable,
            move |view, identity| auth::authorize_read(view, identity, &range),
            || self.service.range(req.clone()),
        )
        .await
    }

    /// Reads one page of a range, like [`Reader::page_local`](crate::read::Reader::page_local).
    pub(crate) async fn page_local(
        &self,
        req: &RangeReq,
        limit: usize,
        count: bool,
    ) -> Result<RangeRes, KvError> {
        self.service.quota.check_serving()?;
        let range = req.range.clone();
        self.authorized_read(
            false,
            move |view, identity| auth::authorize_read(view, identity, &range),
            || self.service.reader.page_local(req, limit, count),
        )
        .await
    }

    /// Writes a key.
    pub(crate) async fn put(&self, req: PutReq) -> Result<PutRes, KvError> {
        self.service.metrics.puts.inc();
        match self.propose(Command::Put(req), 0).await? {
            Reply::Put(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    /// Deletes a range.
    pub(crate) async fn delete(&self, req: DeleteReq) -> Result<DeleteRes, KvError> {
        self.service.metrics.deletes.inc();
        match self.propose(Command::Delete(req), 0).await? {
            Reply::Delete(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    /// Executes a transaction. A read-only transaction bypasses the Raft log.
    pub(crate) async fn txn(&self, txn: Txn, max_ops: usize) -> Result<TxnRes, KvError> {
        if is_read_only(&txn) {
            let linearizable = txn.success.iter().chain(&txn.failure).any(|op| {
                matches!(
                    op,
                    Op::Range(range) if range.consistency == Consistency::Linearizable
                )
            });
            let command = Command::Txn {
                txn: txn.clone(),
                fence: None,
            };
            kontiki_mvcc::validate(&command, max_ops)?;
            let check_access = move |view: &dyn View, identity: &AuthInfo| {
                auth::authorize_command(view, identity, &command)
            };
            return self
                .authorized_read(linearizable, check_access, || {
                    self.service.txn(txn.clone(), None, max_ops)
                })
                .await;
        }
        self.service.metrics.txns.inc();
        match self
            .propose(Command::Txn { txn, fence: None }, max_ops)
            .await?
        {
            Reply::Txn(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    /// Compacts the history before `revision`. With `physical`, also waits until this member has
    /// removed deleted keys and left the remaining cleanup to the storage engine.
    pub(crate) async fn compact(&self, revision: Revision, physical: bool) -> Result<(), KvError> {
        match self.propose(Command::Compact { revision }, 0).await? {
            Reply::Compact if physical => {
                self.service
                    .quota
                    .apply_status()
                    .wait_for_gc(revision)
                    .await
            }
            Reply::Compact => Ok(()),
            other => unexpected_reply(&other),
        }
    }

    /// Checks that the caller may read or watch a range.
    pub(crate) async fn check_read_permission(&self, range: &KeyRange) -> Result<(), KvError> {
        self.service
            .auth
            .authorize(self.caller, |view, identity| {
                auth::authorize_read(view, identity, range)
            })
            .await
            .map(drop)
    }

    /// Checks that the caller may perform administrative operations.
    pub(crate) async fn require_admin(&self) -> Result<(), KvError> {
        self.service
            .auth
            .authorize(self.caller, auth::require_admin)
            .await
            .map(drop)
    }

    /// Checks that the caller is authenticated.
    pub(crate) async fn require_authenticated(&self) -> Result<(), KvError> {
        self.service
            .auth
            .authorize(self.caller, auth::require_authenticated)
            .await
            .map(drop)
    }

    /// Grants a lease.
    pub(crate) async fn grant(&self, id: LeaseId, ttl: i64) -> Result<(LeaseId, i64), KvError> {
        let identity = self.service.auth.authenticate(self.caller).await?;
        self.service.leases.grant_as(id, ttl, Some(&identity)).await
    }

    /// Revokes a lease and deletes its attached keys.
    pub(crate) async fn revoke(&self, id: LeaseId) -> Result<(), KvError> {
        self.propose(Command::LeaseRevoke { id }, 0).await?;
        self.service.metrics.leases_revoked.inc();
        Ok(())
    }

    /// Renews a lease, which also keeps its attached keys alive.
    pub(crate) async fn keep_alive(&self, id: LeaseId) -> Result<Option<i64>, KvError> {
        self.service
            .auth
            .authorize(self.caller, |view, identity| {
                auth::authorize_lease_write(view, identity, id)
            })
            .await?;
        self.service.leases.keep_alive(id).await
    }

    /// Returns a lease's remaining TTL and, if `keys` is set, its attached keys.
    pub(crate) async fn time_to_live(
        &self,
        id: LeaseId,
        keys: bool,
    ) -> Result<TimeToLive, KvError> {
        let check_access = move |view: &dyn View, identity: &AuthInfo| {
            auth::authorize_lease_read(view, identity, id)
        };
        self.authorized_read(false, check_access, || {
            self.service.leases.time_to_live(id, keys)
        })
        .await
    }

    /// Changes users or roles.
    pub(crate) async fn update_auth(&self, command: AuthCommand) -> Result<(), KvError> {
        match self.propose(Command::Auth(command), 0).await? {
            Reply::Auth(AuthReply::Changed { .. }) => Ok(()),
            other => unexpected_reply(&other),
        }
    }

    /// Hashes a password. Restricted to administrators, because bcrypt is expensive.
    pub(crate) async fn hash_password(&self, password: String) -> Result<bytes::Bytes, KvError> {
        self.service.reader.read_barrier().await?;
        self.require_admin().await?;
        self.service.auth.hash_password(password).await
    }

    /// Runs an authorized, linearizable query on users and roles.
    async fn read_auth_store<T: Send>(
        &self,
        check_access: impl Fn(&dyn View, &AuthInfo) -> Result<(), ReadError> + Send + Sync,
        query: impl Fn(&dyn View) -> Result<T, ReadError> + Send + Sync,
    ) -> Result<T, KvError> {
        self.service.reader.read_barrier().await?;
        let read_future = self.authorized_read(false, check_access, || {
            std::future::ready(query(&*self.service.reader.view()).map_err(KvError::from))
        });
        read_future.await
    }

    /// Returns a user. Allowed for administrators and for that user.
    pub(crate) async fn user(&self, name: &str) -> Result<User, KvError> {
        let check_access =
            |view: &dyn View, identity: &AuthInfo| match auth::require_admin(view, identity) {
                Err(ReadError::Kv(_)) if !identity.is_anonymous() && identity.user == name => {
                    Ok(())
                }
                other => other,
            };
        self.read_auth_store(check_access, |view| {
            Ok(auth::user(view, name)?.ok_or(AuthError::UserNotFound)?)
        })
        .await
    }

    /// Returns a role. Allowed for administrators and for users who have that role.
    pub(crate) async fn role(&self, name: &str) -> Result<Role, KvError> {
        let check_access =
            |view: &dyn View, identity: &AuthInfo| match auth::require_admin(view, identity) {
                Err(ReadError::Kv(error)) => match auth::user(view, &identity.user)? {
                    Some(user) if user.roles.iter().any(|role| role == name) => Ok(()),
                    _ => Err(error.into()),
                },
                other => other,
            };
        self.read_auth_store(check_access, |view| {
            Ok(auth::role(view, name)?.ok_or(AuthError::RoleNotFound)?)
        })
        .await
    }

    /// Returns the names of all users.
    pub(crate) async fn users(&self) -> Result<Vec<String>, KvError> {
        self.read_auth_store(auth::require_admin, |view| {
            Ok(auth::users(view)?
                .into_iter()
                .map(|(name, _)| name)
                .collect())
        })
        .await
    }

    /// Returns the names of all roles.
    pub(crate) async fn roles(&self) -> Result<Vec<String>, KvError> {
        self.read_auth_store(auth::require_admin, |view| {
            Ok(auth::roles(view)?
                .into_iter()
                .map(|(name, _)| name)
                .collect())
        })
        .await
    }

    /// Returns whether auth is enabled, and the auth revision. Requires no permission.
    pub(crate) async fn auth_status(&self) -> Result<AuthStatus, KvError> {
        self.service.reader.read_barrier().await?;
        self.service.auth.auth_status()
    }

    /// Verifies a password and returns a new token. Requires no permission.
    pub(crate) async fn authenticate(
        &self,
        name: String,
        password: String,
    ) -> Result<String, KvError> {
        let auth = &self.service.auth;
        self.service.reader.read_barrier().await?;
        for _ in 0..MAX_AUTH_ATTEMPTS {
            let auth_state = auth.auth_status()?;
            if !auth_state.enabled {
                return Err(AuthError::NotEnabled.into());
            }
            let user = auth::user(&*self.service.reader.view(), &name)
                .map_err(ReadError::from)?
                .ok_or(AuthError::Failed)?;
            let hash = user.hash.ok_or(AuthError::NoPasswordUser)?;
            if !auth.verify_password(password.clone(), hash).await? {
                return Err(AuthError::Failed.into());
            }
            let token = self.issue_token(&name, auth_state).await?;
            // If the auth revision has changed, the password may no longer be valid.
            if auth.auth_status()?.revision == auth_state.revision {
                return Ok(token);
            }
        }
        Err(AuthError::OldRevision.into())
    }

    async fn issue_token(&self, name: &str, auth_state: AuthStatus) -> Result<String, KvError> {
        let auth = &self.service.auth;
        if let TokenProvider::Jwt(jwt) = &auth.provider {
            return jwt.issue(name, auth_state.revision, auth.env.now_wall());
        }
        let command = AuthCommand::Authenticate {
            user: name.to_owned(),
            prefix: auth.random_token_prefix(),
        };
        match self
            .service
            .proposer
            .propose(Command::Auth(command), 0)
            .await?
        {
            Reply::Auth(AuthReply::Token { token, .. }) => Ok(token),
            other => unexpected_reply(&other),
        }
    }
}
