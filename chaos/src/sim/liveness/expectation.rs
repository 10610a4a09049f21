//! What a cluster must do under given conditions. This follows from the graph of links and from the
//! fsync times alone.

use std::time::Duration;

use super::conditions::{Conditions, LinkFault, Process};

/// The time to notice a fault and to find a leader, which can take several elections.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// The number of fsyncs that those elections and the first write may take in a row.
const RECOVERY_FSYNCS: u32 = 25;
/// A disk that hangs looks like a slow one for a while, so each after the first can cost an election.
const HUNG_DISK_TIME: Duration = Duration::from_secs(5);

/// A write through a follower can wait for four fsyncs, and times out after 7 s.
const TIMEOUT_FSYNC: Duration = Duration::from_secs(2);

/// A leader with a commit time of up to this has no reason to give way.
const GOOD_COMMIT_TIME: Duration = Duration::from_millis(250);

/// Returns the fsync time of a member that runs, and whose disk does not hang.
fn fsync_time(conditions: &Conditions, member: usize) -> Option<Duration> {
    let machine = conditions.machines[member];
    machine
        .fsync
        .filter(|_| machine.process == Process::Running)
}

/// Returns the fsync time of the slowest disk in the best majority that `member` has links to.
fn majority_time(
    conditions: &Conditions,
    member: usize,
    is_linked: impl Fn(usize) -> bool,
) -> Option<Duration> {
    let members = conditions.machines.len();
    let linked = (0..members).filter(|n| *n == member || is_linked(*n));
    let mut times = Vec::from_iter(linked.filter_map(|n| fsync_time(conditions, n)));
    times.sort_unstable();
    fsync_time(conditions, member).and(times.get(members / 2).copied())
}

/// Returns the most that `member` would need for a commit as the leader: the fsync time of its own
/// disk, or of its best majority. `None` if it has no majority.
fn commit_time(
    conditions: &Conditions,
    member: usize,
    is_linked: impl Fn(usize) -> bool,
) -> Option<Duration> {
    Some(fsync_time(conditions, member)?.max(majority_time(conditions, member, is_linked)?))
}

/// Returns whether two members can certainly exchange messages of any size.
fn link_works(conditions: &Conditions, a: usize, b: usize) -> bool {
    [(a, b), (b, a)].iter().all(|link| {
        let fault = conditions.links.get(link);
        matches!(fault, None | Some(LinkFault::LightLoss))
    })
}

/// Returns whether `from` may be able to replicate to `to`.
fn link_may_work(conditions: &Conditions, from: usize, to: usize) -> bool {
    use LinkFault::{Blocked, Cut, SmallPackets};
    let fault = |link| conditions.links.get(&link);
    !matches!(fault((from, to)), Some(Cut | Blocked | SmallPackets))
        && fault((to, from)) != Some(&Cut)
}

/// Returns whether some member has working links to a majority whose disks complete writes.
pub(super) fn can_progress(conditions: &Conditions) -> bool {
    best_commit_time(conditions).is_some()
}

/// Returns the commit time of the best possible leader.
pub(crate) fn best_commit_time(conditions: &Conditions) -> Option<Duration> {
    (0..conditions.machines.len())
        .filter_map(|hub| commit_time(conditions, hub, |n| link_works(conditions, hub, n)))
        .min()
}

/// Returns the longest fsync time of a running member. Any of them may take part in an election.
pub(super) fn slowest_fsync(conditions: &Conditions) -> Duration {
    let machines = conditions.machines.iter();
    let running = machines.filter(|machine| machine.process == Process::Running);
    running.filter_map(|it| it.fsync).max().unwrap_or_default()
}

/// Returns the time after which writes succeed, and the leader no longer changes.
pub(super) fn recovery_time(conditions: &Conditions) -> Duration {
    let machines = conditions.machines.iter();
    let hung = machines.filter(|it| it.process == Process::Running && it.fsync.is_none());
    let hung_disks: Duration = hung.skip(1).map(|_| HUNG_DISK_TIME).sum();
    RECOVERY_TIME + slowest_fsync(conditions) * RECOVERY_FSYNCS + hung_disks
}

/// Returns the longest time without a write. Over a link that loses half of its packets, a member can
/// win an election by luck and then commit nothing, so that the recovery begins again.
pub(super) fn max_outage(conditions: &Conditions) -> Duration {
    recovery_time(conditions) * (1 + u32::from(is_erratic(conditions)))
}

/// Returns whether links come and go, so that a leader can lose its majority at any time.
pub(super) fn is_erratic(conditions: &Conditions) -> bool {
    let mut faults = conditions.links.values();
    faults.any(|fault| *fault == LinkFault::HeavyLoss)
}

