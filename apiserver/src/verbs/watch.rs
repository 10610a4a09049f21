//! WATCH: the present state (if asked for), then changes, bookmarks in between, an end in good order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Mono;
use kontiki_base::kv::KvError;
use kontiki_base::{Code, Revision, mutant};
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use serde_json::Value;
use tokio::sync::watch;

use super::list::Selection;
use super::replay::History;
use crate::cache::change::{Cached, Change, EventType};
use crate::cache::quorum;
use crate::cache::row::{Cursor, Phase, RowCache, Step, portion};
use crate::core::Core;
use crate::error::Result;

/// How often an idle watch hears how far the store is.
const BOOKMARK_EVERY: Duration = Duration::from_secs(60);
/// So long before a watch times out it hears a last time how far the store is.
const LAST_BOOKMARK: Duration = Duration::from_secs(2);
/// How long reading history may take to begin.
const HISTORY_PATIENCE: Duration = Duration::from_secs(5);
/// A watch without a timeout of its own lives between this long and twice as long.
const LIFE: Duration = Duration::from_secs(1_800);

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Begin {
    /// With the present objects, not older than this revision (`None`: confirmed to be the latest).
    State(Option<Revision>),
    /// With the changes after this revision.
    After(Revision),
    /// With the changes that a client may have missed if the last event it received had this resourceVersion (see [`super::resume`]).
    Resume(Revision),
    /// With whatever comes next.
    Now,
}

/// A watch request.
#[derive(Clone, Debug)]
pub(crate) struct WatchRequest {
    /// Which objects.
    pub(crate) selection: Selection,
    /// Where it begins.
    pub(crate) begin: Begin,
    /// Send bookmarks.
    pub(crate) bookmarks: bool,
    /// Say where the present objects end.
    pub(crate) mark_end: bool,
    /// How long it lives.
    pub(crate) timeout: Option<Duration>,
}

/// What a watch delivers.
#[derive(Clone, Debug)]
pub(crate) enum Item {
    /// An object that was there when the watch began.
    Present(Arc<Cached>),
    /// A change.
    Change(EventType, Arc<Change>),
    /// Everything up to this revision has been delivered. `true`: this ends the initial state.
    Bookmark(Revision, bool),
}

/// Where a watch reads changes.
enum Source {
    /// In the window of recent ones, which all watchers of the kind share.
    Window(Cursor),
    /// In the store's history: it is further back than the window.
    History(Box<History>),
}

/// A running watch. Dropping it ends it.
pub(crate) struct Watch {
    core: Arc<Core>,
    selection: Selection,
    cache: Arc<RowCache>,
    source: Source,
    ticks: watch::Receiver<(u64, Phase)>,
    present: VecDeque<Arc<Cached>>,
    /// The bookmark that ends the initial state is still due, with this revision.
    initial_end: Option<Revision>,
    /// Changes up to here have been delivered, or are not wanted.
    reached: Revision,
    /// The revision that a REST client resumes from, until the watch has reached it. Its first event is skipped.
    resumed: Option<Revision>,
    bookmarks: bool,
    next_bookmark: Mono,
    ends: Mono,
    over: bool,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("selection", &self.selection).finish_non_exhaustive()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.core.metrics.watchers.dec();
    }
}

/// Parses the object of an event, to show it in another version or format.
pub(crate) fn parse_event_object(row: &Row, json: &[u8]) -> Result<Value> {
    serde_json::from_slice(json).map_err(|error| {
        let resource = row.group_resource();
        tracing::error!(resource, %error, "cannot read the object of a watch event");
        Status::internal(&format!("cannot read the object of a watch event for {resource}: {error}"))
    })
}

/// What became of reading history from before the window.
fn history_failed(asked: Revision, floor: Revision, error: KvError) -> Status {
    match error {
        KvError::Compacted { compact } => Status::expired(format!("too old resource version: {asked} ({})", floor.max(compact))),
        other => other.into(),
    }
}

