//! Membership changes on the leader.
//!
//! Only one change runs at a time. Changes that arrive meanwhile, from members that publish their
//! start or from operators, wait here instead of failing with a retryable error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_proto::convert::error::EtcdError;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;

use super::identity;
use crate::raft::consensus::Member;
use crate::raft::inner::Inner;
use crate::raft::storage::removed;
use crate::raft::types::{Membership, Peer, StoredMembership};
use crate::raft::wire::admin::to_peer;

/// How long a change waits for earlier changes. Shorter than the timeout of the RPC that requested
/// it.
const CHANGE_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before checking again whether the previous change has completed.
const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A learner can be promoted once its log reaches this percentage of the leader's. etcd uses the
/// same threshold.
const IN_SYNC_PERCENT: u64 = 90;

/// Applies a membership change after those in progress. Works only on the leader.
pub(crate) async fn change(
    inner: &Inner,
    changes: ChangeMembers<u64, Peer>,
) -> Result<(), KvError> {
    change_if(inner, changes, |_| Ok(())).await
}

/// Updates a member's attributes. Does not re-add a member that was removed while the update was
/// waiting.
pub(crate) async fn update(inner: &Inner, id: MemberId, peer: Peer) -> Result<(), KvError> {
    let changes = ChangeMembers::SetNodes(BTreeMap::from([(id.get(), peer)]));
    change_if(inner, changes, |current| {
        match current.get_node(&id.get()) {
            Some(_) => Ok(()),
            None => Err(KvError::Unavailable(
                EtcdError::MemberNotFound.text().into(),
            )),
        }
    })
    .await
}

/// Applies a change only to a membership that `check` has accepted. If another change intervenes,
/// waits for it and runs `check` again.
async fn change_if(
    inner: &Inner,
    changes: ChangeMembers<u64, Peer>,
    check: impl Fn(&Membership) -> Result<(), KvError>,
) -> Result<(), KvError> {
    let deadline = inner.now().plus(CHANGE_WAIT_TIMEOUT);
    loop {
        let current = inner.current_membership();
        if excludes(&current, inner.id) {
            // A removed leader stays leader until a quorum has its removal. Further changes are
            // left to the next leader.
            return Err(KvError::NoLeader);
        }
        // Without a quorum, the change would stay in the log, and take effect at some later time.
        if inner.is_leader_lost(inner.last_vote_term()) {
            return Err(KvError::NoLeader);
        }
        check(current.membership())?;
        let precondition = Precondition::LastMembershipLogId {
            last_membership_log_id: *current.log_id(),
        };
        match inner
            .raft
            .change_membership_if(changes.clone(), false, [precondition])
            .await
        {
            Ok(_) => return Ok(()),
            // Another change is in progress, or came between the two steps of this one. A completed
            // step is kept and is not repeated.
            Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_))
                | ClientWriteError::PreconditionFailed(_),
            )) if inner.now() < deadline => inner.env.sleep(CHANGE_RETRY_DELAY).await,
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                return Err(KvError::NoLeader);
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                return Err(KvError::LeaderChanged);
            }
            Err(RaftError::APIError(other)) => return Err(KvError::Unavailable(other.to_string())),
            Err(RaftError::Fatal(_)) => return Err(KvError::Stopped),
        }
    }
}

/// Returns whether the membership is initialized and does not list `id`.
pub(crate) fn excludes(membership: &StoredMembership, id: MemberId) -> bool {
    membership.log_id().is_some() && membership.membership().get_node(&id.get()).is_none()
}

/// Returns whether a member has replicated nearly all of the log.
fn is_caught_up(inner: &Inner, id: MemberId) -> bool {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let matched = metrics
        .replication
        .iter()
        .flatten()
        .find(|(member, _)| **member == id.get());
    let matched = matched
        .and_then(|(_, log_id)| log_id.as_ref().map(|log_id| log_id.index() + 1))
        .unwrap_or(0);
    let last = metrics.last_log_index.map_or(0, |index| index + 1);
    matched * 100 >= last * IN_SYNC_PERCENT
}

