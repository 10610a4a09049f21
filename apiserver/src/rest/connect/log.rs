//! The `pods/log` subresource: streams a container's log from its node's agent.

use std::io;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt as _;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyDataStream, BodyExt as _};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use super::kubelet;
use super::shutdown_body::until_shutdown;
use crate::egress::{AgentConnection, agent_error_status};
use crate::error::Result;
use crate::memory;
use crate::rest::request::RestRequest;
use crate::websocket::{self, DiscardSink, MessageEncoding, MessageSource, run_session};

/// The query parameters that are forwarded to the agent unchanged.
const FORWARDED_PARAMS: &[&str] = &[
    "follow",
    "previous",
    "sinceSeconds",
    "sinceTime",
    "timestamps",
    "tailLines",
    "limitBytes",
    "stream",
];

/// The WebSocket subprotocol that sends base64 in text messages.
const BASE64_PROTOCOL: &str = "base64.binary.k8s.io";
/// The supported WebSocket subprotocols. The first one is the default.
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64_PROTOCOL];

/// Handles `GET pods/{name}/log`.
pub(crate) async fn serve(request: &mut RestRequest) -> Result<Response<Body>> {
    let pod = request
        .api
        .storage
        .get_last_known(&request.target())
        .await?;
    let requested = request.query.get("container");
    let locating = pod.inspect(|pod| {
        let node = pod["spec"]["nodeName"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        kubelet::resolve_container(pod, requested).map(|container| (node, container))
    });
    let (node, container) = locating.await??;
    drop(pod);
    memory::release();
    if node.is_empty() {
        let mut empty = Response::new(Body::empty());
        *empty.status_mut() = StatusCode::NO_CONTENT;
        return Ok(empty);
    }
    let options = kubelet::encode_query(
        request
            .query
            .pairs()
            .filter(|(k, _)| FORWARDED_PARAMS.contains(k)),
    );
    let uri = format!(
        "/containerLogs/{}/{}/{container}?{options}",
        request.path.object_namespace(),
        request.path.name
    );
    let agent_response = AgentConnection::connect(&request.api.egress, &node)
        .await?
        .send(Request::get(uri), Body::empty())
        .await?;
    let use_websocket =
        agent_response.status().is_success() && websocket::is_upgrade_request(&request.headers);
    match request.upgrade.take().filter(|_| use_websocket) {
        Some(upgrade) => serve_websocket(request, upgrade, agent_response),
        None => serve_http(request, agent_response).await,
    }
}

/// Streams the log as WebSocket messages.
fn serve_websocket(
    request: &RestRequest,
    upgrade: OnUpgrade,
    agent_response: Response<Incoming>,
) -> Result<Response<Body>> {
    let protocol = websocket::negotiate_protocol(&request.headers, PROTOCOLS)?;
    let encoding = if protocol == Some(BASE64_PROTOCOL) {
        MessageEncoding::Base64
    } else {
        MessageEncoding::Binary
    };
    let response = websocket::accept(&request.headers, protocol)?;
    let source = LogSource {
        started: false,
        log: agent_response.into_body().into_data_stream(),
    };
    request.api.env.spawn(
        "log",
        Box::pin(run_session(
            request.api.env.clone(),
            request.api.shutdown.clone(),
            upgrade,
            encoding,
            DiscardSink,
            source,
        )),
    );
    Ok(response)
}

struct LogSource {
    started: bool,
    log: BodyDataStream<Incoming>,
}

impl MessageSource for LogSource {
    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        if !std::mem::replace(&mut self.started, true) {
            // An empty message signals to the client that the log is open.
            return Ok(Some(Vec::new()));
        }
        let next = self
            .log
            .next()
            .await
            .transpose()
            .map_err(io::Error::other)?;
        Ok(next.map(|bytes| bytes.to_vec()))
    }
}

async fn serve_http(
    request: &RestRequest,
    agent_response: Response<Incoming>,
) -> Result<Response<Body>> {
    let status = agent_response.status();
    if status.is_success() {
        let log = agent_response.into_body();
        let follow = request.query.flag("follow");
        let mut response = Response::new(if follow {
            until_shutdown(&request.api, log, Duration::ZERO)
        } else {
            Body::new(log)
        });
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            http::HeaderValue::from_static("text/plain"),
        );
        return Ok(response);
    }
    Err(agent_error_status(agent_response).await)
}
