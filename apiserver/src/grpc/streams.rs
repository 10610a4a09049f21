//! LIST and WATCH as streams of messages.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, stream};
use kontiki_base::{Revision, limits};
use kontiki_proto::api;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;

use super::convert::{from_cached, from_tree};
use super::errors::to_tonic;
use crate::cache::change::{Cached, Change, EventType};
use crate::verbs::list::{Listed, Token};
use crate::verbs::watch::{Item, Watch, parse_event_object};
use crate::verbs::{as_stored, served};

/// A stream of answers.
pub(super) type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

/// Objects per message of a list, however small they are.
const LIST_BATCH: usize = 256;

/// A list: first its revision alone, then its objects.
pub(super) fn list(row: Arc<Row>, listed: Listed) -> Answers<api::ListResponse> {
    let head = api::ListResponse {
        revision: listed.revision.get(),
        items: Vec::new(),
        continue_token: listed.next.as_ref().map(Token::encode).unwrap_or_default(),
        remaining: listed.remaining.and_then(|count| i64::try_from(count).ok()),
    };
    let first = stream::iter([Ok(head.clone())]);
    let mut left = VecDeque::from(listed.items);
    let body = std::iter::from_fn(move || {
        let batch = next_batch(&mut left);
        (!batch.is_empty()).then(|| Ok(api::ListResponse { items: batch.iter().map(|o| from_cached(&row, o)).collect(), ..head.clone() }))
    });
    Box::pin(futures::StreamExt::chain(first, stream::iter(body)))
}

/// What goes into the next message. Clients of most languages take no more than 4 MiB unless they are told to.
fn next_batch(left: &mut VecDeque<Arc<Cached>>) -> Vec<Arc<Cached>> {
    let mut bytes = 0;
    let fits = |object: &&Arc<Cached>| {
        bytes += object.bytes.len();
        bytes <= limits::GRPC_MESSAGE_BYTES
    };
    let count = left.iter().take(LIST_BATCH).take_while(fits).count().max(1);
    left.drain(..count.min(left.len())).collect()
}

/// A watch. A change that is not the last one of its revision carries the revision before: whoever resumes from it misses nothing.
pub(super) fn watch(row: Arc<Row>, watch: Watch) -> Answers<api::WatchResponse> {
    let batches = stream::unfold((watch, row), |(mut watch, row)| async move {
        let answers: Vec<_> = match watch.next().await?.and_then(|items| responses(&row, &items)) {
            Ok(responses) => responses.into_iter().map(Ok).collect(),
            Err(why) => vec![Err(to_tonic(&why))],
        };
        Some((stream::iter(answers), (watch, row)))
    });
    Box::pin(futures::StreamExt::flatten(batches))
}

fn responses(row: &Row, items: &[Item]) -> Result<Vec<api::WatchResponse>, Status> {
    let same = |item: &Item, next: &Item| match (item, next) {
        (Item::Change(_, a), Item::Change(_, b)) => a.revision == b.revision,
        _ => false,
    };
    let mut out = items.iter().map(|item| response(row, item)).collect::<Result<Vec<_>, _>>()?;
    for (answer, pair) in out.iter_mut().zip(items.windows(2)) {
        if same(&pair[0], &pair[1]) {
            answer.revision -= 1;
        }
    }
    Ok(out)
}

fn response(row: &Row, item: &Item) -> Result<api::WatchResponse, Status> {
    let answer =
        |kind: api::EventType, object: Option<api::Object>, revision: i64| api::WatchResponse { r#type: kind.into(), object, revision };
    Ok(match item {
        // Resuming from an object of the initial state would skip the others: only the bookmark that ends them has a revision.
        Item::Present(object) => answer(api::EventType::Added, Some(from_cached(row, object)), 0),
        Item::Change(kind, change) => answer(event_type(*kind), Some(changed(row, *kind, change)?), change.revision.get()),
        Item::Bookmark(revision, _) => answer(api::EventType::Bookmark, None, revision.get()),
    })
}

fn event_type(kind: EventType) -> api::EventType {
    match kind {
        EventType::Added => api::EventType::Added,
        EventType::Modified => api::EventType::Modified,
        EventType::Deleted => api::EventType::Deleted,
    }
}

fn changed(row: &Row, kind: EventType, change: &Change) -> Result<api::Object, Status> {
    let bytes = change.object(kind);
    if !as_stored(row) {
        return Ok(from_tree(&served(row, parse_event_object(row, &bytes)?)));
    }
    Ok(api::Object {
        api_version: row.api_version(),
        kind: row.kind.clone(),
        encoding: api::Encoding::Json.into(),
        raw: bytes,
        revision: change.revision.max(Revision::ZERO).get(),
    })
}
