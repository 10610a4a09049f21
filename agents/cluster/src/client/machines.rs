//! Client of the gRPC service `kontiki.machine.v1.Machines` that fails over between servers.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_client::connector::{Connector, client_tls};
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_proto::machine as pb;
use kontiki_proto::machine::machines_client::MachinesClient;
use kontiki_proto::machine::{Description, Nothing};
use kontiki_proto::trust::{Trusted, is_certificate_time_error, tls_error};
use rustls::client::danger::ServerCertVerifier;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Response, Status};

use super::known_epoch::EpochFilter;
use super::select::KubeArgs;
use crate::pki::ca_pin::CaPin;

/// The TLS server name to verify, regardless of the address that is dialed. Every server's
/// certificate has this name, and no other certificate does.
const SERVER_NAME: &str = "kubernetes";
/// Timeout for connecting, and for finding a ready server once another one has responded.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a `Describe` call. It includes the TLS handshake, which takes seconds on a small or
/// overloaded machine.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for other calls. It is longer because a change waits for earlier changes.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long one call that transfers a file goes on sending chunks. The last chunk has the rest of
/// [`CALL_TIMEOUT`].
pub(crate) const TRANSFER_BURST: Duration = Duration::from_secs(3);
/// Time that a server has to report that it is ready before the next one is also queried.
const HEDGE_DELAY: Duration = Duration::from_millis(150);
/// Number of attempts, [`RETRY_DELAY`] apart, on servers that respond but cannot serve. This is
/// long enough for an election.
const MAX_ROUNDS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The cluster was not set up with `kontiki server install`, so it does not offer the service.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct NotInstalled(anyhow::Error);

/// A client for several servers. The server that responded most recently is tried first.
#[derive(Clone)]
pub struct FailoverClient {
    servers: Vec<(String, Channel)>,
    tls: ClientTlsConfig,
    verifier: Arc<dyn ServerCertVerifier>,
    /// Only the proxy applies: the server name is always [`SERVER_NAME`].
    dial: DialOptions,
    epoch_filter: EpochFilter,
}

/// Returns the URLs of all servers in a `Describe` response.
pub(crate) fn server_urls(description: &Description) -> Vec<String> {
    description
        .servers
        .iter()
        .map(|server| format!("https://{server}"))
        .collect()
}

/// Why a request failed on one server, or on all of them.
#[derive(Debug, thiserror::Error)]
#[error("{description}")]
pub struct ServerFailure {
    description: String,
    /// Whether a server was reached, but TLS failed.
    pub has_tls_error: bool,
}

fn describe_failure(url: &str, status: &Status) -> ServerFailure {
    let root_cause = std::iter::successors(status.source(), |error| (*error).source()).last();
    let message = match status.code() {
        Code::Unimplemented => "this server was not set up with `kontiki server install`".into(),
        _ => root_cause.map_or_else(|| status.message().to_owned(), ToString::to_string),
    };
    let hint = if is_certificate_time_error(status) {
        "; compare the clocks of both machines"
    } else {
        ""
    };
    ServerFailure {
        description: format!("{url}: {message}{hint}"),
        has_tls_error: tls_error(status).is_some(),
    }
}

fn all_failed_error(failures: &[ServerFailure]) -> anyhow::Error {
    let lines: String = failures.iter().map(|f| format!("\n  {f}")).collect();
    anyhow::Error::new(ServerFailure {
        description: format!("the request failed on every server:{lines}"),
        has_tls_error: failures.iter().any(|f| f.has_tls_error),
    })
}

async fn call_with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let result = timeout(limit, call)
        .await
        .map_err(|_| Status::deadline_exceeded(format!("no response within {limit:?}")))?;
    result.map(Response::into_inner)
}

impl FailoverClient {
    /// Creates a client that verifies servers by the CA hash from a join token.
    pub fn with_pin(urls: impl IntoIterator<Item = String>, pin: CaPin) -> Result<Self> {
        Self {
            servers: Vec::new(),
            tls: ClientTlsConfig::new(),
            verifier: Arc::new(pin),
            dial: DialOptions::default(),
            epoch_filter: EpochFilter::default(),
        }
        .with_servers(urls)
    }

    /// Creates a client that verifies servers with the CA bundle in `tls`.
    pub fn with_ca(urls: impl IntoIterator<Item = String>, tls: &ClientTls) -> Result<Self> {
        let verifier = Trusted::from_pem(
            &tls.ca_pem,
            Arc::new(rustls::crypto::ring::default_provider()),
        )?
        .servers()?;
        let tls = tls
            .identity
            .iter()
            .fold(ClientTlsConfig::new(), |config, (cert, key)| {
                config.identity(Identity::from_pem(cert, key))
            });
        Self {
            servers: Vec::new(),
            tls,
            verifier,
            dial: DialOptions::default(),
            epoch_filter: EpochFilter::default(),
        }
        .with_servers(urls)
    }

    /// Returns a copy of this client for `urls`. Servers that it already has keep their connections
    /// and their order.
    pub fn with_servers(&self, urls: impl IntoIterator<Item = String>) -> Result<Self> {
        let mut next = self.clone();
        let urls = urls.into_iter().collect::<Vec<_>>();
        next.servers.retain(|(url, _)| urls.contains(url));
        for url in urls {
            if next.servers.iter().all(|(existing, _)| *existing != url) {
                let endpoint = Endpoint::from_shared(url.clone())
                    .with_context(|| format!("invalid URL {url:?}"))?;
                let endpoint = endpoint.tls_config_with_verifier(
                    self.tls.clone().domain_name(SERVER_NAME),
                    self.verifier.clone(),
                )?;
                let channel =
                    endpoint.connect_with_connector_lazy(self.dial.connector(CONNECT_TIMEOUT));
                next.servers.push((url, channel));
            }
        }
        Ok(next)
    }

