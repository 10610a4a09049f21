//! [`RecentRevisions`]: the revisions that Kubernetes would not have compacted yet.

use std::collections::VecDeque;
use std::time::Duration;

use kontiki_base::Revision;
use kontiki_base::env::MonoTime;
use parking_lot::Mutex;

/// kube-apiserver compacts etcd at this interval.
const RECENT: Duration = Duration::from_secs(300);

/// Samples of the store's revision, oldest first. Only the first can be older than [`RECENT`].
#[derive(Default)]
pub(crate) struct RecentRevisions(Mutex<VecDeque<(MonoTime, Revision)>>);

impl RecentRevisions {
    pub(crate) fn record(&self, now: MonoTime, revision: Revision) {
        let mut samples = self.0.lock();
        samples.push_back((now, revision));
        while samples
            .get(1)
            .is_some_and(|(time, _)| now.since(*time) >= RECENT)
        {
            samples.pop_front();
        }
    }

    pub(super) fn oldest(&self) -> Option<Revision> {
        self.0.lock().front().map(|(_, revision)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_revisions_reach_back_five_minutes() {
        let recent = RecentRevisions::default();
        for (minute, oldest) in (0_u32..).zip([0, 0, 0, 0, 0, 0, 1, 2]) {
            let now = MonoTime(Duration::from_secs(60) * minute);
            recent.record(now, Revision::new(minute.into()));
            assert_eq!(recent.oldest(), Some(Revision::new(oldest)));
        }
    }
}
