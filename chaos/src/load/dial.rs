//! gRPC channels to servers, with TLS credentials that can change during a run and a wall clock
//! that can be ahead of the host's.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper_util::rt::TokioIo;
use kontiki_base::env::Env;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// The wall clock of a run's machines: the host's clock plus all forward jumps so far.
pub struct ClusterWallClock {
    env: Arc<dyn Env>,
    jumps: Mutex<Vec<Range<i64>>>,
}

impl ClusterWallClock {
    /// Creates a clock that starts equal to the host's.
    pub fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
            jumps: Mutex::default(),
        }
    }

    /// Returns the time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        self.env.now_wall().0 + self.offset_ms()
    }

    /// Moves the clock forward by `ms`. Returns the total offset from the host's clock in
    /// milliseconds.
    pub fn jump_forward(&self, ms: i64) -> i64 {
        let from = self.now_ms();
        self.jumps.lock().push(from..from + ms);
        self.offset_ms()
    }

    /// Returns the time ranges that the clock has skipped.
    pub fn jumps(&self) -> Vec<Range<i64>> {
        self.jumps.lock().clone()
    }

    fn offset_ms(&self) -> i64 {
        self.jumps().iter().map(|jump| jump.end - jump.start).sum()
    }
}

impl std::fmt::Debug for ClusterWallClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClusterWallClock({})", self.now_ms())
    }
}

impl TimeProvider for ClusterWallClock {
    fn current_time(&self) -> Option<UnixTime> {
        u64::try_from(self.now_ms())
            .ok()
            .map(|ms| UnixTime::since_unix_epoch(Duration::from_millis(ms)))
    }
}

/// Paths of a client's TLS files, which are read again for each connection.
#[derive(Clone, Debug)]
pub struct TlsCredentials {
    /// The CA bundle that verifies servers.
    pub ca: PathBuf,
    /// The client certificate.
    pub cert: PathBuf,
    /// The client's private key.
    pub key: PathBuf,
    /// The clock against which the validity period of a server certificate is checked.
    pub clock: Arc<ClusterWallClock>,
}

impl TlsCredentials {
    /// Returns a lazily connecting channel with the settings of `endpoint`. Each connection attempt
    /// goes to the next of `servers`.
    pub fn channel(&self, endpoint: &Endpoint, servers: Vec<String>) -> Channel {
        let credentials = self.clone();
        let attempts = AtomicUsize::new(0);
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
            let credentials = credentials.clone();
            let server = servers[attempts.fetch_add(1, Ordering::Relaxed) % servers.len()].clone();
            async move { credentials.connect(&server).await.map(TokioIo::new) }
        }))
    }

    async fn connect(&self, server: &str) -> Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::from(stream.peer_addr()?.ip());
        Ok(TlsConnector::from(Arc::new(self.tls_config()?))
            .connect(name, stream)
            .await?)
    }

    fn tls_config(&self) -> Result<ClientConfig> {
        let read_certs = |path: &PathBuf| {
            let certs = CertificateDer::pem_file_iter(path)
                .and_then(Iterator::collect::<Result<Vec<_>, _>>);
            certs.with_context(|| format!("cannot read {}", path.display()))
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read_certs(&self.ca)?);
        let key = PrivateKeyDer::from_pem_file(&self.key)
            .with_context(|| format!("cannot read {}", self.key.display()))?;
        let builder = ClientConfig::builder_with_details(
            Arc::new(rustls::crypto::ring::default_provider()),
            self.clock.clone(),
        );
        let mut config = builder
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(read_certs(&self.cert)?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

/// The address of one port of a server, with the credentials to connect to it.
#[derive(Clone, Debug)]
pub struct ServerPort {
    /// `HOST:PORT`.
    pub address: String,
    /// `None` means plaintext.
    pub credentials: Option<TlsCredentials>,
}

impl ServerPort {
    /// Returns a lazily connecting channel to the port. `configure` sets the endpoint's options.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn channel(&self, configure: impl FnOnce(Endpoint) -> Endpoint) -> Result<Channel> {
        // With an https URL, tonic would do TLS itself and validate certificates against the host's
        // clock.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
        let endpoint = configure(
            endpoint.with_context(|| format!("invalid server address {:?}", self.address))?,
        );
        Ok(match &self.credentials {
            Some(credentials) => credentials.channel(&endpoint, vec![self.address.clone()]),
            None => endpoint.tcp_nodelay(true).connect_lazy(),
        })
    }
}
