//! WebSockets that the API server terminates itself: exec with stdin close (`v5.channel.k8s.io`),
//! port-forward tunnels, watches and logs.

use std::net::SocketAddr;

use kontiki_wait::in_time;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::common::{ADMIN_TOKEN, Pki, Server};
use crate::logs::{self, PODS, agent_tls_acceptor, start_with_agent};
use crate::streams::{self, Stream, WEBSOCKET_HEADERS, read_head, request_upgrade};

const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

/// A minimal WebSocket client.
struct WebSocketClient(Stream);

impl WebSocketClient {
    /// Opens a WebSocket to a pod subresource. Also returns the response head.
    async fn open(server: &Server, path: &str, protocol: &str) -> (String, Self) {
        let protocol = if protocol.is_empty() {
            String::new()
        } else {
            format!("Sec-WebSocket-Protocol: {protocol}\r\n")
        };
        let (head, stream) = request_upgrade(
            server,
            ADMIN_TOKEN,
            &format!("GET {PODS}/{path}"),
            &format!("{WEBSOCKET_HEADERS}{protocol}"),
        )
        .await;
        (head, Self(stream))
    }

    async fn send_frame(&mut self, kind: u8, bytes: &[u8]) {
        let mask = [9, 8, 7, 6];
        let masked = bytes
            .iter()
            .zip(mask.iter().cycle())
            .map(|(byte, mask)| byte ^ mask);
        let frame: Vec<u8> = [kind, 0x80 | u8::try_from(bytes.len()).unwrap()]
            .into_iter()
            .chain(mask)
            .chain(masked)
            .collect();
        self.0.write_all(&frame).await.unwrap();
    }

    /// Reads the next frame and returns its first byte (FIN bit and opcode) and its payload as
    /// UTF-8.
    async fn read_text(&mut self) -> (u8, String) {
        let (kind, bytes) = self.read_frame().await;
        (kind, String::from_utf8(bytes).unwrap())
    }

    async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let read_one = async {
            let kind = self.0.read_u8().await.unwrap();
            let length = match self.0.read_u8().await.unwrap() {
                126 => self.0.read_u16().await.unwrap().into(),
                length => usize::from(length),
            };
            let mut bytes = vec![0; length];
            self.0.read_exact(&mut bytes).await.unwrap();
            (kind, bytes)
        };
        in_time("a frame arrives", read_one).await
    }

    /// Reads the next frame, which must be a close frame, and returns its status code and reason.
    async fn read_close(&mut self) -> (u16, String) {
        let (kind, bytes) = self.read_frame().await;
        assert_eq!(kind, CLOSE, "{bytes:?}");
        (
            u16::from_be_bytes([bytes[0], bytes[1]]),
            String::from_utf8(bytes[2..].to_vec()).unwrap(),
        )
    }
}

/// Reads one SPDY frame and returns its header and body, or `None` at the end of the stream.
async fn read_spdy_frame(stream: &mut (impl AsyncRead + Unpin)) -> Option<([u8; 8], Vec<u8>)> {
    let mut head = [0; 8];
    stream.read_exact(&mut head).await.ok()?;
    let mut body = vec![0; u32::from_be_bytes([0, head[5], head[6], head[7]]) as usize];
    stream.read_exact(&mut body).await.ok()?;
    Some((head, body))
}

