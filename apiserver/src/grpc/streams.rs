//! Response streams of the gRPC `List` and `Watch` methods.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use kontiki_base::{Revision, limits};
use kontiki_proto::api;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::convert::{from_cached, from_json};
use super::encoder::{CachingEncoder, ObjectEncoder};
use crate::memory;
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;
use crate::storage::cache::change::{CachedObject, Change, EventType};
use crate::storage::cache::encodings::Purpose;
use crate::storage::cache::quorum;
use crate::storage::list::{ContinueToken, ListPage};
use crate::storage::versions::{
    bytes_to_serve, is_object_served_as_stored, parse_event_object, to_served_version,
};
use crate::verbs::pages::Pages;
use crate::verbs::watch::{Watch, WatchItem};

pub(super) type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

/// Maximum number of objects in one list message, however small they are.
const MAX_LIST_BATCH_OBJECTS: usize = 256;

/// The result of a list, before it is encoded.
pub(super) enum Listed {
    /// The first objects, and the pages of the others if they are not in memory.
    Local(Arc<ResourceType>, ListPage, Option<Box<Pages>>),
    Aggregated(ResponseStream<api::ListResponse>),
}

impl Listed {
    pub(super) fn encode(self, encoder: ObjectEncoder) -> ResponseStream<api::ListResponse> {
        match self {
            Self::Local(resource_type, page, rest) => {
                list_stream(encoder.with_cache(resource_type), page, rest)
            }
            Self::Aggregated(list) => regrouped(encode_each(
                list,
                encoder,
                |encoder, mut message| async move {
                    message.items = encoder.encode_all(message.items).await?;
                    Ok(message)
                },
            )),
        }
    }
}

/// A watch that has started, before its events are encoded.
pub(super) enum Watched {
    Local(Arc<ResourceType>, Box<Watch>),
    Aggregated(ResponseStream<api::WatchResponse>),
}

impl Watched {
    pub(super) fn encode(self, encoder: ObjectEncoder) -> ResponseStream<api::WatchResponse> {
        match self {
            Self::Local(resource_type, watch) => {
                watch_stream(encoder.with_cache(resource_type), *watch)
            }
            Self::Aggregated(watch) => {
                encode_each(watch, encoder, |encoder, mut event| async move {
                    let objects = Vec::from_iter(event.object);
                    event.object = encoder.encode_all(objects).await?.pop();
                    Ok(event)
                })
            }
        }
    }
}

fn encode_each<T: Send + 'static, F>(
    messages: ResponseStream<T>,
    encoder: ObjectEncoder,
    encode: fn(Arc<ObjectEncoder>, T) -> F,
) -> ResponseStream<T>
where
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let encoder = Arc::new(encoder);
    let encode = move |message| encode(encoder.clone(), message).map_err(|e| to_tonic(&e));
    Box::pin(messages.and_then(encode))
}

/// Streams a list: first a message without objects that gives the revision, then the objects in
/// batches.
fn list_stream(
    encoder: CachingEncoder,
    page: ListPage,
    rest: Option<Box<Pages>>,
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
    let encoder = Arc::new(encoder);
    let convert = move |batch: Vec<Arc<CachedObject>>| {
        let encoder = encoder.clone();
        async move {
            tokio::task::yield_now().await;
            let bytes = batch
                .iter()
                .map(|object| bytes_to_serve(&encoder.resource_type, object, false))
                .sum();
            memory::reserve_for_response(bytes).await?;
            encoder.encode_all(&batch).await
        }
    };
    let pages = stream::iter([Ok(page.items)]).chain(stream::try_unfold(rest, next_page));
    let split = |page: Vec<Arc<CachedObject>>| {
        stream::iter(batches(page.into_iter(), |object| object.json_len()).map(Ok))
    };
    let stored = pages.map_ok(split).try_flatten().boxed();
    regrouped(with_head(head, stored.and_then(convert)))
}

async fn next_page(
    rest: Option<Box<Pages>>,
) -> Result<Option<(Vec<Arc<CachedObject>>, Option<Box<Pages>>)>, Status> {
    let Some(mut rest) = rest else {
        return Ok(None);
    };
    Ok(rest.next().await?.map(|page| (page, Some(rest))))
}

