//! The client for a node agent's kubelet API: finds the agent's address and connects with the
//! server's client certificate.

use std::time::Duration;

use axum::body::Body;
use http::{Response, request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use kontiki_base::Code;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::ConnectionError;
use super::http_connection::HttpConnection;
use super::state::Egress;
use super::stream::PermitStream;
use crate::error::Result;
use crate::storage::Target;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent's error body is read up to this size.
const MAX_ERROR_BODY_BYTES: usize = 4 << 10;

/// A connection to a node's agent, for a single request.
pub(crate) struct AgentConnection {
    node: String,
    port: u16,
    connection: HttpConnection,
}

impl AgentConnection {
    pub(crate) async fn connect(egress: &Egress, node: &str) -> Result<Self> {
        let (host, port) = egress.agent_address(node).await?;
        let Some(connector) = egress.node_connector(node).await? else {
            return Err(Status::unimplemented(
                "requests to nodes from a server without a client certificate",
            ));
        };
        let permit = egress.acquire_permit()?;
        let authority = if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        };
        let connecting = async {
            let is_local = host
                .parse()
                .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
            if egress.is_sandbox && !is_local {
                return Err(ConnectionError::Sandbox);
            }
            let tcp = TcpStream::connect((host.as_str(), port))
                .await
                .map_err(ConnectionError::other)?;
            // Interactive input is sent one keystroke at a time, and a connection to a dead peer
            // must be closed.
            kontiki_proto::socket::tune(&tcp).map_err(ConnectionError::other)?;
            let name = ServerName::try_from(host.clone()).map_err(ConnectionError::other)?;
            let tls = connector
                .connect(name, tcp)
                .await
                .map_err(ConnectionError::other)?;
            HttpConnection::handshake(
                &*egress.env,
                PermitStream::boxed(tls, permit),
                authority.clone(),
            )
            .await
        };
        let connected = tokio::select! {
            connected = connecting => connected,
            () = egress.env.sleep(CONNECT_TIMEOUT) => Err(ConnectionError::TimedOut),
        };
        let connection = connected.map_err(|error| unreachable_error(node, &authority, &error))?;
        Ok(Self {
            node: node.into(),
            port,
            connection,
        })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Sends a request whose URI has only a path and a query.
    pub(crate) async fn send(
        self,
        request: request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>> {
        let authority = self.connection.authority().to_owned();
        self.connection
            .send(request, body)
            .await
            .map_err(|error| unreachable_error(&self.node, &authority, &error))
    }
}

fn unreachable_error(node: &str, authority: &str, error: &ConnectionError) -> Status {
    Status::new(
        Code::Unavailable,
        format!("cannot connect to node {node} at {authority}: {error}"),
    )
}

/// Reads the message from an agent's error response.
pub(super) async fn read_error_body(response: Response<Incoming>) -> String {
    let body = http_body_util::Limited::new(response.into_body(), MAX_ERROR_BODY_BYTES)
        .collect()
        .await;
    body.map(|b| String::from_utf8_lossy(&b.to_bytes()).trim().to_owned())
        .unwrap_or_default()
}

/// Converts an agent's error response to a Status. Plain text would not work: `kubectl` parses it
/// as YAML, and prints nothing if it contains a colon.
pub(crate) async fn agent_error_status(response: Response<Incoming>) -> Status {
    let code = response.status().as_u16();
    let text = read_error_body(response).await;
    match code {
        404 => Status::new(Code::NotFound, text),
        429 => Status::too_many_requests(text, 1),
        400..500 => Status::bad_request(text),
        _ => Status::new(
            Code::Internal,
            format!("the node agent responded with status {code}: {text}"),
        ),
    }
}

impl Egress {
    async fn node_connector(&self, node: &str) -> Result<Option<TlsConnector>> {
        if self.kubelet_tls.is_some() {
            let target = Target::new(&self.storage.builtin_type("", "v1", "nodes"), "", node);
            let object = self.storage.get_last_known(&target).await?.value();
            // Kontiki's agents always have a certificate that can be verified.
            if !str_at(&object, &["status", "nodeInfo", "kubeletVersion"]).contains("+kontiki") {
                return Ok(self.kubelet_tls.clone());
            }
        }
        Ok(self.node_tls.borrow().clone())
    }

    /// Returns the host and port of a node's agent.
    pub(super) async fn agent_address(&self, node: &str) -> Result<(String, u16)> {
        let target = Target::new(&self.storage.builtin_type("", "v1", "nodes"), "", node);
        let object = self.storage.get_last_known(&target).await?.value();
        let addresses = object["status"]["addresses"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let address_of = |kind: &str| {
            addresses
                .iter()
                .find(|a| a["type"] == kind)
                .and_then(|a| a["address"].as_str())
                .map(str::to_owned)
        };
        let port = object["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"]
            .as_u64()
            .and_then(|p| u16::try_from(p).ok())
            .filter(|port| *port != 0)
            .unwrap_or(10_250);
        let host = address_of("InternalIP")
            .or_else(|| address_of("Hostname"))
            .or_else(|| address_of("ExternalIP"));
        host.map(|h| (h, port)).ok_or_else(|| {
            Status::new(Code::Unavailable, format!("node {node} has no address yet"))
        })
    }
}
