//! Encodes the messages of a response stream in place of tonic.
//!
//! tonic keeps one buffer for each stream, which grows to its largest message. A thousand idle
//! watches that have each sent one large object would hold gigabytes. Here each frame has a buffer
//! of its own, which is freed when the frame has been sent.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use tonic::Status;

use super::streams::ResponseStream;
use crate::request::grpc_frames::HEADER_BYTES;

/// Messages that are ready share a frame until it has this size.
const FRAME_BYTES: usize = 32 << 10;

/// The body of a response, on its way past tonic. An extension must be `Clone` and `Sync`.
#[derive(Clone)]
struct DetachedBody(Arc<Mutex<Body>>);

/// Takes the messages out of a response. [`attach`] puts them into its HTTP response.
pub(super) fn detach<T: Send + 'static>(
    mut response: tonic::Response<ResponseStream<T>>,
    encode: fn(T, &mut Vec<u8>),
) -> tonic::Response<ResponseStream<T>> {
    let messages = std::mem::replace(response.get_mut(), stream::empty().boxed());
    let mut framer = Framer {
        messages: Some(messages),
        status: None,
        encode,
    };
    let frames = stream::poll_fn(move |context| framer.poll_frame(context));
    let body = Mutex::new(Body::new(StreamBody::new(frames)));
    response
        .extensions_mut()
        .insert(DetachedBody(Arc::new(body)));
    response
}

pub(super) fn attach(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(DetachedBody(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut body.lock());
    }
    response
}

struct Framer<T> {
    /// `None` after the last message.
    messages: Option<ResponseStream<T>>,
    /// How the stream has ended, until that is sent.
    status: Option<Status>,
    encode: fn(T, &mut Vec<u8>),
}

impl<T> Framer<T> {
    fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut buffer = Vec::new();
        while let Some(messages) = self
            .messages
            .as_mut()
            .filter(|_| buffer.len() < FRAME_BYTES)
        {
            match messages.poll_next_unpin(context) {
                Poll::Pending if buffer.is_empty() => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(Some(Ok(message))) => self.append(message, &mut buffer),
                Poll::Ready(end) => {
                    self.status = Some(end.and_then(Result::err).unwrap_or_else(|| Status::ok("")));
                    self.messages = None;
                }
            }
        }
        if buffer.is_empty() {
            return Poll::Ready(self.status.take().map(|status| {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }));
        }
        buffer.shrink_to_fit();
        Poll::Ready(Some(Ok(Frame::data(buffer.into()))))
    }

    fn append(&self, message: T, buffer: &mut Vec<u8>) {
        buffer.extend([0; HEADER_BYTES]);
        let start = buffer.len();
        (self.encode)(message, buffer);
        let length = ((buffer.len() - start) as u32).to_be_bytes();
        buffer[start - length.len()..start].copy_from_slice(&length);
    }
}
