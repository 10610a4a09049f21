//! Tests of the kubelet API over real TLS, with simulated pods.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_proto::env::SystemEnv;
use kontiki_wait::{eventually, until_ok};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::NodeAgent;
use crate::config::NodeConfig;
use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::testing::FakeServer;

/// The common name and organization of a client certificate.
type Identity = (&'static str, &'static str);
const SERVER: Identity = ("kontiki:server-1", "system:masters");
const NODE: Identity = ("system:node:n1", "system:nodes");
const OTHER_NODE: Identity = ("system:node:n2", "system:nodes");
const PROMETHEUS: Identity = ("prometheus", "system:monitoring");

struct TestCa {
    cert: rcgen::Certificate,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl TestCa {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let cert = params.self_signed(&key).unwrap();
        Self {
            cert,
            issuer: rcgen::Issuer::new(params, key),
        }
    }

    /// Returns a new certificate and its key, in PEM.
    fn issue(&self, (name, group): Identity) -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, group);
        (
            params.signed_by(&key, &self.issuer).unwrap().pem(),
            key.serialize_pem(),
        )
    }
}

/// The status code, content type and body of a response.
type Reply = (u16, String, String);

type BoxError = Box<dyn std::error::Error>;
type Stream = tokio_rustls::client::TlsStream<tokio::net::TcpStream>;

/// Opens a TLS connection to the agent's port.
async fn connect(
    port: u16,
    trusted_ca: &TestCa,
    client_auth: Option<(&TestCa, Identity)>,
) -> Result<Stream, BoxError> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted_ca.cert.der().clone())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let config = match client_auth {
        Some((issuer, identity)) => {
            let (cert, key) = issuer.issue(identity);
            builder.with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(cert.as_bytes())?],
                PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            )?
        }
        None => builder.with_no_client_auth(),
    };
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(connector
        .connect(ServerName::try_from("127.0.0.1")?, stream)
        .await?)
}

/// Sends a GET request over TLS. Fails if the handshake or the connection fails.
async fn get(
    port: u16,
    path: &str,
    trusted_ca: &TestCa,
    client_auth: Option<(&TestCa, Identity)>,
) -> Result<Reply, BoxError> {
    send_get(connect(port, trusted_ca, client_auth).await?, path, "").await
}

async fn send_get(tls: Stream, path: &str, token: &str) -> Result<Reply, BoxError> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(tls)).await?;
    tokio::spawn(connection);
    let request = http::Request::get(path)
        .header("Host", "node")
        .header("Authorization", format!("Bearer {token}"))
        .body(Empty::<Bytes>::new())?;
    let response = sender.send_request(request).await?;
    let status = response.status().as_u16();
    let content_type = response
        .headers()
        .get("content-type")
        .and_then(|t| t.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let body = response.collect().await?.to_bytes();
    Ok((
        status,
        content_type,
        String::from_utf8_lossy(&body).into_owned(),
    ))
}

fn node_config(
    url: String,
    runtime: Arc<HollowRuntime>,
    port: u16,
    ca: &TestCa,
    dir: &std::path::Path,
    env: Arc<dyn Env>,
) -> NodeConfig {
    let (cert, key) = ca.issue(NODE);
    let api = ApiConfig {
        endpoints: vec![url],
        ca_pem: ca.cert.pem().into(),
        cert_pem: cert.into(),
        key_pem: key.into(),
        transport: None,
    };
    NodeConfig {
        listen: Some(([127, 0, 0, 1], port).into()),
        cgroup_parent: "/k".into(),
        ..crate::testing::node_config(api, runtime, env, dir)
    }
}

