//! Byte-level tests of the fast path's frame handling. The gRPC service tests run on fast-path
//! connections and show that the responses equal those of the router.

use std::io;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::FutureExt as _;
use kontiki_base::ids::Revision;
use kontiki_base::limits;
use kontiki_proto::env::SystemEnv;
use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_proto::http2::frame::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_HEADER_BYTES, HEADERS, MAX_EXPANDED_BYTES,
    MAX_HEADER_BLOCK_BYTES, PREFACE, put_frame_header,
};
use kontiki_proto::http2::hpack::put_string;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::FastPathStream;
use super::demux::Demux;
use super::send_queue::DEFAULT_WINDOW;
use crate::auth::Peer;
use crate::grpc::fast_path::{FastPathService, MESSAGE_PREFIX_BYTES, RpcResponse};
use crate::testing::test_member;

const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const RST_STREAM: u8 = 3;

fn new_demux() -> Demux {
    let peer = Peer {
        addr: ([127, 0, 0, 1], 1).into(),
        common_name: None,
    };
    Demux::new(FastPathService::new(&test_member().service), peer, 100)
}

/// Returns hyper's end and the client's end of a connection.
fn connected_pair() -> (FastPathStream<DuplexStream>, DuplexStream) {
    let peer = Peer {
        addr: ([127, 0, 0, 1], 1).into(),
        common_name: None,
    };
    let (client, inner) = tokio::io::duplex(4096);
    (
        FastPathStream::new(
            inner,
            FastPathService::new(&test_member().service),
            peer,
            100,
            Arc::new(SystemEnv::new()),
        ),
        client,
    )
}

/// Returns the type and flags of the frames that the client has received.
async fn read_frames(client: &mut DuplexStream) -> Vec<(u8, u8)> {
    let mut bytes = BytesMut::with_capacity(4096);
    client.read_buf(&mut bytes).await.unwrap();
    parse_frames(&bytes).0
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = BytesMut::new();
    put_frame_header(&mut out, payload.len(), kind, flags, stream);
    out.put_slice(payload);
    out.to_vec()
}

/// Builds a header block. With `index`, its fields are added to the client's HPACK table.
fn header_block(path: &str, index: bool) -> Vec<u8> {
    let mut out = vec![0x83];
    for (name, value) in [
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ] {
        out.push(if index { 0x40 } else { 0 });
        put_string(&mut out, name.as_bytes());
        put_string(&mut out, value.as_bytes());
    }
    out
}

fn put_message() -> Vec<u8> {
    let put = pb::PutRequest {
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    }
    .encode_to_vec();
    [&[0, 0, 0, 0, u8::try_from(put.len()).unwrap()][..], &put].concat()
}

fn feed(demux: &mut Demux, bytes: &[u8], step: usize) {
    let mut input = BytesMut::new();
    for chunk in bytes.chunks(step) {
        input.put_slice(chunk);
        demux.feed(&mut input).unwrap();
    }
}

