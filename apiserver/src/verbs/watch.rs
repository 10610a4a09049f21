//! The watch verb: optional initial events for existing objects, then changes with periodic
//! bookmarks, until the timeout or shutdown.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::kv::KvError;
use kontiki_base::{Code, Revision, mutant};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use tokio::sync::watch;

use super::pages::Pages;
use super::state::Verbs;
use crate::error::Result;
use crate::faults::watch::WatchFaults;
use crate::memory::{self, Charge};
use crate::request::options::{WatchRequest, WatchStart};
use crate::storage::cache::change::{CachedObject, Change, EventType};
use crate::storage::cache::encodings::Encodings;
use crate::storage::cache::quorum;
use crate::storage::cache::resource::{Cursor, Phase, ResourceCache, Step, watch_batch_len};
use crate::storage::history::{self, HistoryReader};
use crate::storage::list::{PAGE_READ_BYTES, Selection};
use crate::storage::versions::bytes_to_serve;

/// How often an idle watch gets a bookmark.
pub(super) const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// A watch gets a final bookmark this long before it times out.
const FINAL_BOOKMARK_MARGIN: Duration = Duration::from_secs(2);
/// How long a watch waits for the first batch of the store's history.
const HISTORY_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A watch without its own timeout lasts a random time between this and twice this.
const MIN_WATCH_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The state of a watch, with a batch of events that it shares with the cache.
const WATCH_BYTES: usize = 4 << 10;

/// A batch of history has a page of new states and a page of old ones.
const HISTORY_READ_BYTES: usize = 2 * PAGE_READ_BYTES;

/// An event that a watch delivers.
#[derive(Clone, Debug)]
pub(crate) enum WatchItem {
    /// An object that existed when the watch started.
    Initial(Arc<CachedObject>),
    Change(EventType, Arc<Change>),
    /// All events up to this revision have been delivered. The flag is `true` for the bookmark that
    /// ends the initial events.
    Bookmark(Revision, bool),
}

impl WatchItem {
    /// Returns whether the event is part of the list with which a watch can start.
    pub(super) fn is_initial(&self) -> bool {
        matches!(self, Self::Initial(_) | Self::Bookmark(_, true))
    }

    /// Returns the other encodings of the event's object.
    pub(crate) fn encodings(&self) -> Option<&Encodings> {
        match self {
            Self::Initial(object) => Some(&object.encodings),
            Self::Change(event_type, change) => Some(change.encodings(*event_type)),
            Self::Bookmark(..) => None,
        }
    }

    /// Returns how much memory it takes to send the event. See [`bytes_to_serve`].
    pub(crate) fn bytes_to_serve(&self, resource_type: &ResourceType, is_rendered: bool) -> usize {
        let object = match self {
            Self::Initial(object) => Some(&**object),
            Self::Change(event_type, change) => change.event_object(*event_type),
            Self::Bookmark(..) => None,
        };
        object.map_or(0, |object| {
            bytes_to_serve(resource_type, object, is_rendered)
        })
    }
}

/// Where a watch reads changes.
enum EventSource {
    /// The watch cache's window of recent changes, which all watchers of the resource share.
    Window(Cursor),
    /// The store's history, for a watch that is behind the window.
    History(Box<HistoryReader>),
}

/// What a watch can deliver without waiting for a new change.
pub(super) enum Progress {
    /// The next events. There may be more, even if this is empty.
    Items(Vec<WatchItem>),
    /// There are no further events up to this revision.
    Idle(Revision),
}

