//! The tunnels of nodes behind NAT, with a mock agent: who may open one, whose traffic it gets, and
//! what happens when it fails.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_apiserver::TlsConfig;
use kontiki_proto::tunnel::{ID_HEADER, NODE_ANNOTATION, PATH, PROTOCOL};
use kontiki_tree::json;
use kontiki_wait::{in_time, until_ok};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::common::{Pki, Server};
use crate::logs::{PODS, agent_tls_acceptor, follow_log, start_with_agent};

/// A user and its group.
type Identity = (&'static str, &'static str);
const N1: Identity = ("system:node:n1", "system:nodes");
const N2: Identity = ("system:node:n2", "system:nodes");
const SERVER: Identity = ("kontiki:server-2", "system:masters");

/// Starts a server with the pod `p` on the node `n1`, which is behind NAT. The listener has the
/// address of that node.
async fn start() -> (Server, std::net::TcpListener) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let server = start_with_agent(Pki::new(), listener.local_addr().unwrap()).await;
    let patch = json!({"metadata": {"annotations": {NODE_ANNOTATION: "true"}}});
    assert_eq!(server.merge_patch("/api/v1/nodes/n1", &patch).await.0, 200);
    (server, listener)
}

/// Returns the upgraded connection, or the status code of the refusal.
async fn upgrade(server: &Server, identity: Identity, path: &str) -> Result<Upgraded, u16> {
    upgrade_with_id(server, identity, path, 1).await
}

async fn upgrade_with_id(
    server: &Server,
    (user, group): Identity,
    path: &str,
    id: u64,
) -> Result<Upgraded, u16> {
    let tcp = TcpStream::connect(server.addr()).await.unwrap();
    let connector = server.tls_connector(b"http/1.1", Some(server.pki.issue(user, &[group])));
    let tls = connector.connect("localhost".try_into().unwrap(), tcp);
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(tls.await.unwrap()));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection.with_upgrades());
    let request = Request::get(path)
        .header(header::HOST, "localhost")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, PROTOCOL)
        .header(ID_HEADER, id)
        .body(Empty::<Bytes>::new());
    let response = sender.send_request(request.unwrap()).await.unwrap();
    match response.status().as_u16() {
        101 => Ok(hyper::upgrade::on(response).await.unwrap()),
        status => Err(status),
    }
}

/// Serves a kubelet API whose log is `line`, and never ends if it is followed.
async fn serve_kubelet_api(stream: Upgraded, acceptor: TlsAcceptor, line: &'static str) {
    let Ok(tls) = acceptor.accept(TokioIo::new(stream)).await else {
        return;
    };
    let service = service_fn(|request: Request<Incoming>| {
        let is_endless = request.uri().to_string().contains("follow=true");
        let (chunk, count) = if is_endless {
            (line.repeat(4_096), usize::MAX)
        } else {
            (line.to_owned(), 1)
        };
        let frames = futures::stream::repeat(Bytes::from(chunk)).take(count);
        let body = StreamBody::new(frames.map(|chunk| Ok::<_, Infallible>(Frame::data(chunk))));
        std::future::ready(Ok::<_, Infallible>(Response::new(body)))
    });
    let connection = hyper::server::conn::http1::Builder::new();
    let _ = connection
        .serve_connection(TokioIo::new(tls), service)
        .await;
}

struct MockTunnel {
    /// Ends with the tunnel.
    task: JoinHandle<()>,
    /// Cancelling this makes the agent send GOAWAY.
    drain: CancellationToken,
}

/// Opens a tunnel and serves it with a certificate from `pki`.
async fn open_tunnel(
    server: &Server,
    identity: Identity,
    pki: &Pki,
    line: &'static str,
) -> MockTunnel {
    serve_tunnel(upgrade(server, identity, PATH).await.unwrap(), pki, line)
}

fn serve_tunnel(io: Upgraded, pki: &Pki, line: &'static str) -> MockTunnel {
    let acceptor = agent_tls_acceptor(pki);
    let service = service_fn(move |request: Request<Incoming>| {
        let acceptor = acceptor.clone();
        tokio::spawn(async move {
            if let Ok(stream) = hyper::upgrade::on(request).await {
                serve_kubelet_api(stream, acceptor, line).await;
            }
        });
        std::future::ready(Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())))
    });
    let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    let mut connection = Box::pin(builder.serve_connection(io, service));
    let drain = CancellationToken::new();
    let drained = drain.clone();
    let task = tokio::spawn(async move {
        if drained.run_until_cancelled(&mut connection).await.is_none() {
            connection.as_mut().graceful_shutdown();
            drop(connection.await);
        }
    });
    MockTunnel { task, drain }
}

async fn read_log(server: &Server) -> (u16, String) {
    let path = format!("{PODS}/p/log");
    let (status, _, body) = server.send(Method::GET, &path, &[], "").await;
    (status, String::from_utf8_lossy(&body).into_owned())
}

async fn read_more_than_buffers(log: &mut Incoming) {
    let mut received = 0;
    while received < 16 << 20 {
        let frame = in_time("the next part of the log", log.frame()).await;
        received += frame.unwrap().unwrap().into_data().unwrap().len();
    }
}

#[tokio::test]
async fn node_is_reached_only_through_its_own_tunnel() {
    let (server, node_address) = start().await;
    open_tunnel(&server, N2, &server.pki, "n2").await;
    let (status, message) = read_log(&server).await;
    assert!(
        status == 503 && message.contains("behind NAT: its agent has no tunnel open"),
        "{status}: {message}"
    );
    open_tunnel(&server, N1, &server.pki, "n1").await;
    assert_eq!(read_log(&server).await, (200, "n1".into()));
    assert!(node_address.accept().is_err(), "the address was dialed");
}

