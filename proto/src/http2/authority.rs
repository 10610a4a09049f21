//! Repairs the invalid HTTP/2 `:authority` header that some Go clients send.
//!
//! When etcd 3.4 clients (etcdctl, and every kube-apiserver built with that version) call one
//! specific endpoint, they put a full URL such as `http://127.0.0.1:2379` in `:authority`. A
//! grpc-go client that dials a Unix socket by its path, as device plugins do, puts the path there.
//! Go servers accept both, but hyper would reset the stream.
//!
//! The first request of each connection is therefore inspected. If its authority is valid, which is
//! the usual case, the rest of the connection passes through unchanged. Otherwise every header
//! block is decoded and re-encoded with a valid authority.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BufMut;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

use super::frame::{
    CONTINUATION, DEFAULT_MAX_FRAME_BYTES, END_HEADERS, END_STREAM, FRAME_HEADER_BYTES, HEADERS,
    MAX_HEADER_BLOCK_BYTES, PREFACE, check_expansion, protocol_error, strip_padding_and_priority,
};
use super::hpack::{Decoder, Field, put_string};

/// Replaces an authority that cannot be repaired.
const FALLBACK_AUTHORITY: &[u8] = b"localhost";

enum Mode {
    /// This many bytes of the preface have matched.
    Preface(usize),
    /// Waiting for the first header block, which selects one of the following modes.
    Undecided,
    /// Every header block is re-encoded.
    Rewriting,
    /// All bytes pass through unchanged.
    Passthrough,
}

/// Parses the bytes from a client and rewrites its header blocks if their authority is invalid.
struct AuthorityRewriter {
    mode: Mode,
    decoder: Decoder,
    /// The partially received frame header.
    frame_header: Vec<u8>,
    /// Remaining payload bytes of a frame that is forwarded without parsing.
    passthrough_bytes: usize,
    /// The partially received HEADERS or CONTINUATION frame, including its frame header.
    frame: Vec<u8>,
    missing_bytes: usize,
    /// The frame header of the first frame of the current header block.
    first_frame_header: [u8; FRAME_HEADER_BYTES],
    /// The fragments of the current header block, without padding.
    block: Vec<u8>,
    /// The frames of the current header block, as received.
    raw_frames: Vec<u8>,
}

impl AuthorityRewriter {
    fn new() -> Self {
        Self {
            mode: Mode::Preface(0),
            decoder: Decoder::new(),
            frame_header: Vec::with_capacity(FRAME_HEADER_BYTES),
            passthrough_bytes: 0,
            frame: Vec::new(),
            missing_bytes: 0,
            first_frame_header: [0; FRAME_HEADER_BYTES],
            block: Vec::new(),
            raw_frames: Vec::new(),
        }
    }

    const fn is_passthrough(&self) -> bool {
        matches!(self.mode, Mode::Passthrough)
    }

    /// Consumes `input` and appends the bytes for the server to `out`.
    fn feed(&mut self, mut input: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        while let Some(first) = input.first().copied() {
            match self.mode {
                Mode::Passthrough => {
                    out.extend_from_slice(input);
                    return Ok(());
                }
                Mode::Preface(matched) => {
                    out.push(first);
                    input = &input[1..];
                    self.mode = match PREFACE.get(matched) {
                        Some(byte) if *byte == first && matched + 1 == PREFACE.len() => {
                            Mode::Undecided
                        }
                        Some(byte) if *byte == first => Mode::Preface(matched + 1),
                        // HTTP/1.
                        _ => Mode::Passthrough,
                    };
                }
                Mode::Undecided | Mode::Rewriting => {
                    input = self.consume_frame_bytes(input, out)?
                }
            }
        }
        Ok(())
    }