/// A running watch. Drop it to stop it.
pub(crate) struct Watch {
    verbs: Arc<Verbs>,
    selection: Selection,
    cache: Arc<ResourceCache>,
    source: EventSource,
    notifications: watch::Receiver<(u64, Phase)>,
    initial_objects: VecDeque<Arc<CachedObject>>,
    /// The further initial objects, if the cache does not have them.
    initial_pages: Option<Box<Pages>>,
    /// The revision of the bookmark that ends the initial events, until it is sent.
    initial_events_end: Option<Revision>,
    /// All changes up to this revision have been delivered or filtered out.
    delivered_revision: Revision,
    /// The revision that a REST client resumes from, until the watch has reached it. Its first
    /// event is skipped.
    resumed: Option<Revision>,
    allow_bookmarks: bool,
    next_bookmark: MonoTime,
    deadline: MonoTime,
    is_finished: bool,
    faults: Option<Arc<WatchFaults>>,
    /// Counts the list of initial objects, or the last batch of history, which nobody shares.
    held: Option<Charge>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch")
            .field("selection", &self.selection)
            .finish_non_exhaustive()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.verbs.watchers.dec();
    }
}

/// Converts an error from reading the store's history. A compacted revision becomes "too old
/// resource version".
fn history_error(requested: Revision, floor: Revision, error: KvError) -> Status {
    match error {
        KvError::Compacted { compact } => Status::expired(format!(
            "too old resource version: {requested} ({})",
            floor.max(compact)
        )),
        other => other.into(),
    }
}

impl Verbs {
    /// Starts a watch. Fails with [`Code::Compacted`] if the start revision is too old.
    pub(crate) async fn watch(self: &Arc<Self>, request: WatchRequest) -> Result<Watch> {
        if self.storage.watch_cache.is_quorum_lost() {
            return Err(quorum::lost_error());
        }
        memory::keep_for_long(WATCH_BYTES)?;
        let selection = request.selection;
        let min_revision = match request.start {
            WatchStart::InitialEvents(None) => self.storage.quorum_revision().await?,
            WatchStart::InitialEvents(Some(revision)) => revision,
            WatchStart::After(_) | WatchStart::Resume(_) | WatchStart::Now => Revision::ZERO,
        };
        let unavailable = || Status::new(Code::Unavailable, "the watch cache is not ready yet");
        // Wait first, then get the cache. Otherwise, a cache that terminates during the wait would
        // serve its last state as current.
        self.storage.wait_until_fresh(min_revision).await?;
        let cache = self
            .storage
            .ensure_changes(&selection.resource_type)
            .await
            .ok_or_else(unavailable)?;
        let applied = || self.storage.watch_cache.applied_revision();
        let notifications = cache.subscribe();
        let mut initial_objects = VecDeque::new();
        let mut initial_pages = None;
        let resumed = match request.start {
            // Mutant M89: a REST watch that resumes inside a transaction skips the transaction's
            // other events.
            WatchStart::Resume(revision) if mutant!("M89", !cache.is_unshared(revision), false) => {
                Some(revision)
            }
            _ => None,
        };
        let (delivered_revision, source) = match request.start {
            WatchStart::InitialEvents(_) if !cache.holds_objects => {
                let (revision, cursor) = cache.cursor_at_end(applied);
                initial_pages = Some(Box::new(Pages::at(self, &selection, revision)));
                (revision, EventSource::Window(cursor))
            }
            WatchStart::InitialEvents(_) => {
                selection.check_decodable(&cache)?;
                let (revision, objects, cursor) =
                    cache.snapshot_with_cursor(selection.scope(&selection.key_prefix()), applied);
                memory::reserve_for_response(size_of_val(objects.as_slice())).await?;
                let mut objects = self
                    .converter
                    .convert_objects(&selection.resource_type, objects)
                    .await?;
                selection.filter(&mut objects).await?;
                initial_objects = objects.into();
                (revision, EventSource::Window(cursor))
            }
            WatchStart::Now => {
                let (revision, cursor) = cache.cursor_at_end(applied);
                (revision, EventSource::Window(cursor))
            }
            WatchStart::After(revision) | WatchStart::Resume(revision) => {
                let after = if resumed.is_some() {
                    Revision::new(revision.get() - 1)
                } else {
                    revision
                };
                match cache.cursor_after(after) {
                    Ok(cursor) => (after, EventSource::Window(cursor)),
                    Err(expired) => (
                        after,
                        self.history_source(&selection, after, resumed, expired.floor)
                            .await?,
                    ),
                }
            }
        };
        let now = self.env.now_mono();
        let jitter = Duration::from_secs(self.env.random_u64() % MIN_WATCH_TIMEOUT.as_secs());
        let deadline = now.plus(request.timeout.unwrap_or(MIN_WATCH_TIMEOUT + jitter));
        let sends_initial_events = matches!(request.start, WatchStart::InitialEvents(_));
        self.watchers.inc();
        let mut watch = Watch {
            held: memory::hold(initial_objects.len() * size_of::<Arc<CachedObject>>()),
            verbs: self.clone(),
            faults: WatchFaults::of_current_request(&selection.resource_type),
            selection,
            cache,
            source,
            notifications,
            initial_objects,
            initial_pages,
            initial_events_end: (request.send_initial_events_end && sends_initial_events)
                .then_some(delivered_revision),
            delivered_revision,
            resumed,
            allow_bookmarks: request.allow_bookmarks,
            next_bookmark: now,
            deadline,
            is_finished: false,
        };
        watch.schedule_bookmark(now);
        Ok(watch)
    }

