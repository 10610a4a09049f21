//! The headers that a client adds to its requests: the trace context, and impersonation.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use kontiki_proto::trace;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;

/// A user to impersonate.
#[derive(Clone, Debug, Default)]
pub struct Impersonation {
    pub user: String,
    /// May be empty.
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl Impersonation {
    pub(crate) fn to_headers(&self) -> Result<HeaderMap, http::Error> {
        let mut headers = HeaderMap::new();
        let mut add = |name: &str, value: &str| -> Result<bool, http::Error> {
            let name = HeaderName::try_from(format!("impersonate-{name}"))?;
            Ok(headers.try_append(name, HeaderValue::from_bytes(value.as_bytes())?)?)
        };
        add("user", &self.user)?;
        if !self.uid.is_empty() {
            add("uid", &self.uid)?;
        }
        for group in &self.groups {
            add("group", group)?;
        }
        for (key, values) in &self.extra {
            let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
            for value in values {
                add(&format!("extra-{key}"), value)?;
            }
        }
        Ok(headers)
    }
}

/// Adds these headers and the trace context to every gRPC call.
#[derive(Clone, Default)]
pub(crate) struct RequestHeaders(pub(crate) Arc<HeaderMap>);

impl Interceptor for RequestHeaders {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        let mut headers = std::mem::take(request.metadata_mut()).into_headers();
        for (name, value) in self.0.iter() {
            headers.append(name, value.clone());
        }
        *request.metadata_mut() = MetadataMap::from_headers(headers);
        trace::inject(request)
    }
}
