//! What this member knows about its peers from their reports, and what that says about its own
//! data.
//!
//! Raft assumes that a member never forgets a vote or an entry that it has acknowledged. A member
//! that starts from an older copy of its data, such as a VM snapshot, breaks that assumption, and
//! cannot tell by itself. So each member remembers how far its peers' durable state has reached,
//! and tells them. It remembers this only in memory: if all members are restored together, they
//! are a consistent cluster again.
//!
//! A member that has been rolled back could help to elect a leader that lacks a committed entry.
//! Until it has caught up, it supports a candidate, including itself, only if all other voters have
//! reported their logs and the candidate's is at least as recent as each of them. A marker file keeps
//! that restriction across restarts.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::{LogPos, MemberId};
use kontiki_base::problem::{Cause, Problem};
use openraft::raft::VoteRequest;
use parking_lot::{Mutex, MutexGuard};

use super::types::{self, TypeConfig};
use super::wire::report::{KnownState, Report};
use crate::wal::DurableMark;
use crate::wal::disk::sync_dir;

/// A peer that has not answered for this long counts as down.
pub(crate) const REPORT_TTL: Duration = Duration::from_secs(4);

/// How long a problem stays visible after its cause has gone. A rollback is often repaired within a
/// second, and the operator should still learn of it.
const PROBLEM_LINGER: Duration = Duration::from_secs(15);

/// How long a candidate's requests are refused while it has not answered one for its report. They
/// are accepted afterwards, because this member's log may have an outdated address for it.
const UNCHECKED_CANDIDATE_TIMEOUT: Duration = Duration::from_secs(3);

/// This member has been rolled back, or may have been, and cannot tell whether the candidate has
/// every committed entry.
#[derive(Debug, thiserror::Error)]
#[error("this member does not vote until it knows that its log is complete")]
pub(crate) struct RolledBackError;

/// Returns whether a vote must wait until the other side has reported. A new cluster has nothing to
/// lose, and in a leadership transfer, the leader's heartbeats would have shown a rollback.
pub(crate) fn needs_report(request: &VoteRequest<TypeConfig>) -> bool {
    !request.leadership_transfer && request.last_log_id.is_some_and(|last| last.index > 0)
}

struct PeerRecord {
    report: Report,
    asked_at: MonoTime,
    durable: DurableMark,
    /// The value of `durable` when the process that sent `report` first answered.
    durable_before_boot: DurableMark,
}

#[derive(Default)]
struct State {
    records: BTreeMap<MemberId, PeerRecord>,
    other_voters: Vec<MemberId>,
    /// When each peer that has not answered first asked for a vote.
    unchecked_since: BTreeMap<MemberId, MonoTime>,
    has_marker: bool,
    /// This member's state when its process started. `None` after a rollback has been repaired.
    stored_at_boot: Option<DurableMark>,
    /// When a rollback was detected. `None` once this member has caught up.
    rolled_back_at: Option<MonoTime>,
    caught_up_at: Option<MonoTime>,
    copy_seen_at: Option<MonoTime>,
    /// Whether a peer has reached this process at the member's address.
    was_reached: bool,
}

pub(crate) struct Peers {
    /// A random number that identifies this process.
    pub(crate) boot_id: u64,
    pub(crate) started_at: MonoTime,
    /// The file that exists while this member is rolled back, if it has a data directory.
    marker: Option<PathBuf>,
    state: Mutex<State>,
}

