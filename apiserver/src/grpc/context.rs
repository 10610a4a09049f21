//! [`CallContext`]: the caller, the metadata and the warnings of one gRPC call.

use std::net::{Ipv4Addr, SocketAddr};

use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response};

use super::convert;
use super::framing;
use super::streams::ResponseStream;
use crate::error::Result;
use crate::request::idempotency::IdempotencyKey;
use crate::request::options::WriteOptions;
use crate::request::query::default_field_manager;
use crate::request::request_info;
use crate::request::user::{Caller, PeerAddr};
use crate::response::grpc_status::with_warnings;

const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The metadata keys with which a call to `Resources` selects an encoding and a field mask.
pub(super) const ENCODING_KEY: &str = "kontiki-encoding";
pub(super) const FIELDS_KEY: &str = "kontiki-fields";

pub(super) type TonicResult<T> = std::result::Result<Response<T>, tonic::Status>;

pub(super) struct CallContext {
    pub(super) user: User,
    pub(super) peer: SocketAddr,
    pub(super) metadata: MetadataMap,
    /// Sent as `warning` metadata.
    pub(super) warnings: Vec<String>,
}

impl CallContext {
    /// Splits a request into its context and its message.
    pub(super) fn split<T>(request: Request<T>) -> (Self, T) {
        let (metadata, mut extensions, message) = request.into_parts();
        let unknown_peer = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let context = Self {
            user: extensions
                .remove()
                .map_or_else(User::anonymous, |Caller(user)| user),
            peer: extensions
                .remove()
                .map_or(unknown_peer, |PeerAddr(peer)| peer),
            metadata,
            warnings: Vec::new(),
        };
        (context, message)
    }

    /// Returns the value of a metadata key, if the call has one.
    pub(super) fn metadata(&self, key: &str) -> Result<Option<&str>> {
        let value = self.metadata.get(key).map(|value| value.to_str());
        value
            .transpose()
            .map_err(|_| Status::bad_request(format!("{key}: must be printable ASCII")))
    }

    /// Returns the idempotency key of a write, if it has one.
    pub(super) fn idempotency_key<T: prost::Message>(
        &self,
        method: &str,
        request: &T,
    ) -> Result<Option<IdempotencyKey>> {
        let Some(key) = self.metadata(IDEMPOTENCY_KEY)? else {
            return Ok(None);
        };
        if !(1..=limits::MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()) {
            return Err(Status::bad_request(format!(
                "{IDEMPOTENCY_KEY}: must have 1 to {} bytes",
                limits::MAX_IDEMPOTENCY_KEY_BYTES
            )));
        }
        let request = request.encode_to_vec();
        Ok(Some(IdempotencyKey::new(
            &self.user.name,
            key,
            method,
            &request,
        )))
    }

    /// Returns whether the call's applies take over the fields of kubectl's client-side apply.
    pub(super) fn takes_over(&self) -> Result<bool> {
        match self.metadata("kontiki-take-over")? {
            None => Ok(false),
            Some("client-side-apply") => Ok(true),
            Some(_) => Err(Status::bad_request(
                "kontiki-take-over: must be client-side-apply",
            )),
        }
    }

    pub(super) fn has_idempotency_key(&self) -> bool {
        self.metadata.contains_key(IDEMPOTENCY_KEY)
    }

    /// Returns a request's options. As in the REST front end, the field manager defaults to the
    /// client's user agent.
    pub(super) fn with_default_manager(
        &self,
        options: Option<&api::WriteOptions>,
    ) -> api::WriteOptions {
        let mut options = options.cloned().unwrap_or_default();
        if options.field_manager.is_empty() {
            let user_agent = self.metadata("user-agent").ok().flatten();
            options.field_manager = default_field_manager(user_agent.unwrap_or_default());
        }
        options
    }

    /// Returns the options of a write, from its request and the call's metadata.
    pub(super) fn write_options<T: prost::Message>(
        &self,
        method: &str,
        request: &T,
        options: Option<&api::WriteOptions>,
    ) -> Result<WriteOptions> {
        Ok(WriteOptions {
            idempotency: self.idempotency_key(method, request)?,
            takes_over: self.takes_over()?,
            ..convert::write_options(Some(&self.with_default_manager(options)))?
        })
    }

    /// Builds the response or the error, with the warnings as metadata.
    pub(super) fn respond<T>(&self, result: Result<T>) -> TonicResult<T> {
        with_warnings(result, &self.warnings)
    }

    /// Like [`Self::respond`], for a stream whose messages can be large.
    pub(super) fn respond_with_stream<T: prost::Message + 'static>(
        &self,
        result: Result<ResponseStream<T>>,
    ) -> TonicResult<ResponseStream<T>> {
        Ok(framing::detach(self.respond(result)?, |message, buffer| {
            buffer.reserve(message.encoded_len());
            message.encode_raw(buffer);
        }))
    }
}

/// Records the request's resource, namespace and name on its tracing span.
pub(super) fn trace_target(resource: Option<&api::Resource>, namespace: &str, name: &str) {
    request_info::record_target(
        &tracing::Span::current(),
        resource.map_or("", |r| &r.resource),
        namespace,
        name,
    );
}

/// Records the referenced object on the request's tracing span.
pub(super) fn trace_object_ref(object: Option<&api::ObjectRef>) {
    if let Some(object) = object {
        trace_target(object.resource.as_ref(), &object.namespace, &object.name);
    }
}
