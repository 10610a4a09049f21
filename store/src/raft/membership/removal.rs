//! Stops a member once a quorum confirms that it has been removed from the cluster.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::net::PeerRpc;

use super::change::excludes;
use super::query::{PEER_QUERY_TIMEOUT, decode_membership_view, query_members};
use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::{Peer, StoredMembership};
use crate::raft::wire::admin::AdminRequest;
use crate::raft::wire::decode_membership;

/// The fatal status of a member that has been removed.
pub(crate) const REMOVED_MESSAGE: &str = "this member has been removed from the cluster";

/// A member that is not the leader checks whether it has been removed once per this many election
/// timeouts.
const REMOVAL_CHECK_ROUNDS: u32 = 10;

/// Stops this member when it learns that it has been removed.
///
/// Its own log may never show the removal: the leader sends nothing more to a removed member, which
/// then only sees a silent leader. The member therefore queries the others periodically, and
/// promptly when it has no leader.
pub(crate) async fn stop_when_removed(inner: Arc<Inner>) {
    let mut rounds = 0_u32;
    let mut leaderless_rounds = 0_u32;
    loop {
        inner.env.sleep(inner.timings.election.1).await;
        if inner.is_stopped() {
            return;
        }
        let local = inner.current_membership();
        let leader = inner.leader();
        leaderless_rounds = if leader.is_some() {
            0
        } else {
            leaderless_rounds + 1
        };
        rounds = rounds.wrapping_add(1);
        let applied = decode_membership(&inner.engine.applied()).unwrap_or_default();
        let is_excluded = excludes(&applied, inner.id);
        let is_leader = leader.is_some_and(|leader| leader.id == inner.id);
        // A member that has not received any membership yet is not excluded from it, but may still
        // have been removed already.
        let should_check = is_excluded
            || leaderless_rounds == 3
            || (rounds.is_multiple_of(REMOVAL_CHECK_ROUNDS) && !is_leader);
        if should_check && is_removed(&inner, &local).await {
            break;
        }
    }
    tracing::error!(
        "{REMOVED_MESSAGE}; stopping. Its data can be deleted. To rejoin, add the member again \
         and start it with an empty data directory"
    );
    inner
        .status
        .send_modify(|status| status.fatal = Some(REMOVED_MESSAGE.into()));
    drop(inner.raft.shutdown().await);
}

/// Returns whether a request is one of those with which a member learns that it was removed.
pub(crate) fn is_removal_check(rpc: PeerRpc, body: &Bytes) -> bool {
    rpc == PeerRpc::LastVoteTerm
        || rpc == PeerRpc::Admin && *body == AdminRequest::GetMembership.encode()
}

/// A peer's ID, the number of entries that it knows to be committed, and its membership.
type MembershipView = (MemberId, (u64, StoredMembership));

/// Returns the reported membership with the highest log ID.
fn latest_membership(views: &[MembershipView]) -> Option<&StoredMembership> {
    views
        .iter()
        .map(|(_, (_, membership))| membership)
        .max_by_key(|membership| *membership.log_id())
}

/// Returns whether a quorum of the current voters agrees that this member is not in the cluster.
///
/// A single reply may be stale, because the peer may not know yet that this member was added. The
/// peers that this member knows may also have been replaced, so it also queries the members of the
/// latest reported membership.
async fn is_removed(inner: &Inner, local: &StoredMembership) -> bool {
    let decode_views = |replies: Vec<(MemberId, Bytes)>| {
        replies
            .into_iter()
            .filter_map(|(id, body)| Some((id, decode_membership_view(body)?)))
    };
    // Until its log contains a membership, this member knows only the peers in its configuration.
    let configured = inner
        .configured_peers
        .iter()
        .filter(|_| local.log_id().is_none())
        .map(|(id, peer)| (&id.0, peer));
    let known_peers = local.membership().nodes().chain(configured);
    let mut views: Vec<MembershipView> = decode_views(
        query_members(
            inner,
            known_peers,
            PEER_QUERY_TIMEOUT,
            &AdminRequest::GetMembership,
        )
        .await,
    )
    .collect();
    if let Some(latest) = latest_membership(&views).cloned() {
        let unknown = latest
            .membership()
            .nodes()
            .filter(|(id, _)| local.membership().get_node(id).is_none());
        views.extend(decode_views(
            query_members(
                inner,
                unknown,
                PEER_QUERY_TIMEOUT,
                &AdminRequest::GetMembership,
            )
            .await,
        ));
    }
    let Some(authoritative) = latest_membership(&views)
        .filter(|_| quorum_confirms_removal(inner.id, local, &views))
        .cloned()
    else {
        return false;
    };
    // Any process at a member's address answers an admin request. That may be a new member that is
    // still replaying the log, or even this member.
    let checks = authoritative
        .membership()
        .nodes()
        .map(|(id, peer)| verify_identity(inner, MemberId::new(*id), peer));
    let verified: Vec<MemberId> = futures::future::join_all(checks)
        .await
        .into_iter()
        .flatten()
        .collect();
    views.retain(|(id, _)| verified.contains(id));
    quorum_confirms_removal(inner.id, local, &views)
}

