//! [`RecordingClock`]: how long the history has been recorded, by the monotonic clocks of the
//! successive leaders.
//!
//! Each batch is stamped with this clock. Retention uses only those stamps, so a wall clock that
//! jumps deletes nothing. Time without a leader is not counted, so the stamps give a batch's minimum
//! age. That also exposes a time that was recorded by a wall clock that was ahead.

use kontiki_base::env::{Env, MonoTime};

use super::layout::State;

/// A recorded time that is late by less than this is not corrected.
const MAX_SKEW_MS: i64 = 5_000;

pub(super) struct RecordingClock {
    start_ms: i64,
    started_at: MonoTime,
}

impl RecordingClock {
    /// Continues from the latest stored stamp. The clock is never zero, which means "no stamp".
    pub(super) fn resume(env: &dyn Env, elapsed_ms: i64) -> Self {
        Self {
            start_ms: elapsed_ms.max(1),
            started_at: env.now_mono(),
        }
    }

    pub(super) fn elapsed_ms(&self, env: &dyn Env) -> i64 {
        let running = env.now_mono().since(self.started_at).as_millis();
        let running = i64::try_from(running).unwrap_or(i64::MAX);
        self.start_ms.saturating_add(running)
    }

    /// Returns whether the wall clock has advanced differently from this one since `state` was
    /// stored.
    pub(super) fn has_diverged(&self, env: &dyn Env, state: &State) -> bool {
        let by_wall_clock = env.now_wall().0 - state.stored_at_ms;
        let by_this_clock = self.elapsed_ms(env) - state.elapsed_ms;
        (by_wall_clock - by_this_clock).abs() > MAX_SKEW_MS / 2
    }
}

impl State {
    /// Returns `time_ms` or, if that is too late for something that was stored at the stamp
    /// `elapsed_ms`, the latest possible time.
    pub(super) fn corrected(&self, time_ms: i64, elapsed_ms: i64) -> i64 {
        let latest_ms = self.stored_at_ms - (self.elapsed_ms - elapsed_ms);
        // A state of 0.3.0 has no stamp until a leader stores it again, which only the recorder may.
        if self.elapsed_ms != 0 && time_ms > latest_ms + MAX_SKEW_MS {
            latest_ms
        } else {
            time_ms
        }
    }

    /// Returns the state with its times corrected for a reader whose clock shows `now_ms`.
    pub(super) fn seen_at(mut self, now_ms: i64) -> Self {
        self.stored_at_ms = self.stored_at_ms.min(now_ms);
        Self {
            time_ms: self.corrected(self.time_ms, self.elapsed_ms),
            complete_since_ms: self.corrected(self.complete_since_ms, self.complete_elapsed_ms),
            routine_since_ms: self.corrected(self.routine_since_ms, self.routine_elapsed_ms),
            ..self
        }
    }
}
