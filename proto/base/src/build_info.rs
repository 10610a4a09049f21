//! The commit and the profile from which the running binary was built.
//!
//! The binary sets them when it starts. If a library embedded the commit, every commit would
//! rebuild that library and all crates above it.

use std::sync::OnceLock;

static CURRENT: OnceLock<BuildInfo> = OnceLock::new();

/// How a binary was built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BuildInfo {
    /// The full hash of the Git commit, or `unknown`.
    pub commit: &'static str,
    /// The Cargo profile, or `quick` for the unoptimized release build of `make up`.
    pub profile: &'static str,
}

impl BuildInfo {
    /// Declares this to be the build of the running binary. Only the first call has an effect.
    pub fn set_current(self) {
        CURRENT.get_or_init(|| self);
    }

    /// Returns the build of the running binary, which is unknown in the tests of a library.
    pub fn current() -> Self {
        CURRENT.get().copied().unwrap_or(Self {
            commit: "unknown",
            profile: "unknown",
        })
    }
}
