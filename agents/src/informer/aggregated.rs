//! The informers of aggregated APIs: add the metadata of their objects to the owner graph, so that
//! the garbage collector sees them as owners and dependents.
//!
//! An API that is unavailable has not lost its objects. They stay in the graph until its APIService
//! is deleted, and no owner of such a kind counts as missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIResource, ListMeta, ObjectMeta};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kontiki_base::backoff::Backoff;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision};
use kontiki_client::AbortOnDrop;
use kontiki_client::api::{ATTEMPT_TIMEOUT, Client, Scope, WatchEvent};
use kontiki_client::error::ApiError;
use kontiki_client::reflector::{self, Events, Failure, ListWatch, Recovery, Reset, Signals};
use kontiki_client::rest::Request;
use kontiki_control::cluster_state::{GraphEntry, ObjectId};
use kontiki_control::controllers::cluster::gc;
use kontiki_control::kind::KindInfo;
use kontiki_control::{Kind, decode, meta};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::caches::Caches;
use super::dispatch::PartialObjectMetadata;
use super::metadata::{API_SERVICES, observe};
use crate::aggregated_scale::path_segment;

/// Upstream's garbage collector rereads discovery at this interval, and waits as long for new
/// informers.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between two discoveries, or two lists of one kind.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(MIN_INTERVAL, DISCOVERY_INTERVAL);
/// A kind is reported when the back-off reaches its maximum, which takes this many lists.
const LISTS_BEFORE_WARNING: u32 = 5;
const PAGE_OBJECTS: usize = 500;
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct ResourceList {
    resources: Option<Vec<APIResource>>,
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: ListMeta,
    items: Option<Vec<PartialObjectMetadata>>,
}

/// What one discovery has found.
#[derive(Default)]
struct Discovery {
    /// The kinds that can be garbage-collected, each with the path of its collection.
    kinds: BTreeMap<Kind, String>,
    /// The groups of which some version did not respond.
    failed_groups: BTreeSet<String>,
    has_apis: bool,
}

/// Runs one informer for each kind until the future is dropped.
pub(super) async fn run(caches: Arc<Caches>) {
    // The failure of an aggregated API must not move the other informers to another server.
    let client = caches.client.detached().without_retries();
    caches.state_mut().graph.is_discovering = true;
    let is_ready = |caches: &Caches| caches.metadata_synced.load(Ordering::Acquire);
    caches.wait_until(is_ready).await;
    let started = caches.env.now_mono();
    let mut informers = Informers::new();
    loop {
        let found = discover(&caches, &client).await;
        match &found {
            Ok(found) => update_informers(&caches, &client, found, &mut informers),
            Err(error) => tracing::debug!(%error, "cannot list the APIServices; retrying"),
        }
        let is_discovering = {
            let graph = &mut caches.state_mut().graph;
            let is_done = found.as_ref().is_ok_and(|it| it.failed_groups.is_empty())
                && informers.keys().all(|kind| graph.is_complete(*kind));
            let is_late = caches.env.now_mono().since(started) >= DISCOVERY_INTERVAL;
            graph.is_discovering &= !is_done && !is_late;
            graph.is_discovering
        };
        if let Some(found) = found.ok().filter(|_| !is_discovering) {
            tokio::select! {
                biased;
                () = caches.api_services_changed.notified() => {}
                () = caches.env.sleep(DISCOVERY_INTERVAL), if found.has_apis => {}
            }
        }
        caches.env.sleep(MIN_INTERVAL).await;
    }
}

/// Each kind's informer, with the path that it lists.
type Informers = BTreeMap<Kind, (String, AbortOnDrop)>;

fn update_informers(
    caches: &Arc<Caches>,
    client: &Client,
    found: &Discovery,
    informers: &mut Informers,
) {
    informers.retain(|kind, (path, _)| match found.kinds.get(kind) {
        Some(current) => current == path,
        None => found.failed_groups.contains(kind.group()),
    });
    let kinds = caches.state().graph.aggregated_kinds().collect::<Vec<_>>();
    let is_gone = |kind: &Kind| !informers.contains_key(kind) && !found.kinds.contains_key(kind);
    for kind in kinds.into_iter().filter(is_gone) {
        caches.state_mut().graph.set_watched(kind, false);
        remove_unlisted(caches, kind, &BTreeSet::new());
    }
    for (kind, path) in &found.kinds {
        informers.entry(*kind).or_insert_with(|| {
            let informer = Informer {
                caches: caches.clone(),
                client: client.clone(),
                kind: *kind,
                path: path.clone(),
            };
            let start = move |_| informer.clone().run();
            (path.clone(), caches.spawn_supervised("aggregated", start))
        });
    }
}

