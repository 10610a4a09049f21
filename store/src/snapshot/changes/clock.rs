//! The time with which a member labels revisions: its own clock while most voters agree with it,
//! and otherwise the clock of that majority.

use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::mutant;
use parking_lot::{Mutex, MutexGuard};

use crate::service::Service;

/// Clocks agree if they differ by at most this much. `kontiki status` reports a larger difference.
const MAX_SKEW_MS: u64 = 5_000;
/// A wall clock that moves this much against the monotonic clock has been set.
const STEP_MS: u64 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMPARE_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a comparison that found no majority, once no sample waits for it.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// For this long after a start or a step of the clock, samples wait for the first comparison.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A comparison that took longer says little about the clocks.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ClusterClock(Mutex<State>);

#[derive(Default)]
struct State {
    /// What to add to this member's clock. `None` until a majority has been compared with it since
    /// it was last set.
    offset_ms: Option<i64>,
    /// The wall clock minus the monotonic clock, at the last reading.
    origin_ms: i64,
    steps: u64,
    last_step: MonoTime,
    next_comparison: MonoTime,
}

/// A reading of this member's own clock.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    wall_ms: i64,
    steps: u64,
}

impl ClusterClock {
    /// Returns the state and this member's own time, after checking whether its clock was set.
    fn read(&self, env: &dyn Env) -> (MutexGuard<'_, State>, i64) {
        let mut state = self.0.lock();
        let wall_ms = env.now_wall().0;
        let origin_ms = wall_ms - i64::try_from(env.now_mono().0.as_millis()).unwrap_or(0);
        if origin_ms.abs_diff(state.origin_ms) >= STEP_MS {
            *state = State {
                steps: state.steps + 1,
                last_step: env.now_mono(),
                ..State::default()
            };
        }
        state.origin_ms = origin_ms;
        (state, wall_ms)
    }

    pub(super) fn reading(&self, env: &dyn Env) -> Reading {
        let (state, wall_ms) = self.read(env);
        Reading {
            wall_ms,
            steps: state.steps,
        }
    }

    pub(super) fn until_next_second(&self, env: &dyn Env) -> Duration {
        let (state, wall_ms) = self.read(env);
        let elapsed_ms = (wall_ms + state.offset_ms.unwrap_or(0)).rem_euclid(1_000);
        Duration::from_millis(1_000 - elapsed_ms.unsigned_abs())
    }

    /// Returns the current second since the Unix epoch, if `started` is in the same second and a
    /// majority confirms it.
    pub(super) async fn second_since(&self, store: &Service, started: Reading) -> Option<i64> {
        let finished = self.reading(&*store.env);
        // Mutant M102: a member labels revisions with its own clock, even if that is wrong.
        let offset_ms = mutant!("M102", self.confirmed_offset(store, started).await?, 0);
        let second = |reading: Reading| (reading.wall_ms + offset_ms).div_euclid(1_000);
        (second(started) == second(finished)).then(|| second(started))
    }

    /// Returns what to add to a reading, unless the clock has been set since.
    async fn confirmed_offset(&self, store: &Service, reading: Reading) -> Option<i64> {
        let env = &*store.env;
        if self.read(env).0.offset_ms.is_none() {
            // A majority may have returned since the last comparison.
            // Mutant M117: a sample is discarded until the first comparison has succeeded.
            mutant!("M117", self.compare(store).await, return None);
        }
        loop {
            {
                let (state, _) = self.read(env);
                if state.steps != reading.steps {
                    return None;
                }
                let waited = env.now_mono().since(state.last_step);
                if state.offset_ms.is_some() || waited >= CONFIRMATION_TIMEOUT {
                    return state.offset_ms;
                }
            }
            env.sleep(CONFIRMATION_POLL_INTERVAL).await;
        }
    }

    /// Compares the clock with those of the other voters until the future is dropped.
    pub(super) async fn run(&self, store: &Service) {
        let env = &*store.env;
        loop {
            if self.read(env).0.next_comparison <= env.now_mono() {
                self.compare(store).await;
            }
            env.sleep(POLL_INTERVAL).await;
        }
    }

    async fn compare(&self, store: &Service) {
        let env = &*store.env;
        let started = env.now_mono();
        let (steps, own_ms) = {
            let (state, own_ms) = self.read(env);
            (state.steps, own_ms)
        };
        let (reports, _) = store.membership.observations(true).await;
        let mut voters = store.membership.members();
        voters.retain(|member| !member.learner);
        let offsets: Vec<i64> = reports
            .iter()
            .filter(|report| {
                voters
                    .iter()
                    .any(|voter| voter.id.get() == report.member_id)
            })
            // A member that is not a server reports no clock, and so contradicts nobody.
            .map(|report| {
                report
                    .vitals
                    .as_ref()
                    .map_or(0, |vitals| vitals.now_ms - own_ms)
            })
            .collect();
        let (mut state, _) = self.read(env);
        let now = env.now_mono();
        if state.steps != steps || now.since(started) > MAX_ROUND_TRIP {
            return;
        }
        let Some(offset_ms) = majority_offset(&offsets, voters.len()) else {
            if now.since(state.last_step) >= CONFIRMATION_TIMEOUT {
                state.next_comparison = now.plus(RETRY_INTERVAL);
            }
            return;
        };
        if offset_ms != 0 && state.offset_ms.is_none_or(|previous| previous == 0) {
            tracing::warn!(
                offset_ms,
                "this server's clock differs from that of most servers; its backups use their time"
            );
        }
        state.offset_ms = Some(offset_ms);
        state.next_comparison = now.plus(COMPARE_INTERVAL);
    }
}

/// Returns an offset that more than half of the voters agree with, preferably 0.
fn majority_offset(offsets: &[i64], voters: usize) -> Option<i64> {
    let has_majority = |candidate: &i64| {
        let agrees = |offset: &&i64| offset.abs_diff(*candidate) <= MAX_SKEW_MS;
        offsets.iter().filter(agrees).count() > voters / 2
    };
    [0].iter().chain(offsets).copied().find(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::test_member;

    #[tokio::test]
    async fn sample_does_not_depend_on_the_next_periodic_comparison() {
        let member = test_member();
        let clock = ClusterClock::default();
        let reading = clock.reading(&*member.service.env);
        let offset = clock.confirmed_offset(&member.service, reading).await;
        assert_eq!(offset, Some(0));
    }

    #[test]
    fn only_a_majority_confirms_a_time() {
        for (offsets, voters, expected) in [
            (&[0][..], 1, Some(0)),
            (&[0, 900, 60_000], 3, Some(0)),
            (&[0, -60_000, -60_100], 3, Some(-60_000)),
            (&[0, 60_000], 3, None),
            (&[0, 60_000], 2, None),
            (&[0, 0], 5, None),
        ] {
            assert_eq!(majority_offset(offsets, voters), expected, "{offsets:?}");
        }
    }
}
