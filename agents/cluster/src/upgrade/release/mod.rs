//! Releases, as `.ci/release` writes them.
//!
//! - `keys`: verifies a release's signature.
//! - `checksums`: the version and the archives that `SHA256SUMS` lists.
//! - `location`: reads a release from a directory or a URL.

pub mod checksums;
pub mod keys;
pub(crate) mod location;
