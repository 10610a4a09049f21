//! Transfers leadership away from a leader that is slow, if another member is known to be faster.
//!
//! Its followers still receive heartbeats, so they would never start an election. The leader watches
//! for two symptoms, and then compares itself with the others in a survey. If no member is clearly
//! better, as when all disks are slow, it stays, however slow it is.
//!
//! - **Commits have stalled.** The leader's quorum has a disk that hangs, or a link that drops large
//!   packets or loses many. Any member with a much faster quorum is better, also a witness.
//! - **Its own disk is slow.** The followers can commit without the leader's disk, so one stall is
//!   tolerated while it holds up no write. Three slow fsyncs within 30 seconds are not.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{LogIndex, MemberId};
use kontiki_base::mutant;
use kontiki_proto::store::{Contact, HandOver, Health};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use super::survey::{self, Assume, write_latency};
use super::transfer::{self, can_lead};
use crate::raft::consensus::{RaftStatus, Role};
use crate::raft::inner::Inner;
use crate::raft::types::Membership;
use crate::raft::wire::survey::{View, Views};

/// This many slow fsyncs within [`SLOW_FSYNC_WINDOW`] are a symptom.
const SLOW_FSYNC_THRESHOLD: usize = 3;
const SLOW_FSYNC_WINDOW: Duration = Duration::from_secs(30);

/// The pause after a survey that has found no better member.
const SURVEY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));
/// How often a leader with a symptom probes its voters before it trusts a fast result.
const VIEW_ATTEMPTS: u32 = 3;

/// Minimum time between two leadership transfers that a member makes because of its own disk, while
/// writes succeed. Disks that are slow in turn must not move leadership in a circle.
const TRANSFER_COOLDOWN_PERIOD: Duration = Duration::from_secs(60);

/// How long a new leader whose commits stall waits for a successor to get its log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Symptom {
    StalledCommits,
    /// The leader's disk holds up writes, or is about to.
    StalledDisk,
    SlowDisk,
}

/// Counts the slow fsyncs within [`SLOW_FSYNC_WINDOW`].
#[derive(Debug, Default)]
struct SlowFsyncs {
    observed_at: VecDeque<MonoTime>,
    /// The meter's count at the last sample.
    total: u64,
}

impl SlowFsyncs {
    fn are_frequent(&mut self, now: MonoTime, total: u64) -> bool {
        self.observed_at.extend((self.total..total).map(|_| now));
        self.total = total;
        self.observed_at
            .retain(|at| now.since(*at) <= SLOW_FSYNC_WINDOW);
        self.observed_at.len() >= SLOW_FSYNC_THRESHOLD
    }
}

/// Measures for how long an index has not advanced, although entries are waiting.
#[derive(Debug, Default)]
struct Stall(Option<(LogIndex, MonoTime)>);

impl Stall {
    fn duration(&mut self, now: MonoTime, index: LogIndex, target: LogIndex) -> Duration {
        let unchanged = self.0.filter(|(stalled_at, _)| *stalled_at == index);
        self.0 = (index < target).then(|| unchanged.unwrap_or((index, now)));
        self.0.map_or(Duration::ZERO, |(_, since)| now.since(since))
    }
}

/// The symptoms of one term as the leader.
#[derive(Debug, Default)]
struct Detector {
    slow_fsyncs: SlowFsyncs,
    commit: Stall,
    apply: Stall,
}

impl Detector {
    fn symptom(&mut self, inner: &Inner, status: &RaftStatus) -> Option<Symptom> {
        let now = inner.now();
        let sample = inner.fsync_meter.sample();
        let slow = inner.fsync_meter.slow_threshold();
        let is_slow = self.slow_fsyncs.are_frequent(now, sample.slow_count);
        let commit_stall = self
            .commit
            .duration(now, status.committed, status.last_index);
        let apply_stall = self.apply.duration(now, status.applied, status.committed);
        let holds_up_writes = commit_stall.max(apply_stall) >= slow || inner.wal.is_backlogged();
        if commit_stall >= inner.timings.election.1 {
            Some(Symptom::StalledCommits)
        } else if inner.fsync_meter.is_hung() || (sample.pending >= slow * 2 && holds_up_writes) {
            Some(Symptom::StalledDisk)
        } else {
            (is_slow && sample.latency() > slow).then_some(Symptom::SlowDisk)
        }
    }
}

pub(crate) async fn run(inner: Arc<Inner>) {
    futures::join!(watch_symptoms(&inner), sample_health(&inner));
}

