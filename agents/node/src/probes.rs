//! Runs exec, HTTP, gRPC and TCP probes, and lifecycle hooks (the kubelet's prober and handler
//! runner).
//!
//! - `http_client`: sends a GET request as the kubelet does
//! - `tls`, `tls_cbc`: the client's TLS settings

mod http_client;
mod tls;
mod tls_cbc;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, HTTPHeader, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use self::http_client::{PROBE_USER_AGENT, connect};
use crate::pod_spec::expansion::expand;
use crate::runtime::{NetProbe, PodRuntime, RuntimeError};

/// How often a probe that cannot be run is attempted before it is discarded.
const MAX_ATTEMPTS: usize = 3;
/// Maximum size of a command's output or a response body in an event.
const MAX_OUTPUT_BYTES: usize = 10 * 1024;

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The container is healthy.
    Success,
    /// A success that is reported in a warning event: a redirect was not followed.
    Warning(String),
    /// The container returned a failure or timed out.
    Failure(String),
    /// The probe could not be run, for example because the runtime is down. This says nothing about
    /// the container.
    Error(String),
}

impl ProbeOutcome {
    fn failure(error: anyhow::Error) -> Self {
        Self::Failure(format!("{error:#}"))
    }
}

impl From<anyhow::Result<()>> for ProbeOutcome {
    fn from(result: anyhow::Result<()>) -> Self {
        result.map_or_else(Self::failure, |()| Self::Success)
    }
}

/// The container that a probe or hook is run against.
#[derive(Clone, Debug, Default)]
pub struct ProbeTarget {
    pub container_id: String,
    pub sandbox_id: String,
    /// The pod's IP.
    pub ip: String,
}

/// Resolves a port number or the name of a container port.
pub fn resolve_port(container: &Container, port: &IntOrString) -> Option<u16> {
    match port {
        IntOrString::Int(n) => u16::try_from(*n).ok(),
        IntOrString::String(name) => {
            let named = container
                .ports
                .iter()
                .flatten()
                .find(|p| p.name.as_deref() == Some(name))
                .map(|p| p.container_port);
            named.map_or_else(|| name.parse().ok(), |n| u16::try_from(n).ok())
        }
    }
}

/// Runs one probe.
pub async fn run(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    container: &Container,
    probe: &Probe,
    target: &ProbeTarget,
    timeout: Duration,
) -> ProbeOutcome {
    let mut attempts = 1;
    loop {
        match run_once(runtime, env, container, probe, target, timeout).await {
            ProbeOutcome::Error(_) if attempts < MAX_ATTEMPTS => attempts += 1,
            outcome => return outcome,
        }
    }
}

async fn run_once(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    container: &Container,
    probe: &Probe,
    target: &ProbeTarget,
    timeout: Duration,
) -> ProbeOutcome {
    let Some(exec) = &probe.exec else {
        return match build_net_probe(container, probe, &target.ip) {
            Ok(net) => run_net_probe(runtime, env, target, &net, timeout).await,
            Err(error) => ProbeOutcome::Error(format!("{error:#}")),
        };
    };
    // As in the kubelet, only variables with a literal value are expanded.
    let literals: BTreeMap<String, String> = container
        .env
        .iter()
        .flatten()
        .map(|v| (v.name.clone(), v.value.clone().unwrap_or_default()))
        .collect();
    let command: Vec<String> = exec
        .command
        .iter()
        .flatten()
        .map(|arg| expand(arg, &literals))
        .collect();
    exec_probe(runtime, target, command, timeout).await
}

