//! An HTTP/2 client for REST and gRPC, which can leave a response with the server.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::common::Server;
use crate::grpc_operation::EncodedCall;

/// HTTP/2 stream windows: how much of a response the server can send before it is read.
pub(crate) const SMALL_WINDOW: u32 = 1 << 10;
pub(crate) const LARGE_WINDOW: u32 = 1 << 20;

#[derive(Clone, Default)]
pub(crate) struct Request {
    pub(crate) method: &'static str,
    pub(crate) path: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Bytes,
    /// What else distinguishes the request, for reports.
    pub(crate) note: String,
    /// Whether the request is invalid, or needs a node.
    pub(crate) may_fail: bool,
}

impl Request {
    pub(crate) fn get(path: &str) -> Self {
        Self {
            method: "GET",
            path: path.into(),
            ..Self::default()
        }
    }

    pub(crate) fn rest(
        method: &'static str,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> Self {
        let headers = vec![("content-type", content_type.into())];
        Self {
            method,
            headers,
            body: body.into(),
            ..Self::get(path)
        }
    }

    pub(crate) fn grpc((path, message): EncodedCall) -> Self {
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        Self::rest("POST", &path, "application/grpc", body)
    }

    pub(crate) fn with(&self, name: &'static str, value: &str) -> Self {
        let mut request = self.clone().noted(value);
        request.headers.push((name, value.into()));
        request
    }

    pub(crate) fn noted(mut self, note: &str) -> Self {
        self.note += &format!(", {note:.40}");
        self
    }

    pub(crate) fn may_fail(self) -> Self {
        Self {
            may_fail: true,
            ..self
        }
    }

    pub(crate) fn is_watch(&self) -> bool {
        ["watch=true", "/Watch", "/Survey"]
            .iter()
            .any(|part| self.path.contains(part))
    }

    pub(crate) fn label(&self) -> String {
        format!("{} {:.130}{}", self.method, self.path, self.note)
    }
}

pub(crate) type Response = http::Response<Incoming>;

/// Returns the code of a REST or gRPC error, with gRPC's message.
pub(crate) fn failure(response: &Response) -> Option<String> {
    match tonic::Status::from_header_map(response.headers()) {
        Some(status) => Some(format!("{:?}: {:.200}", status.code(), status.message())),
        None => (!response.status().is_success()).then(|| response.status().to_string()),
    }
}

#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) addr: SocketAddr,
    pub(crate) ca_pem: String,
}

impl Endpoint {
    pub(crate) fn of(server: &Server) -> Self {
        Self {
            addr: server.addr(),
            ca_pem: server.pki.ca_pem(),
        }
    }

    /// An empty token is anonymous.
    pub(crate) async fn connect(
        &self,
        token: &'static str,
        window: u32,
    ) -> Result<Client, axum::BoxError> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca_pem.as_bytes())?)?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?;
        let mut config = config.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let tcp = tokio::net::TcpStream::connect(self.addr).await?;
        tcp.set_nodelay(true)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let tls = connector.connect(self.addr.ip().into(), tcp).await?;
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .initial_stream_window_size(window)
            .initial_connection_window_size(1 << 30);
        let (sender, connection) = builder.handshake(TokioIo::new(tls)).await?;
        tokio::spawn(connection);
        Ok(Client { sender, token })
    }
}

#[derive(Clone)]
pub(crate) struct Client {
    sender: SendRequest<Full<Bytes>>,
    token: &'static str,
}

impl Client {
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    pub(crate) async fn send(&self, request: &Request) -> hyper::Result<Response> {
        let mut builder = http::Request::builder()
            .method(request.method)
            .uri(format!("https://localhost{}", request.path));
        if !self.token.is_empty() {
            builder = builder.header("authorization", format!("Bearer {}", self.token));
        }
        for (name, value) in &request.headers {
            builder = builder.header(*name, value);
        }
        self.sender
            .clone()
            .send_request(builder.body(request.body.clone().into()).unwrap())
            .await
    }

    /// Returns the object of a successful REST response, or else its Status.
    pub(crate) async fn call(&self, request: &Request) -> Result<Value, Value> {
        let response = self.send(request).await.unwrap();
        let is_success = response.status().is_success();
        let body = serde_json::from_slice(&response.collect().await.unwrap().to_bytes())
            .unwrap_or_default();
        if is_success { Ok(body) } else { Err(body) }
    }

    pub(crate) async fn create(&self, path: &str, object: &Value) -> Result<Value, Value> {
        self.call(&Request::rest(
            "POST",
            path,
            "application/json",
            object.to_string(),
        ))
        .await
    }

    pub(crate) async fn wait_until_readable(&self, path: &str) {
        eventually(path, async || self.call(&Request::get(path)).await.is_ok()).await;
    }

    /// Gives a user a ClusterRole in a namespace, or everywhere if that is empty.
    pub(crate) async fn bind(&self, user: &str, role: &str, namespace: &str) {
        let binding = json!({
            "metadata": {"generateName": "test-"},
            "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": user}],
        });
        let collection = match namespace {
            "" => "clusterrolebindings".to_owned(),
            _ => format!("namespaces/{namespace}/rolebindings"),
        };
        self.create(
            &format!("/apis/rbac.authorization.k8s.io/v1/{collection}"),
            &binding,
        )
        .await
        .unwrap();
    }
}
