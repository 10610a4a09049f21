//! A list in any form, piece by piece: a long one is never in memory twice, and other requests get their turns between its pieces.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::Response;
use kontiki_base::object::Gvk;
use kontiki_registry::protobuf;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use serde_json::{Map, Value, json};

use super::respond::{Show, encoded, partial, respond, table, tree, wrong_shape};
use crate::cache::change::Cached;
use crate::compress::{self, Compressible};
use crate::error::Result;
use crate::negotiate::{Form, MEDIA_TYPES, Media, View};
use crate::verbs::list::Listed;
use crate::verbs::{bytes_of, served};

/// A piece has about so many bytes of objects.
const PIECE: usize = 64 << 10;

struct List {
    row: Arc<Row>,
    form: Form,
    show: Show,
    meta: Value,
    items: Vec<Arc<Cached>>,
}

/// A list in the negotiated form.
pub(super) async fn answer(row: Arc<Row>, form: Form, show: Show, listed: Listed) -> Result<Response<Body>> {
    if let View::Partial(_) = form.view {
        return Err(wrong_shape(&row, "PartialObjectMetadata", "a list"));
    }
    let list = List { row, form, show, meta: list_meta(&listed), items: listed.items };
    let (pieces, all) = (pieces(&list.items), 0..list.items.len());
    if pieces.len() <= 1 && form != Form::default() {
        return tree(200, form, &list.document(all));
    }
    let (head, tail) = list.frame(&pieces).await?;
    if pieces.len() <= 1 {
        return Ok(respond(200, form.media.content_type(), [head, list.piece(all)?, tail].concat()));
    }
    let is_large = list.items.iter().map(|object| object.bytes.len()).sum::<usize>() > compress::THRESHOLD_BYTES;
    let middle = stream::iter(pieces).then(|piece| async {
        tokio::task::yield_now().await;
        piece
    });
    let middle = middle.map(move |piece| list.piece(piece).map_err(|status| std::io::Error::other(status.message)));
    let body = stream::iter([Ok(head)]).chain(middle).chain(stream::iter([Ok(tail)]));
    let mut response = respond(200, form.media.content_type(), Body::from_stream(body));
    if is_large {
        response.extensions_mut().insert(Compressible);
    }
    Ok(response)
}

fn list_meta(listed: &Listed) -> Value {
    let mut meta = Map::new();
    meta.insert("resourceVersion".into(), listed.revision.to_resource_version().into());
    if let Some(token) = &listed.next {
        meta.insert("continue".into(), token.encode().into());
    }
    if let Some(remaining) = listed.remaining {
        meta.insert("remainingItemCount".into(), remaining.into());
    }
    Value::Object(meta)
}

