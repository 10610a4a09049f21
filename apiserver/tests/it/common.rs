//! Test fixture: an API server with an in-memory store on an ephemeral port, a test CA, and small
//! REST and gRPC clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{HeaderMap, Method, Request};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_apiserver::{ApiConfig, ApiHandle, ApiServer, StaticToken, TlsConfig};
use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term, limits};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use kontiki_tree::Value;
use kontiki_wait::in_time;
use kontiki_wait::until_ok;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;

use crate::activity::Activity;

/// Bearer token of the user `admin`, a member of `system:masters`.
pub(crate) const ADMIN_TOKEN: &str = "admintoken";
/// Bearer token of the user `bob`, who has no permissions.
pub(crate) const BOB_TOKEN: &str = "bobtoken";

/// The CA of a test cluster.
pub(crate) struct Pki {
    ca: CertifiedIssuer<'static, KeyPair>,
}

impl Pki {
    pub(crate) fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "test-ca");
        Self {
            ca: CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap(),
        }
    }

    pub(crate) fn ca_pem(&self) -> String {
        self.ca.pem()
    }

    /// Issues a certificate for a user and its groups. Returns the certificate and its private key
    /// as PEM.
    pub(crate) fn issue(&self, common_name: &str, groups: &[&str]) -> (String, String) {
        let mut params =
            CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        for group in groups {
            params
                .distinguished_name
                .push(DnType::OrganizationName, *group);
        }
        self.sign(&params)
    }

    /// Like [`Self::issue`], for any subject.
    pub(crate) fn sign(&self, params: &CertificateParams) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let cert = params.signed_by(&key, &self.ca).unwrap();
        (cert.pem(), key.serialize_pem())
    }
}

/// A running API server.
pub(crate) struct Server {
    pub(crate) handle: ApiHandle,
    pub(crate) kv: LocalKv,
    pub(crate) pki: Pki,
    pub(crate) activity: Arc<Activity>,
}

impl Server {
    /// Starts a server and waits until it is ready and has created its bootstrap objects.
    pub(crate) async fn start() -> Self {
        let pki = Pki::new();
        let kv = LocalKv::new();
        let config = config(&pki, &kv);
        Self::start_with(pki, kv, config).await
    }

    /// Starts a server without waiting for it.
    pub(crate) async fn spawn(pki: Pki, kv: LocalKv, mut config: ApiConfig) -> Self {
        let activity = Arc::new(Activity::new(config.env));
        config.env = activity.clone();
        let handle = ApiServer::start(config).await.unwrap();
        Self {
            handle,
            kv,
            pki,
            activity,
        }
    }

    /// Like [`Self::start`], but with the given configuration.
    pub(crate) async fn start_with(pki: Pki, kv: LocalKv, config: ApiConfig) -> Self {
        let server = Self::spawn(pki, kv, config).await;
        for path in [
            "/readyz",
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes",
        ] {
            server.wait_for_object(path, |code, _| code == 200).await;
        }
        // Some tests count revisions.
        server.activity.wait_until_idle().await;
        server
    }

    /// Polls `path` until the status code and object satisfy `condition`, and returns the object.
    pub(crate) async fn wait_for_object(
        &self,
        path: &str,
        condition: impl Fn(u16, &Value) -> bool,
    ) -> Value {
        until_ok(path, async || {
            let (code, object) = self.get(path).await;
            if condition(code, &object) {
                Ok(object)
            } else {
                Err((code, object))
            }
        })
        .await
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.handle.addr()
    }

