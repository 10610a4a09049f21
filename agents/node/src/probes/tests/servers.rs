//! Probes of unusual servers, and the exact requests that servers receive.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

async fn probe_https(port: u16) -> ProbeOutcome {
    let mut action = http_action(port, None);
    action.scheme = Some("HTTPS".into());
    probe_http(action).await
}

/// Returns the requests that a probe sends to a server with these responses.
async fn requests_of(path: &str, headers: &[(&str, &str)], responses: &[&str]) -> Vec<String> {
    let (listener, port) = listen().await;
    let headers = headers.iter().map(|&(name, value)| HTTPHeader {
        name: name.into(),
        value: value.into(),
    });
    let mut action = http_action(port, Some(path));
    action.http_headers = Some(headers.collect());
    let port = port.to_string();
    let mut requests = Vec::new();
    let serve = async {
        for response in responses {
            let stream = listener.accept().await.unwrap().0;
            let request = respond(stream, &response.replace("PORT", &port)).await;
            requests.push(request.replace(&port, "PORT"));
        }
    };
    let probe = async { assert_eq!(probe_http(action).await, ProbeOutcome::Success) };
    tokio::join!(serve, probe);
    requests
}

#[tokio::test]
async fn unusual_response_headers_are_tolerated() {
    let many: String = (0..120).map(|n| format!("\r\nX-{n}: 1")).collect();
    let mut outcomes = Vec::new();
    for headers in ["\r\nA: 1\r\n 2", "\r\nA : 1", "\r\nA B: 1", &many] {
        let (port, _) = serve_responses(&[&format!("200 OK{headers}")]).await;
        outcomes.push(probe_http(http_action(port, None)).await);
    }
    assert_eq!(outcomes, vec![ProbeOutcome::Success; 4]);
}

#[tokio::test]
async fn header_names_are_capitalized_and_empty_values_remove_defaults() {
    let headers = [
        ("accept", ""),
        ("User-Agent", ""),
        ("Host", ""),
        ("x-a", ""),
    ];
    let requests = requests_of("?q", &headers, &["200 OK"]).await;
    let mut lines: Vec<_> = requests[0].trim().lines().map(str::trim).collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "Connection: close",
            "GET /?q HTTP/1.1",
            "Host: 127.0.0.1:PORT",
            "X-A:"
        ]
    );
}

#[tokio::test]
async fn url_in_the_path_contributes_only_its_path_and_query() {
    let requests = requests_of("http://localhost:1/up?a=b", &[], &["200 OK"]).await;
    assert!(requests[0].starts_with("GET /up?a=b "), "{requests:?}");
}

#[tokio::test]
async fn host_header_is_kept_after_a_redirect() {
    let responses = ["302 Found\r\nLocation: /b", "200 OK"];
    let requests = requests_of("/a", &[("Host", "app")], &responses).await;
    assert!(requests[1].contains("Host: app\r\n"), "{requests:?}");
}

#[tokio::test]
async fn redirect_loop_fails() {
    let (port, _) = serve_responses(&["302 Found\r\nLocation: /"; 10]).await;
    let outcome = format!("{:?}", probe_http(http_action(port, None)).await);
    assert!(outcome.contains("stopped after 10 redirects"), "{outcome}");
}

/// Probes a server that announces a long body, sends `sent` bytes, and then hangs or disconnects.
async fn probe_partial_body(sent: usize, hangs: bool, timeout: Duration) -> ProbeOutcome {
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 99999\r\n\r\n";
        let response = head.to_owned() + &"x".repeat(sent);
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1_024]).await;
            let _ = stream.write_all(response.as_bytes()).await;
            open.extend(hangs.then_some(stream));
        }
    });
    let (runtime, env) = runtime_and_env();
    let probe = Probe {
        http_get: Some(http_action(port, None)),
        ..Probe::default()
    };
    let target = localhost_target();
    run(
        &runtime,
        &env,
        &Container::default(),
        &probe,
        &target,
        timeout,
    )
    .await
}

