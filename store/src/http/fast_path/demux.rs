//! Demultiplexes the HTTP/2 frames of a connection between the fast path and hyper. This module
//! does no I/O.
//!
//! The state that the client and hyper share stays consistent as follows:
//!
//! - hyper sees only some of the client's header blocks, so they are re-encoded without references
//!   to the client's HPACK table. Fast-path responses do not use the dynamic table, so hyper's
//!   responses can be forwarded unchanged.
//! - hyper's GOAWAY names the last stream that hyper saw. It is rewritten to the last stream that
//!   either side saw, or the client would retry RPCs that were already executed.
//! - The fast path sends the window updates for the bytes that it receives. The client's window
//!   updates for bytes that the fast path sent are not forwarded to hyper.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use kontiki_proto::http2::authority::encode_header_frames;
use kontiki_proto::http2::frame::{
    CONTINUATION, DATA, DEFAULT_MAX_FRAME_BYTES, END_HEADERS, END_STREAM, FRAME_HEADER_BYTES,
    Frame, GOAWAY, HEADERS, MAX_HEADER_BLOCK_BYTES, PADDED, PREFACE, PRIORITY_FRAME, RST_STREAM,
    SETTINGS, WINDOW_UPDATE, check_expansion, protocol_error, put_frame_header,
    strip_padding_and_priority,
};
use kontiki_proto::http2::hpack::{Decoder, MAX_TABLE_BYTES, put_string};
use kontiki_proto::memory::Refusal;

use super::memory::{BodyMemory, ConnectionMemory};
use super::send_queue::{DEFAULT_WINDOW, SendQueue};
use super::stream::{PartialRequest, Stream, Streams};
use crate::auth::Peer;
use crate::grpc::fast_path::{FastPathService, MESSAGE_PREFIX_BYTES, RequestHead, RpcResponse};

/// The flag that acknowledges a SETTINGS frame.
const ACK: u8 = 0x1;

/// HTTP/2 setting identifiers.
const HEADER_TABLE_SIZE: u16 = 1;
const INITIAL_WINDOW_SIZE: u16 = 4;

/// The largest stream ID, which is also the mask of 31-bit fields. In a GOAWAY it announces that
/// the actual last stream ID follows later.
const MAX_STREAM_ID: u32 = 0x7fff_ffff;

/// A window update is sent once this many bytes have been received.
const WINDOW_UPDATE_THRESHOLD: u32 = 256 << 10;

/// Maximum number of cached header blocks of fast-path RPCs.
const MAX_CACHED_BLOCKS: usize = 32;

/// RPCs with more header fields go to hyper, which limits them. A `HeaderMap` panics when it gets
/// too many names.
const MAX_HEADER_FIELDS: usize = 64;

/// A header block that does not use the dynamic table: `:status: 200`,
/// `content-type: application/grpc`.
const HEADERS_OK: &[u8] = b"\x88\x0f\x10\x10application/grpc";

/// A trailer block that does not use the dynamic table: `grpc-status: 0`.
const TRAILERS_OK: &[u8] = b"\x00\x0bgrpc-status\x010";

/// A fully received request.
pub(super) struct CompleteRequest {
    pub(super) stream: u32,
    pub(super) head: Arc<RequestHead>,
    pub(super) body: Bytes,
    pub(super) memory: Result<BodyMemory, Refusal>,
}

/// The protocol of the connection.
enum Mode {
    /// The preface has not been fully received yet.
    Unknown,
    Http2,
    /// Not HTTP/2. All bytes are forwarded unchanged.
    Passthrough,
}

/// A header block that has not been fully received.
struct PartialBlock {
    stream: u32,
    flags: u8,
    bytes: BytesMut,
}

