//! The responses of the typed gRPC services. They have the same fields for every kind, so one
//! definition serves all, with each object as the bytes of its message.

use bytes::Bytes;
use kontiki_typed::service::{Method, Verb};
use prost::Message as _;

#[derive(prost::Message)]
pub(crate) struct ListResponse {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) items: Vec<Bytes>,
    #[prost(string, tag = "3")]
    pub(crate) continue_token: String,
    #[prost(int64, optional, tag = "4")]
    pub(crate) remaining: Option<i64>,
}

#[derive(prost::Message)]
pub(crate) struct WatchResponse {
    #[prost(int32, tag = "1")]
    pub(crate) event_type: i32,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) object: Option<Bytes>,
    #[prost(int64, tag = "3")]
    pub(crate) revision: i64,
}

#[derive(prost::Message)]
pub(crate) struct DeleteResponse {
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(crate) object: Option<Bytes>,
    #[prost(bool, tag = "2")]
    pub(crate) gone: bool,
}

/// Returns the objects in one response message of a method, for the audit log.
pub(crate) fn objects_in(method: &Method, message: Bytes) -> Vec<Bytes> {
    match method.verb {
        Verb::List => ListResponse::decode(message).unwrap_or_default().items,
        Verb::Delete => Vec::from_iter(DeleteResponse::decode(message).unwrap_or_default().object),
        Verb::Watch | Verb::DeleteCollection => Vec::new(),
        _ if method.returns_nothing() => Vec::new(),
        _ => vec![message],
    }
}
