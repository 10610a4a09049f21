//! The `scale` subresources of aggregated APIs, which only discovery knows and only REST reaches.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::rest::{Method, Request};
use kontiki_control::meta;
use serde_json::Value;

const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

/// The `scale` subresource of one namespaced object.
pub(crate) struct AggregatedScale {
    path: String,
}

fn error(code: Code, message: String) -> ApiError {
    ApiError::new("scale", code, message)
}

/// Users choose the parts of a reference, and the request has the server's permissions, so no part
/// may change the structure of the path.
pub(crate) fn path_segment(text: &str) -> Result<&str, ApiError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if text.chars().all(is_plain) && !text.trim_matches('.').is_empty() {
        return Ok(text);
    }
    let message = format!("{text:?} is not a valid name");
    Err(ApiError::new("build a path", Code::Invalid, message))
}

/// Returns the plural name of a kind in an APIResourceList, if it has a `scale` subresource.
fn scalable_resource<'a>(discovery: &'a Value, kind: &str) -> Option<&'a str> {
    let resources = discovery["resources"].as_array()?;
    let has_kind = |name: &&str| {
        resources
            .iter()
            .any(|r| r["name"] == *name && r["kind"] == kind && r["namespaced"] == true)
    };
    resources
        .iter()
        .filter_map(|r| r["name"].as_str()?.strip_suffix("/scale"))
        .find(has_kind)
}

impl AggregatedScale {
    pub(crate) async fn discover(
        client: &Client,
        api_version: &str,
        kind: &str,
        key: &ObjectKey,
    ) -> Result<Self, ApiError> {
        let unsupported = || {
            let message = format!("{kind} of {api_version} is unknown or has no scale subresource");
            error(Code::NotFound, message)
        };
        let (group, version) = api_version.split_once('/').ok_or_else(unsupported)?;
        let root = format!("/apis/{}/{}", path_segment(group)?, path_segment(version)?);
        let discovery = match client.get_path(&root).await {
            Err(error) if error.code == Code::NotFound => return Err(unsupported()),
            result => result?,
        };
        let plural = path_segment(scalable_resource(&discovery, kind).ok_or_else(unsupported)?)?;
        let name = path_segment(&key.name)?;
        let path = format!("{root}/namespaces/{}/{plural}/{name}/scale", key.namespace);
        Ok(Self { path })
    }

    pub(crate) async fn get(&self, client: &Client) -> Result<Scale, ApiError> {
        serde_json::from_value(client.get_path(&self.path).await?)
            .map_err(|cause| error(Code::Internal, format!("cannot decode the scale: {cause}")))
    }

    /// An aggregated API knows no leadership terms. The scale's `resourceVersion` keeps a former
    /// leader from overwriting a newer value.
    pub(crate) async fn update(&self, client: &Client, scale: &Scale) -> Result<(), ApiError> {
        let request = Request::new(Method::PUT, &self.path, meta::to_json(scale));
        let response = client.send(&request, UPDATE_TIMEOUT).await?;
        match response.status {
            _ if response.is_success() => Ok(()),
            409 => Err(error(Code::Conflict, response.message())),
            _ => Err(error(Code::Internal, response.message())),
        }
    }
}