/// Starts a mock agent that runs `cat` for every exec, over SPDY like a real runtime. When stdin
/// closes, it writes to stderr, reports success on the error stream, and sends GOAWAY. An attach
/// gets a terminal, which also prints its size.
pub(crate) async fn start_spdy_cat_agent(pki: &Pki) -> SocketAddr {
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
                let expected = [
                    "POST /exec/default/p/c?command=cat&input=1&output=1&error=1 ",
                    "POST /attach/default/p/c?input=1&output=1&tty=1 ",
                ];
                let has_tty = request_head.starts_with(expected[1]);
                assert!(
                    has_tty || request_head.starts_with(expected[0]),
                    "{request_head}"
                );
                assert!(
                    request_head
                        .to_ascii_lowercase()
                        .contains("x-stream-protocol-version: v4.channel.k8s.io\r\n"),
                    "{request_head}"
                );
                let upgrade_headers = "Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\
                    X-Stream-Protocol-Version: v4.channel.k8s.io";
                stream
                    .write_all(
                        format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade_headers}\r\n\r\n")
                            .as_bytes(),
                    )
                    .await
                    .unwrap();
                let mut streams = Vec::new();
                let data = |id: u8, text: &str| {
                    [
                        &[0, 0, 0, id, 0, 0, 0, u8::try_from(text.len()).unwrap()][..],
                        text.as_bytes(),
                    ]
                    .concat()
                };
                while let Some((head, body)) = read_spdy_frame(&mut stream).await {
                    if head[..4] == [0x80, 3, 0, 1] {
                        // The header block is stored uncompressed, so it can be searched as text.
                        let text = String::from_utf8_lossy(&body).into_owned();
                        let name = ["stdin", "stdout", "stderr", "error", "resize"]
                            .into_iter()
                            .find(|name| text.contains(name));
                        streams.push((name.unwrap(), body[3]));
                        stream
                            .write_all(&[0x80, 3, 0, 2, 0, 0, 0, 4, 0, 0, 0, body[3]])
                            .await
                            .unwrap();
                        continue;
                    }
                    let id =
                        |name: &str| streams.iter().find(|(known, _)| *known == name).unwrap().1;
                    if has_tty && head[3] == id("resize") {
                        let text = format!("resize {}", String::from_utf8_lossy(&body));
                        stream.write_all(&data(id("stdout"), &text)).await.unwrap();
                        continue;
                    }
                    assert_eq!(head[3], id("stdin"));
                    if !body.is_empty() {
                        stream
                            .write_all(&data(id("stdout"), std::str::from_utf8(&body).unwrap()))
                            .await
                            .unwrap();
                    }
                    if head[4] == 1 {
                        if !has_tty {
                            stream.write_all(&data(id("stderr"), "bye")).await.unwrap();
                        }
                        let report = data(id("error"), "{\"status\":\"Success\"}");
                        stream.write_all(&report).await.unwrap();
                        stream
                            .write_all(&[0x80, 3, 0, 7, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0])
                            .await
                            .unwrap();
                        return stream.shutdown().await.unwrap();
                    }
                }
            });
        }
    });
    addr
}

const EXEC_CAT: &str = "p/exec?command=cat&stdin=1&stdout=1&stderr=1";

#[tokio::test]
async fn exec_forwards_stdin_close_to_the_command() {
    let pki = Pki::new();
    let agent_addr = start_spdy_cat_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let (head, mut client) =
        WebSocketClient::open(&server, EXEC_CAT, "v5.channel.k8s.io, v4.channel.k8s.io").await;
    assert!(
        head.starts_with("http/1.1 101 ")
            && head.contains("sec-websocket-protocol: v5.channel.k8s.io\r\n"),
        "{head}"
    );
    assert!(
        head.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=\r\n"),
        "{head}"
    );
    assert_eq!(
        client.read_text().await,
        (BINARY, "\u{1}".into()),
        "an empty stdout message signals readiness"
    );
    client.send_frame(BINARY, b"\0hello").await;
    assert_eq!(client.read_text().await, (BINARY, "\u{1}hello".into()));
    // One message in two frames, with a ping between them.
    client.send_frame(0x02, b"\0a").await;
    client.send_frame(PING, b"x").await;
    client.send_frame(0x80, b"b").await;
    let mut received = [
        client.read_text().await,
        client.read_text().await,
        client.read_text().await,
    ];
    received.sort();
    assert_eq!(
        received,
        [
            (BINARY, "\u{1}a".into()),
            (BINARY, "\u{1}b".into()),
            (PONG, "x".into())
        ]
    );
    client.send_frame(BINARY, &[255, 0]).await;
    assert_eq!(
        client.read_text().await,
        (BINARY, "\u{2}bye".into()),
        "output continues after stdin is closed"
    );
    assert_eq!(
        client.read_text().await,
        (BINARY, "\u{3}{\"status\":\"Success\"}".into())
    );
    assert_eq!(client.read_close().await, (1_000, String::new()));
}

#[tokio::test]
async fn port_forward_tunnel_carries_the_spdy_stream() {
    let pki = Pki::new();
    let agent_addr = streams::start_echo_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let (head, mut client) =
        WebSocketClient::open(&server, "p/portforward", "SPDY/3.1+portforward.k8s.io").await;
    assert!(
        head.contains("sec-websocket-protocol: spdy/3.1+portforward.k8s.io\r\n"),
        "{head}"
    );
    assert_eq!(client.read_text().await, (BINARY, "ready ".into()));
    client.send_frame(BINARY, b"hello").await;
    assert_eq!(client.read_text().await, (BINARY, "hello".into()));
    client.send_frame(CLOSE, &1_000_u16.to_be_bytes()).await;
    assert_eq!(client.read_close().await, (1_000, String::new()));
    assert_eq!(
        client.0.read(&mut [0; 1]).await.unwrap(),
        0,
        "the connection closes after the close frame"
    );
}

