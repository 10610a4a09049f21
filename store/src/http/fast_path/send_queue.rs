//! The outgoing frame queue of a connection. It merges the frames of hyper and the fast path,
//! within the client's flow-control windows.

use std::collections::VecDeque;

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::limits;
use kontiki_proto::http2::frame::{
    DATA, DEFAULT_MAX_FRAME_BYTES, FRAME_HEADER_BYTES, Frame, GOAWAY, PING, WINDOW_UPDATE,
    put_frame_header,
};

use super::stream::Streams;

/// The initial HTTP/2 flow-control window.
pub(super) const DEFAULT_WINDOW: i64 = 65_535;

/// A fast-path response that is waiting for flow-control window.
struct BlockedResponse {
    stream: u32,
    body: Bytes,
    /// The encoded trailers frame, sent after the body.
    trailers: Bytes,
}

pub(super) struct SendQueue {
    /// Complete frames, in the order in which to send them.
    pub(super) ready: BytesMut,
    /// The remaining connection-level send window. hyper's view of it is larger by
    /// [`unreplenished`](Self::unreplenished).
    window: i64,
    /// Bytes sent by the fast path for which the client has not yet sent a window update.
    unreplenished: i64,
    /// hyper's frames that wait for the connection window, and all of its frames after them.
    blocked_frames: VecDeque<Bytes>,
    blocked_bytes: usize,
    blocked_responses: VecDeque<BlockedResponse>,
}

impl SendQueue {
    pub(super) fn new() -> Self {
        Self {
            ready: BytesMut::new(),
            window: DEFAULT_WINDOW,
            unreplenished: 0,
            blocked_frames: VecDeque::new(),
            blocked_bytes: 0,
            blocked_responses: VecDeque::new(),
        }
    }

    /// Returns the number of bytes that are ready to send or blocked in hyper's frames.
    pub(super) fn len(&self) -> usize {
        self.ready.len() + self.blocked_bytes
    }

    /// Returns whether hyper must wait before it writes more.
    ///
    /// Blocked frames have a separate limit, so that pings can still be sent while they wait.
    pub(super) fn is_full(&self) -> bool {
        self.ready.len() >= limits::MAX_FAST_PATH_OUTPUT_BYTES
            || self.blocked_bytes >= limits::MAX_FAST_PATH_BLOCKED_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.blocked_frames.is_empty() && self.blocked_responses.is_empty()
    }

    /// Queues a complete frame from hyper.
    pub(super) fn push_server_frame(&mut self, frame: &Frame<'_>) {
        // These frames mean the same at any position, and without them each side considers the
        // other dead. All other frames keep their order, because header blocks depend on earlier
        // blocks and on the settings acknowledged before them.
        let may_overtake = matches!(frame.kind, PING | GOAWAY | WINDOW_UPDATE);
        if may_overtake
            || (self.blocked_frames.is_empty()
                && self.try_reserve_for_server(frame.kind, frame.payload.len()))
        {
            self.ready.put_slice(frame.header);
            self.ready.put_slice(frame.payload);
            return;
        }
        self.blocked_bytes += FRAME_HEADER_BYTES + frame.payload.len();
        self.blocked_frames
            .push_back([frame.header, frame.payload].concat().into());
    }

    /// Deducts a frame from the connection window if it fits. Only DATA frames are flow-controlled.
    fn try_reserve_for_server(&mut self, kind: u8, payload_len: usize) -> bool {
        if kind != DATA {
            return true;
        }
        let bytes = to_i64(payload_len);
        let fits = bytes <= self.window;
        if fits {
            self.window -= bytes;
        }
        fits
    }

    /// Deducts a fast-path response from the connection window if it fits in one frame and can be
    /// sent now.
    pub(super) fn try_reserve_for_response(&mut self, bytes: usize, stream_window: i64) -> bool {
        let fits = bytes <= DEFAULT_MAX_FRAME_BYTES
            && self.blocked_frames.is_empty()
            && to_i64(bytes) <= self.window.min(stream_window);
        if fits {
            self.window -= to_i64(bytes);
            self.unreplenished += to_i64(bytes);
        }
        fits
    }

    /// Queues the body and trailers of a fast-path response that could not be sent at once. Its
    /// headers are already queued.
    pub(super) fn push_response(&mut self, stream: u32, body: Bytes, trailers: Bytes) {
        self.blocked_responses.push_back(BlockedResponse {
            stream,
            body,
            trailers,
        });
    }

    /// Applies a connection-level window update. Returns the part of it to forward to hyper.
    pub(super) fn on_window_update(&mut self, increment: u32) -> u32 {
        let increment = i64::from(increment);
        self.window += increment;
        let own_share = increment.min(self.unreplenished);
        self.unreplenished -= own_share;
        u32::try_from(increment - own_share).unwrap_or(0)
    }

    /// Discards the queued response of a fast-path stream that was reset.
    pub(super) fn drop_stream(&mut self, stream: u32) {
        self.blocked_responses
            .retain(|response| response.stream != stream);
    }

    /// Moves everything that now fits in the windows to `ready`. Removes the fast-path streams that
    /// this completes from `streams`.
    pub(super) fn drain(&mut self, streams: &mut Streams) {
        while let Some(frame) = self.blocked_frames.front().cloned() {
            if !self.try_reserve_for_server(frame[3], frame.len() - FRAME_HEADER_BYTES) {
                return;
            }
            self.ready.put_slice(&frame);
            self.blocked_bytes -= frame.len();
            self.blocked_frames.pop_front();
        }
        for _ in 0..self.blocked_responses.len() {
            let Some(mut response) = self.blocked_responses.pop_front() else {
                return;
            };
            let Some(stream) = streams.get_mut(&response.stream) else {
                continue;
            };
            loop {
                let available = usize::try_from(self.window.min(stream.window))
                    .unwrap_or(0)
                    .min(DEFAULT_MAX_FRAME_BYTES);
                let chunk = response.body.split_to(available.min(response.body.len()));
                if chunk.is_empty() {
                    break;
                }
                put_frame_header(&mut self.ready, chunk.len(), DATA, 0, response.stream);
                self.ready.put_slice(&chunk);
                let bytes = to_i64(chunk.len());
                (self.window, self.unreplenished, stream.window) = (
                    self.window - bytes,
                    self.unreplenished + bytes,
                    stream.window - bytes,
                );
            }
            if response.body.is_empty() {
                self.ready.put_slice(&response.trailers);
                streams.remove(&response.stream);
            } else {
                self.blocked_responses.push_back(response);
            }
        }
    }
}

fn to_i64(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
