//! The peer transport interface between store members. Message bodies are opaque here; the Raft
//! layer defines their contents.

use bytes::Bytes;

use crate::BoxFuture;
use crate::ids::MemberId;

/// The RPC that a peer message belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerRpc {
    /// Raft RequestVote.
    Vote,
    /// Raft PreVote: checks whether the peer would grant a vote.
    PreVote,
    /// Raft AppendEntries, as a pipelined stream.
    Append,
    /// Raft AppendEntries without entries, which shows that the leader is alive. Small and
    /// latency-sensitive.
    Heartbeat,
    /// Streams the files of a snapshot in chunks.
    Snapshot,
    /// A member with corrupt state fetches the leader's state. The stream carries a log index and
    /// then the files in chunks.
    FetchSnapshot,
    /// The leader instructs a member to take over leadership.
    TransferLeader,
    /// A follower requests a read index from the leader.
    ReadIndex,
    /// Returns the term of the member's latest vote. The leader calls this before it returns a read
    /// index.
    LastVoteTerm,
    /// A follower forwards proposals.
    Propose,
    /// Administrative requests, such as lease keep-alives and other requests that a follower must
    /// forward to the leader.
    Admin,
    /// The leader asks a member to call it, and to report whether that worked.
    CallBack,
    /// Two members exchange their vitals.
    Vitals,
    /// A stream without messages, which shows that the peer port accepts new connections.
    Probe,
}

/// An error from a call or stream to a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetError {
    /// The peer cannot be reached, or the connection broke.
    #[error("member {to} is unreachable: {reason}")]
    Unreachable {
        to: MemberId,
        /// The transport's error message.
        reason: String,
    },
    /// The TLS handshake failed, because a certificate is not valid at the time that the other
    /// side's clock shows. Either the certificate has expired, or one of the clocks is wrong.
    #[error("member {to} is unreachable: {reason}")]
    CertificateTime {
        to: MemberId,
        /// The TLS library's error message.
        reason: String,
    },
    /// The peer's host refused the connection, so the peer's process is not running.
    #[error("member {to} is not running: its port is closed")]
    Closed { to: MemberId },
    /// The call timed out.
    #[error("member {to} did not answer in time")]
    Timeout { to: MemberId },
    /// The peer returned an error.
    #[error("member {to} refused: {reason}")]
    Refused {
        to: MemberId,
        /// The peer's error message.
        reason: String,
    },
}

/// A bidirectional stream to a peer.
pub trait PeerStream: Send {
    /// Sends a message. Waits while the peer's flow control window is full.
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>>;

    /// Returns the next message from the peer, or `None` if the stream ended cleanly.
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>>;

    /// Splits the stream into a sender and a receiver that separate tasks can use.
    fn split(self: Box<Self>) -> (Box<dyn PeerSender>, Box<dyn PeerReceiver>);
}

/// The sending half of a [`PeerStream`].
pub trait PeerSender: Send {
    /// Sends a message. Waits while the peer's flow control window is full.
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>>;
}

/// The receiving half of a [`PeerStream`].
pub trait PeerReceiver: Send {
    /// Returns the next message from the peer, or `None` if the stream ended cleanly.
    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>>;
}

/// A [`PeerStream`] built from an independent sender and receiver, as most transports provide them.
pub struct PeerStreamHalves<S, R> {
    pub sender: S,
    pub receiver: R,
}

impl<S: PeerSender + 'static, R: PeerReceiver + 'static> PeerStream for PeerStreamHalves<S, R> {
    fn send(&mut self, body: Bytes) -> BoxFuture<'_, Result<(), NetError>> {
        self.sender.send(body)
    }

    fn recv(&mut self) -> BoxFuture<'_, Option<Result<Bytes, NetError>>> {
        self.receiver.recv()
    }

    fn split(self: Box<Self>) -> (Box<dyn PeerSender>, Box<dyn PeerReceiver>) {
        (Box::new(self.sender), Box::new(self.receiver))
    }
}

/// The client side of the peer transport. Implementations enforce deadlines, so every call
/// completes.
pub trait PeerNet: Send + Sync + 'static {
    /// Sends one request and waits for its response.
    fn call(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>>;

    /// Opens a stream.
    fn open(
        &self,
        to: MemberId,
        addr: &str,
        rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>>;
}

/// Why a member refused a peer's request. Only this message crosses the network: the caller
/// receives it as [`NetError::Refused`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(pub String);

impl From<&str> for Refusal {
    fn from(reason: &str) -> Self {
        Self(reason.to_owned())
    }
}

/// The server side of the peer transport, which handles incoming messages.
pub trait PeerHandler: Send + Sync + 'static {
    /// Returns whether this handler belongs to the given member.
    ///
    /// Another member may have used the same address earlier. Messages addressed to that member are
    /// rejected.
    fn is_member(&self, _to: MemberId) -> bool {
        true
    }

    /// Handles one request.
    fn handle(&self, rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>>;

    /// Serves a stream until either side closes it.
    fn serve(
        &self,
        rpc: PeerRpc,
        stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>>;
}
