//! The external servers that were called recently, each with its TLS configuration and its idle
//! connections.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use kontiki_base::env::MonoTime;
use kontiki_base::limits;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;

use super::error::ConnectionError;
use super::tls::{ReloadableClientCert, external_connector};

/// Maximum number of idle connections per server, and how long each is kept.
const MAX_IDLE_CONNECTIONS: usize = 8;

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How the TLS connection to an external server is authenticated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TlsMode {
    /// Verify the server against the configured CA, and present no client certificate.
    Webhook,
    /// Present this server's client certificate. With `skip_verify`, accept any server certificate.
    AggregatedApi { skip_verify: bool },
}

/// An LRU cache of external servers. The most recently used one is last.
#[derive(Debug, Default)]
pub(crate) struct ExternalClients(Mutex<Vec<Arc<ExternalServer>>>);

impl ExternalClients {
    pub(super) async fn get_or_create(
        &self,
        endpoint: &ClientConfig,
        tls_mode: TlsMode,
        identity: Option<&Arc<ReloadableClientCert>>,
    ) -> Result<Arc<ExternalServer>, ConnectionError> {
        let lock = || self.0.lock();
        let find_and_touch = |servers: &mut Vec<Arc<ExternalServer>>| {
            let index = servers.iter().position(|server| {
                is_same_server(&server.endpoint, endpoint) && server.tls_mode == tls_mode
            })?;
            let server = servers.remove(index);
            servers.push(server.clone());
            Some(server)
        };
        if let Some(server) = find_and_touch(&mut lock()) {
            return Ok(server);
        }
        let server_name = ServerName::try_from(endpoint.host.clone())
            .map_err(|e| ConnectionError::Other(format!("{:?}: {e}", endpoint.host)))?;
        let server = ExternalServer {
            endpoint: endpoint.clone(),
            tls_mode,
            server_name,
            tls: external_connector(
                &endpoint.ca_bundle,
                tls_mode == TlsMode::AggregatedApi { skip_verify: true },
                identity,
            )
            .await
            .map_err(ConnectionError::other)?,
            idle: Mutex::default(),
            call_permits: Semaphore::new(limits::MAX_EXTERNAL_CALLS),
        };
        let mut servers = lock();
        if let Some(server) = find_and_touch(&mut servers) {
            return Ok(server);
        }
        if servers.len() == limits::MAX_EXTERNAL_SERVERS {
            servers.remove(0);
        }
        let server = Arc::new(server);
        servers.push(server.clone());
        Ok(server)
    }
}

/// The TLS configuration and connection pool for one external server.
pub(crate) struct ExternalServer {
    pub(super) endpoint: ClientConfig,
    tls_mode: TlsMode,
    pub(super) server_name: ServerName<'static>,
    pub(super) tls: TlsConnector,
    idle: Mutex<Vec<(MonoTime, SendRequest<Body>)>>,
    pub(super) call_permits: Semaphore,
}

impl std::fmt::Debug for ExternalServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExternalServer")
            .field("endpoint", &self.endpoint.host_port)
            .finish_non_exhaustive()
    }
}

impl ExternalServer {
    fn lock_idle(&self) -> parking_lot::MutexGuard<'_, Vec<(MonoTime, SendRequest<Body>)>> {
        self.idle.lock()
    }

    /// Takes a usable connection from the pool, waiting for it to become ready.
    pub(super) async fn take_idle(&self, now: MonoTime) -> Option<SendRequest<Body>> {
        loop {
            let (since, mut sender) = self.lock_idle().pop()?;
            if now.since(since) < IDLE_TIMEOUT && sender.ready().await.is_ok() {
                return Some(sender);
            }
        }
    }

    /// Takes a connection that is ready now. Skips connections that are still streaming an earlier
    /// response.
    pub(super) fn try_take_idle(&self, now: MonoTime) -> Option<SendRequest<Body>> {
        let mut idle = self.lock_idle();
        idle.retain(|(since, sender)| now.since(*since) < IDLE_TIMEOUT && !sender.is_closed());
        let index = idle.iter().position(|(_, sender)| sender.is_ready())?;
        Some(idle.remove(index).1)
    }

    pub(super) fn put_idle(&self, now: MonoTime, sender: SendRequest<Body>) {
        let mut idle = self.lock_idle();
        idle.retain(|(since, sender)| now.since(*since) < IDLE_TIMEOUT && !sender.is_closed());
        if idle.len() < MAX_IDLE_CONNECTIONS && !sender.is_closed() {
            idle.push((now, sender));
        }
    }
}

/// Returns whether two endpoints refer to the same server, ignoring their paths.
pub(crate) fn is_same_server(a: &ClientConfig, b: &ClientConfig) -> bool {
    a.host_port == b.host_port && a.service == b.service && a.ca_bundle == b.ca_bundle
}
