//! The memory of the fast path of one connection. Small RPCs are counted in bulk, so that they take
//! no lock.

use bytes::Bytes;
use kontiki_proto::memory::{Account, Charge, Refusal, SMALL_BYTES};

/// Memory for small RPCs is reserved for this many at a time, and kept.
const STREAMS_PER_STEP: usize = 8;

/// A body grows by doubling, and is copied into its proposal.
const BODY_COPIES: usize = 3;

pub(super) struct ConnectionMemory {
    account: Account,
    max_streams: usize,
    /// The frames that wait for the socket.
    ready: Charge,
}

/// The memory of a request body that is not small.
#[derive(Default)]
pub(super) struct BodyMemory {
    charges: Vec<Charge>,
    bytes: usize,
}

impl ConnectionMemory {
    pub(super) fn new(account: Account) -> Self {
        Self {
            ready: account.hold(0),
            account,
            max_streams: 0,
        }
    }

    /// Returns whether there is memory for an RPC beside this many others.
    pub(super) fn admits_stream(&mut self, open: usize) -> bool {
        if open >= self.max_streams && self.account.keep(STREAMS_PER_STEP * SMALL_BYTES).is_ok() {
            self.max_streams += STREAMS_PER_STEP;
        }
        open < self.max_streams && self.account.is_writable()
    }

    /// Reserves memory for a body that has reached this length.
    pub(super) fn grow_body(&self, body: &mut BodyMemory, length: usize) -> Result<(), Refusal> {
        if length > SMALL_BYTES.max(body.bytes) {
            let bytes = length.next_multiple_of(SMALL_BYTES);
            body.charges.push(
                self.account
                    .keep_for_now(BODY_COPIES * (bytes - body.bytes))?,
            );
            body.bytes = bytes;
        }
        Ok(())
    }

    /// Counts a response that waits for the client's flow-control window.
    pub(super) fn track(&self, response: Bytes) -> Bytes {
        self.account.track(response)
    }

    pub(super) fn set_ready(&mut self, bytes: usize) {
        self.ready.resize(bytes / SMALL_BYTES * SMALL_BYTES);
    }
}
