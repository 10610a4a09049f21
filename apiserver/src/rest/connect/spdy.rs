//! A minimal SPDY/3.1 client for the exec, attach and port-forward streams of a container runtime.
//!
//! Kontiki has its own implementation because runtimes do not support the `v5.channel.k8s.io`
//! WebSocket protocol, so the API server must speak SPDY to them, and it needs only a small part of
//! SPDY for that:
//!
//! - Header blocks are written but never read, because the runtime's reply headers carry no
//!   information. They are written as uncompressed deflate blocks, so neither zlib nor SPDY's
//!   dictionary is needed.
//! - There is no flow control, because runtimes do not implement it either.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::Mutex;

/// A longer data frame is returned in several chunks.
const MAX_CHUNK_BYTES: usize = 32 << 10;
/// A runtime's control frames are much shorter than this.
const MAX_CONTROL_FRAME_BYTES: usize = 64 << 10;
/// The first two bytes of a control frame: the control bit and the version.
const CONTROL_PREFIX: [u8; 2] = [0x80, 3];
/// Closes the sender's direction of a stream.
const FLAG_FIN: u8 = 1;

mod kind {
    pub(crate) const SYN_STREAM: u8 = 1;
    pub(crate) const SYN_REPLY: u8 = 2;
    pub(crate) const RST_STREAM: u8 = 3;
    pub(crate) const PING: u8 = 6;
    pub(crate) const GOAWAY: u8 = 7;
}

/// A frame received from the peer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// SYN_REPLY: the peer accepted the stream.
    Reply(u32),
    /// A chunk of data on a stream.
    Data(u32, Vec<u8>),
    /// The peer has sent all data of the stream.
    End(u32),
    /// RST_STREAM: the peer aborted the stream.
    Reset(u32),
    /// PING, whose ID must be echoed.
    Ping(u32),
    /// GOAWAY: the peer is closing the connection.
    GoAway,
}

pub(crate) struct SpdyReader<R> {
    stream: BufReader<R>,
    /// The stream ID of the current data frame, and how many of its bytes remain.
    pending_data: (u32, usize),
    /// Whether the current data frame is the last of its stream.
    is_last_frame: bool,
}

impl<R: AsyncRead + Unpin> SpdyReader<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self {
            stream: BufReader::new(stream),
            pending_data: (0, 0),
            is_last_frame: false,
        }
    }

    /// Returns the next frame, skipping control frames that the client does not need.
    pub(crate) async fn next(&mut self) -> io::Result<Frame> {
        loop {
            if self.pending_data.1 > 0 {
                let mut bytes = vec![0; self.pending_data.1.min(MAX_CHUNK_BYTES)];
                let read = self.stream.read(&mut bytes).await?;
                if read == 0 {
                    return Err(ErrorKind::UnexpectedEof.into());
                }
                bytes.truncate(read);
                self.pending_data.1 -= read;
                return Ok(Frame::Data(self.pending_data.0, bytes));
            }
            if std::mem::take(&mut self.is_last_frame) {
                return Ok(Frame::End(self.pending_data.0));
            }
            let mut header = [0; 8];
            self.stream.read_exact(&mut header).await?;
            let length =
                usize::from(header[5]) << 16 | usize::from(header[6]) << 8 | usize::from(header[7]);
            if header[0] & 0x80 == 0 {
                self.pending_data = (
                    u32::from_be_bytes([header[0], header[1], header[2], header[3]]),
                    length,
                );
                self.is_last_frame = header[4] & FLAG_FIN != 0;
                continue;
            }
            if header[..2] != CONTROL_PREFIX || length > MAX_CONTROL_FRAME_BYTES {
                return Err(io::Error::new(
                    ErrorKind::InvalidData,
                    "invalid SPDY/3.1 control frame",
                ));
            }
            let mut body = vec![0; length];
            self.stream.read_exact(&mut body).await?;
            let id = body
                .first_chunk()
                .map_or(0, |bytes| u32::from_be_bytes(*bytes) & 0x7fff_ffff);
            match header[3] {
                kind::SYN_REPLY => return Ok(Frame::Reply(id)),
                kind::RST_STREAM => return Ok(Frame::Reset(id)),
                kind::PING => return Ok(Frame::Ping(id)),
                kind::GOAWAY => return Ok(Frame::GoAway),
                _ => {}
            }
        }
    }
}

/// Writes frames, and can be shared between tasks. The flag is `true` until the first header block
/// is written.
pub(crate) struct SpdyWriter<W>(Mutex<(W, bool)>);

impl<W: AsyncWrite + Unpin> SpdyWriter<W> {
    pub(crate) fn new(stream: W) -> Self {
        Self(Mutex::new((stream, true)))
    }