/// Promotes a learner to voter. With `require_caught_up`, fails unless the learner has nearly all
/// of the log.
pub(crate) async fn promote(
    inner: &Inner,
    id: MemberId,
    require_caught_up: bool,
) -> Result<(), KvError> {
    if require_caught_up && !is_caught_up(inner, id) {
        // Use etcd's exact message: the gRPC layer looks it up in the table of etcd errors when it
        // replies to the client.
        return Err(KvError::Unavailable(
            EtcdError::LearnerNotReady.text().into(),
        ));
    }
    change(inner, ChangeMembers::AddVoterIds([id.get()].into())).await
}

/// Returns the voters after `learner` replaces `dead`, or `None` if `dead` is no longer a voter or
/// `learner` is no longer a learner.
fn voters_after_replacement(
    membership: &Membership,
    dead: MemberId,
    learner: MemberId,
) -> Option<BTreeSet<u64>> {
    let mut voters: BTreeSet<u64> = membership.voter_ids().collect();
    let is_listed = membership.get_node(&learner.get()).is_some();
    (is_listed && voters.remove(&dead.get()) && voters.insert(learner.get())).then_some(voters)
}

/// Promotes `learner` and removes `dead` in a single change, so that the replacement happens once
/// and completely.
pub(crate) async fn replace_voter(
    inner: &Inner,
    dead: MemberId,
    learner: MemberId,
) -> Result<(), KvError> {
    if !is_caught_up(inner, learner) {
        return Err(KvError::Unavailable(
            EtcdError::LearnerNotReady.text().into(),
        ));
    }
    let current = inner.current_membership();
    if current.membership().get_joint_config().len() > 1 {
        return Err(KvError::Unavailable(
            "another membership change is in progress".into(),
        ));
    }
    let conflict = || {
        KvError::Unavailable(format!(
            "cannot replace member: {dead} is no longer a voter, or {learner} is no longer a \
             learner"
        ))
    };
    let voters =
        voters_after_replacement(current.membership(), dead, learner).ok_or_else(conflict)?;
    // `voters` is derived from the membership read above, so it must not undo a change that
    // happened since.
    let is_still_valid = |current: &Membership| {
        is_joint_change_to(current, &voters)
            || voters_after_replacement(current, dead, learner).as_ref() == Some(&voters)
    };
    change_if(
        inner,
        ChangeMembers::ReplaceAllVoters(voters.clone()),
        |current| {
            if is_still_valid(current) {
                Ok(())
            } else {
                Err(conflict())
            }
        },
    )
    .await
}

/// Returns whether the membership is a joint configuration whose target is `voters`.
fn is_joint_change_to(membership: &Membership, voters: &BTreeSet<u64>) -> bool {
    matches!(membership.get_joint_config().as_slice(), [_, .., last] if last == voters)
}

/// Completes joint-consensus changes whose leader died between the two steps.
///
/// Until such a change is completed, the cluster also needs a quorum of the old voters. A live
/// leader completes its change long before this task has seen it twice. (etcd does the same:
/// `auto_leave`.)
pub(crate) async fn finish_joint_changes(inner: Arc<Inner>) {
    let mut previous = None;
    loop {
        inner.env.sleep(inner.timings.election.1 * 2).await;
        if inner.is_stopped() {
            return;
        }
        let current = inner.current_membership();
        let joint = current.membership().get_joint_config();
        let is_leader = inner.leader().is_some_and(|leader| leader.id == inner.id);
        let unfinished = (is_leader && joint.len() > 1).then_some(*current.log_id());
        if let (Some(log_id), Some(voters)) = (unfinished, joint.last())
            && previous == Some(log_id)
        {
            tracing::warn!("completing a membership change that a leader left in joint consensus");
            let already_completed =
                || KvError::Unavailable("the membership change has already been completed".into());
            let check = |current: &Membership| {
                if is_joint_change_to(current, voters) {
                    Ok(())
                } else {
                    Err(already_completed())
                }
            };
            if let Err(error) = change_if(
                &inner,
                ChangeMembers::ReplaceAllVoters(voters.clone()),
                check,
            )
            .await
            {
                tracing::info!(%error, "failed to complete the membership change");
            }
        }
        previous = unfinished;
    }
}

