//! Upgraded connections to pods (exec, attach, port-forward), through a mock node agent that echoes
//! its input and writes ` end` at EOF.

use std::net::SocketAddr;
use std::time::Duration;

use http::Method;
use kontiki_wait::eventually;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{ADMIN_TOKEN, BOB_TOKEN, Pki, Server};
use crate::logs::{PODS, agent_tls_acceptor, start_with_agent};

/// Reads the head (start line and headers) of an HTTP request or response.
pub(crate) async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else {
            break;
        };
        head.push(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Starts a mock agent that accepts every upgrade except `attach`, and echoes the request line in
/// the `X-Asked` header.
pub(crate) async fn start_echo_agent(pki: &Pki) -> SocketAddr {
    let acceptor = agent_tls_acceptor(pki);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut stream) = acceptor.accept(socket).await else {
                    return;
                };
                let request_head = read_head(&mut stream).await;
                let request_line = request_head.lines().next().unwrap_or_default().to_owned();
                let request_head = request_head.to_ascii_lowercase();
                let header = |name: &str| {
                    request_head
                        .lines()
                        .find_map(|l| l.strip_prefix(&format!("{name}: ")))
                        .unwrap_or("-")
                        .to_owned()
                };
                if !request_head.contains("upgrade: ") || request_line.contains("/attach/") {
                    let message = "container not found (\"c\")";
                    let response = format!(
                        "HTTP/1.1 500 Internal Server Error\r\nX-Asked: {request_line}\r\n\
                         Content-Length: {}\r\n\r\n{message}",
                        message.len()
                    );
                    return stream.write_all(response.as_bytes()).await.unwrap();
                }
                let protocols = format!(
                    "{} {}",
                    header("x-stream-protocol-version"),
                    header("sec-websocket-protocol")
                );
                let upgrade_headers = format!(
                    "Connection: Upgrade\r\nUpgrade: {}\r\nX-Asked: {request_line}\r\n\
                     X-Protocols: {protocols}",
                    header("upgrade")
                );
                // The first payload bytes may arrive together with the response head.
                stream
                    .write_all(
                        format!(
                            "HTTP/1.1 101 Switching Protocols\r\n{upgrade_headers}\r\n\r\nready "
                        )
                        .as_bytes(),
                    )
                    .await
                    .unwrap();
                let mut bytes = [0; 1024];
                while let Ok(n @ 1..) = stream.read(&mut bytes).await {
                    stream.write_all(&bytes[..n]).await.unwrap();
                }
                // This write fails if the client has closed both directions.
                let _ = stream.write_all(b" end").await;
                let _ = stream.shutdown().await;
            });
        }
    });
    addr
}

pub(crate) type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// Sends an HTTP upgrade request. Returns the lowercased response head and the connection.
pub(crate) async fn request_upgrade(
    server: &Server,
    token: &str,
    request: &str,
    headers: &str,
) -> (String, Stream) {
    let tcp = TcpStream::connect(server.addr()).await.unwrap();
    let mut stream = server
        .tls_connector(b"http/1.1", None)
        .connect(ServerName::try_from("localhost").unwrap(), tcp)
        .await
        .unwrap();
    let token = if token.is_empty() {
        String::new()
    } else {
        format!("Authorization: Bearer {token}\r\n")
    };
    let common_headers = format!("Host: localhost\r\n{token}Connection: Upgrade\r\n");
    stream
        .write_all(format!("{request} HTTP/1.1\r\n{common_headers}{headers}\r\n").as_bytes())
        .await
        .unwrap();
    (read_head(&mut stream).await.to_ascii_lowercase(), stream)
}

const SPDY_HEADERS: &str =
    "Upgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: v4.channel.k8s.io\r\nContent-Length: 0\r\n";
pub(crate) const WEBSOCKET_HEADERS: &str = "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
    Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

