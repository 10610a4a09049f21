//! The `proxy` subresource of pods, Services and nodes: forwards an HTTP request to the backend
//! that the path names, and streams both bodies.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use kontiki_base::Code;
use kontiki_registry::authz::{self, Decision};
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::html_rewrite;
use super::link_rewrite::LinkRewriter;
use super::shutdown_body::until_shutdown;
use super::splice::splice;
use crate::egress::{
    self, AgentConnection, BoxedStream, Endpoint, HttpConnection, MAX_DIAL_ATTEMPTS, ServicePort,
};
use crate::error::Result;
use crate::rest::request::RestRequest;
use crate::storage::Target;

/// Headers that apply to a single connection and are not forwarded.
const HOP_BY_HOP_HEADERS: &[&str] = &[
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
];
/// Headers with the caller's identity, which must not reach the backend.
const IDENTITY_HEADER_PREFIXES: &[&str] = &["impersonate-", "x-remote-"];
/// Responses of this type have their links rewritten.
const HTML_MEDIA_TYPE: &[u8] = b"text/html";
/// How long a stopping server lets responses in progress continue.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Handles any method on `{pods,services,nodes}/{[scheme:]name[:port]}/proxy/{path…}`.
pub(crate) async fn serve(request: &mut RestRequest) -> Result<Response<Body>> {
    if request.path.legacy_watch {
        return Err(Status::no_such_resource());
    }
    let (prefix, tail) = split_proxy_path(request);
    let upgrade = request.upgrade.take();
    if tail.is_empty() && upgrade.is_none() && matches!(request.method, Method::GET | Method::HEAD)
    {
        return redirect_with_slash(request);
    }
    let backend_request = build_backend_request(request, &tail, upgrade.is_some());
    let body = request.take_body();
    let (backend_response, backend_host) = if request.path.plural == "nodes" {
        if upgrade.is_some() {
            authorize_node_upgrade(request).await?;
        }
        (
            connect_to_node(request)
                .await?
                .send(backend_request, body)
                .await?,
            String::new(),
        )
    } else {
        let (stream, backend_host) = if request.path.plural == "pods" {
            connect_to_pod(request).await?
        } else {
            connect_to_service(request).await?
        };
        let proxy_host = Some(request_host(request)).filter(|proxy_host| !proxy_host.is_empty());
        let connection = HttpConnection::handshake(
            &*request.api.env,
            stream,
            proxy_host.unwrap_or_else(|| backend_host.clone()),
        )
        .await
        .map_err(unreachable_error)?;
        (
            connection
                .send(backend_request, body)
                .await
                .map_err(unreachable_error)?,
            backend_host,
        )
    };
    if let Some(upgrade) =
        upgrade.filter(|_| backend_response.status() == StatusCode::SWITCHING_PROTOCOLS)
    {
        return Ok(splice(&request.api, upgrade, backend_response));
    }
    Ok(build_client_response(
        request,
        backend_response,
        LinkRewriter {
            prefix,
            proxy_host: request_host(request),
            backend_host,
        },
    ))
}

/// Splits the raw path after `proxy`. The second part is empty or starts with a slash.
fn split_proxy_path(request: &RestRequest) -> (String, String) {
    let path = request.uri.path();
    // `/api/v1/nodes/{name}/proxy` has five segments, and a namespaced path has two more.
    let segments = if request.path.namespace.is_empty() {
        5
    } else {
        7
    };
    let end = path
        .match_indices('/')
        .nth(segments)
        .map_or(path.len(), |(at, _)| at);
    (path[..end].to_owned(), path[end..].to_owned())
}