/// The HTTP/2 state of one connection.
pub(super) struct Demux {
    service: Arc<FastPathService>,
    peer: Peer,
    mode: Mode,
    decoder: Decoder,
    /// The parsed heads of fast-path header blocks. They are valid while the client's HPACK table
    /// has the version `head_cache_version`.
    head_cache: BTreeMap<Bytes, Arc<RequestHead>>,
    head_cache_version: u64,
    block: Option<PartialBlock>,
    streams: Streams,
    /// The highest stream ID that the client has opened.
    last_stream_id: u32,
    /// The highest stream ID that was forwarded to hyper.
    last_forwarded_id: u32,
    /// The send window of a new stream.
    initial_stream_window: i64,
    /// Bytes of fast-path RPCs received since the last connection-level window update.
    unacknowledged: u32,
    /// Maximum number of concurrent fast-path RPCs.
    max_in_flight: usize,
    /// Number of executing fast-path RPCs, as last reported by the owner.
    pub(super) in_flight: usize,
    /// New RPCs no longer take the fast path.
    closing: bool,
    /// hyper has written its first frame, SETTINGS. A client accepts no other frame before that
    /// one.
    pub(super) server_settings_sent: bool,
    /// The start of a frame that hyper has not finished writing.
    partial_server_frame: BytesMut,
    /// Bytes that hyper has not read yet.
    pub(super) to_server: BytesMut,
    pub(super) requests: Vec<CompleteRequest>,
    pub(super) send_queue: SendQueue,
    pub(super) memory: ConnectionMemory,
}

impl Demux {
    pub(super) fn new(service: Arc<FastPathService>, peer: Peer, max_in_flight: usize) -> Self {
        Self {
            memory: ConnectionMemory::new(service.client_memory().open(&peer.holder(), None)),
            service,
            peer,
            mode: Mode::Unknown,
            decoder: Decoder::new(),
            head_cache: BTreeMap::new(),
            head_cache_version: 0,
            block: None,
            streams: BTreeMap::new(),
            last_stream_id: 0,
            last_forwarded_id: 0,
            initial_stream_window: DEFAULT_WINDOW,
            unacknowledged: 0,
            max_in_flight,
            in_flight: 0,
            closing: false,
            server_settings_sent: false,
            partial_server_frame: BytesMut::new(),
            to_server: BytesMut::new(),
            requests: Vec::new(),
            send_queue: SendQueue::new(),
        }
    }

    /// Returns whether all bytes are forwarded unchanged.
    pub(super) const fn is_passthrough(&self) -> bool {
        matches!(self.mode, Mode::Passthrough)
    }

    /// Stops sending new RPCs to the fast path.
    pub(super) const fn close(&mut self) {
        self.closing = true;
    }

    /// Consumes the complete frames in `input`, which holds bytes from the client.
    ///
    /// # Errors
    /// Fails on a protocol violation. The connection must then be closed.
    pub(super) fn feed(&mut self, input: &mut BytesMut) -> io::Result<()> {
        let unread = self.to_server.len();
        loop {
            match self.mode {
                Mode::Passthrough => {
                    self.to_server.unsplit(input.split());
                    return Ok(());
                }
                Mode::Unknown => {
                    let available = input.len().min(PREFACE.len());
                    if input[..available] != PREFACE[..available] {
                        self.mode = Mode::Passthrough;
                    } else if available == PREFACE.len() {
                        self.to_server.put_slice(&input.split_to(available));
                        self.mode = Mode::Http2;
                    } else {
                        return Ok(());
                    }
                }
                Mode::Http2 => {
                    let Some(length) = payload_length(input) else {
                        return Ok(());
                    };
                    if length > kontiki_proto::http2::frame::MAX_FRAME_BYTES as usize {
                        // Let hyper report the oversized frame.
                        self.mode = Mode::Passthrough;
                    } else if input.len() < FRAME_HEADER_BYTES + length {
                        return Ok(());
                    } else {
                        let frame = input.split_to(FRAME_HEADER_BYTES + length).freeze();
                        self.on_client_frame(&frame)?;
                        check_expansion(self.to_server.len() - unread)?;
                    }
                }
            }
        }
    }

