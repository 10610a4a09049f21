//! Runs a WebSocket session: reads and writes concurrently until either side closes it or the
//! server stops.

use std::future::Future;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kontiki_base::env::Env;
use tokio::io::{AsyncRead, AsyncWrite};

use super::frame::{ClientEvent, FrameReader, FrameWriter, opcode};
use crate::util::shutdown::Shutdown;

/// How long to wait for the client's close frame. If the connection were closed immediately, the
/// client could lose the last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// WebSocket close codes and reasons.
const CLOSE_NORMAL: (u16, &str) = (1_000, "");
const CLOSE_GOING_AWAY: (u16, &str) = (
    1_001,
    "this API server is shutting down; connect to another one",
);
const CLOSE_PROTOCOL_ERROR: (u16, &str) = (1_002, "WebSocket protocol violation");
const CLOSE_UNSUPPORTED_DATA: (u16, &str) =
    (1_003, "this subprotocol does not allow text messages");
const CLOSE_INTERNAL_ERROR: (u16, &str) = (1_011, "the connection to the backend was lost");

/// How outgoing bytes are encoded in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageEncoding {
    /// Binary messages.
    Binary,
    /// Base64 in text messages.
    Base64,
    /// Text messages, for bytes that are already UTF-8.
    Text,
}

/// Receives the client's messages.
pub(crate) trait MessageSink: Send + 'static {
    /// Handles a chunk of a message. `first` marks the start of a message. After an error, the sink
    /// is not called again.
    fn write_chunk(
        &mut self,
        first: bool,
        bytes: &[u8],
    ) -> impl Future<Output = io::Result<()>> + Send;
}

/// A sink that discards its input, for sessions in which the client only reads.
pub(crate) struct DiscardSink;

impl MessageSink for DiscardSink {
    async fn write_chunk(&mut self, _: bool, _: &[u8]) -> io::Result<()> {
        Ok(())
    }
}

/// Produces the messages for the client.
pub(crate) trait MessageSource: Send + 'static {
    /// Returns the next message, or `None` at the end of the stream.
    fn next(&mut self) -> impl Future<Output = io::Result<Option<Vec<u8>>>> + Send;
}

/// Runs a session on the upgraded connection, including the close handshake.
pub(crate) async fn run_session(
    env: Arc<dyn Env>,
    shutdown: Shutdown,
    upgrade: OnUpgrade,
    encoding: MessageEncoding,
    sink: impl MessageSink,
    mut source: impl MessageSource,
) {
    let Ok(upgrade) = upgrade.await else { return };
    let (read, write) = tokio::io::split(TokioIo::new(upgrade));
    let writer = FrameWriter::new(write);
    let reading = read_loop(FrameReader::new(read), &writer, encoding, sink);
    tokio::pin!(reading);
    let writing = async {
        while let Some(message) = source.next().await? {
            match encoding {
                MessageEncoding::Binary => writer.send(opcode::BINARY, &message).await?,
                MessageEncoding::Text => writer.send(opcode::TEXT, &message).await?,
                MessageEncoding::Base64 => {
                    writer
                        .send(opcode::TEXT, STANDARD.encode(message).as_bytes())
                        .await?
                }
            }
        }
        Ok::<_, io::Error>(())
    };
    let (close_status, reader_finished) = tokio::select! {
        close_status = &mut reading => (close_status, true),
        written = writing => (
            if written.is_ok() {
                CLOSE_NORMAL
            } else {
                CLOSE_INTERNAL_ERROR
            },
            false,
        ),
        () = shutdown.wait() => (CLOSE_GOING_AWAY, false),
    };
    let (code, reason) = close_status;
    let close_handshake = async {
        let sent = writer
            .send(
                opcode::CLOSE,
                &[&code.to_be_bytes()[..], reason.as_bytes()].concat(),
            )
            .await;
        // Both calls fail if the client has disconnected.
        let _ = sent.and(writer.shutdown().await);
        if !reader_finished {
            reading.await;
        }
    };
    tokio::select! {
        () = close_handshake => {}
        () = env.sleep(CLOSE_TIMEOUT) => {}
    }
}

/// Reads from the client until it closes the connection or an error occurs. Returns the close code
/// and reason.
async fn read_loop<R, W>(
    mut reader: FrameReader<R>,
    writer: &FrameWriter<W>,
    encoding: MessageEncoding,
    sink: impl MessageSink,
) -> (u16, &'static str)
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    // A failed sink does not end the session: a command may close its input and still produce
    // output.
    let mut sink = Some(sink);
    loop {
        match reader.next().await {
            Ok(ClientEvent::Chunk { text: true, .. }) if encoding == MessageEncoding::Binary => {
                return CLOSE_UNSUPPORTED_DATA;
            }
            Ok(ClientEvent::Chunk { first, bytes, .. }) => {
                if let Some(active_sink) = &mut sink
                    && active_sink.write_chunk(first, &bytes).await.is_err()
                {
                    sink = None;
                }
            }
            // This fails if the client has disconnected, which the next read detects.
            Ok(ClientEvent::Ping(bytes)) => _ = writer.send(opcode::PONG, &bytes).await,
            Ok(ClientEvent::Close) => return CLOSE_NORMAL,
            Err(error) if error.kind() == ErrorKind::InvalidData => return CLOSE_PROTOCOL_ERROR,
            Err(_) => return CLOSE_INTERNAL_ERROR,
        }
    }
}
