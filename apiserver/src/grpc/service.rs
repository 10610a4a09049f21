//! The `kontiki.api.v1.Resources` service: authorizes each call and serves the read methods.

use std::sync::Arc;

use kontiki_proto::api;
use kontiki_proto::api::resources_server::Resources;
use kontiki_registry::authz::{self, User};
use kontiki_registry::resource_type::{ResourceType, Verb};
use kontiki_registry::status::Status;
use tonic::{Request, Response};

use super::streams::{self, ResponseStream};
use super::{convert, survey};
use crate::authz::Authorizer;
use crate::error::Result;
use crate::request::options::{WatchRequest, WatchStart};
use crate::request::query::{default_field_manager, exact_name_match};
use crate::request::request_info;
use crate::request::user::Caller;
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;
use crate::storage::scale::{self, ScalePaths};
use crate::storage::versions::to_served_version;
use crate::subresources::Subresources;
use crate::util::shutdown::Shutdown;
use crate::verbs::Verbs;

/// A request message that has write options.
trait WriteRequest {
    fn options(&mut self) -> &mut Option<api::WriteOptions>;
}

macro_rules! writes {
    ($($request:ident)*) => {
        $(impl WriteRequest for api::$request {
            fn options(&mut self) -> &mut Option<api::WriteOptions> {
                &mut self.options
            }
        })*
    };
}

writes! {
    CreateRequest UpdateRequest PatchRequest ApplyRequest DeleteRequest DeleteCollectionRequest
    TransactRequest
}

/// Returns the user and the message of a write request. As in the REST front end, the field manager
/// defaults to the client's user agent.
fn unpack_write<T: WriteRequest>(request: Request<T>) -> (User, T) {
    let user = ResourcesService::user(&request);
    let user_agent = request
        .metadata()
        .get("user-agent")
        .and_then(|user_agent| user_agent.to_str().ok())
        .map(default_field_manager);
    let mut request = request.into_inner();
    let options = request.options().get_or_insert_default();
    if options.field_manager.is_empty() {
        options.field_manager = user_agent.unwrap_or_default();
    }
    (user, request)
}

/// The implementation of `kontiki.api.v1.Resources`.
pub(crate) struct ResourcesService {
    pub(crate) shutdown: Shutdown,
    pub(crate) storage: Arc<Storage>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) verbs: Arc<Verbs>,
    pub(crate) subresources: Arc<Subresources>,
}

impl ResourcesService {
    fn user<T>(request: &Request<T>) -> User {
        request
            .extensions()
            .get::<Caller>()
            .map_or_else(User::anonymous, |c| c.0.clone())
    }

