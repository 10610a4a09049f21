//! Automatic MVCC compaction: etcd's periodic and revision modes.
//!
//! Every member samples its revision, but only the leader proposes compactions. A new leader
//! therefore continues the schedule without any replicated state.

use std::collections::VecDeque;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime, Task};
use kontiki_base::ids::Revision;
use kontiki_base::kv::KvError;
use kontiki_machinery::duration_flags;
use kontiki_mvcc::Command;

use super::propose::Proposer;
use crate::raft::{Consensus, Role};
use crate::watch::WatchHub;

/// An invalid `--auto-compaction-mode` or `--auto-compaction-retention`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompactionConfigError {
    #[error("invalid auto compaction mode {0:?}: expected \"periodic\" or \"revision\"")]
    UnknownMode(String),
    #[error("auto compaction retention {0} is negative")]
    Negative(String),
    #[error(
        "auto compaction retention {0:?} is neither a number of hours nor a duration such as 30m"
    )]
    NotAPeriod(String),
    #[error("auto compaction retention {0:?} is not a number of revisions")]
    NotRevisions(String),
}

/// The value of etcd's `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompactionMode {
    /// Retention is a duration.
    #[default]
    Periodic,
    /// Retention is a number of revisions.
    Revision,
}

impl FromStr for CompactionMode {
    type Err = CompactionConfigError;

    fn from_str(text: &str) -> Result<Self, CompactionConfigError> {
        match text {
            // In etcd, an empty value selects the default.
            "periodic" | "" => Ok(Self::Periodic),
            "revision" => Ok(Self::Revision),
            other => Err(CompactionConfigError::UnknownMode(other.into())),
        }
    }
}

/// How much history automatic compaction retains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Automatic compaction is disabled.
    Unlimited,
    /// etcd's periodic mode: compacts history older than the period, once per period, or hourly if
    /// the period is longer than an hour.
    Periodic(Duration),
    /// etcd's revision mode: retains this many revisions, checked every five minutes.
    Revisions(i64),
}

impl Retention {
    /// Parses etcd's `--auto-compaction-retention` for the given mode. A bare number means hours or
    /// revisions, and 0 disables compaction.
    ///
    /// # Errors
    /// Fails if the value is negative, or is neither a number nor (in periodic mode) a Go duration.
    pub fn parse(mode: CompactionMode, retention: &str) -> Result<Self, CompactionConfigError> {
        let retention = retention.trim();
        let number = if retention.is_empty() {
            Some(0)
        } else {
            retention.parse::<i64>().ok()
        };
        match (mode, number) {
            (_, Some(0)) => Ok(Self::Unlimited),
            (_, Some(number)) if number < 0 => {
                Err(CompactionConfigError::Negative(retention.into()))
            }
            (CompactionMode::Periodic, Some(hours)) => Ok(Self::Periodic(Duration::from_secs(
                hours.unsigned_abs().saturating_mul(3600),
            ))),
            (CompactionMode::Revision, Some(revisions)) => Ok(Self::Revisions(revisions)),
            (CompactionMode::Periodic, None) => {
                match duration_flags::parse_duration(retention).ok() {
                    Some(period) if period.is_zero() => Ok(Self::Unlimited),
                    Some(period) => Ok(Self::Periodic(period)),
                    None => Err(CompactionConfigError::NotAPeriod(retention.into())),
                }
            }
            (CompactionMode::Revision, None) => {
                Err(CompactionConfigError::NotRevisions(retention.into()))
            }
        }
    }
}

/// Maximum time between two compactions in periodic mode, as in etcd's
/// `server/etcdserver/api/v3compactor/periodic.go`.
const MAX_PERIODIC_INTERVAL: Duration = Duration::from_secs(3600);
/// Revision samples per compaction interval in periodic mode, also as in etcd.
const SAMPLES_PER_COMPACTION: u32 = 10;