/// Returns a `Demux` that has consumed the preface and the client's settings.
fn demux_after_preface() -> Demux {
    let mut demux = new_demux();
    feed(
        &mut demux,
        &[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat(),
        1000,
    );
    demux.to_server.clear();
    demux
}

/// Builds the frames of a `Put` RPC on `stream`.
fn put_request(stream: u32) -> Vec<u8> {
    [
        frame(
            HEADERS,
            END_HEADERS,
            stream,
            &header_block("/etcdserverpb.KV/Put", false),
        ),
        frame(DATA, END_STREAM, stream, &put_message()),
    ]
    .concat()
}

fn range_response(bytes: usize) -> RpcResponse {
    let kv = kontiki_proto::etcd::mvccpb::KeyValue {
        value: vec![7; bytes].into(),
        ..Default::default()
    };
    RpcResponse::Range(pb::RangeResponse {
        kvs: vec![kv],
        ..Default::default()
    })
}

/// Returns the type and flags of each frame, and the total size of the DATA payloads.
fn parse_frames(mut bytes: &[u8]) -> (Vec<(u8, u8)>, usize) {
    let mut kinds = Vec::new();
    let mut data = 0;
    while let Some(head) = bytes.first_chunk::<FRAME_HEADER_BYTES>() {
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        kinds.push((head[3], head[4]));
        data += if head[3] == DATA { length } else { 0 };
        bytes = &bytes[FRAME_HEADER_BYTES + length..];
    }
    assert!(bytes.is_empty(), "the last frame is incomplete");
    (kinds, data)
}

#[tokio::test]
async fn demux_keeps_fast_rpcs_and_forwards_the_rest_for_any_chunking() {
    let fast = header_block("/etcdserverpb.KV/Put", true);
    let other = header_block("/etcdserverpb.Watch/Watch", true);
    let (head, tail) = fast.split_at(7);
    let half = put_message().len() / 2;
    let bytes = [
        PREFACE.to_vec(),
        frame(SETTINGS, 0, 0, &[]),
        frame(HEADERS, 0, 1, head),
        frame(9, END_HEADERS, 1, tail),
        frame(DATA, 0, 1, &put_message()[..half]),
        frame(HEADERS, END_HEADERS, 3, &other),
        frame(DATA, END_STREAM, 1, &put_message()[half..]),
        frame(DATA, END_STREAM, 3, b"watch"),
        // hyper has not seen this stream, so the reset must not be forwarded.
        frame(RST_STREAM, 0, 1, &[0; 4]),
        // References into a table that holds the fields of both earlier blocks.
        frame(
            HEADERS,
            END_HEADERS,
            5,
            &[0x80 | 69, 0x80 | 68, 0x80 | 67, 0x80 | 66, 0x83],
        ),
    ]
    .concat();
    let mut outputs = Vec::new();
    for step in [1, 2, 7, 10_000] {
        let mut demux = new_demux();
        feed(&mut demux, &bytes, step);
        let requests: Vec<(u32, Bytes)> = demux
            .requests
            .drain(..)
            .map(|requests| (requests.stream, requests.body))
            .collect();
        assert_eq!(requests, [(1, put_message().into())]);
        let forwarded = demux.to_server.split_off(PREFACE.len());
        assert_eq!(
            parse_frames(&forwarded).0,
            [(SETTINGS, 0), (HEADERS, END_HEADERS), (DATA, END_STREAM)]
        );
        assert!(
            forwarded
                .windows(25)
                .any(|text| text == b"/etcdserverpb.Watch/Watch"),
            "the header block is re-encoded"
        );
        outputs.push(forwarded);
        feed(&mut demux, &frame(DATA, END_STREAM, 5, &put_message()), 100);
        assert_eq!(
            demux.requests.len(),
            1,
            "the decoder tracks the client's table"
        );
    }
    assert!(outputs.windows(2).all(|pair| pair[0] == pair[1]));
}

#[tokio::test]
async fn responses_are_complete_and_dropped_for_reset_streams() {
    let mut demux = demux_after_preface();
    feed(
        &mut demux,
        &[
            put_request(1),
            put_request(3),
            frame(RST_STREAM, 0, 3, &[0; 4]),
        ]
        .concat(),
        1000,
    );
    let put = || {
        RpcResponse::Put(pb::PutResponse {
            header: Some(pb::ResponseHeader {
                revision: 5,
                ..Default::default()
            }),
            prev_kv: None,
        })
    };
    demux.send_response(1, &put());
    demux.send_response(3, &put());
    demux.send_response(99, &put());
    let (kinds, _) = parse_frames(&demux.send_queue.ready);
    assert_eq!(
        kinds,
        [
            (HEADERS, END_HEADERS),
            (DATA, 0),
            (HEADERS, END_HEADERS | END_STREAM)
        ]
    );
    demux.send_queue.ready.clear();
    feed(&mut demux, &self::put_request(5), 1000);
    demux.send_response(
        5,
        &RpcResponse::Error(tonic::Status::not_found("no such thing")),
    );
    assert_eq!(
        parse_frames(&demux.send_queue.ready).0,
        [(HEADERS, END_HEADERS | END_STREAM)]
    );
    assert!(
        demux.to_server.is_empty()
            && demux
                .send_queue
                .ready
                .windows(7)
                .any(|text| text == b"no%20su")
    );
}

#[tokio::test]
async fn flow_control_covers_fast_path_and_hyper() {
    let mut demux = demux_after_preface();
    let window = usize::try_from(DEFAULT_WINDOW).unwrap();
    feed(&mut demux, &[put_request(1), put_request(3)].concat(), 1000);
    demux.send_response(1, &range_response(window * 2));
    assert_eq!(
        parse_frames(&demux.send_queue.ready).1,
        window,
        "the stream and connection windows are filled"
    );
    demux.send_response(3, &range_response(10));
    demux.feed_from_server(
        &[
            frame(DATA, 0, 7, &[1; 50]),
            frame(HEADERS, END_HEADERS, 7, &[0x88]),
        ]
        .concat(),
    );
    assert_eq!(
        parse_frames(&demux.send_queue.ready).1,
        window,
        "hyper does not know that the window is used up, so its frames are blocked"
    );
    demux.send_queue.ready.clear();
    feed(
        &mut demux,
        &frame(WINDOW_UPDATE, 0, 0, &60_u32.to_be_bytes()),
        1000,
    );
    let (kinds, data) = parse_frames(&demux.send_queue.ready);
    assert_eq!(
        (kinds[0], kinds[1], data),
        ((DATA, 0), (HEADERS, END_HEADERS), 60),
        "blocked frames are sent first, in order"
    );
    assert!(
        demux.to_server.is_empty(),
        "window updates for fast-path bytes are not forwarded to hyper"
    );
    feed(
        &mut demux,
        &frame(WINDOW_UPDATE, 0, 1, &(1_u32 << 30).to_be_bytes()),
        1000,
    );
    assert_eq!(
        parse_frames(&demux.send_queue.ready).1,
        60,
        "the connection window is used up"
    );
    demux.send_queue.ready.clear();
    feed(
        &mut demux,
        &frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 20).to_be_bytes()),
        1000,
    );
    let (kinds, _) = parse_frames(&demux.send_queue.ready);
    assert_eq!(
        kinds
            .iter()
            .filter(|kinds| **kinds == (HEADERS, END_HEADERS | END_STREAM))
            .count(),
        2,
        "both responses are complete"
    );
    let forwarded =
        u32::from_be_bytes(*demux.to_server[FRAME_HEADER_BYTES..].first_chunk().unwrap());
    assert_eq!(
        forwarded,
        (1 << 20) + 50 - u32::try_from(window).unwrap(),
        "the update is forwarded minus the bytes that the fast path sent"
    );
    demux.send_queue.ready.clear();
    assert!(demux.send_queue.is_empty(), "nothing is blocked any more");
}

