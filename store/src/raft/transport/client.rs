//! The RPC client for one peer: openraft's network traits, implemented on the peer transport.
//!
//! Entries flow through one long-lived, pipelined stream per follower. Heartbeats are unary calls
//! on a separate lane. A snapshot is a stream of the files of an engine checkpoint.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use futures::{Stream, StreamExt};
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerRpc};
use openraft::RPCTypes;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;

use super::heartbeat::Heartbeats;
use super::network::{Network, RpcResult, decode_error, rpc_error};
use super::{append_stream, snapshot};
use crate::raft::task::with_timeout;
use crate::raft::types::{Peer, Snapshot, SnapshotData, TypeConfig, Vote};
use crate::raft::wire;

type C = TypeConfig;

/// Delay between attempts to open a stream to an unreachable member.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

impl RaftNetworkFactory<C> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        PeerClient {
            network: self.clone(),
            to: MemberId::new(target),
            initial_address: node.address().to_owned(),
            heartbeats: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        PeerClient {
            heartbeats: Some(Mutex::default()),
            ..self.new_client(target, node).await
        }
    }
}

/// An RPC client for one member.
pub(crate) struct PeerClient {
    network: Network,
    to: MemberId,
    /// The member's address when this client was created.
    initial_address: String,
    /// Set in the client that sends heartbeats. The mutex is never locked: it makes this `Sync`.
    heartbeats: Option<Mutex<Heartbeats>>,
}

impl PeerClient {
    fn address(&self) -> String {
        self.network.address(self.to, &self.initial_address)
    }

    /// Requests a vote, and repeats the request for as long as the voter may be saving that vote and
    /// the election is open.
    async fn request_vote(&self, request: &VoteRequest<C>) -> Result<Bytes, NetError> {
        let Network { net, status, .. } = &self.network;
        let term = request.vote.leader_id.term;
        let hub = self.network.nomination.hub(term);
        loop {
            let body = wire::encode_vote_request(request);
            let reply = match &hub {
                Some(hub) => hub.call(&**net, self.to, PeerRpc::Vote, body).await,
                None => {
                    net.call(self.to, &self.address(), PeerRpc::Vote, body)
                        .await
                }
            };
            let has_ended = status.get().is_some_and(|status| {
                let status = status.borrow();
                (status.term.get(), status.leader.is_some()) > (term, false)
            });
            if has_ended || !matches!(reply, Err(NetError::Timeout { .. })) {
                return reply;
            }
        }
    }

    async fn call<T>(
        &self,
        rpc: PeerRpc,
        action: RPCTypes,
        option: &RPCOption,
        body: Bytes,
        parse: impl FnOnce(&mut Bytes) -> Option<T>,
    ) -> RpcResult<T> {
        let call = self.network.net.call(self.to, &self.address(), rpc, body);
        let reply = with_timeout(&*self.network.env, option.soft_ttl(), call).await;
        self.decode_reply(reply, action, option, parse)
    }

    /// `reply` is `None` after a timeout.
    fn decode_reply<T>(
        &self,
        reply: Option<Result<Bytes, NetError>>,
        action: RPCTypes,
        option: &RPCOption,
        parse: impl FnOnce(&mut Bytes) -> Option<T>,
    ) -> RpcResult<T> {
        match reply {
            Some(Ok(reply)) => wire::decode(reply, parse).map_err(decode_error),
            Some(Err(error)) => Err(rpc_error(&error)),
            None => {
                let id = self.network.local_id.get();
                let target = self.to.get();
                Err(RPCError::Timeout(Timeout {
                    action,
                    id,
                    target,
                    timeout: option.soft_ttl(),
                }))
            }
        }
    }
}

impl NetBackoff<C> for PeerClient {
    /// Uses a constant backoff, so that a returning member catches up immediately. Failed attempts
    /// are paced by [`RECONNECT_DELAY`] and are cheap.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RECONNECT_DELAY)))
    }
}

impl NetVote<C> for PeerClient {
    async fn vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> RpcResult<VoteResponse<C>> {
        let checked = self.network.peers.check_candidacy(self.to, &rpc);
        checked.map_err(|error| NetworkError::new(&error))?;
        self.network
            .election_history
            .record_campaign(rpc.vote.leader_id.term);
        let request = self.request_vote(&rpc);
        let reply = with_timeout(&*self.network.env, option.soft_ttl(), request).await;
        let response =
            self.decode_reply(reply, RPCTypes::Vote, &option, wire::get_vote_response)?;
        self.network
            .election_history
            .record_vote_response(self.to.get(), &rpc, &response);
        Ok(response)
    }
}

impl NetTransferLeader<C> for PeerClient {
    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<C>> {
        let term = req.from_leader().leader_id.term;
        let now = self.network.env.now_mono();
        self.network.lease.pass_to(term, *req.to_node_id(), now);
        let body =
            wire::encode_transfer_request(&req, self.network.election_history.transfer_reason());
        // A rejection by the peer arrives as an RPC error. The peer logs the reason.
        let parse = |buf: &mut Bytes| buf.is_empty().then_some(());
        self.call(
            PeerRpc::TransferLeader,
            RPCTypes::TransferLeader,
            &option,
            body,
            parse,
        )
        .await
        .map(Ok)
    }
}

impl NetStreamAppend<C> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<StreamAppendResult<C>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            if self.heartbeats.is_some() {
                return Ok(self.send_heartbeat(input, option).await);
            }
            let opened = match self
                .network
                .net
                .open(self.to, &self.address(), PeerRpc::Append)
                .await
            {
                Ok(opened) => opened,
                Err(error) => {
                    // openraft paces the messages of a stream but not the attempts to open one.
                    // Without this delay it would retry in a busy loop.
                    self.network.env.sleep(RECONNECT_DELAY).await;
                    return Err(rpc_error(&error));
                }
            };
            Ok(append_stream::start(
                &self.network.env,
                self.to,
                opened,
                input,
            ))
        })
    }
}

impl PeerClient {
    /// Sends a heartbeat as a unary call. openraft passes each one in a stream of its own.
    async fn send_heartbeat<S>(
        &mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxStream<'static, RpcResult<StreamAppendResult<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        let address = self.address();
        let (Some(request), Some(heartbeats)) = (input.next().await, &mut self.heartbeats) else {
            return Box::pin(futures::stream::empty());
        };
        let prev_log_id = request.prev_log_id;
        let body = wire::encode_append_request(request);
        let Network { net, env, .. } = &self.network;
        let call = net.call(self.to, &address, PeerRpc::Heartbeat, body);
        let reply = heartbeats
            .get_mut()
            .send(&**env, option.soft_ttl(), prev_log_id, call)
            .await;
        let result = self.decode_reply(
            reply,
            RPCTypes::AppendEntries,
            &option,
            wire::get_append_result,
        );
        Box::pin(futures::stream::iter([result]))
    }
}

impl NetSnapshot<C> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let SnapshotData::Engine(engine) = snapshot.snapshot else {
            return Err(NetworkError::from_string("cannot forward a received snapshot").into());
        };
        let vote_and_log_id = (vote, snapshot.meta.last_log_id);
        let address = self.address();
        let send = snapshot::send(&self.network, self.to, &address, vote_and_log_id, engine);
        match futures::future::select(pin!(send), pin!(cancel)).await {
            Either::Left((result, _)) => result,
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }
}