/// Time between checks in revision mode, as in etcd's `v3compactor/revision.go`.
const REVISION_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Decides when to compact and at which revision.
#[derive(Debug)]
struct CompactionPlanner {
    retention: Retention,
    samples: VecDeque<Revision>,
    /// Revision and time of the last compaction.
    last_compaction: (Revision, MonoTime),
    /// Whether the first compaction has happened, which ends the initial wait of one full period.
    has_compacted: bool,
}

impl CompactionPlanner {
    fn new(retention: Retention, now: MonoTime) -> Self {
        Self {
            retention,
            samples: VecDeque::new(),
            last_compaction: (Revision::ZERO, now),
            has_compacted: false,
        }
    }

    /// Returns the time between checks, or `None` if compaction is disabled.
    fn check_interval(&self) -> Option<Duration> {
        let interval = match &self.retention {
            Retention::Unlimited => return None,
            Retention::Periodic(period) => {
                (*period).min(MAX_PERIODIC_INTERVAL) / SAMPLES_PER_COMPACTION
            }
            Retention::Revisions(_) => REVISION_CHECK_INTERVAL,
        };
        Some(interval.max(Duration::from_millis(10)))
    }

    /// Records the current revision. Call `due_revision` one `check_interval` later.
    fn record_sample(&mut self, revision: Revision) {
        let Some(interval) = self.check_interval() else {
            return;
        };
        let window = match &self.retention {
            Retention::Periodic(period) => *period,
            Retention::Unlimited | Retention::Revisions(_) => Duration::ZERO,
        };
        let max_samples = usize::try_from(window.as_millis() / interval.as_millis().max(1))
            .unwrap_or(usize::MAX)
            .saturating_add(1);
        self.samples.push_back(revision);
        while self.samples.len() > max_samples {
            self.samples.pop_front();
        }
    }

    /// Returns the revision to compact at now, if any.
    fn due_revision(&mut self, now: MonoTime, revision: Revision) -> Option<Revision> {
        let oldest = *self.samples.front()?;
        let target = match self.retention {
            Retention::Unlimited => return None,
            Retention::Revisions(retained) => Revision(revision.get() - retained),
            Retention::Periodic(period) => {
                let wait = if self.has_compacted {
                    period.min(MAX_PERIODIC_INTERVAL)
                } else {
                    period
                };
                if now.since(self.last_compaction.1) < wait {
                    return None;
                }
                oldest
            }
        };
        (target.get() > 0 && target != self.last_compaction.0).then_some(target)
    }

    /// Records that history is compacted up to `target`, by this task or by another client.
    fn record_compaction(&mut self, target: Revision, now: MonoTime) {
        self.last_compaction = (target, now);
        self.has_compacted = true;
    }
}

