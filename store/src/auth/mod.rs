//! Client authentication with tokens, passwords and TLS certificates, as in etcd's `server/auth`.
//! Authorization rules are in [`kontiki_mvcc::auth`].
//!
//! - `config`: the settings.
//! - `caller`: the credentials of a request.
//! - `tokens`: simple tokens, which every member knows and which expire when unused.
//! - `jwt`: self-contained JWTs.
//! - `password`: bcrypt hashing.
//! - `permission`: conversion to and from etcd's protobuf permissions.
//!
//! A simple token consists of a random prefix, which the member that received the request generates
//! and replicates through the Raft log, and the index of that log entry. A lagging member therefore
//! waits until it has applied that index before it rejects an unknown token. Tokens are not kept
//! across a restart or a snapshot install, so clients must authenticate again, as with etcd.

mod caller;
mod config;
pub(crate) mod jwt;
pub(crate) mod password;
mod permission;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use caller::{Caller, Peer};
pub use config::AuthOptions;
pub(crate) use config::TokenProvider;
use kontiki_base::env::Env;
use kontiki_base::ids::LogIndex;
use kontiki_base::{AuthError, KvError, limits};
use kontiki_mvcc::auth::{AuthInfo, AuthStatus, read_status};
use kontiki_mvcc::{ReadError, View};
use parking_lot::Mutex;
pub(crate) use permission::{access_from_proto, permission_to_proto};
pub(crate) use tokens::TokenStore;
use tokio::sync::{Semaphore, watch};

use crate::raft::RaftStatus;
use crate::read::{ViewSource, Workers};

/// Length of a simple token's random prefix, as in etcd.
const SIMPLE_TOKEN_LENGTH: usize = 16;
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Returns whether authenticating the caller again might resolve the error.
pub(crate) const fn is_stale_identity(error: &KvError) -> bool {
    matches!(
        error,
        KvError::Auth(AuthError::OldRevision | AuthError::UserEmpty)
    )
}

/// Authenticates and authorizes client requests.
pub struct Auth {
    pub(crate) provider: TokenProvider,
    bcrypt_cost: u32,
    /// Whether a client certificate's common name identifies a user.
    client_cert_auth: bool,
    token_store: Arc<TokenStore>,
    views: Arc<dyn ViewSource>,
    pub(crate) env: Arc<dyn Env>,
    status: watch::Receiver<RaftStatus>,
    /// Runs bcrypt, which takes tens of milliseconds of CPU time per password.
    workers: Workers,
    request_timeout: Duration,
    /// The auth status that was last read, with the token store's generation at that time.
    cached_status: Mutex<Option<(u64, AuthStatus)>>,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Auth")
            .field("provider", &self.provider)
            .finish_non_exhaustive()
    }
}

/// The dependencies of [`Auth`].
pub(crate) struct AuthDeps {
    pub(crate) token_store: Arc<TokenStore>,
    pub(crate) views: Arc<dyn ViewSource>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) status: watch::Receiver<RaftStatus>,
    /// The executor for reads. Password hashing uses the same kind (inline or threads).
    pub(crate) workers: Workers,
    pub(crate) request_timeout: Duration,
}

impl Auth {
    pub(crate) fn new(provider: TokenProvider, options: &AuthOptions, deps: AuthDeps) -> Arc<Self> {
        let AuthOptions {
            bcrypt_cost,
            client_cert_auth,
            ..
        } = *options;
        let AuthDeps {
            token_store,
            views,
            env,
            status,
            workers,
            request_timeout,
        } = deps;
        let workers = match workers {
            Workers::Inline => Workers::Inline,
            Workers::Threads(_) => Workers::Threads(Arc::new(Semaphore::new(
                limits::MAX_CONCURRENT_PASSWORD_HASHES,
            ))),
        };
        Arc::new(Self {
            provider,
            bcrypt_cost,
            client_cert_auth,
            token_store,
            views,
            env,
            status,
            workers,
            request_timeout,
            cached_status: Mutex::default(),
        })
    }

    /// Returns whether auth is enabled on this member, and the auth revision.
    ///
    /// # Errors
    /// Returns [`KvError::Corrupt`] if the state cannot be read.
    pub fn auth_status(&self) -> Result<AuthStatus, KvError> {
        let mut cached = self.cached_status.lock();
        // Read the generation before the state, so that the next call notices any later change.
        let generation = self.token_store.generation();
        if let Some((cached_generation, facts)) = *cached
            && cached_generation == generation
        {
            return Ok(facts);
        }
        let latest = read_status(&*self.views.view()).map_err(ReadError::from)?;
        *cached = Some((generation, latest));
        Ok(latest)
    }

