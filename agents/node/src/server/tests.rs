//! The port over real TLS, with simulated pods behind it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;
use kontiki_proto::env::SystemEnv;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::testing::FakeServer;
use crate::{NodeAgent, NodeConfig};

/// Who asks: common name and organization of a certificate.
type Who = (&'static str, &'static str);
const SERVER: Who = ("kontiki:server-1", "system:masters");
const NODE: Who = ("system:node:n1", "system:nodes");
const OTHER_NODE: Who = ("system:node:n2", "system:nodes");
const PROMETHEUS: Who = ("prometheus", "system:monitoring");

struct Authority {
    cert: rcgen::Certificate,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let cert = params.self_signed(&key).unwrap();
        Self { cert, issuer: rcgen::Issuer::new(params, key) }
    }

    /// Certificate and key, PEM.
    fn issue(&self, (name, group): Who) -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.distinguished_name.push(rcgen::DnType::OrganizationName, group);
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }
}

/// Status, type and body.
type Reply = (u16, String, String);

type Failure = Box<dyn std::error::Error>;
type Stream = tokio_rustls::client::TlsStream<tokio::net::TcpStream>;

/// A connection to the agent's port.
async fn connect(port: u16, trusted: &Authority, own: Option<(&Authority, Who)>) -> Result<Stream, Failure> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted.cert.der().clone())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?.with_root_certificates(roots);
    let config = match own {
        Some((own, who)) => {
            let (cert, key) = own.issue(who);
            builder.with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(cert.as_bytes())?],
                PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            )?
        }
        None => builder.with_no_client_auth(),
    };
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    Ok(connector.connect(ServerName::try_from("127.0.0.1")?, stream).await?)
}

/// GET over TLS. `Err` if the handshake or the connection failed.
async fn get(port: u16, path: &str, trusted: &Authority, own: Option<(&Authority, Who)>) -> Result<Reply, Failure> {
    let tls = connect(port, trusted, own).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(tls)).await?;
    tokio::spawn(connection);
    let request = http::Request::get(path).header("Host", "node").body(Empty::<Bytes>::new())?;
    let answer = sender.send_request(request).await?;
    let status = answer.status().as_u16();
    let kind = answer.headers().get("content-type").and_then(|t| t.to_str().ok()).unwrap_or_default().to_owned();
    let body = answer.collect().await?.to_bytes();
    Ok((status, kind, String::from_utf8_lossy(&body).into_owned()))
}

fn config(
    url: String,
    runtime: Arc<HollowRuntime>,
    port: u16,
    authority: &Authority,
    dir: &std::path::Path,
    env: Arc<dyn Env>,
) -> NodeConfig {
    let (cert, key) = authority.issue(NODE);
    NodeConfig {
        name: "n1".into(),
        api: ApiConfig {
            endpoints: vec![url],
            ca_pem: authority.cert.pem().into(),
            cert_pem: cert.into(),
            key_pem: key.into(),
            transport: None,
        },
        runtime,
        listen: Some(([127, 0, 0, 1], port).into()),
        node_ip: [127, 0, 0, 1].into(),
        data_dir: dir.to_owned(),
        log_dir: dir.join("pods"),
        cgroup_parent: "/k".into(),
        cluster_cidr: "10.3.0.0/16".into(),
        service_cidr: "10.96.0.0/16".into(),
        cluster_dns: None,
        labels: Default::default(),
        capacity: None,
        policy: Default::default(),
        env,
    }
}

/// An agent with a pod `web` that runs, and what is needed to ask it.
struct Rig {
    port: u16,
    authority: Authority,
    server: FakeServer,
    agent: tokio::task::JoinHandle<()>,
    _dir: tempfile::TempDir,
}