#[tokio::test]
async fn stream_is_bidirectional_and_supports_half_close() {
    let pki = Pki::new();
    let agent_addr = start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let query = "command=sh&command=-c&command=a%26b&stdin=true&stdout=true&stderr=true";
    // Each case is (request to the server, its headers, expected request to the agent, expected
    // protocols).
    let cases = [
        (
            format!("POST {PODS}/p/exec?{query}"),
            SPDY_HEADERS.to_owned(),
            "post /exec/default/p/c?command=sh&command=-c&command=a%26b&input=1&output=1&error=1 \
             http/1.1",
            "v4.channel.k8s.io -",
        ),
        (
            format!("GET {PODS}/p/exec?container=c&command=sh&stdout=1&stderr=1&tty=1"),
            format!(
                "{WEBSOCKET_HEADERS}Sec-WebSocket-Protocol: v9.channel.k8s.io, \
                 v4.channel.k8s.io\r\n"
            ),
            "get /exec/default/p/c?command=sh&output=1&tty=1 http/1.1",
            "- v4.channel.k8s.io",
        ),
        (
            format!("POST {PODS}/p/portforward"),
            SPDY_HEADERS.to_owned(),
            "post /portforward/default/p? http/1.1",
            "v4.channel.k8s.io -",
        ),
        (
            format!("GET {PODS}/p/portforward?ports=80,81"),
            WEBSOCKET_HEADERS.to_owned(),
            "get /portforward/default/p?port=80&port=81 http/1.1",
            "- -",
        ),
    ];
    for (request, headers, agent_request, protocols) in cases {
        let (head, mut stream) = request_upgrade(&server, ADMIN_TOKEN, &request, &headers).await;
        assert!(head.starts_with("http/1.1 101 "), "{request}: {head}");
        assert!(
            head.contains(&format!("x-asked: {agent_request}\r\n")),
            "{request}: {head}"
        );
        assert!(
            head.contains(&format!("x-protocols: {protocols}\r\n")),
            "{request}: {head}"
        );
        stream.write_all(b"hello").await.unwrap();
        // After closing its write side, the client must still receive the remaining output.
        stream.shutdown().await.unwrap();
        let mut output = String::new();
        stream.read_to_string(&mut output).await.unwrap();
        assert_eq!(output, "ready hello end", "{request}");
    }
}

#[tokio::test]
async fn upgrade_errors_match_kubernetes() {
    let pki = Pki::new();
    let agent_addr = start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let websocket_with =
        |name: &str| format!("{WEBSOCKET_HEADERS}Sec-WebSocket-Protocol: {name}\r\n");
    // Clients fall back to SPDY after any rejection of the first two requests.
    let cases = [
        (
            ADMIN_TOKEN,
            "GET",
            "p/exec?command=sh&stdout=1",
            websocket_with("v9.channel.k8s.io"),
            403,
            "unable to negotiate protocol",
        ),
        (
            ADMIN_TOKEN,
            "GET",
            "p/portforward",
            websocket_with("SPDY/9+portforward.k8s.io"),
            403,
            "unable to negotiate protocol",
        ),
        (
            ADMIN_TOKEN,
            "POST",
            "none/exec?command=sh&stdout=1",
            SPDY_HEADERS.into(),
            404,
            "pods \\\"none\\\" not found",
        ),
        (
            ADMIN_TOKEN,
            "POST",
            "p/exec?command=sh",
            SPDY_HEADERS.into(),
            400,
            "you must specify at least 1 of stdin, stdout, stderr",
        ),
        (
            ADMIN_TOKEN,
            "POST",
            "p/exec?stdout=1",
            SPDY_HEADERS.into(),
            400,
            "you must specify at least one command",
        ),
        (
            ADMIN_TOKEN,
            "POST",
            "p/exec?command=sh&stdout=1&container=zz",
            SPDY_HEADERS.into(),
            400,
            "container zz is not valid for pod p",
        ),
        (
            ADMIN_TOKEN,
            "GET",
            "p/portforward?ports=0",
            WEBSOCKET_HEADERS.into(),
            400,
            "invalid port",
        ),
        (
            ADMIN_TOKEN,
            "POST",
            "p/attach?stdout=1",
            SPDY_HEADERS.into(),
            500,
            "container not found (\\\"c\\\")",
        ),
        (
            BOB_TOKEN,
            "POST",
            "p/exec?command=sh&stdout=1",
            SPDY_HEADERS.into(),
            403,
            "cannot create resource \\\"pods/exec\\\"",
        ),
    ];
    for (token, method, path, headers, code, expected) in cases {
        let (head, mut stream) =
            request_upgrade(&server, token, &format!("{method} {PODS}/{path}"), &headers).await;
        assert!(
            head.starts_with(&format!("http/1.1 {code} ")),
            "{path}: {head}"
        );
        let length = head
            .lines()
            .find_map(|l| l.strip_prefix("content-length: "))
            .unwrap()
            .parse()
            .unwrap();
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        let body = String::from_utf8(body).unwrap();
        assert!(body.contains(expected), "{path}: {body}");
    }
    let (code, response) = server
        .get(&format!("{PODS}/p/exec?command=sh&stdout=1"))
        .await;
    assert_eq!(
        (code, response["message"].as_str()),
        (400, Some("Upgrade request required"))
    );
}

