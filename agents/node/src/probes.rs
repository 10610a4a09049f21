//! Carries out one probe: a command, an HTTP request, a question for gRPC's health service, or a connection.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kontiki_base::env::Env;
use kontiki_base::with_causes;
use reqwest::redirect::Policy;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::runtime::{NetProbe, PodRuntime, RuntimeError};

/// How many redirects a probe follows. Go's HTTP client, which Kubernetes asks with, has the same bound.
const REDIRECTS: usize = 10;

/// Where a probe goes.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The container.
    pub container_id: String,
    /// Its sandbox.
    pub sandbox: String,
    /// The pod's address.
    pub ip: String,
}

/// The number of a port that may be given by name.
pub fn port_number(c: &Container, port: &IntOrString) -> Option<u16> {
    match port {
        IntOrString::Int(n) => u16::try_from(*n).ok(),
        IntOrString::String(name) => {
            let named = c.ports.iter().flatten().find(|p| p.name.as_deref() == Some(name)).map(|p| p.container_port);
            named.map_or_else(|| name.parse().ok(), |n| u16::try_from(n).ok())
        }
    }
}

/// One probe. `Err` is what the failure said.
pub async fn run(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    c: &Container,
    probe: &Probe,
    at: &Target,
    timeout: Duration,
) -> Result<(), String> {
    if let Some(exec) = &probe.exec {
        return exec_probe(runtime, at, exec.command.clone().unwrap_or_default(), timeout).await;
    }
    let net = if let Some(http) = &probe.http_get {
        http_target(c, http, &at.ip, false)?
    } else if let Some(tcp) = &probe.tcp_socket {
        let port = port_number(c, &tcp.port).ok_or("the probe's port is not a port of the container")?;
        NetProbe::Tcp { host: tcp.host.clone().unwrap_or_else(|| at.ip.clone()), port }
    } else if let Some(grpc) = &probe.grpc {
        let port = u16::try_from(grpc.port).map_err(|_| "the probe's port is not a port")?;
        NetProbe::Grpc { host: at.ip.clone(), port, service: grpc.service.clone().unwrap_or_default() }
    } else {
        return Err("this sort of probe is not supported by this node agent".to_owned());
    };
    ask(runtime, env, at, &net, timeout).await
}

async fn ask(runtime: &dyn PodRuntime, env: &Arc<dyn Env>, at: &Target, net: &NetProbe, timeout: Duration) -> Result<(), String> {
    if let Some(answer) = runtime.probe(&at.sandbox, net).await {
        return answer;
    }
    tokio::select! {
        answer = over_network(net) => answer,
        () = env.sleep(timeout) => Err("context deadline exceeded (Client.Timeout exceeded while awaiting headers)".to_owned()),
    }
}

fn http_target(c: &Container, http: &HTTPGetAction, ip: &str, any_answer: bool) -> Result<NetProbe, String> {
    let port = port_number(c, &http.port).ok_or("the probe's port is not a port of the container")?;
    let scheme = if http.scheme.as_deref() == Some("HTTPS") { "https" } else { "http" };
    let host = http.host.as_deref().filter(|h| !h.is_empty()).unwrap_or(ip);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let path = http.path.as_deref().unwrap_or_default();
    Ok(NetProbe::Http {
        url: format!("{scheme}://{host}:{port}/{}", path.strip_prefix('/').unwrap_or(path)),
        headers: http.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone())).collect(),
        any_answer,
    })
}

async fn exec_probe(runtime: &dyn PodRuntime, at: &Target, command: Vec<String>, timeout: Duration) -> Result<(), String> {
    match runtime.exec_sync(&at.container_id, command, timeout).await {
        Ok(out) if out.exit_code == 0 => Ok(()),
        Ok(out) => {
            let said = if out.stderr.is_empty() { out.stdout } else { out.stderr };
            let said = String::from_utf8_lossy(&said).trim().to_owned();
            Err(if said.is_empty() { format!("exit code {}", out.exit_code) } else { said })
        }
        Err(RuntimeError::Timeout(_)) => Err(format!("command timed out after {}s", timeout.as_secs())),
        Err(e) => Err(e.to_string()),
    }
}