    /// Returns a TLS connector that trusts the test CA. `identity` is a client certificate and its
    /// key.
    pub(crate) fn tls_connector(
        &self,
        alpn: &[u8],
        identity: Option<(String, String)>,
    ) -> tokio_rustls::TlsConnector {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.pki.ca_pem().as_bytes()).unwrap())
            .unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let builder = builder.with_root_certificates(roots);
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let cert = CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
                builder
                    .with_client_auth_cert(
                        vec![cert],
                        PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
                    )
                    .unwrap()
            }
        };
        config.alpn_protocols = vec![alpn.to_vec()];
        tokio_rustls::TlsConnector::from(Arc::new(config))
    }

    /// Sends a request over HTTP/2 and returns the response without reading its body.
    pub(crate) async fn send_streaming(
        &self,
        request: Request<Full<Bytes>>,
        identity: Option<(String, String)>,
    ) -> http::Response<hyper::body::Incoming> {
        let tcp = TcpStream::connect(self.addr()).await.unwrap();
        let tls = self
            .tls_connector(b"h2", identity)
            .connect(ServerName::try_from("localhost").unwrap(), tcp)
            .await
            .unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls))
                .await
                .unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        sender.send_request(request).await.unwrap()
    }

    /// Sends a request and returns the status code, headers and body of the response.
    ///
    /// The request uses the admin token unless `headers` contains `authorization`. Headers with an
    /// empty value are omitted.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> (u16, HeaderMap, Bytes) {
        let uri = format!("https://localhost:{}{path}", self.addr().port());
        let mut request = Request::builder().method(method).uri(uri);
        if !headers.iter().any(|(k, _)| *k == "authorization") {
            request = request.header("authorization", format!("Bearer {ADMIN_TOKEN}"));
        }
        for (key, value) in headers.iter().filter(|(_, v)| !v.is_empty()) {
            request = request.header(*key, *value);
        }
        let response = self
            .send_streaming(request.body(Full::new(body.into())).unwrap(), None)
            .await;
        let (parts, body) = response.into_parts();
        (
            parts.status.as_u16(),
            parts.headers,
            body.collect().await.unwrap().to_bytes(),
        )
    }

    async fn send_json(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: impl Into<Bytes>,
    ) -> (u16, Value) {
        let (code, _, bytes) = self
            .send(method, path, &[("content-type", content_type)], body)
            .await;
        (
            code,
            serde_json::from_slice(&bytes)
                .unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into()),
        )
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, Value) {
        self.send_json(Method::GET, path, "", "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        self.send_json(Method::POST, path, "application/json", body.to_string())
            .await
    }

    pub(crate) async fn put(&self, path: &str, body: &Value) -> (u16, Value) {
        self.send_json(Method::PUT, path, "application/json", body.to_string())
            .await
    }

    pub(crate) async fn merge_patch(&self, path: &str, body: &Value) -> (u16, Value) {
        self.send_json(
            Method::PATCH,
            path,
            "application/merge-patch+json",
            body.to_string(),
        )
        .await
    }

    pub(crate) async fn patch(&self, path: &str, content_type: &str, body: &Value) -> (u16, Value) {
        self.send_json(Method::PATCH, path, content_type, body.to_string())
            .await
    }

    pub(crate) async fn delete(&self, path: &str, body: &Value) -> (u16, Value) {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.send_json(Method::DELETE, path, "application/json", body)
            .await
    }

    /// Starts a REST watch as the administrator.
    pub(crate) async fn watch(&self, path: &str) -> WatchReader {
        let uri = format!("https://localhost:{}{path}", self.addr().port());
        let request = Request::get(uri)
            .header("authorization", format!("Bearer {ADMIN_TOKEN}"))
            .body(Full::default())
            .unwrap();
        WatchReader::new(self.send_streaming(request, None).await)
    }

    pub(crate) async fn grpc_channel(
        &self,
        identity: Option<(String, String)>,
    ) -> tonic::transport::Channel {
        let mut tls = tonic::transport::ClientTlsConfig::new()
            .ca_certificate(tonic::transport::Certificate::from_pem(self.pki.ca_pem()))
            .domain_name("localhost");
        if let Some((cert, key)) = identity {
            tls = tls.identity(tonic::transport::Identity::from_pem(cert, key));
        }
        let endpoint = tonic::transport::Endpoint::from_shared(format!(
            "https://127.0.0.1:{}",
            self.addr().port()
        ))
        .unwrap();
        endpoint.tls_config(tls).unwrap().connect().await.unwrap()
    }

    /// Issues a client certificate and key for a member of `system:masters`.
    pub(crate) fn admin_identity(&self) -> Option<(String, String)> {
        Some(self.pki.issue("admin", &["system:masters"]))
    }
}

/// Reads the newline-delimited JSON events of a REST watch.
pub(crate) struct WatchReader {
    pub(crate) code: u16,
    body: hyper::body::Incoming,
    buffer: Vec<u8>,
}

