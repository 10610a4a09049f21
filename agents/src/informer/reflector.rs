//! The reflector of one kind: lists its objects, watches them, and lists again when the watch
//! cannot be resumed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::code::Retry;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision};
use kontiki_client::api::{Scope, WatchEvent};
use kontiki_client::error::ApiError;
use kontiki_client::reflector::{self, Events, Failure, ListWatch, Recovery, Reset, Signals, Step};
use kontiki_control::controllers::policy::quota;
use kontiki_control::kind::CachePolicy;
use kontiki_control::{Kind, meta};

use super::caches::Caches;
use super::dispatch::{self, PartialObjectMetadata};
use crate::metrics::KindLabel;

/// Time between attempts to list a kind that the server does not serve.
const UNSERVED_KIND_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Lists and watches a kind until the future is dropped.
pub(super) async fn run(caches: Arc<Caches>, kind: Kind) {
    let signals = Signals {
        reconnect: Some(&caches.reconnect),
        relist: Some(&caches.progress[kind.index()].relist),
    };
    let informer = Informer {
        caches: caches.clone(),
        kind,
    };
    reflector::run(informer, &*caches.env, signals).await;
}

struct Informer {
    caches: Arc<Caches>,
    kind: Kind,
}

impl ListWatch for Informer {
    type Event = (WatchEvent, Revision);

    const RELIST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
    const RELIST_BACKOFF_RESET: Reset = Reset::List;
    const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

    async fn list(&mut self) -> Result<Revision, ApiError> {
        list(&self.caches, self.kind).await
    }

    async fn watch(&mut self, after: Revision) -> Result<Events<Self::Event>, ApiError> {
        let scope = watch_scope(self.kind);
        let watch = self.caches.client.watch(self.kind, &scope, after).await?;
        Ok(reflector::events_of(watch))
    }

    async fn apply(
        &mut self,
        (event, revision): Self::Event,
    ) -> Result<Option<Revision>, ApiError> {
        self.caches.ensure_not_paused()?;
        handle_watch_event(&self.caches, self.kind, event, revision);
        self.caches.queue.wait_for_capacity().await;
        Ok(Some(revision))
    }

    fn recover(&mut self, failure: &Failure) -> Recovery {
        let kind = self.kind;
        let error = &failure.error;
        let revision = &self.caches.progress[kind.index()].revision;
        if failure.is_resumable() {
            let after = revision.load(Ordering::Relaxed);
            tracing::debug!(%kind, %error, after, "resuming watch");
            return Recovery::Resume;
        }
        if matches!(
            error.code,
            Code::NotFound | Code::MethodNotAllowed | Code::Unimplemented
        ) {
            tracing::info!(%kind, %error, "kind is not served");
            revision.store(i64::MAX, Ordering::Release);
            notify_progress(&self.caches, kind);
            return Recovery::RelistAfter(UNSERVED_KIND_RETRY_INTERVAL);
        }
        // A relist that a watch requests is routine. A list can keep failing forever and blocks
        // the controllers, so the operator needs to see the cause.
        if failure.step == Step::List {
            tracing::warn!(
                %kind,
                %error,
                "cannot list kind; components that depend on it are blocked"
            );
        } else if error.code.retry() != Retry::AfterRelist {
            tracing::warn!(%kind, %error, "watch failed; relisting");
        }
        Recovery::Relist
    }
}

async fn list(caches: &Caches, kind: Kind) -> Result<Revision, ApiError> {
    caches
        .metrics
        .lists
        .get_or_create(&KindLabel {
            kind: kind.plural(),
        })
        .inc();
    let mut pages = caches.client.list_pages(kind, &watch_scope(kind)).await?;
    let mut stale_keys: BTreeSet<ObjectKey> = caches.state().keys(kind).into_iter().collect();
    while let Some(objects) = pages.next().await? {
        caches.ensure_not_paused()?;
        for object in objects {
            if let Some(key) = dispatch::apply(caches, kind, &object) {
                stale_keys.remove(&key);
            }
            caches.queue.wait_for_capacity().await;
        }
        tokio::task::yield_now().await;
    }
    let revision = pages.revision();
    for key in stale_keys {
        dispatch::remove(caches, kind, &key);
    }
    caches.progress[kind.index()]
        .revision
        .store(revision.get(), Ordering::Release);
    if quota::KINDS_WITH_VARIABLE_USAGE.contains(&kind) {
        caches.resync_controller(&quota::CONTROLLER);
    }
    notify_progress(caches, kind);
    Ok(revision)
}

fn handle_watch_event(caches: &Caches, kind: Kind, event: WatchEvent, resume_revision: Revision) {
    match event {
        WatchEvent::Upsert(object) => {
            dispatch::apply(caches, kind, &object);
        }
        WatchEvent::Removed(object) => match object.parse::<PartialObjectMetadata>() {
            Ok(last) => dispatch::remove(caches, kind, &meta::key(&last.metadata)),
            Err(error) => {
                tracing::warn!(%kind, %error, "cannot decode the metadata of a deleted object")
            }
        },
        WatchEvent::Bookmark(_) => {}
    }
    caches.progress[kind.index()]
        .revision
        .fetch_max(resume_revision.get(), Ordering::AcqRel);
    notify_progress(caches, kind);
}

fn notify_progress(caches: &Caches, kind: Kind) {
    let count = i64::try_from(caches.state().count(kind)).unwrap_or(i64::MAX);
    let label = KindLabel {
        kind: kind.plural(),
    };
    caches.metrics.objects.get_or_create(&label).set(count);
    caches.progress[kind.index()]
        .synced
        .store(true, Ordering::Release);
    caches.progressed.notify_waiters();
}

/// Returns the selector for the objects of a kind that are cached.
fn watch_scope(kind: Kind) -> Scope {
    let field_selector = if let CachePolicy::Named(name) = kind.cache_policy() {
        format!("metadata.name={name}")
    } else {
        String::new()
    };
    Scope {
        field_selector,
        ..Scope::default()
    }
}