/// Redirects to the path with a trailing slash. Without it, relative links in the response would
/// resolve outside the proxy.
fn redirect_with_slash(request: &RestRequest) -> Result<Response<Body>> {
    let query = request
        .uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let location = HeaderValue::from_str(&format!("{}/{query}", request.uri.path()))
        .map_err(|e| Status::bad_request(e.to_string()))?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

/// Returns this server's host as the client addressed it.
fn request_host(request: &RestRequest) -> String {
    let authority = request.uri.authority().map(http::uri::Authority::as_str);
    authority
        .unwrap_or_else(|| request.header("host"))
        .to_owned()
}

/// Builds the method, URI and headers of the request to the backend.
fn build_backend_request(
    request: &RestRequest,
    tail: &str,
    upgrade: bool,
) -> http::request::Builder {
    let path = if tail.is_empty() { "/" } else { tail };
    let uri = request
        .uri
        .query()
        .map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut headers = strip_hop_by_hop(&request.headers);
    for name in ["host", "expect"] {
        headers.remove(name);
    }
    if let Ok(path) = HeaderValue::from_str(request.uri.path()) {
        headers.insert("x-forwarded-uri", path);
    }
    let client_ip = request.peer.ip().to_canonical().to_string();
    let forwarded_for = request
        .headers
        .get_all("x-forwarded-for")
        .iter()
        .filter_map(|v| v.to_str().ok());
    if let Ok(chain) = HeaderValue::from_str(
        &forwarded_for
            .chain([client_ip.as_str()])
            .collect::<Vec<_>>()
            .join(", "),
    ) {
        headers.insert("x-forwarded-for", chain);
    }
    if request
        .headers
        .get_all(header::ACCEPT)
        .iter()
        .any(|accept| {
            accept
                .as_bytes()
                .windows(HTML_MEDIA_TYPE.len())
                .any(|window| window == HTML_MEDIA_TYPE)
        })
    {
        // Links cannot be rewritten in a compressed page.
        headers.remove(header::ACCEPT_ENCODING);
    }
    if upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    } else {
        headers.remove(header::UPGRADE);
    }
    let mut backend_request = Request::builder().method(request.method.clone()).uri(uri);
    for (name, value) in headers.iter().filter(|(name, _)| {
        !IDENTITY_HEADER_PREFIXES
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
    }) {
        backend_request = backend_request.header(name, value);
    }
    backend_request
}

fn strip_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let listed = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|v| v.to_str().ok())
        .flat_map(|list| list.split(','));
    let listed: Vec<HeaderName> = listed
        .filter_map(|name| name.trim().parse().ok())
        .filter(|name| name != header::UPGRADE)
        .collect();
    let mut headers = headers.clone();
    HOP_BY_HOP_HEADERS
        .iter()
        .for_each(|name| _ = headers.remove(*name));
    listed.iter().for_each(|name| _ = headers.remove(name));
    headers
}

/// Builds the response to the client, with links rewritten to point through the proxy.
fn build_client_response(
    request: &RestRequest,
    backend_response: Response<Incoming>,
    links: LinkRewriter,
) -> Response<Body> {
    let (parts, body) = backend_response.into_parts();
    let mut response = Response::new(until_shutdown(&request.api, body, SHUTDOWN_GRACE_PERIOD));
    *response.status_mut() = parts.status;
    *response.headers_mut() = strip_hop_by_hop(&parts.headers);
    response.headers_mut().remove(header::UPGRADE);
    let is_html = parts.headers.get(header::CONTENT_TYPE).is_some_and(|kind| {
        kind.as_bytes()
            .to_ascii_lowercase()
            .starts_with(HTML_MEDIA_TYPE)
    });
    let location = parts
        .headers
        .get(header::LOCATION)
        .and_then(|v| v.to_str().ok())
        .and_then(|link| links.rewrite(link));
    if let Some(location) = location.and_then(|link| HeaderValue::from_str(&link).ok()) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    if is_html
        && request.method != Method::HEAD
        && !parts.headers.contains_key(header::CONTENT_ENCODING)
    {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        return response.map(|page| html_rewrite::rewrite_body(page, links));
    }
    response
}

fn unreachable_error(error: impl std::fmt::Display) -> Status {
    Status::new(
        Code::Unavailable,
        format!("error trying to reach service: {error}"),
    )
}

