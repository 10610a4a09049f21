//! Encryption at rest, between the API server and the store. The store, its WAL, its peers and its
//! snapshots see only ciphertext.
//!
//! - `gcm`, `cbc`, `secretbox`: the ciphers.
//! - `kms`: envelope encryption with a KMS v2 plugin.
//! - `providers`: parses the `EncryptionConfiguration`, which assigns providers to storage keys.
//! - `cluster_keys`: the keys with which an installed cluster encrypts its secrets by default.
//! - `keyring`: holds the current providers and reloads the file.
//! - `store`: a store wrapper that encrypts writes and decrypts reads.
//! - `rotation`: polls the file and rewrites values that are encrypted with an old key.
//! - `ca_keys`: encrypts the CA keys of an installed cluster.
//! - `error`: why encryption or decryption failed.

pub(crate) mod ca_keys;
mod cbc;
pub(crate) mod cluster_keys;
mod error;
mod gcm;
pub(crate) mod keyring;
mod kms;
pub(crate) mod providers;
pub(crate) mod rotation;
mod secretbox;
pub(crate) mod store;
