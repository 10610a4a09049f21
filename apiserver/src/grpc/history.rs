//! The `kontiki.api.v1.History` service.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use kontiki_proto::api;
use kontiki_proto::api::history_server::History;
use kontiki_proto::api::list_changes_response::Item;
use kontiki_registry::status::Status;
use prost::Message as _;
use tonic::Request;

use super::context::{CallContext, TonicResult};
use super::convert;
use super::encoder::ObjectEncoder;
use super::state::GrpcApi;
use super::streams::{Listed, ResponseStream};
use crate::error::Result;
use crate::history::queries::Filter;
use crate::storage::list::{ListRequest, list_all_request};

/// The largest change that a client with gRPC's default limit of 4 MiB accepts. Its tag and length
/// take five bytes.
const MAX_CHANGE_BYTES: usize = (4 << 20) - 5;

/// Splits a change that is too large for one message. Each part has a piece of both objects, so a
/// client that ignores `continues` fails to parse them, and cannot take an object for absent.
fn split(change: api::Change) -> impl Iterator<Item = api::Change> {
    let count = match change.encoded_len() {
        ..=MAX_CHANGE_BYTES => 1,
        bytes => bytes / (MAX_CHANGE_BYTES / 2),
    };
    (0..count).map(move |index| {
        let piece = |object: &Bytes| {
            object.slice(object.len() * index / count..object.len() * (index + 1) / count)
        };
        api::Change {
            before: piece(&change.before),
            after: piece(&change.after),
            continues: index + 1 < count,
            ..change.clone()
        }
    })
}

#[tonic::async_trait]
impl History for GrpcApi {
    type ListChangesStream = ResponseStream<api::ListChangesResponse>;
    type ListAtStream = ResponseStream<api::ListResponse>;

    async fn list_changes(
        &self,
        request: Request<api::ListChangesRequest>,
    ) -> TonicResult<Self::ListChangesStream> {
        let (context, request) = CallContext::split(request);
        context.respond_with_stream(self.stream_changes(&context, request).await)
    }

    async fn list_at(
        &self,
        request: Request<api::ListAtRequest>,
    ) -> TonicResult<Self::ListAtStream> {
        let (mut context, request) = CallContext::split(request);
        let result = self.stream_past_objects(&mut context, &request).await;
        context.respond_with_stream(result)
    }
}

impl GrpcApi {
    async fn stream_changes(
        &self,
        context: &CallContext,
        request: api::ListChangesRequest,
    ) -> Result<ResponseStream<api::ListChangesResponse>> {
        let filter = Filter {
            resource: request.resource.map(|r| (r.group, r.resource)),
            namespace: request.namespace,
            name: request.name,
            since_ms: request.since_ms,
            after_revision: request.after_revision,
            before_revision: request.before_revision,
            with_routine: request.routine,
        };
        let limit = request.limit as usize;
        let history = &self.history;
        let (page, changes) = history.list_changes(&context.user, &filter, limit).await?;
        let parts = changes.into_iter().flat_map(split);
        let items = std::iter::once(Item::Page(page)).chain(parts.map(Item::Change));
        let messages = items.map(|item| api::ListChangesResponse { item: Some(item) });
        Ok(stream::iter(messages).map(Ok).boxed())
    }

    async fn stream_past_objects(
        &self,
        context: &mut CallContext,
        request: &api::ListAtRequest,
    ) -> Result<ResponseStream<api::ListResponse>> {
        let api::ListAtRequest {
            namespace,
            name,
            label_selector: labels,
            field_selector: fields,
            ..
        } = request;
        let user = &context.user;
        let resource_type = convert::resolve_resource(&self.storage, request.resource.as_ref())?;
        let mut selection = convert::parse_selection(&resource_type, namespace, labels, fields)?;
        if name.is_empty() {
            self.authorize_collection(user, "list", &resource_type, namespace, labels, fields)
                .await?;
        } else if fields.is_empty() {
            self.authorize(user, "get", &resource_type, "", namespace, name)
                .await?;
            convert::check_namespace(&resource_type, namespace)?;
            selection = selection.with_name(name)?;
        } else {
            return Err(Status::bad_request(
                "name and field_selector cannot be combined",
            ));
        }
        let list = ListRequest {
            selection,
            ..list_all_request(&resource_type, namespace)
        };
        let past = self.history.list_at(user, &list, request.time_ms).await?;
        context.warnings.extend(past.warning);
        Ok(Listed::Local(resource_type, past.page, None)
            .encode(ObjectEncoder::json(&self.storage)?))
    }
}
