//! The leader's end of an append stream: pipelined requests within a window, and their responses,
//! which arrive in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt};
use kontiki_base::env::{Env, Task};
use kontiki_base::ids::MemberId;
use kontiki_base::limits;
use kontiki_base::net::{NetError, PeerReceiver, PeerSender, PeerStream};
use kontiki_proto::trace::{self, names};
use openraft::base::BoxStream;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::network::{RpcResult, decode_error, rpc_error};
use crate::raft::task::with_timeout;
use crate::raft::types::{LogId, TypeConfig};
use crate::raft::{types, wire};

type C = TypeConfig;

/// An append stream is considered broken if its oldest request has no response after this long.
const APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Spawns the task that sends `input` on `opened`, and returns the responses. They end after the
/// first failure.
pub(super) fn start<S>(
    env: &Arc<dyn Env>,
    to: MemberId,
    opened: Box<dyn PeerStream>,
    input: S,
) -> BoxStream<'static, RpcResult<StreamAppendResult<C>>>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    let (sender, receiver) = opened.split();
    let window = Arc::new(AppendWindow::new(to));
    let send_task = env.spawn(
        "raft.append",
        Box::pin(send_appends(input, sender, window.clone())),
    );
    let responses = AppendResponses {
        receiver,
        window,
        response_count: 0,
        env: env.clone(),
        to,
        _send_task: AbortOnDrop(send_task),
    };
    let stream = futures::stream::unfold(Some(responses), |state| async move {
        let mut responses = state?;
        let item = responses.next().await?;
        let is_success = matches!(item, Ok(Ok(_)));
        Some((item, is_success.then_some(responses)))
    });
    Box::pin(stream)
}

/// Flow control state of one append stream.
struct AppendWindow {
    to: MemberId,
    permits: Semaphore,
    /// Number of requests without a response.
    in_flight: AtomicUsize,
    /// Whether the stream consisted of a single request, which is how openraft probes for the match
    /// index.
    is_single_request: AtomicBool,
    /// Spans of the entries in unanswered requests, each with the request's sequence number. The
    /// window size bounds them.
    spans: Mutex<VecDeque<(u64, tracing::Span)>>,
}

impl AppendWindow {
    fn new(to: MemberId) -> Self {
        Self {
            to,
            permits: Semaphore::new(limits::MAX_RAFT_APPENDS_IN_FLIGHT),
            in_flight: AtomicUsize::new(0),
            is_single_request: AtomicBool::new(false),
            spans: Mutex::default(),
        }
    }

    fn spans(&self) -> MutexGuard<'_, VecDeque<(u64, tracing::Span)>> {
        self.spans.lock()
    }

    /// Starts a span for each traced entry of a request.
    fn begin_spans(&self, message: u64, request: &AppendEntriesRequest<C>) {
        for entry in &request.entries {
            let Some(parent) = types::trace_context(entry) else {
                continue;
            };
            let to = self.to.get();
            let index = types::pos(entry.log_id).index.get();
            let span = tracing::debug_span!(
                parent: None,
                names::RAFT_APPEND,
                to,
                index,
                entries = request.entries.len()
            );
            trace::adopt(&span, parent);
            self.spans().push_back((message, span));
        }
    }

    /// Ends the spans of all requests up to `message`. Responses arrive in order.
    fn end_spans(&self, message: u64) {
        let mut spans = self.spans();
        while spans
            .pop_front_if(|(number, _)| *number <= message)
            .is_some()
        {}
    }
}

struct AbortOnDrop(Task);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn send_appends<S>(mut input: S, mut sender: Box<dyn PeerSender>, window: Arc<AppendWindow>)
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    let mut sent: u64 = 0;
    while let Some(request) = input.next().await {
        let Ok(permit) = window.permits.acquire().await else {
            return;
        };
        permit.forget();
        window.in_flight.fetch_add(1, Ordering::AcqRel);
        if wire::has_gap(&request) {
            // The request stays unanswered, so the stream fails and openraft sends a snapshot.
            return;
        }
        window.begin_spans(sent, &request);
        sent += 1;
        // The receiving half also sees the broken stream and reports the error.
        if sender
            .send(wire::encode_append_request(request))
            .await
            .is_err()
        {
            return;
        }
    }
    window.is_single_request.store(sent == 1, Ordering::Release);
}

/// The receiving half of an append stream.
struct AppendResponses {
    receiver: Box<dyn PeerReceiver>,
    window: Arc<AppendWindow>,
    /// Number of responses received.
    response_count: u64,
    env: Arc<dyn Env>,
    to: MemberId,
    _send_task: AbortOnDrop,
}

impl AppendResponses {
    /// Raises the match index of a response to the follower's last applied entry. A new leader thus
    /// learns from the first response where the follower's log matches its own.
    ///
    /// openraft finds that entry by binary search and commits nothing meanwhile, which costs a
    /// dozen round trips after each election. Every entry that the follower has applied is in the
    /// log of every later leader, so replication can start there.
    ///
    /// The response then acknowledges more than was sent. openraft has a debug assertion against
    /// that, although none of its logic depends on it, so the workspace builds openraft without
    /// debug assertions: tests must run the code that ships.
    ///
    /// Only single-request streams are fast-forwarded. On a pipelined stream, openraft would take
    /// the raised index as an acknowledgement of later requests, and so as proof that the follower
    /// was alive when they were sent.
    fn fast_forward(
        &self,
        (result, last_applied): (StreamAppendResult<C>, Option<LogId>),
    ) -> StreamAppendResult<C> {
        let can_skip = self.window.is_single_request.load(Ordering::Acquire);
        result.map(|matched| {
            if can_skip {
                matched.max(last_applied)
            } else {
                matched
            }
        })
    }

    async fn next(&mut self) -> Option<RpcResult<StreamAppendResult<C>>> {
        let mut timed_out_once = false;
        loop {
            match with_timeout(&*self.env, APPEND_RESPONSE_TIMEOUT, self.receiver.recv()).await {
                Some(Some(Ok(body))) => {
                    self.window.permits.add_permits(1);
                    self.window.in_flight.fetch_sub(1, Ordering::AcqRel);
                    self.window.end_spans(self.response_count);
                    self.response_count += 1;
                    return Some(
                        wire::decode(body, wire::get_streamed_result)
                            .map(|response| self.fast_forward(response))
                            .map_err(decode_error),
                    );
                }
                Some(Some(Err(error))) => return Some(Err(rpc_error(&error))),
                Some(None) if self.window.in_flight.load(Ordering::Acquire) == 0 => return None,
                // Without an error, openraft would send the same entries for ever, and meanwhile not
                // purge them.
                Some(None) => {
                    let reason = "the append stream ended with unanswered requests".into();
                    return Some(Err(rpc_error(&NetError::Unreachable {
                        to: self.to,
                        reason,
                    })));
                }
                // A request may have been sent just before the timeout, so fail only after a
                // further full period without a response.
                None if self.window.in_flight.load(Ordering::Acquire) == 0 => {
                    timed_out_once = false
                }
                None if timed_out_once => {
                    return Some(Err(rpc_error(&NetError::Timeout { to: self.to })));
                }
                None => timed_out_once = true,
            }
        }
    }
}
