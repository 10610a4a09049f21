//! [`Footprint`]: bounds the memory that the decoded objects of one transaction take together.
//!
//! The size of the request says little about that. A delete names a large object in a few bytes,
//! and a decoded object can be a hundred times as large as its JSON.

use kontiki_base::Code;
use kontiki_registry::status::Status;
use serde_json::Value;

use crate::error::Result;
use crate::util::offload;

const MAX_BYTES: usize = 128 << 20;
/// A transaction that has decoded more than this leaves the async workers.
const OFFLOAD_BYTES: usize = 1 << 20;

/// A map is a B-tree. Each node has this size and up to 11 entries, and a split leaves it 6.
const MAP_NODE_BYTES: usize = 640;
const ENTRIES_PER_NODE: usize = 6;

/// The estimated size of the objects so far.
#[derive(Default)]
pub(crate) struct Footprint(usize);

impl Footprint {
    /// Adds an object, and fails if the total exceeds the limit.
    pub(crate) async fn add(&mut self, object: Option<&Value>) -> Result<()> {
        self.0 += object.map_or(0, heap_bytes);
        if self.0 > MAX_BYTES {
            let message = format!(
                "the transaction's objects need more than {} MiB of memory; split it into several",
                MAX_BYTES >> 20
            );
            return Err(Status::new(Code::TooLarge, message));
        }
        if self.0 > OFFLOAD_BYTES {
            offload::leave_worker().await;
        }
        Ok(())
    }
}

fn heap_bytes(value: &Value) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.capacity(),
        Value::Array(items) => {
            items.capacity() * size_of::<Value>() + items.iter().map(heap_bytes).sum::<usize>()
        }
        Value::Object(map) => {
            let entries = map.iter().map(|(key, value)| key.len() + heap_bytes(value));
            map.len().div_ceil(ENTRIES_PER_NODE) * MAP_NODE_BYTES + entries.sum::<usize>()
        }
    }
}
