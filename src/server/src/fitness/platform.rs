//! What the monitor needs from the operating system. A simulation replaces it.

use anyhow::{Result, ensure};
use kontiki_base::BoxFuture;
use kontiki_client::ApiConfig;
use kontiki_client::connector::https_client;
use kontiki_cluster::host::address::host_port;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use tokio::net::TcpStream;

use super::watchdog;

/// The monitor's connections, and the end of its process.
pub trait Platform: Send + Sync {
    /// Opens a TCP connection to the port of `url`, and closes it.
    fn connect<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Requests `path` from the API server at `url` over a new connection. Fails unless the
    /// response has a status of success.
    fn get<'a>(
        &'a self,
        url: &'a str,
        path: &'a str,
        credentials: &'a ApiConfig,
    ) -> BoxFuture<'a, Result<()>>;

    /// Ends the process, so that its supervisor restarts it.
    fn abort(&self, reason: &str);
}

pub(super) struct SystemPlatform;

impl Platform for SystemPlatform {
    fn connect<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(TcpStream::connect(host_port(url)).await.map(drop)?) })
    }

    /// Uses a new client, because a resumed TLS session would skip the certificates.
    fn get<'a>(
        &'a self,
        url: &'a str,
        path: &'a str,
        credentials: &'a ApiConfig,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let tls = ClientTls {
                ca_pem: credentials.ca_pem.clone(),
                identity: Some((credentials.cert_pem.clone(), credentials.key_pem.clone())),
            };
            let client = https_client(&tls, &DialOptions::default(), None)?;
            let response = client.get(format!("{url}{path}")).send().await?;
            let status = response.status();
            let path = path.split_once('?').map_or(path, |(path, _)| path);
            ensure!(status.is_success(), "{path} returned {status}");
            response.bytes().await?;
            Ok(())
        })
    }

    fn abort(&self, reason: &str) {
        watchdog::abort(reason)
    }
}
