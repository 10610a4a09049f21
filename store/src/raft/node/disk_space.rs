//! Measures this member's free disk space and, on the leader, decides what a lack of space means
//! for the cluster.
//!
//! A member below its reserve keeps replicating for as long as it can. When its disk is full, its
//! WAL or engine waits for space and the member falls behind, which stops nobody else. Only if the
//! voters that have space are no quorum does the leader raise an automatic NOSPACE alarm for each
//! of the others. Their reserves are then left for deletes and compaction.
//!
//! A voter that is down counts as having space, until the quorum depends on one that has used half
//! of its reserve: once that disk is full, not even a delete could be committed.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::{LogIndex, MemberId};
use kontiki_base::mutant;
use kontiki_base::problem::{Cause, Problem};
use kontiki_mvcc::{Alarm, AlarmKind, Command};
use kontiki_proto::store::HandOver;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::engine::space::{DiskState, SpaceLimits};
use crate::raft::consensus::{DiskSpace, RaftStatus, Role};
use crate::raft::inner::Inner;
use crate::raft::leadership::transfer;
use crate::raft::peers::REPORT_TTL;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a peer must seem to have more space than the leader before it takes over. Its report
/// can be two seconds older than the leader's own measurement, and disks often fill up together.
const TRANSFER_DELAY: Duration = Duration::from_millis(2_500);

/// Minimum time between two attempts to transfer leadership.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(5);

/// What this member knows about a member's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberDisk {
    Known {
        spare_bytes: u64,
        is_below_reserve: bool,
        is_nearly_full: bool,
        is_blocked: bool,
    },
    /// The member answers heartbeats, but has not reported recently.
    Unknown,
    Down,
}

fn disk_of(inner: &Inner, id: MemberId) -> MemberDisk {
    if id == inner.id {
        let disk = *inner.disk.borrow();
        return MemberDisk::Known {
            spare_bytes: disk.spare_bytes,
            is_below_reserve: disk.is_below_reserve,
            is_nearly_full: disk.is_nearly_full,
            is_blocked: disk.is_blocked,
        };
    }
    match inner.peers.report(id, inner.now()) {
        Some(report) => MemberDisk::Known {
            spare_bytes: report.spare_bytes,
            is_below_reserve: report.is_below_reserve,
            is_nearly_full: report.is_nearly_full,
            is_blocked: report.is_blocked,
        },
        None if answers_heartbeats(inner, id) => MemberDisk::Unknown,
        None => MemberDisk::Down,
    }
}

/// Returns false unless this member is the leader.
fn answers_heartbeats(inner: &Inner, id: MemberId) -> bool {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let mut contacts = metrics.heartbeat.iter().flatten();
    contacts.any(|(member, at)| {
        *member == id.get() && at.as_ref().is_some_and(|at| at.elapsed() < REPORT_TTL)
    })
}

/// Updates this member's disk state.
pub(super) fn measure(inner: &Inner, limits: &SpaceLimits) {
    let previous = *inner.disk.borrow();
    let free_bytes = limits.disk.free_bytes().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot determine free disk space");
        previous.free_bytes
    });
    let mut disk = previous.update(free_bytes, limits.reserve);
    let snapshot_bytes = inner.transfers.refused_bytes(inner.now());
    disk.is_blocked = inner.is_waiting_for_space() || snapshot_bytes.is_some();
    disk.wanted_bytes = disk
        .wanted_bytes
        .saturating_add(snapshot_bytes.unwrap_or(0));
    inner.disk.send_replace(disk);
    inner.wal.set_free_bytes(disk.spare_bytes);
    match (previous.is_short(), disk.is_short()) {
        (false, true) => tracing::error!(
            free = free_bytes,
            wanted = disk.wanted_bytes,
            "this member is short of disk space; free some"
        ),
        (true, false) => tracing::info!(free = free_bytes, "disk space is available again"),
        _ => {}
    }
}

pub(super) async fn run_measurements(inner: Arc<Inner>, limits: Arc<SpaceLimits>) {
    while !inner.is_stopped() {
        inner.env.sleep(CHECK_INTERVAL).await;
        measure(&inner, &limits);
    }
}

