//! Informers: list, then watch from there, for every kind that the controllers follow. They feed the [`World`] of this process, which
//! controllers, scheduler and node sessions share, and they say how far each kind has come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::code::Retry;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid};
use kontiki_client::ApiConfig;
use kontiki_client::Owned;
use kontiki_client::api::{Client, Object, Scope, WatchEvent, jittered};
use kontiki_client::error::{ApiError, ConfigError};
use kontiki_control::Kind;
use kontiki_control::controllers::{self, Dirty};
use kontiki_control::kind::Keep;
use kontiki_control::meta;
use kontiki_control::schedule::{ClusterEvent, Snapshot, is_pending};
use kontiki_control::world::{Applied, Change, ObjectId, Settings, World};
use tokio::sync::{Notify, watch};

use crate::metrics::{KindLabel, Metrics};
use crate::queue::Queue;
use crate::survey::{self, Survey};
use crate::unreadable::Unreadable;

/// How long a kind that the server does not serve is left alone.
const ABSENT_PAUSE: Duration = Duration::from_secs(30);

/// A pod that nobody has looked at for between once and twice this time is packed.
const REST: Duration = Duration::from_secs(5);

/// The JSON of a pod, as another part of this process has it.
pub type Neighbour = Box<dyn Fn(&ObjectKey) -> Option<bytes::Bytes> + Send + Sync>;

/// What a node session is told: which of its node's pods have changed. Latest state wins; the pods themselves are in the world.
#[derive(Debug, Default)]
pub struct NodeFeed {
    dirty: Mutex<BTreeSet<(ObjectKey, Uid)>>,
    /// Something was added.
    pub changed: Notify,
}

impl NodeFeed {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeSet<(ObjectKey, Uid)>> {
        self.dirty.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, key: ObjectKey, uid: Uid) {
        self.lock().insert((key, uid));
        self.changed.notify_one();
    }

    /// Takes what has changed.
    pub fn take(&self) -> BTreeSet<(ObjectKey, Uid)> {
        std::mem::take(&mut *self.lock())
    }
}

/// One kind's progress.
#[derive(Default)]
struct Progress {
    reached: AtomicI64,
    synced: AtomicBool,
    relist: Notify,
}

/// The caches of this process.
pub struct Caches {
    /// The client that feeds them.
    pub client: Client,
    /// Who this server is, also to the agents of nodes.
    pub(crate) api: ApiConfig,
    /// Clock, tasks, randomness.
    pub env: Arc<dyn Env>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Keys that controllers must look at; fed only while [`Caches::feed`] is on.
    pub queue: Queue<Dirty>,
    world: RwLock<World>,
    snapshot: Mutex<Snapshot>,
    neighbour: OnceLock<Neighbour>,
    progress: Vec<Progress>,
    pub(crate) moved: Notify,
    feeding: AtomicBool,
    /// A pod waits for a node, or something changed that may help one that does.
    pub scheduling: crate::schedule::Inbox,
    /// What the autoscalers know besides objects.
    pub autoscaling: crate::autoscale::Autoscaling,
    feeds: Mutex<BTreeMap<String, Vec<std::sync::Weak<NodeFeed>>>>,
    over: watch::Sender<bool>,
    /// The metadata of everything.
    pub(crate) surveyed: Survey,
    pub(crate) unreadable: Unreadable,
}

impl std::fmt::Debug for Caches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caches").field("synced", &self.synced()).finish_non_exhaustive()
    }
}

impl Caches {
    /// Empty caches. [`Caches::run`] fills them.
    pub fn new(api: &ApiConfig, env: Arc<dyn Env>, metrics: Arc<Metrics>, settings: Settings) -> Result<Arc<Self>, ConfigError> {
        let client = Client::new(api, env.clone())?;
        let world = World::new(settings);
        Ok(Arc::new(Self {
            client,
            api: api.clone(),
            queue: Queue::new(env.clone()),
            env,
            metrics,
            world: RwLock::new(world),
            snapshot: Mutex::new(Snapshot::new()),
            neighbour: OnceLock::new(),
            progress: Kind::ALL.iter().map(|_| Progress::default()).collect(),
            moved: Notify::new(),
            feeding: AtomicBool::new(false),
            scheduling: crate::schedule::Inbox::default(),
            autoscaling: crate::autoscale::Autoscaling::default(),
            feeds: Mutex::new(BTreeMap::new()),
            over: watch::Sender::new(false),
            surveyed: Survey::default(),
            unreadable: Unreadable::default(),
        }))
    }

