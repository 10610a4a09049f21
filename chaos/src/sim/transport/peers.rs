//! The Raft peer transport: an implementation of the store's `PeerNet` on the simulated network.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{
    NetError, PeerHandler, PeerNet, PeerReceiver, PeerRpc, PeerSender, PeerStream,
    PeerStreamHalves, Refusal,
};
use kontiki_experiment::fault::Port;
use kontiki_machinery::hash::Fnv64;
use kontiki_store::net::{CONNECT_TIMEOUT, requires_target_member, rpc_timeout};
use tokio::sync::{mpsc, oneshot};

use super::net::{DEAD_CONNECTION_TIMEOUT, DeliveryError, Endpoint, Net};
use super::pipe::{Connection, Direction, Item, PipeSender, pipe};
use crate::sim::runtime::trace::{NodeId, TraceEvent};

/// A callback for every answered vote request: `(voter, term, candidate, granted)`.
pub type VoteSink = Arc<dyn Fn(NodeId, u64, u64, bool) + Send + Sync>;

/// Returns the peer URL of the member on a node.
pub fn peer_url(node: NodeId) -> String {
    format!("http://m{node}:2380")
}

pub fn parse_peer_url(url: &str) -> Option<NodeId> {
    url.strip_prefix("http://m")?
        .strip_suffix(":2380")?
        .parse()
        .ok()
}

/// One member's view of the peer network.
pub struct SimPeerNet {
    local_node: NodeId,
    net: Arc<Net>,
    votes: VoteSink,
}

impl SimPeerNet {
    /// Creates the peer transport for the member on `local_node`.
    pub fn new(local_node: NodeId, net: Arc<Net>, votes: VoteSink) -> Self {
        Self {
            local_node,
            net,
            votes,
        }
    }
}

/// Refuses an RPC that is addressed to another member. A machine can host a new member after the
/// addressed one was replaced.
fn check_target_member(
    handler: &dyn PeerHandler,
    to: MemberId,
    rpc: PeerRpc,
) -> Result<(), NetError> {
    if requires_target_member(rpc) && !handler.is_member(to) {
        return Err(NetError::Refused {
            to,
            reason: format!("member {to} is not here any more"),
        });
    }
    Ok(())
}

fn to_net_error(to: MemberId, error: DeliveryError) -> NetError {
    match error {
        DeliveryError::Timeout => NetError::Timeout { to },
        DeliveryError::Reset => NetError::Unreachable {
            to,
            reason: "connection reset by peer".into(),
        },
        DeliveryError::Refused => NetError::Closed { to },
    }
}

fn unknown_host(to: MemberId) -> NetError {
    NetError::Unreachable {
        to,
        reason: "no such host".into(),
    }
}

/// Returns whether a transport may retry the RPC transparently, so that executing it twice must be
/// harmless.
const fn is_retryable(rpc: PeerRpc) -> bool {
    matches!(
        rpc,
        PeerRpc::Vote
            | PeerRpc::PreVote
            | PeerRpc::Heartbeat
            | PeerRpc::ReadIndex
            | PeerRpc::LastVoteTerm
    )
}

fn checksum(body: &Bytes) -> u64 {
    Fnv64::with_seed(body.len() as u64).chain(body).finish()
}

/// One RPC, from request to response. It belongs to the network and not to the caller, so it
/// continues while the caller is paused.
struct Call {
    net: Arc<Net>,
    local_node: NodeId,
    node: NodeId,
    to: MemberId,
    rpc: PeerRpc,
    body: Bytes,
    votes: VoteSink,
}