/// Acts on each measurement. This is a task of its own, because a proposal waits for as long as the
/// disk is full.
pub(super) async fn run_decisions(inner: Arc<Inner>) {
    let mut measurements = inner.disk.subscribe();
    let mut next_transfer = inner.now().plus(CHECK_INTERVAL + TRANSFER_DELAY);
    let mut committed_earlier = LogIndex::ZERO;
    while measurements.changed().await.is_ok() && !inner.is_stopped() {
        let status = inner.status.borrow().clone();
        let transferees = transferees(&inner, &status, committed_earlier);
        committed_earlier = status.committed;
        if transferees.is_empty() {
            // The delay counts from the next check, which is the first that can find a transferee.
            next_transfer = next_transfer.max(inner.now().plus(CHECK_INTERVAL + TRANSFER_DELAY));
        } else if inner.now() >= next_transfer {
            tracing::warn!("this member is short of disk space; transferring leadership");
            let is_eligible = |id| transferees.contains(&id);
            transfer::resign_leadership_to(&inner, HandOver::StallingDisk, is_eligible).await;
            next_transfer = inner.now().plus(TRANSFER_COOLDOWN);
            continue;
        }
        let commands = alarm_commands(&inner, &status);
        // This fails without a quorum. The next check tries again.
        if !commands.is_empty()
            && let Err(error) = inner.propose(commands, None).await
        {
            tracing::debug!(%error, "cannot update the NOSPACE alarms; retrying");
        }
    }
}

/// If this member leads and is short of space, returns the voters that have space and have
/// replicated the log up to `index`.
fn transferees(inner: &Inner, status: &RaftStatus, index: LogIndex) -> Vec<MemberId> {
    if status.role != Role::Leader || !inner.disk.borrow().is_short() {
        return Vec::new();
    }
    let has_space = |id: &MemberId| match disk_of(inner, *id) {
        MemberDisk::Known {
            is_below_reserve,
            is_blocked,
            ..
        } => !is_below_reserve && !is_blocked,
        MemberDisk::Unknown | MemberDisk::Down => false,
    };
    let is_current = |id: &MemberId| {
        let mut matched = status.matched.iter();
        matched.any(|(member, matched)| member == id && *matched >= index)
    };
    let voters = status.members.iter().filter(|member| !member.learner);
    let voters = voters.map(|member| member.id);
    let voters = voters.filter(|id| transfer::can_lead(inner, *id));
    voters.filter(has_space).filter(is_current).collect()
}

const fn nospace_alarm(member: MemberId) -> Alarm {
    Alarm {
        kind: AlarmKind::NoSpace,
        member,
        automatic: true,
    }
}

fn alarm_commands(inner: &Inner, status: &RaftStatus) -> Vec<Command> {
    if status.role != Role::Leader {
        return Vec::new();
    }
    let alarms = inner.alarms.borrow().clone();
    let members = status.members.iter();
    let disks: Vec<_> = members
        .map(|member| (member.id, !member.learner, disk_of(inner, member.id)))
        .collect();
    let mut changes = alarm_changes(&disks, &alarms);
    // Peers that have not answered since this process started may still be short of space.
    let is_unknown = |disk| matches!(disk, MemberDisk::Unknown | MemberDisk::Down);
    let knows_peers = disks.iter().all(|(.., disk)| !is_unknown(*disk))
        || inner.now().since(inner.peers.started_at) >= REPORT_TTL;
    changes.retain(|(raise, _)| *raise || knows_peers);
    let command = |(raise, alarm)| Command::Alarm { raise, alarm };
    changes.into_iter().map(command).collect()
}

/// Returns the automatic NOSPACE alarms to raise (`true`) or clear (`false`). `members` has each
/// member's ID, whether it votes, and its disk.
fn alarm_changes(members: &[(MemberId, bool, MemberDisk)], alarms: &[Alarm]) -> Vec<(bool, Alarm)> {
    let is_short = |disk: MemberDisk| match disk {
        MemberDisk::Known {
            is_below_reserve, ..
        } => is_below_reserve,
        MemberDisk::Unknown | MemberDisk::Down => false,
    };
    let voters = members.iter().filter(|(_, is_voter, _)| *is_voter);
    let is_quorum = |count: usize| count * 2 > voters.clone().count();
    let with_space = voters.clone().filter(|(.., disk)| !is_short(*disk));
    let can_keep_writing = voters.clone().filter(|(.., disk)| {
        !matches!(
            disk,
            MemberDisk::Down
                | MemberDisk::Known {
                    is_nearly_full: true,
                    ..
                }
        )
    });
    let can_write_now = voters.clone().filter(|(.., disk)| {
        !matches!(
            disk,
            MemberDisk::Down
                | MemberDisk::Known {
                    is_blocked: true,
                    ..
                }
        )
    });
    // An alarm that cannot be committed now would only prolong the outage.
    let is_about_to_lose_quorum =
        is_quorum(can_write_now.count()) && !is_quorum(can_keep_writing.count());
    let must_stop_writes = !is_quorum(with_space.count()) || is_about_to_lose_quorum;
    let change = |&(id, is_voter, disk): &(MemberId, bool, MemberDisk)| {
        // Mutant M111: one member that is short of space stops all writes.
        let raise = mutant!("M111", must_stop_writes, true) && is_voter && is_short(disk);
        let mut alarms = alarms.iter();
        let active = alarms.find(|alarm| (alarm.kind, alarm.member) == (AlarmKind::NoSpace, id));
        let is_due = active.map_or(raise, |active| active.automatic && !raise);
        is_due.then_some((raise, nospace_alarm(id)))
    };
    members.iter().filter_map(change).collect()
}

