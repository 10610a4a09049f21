//! Holds one set of conditions until the cluster has settled, and checks how it got there.

use std::time::Duration;

use tokio::time::Instant;

use super::conditions::Conditions;
use super::expectation::{
    can_progress, fails_admission, is_erratic, is_sound, max_outage, may_need_lossy_link,
    may_time_out, must_stay, recovery_time, slowest_fsync,
};
use super::testbed::{Routing, Testbed};
use crate::check::Violation;

/// A cluster has settled when it has taken writes under one leader for this long, plus the time of
/// [`SETTLED_FSYNCS`]. That is longer than any pause between two leadership transfers for one cause.
const SETTLED_TIME: Duration = Duration::from_secs(12);
const SETTLED_FSYNCS: u32 = 4;
/// The longest pause between two writes of a settled cluster, apart from two fsyncs.
const SETTLED_WRITE_GAP: Duration = Duration::from_secs(2);
/// The same if commits cross a link that loses half of its packets.
const LOSSY_WRITE_GAP: Duration = Duration::from_secs(10);

/// The name of a check, and how it has failed.
type Failure = (&'static str, String);

/// Applies `conditions` for a fixed time, and demands nothing.
pub(super) async fn hold(testbed: &mut Testbed, conditions: Conditions, time: Duration) {
    testbed.apply(conditions).await;
    wait(testbed, time).await;
}

pub(super) async fn wait(testbed: &mut Testbed, time: Duration) {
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
    let mut phase = Phase::new(testbed, &before, conditions, was_settled);
    let fsync = slowest_fsync(&phase.conditions);
    while phase.settled_since.elapsed() <= SETTLED_TIME + fsync * SETTLED_FSYNCS {
        testbed.step().await;
        if let Err((check, what)) = phase.check(testbed) {
            let members = testbed.describe_members();
            let detail = format!("{what}. Conditions: {}. Now {members}", phase.conditions);
            return Err(Box::new(Violation::new(check, detail)));
        }
    }
    Ok(phase.longest_gap)
}

struct Phase {
    conditions: Conditions,
    started: Instant,
    /// The last change of the leader or the routing, or the last moment of failing writes.
    settled_since: Instant,
    longest_gap: Duration,
    leader: (usize, u64),
    routing: Routing,
    must_keep_leader: bool,
    /// The servers that must keep their clients.
    sound_servers: Vec<usize>,
}

impl Phase {
    fn new(testbed: &Testbed, before: &Conditions, now: Conditions, was_settled: bool) -> Self {
        let (leader, term) = testbed.leader;
        let is_sound = |server| is_sound([before, &now], testbed.witness(), leader, server);
        // A member that has begun a later term ends the leader's as soon as the two are connected.
        let must_keep_leader = was_settled
            && testbed.latest_term == term
            && must_stay(before, &now, leader)
            && (testbed.servers.is_none() || is_sound(leader));
        let servers = (0..now.machines.len()).filter(|n| must_keep_leader && is_sound(*n));
        Self {
            sound_servers: servers.collect(),
            conditions: now,
            started: Instant::now(),
            settled_since: Instant::now(),
            longest_gap: Duration::ZERO,
            leader: testbed.leader,
            routing: testbed.routing.clone(),
            must_keep_leader,
        }
    }

    fn check(&mut self, testbed: &Testbed) -> Result<(), Failure> {
        self.check_writes(testbed)?;
        self.check_leader(testbed)?;
        if testbed.servers.is_some() && !is_erratic(&self.conditions) {
            self.check_routing(testbed)?;
            self.check_clients(testbed)?;
        }
        Ok(())
    }

    /// Records that the cluster has not settled, which is a failure after `recovery_times`.
    fn unsettle(
        &mut self,
        recovery_times: u32,
        check: &'static str,
        what: &str,
    ) -> Result<(), Failure> {
        self.settled_since = Instant::now();
        let elapsed = self.started.elapsed();
        if elapsed > recovery_time(&self.conditions).saturating_mul(recovery_times) {
            return Err((check, format!("{what} after {elapsed:?}")));
        }
        Ok(())
    }

    fn check_writes(&mut self, testbed: &Testbed) -> Result<(), Failure> {
        let gap = testbed.writers.last_write().max(self.started).elapsed();
        self.longest_gap = self.longest_gap.max(gap);
        if gap > max_outage(&self.conditions) {
            let what = format!("no write has succeeded for {gap:?}");
            return Err(("liveness-progress", what));
        }
        let max_gap = match may_need_lossy_link(&self.conditions, testbed.witness(), self.leader.0)
        {
            true => LOSSY_WRITE_GAP,
            false => SETTLED_WRITE_GAP,
        };
        if gap > max_gap + slowest_fsync(&self.conditions) * 2 {
            self.unsettle(3, "liveness-progress", "writes are still interrupted")?;
        }
        Ok(())
    }

    fn check_leader(&mut self, testbed: &Testbed) -> Result<(), Failure> {
        let (previous, _) = self.leader;
        if std::mem::replace(&mut self.leader, testbed.leader) == testbed.leader {
            return Ok(());
        }
        let recovery_times = match (self.must_keep_leader, &testbed.servers) {
            (true, _) => 0,
            // A leader can lose its majority at any time, until one without a lossy link is elected.
            _ if is_erratic(&self.conditions) => 4,
            // Servers compare themselves once the store has recovered.
            (false, Some(_)) => 2,
            (false, None) => 1,
        };
        let what = format!("n{} has replaced the leader n{previous}", self.leader.0);
        self.unsettle(recovery_times, "liveness-needless-election", &what)
    }

    fn check_routing(&mut self, testbed: &Testbed) -> Result<(), Failure> {
        let now = &testbed.routing;
        if self.routing == *now {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.routing, now.clone());
        let has_lost_clients = |server: &usize| {
            (before.endpoints.contains(server) && !now.endpoints.contains(server))
                || (before.holder == Some(*server) && now.holder != before.holder)
        };
        let is_needless = self.sound_servers.iter().any(has_lost_clients);
        let what = format!("clients have moved from {before:?} to {now:?}");
        let recovery_times = if is_needless { 0 } else { 2 };
        self.unsettle(recovery_times, "liveness-needless-move", &what)
    }

    fn check_clients(&mut self, testbed: &Testbed) -> Result<(), Failure> {
        match self.client_problem(testbed) {
            Some(what) => self.unsettle(2, "liveness-clients", &what),
            None => Ok(()),
        }
    }

    /// Returns why some clients do not get through, although they could.
    fn client_problem(&self, testbed: &Testbed) -> Option<String> {
        let conditions = &self.conditions;
        let (leader, _) = testbed.leader;
        let witness = testbed.witness();
        let mut sound = (0..conditions.machines.len())
            .filter(|server| is_sound([conditions; 2], witness, leader, *server));
        if witness == Some(leader) {
            let server = sound.next()?;
            return Some(format!("the witness leads instead of n{server}"));
        }
        let can_admit = sound.any(|server| !fails_admission(conditions, server));
        // A member applies a write after its own fsync, which can wait for an earlier one.
        let max_gap = SETTLED_WRITE_GAP + slowest_fsync(conditions) * 4;
        let fails = |server: &usize| {
            let gap = testbed.writers.last_write_through(*server).elapsed();
            (gap > max_gap && !may_time_out(conditions, *server))
                || (can_admit && fails_admission(conditions, *server))
        };
        let Routing { endpoints, holder } = &testbed.routing;
        if let Some(server) = endpoints.iter().find(|server| fails(server)) {
            Some(format!(
                "writes fail through the Service's endpoint n{server}"
            ))
        } else if let Some(server) = holder.filter(fails) {
            Some(format!(
                "writes fail through the floating address on n{server}"
            ))
        } else if endpoints.is_empty() {
            Some("the Service has no endpoint".into())
        } else {
            holder
                .is_none()
                .then(|| "no server holds the floating address".into())
        }
    }
}
