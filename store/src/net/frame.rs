//! The framing of the peer protocol.
//!
//! The client starts with a preface that states the purpose of the connection and the IDs of the
//! calling and the addressed member. After that, both sides send frames: payload length (u32), kind
//! (u32), call ID (u64), payload. Integers are big-endian.
//!
//! Reading and writing frames is cancellation safe: bytes that were read stay in the buffer, and
//! the next write completes a partly written frame.

use std::io::{Error, ErrorKind, Result};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use kontiki_base::ids::MemberId;
use kontiki_base::limits;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The first bytes of the preface. The last byte is the protocol version.
const MAGIC: [u8; 8] = *b"kontiki\x01";

const PREFACE_BYTES: usize = 28;

/// Size of a frame header.
const HEADER_BYTES: usize = 16;

/// The read buffer grows in chunks of this size, whenever less than a sixteenth of a chunk is free.
const READ_CHUNK_BYTES: usize = 64 << 10;

/// Frame kind: a response or a stream message.
pub(super) const MESSAGE: u32 = 0;

/// Frame kind: the server refuses the request. The payload is the reason.
pub(super) const REFUSAL: u32 = 1;

/// Frame kind: the sender has no more messages. Either side of a stream may send it.
pub(super) const END: u32 = 2;

/// The first message on a connection, sent by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Preface {
    /// The wire ID of the streaming RPC; zero for a connection that carries unary calls.
    pub(super) stream_rpc: u32,
    /// The calling member; zero if it does not know its ID yet.
    pub(super) from: MemberId,
    /// The addressed member.
    pub(super) to: MemberId,
}

impl Preface {
    pub(super) async fn write(self, writer: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        let mut out = BytesMut::with_capacity(PREFACE_BYTES);
        out.put_slice(&MAGIC);
        out.put_u32(self.stream_rpc);
        out.put_u64(self.from.get());
        out.put_u64(self.to.get());
        writer.write_all(&out).await?;
        writer.flush().await
    }

    pub(super) async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<Self> {
        let mut bytes = [0; PREFACE_BYTES];
        reader.read_exact(&mut bytes).await?;
        let mut rest = bytes.strip_prefix(&MAGIC).ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidData,
                "the connection does not start with the Kontiki peer protocol preface",
            )
        })?;
        Ok(Self {
            stream_rpc: rest.get_u32(),
            from: MemberId::new(rest.get_u64()),
            to: MemberId::new(rest.get_u64()),
        })
    }
}

/// A message and its header fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// The RPC's wire ID in a unary request; otherwise [`MESSAGE`], [`REFUSAL`] or [`END`].
    pub(super) kind: u32,
    /// The call that the frame belongs to; zero in a stream.
    pub(super) call_id: u64,
    pub(super) body: Bytes,
}

/// Reads frames from a connection.
pub(super) struct FrameReader<R> {
    inner: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(inner: R) -> Self {
        Self {
            inner,
            buffer: BytesMut::new(),
        }
    }

    /// Returns the next frame, or `None` if the connection closed at a frame boundary.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.try_decode()? {
                return Ok(Some(frame));
            }
            if self.inner.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(ErrorKind::UnexpectedEof.into())
                };
            }
        }
    }

    /// Takes a complete frame from the buffer. If there is none, reserves capacity for more input
    /// and returns `None`.
    fn try_decode(&mut self) -> Result<Option<Frame>> {
        let mut frame_len = HEADER_BYTES;
        if let Some(mut header) = self.buffer.get(..HEADER_BYTES) {
            let length = header.get_u32() as usize;
            if length > limits::MAX_PEER_MESSAGE_BYTES {
                return Err(Error::new(
                    ErrorKind::InvalidData,
                    format!(
                        "received a frame of {length} bytes, which exceeds the peer message size \
                         limit"
                    ),
                ));
            }
            let kind = header.get_u32();
            let call_id = header.get_u64();
            frame_len += length;
            if self.buffer.len() >= frame_len {
                self.buffer.advance(HEADER_BYTES);
                return Ok(Some(Frame {
                    kind,
                    call_id,
                    body: self.buffer.split_to(length).freeze(),
                }));
            }
        }
        let min_free = frame_len
            .saturating_sub(self.buffer.len())
            .max(READ_CHUNK_BYTES / 16);
        if self.buffer.capacity() - self.buffer.len() < min_free {
            self.buffer.reserve(min_free.max(READ_CHUNK_BYTES));
        }
        Ok(None)
    }

    /// Discards input until the connection closes, so that the peer can read the last frame sent to
    /// it. Closing a socket with unread data resets the connection, which loses the data in flight.
    pub(super) async fn drain(&mut self) {
        loop {
            self.buffer.clear();
            if !matches!(self.inner.read_buf(&mut self.buffer).await, Ok(1..)) {
                return;
            }
        }
    }
}

/// Writes frames to a connection.
pub(super) struct FrameWriter<W> {
    inner: W,
    /// Encoded bytes that have not been written yet.
    unwritten: BytesMut,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    pub(super) fn new(inner: W) -> Self {
        Self {
            inner,
            unwritten: BytesMut::new(),
        }
    }

