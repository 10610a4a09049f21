//! The way to the agent of a node: where it listens, and a connection that shows it the server's certificate.

use std::time::Duration;

use axum::body::Body;
use http::{Response, request};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use kontiki_base::Code;
use kontiki_registry::status::Status;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

use super::exchange::Exchange;
use super::pipe::{Placed, place};
use crate::core::Core;
use crate::error::Result;
use crate::verbs::Target;

/// How long connecting to an agent may take.
const PATIENCE: Duration = Duration::from_secs(5);
/// An error body of an agent is cut to this.
const ERROR_BYTES: usize = 4 << 10;

/// A connection to the agent of a node, good for one request.
pub(crate) struct Agent {
    node: String,
    port: u16,
    exchange: Exchange,
}

impl Agent {
    /// Connects to the agent of a node.
    pub(crate) async fn of(core: &Core, node: &str) -> Result<Self> {
        let (host, port) = address(core, node).await?;
        let Some(connector) = core.node_tls.borrow().clone() else {
            return Err(Status::unimplemented("requests to nodes, for which this server has no certificate"));
        };
        let place = place(core)?;
        let authority = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let connecting = async {
            let tcp = TcpStream::connect((host.as_str(), port)).await.map_err(|e| e.to_string())?;
            // A command that is typed goes letter by letter; a connection whose other end has died must not stay.
            kontiki_proto::socket::tune(&tcp).map_err(|e| e.to_string())?;
            let name = ServerName::try_from(host.clone()).map_err(|e| e.to_string())?;
            let tls = connector.connect(name, tcp).await.map_err(|e| e.to_string())?;
            Exchange::over(core, Placed::pipe(tls, place), authority.clone()).await
        };
        let connected = tokio::select! {
            connected = connecting => connected,
            () = core.env.sleep(PATIENCE) => Err("no answer in time".into()),
        };
        let exchange = connected.map_err(|why| unreachable(node, &authority, &why))?;
        Ok(Self { node: node.into(), port, exchange })
    }

    /// The port that the agent listens on.
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Sends the request, whose URI is only path and query.
    pub(crate) async fn ask(self, request: request::Builder, body: Body) -> Result<Response<Incoming>> {
        let authority = self.exchange.authority().to_owned();
        self.exchange.ask(request, body).await.map_err(|why| unreachable(&self.node, &authority, &why))
    }
}

fn unreachable(node: &str, authority: &str, why: &str) -> Status {
    Status::new(Code::Unavailable, format!("node {node} cannot be reached at {authority}: {why}"))
}

/// What an agent says when it refuses.
pub(super) async fn words(answer: Response<Incoming>) -> String {
    let body = http_body_util::Limited::new(answer.into_body(), ERROR_BYTES).collect().await;
    body.map(|b| String::from_utf8_lossy(&b.to_bytes()).trim().to_owned()).unwrap_or_default()
}

/// The same as a status. Plain text would not do: `kubectl` reads it as YAML, and of one with a colon it prints nothing.
pub(crate) async fn refusal(answer: Response<Incoming>) -> Status {
    let (code, text) = (answer.status().as_u16(), words(answer).await);
    match code {
        404 => Status::new(Code::NotFound, text),
        429 => Status::too_many_requests(text, 1),
        400..500 => Status::bad_request(text),
        _ => Status::new(Code::Internal, format!("the node agent answered {code}: {text}")),
    }
}

/// Where the agent of a node listens.
pub(super) async fn address(core: &Core, node: &str) -> Result<(String, u16)> {
    let target = Target::of(&core.builtin("", "v1", "nodes"), "", node);
    let object = core.get_last_known(&target).await?.value();
    let addresses = object["status"]["addresses"].as_array().cloned().unwrap_or_default();
    let of = |kind: &str| addresses.iter().find(|a| a["type"] == kind).and_then(|a| a["address"].as_str()).map(str::to_owned);
    let port =
        object["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64().and_then(|p| u16::try_from(p).ok()).unwrap_or(10_250);
    let host = of("InternalIP").or_else(|| of("Hostname")).or_else(|| of("ExternalIP"));
    host.map(|h| (h, port)).ok_or_else(|| Status::new(Code::Unavailable, format!("node {node} has no address yet")))
}
