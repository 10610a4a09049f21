//! What the windows of all kinds hold together. There is one budget for them, of bytes and of time: the oldest changes go first, whichever
//! kind they are of.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_base::env::Mono;
use kontiki_base::limits;

use super::row::{RowCache, Taken};

/// Changes that a window has taken in at once.
#[derive(Debug)]
struct Entry {
    cache: Weak<RowCache>,
    taken: Taken,
    at: Mono,
}

/// The books of all windows.
#[derive(Debug)]
pub(super) struct Ledger {
    entries: VecDeque<Entry>,
    held: usize,
    /// Bytes that they may hold.
    pub(super) most: usize,
}

impl Default for Ledger {
    fn default() -> Self {
        Self { entries: VecDeque::new(), held: 0, most: limits::CACHE_EVENT_BYTES }
    }
}

impl Ledger {
    /// Notes what a window has taken in.
    pub(super) fn add(&mut self, cache: &Arc<RowCache>, taken: Taken, now: Mono) {
        if taken.bytes > 0 {
            self.held += taken.bytes;
            self.entries.push_back(Entry { cache: Arc::downgrade(cache), taken, at: now });
        }
    }

    /// Lets go what is too much, and what is too old.
    pub(super) fn trim(&mut self, now: Mono) {
        let keeps = Duration::from_secs(limits::CACHE_EVENT_SECS);
        while let Some(first) = self.entries.front()
            && (self.held > self.most || now.since(first.at) > keeps)
        {
            if let Some(cache) = first.cache.upgrade() {
                cache.forget(first.taken.upto);
            }
            self.held -= first.taken.bytes;
            self.entries.pop_front();
        }
    }

    /// Bytes that the windows hold.
    pub(super) fn held(&self) -> usize {
        self.held
    }
}
