//! The HTTP/2 side of the gRPC fast path: serves the RPCs of [`fast_path`](crate::grpc::fast_path)
//! directly on the connection.
//!
//! For every RPC, a general HTTP/2 server creates a header map, a task, a body to poll and a
//! response with trailers. That is most of the cost of a small RPC: without the fast path, the
//! store serves half the puts and a fifth of the reads, which is less than twice etcd's puts.
//!
//! [`FastPathStream`] therefore sits between the socket and hyper. It parses the frames, handles
//! the streams of fast-path RPCs itself, and forwards all other frames in both directions. Neither
//! the client nor hyper notices it.
//!
//! - [`demux`] interprets the frames, without doing I/O. It keeps the state that the client and
//!   hyper share consistent: the connection window, the HPACK table and the stream IDs.
//! - [`send_queue`] queues outgoing frames within the client's flow-control windows.
//! - [`stream`] holds the state of each fast-path stream.
//! - [`memory`] accounts for all of that.

mod demux;
mod memory;
mod send_queue;
mod stream;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use demux::Demux;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kontiki_base::env::Env;
use kontiki_base::{BoxFuture, limits};
use kontiki_proto::http2::frame;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use crate::auth::Peer;
use crate::grpc::fast_path::{FastPathService, RpcResponse};
use crate::grpc::memory::refusal_status;

/// The read buffer grows by `READ_BUFFER_BYTES` when less than `MIN_READ_BUFFER_BYTES` is free.
/// Small requests share one allocation.
const READ_BUFFER_BYTES: usize = 64 << 10;
const MIN_READ_BUFFER_BYTES: usize = 4 << 10;

/// Maximum bytes buffered for hyper while it is blocked on a write and does not read. This is twice
/// the connection window that hyper grants.
const MAX_UNREAD_BYTES: usize = 16 << 20;

/// How long the client may take to read the remaining responses after hyper has shut down. Then the
/// connection is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Wraps a client connection and serves the fast-path RPCs on it. hyper reads and writes all other
/// traffic through this stream.
pub(super) struct FastPathStream<S> {
    inner: S,
    service: Arc<FastPathService>,
    demux: Demux,
    /// Received bytes that do not form a complete frame yet.
    input: BytesMut,
    /// The executing RPCs. Each yields its stream ID and its response.
    in_flight: FuturesUnordered<BoxFuture<'static, (u32, RpcResponse)>>,
    /// The client has closed its side of the connection.
    read_closed: bool,
    env: Arc<dyn Env>,
    /// Completes after [`DRAIN_TIMEOUT`].
    drain_timer: Option<BoxFuture<'static, ()>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FastPathStream<S> {
    /// Wraps `inner`. At most `max_streams` fast-path RPCs may be in flight.
    pub(super) fn new(
        inner: S,
        service: Arc<FastPathService>,
        peer: Peer,
        max_streams: u32,
        env: Arc<dyn Env>,
    ) -> Self {
        let demux = Demux::new(Arc::clone(&service), peer, max_streams as usize);
        Self {
            inner,
            service,
            demux,
            input: BytesMut::new(),
            in_flight: FuturesUnordered::new(),
            read_closed: false,
            env,
            drain_timer: None,
        }
    }

