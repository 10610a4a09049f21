//! Long-lived connections and credentials: certificates that expire, streams that stay idle, tokens
//! that outlive their signing key.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::{Method, Request};
use hyper::client::conn::http1;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_apiserver::ApiConfig;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_base::{BoxFuture, limits};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::revocation::client_key_id;
use kontiki_tree::json;
use kontiki_wait::eventually;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::sync::Notify;

use crate::common::{ADMIN_TOKEN, Pki, Server, config};
use crate::helpers::SECRETS;

const DAY_SECONDS: i64 = 86_400;

impl Server {
    /// Opens a reusable HTTP/2 connection. `identity` is a client certificate and its key.
    pub(crate) async fn connect(&self, identity: Option<(String, String)>) -> SendRequest<Body> {
        let tcp = tokio::net::TcpStream::connect(self.addr()).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let tls = self
            .tls_connector(b"h2", identity)
            .connect("localhost".try_into().unwrap(), tcp)
            .await
            .unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(tls))
            .await
            .unwrap();
        tokio::spawn(connection);
        sender
    }
}

/// An [`Env`] based on the system's, with a wall clock that the test can advance. The test can also
/// fire timers of 60 seconds or more early, and stop the monotonic clock.
pub(crate) struct TestClock {
    system: SystemEnv,
    offset_seconds: AtomicI64,
    stops_at: Mutex<Option<MonoTime>>,
    pub(crate) long_timers: Arc<Notify>,
}

impl TestClock {
    /// Lets the monotonic clock advance by at most `duration`. Timers still fire.
    pub(crate) fn stop_after(&self, duration: Duration) {
        let limit = self.now_mono().plus(duration);
        *self.stops_at.lock() = Some(limit);
    }

    pub(crate) fn resume(&self) {
        *self.stops_at.lock() = None;
    }
}

impl Env for TestClock {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.system.spawn(name, task)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let timer = self.system.sleep(duration);
        if duration < Duration::from_secs(60) {
            return timer;
        }
        let long_timers = self.long_timers.clone();
        Box::pin(async move {
            tokio::select! {
                () = timer => {}
                () = long_timers.notified() => {}
            }
        })
    }

    fn now_mono(&self) -> MonoTime {
        let now = self.system.now_mono();
        self.stops_at.lock().map_or(now, |limit| now.min(limit))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.system.now_wall().0 + self.offset_seconds.load(Ordering::Relaxed) * 1_000)
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}

pub(crate) async fn start_with_clock() -> (Server, Arc<TestClock>) {
    let clock = Arc::new(TestClock {
        system: SystemEnv::new(),
        offset_seconds: AtomicI64::new(0),
        stops_at: Mutex::default(),
        long_timers: Arc::default(),
    });
    let pki = Pki::new();
    let kv = LocalKv::new();
    let config = ApiConfig {
        env: clock.clone(),
        ..config(&pki, &kv)
    };
    (Server::start_with(pki, kv, config).await, clock)
}

async fn get_status(connection: &mut SendRequest<Body>, path: &str, token: Option<&str>) -> u16 {
    let mut request = Request::get(format!("https://localhost{path}"));
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    connection
        .send_request(request.body(Body::empty()).unwrap())
        .await
        .unwrap()
        .status()
        .as_u16()
}

#[tokio::test]
async fn expired_certificate_stops_working_on_an_open_connection() {
    let (server, clock) = start_with_clock().await;
    let mut connection = server.connect(server.admin_identity()).await;
    assert_eq!(get_status(&mut connection, SECRETS, None).await, 200);
    // The certificates of these tests expire in the year 4096.
    clock
        .offset_seconds
        .store(2_100 * 365 * DAY_SECONDS, Ordering::Relaxed);
    assert_eq!(get_status(&mut connection, SECRETS, None).await, 401);
    assert_eq!(
        get_status(&mut connection, "/version", None).await,
        401,
        "the caller must not become anonymous"
    );
    assert_eq!(
        get_status(&mut connection, SECRETS, Some(ADMIN_TOKEN)).await,
        200,
        "a bearer token still authenticates"
    );
    eventually(
        "the connection is closed, which ends all its watches",
        async || {
            clock.long_timers.notify_waiters();
            connection.is_closed()
        },
    )
    .await;
}

