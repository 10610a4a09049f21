//! The reflector of one kind: lists its objects, watches them, and lists again when the watch
//! cannot be resumed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::code::Retry;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision};
use kontiki_client::api::{Scope, WatchEvent, jittered};
use kontiki_client::error::ApiError;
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
    let mut backoff = Duration::from_millis(20);
    loop {
        let list_result = list(&caches, kind).await;
        let list_succeeded = list_result.is_ok();
        let error = match list_result {
            Ok(from) => {
                backoff = Duration::from_millis(20);
                watch(&caches, kind, from).await
            }
            Err(error) => error,
        };
        let not_served = matches!(
            error.code,
            Code::NotFound | Code::MethodNotAllowed | Code::Unimplemented
        );
        if not_served {
            tracing::info!(%kind, %error, "kind is not served");
            caches.progress[kind.index()]
                .revision
                .store(i64::MAX, Ordering::Release);
            notify_progress(&caches, kind);
            caches.env.sleep(UNSERVED_KIND_RETRY_INTERVAL).await;
            continue;
        }
        // A relist that a watch requests is routine. A list can keep failing forever and blocks
        // the controllers, so the operator needs to see the cause.
        if !list_succeeded {
            tracing::warn!(
                %kind,
                %error,
                "cannot list kind; components that depend on it are blocked"
            );
        } else if error.code.retry() != Retry::AfterRelist {
            tracing::warn!(%kind, %error, "watch failed; relisting");
        }
        caches
            .env
            .sleep(jittered(backoff, caches.env.random_u64()))
            .await;
        backoff = (backoff * 2).min(Duration::from_secs(5));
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

/// Applies changes after `from`, resuming the watch after transient errors. Returns the error
/// that requires a relist.
async fn watch(caches: &Caches, kind: Kind, from: Revision) -> ApiError {
    let progress = &caches.progress[kind.index()];
    let mut backoff = Duration::from_millis(20);
    loop {
        let after = Revision::new(progress.revision.load(Ordering::Acquire)).max(from);
        let mut reconnect = std::pin::pin!(caches.reconnect.notified());
        let mut watch = match caches.client.watch(kind, &watch_scope(kind), after).await {
            Ok(watch) => watch,
            Err(error) => return error,
        };
        let watch_error = loop {
            let next = tokio::select! {
                next = watch.next() => next,
                () = &mut reconnect => break None,
                () = progress.relist.notified() => {
                    return ApiError::new("watch", Code::Compacted, "a relist was requested")
                }
            };
            match next {
                Ok(Some(event)) => {
                    backoff = Duration::from_millis(20);
                    handle_watch_event(caches, kind, event, watch.resume_revision());
                    caches.queue.wait_for_capacity().await;
                }
                Ok(None) => break None,
                Err(error) => break Some(error),
            }
        };
        if let Some(error) = watch_error {
            if !matches!(error.code.retry(), Retry::OtherNode | Retry::Backoff) {
                return error;
            }
            tracing::debug!(
                %kind,
                %error,
                after = progress.revision.load(Ordering::Relaxed),
                "resuming watch"
            );
        }
        caches
            .env
            .sleep(jittered(backoff, caches.env.random_u64()))
            .await;
        backoff = (backoff * 2).min(Duration::from_secs(2));
    }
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
