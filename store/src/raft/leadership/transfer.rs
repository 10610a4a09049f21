//! Leadership transfer: on request, before a shutdown, or because the leader is unfit to lead.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use kontiki_base::ids::{LogIndex, MemberId};
use kontiki_base::kv::KvError;
use kontiki_base::mutant;
use kontiki_proto::store::HandOver;
use openraft::async_runtime::WatchReceiver as _;

use super::survey::{self, Assume};
use crate::raft::inner::Inner;
use crate::raft::membership::query;
use crate::raft::task::with_timeout;
use crate::raft::types;
use crate::raft::wire::survey::View;

/// A witness keeps trying to hand over, and one probe can cross a lossy link by luck. It therefore
/// judges a successor by the worst of this many views.
const WITNESS_VIEWS: usize = 6;

/// Transfers leadership to `to` at a client's request, unless that would stop or stall writes.
pub(crate) async fn transfer_on_request(inner: &Inner, to: MemberId) -> Result<(), KvError> {
    let is_other_voter = to != inner.id
        && inner
            .current_membership()
            .voter_ids()
            .any(|id| id == to.get());
    if is_other_voter && let Some(obstacle) = find_obstacle(inner, to).await {
        return Err(KvError::Unavailable(format!(
            "cannot transfer leadership: member {to} {obstacle}. Choose another member"
        )));
    }
    transfer_leader(inner, to, HandOver::Asked).await
}

/// Returns why `member` must not succeed this leader. A transfer cannot be taken back.
async fn find_obstacle(inner: &Inner, member: MemberId) -> Option<&'static str> {
    match futures::join!(
        query::is_responsive(inner, member),
        is_much_worse(inner, member),
        gets_entries(inner, member)
    ) {
        (false, ..) => Some("does not respond, or is stopping"),
        (_, true, _) => Some("reaches no quorum, or depends on much slower disks"),
        // Mutant M148: leadership is transferred to a member whose log is behind.
        (.., false) => mutant!("M148", Some("has not caught up with the leader"), None),
        _ => None,
    }
}

/// Returns the index up to which `member` has this leader's log, if that is in the current term.
pub(super) fn matched_in_term(inner: &Inner, member: MemberId) -> Option<LogIndex> {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let matched = types::pos_or_zero(*metrics.replication.as_ref()?.get(&member.get())?);
    (matched.term.get() == metrics.current_term).then_some(matched.index)
}

/// Returns whether `member` catches up soon, or is behind only because its disk is slow.
async fn gets_entries(inner: &Inner, member: MemberId) -> bool {
    let committed = inner.status.borrow().committed;
    let mut metrics = inner.raft.metrics();
    let caught_up = async {
        while matched_in_term(inner, member) < Some(committed) && metrics.changed().await.is_ok() {}
    };
    let caught_up = with_timeout(&*inner.env, inner.timings.election.1, caught_up).await;
    if caught_up.is_some() {
        return true;
    }
    let address = matched_in_term(inner, member).and(inner.address_of(member));
    let probe = address
        .as_ref()
        .map(|it| survey::probe(inner, member.get(), it));
    let latency = OptionFuture::from(probe).await.flatten();
    latency.is_some_and(|it| it.is_measured && it.at_least > inner.fsync_meter.slow_threshold())
}

/// Returns whether `member` is known to commit much later than this member, or not at all.
async fn is_much_worse(inner: &Inner, member: MemberId) -> bool {
    let stored = inner.current_membership();
    let membership = stored.membership();
    let margin = inner.timings.election.0;
    // Mutant M155: a witness takes turns with a server whose quorum needs a lossy link.
    let count = match mutant!("M155", is_witness(inner, inner.id), false) {
        true => WITNESS_VIEWS,
        false => 1,
    };
    let requests = (0..count).map(|_| survey::request_views(inner, member.get(), Vec::new()));
    let answers = join_all(requests).await;
    let latency = |view: &&View| {
        survey::write_latency(membership, member.get(), view, Assume::Best).unwrap_or(Duration::MAX)
    };
    let views = answers.iter().filter_map(|views| views.get(&member.get()));
    let Some(view) = views.max_by_key(latency).filter(|it| latency(it) > margin) else {
        return false;
    };
    let own = survey::own_view(inner).await;
    survey::is_much_worse(
        membership,
        (member.get(), view),
        (inner.id.get(), &own),
        margin,
    )
}

