//! Handles incoming Raft RPCs and streams from other members.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use kontiki_base::BoxFuture;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerHandler, PeerReceiver, PeerRpc, PeerStream, Refusal};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse,
};

use super::{admin, peer_reports};
use crate::raft::corruption::rebuild;
use crate::raft::inner::Inner;
use crate::raft::leadership::{failover, pre_vote, reachability, survey};
use crate::raft::membership::{bootstrap, vitals};
use crate::raft::peers::RolledBackError;
use crate::raft::requests::propose::SubmitResult;
use crate::raft::storage::{log_store, removed};
use crate::raft::task::with_timeout;
use crate::raft::transport::network::Network;
use crate::raft::transport::snapshot::{self, SnapshotOffer, TransferError};
use crate::raft::types::{LogId, Proposal, SnapshotData, TypeConfig};
use crate::raft::wire::admin::AdminRequest;
use crate::raft::{types, wire};

/// Delay before a member with a full disk refuses an append stream. The leader retries at once.
const DISK_FULL_REFUSAL_DELAY: Duration = Duration::from_millis(250);
/// Longer than the timeouts of votes and heartbeats, so their senders no longer wait.
const DISK_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct RaftPeerHandler {
    inner: Arc<Inner>,
    network: Network,
}

impl RaftPeerHandler {
    pub(crate) fn new(inner: Arc<Inner>, network: Network) -> Self {
        Self { inner, network }
    }
}

