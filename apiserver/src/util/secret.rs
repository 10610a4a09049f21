//! Compares secrets without revealing, through timing, where they differ.

use ring::digest::{SHA256, digest};

/// Returns whether two secrets are equal. Only their hashes are compared.
pub(crate) fn secrets_match(a: &[u8], b: &[u8]) -> bool {
    digest(&SHA256, a).as_ref() == digest(&SHA256, b).as_ref()
}