impl Rig {
    async fn new() -> Self {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let runtime = Arc::new(HollowRuntime::new(Arc::clone(&env), HollowOptions::default()));
        let server = FakeServer::new("127.3.0.0/24");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let authority = Authority::new();
        let dir = tempfile::tempdir().unwrap();
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let agent = config(url, Arc::clone(&runtime), port, &authority, dir.path(), env);
        let agent = tokio::spawn(async move { NodeAgent::run(agent, std::future::pending()).await.unwrap() });
        let pod =
            json!({"metadata": {"name": "web", "namespace": "d", "uid": "u"}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
        let rig = Self { port, authority, server, agent, _dir: dir };
        rig.run("u", pod).await;
        rig
    }

    /// Has a pod run.
    async fn run(&self, uid: &str, pod: serde_json::Value) {
        self.server.change(|s| _ = s.pods.insert(uid.into(), pod));
        for attempt in 0.. {
            if self.server.state().pods[uid]["status"]["phase"] == "Running" {
                break;
            }
            assert!(attempt < 500, "it does not run");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn ask(&self, who: Who, path: &str) -> Reply {
        get(self.port, path, &self.authority, Some((&self.authority, who))).await.unwrap()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.agent.abort();
    }
}

#[tokio::test]
async fn only_servers_reach_the_controllers_of_drivers() {
    use kontiki_proto::csi::controller_client::ControllerClient;
    let rig = Rig::new().await;
    for (who, code, said) in
        [(OTHER_NODE, tonic::Code::PermissionDenied, "Forbidden"), (SERVER, tonic::Code::Unavailable, "no driver's name")]
    {
        let ((cert, key), endpoints) = (rig.authority.issue(who), vec![format!("https://127.0.0.1:{}", rig.port)]);
        let api = ApiConfig {
            endpoints,
            ca_pem: rig.authority.cert.pem().into(),
            cert_pem: cert.into(),
            key_pem: key.into(),
            ..Default::default()
        };
        let mut client = ControllerClient::new(kontiki_client::transport::channels(&api).unwrap().remove(0).1);
        let refused = client.delete_volume(kontiki_proto::csi::DeleteVolumeRequest::default()).await.unwrap_err();
        assert!(refused.code() == code && refused.message().contains(said), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_get_logs_pods_and_usage() {
    let rig = Rig::new().await;
    let ask = async |path: &str| rig.ask(SERVER, path).await;
    let (status, _, text) = ask("/containerLogs/d/web/c").await;
    assert_eq!((status, text.trim_end()), (200, "hollow container c started"));
    let text = ask("/containerLogs/d/web/c?timestamps=true&tailLines=1").await.2;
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
        assert_eq!(ask(path).await.0, expected, "{path}");
    }
    let pods: serde_json::Value = serde_json::from_str(&ask("/pods").await.2).unwrap();
    assert_eq!(pods["items"][0]["metadata"]["name"], "web");
    let running: serde_json::Value = serde_json::from_str(&ask("/runningpods").await.2).unwrap();
    assert_eq!(running["items"][0]["metadata"]["name"], "web");
    let summary: serde_json::Value = serde_json::from_str(&ask("/stats/summary").await.2).unwrap();
    assert_eq!(summary["pods"][0]["podRef"]["uid"], "u");
    assert!(summary["node"]["memory"]["rssBytes"].is_u64(), "upstream's clients dereference it: {summary}");
    let endpoint = rig.server.state().hellos[0].agent_address.clone();
    assert_eq!(endpoint, format!("127.0.0.1:{}", rig.port));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_of_the_cluster_opens_no_containers() {
    let rig = Rig::new().await;
    for who in [NODE, OTHER_NODE, PROMETHEUS] {
        for path in [
            "/pods",
            "/containerLogs/d/web/c",
            "/exec/d/web/c?command=sh",
            "/attach/d/web/c",
            "/portForward/d/web",
            "/connect/d/web/80",
            "/nowhere",
        ] {
            let (status, _, text) = rig.ask(who, path).await;
            assert_eq!(status, 403, "{who:?} {path}");
            assert!(text.starts_with(&format!("Forbidden (user={}", who.0)), "{text}");
        }
        assert_eq!(rig.ask(who, "/healthz").await.0, 200, "{who:?}");
    }
    assert_eq!((rig.ask(NODE, "/stats/summary").await.0, rig.ask(PROMETHEUS, "/stats/summary").await.0), (403, 200));
    assert!(get(rig.port, "/healthz", &rig.authority, None).await.is_err(), "no certificate, no answer");
    let stranger = Authority::new();
    assert!(get(rig.port, "/healthz", &rig.authority, Some((&stranger, SERVER))).await.is_err(), "nor for a stranger's");
}

/// Asks for a connection to a port of a pod; gives the head of the answer and the connection.
async fn reach(rig: &Rig, path: &str) -> (String, Stream) {
    let mut stream = connect(rig.port, &rig.authority, Some((&rig.authority, SERVER))).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    (String::from_utf8(head).unwrap(), stream)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_reach_the_ports_of_pods() {
    let rig = Rig::new().await;
    let spec = json!({"hostNetwork": true, "containers": [{"name": "c", "image": "x:1"}]});
    rig.run("h", json!({"metadata": {"name": "host", "namespace": "d", "uid": "h"}, "spec": spec})).await;
    let pod = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = pod.local_addr().unwrap().port();
    let talk = tokio::spawn(async move {
        let (mut client, _) = pod.accept().await.unwrap();
        let mut said = String::new();
        client.read_to_string(&mut said).await.unwrap();
        client.write_all(format!("heard {said}").as_bytes()).await.unwrap();
    });
    let (head, mut stream) = reach(&rig, &format!("/connect/d/host/{port}")).await;
    assert!(head.starts_with("HTTP/1.1 101 ") && head.to_ascii_lowercase().contains("upgrade: tcp\r\n"), "{head}");
    stream.write_all(b"hello").await.unwrap();
    // All is said, and the answer still comes.
    stream.shutdown().await.unwrap();
    let mut heard = String::new();
    stream.read_to_string(&mut heard).await.unwrap();
    assert_eq!(heard, "heard hello");
    talk.await.unwrap();
    // Bound and not listening: connections are refused, and nobody else gets the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = closed.local_addr().unwrap().port();
    for (path, code) in [
        (format!("/connect/d/host/{port}"), 502),
        ("/connect/d/none/80".into(), 404),
        ("/connect/d/web/80".into(), 501),
        ("/connect/d/host/0".into(), 400),
    ] {
        let (head, _) = reach(&rig, &path).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {code} ")), "{path}: {head}");
    }
    assert_eq!(rig.ask(SERVER, "/connect/d/host/80").await.0, 400, "without an upgrade");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_finds_the_usual_series() {
    let rig = Rig::new().await;
    let containers = r#"container_cpu_usage_seconds_total{container="c",namespace="d",pod="web""#;
    let table: [(&str, &[&str]); 3] = [
        ("/metrics", &[containers, "kubelet_running_pods 1.0", "kubelet_node_name{node=\"n1\"} 1"]),
        (
            "/metrics/resource",
            &[containers, "node_memory_working_set_bytes ", "node_cpu_usage_seconds_total ", "resource_scrape_error 0.0"],
        ),
        ("/metrics/cadvisor", &[containers, "container_memory_working_set_bytes{", "image=\"x:1\"", "container_spec_cpu_shares{"]),
    ];
    for (path, expected) in table {
        let (status, kind, text) = rig.ask(PROMETHEUS, path).await;
        assert_eq!((status, kind.as_str()), (200, "text/plain; version=0.0.4; charset=utf-8"), "{path}");
        for series in expected {
            assert!(text.contains(series), "{path}: {series}: {text}");
        }
    }
}

impl Rig {
    async fn until_container(&self, uid: &str, holds: impl Fn(&serde_json::Value) -> bool) {
        for attempt in 0.. {
            let status = self.server.state().pods[uid]["status"].clone();
            if holds(&status["containerStatuses"][0]["state"]) {
                break;
            }
            assert!(attempt < 1_500, "{status}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_private_image_is_refused_to_a_pod_without_its_secret() {
    use base64::Engine as _;
    let rig = Rig::new().await;
    let config = json!({"auths": {"registry.example.com": {"username": "u", "password": "p"}}}).to_string();
    let data = json!({".dockerconfigjson": base64::engine::general_purpose::STANDARD.encode(config)});
    rig.server.state().objects.insert("secrets/a/pull".into(), json!({"metadata": {"namespace": "a", "name": "pull"}, "data": data}));
    let pod = |name: &str, namespace: &str, policy: &str| {
        let container = json!({"name": "c", "image": "registry.example.com/app:1", "imagePullPolicy": policy});
        let spec = json!({"imagePullSecrets": [{"name": "pull"}], "containers": [container]});
        json!({"metadata": {"name": name, "namespace": namespace, "uid": name}, "spec": spec})
    };
    rig.run("owner", pod("owner", "a", "IfNotPresent")).await;
    rig.run("sibling", pod("sibling", "a", "Never")).await;
    rig.server.change(|s| _ = s.pods.insert("stranger".into(), pod("stranger", "b", "Never")));
    rig.until_container("stranger", |state| state["waiting"]["reason"] == "ErrImageNeverPull").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_the_raft_port_as_host_port_waits_and_says_why() {
    let rig = Rig::new().await;
    let container = json!({"name": "c", "image": "x:1", "ports": [{"containerPort": 80, "hostPort": 2380}]});
    let pod = json!({"metadata": {"name": "p", "namespace": "d", "uid": "p"}, "spec": {"containers": [container]}});
    rig.server.change(|s| _ = s.pods.insert("p".into(), pod));
    rig.until_container("p", |state| {
        state["waiting"].is_object() && rig.server.state().events.iter().any(|event| event.contains("FailedCreatePodSandBox"))
    })
    .await;
}