/// Returns the time that `member` would need for a commit as the leader, at the worst moment of the
/// change from `before` to `now`.
fn lasting_commit_time(before: &Conditions, now: &Conditions, member: usize) -> Option<Duration> {
    let mut worst = now.clone();
    for (machine, earlier) in worst.machines.iter_mut().zip(&before.machines) {
        let fsyncs = machine.fsync.zip(earlier.fsync);
        let was_running = earlier.process == Process::Running;
        machine.fsync = fsyncs.map(|(a, b)| a.max(b)).filter(|_| was_running);
    }
    let is_linked = |n| link_works(before, member, n) && link_works(now, member, n);
    commit_time(&worst, member, is_linked)
}

/// Returns whether no other leader would be clearly faster than `member`, at any moment of the change
/// from `before` to `now`.
pub(super) fn must_stay(before: &Conditions, now: &Conditions, member: usize) -> bool {
    let Some(own) = lasting_commit_time(before, now, member) else {
        return false;
    };
    let others = (0..now.machines.len()).filter(|other| *other != member);
    // A majority can commit without the leader's disk.
    let mut other_times =
        others.filter_map(|other| majority_time(now, other, |n| link_may_work(now, other, n)));
    own <= GOOD_COMMIT_TIME || other_times.all(|other| own <= other * 3 / 2)
}

/// Returns whether writes through `member` can outlast the request timeout, although its disk works.
pub(super) fn may_time_out(conditions: &Conditions, member: usize) -> bool {
    fsync_time(conditions, member).is_some_and(|fsync| fsync >= TIMEOUT_FSYNC)
}

/// Returns whether the webhook fails writes through `server`.
pub(super) fn fails_admission(conditions: &Conditions, server: usize) -> bool {
    conditions.needs_webhook && conditions.machines[server].misses_webhook
}

/// Returns whether `leader` may keep a quorum that needs a lossy link, because every member with
/// working links to a majority is a witness, misses the webhook, or may lack the leader's entries.
pub(super) fn may_need_lossy_link(
    conditions: &Conditions,
    witness: Option<usize>,
    leader: usize,
) -> bool {
    let mut servers = (0..conditions.machines.len()).filter(|n| witness != Some(*n));
    is_erratic(conditions)
        && servers.all(|server| {
            fails_admission(conditions, server)
                || !link_may_work(conditions, leader, server)
                || commit_time(conditions, server, |n| link_works(conditions, server, n)).is_none()
        })
}

/// Returns whether no other server would be better for clients than `server`, at any moment of the
/// change from `before` to `now`, while `leader` leads.
pub(super) fn is_sound(
    [before, now]: [&Conditions; 2],
    witness: Option<usize>,
    leader: usize,
    server: usize,
) -> bool {
    let is_sound_under = |conditions: &Conditions| {
        let mut servers = (0..conditions.machines.len()).filter(|n| witness != Some(*n));
        let all_fail = servers.all(|n| fails_admission(conditions, n));
        // The leader judges by the members that it hears.
        let members = conditions.machines.len();
        let observers = (0..members).filter(|n| {
            conditions.machines[*n].process == Process::Running
                && [leader, server]
                    .iter()
                    .all(|it| link_works(conditions, *it, *n))
        });
        let is_seen = link_works(conditions, leader, server) && observers.count() * 2 > members;
        is_seen && (all_fail || !fails_admission(conditions, server))
    };
    witness != Some(server)
        && must_stay(before, now, server)
        && is_sound_under(before)
        && is_sound_under(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_needs_one_member_with_a_working_majority() {
        let mut star = Conditions::healthy(5);
        for (a, b) in (1..5).flat_map(|a| (1..a).map(move |b| (a, b))) {
            star.set_link(a, b, LinkFault::Cut);
        }
        star.machines[1].process = Process::Paused;
        star.machines[2].fsync = None;
        assert!(can_progress(&star));
        for fault in [LinkFault::Cut, LinkFault::Blocked, LinkFault::SmallPackets] {
            let mut broken = star.clone();
            broken.links.insert((3, 0), fault);
            assert!(!can_progress(&broken), "{fault:?}");
        }
        star.machines[0].fsync = None;
        assert!(!can_progress(&star));
    }

    #[test]
    fn leader_must_stay_unless_another_is_clearly_better() {
        let healthy = Conditions::healthy(3);
        let mut slow = healthy.clone();
        for (member, must) in [(0, false), (1, true), (2, true)] {
            slow.machines[member].fsync = Some(Duration::from_millis(600));
            assert_eq!(must_stay(&healthy, &slow, 0), must, "{slow}");
        }
        let [mut left, mut right] = [healthy.clone(), healthy.clone()];
        left.set_link(0, 1, LinkFault::Cut);
        right.set_link(0, 2, LinkFault::Cut);
        assert!(must_stay(&healthy, &left, 0));
        assert!(!must_stay(&left, &right, 0), "no majority lasts");
    }
}