    /// Writes a frame and flushes the connection.
    pub(super) async fn send(&mut self, kind: u32, call_id: u64, body: &[u8]) -> Result<()> {
        let length = u32::try_from(body.len())
            .ok()
            .filter(|length| *length as usize <= limits::MAX_PEER_MESSAGE_BYTES);
        let length = length.ok_or_else(|| {
            Error::new(
                ErrorKind::InvalidInput,
                format!(
                    "cannot send a message of {} bytes: it exceeds the peer message size limit",
                    body.len()
                ),
            )
        })?;
        self.unwritten.reserve(HEADER_BYTES + body.len());
        self.unwritten.put_u32(length);
        self.unwritten.put_u32(kind);
        self.unwritten.put_u64(call_id);
        self.unwritten.put_slice(body);
        while self.unwritten.has_remaining() {
            if self.inner.write_buf(&mut self.unwritten).await? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        self.inner.flush().await
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 64,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// Frames arrive intact however small the reads and writes are, and whichever futures are
        /// cancelled.
        #[test]
        fn frames_survive_partial_io_and_cancellation(
            sizes in proptest::collection::vec(
                prop_oneof![
                    0_usize..40,
                    Just(READ_CHUNK_BYTES - HEADER_BYTES),
                    Just(3 * READ_CHUNK_BYTES)
                ],
                1..20,
            ),
            pipe_capacity in prop_oneof![50_usize..5_000, Just(READ_CHUNK_BYTES)],
            cancel in proptest::collection::vec(any::<bool>(), 20),
        ) {
            let bodies: Vec<Bytes> = sizes
                .iter()
                .enumerate()
                .map(|(n, size)| vec![n as u8; *size].into())
                .collect();
            let sent = bodies.clone();
            let received = runtime().block_on(async move {
                let (client, server) = tokio::io::duplex(pipe_capacity);
                let mut writer = FrameWriter::new(client);
                let mut reader = FrameReader::new(server);
                let sending = tokio::spawn(async move {
                    for (n, body) in sent.iter().enumerate() {
                        let mut send = Box::pin(writer.send(MESSAGE, n as u64, body));
                        // Cancel some sends after one poll. The next send writes the rest of the
                        // frame.
                        let polled = futures::poll!(&mut send);
                        if polled.is_pending() && !cancel[n] {
                            send.await.unwrap();
                        }
                    }
                    writer.send(END, 0, b"").await.unwrap();
                });
                let mut received = Vec::new();
                loop {
                    let polled = futures::poll!(Box::pin(reader.next()));
                    let frame = match polled {
                        std::task::Poll::Ready(frame) => frame,
                        std::task::Poll::Pending => reader.next().await,
                    };
                    let frame = frame.unwrap().unwrap();
                    if frame.kind == END {
                        break;
                    }
                    received.push((frame.call_id, frame.body));
                }
                sending.await.unwrap();
                received
            });
            prop_assert_eq!(received, (0..).zip(bodies).collect::<Vec<_>>());
        }

        #[test]
        fn random_input_never_panics(junk in proptest::collection::vec(any::<u8>(), 0..100)) {
            runtime().block_on(async {
                let mut reader = FrameReader::new(&junk[..]);
                while let Ok(Some(_)) = reader.next().await {}
                let _ = Preface::read(&mut &junk[..]).await;
            });
        }
    }

    #[tokio::test]
    async fn preface_round_trips_and_rejects_other_protocols() {
        let preface = Preface {
            stream_rpc: 3,
            from: MemberId::new(1),
            to: MemberId::new(u64::MAX),
        };
        let mut bytes = Vec::new();
        preface.write(&mut bytes).await.unwrap();
        assert_eq!(Preface::read(&mut &bytes[..]).await.unwrap(), preface);
        let http2_preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n and so on";
        assert_eq!(
            Preface::read(&mut &http2_preface[..])
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::InvalidData
        );
    }

    #[tokio::test]
    async fn oversized_frames_are_rejected() {
        let mut bytes = BytesMut::new();
        bytes.put_u32(u32::MAX);
        bytes.put_slice(&[0; HEADER_BYTES]);
        assert_eq!(
            FrameReader::new(&bytes[..])
                .next()
                .await
                .unwrap_err()
                .kind(),
            ErrorKind::InvalidData
        );
        let long = vec![0; limits::MAX_PEER_MESSAGE_BYTES + 1];
        let mut writer = FrameWriter::new(Vec::new());
        assert_eq!(
            writer.send(MESSAGE, 0, &long).await.unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
        assert!(
            writer.unwritten.is_empty(),
            "no part of the rejected frame is buffered"
        );
    }

    #[tokio::test]
    async fn eof_inside_frame_is_an_error() {
        let mut writer = FrameWriter::new(Vec::new());
        writer.send(MESSAGE, 0, b"abc").await.unwrap();
        let encoded = writer.inner;
        assert!(
            FrameReader::new(&encoded[..0])
                .next()
                .await
                .unwrap()
                .is_none()
        );
        for cut in 1..encoded.len() {
            assert_eq!(
                FrameReader::new(&encoded[..cut])
                    .next()
                    .await
                    .unwrap_err()
                    .kind(),
                ErrorKind::UnexpectedEof,
                "{cut}"
            );
        }
    }
}
