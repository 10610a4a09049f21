//! The metadata `kontiki-failover`, with which a client says that it can retry at another server.
//!
//! Without it, a call waits for the store to find a leader. That hides an election, but takes
//! seconds at a server that is cut off from the quorum.

use axum::body::Body;
use http::HeaderMap;
use kontiki_base::Code;
use kontiki_registry::status::Status;

use super::context::CallContext;
use super::streams::{self, ResponseStream};
use crate::error::Result;
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;

const FAILOVER_KEY: &str = "kontiki-failover";

pub(super) fn is_requested(headers: &HeaderMap) -> Result<bool> {
    parse(headers.get(FAILOVER_KEY).map(|value| value.as_bytes()))
}

fn parse(value: Option<&[u8]>) -> Result<bool> {
    match value {
        None | Some(b"false") => Ok(false),
        Some(b"true") => Ok(true),
        Some(_) => Err(Status::bad_request(format!(
            "{FAILOVER_KEY}: must be true or false"
        ))),
    }
}

/// Abandons a call, as if its client had cancelled it, soon after this server has lost the store's
/// leader.
pub(super) async fn call(
    storage: &Storage,
    response: impl Future<Output = http::Response<Body>>,
) -> http::Response<Body> {
    let mut should_fail_over = storage.watch_cache.should_fail_over();
    tokio::select! {
        biased;
        // The wait fails only if the server has stopped.
        _ = should_fail_over.wait_for(|lost| *lost) => {}
        response = response => return response,
    }
    let message = "this server cannot reach a quorum of the store; retry at another server";
    to_tonic(&Status::new(Code::NoLeader, message)).into_http()
}

/// Ends a stream at the same time as [`call`], if its client has asked for that.
pub(super) fn stream<T: Send + 'static>(
    storage: &Storage,
    context: &CallContext,
    messages: ResponseStream<T>,
) -> Result<ResponseStream<T>> {
    if parse(context.metadata(FAILOVER_KEY)?.map(str::as_bytes))? {
        streams::with_failover(storage, messages)
    } else {
        Ok(messages)
    }
}