async fn watch_symptoms(inner: &Inner) {
    let mut detector = Detector::default();
    let mut backoff = SURVEY_BACKOFF;
    let mut next_survey = MonoTime::default();
    let mut cooldown_until = MonoTime::default();
    let mut followed_at = inner.now();
    while !inner.is_stopped() {
        inner.env.sleep(sample_interval(inner)).await;
        let status = inner.status.borrow().clone();
        let has_other_voters = status.members.iter().filter(|it| !it.learner).count() > 1;
        if status.role != Role::Leader || !has_other_voters {
            // Slow fsyncs under another leader do not count.
            detector = Detector::default();
            detector.slow_fsyncs.total = inner.fsync_meter.sample().slow_count;
            backoff = SURVEY_BACKOFF;
            followed_at = inner.now();
            continue;
        }
        let now = inner.now();
        if now.since(next_survey) > SLOW_FSYNC_WINDOW {
            backoff = SURVEY_BACKOFF;
        }
        // A leader without a quorum has already released its followers.
        let Some(symptom) = detector.symptom(inner, &status).filter(|symptom| {
            let may_transfer = *symptom != Symptom::SlowDisk || now >= cooldown_until;
            status.leader.is_some() && now >= next_survey && may_transfer
        }) else {
            continue;
        };
        let is_new_leader = now.since(followed_at) < CATCH_UP_TIMEOUT;
        let mut successor = find_better_member(inner, &mut detector, symptom, is_new_leader).await;
        // This symptom holds up no write, so there is time to rule out an outdated measurement.
        if successor.is_some() && symptom == Symptom::SlowDisk {
            inner.env.sleep(survey::MEASUREMENT_AGE.0).await;
            successor = find_better_member(inner, &mut detector, symptom, is_new_leader).await;
        }
        // The symptom may have ended before the others measured their disks. But the stalls on a lossy
        // link end and begin all the time, so a second survey decides.
        let status = inner.status.borrow().clone();
        if successor.is_some() && detector.symptom(inner, &status).is_none() {
            let meter = &inner.fsync_meter;
            let may_be_link = symptom == Symptom::StalledCommits
                && meter.sample().latency() <= meter.slow_threshold();
            // Mutant M134: a leader keeps a quorum that needs a lossy link.
            successor = match mutant!("M134", may_be_link, false) {
                true => find_better_member(inner, &mut detector, symptom, is_new_leader).await,
                false => None,
            };
        }
        next_survey = inner.now().plus(backoff.next_delay());
        if let Some((successor, reason)) = successor {
            tracing::warn!(%successor, ?symptom, "another member is faster; transferring leadership");
            cooldown_until = inner.now().plus(TRANSFER_COOLDOWN_PERIOD);
            transfer::resign_to(inner, successor, reason).await;
        }
    }
}

/// Returns this member's view if it shows slow writes. A probe can cross a lossy link by luck, so a
/// fast view is checked again.
async fn find_slow_view(inner: &Inner, membership: &Membership) -> Option<View> {
    for _ in 0..VIEW_ATTEMPTS {
        let view = survey::own_view(inner).await;
        let latency = write_latency(membership, inner.id.get(), &view, Assume::Best);
        if latency.is_none_or(|latency| latency >= inner.fsync_meter.slow_threshold()) {
            return Some(view);
        }
    }
    None
}