#[tokio::test]
async fn get_permission_does_not_allow_exec() {
    let pki = Pki::new();
    let agent_addr = start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = kontiki_tree::json!([{
        "apiGroups": [""],
        "resources": ["pods", "pods/exec"],
        "verbs": ["get"],
    }]);
    assert_eq!(
        server
            .post(
                &format!("{rbac}/roles"),
                &kontiki_tree::json!({"metadata": {"name": "look"}, "rules": rules})
            )
            .await
            .0,
        201
    );
    let binding = kontiki_tree::json!({
        "metadata": {"name": "look"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "look"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}],
    });
    assert_eq!(
        server
            .post(&format!("{rbac}/rolebindings"), &binding)
            .await
            .0,
        201
    );
    let bob = [("authorization", &*format!("Bearer {BOB_TOKEN}"))];
    eventually("bob's role binding takes effect", async || {
        server
            .send(Method::GET, &format!("{PODS}/p"), &bob, "")
            .await
            .0
            == 200
    })
    .await;
    let (head, _) = request_upgrade(
        &server,
        BOB_TOKEN,
        &format!("GET {PODS}/p/exec?command=sh&stdout=1"),
        WEBSOCKET_HEADERS,
    )
    .await;
    assert!(head.starts_with("http/1.1 403 "), "{head}");
}

#[tokio::test]
async fn server_shutdown_closes_pod_streams() {
    let pki = Pki::new();
    let agent_addr = start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let (_, mut stream) = request_upgrade(
        &server,
        ADMIN_TOKEN,
        &format!("POST {PODS}/p/exec?command=sh&stdin=1"),
        SPDY_HEADERS,
    )
    .await;
    let mut output = Vec::new();
    let shutdown =
        async { tokio::join!(stream.read_to_end(&mut output), server.handle.shutdown()) };
    let _ = tokio::time::timeout(Duration::from_secs(30), shutdown)
        .await
        .expect("the connection did not close when the server shut down");
}

#[tokio::test]
async fn node_proxy_returns_the_agents_response() {
    let pki = Pki::new();
    let agent_addr = start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let (code, headers, body) = server
        .send(
            Method::GET,
            "/api/v1/nodes/n1/proxy/stats/summary?only_cpu=1",
            &[("accept", "text/plain")],
            "",
        )
        .await;
    assert_eq!(
        (code, &body[..]),
        (500, &b"container not found (\"c\")"[..]),
        "the agent's response is returned unchanged"
    );
    assert_eq!(headers["x-asked"], "GET /stats/summary?only_cpu=1 HTTP/1.1");
    assert_eq!(server.get("/api/v1/nodes/none/proxy/metrics").await.0, 404);
}