#[tokio::test]
async fn close_frame_reports_protocol_errors_and_shutdown() {
    let pki = Pki::new();
    let agent_addr = start_spdy_cat_agent(&pki).await;
    let server = start_with_agent(pki, agent_addr).await;
    let (_, mut client) = WebSocketClient::open(&server, EXEC_CAT, "v5.channel.k8s.io").await;
    client.read_text().await;
    client.send_frame(TEXT, b"0hello").await;
    assert_eq!(
        client.read_close().await,
        (
            1_003,
            "this subprotocol does not allow text messages".into()
        )
    );
    let (_, mut client) = WebSocketClient::open(&server, EXEC_CAT, "v5.channel.k8s.io").await;
    client.read_text().await;
    client.send_frame(0x83, b"").await;
    assert_eq!(client.read_close().await.0, 1_002);
    let (_, mut client) = WebSocketClient::open(&server, EXEC_CAT, "v5.channel.k8s.io").await;
    client.read_text().await;
    let (close, ()) = tokio::join!(client.read_close(), server.handle.shutdown());
    assert_eq!(
        close,
        (
            1_001,
            "this API server is shutting down; connect to another one".into()
        )
    );
}

#[tokio::test]
async fn watch_accepts_a_bearer_token_as_subprotocol() {
    let server = Server::start().await;
    let config_maps = "/api/v1/namespaces/default/configmaps";
    let token = |text: &str| {
        format!(
            "{WEBSOCKET_HEADERS}Sec-WebSocket-Protocol: \
             base64url.bearer.authorization.k8s.io.{text}, x\r\n"
        )
    };
    let (head, _) = request_upgrade(
        &server,
        "",
        &format!("GET {config_maps}?watch=1"),
        &token("Ym9i"),
    )
    .await;
    assert!(head.starts_with("http/1.1 401 "), "{head}");
    // The base64url encoding of the admin token.
    let (head, stream) = request_upgrade(
        &server,
        "",
        &format!("GET {config_maps}?watch=1"),
        &token("YWRtaW50b2tlbg"),
    )
    .await;
    assert!(
        head.starts_with("http/1.1 101 ") && !head.contains("sec-websocket-protocol"),
        "{head}"
    );
    let mut client = WebSocketClient(stream);
    for name in ["a", "b"] {
        assert_eq!(
            server
                .post(
                    config_maps,
                    &kontiki_tree::json!({"metadata": {"name": name}})
                )
                .await
                .0,
            201
        );
        let (kind, event) = client.read_text().await;
        let event: kontiki_tree::Value = serde_json::from_str(&event).unwrap();
        assert_eq!(
            (kind, &event["type"], &event["object"]["metadata"]["name"]),
            (TEXT, &"ADDED".into(), &name.into())
        );
    }
    client.send_frame(CLOSE, b"").await;
    assert_eq!(client.read_close().await, (1_000, String::new()));
}

#[tokio::test]
async fn watch_falls_back_to_json_for_a_client_that_prefers_protobuf() {
    let server = Server::start().await;
    let headers = format!(
        "{WEBSOCKET_HEADERS}Authorization: Bearer admintoken\r\n\
         Accept: application/vnd.kubernetes.protobuf,application/json\r\n"
    );
    let (head, stream) =
        request_upgrade(&server, "", "GET /api/v1/namespaces?watch=1", &headers).await;
    assert!(head.starts_with("http/1.1 101 "), "{head}");
    let (_, event) = WebSocketClient(stream).read_text().await;
    assert!(event.starts_with(r#"{"type":"ADDED""#), "{event}");
}

#[tokio::test]
async fn logs_are_streamed_as_websocket_messages() {
    let server = logs::start_with_log_agent(3).await;
    for (protocol, kind, first, second) in [
        (
            "",
            BINARY,
            "/containerLogs/default/p/c?follow=true\n",
            "line 1\n",
        ),
        (
            "binary.k8s.io",
            BINARY,
            "/containerLogs/default/p/c?follow=true\n",
            "line 1\n",
        ),
        (
            "base64.binary.k8s.io",
            TEXT,
            "L2NvbnRhaW5lckxvZ3MvZGVmYXVsdC9wL2M/Zm9sbG93PXRydWUK",
            "bGluZSAxCg==",
        ),
    ] {
        let (head, mut client) =
            WebSocketClient::open(&server, "p/log?follow=true", protocol).await;
        let negotiated = head
            .lines()
            .find_map(|line| line.strip_prefix("sec-websocket-protocol: "))
            .unwrap_or_default();
        assert_eq!(negotiated, protocol, "{head}");
        assert_eq!(
            client.read_text().await,
            (kind, String::new()),
            "{protocol}: the first message is empty"
        );
        assert_eq!(
            (client.read_text().await, client.read_text().await),
            ((kind, first.into()), (kind, second.into())),
            "{protocol}"
        );
        client.read_text().await;
        assert_eq!(client.read_close().await, (1_000, String::new()));
    }
    assert!(
        WebSocketClient::open(&server, "p/log", "other")
            .await
            .0
            .starts_with("http/1.1 403 ")
    );
    assert!(
        WebSocketClient::open(&server, "p/log?container=zz", "binary.k8s.io")
            .await
            .0
            .starts_with("http/1.1 400 ")
    );
}