    async fn history_source(
        &self,
        selection: &Selection,
        from: Revision,
        resumed: Option<Revision>,
        floor: Revision,
    ) -> Result<EventSource> {
        memory::reserve_for_response(HISTORY_READ_BYTES).await?;
        let history = tokio::select! {
            history = self.storage.open_history(selection, from, resumed) => history,
            () = self.env.sleep(HISTORY_OPEN_TIMEOUT) => Err(KvError::Timeout),
        };
        match history {
            Ok(history) => Ok(EventSource::History(Box::new(history))),
            Err(error) => Err(history_error(resumed.unwrap_or(from), floor, error)),
        }
    }
}

impl Watch {
    /// Returns the next non-empty batch of items, or `None` at the end of the watch. An error gives
    /// the reason for an early end and is always the last result.
    pub(crate) async fn next(&mut self) -> Option<Result<Vec<WatchItem>>> {
        match self.faults.clone() {
            Some(faults) => Box::pin(self.next_with_faults(&faults)).await,
            None => self.next_batch().await,
        }
    }

    async fn next_with_faults(&mut self, faults: &WatchFaults) -> Option<Result<Vec<WatchItem>>> {
        tokio::select! {
            biased;
            interruption = faults.interruption() => {
                self.is_finished = true;
                self.initial_objects.clear();
                self.initial_pages = None;
                self.initial_events_end = None;
                faults.final_error(interruption).await.map(Err)
            }
            batch = self.next_with_lag(faults) => batch,
        }
    }

    async fn next_with_lag(&mut self, faults: &WatchFaults) -> Option<Result<Vec<WatchItem>>> {
        let batch = self.next_batch().await;
        if let Some(Ok(items)) = &batch
            && !items.iter().all(WatchItem::is_initial)
        {
            for item in items {
                self.count_for_faults(item);
            }
            faults.lag().await;
        }
        batch
    }

    async fn next_batch(&mut self) -> Option<Result<Vec<WatchItem>>> {
        loop {
            if let Some(batch) = self.next_initial_batch().await.transpose() {
                return Some(batch);
            }
            if let Some(revision) = self.initial_events_end.take() {
                return Some(Ok(vec![WatchItem::Bookmark(revision, true)]));
            }
            if self.is_finished {
                return None;
            }
            match self.step().await {
                Ok(items) if items.is_empty() => {}
                Ok(items) => return Some(Ok(items)),
                Err(status) => {
                    self.is_finished = true;
                    tracing::debug!(
                        resource = %self.selection.resource_type.plural,
                        %status,
                        "watch terminated early"
                    );
                    return Some(Err(status));
                }
            }
        }
    }

    /// Returns the next of the objects that existed when the watch started. An error ends the watch.
    pub(super) async fn next_initial_batch(&mut self) -> Result<Option<Vec<WatchItem>>> {
        while self.initial_objects.is_empty()
            && let Some(pages) = &mut self.initial_pages
        {
            match Box::pin(pages.next()).await {
                Ok(Some(objects)) => self.initial_objects = objects.into(),
                Ok(None) => self.initial_pages = None,
                Err(status) => {
                    self.initial_pages = None;
                    self.initial_events_end = None;
                    self.is_finished = true;
                    return Err(status);
                }
            }
        }
        Ok(self.take_initial_batch())
    }