async fn send<T: DeserializeOwned>(
    client: &Client,
    request: Request,
    timeout: Duration,
) -> Result<T, ApiError> {
    let failed = |cause| ApiError::new(format!("get {}", request.path), Code::Internal, cause);
    let response = client.send(&request, timeout).await?;
    if !response.is_success() {
        return Err(failed(response.message()));
    }
    decode::from_slice(&response.body).map_err(|error| failed(error.to_string()))
}

async fn discover(caches: &Caches, client: &Client) -> Result<Discovery, ApiError> {
    let mut found = Discovery::default();
    let api_services = Kind::from_resource(API_SERVICES.0, API_SERVICES.1);
    let exists = |kind: &Kind| caches.state().graph.of_kind(*kind).next().is_some();
    let Some(kind) = api_services.filter(exists) else {
        return Ok(found);
    };
    let mut specs = Vec::new();
    for object in caches.client.list(kind, &Scope::default()).await?.1 {
        // `kontiki status` reports an object that cannot be decoded.
        let spec = object.parse::<APIService>().ok().and_then(|it| it.spec);
        specs.extend(spec.filter(|spec| spec.service.is_some()));
    }
    specs.sort_by_key(|spec| std::cmp::Reverse(spec.version_priority));
    found.has_apis = !specs.is_empty();
    let requests = specs.into_iter().map(|spec| async move {
        let group = spec.group.unwrap_or_default();
        let kinds = discover_api(caches, client, &group, &spec.version.unwrap_or_default()).await;
        (group, kinds)
    });
    for (group, kinds) in futures::future::join_all(requests).await {
        match kinds {
            Ok(kinds) => kinds.into_iter().for_each(|(kind, path)| {
                found.kinds.entry(kind).or_insert(path);
            }),
            // The APIService's condition and `kontiki status` report this.
            Err(error) => {
                tracing::debug!(%error, group, "cannot discover an aggregated API");
                found.failed_groups.insert(group);
            }
        }
    }
    Ok(found)
}

async fn discover_api(
    caches: &Caches,
    client: &Client,
    group: &str,
    version: &str,
) -> Result<Vec<(Kind, String)>, ApiError> {
    let root = format!("/apis/{}/{}", path_segment(group)?, path_segment(version)?);
    let list: ResourceList = send(client, Request::get(&root), ATTEMPT_TIMEOUT).await?;
    let mut kinds = Vec::new();
    for resource in list.resources.into_iter().flatten() {
        let has_verb = |verb: &str| resource.verbs.iter().any(|other| other == verb);
        let is_subresource = path_segment(&resource.name).is_err();
        if is_subresource || !["delete", "list", "watch"].into_iter().all(has_verb) {
            continue;
        }
        let stored = caches.stored_resources.lock();
        if stored.contains(&format!("{}.{group}", resource.name)) {
            continue;
        }
        let path = format!("{root}/{}", resource.name);
        match Kind::register(KindInfo {
            group: group.into(),
            plural: resource.name,
            kind: resource.kind,
            namespaced: resource.namespaced,
            is_aggregated: true,
        }) {
            Ok(kind) => kinds.extend(kind.is_aggregated().then_some((kind, path))),
            Err(_) => tracing::warn!(path, "too many kinds; this one is not garbage-collected"),
        }
    }
    Ok(kinds)
}

/// Removes the objects of a kind from the graph, except those that are `listed`.
fn remove_unlisted(caches: &Caches, kind: Kind, listed: &BTreeSet<ObjectKey>) {
    let state = caches.state();
    let ids = state.graph.ids_of_aggregated_kind(kind);
    let unlisted = ids.filter(|id| !listed.contains(&id.key));
    let removals = unlisted.map(|id| (id.clone(), None)).collect();
    drop(state);
    observe(caches, removals);
}