#[tokio::test]
async fn idle_grpc_streams_of_one_caller_do_not_starve_others() {
    const STREAMS: usize = limits::MAX_REQUESTS_IN_FLIGHT / 2;
    let server = Server::start().await;
    let callers = [
        None,
        Some(server.pki.issue("mallory", &[])),
        Some(server.pki.issue("system:node:n1", &["system:nodes"])),
    ];
    let mut still_open = Vec::new();
    for caller in callers {
        let mut connection = server.connect(caller).await;
        let idle_call = |_| {
            let request = Request::post("https://localhost/kontiki.api.v1.Resources/Get")
                .header("content-type", "application/grpc");
            connection.send_request(
                request
                    .body(Body::from_stream(futures::stream::pending::<
                        std::io::Result<Bytes>,
                    >()))
                    .unwrap(),
            )
        };
        let mut calls: FuturesUnordered<_> = (0..STREAMS).map(idle_call).collect();
        for _ in 0..STREAMS / 2 {
            let response = calls.next().await.unwrap().unwrap();
            assert_eq!(
                tonic::Code::from_bytes(response.headers()["grpc-status"].as_bytes()),
                tonic::Code::ResourceExhausted
            );
        }
        still_open.push((connection, calls));
    }
    for (name, groups) in [
        ("alice", &[][..]),
        ("system:node:n2", &["system:nodes"]),
        ("admin", &["system:masters"]),
    ] {
        let mut connection = server.connect(Some(server.pki.issue(name, groups))).await;
        assert_eq!(
            get_status(&mut connection, "/api", None).await,
            200,
            "{name}"
        );
    }
}

#[tokio::test]
async fn unprivileged_user_cannot_exhaust_the_request_body_budget() {
    const ANNOUNCED_BYTES: u32 = 3_000_000;
    let server = Server::start().await;
    let memory = server.handle.client_memory();
    memory.set_limits(kontiki_proto::memory::Limits::for_process(512 << 20));
    let mut connection = server.connect(Some(server.pki.issue("mallory", &[]))).await;
    let unfinished_call = |_| {
        let frame_header = Bytes::from([&[0][..], &ANNOUNCED_BYTES.to_be_bytes()].concat());
        let body = futures::stream::iter([Ok::<_, std::io::Error>(frame_header)])
            .chain(futures::stream::pending());
        let request = Request::post("https://localhost/kontiki.api.v1.Resources/Create")
            .header("content-type", "application/grpc");
        connection.send_request(request.body(Body::from_stream(body)).unwrap())
    };
    let _calls: Vec<_> = (0..40).map(unfinished_call).collect();
    // The streams of a connection arrive in order.
    assert_eq!(get_status(&mut connection, "/api", None).await, 200);
    eventually("memory is reserved for a message", async || {
        memory.usage().work > 0
    })
    .await;
    server
        .must_create(
            SECRETS,
            json!({"metadata": {"name": "large"}, "stringData": {"k": "v".repeat(100_000)}}),
        )
        .await;
    assert!(memory.usage().work < memory.limits().work);
}

#[tokio::test]
async fn grpc_call_without_a_message_times_out() {
    let (server, clock) = start_with_clock().await;
    let mut connection = server.connect(None).await;
    let request = Request::post("https://localhost/grpc.health.v1.Health/Check")
        .header("content-type", "application/grpc");
    let body = Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>());
    let call = tokio::spawn(connection.send_request(request.body(body).unwrap()));
    eventually("the call ends", async || {
        clock.long_timers.notify_waiters();
        call.is_finished()
    })
    .await;
    let response = call.await.unwrap().unwrap();
    let status = tonic::Status::from_header_map(response.headers()).unwrap();
    assert!(
        status.message().contains("message did not arrive"),
        "{status}"
    );
}