    /// Follows all kinds until `shutdown` completes.
    pub async fn run(self: Arc<Self>, shutdown: impl Future<Output = ()>) {
        let tasks: Vec<Owned> = Kind::watched().map(|kind| Owned::spawn(&self.env, "informer", self.clone().follow(kind))).collect();
        let survey = Owned::spawn(&self.env, "survey", survey::follow(self.clone()));
        let caches = self.clone();
        let rest = Owned::spawn(&self.env, "rest", async move {
            loop {
                caches.env.sleep(REST).await;
                caches.rest();
            }
        });
        shutdown.await;
        drop((tasks, survey, rest));
        self.over.send_replace(true);
    }

    /// Completes when [`Caches::run`] has ended: nothing changes here any more.
    pub async fn ended(&self) {
        // The sender lives as long as `self`: an error cannot come before the wait is over.
        let _ = self.over.subscribe().wait_for(|over| *over).await;
    }

    /// What controllers may look at.
    pub fn world(&self) -> RwLockReadGuard<'_, World> {
        // A panic inside a reconcile leaves the world as it was: reconciles only read.
        self.world.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn world_mut(&self) -> RwLockWriteGuard<'_, World> {
        self.world.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The scheduler's view.
    pub fn snapshot(&self) -> std::sync::MutexGuard<'_, Snapshot> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Somebody in this process holds the pods, too: from now on their bytes are held once. The first one stays.
    pub fn share_with(&self, neighbour: Neighbour) {
        self.neighbour.get_or_init(|| neighbour);
    }

    /// Pods get these authorities from now on.
    pub fn set_root_ca(&self, pem: String) {
        let dirty = controllers::set_root_ca(&mut self.world_mut(), pem);
        self.wake(dirty);
    }

    /// Packs the pods that nobody has looked at since the last call.
    pub fn rest(&self) {
        self.world_mut().pods.rest();
        self.snapshot().rest();
    }

    /// Changes the world by something that is not an object: heartbeats.
    pub fn tick(&self, liveness: BTreeMap<String, kontiki_control::world::NodeLiveness>) -> Vec<Dirty> {
        let now = self.env.now_wall();
        controllers::tick(&mut self.world_mut(), now, liveness)
    }

    /// Up to which revision everything of a kind has been seen.
    pub fn reached(&self, kind: Kind) -> Revision {
        Revision::new(self.progress[kind.index()].reached.load(Ordering::Acquire))
    }

    /// Whether every kind has been listed once.
    pub fn synced(&self) -> bool {
        self.surveyed.synced() && self.unlisted().is_empty()
    }

    /// Whether a kind has been listed once.
    pub fn listed(&self, kind: Kind) -> bool {
        self.progress[kind.index()].synced.load(Ordering::Acquire)
    }

    /// The kinds that have never been listed: controllers wait for them.
    pub fn unlisted(&self) -> Vec<Kind> {
        Kind::watched().filter(|kind| !self.listed(*kind)).collect()
    }

    /// What a server's readiness says of its controllers.
    ///
    /// # Errors
    /// The kinds that they wait for.
    pub fn ready(&self) -> Result<(), String> {
        let mut unlisted: Vec<String> = self.unlisted().iter().map(ToString::to_string).collect();
        if !self.surveyed.synced() {
            unlisted.push("the metadata of all kinds".into());
        }
        if unlisted.is_empty() { Ok(()) } else { Err(format!("not listed yet: {}", unlisted.join(", "))) }
    }

