//! The agent's sockets answer the requests that grpc-go clients send.

use std::path::Path;

use bytes::BytesMut;
use kontiki_proto::http2::{frame, hpack};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{DEVICE_SOCKET, TestNode};
use crate::server::pod_resources::SOCKET;

/// Sends an empty message and returns the gRPC status, or `None` if the stream is reset. The frames
/// are written by hand, because hyper cannot send an invalid authority.
async fn call(socket: &Path, authority: &str, method: &str) -> Option<tonic::Code> {
    let mut block = Vec::new();
    for (name, value) in [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", method),
        (":authority", authority),
        ("content-type", "application/grpc"),
    ] {
        block.push(0x40);
        hpack::put_string(&mut block, name.as_bytes());
        hpack::put_string(&mut block, value.as_bytes());
    }
    let mut out = BytesMut::from(frame::PREFACE);
    frame::put_frame_header(&mut out, 0, frame::SETTINGS, 0, 0);
    frame::put_frame_header(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, 1);
    out.extend(block);
    frame::put_frame_header(&mut out, 5, frame::DATA, frame::END_STREAM, 1);
    out.extend_from_slice(&[0; 5]);
    let mut stream = tokio::net::UnixStream::connect(socket).await.unwrap();
    stream.write_all(&out).await.unwrap();
    let mut decoder = hpack::Decoder::new();
    loop {
        let mut header = [0; frame::FRAME_HEADER_BYTES];
        stream.read_exact(&mut header).await.unwrap();
        let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        stream.read_exact(&mut payload).await.unwrap();
        let fields = match header[3] {
            frame::RST_STREAM => return None,
            frame::HEADERS => decoder.decode(&payload).unwrap(),
            _ => continue,
        };
        if let Some((_, code)) = fields.iter().find(|(name, _)| name == "grpc-status") {
            return Some(tonic::Code::from_bytes(code));
        }
    }
}

#[tokio::test]
async fn sockets_accept_their_path_as_the_authority() {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    for (socket, method, expected) in [
        (
            DEVICE_SOCKET,
            "/v1beta1.Registration/Register",
            tonic::Code::InvalidArgument,
        ),
        (SOCKET, "/v1.PodResourcesLister/List", tonic::Code::Ok),
    ] {
        for authority in ["localhost", "/run/k.sock", "%2Frun%2Fk.sock", ""] {
            let code = call(&node.root.join(socket), authority, method).await;
            assert_eq!(code, Some(expected), "{socket} {authority}");
        }
    }
}

#[tokio::test]
async fn pod_resources_are_also_served_as_v1alpha1() {
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let method = "/v1alpha1.PodResourcesLister/List";
    let code = call(&node.root.join(SOCKET), "localhost", method).await;
    assert_eq!(code, Some(tonic::Code::Ok));
}

/// The program gets the agent's root directory as its argument, and must exit with status 0.
#[tokio::test]
#[ignore = "needs the path of a program in KONTIKI_TEST_DEVICE_CLIENT"]
async fn external_client_can_use_the_sockets() {
    let program = std::env::var("KONTIKI_TEST_DEVICE_CLIENT").unwrap();
    let node = TestNode::start(tempfile::tempdir().unwrap()).await;
    let args = [node.root.to_str().unwrap()];
    let output = crate::host::command::run(&program, &args, "").await;
    println!("{}", output.unwrap());
}