/// Wraps a connection failure as "error trying to reach service". Other errors are returned
/// unchanged.
fn map_dial_error(status: Status) -> Status {
    if status.code == Code::Unavailable {
        unreachable_error(status.message)
    } else {
        status
    }
}

/// A proxy target of the form `[scheme:]name[:port]`.
#[derive(Debug, PartialEq, Eq)]
struct ProxyTarget<'a> {
    https: bool,
    name: &'a str,
    port: &'a str,
}

impl<'a> ProxyTarget<'a> {
    fn parse(text: &'a str, kind: &str) -> Result<Self> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts.as_slice() {
            [name] => ("", *name, ""),
            [name, port] => ("", *name, *port),
            [scheme @ ("" | "http" | "https"), name, port] => (*scheme, *name, *port),
            _ => ("", "", ""),
        };
        if name.is_empty() {
            return Err(Status::bad_request(format!(
                "invalid {kind} request {text:?}"
            )));
        }
        Ok(Self {
            https: scheme == "https",
            name,
            port,
        })
    }

    /// Starts TLS on the stream if the scheme is `https`.
    async fn wrap_tls(&self, stream: BoxedStream, host: &str) -> Result<BoxedStream> {
        if self.https {
            egress::connect_insecure_tls(stream, host)
                .await
                .map_err(unreachable_error)
        } else {
            Ok(stream)
        }
    }
}

/// Connects to a node's agent. The node's other ports cannot be proxied.
async fn connect_to_node(request: &RestRequest) -> Result<AgentConnection> {
    let proxy_target = ProxyTarget::parse(&request.path.name, "node")?;
    let agent = AgentConnection::connect(&request.api.egress, proxy_target.name).await?;
    if !proxy_target.port.is_empty() && proxy_target.port != agent.port().to_string() {
        let message = format!(
            "cannot proxy to node {}: only its agent's port {} is allowed",
            proxy_target.name,
            agent.port()
        );
        return Err(Status::bad_request(message));
    }
    Ok(agent)
}