    fn take_initial_batch(&mut self) -> Option<Vec<WatchItem>> {
        if self.initial_objects.is_empty() {
            self.initial_objects.shrink_to_fit();
            return None;
        }
        let batch = watch_batch_len(self.initial_objects.iter());
        Some(
            self.initial_objects
                .drain(..batch)
                .map(WatchItem::Initial)
                .collect(),
        )
    }

    /// Returns the revision up to which all changes have been delivered or filtered out.
    pub(super) fn delivered_revision(&self) -> Revision {
        self.delivered_revision
    }

    /// Bookmarks are not counted, because their number depends on time.
    pub(super) fn count_for_faults(&self, item: &WatchItem) {
        if let (Some(faults), WatchItem::Change(_, change)) = (&self.faults, item) {
            faults.count_event(&self.selection.resource_type, change);
        }
    }

    pub(super) fn faults(&self) -> Option<Arc<WatchFaults>> {
        self.faults.clone()
    }

    /// Completes when the watch may have progress since the last [`Watch::advance`].
    pub(super) async fn changed(&mut self) {
        // The sender lives as long as `self.cache`, so the wait cannot fail.
        let _ = self.notifications.changed().await;
    }

    /// Processes the next changes or waits for one. The result is empty if there is nothing for
    /// this watch.
    async fn step(&mut self) -> Result<Vec<WatchItem>> {
        match self.advance().await? {
            Progress::Items(items) => Ok(items),
            Progress::Idle(revision) => Ok(Vec::from_iter(self.wait_for_event(revision).await)),
        }
    }

    /// Processes the next changes that this server already has.
    pub(super) async fn advance(&mut self) -> Result<Progress> {
        // The earlier events have been sent.
        self.held = None;
        let progress = self.read_changes().await;
        memory::release();
        progress
    }

    async fn read_changes(&mut self) -> Result<Progress> {
        self.notifications.mark_unchanged();
        let cursor = match &mut self.source {
            EventSource::Window(cursor) => cursor,
            EventSource::History(_) => return self.read_history().await.map(Progress::Items),
        };
        match cursor.advance(|| self.verbs.storage.watch_cache.applied_revision()) {
            Step::Changes(changes) => {
                let changes = self
                    .verbs
                    .converter
                    .convert_changes(&self.selection.resource_type, changes)
                    .await?;
                let through = changes
                    .last()
                    .map_or(self.delivered_revision, |last| last.revision);
                self.filter_changes(&changes, through)
                    .await
                    .map(Progress::Items)
            }
            Step::Idle(_) if self.verbs.storage.watch_cache.is_quorum_lost() => {
                Err(quorum::lost_error())
            }
            Step::Idle(revision) => Ok(Progress::Idle(revision)),
            Step::Expired => {
                self.source = self
                    .verbs
                    .history_source(
                        &self.selection,
                        self.delivered_revision,
                        self.resumed,
                        Revision::ZERO,
                    )
                    .await?;
                Ok(Progress::Items(Vec::new()))
            }
            Step::Terminated => {
                let message = format!(
                    "the watch cache for {} was restarted; resume the watch after revision {}",
                    self.selection.resource_type.group_resource(),
                    self.delivered_revision
                );
                Err(Status::new(Code::Unavailable, message))
            }
        }
    }