impl Call {
    async fn run(self) -> Result<Bytes, NetError> {
        let Self {
            net,
            local_node,
            node,
            to,
            rpc,
            body,
            votes,
        } = self;
        let source_generation = net.generation(local_node);
        net.trace().record(
            local_node,
            TraceEvent::Send,
            u64::from(node),
            checksum(&body) ^ rpc as u64,
        );
        net.pass_firewall((local_node, node, Port::Peer), rpc_timeout(rpc))
            .await
            .map_err(|error| to_net_error(to, error))?;
        let endpoint = net
            .deliver(local_node, node, body.len(), rpc_timeout(rpc))
            .await
            .map_err(|error| to_net_error(to, error))?;
        let Endpoint {
            process,
            peers: Some(handler),
            ..
        } = endpoint
        else {
            return Err(to_net_error(to, DeliveryError::Refused));
        };
        if let Err(wrong_member) = check_target_member(&*handler, to, rpc) {
            deliver_reply(&net, node, local_node, to, 0, rpc).await?;
            return Err(wrong_member);
        }
        net.trace().log(
            node,
            TraceEvent::Arrive,
            u64::from(local_node),
            rpc as u64,
            format_args!("{rpc:?} from n{local_node}, {} bytes", body.len()),
        );
        let target_generation = net.generation(node);
        if is_retryable(rpc) && net.should_duplicate(local_node, node) {
            let duplicate_handler = Arc::clone(&handler);
            let net = Arc::clone(&net);
            let body = body.clone();
            let process = Arc::clone(&process);
            tokio::spawn(async move {
                tokio::time::sleep(net.transit_time(local_node, node, body.len())).await;
                process.spawn(async move { drop(duplicate_handler.handle(rpc, body).await) });
            });
        }
        let request = body.clone();
        let handled = process.spawn(async move { handler.handle(rpc, body).await });
        let mut changes = net.subscribe();
        // The connection breaks when either end dies.
        let died = async {
            while net.generation(node) == target_generation
                && net.generation(local_node) == source_generation
            {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let reply = tokio::select! {
            biased;
            reply = handled => reply.map_err(|_| to_net_error(to, DeliveryError::Reset))?,
            () = died => {
                tokio::time::sleep(if net.answers_pings(local_node, node) {
                    net.transit_time(node, local_node, 0)
                } else {
                    DEAD_CONNECTION_TIMEOUT
                })
                .await;
                return Err(to_net_error(to, DeliveryError::Reset));
            }
        };
        if let (PeerRpc::Vote, Ok(response)) = (rpc, &reply)
            && let Some((term, candidate, granted)) =
                kontiki_store::simulated::decode_vote(&request, response)
        {
            votes(node, term, candidate, granted);
        }
        deliver_reply(
            &net,
            node,
            local_node,
            to,
            reply.as_ref().map_or(0, Bytes::len),
            rpc,
        )
        .await?;
        net.trace().record(
            local_node,
            TraceEvent::Arrive,
            u64::from(node),
            reply.as_ref().map_or(1, checksum),
        );
        reply.map_err(|Refusal(reason)| NetError::Refused { to, reason })
    }
}

/// Delivers a response. It travels like a request, and the connection must stay alive until it
/// arrives.
async fn deliver_reply(
    net: &Net,
    from: NodeId,
    to: NodeId,
    member: MemberId,
    bytes: usize,
    rpc: PeerRpc,
) -> Result<(), NetError> {
    net.deliver(
        from,
        to,
        bytes,
        rpc_timeout(rpc).min(DEAD_CONNECTION_TIMEOUT),
    )
    .await
    .map(drop)
    .map_err(|error| to_net_error(member, error))
}

/// Runs `work` in a task that belongs to no process, and waits for its result.
async fn run_detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, NetError>> + Send + 'static,
    to: MemberId,
) -> Result<T, NetError> {
    let (tx, rx) = oneshot::channel();
    tokio::spawn(async move { drop(tx.send(work.await)) });
    rx.await.unwrap_or(Err(NetError::Timeout { to }))
}

impl PeerNet for SimPeerNet {
    fn call(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>> {
        let Some(node) = parse_peer_url(addr) else {
            return Box::pin(async move { Err(unknown_host(to)) });
        };
        let call = Call {
            net: Arc::clone(&self.net),
            local_node: self.local_node,
            node,
            to,
            rpc,
            body,
            votes: Arc::clone(&self.votes),
        };
        Box::pin(async move {
            let with_timeout = async move {
                tokio::time::timeout(rpc_timeout(rpc), call.run())
                    .await
                    .unwrap_or(Err(NetError::Timeout { to }))
            };
            run_detached(with_timeout, to).await
        })
    }

    fn open(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>> {
        let Some(node) = parse_peer_url(addr) else {
            return Box::pin(async move { Err(unknown_host(to)) });
        };
        let local_node = self.local_node;
        let net = Arc::clone(&self.net);
        Box::pin(async move {
            let opening = async move {
                let source_generation = net.generation(local_node);
                net.pass_firewall((local_node, node, Port::Peer), CONNECT_TIMEOUT)
                    .await
                    .map_err(|error| to_net_error(to, error))?;
                let endpoint = net
                    .deliver(local_node, node, 0, CONNECT_TIMEOUT)
                    .await
                    .map_err(|error| to_net_error(to, error))?;
                let Endpoint {
                    process,
                    peers: Some(handler),
                    ..
                } = endpoint
                else {
                    return Err(to_net_error(to, DeliveryError::Refused));
                };
                let connection = Connection::new(&net, local_node, node).to_port(Some(Port::Peer));
                deliver_reply(&net, node, local_node, to, 0, rpc).await?;
                check_target_member(&*handler, to, rpc)?;
                if net.generation(local_node) != source_generation {
                    return Err(to_net_error(to, DeliveryError::Reset));
                }
                Ok(connect(
                    &net,
                    (local_node, node),
                    to,
                    &connection,
                    rpc,
                    &process,
                    handler,
                ))
            };
            run_detached(opening, to).await
        })
    }
}

fn connect(
    net: &Arc<Net>,
    (local_node, node): (NodeId, NodeId),
    to: MemberId,
    connection: &Connection,
    rpc: PeerRpc,
    process: &Arc<crate::sim::runtime::rt::SimProcess>,
    handler: Arc<dyn PeerHandler>,
) -> Box<dyn PeerStream> {
    let (client_tx, server_rx) = pipe(net, Direction::Request, local_node, node, connection);
    let (server_tx, client_rx) = pipe(net, Direction::Response, node, local_node, connection);
    net.trace().log(
        node,
        TraceEvent::Arrive,
        u64::from(local_node),
        rpc as u64,
        format_args!("stream {rpc:?} from n{local_node}"),
    );
    // The member ID on the server side of a stream is irrelevant.
    let server_half = PeerStreamHalves {
        sender: Sender(to, server_tx),
        receiver: Receiver(to, server_rx),
    };
    process.spawn(async move { drop(handler.serve(rpc, Box::new(server_half)).await) });
    Box::new(PeerStreamHalves {
        sender: Sender(to, client_tx),
        receiver: Receiver(to, client_rx),
    })
}

struct Sender(MemberId, PipeSender<Bytes>);
struct Receiver(MemberId, mpsc::Receiver<Item<Bytes>>);

impl PeerSender for Sender {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        let to = self.0;
        Box::pin(async move {
            self.1.send(body).await.map_err(|_| NetError::Unreachable {
                to,
                reason: "the stream has ended".into(),
            })
        })
    }
}

impl PeerReceiver for Receiver {
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        let to = self.0;
        Box::pin(async move {
            let item = self.1.recv().await;
            item.map(|item| {
                item.map_err(|_| NetError::Unreachable {
                    to,
                    reason: "the connection broke".into(),
                })
            })
        })
    }
}
