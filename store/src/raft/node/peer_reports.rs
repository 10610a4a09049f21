//! Exchanges reports with all other members once per second, and acts on what they say about this
//! member: that it has been rolled back (see [`peers`](crate::raft::peers)), or that it is a copy.
//!
//! The original of a member is the process that its peers reach at the member's address. A peer
//! that gets a request from any other process asks that address before it replies, so a copy learns
//! of the original from the first reply, and stops.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{LogIndex, MemberId, Term};
use kontiki_base::net::PeerRpc;
use openraft::raft::VoteRequest;

use crate::raft::inner::Inner;
use crate::raft::membership::bootstrap::is_restored_term;
use crate::raft::membership::identity::cluster_id;
use crate::raft::peers::{RolledBackError, needs_report};
use crate::raft::task::{run_blocking, with_timeout};
use crate::raft::transport::relay::Hub;
use crate::raft::types::{self, StoredMembership, TypeConfig};
use crate::raft::wire::admin::{AdminRequest, decode_reply};
use crate::raft::wire::decode_membership;
use crate::raft::wire::report::{KnownState, Report, ReportRequest};
use crate::wal::DurableMark;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while there is no leader, because an election may be waiting for a report.
const LEADERLESS_INTERVAL: Duration = Duration::from_millis(250);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest that a silent peer delays the start of a member.
const STARTUP_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a report that another request is waiting for.
const NESTED_TIMEOUT: Duration = Duration::from_millis(250);

/// This process is a copy of a member that is running.
#[derive(Debug, thiserror::Error)]
#[error(
    "another process is already running as this member, at {address}: this data directory is a \
     copy. Delete it. To use this machine in the cluster, join it as a new member"
)]
pub(super) struct DuplicateError {
    address: String,
}

/// Asks the peers about this member before it takes part in Raft.
pub(super) async fn check_at_startup(inner: &Inner) -> Result<(), DuplicateError> {
    ask_all(inner, STARTUP_TIMEOUT).await?;
    update_marker(inner).await;
    Ok(())
}

pub(super) async fn run(inner: Arc<Inner>) {
    let error = loop {
        let has_leader = inner.status.borrow().leader.is_some();
        let interval = if has_leader {
            REPORT_INTERVAL
        } else {
            LEADERLESS_INTERVAL
        };
        inner.env.sleep(interval).await;
        if inner.is_stopped() {
            return;
        }
        if let Err(error) = ask_all(&inner, REPORT_TIMEOUT).await {
            break error;
        }
        finish_catching_up(&inner).await;
        update_marker(&inner).await;
    };
    tracing::error!("stopping this member: {error}");
    inner
        .status
        .send_modify(|status| status.fatal = Some(error.to_string()));
    drop(inner.raft.shutdown().await);
}

async fn update_marker(inner: &Inner) {
    if !inner.peers.is_marker_outdated() {
        return;
    }
    let peers = inner.peers.clone();
    let updated = run_blocking(inner.inline, move || peers.update_marker()).await;
    if let Err(error) = updated.flatten() {
        tracing::warn!(%error, "cannot record whether this member is rolled back; retrying");
    }
}

/// Returns the effective membership or, if openraft has not published it yet, the applied one.
fn membership(inner: &Inner) -> Arc<StoredMembership> {
    let current = inner.current_membership();
    if current.log_id().is_some() {
        return current;
    }
    Arc::new(decode_membership(&inner.engine.applied()).unwrap_or_default())
}

fn address_of(inner: &Inner, id: MemberId) -> Option<String> {
    let stored = membership(inner);
    let peer = stored.membership().get_node(&id.get())?;
    Some(peer.address().to_owned())
}

async fn ask_all(inner: &Inner, timeout: Duration) -> Result<(), DuplicateError> {
    let stored = membership(inner);
    let other = |id: u64| Some(MemberId::new(id)).filter(|id| *id != inner.id);
    let members = stored.membership().nodes();
    let members: Vec<_> = members.filter_map(|(id, _)| other(*id)).collect();
    let voters = stored.voter_ids().filter_map(other).collect();
    inner.peers.set_members(&members, voters);
    let calls = members.iter().map(|id| ask(inner, *id, timeout, true));
    let reports = futures::future::join_all(calls).await;
    let rivals = reports.iter().flatten();
    let Some(rival_uptime_ms) = rivals.filter_map(|r| r.requester.rival_uptime_ms).max() else {
        return Ok(());
    };
    // If two machines share the address, peers reach each of them at times. The older one stays.
    if inner.peers.was_reached() && uptime_ms(inner) > rival_uptime_ms {
        return Ok(());
    }
    // The original reports the problem, because nobody asks a process that has exited.
    call(inner, inner.id, NESTED_TIMEOUT, false).await;
    Err(DuplicateError {
        address: address_of(inner, inner.id).unwrap_or_default(),
    })
}

/// Requests a member's report. Returns `None` if that member does not answer.
async fn call(
    inner: &Inner,
    id: MemberId,
    timeout: Duration,
    verify_sender: bool,
) -> Option<Report> {
    let request = AdminRequest::Report(ReportRequest {
        from: inner.id,
        boot_id: inner.peers.boot_id,
        verify_sender,
    });
    let address = address_of(inner, id)?;
    let call = inner
        .net
        .call(id, &address, PeerRpc::Admin, request.encode());
    let reply = with_timeout(&*inner.env, timeout, call).await?.ok()?;
    decode_report(inner, id, reply)
}