    fn on_client_frame(&mut self, frame: &Bytes) -> io::Result<()> {
        let kind = frame[3];
        let flags = frame[4];
        let stream = stream_id_of(frame);
        if self.block.is_some() && kind != CONTINUATION {
            return Err(protocol_error(
                "HTTP/2 header block is interrupted by another frame",
            ));
        }
        let is_fast_path = self.streams.contains_key(&stream);
        match kind {
            HEADERS => {
                let bytes = strip_padding_and_priority(flags, &frame[FRAME_HEADER_BYTES..])?;
                if flags & END_HEADERS != 0 && bytes.len() + FRAME_HEADER_BYTES == frame.len() {
                    return self.on_header_block(stream, flags, &frame.slice(FRAME_HEADER_BYTES..));
                }
                self.block = Some(PartialBlock {
                    stream,
                    flags,
                    bytes: bytes.into(),
                });
                self.finish_block_if_complete(flags)
            }
            CONTINUATION => {
                let block = self.block.as_mut().ok_or_else(|| {
                    protocol_error("HTTP/2 CONTINUATION frame without a preceding HEADERS frame")
                })?;
                block.bytes.put_slice(&frame[FRAME_HEADER_BYTES..]);
                if block.stream != stream || block.bytes.len() > MAX_HEADER_BLOCK_BYTES {
                    return Err(protocol_error(
                        "HTTP/2 header block spans two streams or is too large",
                    ));
                }
                self.finish_block_if_complete(flags)
            }
            DATA if is_fast_path => self.on_data(stream, flags, frame),
            RST_STREAM if is_fast_path => {
                // An RPC that has started keeps running, but its response is discarded.
                self.streams.remove(&stream);
                self.send_queue.drop_stream(stream);
                Ok(())
            }
            WINDOW_UPDATE if stream == 0 || is_fast_path => {
                self.on_window_update(stream, &frame[FRAME_HEADER_BYTES..])
            }
            // The frame belongs to a fast-path stream that has ended.
            DATA if stream > self.last_forwarded_id => {
                self.replenish_window(frame.len() - FRAME_HEADER_BYTES);
                Ok(())
            }
            RST_STREAM | WINDOW_UPDATE | PRIORITY_FRAME
                if is_fast_path || stream > self.last_forwarded_id =>
            {
                Ok(())
            }
            _ => {
                if kind == SETTINGS && flags & ACK == 0 {
                    self.on_settings(&frame[FRAME_HEADER_BYTES..]);
                }
                self.to_server.put_slice(frame);
                Ok(())
            }
        }
    }

    fn finish_block_if_complete(&mut self, flags: u8) -> io::Result<()> {
        if flags & END_HEADERS == 0 {
            return Ok(());
        }
        let Some(block) = self.block.take() else {
            return Ok(());
        };
        self.on_header_block(block.stream, block.flags, &block.bytes.freeze())
    }

    /// Handles a complete header block, which either opens a stream or holds its trailers.
    fn on_header_block(&mut self, stream_id: u32, flags: u8, block: &Bytes) -> io::Result<()> {
        let version_before = self.decoder.version();
        let cached = if version_before == self.head_cache_version {
            self.head_cache.get(block).cloned()
        } else {
            None
        };
        let (head, fields) = match cached {
            Some(head) => (Some(head), Vec::new()),
            None => {
                let fields = self
                    .decoder
                    .decode(block)
                    .ok_or_else(|| protocol_error("cannot decode HTTP/2 header block"))?;
                let head = if fields.len() <= MAX_HEADER_FIELDS {
                    self.service.parse_head(&fields, &self.peer)
                } else {
                    None
                };
                (head, fields)
            }
        };
        if self.streams.contains_key(&stream_id) {
            // Trailers.
            return if flags & END_STREAM != 0 {
                self.complete_request(stream_id)
            } else {
                Ok(())
            };
        }
        let fast_head = head.filter(|_| {
            let open = self.streams.len().max(self.in_flight);
            open < self.max_in_flight
                && self.memory.admits_stream(open)
                && !self.closing
                && flags & END_STREAM == 0
                && stream_id > self.last_stream_id
                && stream_id % 2 == 1
        });
        let Some(head) = fast_head else {
            // A cached block has not been decoded yet. Decoding it does not change the table.
            let fields = if fields.is_empty() {
                self.decoder.decode(block).unwrap_or_default()
            } else {
                fields
            };
            self.last_stream_id = self.last_stream_id.max(stream_id);
            self.last_forwarded_id = self.last_forwarded_id.max(stream_id);
            encode_header_frames(
                &fields,
                stream_id.to_be_bytes(),
                flags & END_STREAM,
                &mut self.to_server,
            );
            return Ok(());
        };
        self.cache_head(version_before, block, &head);
        self.last_stream_id = stream_id;
        let request = Some(PartialRequest {
            head,
            body: Bytes::new(),
            memory: Ok(BodyMemory::default()),
            unacknowledged: 0,
        });
        self.streams.insert(
            stream_id,
            Stream {
                window: self.initial_stream_window,
                request,
            },
        );
        Ok(())
    }

