//! The object history in the REST API: `?history=true` and `?historyAt=TIME` on the URL of an object
//! or a collection, and `/history` for all resources. A `DELETE` of `/history` removes the changes
//! of one object.
//!
//! Objects are returned only at their own URLs, so audit policies see who has read a Secret.

use axum::body::Body;
use http::{Method, Response};
use jiff::Timestamp;
use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use kontiki_tree::json;
use serde::Serialize;
use serde_json::value::RawValue;

use super::request::RestRequest;
use super::{list, render};
use crate::error::Result;
use crate::history::History;
use crate::history::queries::{Filter, format_time};
use crate::request::labels::CONNECT_SUBRESOURCES;
use crate::request::path::{Path, ResourcePath};
use crate::request::query::Query;
use crate::response::basic::respond;

const CHANGES_PARAMETER: &str = "history";
const TIME_PARAMETER: &str = "historyAt";
const SUMMARY_PATH: &str = "/history";

/// What a request asks of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HistoryRequest {
    Changes,
    Objects,
    Forget,
}

impl HistoryRequest {
    /// Returns `None` for a request that does not concern the history.
    pub(crate) fn of(method: &Method, path: &Path, query: &Query) -> Result<Option<Self>> {
        let resource = match path {
            Path::NonResource(path) if path == SUMMARY_PATH && method == Method::GET => {
                return Ok(Some(Self::Changes));
            }
            Path::NonResource(path) if path == SUMMARY_PATH && method == Method::DELETE => {
                return Ok(Some(Self::Forget));
            }
            // The query of a connection belongs to its backend.
            Path::Resource(path) if !CONNECT_SUBRESOURCES.contains(&&*path.subresource) => path,
            _ => return Ok(None),
        };
        let is_read = method == Method::GET
            && resource.subresource.is_empty()
            && !resource.legacy_watch
            && !query.flag("watch");
        match (query.flag(CHANGES_PARAMETER), query.has(TIME_PARAMETER)) {
            (false, false) => Ok(None),
            (true, false) if is_read => Ok(Some(Self::Changes)),
            (false, true) if is_read => Ok(Some(Self::Objects)),
            _ => Err(Status::bad_request(
                "only a get or a list of a resource can have one of history and historyAt",
            )),
        }
    }
}

fn parse_time(query: &Query, parameter: &str) -> Result<i64> {
    let text = query.get(parameter);
    let time = text.parse::<Timestamp>().map_err(|_| {
        Status::bad_request(format!(
            "{parameter}: {text:?} is not a time such as 2027-01-01T09:30:00Z"
        ))
    })?;
    Ok(time.as_millisecond())
}

