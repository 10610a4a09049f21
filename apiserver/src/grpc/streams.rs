//! Response streams of the gRPC `List` and `Watch` methods.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use kontiki_base::{Revision, limits};
use kontiki_proto::api;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::convert::{from_cached, from_json};
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;
use crate::storage::cache::change::{Change, EventType};
use crate::storage::cache::quorum;
use crate::storage::list::{ContinueToken, ListPage};
use crate::storage::versions::{is_object_served_as_stored, to_served_version};
use crate::verbs::watch::{Watch, WatchItem, parse_event_object};

pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

/// Maximum number of objects in one list message, however small they are.
const MAX_LIST_BATCH_OBJECTS: usize = 256;

/// Streams a list: first a message without objects that gives the revision, then the objects in
/// batches.
pub(super) fn list_stream(
    resource_type: Arc<ResourceType>,
    page: ListPage,
) -> ResponseStream<api::ListResponse> {
    let head = api::ListResponse {
        revision: page.revision.get(),
        items: Vec::new(),
        continue_token: page
            .continue_token
            .as_ref()
            .map(ContinueToken::encode)
            .unwrap_or_default(),
        remaining: page.remaining.and_then(|count| i64::try_from(count).ok()),
    };
    let items = page.items.into_iter();
    batched(
        head,
        items.map(move |object| from_cached(&resource_type, &object)),
    )
}

/// Streams `head`, and then copies of it with the objects. Most gRPC clients accept at most 4 MiB
/// in one message by default.
pub(super) fn batched(
    head: api::ListResponse,
    items: impl Iterator<Item = api::Object> + Send + 'static,
) -> ResponseStream<api::ListResponse> {
    let first = std::iter::once(head.clone());
    let mut items = items.peekable();
    let batches = std::iter::from_fn(move || {
        let mut batch = vec![items.next()?];
        let mut bytes = batch[0].raw.len();
        while batch.len() < MAX_LIST_BATCH_OBJECTS
            && let Some(next) =
                items.next_if(|next| bytes + next.raw.len() <= limits::MAX_GRPC_MESSAGE_BYTES)
        {
            bytes += next.raw.len();
            batch.push(next);
        }
        Some(api::ListResponse {
            items: batch,
            ..head.clone()
        })
    });
    Box::pin(stream::iter(first.chain(batches).map(Ok)))
}

/// Ends a stream with an error if `interruption` completes first.
pub(super) fn interruptible<T: Send + 'static>(
    messages: ResponseStream<T>,
    interruption: impl Future<Output = Status> + Send + 'static,
) -> ResponseStream<T> {
    let messages = messages.map(Some).chain(stream::iter([None]));
    let error = stream::once(interruption).map(|status| Some(Err(to_tonic(&status))));
    Box::pin(stream::select(messages, error).scan((), |(), next| std::future::ready(next)))
}

/// Ends a watch soon after this server has lost the store's leader, so that its client moves to
/// another server. Fails if that has already happened.
pub(super) fn with_failover<T: Send + 'static>(
    storage: &Storage,
    watch: ResponseStream<T>,
) -> Result<ResponseStream<T>, Status> {
    let mut should_fail_over = storage.watch_cache.should_fail_over();
    if *should_fail_over.borrow() {
        return Err(quorum::lost_error());
    }
    Ok(interruptible(watch, async move {
        // The wait fails only if the server has stopped, which also ends the watch.
        drop(should_fail_over.wait_for(|lost| *lost).await);
        quorum::lost_error()
    }))
}

pub(super) fn event(
    kind: api::EventType,
    object: Option<api::Object>,
    revision: i64,
) -> api::WatchResponse {
    api::WatchResponse {
        r#type: kind.into(),
        object,
        revision,
    }
}

/// Streams a watch. An event that is not the last of its revision carries the previous revision, so
/// a client that resumes from it misses nothing.
pub(super) fn watch_stream(
    resource_type: Arc<ResourceType>,
    watch: Watch,
) -> ResponseStream<api::WatchResponse> {
    let batches = stream::unfold(watch, |mut watch| async move {
        Some((watch.next().await?, watch))
    });
    // Converting an event can copy its object, so that waits until the client can receive it.
    let events = batches.map_ok(move |items| {
        let resource_type = resource_type.clone();
        let indexes = stream::iter(0..items.len());
        indexes.map(move |i| to_watch_response(&resource_type, &items[i], items.get(i + 1)))
    });
    Box::pin(events.try_flatten().map_err(|status| to_tonic(&status)))
}

/// Converts an event. `next` is the following event of the same batch.
pub(super) fn to_watch_response(
    resource_type: &ResourceType,
    item: &WatchItem,
    next: Option<&WatchItem>,
) -> Result<api::WatchResponse, Status> {
    let continues =
        |revision| matches!(next, Some(WatchItem::Change(_, c)) if c.revision == revision);
    Ok(match item {
        // Resuming from an object of the initial state would skip the others: only the bookmark
        // that ends them has a revision.
        WatchItem::Initial(object) => event(
            api::EventType::Added,
            Some(from_cached(resource_type, object)),
            0,
        ),
        WatchItem::Change(kind, change) => event(
            event_type(*kind),
            Some(event_object(resource_type, *kind, change)?),
            change.revision.get() - i64::from(continues(change.revision)),
        ),
        WatchItem::Bookmark(revision, _) => event(api::EventType::Bookmark, None, revision.get()),
    })
}

fn event_type(kind: EventType) -> api::EventType {
    match kind {
        EventType::Added => api::EventType::Added,
        EventType::Modified => api::EventType::Modified,
        EventType::Deleted => api::EventType::Deleted,
    }
}

fn event_object(
    resource_type: &ResourceType,
    kind: EventType,
    change: &Change,
) -> Result<api::Object, Status> {
    let bytes = change.object_bytes(kind);
    let object = change.event_object(kind);
    if !object.is_some_and(|object| is_object_served_as_stored(resource_type, object)) {
        return Ok(from_json(&to_served_version(
            resource_type,
            parse_event_object(resource_type, &bytes)?,
        )));
    }
    Ok(api::Object {
        api_version: resource_type.api_version(),
        kind: resource_type.kind.clone(),
        encoding: api::Encoding::Json.into(),
        raw: bytes,
        revision: change.revision.max(Revision::ZERO).get(),
    })
}
