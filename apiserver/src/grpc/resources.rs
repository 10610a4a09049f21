//! The `kontiki.api.v1.Resources` service, which serves every resource type with untyped objects.

use kontiki_proto::api;
use kontiki_proto::api::resources_server::Resources;
use kontiki_registry::authz;
use kontiki_registry::status::Status;
use tonic::Request;

use super::context::{CallContext, ENCODING_KEY, FIELDS_KEY, TonicResult};
use super::encoder::{Format, ObjectEncoder};
use super::state::GrpcApi;
use super::streams::ResponseStream;
use super::{convert, failover, survey};
use crate::authz::AccessDetails;
use crate::error::Result;

impl GrpcApi {
    /// Returns the encoder that a call's metadata asks for.
    fn encoder(
        &self,
        context: &CallContext,
        resource: Option<&api::Resource>,
        subresource: &str,
    ) -> Result<ObjectEncoder> {
        let encoding = match context.metadata(ENCODING_KEY)? {
            None | Some("json") => api::Encoding::Json,
            Some("protobuf") => api::Encoding::Protobuf,
            Some(other) => {
                let message = format!("{ENCODING_KEY}: must be json or protobuf, not {other:?}");
                return Err(Status::bad_request(message));
            }
        };
        let fields = Vec::from_iter(context.metadata(FIELDS_KEY)?.map(str::to_owned));
        let masked = resource.filter(|_| !fields.is_empty());
        let resource_type =
            masked.and_then(|r| convert::resolve_resource(&self.storage, Some(r)).ok());
        let format = Format::of(encoding, &self.storage);
        ObjectEncoder::new(
            &self.storage,
            format,
            &fields,
            resource_type.as_deref(),
            subresource,
        )
    }

    fn write_encoder(&self, context: &CallContext) -> Result<ObjectEncoder> {
        if context.metadata(FIELDS_KEY)?.is_some() {
            let message = format!("{FIELDS_KEY}: applies only to Get, List and Watch");
            return Err(Status::bad_request(message));
        }
        self.encoder(context, None, "")
    }
}

#[tonic::async_trait]
impl Resources for GrpcApi {
    type ListStream = ResponseStream<api::ListResponse>;
    type WatchStream = ResponseStream<api::WatchResponse>;
    type SurveyStream = ResponseStream<api::SurveyResponse>;

    async fn get(&self, request: Request<api::GetRequest>) -> TonicResult<api::Object> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let object = self.get_object(&mut context, &request).await?;
            let target = request.r#ref.unwrap_or_default();
            let encoder = self.encoder(&context, target.resource.as_ref(), &target.subresource)?;
            encoder.encode_fetched(object).await
        };
        let result = result.await;
        context.respond(result)
    }

    async fn list(&self, request: Request<api::ListRequest>) -> TonicResult<Self::ListStream> {
        let (mut context, request) = CallContext::split(request);
        let list = self.list_objects(&mut context, &request).await;
        let encoder = || self.encoder(&context, request.resource.as_ref(), "");
        context.respond_with_stream(list.and_then(|list| Ok(list.encode(encoder()?))))
    }

    async fn watch(&self, request: Request<api::WatchRequest>) -> TonicResult<Self::WatchStream> {
        let (mut context, request) = CallContext::split(request);
        let watch = self.watch_objects(&mut context, &request).await;
        let events = watch.and_then(|watch| {
            let encoder = self.encoder(&context, request.resource.as_ref(), "")?;
            failover::stream(&self.storage, &context, watch.encode(encoder))
        });
        context.respond_with_stream(events)
    }

    async fn survey(
        &self,
        request: Request<api::SurveyRequest>,
    ) -> TonicResult<Self::SurveyStream> {
        let (context, request) = CallContext::split(request);
        let everything = authz::Target::Resource {
            group: "*",
            resource: "*",
            subresource: "",
            namespace: "",
            name: "",
        };
        let allowed = self
            .authorizer
            .check_access(&context.user, "watch", everything, AccessDetails::default())
            .await;
        let start =
            |()| survey::survey_stream(self.storage.clone(), self.shutdown.clone(), request);
        let fail_over = |survey| failover::stream(&self.storage, &context, survey);
        context.respond(allowed.map(start).and_then(fail_over))
    }

    async fn create(&self, request: Request<api::CreateRequest>) -> TonicResult<api::Object> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            encoder.encode(self.create_object(&mut context, &request).await?)
        };
        let result = result.await;
        context.respond(result)
    }

    async fn update(&self, request: Request<api::UpdateRequest>) -> TonicResult<api::Object> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            encoder.encode(self.update_object(&mut context, &request, None).await?)
        };
        let result = result.await;
        context.respond(result)
    }

    async fn patch(&self, request: Request<api::PatchRequest>) -> TonicResult<api::Object> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            encoder.encode(self.patch_object(&mut context, &request).await?)
        };
        let result = result.await;
        context.respond(result)
    }

    async fn apply(&self, request: Request<api::ApplyRequest>) -> TonicResult<api::Object> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            encoder.encode(self.apply_object(&mut context, &request).await?)
        };
        let result = result.await;
        context.respond(result)
    }

    async fn delete(
        &self,
        request: Request<api::DeleteRequest>,
    ) -> TonicResult<api::DeleteResponse> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            let mut response = self.delete_object(&mut context, &request).await?;
            response.object = response.object.map(|o| encoder.encode(o)).transpose()?;
            Ok(response)
        };
        let result = result.await;
        context.respond(result)
    }

    async fn delete_collection(
        &self,
        request: Request<api::DeleteCollectionRequest>,
    ) -> TonicResult<api::DeleteCollectionResponse> {
        let (mut context, request) = CallContext::split(request);
        let result = self.delete_objects(&mut context, &request).await;
        context.respond(result)
    }

    async fn transact(
        &self,
        request: Request<api::TransactRequest>,
    ) -> TonicResult<api::TransactResponse> {
        let (mut context, request) = CallContext::split(request);
        let result = async {
            let encoder = self.write_encoder(&context)?;
            let mut response = self.transact_objects(&mut context, &request).await?;
            let objects = response.objects.into_iter().map(|o| encoder.encode(o));
            response.objects = objects.collect::<Result<_>>()?;
            Ok(response)
        };
        let result = result.await;
        context.respond(result)
    }
}