    /// Authorizes a request as the REST front end does, and checks that the resource supports the
    /// verb.
    pub(super) fn authorize(
        &self,
        user: &User,
        verb: &str,
        resource_type: &ResourceType,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<()> {
        // A new object takes its name from its metadata, so the name in the request must not be
        // used for authorization.
        let name = if verb == "create" && subresource.is_empty() {
            ""
        } else {
            name
        };
        self.authorizer.check_access(
            user,
            verb,
            authz_target(resource_type, subresource, namespace, name),
        )?;
        check_verb_supported(verb, resource_type, subresource)
    }

    /// Authorizes a list or a watch, taking its label and field selectors into account.
    async fn authorize_collection(
        &self,
        user: &User,
        verb: &str,
        resource_type: &ResourceType,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Result<()> {
        self.authorizer
            .check_access_with_recheck(
                user,
                verb,
                authz_target(resource_type, "", namespace, exact_name_match(fields)),
                labels,
            )
            .await?;
        check_verb_supported(verb, resource_type, "")
    }

    async fn get_object(&self, user: &User, request: &api::GetRequest) -> Result<api::Object> {
        let object_ref = convert::resolve_ref(&self.storage, request.r#ref.as_ref())?;
        let target = &object_ref.target;
        self.authorizer
            .check_access_with_recheck(
                user,
                "get",
                authz_target(
                    &target.resource_type,
                    &object_ref.subresource,
                    &target.namespace,
                    &target.name,
                ),
                "",
            )
            .await?;
        check_verb_supported("get", &target.resource_type, &object_ref.subresource)?;
        object_ref.resolve_subresource()?;
        let object = match convert::parse_revision(request.revision)? {
            None => self.verbs.get(target, None).await?,
            Some(revision) => self.verbs.get_at(target, revision).await?,
        };
        match object_ref.subresource.as_str() {
            "" | "status" => Ok(convert::from_cached(&target.resource_type, &object)),
            "scale" => {
                let paths = ScalePaths::for_resource(&self.storage, &target.resource_type);
                Ok(convert::from_json(&scale::from_parent(
                    &paths,
                    &to_served_version(&target.resource_type, object.value()),
                )?))
            }
            other => Err(Status::unimplemented(&format!(
                "Get of subresource {other}"
            ))),
        }
    }

    async fn list_objects(
        &self,
        user: &User,
        request: &api::ListRequest,
    ) -> Result<ResponseStream<api::ListResponse>> {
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
        Ok(streams::list_stream(
            resource_type,
            self.verbs.list(&list).await?,
        ))
    }

    async fn watch_objects(
        &self,
        user: &User,
        request: &api::WatchRequest,
    ) -> Result<ResponseStream<api::WatchResponse>> {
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
        let selection = convert::parse_selection(
            &resource_type,
            &request.namespace,
            &request.label_selector,
            &request.field_selector,
        )?;
        let start = convert::parse_revision(request.after_revision)?
            .map_or(WatchStart::InitialEvents(None), WatchStart::After);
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
        Ok(streams::watch_stream(
            resource_type,
            self.verbs.watch(watch).await?,
        ))
    }
}

fn authz_target<'a>(
    resource_type: &'a ResourceType,
    subresource: &'a str,
    namespace: &'a str,
    name: &'a str,
) -> authz::Target<'a> {
    // A Namespace is authorized in its own namespace, as in its REST URL. For other cluster-scoped
    // resources the request's namespace is ignored, so that no RoleBinding can grant access to
    // them.
    let own_namespace = if resource_type.group.is_empty() && resource_type.plural == "namespaces" {
        name
    } else {
        ""
    };
    authz::Target::for_resource(
        resource_type,
        subresource,
        if resource_type.namespaced {
            namespace
        } else {
            own_namespace
        },
        name,
    )
}

fn check_verb_supported(verb: &str, resource_type: &ResourceType, subresource: &str) -> Result<()> {
    if subresource.is_empty() && !Verb::parse(verb).is_some_and(|v| resource_type.has_verb(v)) {
        Err(Status::method_not_allowed())
    } else {
        Ok(())
    }
}

/// Records the request's resource, namespace and name on its tracing span.
fn trace_target(resource: Option<&api::Resource>, namespace: &str, name: &str) {
    request_info::record_target(
        &tracing::Span::current(),
        resource.map_or("", |r| &r.resource),
        namespace,
        name,
    );
}

/// Records the referenced object on the request's tracing span.
fn trace_object_ref(object: Option<&api::ObjectRef>) {
    if let Some(object) = object {
        trace_target(object.resource.as_ref(), &object.namespace, &object.name);
    }
}

fn to_response<T>(result: Result<T>) -> std::result::Result<Response<T>, tonic::Status> {
    result
        .map(Response::new)
        .map_err(|status| to_tonic(&status))
}

/// Builds the response to a write, with the warnings as gRPC metadata.
fn to_write_response<T>(
    result: Result<T>,
    warnings: &[String],
) -> std::result::Result<Response<T>, tonic::Status> {
    let mut response = to_response(result)?;
    for warning in crate::response::grpc_status::limit_warnings(warnings) {
        if let Ok(value) = warning.parse() {
            response.metadata_mut().append("warning", value);
        }
    }
    Ok(response)
}

#[tonic::async_trait]
impl Resources for ResourcesService {
    type ListStream = ResponseStream<api::ListResponse>;
    type WatchStream = ResponseStream<api::WatchResponse>;
    type SurveyStream = ResponseStream<api::SurveyResponse>;

