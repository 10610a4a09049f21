//! Translates `exec` and `attach` from the `v5.channel.k8s.io` WebSocket protocol to SPDY, like
//! upstream's stream translator.
//!
//! Container runtimes do not support v5, which lets a client close a single channel. Each channel
//! is mapped to a SPDY stream, which can be closed individually. The gRPC front end uses the same
//! channels, also for one forwarded connection.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use http::Response;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_base::Code;
use kontiki_registry::status::Status;
use tokio::io::{ReadHalf, WriteHalf};

use super::spdy::{Frame, SpdyReader, SpdyWriter};
use crate::error::Result;
use crate::websocket::{MessageSink, MessageSource};

/// The WebSocket subprotocol. It has the same channels as v4, and adds a close signal.
pub(crate) const PROTOCOL: &str = "v5.channel.k8s.io";
/// The protocol that runtimes support over SPDY.
pub(crate) const SPDY_PROTOCOL: &str = "v4.channel.k8s.io";

/// The channel numbers. Each message starts with one.
pub(crate) mod channel {
    /// Also carries both directions of a forwarded connection.
    pub(crate) const STDIN: u8 = 0;
    pub(crate) const STDOUT: u8 = 1;
    pub(crate) const STDERR: u8 = 2;
    /// The outcome of the command, or the reason why a port cannot be forwarded.
    pub(crate) const ERROR: u8 = 3;
    pub(crate) const RESIZE: u8 = 4;
    /// The client signals here that it has closed another channel.
    pub(crate) const CLOSE: u8 = 255;
}

/// For each channel: its number, its SPDY stream type, and the query parameter that requests it.
/// The first channel is always opened.
const CHANNELS: &[(u8, &str, &str)] = &[
    (channel::ERROR, "error", ""),
    (channel::STDIN, "stdin", "input"),
    (channel::STDOUT, "stdout", "output"),
    (channel::STDERR, "stderr", "error"),
    (channel::RESIZE, "resize", "tty"),
];
/// How many chunks a runtime may send before it has accepted all streams.
const MAX_EARLY_MESSAGES: usize = 16;

type UpgradedIo = TokioIo<Upgraded>;

/// Forwards the client's messages to the runtime.
pub(crate) struct CommandInput {
    writer: Arc<SpdyWriter<WriteHalf<UpgradedIo>>>,
    streams: Vec<(u8, u32)>,
    /// The channel of the message that is being read.
    channel: u8,
}

/// Forwards the runtime's output to the client.
pub(crate) struct CommandOutput {
    reader: SpdyReader<ReadHalf<UpgradedIo>>,
    writer: Arc<SpdyWriter<WriteHalf<UpgradedIo>>>,
    streams: Vec<(u8, u32)>,
    /// Messages to send before any further output from the runtime.
    initial_messages: VecDeque<Vec<u8>>,
    /// Whether the output ends when the runtime has closed all streams, and not only with the
    /// connection.
    ends_with_streams: bool,
}

/// Opens a SPDY stream for each channel whose query parameter `is_requested`. `response` must have
/// status 101.
pub(crate) async fn open(
    response: Response<Incoming>,
    is_requested: impl Fn(&str) -> bool,
) -> Result<(CommandInput, CommandOutput)> {
    let requested: Vec<(u8, &str)> = CHANNELS
        .iter()
        .filter(|(.., param)| param.is_empty() || is_requested(param))
        .map(|(channel, name, _)| (*channel, *name))
        .collect();
    let (input, mut output) = open_streams(response, &requested, &[]).await?;
    // An empty message signals to the client that the connection is ready.
    let first = requested
        .iter()
        .map(|(channel, _)| *channel)
        .filter(|number| (channel::STDOUT..=channel::ERROR).contains(number))
        .min();
    if let Some(channel) = first {
        output.initial_messages.push_front(vec![channel]);
    }
    Ok((input, output))
}

/// Opens the SPDY streams of one connection to a pod's port. `response` must have status 101.
pub(crate) async fn open_port(
    response: Response<Incoming>,
    port: &str,
) -> Result<(CommandInput, CommandOutput)> {
    let channels = [(channel::ERROR, "error"), (channel::STDIN, "data")];
    let headers = [("port", port), ("requestid", "0")];
    let (input, mut output) = open_streams(response, &channels, &headers).await?;
    // containerd closes the data stream before it reports an error, so both streams must end.
    output.ends_with_streams = true;
    Ok((input, output))
}

