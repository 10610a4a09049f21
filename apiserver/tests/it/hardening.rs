//! The changes that hardening guides make to default bindings and to TLS.

use std::sync::Arc;

use http::Method;
use kontiki_apiserver::SecuritySettings;
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use rustls::CipherSuite;
use rustls::crypto::ring::{cipher_suite, default_provider};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::common::Server;

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";

#[tokio::test]
async fn default_bindings_can_be_emptied() {
    let server = Server::start().await;
    let code_of = async |path: &str| server.send_as("a", Method::GET, path, Value::Null).await.0;
    for (binding, path) in [
        ("system:discovery", "/apis"),
        ("system:public-info-viewer", "/version"),
    ] {
        assert_eq!(code_of(path).await, 200);
        let binding = format!("{BINDINGS}/{binding}");
        let annotations = json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
        let patch = json!({"metadata": {"annotations": annotations}, "subjects": []});
        eventually("the binding exists", async || {
            server.merge_patch(&binding, &patch).await.0 == 200
        })
        .await;
        eventually("the path is forbidden", async || code_of(path).await == 403).await;
    }
    assert_eq!(code_of("/livez").await, 200);
}

/// Returns the suite that a client without TLS 1.3 gets, if it can connect.
async fn tls12_suite_of(server: &Server) -> Option<CipherSuite> {
    let ca = CertificateDer::from_pem_slice(server.pki.ca_pem().as_bytes()).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let tcp = tokio::net::TcpStream::connect(server.addr()).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let tls = connector
        .connect("localhost".try_into().unwrap(), tcp)
        .await
        .ok()?;
    Some(tls.get_ref().1.negotiated_cipher_suite()?.suite())
}

#[tokio::test]
async fn tls12_can_be_restricted_or_turned_off() {
    for allowed in [
        Some(cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
        None,
    ] {
        let settings = SecuritySettings {
            tls12_suites: Some(Vec::from_iter(allowed)),
            ..SecuritySettings::default()
        };
        let server = Server::start_with_security(&LocalKv::new(), settings).await;
        assert_eq!(
            tls12_suite_of(&server).await,
            allowed.map(|suite| suite.suite())
        );
        assert_eq!(server.get("/version").await.0, 200);
    }
}