    /// Resolves a caller's credentials to a user. The result is anonymous if there are none or auth
    /// is disabled.
    ///
    /// # Errors
    /// Returns [`AuthError::InvalidToken`] or [`KvError::Corrupt`].
    pub(crate) async fn authenticate(&self, caller: &Caller) -> Result<AuthInfo, KvError> {
        if !self.auth_status()?.enabled {
            return Ok(AuthInfo::anonymous());
        }
        if let Some(token) = &caller.token {
            return self.authenticate_token(token).await;
        }
        Ok(match &caller.common_name {
            Some(name) if self.client_cert_auth && !name.is_empty() => AuthInfo {
                user: name.to_string(),
                revision: self.auth_status()?.revision,
            },
            _ => AuthInfo::anonymous(),
        })
    }

    /// Resolves a token to its user.
    async fn authenticate_token(&self, token: &str) -> Result<AuthInfo, KvError> {
        if let TokenProvider::Jwt(jwt) = &self.provider {
            let claims = jwt
                .verify(token, self.env.now_wall())
                .ok_or(AuthError::InvalidToken)?;
            return Ok(AuthInfo {
                user: claims.username,
                revision: claims.revision,
            });
        }
        let index = tokens::token_index(token).ok_or(AuthError::InvalidToken)?;
        let user = match self
            .token_store
            .lookup_and_refresh(token, self.env.now_mono())
        {
            Some(user) => Some(user),
            None => {
                self.wait_for_applied(index).await;
                self.token_store
                    .lookup_and_refresh(token, self.env.now_mono())
            }
        };
        let user = user.ok_or(AuthError::InvalidToken)?;
        Ok(AuthInfo {
            user,
            revision: self.auth_status()?.revision,
        })
    }

    /// Waits, for at most the request timeout, until this member has applied the entry that issued
    /// a token.
    async fn wait_for_applied(&self, index: LogIndex) {
        let mut status = self.status.clone();
        let reached = status.wait_for(|raft| raft.applied >= index);
        tokio::select! {
            biased;
            // Either the entry was applied or the member has stopped.
            _ = reached => {}
            () = self.env.sleep(self.request_timeout) => {}
        }
    }

    /// Authenticates the caller and runs `check_access` against this member's state. Returns the
    /// auth revision at which the check ran.
    ///
    /// # Errors
    /// Returns the error from `check_access` or [`Auth::authenticate`].
    pub(crate) async fn authorize(
        &self,
        caller: &Caller,
        check_access: impl Fn(&dyn View, &AuthInfo) -> Result<(), ReadError> + Send + Sync,
    ) -> Result<u64, KvError> {
        let auth_state = self.auth_status()?;
        if !auth_state.enabled {
            return Ok(auth_state.revision);
        }
        let identity = self.authenticate(caller).await?;
        match self.authorize_identity(&identity, &check_access) {
            Err(error) if is_stale_identity(&error) => {
                // The auth state changed after authentication. Retry once if the identity is
                // different now.
                let refreshed = self.authenticate(caller).await?;
                if refreshed == identity {
                    Err(error)
                } else {
                    self.authorize_identity(&refreshed, &check_access)
                }
            }
            other => other,
        }
    }

    fn authorize_identity(
        &self,
        identity: &AuthInfo,
        check_access: impl Fn(&dyn View, &AuthInfo) -> Result<(), ReadError>,
    ) -> Result<u64, KvError> {
        let view = self.views.view();
        check_access(&*view, identity)?;
        Ok(read_status(&*view).map_err(ReadError::from)?.revision)
    }

    /// Generates the random prefix of a simple token. Its 91 bits come from a keyed function with a
    /// key from the operating system.
    pub(crate) fn random_token_prefix(&self) -> String {
        let mut prefix = String::with_capacity(SIMPLE_TOKEN_LENGTH);
        let mut bits = 0_u64;
        for position in 0..SIMPLE_TOKEN_LENGTH {
            if position % 8 == 0 {
                bits = self.env.random_u64();
            }
            let letter = usize::try_from(bits % 52).unwrap_or(0);
            prefix.push(char::from(ALPHABET[letter]));
            bits /= 52;
        }
        prefix
    }
}
