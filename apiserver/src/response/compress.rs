//! Compresses large responses for clients that send `Accept-Encoding: gzip`.

use std::io::{self, Write as _};

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::Body as _;

use crate::memory::{self, Charge};

/// Only responses above this size are compressed. kube-apiserver has the same threshold.
pub(crate) const THRESHOLD_BYTES: usize = 128 << 10;
/// The compressing task yields after this much input.
const CHUNK_BYTES: usize = 64 << 10;

/// The tables and buffers of one encoder.
const ENCODER_BYTES: usize = 512 << 10;

/// Marks a response that is worth compressing. Watches, logs and proxied responses never have it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compressible;

/// Returns whether the request's `Accept-Encoding` allows gzip.
pub(crate) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers
        .get_all(header::ACCEPT_ENCODING)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        let is_gzip = parts
            .next()
            .is_some_and(|name| name.eq_ignore_ascii_case("gzip"));
        is_gzip
            && parts
                .find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok())
                .is_none_or(|quality| quality > 0.0)
    })
}

/// Compresses a response as a stream, if it is [`Compressible`] and the client accepts gzip.
pub(crate) fn gzip(mut response: Response<Body>, accepted: bool) -> Response<Body> {
    if response.extensions().get::<Compressible>().is_none() {
        return response;
    }
    response
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    if !accepted || memory::keep(ENCODER_BYTES).is_err() {
        return response;
    }
    response
        .headers_mut()
        .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response.map(|body| {
        let encoder = GzEncoder::new(Vec::new(), Compression::fast());
        let state = GzipState {
            held: memory::hold(body.size_hint().lower() as usize),
            input: body.into_data_stream(),
            pending: Bytes::new(),
            encoder,
        };
        Body::from_stream(stream::try_unfold(Some(state), next_chunk))
    })
}

struct GzipState {
    input: BodyDataStream,
    /// Input that has been read but not yet compressed.
    pending: Bytes,
    /// Counts that input.
    held: Option<Charge>,
    encoder: GzEncoder<Vec<u8>>,
}

async fn next_chunk(state: Option<GzipState>) -> io::Result<Option<(Vec<u8>, Option<GzipState>)>> {
    let Some(mut state) = state else {
        return Ok(None);
    };
    while state.encoder.get_ref().is_empty() {
        if state.pending.is_empty() {
            match state.input.next().await {
                Some(input) => state.pending = input.map_err(io::Error::other)?,
                None => return Ok(Some((state.encoder.finish()?, None))),
            }
            state.held = memory::hold(state.pending.len());
            memory::release();
        }
        let chunk = state.pending.split_to(state.pending.len().min(CHUNK_BYTES));
        state.encoder.write_all(&chunk)?;
        tokio::task::yield_now().await;
    }
    Ok(Some((std::mem::take(state.encoder.get_mut()), Some(state))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_accepted_unless_its_quality_is_zero() {
        for (value, accepted) in [
            ("gzip", true),
            ("br, GZIP;q=0.5", true),
            ("gzip;q=0", false),
            ("identity", false),
            ("", false),
        ] {
            let headers =
                HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(value))]);
            assert_eq!(accepts_gzip(&headers), accepted, "{value}");
        }
    }
}
