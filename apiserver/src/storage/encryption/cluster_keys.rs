//! The cluster key of an installed cluster, which encrypts Secrets, token signing keys and CA keys
//! unless the `EncryptionConfiguration` has a key for them.

use ring::hmac;

use crate::storage::keys::{CA_KEYS_KEY, SIGNING_KEYS_PREFIX};

/// The storage key prefixes that the cluster key covers, together with their object history.
pub(super) const COVERED_PREFIXES: [&str; 3] =
    ["/registry/secrets/", SIGNING_KEYS_PREFIX, CA_KEYS_KEY];

/// An encrypted value starts with this, the ID of its key, and a colon.
pub(super) const VALUE_PREFIX: &str = "k8s:enc:cluster:v1:";

/// The cluster key and its predecessors.
#[derive(Clone, Default)]
pub struct ClusterKeys {
    /// The AES-256 keys that decrypt.
    pub secrets: Vec<[u8; 32]>,
    /// The ID of the key that encrypts. If that is not among `secrets`, writes fail.
    pub active: Option<String>,
}

impl ClusterKeys {
    /// Returns the ID of a key, which does not reveal it.
    pub fn id(secret: &[u8]) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let tag = hmac::sign(&key, b"kontiki key fingerprint");
        hex::encode(&tag.as_ref()[..4])
    }

    /// Returns whether a stored value is encrypted with a cluster key.
    pub fn have_encrypted(value: &[u8]) -> bool {
        value.starts_with(VALUE_PREFIX.as_bytes())
    }
}