    /// Opens a stream. Stream IDs must be odd and increasing.
    pub(crate) async fn open_stream(
        &self,
        stream_id: u32,
        headers: &[(&str, &str)],
    ) -> io::Result<()> {
        let mut block = encode_length(headers.len()).to_vec();
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.extend(encode_length(text.len()));
            block.extend_from_slice(text.as_bytes());
        }
        let mut guard = self.0.lock().await;
        let (out, is_first) = &mut *guard;
        // The stream ID, associated stream ID, priority and slot, followed by the headers.
        let body = [
            &stream_id.to_be_bytes()[..],
            &[0; 6],
            &deflate_stored(&block, std::mem::take(is_first)),
        ]
        .concat();
        write_frame(out, &control_frame(kind::SYN_STREAM, &body)).await
    }

    /// Sends data on a stream. `fin` closes this direction of the stream.
    pub(crate) async fn send_data(
        &self,
        stream_id: u32,
        bytes: &[u8],
        fin: bool,
    ) -> io::Result<()> {
        let [_, length @ ..] = encode_length(bytes.len());
        let frame = [
            &stream_id.to_be_bytes()[..],
            &[if fin { FLAG_FIN } else { 0 }],
            &length,
            bytes,
        ]
        .concat();
        write_frame(&mut self.0.lock().await.0, &frame).await
    }

    /// Answers a ping.
    pub(crate) async fn pong(&self, id: u32) -> io::Result<()> {
        write_frame(
            &mut self.0.lock().await.0,
            &control_frame(kind::PING, &id.to_be_bytes()),
        )
        .await
    }
}

async fn write_frame(out: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> io::Result<()> {
    out.write_all(frame).await?;
    out.flush().await
}

fn encode_length(length: usize) -> [u8; 4] {
    u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes()
}

fn control_frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let [_, length @ ..] = encode_length(body.len());
    [&CONTROL_PREFIX[..], &[0, kind, 0], &length, body].concat()
}

/// Encodes a header block as zlib data, which SPDY requires, without compressing it. It writes a
/// stored block, and then an empty one that makes the reader flush. `first` adds the zlib header,
/// without a preset dictionary.
fn deflate_stored(block: &[u8], first: bool) -> Vec<u8> {
    let length = u16::try_from(block.len()).unwrap_or(u16::MAX);
    let zlib_header: &[u8] = if first { &[0x78, 0x01] } else { &[] };
    [
        zlib_header,
        &[0],
        &length.to_le_bytes(),
        &(!length).to_le_bytes(),
        block,
        &[0, 0, 0, 0xff, 0xff],
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[tokio::test]
    async fn writer_encodes_frames_per_the_spec() {
        let writer = SpdyWriter::new(Vec::new());
        writer.open_stream(1, &[("a", "bc")]).await.unwrap();
        writer.open_stream(3, &[]).await.unwrap();
        writer.send_data(3, b"hi", true).await.unwrap();
        let headers = [0, 0, 0, 1, 0, 0, 0, 1, b'a', 0, 0, 0, 2, b'b', b'c'];
        let expected = [
            &[
                0x80, 3, 0, 1, 0, 0, 0, 37, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0x78, 1, 0, 15, 0, 0xf0,
                0xff,
            ][..],
            &headers,
            &[0, 0, 0, 0xff, 0xff],
            &[
                0x80, 3, 0, 1, 0, 0, 0, 24, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0xfb, 0xff, 0,
                0, 0, 0, 0, 0, 0, 0xff, 0xff,
            ],
            &[0, 0, 0, 3, 1, 0, 0, 2, b'h', b'i'],
        ];
        assert_eq!(writer.0.into_inner().0, expected.concat());
    }

    #[tokio::test]
    async fn reader_skips_irrelevant_control_frames() {
        let settings = control_frame(4, &[0; 4]);
        let data = [0, 0, 0, 5, FLAG_FIN, 0, 0, 2, b'h', b'i'];
        let frames = [
            &control_frame(2, &[0, 0, 0, 5, 9, 9])[..],
            &settings,
            &data,
            &control_frame(6, &[0, 0, 0, 2]),
            &control_frame(7, &[0; 8]),
        ]
        .concat();
        let mut reader = SpdyReader::new(&frames[..]);
        for frame in [
            Frame::Reply(5),
            Frame::Data(5, b"hi".to_vec()),
            Frame::End(5),
            Frame::Ping(2),
            Frame::GoAway,
        ] {
            assert_eq!(reader.next().await.unwrap(), frame);
        }
        assert_eq!(
            reader.next().await.unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
        let old_version = [0x80, 2, 0, 1, 0, 0, 0, 0];
        assert_eq!(
            SpdyReader::new(&old_version[..])
                .next()
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::InvalidData
        );
    }

    /// Generates a data or control frame whose length field may be correct, wrong or huge.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let start = prop_oneof![
            10 => (0..10_u8).prop_map(|kind| [CONTROL_PREFIX[0], CONTROL_PREFIX[1], 0, kind]),
            10 => (0..4_u32).prop_map(u32::to_be_bytes),
            1 => any::<[u8; 4]>(),
        ];
        let claimed = prop::option::weighted(0.1, prop_oneof![0..100_usize, 0..1_usize << 24]);
        (start, any::<u8>(), claimed, vec(any::<u8>(), 0..40)).prop_map(
            |(start, flags, claimed, body)| {
                let [_, length @ ..] = encode_length(claimed.unwrap_or(body.len()));
                [&start[..], &[flags], &length, &body].concat()
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn fuzz_spdy_reader_is_bounded_by_its_input(frames in vec(any_frame(), 0..10)) {
            let input = frames.concat();
            let mut reader = SpdyReader::new(&input[..]);
            let mut consumed = 0;
            while let Ok(frame) = reader.next().now_or_never().expect("a slice never blocks") {
                let bytes = if let Frame::Data(_, bytes) = frame {
                    bytes
                } else {
                    Vec::new()
                };
                consumed += bytes.len().max(1);
                prop_assert!(bytes.capacity() <= MAX_CHUNK_BYTES && consumed <= input.len());
            }
        }
    }
}
