//! The `pods/exec`, `pods/attach` and `pods/portforward` subresources.
//!
//! The client requests an upgrade to SPDY or WebSocket. The server requests the same upgrade from
//! the node's agent, which forwards it to the container runtime. After the switch, the server
//! copies bytes without interpreting them. The exceptions are the newest WebSocket protocols, which
//! runtimes do not support and the server translates to SPDY.

use std::time::Duration;

use axum::body::Body;
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use kontiki_base::Code;
use kontiki_registry::authz::{self, Decision};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::remote_command::{CommandInput, CommandOutput};
use super::splice::splice;
use super::{kubelet, portforward_tunnel, remote_command};
use crate::egress::{AgentConnection, agent_error_status};
use crate::error::Result;
use crate::request::query::Query;
use crate::rest::request::RestRequest;
use crate::websocket::{self, MessageEncoding, run_session};

/// The headers that negotiate the protocol between client and runtime. The WebSocket subprotocol is
/// set separately.
const FORWARDED_HEADERS: &[&str] = &[
    "connection",
    "upgrade",
    "x-stream-protocol-version",
    "sec-websocket-key",
    "sec-websocket-version",
];
/// The WebSocket subprotocols for exec and attach, and for port-forward. Runtimes support all but
/// the first of each list.
const REMOTE_COMMAND_PROTOCOLS: &[&str] = &[
    remote_command::PROTOCOL,
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];
const PORT_FORWARD_PROTOCOLS: &[&str] = &[
    portforward_tunnel::PROTOCOL,
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];
/// How long the runtime may take to open the streams of an exec or attach.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles a GET (WebSocket) or a POST (SPDY) of exec, attach or portforward.
pub(crate) async fn serve(request: &mut RestRequest) -> Result<Response<Body>> {
    let (node, uri) = locate(request).await?;
    let Some(upgrade) = request.upgrade.take() else {
        return Err(Status::bad_request("Upgrade request required"));
    };
    let supported = if request.path.subresource == "portforward" {
        PORT_FORWARD_PROTOCOLS
    } else {
        REMOTE_COMMAND_PROTOCOLS
    };
    let chosen = if websocket::is_upgrade_request(&request.headers) {
        websocket::negotiate_protocol(&request.headers, supported)?
    } else {
        None
    };
    if let Some(newest) = chosen.filter(|chosen| *chosen == supported[0]) {
        return serve_translated(request, &node, uri, upgrade, newest).await;
    }
    let mut agent_request = Request::builder().method(request.method.clone()).uri(uri);
    if let Some(chosen) = chosen {
        agent_request = agent_request.header(header::SEC_WEBSOCKET_PROTOCOL, chosen);
    }
    for name in FORWARDED_HEADERS {
        for value in request.headers.get_all(*name) {
            agent_request = agent_request.header(*name, value);
        }
    }
    let agent_response = upgrade_at_agent(request, &node, agent_request).await?;
    Ok(splice(&request.api, upgrade, agent_response))
}

/// Opens the channels of an exec, an attach or one forwarded connection, for a caller in this
/// process.
pub(crate) async fn open_channels(request: &RestRequest) -> Result<(CommandInput, CommandOutput)> {
    let (node, uri) = locate(request).await?;
    if request.path.subresource != "portforward" {
        return open_command(request, &node, uri).await;
    }
    let agent_request = spdy_request(uri, portforward_tunnel::SPDY_PROTOCOL);
    let agent_response = upgrade_at_agent(request, &node, agent_request).await?;
    let port = request.query.get("ports");
    with_creation_timeout(request, remote_command::open_port(agent_response, port)).await
}

/// Authorizes the request, and returns the pod's node and the URI of the request to its agent.
async fn locate(request: &RestRequest) -> Result<(String, String)> {
    authorize_create(request).await?;
    let locate = |pod: &Value| {
        let uri = agent_uri(request, pod)?;
        match pod["spec"]["nodeName"].as_str().unwrap_or_default() {
            "" => Err(Status::bad_request(format!(
                "pod {} does not have a host assigned",
                request.path.name
            ))),
            node => Ok((node.to_owned(), uri)),
        }
    };
    request.api.storage.inspect(&request.target(), locate).await
}

fn spdy_request(uri: String, protocol: &str) -> http::request::Builder {
    Request::post(uri)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "SPDY/3.1")
        .header("x-stream-protocol-version", protocol)
}

/// Sends an upgrade request to a node's agent, and returns its 101 response.
async fn upgrade_at_agent(
    request: &RestRequest,
    node: &str,
    agent_request: http::request::Builder,
) -> Result<Response<Incoming>> {
    let connection = AgentConnection::connect(&request.api.egress, node).await?;
    let response = connection.send(agent_request, Body::empty()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(agent_error_status(response).await);
    }
    Ok(response)
}