/// An agent with a running pod `web`, and the port and CA needed to send it requests.
struct Fixture {
    port: u16,
    ca: TestCa,
    server: FakeServer,
    agent: tokio::task::JoinHandle<()>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        Self::with_config(|_| {}).await
    }

    async fn with_config(configure: impl FnOnce(&mut NodeConfig)) -> Self {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let runtime = Arc::new(HollowRuntime::new(
            Arc::clone(&env),
            HollowOptions::default(),
        ));
        let server = FakeServer::new("127.3.0.0/24");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let ca = TestCa::new();
        let dir = tempfile::tempdir().unwrap();
        // A socket that does not listen keeps others from getting the port, but lets the agent bind.
        let reservation = tokio::net::TcpSocket::new_v4().unwrap();
        reservation.set_reuseaddr(true).unwrap();
        reservation.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = reservation.local_addr().unwrap().port();
        let mut agent = node_config(url, Arc::clone(&runtime), port, &ca, dir.path(), env);
        configure(&mut agent);
        let agent =
            tokio::spawn(
                async move { NodeAgent::run(agent, std::future::pending()).await.unwrap() },
            );
        let pod = json!({
            "metadata": { "name": "web", "namespace": "d", "uid": "u" },
            "spec": { "containers": [{ "name": "c", "image": "x:1" }] },
        });
        let fixture = Self {
            port,
            ca,
            server,
            agent,
            _dir: dir,
        };
        fixture.run_pod("u", pod).await;
        fixture
    }

    /// Assigns a pod to the node and waits until it is running.
    async fn run_pod(&self, uid: &str, pod: serde_json::Value) {
        self.server
            .update_state(|s| _ = s.pods.insert(uid.into(), pod));
        eventually("the pod runs", async || {
            self.server.state().pods[uid]["status"]["phase"] == "Running"
        })
        .await;
    }

    async fn get_as(&self, identity: Identity, path: &str) -> Reply {
        get(self.port, path, &self.ca, Some((&self.ca, identity)))
            .await
            .unwrap()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.agent.abort();
    }
}