impl Core {
    /// WATCH. Too far back is [`Code::Compacted`].
    pub(crate) async fn watch(self: &Arc<Self>, request: WatchRequest) -> Result<Watch> {
        if self.hub.is_quorum_lost() {
            return Err(quorum::lost());
        }
        let selection = request.selection;
        let oldest = match request.begin {
            Begin::State(None) => self.quorum_revision().await?,
            Begin::State(Some(revision)) => revision,
            Begin::After(_) | Begin::Resume(_) | Begin::Now => Revision::ZERO,
        };
        let unavailable = || Status::new(Code::Unavailable, "the watch cache is not ready yet");
        // In this order: a cache that dies during the wait would show its last state as if it were that of now.
        self.not_older(oldest).await?;
        let cache = self.cache(&selection.row).await.ok_or_else(unavailable)?;
        let applied = || self.hub.applied();
        let ticks = cache.subscribe();
        let mut present = VecDeque::new();
        let resumed = match request.begin {
            Begin::Resume(revision) if mutant!("M89", !cache.is_unshared(revision), false) => Some(revision),
            _ => None,
        };
        let (reached, source) = match request.begin {
            Begin::State(_) => {
                let (revision, objects, cursor) = cache.snapshot_and_follow(&selection.prefix(), applied);
                present.extend(self.shown(&selection.row, objects).await?.into_iter().filter(|o| selection.matches(o)));
                (revision, Source::Window(cursor))
            }
            Begin::Now => {
                let (revision, cursor) = cache.follow_next(applied);
                (revision, Source::Window(cursor))
            }
            Begin::After(revision) | Begin::Resume(revision) => {
                let after = if resumed.is_some() { Revision::new(revision.get() - 1) } else { revision };
                match cache.follow(after) {
                    Ok(cursor) => (after, Source::Window(cursor)),
                    Err(gone) => (after, self.before_window(&selection, after, resumed, gone.floor).await?),
                }
            }
        };
        let now = self.env.now_mono();
        let jitter = Duration::from_secs(self.env.random_u64() % LIFE.as_secs());
        let ends = now.plus(request.timeout.unwrap_or(LIFE + jitter));
        let wants_state = matches!(request.begin, Begin::State(_));
        self.metrics.watchers.inc();
        let mut watch = Watch {
            core: self.clone(),
            selection,
            cache,
            source,
            ticks,
            present,
            initial_end: (request.mark_end && wants_state).then_some(reached),
            reached,
            resumed,
            bookmarks: request.bookmarks,
            next_bookmark: now,
            ends,
            over: false,
        };
        watch.plan_bookmark(now);
        Ok(watch)
    }

    async fn before_window(&self, selection: &Selection, from: Revision, resumed: Option<Revision>, floor: Revision) -> Result<Source> {
        let history = tokio::select! {
            history = self.history(selection, from, resumed) => history,
            () = self.env.sleep(HISTORY_PATIENCE) => Err(KvError::Timeout),
        };
        match history {
            Ok(history) => Ok(Source::History(Box::new(history))),
            Err(error) => Err(history_failed(resumed.unwrap_or(from), floor, error)),
        }
    }
}

impl Watch {
    /// The next items, never none of them; `None` at the end. An error is the reason of an end before its time, and the last that is said.
    pub(crate) async fn next(&mut self) -> Option<Result<Vec<Item>>> {
        loop {
            if !self.present.is_empty() {
                let batch = portion(self.present.iter());
                return Some(Ok(self.present.drain(..batch).map(Item::Present).collect()));
            }
            self.present.shrink_to_fit();
            if let Some(revision) = self.initial_end.take() {
                return Some(Ok(vec![Item::Bookmark(revision, true)]));
            }
            if self.over {
                return None;
            }
            match self.step().await {
                Ok(items) if items.is_empty() => {}
                Ok(items) => return Some(Ok(items)),
                Err(why) => {
                    self.over = true;
                    tracing::debug!(resource = %self.selection.row.plural, %why, "a watch ends before its time");
                    return Some(Err(why));
                }
            }
        }
    }

    /// One step: some changes, or a wait for one. There may be nothing in it for this watch.
    async fn step(&mut self) -> Result<Vec<Item>> {
        self.ticks.mark_unchanged();
        let cursor = match &mut self.source {
            Source::Window(cursor) => cursor,
            Source::History(_) => return self.read_history().await,
        };
        match cursor.step(|| self.core.hub.applied()) {
            Step::Changes(changes) => {
                let changes = self.core.shown_changes(&self.selection.row, changes).await?;
                let upto = changes.last().map_or(self.reached, |last| last.revision);
                Ok(self.deliver(&changes, upto))
            }
            Step::Idle(_) if self.core.hub.is_quorum_lost() => Err(quorum::lost()),
            Step::Idle(revision) => Ok(self.idle(revision).await.into_iter().collect()),
            Step::Lost => {
                self.source = self.core.before_window(&self.selection, self.reached, self.resumed, Revision::ZERO).await?;
                Ok(Vec::new())
            }
            Step::Over => {
                let why = format!("the server follows {} anew; go on after {}", self.selection.row.group_resource(), self.reached);
                Err(Status::new(Code::Unavailable, why))
            }
        }
    }

    /// The next piece of history, until the window reaches back to where it ends.
    async fn read_history(&mut self) -> Result<Vec<Item>> {
        if let Ok(cursor) = self.cache.follow(self.reached) {
            self.source = Source::Window(cursor);
            return Ok(Vec::new());
        }
        let Source::History(history) = &mut self.source else { return Ok(Vec::new()) };
        let core = self.core.clone();
        let piece = tokio::select! {
            piece = history.next() => piece,
            () = core.hub.wait_for_quorum_loss() => return Err(quorum::lost()),
            () = core.stopped() => {
                self.over = true;
                return Ok(Vec::new());
            }
        };
        let (changes, upto) = piece.map_err(|error| history_failed(self.reached, Revision::ZERO, error))?;
        let changes = core.shown_changes(&self.selection.row, changes).await?;
        Ok(self.deliver(&changes, upto))
    }

