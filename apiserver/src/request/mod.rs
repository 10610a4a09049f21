//! The grammar of a request, for both front ends.
//!
//! - `protocol`: REST or gRPC.
//! - `path`, `query`, `negotiate`: parse the path, the query and the media types.
//! - `body`, `duplicate_keys`: decode the body.
//! - `request_info`, `labels`: what is known from the headers alone, and its metric labels.
//! - `attributes`: the verb and target, which a gRPC call carries in its message.
//! - `grpc_call`, `grpc_frames`: that message, for the typed services too, and its framing.
//! - `options`, `user`: the options of a write or a watch, and the identity behind it.
//! - `idempotency`, `pending`: a write's idempotency key, and the earlier writes of its transaction.
//! - `latency_tracker`: the time that a request spends waiting for webhooks and flow control.
//! - `grpc_options`: the options of a gRPC call, for the audit log.

pub(crate) mod attributes;
pub(crate) mod body;
mod duplicate_keys;
pub(crate) mod grpc_call;
pub(crate) mod grpc_frames;
mod grpc_options;
pub(crate) mod idempotency;
pub(crate) mod labels;
pub(crate) mod latency_tracker;
pub(crate) mod negotiate;
pub(crate) mod options;
pub(crate) mod path;
pub(crate) mod pending;
pub(crate) mod protocol;
pub(crate) mod query;
pub(crate) mod request_info;
pub(crate) mod user;