impl Peers {
    pub(crate) fn new(
        boot_id: u64,
        started_at: MonoTime,
        stored: DurableMark,
        marker: Option<PathBuf>,
    ) -> Self {
        let has_marker = marker.as_ref().is_some_and(|path| path.exists());
        if has_marker {
            tracing::warn!(
                "this member has not yet caught up after it ran from an older copy of its data"
            );
        }
        Self {
            boot_id,
            started_at,
            marker,
            state: Mutex::new(State {
                has_marker,
                rolled_back_at: has_marker.then_some(started_at),
                stored_at_boot: Some(stored),
                ..State::default()
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Sets the other members and the voters among them, and drops the records of removed members.
    pub(crate) fn set_members(&self, members: &[MemberId], voters: Vec<MemberId>) {
        let mut state = self.lock();
        state.records.retain(|id, _| members.contains(id));
        state.unchecked_since.retain(|id, _| members.contains(id));
        state.other_voters = voters;
    }

    /// Records the answer to a request that was sent at `asked_at`, unless a later request has
    /// already been answered.
    pub(crate) fn record(&self, id: MemberId, asked_at: MonoTime, report: Report) {
        let mut state = self.lock();
        let record = state.records.entry(id).or_insert(PeerRecord {
            report,
            asked_at,
            durable: DurableMark::default(),
            durable_before_boot: DurableMark::default(),
        });
        if asked_at < record.asked_at {
            return;
        }
        if record.report.boot_id != report.boot_id {
            record.durable_before_boot = record.durable;
        }
        record.report = report;
        record.asked_at = asked_at;
        record.durable = record.durable.join(report.durable);
    }

    /// Returns a peer's latest report, or `None` if the peer counts as down.
    pub(crate) fn report(&self, id: MemberId, now: MonoTime) -> Option<Report> {
        let state = self.lock();
        let record = state.records.get(&id)?;
        (now.since(record.asked_at) < REPORT_TTL).then_some(record.report)
    }

    pub(crate) fn has_answered(&self, id: MemberId) -> bool {
        self.lock().records.contains_key(&id)
    }

    /// Returns whether a vote for a member must wait for its report, which may show a rollback.
    pub(crate) fn must_wait_for(&self, candidate: MemberId, now: MonoTime) -> bool {
        let mut state = self.lock();
        if state.records.contains_key(&candidate) {
            return false;
        }
        let since = *state.unchecked_since.entry(candidate).or_insert(now);
        now.since(since) < UNCHECKED_CANDIDATE_TIMEOUT
    }

    /// Returns whether the process `boot_id` was the last to answer at the member's address.
    pub(crate) fn is_known_process(&self, id: MemberId, boot_id: u64) -> bool {
        let state = self.lock();
        let record = state.records.get(&id);
        record.is_some_and(|record| record.report.boot_id == boot_id)
    }

    /// Returns what to tell the process `boot_id` of a member about that member's past.
    pub(crate) fn known_state(&self, id: MemberId, boot_id: u64) -> KnownState {
        let state = self.lock();
        let Some(record) = state.records.get(&id) else {
            return KnownState::default();
        };
        KnownState {
            durable: record.durable,
            durable_before_boot: if record.report.boot_id == boot_id {
                record.durable_before_boot
            } else {
                record.durable
            },
            rival_uptime_ms: None,
        }
    }

    /// Returns whether a peer has seen more of this member than it has `stored` now, or than it had
    /// when it started.
    pub(crate) fn shows_rollback(&self, known: &KnownState, stored: DurableMark) -> bool {
        let at_boot = self.lock().stored_at_boot;
        !stored.contains(known.durable)
            || at_boot.is_some_and(|at_boot| !at_boot.contains(known.durable_before_boot))
    }

    /// Records that the member `witness` has seen state that this member no longer has.
    pub(crate) fn mark_rolled_back(&self, witness: MemberId, now: MonoTime) {
        // Mutant M113: a member does not notice that it runs from an older copy of its data.
        kontiki_base::mutant!("M113", return);
        let mut state = self.lock();
        if state.rolled_back_at.is_none() {
            state.rolled_back_at = Some(now);
            tracing::error!(
                seen_by = %witness,
                "this member is running from an older copy of its data, or its disk has lost \
                 writes; it catches up from the leader before it votes again"
            );
        }
    }

    pub(crate) fn rolled_back_at(&self) -> Option<MonoTime> {
        self.lock().rolled_back_at
    }

    pub(crate) fn mark_caught_up(&self, now: MonoTime) {
        let mut state = self.lock();
        state.rolled_back_at = None;
        state.stored_at_boot = None;
        state.caught_up_at = Some(now);
        tracing::info!("this member has recovered the entries that it had lost, and votes again");
    }

    pub(crate) fn is_marker_outdated(&self) -> bool {
        let state = self.lock();
        self.marker.is_some() && state.has_marker != state.rolled_back_at.is_some()
    }

    /// Creates or removes the marker file. Blocks.
    pub(crate) fn update_marker(&self) -> io::Result<()> {
        let Some(path) = &self.marker else {
            return Ok(());
        };
        let is_rolled_back = self.rolled_back_at().is_some();
        if is_rolled_back {
            std::fs::write(path, b"")?;
        } else if path.exists() {
            std::fs::remove_file(path)?;
        }
        if let Some(dir) = path.parent() {
            sync_dir(dir)?;
        }
        self.lock().has_marker = is_rolled_back;
        Ok(())
    }

    /// Checks that this member may send `request` to the voter `to`. A candidate votes for itself.
    pub(crate) fn check_candidacy(
        &self,
        to: MemberId,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(), RolledBackError> {
        if needs_report(request) && !self.has_answered(to) {
            return Err(RolledBackError);
        }
        self.check_candidate(types::pos_or_zero(request.last_log_id))
    }

    /// Checks that this member may vote for a candidate whose log ends at `last`.
    pub(crate) fn check_candidate(&self, last: LogPos) -> Result<(), RolledBackError> {
        let state = self.lock();
        let Some(rolled_back_at) = state.rolled_back_at else {
            return Ok(());
        };
        let is_covered = |id: &MemberId| {
            state.records.get(id).is_some_and(|record| {
                record.asked_at > rolled_back_at && record.report.last <= last
            })
        };
        if state.other_voters.iter().all(is_covered) {
            Ok(())
        } else {
            Err(RolledBackError)
        }
    }

    pub(crate) fn mark_reached(&self) {
        self.lock().was_reached = true;
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.lock().was_reached
    }

    pub(crate) fn mark_copy_seen(&self, now: MonoTime) {
        self.lock().copy_seen_at = Some(now);
    }

    pub(crate) fn problems(&self, now: MonoTime) -> Vec<Problem> {
        let state = self.lock();
        let is_recent = |at: Option<MonoTime>| at.is_some_and(|at| now.since(at) < PROBLEM_LINGER);
        let mut problems = Vec::new();
        if state.rolled_back_at.is_some() {
            problems.push(Problem::new(
                Cause::RolledBack,
                "runs from an older copy of its data, and does not vote until it has caught up",
                "start the other servers, so that it can catch up from a leader",
            ));
        } else if is_recent(state.caught_up_at) {
            problems.push(Problem::new(
                Cause::RolledBack,
                "was running from an older copy of its data, and has caught up",
                "if nobody restored a snapshot of this machine, check whether its disk loses writes",
            ));
        }
        if is_recent(state.copy_seen_at) {
            problems.push(Problem::new(
                Cause::DuplicateMember,
                "has a copy that was started on another machine, and was refused",
                "stop the service on the cloned machine, and delete its data directory",
            ));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollback_is_remembered_across_restarts_until_it_is_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let now = MonoTime::default();
        let start = || {
            Peers::new(
                1,
                now,
                DurableMark::default(),
                Some(dir.path().join("marker")),
            )
        };
        let peers = start();
        peers.mark_rolled_back(MemberId::new(2), now);
        assert!(peers.is_marker_outdated());
        peers.update_marker().unwrap();
        let peers = start();
        assert!(peers.rolled_back_at().is_some() && !peers.is_marker_outdated());
        peers.mark_caught_up(now);
        peers.update_marker().unwrap();
        assert!(start().rolled_back_at().is_none());
    }
}
