//! The REST front end: decodes a resource request, calls a verb and encodes the result.
//!
//! - `api`, `request`: what the handlers call, and the request that they serve.
//! - `router`: chooses the handler by method, path and query.
//! - `read`, `write`, `subresources`, `scale`, `history`: the handlers.
//! - `connect`: the handlers that connect the client to a node or a pod.
//! - `render`, `list`, `watch`, `watch_websocket`: encode objects, lists and watch events.
//! - `protobuf`: converts cached objects to the messages that they send.
//! - `warnings`: the `Warning` headers.

mod api;
mod connect;
pub(crate) mod history;
mod list;
mod protobuf;
mod read;
mod render;
mod request;
mod router;
mod scale;
mod subresources;
mod warnings;
mod watch;
mod watch_websocket;
pub(crate) mod write;

pub(crate) use api::RestApi;
pub(crate) use connect::node_tunnel;
pub(crate) use connect::remote_command::{CommandInput, CommandOutput, channel};
