//! The gRPC door: `kontiki.api.v1.Resources`, health and reflection.

mod convert;
pub(crate) mod errors;
mod streams;
mod survey;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_proto::api::resources_server::{Resources, ResourcesServer, SERVICE_NAME};
use kontiki_registry::rbac::{self, User};
use kontiki_registry::row::{Row, Verb};
use kontiki_registry::status::Status;
use tonic::{Request, Response};
use tonic_health::ServingStatus;

use crate::auth::Caller;
use crate::core::Core;
use crate::error::Result;
use crate::facts;
use crate::health;
use crate::query::{default_manager, only_name};
use crate::sub::scale;
use crate::verbs::served;
use crate::verbs::watch::{Begin, WatchRequest};

use errors::to_tonic;
use streams::Answers;

/// The services of the gRPC door as one router.
pub(crate) fn router(core: &Arc<Core>, extra: Option<axum::Router>) -> axum::Router {
    let service = ResourcesServer::new(Door { core: core.clone() })
        .max_decoding_message_size(limits::BODY_BYTES)
        .max_encoding_message_size(usize::MAX);
    let (reporter, health) = tonic_health::server::health_reporter();
    core.env.spawn("grpc-health", Box::pin(report(core.clone(), reporter)));
    let mut routes = tonic::service::Routes::new(service).add_service(health);
    // Of what this port serves to programs, and nothing else that is spoken somewhere.
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_file_descriptor_set(kontiki_proto::descriptors_of(&[SERVICE_NAME]))
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    match (reflection().build_v1(), reflection().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => routes = routes.add_service(v1).add_service(v1alpha),
        (Err(error), _) | (_, Err(error)) => tracing::error!(%error, "no gRPC reflection"),
    }
    let router = routes.into_axum_router().layer(axum::middleware::map_response(too_long));
    match extra {
        Some(extra) => router.merge(extra),
        None => router,
    }
}

/// What the transport says of a request above the limit has the code of an expired revision, and clients would list again for ever. It is told
/// from our own answers by its lack of details.
async fn too_long(response: http::Response<Body>) -> http::Response<Body> {
    let headers = response.headers();
    let expired = headers.get("grpc-status").is_some_and(|status| *status == *"11");
    if !expired || headers.contains_key("grpc-status-details-bin") {
        return response;
    }
    to_tonic(&Status::too_large(limits::BODY_BYTES)).into_http()
}

