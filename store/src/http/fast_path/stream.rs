//! The state of the HTTP/2 streams that the fast path serves.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kontiki_proto::memory::Refusal;

use super::memory::BodyMemory;
use crate::grpc::fast_path::RequestHead;

/// The HTTP/2 stream of a fast-path RPC.
pub(super) struct Stream {
    /// The stream's remaining send window.
    pub(super) window: i64,
    /// The request so far. `None` once it is complete.
    pub(super) request: Option<PartialRequest>,
}

/// A request that has not been fully received.
pub(super) struct PartialRequest {
    pub(super) head: Arc<RequestHead>,
    pub(super) body: Bytes,
    /// After a refusal, the rest of the body is discarded.
    pub(super) memory: Result<BodyMemory, Refusal>,
    /// Bytes received since the last window update for the stream.
    pub(super) unacknowledged: u32,
}

/// The streams of fast-path RPCs, by stream ID.
pub(super) type Streams = BTreeMap<u32, Stream>;