    async fn get(
        &self,
        request: Request<api::GetRequest>,
    ) -> std::result::Result<Response<api::Object>, tonic::Status> {
        trace_object_ref(request.get_ref().r#ref.as_ref());
        to_response(
            self.get_object(&Self::user(&request), request.get_ref())
                .await,
        )
    }

    async fn list(
        &self,
        request: Request<api::ListRequest>,
    ) -> std::result::Result<Response<Self::ListStream>, tonic::Status> {
        trace_target(
            request.get_ref().resource.as_ref(),
            &request.get_ref().namespace,
            "",
        );
        to_response(
            self.list_objects(&Self::user(&request), request.get_ref())
                .await,
        )
    }

    async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> std::result::Result<Response<Self::WatchStream>, tonic::Status> {
        trace_target(
            request.get_ref().resource.as_ref(),
            &request.get_ref().namespace,
            "",
        );
        to_response(
            self.watch_objects(&Self::user(&request), request.get_ref())
                .await,
        )
    }

    async fn survey(
        &self,
        request: Request<api::SurveyRequest>,
    ) -> std::result::Result<Response<Self::SurveyStream>, tonic::Status> {
        let user = Self::user(&request);
        let everything = authz::Target::Resource {
            group: "*",
            resource: "*",
            subresource: "",
            namespace: "",
            name: "",
        };
        let allowed = self.authorizer.check_access(&user, "watch", everything);
        to_response(allowed.map(|()| {
            survey::survey_stream(
                self.storage.clone(),
                self.shutdown.clone(),
                request.into_inner(),
            )
        }))
    }

    async fn create(
        &self,
        request: Request<api::CreateRequest>,
    ) -> std::result::Result<Response<api::Object>, tonic::Status> {
        trace_target(
            request.get_ref().resource.as_ref(),
            &request.get_ref().namespace,
            &request.get_ref().name,
        );
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.create_object(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn update(
        &self,
        request: Request<api::UpdateRequest>,
    ) -> std::result::Result<Response<api::Object>, tonic::Status> {
        trace_object_ref(request.get_ref().r#ref.as_ref());
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.update_object(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn patch(
        &self,
        request: Request<api::PatchRequest>,
    ) -> std::result::Result<Response<api::Object>, tonic::Status> {
        trace_object_ref(request.get_ref().r#ref.as_ref());
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.patch_object(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn apply(
        &self,
        request: Request<api::ApplyRequest>,
    ) -> std::result::Result<Response<api::Object>, tonic::Status> {
        trace_object_ref(request.get_ref().r#ref.as_ref());
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.apply_object(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn delete(
        &self,
        request: Request<api::DeleteRequest>,
    ) -> std::result::Result<Response<api::DeleteResponse>, tonic::Status> {
        trace_object_ref(request.get_ref().r#ref.as_ref());
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.delete_object(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn delete_collection(
        &self,
        request: Request<api::DeleteCollectionRequest>,
    ) -> std::result::Result<Response<api::DeleteCollectionResponse>, tonic::Status> {
        if let Some(list) = &request.get_ref().list {
            trace_target(list.resource.as_ref(), &list.namespace, "");
        }
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.delete_objects(&user, &request, &mut warnings).await,
            &warnings,
        )
    }

    async fn transact(
        &self,
        request: Request<api::TransactRequest>,
    ) -> std::result::Result<Response<api::TransactResponse>, tonic::Status> {
        let mut warnings = Vec::new();
        let (user, request) = unpack_write(request);
        to_write_response(
            self.transact_objects(&user, &request, &mut warnings).await,
            &warnings,
        )
    }
}
