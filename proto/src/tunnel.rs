//! The protocol of node tunnels, through which servers reach a node that accepts no connections.
//!
//! 1. The agent connects to a server's API port with the node's certificate, and asks to upgrade
//!    `GET` [`PATH`] to [`PROTOCOL`]. The certificate alone decides whose tunnel this is.
//! 2. The connection then carries HTTP/2 with the roles reversed: the server is the client.
//! 3. Each `CONNECT` stream stands for a TCP connection to the node's kubelet API. The server runs
//!    TLS inside it, so both ends verify each other as on a direct connection.
//!
//! A server without a tunnel to a node asks the other servers to upgrade `GET` [`PATH`]`/NODE`.
//! The upgraded connection is one such stream.

use std::time::Duration;

/// The path at which agents open tunnels.
pub const PATH: &str = "/node-tunnels";

/// The value of the `Upgrade` header.
pub const PROTOCOL: &str = "kontiki-tunnel.v1";

/// The header with a number that the agent chooses. A tunnel replaces the node's tunnel with the
/// same number, which the agent has given up, although the server may not have noticed.
pub const ID_HEADER: &str = "kontiki-tunnel-id";

/// The annotation of a Node that servers must reach through its tunnels. Its value is `true`.
pub const NODE_ANNOTATION: &str = kontiki_base::node_features::BEHIND_NAT_ANNOTATION;

/// The condition of such a Node that is true while its agent cannot open any tunnel.
pub const UNAVAILABLE_CONDITION: &str = "TunnelUnavailable";

/// The flow control window of a stream. It bounds what a reader that stalls keeps in memory, and
/// what one stream can queue in front of the heartbeats on a slow link.
pub const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Maximum number of streams in one tunnel.
pub const MAX_STREAMS: u32 = kontiki_base::limits::MAX_NODE_CONNECTIONS as u32;

/// The flow control window of a tunnel. Stalled streams cannot use it up, and so block no others.
pub const CONNECTION_WINDOW_BYTES: u32 = MAX_STREAMS * STREAM_WINDOW_BYTES;

/// Each end sends a ping after this much silence, which also keeps the NAT's mapping alive.
pub const PING_INTERVAL: Duration = Duration::from_secs(5);

/// A tunnel is closed if a ping gets no response for this long.
pub const PING_TIMEOUT: Duration = Duration::from_secs(10);
