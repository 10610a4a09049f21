//! Serves the typed services, such as `kontiki.apps.v1.Deployments`, with the verbs of `Resources`.

use std::sync::Arc;

use axum::body::Body;
use bytes::{Buf as _, BufMut, Bytes};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_registry::status::Status;
use prost::Message as _;
use tonic::codec::{DecodeBuf, EncodeBuf};

use super::context::{CallContext, ENCODING_KEY, FIELDS_KEY};
use super::encoder::{Format, ObjectEncoder};
use super::framing;
use super::state::GrpcApi;
use super::streams::{self, ResponseStream};
use crate::error::Result;
use crate::memory::{Demand, Reservation, estimate};
use crate::request::grpc_call::{Call, TypedMethod};
use crate::response::typed::{DeleteResponse, ListResponse, WatchResponse};
use crate::storage::codec;

/// Serves one call. On the wire, a unary response is a stream of one message.
pub(super) async fn serve(
    api: Arc<GrpcApi>,
    method: TypedMethod,
    request: http::Request<Body>,
) -> http::Response<Body> {
    let service = tower::service_fn(move |request: tonic::Request<Bytes>| {
        let api = api.clone();
        let method = method.clone();
        async move {
            let (mut context, message) = CallContext::split(request);
            let result = Box::pin(api.call_typed(&mut context, &method, message)).await;
            context
                .respond(result)
                .map(|response| framing::detach(response, Reply::encode))
        }
    });
    let mut grpc =
        tonic::server::Grpc::new(RawCodec).max_decoding_message_size(limits::MAX_BODY_BYTES);
    grpc.server_streaming(service, request).await.map(Body::new)
}

impl GrpcApi {
    async fn call_typed(
        &self,
        context: &mut CallContext,
        method: &TypedMethod,
        message: Bytes,
    ) -> Result<ResponseStream<Reply>> {
        for key in [ENCODING_KEY, FIELDS_KEY] {
            if context.metadata(key)?.is_some() {
                return Err(Status::bad_request(format!(
                    "{key}: applies only to kontiki.api.v1.Resources; a typed request has `fields`"
                )));
            }
        }
        let (mut call, fields) = method
            .decode(message)
            .map_err(|error| Status::bad_request(error.to_string()))?;
        self.convert_object(context, method, &mut call).await?;
        // Call this only after authorization: it reveals the fields of a custom resource, and may
        // have to derive its message.
        let encoder = || {
            ObjectEncoder::new(
                &self.storage,
                Format::Typed(method.codec()?),
                &fields,
                Some(&method.service.resource_type),
                &method.method().subresource,
            )
        };
        let reply = match &call {
            Call::List(request) => {
                let list = self.list_objects(context, request).await?;
                return Ok(list.encode(encoder()?).map_ok(Reply::list).boxed());
            }
            Call::Watch(request) => {
                let watch = self.watch_objects(context, request).await?;
                let watch = streams::with_failover(&self.storage, watch.encode(encoder()?))?;
                return Ok(watch.map_ok(Reply::event).boxed());
            }
            Call::Get(request) => {
                let object = self.get_object(context, request).await?;
                Reply::Message(encoder()?.encode_fetched(object).await?.raw)
            }
            write => Box::pin(self.write_typed(context, method, write, encoder)).await?,
        };
        Ok(stream::iter([Ok(reply)]).boxed())
    }

    async fn write_typed(
        &self,
        context: &mut CallContext,
        method: &TypedMethod,
        call: &Call,
        encoder: impl Fn() -> Result<ObjectEncoder>,
    ) -> Result<Reply> {
        let encode = |object| Ok::<_, Status>(encoder()?.encode(object)?.raw);
        let object = match call {
            Call::Create(request) => self.create_object(context, request).await?,
            Call::Update(request) => {
                self.update_object(context, request, Some(method.codec()?))
                    .await?
            }
            Call::Patch(request) => self.patch_object(context, request).await?,
            Call::Apply(request) => self.apply_object(context, request).await?,
            Call::Delete(request) => {
                let response = self.delete_object(context, request).await?;
                let response = DeleteResponse {
                    object: response.object.map(encode).transpose()?,
                    gone: response.gone,
                };
                return Ok(Reply::Message(response.encode_to_vec().into()));
            }
            Call::DeleteCollection(request) => {
                let response = self.delete_objects(context, request).await?;
                return Ok(Reply::Message(response.encode_to_vec().into()));
            }
            Call::Get(_) | Call::List(_) | Call::Watch(_) => {
                return Err(Status::internal("a read was served as a write"));
            }
        };
        if method.method().returns_nothing() {
            return Ok(Reply::Message(Bytes::new()));
        }
        encode(object).map(Reply::Message)
    }

