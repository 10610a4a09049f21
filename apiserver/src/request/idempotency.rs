//! [`IdempotencyKey`]: identifies a write across the client's retries.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::storage::keys::IDEMPOTENCY_PREFIX;

/// A client's idempotency key, bound to its user and its request.
#[derive(Clone, Debug)]
pub(crate) struct IdempotencyKey {
    /// Where the write is recorded. Users cannot see or block each other's keys.
    pub(crate) store_key: Bytes,
    /// Detects a key that is reused for another request.
    pub(crate) request_hash: String,
}

impl IdempotencyKey {
    pub(crate) fn new(user: &str, key: &str, method: &str, request: &[u8]) -> Self {
        let id = hash(&[user.as_bytes(), key.as_bytes()]);
        Self {
            store_key: format!("{IDEMPOTENCY_PREFIX}{id}").into(),
            // The key is not stored. Hashing it too keeps a reader of the store from guessing the
            // contents of a Secret.
            request_hash: hash(&[key.as_bytes(), method.as_bytes(), request]),
        }
    }
}

fn hash(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    URL_SAFE_NO_PAD.encode(context.finish())
}
