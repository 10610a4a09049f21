//! `pods/proxy` and `services/proxy`, through a mock node agent to an HTTP server that plays the
//! pod.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_tree::{Value, json};
use kontiki_wait::{eventually, pace};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{ADMIN_TOKEN, BOB_TOKEN, Pki, Server};
use crate::logs::{PODS, agent_tls_acceptor, start_with_agent};
use crate::streams::{read_head, request_upgrade};

/// Starts a mock agent with one pod, `p`, whose ports map to the host's loopback ports.
async fn start_tunnel_agent(pki: &Pki) -> SocketAddr {
    let acceptor = agent_tls_acceptor(pki);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut downstream) = acceptor.accept(socket).await else {
                    return;
                };
                let request_head = read_head(&mut downstream).await;
                let port = request_head
                    .strip_prefix("GET /connect/default/p/")
                    .and_then(|rest| rest.split(' ').next()?.parse::<u16>().ok());
                let Ok(mut upstream) = TcpStream::connect(("127.0.0.1", port.unwrap_or(0))).await
                else {
                    let message = "dial tcp 10.9.9.9:1: connect: connection refused";
                    let response = format!(
                        "HTTP/1.1 502 Bad Gateway\r\nContent-Length: {}\r\n\r\n{message}",
                        message.len()
                    );
                    return downstream.write_all(response.as_bytes()).await.unwrap();
                };
                assert!(
                    request_head
                        .to_ascii_lowercase()
                        .contains("upgrade: tcp\r\n"),
                    "{request_head}"
                );
                downstream
                    .write_all(
                        b"HTTP/1.1 101 Switching Protocols\r\n\
                          Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n",
                    )
                    .await
                    .unwrap();
                let _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await;
            });
        }
    });
    addr
}

/// Handler of the pod's HTTP server. It echoes the request, except for a redirect at `/moved` and
/// an HTML page at `/page`.
async fn handle_request(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let header = |name: &str| {
        parts
            .headers
            .get(name)
            .and_then(|v| v.to_str().ok())
            .unwrap_or_default()
            .to_owned()
    };
    let response = Response::builder();
    let response = match parts.uri.path() {
        "/moved" => response
            .status(302)
            .header("location", "/elsewhere?a=b")
            .body(Full::default()),
        "/page" if header("accept-encoding").is_empty() => response
            .header("content-type", "text/html; charset=utf-8")
            .body(Full::from("<a href=\"/x\">x</a>")),
        _ => {
            let echoed = json!({
                "asked": format!("{} {}", parts.method, parts.uri),
                "body": String::from_utf8_lossy(&body),
                "host": header("host"),
                "for": header("x-forwarded-for"),
                "uri": header("x-forwarded-uri"),
                "own": header("x-own"),
                "secret": header("authorization"),
            });
            response
                .status(203)
                .header("x-answer", "yes")
                .body(Full::from(echoed.to_string()))
        }
    };
    Ok(response.unwrap())
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) {
    let _ = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service_fn(handle_request))
        .await;
}

/// Starts the pod's HTTP server, optionally with TLS, and returns its port.
async fn start_pod_backend(tls: Option<tokio_rustls::TlsAcceptor>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                match tls {
                    Some(tls) => serve_http(tls.accept(socket).await.unwrap()).await,
                    None => serve_http(socket).await,
                }
            });
        }
    });
    port
}

