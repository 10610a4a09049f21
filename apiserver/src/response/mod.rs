//! Responses that the filters, the front ends and the other endpoints share.
//!
//! - `basic`: HTTP responses from bytes, JSON values and errors.
//! - `grpc_status`: errors as gRPC statuses.
//! - `compress`: gzip for large responses.
//! - `typed`: the messages of the typed gRPC services.

pub(crate) mod basic;
pub(crate) mod compress;
pub(crate) mod grpc_status;
pub(crate) mod typed;
