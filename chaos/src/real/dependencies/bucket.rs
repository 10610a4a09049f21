//! An S3 bucket in memory, with the operations that backups need. It checks no signatures, and it
//! does not decode keys, because those of backups have no special characters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use axum::extract::Query;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, RANGE};
use http::request::Parts;
use http::{Method, StatusCode};

pub(super) const BUCKET_NAME: &str = "chaos";

/// Maximum size of all objects and unfinished uploads together.
const MAX_STORED_BYTES: usize = 1 << 30;

/// Clients require an ETag and a modification time, but backups use neither.
const ETAG_VALUE: &str = "chaos";
const LAST_MODIFIED: &str = "2000-01-01T00:00:00Z";

type Parameters = BTreeMap<String, String>;

#[derive(Default)]
pub(super) struct Bucket {
    objects: BTreeMap<String, Bytes>,
    /// The parts of each unfinished multipart upload, by upload ID and part number.
    uploads: BTreeMap<u64, BTreeMap<u64, Bytes>>,
    last_upload_id: u64,
}

impl Bucket {
    pub(super) fn respond(&mut self, request: &Parts, body: Bytes) -> Response {
        let Ok(Query(parameters)) = Query::<Parameters>::try_from_uri(&request.uri) else {
            return error(StatusCode::BAD_REQUEST, "InvalidArgument");
        };
        let Some(key) = request.uri.path().strip_prefix(&format!("/{BUCKET_NAME}")) else {
            return error(StatusCode::NOT_FOUND, "NoSuchBucket");
        };
        let key = key.trim_start_matches('/');
        if request.method == Method::PUT && self.stored_bytes() + body.len() > MAX_STORED_BYTES {
            return error(StatusCode::INSUFFICIENT_STORAGE, "QuotaExceeded");
        }
        let number = |name: &str| parameters.get(name)?.parse::<u64>().ok();
        match (&request.method, number("uploadId")) {
            (&Method::GET, _) if key.is_empty() => self.list(&parameters),
            (&Method::GET | &Method::HEAD, _) => self.get(key, request),
            (&Method::PUT, None) => {
                self.objects.insert(key.to_owned(), body);
                [(ETAG, ETAG_VALUE)].into_response()
            }
            (&Method::DELETE, None) => {
                self.objects.remove(key);
                StatusCode::NO_CONTENT.into_response()
            }
            (&Method::POST, None) => self.start_upload(),
            (&Method::PUT, Some(id)) => self.put_part(id, number("partNumber").unwrap_or(0), body),
            (&Method::POST, Some(id)) => self.complete_upload(id, key),
            (&Method::DELETE, Some(id)) => {
                self.uploads.remove(&id);
                StatusCode::NO_CONTENT.into_response()
            }
            _ => error(StatusCode::NOT_IMPLEMENTED, "NotImplemented"),
        }
    }

    fn stored_bytes(&self) -> usize {
        let parts = self.uploads.values().flat_map(BTreeMap::values);
        self.objects.values().chain(parts).map(Bytes::len).sum()
    }

    /// Answers `ListObjectsV2` with one page.
    fn list(&self, parameters: &Parameters) -> Response {
        let parameter = |name: &str| parameters.get(name).map_or("", String::as_str);
        let prefix = parameter("prefix");
        let entry = |(key, object): (&String, &Bytes)| {
            let rest = key.strip_prefix(prefix)?;
            let directory = parameters.get("delimiter").and_then(|d| rest.split_once(d));
            (key.as_str() > parameter("start-after")).then(|| match directory {
                Some((name, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>{LAST_MODIFIED}</LastModified></Contents>",
                    object.len()
                ),
            })
        };
        let entries: BTreeSet<String> = self.objects.iter().filter_map(entry).collect();
        xml("ListBucketResult", &String::from_iter(entries)).into_response()
    }

    fn get(&self, key: &str, request: &Parts) -> Response {
        let Some(object) = self.objects.get(key) else {
            return error(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let size = object.len();
        let Some(header) = request.headers.get(RANGE) else {
            return ([(CONTENT_LENGTH, size)], object.clone()).into_response();
        };
        let Some(range) = parse_range(header.to_str().unwrap_or_default(), size) else {
            return error(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange");
        };
        let content_range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        let headers = [(CONTENT_RANGE, content_range)];
        (StatusCode::PARTIAL_CONTENT, headers, object.slice(range)).into_response()
    }

    fn start_upload(&mut self) -> Response {
        self.last_upload_id += 1;
        self.uploads.insert(self.last_upload_id, BTreeMap::new());
        let id = xml("UploadId", &self.last_upload_id.to_string());
        xml("InitiateMultipartUploadResult", &id).into_response()
    }

    fn put_part(&mut self, upload_id: u64, number: u64, part: Bytes) -> Response {
        let Some(parts) = self.uploads.get_mut(&upload_id) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        parts.insert(number, part);
        [(ETAG, ETAG_VALUE)].into_response()
    }

    fn complete_upload(&mut self, upload_id: u64, key: &str) -> Response {
        let Some(parts) = self.uploads.remove(&upload_id) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        let object = Vec::from_iter(parts.into_values()).concat();
        self.objects.insert(key.to_owned(), object.into());
        xml("CompleteMultipartUploadResult", &xml("ETag", ETAG_VALUE)).into_response()
    }
}

/// Parses `bytes=FIRST-LAST` for an object of `size` bytes. Returns `None` if that selects nothing.
fn parse_range(header: &str, size: usize) -> Option<Range<usize>> {
    let (first, last) = header.strip_prefix("bytes=")?.split_once('-')?;
    let end = last.parse::<usize>().ok()?.saturating_add(1).min(size);
    Some(first.parse().ok()?..end).filter(|range| !range.is_empty())
}

fn xml(tag: &str, content: &str) -> String {
    format!("<{tag}>{content}</{tag}>")
}

fn error(status: StatusCode, code: &str) -> Response {
    (status, xml("Error", &xml("Code", code))).into_response()
}
