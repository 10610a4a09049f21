//! Automatic MVCC compaction for an embedded store: keeps a window of history, or less if the disks
//! have no space for it.
//!
//! Every member samples its history and throttles the writes that it receives. The leader proposes
//! the compactions.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Task;
use kontiki_base::ids::Revision;
use kontiki_base::kv::KvError;
use kontiki_mvcc::AlarmKind;

use super::history_samples::HistorySamples;
use crate::config::StoreConfig;
use crate::raft::task::run_blocking;
use crate::raft::{DiskSpace, Role};
use crate::service::Service;

const SAMPLES_FILE: &str = "history-samples";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
const THROTTLE_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Compactions per window while there is enough space.
const COMPACTIONS_PER_WINDOW: u32 = 60;

/// History of this size is not worth compacting for its space.
const MIN_BUDGET_BYTES: u64 = 16 << 20;

/// Even the disks of a quorum leave this much history, for reads and watches that are in progress.
const MIN_AGE: Duration = Duration::from_secs(5);

/// The disks of a minority cannot shorten the history to less than this, which is what
/// kube-apiserver keeps.
const MINORITY_MIN_AGE: Duration = Duration::from_secs(300);

/// The history that is kept while writes are stopped for lack of space, so that deletes free space
/// soon. It gives the store's watchers time to see those deletes.
const FULL_STORE_AGE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
struct HistoryLimits {
    window: Duration,
    /// 0 means that only the disks limit the size.
    max_bytes: u64,
}

impl HistoryLimits {
    /// Returns how large the history may be if it leaves this much space. A history of half the
    /// remaining space takes a third of what it could, and so leaves the engine space to rewrite
    /// its files.
    fn budget(self, spare_bytes: u64) -> u64 {
        let by_disk = (spare_bytes / 2).max(MIN_BUDGET_BYTES);
        match self.max_bytes {
            0 => by_disk,
            max_bytes => by_disk.min(max_bytes),
        }
    }

    /// Returns the revision to compact at, if any. `since_compaction` is the time since this member
    /// last proposed a compaction.
    fn target(
        self,
        samples: &HistorySamples,
        disks: DiskSpace,
        is_full: bool,
        since_compaction: Duration,
    ) -> Option<Revision> {
        let mut target = samples
            .over_budget(self.budget(disks.quorum_spare_bytes))
            .min(samples.older_than(MIN_AGE));
        if is_full && since_compaction >= FULL_STORE_AGE / 3 {
            target = target.max(samples.older_than(FULL_STORE_AGE));
        }
        if since_compaction >= self.window / COMPACTIONS_PER_WINDOW {
            let for_minority = samples
                .over_budget(self.budget(disks.least_spare_bytes))
                .min(samples.older_than(MINORITY_MIN_AGE));
            target = target
                .max(for_minority)
                .max(samples.older_than(self.window));
        }
        target
    }
}

/// Spawns the task that keeps the history within its limits, unless no window is configured.
pub(super) fn spawn(service: &Arc<Service>, config: &StoreConfig) -> Option<Task> {
    if config.history_window.is_zero() {
        return None;
    }
    let limits = HistoryLimits {
        window: config.history_window,
        max_bytes: config.history_max_bytes,
    };
    let path = config.data_dir.join(SAMPLES_FILE);
    let run = run(Arc::clone(service), limits, path);
    Some(service.env.spawn("store.compactor", Box::pin(run)))
}

async fn run(service: Arc<Service>, limits: HistoryLimits, path: PathBuf) {
    let env = &service.env;
    let applied_bytes = || service.quota.apply_status().applied_bytes();
    let mut samples = load(&service, path.clone()).await;
    let mut sampled_at = env.now_mono();
    let mut sampled_bytes = applied_bytes();
    let mut compacted_at = sampled_at;
    let mut next_save = sampled_at;
    let mut next_warning = sampled_at;
    while service.status.borrow().fatal.is_none() {
        env.sleep(CHECK_INTERVAL).await;
        let now = env.now_mono();
        let tip = service.hub.revisions();
        let bytes = applied_bytes() - sampled_bytes;
        samples.advance(now.since(sampled_at), bytes, tip.revision, tip.compact);
        sampled_at = now;
        sampled_bytes += bytes;
        if now >= next_save && samples.has_history() {
            next_save = now.plus(SAVE_INTERVAL);
            save(samples.clone(), path.clone()).await;
        }
        let disks = service.consensus.disk_space();
        let voters = service.membership.members();
        let voters = voters.iter().filter(|member| !member.learner).count();
        if service
            .proposer
            .throttle
            .update(disks.quorum_spare_bytes, voters)
            && now >= next_warning
        {
            next_warning = now.plus(THROTTLE_WARNING_INTERVAL);
            tracing::warn!(
                spare_bytes = disks.quorum_spare_bytes,
                "writes are slowed down, because the disks have too little space for their rate"
            );
        }
        if service.status.borrow().role != Role::Leader {
            continue;
        }
        let alarms = service.quota.alarms();
        let is_full = alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        let target = limits.target(&samples, disks, is_full, now.since(compacted_at));
        if let Some(target) = target.filter(|target| *target > tip.compact.max(Revision::ZERO)) {
            let revision = target.get();
            match service.compact(target, false).await {
                Ok(()) | Err(KvError::Compacted { .. }) => {
                    tracing::info!(revision, "auto compaction completed");
                    compacted_at = now;
                }
                Err(error) => tracing::warn!(revision, %error, "auto compaction failed; retrying"),
            }
        }
    }
}

