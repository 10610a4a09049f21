//! Measures which voters a member can replicate to, and how fast their disks and links are.
//!
//! A leader gives way only to a member that the same test, at the same time, shows to be better.
//! Members probe only when there is such a decision to make.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerRpc, PeerStream};
use tokio::sync::oneshot;

use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::{Membership, is_quorum};
use crate::raft::wire;
use crate::raft::wire::admin::{AdminRequest, decode_reply};
use crate::raft::wire::survey::{AckLatency, View, Views, get_latency, get_views, put_latency};

/// The message of a probe. It is larger than a jumbo frame, because a link that drops large packets
/// still carries heartbeats.
static PADDING: [u8; 10_000] = [0; 10_000];

/// Shorter than the time after which the transport closes a connection that is stuck.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_400);
/// Shorter than the time for which the other member waits.
const LINK_TEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The time to wait for a member's own view.
const VIEW_TIMEOUT: Duration = Duration::from_millis(2_000);
/// A measured fsync is repeated after its own duration, within these bounds.
pub(super) const MEASUREMENT_AGE: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(4));
/// How long a probe waits for the disk.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(350);

/// Which of the latencies in a [`View`] to trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assume {
    /// A pending fsync ends now.
    Best,
    /// A pending fsync never ends.
    Worst,
}

/// Returns how long the fastest quorum in `view` needs for a commit, or `None` if there is no quorum.
pub(super) fn quorum_latency(
    membership: &Membership,
    view: &View,
    assume: Assume,
) -> Option<Duration> {
    let latency_of = |id: u64| ack_latency(view, id, assume);
    let latencies = view.keys().filter_map(|id| latency_of(*id));
    latencies
        .filter(|limit| {
            is_quorum(membership, |id| {
                latency_of(id).is_some_and(|it| it <= *limit)
            })
        })
        .min()
}

/// Returns how long one member of `view` needs to acknowledge an entry.
pub(super) fn ack_latency(view: &View, id: u64, assume: Assume) -> Option<Duration> {
    let latency = view.get(&id)?;
    (latency.is_measured || assume == Assume::Best).then_some(latency.at_least)
}

/// Returns the time in which `id` could both commit and apply an entry.
pub(super) fn write_latency(
    membership: &Membership,
    id: u64,
    view: &View,
    assume: Assume,
) -> Option<Duration> {
    let quorum = quorum_latency(membership, view, assume)?;
    Some(quorum.max(ack_latency(view, id, assume)?))
}

/// Returns the latency of this member's disk. If it is idle, writes to it first.
async fn measure_disk(inner: &Inner) -> AckLatency {
    let before = inner.fsync_meter.sample();
    let is_recent = before.pending.is_zero()
        && before
            .age
            .is_some_and(|age| age < before.last.clamp(MEASUREMENT_AGE.0, MEASUREMENT_AGE.1));
    let mut has_completed = is_recent;
    // Requests must not pile up behind a disk that hangs.
    if !is_recent && before.pending < MEASUREMENT_TIMEOUT {
        let (done, result) = oneshot::channel();
        let fsync = async {
            let done = Box::new(move |result| drop(done.send(result)));
            inner.wal.rewrite_vote(done).await;
            matches!(result.await, Ok(Ok(())))
        };
        has_completed = with_timeout(&*inner.env, MEASUREMENT_TIMEOUT, fsync).await == Some(true);
    }
    let after = inner.fsync_meter.sample();
    AckLatency {
        at_least: after.latency(),
        is_measured: (has_completed || !after.is_overdue()) && !inner.is_waiting_for_space(),
    }
}

/// Serves [`PeerRpc::Probe`].
pub(crate) async fn serve_probe(
    inner: &Inner,
    mut stream: Box<dyn PeerStream>,
) -> Result<(), NetError> {
    let message = with_timeout(&*inner.env, PROBE_TIMEOUT, stream.recv()).await;
    if matches!(message, Some(Some(Ok(message))) if message.len() == PADDING.len()) {
        let mut reply = BytesMut::new();
        put_latency(&mut reply, measure_disk(inner).await);
        stream.send(reply.freeze()).await?;
    }
    Ok(())
}