    /// Caches the head of `block` if decoding it left the table unchanged, so that the same bytes
    /// mean the same next time.
    fn cache_head(&mut self, version_before: u64, block: &Bytes, head: &Arc<RequestHead>) {
        let version = self.decoder.version();
        if version != self.head_cache_version || self.head_cache.len() >= MAX_CACHED_BLOCKS {
            self.head_cache.clear();
            self.head_cache_version = version;
        }
        if version_before == version && !self.head_cache.contains_key(block) {
            self.head_cache
                .insert(Bytes::copy_from_slice(block), Arc::clone(head));
        }
    }

    fn on_data(&mut self, stream_id: u32, flags: u8, frame: &Bytes) -> io::Result<()> {
        self.replenish_window(frame.len() - FRAME_HEADER_BYTES);
        let Some(Stream {
            request: Some(request),
            ..
        }) = self.streams.get_mut(&stream_id)
        else {
            return Err(protocol_error(
                "HTTP/2 DATA frame after the end of the stream",
            ));
        };
        let mut chunk = frame.slice(FRAME_HEADER_BYTES..);
        if flags & PADDED != 0 {
            let unpadded = strip_padding_and_priority(PADDED, &chunk)?;
            chunk = chunk.slice_ref(unpadded);
        }
        // An oversized request is rejected based on its message prefix, so the excess bytes are not
        // buffered.
        chunk.truncate((self.service.max_body_bytes() + 1).saturating_sub(request.body.len()));
        if let Ok(memory) = &mut request.memory
            && let Err(refusal) = self
                .memory
                .grow_body(memory, request.body.len() + chunk.len())
        {
            request.memory = Err(refusal);
        }
        if request.memory.is_err() {
            request.body = Bytes::new();
        } else if request.body.is_empty() {
            request.body = chunk;
        } else if !chunk.is_empty() {
            let mut body = request
                .body
                .split_to(request.body.len())
                .try_into_mut()
                .unwrap_or_else(|body| BytesMut::from(&*body));
            body.put_slice(&chunk);
            request.body = body.freeze();
        }
        request.unacknowledged +=
            u32::try_from(frame.len() - FRAME_HEADER_BYTES).unwrap_or(u32::MAX);
        let end_stream = flags & END_STREAM != 0;
        if request.unacknowledged >= WINDOW_UPDATE_THRESHOLD && !end_stream {
            let increment = std::mem::take(&mut request.unacknowledged);
            put_window_update(&mut self.send_queue.ready, stream_id, increment);
        }
        if end_stream {
            self.complete_request(stream_id)
        } else {
            Ok(())
        }
    }

    /// Moves a fully received request to `requests`.
    fn complete_request(&mut self, stream_id: u32) -> io::Result<()> {
        let request = self
            .streams
            .get_mut(&stream_id)
            .and_then(|stream| stream.request.take());
        let PartialRequest {
            head, body, memory, ..
        } = request.ok_or_else(|| protocol_error("HTTP/2 stream was ended twice"))?;
        self.requests.push(CompleteRequest {
            stream: stream_id,
            head,
            body,
            memory,
        });
        Ok(())
    }

    /// Counts received bytes, and sends a connection-level window update when they reach the
    /// threshold.
    fn replenish_window(&mut self, bytes: usize) {
        self.unacknowledged += u32::try_from(bytes).unwrap_or(u32::MAX);
        if self.unacknowledged >= WINDOW_UPDATE_THRESHOLD {
            let increment = std::mem::take(&mut self.unacknowledged);
            put_window_update(&mut self.send_queue.ready, 0, increment);
        }
    }

