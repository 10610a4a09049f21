//! Proxies `exec`, `attach` and `port-forward` to the runtime's CRI streaming server.
//!
//! The request carries an upgrade to SPDY or WebSocket. The agent gets a single-use URL from the
//! runtime and sends the same request there. Once both sides have switched protocols, the agent
//! copies bytes without interpreting them.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::sync::OwnedSemaphorePermit;

use super::shared::{Body, ServerState, text_response, too_many_streams};
use crate::runtime::{RuntimeError, wire};

/// The operation and the pod or container that a stream is for.
pub(super) struct StreamTarget {
    /// `exec`, `attach` or `portForward`.
    pub(super) verb: String,
    pub(super) namespace: String,
    pub(super) pod: String,
    /// The container's name. Unused for `portForward`.
    pub(super) container: String,
}

/// Headers that the runtime needs to see to switch protocols.
const UPGRADE_HEADERS: [&str; 6] = [
    "connection",
    "upgrade",
    "x-stream-protocol-version",
    "sec-websocket-key",
    "sec-websocket-version",
    "sec-websocket-protocol",
];

/// Proxies an upgrade request to the runtime.
pub(super) async fn proxy(
    server: &Arc<ServerState>,
    target: StreamTarget,
    request: Request<Incoming>,
) -> Response<Body> {
    if !request.headers().contains_key(http::header::UPGRADE) {
        return text_response(
            StatusCode::BAD_REQUEST,
            "the request must upgrade to SPDY or WebSocket",
        );
    }
    let Ok(permit) = Arc::clone(&server.stream_permits).try_acquire_owned() else {
        return too_many_streams();
    };
    let url = match get_streaming_url(server, &target, request.uri().query().unwrap_or_default())
        .await
    {
        Ok(url) => url,
        Err(e) => {
            return text_response(
                StatusCode::from_u16(e.code().http()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
                e.to_string(),
            );
        }
    };
    match splice(server, &url, request, permit).await {
        Ok(response) => response,
        Err(e) => text_response(
            StatusCode::BAD_GATEWAY,
            format!("cannot proxy to the runtime's streaming server: {e}"),
        ),
    }
}

async fn get_streaming_url(
    server: &ServerState,
    target: &StreamTarget,
    query: &str,
) -> Result<String, RuntimeError> {
    let pod_not_found =
        || RuntimeError::NotFound(format!("pod \"{}_{}\"", target.pod, target.namespace));
    let (_, observed) = server
        .pod_registry
        .get_by_name(&target.namespace, &target.pod)
        .ok_or_else(pod_not_found)?;
    let query_values = |names: &[&str]| -> Vec<String> {
        let pairs = form_urlencoded::parse(query.as_bytes());
        pairs
            .filter(|(name, _)| names.contains(&name.as_ref()))
            .map(|(_, value)| value.into_owned())
            .collect()
    };
    let query_flag = |names: &[&str]| query_values(names).iter().any(|v| v == "1" || v == "true");
    let runtime = &server.ctx.runtime;
    if target.verb == "portForward" {
        let sandbox = observed.ready_sandbox().ok_or_else(pod_not_found)?;
        let port = query_values(&["port", "ports"])
            .iter()
            .filter_map(|p| p.parse().ok())
            .collect();
        return runtime
            .port_forward_url(wire::PortForwardRequest {
                pod_sandbox_id: sandbox.id.clone(),
                port,
            })
            .await;
    }
    let container = observed
        .latest(&target.container)
        .filter(|c| c.is_running());
    let id = container
        .ok_or_else(|| {
            RuntimeError::Invalid(format!("container {:?} is not running", target.container))
        })?
        .id
        .clone();
    let tty = query_flag(&["tty"]);
    let stdin = query_flag(&["input", "stdin"]);
    let stdout = query_flag(&["output", "stdout"]);
    // With a TTY, stderr is merged into stdout.
    let stderr = query_flag(&["error", "stderr"]) && !tty;
    match target.verb.as_str() {
        "exec" => {
            runtime
                .exec_url(wire::ExecRequest {
                    container_id: id,
                    cmd: query_values(&["command"]),
                    tty,
                    stdin,
                    stdout,
                    stderr,
                })
                .await
        }
        _ => {
            runtime
                .attach_url(wire::AttachRequest {
                    container_id: id,
                    stdin,
                    tty,
                    stdout,
                    stderr,
                })
                .await
        }
    }
}

/// Sends the upgrade request to `url`. If the runtime switches protocols, spawns a task that copies
/// bytes and holds `permit`.
async fn splice(
    server: &ServerState,
    url: &str,
    mut request: Request<Incoming>,
    permit: OwnedSemaphorePermit,
) -> Result<Response<Body>, Box<dyn std::error::Error + Send + Sync>> {
    let uri: http::Uri = url.parse()?;
    let authority = uri
        .authority()
        .ok_or("the runtime's URL has no host")?
        .clone();
    let address = (
        authority.host().trim_matches(['[', ']']).to_owned(),
        authority.port_u16().unwrap_or(80),
    );
    let stream = tokio::net::TcpStream::connect(address).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    server.ctx.env.spawn(
        "runtime stream",
        Box::pin(async move {
            // A connection failure surfaces as an error of the request or of the copy.
            let _ = connection.with_upgrades().await;
        }),
    );
    let path = uri
        .path_and_query()
        .map_or("/", http::uri::PathAndQuery::as_str);
    let mut runtime_request = Request::builder()
        .method(request.method().clone())
        .uri(path)
        .header(http::header::HOST, authority.as_str());
    for name in UPGRADE_HEADERS {
        for value in request.headers().get_all(name) {
            runtime_request = runtime_request.header(name, value);
        }
    }
    let mut runtime_response = sender
        .send_request(runtime_request.body(Empty::<Bytes>::new())?)
        .await?;
    if runtime_response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = runtime_response.status();
        let bytes = runtime_response.collect().await?.to_bytes();
        return Ok(text_response(
            status,
            String::from_utf8_lossy(&bytes).into_owned(),
        ));
    }
    let mut response = text_response(StatusCode::SWITCHING_PROTOCOLS, "");
    response.headers_mut().clear();
    for (name, value) in runtime_response.headers() {
        response.headers_mut().append(name.clone(), value.clone());
    }
    server.ctx.env.spawn(
        "container stream",
        Box::pin(async move {
            let _permit = permit;
            let (Ok(client), Ok(backend)) = (
                hyper::upgrade::on(&mut request).await,
                hyper::upgrade::on(&mut runtime_response).await,
            ) else {
                return;
            };
            // Either side may hang up at any time.
            let _ = copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
        }),
    );
    Ok(response)
}