#[tokio::test]
async fn goaway_covers_fast_path_streams() {
    let mut demux = demux_after_preface();
    feed(&mut demux, &put_request(9), 1000);
    let goaway = |last: u32| frame(GOAWAY, 0, 0, &[&last.to_be_bytes()[..], &[0; 4]].concat());
    demux.feed_from_server(&[goaway(0x7fff_ffff), goaway(3)].concat());
    assert_eq!(
        demux.send_queue.ready,
        [goaway(0x7fff_ffff), goaway(9)].concat()
    );
    feed(&mut demux, &put_request(11), 1000);
    assert_eq!(
        demux.requests.len(),
        1,
        "later streams go to hyper, which ignores them"
    );
    assert!(!demux.to_server.is_empty());
}

#[tokio::test]
async fn small_header_table_disables_fast_path() {
    for (size, fast_requests) in [(4_096_u32, 1), (100, 0), (0, 0)] {
        let mut demux = new_demux();
        let settings = [&[0, 1][..], &size.to_be_bytes()].concat();
        feed(
            &mut demux,
            &[
                PREFACE.to_vec(),
                frame(SETTINGS, 0, 0, &settings),
                put_request(1),
            ]
            .concat(),
            1000,
        );
        assert_eq!(demux.requests.len(), fast_requests, "{size}");
    }
}

#[tokio::test]
async fn http1_passes_through() {
    let mut demux = new_demux();
    feed(&mut demux, b"POST /v3/kv/range HTTP/1.1\r\n\r\n", 3);
    assert!(demux.is_passthrough());
    assert_eq!(demux.to_server, &b"POST /v3/kv/range HTTP/1.1\r\n\r\n"[..]);
}

#[tokio::test]
async fn fast_path_executes_put_and_falls_back_on_invalid_message() {
    let member = test_member();
    let service = FastPathService::new(&member.service);
    let peer = Peer {
        addr: ([127, 0, 0, 1], 1).into(),
        common_name: None,
    };
    let mut demux = Demux::new(service.clone(), peer, 100);
    feed(
        &mut demux,
        &[PREFACE.to_vec(), put_request(1), put_request(3)].concat(),
        1000,
    );
    let first = demux.requests.remove(0);
    let second = demux.requests.remove(0);
    let RpcResponse::Put(response) = service.call(first.head, first.body).await else {
        panic!("expected a put response")
    };
    assert_eq!(response.header.unwrap().revision, Revision::new(2).get());
    let invalid = Bytes::from_static(&[0, 0, 0, 0, 2, 0xff, 0xff]);
    let RpcResponse::Raw(raw) = service.call(second.head, invalid).await else {
        panic!("an undecodable request must go to the router")
    };
    assert_eq!(raw.0["grpc-status"], "13");
}

