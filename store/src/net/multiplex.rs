//! Multiplexes concurrent unary RPCs over one connection. Each call has an ID, and responses may
//! arrive in any order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_base::ids::MemberId;
use kontiki_base::net::NetError;
use parking_lot::Mutex;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::oneshot;

use super::connect::Stream;
use super::frame::{Frame, FrameReader, FrameWriter};

/// The response channel of each pending call, by call ID; `None` once the connection has closed.
type PendingCalls = Mutex<Option<HashMap<u64, oneshot::Sender<Frame>>>>;

/// A client connection for unary RPCs.
pub(super) struct MuxConnection {
    to: MemberId,
    writer: tokio::sync::Mutex<FrameWriter<WriteHalf<Stream>>>,
    pending: Arc<PendingCalls>,
    next_call_id: AtomicU64,
    reader_task: tokio::task::JoinHandle<()>,
}

impl Drop for MuxConnection {
    fn drop(&mut self) {
        self.reader_task.abort();
    }
}

impl MuxConnection {
    /// Wraps a connection on which the preface has already been sent.
    pub(super) fn new(to: MemberId, stream: Stream) -> Self {
        let (read_half, write_half) = tokio::io::split(stream);
        let pending = Arc::new(Mutex::new(Some(HashMap::new())));
        let reader_task = tokio::spawn(dispatch_responses(
            to,
            FrameReader::new(read_half),
            Arc::clone(&pending),
        ));
        Self {
            to,
            writer: tokio::sync::Mutex::new(FrameWriter::new(write_half)),
            pending,
            next_call_id: AtomicU64::new(0),
            reader_task,
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.pending.lock().is_none()
    }

    /// Sends a request and waits for its response. Cancelling the call does not affect other calls.
    pub(super) async fn call(&self, kind: u32, body: &[u8]) -> Result<Frame, NetError> {
        let closed_error = || NetError::Unreachable {
            to: self.to,
            reason: "the connection is closed".into(),
        };
        let call_id = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        let (response_tx, response_rx) = oneshot::channel();
        self.pending
            .lock()
            .as_mut()
            .ok_or_else(closed_error)?
            .insert(call_id, response_tx);
        let _guard = PendingCallGuard {
            pending: &self.pending,
            call_id,
        };
        let sent = self.writer.lock().await.send(kind, call_id, body).await;
        sent.map_err(|error| NetError::Unreachable {
            to: self.to,
            reason: error.to_string(),
        })?;
        response_rx.await.map_err(|_| closed_error())
    }
}

/// Removes a call from the pending calls when it completes or is cancelled.
struct PendingCallGuard<'a> {
    pending: &'a PendingCalls,
    call_id: u64,
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        if let Some(pending) = &mut *self.pending.lock() {
            pending.remove(&self.call_id);
        }
    }
}

/// Delivers responses to their callers until the connection closes, and then fails all pending
/// calls.
async fn dispatch_responses(
    to: MemberId,
    mut reader: FrameReader<ReadHalf<Stream>>,
    pending: Arc<PendingCalls>,
) {
    loop {
        match reader.next().await {
            Ok(Some(frame)) => {
                let waiter = pending
                    .lock()
                    .as_mut()
                    .and_then(|pending| pending.remove(&frame.call_id));
                // Discard the response if the call was cancelled.
                drop(waiter.map(|waiter| waiter.send(frame)));
            }
            Ok(None) => break,
            Err(error) => {
                tracing::debug!(%to, %error, "connection to peer failed");
                break;
            }
        }
    }
    pending.lock().take();
}