    /// Consumes part of one frame and returns the rest of `input`.
    fn consume_frame_bytes<'a>(
        &mut self,
        input: &'a [u8],
        out: &mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        if self.passthrough_bytes > 0 {
            let (taken, rest) = input.split_at(self.passthrough_bytes.min(input.len()));
            out.extend_from_slice(taken);
            self.passthrough_bytes -= taken.len();
            return Ok(rest);
        }
        if self.missing_bytes > 0 {
            let (taken, rest) = input.split_at(self.missing_bytes.min(input.len()));
            self.frame.extend_from_slice(taken);
            self.missing_bytes -= taken.len();
            if self.missing_bytes == 0 {
                self.on_header_frame(out)?;
            }
            return Ok(rest);
        }
        let (taken, rest) =
            input.split_at((FRAME_HEADER_BYTES - self.frame_header.len()).min(input.len()));
        self.frame_header.extend_from_slice(taken);
        let Ok(header) = <[u8; FRAME_HEADER_BYTES]>::try_from(self.frame_header.as_slice()) else {
            return Ok(rest);
        };
        self.frame_header.clear();
        let length =
            usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
        if matches!(header[3], HEADERS | CONTINUATION) {
            if self.raw_frames.len() + length > MAX_HEADER_BLOCK_BYTES {
                return Err(protocol_error("HTTP/2 header block is too large"));
            }
            self.frame = header.to_vec();
            self.missing_bytes = length;
            if length == 0 {
                self.on_header_frame(out)?;
            }
        } else {
            out.extend_from_slice(&header);
            self.passthrough_bytes = length;
        }
        Ok(rest)
    }

    /// Handles a complete HEADERS or CONTINUATION frame.
    fn on_header_frame(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let frame = std::mem::take(&mut self.frame);
        let (header, mut payload) = frame.split_at(FRAME_HEADER_BYTES);
        let kind = header[3];
        let flags = header[4];
        if kind == HEADERS {
            self.first_frame_header.copy_from_slice(header);
            self.block.clear();
            self.raw_frames.clear();
            payload = strip_padding_and_priority(flags, payload)?;
        }
        self.block.extend_from_slice(payload);
        self.raw_frames.extend_from_slice(&frame);
        if flags & END_HEADERS != 0 {
            self.on_block_complete(out)?;
        }
        Ok(())
    }

    fn on_block_complete(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        let fields = self
            .decoder
            .decode(&self.block)
            .ok_or_else(|| protocol_error("cannot decode HTTP/2 header block"))?;
        self.block.clear();
        if matches!(self.mode, Mode::Undecided) {
            if fields
                .iter()
                .all(|(name, value)| &**name != b":authority" || is_valid_authority(value))
            {
                self.mode = Mode::Passthrough;
                out.append(&mut self.raw_frames);
                return Ok(());
            }
            self.mode = Mode::Rewriting;
        }
        self.raw_frames.clear();
        encode_header_frames(
            &fields,
            [
                self.first_frame_header[5],
                self.first_frame_header[6],
                self.first_frame_header[7],
                self.first_frame_header[8],
            ],
            self.first_frame_header[4] & END_STREAM,
            out,
        );
        check_expansion(out.len())
    }
}

/// Encodes `fields` as HEADERS and CONTINUATION frames, with a repaired authority. `end_stream` is
/// [`END_STREAM`] or 0.
pub fn encode_header_frames(
    fields: &[Field],
    stream: [u8; 4],
    end_stream: u8,
    out: &mut impl BufMut,
) {
    let mut block = Vec::new();
    for (name, value) in fields {
        // A never-indexed literal, so the server's HPACK table stays empty whatever the client's
        // table holds.
        block.push(0x10);
        put_string(&mut block, name);
        put_string(
            &mut block,
            if &**name == b":authority" {
                repair_authority(value)
            } else {
                value
            },
        );
    }
    let mut kind = HEADERS;
    let mut rest = &block[..];
    // An empty block still needs a frame: trailers may do nothing but end the stream.
    while kind == HEADERS || !rest.is_empty() {
        let (chunk, remaining) = rest.split_at(rest.len().min(DEFAULT_MAX_FRAME_BYTES));
        rest = remaining;
        let end_headers = if rest.is_empty() { END_HEADERS } else { 0 };
        let flags = if kind == HEADERS {
            end_stream | end_headers
        } else {
            end_headers
        };
        let length = u32::try_from(chunk.len()).unwrap_or(0).to_be_bytes();
        out.put_slice(&[length[1], length[2], length[3], kind, flags]);
        out.put_slice(&stream);
        out.put_slice(chunk);
        kind = CONTINUATION;
    }
}

