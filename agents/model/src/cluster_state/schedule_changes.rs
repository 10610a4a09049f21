//! When the schedule of each CronJob was last changed, so that a new schedule starts no Job for a
//! time that has already passed.
//!
//! As upstream, this is not stored: a new leader catches up on such a time.

use std::collections::BTreeMap;

use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;

use super::delta::Delta;
use crate::meta;

/// Holds at most one time for each existing CronJob.
#[derive(Clone, Debug, Default)]
pub struct ScheduleChanges(BTreeMap<ObjectKey, WallMs>);

impl ScheduleChanges {
    pub(super) fn observe(&mut self, delta: &Delta, now: WallMs) {
        let Delta::CronJob(pair) = delta else { return };
        let Some(old) = &pair.old else { return };
        if pair.new.is_none() {
            self.0.remove(&meta::key(&old.metadata));
        } else if pair.changed(|c| (c.spec.schedule.clone(), c.spec.time_zone.clone())) {
            self.0.insert(meta::key(&old.metadata), now);
        }
    }

    /// Returns the time of the last change, unless it was taken from a clock that was ahead.
    pub fn last(&self, cron_job: &ObjectKey, now: WallMs) -> Option<WallMs> {
        self.0.get(cron_job).copied().filter(|time| *time <= now)
    }
}
