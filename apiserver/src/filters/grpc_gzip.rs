//! gzip compression of gRPC messages.
//!
//! As in gRPC's Go server, responses are compressed only if the request is. Most clients say that
//! they accept gzip whether or not they want it, and compressing costs more than encoding.
//!
//! tonic's own support is not used, because the other filters must see the messages uncompressed.

use std::io::{Read as _, Write as _};

use axum::body::Body;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use kontiki_base::limits;
use kontiki_registry::authz::User;
use tonic::Status;

use crate::request::grpc_frames::{HEADER_BYTES, message_length};

const ENCODING_HEADER: &str = "grpc-encoding";
/// A shorter message gains too little from compression.
const MIN_COMPRESSED_BYTES: usize = 512;
/// An anonymous caller has nothing large to say, and must not cause much work with few bytes.
const MAX_ANONYMOUS_MESSAGE_BYTES: usize = 64 << 10;

/// Returns whether a request says that its messages can be compressed.
pub(super) fn is_used(headers: &HeaderMap) -> bool {
    headers.get(ENCODING_HEADER).is_some_and(|v| v == "gzip")
}

/// Decompresses the messages of a request as they are read.
pub(super) fn decompress(request: &mut Request<Body>, caller: &User) {
    let limit = if caller.in_group("system:authenticated") {
        limits::MAX_BODY_BYTES
    } else {
        MAX_ANONYMOUS_MESSAGE_BYTES
    };
    request.headers_mut().remove(ENCODING_HEADER);
    let frames = split(std::mem::take(request.body_mut()), limit);
    let messages = frames.try_filter_map(|frame| async { Ok(frame.into_data().ok()) });
    let chunks = messages.map(move |message| expand(message?, limit));
    *request.body_mut() = Body::from_stream(chunks.try_flatten());
}

/// Returns the frame header of the uncompressed message, and then the message. The header comes
/// from gzip's trailer, so that the chain can reserve memory before the message is decompressed.
fn expand(
    mut frame: Bytes,
    limit: usize,
) -> Result<impl Stream<Item = Result<Bytes, Status>>, Status> {
    let is_compressed = frame[0] != 0;
    let message = frame.split_off(HEADER_BYTES);
    let length = match message.last_chunk::<4>() {
        Some(trailer) if is_compressed => (&trailer[..]).get_u32_le() as usize,
        _ => message.len(),
    };
    check_length(length, limit)?;
    let body = move || {
        if !is_compressed {
            return Ok(message);
        }
        let mut plain = Vec::with_capacity(length);
        let mut decoder = GzDecoder::new(&message[..]).take(length as u64 + 1);
        match decoder.read_to_end(&mut plain) {
            Ok(read) if read == length => Ok(plain.into()),
            _ => Err(Status::invalid_argument("the message is not valid gzip")),
        }
    };
    let header = std::iter::once(Ok(frame_header(false, length).freeze()));
    Ok(stream::iter(header.chain(std::iter::once_with(body))))
}

/// Compresses the messages of a response.
pub(super) fn compress(mut response: Response<Body>) -> Response<Body> {
    // An error without messages is sent in the headers alone.
    if response.headers().contains_key("grpc-status") {
        return response;
    }
    for name in [ENCODING_HEADER, "grpc-accept-encoding"] {
        let gzip = HeaderValue::from_static("gzip");
        response.headers_mut().insert(name, gzip);
    }
    response.map(|body| {
        let frames = split(body, usize::MAX).map_ok(|frame| frame.map_data(shrink));
        Body::new(StreamBody::new(frames))
    })
}

fn shrink(frame: Bytes) -> Bytes {
    if frame.len() < MIN_COMPRESSED_BYTES {
        return frame;
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let written = encoder.write_all(&frame[HEADER_BYTES..]);
    match written.and_then(|()| encoder.finish()) {
        Ok(compressed) if compressed.len() < frame.len() - HEADER_BYTES => {
            let mut out = frame_header(true, compressed.len());
            out.extend_from_slice(&compressed);
            out.freeze()
        }
        _ => frame,
    }
}

fn frame_header(is_compressed: bool, length: usize) -> BytesMut {
    let mut header = BytesMut::new();
    header.put_u8(is_compressed.into());
    header.put_u32(length as u32);
    header
}

fn check_length(length: usize, limit: usize) -> Result<(), Status> {
    if length > limit {
        let message = format!("Request entity too large: limit is {limit}");
        return Err(Status::invalid_argument(message));
    }
    Ok(())
}

/// Returns each message of a body, with its frame header, as one chunk, and then the trailers.
fn split(body: Body, limit: usize) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    stream::try_unfold(
        (body, BytesMut::new()),
        move |(mut body, mut buffer)| async move {
            loop {
                if let Some(length) = message_length(&buffer) {
                    check_length(length, limit)?;
                    if buffer.len() >= HEADER_BYTES + length {
                        let message = buffer.split_to(HEADER_BYTES + length).freeze();
                        // The rest of the buffer would keep a large message allocated.
                        if buffer.len() < length {
                            buffer = BytesMut::from(&buffer[..]);
                        }
                        return Ok(Some((Frame::data(message), (body, buffer))));
                    }
                }
                let frame = body.frame().await.transpose();
                match frame.map_err(|error| Status::from_error(error.into()))? {
                    Some(frame) => match frame.into_data() {
                        Ok(chunk) => buffer.extend_from_slice(&chunk),
                        Err(trailers) => return Ok(Some((trailers, (body, buffer)))),
                    },
                    None if buffer.is_empty() => return Ok(None),
                    None => return Err(Status::invalid_argument("the last message is incomplete")),
                }
            }
        },
    )
}