/// Returns `id` if the peer answers an RPC that no other member may answer in its place.
async fn verify_identity(inner: &Inner, id: MemberId, peer: &Peer) -> Option<MemberId> {
    let call = inner
        .net
        .call(id, peer.address(), PeerRpc::LastVoteTerm, Bytes::new());
    with_timeout(&*inner.env, PEER_QUERY_TIMEOUT, call)
        .await?
        .ok()
        .map(|_| id)
}

/// Returns whether the latest reported membership is committed, is no older than `local` and
/// excludes `me`, and a quorum of its voters also excludes `me`.
fn quorum_confirms_removal(
    me: MemberId,
    local: &StoredMembership,
    views: &[MembershipView],
) -> bool {
    let without_me =
        |membership: &StoredMembership| membership.membership().get_node(&me.get()).is_none();
    let Some(latest) = latest_membership(views) else {
        return false;
    };
    let Some(latest_id) = latest.log_id() else {
        return false;
    };
    let is_up_to_date = local
        .log_id()
        .as_ref()
        .is_none_or(|local| latest_id >= local);
    let committed = views
        .iter()
        .any(|(_, (committed, _))| *committed > latest_id.index());
    let voters: Vec<u64> = latest.voter_ids().collect();
    let agreeing = views
        .iter()
        .filter(|(id, (_, membership))| voters.contains(&id.get()) && without_me(membership))
        .count();
    without_me(latest) && is_up_to_date && committed && agreeing > voters.len() / 2
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::types::{LogId, Membership};

    fn stored(index: u64, members: &[u64]) -> StoredMembership {
        let peer = |name: u64| Peer {
            name: name.to_string(),
            peer_urls: vec![],
            client_urls: vec![],
            started: true,
        };
        let nodes: BTreeMap<u64, Peer> = members.iter().map(|id| (*id, peer(*id))).collect();
        let voters = members.iter().copied().collect();
        StoredMembership::new(
            Some(LogId::new_term_index(1, index)),
            Membership::new(vec![voters], nodes).unwrap(),
        )
    }

    #[test]
    fn removal_is_confirmed_only_by_a_quorum() {
        let me = MemberId::new(3);
        let local = stored(5, &[1, 2, 3]);
        let view = |id: u64, committed: u64, membership: StoredMembership| {
            (MemberId::new(id), (committed, membership))
        };
        let without_me = stored(9, &[1, 2]);
        assert!(quorum_confirms_removal(
            me,
            &local,
            &[
                view(1, 10, without_me.clone()),
                view(2, 10, without_me.clone())
            ]
        ));
        assert!(
            !quorum_confirms_removal(me, &local, &[view(1, 10, without_me.clone())]),
            "one of two voters is not a quorum"
        );
        assert!(
            !quorum_confirms_removal(
                me,
                &local,
                &[
                    view(1, 9, without_me.clone()),
                    view(2, 9, without_me.clone())
                ]
            ),
            "an uncommitted removal may be rolled back"
        );
        assert!(
            !quorum_confirms_removal(
                me,
                &local,
                &[
                    view(1, 10, stored(5, &[1, 2, 3])),
                    view(2, 10, without_me.clone())
                ]
            ),
            "the voters disagree"
        );
        assert!(
            !quorum_confirms_removal(me, &local, &[]),
            "no peer responds"
        );
        let old = stored(2, &[1, 2]);
        assert!(
            !quorum_confirms_removal(me, &local, &[view(1, 10, old.clone()), view(2, 10, old)]),
            "the peers have not learned yet that the member was added"
        );
        let before_add = stored(1, &[1, 2]);
        let all = stored(9, &[1, 2, 3]);
        assert!(
            !quorum_confirms_removal(
                me,
                &before_add,
                &[view(1, 10, all.clone()), view(2, 10, all)]
            ),
            "the member has not learned yet that it was added"
        );
    }
}
