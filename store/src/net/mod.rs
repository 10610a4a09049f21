//! The peer transport between store members, the counterpart of etcd's rafthttp. [`TcpPeerNet`] is
//! the client and [`serve`] is the server.
//!
//! Peers exchange plain frames over TCP or TLS, not gRPC as clients do. Replicating entries is half
//! of a member's work, and HTTP/2 would be most of that cost, with an extra task between a message
//! and its socket on each side.
//!
//! The transport has two requirements:
//!
//! - A heartbeat must never wait behind a megabyte of entries. Each [`Lane`] and each stream
//!   therefore has its own connection.
//! - A link that recovers must be in use again within a second. TCP keep-alive and the TCP user
//!   timeout therefore limit how long the kernel keeps a silent connection, and the next call
//!   replaces a broken connection.
//!
//! The modules are:
//!
//! - `client`, `server`: the two ends of the transport.
//! - `peer_address`: compares a caller's address with its certificate.
//! - `spares`: connections to distant members that a candidate opens in advance.
//! - `connect`, `frame`, `multiplex`: connections, their framing, and concurrent calls on one.
//! - `tls`, `listen_url`: certificates and listen URLs, which the client port uses too.

mod client;
mod connect;
mod frame;
pub(crate) mod listen_url;
mod multiplex;
mod peer_address;
mod server;
mod spares;
#[cfg(test)]
mod tests;
pub(crate) mod tls;

use std::time::Duration;

pub use client::TcpPeerNet;
use kontiki_base::net::PeerRpc;
pub use server::PeerServerHandle;
pub(crate) use server::{PeerFilter, serve};

pub use crate::net::tls::PeerTls;

/// The ALPN protocol ID of the peer protocol.
pub(crate) const ALPN: &[u8] = b"kontiki-peer/1";

/// Interval between TCP keep-alive probes on an idle connection. Must be a whole number of seconds.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(1_000);

/// The TCP user timeout: a connection fails if a probe or any data stays unacknowledged for this
/// long.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum time to establish a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// A traffic class. Calls to one peer in the same lane share a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// Small, latency-sensitive messages, such as votes and ReadIndex requests.
    Urgent,
    /// Log replication.
    Entries,
    /// Proposals and client requests that followers forward.
    Clients,
    /// Snapshot transfers.
    Bulk,
}

/// The wire ID, lane and timeout of each RPC. IDs are never reused, and zero is not an RPC.
const RPC_TABLE: &[(PeerRpc, u32, Lane, Duration)] = &[
    (PeerRpc::Vote, 1, Lane::Urgent, Duration::from_millis(1_000)),
    (
        PeerRpc::PreVote,
        2,
        Lane::Urgent,
        Duration::from_millis(1_000),
    ),
    (
        PeerRpc::Append,
        3,
        Lane::Entries,
        Duration::from_millis(2_000),
    ),
    (PeerRpc::Snapshot, 4, Lane::Bulk, Duration::from_secs(10)),
    (
        PeerRpc::TransferLeader,
        5,
        Lane::Urgent,
        Duration::from_millis(2_000),
    ),
    (
        PeerRpc::ReadIndex,
        6,
        Lane::Urgent,
        Duration::from_millis(2_000),
    ),
    (PeerRpc::Propose, 7, Lane::Clients, Duration::from_secs(7)),
    (PeerRpc::Admin, 8, Lane::Clients, Duration::from_secs(5)),
    (
        PeerRpc::Heartbeat,
        9,
        Lane::Urgent,
        Duration::from_millis(1_000),
    ),
    (
        PeerRpc::FetchSnapshot,
        10,
        Lane::Bulk,
        Duration::from_secs(10),
    ),
    (
        PeerRpc::LastVoteTerm,
        11,
        Lane::Urgent,
        Duration::from_millis(1_000),
    ),
    (PeerRpc::CallBack, 12, Lane::Urgent, Duration::from_secs(1)),
    (PeerRpc::Vitals, 13, Lane::Urgent, Duration::from_secs(1)),
    (PeerRpc::Probe, 14, Lane::Urgent, Duration::from_secs(2)),
];

/// Returns the wire ID, lane and timeout of an RPC from [`RPC_TABLE`].
fn rpc_spec(rpc: PeerRpc) -> (u32, Lane, Duration) {
    let spec = RPC_TABLE
        .iter()
        .find(|(kind, ..)| *kind == rpc)
        .map(|(_, id, lane, timeout)| (*id, *lane, *timeout));
    spec.expect("every RPC is in RPC_TABLE, as a test checks")
}

/// Returns the time after which an RPC of this kind fails.
pub fn rpc_timeout(rpc: PeerRpc) -> Duration {
    rpc_spec(rpc).2
}

/// Returns whether only the addressed member may handle the RPC.
///
/// This holds for all Raft RPCs that are tied to a member ID. The others are tied to a leader and
/// its term, or come from callers that do not yet know which member is at the address.
pub const fn requires_target_member(rpc: PeerRpc) -> bool {
    !matches!(rpc, PeerRpc::ReadIndex | PeerRpc::Propose | PeerRpc::Admin)
}

fn rpc_from_id(id: u32) -> Option<PeerRpc> {
    RPC_TABLE
        .iter()
        .find(|(_, row_id, ..)| *row_id == id)
        .map(|(kind, ..)| *kind)
}
