//! The framing of gRPC messages. The filters read a request's message before its handler does, and
//! put the body back.

use axum::body::{Body, BodyDataStream};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::stream::Fuse;
use futures::{StreamExt as _, stream};
use http::Request;
use kontiki_base::limits;
use kontiki_proto::wire::fields;
use kontiki_registry::status::Status;

use crate::error::Result;

/// Every gRPC message is prefixed with a compression flag and a 4-byte length.
pub(crate) const HEADER_BYTES: usize = 5;

/// Returns the length of the message whose frame starts `bytes`, or `None` if the header is
/// incomplete.
pub(crate) fn message_length(bytes: &[u8]) -> Option<usize> {
    usize::try_from(bytes.get(1..HEADER_BYTES)?.get_u32()).ok()
}

/// Returns the length of the first message, or 0 if there is none. Reads only its frame header.
pub(crate) async fn peek_message_length(request: &mut Request<Body>) -> Result<usize> {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream().fuse();
    let start = read_at_least(&mut rest, Bytes::new(), HEADER_BYTES).await?;
    let length = checked_length(&start)?;
    *request.body_mut() = Body::from_stream(stream::iter([Ok(start)]).chain(rest));
    Ok(length)
}

/// Reads the first message with its frame header. Unless `has_more`, the body must end with it.
pub(crate) async fn buffer_first_message(
    request: &mut Request<Body>,
    has_more: bool,
) -> Result<Bytes> {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream().fuse();
    let start = read_at_least(&mut rest, Bytes::new(), HEADER_BYTES).await?;
    let length = HEADER_BYTES + checked_length(&start)?;
    let buffer = read_at_least(&mut rest, start, length).await?;
    *request.body_mut() = if has_more {
        Body::from_stream(stream::iter([Ok(buffer.clone())]).chain(rest))
    } else if buffer.len() <= length && read_at_least(&mut rest, Bytes::new(), 1).await?.is_empty()
    {
        buffer.clone().into()
    } else {
        return Err(Status::bad_request("this method takes only one message"));
    };
    Ok(buffer)
}

fn checked_length(start: &[u8]) -> Result<usize> {
    Some(message_length(start).unwrap_or(0))
        .filter(|length| *length <= limits::MAX_BODY_BYTES)
        .ok_or_else(|| Status::too_large(limits::MAX_BODY_BYTES))
}

/// Appends chunks to `buffer` until it has this length, or the body ends.
async fn read_at_least(
    chunks: &mut Fuse<BodyDataStream>,
    mut buffer: Bytes,
    length: usize,
) -> Result<Bytes> {
    while buffer.len() < length
        && let Some(chunk) = chunks.next().await
    {
        let chunk = chunk.map_err(|error| read_error(&error))?;
        buffer = if buffer.is_empty() {
            chunk
        } else {
            let mut longer = BytesMut::from(buffer);
            longer.reserve(length - longer.len());
            longer.extend_from_slice(&chunk);
            longer.freeze()
        };
    }
    Ok(buffer)
}

/// Returns the error with which a filter has failed the body, or else a general one.
fn read_error(error: &(dyn std::error::Error + 'static)) -> Status {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    let from_filter = causes.find_map(|cause| cause.downcast_ref::<tonic::Status>());
    Status::bad_request(from_filter.map_or_else(|| error.to_string(), |e| e.message().to_owned()))
}

/// Counts the fields of the first message, and with `nested` those of its fields. Fails if there
/// are very many: two bytes for an empty entry of a transaction become hundreds when decoded.
pub(crate) fn count_fields(body: &Bytes, nested: bool) -> Result<usize> {
    let message = split_messages(body.clone()).next().unwrap_or_default();
    let with_nested = fields(&message).flat_map(|(_, payload)| {
        fields(payload.filter(|_| nested).unwrap_or_default()).chain([(0, None)])
    });
    let count = with_nested
        .take(limits::MAX_GRPC_REQUEST_FIELDS + 1)
        .count();
    if count > limits::MAX_GRPC_REQUEST_FIELDS {
        return Err(Status::bad_request(format!(
            "the request has more than {} entries; split it into several",
            limits::MAX_GRPC_REQUEST_FIELDS
        )));
    }
    Ok(count)
}

/// Returns the complete messages in a body.
pub(crate) fn split_messages(mut body: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let length = message_length(&body)?;
        body.advance(HEADER_BYTES);
        (length <= body.len()).then(|| body.split_to(length))
    })
}
