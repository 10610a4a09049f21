//! One connection to each server, and the health checks that decide which of them get calls.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity, Uri};
use tonic::{Code, Request};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::kubeconfig::Context;

/// A frozen server is noticed within the sum of these two.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Far above the window of one stream, so that watches that nobody reads do not block other calls.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

#[derive(Clone, PartialEq)]
enum Health {
    Connecting,
    Usable,
    Unusable(String),
}

/// The connections for one set of credentials. Dropping it ends the health checks.
pub(crate) struct Pool {
    pub(crate) credentials: Credentials,
    channels: Vec<Channel>,
    health: watch::Receiver<Vec<Health>>,
    next: AtomicUsize,
    _checks: JoinSet<()>,
}

impl Pool {
    pub(crate) fn new(config: &Config, credentials: Credentials) -> Result<Self> {
        let (sender, health) = watch::channel(vec![Health::Connecting; config.servers.len()]);
        let mut channels = Vec::new();
        let mut checks = JoinSet::new();
        for (index, server) in config.servers.iter().enumerate() {
            let channel = dial(config, server, &credentials).map_err(|error| {
                let cause = std::error::Error::source(&error).unwrap_or(&error);
                let Context { cluster, user, .. } = &config.context;
                Error::Config(format!(
                    "the TLS settings of {cluster} or of {user} are invalid: {cause}"
                ))
            })?;
            channels.push(channel.clone());
            let check = HealthCheck {
                server: server.clone(),
                client: HealthClient::new(channel),
                authorization: credentials.authorization.clone(),
                index,
                health: sender.clone(),
            };
            checks.spawn(check.run());
        }
        // A random start spreads the watches of many clients over the servers.
        let [start] = random()?;
        Ok(Self {
            credentials,
            channels,
            health,
            next: AtomicUsize::new(start.into()),
            _checks: checks,
        })
    }

    /// Returns the next usable server. If there is none, the error has the problem of each.
    pub(crate) async fn pick(&self) -> Result<Channel> {
        let mut receiver = self.health.clone();
        let health = receiver
            .wait_for(|all| all.contains(&Health::Usable) || !all.contains(&Health::Connecting))
            .await
            .map_err(|_| Error::local(Code::Unavailable, "the health checks have stopped"))?;
        let mut usable = Vec::new();
        let mut problems = Vec::new();
        for (channel, health) in self.channels.iter().zip(health.iter()) {
            match health {
                Health::Usable => usable.push(channel),
                Health::Unusable(problem) => problems.push(problem.as_str()),
                Health::Connecting => {}
            }
        }
        if usable.is_empty() {
            return Err(Error::local(Code::Unavailable, problems.join("; ")));
        }
        Ok(usable[self.next.fetch_add(1, Ordering::Relaxed) % usable.len()].clone())
    }
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    use ring::rand::SecureRandom as _;
    let mut bytes = [0; N];
    match ring::rand::SystemRandom::new().fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(_) => Err(Error::Config(
            "the operating system provides no random numbers".into(),
        )),
    }
}

fn dial(
    config: &Config,
    server: &Uri,
    credentials: &Credentials,
) -> Result<Channel, tonic::transport::Error> {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let mut tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(&credentials.ca))
        .domain_name(
            config
                .context
                .cluster
                .text("tls-server-name")
                .unwrap_or(host),
        )
        .timeout(CONNECT_TIMEOUT);
    if let Some((certificate, key)) = &credentials.identity {
        tls = tls.identity(Identity::from_pem(certificate, key));
    }
    Ok(Endpoint::from(server.clone())
        .tls_config(tls)?
        .user_agent("kontiki-sdk")?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .connect_lazy())
}

/// Watches the health of one server.
struct HealthCheck {
    server: Uri,
    client: HealthClient<Channel>,
    authorization: Option<AsciiMetadataValue>,
    index: usize,
    health: watch::Sender<Vec<Health>>,
}

impl HealthCheck {
    async fn run(mut self) {
        loop {
            match self.watch().await {
                // A call gets the same error, and then reloads the credentials or reports it.
                Err(error) if error.code() == Some(Code::Unauthenticated) => self.report(None),
                Err(error) => self.report(Some(&error.to_string())),
                Ok(()) => self.report(Some("the server is stopping")),
            }
            tokio::time::sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn watch(&mut self) -> Result<()> {
        let mut request = Request::new(HealthCheckRequest::default());
        if let Some(value) = self.authorization.clone() {
            request.metadata_mut().insert("authorization", value);
        }
        let mut responses = self.client.watch(request).await?.into_inner();
        while let Some(response) = responses.message().await? {
            let is_ready = response.status() == ServingStatus::Serving;
            self.report((!is_ready).then_some("the server is not ready"));
        }
        Ok(())
    }

    fn report(&self, problem: Option<&str>) {
        let health = match problem {
            Some(problem) => Health::Unusable(format!("{}: {problem}", self.server)),
            None => Health::Usable,
        };
        self.health.send_modify(|all| all[self.index] = health);
    }
}
