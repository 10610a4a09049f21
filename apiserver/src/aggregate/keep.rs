//! Which APIs other servers serve, whether they answer, and what they say of themselves. Every server looks for itself; one writes it down.

use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use kontiki_base::limits;
use kontiki_registry::aggregation::{self, Remote, Unavailable};
use kontiki_registry::hooks::place::Place;
use kontiki_registry::rbac::User;
use kontiki_registry::select::LabelSelector;
use kontiki_registry::val::{int_at, str_at};
use serde_json::{Value, json};

use super::identity::Front;
use super::pass;
use crate::bootstrap::{options, server_user};
use crate::core::Core;
use crate::error::Result;
use crate::path::Path;
use crate::sub::binding::set_condition;
use crate::verbs::Target;
use crate::verbs::list::{ListRequest, Selection};
use crate::verbs::update::Update;

/// How often an API that answers is looked at, one that does not, and the wait before the cache is asked again.
const FINE: Duration = Duration::from_secs(30);
const DOWN: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(200);
/// How long it may take to say what it serves.
const PATIENCE: Duration = Duration::from_secs(5);

/// An API of another server.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    /// The name of its `APIService`.
    name: String,
    /// Where its server is.
    pub(crate) place: Place,
    /// Whoever answers there is believed.
    pub(crate) anybody: bool,
    /// What discovery says.
    pub(crate) remote: Remote,
}

/// All of them, as they were found last.
#[derive(Default)]
pub(crate) struct Apis {
    known: RwLock<Arc<Vec<Api>>>,
    front: OnceLock<Option<Front>>,
    /// The sessions of nodes, if this server holds any: they know what is used.
    pub(crate) sessions: OnceLock<axum::Router>,
}

impl Apis {
    /// Says who this server is: once, when it starts.
    pub(crate) fn introduce(&self, front: Option<Front>) {
        // It is said once: there is nobody to say it a second time.
        let _ = self.front.set(front);
    }

    /// Who this server is to others.
    pub(crate) fn front(&self) -> Option<&Front> {
        self.front.get().and_then(Option::as_ref)
    }

    fn known(&self) -> Arc<Vec<Api>> {
        self.known.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, apis: Vec<Api>) {
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(apis);
    }
}

impl Core {
    /// The API that a path belongs to, if another server serves it.
    pub(crate) fn api_of(&self, path: &Path) -> Option<Api> {
        let known = self.apis.known();
        if known.is_empty() {
            return None;
        }
        let (group, version) = match path {
            Path::Resource(path) => (path.group.as_str(), path.version.as_str()),
            Path::Other(path) => path.strip_prefix("/openapi/v3").unwrap_or(path).strip_prefix("/apis/")?.split_once('/')?,
        };
        let api = known.iter().find(|api| api.remote.group == group && api.remote.version == version)?;
        (!self.registry().has_version(group, version)).then(|| api.clone())
    }

    /// What discovery has to say of other servers, in its order.
    pub(crate) fn remotes(&self) -> Vec<Remote> {
        let registry = self.registry();
        let known = self.apis.known();
        let remote = known.iter().map(|api| &api.remote).filter(|remote| !registry.has_version(&remote.group, &remote.version));
        let mut all: Vec<Remote> = remote.cloned().collect();
        aggregation::sort(&mut all);
        all
    }
}

/// Looks at all of them until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    let row = core.builtin("apiregistration.k8s.io", "v1", "apiservices");
    loop {
        let Some(cache) = core.cache(&row).await else {
            core.env.sleep(RETRY).await;
            continue;
        };
        let mut ticks = cache.subscribe();
        let (_, objects) = cache.snapshot(row.storage_prefix(None).as_bytes(), || core.hub.applied());
        let wanted: Vec<Value> =
            objects.iter().map(|object| object.value()).filter(|object| object["spec"]["service"].is_object()).collect();
        let before = core.apis.known();
        let old = |object: &Value| before.iter().find(|api| object["metadata"]["name"] == api.name.as_str());
        // One that is taken back is gone at once, however long the others take to answer.
        core.apis.set(wanted.iter().filter_map(old).cloned().collect());
        let found = join_all(wanted.iter().map(|object| look(&core, object, old(object)))).await;
        let mut wait = if wanted.is_empty() { Duration::from_secs(3_600) } else { FINE };
        core.apis.set(found.iter().filter_map(|(api, _)| api.clone()).collect());
        for (object, (_, state)) in wanted.iter().zip(&found) {
            wait = if state.is_err() { DOWN } else { wait };
            if core.kv.status().is_leader
                && let Err(status) = note(&core, object, state).await
            {
                tracing::debug!(%status, "the state of an API cannot be written down yet");
                wait = DOWN;
            }
        }
        tokio::select! {
            changed = ticks.changed() => if changed.is_err() { return },
            () = core.env.sleep(wait) => {}
            () = core.stopped() => return,
        }
    }
}

