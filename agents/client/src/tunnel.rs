//! Opens the upgraded connections of [node tunnels](kontiki_proto::tunnel): an agent's tunnel to a
//! server, and a server's stream through the tunnel of another server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
pub use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_base::format_error_chain;
use kontiki_proto::client::ClientTls;
use kontiki_proto::dial::DialOptions;
use kontiki_proto::tunnel::{ID_HEADER, PATH, PROTOCOL};
use rustls::pki_types::ServerName;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::ServiceExt as _;

use crate::connector::{CONNECT_TIMEOUT, tls_config};
use crate::transport::ApiConfig;

/// The time for connecting, the TLS handshake and the upgrade together.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel takes no more data while this much is unsent. The rest waits in HTTP/2, where streams
/// take turns and pings go first.
const MAX_UNSENT_BYTES: u32 = 16 << 10;
/// A server's error response is read up to this size.
const MAX_ERROR_BODY_BYTES: usize = 4 << 10;

/// Why a connection to a server was not upgraded.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    #[error("{0}")]
    Connect(String),
    #[error("no response within {UPGRADE_TIMEOUT:?}")]
    TimedOut,
    #[error("the server responded with {status}: {message}")]
    Refused { status: StatusCode, message: String },
}

fn connect_error(error: impl std::error::Error) -> TunnelError {
    TunnelError::Connect(format_error_chain(&error))
}

/// Opens a tunnel to the server at `url`, for the node whose certificate `api` has.
pub async fn open(api: &ApiConfig, url: &str, id: u64) -> Result<Upgraded, TunnelError> {
    upgrade(api, url, Request::get(PATH).header(ID_HEADER, id)).await
}

/// Opens a stream to a node through the first server of `api` that has a tunnel to it.
pub async fn dial_through_servers(api: &ApiConfig, node: &str) -> io::Result<Upgraded> {
    let latest = api.latest();
    let api = latest.as_deref().unwrap_or(api);
    if api.endpoints.is_empty() {
        return Err(io::Error::other("no other server is known"));
    }
    let dial = |url| Box::pin(upgrade(api, url, Request::get(format!("{PATH}/{node}"))));
    let first = futures::future::select_ok(api.endpoints.iter().map(String::as_str).map(dial));
    Ok(first.await.map_err(io::Error::other)?.0)
}

async fn upgrade(
    api: &ApiConfig,
    url: &str,
    request: http::request::Builder,
) -> Result<Upgraded, TunnelError> {
    let upgrading = async {
        let url: Uri = url.parse().map_err(connect_error)?;
        let request = request
            .header(header::HOST, url.authority().map_or("", |a| a.as_str()))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, PROTOCOL)
            .body(Empty::<Bytes>::new())
            .map_err(connect_error)?;
        let tls = TokioIo::new(connect(api, url).await?);
        let handshake = hyper::client::conn::http1::handshake(tls);
        let (mut sender, connection) = handshake.await.map_err(connect_error)?;
        let exchange = async {
            let response = sender.send_request(request).await.map_err(connect_error)?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(refusal(response).await);
            }
            hyper::upgrade::on(response).await.map_err(connect_error)
        };
        let connection = async { connection.with_upgrades().await.map_err(connect_error) };
        Ok(tokio::try_join!(exchange, connection)?.0)
    };
    let upgraded = tokio::time::timeout(UPGRADE_TIMEOUT, Box::pin(upgrading)).await;
    upgraded.unwrap_or(Err(TunnelError::TimedOut))
}

async fn connect(
    api: &ApiConfig,
    url: Uri,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>, TunnelError> {
    let credentials = ClientTls {
        ca_pem: api.ca_pem.clone(),
        identity: Some((api.cert_pem.clone(), api.key_pem.clone())),
    };
    let config = tls_config(&credentials, &DialOptions::default())
        .map_err(|error| TunnelError::Connect(format!("invalid TLS credentials: {error:#}")))?;
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(connect_error)?;
    let tcp = kontiki_proto::socket::connector(CONNECT_TIMEOUT).oneshot(url);
    let tcp = tcp.await.map_err(connect_error)?.into_inner();
    keep_queues_short(&tcp);
    let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp);
    tls.await.map_err(connect_error)
}

/// The heartbeats have their own connection, but share the node's uplink. Linux's default
/// congestion control fills the queue in front of a slow link, and BBR does not.
fn keep_queues_short(tcp: &TcpStream) {
    let socket = SockRef::from(tcp);
    if let Err(error) = socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT on a tunnel");
    }
    if let Err(error) = socket.set_tcp_congestion(b"bbr") {
        tracing::debug!(%error, "BBR is unavailable; a tunnel uses the default congestion control");
    }
}

async fn refusal(response: Response<Incoming>) -> TunnelError {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES);
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = match json["message"].as_str() {
        Some(message) => message.to_owned(),
        None => String::from_utf8_lossy(&body).trim().to_owned(),
    };
    TunnelError::Refused { status, message }
}