    /// Polls the RPCs, writes and reads until nothing can make progress or `max_unread` bytes are
    /// buffered for hyper. The waker of `cx` is registered with whatever is pending.
    fn drive(&mut self, cx: &mut Context<'_>, max_unread: usize) -> io::Result<()> {
        loop {
            while self.demux.server_settings_sent
                && let Poll::Ready(Some((stream, response))) = self.in_flight.poll_next_unpin(cx)
            {
                self.demux.send_response(stream, &response);
                self.demux
                    .memory
                    .set_ready(self.demux.send_queue.ready.len());
            }
            let is_output_blocked = self.flush_output(cx)?.is_pending()
                && self.demux.send_queue.ready.len() >= limits::MAX_FAST_PATH_OUTPUT_BYTES;
            // Backpressure: stop reading while the client does not read its responses, or until
            // hyper has consumed its input.
            if self.read_closed || is_output_blocked || self.demux.to_server.len() >= max_unread {
                return Ok(());
            }
            if self.input.capacity() - self.input.len() < MIN_READ_BUFFER_BYTES {
                self.input.reserve(READ_BUFFER_BYTES);
            }
            let mut read = std::pin::pin!(self.inner.read_buf(&mut self.input));
            match read.as_mut().poll(cx)? {
                Poll::Pending => return Ok(()),
                Poll::Ready(0) => self.read_closed = true,
                Poll::Ready(_) => self.demux.feed(&mut self.input)?,
            }
            for request in self.demux.requests.drain(..) {
                let stream = request.stream;
                let call = self.service.call(request.head, request.body);
                self.in_flight.push(Box::pin(async move {
                    match request.memory {
                        Ok(_memory) => (stream, call.await),
                        Err(refusal) => (stream, RpcResponse::Error(refusal_status(refusal))),
                    }
                }));
            }
            self.demux.in_flight = self.in_flight.len();
        }
    }

    /// Writes the frames that are ready to the socket.
    fn flush_output(&mut self, cx: &mut Context<'_>) -> io::Result<Poll<()>> {
        let ready = &mut self.demux.send_queue.ready;
        while !ready.is_empty() {
            match Pin::new(&mut self.inner).poll_write(cx, ready)? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(sent) => ready.advance(sent),
                Poll::Pending => break,
            }
        }
        self.demux.memory.set_ready(ready.len());
        if !ready.is_empty() {
            return Ok(Poll::Pending);
        }
        // Otherwise the connection would keep the buffer of its largest response.
        if ready.try_reclaim(limits::MAX_FAST_PATH_OUTPUT_BYTES) {
            *ready = BytesMut::new();
        }
        Ok(Poll::Ready(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for FastPathStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.demux.to_server.is_empty() && this.demux.is_passthrough() && !this.read_closed {
            return Pin::new(&mut this.inner).poll_read(cx, buf);
        }
        this.drive(cx, READ_BUFFER_BYTES)?;
        let forwarded = &mut this.demux.to_server;
        if forwarded.is_empty() {
            return if this.read_closed {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            };
        }
        let len = forwarded.len().min(buf.remaining());
        buf.put_slice(&forwarded[..len]);
        forwarded.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FastPathStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.demux.is_passthrough() {
            ready!(this.flush_output(cx)?);
            return Pin::new(&mut this.inner).poll_write(cx, buf);
        }
        if this.demux.send_queue.is_full() {
            // Keep reading, because a window update from the client may free the queue, and hyper
            // does not read while it is blocked on a write.
            this.drive(cx, MAX_UNREAD_BYTES)?;
            if this.demux.to_server.len() >= MAX_UNREAD_BYTES {
                return Poll::Ready(Err(frame::protocol_error(
                    "the client keeps sending but does not read its responses",
                )));
            }
            if this.demux.send_queue.is_full() {
                return Poll::Pending;
            }
        }
        this.demux.feed_from_server(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.flush_output(cx)?);
        Pin::new(&mut this.inner).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // hyper is done. Fast-path RPCs that have already started run to completion.
        this.demux.close();
        loop {
            if this.read_closed || (this.in_flight.is_empty() && this.demux.send_queue.is_empty()) {
                return Pin::new(&mut this.inner).poll_shutdown(cx);
            }
            let before = (
                this.in_flight.len(),
                this.demux.send_queue.len(),
                this.read_closed,
            );
            this.drive(cx, READ_BUFFER_BYTES)?;
            this.demux.to_server.clear();
            if before
                == (
                    this.in_flight.len(),
                    this.demux.send_queue.len(),
                    this.read_closed,
                )
            {
                let drain_timer = this
                    .drain_timer
                    .get_or_insert_with(|| this.env.sleep(DRAIN_TIMEOUT));
                ready!(drain_timer.as_mut().poll(cx));
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }
    }
}