fn build_net_probe(container: &Container, probe: &Probe, ip: &str) -> anyhow::Result<NetProbe> {
    if let Some(http) = &probe.http_get {
        build_http_probe(container, http, ip, false)
    } else if let Some(tcp) = &probe.tcp_socket {
        let port = resolve_port(container, &tcp.port).context(
            "the probe's port is neither a valid number nor a named port of the container",
        )?;
        Ok(NetProbe::Tcp {
            host: tcp
                .host
                .as_deref()
                .filter(|host| !host.is_empty())
                .unwrap_or(ip)
                .to_owned(),
            port,
        })
    } else if let Some(grpc) = &probe.grpc {
        let port =
            u16::try_from(grpc.port).map_err(|_| anyhow!("the probe's port is out of range"))?;
        Ok(NetProbe::Grpc {
            host: ip.to_owned(),
            port,
            service: grpc.service.clone().unwrap_or_default(),
        })
    } else {
        Err(anyhow!("unsupported probe type"))
    }
}

pub(crate) async fn run_net_probe(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    target: &ProbeTarget,
    net: &NetProbe,
    timeout: Duration,
) -> ProbeOutcome {
    if let Some(result) = runtime.probe(&target.sandbox_id, net).await {
        return result.map_err(anyhow::Error::from).into();
    }
    Box::pin(send_probe(net, env.sleep(timeout))).await
}

/// Returns the path and the query, without the leading slash. The kubelet also accepts a whole URL,
/// and ignores its scheme and host.
fn relative_path(path: &str) -> &str {
    let path = match path.split_once("://") {
        Some(("http" | "https", rest)) => rest.trim_start_matches(|c| c != '/' && c != '?'),
        _ => path,
    };
    path.strip_prefix('/').unwrap_or(path)
}

fn build_http_probe(
    container: &Container,
    http: &HTTPGetAction,
    ip: &str,
    any_status: bool,
) -> anyhow::Result<NetProbe> {
    let port = resolve_port(container, &http.port)
        .context("the probe's port is neither a valid number nor a named port of the container")?;
    let scheme = if http.scheme.as_deref() == Some("HTTPS") {
        "https"
    } else {
        "http"
    };
    let host = http.host.as_deref().filter(|h| !h.is_empty()).unwrap_or(ip);
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    let path = http.path.as_deref().unwrap_or_default();
    Ok(NetProbe::Http {
        url: format!("{scheme}://{host}:{port}/{}", relative_path(path)),
        headers: http
            .http_headers
            .iter()
            .flatten()
            .map(|h| (h.name.clone(), h.value.clone()))
            .collect(),
        any_status,
    })
}

pub(crate) async fn exec_probe(
    runtime: &dyn PodRuntime,
    target: &ProbeTarget,
    command: Vec<String>,
    timeout: Duration,
) -> ProbeOutcome {
    match runtime
        .exec_sync(&target.container_id, command, timeout)
        .await
    {
        Ok(response) if response.exit_code == 0 => ProbeOutcome::Success,
        Ok(response) => {
            let output: Vec<u8> = response
                .stdout
                .iter()
                .chain(response.stderr.iter())
                .copied()
                .take(MAX_OUTPUT_BYTES)
                .collect();
            let output = String::from_utf8_lossy(&output).trim().to_owned();
            ProbeOutcome::Failure(if output.is_empty() {
                format!("exit code {}", response.exit_code)
            } else {
                output
            })
        }
        Err(RuntimeError::Timeout(_)) => {
            ProbeOutcome::Failure(format!("command timed out after {}s", timeout.as_secs()))
        }
        Err(e) => ProbeOutcome::Error(e.to_string()),
    }
}

/// Runs `work` until `deadline` completes. An expired deadline must not be used again.
async fn before<T>(
    deadline: &mut BoxFuture<'_, ()>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        result = work => result,
        () = deadline => bail!("context deadline exceeded"),
    }
}

async fn send_probe(probe: &NetProbe, mut deadline: BoxFuture<'_, ()>) -> ProbeOutcome {
    match probe {
        NetProbe::Http {
            url,
            headers,
            any_status,
        } => match before(&mut deadline, http_client::get(url, headers)).await {
            Ok(_) if *any_status => ProbeOutcome::Success,
            Ok(response) => judge_response(response, deadline).await,
            Err(error) => ProbeOutcome::Failure(format!("Get {url:?}: {error:#}")),
        },
        NetProbe::Tcp { host, port } => before(&mut deadline, connect(host, *port))
            .await
            .map(drop)
            .into(),
        NetProbe::Grpc {
            host,
            port,
            service,
        } => {
            let check = async { check_grpc_health(connect(host, *port).await?, service).await };
            before(&mut deadline, check).await.into()
        }
    }
}