fn is_valid_authority(authority: &[u8]) -> bool {
    http::uri::Authority::try_from(authority).is_ok()
}

/// Strips the scheme and the path from `authority`. Returns [`FALLBACK_AUTHORITY`] if the rest is
/// still invalid.
fn repair_authority(authority: &[u8]) -> &[u8] {
    let start = authority
        .windows(3)
        .position(|window| window == b"://")
        .map_or(0, |index| index + 3);
    let rest = authority.get(start..).unwrap_or_default();
    let end = rest
        .iter()
        .position(|byte| *byte == b'/')
        .unwrap_or(rest.len());
    let host = &rest[..end];
    if is_valid_authority(host) {
        host
    } else {
        FALLBACK_AUTHORITY
    }
}

/// Wraps a connection and repairs invalid `:authority` headers in the bytes read from it.
pub struct AuthorityFixStream<S> {
    inner: S,
    rewriter: AuthorityRewriter,
    /// Output for the server. It has read the bytes before `read_pos`.
    out: Vec<u8>,
    read_pos: usize,
}

impl<S> AuthorityFixStream<S> {
    /// Wraps a connection from which nothing has been read yet.
    pub fn new(inner: S) -> Self {
        Self {
            inner,
            rewriter: AuthorityRewriter::new(),
            out: Vec::new(),
            read_pos: 0,
        }
    }
}

