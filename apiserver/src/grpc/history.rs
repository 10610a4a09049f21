//! The `kontiki.api.v1.History` service.

use futures::{StreamExt as _, stream};
use kontiki_proto::api;
use kontiki_proto::api::history_server::History;
use kontiki_proto::api::list_changes_response::Item;
use kontiki_registry::status::Status;
use tonic::Request;

use super::context::{CallContext, TonicResult};
use super::convert;
use super::state::GrpcApi;
use super::streams::{self, ResponseStream};
use crate::error::Result;
use crate::history::queries::Filter;
use crate::storage::list::{ListRequest, list_all_request};

#[tonic::async_trait]
impl History for GrpcApi {
    type ListChangesStream = ResponseStream<api::ListChangesResponse>;
    type ListAtStream = ResponseStream<api::ListResponse>;

    async fn list_changes(
        &self,
        request: Request<api::ListChangesRequest>,
    ) -> TonicResult<Self::ListChangesStream> {
        let (context, request) = CallContext::split(request);
        context.respond(self.stream_changes(&context, request).await)
    }

    async fn list_at(
        &self,
        request: Request<api::ListAtRequest>,
    ) -> TonicResult<Self::ListAtStream> {
        let (mut context, request) = CallContext::split(request);
        let result = self.stream_past_objects(&mut context, &request).await;
        context.respond(result)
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
        let items = std::iter::once(Item::Page(page)).chain(changes.into_iter().map(Item::Change));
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
            self.authorize(user, "get", &resource_type, "", namespace, name)?;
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
        Ok(streams::list_stream(resource_type, past.page))
    }
}