fn pieces(items: &[Arc<Cached>]) -> Vec<Range<usize>> {
    let (mut pieces, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (end, item) in (1..).zip(items) {
        bytes += item.bytes.len();
        if bytes >= PIECE || end == items.len() {
            pieces.push(start..end);
            (start, bytes) = (end, 0);
        }
    }
    pieces
}

impl List {
    /// The member of the document that has the objects.
    fn field(&self) -> &'static str {
        if let View::Table(_) = self.form.view { "rows" } else { "items" }
    }

    /// The whole answer as a tree, as if there were these objects alone.
    fn document(&self, piece: Range<usize>) -> Value {
        let Self { row, show, meta, .. } = self;
        let mut items: Vec<Value> = self.items[piece].iter().map(|object| served(row, object.value())).collect();
        let mut document = match self.form.view {
            View::Table(version) => return table(row, &items.iter().collect::<Vec<_>>(), meta.clone(), show, version),
            View::Partial(version) | View::PartialList(version) => {
                items.iter_mut().for_each(|item| *item = partial(item, version));
                json!({"kind": "PartialObjectMetadataList", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": meta})
            }
            View::Whole => {
                // Items of built-in kinds leave it to the list to say what they are, as in Kubernetes.
                for item in items.iter_mut().filter_map(Value::as_object_mut).filter(|_| show.custom.is_none()) {
                    item.retain(|name, _| name != "kind" && name != "apiVersion");
                }
                json!({"kind": row.list_kind, "apiVersion": row.api_version(), "metadata": meta})
            }
        };
        document["items"] = Value::Array(items);
        document
    }

    /// What stands before the first piece, and behind the last.
    async fn frame(&self, pieces: &[Range<usize>]) -> Result<(Bytes, Bytes)> {
        let (mut empty, field) = (self.document(0..0), self.field());
        empty.as_object_mut().map(|members| members.remove(field));
        let text = encoded(self.form, &empty)?;
        let open = text.trim_ascii_end().strip_suffix(b"}").unwrap_or_default().trim_ascii_end();
        let (head, opening, tail) = match self.form.media {
            Media::Json if self.form.pretty => (open, format!(",\n  \"{field}\": ["), "\n  ]\n}"),
            Media::Json => (open, format!(",\"{field}\":["), "]}\n"),
            Media::Yaml => (&text[..], format!("{field}:\n"), ""),
            Media::Protobuf => {
                // Its length comes first: the pieces are made twice rather than kept.
                let meta = self.message(&empty)?;
                let mut length = meta.len();
                for piece in pieces {
                    length += self.piece(piece.clone())?.len();
                    tokio::task::yield_now().await;
                }
                let (head, tail) = protobuf::envelope_around(&self.gvk(), length);
                return Ok(([head, meta].concat().into(), tail.into()));
            }
        };
        Ok(([head, opening.as_bytes()].concat().into(), tail.into()))
    }

    fn piece(&self, piece: Range<usize>) -> Result<Bytes> {
        let comma = usize::from(piece.start == 0 && !piece.is_empty());
        if self.form == Form::default() {
            return Ok(self.as_kept(piece).slice(comma..));
        }
        let mut document = self.document(piece);
        match self.form.media {
            Media::Yaml => encoded(self.form, &document[self.field()]),
            Media::Protobuf => {
                // The head has the list's metadata. It precedes the items in every message but the v1beta1 PartialObjectMetadataList.
                let message = Bytes::from(self.message(&document)?);
                let meta = self.message(&self.document(0..0))?;
                Ok(if message.starts_with(&meta) { message.slice(meta.len()..) } else { message.slice(..message.len() - meta.len()) })
            }
            Media::Json => {
                let alone = Map::from_iter([(self.field().to_owned(), document[self.field()].take())]);
                let text = encoded(self.form, &Value::Object(alone))?;
                let (open, close) = text.iter().position(|b| *b == b'[').zip(text.iter().rposition(|b| *b == b']')).unwrap_or((0, 1));
                Ok(Bytes::from([b",", text[open + 1..close].trim_ascii_end()].concat()).slice(comma..))
            }
        }
    }

    /// The objects' own bytes, each behind a comma.
    fn as_kept(&self, piece: Range<usize>) -> Bytes {
        let (row, items) = (&self.row, &self.items[piece]);
        let kind = format!("{{\"kind\":{},\"apiVersion\":{},", json!(row.kind), json!(row.api_version()));
        let mut out = Vec::with_capacity(items.iter().map(|object| object.bytes.len() + 1).sum());
        for object in items.iter().map(|object| bytes_of(row, object)) {
            out.extend_from_slice(b",{");
            out.extend_from_slice(object.strip_prefix(kind.as_bytes()).filter(|_| self.show.custom.is_none()).unwrap_or(&object[1..]));
        }
        out.into()
    }

    fn gvk(&self) -> Gvk {
        match self.form.view {
            View::PartialList(version) => Gvk::from_api_version(&format!("meta.k8s.io/{version}"), "PartialObjectMetadataList"),
            _ => Gvk::from_api_version(&self.row.api_version(), &self.row.list_kind),
        }
    }

    fn message(&self, document: &Value) -> Result<Vec<u8>> {
        protobuf::encode_message(&self.gvk(), document).map_err(|_| Status::not_acceptable(MEDIA_TYPES))
    }
}
