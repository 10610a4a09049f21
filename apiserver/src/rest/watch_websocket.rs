//! Serves a watch over a WebSocket, as browser clients request it. Each event is one text message.

use std::collections::VecDeque;
use std::io;

use axum::body::{Body, BodyDataStream};
use bytes::Bytes;
use futures::StreamExt as _;
use http::Response;
use hyper::upgrade::OnUpgrade;
use kontiki_registry::status::Status;

use super::request::RestRequest;
use crate::error::Result;
use crate::memory::response::metered;
use crate::request::negotiate::{MediaType, ResponseFormat};
use crate::websocket::{self, DiscardSink, MessageSource, run_session};

/// Accepts the WebSocket upgrade and sends the body of the `watch` response as messages.
pub(super) fn serve(
    request: &RestRequest,
    format: ResponseFormat,
    upgrade: OnUpgrade,
    watch: Response<Body>,
) -> Result<Response<Body>> {
    if format.media != MediaType::Json {
        return Err(Status::not_acceptable(&[MediaType::Json.content_type()]));
    }
    let response = websocket::accept(&request.headers, None)?;
    let events = WatchEventSource {
        stream: metered(watch.into_body()).into_data_stream(),
        chunk: Bytes::new(),
        pending: VecDeque::new(),
    };
    request.api.env.spawn(
        "watch",
        Box::pin(run_session(
            request.api.env.clone(),
            request.api.shutdown.clone(),
            upgrade,
            websocket::MessageEncoding::Text,
            DiscardSink,
            events,
        )),
    );
    Ok(response)
}

/// Splits a watch response into events, one per line. Each chunk of the stream holds one or more
/// complete events.
struct WatchEventSource {
    stream: BodyDataStream,
    /// The source of `pending`. It counts as unread output until its events have been sent.
    chunk: Bytes,
    pending: VecDeque<Vec<u8>>,
}

impl MessageSource for WatchEventSource {
    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        while self.pending.is_empty() {
            self.chunk = Bytes::new();
            let Some(chunk) = self
                .stream
                .next()
                .await
                .transpose()
                .map_err(io::Error::other)?
            else {
                return Ok(None);
            };
            self.pending.extend(
                chunk
                    .split(|byte| *byte == b'\n')
                    .filter(|line| !line.is_empty())
                    .map(<[u8]>::to_vec),
            );
            self.chunk = chunk;
        }
        Ok(self.pending.pop_front())
    }
}
