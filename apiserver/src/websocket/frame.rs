//! Server-side WebSocket framing (RFC 6455).
//!
//! Kontiki has its own frame reader so that a message of any length is returned in bounded chunks
//! and is never buffered whole.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::Mutex;

/// A longer message is returned in several chunks.
const MAX_CHUNK_BYTES: usize = 32 << 10;
/// The maximum payload of a control frame.
const MAX_CONTROL_FRAME_BYTES: u64 = 125;

/// Frame opcodes.
pub(super) mod opcode {
    pub(in super::super) const CONTINUATION: u8 = 0;
    pub(in super::super) const TEXT: u8 = 1;
    pub(in super::super) const BINARY: u8 = 2;
    pub(in super::super) const CLOSE: u8 = 8;
    pub(in super::super) const PING: u8 = 9;
    pub(in super::super) const PONG: u8 = 10;
}

/// Data or a control frame received from the client.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClientEvent {
    /// Part of a message. `first` marks the start of the message.
    Chunk {
        text: bool,
        first: bool,
        bytes: Vec<u8>,
    },
    /// A ping, with the payload to echo.
    Ping(Vec<u8>),
    /// The client is closing the connection.
    Close,
}

pub(super) struct FrameReader<R> {
    stream: BufReader<R>,
    /// Payload bytes of the current frame that have not been read yet.
    remaining: u64,
    mask: [u8; 4],
    /// The current message has more frames.
    in_message: bool,
    text: bool,
    first: bool,
}

fn protocol_error(message: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(stream: R) -> Self {
        Self {
            stream: BufReader::new(stream),
            remaining: 0,
            mask: [0; 4],
            in_message: false,
            text: false,
            first: false,
        }
    }

    /// Returns the next event. A protocol violation fails with [`ErrorKind::InvalidData`].
    pub(super) async fn next(&mut self) -> io::Result<ClientEvent> {
        loop {
            if self.remaining > 0 {
                return self.read_chunk().await;
            }
            let [head, length] = [self.stream.read_u8().await?, self.stream.read_u8().await?];
            let fin = head & 0x80 != 0;
            let code = head & 0x0f;
            if head & 0x70 != 0 || length & 0x80 == 0 {
                return Err(protocol_error(
                    "WebSocket frame has reserved bits set or is not masked",
                ));
            }
            let length = match length & 0x7f {
                126 => self.stream.read_u16().await?.into(),
                127 => self.stream.read_u64().await?,
                length => length.into(),
            };
            self.stream.read_exact(&mut self.mask).await?;
            match code {
                opcode::CLOSE | opcode::PING | opcode::PONG
                    if fin && length <= MAX_CONTROL_FRAME_BYTES =>
                {
                    let mut bytes = vec![0; usize::try_from(length).unwrap_or_default()];
                    self.stream.read_exact(&mut bytes).await?;
                    self.unmask(&mut bytes);
                    match code {
                        opcode::CLOSE => return Ok(ClientEvent::Close),
                        opcode::PING => return Ok(ClientEvent::Ping(bytes)),
                        _ => {}
                    }
                }
                opcode::TEXT | opcode::BINARY if !self.in_message => {
                    (self.remaining, self.in_message, self.text, self.first) =
                        (length, !fin, code == opcode::TEXT, true);
                }
                opcode::CONTINUATION if self.in_message => {
                    (self.remaining, self.in_message) = (length, !fin)
                }
                _ => return Err(protocol_error("unexpected or invalid WebSocket frame")),
            }
        }
    }

    async fn read_chunk(&mut self) -> io::Result<ClientEvent> {
        let chunk_len = usize::try_from(self.remaining)
            .unwrap_or(MAX_CHUNK_BYTES)
            .min(MAX_CHUNK_BYTES);
        let mut bytes = vec![0; chunk_len];
        let read = self.stream.read(&mut bytes).await?;
        if read == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(read);
        self.unmask(&mut bytes);
        self.remaining -= read as u64;
        Ok(ClientEvent::Chunk {
            text: self.text,
            first: std::mem::take(&mut self.first),
            bytes,
        })
    }

    /// Unmasks `bytes`, and rotates the mask so that it lines up with the next chunk.
    fn unmask(&mut self, bytes: &mut [u8]) {
        for (byte, mask) in bytes.iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= mask;
        }
        self.mask.rotate_left(bytes.len() % 4);
    }
}

