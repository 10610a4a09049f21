//! The client of `kontiki.machine.v1.Machines`: any of several servers.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_proto::client::ClientTls;
use kontiki_proto::machine::machines_client::MachinesClient;
use kontiki_proto::machine::{Description, Nothing};
use kontiki_proto::trust::Trusted;
use rustls::client::danger::ServerCertVerifier;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Code, Response, Status};

use crate::trust::pin::Pin;

/// The name that every server has, and nobody else: by whatever name or address it is reached, this one is asked for.
const SERVER_NAME: &str = "kubernetes";
/// For a connection, and for a description.
const CONNECT: Duration = Duration::from_secs(3);
/// For a change, which waits for those before it.
const CALL: Duration = Duration::from_secs(20);
/// A server has so long to say that it is ready before the next one is asked, too.
const HEAD_START: Duration = Duration::from_millis(150);
/// Servers that are there and cannot serve are asked so many times, with this pause: an election ends within it.
const ROUNDS: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);

/// Servers to ask; the one that answered last is the first.
#[derive(Clone)]
pub(crate) struct Directory {
    servers: Vec<(String, MachinesClient<Channel>)>,
    tls: ClientTlsConfig,
    verifier: Arc<dyn ServerCertVerifier>,
}

/// Every server's URL, as one of them told it.
pub(crate) fn urls(description: &Description) -> Vec<String> {
    description.servers.iter().map(|server| format!("https://{server}")).collect()
}

fn why(url: &str, status: &Status) -> String {
    let root = std::iter::successors(status.source(), |error| (*error).source()).last();
    let said = match status.code() {
        Code::Unimplemented => "it was not set up by `kontiki server install`".into(),
        _ => root.map_or_else(|| status.message().to_owned(), ToString::to_string),
    };
    let hint = if said.contains("certificate expired") { "; compare the clocks of both machines" } else { "" };
    format!("{url}: {said}{hint}")
}

fn nobody(failures: &[String]) -> anyhow::Error {
    anyhow!("no server could be used:\n  {}", failures.join("\n  "))
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(limit, call).await.map_err(|_| Status::deadline_exceeded(format!("no answer within {limit:?}")))?;
    answer.map(Response::into_inner)
}

impl Directory {
    /// Of a cluster that is known by a token alone.
    pub(crate) fn pinned(urls: impl IntoIterator<Item = String>, pin: Pin) -> Result<Self> {
        Self { servers: Vec::new(), tls: ClientTlsConfig::new(), verifier: Arc::new(pin) }.at(urls)
    }

    /// Of a cluster whose authority is at hand.
    pub(crate) fn trusting(urls: impl IntoIterator<Item = String>, tls: &ClientTls) -> Result<Self> {
        let verifier = Trusted::from_pem(&tls.ca_pem, Arc::new(rustls::crypto::ring::default_provider()))?.servers()?;
        let tls = tls.identity.iter().fold(ClientTlsConfig::new(), |config, (cert, key)| config.identity(Identity::from_pem(cert, key)));
        Self { servers: Vec::new(), tls, verifier }.at(urls)
    }

    /// The same with these servers. Those that stay keep their connections and their order.
    pub(crate) fn at(&self, urls: impl IntoIterator<Item = String>) -> Result<Self> {
        let (mut next, urls) = (self.clone(), urls.into_iter().collect::<Vec<_>>());
        next.servers.retain(|(url, _)| urls.contains(url));
        for url in urls {
            if next.servers.iter().all(|(known, _)| *known != url) {
                let endpoint = Endpoint::from_shared(url.clone()).with_context(|| format!("{url:?} is no URL"))?;
                let endpoint = endpoint.tls_config_with_verifier(self.tls.clone().domain_name(SERVER_NAME), self.verifier.clone())?;
                let channel = endpoint.connect_with_connector_lazy(kontiki_proto::socket::connector(CONNECT));
                next.servers.push((url, MachinesClient::new(channel)));
            }
        }
        Ok(next)
    }

    /// A server that is ready, or else any that answers, with what it says.
    pub(crate) async fn describe(&mut self) -> Result<(String, Description)> {
        let mut asking = FuturesUnordered::new();
        for (turn, (url, mut server)) in (0..).zip(self.servers.clone()) {
            asking.push(async move {
                sleep(HEAD_START * turn).await;
                (url, within(CONNECT, server.describe(Nothing {})).await)
            });
        }
        let (mut best, mut failures) = (None::<(String, Description)>, Vec::new());
        while !best.as_ref().is_some_and(|(_, said)| said.ready)
            && let Some((url, answer)) = asking.next().await
        {
            match answer {
                Ok(said) => best = Some((url, said)),
                Err(status) => failures.push(why(&url, &status)),
            }
        }
        let best = best.ok_or_else(|| nobody(&failures))?;
        self.servers.sort_by_key(|(url, _)| *url != best.0);
        Ok(best)
    }

    /// Makes a call, at one server after the other until one answers or refuses.
    pub(crate) async fn ask<T>(&mut self, call: impl AsyncFn(MachinesClient<Channel>) -> Result<Response<T>, Status>) -> Result<T> {
        let mut failures = Vec::new();
        for round in 0..ROUNDS {
            if round > 0 {
                sleep(PAUSE).await;
            }
            self.describe().await?;
            failures.clear();
            for (url, server) in &self.servers {
                match within(CALL, call(server.clone())).await {
                    Ok(answer) => return Ok(answer),
                    Err(status) if status.source().is_some() || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                        failures.push(why(url, &status));
                    }
                    Err(status) => bail!("{}", status.message()),
                }
            }
        }
        Err(nobody(&failures))
    }
}