/// Transfers leadership to `to` and waits until another member is the leader.
async fn transfer_leader(inner: &Inner, to: MemberId, reason: HandOver) -> Result<(), KvError> {
    if to == inner.id {
        return Ok(());
    }
    let voters: BTreeSet<u64> = inner.current_membership().voter_ids().collect();
    if !voters.contains(&to.get()) {
        return Err(KvError::Unavailable(format!(
            "cannot transfer leadership: member {to} is not a voter"
        )));
    }
    let term = inner.raft.metrics().borrow_watched().current_term;
    inner
        .election_history
        .record_transfer(term, to.get(), reason);
    inner
        .raft
        .trigger()
        .transfer_leader(to.get())
        .await
        .map_err(|_| KvError::Stopped)?;
    let mut metrics = inner.raft.metrics();
    let leader_changed = async {
        while metrics.borrow_watched().current_leader == Some(inner.id.get())
            || metrics.borrow_watched().current_leader.is_none()
        {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    with_timeout(&*inner.env, inner.timings.election.1 * 2, leader_changed)
        .await
        .ok_or(KvError::Timeout)
}

/// Marks this member as stopping and, if it is the leader, transfers leadership to the most
/// up-to-date member so that writes continue without delay.
///
/// This is called twice, before and after client connections are drained. A transfer that failed
/// the first time is not retried in the same term.
pub(crate) async fn prepare_shutdown(inner: &Inner) {
    let is_first_call = !inner.is_stopping.swap(true, Ordering::AcqRel);
    if is_first_call
        || inner.leader().is_some_and(|leader| {
            leader.id == inner.id && inner.election_history.transfer_reason() == HandOver::Unknown
        })
    {
        resign_leadership_to(inner, HandOver::Stopping, |_| true).await;
    }
}

/// If this member is the leader, transfers leadership to one of the voters that `is_eligible` accepts.
/// A leader that can go on keeps leading rather than hand over to a much worse one.
pub(crate) async fn resign_leadership_to(
    inner: &Inner,
    reason: HandOver,
    is_eligible: impl Fn(MemberId) -> bool,
) {
    if inner.leader().is_none_or(|leader| leader.id != inner.id) {
        return;
    }
    let voters: BTreeSet<u64> = inner.current_membership().voter_ids().collect();
    if voters.len() < 2 {
        return;
    }
    // Members that are also stopping return an error or do not respond. No member can be elected
    // without a quorum, and there is no point in a transfer to a stopping member.
    let has_quorum = |peers: &[MemberId]| {
        let responding = peers.iter().filter(|id| voters.contains(&id.get()));
        (responding.count() + 1) * 2 > voters.len()
    };
    let mut responsive = query::responsive_peers(inner, TRANSFEREE_PROBE_TIMEOUT).await;
    // A distant leader, such as a witness, needs longer.
    if !has_quorum(&responsive) && reason != HandOver::Stopping {
        responsive = query::reachable_members(inner).await;
        responsive.retain(|id| *id != inner.id);
    }
    if !has_quorum(&responsive) {
        tracing::info!("skipping leadership transfer: too many voters are unreachable or stopping");
        return;
    }
    let mut transferees: Vec<_> = {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = metrics.replication.iter().flatten();
        let others = others.filter(|(id, _)| {
            voters.contains(*id)
                && responsive.contains(&MemberId::new(**id))
                && is_eligible(MemberId::new(**id))
        });
        let others = others.map(|(id, matched)| (MemberId::new(*id), *matched));
        others
            .map(|(id, matched)| (can_lead(inner, id), matched, id))
            .collect()
    };
    transferees.sort_unstable_by(|a, b| b.cmp(a));
    for (_, _, transferee) in &transferees {
        let Some(obstacle) = find_obstacle(inner, *transferee).await else {
            return resign_to(inner, *transferee, reason).await;
        };
        tracing::info!("not transferring leadership to member {transferee}: it {obstacle}");
    }
    if let (HandOver::Stopping | HandOver::Corrupt, Some((_, _, transferee))) =
        (reason, transferees.first())
    {
        resign_to(inner, *transferee, reason).await;
    }
}

/// Transfers leadership to `successor` if this member is the leader. The successor gets the first
/// chance in the election that follows, even if this member cannot reach it.
pub(super) async fn resign_to(inner: &Inner, successor: MemberId, reason: HandOver) {
    if inner.leader().is_some_and(|leader| leader.id == inner.id)
        && let Err(error) = transfer_leader(inner, successor, reason).await
    {
        tracing::info!(
            to = %successor,
            %error,
            "leadership transfer failed; falling back to an election"
        );
    }
}

/// Returns false for a member that would pass leadership on at once, such as a witness.
pub(crate) fn can_lead(inner: &Inner, member: MemberId) -> bool {
    let handler = inner.election_history.vitals.get();
    handler.is_none_or(|handler| handler.can_lead(member))
}

pub(super) fn is_witness(inner: &Inner, member: MemberId) -> bool {
    let handler = inner.election_history.vitals.get();
    handler.is_some_and(|handler| handler.is_witness(member))
}

/// How long the leader waits for other members to respond before it picks a transferee.
const TRANSFEREE_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
