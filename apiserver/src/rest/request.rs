//! [`RestRequest`]: one authorized request for a resource, with its options and warnings.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use kontiki_base::Term;
use kontiki_registry::authz::User;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_registry::{gaps, warnings};
use kontiki_tree::Value;
use parking_lot::Mutex;

use super::api::RestApi;
use super::render::{self, RenderOptions};
use crate::error::Result;
use crate::request::negotiate::{self, MediaType, Protobuf, ResponseFormat, View};
use crate::request::options::{WarningRecorder, WriteOptions};
use crate::request::path::ResourcePath;
use crate::request::query::Query;
use crate::response::basic::{respond, to_protobuf, value_response, with_newline};
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::commit::WriteResult;
use crate::websocket;

/// Header in which a controller sends its fencing term.
const FENCE_HEADER: &str = "kontiki-fence-term";

/// An authenticated REST request whose resource type has been resolved.
pub(crate) struct RestRequest {
    pub(crate) api: Arc<RestApi>,
    pub(crate) user: User,
    /// The client's address.
    pub(crate) peer: SocketAddr,
    pub(crate) resource_type: Arc<ResourceType>,
    pub(crate) path: ResourcePath,
    pub(crate) method: Method,
    pub(crate) query: Query,
    pub(crate) headers: HeaderMap,
    /// The mutex only makes `&RestRequest` usable across threads, because `Body` is not `Sync`.
    pub(crate) body: Mutex<Body>,
    /// The original path and query.
    pub(crate) uri: http::Uri,
    /// Resolves to the raw connection, if the client requested a protocol upgrade.
    pub(crate) upgrade: Option<hyper::upgrade::OnUpgrade>,
    /// Sent as `Warning` headers.
    pub(crate) warnings: Vec<String>,
    /// Collects warnings during a write. They are sent even if the write fails.
    pub(crate) warning_recorder: WarningRecorder,
}

impl std::fmt::Debug for RestRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RestRequest")
            .field("method", &self.method)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl RestRequest {
    pub(super) fn new(
        api: Arc<RestApi>,
        user: User,
        peer: SocketAddr,
        resource_type: Arc<ResourceType>,
        path: ResourcePath,
        query: Query,
        request: Request<Body>,
    ) -> Self {
        let (mut parts, body) = request.into_parts();
        Self {
            api,
            user,
            peer,
            resource_type,
            path,
            method: parts.method,
            query,
            headers: parts.headers,
            body: Mutex::new(body),
            uri: parts.uri,
            upgrade: parts.extensions.remove(),
            warnings: Vec::new(),
            warning_recorder: WarningRecorder::default(),
        }
    }

    /// Takes the body and leaves an empty one.
    pub(crate) fn take_body(&mut self) -> Body {
        std::mem::take(self.body.get_mut())
    }

    /// Reads the whole body.
    pub(crate) async fn read_body(&mut self) -> Result<Bytes> {
        crate::request::body::read(self.take_body()).await
    }

    /// Returns a header's value, or an empty string if it is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|v| v.to_str().ok())
            .unwrap_or_default()
    }

    /// Negotiates the response format.
    pub(crate) fn response_format(&self) -> Result<ResponseFormat> {
        let is_custom = self.resource_type.custom_schema.is_some();
        let messages = if is_custom || websocket::is_upgrade_request(&self.headers) {
            Protobuf::Unavailable
        } else {
            Protobuf::Available
        };
        let mut format = negotiate::response_format(self.header("accept"), messages)?;
        let user_agent = self.header("user-agent");
        let is_interactive = ["curl", "Wget", "Mozilla/5.0"]
            .iter()
            .any(|a| user_agent.starts_with(a));
        format.pretty |= if self.query.has("pretty") {
            self.query.flag("pretty")
        } else {
            is_interactive
        };
        Ok(format)
    }

    /// Returns the options for rendering objects of `resource_type`.
    pub(super) fn render_options(&self, resource_type: &ResourceType) -> Result<RenderOptions> {
        let include = render::parse_include_object(self.query.get("includeObject"))?;
        Ok(RenderOptions {
            include,
            custom: self.api.storage.custom_resource(resource_type),
            now: self.api.env.now_seconds(),
            encoding_budget: self.api.storage.watch_cache.encoding_budget.clone(),
        })
    }

    /// Returns the object that the path refers to.
    pub(crate) fn target(&self) -> Target {
        Target::new(
            &self.resource_type,
            self.path.object_namespace(),
            &self.path.name,
        )
    }

    /// Parses the write options. `kind` names the options type, such as `CreateOptions`, in error
    /// messages.
    pub(crate) fn write_options(&self, kind: &str) -> Result<WriteOptions> {
        let mut options = self.query.write_options(kind, self.header("user-agent"))?;
        options.warnings = self.warning_recorder.clone();
        let fence = self.header(FENCE_HEADER);
        if !fence.is_empty() {
            let term = fence.parse().map_err(|_| {
                Status::bad_request(format!(
                    "{FENCE_HEADER}: {fence:?} is not a valid term number"
                ))
            })?;
            options.fence = Some(Term::new(term));
        }
        Ok(options)
    }

    /// Responds to a write with the resulting object, and warns about fields that have no effect
    /// yet. Controllers, whose writes are fenced, do not get those warnings.
    pub(crate) fn respond_with_object(
        &mut self,
        code: u16,
        resource_type: &ResourceType,
        object: &Value,
    ) -> Result<Response<Body>> {
        self.collect_warnings(resource_type, object);
        render::object_response(
            code,
            resource_type,
            self.response_format()?,
            &self.render_options(resource_type)?,
            object,
        )
    }

    /// Like [`Self::respond_with_object`], but reuses the JSON that a write has stored.
    pub(crate) fn respond_with_result(
        &mut self,
        code: u16,
        resource_type: &ResourceType,
        result: &WriteResult,
    ) -> Result<Response<Body>> {
        let format = self.response_format()?;
        let body = match (format.view, format.media) {
            (View::Full, MediaType::Json) if !format.pretty => with_newline(&result.to_bytes()),
            (View::Full, MediaType::Protobuf) => to_protobuf(&result.object, &result.to_bytes())?,
            _ => return self.respond_with_object(code, resource_type, &result.object),
        };
        self.collect_warnings(resource_type, &result.object);
        Ok(respond(code, format.media.content_type(), body))
    }

    fn collect_warnings(&mut self, resource_type: &ResourceType, object: &Value) {
        self.warnings.extend(self.warning_recorder.take());
        if self.method != Method::DELETE
            && self.path.subresource.is_empty()
            && self.header(FENCE_HEADER).is_empty()
        {
            self.warnings
                .extend(warnings::for_object(resource_type, object));
            self.warnings.extend(
                gaps::warnings(resource_type, object)
                    .into_iter()
                    .map(str::to_owned),
            );
        }
    }

    /// Responds with a value that is not a stored object, such as a Status or a review.
    pub(crate) fn respond_with_json(&self, code: u16, value: &Value) -> Result<Response<Body>> {
        value_response(code, self.response_format()?, value)
    }
}
