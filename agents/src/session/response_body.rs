//! Encodes the responses of the streaming session methods.
//!
//! tonic gives each stream a buffer that grows to its largest message and never shrinks. For
//! thousands of mostly idle nodes that is hundreds of megabytes, so each message gets a buffer of
//! its own instead. A handler returns an empty stream to tonic and attaches the real body to the
//! response, and [`SessionServer`] exchanges the two.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut as _, Bytes};
use futures::future::{FutureExt as _, Map};
use futures::stream::{self, Empty, Stream, StreamExt as _};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::{Response, Status};

/// What tonic sees of a response stream.
pub(super) type Placeholder<T> = Empty<Result<T, Status>>;

/// An extension must be `Clone` and `Sync`.
#[derive(Clone)]
struct RealBody(Arc<Mutex<Option<Body>>>);

/// Returns a response that consists of `messages`, up to their first error.
pub(super) fn respond<T: prost::Message + 'static>(
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> Response<Placeholder<T>> {
    let frames = stream::unfold(Some(messages.boxed()), |messages| async {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(message)) => (Ok(Frame::data(encode(&message))), Some(messages)),
            Some(Err(status)) => (trailers(&status), None),
            None => (trailers(&Status::ok("")), None),
        })
    });
    let body = Body::new(StreamBody::new(frames));
    let mut response = Response::new(stream::empty());
    let body = RealBody(Arc::new(Mutex::new(Some(body))));
    response.extensions_mut().insert(body);
    response
}

/// Encodes a message with gRPC's prefix: a compression flag and the length.
fn encode(message: &impl prost::Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode(&mut frame).expect("a Vec grows as needed");
    frame.into()
}

fn trailers(status: &Status) -> Result<Frame<Bytes>, Status> {
    let mut trailers = http::HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(Frame::trailers(trailers))
}

/// Wraps a generated gRPC server whose handlers use [`respond`].
#[derive(Clone, Debug)]
pub struct SessionServer<S>(pub(super) S);

impl<S: NamedService> NamedService for SessionServer<S> {
    const NAME: &'static str = S::NAME;
}

type Outcome = Result<http::Response<Body>, Infallible>;

impl<S, R> Service<R> for SessionServer<S>
where
    S: Service<R, Response = http::Response<Body>, Error = Infallible>,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Map<S::Future, fn(Outcome) -> Outcome>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.0.call(request).map(|Ok(mut response)| {
            let real = response.extensions_mut().remove::<RealBody>();
            let take = |body: RealBody| body.0.lock().take();
            if let Some(body) = real.and_then(take) {
                *response.body_mut() = body;
            }
            Ok(response)
        })
    }
}