#[tokio::test]
async fn server_settings_precede_any_response() {
    let (mut server, mut client) = connected_pair();
    // A range without a key fails immediately.
    let call = [
        frame(
            HEADERS,
            END_HEADERS,
            1,
            &header_block("/etcdserverpb.KV/Range", false),
        ),
        frame(DATA, END_STREAM, 1, &[0; MESSAGE_PREFIX_BYTES]),
    ]
    .concat();
    client
        .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[]), &call].concat())
        .await
        .unwrap();
    server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
    server.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    server.flush().await.unwrap();
    server
        .read_exact(&mut [0; FRAME_HEADER_BYTES])
        .await
        .unwrap();
    assert_eq!(
        read_frames(&mut client).await,
        [(SETTINGS, 0), (HEADERS, END_HEADERS | END_STREAM)]
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_client_gets_pings_and_times_out_on_shutdown() {
    let (mut server, mut client) = connected_pair();
    for server_frame in [
        frame(SETTINGS, 0, 0, &[]),
        frame(DATA, 0, 7, &vec![1; limits::MAX_FAST_PATH_OUTPUT_BYTES]),
        frame(HEADERS, END_HEADERS | END_STREAM, 7, &[0x88]),
        frame(SETTINGS, 1, 0, &[]),
        frame(WINDOW_UPDATE, 0, 9, &[1; 4]),
        frame(PING, 0, 0, &[0; 8]),
        frame(GOAWAY, 0, 0, &[0; 8]),
    ] {
        server
            .write_all(&server_frame)
            .now_or_never()
            .expect("the write must not block")
            .unwrap();
    }
    server.flush().await.unwrap();
    assert_eq!(
        read_frames(&mut client).await,
        [(SETTINGS, 0), (WINDOW_UPDATE, 0), (PING, 0), (GOAWAY, 0)]
    );
    assert_eq!(
        server.shutdown().await.unwrap_err().kind(),
        io::ErrorKind::TimedOut
    );
}

proptest! {
    /// Arbitrary input may cause an error, but never a panic.
    #[test]
    fn demux_never_panics_on_arbitrary_frames(
        client_frames in prop::collection::vec(
            (
                0_u8..11,
                any::<u8>(),
                0_u32..8,
                prop::collection::vec(any::<u8>(), 0..60),
            ),
            0..12,
        ),
        server_bytes in prop::collection::vec(any::<u8>(), 0..200),
        step in 1_usize..60,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let _guard = runtime.enter();
        let mut demux = new_demux();
        let mut input = BytesMut::from(PREFACE);
        for (kind, flags, stream, payload) in client_frames {
            let payload = if kind == HEADERS {
                header_block("/etcdserverpb.KV/Range", flags & 1 == 0)
            } else {
                payload
            };
            input.put_slice(&frame(kind, flags, stream, &payload));
        }
        demux.feed(&mut input).ok();
        server_bytes
            .chunks(step)
            .for_each(|chunk| demux.feed_from_server(chunk));
        for stream_id in 0..8 {
            demux.send_response(stream_id, &range_response(100));
        }
    }
}

#[tokio::test]
async fn demux_rejects_header_blocks_that_expand_without_bound() {
    let mut demux = demux_after_preface();
    let mut entry = vec![0x40];
    put_string(&mut entry, b"x");
    put_string(&mut entry, &[b'y'; 4_000]);
    let references = frame(HEADERS, END_HEADERS, 1, &[0x80 | 62; 250]);
    let mut input = BytesMut::from(
        &[
            frame(HEADERS, END_HEADERS, 1, &entry),
            references.repeat(200),
        ]
        .concat()[..],
    );
    assert!(demux.feed(&mut input).is_err());
    assert!(
        (MAX_EXPANDED_BYTES..MAX_EXPANDED_BYTES + 2 * MAX_HEADER_BLOCK_BYTES)
            .contains(&demux.to_server.len())
    );
}

#[tokio::test]
async fn demux_forwards_rpc_with_more_header_names_than_a_header_map_holds() {
    let mut fields = header_block("/etcdserverpb.KV/Put", false);
    for i in 0..26_000 {
        fields.push(0);
        put_string(&mut fields, format!("{i:x}").as_bytes());
        put_string(&mut fields, b"");
    }
    let mut input = frame(HEADERS, 0, 1, &[]);
    fields
        .chunks(16_384)
        .for_each(|chunk| input.extend(frame(CONTINUATION, 0, 1, chunk)));
    input.extend(frame(CONTINUATION, END_HEADERS, 1, &[]));
    let mut demux = demux_after_preface();
    feed(&mut demux, &input, 65_536);
    assert!(demux.to_server.len() > 26_000);
}

/// An input to the `Demux` in the fuzz test.
#[derive(Clone, Debug)]
enum Event {
    Client(Vec<u8>),
    Server(Vec<u8>),
    Response { stream: u32, bytes: usize },
}

/// A frame that is valid more often than not, so that connections get far before they fail.
fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let stream = || prop::sample::select(&[0_u32, 1, 1, 3, 3, 4, 5][..]);
    let flags = || prop_oneof![4 => Just(END_HEADERS), 2 => Just(END_STREAM), 1 => any::<u8>()];
    let noise = || prop::collection::vec(any::<u8>(), 0..40);
    let number = || prop_oneof![0..70_000_u32, any::<u32>()].prop_map(u32::to_be_bytes);
    let path = prop::sample::select(&["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"][..]);
    let fields = prop_oneof![
        6 => (path, any::<bool>()).prop_map(|(path, index)| header_block(path, index)),
        2 => prop::collection::vec(0x81..0xc2_u8, 0..8),
        1 => noise(),
    ];
    prop_oneof![
        4 => stream().prop_map(put_request),
        4 => (prop_oneof![9 => Just(HEADERS), 1 => Just(CONTINUATION)], flags(), stream(), fields)
            .prop_map(|(kind, flags, stream, fields)| frame(kind, flags, stream, &fields)),
        3 => (flags(), stream(), noise())
            .prop_map(|(flags, stream, data)| frame(DATA, flags, stream, &data)),
        3 => (stream(), number())
            .prop_map(|(stream, increment)| frame(WINDOW_UPDATE, 0, stream, &increment)),
        2 => (0..7_u8, number())
            .prop_map(|(id, value)| frame(SETTINGS, 0, 0, &[&[0, id][..], &value].concat())),
        2 => (0..11_u8, any::<u8>(), stream(), noise())
            .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload)),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => any_frame().prop_map(Event::Client),
        1 => any_frame().prop_map(Event::Server),
        2 => (0..6_u32, prop_oneof![0..100_usize, 0..100_000_usize])
            .prop_map(|(stream, bytes)| Event::Response { stream, bytes }),
    ]
}

