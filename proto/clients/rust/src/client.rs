//! The entry point: a connection to a cluster.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::api::Api;
use crate::error::Result;
use crate::kubeconfig::Config;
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
        &self.0.config.namespace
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
        let call = self.0.write(request, |mut stub, request| async move {
            stub.transact(request).await
        });
        call.await
    }
}