/// Streams a list whose objects are already converted.
pub(super) fn batched(
    head: api::ListResponse,
    items: impl Iterator<Item = api::Object> + Send + 'static,
) -> ResponseStream<api::ListResponse> {
    with_head(
        head,
        stream::iter(batches(items, |object| object.raw.len())).map(Ok),
    )
}

/// Streams `head`, and then copies of it with the objects.
fn with_head(
    head: api::ListResponse,
    batches: impl Stream<Item = Result<Vec<api::Object>, Status>> + Send + 'static,
) -> ResponseStream<api::ListResponse> {
    let batches = stream::iter([Ok(Vec::new())]).chain(batches);
    let messages = batches.map_ok(move |items| api::ListResponse {
        items,
        ..head.clone()
    });
    Box::pin(messages.map_err(|status| to_tonic(&status)))
}

/// Splits the messages of a list again, after defaults or an encoding have enlarged their objects.
fn regrouped(list: ResponseStream<api::ListResponse>) -> ResponseStream<api::ListResponse> {
    let split = |mut message: api::ListResponse| {
        let items = std::mem::take(&mut message.items);
        let held = memory::hold(items.iter().map(|object| object.raw.len()).skip(1).sum());
        let head = items.is_empty().then(Vec::new);
        let groups = head
            .into_iter()
            .chain(batches(items.into_iter(), |object| object.raw.len()));
        stream::iter(groups.map(move |items| {
            let _held = &held;
            Ok(api::ListResponse {
                items,
                ..message.clone()
            })
        }))
    };
    Box::pin(list.map_ok(split).try_flatten())
}

/// Groups objects into messages. Most gRPC clients accept at most 4 MiB in one by default.
fn batches<T>(
    items: impl Iterator<Item = T>,
    length: fn(&T) -> usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.peekable();
    std::iter::from_fn(move || {
        let mut batch = vec![items.next()?];
        let mut bytes = length(&batch[0]);
        while batch.len() < MAX_LIST_BATCH_OBJECTS
            && let Some(next) =
                items.next_if(|next| bytes + length(next) <= limits::MAX_GRPC_MESSAGE_BYTES)
        {
            bytes += length(&next);
            batch.push(next);
        }
        Some(batch)
    })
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
fn watch_stream(encoder: CachingEncoder, watch: Watch) -> ResponseStream<api::WatchResponse> {
    // Converting an event can copy its object, so that waits until the client can receive it.
    let state = Box::new((watch, VecDeque::new(), encoder));
    let events = stream::try_unfold(state, |mut state| async move {
        let (watch, batch, encoder) = &mut *state;
        if batch.is_empty() {
            *batch = watch.next().await.transpose()?.unwrap_or_default().into();
        }
        let Some(item) = batch.pop_front() else {
            return Ok(None);
        };
        Ok(Some((
            to_watch_response(encoder, &item, batch.front()).await?,
            state,
        )))
    });
    Box::pin(events.map_err(|status| to_tonic(&status)))
}

/// Converts an event. `next` is the following event of the same batch.
pub(super) async fn to_watch_response(
    encoder: &CachingEncoder,
    item: &WatchItem,
    next: Option<&WatchItem>,
) -> Result<api::WatchResponse, Status> {
    let resource_type = &encoder.resource_type;
    memory::reserve_for_response(item.bytes_to_serve(resource_type, false)).await?;
    let continues =
        |revision| matches!(next, Some(WatchItem::Change(_, c)) if c.revision == revision);
    Ok(match item {
        // Resuming from an object of the initial state would skip the others: only the bookmark
        // that ends them has a revision.
        WatchItem::Initial(object) => {
            let json = from_cached(resource_type, object);
            let encoded = encoder.encode(json, &object.encodings, Purpose::Read);
            event(api::EventType::Added, Some(encoded.await?), 0)
        }
        WatchItem::Change(kind, change) => {
            let json = event_object(resource_type, *kind, change)?;
            let encoded = encoder.encode(json, change.encodings(*kind), Purpose::Event);
            let revision = change.revision.get() - i64::from(continues(change.revision));
            event(event_type(*kind), Some(encoded.await?), revision)
        }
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