impl<S: Connected> Connected for AuthorityFixStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.inner.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFixStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.read_pos < this.out.len() {
                let len = (this.out.len() - this.read_pos).min(buf.remaining());
                buf.put_slice(&this.out[this.read_pos..this.read_pos + len]);
                this.read_pos += len;
                return Poll::Ready(Ok(()));
            }
            this.out.clear();
            this.read_pos = 0;
            if this.rewriter.is_passthrough() {
                return Pin::new(&mut this.inner).poll_read(cx, buf);
            }
            let mut chunk = [0; 8192];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.rewriter.feed(chunk.filled(), &mut this.out)?;
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFixStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::http2::frame::{MAX_EXPANDED_BYTES, PADDED, PRIORITY};

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [
            &[length[1], length[2], length[3], kind, flags, 0, 0, 0, 1][..],
            payload,
        ]
        .concat()
    }

    fn header_block(list: &[(&str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        for (name, value) in list {
            // A literal with incremental indexing, so that the next block can refer to it.
            out.push(0x40);
            put_string(&mut out, name.as_bytes());
            put_string(&mut out, value.as_bytes());
        }
        out
    }

    /// Returns the bytes that the server sees when `bytes` arrives in chunks of `step` bytes.
    fn run_rewriter(bytes: &[u8], step: usize) -> Vec<u8> {
        let mut rewriter = AuthorityRewriter::new();
        let mut out = Vec::new();
        bytes
            .chunks(step)
            .for_each(|chunk| rewriter.feed(chunk, &mut out).unwrap());
        out
    }

    #[test]
    fn valid_connections_pass_through_unchanged() {
        let block = header_block(&[(":path", "/x"), (":authority", "127.0.0.1:2379")]);
        let (first, second) = block.split_at(5);
        let bytes = [
            PREFACE.to_vec(),
            frame(4, 0, &[0; 6]),
            frame(HEADERS, END_STREAM, first),
            frame(CONTINUATION, END_HEADERS, second),
            frame(0, 1, b"data"),
            frame(HEADERS, END_HEADERS, b"whatever this is"),
        ]
        .concat();
        for step in [1, 3, 10_000] {
            assert_eq!(run_rewriter(&bytes, step), bytes);
        }
        let http1 = b"GET /health HTTP/1.1\r\nhost: PRI\r\n\r\n";
        assert_eq!(run_rewriter(http1, 2), http1);
    }

    #[test]
    fn url_authority_is_replaced_and_later_blocks_are_reencoded() {
        let long = "x".repeat(300);
        let first = header_block(&[(":authority", "http://127.0.0.1:2379"), ("long", &long)]);
        // Priority and padding are dropped. The second block is two references into the client's
        // table, and the third is empty.
        let padded = [&[2, 0, 0, 0, 0, 9][..], &first, &[0, 0]].concat();
        let bytes = [
            PREFACE.to_vec(),
            frame(HEADERS, END_HEADERS | PADDED | PRIORITY, &padded),
            frame(0, END_STREAM, b"data"),
            frame(HEADERS, END_HEADERS | END_STREAM, &[0x80 | 63, 0x80 | 62]),
            frame(HEADERS, END_HEADERS | END_STREAM, &[]),
        ]
        .concat();
        let mut reencoded = Vec::new();
        for (name, value) in [(":authority", "127.0.0.1:2379"), ("long", long.as_str())] {
            reencoded.push(0x10);
            put_string(&mut reencoded, name.as_bytes());
            put_string(&mut reencoded, value.as_bytes());
        }
        let expected = [
            PREFACE.to_vec(),
            frame(HEADERS, END_HEADERS, &reencoded),
            frame(0, END_STREAM, b"data"),
            frame(HEADERS, END_HEADERS | END_STREAM, &reencoded),
            frame(HEADERS, END_HEADERS | END_STREAM, &[]),
        ]
        .concat();
        for step in [1, 7, 10_000] {
            assert_eq!(run_rewriter(&bytes, step), expected);
        }
    }

    #[test]
    fn authority_is_reduced_to_host_or_localhost() {
        for (authority, host) in [
            ("http://a:1", "a:1"),
            ("https://a:1/x", "a:1"),
            ("a:1/", "a:1"),
            ("", "localhost"),
            ("/run/x.sock", "localhost"),
        ] {
            assert_eq!(
                repair_authority(authority.as_bytes()),
                host.as_bytes(),
                "{authority}"
            );
        }
    }

    proptest! {
        /// Arbitrary input may cause an error, but never a panic.
        #[test]
        fn rewriter_never_panics_on_arbitrary_frames(
            frames in prop::collection::vec(
                (
                    prop::sample::select(vec![0u8, 1, 4, 9]),
                    any::<u8>(),
                    prop::collection::vec(any::<u8>(), 0..80),
                ),
                0..8,
            ),
            step in 1usize..40,
        ) {
            let bytes =
                frames
                    .iter()
                    .fold(PREFACE.to_vec(), |mut bytes, (kind, flags, payload)| {
                        bytes.extend(frame(*kind, *flags, payload));
                        bytes
                    });
            let mut rewriter = AuthorityRewriter::new();
            let mut out = Vec::new();
            for chunk in bytes.chunks(step) {
                if rewriter.feed(chunk, &mut out).is_err() {
                    break;
                }
            }
        }
    }

    #[test]
    fn rewriter_rejects_header_blocks_that_expand_without_bound() {
        let headers = |block: &[u8]| {
            let [_, length @ ..] = u32::try_from(block.len()).unwrap().to_be_bytes();
            [&length[..], &[HEADERS, END_HEADERS, 0, 0, 0, 1], block].concat()
        };
        // An invalid authority, which is added to the HPACK table.
        let mut first = vec![0x41];
        put_string(&mut first, b"http://a");
        first.push(0x40);
        put_string(&mut first, b"x");
        put_string(&mut first, &[b'y'; 4_000]);
        let input = [
            PREFACE.to_vec(),
            headers(&first),
            headers(&[0x80 | 62; 250]).repeat(60),
        ]
        .concat();
        let mut out = Vec::new();
        assert!(AuthorityRewriter::new().feed(&input, &mut out).is_err());
        assert!(
            (MAX_EXPANDED_BYTES..MAX_EXPANDED_BYTES + 2 * MAX_HEADER_BLOCK_BYTES)
                .contains(&out.len())
        );
    }
}