async fn open_command(
    request: &RestRequest,
    node: &str,
    uri: String,
) -> Result<(CommandInput, CommandOutput)> {
    let query = Query::parse(uri.split_once('?').unwrap_or_default().1);
    let agent_request = spdy_request(uri, remote_command::SPDY_PROTOCOL);
    let agent_response = upgrade_at_agent(request, node, agent_request).await?;
    let opening = remote_command::open(agent_response, |param| query.has(param));
    with_creation_timeout(request, opening).await
}

async fn with_creation_timeout<T>(
    request: &RestRequest,
    opening: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::select! {
        streams = opening => streams,
        () = request.api.env.sleep(STREAM_CREATION_TIMEOUT) => Err(Status::new(
            Code::Unavailable,
            "timed out waiting for the container runtime to open the streams",
        )),
    }
}

/// Terminates the client's WebSocket on this server and uses SPDY to the runtime.
async fn serve_translated(
    request: &RestRequest,
    node: &str,
    uri: String,
    upgrade: OnUpgrade,
    protocol: &'static str,
) -> Result<Response<Body>> {
    let response = websocket::accept(&request.headers, Some(protocol))?;
    let api = &request.api;
    if protocol == remote_command::PROTOCOL {
        let (input, output) = open_command(request, node, uri).await?;
        api.env.spawn(
            "command",
            Box::pin(run_session(
                api.env.clone(),
                api.shutdown.clone(),
                upgrade,
                MessageEncoding::Binary,
                input,
                output,
            )),
        );
    } else {
        let agent_request = spdy_request(uri, portforward_tunnel::SPDY_PROTOCOL);
        let agent_response = upgrade_at_agent(request, node, agent_request).await?;
        let (input_half, output_half) = portforward_tunnel::open(agent_response).await?;
        api.env.spawn(
            "port-forward",
            Box::pin(run_session(
                api.env.clone(),
                api.shutdown.clone(),
                upgrade,
                MessageEncoding::Binary,
                input_half,
                output_half,
            )),
        );
    }
    Ok(response)
}

/// Requires the `create` verb. A WebSocket upgrade is a GET, but read access to pods must not allow
/// running commands in them.
async fn authorize_create(request: &RestRequest) -> Result<()> {
    let path = &request.path;
    let target = authz::Target::Resource {
        group: &path.group,
        resource: &path.plural,
        subresource: &path.subresource,
        namespace: &path.namespace,
        name: &path.name,
    };
    match request
        .api
        .authorizer
        .decide(&request.user, "create", target)
        .await
    {
        Decision::Allow => Ok(()),
        Decision::Deny(reason) => Err(authz::forbidden(&request.user, "create", target, &reason)),
    }
}

/// Builds the path and query of the request to the agent's kubelet API.
fn agent_uri(request: &RestRequest, pod: &Value) -> Result<String> {
    let namespace = request.path.object_namespace();
    let name = &request.path.name;
    let query = &request.query;
    if request.path.subresource == "portforward" {
        let ports: Vec<&str> = query
            .get_all("ports")
            .flat_map(|list| list.split(','))
            .filter(|port| !port.is_empty())
            .collect();
        if let Some(invalid) = ports
            .iter()
            .find(|port| !port.parse::<u16>().is_ok_and(|port| port > 0))
        {
            return Err(Status::bad_request(format!(
                "invalid port {invalid:?}: must be a number from 1 to 65535"
            )));
        }
        return Ok(format!(
            "/portForward/{namespace}/{name}?{}",
            kubelet::encode_query(ports.into_iter().map(|port| ("port", port)))
        ));
    }
    let container = kubelet::resolve_container(pod, query.get("container"))?;
    let tty = query.flag("tty");
    let requested = [
        ("input", query.flag("stdin")),
        ("output", query.flag("stdout")),
        ("error", query.flag("stderr") && !tty),
    ];
    if !requested.iter().any(|(_, requested)| *requested) {
        return Err(Status::bad_request(
            "you must specify at least 1 of stdin, stdout, stderr",
        ));
    }
    let command = query
        .get_all("command")
        .map(|argument| ("command", argument));
    let command: Vec<_> = if request.path.subresource == "exec" {
        command.collect()
    } else {
        Vec::new()
    };
    if request.path.subresource == "exec" && command.is_empty() {
        return Err(Status::bad_request(
            "you must specify at least one command for the container",
        ));
    }
    let params = requested
        .into_iter()
        .chain([("tty", tty)])
        .filter(|(_, on)| *on)
        .map(|(name, _)| (name, "1"));
    Ok(format!(
        "/{}/{namespace}/{name}/{container}?{}",
        request.path.subresource,
        kubelet::encode_query(command.into_iter().chain(params))
    ))
}
