//! Encodes a list response in any format, chunk by chunk.
//!
//! A long list is never held in memory twice, and the encoder yields to other requests between
//! chunks.

use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use http::Response;
use kontiki_registry::printers::{IncludeObject, RowPrinter};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::{Map, Value, json};

use super::protobuf::ProtobufList;
use super::render::{RenderOptions, to_partial_metadata, to_table, view_mismatch_error};
use crate::error::Result;
use crate::memory;
use crate::request::negotiate::{MEDIA_TYPES, MediaType, ResponseFormat, View};
use crate::response::basic::{encode_value, respond, value_response};
use crate::response::compress::{self, Compressible};
use crate::storage::cache::change::CachedObject;
use crate::storage::codec;
use crate::storage::list::ListPage;
use crate::storage::versions::{
    bytes_to_serve, is_served_as_stored, served_bytes, to_served_version,
};
use crate::verbs::pages::Pages;

/// Approximate size of the objects in one chunk.
const CHUNK_BYTES: usize = 64 << 10;

struct ListEncoder {
    resource_type: Arc<ResourceType>,
    format: ResponseFormat,
    render: RenderOptions,
    /// `None` if the format is not protobuf.
    protobuf: Option<ProtobufList>,
    meta: Value,
    items: Vec<Arc<CachedObject>>,
    /// Whether the response has other objects before `items`.
    is_continued: bool,
}

/// Builds the response for a list in the negotiated format.
pub(super) async fn list_response(
    resource_type: Arc<ResourceType>,
    format: ResponseFormat,
    render: RenderOptions,
    page: ListPage,
) -> Result<Response<Body>> {
    paged_response(resource_type, format, render, page, None).await
}

/// Like [`list_response`], for a list that goes on with the pages in `rest`.
pub(super) async fn paged_response(
    resource_type: Arc<ResourceType>,
    format: ResponseFormat,
    render: RenderOptions,
    page: ListPage,
    rest: Option<Pages>,
) -> Result<Response<Body>> {
    if let View::PartialMetadata(_) = format.view {
        return Err(view_mismatch_error(
            &resource_type,
            "PartialObjectMetadata",
            "a list",
        ));
    }
    let protobuf = ProtobufList::new(&resource_type, format, &render.encoding_budget);
    if format.media == MediaType::Protobuf && protobuf.is_none() {
        return Err(Status::not_acceptable(MEDIA_TYPES));
    }
    let list = ListEncoder {
        resource_type,
        format,
        render,
        protobuf,
        meta: list_meta(&page),
        items: page.items,
        is_continued: false,
    };
    if rest.is_none() && split_into_chunks(&list.items).len() <= 1 {
        return list.short_response().await;
    }
    let list = Arc::new(list);
    // A protobuf envelope starts with its total length. To save memory, the chunks are assembled
    // twice instead of being kept.
    let mut items_bytes = 0;
    if list.protobuf.is_some() {
        let mut chunks = Box::pin(encode_all(list.clone(), rest.clone()));
        while let Some(chunk) = chunks.try_next().await? {
            items_bytes += chunk.len();
            memory::release();
        }
    }
    let (prefix, suffix) = list.encode_prefix_and_suffix(items_bytes)?;
    let first_bytes: usize = list.items.iter().map(|object| object.json_len()).sum();
    let is_large = first_bytes > compress::THRESHOLD_BYTES;
    let encoded_chunks =
        encode_all(list, rest).map_err(|status| std::io::Error::other(status.message));
    let body = stream::iter([Ok(prefix)])
        .chain(encoded_chunks)
        .chain(stream::iter([Ok(suffix)]));
    let mut response = respond(200, format.media.content_type(), Body::from_stream(body));
    if is_large {
        response.extensions_mut().insert(Compressible);
    }
    Ok(response)
}

/// Encodes the objects of `first`, and then those of `rest`.
fn encode_all(first: Arc<ListEncoder>, rest: Option<Pages>) -> impl Stream<Item = Result<Bytes>> {
    let chunks = split_into_chunks(&first.items).into_iter();
    let state = (first, chunks, rest);
    stream::try_unfold(state, |(mut list, mut chunks, mut rest)| async move {
        loop {
            if let Some(chunk) = chunks.next() {
                let encoded = list.encode_in_turn(chunk).await?;
                return Ok(Some((encoded, (list, chunks, rest))));
            }
            let Some(pages) = &mut rest else {
                return Ok(None);
            };
            let mut next = list.successor();
            drop(list);
            let Some(items) = pages.next().await? else {
                return Ok(None);
            };
            chunks = split_into_chunks(&items).into_iter();
            next.items = items;
            list = Arc::new(next);
        }
    })
}

