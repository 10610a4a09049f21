//! The `kontiki.api.v1.Watches` service: one stream with the changes of several resource types.

use std::collections::VecDeque;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_proto::api::watches_server::Watches;
use kontiki_registry::status::Status;
use tonic::Request;

use super::context::{CallContext, TonicResult};
use super::convert;
use super::encoder::{CachingEncoder, Format, ObjectEncoder};
use super::state::GrpcApi;
use super::streams::{self, ResponseStream};
use crate::audit::context::in_operation;
use crate::error::Result;
use crate::request::options::WatchStart;
use crate::response::grpc_status::to_tonic;
use crate::verbs::merged_watch::{MergedItem, MergedWatch};
use crate::verbs::watch::WatchItem;

#[tonic::async_trait]
impl Watches for GrpcApi {
    type WatchStream = ResponseStream<api::WatchSelectionsResponse>;

    async fn watch(
        &self,
        request: Request<api::WatchSelectionsRequest>,
    ) -> TonicResult<Self::WatchStream> {
        let (mut context, request) = CallContext::split(request);
        let result = self.watch_selections(&mut context, &request).await;
        context.respond_with_stream(result)
    }
}

impl GrpcApi {
    async fn watch_selections(
        &self,
        context: &mut CallContext,
        request: &api::WatchSelectionsRequest,
    ) -> Result<ResponseStream<api::WatchSelectionsResponse>> {
        if !(1..=limits::MAX_WATCH_SELECTIONS).contains(&request.selections.len()) {
            return Err(Status::bad_request(format!(
                "selections: must have 1 to {} entries",
                limits::MAX_WATCH_SELECTIONS
            )));
        }
        let mut selections = Vec::new();
        let mut encoders = Vec::new();
        for selection in &request.selections {
            let api::Selection {
                resource,
                namespace,
                label_selector: labels,
                field_selector: fields,
                fields: mask,
            } = selection;
            if self.remote(resource.as_ref()).is_some() {
                return Err(Status::bad_request(
                    "an aggregated API has its own revisions; watch it with kontiki.api.v1.Resources",
                ));
            }
            let with_index = |mut error: Status| {
                error.message = format!("selections[{}]: {}", selections.len(), error.message);
                error
            };
            let resource_type =
                convert::resolve_resource(&self.storage, resource.as_ref()).map_err(with_index)?;
            let authorizing = self.authorize_collection(
                &context.user,
                "watch",
                &resource_type,
                namespace,
                labels,
                fields,
            );
            in_operation(selections.len(), authorizing).await?;
            context
                .warnings
                .extend(self.deprecation_warnings(&resource_type));
            selections.push(convert::parse_selection(
                &resource_type,
                namespace,
                labels,
                fields,
            )?);
            let format = Format::of(request.encoding(), &self.storage);
            let encoder =
                ObjectEncoder::new(&self.storage, format, mask, Some(&resource_type), "")?;
            encoders.push(encoder.with_cache(resource_type));
        }
        let after = convert::parse_revision(request.after_revision)?;
        if let Some(start) = after.map(WatchStart::After) {
            for selection in &selections {
                self.verbs
                    .check_watch_start(&context.user, selection, start)
                    .await?;
            }
        }
        let responder = Responder {
            watch: self.verbs.watch_merged(selections, after).await?,
            batch: VecDeque::new(),
            encoders,
            can_resume: after.is_some(),
        };
        let events = stream::try_unfold(responder, Responder::next_event);
        streams::with_failover(
            &self.storage,
            events.map_err(|e: Status| to_tonic(&e)).boxed(),
        )
    }
}

struct Responder {
    watch: MergedWatch,
    /// These events share their objects with the watch cache. Encoding copies an object, so that
    /// waits until the client can receive it.
    batch: VecDeque<MergedItem>,
    /// One for each selection.
    encoders: Vec<CachingEncoder>,
    /// Whether the client has the complete state of all selections.
    can_resume: bool,
}

impl Responder {
    async fn next_event(mut self) -> Result<Option<(api::WatchSelectionsResponse, Self)>> {
        loop {
            if let Some(item) = self.batch.pop_front() {
                return Ok(Some((self.convert(&item).await?, self)));
            }
            let Some(items) = self.watch.next().await.transpose()? else {
                return Ok(None);
            };
            self.batch = items.into();
        }
    }

    async fn convert(
        &mut self,
        (index, item): &MergedItem,
    ) -> Result<api::WatchSelectionsResponse> {
        let next = self.batch.front().map(|(_, next)| next);
        self.can_resume |= matches!(item, WatchItem::Bookmark(..));
        let event = streams::to_watch_response(&self.encoders[*index], item, next).await?;
        Ok(api::WatchSelectionsResponse {
            r#type: event.r#type,
            object: event.object,
            revision: if self.can_resume { event.revision } else { 0 },
            selection: *index as u32,
        })
    }
}