/// Starts a server with a Service `s` whose port 80, named `web`, targets this port of the pod.
async fn start_with_service(port: u16) -> Server {
    let pki = Pki::new();
    let agent_addr = start_tunnel_agent(&pki).await;
    let apiserver = start_with_agent(pki, agent_addr).await;
    let service = json!({
        "metadata": { "name": "s" },
        "spec": { "ports": [{ "name": "web", "port": 80, "targetPort": port }] },
    });
    assert_eq!(
        apiserver
            .post("/api/v1/namespaces/default/services", &service)
            .await
            .0,
        201
    );
    let endpoint = |ready: bool, target: Value| {
        json!({
            "addresses": ["10.9.9.9"],
            "conditions": { "ready": ready },
            "targetRef": target,
        })
    };
    let slice = json!({
        "metadata": { "name": "s-1", "labels": { "kubernetes.io/service-name": "s" } },
        "addressType": "IPv4",
        "ports": [{ "name": "web", "port": port }],
        "endpoints": [
            endpoint(true, json!({ "kind": "Pod", "name": "p" })),
            endpoint(false, json!({ "kind": "Pod", "name": "gone" })),
        ],
    });
    let (code, created) = apiserver
        .post(
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
            &slice,
        )
        .await;
    assert_eq!(code, 201, "{created}");
    apiserver
}

#[tokio::test]
async fn proxy_forwards_requests_to_pods_and_services() {
    let port = start_pod_backend(None).await;
    let apiserver = start_with_service(port).await;
    let names = [
        format!("pods/p:{port}"),
        format!("pods/http:p:{port}"),
        "services/s:80".into(),
        "services/s:web".into(),
    ];
    for name in names {
        for method in [
            Method::GET,
            Method::POST,
            Method::PUT,
            Method::PATCH,
            Method::DELETE,
            Method::OPTIONS,
        ] {
            let path = format!("/api/v1/namespaces/default/{name}/proxy/a//b%2Fc/?d=%20e&dryRun=x");
            let headers = [
                ("x-own", "mine"),
                ("x-forwarded-for", "1.2.3.4"),
                ("content-type", "text/plain"),
                ("accept", "x/y"),
            ];
            let (code, response_headers, body) = apiserver
                .send(method.clone(), &path, &headers, "hello")
                .await;
            assert_eq!(
                (code, &response_headers["x-answer"]),
                (203, &"yes".parse().unwrap()),
                "{method} {name} {body:?}"
            );
            let echoed: Value = serde_json::from_slice(&body).unwrap();
            let expected = json!({
                "asked": format!("{method} /a//b%2Fc/?d=%20e&dryRun=x"),
                "body": "hello",
                "host": format!("localhost:{}", apiserver.addr().port()),
                "for": "1.2.3.4, 127.0.0.1",
                "uri": path.split('?').next(),
                "own": "mine",
                "secret": "",
            });
            assert_eq!(echoed, expected, "{method} {name}");
        }
    }
    let (code, headers, body) = apiserver
        .send(Method::HEAD, &format!("{PODS}/p:{port}/proxy/"), &[], "")
        .await;
    assert_eq!(
        (code, headers["x-answer"].as_bytes(), body.len()),
        (203, &b"yes"[..], 0)
    );
}

#[tokio::test]
async fn proxy_rewrites_links_and_redirects() {
    let port = start_pod_backend(None).await;
    let apiserver = start_with_service(port).await;
    let proxy = format!("{PODS}/p:{port}/proxy");
    let (code, headers, _) = apiserver
        .send(Method::GET, &format!("{proxy}?a=b"), &[], "")
        .await;
    assert_eq!(
        (code, headers["location"].to_str().unwrap()),
        (301, &*format!("{proxy}/?a=b"))
    );
    assert_eq!(
        apiserver.send(Method::POST, &proxy, &[], "x").await.0,
        203,
        "a request with a body is not redirected"
    );
    let (code, headers, _) = apiserver
        .send(Method::GET, &format!("{proxy}/moved"), &[], "")
        .await;
    let location = headers["location"].to_str().unwrap();
    assert_eq!(
        (code, location),
        (302, &*format!("{proxy}/elsewhere?a=b")),
        "the proxy must not follow redirects"
    );
    let (_, headers, page) = apiserver
        .send(
            Method::GET,
            &format!("{proxy}/page"),
            &[("accept", "text/html"), ("accept-encoding", "gzip")],
            "",
        )
        .await;
    let content_type = headers["content-type"].to_str().unwrap();
    assert_eq!(
        (content_type, page),
        (
            "text/html; charset=utf-8",
            format!("<a href=\"{proxy}/x\">x</a>").into()
        )
    );
}