/// How often readiness is looked at besides, while there is none and afterwards: not all that it depends on can be waited for.
const HEALTH_EVERY: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Keeps the health service in step with the server's readiness: that of the service, and that of the empty name, which probes ask for.
async fn report(core: Arc<Core>, reporter: tonic_health::server::HealthReporter) {
    let tell = async |status| {
        for name in ["", SERVICE_NAME] {
            reporter.set_service_status(name, status).await;
        }
    };
    loop {
        let status = core.kv.status();
        let ready = health::is_ready(&core);
        tell(if ready { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
        tokio::select! {
            () = core.kv.status_changed(status) => {}
            () = core.env.sleep(HEALTH_EVERY[usize::from(ready)]) => {}
            () = core.stopped() => return tell(ServingStatus::NotServing).await,
        }
    }
}

/// A request that writes.
trait Writes {
    fn options(&mut self) -> &mut Option<api::WriteOptions>;
}

macro_rules! writes {
    ($($request:ident)*) => {
        $(impl Writes for api::$request {
            fn options(&mut self) -> &mut Option<api::WriteOptions> {
                &mut self.options
            }
        })*
    };
}

writes! { CreateRequest UpdateRequest PatchRequest ApplyRequest DeleteRequest DeleteCollectionRequest TransactRequest }

/// Who writes, and what. A write that names no manager is one of the client's program, as at the other door.
fn open<T: Writes>(request: Request<T>) -> (User, T) {
    let user = Door::user(&request);
    let agent = request.metadata().get("user-agent").and_then(|agent| agent.to_str().ok()).map(default_manager);
    let mut request = request.into_inner();
    let options = request.options().get_or_insert_default();
    if options.field_manager.is_empty() {
        options.field_manager = agent.unwrap_or_default();
    }
    (user, request)
}

/// The service.
#[derive(Clone, Debug)]
pub(crate) struct Door {
    core: Arc<Core>,
}

impl Door {
    fn user<T>(request: &Request<T>) -> User {
        request.extensions().get::<Caller>().map_or_else(User::anonymous, |c| c.0.clone())
    }

    /// The same question that the REST door asks.
    fn authorize(&self, user: &User, verb: &str, row: &Row, sub: &str, namespace: &str, name: &str) -> Result<()> {
        // The name of a new object is the one in it, not the one that the request gives beside it.
        let name = if verb == "create" && sub.is_empty() { "" } else { name };
        self.core.allow(user, verb, asked(row, sub, namespace, name))?;
        served_verb(verb, row, sub)
    }

    /// The same of a list or a watch, by its selectors of labels and of fields.
    async fn authorize_all(&self, user: &User, verb: &str, row: &Row, namespace: &str, labels: &str, fields: &str) -> Result<()> {
        self.core.allow_patiently(user, verb, asked(row, "", namespace, only_name(fields)), labels).await?;
        served_verb(verb, row, "")
    }

    async fn get_object(&self, user: &User, request: &api::GetRequest) -> Result<api::Object> {
        let named = convert::named(&self.core, request.r#ref.as_ref())?;
        let target = &named.target;
        self.core.allow_patiently(user, "get", asked(&target.row, &named.sub, &target.namespace, &target.name), "").await?;
        served_verb("get", &target.row, &named.sub)?;
        named.sub()?;
        let object = match convert::revision(request.revision)? {
            None => self.core.get(target, None).await?,
            Some(revision) => self.core.get_at(target, revision).await?,
        };
        match named.sub.as_str() {
            "" | "status" => Ok(convert::from_cached(&target.row, &object)),
            "scale" => {
                let paths = scale::Paths::of(&self.core, &target.row);
                Ok(convert::from_tree(&scale::of(&paths, &served(&target.row, object.value()))?))
            }
            other => Err(Status::unimplemented(&format!("Get of subresource {other}"))),
        }
    }

    async fn list_objects(&self, user: &User, request: &api::ListRequest) -> Result<Answers<api::ListResponse>> {
        let list = convert::list(&self.core, request)?;
        let row = list.selection.row.clone();
        self.authorize_all(user, "list", &row, &list.selection.namespace, &request.label_selector, &request.field_selector).await?;
        Ok(streams::list(row, self.core.list(&list).await?))
    }

    async fn watch_objects(&self, user: &User, request: &api::WatchRequest) -> Result<Answers<api::WatchResponse>> {
        let row = convert::row(&self.core, request.resource.as_ref())?;
        self.authorize_all(user, "watch", &row, &request.namespace, &request.label_selector, &request.field_selector).await?;
        let selection = convert::select(&row, &request.namespace, &request.label_selector, &request.field_selector)?;
        let begin = convert::revision(request.after_revision)?.map_or(Begin::State(None), Begin::After);
        // A gRPC stream lives as long as its client wants: HTTP/2 pings find the dead ones.
        let timeout = Some(std::time::Duration::from_secs(365 * 86_400));
        let watch = WatchRequest { selection, begin, bookmarks: request.bookmarks, mark_end: true, timeout };
        Ok(streams::watch(row, self.core.watch(watch).await?))
    }
}

fn asked<'a>(row: &'a Row, sub: &'a str, namespace: &'a str, name: &'a str) -> rbac::Target<'a> {
    // A namespace lies in itself, as in its URL. Other kinds without one lie in none, whatever the request says: no RoleBinding reaches them.
    let outside = if row.group.is_empty() && row.plural == "namespaces" { name } else { "" };
    rbac::Target::row(row, sub, if row.namespaced { namespace } else { outside }, name)
}

fn served_verb(verb: &str, row: &Row, sub: &str) -> Result<()> {
    if sub.is_empty() && !Verb::parse(verb).is_some_and(|v| row.has_verb(v)) { Err(Status::method_not_allowed()) } else { Ok(()) }
}

/// Says on the request's span what it is about.
fn tell(resource: Option<&api::Resource>, namespace: &str, name: &str) {
    facts::tell(&tracing::Span::current(), resource.map_or("", |r| &r.resource), namespace, name);
}

/// The same, of one object.
fn tell_ref(object: Option<&api::ObjectRef>) {
    if let Some(object) = object {
        tell(object.resource.as_ref(), &object.namespace, &object.name);
    }
}

fn answer<T>(result: Result<T>) -> std::result::Result<Response<T>, tonic::Status> {
    result.map(Response::new).map_err(|status| to_tonic(&status))
}

/// An answer to a write: warnings travel as metadata.
fn answer_write<T>(result: Result<T>, warnings: &[String]) -> std::result::Result<Response<T>, tonic::Status> {
    let mut response = answer(result)?;
    for warning in errors::fitting(warnings) {
        if let Ok(value) = warning.parse() {
            response.metadata_mut().append("warning", value);
        }
    }
    Ok(response)
}

#[tonic::async_trait]
impl Resources for Door {
    type ListStream = Answers<api::ListResponse>;
    type WatchStream = Answers<api::WatchResponse>;
    type SurveyStream = Answers<api::SurveyResponse>;

    async fn get(&self, request: Request<api::GetRequest>) -> std::result::Result<Response<api::Object>, tonic::Status> {
        tell_ref(request.get_ref().r#ref.as_ref());
        answer(self.get_object(&Self::user(&request), request.get_ref()).await)
    }

    async fn list(&self, request: Request<api::ListRequest>) -> std::result::Result<Response<Self::ListStream>, tonic::Status> {
        tell(request.get_ref().resource.as_ref(), &request.get_ref().namespace, "");
        answer(self.list_objects(&Self::user(&request), request.get_ref()).await)
    }

    async fn watch(&self, request: Request<api::WatchRequest>) -> std::result::Result<Response<Self::WatchStream>, tonic::Status> {
        tell(request.get_ref().resource.as_ref(), &request.get_ref().namespace, "");
        answer(self.watch_objects(&Self::user(&request), request.get_ref()).await)
    }

    async fn survey(&self, request: Request<api::SurveyRequest>) -> std::result::Result<Response<Self::SurveyStream>, tonic::Status> {
        let user = Self::user(&request);
        let everything = rbac::Target::Resource { group: "*", resource: "*", subresource: "", namespace: "", name: "" };
        let allowed = self.core.allow(&user, "watch", everything);
        answer(allowed.map(|()| survey::survey(self.core.clone(), request.into_inner())))
    }

    async fn create(&self, request: Request<api::CreateRequest>) -> std::result::Result<Response<api::Object>, tonic::Status> {
        tell(request.get_ref().resource.as_ref(), &request.get_ref().namespace, &request.get_ref().name);
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.create_object(&user, &request, &mut warnings).await, &warnings)
    }

    async fn update(&self, request: Request<api::UpdateRequest>) -> std::result::Result<Response<api::Object>, tonic::Status> {
        tell_ref(request.get_ref().r#ref.as_ref());
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.update_object(&user, &request, &mut warnings).await, &warnings)
    }

    async fn patch(&self, request: Request<api::PatchRequest>) -> std::result::Result<Response<api::Object>, tonic::Status> {
        tell_ref(request.get_ref().r#ref.as_ref());
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.patch_object(&user, &request, &mut warnings).await, &warnings)
    }

    async fn apply(&self, request: Request<api::ApplyRequest>) -> std::result::Result<Response<api::Object>, tonic::Status> {
        tell_ref(request.get_ref().r#ref.as_ref());
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.apply_object(&user, &request, &mut warnings).await, &warnings)
    }

    async fn delete(&self, request: Request<api::DeleteRequest>) -> std::result::Result<Response<api::DeleteResponse>, tonic::Status> {
        tell_ref(request.get_ref().r#ref.as_ref());
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.delete_object(&user, &request, &mut warnings).await, &warnings)
    }

    async fn delete_collection(
        &self,
        request: Request<api::DeleteCollectionRequest>,
    ) -> std::result::Result<Response<api::DeleteCollectionResponse>, tonic::Status> {
        if let Some(list) = &request.get_ref().list {
            tell(list.resource.as_ref(), &list.namespace, "");
        }
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.delete_objects(&user, &request, &mut warnings).await, &warnings)
    }

    async fn transact(
        &self,
        request: Request<api::TransactRequest>,
    ) -> std::result::Result<Response<api::TransactResponse>, tonic::Status> {
        let (mut warnings, (user, request)) = (Vec::new(), open(request));
        answer_write(self.transact_objects(&user, &request, &mut warnings).await, &warnings)
    }
}