async fn judge_response(
    response: http_client::Response,
    mut deadline: BoxFuture<'_, ()>,
) -> ProbeOutcome {
    let status = response.status();
    if !(200..400).contains(&status) {
        return ProbeOutcome::Failure(format!("HTTP probe failed with statuscode: {status}"));
    }
    match before(&mut deadline, response.read_body(MAX_OUTPUT_BYTES)).await {
        Ok(_) if status < 300 => ProbeOutcome::Success,
        Ok(body) => {
            ProbeOutcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
        }
        // As in the kubelet, this neither makes the container ready nor restarts it.
        Err(error) => ProbeOutcome::Error(format!("cannot read the response body: {error:#}")),
    }
}

/// Returns the first `limit` bytes at `url`. Fails unless the status is from 200 to 399.
pub(crate) async fn fetch(url: &str, limit: usize) -> anyhow::Result<String> {
    let describe = |error| anyhow!("Get {url:?}: {error:#}");
    let response = http_client::get(url, &[]).await.map_err(describe)?;
    let status = response.status();
    let body = response.read_body(limit).await.map_err(describe)?;
    anyhow::ensure!((200..400).contains(&status), "status {status}: {body}");
    Ok(body)
}

/// Calls `grpc.health.v1.Health/Check` for `service`.
async fn check_grpc_health(stream: TcpStream, service: &str) -> anyhow::Result<()> {
    let peer = stream.peer_addr()?;
    let endpoint = Endpoint::from_shared(format!("http://{peer}"))
        .and_then(|e| e.user_agent(PROBE_USER_AGENT));
    // Use the existing connection and never reconnect: a probe is a single attempt.
    let mut stream = Some(hyper_util::rt::TokioIo::new(stream));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(
            stream
                .take()
                .ok_or_else(|| std::io::Error::other("the connection was closed")),
        )
    });
    let channel = endpoint
        .map_err(|e| anyhow!("{e}"))?
        .connect_with_connector(connector)
        .await;
    let mut client = HealthClient::new(
        channel.map_err(|e| anyhow!("cannot open a gRPC connection to {peer}: {e}"))?,
    );
    match client
        .check(HealthCheckRequest {
            service: service.to_owned(),
        })
        .await
    {
        Ok(response) => match response.into_inner().status() {
            ServingStatus::Serving => Ok(()),
            other => Err(anyhow!(
                "service unhealthy (responded with {:?})",
                other.as_str_name()
            )),
        },
        Err(status) => Err(anyhow!(
            "gRPC health check failed: {:?}: {}",
            status.code(),
            status.message()
        )),
    }
}

/// Sends a hook's request. As in the kubelet, an HTTPS request to a plain HTTP server is repeated
/// over HTTP, without its credentials.
async fn run_http_hook(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    c: &Container,
    mut http: HTTPGetAction,
    target: &ProbeTarget,
    timeout: Duration,
) -> anyhow::Result<ProbeOutcome> {
    let headers = http.http_headers.get_or_insert_default();
    if !headers
        .iter()
        .any(|header| header.name.eq_ignore_ascii_case("User-Agent"))
    {
        headers.push(HTTPHeader {
            name: "User-Agent".to_owned(),
            value: "kube-lifecycle/1.37".to_owned(),
        });
    }
    let outcome = run_net_probe(
        runtime,
        env,
        target,
        &build_http_probe(c, &http, &target.ip, true)?,
        timeout,
    )
    .await;
    let not_tls =
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType).to_string();
    if !matches!(&outcome, ProbeOutcome::Failure(message) if message.contains(&not_tls)) {
        return Ok(outcome);
    }
    tracing::info!(
        container = c.name,
        "an HTTPS lifecycle hook got a response without TLS; retrying with HTTP"
    );
    http.scheme = None;
    http.http_headers
        .get_or_insert_default()
        .retain(|header| !header.name.eq_ignore_ascii_case("Authorization"));
    let retried = run_net_probe(
        runtime,
        env,
        target,
        &build_http_probe(c, &http, &target.ip, true)?,
        timeout,
    )
    .await;
    Ok(if retried == ProbeOutcome::Success {
        retried
    } else {
        outcome
    })
}