async fn over_network(probe: &NetProbe) -> Result<(), String> {
    match probe {
        NetProbe::Http { url, headers, any_answer } => over_http(url, headers, *any_answer).await,
        NetProbe::Tcp { host, port } => connect(host, *port).await.map(drop),
        NetProbe::Grpc { host, port, service } => grpc_health(connect(host, *port).await?, service).await,
    }
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, String> {
    TcpStream::connect((host, port)).await.map_err(|e| format!("dial tcp {host}:{port}: {e}"))
}

/// Asks over HTTP as Kubernetes' probes do. Any certificate will do: the question is whether a pod answers, not who it is. Redirects are followed
/// within the host; one that leads elsewhere is an answer.
static HTTP: LazyLock<Result<reqwest::Client, String>> = LazyLock::new(|| {
    // The one provider that this program has; an error says that it was chosen before.
    drop(rustls::crypto::ring::default_provider().install_default());
    let within_the_host = Policy::custom(|attempt| {
        if attempt.previous().first().and_then(|url| url.host_str()) != attempt.url().host_str() {
            attempt.stop()
        } else if attempt.previous().len() >= REDIRECTS {
            attempt.error(format!("stopped after {REDIRECTS} redirects"))
        } else {
            attempt.follow()
        }
    });
    let builder = reqwest::Client::builder().user_agent("kube-probe/1.36").tls_danger_accept_invalid_certs(true);
    // Every probe has a connection of its own, as every client of the pod has.
    let builder = builder.redirect(within_the_host).no_proxy().http1_only().pool_max_idle_per_host(0);
    builder.build().map_err(|e| with_causes(&e))
});

async fn over_http(url: &str, headers: &[(String, String)], any_answer: bool) -> Result<(), String> {
    let mut request = HTTP.as_ref().map_err(Clone::clone)?.get(url).header("Connection", "close");
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let answer = request.send().await.map_err(|e| format!("Get {url:?}: {}", with_causes(&e.without_url())))?;
    let status = answer.status().as_u16();
    if any_answer || (200..400).contains(&status) { Ok(()) } else { Err(format!("HTTP probe failed with statuscode: {status}")) }
}

/// Asks a server how one of its services is.
async fn grpc_health(stream: TcpStream, service: &str) -> Result<(), String> {
    let peer = stream.peer_addr().map_err(|e| e.to_string())?;
    let endpoint = Endpoint::from_shared(format!("http://{peer}")).and_then(|e| e.user_agent("kube-probe/1.36"));
    // The connection is there already. It is not made again: a probe is one attempt.
    let mut stream = Some(hyper_util::rt::TokioIo::new(stream));
    let connector = tower::service_fn(move |_: http::Uri| {
        std::future::ready(stream.take().ok_or_else(|| std::io::Error::other("the connection has ended")))
    });
    let channel = endpoint.map_err(|e| e.to_string())?.connect_with_connector(connector).await;
    let mut client = HealthClient::new(channel.map_err(|e| format!("gRPC with {peer}: {e}"))?);
    match client.check(HealthCheckRequest { service: service.to_owned() }).await {
        Ok(answer) => match answer.into_inner().status() {
            ServingStatus::Serving => Ok(()),
            other => Err(format!("service unhealthy (responded with {:?})", other.as_str_name())),
        },
        Err(status) => Err(format!("gRPC health check failed: {:?}: {}", status.code(), status.message())),
    }
}

/// Runs a lifecycle hook to its end.
///
/// # Errors
/// What the hook said, or that it did not end in time.
pub async fn hook(
    runtime: &dyn PodRuntime,
    env: &Arc<dyn Env>,
    c: &Container,
    handler: &LifecycleHandler,
    at: &Target,
    timeout: Duration,
) -> Result<(), String> {
    if let Some(sleep) = &handler.sleep {
        env.sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0)).min(timeout)).await;
        return Ok(());
    }
    if let Some(http) = &handler.http_get {
        return ask(runtime, env, at, &http_target(c, http, &at.ip, true)?, timeout).await;
    }
    let probe = Probe { exec: handler.exec.clone(), tcp_socket: handler.tcp_socket.clone(), ..Probe::default() };
    run(runtime, env, c, &probe, at, timeout).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::cri::CriRuntime;
    use k8s_openapi::api::core::v1::GRPCAction;
    use kontiki_proto::env::SystemEnv;
    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject as _;
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

    /// Answers one request with a status line and what may follow it; the request.
    async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, status: &str) -> String {
        let mut buffer = [0; 1_024];
        let read = stream.read(&mut buffer).await.unwrap_or(0);
        let _ = stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes()).await;
        let _ = stream.flush().await;
        String::from_utf8_lossy(&buffer[..read]).into_owned()
    }

    /// Answers what comes to a port, one after the other; the first lines of the requests.
    async fn answer_with(answers: &[&str]) -> (u16, tokio::task::JoinHandle<Vec<String>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let answers: Vec<String> = answers.iter().map(|a| a.replace("PORT", &port.to_string())).collect();
        let requests = tokio::spawn(async move {
            let mut lines = Vec::new();
            for status in answers {
                let request = answer(listener.accept().await.unwrap().0, &status).await;
                lines.push(request.lines().next().unwrap_or_default().to_owned());
            }
            lines
        });
        (port, requests)
    }

    fn get(port: u16, path: Option<&str>) -> HTTPGetAction {
        HTTPGetAction { path: path.map(str::to_owned), port: IntOrString::Int(port.into()), ..HTTPGetAction::default() }
    }

    fn at_home() -> Target {
        Target { ip: "127.0.0.1".into(), ..Target::default() }
    }

    /// A runtime that leaves network probes to the agent, and a clock.
    fn outside() -> (CriRuntime, Arc<dyn Env>) {
        (CriRuntime::new("/nonexistent/cri.sock"), Arc::new(SystemEnv::new()))
    }

    async fn probe_http(http: HTTPGetAction) -> Result<(), String> {
        let (runtime, env) = outside();
        let probe = Probe { http_get: Some(http), ..Probe::default() };
        run(&runtime, &env, &Container::default(), &probe, &at_home(), Duration::from_secs(10)).await
    }

    #[tokio::test]
    async fn https_is_asked_whoever_signed_the_certificate() {
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = rcgen::CertificateParams::new(vec!["elsewhere.example".to_owned()]).unwrap().self_signed(&key).unwrap();
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config = builder.with_no_client_auth().with_single_cert(vec![cert.der().clone()], key).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            for status in ["200 OK", "503 No"] {
                let (stream, _) = listener.accept().await.unwrap();
                answer(acceptor.accept(stream).await.unwrap(), status).await;
            }
        });
        let https = HTTPGetAction { scheme: Some("HTTPS".into()), ..get(port, None) };
        assert_eq!(probe_http(https.clone()).await, Ok(()));
        assert_eq!(probe_http(https).await, Err("HTTP probe failed with statuscode: 503".to_owned()));
    }

    #[tokio::test]
    async fn http_status_decides() {
        for (status, fine) in [("200 OK", true), ("302 Found", true), ("404 Not Found", false), ("500 Oops", false)] {
            let (port, requests) = answer_with(&[status]).await;
            assert_eq!(probe_http(get(port, Some("healthz"))).await.is_ok(), fine, "{status}");
            assert_eq!(requests.await.unwrap(), ["GET /healthz HTTP/1.1"]);
        }
    }

    #[tokio::test]
    async fn redirects_are_followed_within_the_host() {
        let (port, requests) = answer_with(&["302 Found\r\nLocation: http://127.0.0.1:PORT/b", "307 On\r\nLocation: c", "500 Oops"]).await;
        assert_eq!(probe_http(get(port, Some("/a"))).await, Err("HTTP probe failed with statuscode: 500".to_owned()));
        assert_eq!(requests.await.unwrap(), ["GET /a HTTP/1.1", "GET /b HTTP/1.1", "GET /c HTTP/1.1"]);
        let (port, _) = answer_with(&["302 Found\r\nLocation: http://elsewhere.example/"]).await;
        assert_eq!(probe_http(get(port, None)).await, Ok(()));
    }

    #[tokio::test]
    async fn a_hook_takes_any_answer() {
        let (runtime, env) = outside();
        for answers in [&["404 Not Found"][..], &[]] {
            let (port, requests) = answer_with(answers).await;
            if answers.is_empty() {
                requests.await.unwrap(); // Nobody listens any more.
            }
            let handler = LifecycleHandler { http_get: Some(get(port, None)), ..LifecycleHandler::default() };
            let outcome = hook(&runtime, &env, &Container::default(), &handler, &at_home(), Duration::from_secs(10)).await;
            assert_eq!(outcome.is_ok(), !answers.is_empty(), "{outcome:?}");
        }
    }

    #[tokio::test]
    async fn grpc_health_decides() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = i32::from(listener.local_addr().unwrap().port());
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_service_status("db", tonic_health::ServingStatus::NotServing).await;
        tokio::spawn(tonic::transport::Server::builder().add_service(health).serve_with_incoming(incoming));
        let (runtime, env) = outside();
        for (service, fine) in [(None, true), (Some("db"), false), (Some("nobody"), false)] {
            let grpc = GRPCAction { port, service: service.map(str::to_owned) };
            let probe = Probe { grpc: Some(grpc), ..Probe::default() };
            let answer = run(&runtime, &env, &Container::default(), &probe, &at_home(), Duration::from_secs(10)).await;
            assert_eq!(answer.is_ok(), fine, "{service:?}: {answer:?}");
        }
    }

    #[tokio::test]
    async fn a_closed_port_fails() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let probe = NetProbe::Tcp { host: "127.0.0.1".into(), port };
        assert!(over_network(&probe).await.is_ok());
        drop(listener);
        assert!(over_network(&probe).await.unwrap_err().contains("refused"));
    }

    #[test]
    fn ports_by_name() {
        let c: Container = serde_json::from_str(r#"{"name":"c","ports":[{"name":"web","containerPort":80}]}"#).unwrap();
        let name = |s: &str| IntOrString::String(s.to_owned());
        assert_eq!(port_number(&c, &name("web")), Some(80));
        assert_eq!(port_number(&c, &name("81")), Some(81));
        assert_eq!(port_number(&c, &name("no")), None);
        assert_eq!(port_number(&c, &IntOrString::Int(99_999)), None);
    }
}
