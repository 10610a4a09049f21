//! Connections into a pod, through a node agent that is not real: it sends back what it is sent, and says when it has heard the end.

use std::net::SocketAddr;
use std::time::Duration;

use http::Method;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{ADMIN, BOB, Pki, Server};
use crate::logs::{PODS, acceptor, server_with};

/// Reads the head of a request or an answer.
pub(crate) async fn head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let Ok(byte) = stream.read_u8().await else { break };
        head.push(byte);
    }
    String::from_utf8(head).unwrap()
}

/// An agent that switches protocols for every request but those of `attach`, and tells in a header what it was asked for.
pub(crate) async fn agent(pki: &Pki) -> SocketAddr {
    let acceptor = acceptor(pki);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let Ok(mut stream) = acceptor.accept(socket).await else { return };
                let asked = head(&mut stream).await;
                let line = asked.lines().next().unwrap_or_default().to_owned();
                let asked = asked.to_ascii_lowercase();
                let said = |name: &str| asked.lines().find_map(|l| l.strip_prefix(&format!("{name}: "))).unwrap_or("-").to_owned();
                if !asked.contains("upgrade: ") || line.contains("/attach/") {
                    let why = "container not found (\"c\")";
                    let answer =
                        format!("HTTP/1.1 500 Internal Server Error\r\nX-Asked: {line}\r\nContent-Length: {}\r\n\r\n{why}", why.len());
                    return stream.write_all(answer.as_bytes()).await.unwrap();
                }
                let protocols = format!("{} {}", said("x-stream-protocol-version"), said("sec-websocket-protocol"));
                let switch = format!("Connection: Upgrade\r\nUpgrade: {}\r\nX-Asked: {line}\r\nX-Protocols: {protocols}", said("upgrade"));
                // The first bytes may come together with the head.
                stream.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{switch}\r\n\r\nready ").as_bytes()).await.unwrap();
                let mut bytes = [0; 1024];
                while let Ok(n @ 1..) = stream.read(&mut bytes).await {
                    stream.write_all(&bytes[..n]).await.unwrap();
                }
                // Fails if the client has gone altogether.
                let _ = stream.write_all(b" end").await;
                let _ = stream.shutdown().await;
            });
        }
    });
    addr
}

pub(crate) type Stream = tokio_rustls::client::TlsStream<TcpStream>;

/// Asks for another protocol; returns the head of the answer and the connection.
pub(crate) async fn upgrade(s: &Server, token: &str, request: &str, headers: &str) -> (String, Stream) {
    let tcp = TcpStream::connect(s.addr()).await.unwrap();
    let mut stream = s.tls(b"http/1.1", None).connect(ServerName::try_from("localhost").unwrap(), tcp).await.unwrap();
    let token = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    let common = format!("Host: localhost\r\n{token}Connection: Upgrade\r\n");
    stream.write_all(format!("{request} HTTP/1.1\r\n{common}{headers}\r\n").as_bytes()).await.unwrap();
    (head(&mut stream).await.to_ascii_lowercase(), stream)
}

const SPDY: &str = "Upgrade: SPDY/3.1\r\nX-Stream-Protocol-Version: v4.channel.k8s.io\r\nContent-Length: 0\r\n";
pub(crate) const WEBSOCKET: &str = "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

#[tokio::test]
async fn bytes_go_both_ways_until_both_sides_have_ended() {
    let pki = Pki::new();
    let node = agent(&pki).await;
    let s = server_with(pki, node).await;
    let words = "command=sh&command=-c&command=a%26b&stdin=true&stdout=true&stderr=true";
    // What is asked of the server, and of the agent.
    let table = [
        (
            format!("POST {PODS}/p/exec?{words}"),
            SPDY.to_owned(),
            "post /exec/default/p/c?command=sh&command=-c&command=a%26b&input=1&output=1&error=1 http/1.1",
            "v4.channel.k8s.io -",
        ),
        (
            format!("GET {PODS}/p/exec?container=c&command=sh&stdout=1&stderr=1&tty=1"),
            format!("{WEBSOCKET}Sec-WebSocket-Protocol: v9.channel.k8s.io, v4.channel.k8s.io\r\n"),
            "get /exec/default/p/c?command=sh&output=1&tty=1 http/1.1",
            "- v4.channel.k8s.io",
        ),
        (format!("POST {PODS}/p/portforward"), SPDY.to_owned(), "post /portforward/default/p? http/1.1", "v4.channel.k8s.io -"),
        (
            format!("GET {PODS}/p/portforward?ports=80,81"),
            WEBSOCKET.to_owned(),
            "get /portforward/default/p?port=80&port=81 http/1.1",
            "- -",
        ),
    ];
    for (request, headers, asked, protocols) in table {
        let (head, mut stream) = upgrade(&s, ADMIN, &request, &headers).await;
        assert!(head.starts_with("http/1.1 101 "), "{request}: {head}");
        assert!(head.contains(&format!("x-asked: {asked}\r\n")), "{request}: {head}");
        assert!(head.contains(&format!("x-protocols: {protocols}\r\n")), "{request}: {head}");
        stream.write_all(b"hello").await.unwrap();
        // The client has said all that it has to say, and still hears the rest.
        stream.shutdown().await.unwrap();
        let mut heard = String::new();
        stream.read_to_string(&mut heard).await.unwrap();
        assert_eq!(heard, "ready hello end", "{request}");
    }
}

