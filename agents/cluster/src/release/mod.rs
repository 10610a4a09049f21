//! Releases, as `.ci/release` writes them, and how a machine replaces its binary with that of one.
//!
//! - `keys`: verifies a release's signature.
//! - `checksums`: the version and the archives that `SHA256SUMS` lists.
//! - `location`: reads a release from a directory or a URL.
//! - `installation`: the binary and the units of this machine.
//! - `staging`: unpacks and checks a new binary.
//! - `trial`: the state on disk while a new binary has to prove that it works.
//! - `supervisor`: switches to the new binary, and back if its services do not become healthy.

pub(crate) mod checksums;
pub(crate) mod installation;
pub(crate) mod keys;
pub(crate) mod location;
pub mod staging;
pub mod supervisor;
pub(crate) mod trial;
