//! The entry point: a connection to a cluster.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tonic::Code;

use crate::api::Api;
use crate::config::Config;
use crate::election::{Candidate, Election};
use crate::error::{Error, Result};
use crate::proto;
use crate::session::Session;

/// A client of all servers of a cluster. Clones share their connections.
#[derive(Clone)]
pub struct Client(Session);

impl Client {
    /// Loads the context's credentials, and starts connecting in the background.
    ///
    /// # Errors
    /// Fails if the credentials cannot be loaded.
    pub async fn new(config: Config) -> Result<Self> {
        Session::new(config).await.map(Self)
    }

    /// Uses the current context of the default kubeconfig.
    ///
    /// # Errors
    /// Fails as [`Config::load`] and [`Client::new`] do.
    pub async fn from_kubeconfig() -> Result<Self> {
        Self::new(Config::load(None, None)?).await
    }

    /// Sets the deadline of each call, including its retries. The default is 30 s, and calls fail
    /// with more than 10 minutes.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.0.timeout = timeout;
        self
    }

    /// Passes the servers' warnings to `handler` instead of logging them.
    #[must_use]
    pub fn on_warning(mut self, handler: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.0.on_warning = Arc::new(handler);
        self
    }

    /// Returns the context's namespace.
    pub fn namespace(&self) -> &str {
        &self.0.config.context.namespace
    }

    /// Returns the verbs of a resource type, such as `("apps/v1", "deployments")`.
    pub fn api<T: DeserializeOwned>(&self, api_version: &str, plural: &str) -> Api<T> {
        let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
        let resource = proto::Resource {
            group: group.to_owned(),
            version: version.to_owned(),
            resource: plural.to_owned(),
        };
        Api::new(self.0.clone(), resource)
    }

    /// Commits several writes atomically, with the same retries as any other write.
    ///
    /// # Errors
    /// Fails if one of the writes fails.
    pub async fn transact(
        &self,
        request: proto::TransactRequest,
    ) -> Result<proto::TransactResponse> {
        self.0.transact(request).await
    }

    /// Waits until this replica holds a Lease, runs `work` while it renews the Lease, and then
    /// releases it. If this future is dropped instead, the Lease expires.
    ///
    /// `work` gets a client whose writes the servers commit only while this term lasts.
    ///
    /// # Errors
    /// Returns the error of `work`, or one that keeps this replica from ever acquiring the Lease. If
    /// the Lease is lost, it drops `work` and returns [`Error::LeaseLost`].
    pub async fn lead<T, E: From<Error>, F>(
        &self,
        election: Election,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        if self.0.fence.is_some() {
            let message =
                "a leader's client cannot start another election: use the original client";
            return Err(Error::local(Code::InvalidArgument, message).into());
        }
        let leases = self.api("coordination.k8s.io/v1", "leases");
        let candidate = Candidate::new(leases, election, self.namespace())?;
        let term = Box::pin(candidate.acquire()).await?;
        let mut leader = self.clone();
        leader.0.fence = Some(term.fence.clone());
        Box::pin(term.run(work(leader))).await?
    }

    /// Returns the `holderIdentity` if this is a leader's client.
    pub fn identity(&self) -> Option<&str> {
        Some(&self.0.fence.as_ref()?.term.holder_identity)
    }
}