    /// Whether changes go into the queue and to the scheduler. Switching it off empties both.
    pub fn feed(&self, on: bool) {
        self.feeding.store(on, Ordering::Release);
        self.scheduling.open(on);
        if !on {
            self.queue.reset();
        }
    }

    /// Completes when `done` holds; it is asked after every step that an informer makes.
    pub async fn until(&self, done: impl Fn(&Self) -> bool) {
        loop {
            let moved = self.moved.notified();
            tokio::pin!(moved);
            // Registered before the question, so that no step falls between the two.
            moved.as_mut().enable();
            if done(self) {
                return;
            }
            moved.await;
        }
    }

    /// Brings `kinds` at least to what the store holds right now. A kind that does not get there by itself soon is listed again.
    pub async fn catch_up(&self, kinds: &[Kind]) -> Result<Revision, ApiError> {
        let now = self.client.revision(Kind::Namespace).await?;
        let behind = |me: &Self| kinds.iter().copied().filter(|k| me.reached(*k) < now).collect::<Vec<_>>();
        tokio::select! {
            () = self.until(|me| behind(me).is_empty()) => return Ok(now),
            () = self.env.sleep(Duration::from_millis(200)) => {}
        }
        for kind in behind(self) {
            self.progress[kind.index()].relist.notify_one();
        }
        self.until(|me| behind(me).is_empty()).await;
        Ok(now)
    }

    /// Tells a session of the changes of its node's pods for as long as it keeps what this returns.
    pub fn subscribe(&self, node: &str) -> Arc<NodeFeed> {
        let feed = Arc::new(NodeFeed::default());
        let mut feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        // Of nodes that are gone for good, too: nobody else will look at theirs again.
        feeds.retain(|_, list| {
            list.retain(|f| f.strong_count() > 0);
            !list.is_empty()
        });
        feeds.entry(node.to_owned()).or_default().push(Arc::downgrade(&feed));
        feed
    }

    async fn follow(self: Arc<Self>, kind: Kind) {
        let mut pause = Duration::from_millis(20);
        loop {
            let listed = self.list(kind).await;
            let lists = listed.is_ok();
            let error = match listed {
                Ok(from) => {
                    pause = Duration::from_millis(20);
                    self.watch(kind, from).await
                }
                Err(error) => error,
            };
            let absent = matches!(error.code, Code::NotFound | Code::MethodNotAllowed | Code::Unimplemented);
            if absent {
                tracing::info!(%kind, %error, "kind is not served");
                self.progress[kind.index()].reached.store(i64::MAX, Ordering::Release);
                self.step(kind);
                self.env.sleep(ABSENT_PAUSE).await;
                continue;
            }
            // A watch that asks for a new list gets one. A list that fails may do so for ever: nobody acts until somebody reads why.
            if !lists {
                tracing::warn!(%kind, %error, "cannot be listed; what depends on it waits");
            } else if error.code.retry() != Retry::AfterRelist {
                tracing::warn!(%kind, %error, "informer starts over");
            }
            self.env.sleep(jittered(pause, self.env.random_u64())).await;
            pause = (pause * 2).min(Duration::from_secs(5));
        }
    }

    async fn list(&self, kind: Kind) -> Result<Revision, ApiError> {
        self.metrics.lists.get_or_create(&KindLabel { kind: kind.plural() }).inc();
        let (revision, objects) = self.client.list(kind, &scope(kind)).await?;
        let mut gone: BTreeSet<ObjectKey> = self.world().keys(kind).into_iter().collect();
        for object in objects {
            if let Some(key) = self.apply(kind, &object) {
                gone.remove(&key);
            }
            self.queue.room().await;
        }
        for key in gone {
            self.remove(kind, &key);
        }
        self.progress[kind.index()].reached.store(revision.get(), Ordering::Release);
        self.step(kind);
        Ok(revision)
    }

    fn step(&self, kind: Kind) {
        self.progress[kind.index()].synced.store(true, Ordering::Release);
        self.moved.notify_waiters();
    }

