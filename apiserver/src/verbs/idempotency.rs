//! The record that a write with an idempotency key leaves in the store.
//!
//! It is written in the same transaction as the objects, on the condition that it does not exist.
//! So of all attempts with one key, on whichever server, at most one commits. The record holds no
//! objects: its revision says where to find them in the store's history.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// How long a record is kept at least.
pub(super) const RECORD_TTL_SECONDS: u32 = 600;

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Record {
    /// The hash of the request.
    pub(super) request: String,
    /// The name of each object, which the server may have generated, and what happened to it.
    pub(super) writes: Vec<(String, Effect)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Effect {
    Created,
    Updated,
    Deleted,
    Unchanged,
}

impl Record {
    pub(super) fn to_bytes(&self) -> Bytes {
        let json = serde_json::to_vec(self).expect("a record has only strings and lists");
        json.into()
    }
}