/// Writes frames to the client, and can be shared between tasks.
pub(super) struct FrameWriter<W>(Mutex<(W, WriterState)>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriterState {
    Ready,
    /// A frame was only partly written, so the client could not parse any further frames.
    Broken,
    Closed,
}

impl<W: AsyncWrite + Unpin> FrameWriter<W> {
    pub(super) fn new(stream: W) -> Self {
        Self(Mutex::new((stream, WriterState::Ready)))
    }

    pub(super) async fn send(&self, code: u8, bytes: &[u8]) -> io::Result<()> {
        let mut guard = self.0.lock().await;
        let (stream, state) = &mut *guard;
        if *state != WriterState::Ready {
            return Err(ErrorKind::BrokenPipe.into());
        }
        let mut frame = Vec::with_capacity(bytes.len() + 10);
        frame.push(0x80 | code);
        match u16::try_from(bytes.len()) {
            Ok(length @ ..=125) => frame.extend(length.to_be_bytes().last()),
            Ok(length) => {
                frame.push(126);
                frame.extend(length.to_be_bytes());
            }
            Err(_) => {
                frame.push(127);
                frame.extend((bytes.len() as u64).to_be_bytes());
            }
        }
        frame.extend_from_slice(bytes);
        *state = WriterState::Broken;
        stream.write_all(&frame).await?;
        stream.flush().await?;
        *state = if code == opcode::CLOSE {
            WriterState::Closed
        } else {
            WriterState::Ready
        };
        Ok(())
    }

    /// Shuts down the write side of the connection.
    pub(super) async fn shutdown(&self) -> io::Result<()> {
        self.0.lock().await.0.shutdown().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Encodes a masked frame, as a client sends it.
    fn client_frame(head: u8, text: &str) -> Vec<u8> {
        let mask = [1, 2, 3, 4];
        let length = u8::try_from(text.len()).unwrap();
        let masked = text
            .bytes()
            .zip(mask.iter().cycle())
            .map(|(byte, mask)| byte ^ mask);
        [head, 0x80 | length]
            .into_iter()
            .chain(mask)
            .chain(masked)
            .collect()
    }

    fn chunk(text: bool, first: bool, bytes: &str) -> ClientEvent {
        ClientEvent::Chunk {
            text,
            first,
            bytes: bytes.into(),
        }
    }

    #[tokio::test]
    async fn reader_handles_fragments_and_interleaved_control_frames() {
        let frames = [
            (0x02, "one"),
            (0x89, "there?"),
            (0x00, ""),
            (0x80, "two"),
            (0x81, "three"),
            (0x8a, ""),
            (0x88, ""),
        ];
        let bytes = frames.map(|(head, text)| client_frame(head, text)).concat();
        let mut reader = FrameReader::new(&bytes[..]);
        let expected = [
            chunk(false, true, "one"),
            ClientEvent::Ping("there?".into()),
            chunk(false, false, "two"),
            chunk(true, true, "three"),
            ClientEvent::Close,
        ];
        for event in expected {
            assert_eq!(reader.next().await.unwrap(), event);
        }
        assert_eq!(
            reader.next().await.unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
    }

    #[tokio::test]
    async fn reader_rejects_protocol_violations() {
        let long =
            |head: u8| [vec![head, 0xfe], 126_u16.to_be_bytes().to_vec(), vec![0; 4]].concat();
        // Reserved bits, a continuation without a message, a fragmented ping, an unknown opcode, no
        // mask, an oversized ping.
        let table = [
            client_frame(0xc2, "x"),
            client_frame(0x80, "x"),
            client_frame(0x09, "x"),
            client_frame(0x83, "x"),
            vec![0x82, 0x01, b'x'],
            long(0x89),
        ];
        for bytes in table {
            assert_eq!(
                FrameReader::new(&bytes[..])
                    .next()
                    .await
                    .unwrap_err()
                    .kind(),
                ErrorKind::InvalidData,
                "{bytes:?}"
            );
        }
    }

    #[tokio::test]
    async fn writer_uses_all_three_length_encodings() {
        for (length, head) in [
            (5, vec![0x82, 5]),
            (300, vec![0x82, 126, 1, 44]),
            (70_000, vec![0x82, 127, 0, 0, 0, 0, 0, 1, 0x11, 0x70]),
        ] {
            let writer = FrameWriter::new(Vec::new());
            writer.send(opcode::BINARY, &vec![7; length]).await.unwrap();
            writer.send(opcode::CLOSE, &[]).await.unwrap();
            assert!(writer.send(opcode::BINARY, b"late").await.is_err());
            let written = writer.0.into_inner().0;
            assert!(
                written.starts_with(&head) && written.len() == head.len() + length + 2,
                "{length}"
            );
        }
    }

    /// Generates a frame whose header is usually valid, and whose length field may be correct,
    /// wrong or huge.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let head = prop_oneof![
            20 => prop::sample::select(&[0x00, 0x01, 0x02, 0x80, 0x81, 0x82, 0x89, 0x8a][..]),
            1 => any::<u8>()
        ];
        let claimed = prop::option::weighted(0.1, prop_oneof![0..300_u64, any::<u64>()]);
        (head, 0..3_u8, claimed, vec(any::<u8>(), 4..140)).prop_map(
            |(head, length_form, claimed, masked)| {
                let length = claimed.unwrap_or(masked.len() as u64 - 4).to_be_bytes();
                let length = match length_form {
                    0 => vec![0x80 | length[7]],
                    1 => [&[0xfe], &length[6..]].concat(),
                    _ => [&[0xff], &length[..]].concat(),
                };
                [vec![head], length, masked].concat()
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
        fn fuzz_websocket_reader_is_bounded_by_its_input(frames in vec(any_frame(), 0..8)) {
            let input = frames.concat();
            let mut reader = FrameReader::new(&input[..]);
            let mut consumed = 0;
            while let Ok(event) = reader.next().now_or_never().expect("a slice never blocks") {
                let bytes = match event {
                    ClientEvent::Chunk { bytes, .. } | ClientEvent::Ping(bytes) => bytes,
                    ClientEvent::Close => Vec::new(),
                };
                consumed += bytes.len().max(1);
                prop_assert!(bytes.capacity() <= MAX_CHUNK_BYTES && consumed <= input.len());
            }
        }
    }
}