/// Opens a stream for each channel, with the channel's stream type and the further `headers`.
async fn open_streams(
    response: Response<Incoming>,
    channels: &[(u8, &str)],
    headers: &[(&str, &str)],
) -> Result<(CommandInput, CommandOutput)> {
    let open_error = |e: &dyn std::fmt::Display| {
        Status::new(
            Code::Unavailable,
            format!("cannot open the streams to the container runtime: {e}"),
        )
    };
    let stream = hyper::upgrade::on(response)
        .await
        .map_err(|e| open_error(&e))?;
    let (read, write) = tokio::io::split(TokioIo::new(stream));
    let writer = Arc::new(SpdyWriter::new(write));
    let mut streams = Vec::new();
    for ((channel, name), id) in channels.iter().zip((1..).step_by(2)) {
        writer
            .open_stream(id, &[&[("streamtype", *name)], headers].concat())
            .await
            .map_err(|e| open_error(&e))?;
        streams.push((*channel, id));
    }
    let mut output = CommandOutput {
        reader: SpdyReader::new(read),
        writer: Arc::clone(&writer),
        streams: streams.clone(),
        initial_messages: VecDeque::new(),
        ends_with_streams: false,
    };
    // Wait for all replies, because data that is sent before a stream is acknowledged is lost.
    let mut acknowledged = 0;
    while acknowledged < streams.len() {
        match output.reader.next().await.map_err(|e| open_error(&e))? {
            Frame::Reply(_) => acknowledged += 1,
            Frame::Ping(id) => writer.pong(id).await.map_err(|e| open_error(&e))?,
            Frame::Data(stream, bytes) if output.initial_messages.len() < MAX_EARLY_MESSAGES => {
                let message = output.to_message(stream, &bytes);
                output.initial_messages.extend(message);
            }
            Frame::End(ended) => output.streams.retain(|(_, id)| *id != ended),
            _ => return Err(open_error(&"the runtime rejected a stream")),
        }
    }
    let input = CommandInput {
        writer,
        streams,
        channel: channel::CLOSE,
    };
    Ok((input, output))
}

impl CommandOutput {
    fn to_message(&self, stream: u32, bytes: &[u8]) -> Option<Vec<u8>> {
        let (channel, _) = self.streams.iter().find(|(_, id)| *id == stream)?;
        Some([&[*channel], bytes].concat())
    }
}

impl CommandInput {
    fn writable_stream(&self, number: u8) -> Option<u32> {
        // A client may write only to the stdin and resize channels.
        let entry = self.streams.iter().find(|(candidate, _)| {
            *candidate == number && matches!(number, channel::STDIN | channel::RESIZE)
        });
        entry.map(|(_, stream)| *stream)
    }
}

impl MessageSink for CommandInput {
    async fn write_chunk(&mut self, first: bool, bytes: &[u8]) -> io::Result<()> {
        let payload = match bytes.split_first() {
            Some((channel, payload)) if first => {
                self.channel = *channel;
                payload
            }
            _ => bytes,
        };
        if self.channel == channel::CLOSE {
            for closed in payload {
                if let Some(stream_id) = self.writable_stream(*closed) {
                    self.writer.send_data(stream_id, &[], true).await?;
                    self.streams.retain(|(channel, _)| channel != closed);
                }
            }
        } else if let Some(stream) = self
            .writable_stream(self.channel)
            .filter(|_| !payload.is_empty())
        {
            self.writer.send_data(stream, payload, false).await?;
        }
        Ok(())
    }
}

impl MessageSource for CommandOutput {
    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        if let Some(message) = self.initial_messages.pop_front() {
            return Ok(Some(message));
        }
        loop {
            match self.reader.next().await {
                Ok(Frame::Data(stream, bytes)) => {
                    if let Some(message) = self.to_message(stream, &bytes) {
                        return Ok(Some(message));
                    }
                }
                Ok(Frame::End(ended) | Frame::Reset(ended)) if self.ends_with_streams => {
                    self.streams.retain(|(_, id)| *id != ended);
                    if self.streams.is_empty() {
                        return Ok(None);
                    }
                }
                Ok(Frame::Ping(id)) => self.writer.pong(id).await?,
                Ok(Frame::GoAway) => return Ok(None),
                Ok(Frame::Reply(_) | Frame::End(_) | Frame::Reset(_)) => {}
                // Some runtimes close the connection without sending GOAWAY.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}