/// Adds a member as a learner. A member without an ID gets one that has never been used.
pub(crate) async fn add_learner(inner: &Inner, member: &Member) -> Result<(), KvError> {
    let _guard = inner.add_member_lock.lock().await;
    // Apply all committed entries first: a new leader may not know yet which members were removed.
    let read_index = inner.read_index().await?;
    inner.wait_applied(read_index, inner.deadline()).await?;
    let current = inner.current_membership();
    let has_url_conflict = |(id, peer): (&u64, &Peer)| {
        *id != member.id.get()
            && peer
                .peer_urls
                .iter()
                .any(|url| member.peer_urls.contains(url))
    };
    if current.membership().nodes().any(has_url_conflict) {
        return Err(KvError::Unavailable(EtcdError::PeerUrlExists.text().into()));
    }
    let view = inner.engine.snapshot();
    let id = if member.id == MemberId::ZERO {
        find_unused_id(
            member,
            &inner.cluster_token,
            inner.env.now_wall().0 / 1_000,
            |id| {
                Ok(current.membership().get_node(&id.get()).is_none()
                    && !removed::contains(&*view, id)?)
            },
        )?
    } else if removed::contains(&*view, member.id)? {
        return Err(KvError::Unavailable(EtcdError::MemberExists.text().into()));
    } else {
        member.id
    };
    drop(view);
    change(
        inner,
        ChangeMembers::AddNodes(BTreeMap::from([(id.get(), to_peer(member, false))])),
    )
    .await
}

/// Returns the first unused ID, trying timestamps from `second` upwards. The IDs for two different
/// seconds are effectively independent.
fn find_unused_id(
    member: &Member,
    token: &str,
    second: i64,
    is_free: impl Fn(MemberId) -> Result<bool, KvError>,
) -> Result<MemberId, KvError> {
    let mut second = second;
    loop {
        let id = identity::added_member_id(&member.peer_urls, token, second);
        if is_free(id)? {
            return Ok(id);
        }
        second = second.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Membership;

    #[test]
    fn replacement_requires_a_voter_and_a_learner() {
        let peers: BTreeMap<u64, Peer> = [1, 2, 3, 9]
            .into_iter()
            .map(|id| (id, Peer::default()))
            .collect();
        let membership = Membership::new(vec![[1, 2, 3].into()], peers).unwrap();
        let replaced = |dead, learner| {
            super::voters_after_replacement(
                &membership,
                MemberId::new(dead),
                MemberId::new(learner),
            )
        };
        assert_eq!(replaced(3, 9), Some([1, 2, 9].into()));
        assert_eq!(replaced(9, 3), None, "the member to replace is not a voter");
        assert_eq!(replaced(3, 2), None, "the replacement is already a voter");
        assert_eq!(replaced(3, 8), None, "the replacement is not a member");
        let voters = BTreeSet::from([1, 2, 9]);
        assert!(
            !is_joint_change_to(&membership, &voters),
            "the change has not started"
        );
        let peers: BTreeMap<u64, Peer> = [1, 2, 3, 9]
            .into_iter()
            .map(|id| (id, Peer::default()))
            .collect();
        let joint = Membership::new(vec![[1, 2, 3].into(), voters.clone()], peers.clone()).unwrap();
        assert!(
            is_joint_change_to(&joint, &voters) && !is_joint_change_to(&joint, &[1, 2, 3].into())
        );
        assert!(
            !is_joint_change_to(
                &Membership::new(vec![voters.clone()], peers).unwrap(),
                &voters
            ),
            "the change has completed"
        );
    }

    #[test]
    fn find_unused_id_skips_used_ids() {
        let member = Member {
            id: MemberId::ZERO,
            name: "m".into(),
            peer_urls: vec!["http://a".into()],
            client_urls: vec![],
            learner: true,
        };
        let first = find_unused_id(&member, "t", 7, |_| Ok(true)).unwrap();
        assert_eq!(
            find_unused_id(&member, "t", 7, |id| Ok(id != first)).unwrap(),
            identity::added_member_id(&member.peer_urls, "t", 8)
        );
        assert_eq!(
            find_unused_id(&member, "t", 7, |_| Err(KvError::Stopped)),
            Err(KvError::Stopped)
        );
    }
}
