//! Transfers leadership away from a leader that its followers cannot connect to.
//!
//! Heartbeats travel over connections that the leader opens, but proposals and reads over
//! connections that the followers open. A firewall can block the second kind alone. The followers
//! then hear their leader and never campaign, although none of their requests succeeds.
//!
//! The leader therefore asks each member to call it back. A member that cannot do so reports that it
//! has no leader, so that its clients go elsewhere. If a quorum of voters cannot, the leader transfers
//! leadership to a member that reaches a quorum, and that a quorum reaches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::mutant;
use kontiki_base::net::{NetError, PeerRpc};
use kontiki_proto::store::HandOver;

use super::survey::{self, Assume};
use super::transfer::{self, can_lead, is_witness};
use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::is_quorum;
use crate::raft::wire::survey::{View, Views};

/// The pause between two rounds of checks, in heartbeat intervals.
const PAUSE_HEARTBEATS: u32 = 5;
/// The maximum time for a call back. It must end before the leader's request times out.
const CALL_BACK_TIMEOUT: Duration = Duration::from_millis(700);
/// A member cannot reach the leader after this many consecutive failed calls.
const MAX_FAILED_CALLS: u32 = 2;
/// The pause after a search for a member that a quorum can reach.
const SURVEY_INTERVAL: Duration = Duration::from_secs(3);

/// Checks that the other members can reach this one, while it is the leader.
pub(crate) async fn run(inner: Arc<Inner>) {
    let mut failed_calls = BTreeMap::new();
    let mut next_survey = MonoTime::default();
    while !inner.is_stopped() {
        // A first failure is confirmed at once.
        if !failed_calls.values().any(|count| *count == 1) {
            let pause = inner.timings.heartbeat * PAUSE_HEARTBEATS;
            inner.env.sleep(pause).await;
        }
        if inner.leader().is_none_or(|leader| leader.id != inner.id) {
            failed_calls.clear();
            continue;
        }
        failed_calls = request_call_backs(&inner, &failed_calls).await;
        let membership = inner.current_membership();
        let is_cut_off = |id: &u64| failed_calls.get(id) >= Some(&MAX_FAILED_CALLS);
        let cut_off = membership.voter_ids().filter(is_cut_off).count();
        let is_unreachable = cut_off * 2 > membership.voter_ids().count();
        // Mutant M106: a leader whose peer port is blocked keeps leading.
        if mutant!("M106", is_unreachable, false) && inner.now() >= next_survey {
            let successor = find_reachable_member(&inner, is_cut_off).await;
            next_survey = inner.now().plus(SURVEY_INTERVAL);
            if let Some(successor) = successor {
                tracing::warn!(
                    "most members cannot connect to this member's peer port; transferring leadership"
                );
                transfer::resign_to(&inner, successor, HandOver::Unreachable).await;
            }
        }
    }
}

/// Returns a voter with a working disk, and with working links in both directions to a quorum whose
/// disks are not much slower than those of this member's quorum. Skips a witness that would hand
/// leadership straight back.
async fn find_reachable_member(
    inner: &Inner,
    is_cut_off: impl Fn(&u64) -> bool,
) -> Option<MemberId> {
    let stored = inner.current_membership();
    let membership = stored.membership();
    let own = survey::own_view(inner).await;
    let margin = inner.timings.election.0;
    let hands_back = |id: u64, view: &View| {
        is_witness(inner, MemberId::new(id))
            && !is_cut_off(&id)
            && !survey::is_much_worse(membership, (inner.id.get(), &own), (id, view), margin)
    };
    let best = |views: &Views| {
        let reachable = views.iter().filter(|(id, view)| {
            // Mutant M153: a leader that few members can call takes turns with the witness.
            let stays = mutant!("M153", !hands_back(**id, view), true);
            let reaches = |voter| views.get(&voter).is_some_and(|it| it.contains_key(*id));
            let has_working_disk = survey::ack_latency(view, **id, Assume::Worst).is_some();
            // Mutant M154: a leader that few members can call hands over to one whose disk hangs.
            mutant!("M154", has_working_disk, true)
                && stays
                && is_quorum(membership, reaches)
                && survey::quorum_latency(membership, view, Assume::Best).is_some()
                && !survey::commits_sooner(membership, &own, view, margin)
        });
        let ids = reachable.map(|(id, _)| MemberId::new(*id));
        ids.max_by_key(|id| (can_lead(inner, *id), !is_witness(inner, *id)))
    };
    let is_enough = |views: &Views| best(views).is_some_and(|id| can_lead(inner, id));
    best(&survey::other_views(inner, false, is_enough).await)
}

/// Asks all other members to call back. Returns the number of consecutive failed calls of each
/// member that reports a failure. A member that does not respond proves nothing.
async fn request_call_backs(
    inner: &Inner,
    failed_calls: &BTreeMap<u64, u32>,
) -> BTreeMap<u64, u32> {
    let membership = inner.current_membership();
    let others = membership.nodes().filter(|(id, _)| **id != inner.id.get());
    let requests = others.map(|(id, peer)| {
        let failed = failed_calls.get(id).copied().unwrap_or(0).saturating_add(1);
        let is_last_chance = failed >= MAX_FAILED_CALLS;
        let request = inner.net.call(
            MemberId::new(*id),
            peer.address(),
            PeerRpc::CallBack,
            Bytes::copy_from_slice(&[u8::from(is_last_chance)]),
        );
        let id = *id;
        async move { (request.await.ok()?.try_get_u8().ok()? == 0).then_some((id, failed)) }
    });
    let failures = futures::future::join_all(requests.collect::<Vec<_>>()).await;
    failures.into_iter().flatten().collect()
}

/// Serves [`PeerRpc::CallBack`]. The request is one byte, which is 1 if another failure means that
/// the leader is unreachable. The reply is one byte, which is 0 if the call failed.
pub(crate) async fn call_back(inner: &Inner, mut request: Bytes) -> Bytes {
    let is_last_chance = request.try_get_u8().is_ok_and(|byte| byte == 1);
    let Some(leader) = inner.leader().filter(|leader| !leader.addr.is_empty()) else {
        return Bytes::new();
    };
    let call = inner
        .net
        .call(leader.id, &leader.addr, PeerRpc::LastVoteTerm, Bytes::new());
    let reply = with_timeout(&*inner.env, CALL_BACK_TIMEOUT, call).await;
    let succeeded = matches!(reply, Some(Ok(_) | Err(NetError::Refused { .. })));
    inner.set_unreachable_leader_term((!succeeded && is_last_chance).then_some(leader.term.get()));
    Bytes::copy_from_slice(&[u8::from(succeeded)])
}
