//! The subresources that connect the client to a node, a pod or a Service.
//!
//! - `admission`: submits a CONNECT request to admission webhooks and policies.
//! - `log`: container logs.
//! - `streaming`: exec, attach and port-forward connections, which are proxied to the node.
//! - `remote_command`, `portforward_tunnel`: translate the WebSocket protocols that container
//!   runtimes do not support. The runtime's side uses `spdy`.
//! - `proxy`: the HTTP proxy to pods, Services and nodes. `link_rewrite` and `html_rewrite` make
//!   the links in responses point through it.
//! - `node_tunnel`: accepts the tunnels of nodes behind NAT.
//! - `kubelet`, `splice`, `shutdown_body`: shared helpers.

pub(crate) mod admission;
mod html_rewrite;
mod kubelet;
mod link_rewrite;
pub(crate) mod log;
pub(crate) mod node_tunnel;
mod portforward_tunnel;
pub(crate) mod proxy;
pub(crate) mod remote_command;
mod shutdown_body;
mod spdy;
mod splice;
pub(crate) mod streaming;