#[tokio::test]
async fn probe_succeeds_only_with_the_start_of_the_body() {
    let hung = probe_partial_body(1, true, Duration::from_millis(50)).await;
    assert_ne!(hung, ProbeOutcome::Success);
    let timeout = Duration::from_secs(10);
    let truncated = probe_partial_body(1, false, timeout).await;
    assert!(matches!(truncated, ProbeOutcome::Error(_)), "{truncated:?}");
    let long = probe_partial_body(MAX_OUTPUT_BYTES, true, timeout).await;
    assert_eq!(long, ProbeOutcome::Success);
}

async fn accept_tls(listener: TcpListener, alpn: &str) -> impl AsyncRead + AsyncWrite + Unpin {
    let key = rcgen::KeyPair::generate().unwrap();
    let cert = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    config.alpn_protocols = vec![alpn.into()];
    let stream = listener.accept().await.unwrap().0;
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    acceptor.accept(stream).await.unwrap()
}

#[tokio::test]
async fn tls_server_may_end_a_body_without_close_notify() {
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        let mut stream = accept_tls(listener, "http/1.1").await;
        assert!(stream.read(&mut [0; 1_024]).await.unwrap() > 0);
        stream
            .write_all(b"HTTP/1.0 200 OK\r\n\r\nok")
            .await
            .unwrap();
        stream.flush().await.unwrap();
    });
    assert_eq!(probe_https(port).await, ProbeOutcome::Success);
}

#[tokio::test]
async fn tls_server_may_require_http2() {
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let (listener, port) = listen().await;
    tokio::spawn(async move {
        let stream = TokioIo::new(accept_tls(listener, "h2").await);
        let service = hyper::service::service_fn(|_| async {
            std::io::Result::Ok(hyper::Response::new("ok".to_owned()))
        });
        let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        builder.serve_connection(stream, service).await
    });
    assert_eq!(probe_https(port).await, ProbeOutcome::Success);
}

/// Probes `openssl s_server` with a new key of this type.
async fn probe_openssl(key: &str, options: &str) -> ProbeOutcome {
    let dir = tempfile::tempdir().unwrap();
    let openssl = |args: String| {
        let mut command = tokio::process::Command::new("openssl");
        command.args(args.split(' ')).current_dir(dir.path());
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        command.kill_on_drop(true).spawn().unwrap()
    };
    let args = format!("req -x509 -nodes -subj /CN=a -keyout k -out c -newkey {key}");
    assert!(openssl(args).wait().await.unwrap().success());
    let args = format!("s_server -www -accept 127.0.0.1:0 -key k -cert c {options}");
    let mut server = openssl(args);
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    loop {
        let line = lines.next_line().await.unwrap().unwrap();
        if let Some(port) = line.strip_prefix("ACCEPT 127.0.0.1:") {
            return probe_https(port.parse().unwrap()).await;
        }
    }
}

#[tokio::test]
async fn tls_server_may_require_cbc_or_p521() {
    if !kontiki_skip::have("openssl") {
        return;
    }
    let p256 = "ec -pkeyopt ec_paramgen_curve:P-256";
    let mut outcomes = Vec::new();
    for (key, options) in [
        (p256, "-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA"),
        (p256, "-tls1_2 -cipher ECDHE-ECDSA-AES256-SHA"),
        (
            "rsa:1024",
            "-tls1_2 -cipher ECDHE-RSA-AES128-SHA@SECLEVEL=0",
        ),
        (
            "rsa:1024",
            "-tls1_2 -cipher ECDHE-RSA-AES256-SHA@SECLEVEL=0",
        ),
        ("ec -pkeyopt ec_paramgen_curve:P-521", "-tls1_2"),
        (p256, "-tls1_3 -groups P-521"),
    ] {
        outcomes.push(probe_openssl(key, options).await);
    }
    assert_eq!(outcomes, vec![ProbeOutcome::Success; 6]);
}
