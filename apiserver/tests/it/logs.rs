//! `pods/log`, proxied to a mock node agent that requires the API server's client certificate. Also
//! provides the fixture for the other node proxy tests.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_apiserver::ClientIdentity;
use kontiki_mvcc::LocalKv;
use kontiki_tree::json;
use kontiki_wait::pace;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;

use crate::common::{ADMIN_TOKEN, Pki, Server, config};

/// Returns a TLS acceptor like a node agent's: it presents a node certificate and requires a client
/// certificate.
pub(crate) fn agent_tls_acceptor(pki: &Pki) -> tokio_rustls::TlsAcceptor {
    let (cert, key) = pki.issue("system:node:n1", &["system:nodes"]);
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_slice(pki.ca_pem().as_bytes()).unwrap())
        .unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots),
        provider.clone(),
    )
    .build()
    .unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let tls = builder
        .with_client_cert_verifier(verifier)
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()],
            PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
        )
        .unwrap();
    tokio_rustls::TlsAcceptor::from(Arc::new(tls))
}

/// Starts a mock agent that responds with the request URI and then one line every 50 ms, `lines`
/// lines in total.
async fn start_log_agent(pki: &Pki, lines: usize) -> SocketAddr {
    let acceptor = agent_tls_acceptor(pki);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(socket).await else {
                    return;
                };
                let service = service_fn(
                    move |request: hyper::Request<hyper::body::Incoming>| async move {
                        let first_line = format!("{}\n", request.uri());
                        let log = futures::stream::unfold(0, move |n| {
                            let first_line = first_line.clone();
                            async move {
                                if n > 0 {
                                    pace(Duration::from_millis(50)).await;
                                }
                                let line = if n == 0 {
                                    first_line
                                } else {
                                    format!("line {n}\n")
                                };
                                (n < lines).then(|| {
                                    (
                                        Ok::<_, std::io::Error>(Frame::data(Bytes::from(line))),
                                        n + 1,
                                    )
                                })
                            }
                        });
                        Ok::<_, std::io::Error>(Response::new(StreamBody::new(log.boxed())))
                    },
                );
                let _ = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
            });
        }
    });
    addr
}

pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";

/// Starts a server with a pod `p` whose mock agent serves `lines` log lines.
pub(crate) async fn start_with_log_agent(lines: usize) -> Server {
    let pki = Pki::new();
    let agent_addr = start_log_agent(&pki, lines).await;
    start_with_agent(pki, agent_addr).await
}

/// Starts a server with a pod `p` on a node whose agent listens at `agent_addr`.
pub(crate) async fn start_with_agent(pki: Pki, agent_addr: SocketAddr) -> Server {
    let kv = LocalKv::new();
    let (cert, key) = pki.issue("kontiki-apiserver", &["system:masters"]);
    let mut config = config(&pki, &kv);
    config.node_client = Some(ClientIdentity {
        cert_pem: cert.into(),
        key_pem: key.into(),
        ca_pem: pki.ca_pem().into(),
    });
    let apiserver = Server::start_with(pki, kv, config).await;

    apiserver
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(apiserver.post(PODS, &pod).await.0, 201);
    assert_eq!(
        apiserver.get(&format!("{PODS}/p/log")).await.0,
        204,
        "not scheduled"
    );
    let unscheduled = apiserver
        .post(&format!("{PODS}/p/exec?command=ls&stdout=1"), &json!({}))
        .await;
    assert_eq!(
        (unscheduled.0, unscheduled.1["message"].as_str()),
        (400, Some("pod p does not have a host assigned"))
    );
    let binding = json!({"target": {"kind": "Node", "name": "n1"}});
    assert_eq!(
        apiserver
            .post(&format!("{PODS}/p/binding"), &binding)
            .await
            .0,
        201
    );
    assert_eq!(
        apiserver.get(&format!("{PODS}/p/log")).await.0,
        404,
        "no such node"
    );
    let status = json!({
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": agent_addr.port()}},
    });
    assert_eq!(
        apiserver
            .post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}}))
            .await
            .0,
        201
    );
    assert_eq!(
        apiserver
            .merge_patch("/api/v1/nodes/n1/status", &json!({"status": status}))
            .await
            .0,
        200
    );
    apiserver
}

/// Requests the pod's log with `follow=true` and returns the streaming body.
pub(crate) async fn follow_log(apiserver: &Server) -> hyper::body::Incoming {
    let url = format!("https://localhost{PODS}/p/log?follow=true&tailLines=5&pretty=1");
    let request = http::Request::builder()
        .method(Method::GET)
        .uri(url)
        .header("authorization", format!("Bearer {ADMIN_TOKEN}"));
    let response = apiserver
        .send_streaming(request.body(Default::default()).unwrap(), None)
        .await;
    assert_eq!(response.status(), 200);
    response.into_body()
}

#[tokio::test]
async fn logs_stream_from_the_node() {
    let apiserver = start_with_log_agent(4).await;
    let mut body = follow_log(&apiserver).await;
    let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
    assert_eq!(
        first, "/containerLogs/default/p/c?follow=true&tailLines=5\n",
        "the first line arrives before the rest is written"
    );
    let rest = body.collect().await.unwrap().to_bytes();
    assert_eq!(rest, "line 1\nline 2\nline 3\n");
    assert_eq!(
        apiserver.get(&format!("{PODS}/p/log?container=zz")).await.0,
        400
    );
}

#[tokio::test]
async fn server_shutdown_aborts_followed_logs() {
    let apiserver = start_with_log_agent(usize::MAX).await;
    let body = follow_log(&apiserver).await;
    let shutdown = tokio::time::timeout(Duration::from_secs(30), async {
        tokio::join!(body.collect(), apiserver.handle.shutdown())
    });
    let (log, ()) = shutdown
        .await
        .expect("the log stream did not end when the server shut down");
    assert!(
        log.is_err(),
        "the stream must fail, or the client would assume that the container has exited"
    );
}