    fn on_window_update(&mut self, stream_id: u32, payload: &[u8]) -> io::Result<()> {
        let increment: [u8; 4] = payload
            .try_into()
            .map_err(|_| protocol_error("HTTP/2 WINDOW_UPDATE payload is not 4 bytes"))?;
        let increment = u32::from_be_bytes(increment) & MAX_STREAM_ID;
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.window += i64::from(increment);
        } else {
            let forwarded = self.send_queue.on_window_update(increment);
            // An increment of zero is a protocol error. Forward it so that hyper reports it.
            if forwarded > 0 || increment == 0 {
                put_window_update(&mut self.to_server, 0, forwarded);
            }
        }
        self.send_queue.drain(&mut self.streams);
        Ok(())
    }

    fn on_settings(&mut self, mut payload: &[u8]) {
        while payload.len() >= 6 {
            let setting = payload.get_u16();
            let value = payload.get_u32();
            // After the table shrinks, the next header block must start with the new size (RFC
            // 7541, 4.2). hyper owns the table and writes that update. The pre-encoded fast-path
            // blocks do not, so the fast path is disabled.
            if setting == HEADER_TABLE_SIZE && (value as usize) < MAX_TABLE_BYTES {
                self.closing = true;
            }
            if setting == INITIAL_WINDOW_SIZE {
                let delta = i64::from(value) - self.initial_stream_window;
                self.initial_stream_window = i64::from(value);
                self.streams
                    .values_mut()
                    .for_each(|stream| stream.window += delta);
            }
        }
        self.send_queue.drain(&mut self.streams);
    }

    /// Consumes bytes that hyper writes to the client.
    pub(super) fn feed_from_server(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.partial_server_frame.is_empty()
                && let Some(length) = payload_length(bytes)
                && bytes.len() >= FRAME_HEADER_BYTES + length
            {
                let (frame, rest) = bytes.split_at(FRAME_HEADER_BYTES + length);
                bytes = rest;
                self.on_server_frame(frame);
                continue;
            }
            let missing = payload_length(&self.partial_server_frame)
                .map_or(FRAME_HEADER_BYTES, |length| FRAME_HEADER_BYTES + length)
                - self.partial_server_frame.len();
            let (chunk, rest) = bytes.split_at(missing.min(bytes.len()));
            bytes = rest;
            self.partial_server_frame.put_slice(chunk);
            if payload_length(&self.partial_server_frame).is_some_and(|length| {
                self.partial_server_frame.len() == FRAME_HEADER_BYTES + length
            }) {
                let frame = self.partial_server_frame.split();
                self.on_server_frame(&frame);
            }
        }
    }

    /// Queues a complete frame from hyper, rewriting the last stream ID of a GOAWAY.
    fn on_server_frame(&mut self, frame: &[u8]) {
        self.server_settings_sent = true;
        let (header, payload) = frame.split_at(FRAME_HEADER_BYTES);
        let last_stream = payload
            .first_chunk()
            .map(|last_stream| u32::from_be_bytes(*last_stream) & MAX_STREAM_ID);
        if let (GOAWAY, Some(last_stream)) = (
            header[3],
            last_stream.filter(|last_stream| *last_stream != MAX_STREAM_ID),
        ) {
            self.closing = true;
            let payload = [
                &last_stream.max(self.last_stream_id).to_be_bytes(),
                &payload[4..],
            ]
            .concat();
            return self.send_queue.push_server_frame(&Frame {
                kind: GOAWAY,
                header,
                payload: &payload,
            });
        }
        self.send_queue.push_server_frame(&Frame {
            kind: header[3],
            header,
            payload,
        });
    }

    /// Queues the response of an RPC. Does nothing if the client has reset the stream.
    pub(super) fn send_response(&mut self, stream_id: u32, response: &RpcResponse) {
        let Some(stream) = self.streams.get(&stream_id) else {
            return;
        };
        let (headers, body, trailers) = match response {
            RpcResponse::Error(status) => (
                Some(status.clone().into_http::<()>().into_parts().0.headers),
                Bytes::new(),
                None,
            ),
            RpcResponse::Raw(raw) => (Some(raw.0.clone()), raw.1.clone(), raw.2.clone()),
            message => {
                let bytes = MESSAGE_PREFIX_BYTES + message.encoded_len().unwrap_or(0);
                if self
                    .send_queue
                    .try_reserve_for_response(bytes, stream.window)
                {
                    self.streams.remove(&stream_id);
                    put_response(&mut self.send_queue.ready, stream_id, bytes, message);
                    return;
                }
                let mut body = BytesMut::with_capacity(bytes);
                put_grpc_message(&mut body, bytes, message);
                (None, body.freeze(), None)
            }
        };
        let mut block = BytesMut::new();
        match headers {
            None => block.put_slice(HEADERS_OK),
            Some(headers) => {
                block.put_u8(HEADERS_OK[0]);
                put_fields(&mut block, &headers);
            }
        }
        let headers_only = body.is_empty() && trailers.is_none();
        put_headers(&mut self.send_queue.ready, stream_id, headers_only, &block);
        if headers_only {
            self.streams.remove(&stream_id);
            return;
        }
        let mut block = BytesMut::new();
        match trailers {
            None => block.put_slice(TRAILERS_OK),
            Some(trailers) => put_fields(&mut block, &trailers),
        }
        let mut trailers_frame = BytesMut::new();
        put_headers(&mut trailers_frame, stream_id, true, &block);
        self.send_queue
            .push_response(stream_id, self.memory.track(body), trailers_frame.freeze());
        self.send_queue.drain(&mut self.streams);
    }
}