#[tokio::test]
async fn https_proxy_accepts_an_untrusted_pod_certificate() {
    let port = start_pod_backend(Some(untrusted_tls_acceptor())).await;
    let apiserver = start_with_service(port).await;
    for name in [
        format!("pods/https:p:{port}"),
        "services/https:s:web".into(),
    ] {
        let (code, _, body) = apiserver
            .send(
                Method::GET,
                &format!("/api/v1/namespaces/default/{name}/proxy/x"),
                &[],
                "",
            )
            .await;
        assert_eq!(code, 203, "{name}: {body:?}");
    }
}

/// Returns a TLS acceptor with a certificate from an unknown CA and no client authentication.
fn untrusted_tls_acceptor() -> tokio_rustls::TlsAcceptor {
    use rustls::pki_types::pem::PemObject as _;
    let (cert, key) = Pki::new().issue("somebody", &[]);
    let cert = rustls::pki_types::CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    tokio_rustls::TlsAcceptor::from(Arc::new(
        builder
            .with_no_client_auth()
            .with_single_cert(vec![cert], key)
            .unwrap(),
    ))
}

#[tokio::test]
async fn proxy_errors_match_kubernetes() {
    // Bind without listening: connections are refused, and no other process can take the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = closed.local_addr().unwrap().port();
    let apiserver = start_with_service(port).await;
    let without_endpoints =
        json!({"metadata": {"name": "bare"}, "spec": {"ports": [{"port": 80}]}});
    assert_eq!(
        apiserver
            .post("/api/v1/namespaces/default/services", &without_endpoints)
            .await
            .0,
        201
    );
    let connection_refused =
        "error trying to reach service: dial tcp 10.9.9.9:1: connect: connection refused";
    let cases = [
        (format!("pods/p:{port}"), 503, connection_refused),
        ("services/s:80".into(), 503, connection_refused),
        (
            "services/s:81".into(),
            503,
            "no service port 81 found for service \"s\"",
        ),
        (
            "services/s:other".into(),
            503,
            "no endpoints available for service \"s\"",
        ),
        (
            "services/bare".into(),
            503,
            "no endpoints available for service \"bare\"",
        ),
        (
            "services/https:kubernetes:443".into(),
            503,
            "no endpoints available for service \"kubernetes\"",
        ),
        ("services/none".into(), 404, "services \"none\" not found"),
        ("pods/none".into(), 404, "pods \"none\" not found"),
        ("pods/p:none".into(), 400, "pod p has no port \"none\""),
        (
            "pods/ftp:p:21".into(),
            400,
            "invalid pod request \"ftp:p:21\"",
        ),
    ];
    for (name, code, message) in cases {
        let (actual_code, status) = apiserver
            .get(&format!("/api/v1/namespaces/default/{name}/proxy/"))
            .await;
        assert_eq!(
            (actual_code, status["message"].as_str()),
            (code, Some(message)),
            "{name}"
        );
    }
    let (code, status) = apiserver.get("/api/v1/nodes/n1:22/proxy/").await;
    assert!(
        code == 400
            && status["message"]
                .as_str()
                .unwrap()
                .contains("only its agent's port"),
        "{status}"
    );
}