/// Opens a new connection to the peer port of `to`, and sends a large message. It is shorter than a
/// probe, so the other member does not measure its disk, and only closes the stream.
pub(crate) async fn test_link(inner: &Inner, to: MemberId) -> Result<(), NetError> {
    let address = inner.peer_address(to)?;
    let mut stream = match inner.net.open(to, &address, PeerRpc::Probe).await {
        // A refusal also shows that the port works.
        Err(NetError::Refused { .. }) => return Ok(()),
        opened => opened?,
    };
    let exchange = async {
        // A member of the last release has closed the stream already.
        if stream.send(Bytes::from_static(&PADDING[1..])).await.is_ok() {
            stream.recv().await;
        }
    };
    let arrived = with_timeout(&*inner.env, LINK_TEST_TIMEOUT, exchange).await;
    arrived.ok_or(NetError::Timeout { to })
}

/// Sends a large message to a member, on a connection of its own. Returns `None` if it does not
/// arrive.
pub(super) async fn probe(inner: &Inner, id: u64, address: &str) -> Option<AckLatency> {
    let exchange = async {
        let opening = inner.net.open(MemberId::new(id), address, PeerRpc::Probe);
        let mut stream = opening.await.ok()?;
        let sent_at = inner.now();
        let sent = stream.send(Bytes::from_static(&PADDING)).await;
        match (sent, stream.recv().await) {
            (_, Some(Err(NetError::Refused { .. }))) => None,
            (Ok(()), Some(Ok(reply))) => {
                let disk = wire::decode(reply, get_latency).ok()?;
                Some(with_link_delay(disk, inner.now().since(sent_at)))
            }
            // During an upgrade, a member of the last release closes the stream without a reply.
            _ => Some(AckLatency::default()),
        }
    };
    with_timeout(&*inner.env, PROBE_TIMEOUT, exchange).await?
}

/// Adds the part of a probe's `round_trip` that the disk does not explain, such as retransmissions.
fn with_link_delay(disk: AckLatency, round_trip: Duration) -> AckLatency {
    // The probe's fsync can wait for an earlier one.
    let measuring = (disk.at_least * 2).min(MEASUREMENT_TIMEOUT);
    AckLatency {
        at_least: disk.at_least + round_trip.saturating_sub(measuring),
        ..disk
    }
}

/// Probes the voters, until a fast quorum has answered.
pub(super) async fn own_view(inner: &Inner) -> View {
    view_without(inner, &[]).await
}

/// Like [`own_view`], without the voters `excluded`.
pub(super) async fn view_without(inner: &Inner, excluded: &[u64]) -> View {
    let stored = inner.current_membership();
    let membership = stored.membership();
    let mut voters = Vec::from_iter(membership.voter_ids());
    voters.retain(|id| !excluded.contains(id));
    let mut probes: FuturesUnordered<_> = voters
        .into_iter()
        .map(async |id| {
            if id == inner.id.get() {
                return Some((id, measure_disk(inner).await));
            }
            let address = membership.get_node(&id)?.address();
            Some((id, probe(inner, id, address).await?))
        })
        .collect();
    let mut view = View::new();
    while let Some(answer) = probes.next().await {
        view.extend(answer);
        let latency = quorum_latency(membership, &view, Assume::Worst);
        if view.contains_key(&inner.id.get())
            && latency.is_some_and(|latency| latency < inner.fsync_meter.slow_threshold())
        {
            break;
        }
    }
    view
}

/// Returns the view of the member `id`, and those that it can get of the members `others`.
pub(super) async fn request_views(inner: &Inner, id: u64, others: Vec<MemberId>) -> Views {
    let stored = inner.current_membership();
    let Some(peer) = stored.membership().get_node(&id) else {
        return Views::new();
    };
    let timeout = VIEW_TIMEOUT + PROBE_TIMEOUT * u32::from(!others.is_empty());
    let request = AdminRequest::Survey(others).encode();
    let call = inner
        .net
        .call(MemberId::new(id), peer.address(), PeerRpc::Admin, request);
    let reply = with_timeout(&*inner.env, timeout, call).await;
    let body = reply.and_then(|reply| decode_reply(reply.ok()?).ok());
    let views = body.and_then(|body| wire::decode(body, get_views).ok());
    views.unwrap_or_default()
}

/// Serves [`AdminRequest::Survey`].
pub(crate) async fn serve(inner: &Inner, others: &[MemberId]) -> Views {
    let requests = others
        .iter()
        .map(|id| request_views(inner, id.get(), Vec::new()));
    let (own, others) = futures::join!(own_view(inner), futures::future::join_all(requests));
    let mut views: Views = others.into_iter().flatten().collect();
    views.insert(inner.id.get(), own);
    views
}