/// Returns the payload length of the frame at the start of `bytes`, if its header is complete.
fn payload_length(bytes: &[u8]) -> Option<usize> {
    let header: &[u8; FRAME_HEADER_BYTES] = bytes.first_chunk()?;
    Some(usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]))
}

fn stream_id_of(header: &[u8]) -> u32 {
    u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & MAX_STREAM_ID
}

fn put_window_update(out: &mut BytesMut, stream: u32, increment: u32) {
    put_frame_header(out, 4, WINDOW_UPDATE, 0, stream);
    out.put_u32(increment);
}

/// Writes a gRPC message with its prefix. `bytes` includes the prefix.
fn put_grpc_message(out: &mut BytesMut, bytes: usize, message: &RpcResponse) {
    out.put_u8(0);
    out.put_u32(
        u32::try_from(bytes - MESSAGE_PREFIX_BYTES).expect("a response is smaller than 4 GiB"),
    );
    message.encode(out);
}

/// Writes a complete response: headers, message and trailers.
fn put_response(out: &mut BytesMut, stream: u32, bytes: usize, message: &RpcResponse) {
    out.reserve(3 * FRAME_HEADER_BYTES + HEADERS_OK.len() + TRAILERS_OK.len() + bytes);
    put_frame_header(out, HEADERS_OK.len(), HEADERS, END_HEADERS, stream);
    out.put_slice(HEADERS_OK);
    put_frame_header(out, bytes, DATA, 0, stream);
    put_grpc_message(out, bytes, message);
    put_frame_header(
        out,
        TRAILERS_OK.len(),
        HEADERS,
        END_HEADERS | END_STREAM,
        stream,
    );
    out.put_slice(TRAILERS_OK);
}

/// Writes a header block as a HEADERS frame and as many CONTINUATION frames as needed.
fn put_headers(out: &mut BytesMut, stream: u32, end_stream: bool, block: &[u8]) {
    let mut kind = HEADERS;
    let mut flags = if end_stream { END_STREAM } else { 0 };
    let mut chunks = block.chunks(DEFAULT_MAX_FRAME_BYTES).peekable();
    while let Some(chunk) = chunks.next() {
        let end = if chunks.peek().is_none() {
            END_HEADERS
        } else {
            0
        };
        put_frame_header(out, chunk.len(), kind, flags | end, stream);
        out.put_slice(chunk);
        (kind, flags) = (CONTINUATION, 0);
    }
}

/// Writes `fields` as HPACK literals without indexing.
fn put_fields(out: &mut BytesMut, fields: &HeaderMap) {
    let mut encoded = Vec::new();
    for (name, value) in fields {
        encoded.push(0);
        put_string(&mut encoded, name.as_str().as_bytes());
        put_string(&mut encoded, value.as_bytes());
    }
    out.put_slice(&encoded);
}
