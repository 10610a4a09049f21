//! The endpoints of [node tunnels](kontiki_proto::tunnel): an agent opens a tunnel, and another
//! server opens a stream through one.

use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kontiki_base::Code;
use kontiki_proto::tunnel::{ID_HEADER, PATH, PROTOCOL};
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use tokio::io::copy_bidirectional;

use crate::error::Result;
use crate::request::user::CertificateUntrusted;
use crate::rest::api::RestApi;

/// Returns whether [`serve`] handles this path.
pub(crate) fn is_endpoint(path: &str) -> bool {
    path.strip_prefix(PATH)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(crate) async fn serve(
    api: &RestApi,
    user: &User,
    path: &str,
    request: Request<Body>,
) -> Result<Response<Body>> {
    let protocol = request.headers().get(header::UPGRADE);
    if request.method() != Method::GET || protocol.is_none_or(|protocol| protocol != PROTOCOL) {
        return Err(Status::bad_request(format!(
            "{PATH} accepts only GET requests with the header Upgrade: {PROTOCOL}"
        )));
    }
    match path
        .strip_prefix(PATH)
        .and_then(|rest| rest.strip_prefix('/'))
    {
        None => accept_tunnel(api, user, request)?,
        Some(node) => relay_stream(api, user, node, request).await?,
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    Ok(response)
}

/// The request does not name a node, so a node cannot ask for the traffic of another.
fn accept_tunnel(api: &RestApi, user: &User, mut request: Request<Body>) -> Result<()> {
    let Some(node) = user.node_name().map(str::to_owned) else {
        let message = format!(
            "user {} cannot open a tunnel: it must be system:node:NAME in the group system:nodes",
            user.name
        );
        return Err(Status::new(Code::Forbidden, message));
    };
    let id = request.headers().get(ID_HEADER);
    let id = id
        .and_then(|id| id.to_str().ok()?.parse().ok())
        .ok_or_else(|| Status::bad_request(format!("the header {ID_HEADER} must be a number")))?;
    let Some(CertificateUntrusted(untrusted)) = request.extensions_mut().remove() else {
        return Err(Status::bad_request("a tunnel needs its own connection"));
    };
    let permit = api.egress.tunnels.admit().ok_or_else(|| {
        Status::too_many_requests("this server has reached its limit of node tunnels", 5)
    })?;
    let egress = api.egress.clone();
    let upgrade = hyper::upgrade::on(&mut request);
    let task = async move {
        let _permit = permit;
        let running = async { egress.tunnels.run(&node, id, upgrade.await?).await };
        tracing::info!(node, "node tunnel opened");
        tokio::select! {
            outcome = running => match outcome {
                Ok(()) => tracing::info!(node, "node tunnel closed"),
                Err(error) => tracing::info!(node, %error, "node tunnel failed"),
            },
            () = untrusted => tracing::info!(
                node,
                "closing a node tunnel: its certificate is expired or no longer trusted"
            ),
        }
    };
    api.env.spawn("node-tunnel", Box::pin(task));
    Ok(())
}

/// Uses only this server's own tunnel, so that requests cannot circle between servers.
async fn relay_stream(
    api: &RestApi,
    user: &User,
    node: &str,
    mut request: Request<Body>,
) -> Result<()> {
    if !user.in_group("system:masters") {
        let message = format!("{} is not a server", user.name);
        return Err(Status::new(Code::Forbidden, message));
    }
    let permit = api.egress.acquire_permit()?;
    let stream = api.egress.tunnels.open_stream(node).await;
    let stream = stream.map_err(|error| {
        let message = format!("cannot connect to node {node}: {error}");
        Status::new(Code::Unavailable, message)
    })?;
    let upgrade = hyper::upgrade::on(&mut request);
    let task = async move {
        let _permit = permit;
        if let Ok(server) = upgrade.await {
            // Either side may disconnect at any time.
            let _ = copy_bidirectional(&mut TokioIo::new(server), &mut TokioIo::new(stream)).await;
        }
    };
    api.env.spawn("node-tunnel-relay", Box::pin(task));
    Ok(())
}