    /// Follows changes after `from`; what ended it. The watch is resumed by itself as long as the history is there.
    async fn watch(&self, kind: Kind, from: Revision) -> ApiError {
        let progress = &self.progress[kind.index()];
        let mut pause = Duration::from_millis(20);
        loop {
            let after = Revision::new(progress.reached.load(Ordering::Acquire)).max(from);
            let mut watch = match self.client.watch(kind, &scope(kind), after).await {
                Ok(watch) => watch,
                Err(error) => return error,
            };
            let ended = loop {
                let next = tokio::select! {
                    next = watch.next() => next,
                    () = progress.relist.notified() => return ApiError::new("watch", Code::Compacted, "a fresh list was asked for"),
                };
                match next {
                    Ok(Some(event)) => {
                        pause = Duration::from_millis(20);
                        self.take_in(kind, event, watch.reached());
                        self.queue.room().await;
                    }
                    Ok(None) => break None,
                    Err(error) => break Some(error),
                }
            };
            if let Some(error) = ended {
                if !matches!(error.code.retry(), Retry::OtherNode | Retry::Backoff) {
                    return error;
                }
                tracing::debug!(%kind, %error, after = progress.reached.load(Ordering::Relaxed), "watch is resumed");
            }
            self.env.sleep(jittered(pause, self.env.random_u64())).await;
            pause = (pause * 2).min(Duration::from_secs(2));
        }
    }

    fn take_in(&self, kind: Kind, event: WatchEvent, reached: Revision) {
        match event {
            WatchEvent::Upsert(object) => {
                self.apply(kind, &object);
            }
            WatchEvent::Removed(object) => match object.parse::<MetaOnly>() {
                Ok(last) => self.remove(kind, &meta::key(&last.metadata)),
                Err(error) => tracing::warn!(%kind, %error, "a removed object has no name"),
            },
            WatchEvent::Bookmark(_) => {}
        }
        self.progress[kind.index()].reached.fetch_max(reached.get(), Ordering::AcqRel);
        self.step(kind);
    }

    fn apply(&self, kind: Kind, object: &Object) -> Option<ObjectKey> {
        let applied = controllers::apply(&mut self.world_mut(), kind, Change::Upsert(&object.raw));
        match applied {
            Ok((applied, dirty)) => {
                if kind == Kind::Pod
                    && let Some(json) = self.neighbour.get().and_then(|neighbour| neighbour(&applied.key))
                {
                    self.world_mut().pods.share(&applied.key, json);
                }
                let key = applied.key.clone();
                self.unreadable.remove(kind, &key);
                self.after(kind, &applied, dirty);
                Some(key)
            }
            // The object exists, so a list that contains it must not remove its last readable state.
            Err(error) => self.note_unreadable(kind, object, error.why),
        }
    }

    /// Logs, counts and reports an object that cannot be decoded, and returns its key.
    fn note_unreadable(&self, kind: Kind, object: &Object, error: String) -> Option<ObjectKey> {
        self.metrics.unreadable.get_or_create(&KindLabel { kind: kind.plural() }).inc();
        let Ok(MetaOnly { metadata }) = object.parse() else {
            tracing::error!(%kind, error, "cannot decode an object or its metadata; controllers ignore it");
            return None;
        };
        let key = meta::key(&metadata);
        tracing::error!(%kind, %key, error, "cannot decode an object; controllers ignore its changes until it is corrected");
        self.unreadable.insert(kind, key.clone(), meta::uid(&metadata), error);
        Some(key)
    }

    fn remove(&self, kind: Kind, key: &ObjectKey) {
        self.unreadable.remove(kind, key);
        let applied = controllers::apply(&mut self.world_mut(), kind, Change::Remove(key));
        if let Ok((applied, dirty)) = applied {
            self.after(kind, &applied, dirty);
        }
    }

