//! The framing of gRPC messages. The filters read a request's message before its handler does, and
//! put the body back.

use axum::body::Body;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::{StreamExt as _, stream};
use http::Request;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kontiki_base::limits;
use kontiki_registry::status::Status;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::error::Result;

/// Every gRPC message is prefixed with a compression flag and a 4-byte length.
pub(crate) const HEADER_BYTES: usize = 5;

/// Returns the length of the message whose frame starts `bytes`, or `None` if the header is
/// incomplete.
pub(crate) fn message_length(bytes: &[u8]) -> Option<usize> {
    usize::try_from(bytes.get(1..HEADER_BYTES)?.get_u32()).ok()
}

/// Returns the message length from the gRPC frame header. Reads only as much of the body as
/// necessary.
pub(crate) async fn peek_message_length(request: &mut Request<Body>) -> usize {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream();
    let mut header = Vec::new();
    let mut chunks = Vec::new();
    while header.len() < HEADER_BYTES
        && chunks.len() < HEADER_BYTES
        && let Some(chunk) = rest.next().await
    {
        header.extend(chunk.iter().flatten().take(HEADER_BYTES));
        chunks.push(chunk);
    }
    *request.body_mut() = Body::from_stream(stream::iter(chunks).chain(rest));
    // If the frame header is still incomplete, assume the maximum size.
    message_length(&header).unwrap_or(limits::MAX_BODY_BYTES)
}

/// Reads the whole body.
pub(crate) async fn buffer_body(request: &mut Request<Body>) -> Result<Bytes> {
    let body = Limited::new(
        std::mem::take(request.body_mut()),
        limits::MAX_BODY_BYTES + HEADER_BYTES,
    );
    let body = body.collect().await.map_err(|e| {
        if e.is::<LengthLimitError>() {
            Status::too_large(limits::MAX_BODY_BYTES)
        } else {
            read_error(&*e)
        }
    });
    let body = body?.to_bytes();
    *request.body_mut() = body.clone().into();
    Ok(body)
}

/// Reads the body of a streaming request until its first message is complete.
pub(crate) async fn buffer_first_message(request: &mut Request<Body>) -> Result<Bytes> {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream();
    let mut buffer = BytesMut::new();
    loop {
        match message_length(&buffer) {
            Some(length) if length > limits::MAX_BODY_BYTES => {
                return Err(Status::too_large(limits::MAX_BODY_BYTES));
            }
            Some(length) if buffer.len() >= HEADER_BYTES + length => break,
            _ => {}
        }
        match rest.next().await {
            Some(chunk) => buffer.extend(chunk.map_err(|error| read_error(&error))?),
            None => break,
        }
    }
    let buffer = buffer.freeze();
    *request.body_mut() = Body::from_stream(stream::iter([Ok(buffer.clone())]).chain(rest));
    Ok(buffer)
}

/// Returns the error with which a filter has failed the body, or else a general one.
fn read_error(error: &(dyn std::error::Error + 'static)) -> Status {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let from_filter = causes.find_map(|cause| cause.downcast_ref::<tonic::Status>());
    Status::bad_request(from_filter.map_or_else(|| error.to_string(), |e| e.message().to_owned()))
}

/// No valid request has more top-level fields: a transaction has fewer writes, and a field mask
/// fewer paths.
const MAX_REQUEST_FIELDS: usize = 10_000;

/// Rejects a body with very many top-level fields before it is decoded. Two bytes for an empty
/// entry of a transaction would become hundreds in memory, before the caller is authorized.
pub(crate) fn check_field_count(body: &Bytes) -> Result<()> {
    if body.len() <= MAX_REQUEST_FIELDS {
        return Ok(());
    }
    let fields = split_messages(body.clone()).flat_map(|mut message| {
        // The handler's decoder reports a malformed field, and reads no further either.
        std::iter::from_fn(move || {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()
        })
    });
    if fields.count() > MAX_REQUEST_FIELDS {
        return Err(Status::bad_request(format!(
            "the request has more than {MAX_REQUEST_FIELDS} entries; split it into several"
        )));
    }
    Ok(())
}

/// Returns the complete messages in a body.
pub(crate) fn split_messages(mut body: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let length = message_length(&body)?;
        body.advance(HEADER_BYTES);
        (length <= body.len()).then(|| body.split_to(length))
    })
}