#[tokio::test]
async fn only_nodes_open_tunnels_and_only_servers_use_them() {
    let (server, _node_address) = start().await;
    open_tunnel(&server, N1, &server.pki, "n1").await;
    let stream_to_n1 = format!("{PATH}/n1");
    for (identity, path) in [
        (("system:node:n1", "developers"), PATH),
        (("bob", "system:nodes"), PATH),
        (SERVER, PATH),
        (N1, &stream_to_n1),
        (N2, &stream_to_n1),
    ] {
        let refusal = upgrade(&server, identity, path).await.err();
        assert_eq!(refusal, Some(403), "{identity:?} {path}");
    }
    assert_eq!(server.get(PATH).await.0, 400);
    let unknown = upgrade(&server, SERVER, &format!("{PATH}/n2")).await;
    assert_eq!(unknown.err(), Some(503));
    assert!(upgrade(&server, SERVER, &stream_to_n1).await.is_ok());
}

#[tokio::test]
async fn certificate_of_the_agent_is_verified_inside_the_tunnel() {
    let (server, _node_address) = start().await;
    open_tunnel(&server, N1, &Pki::new(), "n1").await;
    let (status, message) = read_log(&server).await;
    assert!(
        status == 503 && message.contains("invalid peer certificate"),
        "{status}: {message}"
    );
}

#[tokio::test]
async fn request_moves_from_a_silent_tunnel_to_its_replacement() {
    let (server, _node_address) = start().await;
    let mut silent = TokioIo::new(upgrade(&server, N1, PATH).await.unwrap());
    let replace = async {
        // The server's preface and settings are shorter, so this includes a CONNECT request.
        silent.read_exact(&mut [0; 80]).await.unwrap();
        open_tunnel(&server, N1, &server.pki, "new").await;
    };
    assert_eq!(
        tokio::join!(read_log(&server), replace).0,
        (200, "new".into())
    );
    let closed = silent.read_to_end(&mut Vec::new()).await;
    assert!(closed.is_ok() || closed.unwrap_err().kind() == std::io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn clients_that_stop_reading_block_no_other_stream() {
    let (server, _node_address) = start().await;
    open_tunnel(&server, N1, &server.pki, "line").await;
    let follow = || follow_log(&server);
    let _stalled = [follow().await, follow().await, follow().await];
    // The streams take turns, so the stalled ones fill all their buffers during this.
    read_more_than_buffers(&mut follow().await).await;
    assert_eq!(read_log(&server).await, (200, "line".into()));
}

#[tokio::test]
async fn server_without_a_tunnel_uses_that_of_another_server() {
    let (first, _node_address) = start().await;
    let (second, _other_address) = start().await;
    // The second server has its own CA, and verifies the agent itself.
    open_tunnel(&first, N1, &second.pki, "relayed").await;
    let first = Arc::new(first);
    second.handle.set_tunnel_relay(Arc::new(move |node| {
        let first = Arc::clone(&first);
        Box::pin(async move {
            let stream = upgrade(&first, SERVER, &format!("{PATH}/{node}")).await;
            stream.map_err(|status| std::io::Error::other(status.to_string()))
        })
    }));
    assert_eq!(read_log(&second).await, (200, "relayed".into()));
}

#[tokio::test]
async fn tunnel_is_closed_when_its_certificate_is_no_longer_trusted() {
    let (server, _node_address) = start().await;
    let tunnel = open_tunnel(&server, N1, &server.pki, "n1").await;
    assert_eq!(read_log(&server).await.0, 200);
    let new_pki = Pki::new();
    let (cert, key) = new_pki.issue("kontiki-apiserver", &["system:masters"]);
    let tls = TlsConfig {
        cert_pem: cert.into(),
        key_pem: key.into(),
        client_ca_pem: new_pki.ca_pem().into(),
    };
    let handle = &server.handle;
    let reloaded = handle.reload_certificates(&tls, &tls.client_ca_pem, None);
    reloaded.unwrap();
    in_time("the tunnel is closed", tunnel.task).await.unwrap();
}

#[tokio::test]
async fn draining_tunnel_keeps_its_streams_and_closes_after_the_last() {
    let (server, _node_address) = start().await;
    let old = open_tunnel(&server, N1, &server.pki, "old").await;
    let mut log = follow_log(&server).await;
    old.drain.cancel();
    read_more_than_buffers(&mut log).await;
    // This request finds only the draining tunnel, and waits for the next.
    let replace = async {
        read_more_than_buffers(&mut log).await;
        let io = upgrade_with_id(&server, N1, PATH, 2).await.unwrap();
        serve_tunnel(io, &server.pki, "new");
    };
    let read = until_ok("a log", async || match read_log(&server).await {
        (200, log) => Ok(log),
        failure => Err(failure),
    });
    assert_eq!(tokio::join!(read, replace).0, "new");
    read_more_than_buffers(&mut log).await;
    drop(log);
    in_time("the old tunnel is closed", old.task).await.unwrap();
}

#[tokio::test]
async fn too_many_tunnels_of_one_node_close_its_oldest() {
    let (server, _node_address) = start().await;
    let oldest = open_tunnel(&server, N1, &server.pki, "oldest").await;
    assert_eq!(read_log(&server).await.0, 200);
    for id in 2..=9 {
        let io = upgrade_with_id(&server, N1, PATH, id).await.unwrap();
        serve_tunnel(io, &server.pki, "newer");
    }
    in_time("the oldest is closed", oldest.task).await.unwrap();
    assert_eq!(read_log(&server).await, (200, "newer".into()));
}