#[tokio::test]
async fn fuzz_demux_writes_complete_frames_of_bounded_size() {
    let service = FastPathService::new(&test_member().service);
    let config = ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    };
    proptest!(config, |(
        events in prop::collection::vec(any_event(), 0..24),
        step in 1_usize..200
    )| {
        let mut demux = Demux::new(
            service.clone(),
            Peer {
                addr: ([127, 0, 0, 1], 1).into(),
                common_name: None,
            },
            2,
        );
        let mut input = BytesMut::from(PREFACE);
        demux.feed(&mut input).unwrap();
        demux.to_server.clear();
        let mut received = 0;
        let mut written = 0;
        for event in events {
            match event {
                Event::Client(bytes) => {
                    received += bytes.len();
                    let mut feed = |chunk: &[u8]| {
                        input.put_slice(chunk);
                        demux.feed(&mut input)
                    };
                    if bytes.chunks(step).try_for_each(&mut feed).is_err() {
                        break;
                    }
                }
                Event::Server(bytes) => {
                    written += bytes.len();
                    bytes.chunks(step).for_each(|chunk| demux.feed_from_server(chunk));
                }
                Event::Response { stream, bytes } => {
                    written += bytes + 100;
                    demux.send_response(stream, &range_response(bytes));
                }
            }
        }
        // These calls assert that all frames are complete.
        parse_frames(&demux.send_queue.ready);
        parse_frames(&demux.to_server);
        // A byte of a header block expands to one field of the table, and every frame of the client
        // can cost a frame header.
        prop_assert!(
            demux.to_server.len() <= 64 * received
                && demux.send_queue.len() <= 2 * (written + received)
        );
    });
}
