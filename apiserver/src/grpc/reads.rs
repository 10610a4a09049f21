//! The read verbs of the gRPC front end: get, list and watch.

use kontiki_proto::api;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::warnings;

use super::context::{CallContext, trace_object_ref, trace_target};
use super::convert::{self, FULL_OBJECT_SUBRESOURCES};
use super::encoder::Fetched;
use super::state::{GrpcApi, authz_target, check_verb_supported};
use super::streams::{Listed, Watched};
use crate::authz::AccessDetails;
use crate::error::Result;
use crate::memory;
use crate::request::options::{WatchRequest, WatchStart};
use crate::request::user::is_cluster_component;
use crate::storage::cache::capacity::is_optional;
use crate::storage::scale::{self, ScalePaths};
use crate::storage::versions::{bytes_to_serve, to_served_version};

impl GrpcApi {
    pub(super) fn deprecation_warnings(&self, resource_type: &ResourceType) -> Vec<String> {
        let custom = self.storage.custom_resource(resource_type);
        let custom = custom.and_then(|custom| custom.deprecation_warning.clone());
        let built_in = warnings::for_resource_type(resource_type).map(str::to_owned);
        custom.into_iter().chain(built_in).collect()
    }

    pub(super) async fn get_object(
        &self,
        context: &mut CallContext,
        request: &api::GetRequest,
    ) -> Result<Fetched> {
        trace_object_ref(request.r#ref.as_ref());
        if let Some((remote, object)) = self.remote_object(request.r#ref.as_ref()) {
            return Box::pin(remote.get(context, object, request.revision))
                .await
                .map(Fetched::Other);
        }
        let user = &context.user;
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = &object_ref.target;
        self.authorizer
            .check_access(
                user,
                "get",
                authz_target(
                    &target.resource_type,
                    &object_ref.subresource,
                    &target.namespace,
                    &target.name,
                ),
                AccessDetails::version(&target.resource_type.version),
            )
            .await?;
        check_verb_supported("get", &target.resource_type, &object_ref.subresource)?;
        object_ref.resolve_subresource()?;
        context
            .warnings
            .extend(self.deprecation_warnings(&target.resource_type));
        let object = match convert::parse_revision(request.revision)? {
            None => self.verbs.get(target, None).await?,
            Some(revision) => {
                self.verbs
                    .check_get_revision(user, target, &object_ref.subresource, revision)
                    .await?;
                self.verbs.get_at(target, revision).await?
            }
        };
        let is_rendered = object_ref.subresource == "scale";
        memory::reserve_for_response(bytes_to_serve(&target.resource_type, &object, is_rendered))
            .await?;
        match object_ref.subresource.as_str() {
            name if FULL_OBJECT_SUBRESOURCES.contains(&name) => {
                Ok(Fetched::Cached(target.resource_type.clone(), object))
            }
            "scale" => {
                let paths = ScalePaths::for_resource(&self.storage, &target.resource_type);
                let parent = to_served_version(&target.resource_type, object.value());
                let scale = scale::from_parent(&paths, &parent)?;
                Ok(Fetched::Other(convert::from_json(&scale)))
            }
            other => Err(convert::unsupported_subresource("Get", other)),
        }
    }

    pub(super) async fn list_objects(
        &self,
        context: &mut CallContext,
        request: &api::ListRequest,
    ) -> Result<Listed> {
        trace_target(request.resource.as_ref(), &request.namespace, "");
        if let Some(remote) = self.remote(request.resource.as_ref()) {
            return Box::pin(remote.list(context, request))
                .await
                .map(Listed::Aggregated);
        }
        let user = &context.user;
        let list = convert::list_request(&self.storage, request)?;
        let resource_type = list.selection.resource_type.clone();
        self.authorize_collection(
            user,
            "list",
            &resource_type,
            &list.selection.namespace,
            &request.label_selector,
            &request.field_selector,
        )
        .await?;
        context
            .warnings
            .extend(self.deprecation_warnings(&resource_type));
        self.verbs.check_list_revision(user, "list", &list).await?;
        // Controllers keep every object of a resource that is not optional. If it does not fit, a
        // paged list would run their server out of memory.
        let is_kept =
            is_cluster_component(user) && !is_optional(&resource_type.storage_prefix(None));
        let (page, rest) = match self.verbs.needs_pages(&list) && !is_kept {
            true => Box::pin(self.verbs.list_in_pages(&list)).await?,
            false => (self.verbs.list(&list).await?, None),
        };
        Ok(Listed::Local(resource_type, page, rest.map(Box::new)))
    }

    pub(super) async fn watch_objects(
        &self,
        context: &mut CallContext,
        request: &api::WatchRequest,
    ) -> Result<Watched> {
        trace_target(request.resource.as_ref(), &request.namespace, "");
        if let Some(remote) = self.remote(request.resource.as_ref()) {
            return Box::pin(remote.watch(context, request))
                .await
                .map(Watched::Aggregated);
        }
        let user = &context.user;
        let resource_type = convert::resolve_resource(&self.storage, request.resource.as_ref())?;
        self.authorize_collection(
            user,
            "watch",
            &resource_type,
            &request.namespace,
            &request.label_selector,
            &request.field_selector,
        )
        .await?;
        context
            .warnings
            .extend(self.deprecation_warnings(&resource_type));
        let selection = convert::parse_selection(
            &resource_type,
            &request.namespace,
            &request.label_selector,
            &request.field_selector,
        )?;
        let start = convert::parse_revision(request.after_revision)?
            .map_or(WatchStart::InitialEvents(None), WatchStart::After);
        self.verbs
            .check_watch_start(user, &selection, start)
            .await?;
        // A gRPC watch stays open as long as its client wants. HTTP/2 pings detect dead
        // connections.
        let timeout = Some(std::time::Duration::from_secs(365 * 86_400));
        let watch = WatchRequest {
            selection,
            start,
            allow_bookmarks: request.bookmarks,
            send_initial_events_end: true,
            timeout,
        };
        Ok(Watched::Local(
            resource_type,
            Box::new(self.verbs.watch(watch).await?),
        ))
    }
}