/// Runs a lifecycle hook to completion.
///
/// # Errors
/// Returns the hook's output if it fails, or a message if it times out.
pub async fn run_hook(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    container: &Container,
    handler: &LifecycleHandler,
    target: &ProbeTarget,
    timeout: Duration,
) -> anyhow::Result<()> {
    if let Some(sleep) = &handler.sleep {
        env.sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0)).min(timeout))
            .await;
        return Ok(());
    }
    let outcome = if let Some(http) = &handler.http_get {
        run_http_hook(runtime, env, container, http.clone(), target, timeout).await?
    } else if let Some(exec) = &handler.exec {
        exec_probe(
            runtime,
            target,
            exec.command.clone().unwrap_or_default(),
            timeout,
        )
        .await
    } else {
        run(
            runtime,
            env,
            container,
            &Probe {
                tcp_socket: handler.tcp_socket.clone(),
                ..Probe::default()
            },
            target,
            timeout,
        )
        .await
    };
    match outcome {
        ProbeOutcome::Success | ProbeOutcome::Warning(_) => Ok(()),
        ProbeOutcome::Failure(message) | ProbeOutcome::Error(message) => Err(anyhow!(message)),
    }
}

#[cfg(test)]
mod tests {
    mod servers;

    use k8s_openapi::api::core::v1::GRPCAction;
    use kontiki_proto::env::SystemEnv;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject as _;
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

    use super::*;
    use crate::runtime::cri::CriRuntime;