impl WatchReader {
    pub(crate) fn new(response: http::Response<hyper::body::Incoming>) -> Self {
        Self {
            code: response.status().as_u16(),
            body: response.into_body(),
            buffer: Vec::new(),
        }
    }

    /// Returns the next event, or `None` at the end of the stream.
    pub(crate) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = in_time("a watch event arrives", self.body.frame()).await?;
            if let Ok(data) = frame.unwrap().into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }

    /// Returns the type, object name and resourceVersion of the next event.
    pub(crate) async fn next_event(&mut self) -> (String, String, i64) {
        let event = self
            .next()
            .await
            .expect("the watch ended before the expected event");
        let as_string = |v: &Value| v.as_str().unwrap_or_default().to_owned();
        let meta = &event["object"]["metadata"];
        (
            as_string(&event["type"]),
            as_string(&meta["name"]),
            as_string(&meta["resourceVersion"]).parse().unwrap_or(0),
        )
    }
}

/// Returns the default test configuration for a server that uses the in-memory store `kv`.
pub(crate) fn config(pki: &Pki, kv: &LocalKv) -> ApiConfig {
    let (cert, key) = pki.issue("kontiki-apiserver", &[]);
    let token = |token: &str, user: &str, group: &str| {
        let token = token.into();
        let user = user.into();
        let groups = vec![group.into()];
        StaticToken {
            token,
            user,
            uid: String::new(),
            groups,
        }
    };
    ApiConfig {
        kv: Arc::new(kv.clone()),
        env: Arc::new(SystemEnv::new()),
        listen: "127.0.0.1:0".parse().unwrap(),
        tls: TlsConfig {
            cert_pem: cert.into_bytes(),
            key_pem: key.into_bytes(),
            client_ca_pem: pki.ca_pem().into_bytes(),
        },
        node_client: None,
        service_network: kontiki_apiserver::ServiceNetwork::default().known(),
        node_ports: Default::default(),
        advertise: Vec::new(),
        tokens: vec![
            token(ADMIN_TOKEN, "admin", "system:masters"),
            token(BOB_TOKEN, "bob", "devs"),
        ],
        issuers: Vec::new(),
        security: Default::default(),
        history: None,
        extra_routes: None,
        extra_metrics: None,
        extra_checks: Vec::new(),
        client_memory: Default::default(),
        server_name: "test".into(),
    }
}

/// Returns the resourceVersion of an object or a list, or 0 if it has none.
pub(crate) fn rv(value: &Value) -> i64 {
    value["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|t| t.parse().ok())
        .unwrap_or(0)
}

/// A store that limits the number of operations per transaction, as etcd does. It also records the
/// size in bytes of the largest range response.
#[derive(Clone)]
pub(crate) struct EtcdLikeKv {
    kv: LocalKv,
    pub(crate) max_range_bytes: Arc<AtomicUsize>,
    /// How many keys beyond their limit reads have counted.
    pub(crate) counted_keys: Arc<AtomicUsize>,
}

impl EtcdLikeKv {
    pub(crate) fn new(kv: &LocalKv) -> Self {
        Self {
            kv: kv.clone(),
            max_range_bytes: Arc::default(),
            counted_keys: Arc::default(),
        }
    }
}

impl Kv for EtcdLikeKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move {
            let response = self.range_page(req).await?;
            if response.more {
                let beyond = usize::try_from(response.count).unwrap() - response.kvs.len();
                self.counted_keys.fetch_add(beyond, Ordering::Relaxed);
            }
            Ok(response)
        })
    }

    fn range_page(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move {
            let response = self.kv.range(req).await?;
            self.max_range_bytes.fetch_max(
                response.kvs.iter().map(|kv| kv.value.len()).sum(),
                Ordering::Relaxed,
            );
            Ok(response)
        })
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        let max_ops = [txn.compare.len(), txn.success.len(), txn.failure.len()]
            .into_iter()
            .max();
        if max_ops > Some(limits::MAX_TXN_OPS) {
            Box::pin(async { Err(KvError::TooManyOps) })
        } else {
            self.kv.txn(txn, fence)
        }
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.kv.grant(seconds)
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.kv.watch(req)
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.kv.compact(revision)
    }

    fn status(&self) -> KvStatus {
        self.kv.status()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.kv.status_changed(seen)
    }
}