fn decode_report(inner: &Inner, id: MemberId, reply: Bytes) -> Option<Report> {
    let report = Report::decode(decode_reply(reply).ok()?)?;
    // Any process at the address answers, also one of the cluster that this one was restored from.
    let is_peer = report.id == id
        && report.cluster == cluster_id(&inner.cluster_token)
        && is_restored_term(report.term.get()) == is_restored_term(inner.last_vote_term().get());
    is_peer.then_some(report)
}

/// Requests and records a peer's report, and checks it for signs of a rollback.
async fn ask(
    inner: &Inner,
    id: MemberId,
    timeout: Duration,
    verify_sender: bool,
) -> Option<Report> {
    let asked_at = inner.now();
    let report = call(inner, id, timeout, verify_sender).await?;
    record(inner, id, asked_at, report).await
}

/// Asks the voters that have never answered for their reports, through `hub`. A candidate needs the
/// report of each voter.
pub(super) async fn ask_through(inner: &Inner, hub: &Hub) {
    let request = AdminRequest::Report(ReportRequest {
        from: inner.id,
        boot_id: inner.peers.boot_id,
        verify_sender: false,
    });
    let voters = Vec::from_iter(membership(inner).voter_ids().map(MemberId::new));
    let unknown = voters
        .into_iter()
        .filter(|id| *id != inner.id && !inner.peers.has_answered(*id));
    let calls = unknown.map(async |id| {
        let asked_at = inner.now();
        let call = hub.call(&*inner.net, id, PeerRpc::Admin, request.encode());
        let reply = with_timeout(&*inner.env, REPORT_TIMEOUT, call)
            .await?
            .ok()?;
        record(inner, id, asked_at, decode_report(inner, id, reply)?).await
    });
    futures::future::join_all(calls).await;
}

async fn record(inner: &Inner, id: MemberId, asked_at: MonoTime, report: Report) -> Option<Report> {
    if report.requester.rival_uptime_ms.is_none() {
        let stored = stored_mark(&inner.wal, inner.applied.borrow().index);
        if inner.peers.shows_rollback(&report.requester, stored) {
            inner.peers.mark_rolled_back(id, asked_at);
        }
        if inner.peers.rolled_back_at().is_some() {
            // This member may have voted in that term before its rollback.
            let raised = inner.raise_term(report.term.max(report.requester.durable.term));
            with_timeout(&*inner.env, REPORT_TIMEOUT, raised)
                .await?
                .ok()?;
        }
    }
    inner.peers.record(id, asked_at, report);
    Some(report)
}

/// Returns how far this member's state reaches, whether or not it is durable yet.
pub(super) fn stored_mark(wal: &crate::wal::Wal, applied: LogIndex) -> DurableMark {
    let status = wal.status();
    DurableMark {
        term: status.vote.map_or(Term::ZERO, |vote| vote.term),
        index: status.last.index.max(applied),
    }
}

/// Ends the restrictions after a rollback once this member has every committed entry.
async fn finish_catching_up(inner: &Inner) {
    // The leader counts the lost entries as acknowledged until its next heartbeat.
    let rolled_back_at = inner.peers.rolled_back_at();
    if rolled_back_at.is_none_or(|at| inner.now().since(at) < REPORT_INTERVAL) {
        return;
    }
    let deadline = inner.now().plus(REPORT_TIMEOUT);
    if let Ok(index) = inner.fetch_read_index(deadline).await
        && inner.wait_applied(index, deadline).await.is_ok()
    {
        inner.peers.mark_caught_up(inner.now());
    }
}

/// Checks that this member may answer a vote or pre-vote request.
pub(super) async fn check_vote_request(
    inner: &Inner,
    request: &VoteRequest<TypeConfig>,
) -> Result<(), RolledBackError> {
    // The candidate may have been unreachable so far, and be the only one to know of a rollback.
    let candidate = MemberId::new(request.vote.leader_id.voted_for);
    if !inner.peers.has_answered(candidate) {
        ask(inner, candidate, NESTED_TIMEOUT, false).await;
        if needs_report(request)
            && address_of(inner, candidate).is_some()
            && inner.peers.must_wait_for(candidate, inner.now())
        {
            return Err(RolledBackError);
        }
    }
    let last = types::pos_or_zero(request.last_log_id);
    inner.peers.check_candidate(last)
}

fn uptime_ms(inner: &Inner) -> u64 {
    let uptime = inner.now().since(inner.peers.started_at);
    u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)
}

/// Answers a request for this member's report.
pub(super) async fn serve(inner: &Inner, request: ReportRequest) -> Report {
    let ReportRequest { from, boot_id, .. } = request;
    let mut rival_uptime_ms = None;
    if from != inner.id {
        inner.peers.mark_reached();
        if request.verify_sender && !inner.peers.is_known_process(from, boot_id) {
            let at_address = ask(inner, from, NESTED_TIMEOUT, false).await;
            let rival = at_address.filter(|report| report.boot_id != boot_id);
            rival_uptime_ms = rival.map(|report| report.uptime_ms);
        }
    } else if boot_id != inner.peers.boot_id {
        tracing::warn!("a copy of this member was started on another machine, and was refused");
        inner.peers.mark_copy_seen(inner.now());
    }
    let disk = *inner.disk.borrow();
    Report {
        cluster: cluster_id(&inner.cluster_token),
        id: inner.id,
        boot_id: inner.peers.boot_id,
        uptime_ms: uptime_ms(inner),
        term: inner.last_vote_term(),
        last: inner.wal.status().last,
        durable: inner.wal.durable_mark(),
        spare_bytes: disk.spare_bytes,
        is_below_reserve: disk.is_below_reserve,
        is_nearly_full: disk.is_nearly_full,
        is_blocked: disk.is_blocked,
        requester: KnownState {
            rival_uptime_ms,
            ..inner.peers.known_state(from, boot_id)
        },
    }
}