    /// Responds to one request with `status`, which may be followed by headers. Returns the
    /// request.
    async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, status: &str) -> String {
        let mut buffer = [0; 1_024];
        let read = stream.read(&mut buffer).await.unwrap_or(0);
        let _ = stream
            .write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes())
            .await;
        let _ = stream.flush().await;
        String::from_utf8_lossy(&buffer[..read]).into_owned()
    }

    /// Serves `responses` in order, one per connection. Returns the port, and a task that yields
    /// the request lines.
    async fn serve_responses(responses: &[&str]) -> (u16, tokio::task::JoinHandle<Vec<String>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let responses: Vec<String> = responses
            .iter()
            .map(|a| a.replace("PORT", &port.to_string()))
            .collect();
        let requests = tokio::spawn(async move {
            let mut lines = Vec::new();
            for status in responses {
                let request = respond(listener.accept().await.unwrap().0, &status).await;
                lines.push(request.lines().next().unwrap_or_default().to_owned());
            }
            lines
        });
        (port, requests)
    }

    fn http_action(port: u16, path: Option<&str>) -> HTTPGetAction {
        HTTPGetAction {
            path: path.map(str::to_owned),
            port: IntOrString::Int(port.into()),
            ..HTTPGetAction::default()
        }
    }

    fn localhost_target() -> ProbeTarget {
        ProbeTarget {
            ip: "127.0.0.1".into(),
            ..ProbeTarget::default()
        }
    }

    /// Returns a runtime that leaves network probes to the agent, and a real clock.
    fn runtime_and_env() -> (CriRuntime, Arc<dyn Env>) {
        (
            CriRuntime::new("/nonexistent/cri.sock"),
            Arc::new(SystemEnv::new()),
        )
    }

    async fn probe_http(http: HTTPGetAction) -> ProbeOutcome {
        let (runtime, env) = runtime_and_env();
        let probe = Probe {
            http_get: Some(http),
            ..Probe::default()
        };
        run(
            &runtime,
            &env,
            &Container::default(),
            &probe,
            &localhost_target(),
            Duration::from_secs(10),
        )
        .await
    }

    #[tokio::test]
    async fn https_probe_skips_certificate_verification() {
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = rcgen::CertificateParams::new(vec!["elsewhere.example".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let config = builder
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            for status in ["200 OK", "503 No"] {
                let (stream, _) = listener.accept().await.unwrap();
                respond(acceptor.accept(stream).await.unwrap(), status).await;
            }
        });
        let https = HTTPGetAction {
            scheme: Some("HTTPS".into()),
            ..http_action(port, None)
        };
        assert_eq!(probe_http(https.clone()).await, ProbeOutcome::Success);
        assert_eq!(
            probe_http(https).await,
            ProbeOutcome::Failure("HTTP probe failed with statuscode: 503".to_owned())
        );
    }

    #[tokio::test]
    async fn http_probe_result_follows_the_status_code() {
        for (status, healthy) in [
            ("200 OK", true),
            ("302 Found", true),
            ("404 Not Found", false),
            ("500 Oops", false),
        ] {
            let (port, requests) = serve_responses(&[status]).await;
            let outcome = probe_http(http_action(port, Some("healthz"))).await;
            assert_eq!(
                matches!(outcome, ProbeOutcome::Success | ProbeOutcome::Warning(_)),
                healthy,
                "{status}"
            );
            assert_eq!(requests.await.unwrap(), ["GET /healthz HTTP/1.1"]);
        }
    }

    #[tokio::test]
    async fn redirects_are_followed_within_the_host() {
        let (port, requests) = serve_responses(&[
            "302 Found\r\nLocation: http://127.0.0.1:PORT/b",
            "307 On\r\nLocation: c",
            "500 Oops",
        ])
        .await;
        assert_eq!(
            probe_http(http_action(port, Some("/a"))).await,
            ProbeOutcome::Failure("HTTP probe failed with statuscode: 500".to_owned())
        );
        assert_eq!(
            requests.await.unwrap(),
            ["GET /a HTTP/1.1", "GET /b HTTP/1.1", "GET /c HTTP/1.1"]
        );
    }

    #[tokio::test]
    async fn redirect_to_another_host_is_a_warning_with_the_body() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1_024]).await.unwrap() > 0);
            let response = format!(
                "HTTP/1.1 302 Found\r\nLocation: http://localhost:{port}/\r\nContent-Length: 5\r\n\
                 \r\nmoved"
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        assert_eq!(
            probe_http(http_action(port, None)).await,
            ProbeOutcome::Warning("Probe terminated redirects, Response body: moved".to_owned())
        );
    }

    #[tokio::test]
    async fn probe_that_cannot_run_is_an_error_not_a_failure() {
        let (runtime, env) = runtime_and_env();
        for probe in [
            r#"{"exec":{"command":["true"]}}"#,
            r#"{"tcpSocket":{"port":"unnamed"}}"#,
            r#"{"httpGet":{"port":"unnamed"}}"#,
        ] {
            let probe: Probe = serde_json::from_str(probe).unwrap();
            let outcome = run(
                &runtime,
                &env,
                &Container::default(),
                &probe,
                &localhost_target(),
                Duration::from_secs(10),
            )
            .await;
            assert!(
                matches!(outcome, ProbeOutcome::Error(_)),
                "{probe:?}: {outcome:?}"
            );
        }
    }

    #[tokio::test]
    async fn http_hook_accepts_any_status() {
        let (runtime, env) = runtime_and_env();
        for responses in [&["404 Not Found"][..], &[]] {
            let (port, requests) = serve_responses(responses).await;
            if responses.is_empty() {
                requests.await.unwrap(); // The listener is closed after this.
            }
            let handler = LifecycleHandler {
                http_get: Some(http_action(port, None)),
                ..LifecycleHandler::default()
            };
            let outcome = run_hook(
                &runtime,
                &env,
                &Container::default(),
                &handler,
                &localhost_target(),
                Duration::from_secs(10),
            )
            .await;
            assert_eq!(outcome.is_ok(), !responses.is_empty(), "{outcome:?}");
        }
    }

    #[tokio::test]
    async fn grpc_probe_result_follows_the_serving_status() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = i32::from(listener.local_addr().unwrap().port());
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter
            .set_service_status("db", tonic_health::ServingStatus::NotServing)
            .await;
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(health)
                .serve_with_incoming(incoming),
        );
        let (runtime, env) = runtime_and_env();
        for (service, healthy) in [(None, true), (Some("db"), false), (Some("nobody"), false)] {
            let grpc = GRPCAction {
                port,
                service: service.map(str::to_owned),
                mode: None,
            };
            let probe = Probe {
                grpc: Some(grpc),
                ..Probe::default()
            };
            let outcome = run(
                &runtime,
                &env,
                &Container::default(),
                &probe,
                &localhost_target(),
                Duration::from_secs(10),
            )
            .await;
            assert_eq!(
                outcome == ProbeOutcome::Success,
                healthy,
                "{service:?}: {outcome:?}"
            );
        }
    }

    #[tokio::test]
    async fn tcp_probe_fails_on_a_closed_port() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let probe = NetProbe::Tcp {
            host: "127.0.0.1".into(),
            port,
        };
        let send = || Box::pin(send_probe(&probe, Box::pin(std::future::pending())));
        assert_eq!(send().await, ProbeOutcome::Success);
        drop(listener);
        assert!(matches!(
            send().await,
            ProbeOutcome::Failure(message) if message.contains("refused")
        ));
    }

    #[test]
    fn named_ports_are_resolved() {
        let container: Container =
            serde_json::from_str(r#"{"name":"c","ports":[{"name":"web","containerPort":80}]}"#)
                .unwrap();
        let name = |s: &str| IntOrString::String(s.to_owned());
        assert_eq!(resolve_port(&container, &name("web")), Some(80));
        assert_eq!(resolve_port(&container, &name("81")), Some(81));
        assert_eq!(resolve_port(&container, &name("no")), None);
        assert_eq!(resolve_port(&container, &IntOrString::Int(99_999)), None);
    }

    #[tokio::test]
    async fn https_hook_falls_back_to_http_without_credentials() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let second_request = tokio::spawn(async move {
            let mut handshake = listener.accept().await.unwrap().0;
            respond(&mut handshake, "400 Bad Request").await;
            respond(listener.accept().await.unwrap().0, "200 OK").await
        });
        let http_headers = Some(vec![HTTPHeader {
            name: "Authorization".into(),
            value: "secret".into(),
        }]);
        let https = HTTPGetAction {
            scheme: Some("HTTPS".into()),
            http_headers,
            ..http_action(port, None)
        };
        let handler = LifecycleHandler {
            http_get: Some(https),
            ..LifecycleHandler::default()
        };
        let (runtime, env) = runtime_and_env();
        run_hook(
            &runtime,
            &env,
            &Container::default(),
            &handler,
            &localhost_target(),
            Duration::from_secs(10),
        )
        .await
        .unwrap();
        let request = second_request.await.unwrap();
        assert!(
            request.contains("kube-lifecycle/")
                && !request.contains("kube-probe")
                && !request.contains("secret"),
            "{request}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn sleep_hook_lasts_its_seconds_but_not_past_the_grace_period() {
        let (runtime, env) = runtime_and_env();
        for (seconds, expected) in [(0, 0), (5, 5), (600, 30)] {
            let hook = serde_json::json!({"sleep": {"seconds": seconds}});
            let hook = serde_json::from_value(hook).unwrap();
            let start = tokio::time::Instant::now();
            run_hook(
                &runtime,
                &env,
                &Container::default(),
                &hook,
                &localhost_target(),
                Duration::from_secs(30),
            )
            .await
            .unwrap();
            assert_eq!(start.elapsed().as_secs(), expected);
        }
    }
}