/// Summarizes the latest measurements of all members.
pub(super) fn summary(inner: &Inner) -> DiskSpace {
    let stored = inner.current_membership();
    let spare = |id: u64| match disk_of(inner, MemberId::new(id)) {
        MemberDisk::Known { spare_bytes, .. } => spare_bytes,
        MemberDisk::Unknown | MemberDisk::Down => u64::MAX,
    };
    let mut voters: Vec<u64> = stored.voter_ids().map(spare).collect();
    voters.sort_unstable_by(|a, b| b.cmp(a));
    let members = stored.membership().nodes();
    let least_spare_bytes = members.map(|(id, _)| spare(*id)).min();
    DiskSpace {
        is_short: inner.disk.borrow().is_short(),
        quorum_spare_bytes: voters.get(voters.len() / 2).copied().unwrap_or(u64::MAX),
        least_spare_bytes: least_spare_bytes.unwrap_or(u64::MAX),
    }
}

pub(super) fn problem(inner: &Inner) -> Option<Problem> {
    let disk: DiskState = *inner.disk.borrow();
    if !disk.is_short() {
        return None;
    }
    let consequence = if inner.alarms.borrow().contains(&nospace_alarm(inner.id)) {
        "the cluster accepts only deletes"
    } else if disk.is_blocked {
        "it cannot store new writes"
    } else {
        "it falls behind when the disk is full"
    };
    Some(Problem::new(
        Cause::DiskFull,
        format!(
            "has only {} MiB of free disk space: {consequence}",
            disk.free_bytes >> 20
        ),
        format!(
            "make at least {} MiB available in its data directory; it then recovers by itself",
            disk.wanted_bytes.div_ceil(1 << 20)
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the changes for voters that are given as one letter each: has space (`o`), short
    /// (`s`), nearly full (`n`), blocked (`b`), down (`d`) or unknown (`u`). `l` is a learner that
    /// is short.
    fn changes(members: &str, alarms: &[Alarm]) -> Vec<(bool, u64)> {
        let member = |(id, letter)| {
            let disk = match letter {
                'd' => MemberDisk::Down,
                'u' => MemberDisk::Unknown,
                _ => MemberDisk::Known {
                    spare_bytes: 0,
                    is_below_reserve: letter != 'o',
                    is_nearly_full: matches!(letter, 'n' | 'b'),
                    is_blocked: letter == 'b',
                },
            };
            (MemberId::new(id), letter != 'l', disk)
        };
        let members: Vec<_> = (1..).zip(members.chars()).map(member).collect();
        let changes = alarm_changes(&members, alarms).into_iter();
        changes
            .map(|(raise, alarm)| (raise, alarm.member.get()))
            .collect()
    }

    #[test]
    fn writes_stop_only_if_the_voters_with_space_are_no_quorum() {
        assert_eq!(changes("s", &[]), [(true, 1)]);
        assert_eq!(changes("os", &[]), [(true, 2)]);
        assert_eq!(changes("oss", &[]), [(true, 2), (true, 3)]);
        assert_eq!(changes("ond", &[]), [(true, 2)]);
        for members in ["oos", "oon", "osd", "onu", "obd", "ol", "oosll", "oooss"] {
            assert_eq!(changes(members, &[]), [], "{members}");
        }
    }

    #[test]
    fn leader_clears_only_automatic_alarms() {
        let alarm = nospace_alarm(MemberId::new(3));
        for members in ["oos", "ood", "ooo"] {
            assert_eq!(changes(members, &[alarm]), [(false, 3)], "{members}");
        }
        let manual = Alarm {
            automatic: false,
            ..alarm
        };
        assert_eq!(changes("ooo", &[manual]), []);
    }
}