    /// Reads the next batch of history, or switches to the watch cache once its window covers the
    /// watch's position.
    async fn read_history(&mut self) -> Result<Vec<WatchItem>> {
        if let Ok(cursor) = self.cache.cursor_after(self.delivered_revision) {
            self.source = EventSource::Window(cursor);
            return Ok(Vec::new());
        }
        let EventSource::History(history) = &mut self.source else {
            return Ok(Vec::new());
        };
        memory::reserve_for_response(HISTORY_READ_BYTES).await?;
        let verbs = self.verbs.clone();
        let batch = tokio::select! {
            batch = history.next() => batch,
            () = verbs.storage.watch_cache.wait_for_quorum_loss() => {
                return Err(quorum::lost_error())
            }
            () = verbs.shutdown.wait() => {
                self.is_finished = true;
                return Ok(Vec::new());
            }
        };
        let (changes, through) =
            batch.map_err(|error| history_error(self.delivered_revision, Revision::ZERO, error))?;
        self.held = memory::hold(history::batch_bytes(&changes));
        let changes = verbs
            .converter
            .convert_changes(&self.selection.resource_type, changes)
            .await?;
        self.filter_changes(&changes, through).await
    }

    /// Returns the changes that match the selection, and marks all revisions up to `through` as
    /// delivered.
    async fn filter_changes(
        &mut self,
        changes: &[Arc<Change>],
        through: Revision,
    ) -> Result<Vec<WatchItem>> {
        if self.selection.parses_objects() {
            let states = Vec::from_iter(changes.iter().flat_map(|change| change.states()).cloned());
            self.selection.reserve_to_match(&states).await?;
        }
        let to_item = |change: &Arc<Change>| {
            let event_type = change.event_type_for(|object| self.selection.matches(object))?;
            Some(WatchItem::Change(event_type, change.clone()))
        };
        let mut items: Vec<WatchItem> = changes
            .iter()
            .filter(|c| c.revision > self.delivered_revision)
            .filter_map(to_item)
            .collect();
        if let Some(resumed) = self.resumed.take_if(|resumed| through >= *resumed)
            && matches!(
                items.first(),
                Some(WatchItem::Change(_, first)) if first.revision == resumed
            )
        {
            items.remove(0);
        }
        self.delivered_revision = self.delivered_revision.max(through);
        Ok(items)
    }

    /// Waits for a change, the next bookmark or the deadline. All events up to `revision` have been
    /// delivered.
    async fn wait_for_event(&mut self, revision: Revision) -> Option<WatchItem> {
        let now = self.verbs.env.now_mono();
        if now >= self.deadline {
            self.is_finished = true;
            return None;
        }
        if self.allow_bookmarks && now >= self.next_bookmark {
            if self
                .verbs
                .advance_past_shared_revision(&self.selection.resource_type, revision)
                .await
            {
                return None;
            }
            self.schedule_bookmark(now);
            if revision >= self.resumed.unwrap_or(self.delivered_revision) {
                return Some(WatchItem::Bookmark(revision, false));
            }
        }
        let wake_at = if self.allow_bookmarks {
            self.deadline.min(self.next_bookmark)
        } else {
            self.deadline
        };
        let verbs = self.verbs.clone();
        tokio::select! {
            changed = self.notifications.changed() => self.is_finished = changed.is_err(),
            () = verbs.env.sleep(wake_at.since(now)) => {}
            () = verbs.shutdown.wait() => self.is_finished = true,
        }
        None
    }

    /// Schedules the next bookmark: after `BOOKMARK_INTERVAL`, or shortly before the deadline if
    /// that is earlier.
    fn schedule_bookmark(&mut self, now: MonoTime) {
        let remaining = self.deadline.since(now);
        let final_bookmark = (remaining > FINAL_BOOKMARK_MARGIN)
            .then(|| now.plus(remaining.saturating_sub(FINAL_BOOKMARK_MARGIN)));
        let regular = now.plus(BOOKMARK_INTERVAL);
        self.next_bookmark = match final_bookmark {
            Some(final_bookmark) => final_bookmark.min(regular),
            None => self.deadline.plus(BOOKMARK_INTERVAL),
        };
    }
}

#[cfg(test)]
mod tests {
    use kontiki_base::env::Env;
    use kontiki_base::kv::PutReq;
    use kontiki_mvcc::{Command, LocalKv};
    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::admission::AdmissionChain;
    use crate::authz::Authorizer;
    use crate::egress::Egress;
    use crate::extensions::Converter;
    use crate::memory::allowance::Exhaustion;
    use crate::storage::Storage;
    use crate::util::shutdown::Shutdown;