/// Writes down whether an API answers.
async fn note(core: &Arc<Core>, object: &Value, state: &std::result::Result<(), Unavailable>) -> Result<()> {
    let (condition, now) = (aggregation::condition(state), core.now());
    let noted = |live: &Value| {
        let mut new = live.clone();
        set_condition(&mut new, condition.clone(), &now);
        new
    };
    if noted(object) == *object {
        return Ok(());
    }
    let target = Target::of(&core.builtin("apiregistration.k8s.io", "v1", "apiservices"), "", str_at(object, &["metadata", "name"]));
    core.update(&server_user(), &Update::own(target, |live| Ok(noted(live))), &options()).await.map(|_| ())
}

/// An API, and why it does not answer. `before`: what was known of it.
async fn look(core: &Arc<Core>, object: &Value, before: Option<&Api>) -> (Option<Api>, std::result::Result<(), Unavailable>) {
    let spec = &object["spec"];
    let place = match Place::of(spec) {
        Ok(place) => place,
        Err(why) => return (None, Err(("FailedDiscoveryCheck", why))),
    };
    let text = |field: &str| str_at(spec, &[field]).to_owned();
    let mut api = Api {
        name: str_at(object, &["metadata", "name"]).into(),
        place,
        anybody: spec["insecureSkipTLSVerify"] == true,
        remote: Remote {
            group: text("group"),
            version: text("version"),
            group_priority: int_at(spec, &["groupPriorityMinimum"]).unwrap_or(0),
            version_priority: int_at(spec, &["versionPriority"]).unwrap_or(0),
            is_fresh: false,
            // Of one that does not answer now, what it said last.
            resources: before.map(|api| api.remote.resources.clone()).unwrap_or_default(),
        },
    };
    let state = match check(core, &spec["service"]).await {
        Ok(()) => discover(core, &api).await,
        Err(why) => Err(why),
    };
    let state = state.map(|resources| {
        api.remote.resources = resources;
        api.remote.is_fresh = true;
    });
    (Some(api), state)
}

/// Whether there is somebody behind the Service.
async fn check(core: &Arc<Core>, reference: &Value) -> std::result::Result<(), Unavailable> {
    let (namespace, name) = (str_at(reference, &["namespace"]), str_at(reference, &["name"]));
    let unknown = |status: kontiki_registry::status::Status| ("ServiceAccessError", status.message);
    let service = Target::of(&core.builtin("", "v1", "services"), namespace, name);
    let service = core.read_for_write(&service).await.map_err(unknown)?.value.unwrap_or_default();
    let selector = json!({"matchLabels": {"kubernetes.io/service-name": name}});
    let labels = LabelSelector::from_object(&selector).map_err(unknown)?;
    let selection = Selection { labels, ..Selection::all(&core.builtin("discovery.k8s.io", "v1", "endpointslices"), namespace) };
    let request = ListRequest { selection, revision: None, matching: None, limit: 0, page: None };
    let slices: Vec<Value> = core.list(&request).await.map_err(unknown)?.items.iter().map(|slice| slice.value()).collect();
    aggregation::is_backed(&service, reference, &slices)
}

/// What an API says that it serves.
async fn discover(core: &Arc<Core>, api: &Api) -> std::result::Result<Vec<Value>, Unavailable> {
    let path = format!("/apis/{}/{}", api.remote.group, api.remote.version);
    let asking = async {
        let user = User { name: "system:kube-aggregator".into(), groups: vec!["system:masters".into()], ..User::default() };
        let mut request = Request::get(&path).body(Body::empty()).map_err(|e| e.to_string())?;
        pass::name_author(&user, request.headers_mut());
        let answer = core.send_outside(&api.place, api.anybody, request).await?;
        if answer.status() != StatusCode::OK {
            return Err(format!("bad status: {}", answer.status().as_u16()));
        }
        let body = Limited::new(answer.into_body(), limits::OUTSIDE_ANSWER_BYTES).collect().await.map_err(|e| e.to_string())?;
        let list: Value = serde_json::from_slice(&body.to_bytes()).map_err(|e| e.to_string())?;
        Ok(list["resources"].as_array().cloned().unwrap_or_default())
    };
    let answer = tokio::select! {
        answer = asking => answer,
        () = core.env.sleep(PATIENCE) => Err("no answer in time".into()),
    };
    answer.map_err(|why| ("FailedDiscoveryCheck", format!("failing or missing response from https://{}{path}: {why}", api.place.authority)))
}
