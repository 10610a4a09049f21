//! A mock HTTPS server on loopback that plays webhooks, aggregated API servers and OIDC providers.
//! It records requests and counts connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use kontiki_base::kv::PutReq;
use kontiki_mvcc::Command;
use kontiki_tree::{Value, json};
use kontiki_wait::let_time_pass;
use parking_lot::Mutex;
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use tokio::net::TcpListener;

use crate::common::Server;

/// Computes the response to a request.
type Handler = dyn Fn(&Request<Bytes>) -> Response<Bytes> + Send + Sync;

/// A response with this extension is never sent.
#[derive(Clone)]
pub(crate) struct Hang;

/// A mock HTTPS server. It runs until the test ends.
pub(crate) struct MockServer {
    pub(crate) addr: SocketAddr,
    ca_pem: String,
    requests: Arc<Mutex<Vec<Value>>>,
    connections: Arc<AtomicUsize>,
}

impl MockServer {
    /// Starts a server that waits for `delay` before each response.
    pub(crate) async fn start(
        handler: impl Fn(&Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
        delay: Duration,
    ) -> Self {
        let names = ["localhost", "127.0.0.1", "outside.default.svc"].map(str::to_owned);
        let key = KeyPair::generate().unwrap();
        let cert = CertificateParams::new(names)
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let tls = tls
            .with_no_client_auth()
            .with_single_cert(
                vec![cert.der().clone()],
                PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
            )
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let connections = Arc::new(AtomicUsize::new(0));
        let handler: Arc<Handler> = Arc::new(handler);
        let request_log = requests.clone();
        let connection_counter = connections.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let handler = handler.clone();
                let request_log = request_log.clone();
                let connection_counter = connection_counter.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(socket).await else {
                        return;
                    };
                    let first_request = std::sync::Once::new();
                    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                        first_request
                            .call_once(|| _ = connection_counter.fetch_add(1, Ordering::SeqCst));
                        let handler = handler.clone();
                        let request_log = request_log.clone();
                        async move {
                            let (parts, body) = request.into_parts();
                            let request =
                                Request::from_parts(parts, body.collect().await?.to_bytes());
                            request_log
                                .lock()
                                .push(serde_json::from_slice(request.body()).unwrap_or_default());
                            let_time_pass(delay).await;
                            let response = handler(&request);
                            if response.extensions().get::<Hang>().is_some() {
                                std::future::pending::<()>().await;
                            }
                            Ok::<_, hyper::Error>(response.map(Full::new))
                        }
                    });
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self {
            addr,
            ca_pem: cert.pem(),
            requests,
            connections,
        }
    }

    /// Starts an admission webhook. `handler` maps the `request` of an AdmissionReview to its
    /// `response`; the `uid` is filled in automatically.
    pub(crate) async fn start_webhook(
        handler: impl Fn(&Value) -> Value + Send + Sync + 'static,
    ) -> Self {
        Self::start(
            move |request| {
                json_response(&review_response(
                    &serde_json::from_slice(request.body()).unwrap(),
                    &handler,
                ))
            },
            Duration::ZERO,
        )
        .await
    }

    /// Returns the `clientConfig` of a webhook that is served at `path` on this server.
    pub(crate) fn client_config(&self, path: &str) -> Value {
        json!({"url": format!("https://{}{path}", self.addr), "caBundle": self.ca_bundle()})
    }

    /// Returns the server's self-signed certificate as a base64 `caBundle`.
    pub(crate) fn ca_bundle(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(&self.ca_pem)
    }

    /// Makes this server the backend of the Service `default/outside`. The EndpointSlice is written
    /// directly to the store, because the API rejects loopback addresses.
    pub(crate) async fn expose_as_service(&self, server: &Server) {
        let service = json!({
            "metadata": { "name": "outside" },
            "spec": { "ports": [{ "name": "api", "port": 443 }] },
        });
        let (code, response) = server
            .post("/api/v1/namespaces/default/services", &service)
            .await;
        assert_eq!(code, 201, "{response}");
        add_service_endpoint(server, "outside-1", self.addr.port());
    }

    /// Returns the JSON bodies of the requests received since the previous call.
    pub(crate) fn take_requests(&self) -> Vec<Value> {
        std::mem::take(&mut self.requests.lock())
    }

    /// Returns the number of TLS connections that have carried a request. Probes send none.
    pub(crate) fn connection_count(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
}

/// Adds a loopback port as an endpoint of the Service `default/outside`, in the EndpointSlice `name`.
pub(crate) fn add_service_endpoint(server: &Server, name: &str, port: u16) {
    let labels = json!({"kubernetes.io/service-name": "outside"});
    let slice = json!({
        "kind": "EndpointSlice",
        "apiVersion": "discovery.k8s.io/v1",
        "metadata": { "name": name, "namespace": "default", "labels": labels },
        "addressType": "IPv4",
        "endpoints": [{ "addresses": ["127.0.0.1"], "conditions": { "ready": true } }],
        "ports": [{ "name": "api", "port": port, "protocol": "TCP" }],
    });
    let put = PutReq {
        key: format!("/registry/endpointslices/default/{name}").into(),
        value: slice.to_string().into(),
        ..PutReq::default()
    };
    server.kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
}

fn review_response(review: &Value, handler: &impl Fn(&Value) -> Value) -> Value {
    let mut response = handler(&review["request"]);
    response["uid"] = review["request"]["uid"].clone();
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
}

/// Builds an HTTP response with a JSON body.
pub(crate) fn json_response(value: &Value) -> Response<Bytes> {
    Response::builder()
        .header("content-type", "application/json")
        .body(value.to_string().into())
        .unwrap()
}

/// Builds an admission response that allows the request and applies a JSON patch.
pub(crate) fn patch_response(patch: &Value) -> Value {
    json!({
        "allowed": true,
        "patchType": "JSONPatch",
        "patch": base64::engine::general_purpose::STANDARD.encode(patch.to_string()),
    })
}