async fn load(service: &Service, path: PathBuf) -> HistorySamples {
    let loaded = run_blocking(false, move || HistorySamples::load(&path)).await;
    loaded.flatten().unwrap_or_else(|error| {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(%error, "cannot read {SAMPLES_FILE}; the history counts as new");
        }
        HistorySamples::new(service.revision())
    })
}

async fn save(samples: HistorySamples, path: PathBuf) {
    let saved = run_blocking(false, move || samples.save(&path)).await;
    // The member already reports a full disk.
    if let Err(error) = saved.flatten()
        && error.kind() != std::io::ErrorKind::StorageFull
    {
        tracing::warn!(%error, "cannot write {SAMPLES_FILE}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MIB: u64 = 1 << 20;
    const LIMITS: HistoryLimits = HistoryLimits {
        window: Duration::from_secs(3600),
        max_bytes: 16 << 30,
    };

    /// A leader that writes one revision per second.
    struct Leader {
        samples: HistorySamples,
        revision: i64,
        compact: i64,
        since_compaction: Duration,
        disks: DiskSpace,
        is_full: bool,
    }

    impl Leader {
        fn new() -> Self {
            Self {
                samples: HistorySamples::new(Revision(1)),
                revision: 1,
                compact: 0,
                since_compaction: Duration::ZERO,
                disks: DiskSpace::default(),
                is_full: false,
            }
        }

        /// Returns the shortest and the longest history of that time, in seconds.
        fn run(&mut self, seconds: u32, bytes_per_second: u64) -> (i64, i64) {
            let mut range = (i64::MAX, 0);
            for _ in 0..seconds {
                self.revision += 1;
                self.since_compaction += SECOND;
                let revision = Revision(self.revision);
                let samples = &mut self.samples;
                samples.advance(SECOND, bytes_per_second, revision, Revision(self.compact));
                let target =
                    LIMITS.target(samples, self.disks, self.is_full, self.since_compaction);
                if let Some(target) = target.filter(|target| target.get() > self.compact) {
                    self.compact = target.get();
                    self.since_compaction = Duration::ZERO;
                }
                let retained = self.revision - self.compact;
                range = (range.0.min(retained), range.1.max(retained));
            }
            range
        }
    }

    #[test]
    fn window_is_retained_and_continues_after_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(SAMPLES_FILE);
        let mut leader = Leader::new();
        for _ in 0..4 {
            leader.run(1000, 1000);
            leader.samples.save(&path).unwrap();
            leader.samples = HistorySamples::load(&path).unwrap();
        }
        let (shortest, longest) = leader.run(1000, 1000);
        assert!(shortest >= 3600 && longest <= 3900, "{shortest} {longest}");
        std::fs::write(&path, "kontiki-history-samples 1\n5 1 1\n4 2 2\n").unwrap();
        assert!(HistorySamples::load(&path).is_err());
    }

    #[test]
    fn history_is_bounded_by_the_disks_of_a_quorum() {
        let mut leader = Leader::new();
        leader.disks.quorum_spare_bytes = 400 * MIB;
        leader.run(60, 10 * MIB);
        assert_eq!(leader.run(60, 10 * MIB), (10, 20), "100 to 200 MiB");
        leader.run(10, 500 * MIB);
        assert_eq!(leader.run(10, 500 * MIB), (5, 5), "the minimum age");
    }

    #[test]
    fn disk_of_a_minority_shortens_the_history_to_five_minutes_at_most() {
        let mut leader = Leader::new();
        leader.disks.least_spare_bytes = 0;
        leader.run(400, MIB);
        let (shortest, longest) = leader.run(400, MIB);
        assert!(shortest >= 300 && longest <= 380, "{shortest} {longest}");
    }

    #[test]
    fn full_store_compacts_even_small_changes() {
        let mut leader = Leader::new();
        leader.disks.quorum_spare_bytes = 0;
        assert_eq!(leader.run(100, 100).1, 101);
        leader.is_full = true;
        assert_eq!(leader.run(100, 100), (15, 19));
    }
}
