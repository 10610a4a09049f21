//! The node groups that are not scaled up because they have failed.
//!
//! The back-off must grow beyond the provisioning timeout. Otherwise two failing groups take turns,
//! and a third is never tried.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::env::MonoTime;

const INITIAL_BACKOFF: Duration = Duration::from_mins(5);
const MAX_BACKOFF: Duration = Duration::from_mins(30);
/// A group that has not failed for this long starts again with [`INITIAL_BACKOFF`].
const RESET_TIMEOUT: Duration = Duration::from_hours(3);

#[derive(Debug)]
struct Backoff {
    failed_at: MonoTime,
    duration: Duration,
    reason: String,
}

impl Backoff {
    fn is_active(&self, now: MonoTime) -> bool {
        now.since(self.failed_at) < self.duration
    }
}

#[derive(Debug, Default)]
pub(super) struct GroupBackoffs(BTreeMap<String, Backoff>);

impl GroupBackoffs {
    /// Starts a back-off that is twice as long as the last one. A failure during a back-off belongs
    /// to the same scale-up, and only restarts it.
    pub(super) fn record_failure(&mut self, group: &str, reason: String, now: MonoTime) {
        self.0
            .retain(|_, last| now.since(last.failed_at) < RESET_TIMEOUT);
        let duration = match self.0.get(group) {
            Some(last) if last.is_active(now) => last.duration,
            Some(last) => MAX_BACKOFF.min(last.duration * 2),
            None => INITIAL_BACKOFF,
        };
        let backoff = Backoff {
            failed_at: now,
            duration,
            reason,
        };
        self.0.insert(group.to_owned(), backoff);
    }

    /// Returns why the group is backed off, or `None` if it may grow.
    pub(super) fn reason(&self, group: &str, now: MonoTime) -> Option<&str> {
        let backoff = self.0.get(group)?;
        backoff.is_active(now).then_some(backoff.reason.as_str())
    }
}