#[tokio::test]
async fn what_cannot_be_opened_is_refused_in_kubernetes_words() {
    let pki = Pki::new();
    let node = agent(&pki).await;
    let s = server_with(pki, node).await;
    let newest = |name: &str| format!("{WEBSOCKET}Sec-WebSocket-Protocol: {name}\r\n");
    // Clients take any refusal of these two as a reason to come again with SPDY.
    let table = [
        (ADMIN, "GET", "p/exec?command=sh&stdout=1", newest("v9.channel.k8s.io"), 403, "unable to negotiate protocol"),
        (ADMIN, "GET", "p/portforward", newest("SPDY/9+portforward.k8s.io"), 403, "unable to negotiate protocol"),
        (ADMIN, "POST", "none/exec?command=sh&stdout=1", SPDY.into(), 404, "pods \\\"none\\\" not found"),
        (ADMIN, "POST", "p/exec?command=sh", SPDY.into(), 400, "you must specify at least 1 of stdin, stdout, stderr"),
        (ADMIN, "POST", "p/exec?stdout=1", SPDY.into(), 400, "you must specify at least one command"),
        (ADMIN, "POST", "p/exec?command=sh&stdout=1&container=zz", SPDY.into(), 400, "container zz is not valid for pod p"),
        (ADMIN, "GET", "p/portforward?ports=0", WEBSOCKET.into(), 400, "is no port"),
        (ADMIN, "POST", "p/attach?stdout=1", SPDY.into(), 500, "container not found (\\\"c\\\")"),
        (BOB, "POST", "p/exec?command=sh&stdout=1", SPDY.into(), 403, "cannot create resource \\\"pods/exec\\\""),
    ];
    for (token, method, path, headers, code, why) in table {
        let (head, mut stream) = upgrade(&s, token, &format!("{method} {PODS}/{path}"), &headers).await;
        assert!(head.starts_with(&format!("http/1.1 {code} ")), "{path}: {head}");
        let length = head.lines().find_map(|l| l.strip_prefix("content-length: ")).unwrap().parse().unwrap();
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.unwrap();
        let body = String::from_utf8(body).unwrap();
        assert!(body.contains(why), "{path}: {body}");
    }
    let (code, answer) = s.get(&format!("{PODS}/p/exec?command=sh&stdout=1")).await;
    assert_eq!((code, answer["message"].as_str()), (400, Some("Upgrade request required")));
}

#[tokio::test]
async fn who_may_only_look_runs_nothing() {
    let pki = Pki::new();
    let node = agent(&pki).await;
    let s = server_with(pki, node).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = serde_json::json!([{"apiGroups": [""], "resources": ["pods", "pods/exec"], "verbs": ["get"]}]);
    assert_eq!(s.post(&format!("{rbac}/roles"), &serde_json::json!({"metadata": {"name": "look"}, "rules": rules})).await.0, 201);
    let binding = serde_json::json!({
        "metadata": {"name": "look"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "look"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}],
    });
    assert_eq!(s.post(&format!("{rbac}/rolebindings"), &binding).await.0, 201);
    let bob = [("authorization", &*format!("Bearer {BOB}"))];
    for attempt in 0.. {
        if s.send(Method::GET, &format!("{PODS}/p"), &bob, "").await.0 == 200 {
            break;
        }
        assert!(attempt < 200, "he may not even look");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (head, _) = upgrade(&s, BOB, &format!("GET {PODS}/p/exec?command=sh&stdout=1"), WEBSOCKET).await;
    assert!(head.starts_with("http/1.1 403 "), "{head}");
}

#[tokio::test]
async fn a_stopped_server_ends_the_connections_into_pods() {
    let pki = Pki::new();
    let node = agent(&pki).await;
    let s = server_with(pki, node).await;
    let (_, mut stream) = upgrade(&s, ADMIN, &format!("POST {PODS}/p/exec?command=sh&stdin=1"), SPDY).await;
    let mut heard = Vec::new();
    let both = async { tokio::join!(stream.read_to_end(&mut heard), s.handle.shutdown()) };
    let _ = tokio::time::timeout(Duration::from_secs(30), both).await.expect("the connection outlives its server");
}

#[tokio::test]
async fn what_a_node_tells_is_passed_on() {
    let pki = Pki::new();
    let node = agent(&pki).await;
    let s = server_with(pki, node).await;
    let (code, headers, body) =
        s.send(Method::GET, "/api/v1/nodes/n1/proxy/stats/summary?only_cpu=1", &[("accept", "text/plain")], "").await;
    assert_eq!((code, &body[..]), (500, &b"container not found (\"c\")"[..]), "the agent's answer, whatever it is");
    assert_eq!(headers["x-asked"], "GET /stats/summary?only_cpu=1 HTTP/1.1");
    assert_eq!(s.get("/api/v1/nodes/none/proxy/metrics").await.0, 404);
}
