//! Holds one set of conditions until the cluster has settled, and checks how it got there.

use std::time::Duration;

use tokio::time::Instant;

use super::conditions::Conditions;
use super::expectation::{can_progress, is_erratic, must_stay, recovery_time, slowest_fsync};
use super::testbed::Testbed;
use crate::check::Violation;

/// A cluster has settled when it has taken writes under one leader for this long, plus the time of
/// [`SETTLED_FSYNCS`]. That is longer than any pause between two leadership transfers for one cause.
const SETTLED_TIME: Duration = Duration::from_secs(12);
const SETTLED_FSYNCS: u32 = 4;
/// The longest pause between two writes of a settled cluster, apart from two fsyncs.
const SETTLED_WRITE_GAP: Duration = Duration::from_secs(2);

/// Applies `conditions` for a fixed time, and demands nothing.
pub(super) async fn hold(testbed: &mut Testbed, conditions: Conditions, time: Duration) {
    testbed.apply(conditions).await;
    let end = Instant::now() + time;
    while Instant::now() < end {
        testbed.step().await;
    }
}

/// Applies `conditions`, which must allow progress, and waits until the cluster has settled. Returns
/// the longest time without a write. `was_settled` is whether it had settled under the previous
/// conditions.
pub(super) async fn settle(
    testbed: &mut Testbed,
    conditions: Conditions,
    was_settled: bool,
) -> Result<Duration, Box<Violation>> {
    debug_assert!(can_progress(&conditions));
    let before = testbed.apply(conditions.clone()).await;
    let recovery_time = recovery_time(&conditions);
    let fsync = slowest_fsync(&conditions);
    let is_erratic = is_erratic(&conditions);
    let mut leader = testbed.leader;
    // A member that has begun a later term ends the leader's as soon as the two are connected.
    let must_stay =
        was_settled && testbed.latest_term == leader.1 && must_stay(&before, &conditions, leader.0);
    let started = Instant::now();
    let mut settled_since = started;
    let mut longest_gap = Duration::ZERO;
    let violation = |testbed: &Testbed, check, what: String| {
        let members = testbed.describe_members();
        let detail = format!("{what}. Conditions: {conditions}. Now {members}");
        Err(Box::new(Violation::new(check, detail)))
    };
    loop {
        testbed.step().await;
        let elapsed = started.elapsed();
        let gap = testbed.last_write().max(started).elapsed();
        longest_gap = longest_gap.max(gap);
        if gap > recovery_time {
            let what = format!("no write has succeeded for {recovery_time:?}");
            return violation(testbed, "liveness-progress", what);
        }
        if testbed.leader != leader {
            if must_stay || (elapsed > recovery_time && !is_erratic) {
                let what = format!(
                    "n{} has replaced the leader n{} after {elapsed:?}",
                    testbed.leader.0, leader.0
                );
                return violation(testbed, "liveness-needless-election", what);
            }
            leader = testbed.leader;
            settled_since = Instant::now();
        }
        if gap > SETTLED_WRITE_GAP + fsync * 2 {
            settled_since = Instant::now();
        }
        if settled_since.elapsed() > SETTLED_TIME + fsync * SETTLED_FSYNCS {
            return Ok(longest_gap);
        }
        if elapsed > recovery_time * 3 {
            let what = format!("writes are still interrupted after {elapsed:?}");
            return match is_erratic {
                true => Ok(longest_gap),
                false => violation(testbed, "liveness-progress", what),
            };
        }
    }
}
