//! Authorizes a request to the kubelet API, and passes it to the handler of its path.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use kontiki_experiment::lease::LEASES_PATH;
use serde_json::json;

use super::authz::{Caller, Denied, STREAMING_PATHS};
use super::shared::{Body, ServerState, json_response, text_response};
use super::{
    configz, connect, container_logs, experiments, metrics, node_logs, streaming, summary,
};

pub(super) async fn route_request(
    server: &Arc<ServerState>,
    caller: &Caller,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let authorized = caller.authorize(&server.reviewer, request.method(), &path, request.headers());
    if let Err(denied) = authorized.await {
        if let Denied::ReviewFailed(error) = &denied {
            tracing::warn!(%error, path, "cannot review a request to the agent's port");
        }
        return text_response(denied.status(), denied.to_string());
    }
    let segments: Vec<&str> = path.trim_matches('/').split('/').collect();
    if let Some(id) = path
        .strip_prefix(LEASES_PATH)
        .and_then(|rest| rest.strip_prefix('/'))
    {
        return Box::pin(experiments::handle(server, caller, id, request)).await;
    }
    let is_streaming = segments
        .first()
        .is_some_and(|first| STREAMING_PATHS.contains(first));
    if !is_streaming && !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }
    match segments.as_slice() {
        ["healthz"] => {
            server.health_checks.fetch_add(1, Ordering::Relaxed);
            text_response(StatusCode::OK, "ok")
        }
        ["configz"] => json_response(&configz::kubelet_config(&server.ctx)),
        ["pods"] => {
            let items: Vec<_> = server
                .pod_registry
                .list()
                .iter()
                .map(|pod| json!(**pod))
                .collect();
            json_response(
                &json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}),
            )
        }
        ["runningpods"] => json_response(&json!({
            "kind": "PodList",
            "apiVersion": "v1",
            "metadata": {},
            "items": server.pod_registry.running_pods(),
        })),
        ["metrics"] => metrics::respond(request.headers(), metrics::agent_metrics(server).await),
        ["metrics", "resource"] => {
            metrics::respond(request.headers(), metrics::resource_metrics(server).await)
        }
        ["metrics", "cadvisor"] => {
            metrics::respond(request.headers(), metrics::cadvisor_metrics(server).await)
        }
        ["metrics", "probes"] => {
            metrics::respond(request.headers(), metrics::probe_metrics(server))
        }
        ["metrics", "slis"] => metrics::respond(request.headers(), metrics::sli_metrics(server)),
        ["stats", "summary"] => summary::handle(server).await,
        ["containerLogs", namespace, pod, container] => {
            let query = request.uri().query().unwrap_or_default();
            container_logs::handle(server, namespace, pod, container, query).await
        }
        ["logs", ..] => node_logs::handle(server, request.uri()).await,
        ["connect", namespace, pod, port] => {
            connect::handle(server, namespace, pod, port, request).await
        }
        [
            verb @ ("exec" | "attach" | "portForward"),
            namespace,
            pod,
            rest @ ..,
        ] => {
            let target = streaming::StreamTarget {
                verb: (*verb).to_owned(),
                namespace: (*namespace).to_owned(),
                pod: (*pod).to_owned(),
                container: rest.last().copied().unwrap_or_default().to_owned(),
            };
            streaming::proxy(server, target, request).await
        }
        _ => text_response(StatusCode::NOT_FOUND, "404 page not found"),
    }
}