#[derive(Clone)]
struct Informer {
    caches: Arc<Caches>,
    client: Client,
    kind: Kind,
    /// The REST path of the kind's objects in all namespaces.
    path: String,
}

impl Informer {
    async fn run(self) {
        self.caches.state_mut().graph.set_watched(self.kind, false);
        let env = self.caches.env.clone();
        reflector::run(self, &*env, Signals::default()).await;
    }

    /// Ignores an object without a UID or a numeric `resourceVersion`, because a write to it could
    /// have no preconditions.
    fn change(&self, metadata: &ObjectMeta, exists: bool) -> (ObjectId, Option<GraphEntry>) {
        let id = ObjectId {
            kind: self.kind,
            key: meta::key(metadata),
        };
        let entry = Some(GraphEntry::from_metadata(metadata));
        let is_usable = |it: &GraphEntry| !it.uid.0.is_empty() && it.revision > Revision::ZERO;
        (id, entry.filter(|entry| exists && is_usable(entry)))
    }
}

impl ListWatch for Informer {
    type Event = (WatchEvent, Revision);

    const RELIST_BACKOFF: Backoff = BACKOFF;
    const RELIST_BACKOFF_RESET: Reset = Reset::Uptime(DISCOVERY_INTERVAL);
    const RESUME_BACKOFF: Backoff = BACKOFF;

    /// Uses REST, because a list through gRPC must fit into one response.
    async fn list(&mut self) -> Result<Revision, ApiError> {
        let caches = &*self.caches;
        let mut listed = BTreeSet::new();
        let mut token = String::new();
        loop {
            let query = form_urlencoded::Serializer::new(String::new())
                .append_pair("limit", &PAGE_OBJECTS.to_string())
                .append_pair("continue", &token)
                .finish();
            let request = Request::list_metadata(format!("{}?{query}", self.path));
            let page: Page = send(&self.client, request, LIST_TIMEOUT).await?;
            let items = page.items.unwrap_or_default();
            listed.extend(items.iter().map(|item| meta::key(&item.metadata)));
            let changes = items.iter().map(|item| self.change(&item.metadata, true));
            observe(caches, changes.collect());
            caches.queue.wait_for_capacity().await;
            let next = page.metadata.continue_.unwrap_or_default();
            if next.is_empty() {
                remove_unlisted(caches, self.kind, &listed);
                let version = page.metadata.resource_version.unwrap_or_default();
                return Ok(version.parse().map_or(Revision::ZERO, Revision::new));
            }
            if std::mem::replace(&mut token, next) == token {
                let message = "the API repeats its continue token";
                return Err(ApiError::new("list", Code::Internal, message));
            }
        }
    }

    async fn watch(&mut self, after: Revision) -> Result<Events<Self::Event>, ApiError> {
        let watch = self
            .client
            .watch(self.kind, &Scope::default(), after)
            .await?;
        self.caches.state_mut().graph.set_watched(self.kind, true);
        self.caches.resync_controller(&gc::CONTROLLER);
        Ok(reflector::events_of(watch))
    }

    async fn apply(
        &mut self,
        (event, revision): Self::Event,
    ) -> Result<Option<Revision>, ApiError> {
        let (object, exists) = match event {
            WatchEvent::Upsert(object) => (object, true),
            WatchEvent::Removed(object) => (object, false),
            WatchEvent::Bookmark(_) => return Ok(Some(revision)),
        };
        let object: PartialObjectMetadata = object.parse()?;
        observe(&self.caches, vec![self.change(&object.metadata, exists)]);
        self.caches.queue.wait_for_capacity().await;
        Ok(Some(revision))
    }

    /// Never resumes, because an aggregated API need not keep a history.
    fn recover(&mut self, failure: &Failure) -> Recovery {
        self.caches.state_mut().graph.set_watched(self.kind, false);
        if failure.relists == LISTS_BEFORE_WARNING {
            let error = &failure.error;
            tracing::warn!(path = self.path, %error, "cannot garbage-collect these objects; retrying");
        }
        Recovery::Relist
    }
}