    /// Authorizes a write with an object, and then converts the object to JSON.
    async fn convert_object(
        &self,
        context: &CallContext,
        method: &TypedMethod,
        call: &mut Call,
    ) -> Result<()> {
        let identity = |target: &Option<api::ObjectRef>| {
            let target = target.clone().unwrap_or_default();
            (target.namespace, target.name)
        };
        let (verb, (namespace, name), object) = match call {
            Call::Create(r) => (
                "create",
                (r.namespace.clone(), r.name.clone()),
                &mut r.object,
            ),
            Call::Update(r) => ("update", identity(&r.r#ref), &mut r.object),
            Call::Apply(r) => ("patch", identity(&r.r#ref), &mut r.object),
            Call::Get(api::GetRequest { r#ref, .. })
            | Call::Patch(api::PatchRequest { r#ref, .. })
            | Call::Delete(api::DeleteRequest { r#ref, .. })
                if r#ref.as_ref().is_none_or(|target| target.name.is_empty()) =>
            {
                return Err(Status::bad_request("name: required"));
            }
            _ => return Ok(()),
        };
        let resource_type = &method.service.resource_type;
        let object = object
            .as_mut()
            .ok_or_else(|| Status::bad_request("object: required"))?;
        if resource_type.namespaced && namespace.is_empty() {
            return Err(Status::bad_request("object.metadata.namespace: required"));
        }
        let subresource = &method.method().subresource;
        if name.is_empty() && (verb != "create" || !subresource.is_empty()) {
            return Err(Status::bad_request("object.metadata.name: required"));
        }
        self.authorize(
            &context.user,
            verb,
            resource_type,
            subresource,
            &namespace,
            &name,
        )
        .await?;
        let reservation = Reservation::begin();
        reservation
            .grow_to(2 * estimate::of_protobuf(&object.raw), Demand::AtMost)
            .await?;
        object.raw = codec::to_bytes(&method.object_to_json(object.raw.clone())?);
        reservation.shrink_to(2 * object.raw.len());
        Ok(())
    }
}

/// One message of a response.
enum Reply {
    Message(Bytes),
    List(ListResponse),
    Event(WatchResponse),
}

impl Reply {
    fn encode(self, out: &mut impl BufMut) {
        match self {
            Self::Message(bytes) => out.put_slice(&bytes),
            Self::List(list) => list.encode_raw(out),
            Self::Event(event) => event.encode_raw(out),
        }
    }

    fn list(list: api::ListResponse) -> Self {
        Self::List(ListResponse {
            revision: list.revision,
            items: list.items.into_iter().map(|item| item.raw).collect(),
            continue_token: list.continue_token,
            remaining: list.remaining,
        })
    }

    fn event(event: api::WatchResponse) -> Self {
        Self::Event(WatchResponse {
            event_type: event.r#type,
            object: event.object.map(|object| object.raw),
            revision: event.revision,
        })
    }
}

/// Passes requests on as bytes, and writes replies.
struct RawCodec;

impl tonic::codec::Codec for RawCodec {
    type Encode = Reply;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl tonic::codec::Encoder for RawCodec {
    type Item = Reply;
    type Error = tonic::Status;

    fn encode(
        &mut self,
        reply: Reply,
        out: &mut EncodeBuf<'_>,
    ) -> std::result::Result<(), Self::Error> {
        reply.encode(out);
        Ok(())
    }
}

impl tonic::codec::Decoder for RawCodec {
    type Item = Bytes;
    type Error = tonic::Status;

    fn decode(
        &mut self,
        message: &mut DecodeBuf<'_>,
    ) -> std::result::Result<Option<Bytes>, Self::Error> {
        Ok(Some(message.copy_to_bytes(message.remaining())))
    }
}
