//! What bounds the memory and the work of gRPC calls: the memory budget, flow control, and the
//! limit on cancelled streams.

use axum::body::Body;
use bytes::{BufMut as _, Bytes};
use futures::{StreamExt as _, stream};
use http::Request;
use kontiki_apiserver::MemoryAllowance;
use kontiki_proto::api;
use kontiki_proto::api::discovery_client::DiscoveryClient;
use kontiki_proto::api::watches_client::WatchesClient;
use kontiki_tree::json;
use kontiki_wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::common::Server;
use crate::typed_client::TypedClient;

#[tokio::test]
async fn encoded_objects_count_toward_the_memory_budget() {
    const BYTES: usize = 100_000;
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let object = json!({"metadata": {"name": "a"}, "data": {"k": "v".repeat(BYTES)}});
    server
        .must_create("/api/v1/namespaces/default/configmaps", object)
        .await;
    let name = json!({"namespace": "default", "name": "a"});
    let get = async || client.call("core.v1.ConfigMaps/Get", name.clone()).await;
    let used = || server.handle.memory_usage().object_bytes;
    // This list waits until the watch cache has the event of the create.
    server.get("/api/v1/namespaces/default/configmaps").await;
    let before = used();
    get().await.unwrap();
    assert!(used() > before + BYTES, "{before} and {}", used());

    server.handle.set_memory_allowance(MemoryAllowance {
        event_bytes: 0,
        encoding_bytes: 0,
        exhausted: false,
    });
    let after_eviction = used();
    assert!(after_eviction <= before);
    get().await.unwrap();
    assert!(used() < after_eviction + BYTES);
}

#[tokio::test]
async fn large_message_of_a_read_or_a_stream_reserves_memory() {
    const BYTES: usize = 1 << 20;
    let server = Server::start().await;
    let mut connection = server.connect(Some(server.pki.issue("bob", &[]))).await;
    let reserved = || server.handle.client_memory().usage().work;
    for method in [
        "core.v1.Pods/List",
        "api.v1.Streams/Proxy",
        "api.v1.Streams/Exec",
    ] {
        let mut header = vec![0];
        header.put_u32(BYTES as u32);
        let header = std::io::Result::Ok(Bytes::from(header));
        let body = stream::iter([header]).chain(stream::pending());
        let request = Request::post(format!("https://localhost/kontiki.{method}"))
            .header("content-type", "application/grpc")
            .body(Body::from_stream(body));
        let call = tokio::spawn(connection.send_request(request.unwrap()));
        eventually("memory is reserved", async || reserved() >= BYTES).await;
        call.abort();
        eventually("memory is released", async || reserved() == 0).await;
    }
}

#[tokio::test]
async fn request_with_very_many_entries_is_rejected_before_it_is_decoded() {
    let server = Server::start().await;
    let request = api::WatchSelectionsRequest {
        selections: vec![api::Selection::default(); 10_001],
        ..Default::default()
    };
    let mut anonymous = WatchesClient::new(server.grpc_channel(None).await);
    let error = anonymous.watch(request).await.unwrap_err();
    assert!(error.message().contains("10000 entries"), "{error}");
}

#[tokio::test]
async fn discovery_and_reflection_are_subject_to_flow_control() {
    let server = Server::start().await;
    let bob = server
        .grpc_channel(Some(server.pki.issue("bob", &[])))
        .await;
    let level = async || {
        let metrics = server.get("/metrics").await.1;
        let dispatched = metrics.as_str().unwrap().lines().filter(|line| {
            line.starts_with("apiserver_flowcontrol_dispatched_requests_total")
                && line.contains("global-default")
        });
        dispatched.collect::<String>()
    };
    let before = level().await;
    let mut client = DiscoveryClient::new(bob.clone());
    let request = api::ListResourceTypesRequest {};
    client.list_resource_types(request).await.unwrap();
    let after_discovery = level().await;
    assert_ne!(after_discovery, before);
    TypedClient::connect(bob).await;
    assert_ne!(level().await, after_discovery);
}

fn http2_frame(frame_type: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_uint(payload.len() as u64, 3);
    frame.extend([frame_type, flags]);
    frame.put_u32(stream);
    frame.extend(payload);
    frame
}

/// Opens and cancels this many streams before the server reads any, as a client does whose
/// deadlines a busy server has missed. Returns whether the connection then answers a ping.
async fn survives_cancelled_streams(server: &Server, count: u32) -> bool {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;
    const END_STREAM_AND_HEADERS: u8 = 5;
    const CANCEL: [u8; 4] = [0, 0, 0, 8];
    // `GET https://a/` in HPACK.
    const REQUEST: [u8; 6] = [0x82, 0x87, 0x84, 0x01, 0x01, b'a'];
    let tcp = tokio::net::TcpStream::connect(server.addr()).await.unwrap();
    let connector = server.tls_connector(b"h2", None);
    let connecting = connector.connect("localhost".try_into().unwrap(), tcp);
    let mut connection = connecting.await.unwrap();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(http2_frame(SETTINGS, 0, 0, &[]));
    for stream in (1..).step_by(2).take(count as usize) {
        bytes.extend(http2_frame(
            HEADERS,
            END_STREAM_AND_HEADERS,
            stream,
            &REQUEST,
        ));
        bytes.extend(http2_frame(RST_STREAM, 0, stream, &CANCEL));
    }
    bytes.extend(http2_frame(PING, 0, 0, &[0; 8]));
    // The server runs on this thread, so it reads nothing until all of this is written.
    connection.write_all(&bytes).await.unwrap();
    let mut head = [0; 9];
    while connection.read_exact(&mut head).await.is_ok() && head[3] != GOAWAY {
        if head[3] == PING {
            return true;
        }
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        connection.read_exact(&mut payload).await.unwrap();
    }
    false
}

#[tokio::test]
async fn client_can_cancel_all_of_its_calls_but_not_flood_the_server_with_resets() {
    let server = Server::start().await;
    assert!(survives_cancelled_streams(&server, 1_000).await);
    assert!(!survives_cancelled_streams(&server, 1_100).await);
}