fn parse_filter(path: Option<&ResourcePath>, query: &Query) -> Result<Filter> {
    if !query.get("labelSelector").is_empty() || !query.get("fieldSelector").is_empty() {
        return Err(Status::bad_request("a list of changes has no selectors"));
    }
    let since = query.has("since").then(|| parse_time(query, "since"));
    let namespace = path.map_or(query.get("namespace"), ResourcePath::object_namespace);
    Ok(Filter {
        resource: path.map(|path| (path.group.clone(), path.plural.clone())),
        namespace: namespace.into(),
        name: path.map(|path| path.name.clone()).unwrap_or_default(),
        since_ms: since.transpose()?.unwrap_or(0),
        after_revision: query.number("afterRevision")?.unwrap_or(0),
        before_revision: query.number("continue")?.unwrap_or(0),
        with_routine: query.flag("routine"),
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeJson<'a> {
    revision: i64,
    time: String,
    user: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    controller: &'a str,
    r#type: &'static str,
    routine: bool,
    begins_deletion: bool,
    group: &'a str,
    resource: &'a str,
    namespace: &'a str,
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<&'a RawValue>,
}

impl<'a> ChangeJson<'a> {
    fn new(change: &'a api::Change) -> Self {
        let resource = change.resource.as_ref();
        Self {
            revision: change.revision,
            time: format_time(change.time_ms),
            user: &change.user,
            controller: &change.controller,
            r#type: change.r#type().as_str_name(),
            routine: change.routine,
            begins_deletion: change.begins_deletion,
            group: resource.map_or("", |resource| &resource.group),
            resource: resource.map_or("", |resource| &resource.resource),
            namespace: &change.namespace,
            name: &change.name,
            before: serde_json::from_slice(&change.before).ok(),
            after: serde_json::from_slice(&change.after).ok(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeList<'a> {
    kind: &'static str,
    api_version: &'static str,
    metadata: kontiki_tree::Value,
    now: String,
    complete_since: String,
    routine_since: String,
    items: Vec<ChangeJson<'a>>,
}

/// Serves a page of changes. The path's resource need not be served: its CRD may be deleted.
pub(crate) async fn serve_changes(
    history: &History,
    user: &User,
    path: &Path,
    query: &Query,
) -> Result<Response<Body>> {
    let resource = match path {
        Path::Resource(path) => Some(path),
        Path::NonResource(_) => None,
    };
    let filter = parse_filter(resource, query)?;
    let limit = usize::try_from(query.number("limit")?.unwrap_or(0)).unwrap_or(0);
    let (page, changes) = history.list_changes(user, &filter, limit).await?;
    let list = ChangeList {
        kind: "ChangeList",
        api_version: "kontiki.dev/v1",
        metadata: match page.next_revision {
            0 => json!({}),
            next => json!({"continue": next.to_string()}),
        },
        now: format_time(page.now_ms),
        complete_since: format_time(page.complete_since_ms),
        routine_since: format_time(page.routine_since_ms),
        items: changes.iter().map(ChangeJson::new).collect(),
    };
    let body = serde_json::to_vec(&list)
        .map_err(|error| Status::internal(&format!("cannot encode the changes: {error}")))?;
    Ok(respond(200, "application/json", body))
}

/// Removes the changes of the object that the query names.
pub(crate) async fn serve_forget(history: &History, query: &Query) -> Result<Response<Body>> {
    if query.has("dryRun") {
        return Err(Status::bad_request(
            "deleting an object's history has no dry run",
        ));
    }
    let filter = Filter {
        resource: Some((query.get("group").into(), query.get("resource").into())),
        namespace: query.get("namespace").into(),
        name: query.get("name").into(),
        with_routine: true,
        ..Filter::default()
    };
    let body = serde_json::to_vec(&history.forget(&filter).await?)
        .map_err(|error| Status::internal(&format!("cannot encode the result: {error}")))?;
    Ok(respond(200, "application/json", body))
}

/// Serves a get or a list at a time, or returns `None` if the request has no time.
pub(super) async fn serve_objects(request: &mut RestRequest) -> Result<Option<Response<Body>>> {
    if !request.query.has(TIME_PARAMETER) {
        return Ok(None);
    }
    let time_ms = parse_time(&request.query, TIME_PARAMETER)?;
    let resource_type = request.resource_type.clone();
    let format = request.response_format()?;
    let render = render::RenderOptions {
        now: time_ms.div_euclid(1_000),
        ..request.render_options(&resource_type)?
    };
    let name = &request.path.name;
    let namespace = request.path.object_namespace();
    let mut list = request.query.list_request(&resource_type, namespace)?;
    if !name.is_empty() {
        if resource_type.namespaced && namespace.is_empty() {
            return Err(Status::no_such_resource());
        }
        list.selection = list.selection.with_name(name)?;
    }
    let history = &request.api.history;
    let past = Box::pin(history.list_at(&request.user, &list, time_ms)).await?;
    request.warnings.extend(past.warning);
    let response = match past.page.items.first() {
        _ if name.is_empty() => list::list_response(resource_type, format, render, past.page).await,
        Some(object) => render::cached_response(&resource_type, format, &render, object).await,
        None => Err(Status::not_found(&resource_type, name)),
    };
    response.map(Some)
}