/// The reason why an RPC from another member is refused.
#[derive(Debug, thiserror::Error)]
enum RpcError {
    #[error(transparent)]
    Decode(#[from] wire::DecodeError),
    #[error(transparent)]
    ShortMessage(#[from] bytes::TryGetError),
    #[error("cannot decode admin request from peer")]
    MalformedAdminRequest,
    #[error("malformed proposal: missing or invalid header")]
    MalformedProposal,
    #[error("cannot decode the vitals of a peer: {0}")]
    MalformedVitals(#[from] prost::DecodeError),
    #[error("{0:?} must be sent as a stream")]
    NotUnary(PeerRpc),
    #[error("{0:?} is not a streaming RPC")]
    NotStreaming(PeerRpc),
    #[error(transparent)]
    Sender(#[from] removed::SenderError),
    #[error(transparent)]
    PartialRestore(#[from] bootstrap::PartialRestoreError),
    #[error(transparent)]
    RolledBack(#[from] RolledBackError),
    /// Raft would not answer until there is space, and the requests would pile up meanwhile.
    #[error("this member's disk is full")]
    DiskFull,
    #[error("another snapshot is already being received")]
    SnapshotInProgress,
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Rebuild(#[from] rebuild::RebuildError),
    /// Fast failover recognizes a stopped leader by the text of [`KvError::Stopped`].
    #[error(transparent)]
    Consensus(#[from] KvError),
    #[error("raft has stopped")]
    RaftStopped,
    /// One of openraft's errors, whose types differ from call to call.
    #[error(transparent)]
    Raft(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Net(#[from] NetError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl RpcError {
    fn raft(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Raft(Box::new(error))
    }
}

/// The peer transport sends an error to the caller as text.
impl PeerHandler for RaftPeerHandler {
    fn handle(&self, rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            let result = handle_call(&inner, rpc, body).await;
            result.map_err(|error| Refusal(error.to_string()))
        })
    }

    fn is_member(&self, to: MemberId) -> bool {
        self.inner.id == to
    }

    fn serve(
        &self,
        rpc: PeerRpc,
        stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>> {
        let inner = self.inner.clone();
        let network = self.network.clone();
        Box::pin(async move {
            let result = serve_stream(&inner, &network, rpc, stream).await;
            result.map_err(|error| Refusal(error.to_string()))
        })
    }
}

async fn handle_call(inner: &Arc<Inner>, rpc: PeerRpc, body: Bytes) -> Result<Bytes, RpcError> {
    if inner.is_stopped() {
        return Err(KvError::Stopped.into());
    }
    match rpc {
        PeerRpc::Vote | PeerRpc::PreVote if inner.wal.is_waiting_for_space() => {
            Err(RpcError::DiskFull)
        }
        // A leader must not count this member towards its quorum.
        PeerRpc::Append | PeerRpc::Heartbeat | PeerRpc::LastVoteTerm
            if inner.is_waiting_for_space() =>
        {
            Err(RpcError::DiskFull)
        }
        PeerRpc::Vote | PeerRpc::PreVote => {
            let request = wire::decode(body, wire::get_vote_request)?;
            removed::check_not_removed(&*inner.engine, request.vote.leader_id.voted_for)?;
            bootstrap::check_term(&inner.wal, request.vote.leader_id.term)?;
            peer_reports::check_vote_request(inner, &request).await?;
            let response = match rpc {
                PeerRpc::Vote => wait_for_disk(inner, vote(inner, &request)).await?,
                _ => pre_vote::answer(inner, &request),
            };
            Ok(wire::encode_vote_response(&response))
        }
        PeerRpc::Append | PeerRpc::Heartbeat => {
            let request = wire::decode(body, wire::get_append_request)?;
            bootstrap::check_leader_term(inner, request.vote.leader_id.term).await?;
            inner
                .election_history
                .record_leader_contact(request.vote.leader_id.term);
            inner.lease.renew(request.vote.leader_id.term, inner.now());
            let leader = MemberId::new(request.vote.leader_id.voted_for);
            let result = wait_for_disk(inner, append_one(inner, request)).await?;
            // A heartbeat names the last entry that this member has acknowledged.
            if rpc == PeerRpc::Heartbeat && matches!(result, Err(StreamAppendError::Conflict(_))) {
                inner.peers.mark_rolled_back(leader, inner.now());
            }
            if result.is_ok() {
                inner.set_lost_leader_term(None);
            }
            Ok(wire::encode_append_result(&result))
        }
        PeerRpc::TransferLeader => {
            let (request, reason) = wire::decode(body, wire::get_transfer_request)?;
            let term = request.from_leader().leader_id.term;
            inner
                .lease
                .pass_to(term, *request.to_node_id(), inner.now());
            if *request.to_node_id() == inner.id.get() {
                inner
                    .election_history
                    .record_transfer_request(request.from_leader().leader_id.voted_for, reason);
            }
            inner
                .raft
                .handle_transfer_leader(request)
                .await
                .map_err(RpcError::raft)?
                .map_err(RpcError::raft)?;
            Ok(Bytes::new())
        }
        PeerRpc::ReadIndex => {
            let index = inner.read_index().await?;
            Ok(Bytes::copy_from_slice(&index.get().to_be_bytes()))
        }
        PeerRpc::LastVoteTerm => Ok(Bytes::copy_from_slice(
            &inner.last_vote_term().get().to_be_bytes(),
        )),
        PeerRpc::Propose => propose(inner, body).await,
        PeerRpc::Admin => {
            let request = AdminRequest::decode(body).ok_or(RpcError::MalformedAdminRequest)?;
            Ok(admin::serve(inner, request).await)
        }
        PeerRpc::CallBack => Ok(reachability::call_back(inner, body).await),
        PeerRpc::Vitals => Ok(vitals::serve(inner, body)?),
        PeerRpc::Snapshot | PeerRpc::FetchSnapshot | PeerRpc::Probe => Err(RpcError::NotUnary(rpc)),
    }
}

async fn serve_stream(
    inner: &Arc<Inner>,
    network: &Network,
    rpc: PeerRpc,
    mut stream: Box<dyn PeerStream>,
) -> Result<(), RpcError> {
    if inner.is_stopped() {
        return Err(KvError::Stopped.into());
    }
    match rpc {
        PeerRpc::Append if inner.is_waiting_for_space() => {
            inner.env.sleep(DISK_FULL_REFUSAL_DELAY).await;
            Err(RpcError::DiskFull)
        }
        PeerRpc::Append => {
            // Without this, an idle stream would keep a stopped member and its files open
            // for as long as the peer runs.
            let mut closing = inner.closing.subscribe();
            let result = tokio::select! {
                biased;
                result = append_stream(inner, stream) => result,
                _ = closing.wait_for(|closing| *closing) => return Err(KvError::Stopped.into()),
            };
            failover::on_append_stream_closed(inner.clone()).await;
            result
        }
        PeerRpc::Snapshot => {
            let offer = snapshot::receive_offer(network, &mut *stream).await?;
            bootstrap::check_term(&inner.wal, offer.vote.leader_id.term)?;
            inner.lease.renew(offer.vote.leader_id.term, inner.now());
            let _guard = inner
                .incoming_snapshot
                .try_lock()
                .map_err(|_| RpcError::SnapshotInProgress)?;
            receive_snapshot(inner, network, stream, offer).await
        }
        PeerRpc::FetchSnapshot => Ok(rebuild::serve(inner, network, stream).await?),
        PeerRpc::Probe => Ok(survey::serve_probe(inner, stream).await?),
        other => Err(RpcError::NotStreaming(other)),
    }
}

/// Gives up on a call that waits for an fsync. Such calls would otherwise pile up behind a disk that
/// hangs, until their connection accepts no others.
async fn wait_for_disk<T>(
    inner: &Inner,
    call: impl Future<Output = Result<T, RpcError>>,
) -> Result<T, RpcError> {
    let result = with_timeout(&*inner.env, DISK_WAIT_TIMEOUT, call).await;
    result.unwrap_or(Err(KvError::Timeout.into()))
}

async fn vote(
    inner: &Inner,
    request: &VoteRequest<TypeConfig>,
) -> Result<VoteResponse<TypeConfig>, RpcError> {
    let response = if pre_vote::is_excluded_by_lease(inner, request) {
        pre_vote::refusal(inner)
    } else {
        // The flag makes openraft ignore its own lease, which is far longer.
        let mut request = request.clone();
        request.leadership_transfer = true;
        inner.raft.vote(request).await.map_err(RpcError::raft)?
    };
    inner.election_history.record_vote(request, &response);
    Ok(response)
}

async fn append_one(
    inner: &Inner,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<StreamAppendResult<TypeConfig>, RpcError> {
    let mut results = Box::pin(inner.raft.stream_append(futures::stream::iter([request])));
    results
        .next()
        .await
        .ok_or(RpcError::RaftStopped)?
        .map_err(RpcError::raft)
}

/// Returns the ID of the last applied entry, provided that the WAL has also reached that entry.
///
/// A replaced state can be ahead of the WAL for a while. The WAL still needs the entries in
/// between, and a leader that considered them written would never send them.
async fn last_applied_in_wal(inner: &Inner) -> Option<LogId> {
    let applied = *inner.applied.borrow();
    let is_purged = applied.index <= inner.wal.status().purged.index;
    // Treat a read error as a missing entry. The leader then searches for the match index.
    let is_in_wal = is_purged
        || log_store::contains_entry(&inner.wal, inner.inline, applied)
            .await
            .unwrap_or(false);
    types::log_id(applied).filter(|_| is_in_wal)
}

async fn append_stream(inner: &Arc<Inner>, stream: Box<dyn PeerStream>) -> Result<(), RpcError> {
    let (mut sender, receiver) = stream.split();
    // Read this before accepting anything from the stream, because the stream's leader has all
    // entries applied so far, while entries applied later may come from its successor. The entry is
    // on disk by the time of the first response, because a response waits for everything that was
    // accepted earlier.
    let mut last_applied = last_applied_in_wal(inner).await;
    let mut results = Box::pin(
        inner
            .raft
            .stream_append(Box::pin(decode_requests(Arc::downgrade(inner), receiver))),
    );
    while let Some(result) = results.next().await {
        let body =
            wire::encode_first_append_result(&result.map_err(RpcError::raft)?, last_applied.take());
        sender.send(body).await?;
    }
    Ok(())
}

/// Decodes the requests of an append stream. Ends at the first request that is undecodable or
/// rejected. The stream can outlive the member, and must not keep its files open.
fn decode_requests(
    inner: Weak<Inner>,
    receiver: Box<dyn PeerReceiver>,
) -> impl futures::Stream<Item = AppendEntriesRequest<TypeConfig>> + Send {
    futures::stream::unfold((inner, receiver), |(inner, mut receiver)| async move {
        let body = receiver.recv().await?.ok()?;
        match decode_append_request(&*inner.upgrade()?, body) {
            Ok(request) => Some((request, (inner, receiver))),
            Err(error) => {
                tracing::warn!(%error, "closing the append stream");
                None
            }
        }
    })
}

fn decode_append_request(
    inner: &Inner,
    body: Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, RpcError> {
    let request = wire::decode(body, wire::get_append_request)?;
    bootstrap::check_term(&inner.wal, request.vote.leader_id.term)?;
    inner.lease.renew(request.vote.leader_id.term, inner.now());
    Ok(request)
}

async fn receive_snapshot(
    inner: &Inner,
    network: &Network,
    mut stream: Box<dyn PeerStream>,
    offer: SnapshotOffer,
) -> Result<(), RpcError> {
    let term = Term::new(offer.vote.leader_id.term);
    // A sender that has frozen must not keep the next leader's snapshot waiting.
    let is_deposed = async {
        // Mutant M144: the snapshot of a frozen leader keeps that of the next one waiting.
        while kontiki_base::mutant!("M144", inner.last_vote_term() <= term, true) {
            inner.env.sleep(inner.timings.heartbeat).await;
        }
    };
    let (vote, snapshot) = tokio::select! {
        biased;
        received = snapshot::receive(network, &mut *stream, offer) => received?,
        () = is_deposed => return Err(TransferError::SenderDeposed.into()),
    };
    let SnapshotData::Files(dir) = &snapshot.snapshot else {
        return Err(TransferError::NoFiles.into());
    };
    let dir = dir.clone();
    let installed = inner
        .raft
        .install_full_snapshot(vote, snapshot)
        .await
        .map_err(RpcError::raft);
    // Installing consumes the directory. It remains if the sender is no longer the leader, or if
    // this member is ahead of the snapshot.
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    stream.send(snapshot::encode_response(&installed?)).await?;
    Ok(())
}

async fn propose(inner: &Inner, mut body: Bytes) -> Result<Bytes, RpcError> {
    let term = body.try_get_u64()?;
    let proposal = Proposal::from_bytes(body).ok_or(RpcError::MalformedProposal)?;
    let submission = inner.append(Term::new(term), proposal).await?;
    let mut reply = BytesMut::new();
    reply.put_u8(match submission {
        SubmitResult::Accepted => 0,
        SubmitResult::Refused => 1,
        SubmitResult::Unknown => 2,
    });
    Ok(reply.freeze())
}
