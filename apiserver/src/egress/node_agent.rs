//! The client for a node agent's kubelet API: finds the agent's address and connects with the
//! server's client certificate, directly or through the node's tunnel.

use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::Body;
use http::{Response, request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_base::Code;
use kontiki_proto::tunnel::NODE_ANNOTATION;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::ConnectionError;
use super::http_connection::HttpConnection;
use super::state::Egress;
use super::stream::{BoxedStream, PermitStream};
use crate::error::Result;
use crate::storage::Target;

/// The time for connecting, and again for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent's error body is read up to this size.
const MAX_ERROR_BODY_BYTES: usize = 4 << 10;

/// Where a node's agent is.
struct AgentAddress {
    node: String,
    /// The agent's certificate must be valid for this host, also in a tunnel.
    host: String,
    port: u16,
    /// The host of such a node is never dialed: here, its private address may be another machine's.
    is_behind_nat: bool,
}

impl AgentAddress {
    fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }

    fn unreachable(&self, reason: impl Display) -> Status {
        let node = &self.node;
        let message = if self.is_behind_nat {
            format!("cannot connect to node {node}, which is behind NAT: {reason}")
        } else {
            let authority = self.authority();
            format!("cannot connect to node {node} at {authority}: {reason}")
        };
        Status::new(Code::Unavailable, message)
    }
}

/// A connection to a node's agent, for a single request.
pub(crate) struct AgentConnection {
    address: AgentAddress,
    connection: HttpConnection,
}

impl AgentConnection {
    pub(crate) async fn connect(egress: &Egress, node: &str) -> Result<Self> {
        let address = egress.agent_address(node).await?;
        let Some(connector) = egress.node_connector(node).await? else {
            return Err(Status::unimplemented(
                "requests to nodes from a server without a client certificate",
            ));
        };
        let permit = egress.acquire_permit()?;
        let stream = Box::pin(egress.dial_agent(&address)).await?;
        let handshake = async {
            let name = ServerName::try_from(address.host.clone());
            let tls = connector
                .connect(name.map_err(ConnectionError::other)?, stream)
                .await
                .map_err(ConnectionError::other)?;
            let stream = PermitStream::boxed(tls, permit);
            HttpConnection::handshake(&*egress.env, stream, address.authority()).await
        };
        let connected = tokio::select! {
            connected = handshake => connected,
            () = egress.env.sleep(CONNECT_TIMEOUT) => Err(ConnectionError::TimedOut),
        };
        let connection = connected.map_err(|error| address.unreachable(error))?;
        Ok(Self {
            address,
            connection,
        })
    }

    pub(crate) fn port(&self) -> u16 {
        self.address.port
    }

    /// Sends a request whose URI has only a path and a query.
    pub(crate) async fn send(
        self,
        request: request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>> {
        let response = self.connection.send(request, body).await;
        response.map_err(|error| self.address.unreachable(error))
    }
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

    /// Opens a stream to the kubelet API of a node behind NAT. The caller must run TLS in it.
    pub(crate) async fn dial_tunnel(&self, node: &str) -> Result<Upgraded, ConnectionError> {
        self.tunnels.dial(node, CONNECT_TIMEOUT).await
    }

    async fn dial_agent(&self, address: &AgentAddress) -> Result<BoxedStream> {
        if address.is_behind_nat {
            let stream = self.dial_tunnel(&address.node).await;
            let stream = stream.map_err(|error| address.unreachable(error))?;
            return Ok(Box::new(TokioIo::new(stream)));
        }
        let host = address.host.as_str();
        if self.is_sandbox && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            return Err(address.unreachable(ConnectionError::Sandbox));
        }
        let tcp = tokio::select! {
            tcp = TcpStream::connect((host, address.port)) => tcp,
            () = self.env.sleep(CONNECT_TIMEOUT) => {
                return Err(address.unreachable(
                    "connection timed out; open that port, or run its agent with --behind-nat",
                ));
            }
        };
        // Interactive input is sent one keystroke at a time, and a connection to a dead peer must be
        // closed.
        let tuned = tcp.and_then(|tcp| kontiki_proto::socket::tune(&tcp).map(|()| tcp));
        Ok(Box::new(tuned.map_err(|error| address.unreachable(error))?))
    }

    async fn agent_address(&self, node: &str) -> Result<AgentAddress> {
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
            .or_else(|| address_of("ExternalIP"))
            .or_else(|| address_of("Hostname"));
        let host = host.ok_or_else(|| {
            Status::new(Code::Unavailable, format!("node {node} has no address yet"))
        })?;
        Ok(AgentAddress {
            node: node.into(),
            host,
            port,
            is_behind_nat: object["metadata"]["annotations"][NODE_ANNOTATION] == "true",
        })
    }
}