#[tokio::test]
async fn secret_token_outlives_the_rotation_of_signing_keys() {
    const NAMESPACE: &str = "/api/v1/namespaces/default";
    let (server, clock) = start_with_clock().await;
    server
        .must_create(
            &format!("{NAMESPACE}/serviceaccounts"),
            json!({"metadata": {"name": "robot"}}),
        )
        .await;
    server
        .must_create(
            &format!("{NAMESPACE}/configmaps"),
            json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": "pem"}}),
        )
        .await;
    let metadata =
        json!({"name": "ci", "annotations": {"kubernetes.io/service-account.name": "robot"}});
    server
        .must_create(
            SECRETS,
            json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"}),
        )
        .await;
    let secret = format!("{SECRETS}/ci");
    let data = async |key: &str| {
        server.get(&secret).await.1["data"][key]
            .as_str()
            .map(str::to_owned)
    };
    eventually("the Secret has a token", async || {
        data("token").await.is_some()
    })
    .await;
    let encoded = data("token").await.unwrap();

    for _ in 0..=limits::MAX_TOKEN_SIGNING_KEYS {
        clock
            .offset_seconds
            .fetch_add(31 * DAY_SECONDS, Ordering::Relaxed);
        // Signing a token creates the next signing key when one is due.
        server
            .must_create(
                &format!("{NAMESPACE}/serviceaccounts/robot/token"),
                json!({"spec": {}}),
            )
            .await;
    }
    // Make the token controller reconcile the Secret again.
    assert_eq!(
        server
            .merge_patch(&secret, &json!({"data": {"namespace": null}}))
            .await
            .0,
        200
    );
    eventually("the Secret is repaired", async || {
        data("namespace").await.is_some()
    })
    .await;
    assert_eq!(data("token").await.unwrap(), encoded);
    let bearer = format!(
        "Bearer {}",
        String::from_utf8(STANDARD.decode(encoded).unwrap()).unwrap()
    );
    assert_eq!(
        server
            .send(Method::GET, "/api", &[("authorization", &bearer)], "")
            .await
            .0,
        200
    );
}

#[tokio::test]
async fn http1_client_is_told_to_close_before_a_shutdown() {
    let (server, _clock) = start_with_clock().await;
    let connection_header = async || {
        let tcp = tokio::net::TcpStream::connect(server.addr()).await.unwrap();
        let connector = server.tls_connector(b"http/1.1", None);
        let tls = connector.connect("localhost".try_into().unwrap(), tcp);
        let stream = TokioIo::new(tls.await.unwrap());
        let (mut sender, connection) = http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = Request::get("/livez").body(Body::empty()).unwrap();
        let response = sender.send_request(request).await.unwrap();
        response.headers().get(http::header::CONNECTION).cloned()
    };
    assert_eq!(connection_header().await, None);
    server.handle.announce_shutdown();
    assert_eq!(connection_header().await.unwrap(), "close");
}

#[tokio::test]
async fn local_connection_is_authorized_as_its_certificate_and_closes_at_shutdown() {
    let server = Server::start().await;
    let connector = server.handle.local_connector();
    let connect = |groups: &[&str]| {
        let (cert_pem, _) = server.pki.issue("controller", groups);
        connector.connect(cert_pem.as_bytes()).unwrap()
    };
    let list = || Request::get(SECRETS).body(Body::empty()).unwrap();
    let admin = connect(&["system:masters"]);
    assert_eq!(admin.send(list()).await.unwrap().status(), 200);
    assert_eq!(connect(&[]).send(list()).await.unwrap().status(), 403);
    assert!(connector.connect(b"not a certificate").is_err());
    server.handle.shutdown().await;
    assert!(admin.send(list()).await.is_err());
}

#[tokio::test]
async fn local_watch_fails_when_its_key_is_revoked() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let config = config(&pki, &kv);
    let revoked_keys = config.security.revoked_keys.clone();
    let server = Server::start_with(pki, kv, config).await;
    let (cert_pem, _) = server.pki.issue("controller", &["system:masters"]);
    let connection = server.handle.local_connector().connect(cert_pem.as_bytes());
    let watch = Request::get(format!("{SECRETS}?watch=true")).body(Body::empty());
    let response = connection.unwrap().send(watch.unwrap()).await.unwrap();
    let mut events = response.into_body().into_data_stream();
    assert!(futures::poll!(events.next()).is_pending());

    let certificate = CertificateDer::from_pem_slice(cert_pem.as_bytes()).unwrap();
    revoked_keys.set([client_key_id(Some(&[certificate])).unwrap()].into());
    let event = tokio::time::timeout(Duration::from_secs(30), events.next()).await;
    let error = event.unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("revoked"), "{error}");
}