/// Requires the `create` verb on `nodes/proxy`, because an upgraded connection to an agent can run
/// commands in every pod on the node.
async fn authorize_node_upgrade(request: &RestRequest) -> Result<()> {
    let target = authz::Target::Resource {
        group: "",
        resource: "nodes",
        subresource: "proxy",
        namespace: "",
        name: &request.path.name,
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

/// Connects to a pod, and returns the stream and the pod's address.
async fn connect_to_pod(request: &RestRequest) -> Result<(BoxedStream, String)> {
    let proxy_target = ProxyTarget::parse(&request.path.name, "pod")?;
    let target = Target::new(
        &request.resource_type,
        request.path.object_namespace(),
        proxy_target.name,
    );
    let locate = |pod: &Value| {
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        let host = pod["status"]["podIP"].as_str().unwrap_or(proxy_target.name);
        Ok((
            node.to_owned(),
            host.to_owned(),
            resolve_pod_port(pod, &proxy_target),
        ))
    };
    let (node, host, Some(port)) = request.api.storage.inspect(&target, locate).await? else {
        return Err(Status::bad_request(format!(
            "pod {} has no port {:?}",
            proxy_target.name, proxy_target.port
        )));
    };
    let stream = request
        .api
        .egress
        .dial_pod(&target, &node, port)
        .await
        .map_err(map_dial_error)?;
    Ok((
        proxy_target.wrap_tls(stream, &host).await?,
        join_host_port(&host, port),
    ))
}

/// Resolves the target's port by number or name. It defaults to the first container port, or else
/// the scheme's port.
fn resolve_pod_port(pod: &Value, proxy_target: &ProxyTarget<'_>) -> Option<u16> {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let mut ports = containers.flat_map(|c| c["ports"].as_array().into_iter().flatten());
    let number = |port: Option<&Value>| {
        port.and_then(|p| p["containerPort"].as_u64())
            .and_then(|p| u16::try_from(p).ok())
    };
    if proxy_target.port.is_empty() {
        return number(ports.next()).or(Some(if proxy_target.https { 443 } else { 80 }));
    }
    let numeric = proxy_target
        .port
        .parse::<u16>()
        .ok()
        .filter(|port| *port > 0);
    numeric.or_else(|| number(ports.find(|p| p["name"] == proxy_target.port)))
}

/// Connects to a ready pod of a Service, and returns the stream and the pod's address.
async fn connect_to_service(request: &RestRequest) -> Result<(BoxedStream, String)> {
    let proxy_target = ProxyTarget::parse(&request.path.name, "service")?;
    let namespace = request.path.object_namespace();
    let endpoints = request
        .api
        .egress
        .resolve_endpoints(
            namespace,
            proxy_target.name,
            &ServicePort::from(proxy_target.port),
        )
        .await?;
    let mut last_error = Status::new(
        Code::Unavailable,
        format!("no endpoints available for service {:?}", request.path.name),
    );
    for endpoint in pod_endpoints(&endpoints) {
        match endpoint.dial(&request.api.egress, namespace).await {
            Ok(stream) => {
                let host = endpoint.address.to_string();
                return Ok((
                    proxy_target.wrap_tls(stream, &host).await?,
                    join_host_port(&host, endpoint.port),
                ));
            }
            Err(status) => last_error = map_dial_error(status),
        }
    }
    Err(last_error)
}

/// Returns the endpoints to try. Only pods qualify: otherwise, a user who can write EndpointSlices
/// could make this server connect to any address.
fn pod_endpoints(endpoints: &[Endpoint]) -> impl Iterator<Item = &Endpoint> {
    endpoints
        .iter()
        .filter(|endpoint| endpoint.pod.is_some())
        .take(MAX_DIAL_ATTEMPTS)
}

fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn proxy_target_parses_scheme_and_port() {
        let parse_target = |text| {
            ProxyTarget::parse(text, "pod")
                .map(|n| (n.https, n.name, n.port))
                .map_err(|status| status.message)
        };
        assert_eq!(parse_target("a"), Ok((false, "a", "")));
        assert_eq!(parse_target("a:80"), Ok((false, "a", "80")));
        assert_eq!(parse_target("https:a:"), Ok((true, "a", "")));
        assert_eq!(parse_target("http:a:web"), Ok((false, "a", "web")));
        for bad in [":80", "ftp:a:21", "a:b:c:d", "http::80"] {
            assert_eq!(
                parse_target(bad),
                Err(format!("invalid pod request {bad:?}"))
            );
        }
    }

    #[test]
    fn service_proxy_uses_only_pod_endpoints() {
        let endpoint = |n: u8, pod: Option<&str>| Endpoint {
            address: [10, 0, 0, n].into(),
            port: 80,
            pod: pod.map(str::to_owned),
        };
        let endpoints = [
            endpoint(1, None),
            endpoint(2, Some("a")),
            endpoint(3, None),
            endpoint(4, Some("b")),
            endpoint(5, Some("c")),
            endpoint(6, Some("d")),
        ];
        assert_eq!(
            pod_endpoints(&endpoints)
                .filter_map(|e| e.pod.as_deref())
                .collect::<Vec<_>>(),
            ["a", "b", "c"]
        );
        assert_eq!(pod_endpoints(&endpoints[..1]).count(), 0);
    }

    #[test]
    fn pod_port_defaults_to_the_first_container_port() {
        let ports = json!([{"containerPort": 8080}, {"containerPort": 9090, "name": "admin"}]);
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "ports": ports}]}});
        let port = |text: &str| resolve_pod_port(&pod, &ProxyTarget::parse(text, "pod").unwrap());
        assert_eq!(
            (port("p"), port("p:81"), port("p:admin")),
            (Some(8080), Some(81), Some(9090))
        );
        assert_eq!(
            (port("p:none"), port("p:0"), port("p:65536")),
            (None, None, None)
        );
        let bare = json!({"spec": {"containers": [{"name": "a"}]}});
        assert_eq!(
            resolve_pod_port(&bare, &ProxyTarget::parse("https:p:", "pod").unwrap()),
            Some(443)
        );
    }
}
