//! The node groups that are not scaled up because they have failed.
//!
//! The back-off must grow beyond the provisioning timeout. Otherwise two failing groups take turns,
//! and a third is never tried.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;

const BACKOFF: Backoff = Backoff::new(Duration::from_mins(5), Duration::from_mins(30));
/// A group that has not failed for this long starts again with the initial delay.
const RESET_TIMEOUT: Duration = Duration::from_hours(3);

#[derive(Debug)]
struct Failure {
    failed_at: MonoTime,
    earlier_failures: u32,
    reason: String,
}

impl Failure {
    fn is_active(&self, now: MonoTime) -> bool {
        now.since(self.failed_at) < BACKOFF.delay(self.earlier_failures)
    }
}

#[derive(Debug, Default)]
pub(super) struct GroupBackoffs(BTreeMap<String, Failure>);

impl GroupBackoffs {
    /// Starts a back-off that is twice as long as the last one. A failure during a back-off belongs
    /// to the same scale-up, and only restarts it.
    pub(super) fn record_failure(&mut self, group: &str, reason: String, now: MonoTime) {
        self.0
            .retain(|_, last| now.since(last.failed_at) < RESET_TIMEOUT);
        let earlier_failures = match self.0.get(group) {
            Some(last) if last.is_active(now) => last.earlier_failures,
            Some(last) => last.earlier_failures.saturating_add(1),
            None => 0,
        };
        let failure = Failure {
            failed_at: now,
            earlier_failures,
            reason,
        };
        self.0.insert(group.to_owned(), failure);
    }

    /// Returns why the group is backed off, or `None` if it may grow.
    pub(super) fn reason(&self, group: &str, now: MonoTime) -> Option<&str> {
        let failure = self.0.get(group)?;
        failure.is_active(now).then_some(failure.reason.as_str())
    }
}