#[tokio::test]
async fn csi_proxy_is_restricted_to_servers() {
    use kontiki_proto::csi::controller_client::ControllerClient;
    let fixture = Fixture::new().await;
    for (identity, code, message) in [
        (OTHER_NODE, tonic::Code::PermissionDenied, "Forbidden"),
        (SERVER, tonic::Code::Unavailable, "invalid CSI driver name"),
    ] {
        let (cert, key) = fixture.ca.issue(identity);
        let endpoints = vec![format!("https://127.0.0.1:{}", fixture.port)];
        let api = ApiConfig {
            endpoints,
            ca_pem: fixture.ca.cert.pem().into(),
            cert_pem: cert.into(),
            key_pem: key.into(),
            ..Default::default()
        };
        let mut client = ControllerClient::new(
            kontiki_client::transport::build_channels(&api)
                .unwrap()
                .remove(0)
                .1,
        );
        let refused = client
            .delete_volume(kontiki_proto::csi::DeleteVolumeRequest::default())
            .await
            .unwrap_err();
        assert!(
            refused.code() == code && refused.message().contains(message),
            "{refused}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_identity_can_read_logs_pods_and_stats() {
    let fixture = Fixture::new().await;
    let get_path = async |path: &str| fixture.get_as(SERVER, path).await;
    let (status, _, text) = get_path("/containerLogs/d/web/c").await;
    assert_eq!(
        (status, text.trim_end()),
        (200, "hollow container c started")
    );
    let text = get_path("/containerLogs/d/web/c?timestamps=true&tailLines=1")
        .await
        .2;
    assert!(text.contains("Z hollow container c started"), "{text}");
    for (path, expected) in [
        ("/containerLogs/d/web/none", 404),
        ("/containerLogs/d/none/c", 404),
        ("/containerLogs/d/web/c?tailLines=x", 400),
        ("/containerLogs/d/web/c?previous=true", 400),
        ("/exec/d/web/c?command=sh", 400),
        ("/nowhere", 404),
        ("/healthz", 200),
    ] {
        assert_eq!(get_path(path).await.0, expected, "{path}");
    }
    let pods: serde_json::Value = serde_json::from_str(&get_path("/pods").await.2).unwrap();
    assert_eq!(pods["items"][0]["metadata"]["name"], "web");
    let running: serde_json::Value =
        serde_json::from_str(&get_path("/runningpods").await.2).unwrap();
    assert_eq!(running["items"][0]["metadata"]["name"], "web");
    let summary: serde_json::Value =
        serde_json::from_str(&get_path("/stats/summary").await.2).unwrap();
    assert_eq!(summary["pods"][0]["podRef"]["uid"], "u");
    assert!(
        summary["node"]["memory"]["rssBytes"].is_u64(),
        "upstream's clients dereference it: {summary}"
    );
    let endpoint = fixture.server.state().hellos[0].agent_address.clone();
    assert_eq!(endpoint, format!("127.0.0.1:{}", fixture.port));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_cluster_certificates_cannot_access_containers() {
    let fixture = Fixture::new().await;
    for identity in [NODE, OTHER_NODE, PROMETHEUS] {
        for path in [
            "/pods",
            "/containerLogs/d/web/c",
            "/exec/d/web/c?command=sh",
            "/attach/d/web/c",
            "/portForward/d/web",
            "/connect/d/web/80",
            "/nowhere",
        ] {
            let (status, _, text) = fixture.get_as(identity, path).await;
            assert_eq!(status, 403, "{identity:?} {path}");
            assert!(
                text.starts_with(&format!("Forbidden (user={}", identity.0)),
                "{text}"
            );
        }
        assert_eq!(
            fixture.get_as(identity, "/healthz").await.0,
            200,
            "{identity:?}"
        );
    }
    assert_eq!(
        (
            fixture.get_as(NODE, "/stats/summary").await.0,
            fixture.get_as(PROMETHEUS, "/stats/summary").await.0
        ),
        (403, 200)
    );
    let anonymous = get(fixture.port, "/healthz", &fixture.ca, None).await;
    assert_eq!(anonymous.unwrap().0, 401);
    let foreign_ca = TestCa::new();
    assert!(
        get(
            fixture.port,
            "/healthz",
            &fixture.ca,
            Some((&foreign_ca, SERVER))
        )
        .await
        .is_err(),
        "a certificate from another CA is rejected"
    );
}

/// Requests a TCP tunnel to a port of a pod. Returns the response head and the connection.
async fn upgrade_to_tcp(fixture: &Fixture, path: &str) -> (String, Stream) {
    let mut stream = connect(fixture.port, &fixture.ca, Some((&fixture.ca, SERVER)))
        .await
        .unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    (String::from_utf8(head).unwrap(), stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_tunnels_to_a_pod_port() {
    let fixture = Fixture::new().await;
    let spec = json!({"hostNetwork": true, "containers": [{"name": "c", "image": "x:1"}]});
    fixture
        .run_pod(
            "h",
            json!({"metadata": {"name": "host", "namespace": "d", "uid": "h"}, "spec": spec}),
        )
        .await;
    let pod = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = pod.local_addr().unwrap().port();
    let echo = tokio::spawn(async move {
        let (mut client, _) = pod.accept().await.unwrap();
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        client
            .write_all(format!("heard {received}").as_bytes())
            .await
            .unwrap();
    });
    let (head, mut stream) = upgrade_to_tcp(&fixture, &format!("/connect/d/host/{port}")).await;
    assert!(
        head.starts_with("HTTP/1.1 101 ") && head.to_ascii_lowercase().contains("upgrade: tcp\r\n"),
        "{head}"
    );
    stream.write_all(b"hello").await.unwrap();
    // The response must still arrive after a half-close.
    stream.shutdown().await.unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await.unwrap();
    assert_eq!(reply, "heard hello");
    echo.await.unwrap();
    // The socket is bound but not listening, so connections are refused and no other process can
    // take the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = closed.local_addr().unwrap().port();
    for (path, code) in [
        (format!("/connect/d/host/{port}"), 502),
        ("/connect/d/none/80".into(), 404),
        ("/connect/d/web/80".into(), 501),
        ("/connect/d/host/0".into(), 400),
    ] {
        let (head, _) = upgrade_to_tcp(&fixture, &path).await;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {code} ")),
            "{path}: {head}"
        );
    }
    assert_eq!(
        fixture.get_as(SERVER, "/connect/d/host/80").await.0,
        400,
        "without an upgrade"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_endpoints_expose_kubelet_series() {
    let fixture = Fixture::new().await;
    let containers = r#"container_cpu_usage_seconds_total{container="c",namespace="d",pod="web""#;
    let table: [(&str, &[&str]); 3] = [
        (
            "/metrics",
            &[
                containers,
                "kubelet_running_pods 1.0",
                "kubelet_node_name{node=\"n1\"} 1",
            ],
        ),
        (
            "/metrics/resource",
            &[
                containers,
                "node_memory_working_set_bytes ",
                "node_cpu_usage_seconds_total ",
                "resource_scrape_error 0.0",
            ],
        ),
        (
            "/metrics/cadvisor",
            &[
                containers,
                "container_memory_working_set_bytes{",
                "image=\"x:1\"",
                "container_spec_cpu_shares{",
            ],
        ),
    ];
    for (path, expected) in table {
        let (status, content_type, text) = fixture.get_as(PROMETHEUS, path).await;
        assert_eq!(
            (status, content_type.as_str()),
            (200, "text/plain; version=0.0.4; charset=utf-8"),
            "{path}"
        );
        for series in expected {
            assert!(text.contains(series), "{path}: {series}: {text}");
        }
    }
}

impl Fixture {
    async fn wait_for_container_state(
        &self,
        uid: &str,
        predicate: impl Fn(&serde_json::Value) -> bool,
    ) {
        until_ok("the container reaches a state", async || {
            let status = self.server.state().pods[uid]["status"].clone();
            predicate(&status["containerStatuses"][0]["state"])
                .then_some(())
                .ok_or(status)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_private_image_is_refused_to_a_pod_without_its_secret() {
    use base64::Engine as _;
    let fixture = Fixture::new().await;
    let config =
        json!({"auths": {"registry.example.com": {"username": "u", "password": "p"}}}).to_string();
    let data =
        json!({".dockerconfigjson": base64::engine::general_purpose::STANDARD.encode(config)});
    fixture.server.state().objects.insert(
        "secrets/a/pull".into(),
        json!({"metadata": {"namespace": "a", "name": "pull"}, "data": data}),
    );
    let pod = |name: &str, namespace: &str, policy: &str| {
        let container =
            json!({"name": "c", "image": "registry.example.com/app:1", "imagePullPolicy": policy});
        let spec = json!({"imagePullSecrets": [{"name": "pull"}], "containers": [container]});
        json!({"metadata": {"name": name, "namespace": namespace, "uid": name}, "spec": spec})
    };
    fixture
        .run_pod("owner", pod("owner", "a", "IfNotPresent"))
        .await;
    fixture
        .run_pod("sibling", pod("sibling", "a", "Never"))
        .await;
    fixture.server.update_state(|s| {
        _ = s
            .pods
            .insert("stranger".into(), pod("stranger", "b", "Never"))
    });
    fixture
        .wait_for_container_state("stranger", |state| {
            state["waiting"]["reason"] == "ErrImageNeverPull"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_the_raft_port_as_host_port_waits_and_gets_an_event() {
    let fixture = Fixture::new().await;
    let container =
        json!({"name": "c", "image": "x:1", "ports": [{"containerPort": 80, "hostPort": 2380}]});
    let pod = json!({
        "metadata": { "name": "p", "namespace": "d", "uid": "p" },
        "spec": { "containers": [container] },
    });
    fixture
        .server
        .update_state(|s| _ = s.pods.insert("p".into(), pod));
    fixture
        .wait_for_container_state("p", |state| {
            state["waiting"].is_object()
                && fixture
                    .server
                    .state()
                    .events
                    .iter()
                    .any(|event| event.contains("FailedCreatePodSandBox"))
        })
        .await;
}

#[tokio::test]
async fn bearer_tokens_are_authorized_by_node_subresource() {
    let fixture = Fixture::new().await;
    fixture.server.update_state(|state| {
        state.tokens = vec!["scraper", "reader"];
        state.grants = vec![
            "scraper get nodes/metrics n1",
            "scraper get nodes/pods n1",
            "reader get nodes/proxy n1",
        ];
    });
    let table = [
        ("scraper", "/metrics/cadvisor", 200),
        ("scraper", "/pods", 200),
        ("scraper", "/stats/summary", 403),
        ("scraper", "/configz", 403),
        ("scraper", "/containerLogs/d/web/c", 403),
        ("reader", "/configz", 200),
        ("reader", "/containerLogs/d/web/c", 200),
        ("reader", "/metrics", 403),
        ("reader", "/logs/", 403),
        ("reader", "/exec/d/web/c?command=sh", 403),
        ("expired", "/healthz", 401),
    ];
    let mut reviews = Vec::new();
    for _ in 0..2 {
        for (token, path, status) in table {
            let tls = connect(fixture.port, &fixture.ca, None).await.unwrap();
            let reply = send_get(tls, path, token).await.unwrap();
            assert_eq!(reply.0, status, "{token} {path}: {}", reply.2);
        }
        reviews.push(fixture.server.state().reviews);
    }
    assert_eq!(fixture.get_as(SERVER, "/stats/summary").await.0, 200);
    assert_eq!(
        reviews,
        [fixture.server.state().reviews; 2],
        "results are cached, and servers need no review"
    );
}

#[tokio::test]
async fn certificate_from_the_node_ca_is_always_reviewed() {
    let node_ca = TestCa::new();
    let fixture = Fixture::with_config(|config| {
        let (cert, key) = node_ca.issue(NODE);
        config.api.cert_pem = (cert + &node_ca.cert.pem()).into();
        config.api.key_pem = key.into();
    })
    .await;
    fixture.server.state().grants = vec!["jane get nodes/stats n1"];
    for (issuer, identity, status) in [
        (&node_ca, ("jane", "devs"), 200),
        (&node_ca, SERVER, 403),
        (&fixture.ca, SERVER, 200),
    ] {
        let reply = get(
            fixture.port,
            "/stats/summary",
            &node_ca,
            Some((issuer, identity)),
        )
        .await;
        assert_eq!(reply.unwrap().0, status, "{identity:?}");
    }
}

#[tokio::test]
async fn settings_reach_the_node_object_and_configz() {
    let taint = json!({"key": "gpu", "effect": "NoSchedule"});
    let fixture = Fixture::with_config(|config| {
        config.policy.max_pods = Some(7);
        config.policy.eviction.hard = "nodefs.available<10%".parse().unwrap();
        config.policy.registration = crate::Registration {
            labels: [("disk".to_owned(), "ssd".to_owned())].into(),
            taints: vec![serde_json::from_value(taint.clone()).unwrap()],
            provider_id: Some("cloud://1".into()),
            external_ips: vec![[203, 0, 113, 7].into()],
            has_external_cloud_provider: false,
        };
    })
    .await;
    let node: serde_json::Value =
        serde_json::from_slice(&fixture.server.state().hellos[0].node_json).unwrap();
    assert_eq!(node["metadata"]["labels"]["disk"], "ssd");
    assert_eq!(
        node["spec"],
        json!({"providerID": "cloud://1", "taints": [taint]})
    );
    assert_eq!(node["status"]["allocatable"]["pods"], "7");
    assert_eq!(
        node["status"]["addresses"][1],
        json!({"type": "ExternalIP", "address": "203.0.113.7"})
    );
    let configz: serde_json::Value =
        serde_json::from_str(&fixture.get_as(SERVER, "/configz").await.2).unwrap();
    assert_eq!(configz["kubeletconfig"]["maxPods"], 7);
    assert_eq!(
        configz["kubeletconfig"]["evictionHard"],
        json!({"nodefs.available": "10%"})
    );
}

#[tokio::test]
async fn probes_are_counted_until_their_pod_is_removed() {
    let fixture = Fixture::new().await;
    let probe = json!({"exec": {"command": ["true"]}, "periodSeconds": 1});
    let pod = json!({
        "metadata": {"name": "probed", "namespace": "d", "uid": "p"},
        "spec": {"containers": [{"name": "c", "image": "x:1", "readinessProbe": probe}]},
    });
    fixture.run_pod("p", pod).await;
    let series =
        r#"prober_probe_total{container="c",namespace="d",pod="probed",probe_type="Readiness""#;
    for is_present in [true, false] {
        eventually(
            &format!("the series is present: {is_present}"),
            async || {
                fixture
                    .get_as(SERVER, "/metrics/probes")
                    .await
                    .2
                    .contains(series)
                    == is_present
            },
        )
        .await;
        fixture
            .server
            .update_state(|state| drop(state.pods.remove("p")));
    }
    let text = fixture.get_as(SERVER, "/metrics").await.2;
    for name in [
        "kubelet_pod_start_duration_seconds_count",
        "kubelet_pleg_relist_duration_seconds_count",
        "kubelet_pod_worker_duration_seconds_count{operation_type=\"create\"}",
        "process_resident_memory_bytes",
    ] {
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        assert!(value.is_some_and(|value| value > 0.0), "{name}\n{text}");
    }
}
