//! `nodes/proxy`: which request headers are forwarded, and which nodes' certificates are verified.

use std::net::SocketAddr;

use bytes::Bytes;
use http::{Method, Response};
use http_body_util::Full;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_apiserver::{ClientIdentity, SecurityConfig, SecuritySettings};
use kontiki_mvcc::LocalKv;
use kontiki_tree::json;
use tokio::net::TcpListener;

use crate::common::{Pki, Server, config};
use crate::logs::{agent_tls_acceptor, start_with_agent};

/// Starts a mock agent that responds with the names of the request headers.
async fn start_header_echo_agent(pki: &Pki) -> SocketAddr {
    let acceptor = agent_tls_acceptor(pki);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(socket).await else {
                continue;
            };
            let service = service_fn(
                |request: hyper::Request<hyper::body::Incoming>| async move {
                    let names: Vec<&str> = request
                        .headers()
                        .keys()
                        .map(http::HeaderName::as_str)
                        .collect();
                    Ok::<_, std::convert::Infallible>(Response::new(Full::new(Bytes::from(
                        names.join(" "),
                    ))))
                },
            );
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
    addr
}

#[tokio::test]
async fn impersonation_and_authorization_headers_are_not_forwarded() {
    let pki = Pki::new();
    let agent_addr = start_header_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let request_headers = [
        ("impersonate-user", "carol"),
        ("impersonate-group", "system:masters"),
        ("impersonate-extra-a", "b"),
        ("x-other", "1"),
    ];
    let (code, _, names) = server
        .send(
            Method::GET,
            "/api/v1/nodes/n1/proxy/metrics",
            &request_headers,
            "",
        )
        .await;
    let names = String::from_utf8(names.to_vec()).unwrap();
    assert!(
        code == 200
            && names.contains("x-other")
            && !names.contains("impersonate")
            && !names.contains("authorization"),
        "{code} {names}"
    );
}

#[tokio::test]
async fn only_a_kubelet_may_have_an_unverifiable_certificate_and_only_with_the_setting() {
    for (kubelet_insecure_tls, expected) in [(false, [503, 503]), (true, [200, 503])] {
        let pki = Pki::new();
        let port = start_header_echo_agent(&pki).await.port();
        let kv = LocalKv::new();
        let (cert, key) = pki.issue("kontiki-apiserver", &["system:masters"]);
        let mut config = config(&pki, &kv);
        config.node_client = Some(ClientIdentity {
            cert_pem: cert.into(),
            key_pem: key.into(),
            ca_pem: Pki::new().ca_pem().into(),
        });
        let settings = SecuritySettings {
            kubelet_insecure_tls,
            ..SecuritySettings::default()
        };
        config.security = SecurityConfig::open(settings).await.unwrap();
        let server = Server::start_with(pki, kv, config).await;
        let mut codes = Vec::new();
        for (name, version) in [("kubelet", "v1.34.3"), ("agent", "v1.36.0+kontiki-0.3.0")] {
            let status = json!({
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
                "nodeInfo": {"kubeletVersion": version},
            });
            let node = json!({"metadata": {"name": name}, "status": status});
            server.must_create("/api/v1/nodes", node).await;
            let path = format!("/api/v1/nodes/{name}/proxy/pods");
            codes.push(server.send(Method::GET, &path, &[], "").await.0);
        }
        assert_eq!(codes, expected);
    }
}