    fn after(&self, kind: Kind, applied: &Applied, dirty: Vec<Dirty>) {
        let key = &applied.key;
        let place = |p: &Arc<Pod>| (meta::node_of(p).to_owned(), meta::uid(&p.metadata));
        match kind {
            Kind::Pod => {
                self.update_scheduled_pod(applied);
                self.tell_sessions(key, applied.old_pod().map(place), applied.new_pod().map(place));
            }
            Kind::Node => {
                let node = self.world().nodes.get(key).cloned();
                let mut snapshot = self.snapshot();
                match node {
                    Some(node) => snapshot.upsert_node(node),
                    None => snapshot.remove_node(&key.name),
                }
            }
            Kind::PersistentVolumeClaim
            | Kind::PersistentVolume
            | Kind::StorageClass
            | Kind::CSIDriver
            | Kind::CSINode
            | Kind::CSIStorageCapacity => {
                let event = if kind == Kind::PersistentVolumeClaim { ClusterEvent::Pvc(key.clone()) } else { ClusterEvent::Storage };
                for seen in &applied.seen {
                    if self.snapshot().storage.see(seen) {
                        self.scheduling.event(event.clone());
                    }
                }
            }
            Kind::DeviceClass | Kind::ResourceSlice | Kind::ResourceClaim => {
                for seen in &applied.seen {
                    if self.snapshot().devices.see(seen) {
                        self.scheduling.event(ClusterEvent::Devices);
                    }
                }
            }
            _ => {}
        }
        if self.feeding.load(Ordering::Acquire) {
            applied.seen.iter().flat_map(ClusterEvent::of).for_each(|event| self.scheduling.event(event));
        }
        self.wake(dirty);
    }

    /// Applies the change of a pod to the scheduler's snapshot, and tells the scheduler if the pod is or was pending.
    fn update_scheduled_pod(&self, applied: &Applied) {
        let key = &applied.key;
        let packed = self.world().pods.packed(key).cloned();
        let mut snapshot = self.snapshot();
        let assumed_on = snapshot.placed(key).filter(|placed| placed.assumed).map(|placed| placed.node.clone());
        match applied.new_pod().cloned().zip(packed) {
            Some((pod, packed)) => snapshot.upsert_packed(pod, packed),
            None => snapshot.remove_pod(key),
        }
        // A pod that disappears before it is seen bound releases a node that none of its states names.
        if let Some(node) = assumed_on.filter(|node| snapshot.placed(key).is_none_or(|placed| placed.node != *node)) {
            self.scheduling.event(ClusterEvent::Node(node));
        }
        drop(snapshot);
        if applied.old_pod().into_iter().chain(applied.new_pod()).any(|pod| is_pending(pod)) {
            self.scheduling.pod(key);
        }
    }

    /// Has keys looked at, if anybody looks at any.
    pub(crate) fn wake(&self, dirty: Vec<Dirty>) {
        if self.feeding.load(Ordering::Acquire) {
            dirty.into_iter().for_each(|d| self.queue.add(d));
        }
    }

    fn tell_sessions(&self, key: &ObjectKey, before: Option<(String, Uid)>, now: Option<(String, Uid)>) {
        let feeds = self.feeds.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, uid) in before.into_iter().chain(now) {
            for feed in feeds.get(&node).into_iter().flatten().filter_map(std::sync::Weak::upgrade) {
                feed.add(key.clone(), uid.clone());
            }
        }
    }

    /// Whether a plan's write has been seen, by those who see whole objects and by the survey.
    pub fn has_seen(&self, written: &Written) -> bool {
        match written {
            Written::Object(kind, revision) => {
                (kind.keep() != Keep::Whole || self.reached(*kind) >= *revision) && self.world().graph.revision() >= *revision
            }
            Written::Gone(id, uid) => !self.world().holds(id, uid),
        }
    }
}

/// Which objects of a kind are followed.
fn scope(kind: Kind) -> Scope {
    let field_selector = if let Keep::Named(name) = kind.keep() { format!("metadata.name={name}") } else { String::new() };
    Scope { field_selector, ..Scope::default() }
}

#[derive(serde::Deserialize)]
struct MetaOnly {
    metadata: k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
}

/// What a plan has written and its next reconcile must have seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// An object of this kind at this revision.
    Object(Kind, Revision),
    /// This object is gone.
    Gone(ObjectId, Uid),
}