    /// Treats the servers that `epoch_filter` rejects as if they were down.
    pub(crate) fn with_epoch_filter(self, epoch_filter: EpochFilter) -> Self {
        Self {
            epoch_filter,
            ..self
        }
    }

    /// Returns one server's description, unless its cluster was superseded.
    async fn describe_server(&self, channel: Channel) -> Result<Description, Status> {
        let mut server = MachinesClient::new(channel);
        let description = call_with_timeout(DESCRIBE_TIMEOUT, server.describe(Nothing {})).await?;
        let checked = self.epoch_filter.check(&description);
        checked.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(description)
    }

    /// Returns the URL and description of a server that is ready or, if there is none, of any
    /// server that responds.
    pub async fn describe(&mut self) -> Result<(String, Description)> {
        let mut requests = FuturesUnordered::new();
        let client = &*self;
        for (index, (url, server)) in (0..).zip(self.servers.clone()) {
            requests.push(async move {
                sleep(HEDGE_DELAY * index).await;
                let result = client.describe_server(server).await;
                (url, result)
            });
        }
        let mut best = None::<(String, Description)>;
        let mut failures = Vec::new();
        let mut lacks_service = false;
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while !best
            .as_ref()
            .is_some_and(|(_, description)| description.ready)
        {
            let response = tokio::select! {
                response = requests.next() => response,
                () = sleep_until(deadline), if best.is_some() => None,
            };
            let Some((url, result)) = response else {
                break;
            };
            match result {
                Ok(description) => best = Some((url, description)),
                Err(status) => {
                    lacks_service |= status.code() == Code::Unimplemented;
                    failures.push(describe_failure(&url, &status));
                }
            }
        }
        drop(requests);
        if best.is_none() && lacks_service {
            return Err(NotInstalled(all_failed_error(&failures)).into());
        }
        let best = best.ok_or_else(|| all_failed_error(&failures))?;
        self.servers.sort_by_key(|(url, _)| *url != best.0);
        Ok(best)
    }

    /// Tries `call` on one server after another, until one succeeds or returns an error that is not
    /// retriable.
    pub async fn call<T>(
        &mut self,
        call: impl AsyncFn(MachinesClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        self.call_channel(async |channel| call(MachinesClient::new(channel)).await)
            .await
    }

    /// Like [`Self::call`], for another service of the same servers.
    pub(crate) async fn call_channel<T>(
        &mut self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let mut failures = Vec::new();
        for round in 0..MAX_ROUNDS {
            if round > 0 {
                sleep(RETRY_DELAY).await;
            }
            let (described, _) = self.describe().await?;
            failures.clear();
            for (url, server) in &self.servers {
                if *url != described
                    && !self.epoch_filter.accepts_all()
                    && let Err(status) = self.describe_server(server.clone()).await
                {
                    failures.push(describe_failure(url, &status));
                    continue;
                }
                match call_with_timeout(CALL_TIMEOUT, call(server.clone())).await {
                    Ok(response) => return Ok(response),
                    Err(status)
                        if status.source().is_some()
                            || matches!(
                                status.code(),
                                Code::Unavailable | Code::DeadlineExceeded
                            ) =>
                    {
                        failures.push(describe_failure(url, &status));
                    }
                    Err(status) => bail!("{}", status.message()),
                }
            }
        }
        Err(all_failed_error(&failures))
    }
}

/// Returns a client for all servers of the kubeconfig's cluster, and the servers' advertised URLs.
pub async fn connect(kube: &KubeArgs) -> Result<(FailoverClient, Vec<String>)> {
    discover(&Connector::new(kube.select()?)?).await
}

/// Like [`connect`], for a kubeconfig that has already been read.
pub async fn discover(connector: &Connector) -> Result<(FailoverClient, Vec<String>)> {
    let credentials = connector.credentials().await?;
    let client = FailoverClient {
        dial: connector.dial.clone(),
        ..FailoverClient::with_ca([], &client_tls(&credentials))?
    };
    let mut client = client.with_servers(connector.servers.clone())?;
    let (first, cluster) = client.describe().await?;
    Ok((
        client.with_servers([first].into_iter().chain(server_urls(&cluster)))?,
        server_urls(&cluster),
    ))
}

pub async fn list_machines(kube: &KubeArgs) -> Result<pb::ListResponse> {
    connect(kube)
        .await?
        .0
        .call(async |mut server| server.list(Nothing {}).await)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tls_error_is_flagged_and_only_a_time_error_blames_the_clocks() {
        let describe = |error: std::io::Error| {
            let failure = describe_failure("https://c1", &Status::from_error(Box::new(error)));
            (
                failure.has_tls_error,
                failure.description.contains("clocks"),
            )
        };
        let other_cluster = rustls::Error::General("another CA".into());
        let expired = rustls::Error::InvalidCertificate(rustls::CertificateError::Expired);
        assert_eq!(
            describe(std::io::Error::other(other_cluster)),
            (true, false)
        );
        assert_eq!(describe(std::io::Error::other(expired)), (true, true));
        assert_eq!(
            describe(std::io::ErrorKind::TimedOut.into()),
            (false, false)
        );
    }
}