/// Collects the views of the other voters, until `is_enough` holds. With `indirectly`, then asks those
/// that have answered for the views of those that have not.
pub(super) async fn other_views(
    inner: &Inner,
    indirectly: bool,
    is_enough: impl Fn(&Views) -> bool,
) -> Views {
    let mut missing = Vec::from_iter(inner.current_membership().voter_ids().map(MemberId::new));
    missing.retain(|id| *id != inner.id);
    let mut requests: FuturesUnordered<_> = missing
        .iter()
        .map(|id| request_views(inner, id.get(), Vec::new()))
        .collect();
    let mut views = Views::new();
    let mut may_ask_again = indirectly;
    while let Some(answer) = requests.next().await {
        views.extend(answer);
        if is_enough(&views) {
            break;
        }
        missing.retain(|id| !views.contains_key(&id.get()));
        if requests.is_empty() && !missing.is_empty() && std::mem::take(&mut may_ask_again) {
            let answered = views.keys();
            requests.extend(answered.map(|id| request_views(inner, *id, missing.clone())));
        }
    }
    views
}

/// Returns whether the member with the view `better` could commit much sooner than the member with
/// the view `worse`: in half the time, and by more than `margin`.
pub(super) fn commits_sooner(
    membership: &Membership,
    better: &View,
    worse: &View,
    margin: Duration,
) -> bool {
    let worse = quorum_latency(membership, worse, Assume::Best);
    quorum_latency(membership, better, Assume::Worst)
        .is_some_and(|better| worse.is_none_or(|worse| better * 2 + margin < worse))
}

/// Returns whether `successor` would commit or apply much later than `leader`, or not at all. Each
/// comes with its view.
pub(super) fn is_much_worse(
    membership: &Membership,
    successor: (u64, &View),
    leader: (u64, &View),
    margin: Duration,
) -> bool {
    let latency = write_latency(membership, successor.0, successor.1, Assume::Best);
    let leader_latency = write_latency(membership, leader.0, leader.1, Assume::Worst);
    // Faster members would win the election while such a successor saves its vote.
    let has_slow_disk = latency
        .zip(leader_latency)
        .is_some_and(|(its, leaders)| leaders * 2 + margin < its);
    has_slow_disk || commits_sooner(membership, leader.1, successor.1, margin)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn view(disks: &[(u64, u64, bool)]) -> View {
        let latency = |&(id, ms, is_measured): &(u64, u64, bool)| {
            let at_least = Duration::from_millis(ms);
            let latency = AckLatency {
                at_least,
                is_measured,
            };
            (id, latency)
        };
        disks.iter().map(latency).collect()
    }

    fn voters(configs: &[&[u64]]) -> Membership {
        let configs = configs.iter().map(|ids| BTreeSet::from_iter(ids.to_vec()));
        Membership::new_with_defaults(configs.collect(), [])
    }

    #[test]
    fn quorum_latency_is_that_of_the_slowest_disk_that_is_needed() {
        let view = view(&[(1, 5, true), (2, 400, false), (3, 900, true), (4, 1, true)]);
        let ms = |configs: &[&[u64]], assume| {
            quorum_latency(&voters(configs), &view, assume).map(|it| it.as_millis())
        };
        assert_eq!(ms(&[&[1, 2, 3]], Assume::Best), Some(400));
        assert_eq!(ms(&[&[1, 2, 3]], Assume::Worst), Some(900));
        assert_eq!(ms(&[&[1, 2, 4], &[3, 4, 5]], Assume::Best), Some(900));
        assert_eq!(ms(&[&[1, 5, 6]], Assume::Best), None);
    }

    #[test]
    fn pending_fsync_makes_nobody_better() {
        let membership = voters(&[&[1, 2, 3]]);
        let is_better = |a: &View, b: &View| commits_sooner(&membership, a, b, Duration::ZERO);
        let stalled = view(&[(1, 3_000, false), (2, 3_000, false)]);
        let just_stalled = view(&[(2, 400, false), (3, 1, true)]);
        let fast = view(&[(2, 10, true), (3, 1, true)]);
        assert!(!is_better(&just_stalled, &stalled));
        assert!(is_better(&fast, &stalled));
        assert!(is_better(&fast, &view(&[(1, 1, true)])));
        assert!(!is_better(&fast, &fast));
    }
}