fn list_meta(page: &ListPage) -> Value {
    let mut meta = Map::new();
    meta.insert(
        "resourceVersion".into(),
        page.revision.to_resource_version().into(),
    );
    if let Some(token) = &page.continue_token {
        meta.insert("continue".into(), token.encode().into());
    }
    if let Some(remaining) = page.remaining {
        meta.insert("remainingItemCount".into(), remaining.into());
    }
    Value::Object(meta)
}

fn split_into_chunks(items: &[Arc<CachedObject>]) -> Vec<Range<usize>> {
    let mut chunks = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (end, item) in (1..).zip(items) {
        bytes += item.json_len();
        if bytes >= CHUNK_BYTES || end == items.len() {
            chunks.push(start..end);
            (start, bytes) = (end, 0);
        }
    }
    chunks
}

fn write_row(
    out: &mut Vec<u8>,
    printer: RowPrinter,
    object: &[u8],
    render: &RenderOptions,
) -> serde_json::Result<()> {
    let row = printer.row(object, render.now)?;
    out.extend_from_slice(br#",{"cells":"#);
    serde_json::to_writer(&mut *out, &row.cells)?;
    if let Some(condition) = row.condition {
        out.extend_from_slice(br#","conditions":"#);
        serde_json::to_writer(&mut *out, &[condition])?;
    }
    out.extend_from_slice(br#","object":"#);
    match render.include {
        IncludeObject::None => out.extend_from_slice(b"null"),
        IncludeObject::Object => out.extend_from_slice(object),
        IncludeObject::Metadata => {
            out.extend_from_slice(
                br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":"#,
            );
            out.extend_from_slice(codec::metadata_of(object).unwrap_or(b"{}"));
            out.push(b'}');
        }
    }
    out.push(b'}');
    Ok(())
}

impl ListEncoder {
    /// Returns the encoder for the next page, without its objects.
    fn successor(&self) -> Self {
        let budget = &self.render.encoding_budget;
        Self {
            resource_type: self.resource_type.clone(),
            format: self.format,
            render: self.render.clone(),
            protobuf: ProtobufList::new(&self.resource_type, self.format, budget),
            meta: self.meta.clone(),
            items: Vec::new(),
            is_continued: self.is_continued || !self.items.is_empty(),
        }
    }

    /// Builds the response for a list that fits into one chunk.
    async fn short_response(&self) -> Result<Response<Body>> {
        let all = 0..self.items.len();
        self.reserve(&all).await?;
        if self.format != ResponseFormat::default() && self.protobuf.is_none() {
            return value_response(200, self.format, &self.to_document(all));
        }
        let items = self.encode_chunk(all)?;
        let (prefix, suffix) = self.encode_prefix_and_suffix(items.len())?;
        let body = [prefix, items, suffix].concat();
        Ok(respond(200, self.format.media.content_type(), body))
    }

    /// Returns the name of the field that holds the objects.
    fn items_field(&self) -> &'static str {
        if let View::Table(_) = self.format.view {
            "rows"
        } else {
            "items"
        }
    }

    /// Builds the complete list document with only the objects in `chunk`.
    fn to_document(&self, chunk: Range<usize>) -> Value {
        let Self {
            resource_type,
            render,
            meta,
            ..
        } = self;
        let mut items: Vec<Value> = self.items[chunk]
            .iter()
            .map(|object| to_served_version(resource_type, object.value()))
            .collect();
        let mut document = match self.format.view {
            View::Table(version) => {
                return to_table(
                    resource_type,
                    &items.iter().collect::<Vec<_>>(),
                    meta.clone(),
                    render,
                    version,
                );
            }
            View::PartialMetadata(version) | View::PartialMetadataList(version) => {
                items
                    .iter_mut()
                    .for_each(|item| *item = to_partial_metadata(item, version));
                json!({
                    "kind": "PartialObjectMetadataList",
                    "apiVersion": format!("meta.k8s.io/{version}"),
                    "metadata": meta,
                })
            }
            View::Full => {
                // As in Kubernetes, items of built-in kinds omit `kind` and `apiVersion`.
                for item in items
                    .iter_mut()
                    .filter_map(Value::as_object_mut)
                    .filter(|_| render.custom.is_none())
                {
                    item.retain(|name, _| name != "kind" && name != "apiVersion");
                }
                json!({
                    "kind": resource_type.list_kind,
                    "apiVersion": resource_type.api_version(),
                    "metadata": meta,
                })
            }
        };
        document["items"] = Value::Array(items.into());
        document
    }

    /// Encodes the bytes before the first chunk and after the last one. Only protobuf needs the
    /// total size of the chunks.
    fn encode_prefix_and_suffix(&self, items_bytes: usize) -> Result<(Bytes, Bytes)> {
        let mut empty = self.to_document(0..0);
        if let Some(protobuf) = &self.protobuf {
            return protobuf.encode_around(&empty, items_bytes);
        }
        let field = self.items_field();
        empty.as_object_mut().map(|members| members.remove(field));
        let text = encode_value(self.format, &empty)?;
        let open = text
            .trim_ascii_end()
            .strip_suffix(b"}")
            .unwrap_or_default()
            .trim_ascii_end();
        let (prefix, opening, suffix) = match (self.format.media, self.format.pretty) {
            (MediaType::Yaml, _) => (&text[..], format!("{field}:\n"), ""),
            (_, true) => (open, format!(",\n  \"{field}\": ["), "\n  ]\n}"),
            (_, false) => (open, format!(",\"{field}\":["), "]}\n"),
        };
        Ok(([prefix, opening.as_bytes()].concat().into(), suffix.into()))
    }

    async fn reserve(&self, chunk: &Range<usize>) -> Result<()> {
        let is_rendered = self.format != ResponseFormat::default();
        let bytes_for = |object: &Arc<CachedObject>| {
            self.protobuf
                .as_ref()
                .and_then(|list| list.messages.bytes_to_send(&object.encodings))
                .unwrap_or_else(|| bytes_to_serve(&self.resource_type, object, is_rendered))
        };
        let bytes = self.items[chunk.clone()].iter().map(bytes_for).sum();
        memory::reserve_for_response(bytes).await
    }

    /// Encodes a chunk when other requests have had their turn, and there is memory for it.
    async fn encode_in_turn(&self, chunk: Range<usize>) -> Result<Bytes> {
        tokio::task::yield_now().await;
        self.reserve(&chunk).await?;
        self.encode_chunk(chunk)
    }

    fn encode_chunk(&self, chunk: Range<usize>) -> Result<Bytes> {
        if let Some(protobuf) = &self.protobuf {
            return protobuf.encode_items(&self.items[chunk]);
        }
        let skip_bytes = usize::from(!self.is_continued && chunk.start == 0 && !chunk.is_empty());
        if self.format == ResponseFormat::default() {
            return Ok(self.encode_cached_json(chunk).slice(skip_bytes..));
        }
        if self.is_plain_table() {
            return Ok(self.encode_rows(chunk)?.slice(skip_bytes..));
        }
        let mut document = self.to_document(chunk);
        let field = self.items_field();
        if self.format.media == MediaType::Yaml {
            return encode_value(self.format, &document[field]);
        }
        let items_only = Map::from_iter([(field.to_owned(), document[field].take())]);
        let text = encode_value(self.format, &Value::Object(items_only))?;
        let (open, close) = text
            .iter()
            .position(|b| *b == b'[')
            .zip(text.iter().rposition(|b| *b == b']'))
            .unwrap_or((0, 1));
        let items = [b",", text[open + 1..close].trim_ascii_end()].concat();
        Ok(Bytes::from(items).slice(skip_bytes..))
    }

    /// Concatenates the objects' cached JSON, each preceded by a comma.
    fn encode_cached_json(&self, chunk: Range<usize>) -> Bytes {
        let resource_type = &self.resource_type;
        let items = &self.items[chunk];
        let type_meta = format!(
            "{{\"kind\":{},\"apiVersion\":{},",
            json!(resource_type.kind),
            json!(resource_type.api_version())
        );
        let mut out = Vec::with_capacity(items.iter().map(|object| object.json_len() + 1).sum());
        for object in items
            .iter()
            .map(|object| served_bytes(resource_type, object))
        {
            out.extend_from_slice(b",{");
            out.extend_from_slice(
                object
                    .strip_prefix(type_meta.as_bytes())
                    .filter(|_| self.render.custom.is_none())
                    .unwrap_or(&object[1..]),
            );
        }
        out.into()
    }

    /// Returns whether this is a Table that [`Self::encode_rows`] can encode, as kubectl's are.
    fn is_plain_table(&self) -> bool {
        matches!(self.format.view, View::Table(_))
            && self.format.media == MediaType::Json
            && !self.format.pretty
            && self.render.custom.is_none()
            && is_served_as_stored(&self.resource_type)
    }

    /// Encodes table rows, each preceded by a comma. Their objects are copied from the cached JSON.
    fn encode_rows(&self, chunk: Range<usize>) -> Result<Bytes> {
        let printer = RowPrinter::new(&self.resource_type.gvk());
        let mut out = Vec::with_capacity(CHUNK_BYTES);
        for object in &self.items[chunk] {
            write_row(&mut out, printer, &object.json(), &self.render)
                .map_err(|e| Status::internal(&format!("cannot encode a table row: {e}")))?;
        }
        Ok(out.into())
    }
}
