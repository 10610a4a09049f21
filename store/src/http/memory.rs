//! Accounts for the memory of a request: its stream, its body and its unsent response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, StatusCode};
use http_body::{Frame, SizeHint};
use http_body_util::StreamBody;
use kontiki_proto::memory::{
    Account, Budget, Demand, Holder, MessageBuffer, ReceiveBuffer, SMALL_BYTES,
};
use tonic::Status;

use crate::grpc::memory::{DECODED_ENTRY_BYTES, refusal_status};

/// The task of a stream, and its buffers for small messages.
const STREAM_BYTES: usize = 2 * SMALL_BYTES;

/// The last path segments of the RPCs whose responses can be endless, also in the JSON gateway.
const STREAMING_METHODS: [&str; 4] = ["watch", "observe", "rangestream", "snapshot"];

/// The client of a connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) budget: Budget,
    pub(super) holder: Holder,
    pub(super) max_message_bytes: usize,
}

pub(super) async fn account_for(
    State(client): State<Client>,
    request: Request,
    next: Next,
) -> Response {
    let account = client.budget.open(&client.holder, None);
    if let Err(refusal) = account.keep(STREAM_BYTES) {
        return if super::is_grpc(request.headers()) {
            refusal_status(refusal).into_http()
        } else {
            (StatusCode::TOO_MANY_REQUESTS, refusal.to_string()).into_response()
        };
    }
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    let is_streaming = STREAMING_METHODS
        .iter()
        .any(|name| name.eq_ignore_ascii_case(method));
    let mut received = ReceiveBuffer::new(account.clone(), client.max_message_bytes);
    let json_account = (method == "txn").then(|| account.clone());
    let receive = move |chunk: Result<Bytes, axum::Error>| {
        let chunk = chunk.map_err(axum::Error::into_inner)?;
        received.receive(chunk.len()).map_err(refusal_status)?;
        if let Some(account) = &json_account {
            let objects = chunk.iter().filter(|byte| **byte == b'{').count();
            account
                .keep(objects * DECODED_ENTRY_BYTES)
                .map_err(refusal_status)?;
        }
        Ok::<_, axum::BoxError>(chunk)
    };
    let request = request.map(|body| Body::from_stream(body.into_data_stream().map(receive)));
    next.run(request).await.map(|body| {
        Body::new(TrackedBody {
            body,
            buffer: is_streaming.then(|| MessageBuffer::new(account.clone())),
            account,
        })
    })
}

struct TrackedBody {
    body: Body,
    account: Account,
    /// If it cannot grow, the stream ends. etcd's clients then resume their watches.
    buffer: Option<MessageBuffer>,
}

impl TrackedBody {
    fn track(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, axum::Error> {
        if let (Some(buffer), Some(data)) = (&mut self.buffer, frame.data_ref())
            && let Err(refusal) = buffer.fit(data.len())
        {
            // This frame is still sent. Otherwise the client would ask for it again and again.
            self.account
                .try_reserve(data.len(), Demand::AtMost)
                .map_err(axum::Error::new)?;
            self.account.release_work(0);
            let mut trailers = HeaderMap::new();
            let ended = Status::unavailable(refusal.to_string()).add_header(&mut trailers);
            self.body = Body::new(StreamBody::new(stream::iter([
                ended.map(|()| Frame::trailers(trailers))
            ])));
        }
        Ok(frame.map_data(|data| self.account.track(data)))
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        ready!(self.account.poll_writable(cx));
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame.map(|frame| self.track(frame?)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