/// Returns a member that would be a clearly better leader, and the reason to give way to it.
async fn find_better_member(
    inner: &Inner,
    detector: &mut Detector,
    symptom: Symptom,
    is_new_leader: bool,
) -> Option<(MemberId, HandOver)> {
    let stored = inner.current_membership();
    let membership = stored.membership();
    let me = inner.id.get();
    let slow = inner.fsync_meter.slow_threshold();
    // Mutant M130: a slow leader gives way to any member.
    mutant!("M130", {
        let other = membership.voter_ids().find(|id| *id != me)?;
        return Some((MemberId::new(other), HandOver::StallingDisk));
    });
    let committed = inner.status.borrow().committed;
    // Commits also stall under overload, and while a follower gets a snapshot.
    let own = find_slow_view(inner, membership).await?;
    let own_latency = write_latency(membership, me, &own, Assume::Best);
    // A silent member makes the view take over a second, in which a disk can stall the commits.
    let status = inner.status.borrow().clone();
    let has_worsened = symptom == Symptom::StalledDisk
        && detector.symptom(inner, &status) == Some(Symptom::StalledCommits);
    // Mutant M162: a leader whose disk hangs needs a second survey for members that it cannot call.
    let is_stalled = symptom == Symptom::StalledCommits || mutant!("M162", has_worsened, false);
    // Mutant M131: a leader whose quorum cannot commit keeps leading.
    let has_stalled = mutant!("M131", is_stalled, false);
    let has_slow_disk = inner.fsync_meter.sample().latency() > slow;
    let can_commit = survey::quorum_latency(membership, &own, Assume::Worst).is_some();
    let best = |views: &Views| {
        let better = views.iter().filter_map(|(id, view)| {
            // A member that gets no entries from this one needs several elections to catch up, and
            // may never. That is worse than slow commits.
            if can_commit && !own.contains_key(id) {
                return None;
            }
            let member = MemberId::new(*id);
            let is_catching_up = is_new_leader
                && own.contains_key(id)
                && !inner.fsync_meter.is_hung()
                && transfer::matched_in_term(inner, member).is_none();
            if is_catching_up {
                return None;
            }
            let latency = write_latency(membership, *id, view, Assume::Worst)?;
            let can_lead = can_lead(inner, member);
            // A member that cannot lead hands leadership back, unless this one is much worse.
            let margin = match can_lead {
                true => slow / 2,
                false => inner.timings.election.0,
            };
            let is_faster = own_latency.is_some_and(|own| latency * 2 < own);
            let reason = if has_slow_disk && is_faster && can_lead {
                HandOver::StallingDisk
            } else if has_stalled
                && (is_faster || !can_commit)
                && survey::commits_sooner(membership, view, &own, margin)
            {
                own_latency.map_or(HandOver::Unreachable, |_| HandOver::StallingDisk)
            } else {
                return None;
            };
            // A member that lacks committed entries cannot win at once.
            let is_behind = transfer::matched_in_term(inner, member) < Some(committed);
            let is_worth_a_pause = !is_behind || symptom != Symptom::SlowDisk;
            is_worth_a_pause.then_some(((!can_lead, is_behind), latency, member, reason))
        });
        better.min()
    };
    // While commits stall, the best member is usually behind.
    let is_enough = |views: &Views| {
        best(views).is_some_and(|((cannot_lead, is_behind), ..)| {
            !cannot_lead && (!is_behind || has_stalled)
        })
    };
    let views = survey::other_views(inner, has_stalled, is_enough).await;
    best(&views).map(|(_, _, id, reason)| (id, reason))
}

fn sample_interval(inner: &Inner) -> Duration {
    inner.fsync_meter.slow_threshold() / 2
}

async fn sample_health(inner: &Inner) {
    let interval = sample_interval(inner);
    loop {
        let before = inner.now();
        inner.env.sleep(interval).await;
        if inner.is_stopped() {
            return;
        }
        let sample = inner.fsync_meter.sample();
        let paused = inner.now().since(before).saturating_sub(interval);
        record_health(inner, sample.slow_count, sample.pending, paused);
    }
}

/// Records the leader's disk latency and last contact with each peer, so that a later loss of
/// leadership can be explained.
fn record_health(inner: &Inner, slow_syncs: u64, stalled: Duration, paused: Duration) {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let Some(heartbeat) = &metrics.heartbeat else {
        return;
    };
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let others = heartbeat.iter().filter(|(id, _)| **id != inner.id.get());
    let contacts = others
        .map(|(id, at)| Contact {
            member_id: *id,
            ago_ms: at.as_ref().map(|at| millis(at.elapsed())),
        })
        .collect();
    inner.election_history.record_health(Health {
        slow_syncs,
        stalled_ms: millis(stalled),
        paused_ms: millis(paused),
        contacts,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    #[test]
    fn only_recent_slow_fsyncs_count() {
        let mut slow = SlowFsyncs::default();
        assert!(!slow.are_frequent(at(0), 2));
        assert!(!slow.are_frequent(at(31), 3));
        assert!(slow.are_frequent(at(32), 5));
    }

    #[test]
    fn stall_ends_when_the_index_advances_or_nothing_waits() {
        let mut stall = Stall::default();
        let mut seconds = |now, index, target| {
            let duration = stall.duration(at(now), LogIndex::new(index), LogIndex::new(target));
            duration.as_secs()
        };
        assert_eq!([seconds(0, 5, 5), seconds(9, 5, 6)], [0, 0]);
        assert_eq!([seconds(11, 5, 8), seconds(12, 6, 8)], [2, 0]);
    }
}
