//! What was asked, for the agent's metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts up.
#[derive(Debug, Default)]
pub(super) struct Count(AtomicU64);

impl Count {
    pub(super) fn one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn now(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Questions since the agent started.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Answered with records.
    pub(super) found: Count,
    /// The name is there, without such records.
    pub(super) nothing: Count,
    /// There is no such name.
    pub(super) unknown: Count,
    /// No answer could be given.
    pub(super) failed: Count,
    /// Not a question that is answered here.
    pub(super) refused: Count,
    /// Other name servers were asked.
    pub(super) forwarded: Count,
    /// What they had said before was still good.
    pub(super) cached: Count,
}

impl Counts {
    /// All questions, by what came of them.
    pub(crate) fn outcomes(&self) -> [(&'static str, u64); 5] {
        let Self { found, nothing, unknown, failed, refused, .. } = self;
        [("found", found), ("nothing", nothing), ("unknown", unknown), ("failed", failed), ("refused", refused)]
            .map(|(word, n)| (word, n.now()))
    }

    /// Those about names outside the cluster, by who answered: another server, or the cache.
    pub(crate) fn elsewhere(&self) -> [(&'static str, u64); 2] {
        [("server", self.forwarded.now()), ("cache", self.cached.now())]
    }
}
