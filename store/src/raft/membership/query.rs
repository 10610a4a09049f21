//! Queries the other members for their view of the membership and their election history, and
//! encodes this member's view for them.

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use kontiki_base::ids::MemberId;
use kontiki_base::net::PeerRpc;
use kontiki_proto::store::{MemberObservations, Silent};
use openraft::async_runtime::WatchReceiver as _;
use prost::Message as _;

use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::{Peer, StoredMembership};
use crate::raft::wire;
use crate::raft::wire::admin::{AdminRequest, decode_reply};

/// How long other members have to respond to a query.
pub(crate) const PEER_QUERY_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Returns the members that have acknowledged entries to this member. Empty unless it is the
/// leader.
pub(crate) fn replicated_members(inner: &Inner) -> Vec<u64> {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics
        .replication
        .iter()
        .flatten()
        .filter(|(_, matched)| matched.is_some())
        .map(|(id, _)| *id)
        .collect()
}

/// Encodes the reply to [`AdminRequest::GetMembership`]: openraft's commit index plus one, and this
/// member's effective membership.
pub(crate) fn encode_membership_view(inner: &Inner) -> Bytes {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let mut out = BytesMut::new();
    out.put_u64(
        metrics
            .local_committed
            .as_ref()
            .map_or(0, |log_id| log_id.index() + 1),
    );
    wire::put_stored_membership(&mut out, &metrics.membership_config);
    out.freeze()
}

pub(crate) fn decode_membership_view(body: Bytes) -> Option<(u64, StoredMembership)> {
    wire::decode(body, |buf: &mut Bytes| {
        Some((wire::get_u64(buf)?, wire::get_stored_membership(buf)?))
    })
    .ok()
}

/// Sends a request to all other members, and returns the successful replies.
async fn query_other_members(
    inner: &Inner,
    timeout: Duration,
    request: &AdminRequest,
) -> Vec<(MemberId, Bytes)> {
    query_members(
        inner,
        inner.current_membership().membership().nodes(),
        timeout,
        request,
    )
    .await
}

/// Sends a request to `targets`, except this member, and returns the successful replies.
pub(crate) async fn query_members(
    inner: &Inner,
    targets: impl Iterator<Item = (&u64, &Peer)> + Send,
    timeout: Duration,
    request: &AdminRequest,
) -> Vec<(MemberId, Bytes)> {
    let calls: futures::stream::FuturesUnordered<_> = targets
        .filter(|(id, _)| **id != inner.id.get())
        .map(|(id, peer)| {
            let id = MemberId::new(*id);
            let call = inner
                .net
                .call(id, peer.address(), PeerRpc::Admin, request.encode());
            async move {
                let reply = with_timeout(&*inner.env, timeout, call).await?.ok()?;
                Some((id, decode_reply(reply).ok()?))
            }
        })
        .collect();
    calls.filter_map(std::future::ready).collect().await
}

/// Returns this member's election history and, with `all_members`, that of the others. The second
/// value lists the members that did not respond.
pub(crate) async fn observations(
    inner: &Inner,
    all_members: bool,
) -> (Vec<MemberObservations>, Vec<Silent>) {
    let mut reports = vec![inner.election_history.report()];
    if !all_members {
        return (reports, Vec::new());
    }
    let replies = query_other_members(inner, PEER_QUERY_TIMEOUT, &AdminRequest::Observations).await;
    reports.extend(
        replies
            .into_iter()
            .filter_map(|(_, body)| MemberObservations::decode(body).ok()),
    );
    let current = inner.current_membership();
    let silent = current
        .membership()
        .nodes()
        .filter(|(id, _)| reports.iter().all(|reports| reports.member_id != **id));
    let silent = silent
        .map(|(id, peer)| Silent {
            member_id: *id,
            name: peer.name.clone(),
        })
        .collect();
    (reports, silent)
}

/// Returns the other members that respond within `timeout` and are not stopping.
pub(crate) async fn responsive_peers(inner: &Inner, timeout: Duration) -> Vec<MemberId> {
    query_other_members(inner, timeout, &AdminRequest::GetMembership)
        .await
        .into_iter()
        .map(|(id, _)| id)
        .collect()
}

/// Returns whether another member responds and is not stopping.
pub(crate) async fn is_responsive(inner: &Inner, member: MemberId) -> bool {
    let stored = inner.current_membership();
    let target = stored.nodes().filter(|(id, _)| **id == member.get());
    let request = AdminRequest::GetMembership;
    let replies = query_members(inner, target, PEER_QUERY_TIMEOUT, &request).await;
    !replies.is_empty()
}

/// Returns the members that currently respond, including this one.
pub(crate) async fn reachable_members(inner: &Inner) -> Vec<MemberId> {
    let mut ids = responsive_peers(inner, PEER_QUERY_TIMEOUT).await;
    ids.push(inner.id);
    ids.sort_unstable();
    ids
}