    /// What this watch sees of changes. With them, everything up to `upto` has been delivered.
    fn deliver(&mut self, changes: &[Arc<Change>], upto: Revision) -> Vec<Item> {
        let seen = |change: &Arc<Change>| {
            let kind = change.seen_by(|object| self.selection.matches(object))?;
            Some(Item::Change(kind, change.clone()))
        };
        let mut items: Vec<Item> = changes.iter().filter(|c| c.revision > self.reached).filter_map(seen).collect();
        if let Some(resumed) = self.resumed.take_if(|resumed| upto >= *resumed)
            && matches!(items.first(), Some(Item::Change(_, first)) if first.revision == resumed)
        {
            items.remove(0);
        }
        self.reached = self.reached.max(upto);
        items
    }

    /// Waits for a change, a bookmark's time, or the end. `revision`: everything up to there has been delivered.
    async fn idle(&mut self, revision: Revision) -> Option<Item> {
        let now = self.core.env.now_mono();
        if now >= self.ends {
            self.over = true;
            return None;
        }
        if self.bookmarks && now >= self.next_bookmark {
            if self.core.advance_past_shared(&self.selection.row, revision).await {
                return None;
            }
            self.plan_bookmark(now);
            if revision >= self.resumed.unwrap_or(self.reached) {
                return Some(Item::Bookmark(revision, false));
            }
        }
        let wake = if self.bookmarks { self.ends.min(self.next_bookmark) } else { self.ends };
        let core = self.core.clone();
        tokio::select! {
            changed = self.ticks.changed() => self.over = changed.is_err(),
            () = core.env.sleep(wake.since(now)) => {}
            () = core.stopped() => self.over = true,
        }
        None
    }

    /// Once a minute, and shortly before the end.
    fn plan_bookmark(&mut self, now: Mono) {
        let left = self.ends.since(now);
        let last = (left > LAST_BOOKMARK).then(|| now.plus(left.saturating_sub(LAST_BOOKMARK)));
        let regular = now.plus(BOOKMARK_EVERY);
        self.next_bookmark = match last {
            Some(last) => last.min(regular),
            None => self.ends.plus(BOOKMARK_EVERY),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Tokens;
    use crate::core::Parts;
    use crate::tokens::Issuer;
    use kontiki_base::kv::PutReq;
    use kontiki_mvcc::{Command, LocalKv};
    use kontiki_proto::env::SystemEnv;

    fn core(kv: &LocalKv) -> Arc<Core> {
        let core = Arc::new(Core::new(Parts {
            kv: Arc::new(kv.clone()),
            env: Arc::new(SystemEnv::new()),
            tokens: Tokens::default(),
            issuer: Issuer::new(Vec::new()),
            guards: Default::default(),
            service_cidr: Default::default(),
            advertise: Vec::new(),
            server_name: "test".into(),
            extra_metrics: None,
            extra_checks: Vec::new(),
            node_tls: None,
        }));
        core.env.spawn("watch-cache", Box::pin(core.hub.clone().run()));
        core
    }

    fn put(kv: &LocalKv, name: &str) -> Revision {
        let value = format!("{{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{{\"name\":\"{name}\"}}}}");
        let put = PutReq { key: format!("/registry/configmaps/default/{name}").into(), value: value.into(), ..PutReq::default() };
        kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
        kv.revisions().revision
    }

    async fn seen(watch: &mut Watch, until: Revision) -> Vec<i64> {
        let mut seen = Vec::new();
        while seen.last() != Some(&until.get()) {
            for item in watch.next().await.unwrap().unwrap() {
                if let Item::Change(_, change) = item {
                    seen.push(change.revision.get());
                }
            }
        }
        seen
    }

    #[tokio::test]
    async fn a_watcher_that_is_left_behind_goes_on_and_misses_nothing() {
        let kv = LocalKv::new();
        let core = core(&kv);
        let begin = put(&kv, "a");
        let selection = Selection::all(&core.builtin("", "v1", "configmaps"), "default");
        let request = WatchRequest { selection, begin: Begin::After(begin), bookmarks: false, mark_end: false, timeout: None };
        let mut watch = core.watch(request.clone()).await.unwrap();
        let (second, third) = (put(&kv, "b"), put(&kv, "c"));
        assert_eq!(seen(&mut watch, third).await, [second.get(), third.get()]);
        // It does not read for a while; the window moves on.
        let all: Vec<i64> = (0..600).map(|i| put(&kv, &format!("d{i}")).get()).collect();
        let last = Revision::new(all[599]);
        core.not_older(last).await.unwrap();
        watch.cache.forget(Revision::new(all[500]));
        assert_eq!(seen(&mut watch, last).await, all);
        assert!(matches!(watch.source, Source::Window(_)), "it has caught up");

        // And when history is gone as well, it says so.
        let more = put(&kv, "e");
        core.not_older(more).await.unwrap();
        let after = put(&kv, "f");
        core.not_older(after).await.unwrap();
        watch.cache.forget(more);
        core.kv.compact(after).await.unwrap();
        let end = watch.next().await.unwrap().unwrap_err();
        assert_eq!(end.code, Code::Compacted, "{end}");
        assert!(watch.next().await.is_none());
    }
}