    fn start_verbs(kv: &LocalKv) -> Arc<Verbs> {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let storage = Arc::new(Storage::new(Arc::new(kv.clone()), env.clone()));
        env.spawn("watch-cache", Box::pin(storage.watch_cache.clone().run()));
        let egress = Arc::new(Egress::new(
            env.clone(),
            storage.clone(),
            None,
            None,
            None,
            false,
        ));
        let authorizer = Arc::new(Authorizer::new(
            env.clone(),
            storage.clone(),
            Arc::default(),
        ));
        let converter = Arc::new(Converter {
            env: env.clone(),
            storage: storage.clone(),
            egress: egress.clone(),
        });
        let admission = Arc::new(AdmissionChain {
            experiments_enabled: false,
            env: env.clone(),
            storage: storage.clone(),
            egress,
            converter: converter.clone(),
            authorizer: authorizer.clone(),
            dynamic: Arc::default(),
            plugins: Arc::default(),
            signer: Arc::default(),
            flow_control_enabled: true,
            node_ports: Default::default(),
        });
        Arc::new(Verbs {
            env,
            shutdown: Shutdown::default(),
            storage,
            converter,
            authorizer,
            admission,
            exhaustion: Exhaustion::default(),
            watchers: Default::default(),
            locks: Default::default(),
            recent_revisions: Default::default(),
            records_writers: false,
            has_wrong_clock: false.into(),
        })
    }

    fn put_config_map(kv: &LocalKv, name: &str) -> Revision {
        let value = format!(
            "{{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{{\"name\":\"{name}\"}}}}"
        );
        let put = PutReq {
            key: format!("/registry/configmaps/default/{name}").into(),
            value: value.into(),
            ..PutReq::default()
        };
        kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
        kv.revisions().revision
    }

    async fn collect_revisions(watch: &mut Watch, until: Revision) -> Vec<i64> {
        let mut revisions = Vec::new();
        while revisions.last() != Some(&until.get()) {
            for item in watch.next().await.unwrap().unwrap() {
                if let WatchItem::Change(_, change) = item {
                    revisions.push(change.revision.get());
                }
            }
        }
        revisions
    }

    #[tokio::test]
    async fn slow_watcher_catches_up_without_missing_events() {
        let kv = LocalKv::new();
        let verbs = start_verbs(&kv);
        let start = put_config_map(&kv, "a");
        let selection = Selection::all(
            &verbs.storage.builtin_type("", "v1", "configmaps"),
            "default",
        );
        let request = WatchRequest {
            selection,
            start: WatchStart::After(start),
            allow_bookmarks: false,
            send_initial_events_end: false,
            timeout: None,
        };
        let mut watch = verbs.watch(request.clone()).await.unwrap();
        let second = put_config_map(&kv, "b");
        let third = put_config_map(&kv, "c");
        assert_eq!(
            collect_revisions(&mut watch, third).await,
            [second.get(), third.get()]
        );
        // The watcher stops reading while the window moves on.
        let revisions: Vec<i64> = (0..600)
            .map(|i| put_config_map(&kv, &format!("d{i}")).get())
            .collect();
        let last = Revision::new(revisions[599]);
        verbs.storage.wait_until_fresh(last).await.unwrap();
        watch.cache.evict_through(Revision::new(revisions[500]));
        assert_eq!(collect_revisions(&mut watch, last).await, revisions);
        assert!(
            matches!(watch.source, EventSource::Window(_)),
            "the watcher should have caught up with the cache"
        );

        // If the history is compacted too, the watch ends with an error.
        let evicted = put_config_map(&kv, "e");
        verbs.storage.wait_until_fresh(evicted).await.unwrap();
        let compacted = put_config_map(&kv, "f");
        verbs.storage.wait_until_fresh(compacted).await.unwrap();
        watch.cache.evict_through(evicted);
        verbs.storage.kv.compact(compacted).await.unwrap();
        let error = watch.next().await.unwrap().unwrap_err();
        assert_eq!(error.code, Code::Compacted, "{error}");
        assert!(watch.next().await.is_none());
    }
}