/// Spawns the task that compacts while this member is the leader. Returns `None` if automatic
/// compaction is disabled.
pub fn spawn(
    retention: Retention,
    env: &Arc<dyn Env>,
    consensus: Arc<dyn Consensus>,
    proposer: Proposer,
    hub: Arc<WatchHub>,
) -> Option<Task> {
    let mut planner = CompactionPlanner::new(retention, env.now_mono());
    let interval = planner.check_interval()?;
    let clock = Arc::clone(env);
    let compact = async move {
        let status = consensus.status();
        while status.borrow().fatal.is_none() {
            planner.record_sample(hub.revisions().revision);
            clock.sleep(interval).await;
            if status.borrow().role != Role::Leader {
                continue;
            }
            let Some(target) = planner.due_revision(clock.now_mono(), hub.revisions().revision)
            else {
                continue;
            };
            match proposer
                .propose(Command::Compact { revision: target }, 0)
                .await
            {
                Ok(_) | Err(KvError::Compacted { .. }) => {
                    tracing::info!(revision = target.get(), "auto compaction completed");
                    planner.record_compaction(target, clock.now_mono());
                }
                Err(error) => {
                    tracing::warn!(
                        revision = target.get(),
                        %error,
                        "auto compaction failed; retrying"
                    )
                }
            }
        }
    };
    Some(env.spawn("store.compactor", Box::pin(compact)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(s: u64) -> MonoTime {
        MonoTime(Duration::from_secs(s))
    }

    #[test]
    fn retention_flags_parse_as_in_etcd() {
        use CompactionMode::{Periodic, Revision as Revisions};
        let hour = Duration::from_secs(3600);
        for (mode, text, expected) in [
            (Periodic, "0", Some(Retention::Unlimited)),
            (Periodic, "", Some(Retention::Unlimited)),
            (Periodic, "1", Some(Retention::Periodic(hour))),
            (Periodic, "30m", Some(Retention::Periodic(hour / 2))),
            (Periodic, "1h30m", Some(Retention::Periodic(hour * 3 / 2))),
            (
                Periodic,
                "100ms",
                Some(Retention::Periodic(Duration::from_millis(100))),
            ),
            (Periodic, "0s", Some(Retention::Unlimited)),
            (Revisions, "1000", Some(Retention::Revisions(1000))),
            (Revisions, "30m", None),
            (Periodic, "soon", None),
            (Periodic, "5", Some(Retention::Periodic(hour * 5))),
            (Periodic, "-1", None),
            (Periodic, "1x", None),
        ] {
            assert_eq!(
                Retention::parse(mode, text).ok(),
                expected,
                "{mode:?} {text:?}"
            );
        }
        assert_eq!("revision".parse(), Ok(Revisions));
        assert_eq!("".parse(), Ok(Periodic));
        assert!("both".parse::<CompactionMode>().is_err());
    }

    /// Runs a planner for `checks` checks at one revision per second. Returns the compactions as
    /// (second, revision).
    fn simulate(retention: Retention, checks: u64) -> Vec<(u64, i64)> {
        let mut planner = CompactionPlanner::new(retention, secs(0));
        let interval = planner.check_interval().unwrap().as_secs();
        let mut compacted = Vec::new();
        for check in 0..checks {
            let before = check * interval;
            let now = (check + 1) * interval;
            planner.record_sample(Revision(before as i64 + 1));
            if let Some(target) = planner.due_revision(secs(now), Revision(now as i64 + 1)) {
                planner.record_compaction(target, secs(now));
                compacted.push((now, target.get()));
            }
        }
        compacted
    }

    #[test]
    fn periodic_mode_retains_one_period() {
        let minutes = |m: u64| Retention::Periodic(Duration::from_secs(60 * m));
        // A ten-minute period is sampled once a minute.
        assert_eq!(simulate(minutes(10), 25), [(600, 1), (1200, 541)]);
        // A five-hour period waits five hours, then compacts hourly to the revision of five hours
        // earlier.
        let long = simulate(minutes(300), 75);
        assert_eq!(long[0].0, 5 * 3600);
        assert!(
            long.windows(2).all(|pair| pair[1].0 - pair[0].0 == 3600),
            "{long:?}"
        );
        assert!(
            long.iter()
                .skip(1)
                .all(|(now, target)| (*now as i64 - target - 5 * 3600).abs() <= 360),
            "{long:?}"
        );
    }

    #[test]
    fn revision_mode_retains_count_and_skips_idle_store() {
        let mut planner = CompactionPlanner::new(Retention::Revisions(100), secs(0));
        planner.record_sample(Revision(50));
        assert_eq!(planner.due_revision(secs(300), Revision(50)), None);
        planner.record_sample(Revision(150));
        assert_eq!(
            planner.due_revision(secs(600), Revision(150)),
            Some(Revision(50))
        );
        planner.record_compaction(Revision(50), secs(600));
        assert_eq!(
            planner.due_revision(secs(900), Revision(150)),
            None,
            "nothing was written since"
        );
    }
}