#[tokio::test]
async fn http_method_determines_the_required_verb() {
    let port = start_pod_backend(None).await;
    let apiserver = start_with_service(port).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules =
        json!([{"apiGroups": [""], "resources": ["pods/proxy"], "verbs": ["get", "update"]}]);
    assert_eq!(
        apiserver
            .post(
                &format!("{rbac}/roles"),
                &json!({"metadata": {"name": "see"}, "rules": rules})
            )
            .await
            .0,
        201
    );
    let binding = json!({
        "metadata": {"name": "see"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "see"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}],
    });
    assert_eq!(
        apiserver
            .post(&format!("{rbac}/rolebindings"), &binding)
            .await
            .0,
        201
    );
    let bob = [("authorization", &*format!("Bearer {BOB_TOKEN}"))];
    let proxy_as_bob = async |method: Method, name: &str| {
        apiserver
            .send(
                method,
                &format!("/api/v1/namespaces/default/{name}/proxy/"),
                &bob,
                "",
            )
            .await
            .0
    };
    let name = format!("pods/p:{port}");
    eventually("bob's role binding takes effect", async || {
        proxy_as_bob(Method::GET, &name).await == 203
    })
    .await;
    assert_eq!(
        (
            proxy_as_bob(Method::HEAD, &name).await,
            proxy_as_bob(Method::PUT, &name).await
        ),
        (203, 203)
    );
    assert_eq!(
        (
            proxy_as_bob(Method::POST, &name).await,
            proxy_as_bob(Method::DELETE, &name).await,
            proxy_as_bob(Method::OPTIONS, &name).await
        ),
        (403, 403, 403)
    );
    assert_eq!(proxy_as_bob(Method::GET, "services/s:80").await, 403);
}

#[tokio::test]
async fn proxy_forwards_protocol_upgrades() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let pod = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let request_head = read_head(&mut socket).await;
        socket
            .write_all(
                b"HTTP/1.1 101 Switching Protocols\r\n\
                  Connection: Upgrade\r\nUpgrade: websocket\r\n\r\nhi ",
            )
            .await
            .unwrap();
        let mut input = String::new();
        socket.read_to_string(&mut input).await.unwrap();
        socket
            .write_all(input.to_uppercase().as_bytes())
            .await
            .unwrap();
        request_head.to_ascii_lowercase()
    });
    let apiserver = start_with_service(port).await;
    let websocket =
        "Upgrade: websocket\r\nSec-WebSocket-Key: abc\r\nSec-WebSocket-Protocol: chat\r\n";
    let (response_head, mut stream) = request_upgrade(
        &apiserver,
        ADMIN_TOKEN,
        &format!("GET {PODS}/p:{port}/proxy/ws"),
        websocket,
    )
    .await;
    assert!(
        response_head.starts_with("http/1.1 101 ")
            && response_head.contains("upgrade: websocket\r\n"),
        "{response_head}"
    );
    stream.write_all(b"hello").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut output = String::new();
    stream.read_to_string(&mut output).await.unwrap();
    assert_eq!(output, "hi HELLO");
    let request_head = pod.await.unwrap();
    for line in [
        "get /ws http/1.1\r\n",
        "connection: upgrade\r\n",
        "upgrade: websocket\r\n",
        "sec-websocket-key: abc\r\n",
    ] {
        assert!(request_head.contains(line), "{line}: {request_head}");
    }
    assert!(!request_head.contains("authorization"), "{request_head}");
}

#[tokio::test]
async fn server_shutdown_aborts_endless_responses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        read_head(&mut socket).await;
        socket
            .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            .await
            .unwrap();
        // Write until the peer disconnects.
        while socket.write_all(b"5\r\ntick\n\r\n").await.is_ok() {
            pace(Duration::from_millis(20)).await;
        }
    });
    let apiserver = start_with_service(port).await;
    let request = Request::get(format!("https://localhost{PODS}/p:{port}/proxy/"))
        .header("authorization", format!("Bearer {ADMIN_TOKEN}"));
    let response = apiserver
        .send_streaming(request.body(Full::default()).unwrap(), None)
        .await;
    assert_eq!(response.status(), 200);
    let shutdown =
        async { tokio::join!(response.into_body().collect(), apiserver.handle.shutdown()) };
    let (body, ()) = tokio::time::timeout(Duration::from_secs(30), shutdown)
        .await
        .expect("the response did not end when the server shut down");
    assert!(
        body.is_err(),
        "the body must fail, or the client would assume that the response is complete"
    );
}
