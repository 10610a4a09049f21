//! The requests of one webhook call: the first one, and those that redirects lead to.

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, header};
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use reqwest::Url;

use super::error::{ConnectionError, WebhookCallError};

/// The limit of Go's HTTP client.
const MAX_REQUESTS: usize = 10;

pub(super) struct WebhookRequest {
    /// Its path includes the query.
    pub(super) endpoint: ClientConfig,
    /// `None` once a redirect has changed the method to GET.
    body: Option<Bytes>,
    redirects: usize,
}

impl WebhookRequest {
    pub(super) fn new(endpoint: &ClientConfig, timeout_seconds: u64, body: Bytes) -> Self {
        Self {
            endpoint: ClientConfig {
                path: format!("{}?timeout={timeout_seconds}s", clean_path(&endpoint.path)),
                ..endpoint.clone()
            },
            body: Some(body),
            redirects: 0,
        }
    }

    fn url(&self) -> String {
        format!("https://{}{}", self.endpoint.host_port, self.endpoint.path)
    }

    pub(super) fn error(&self, cause: ConnectionError) -> WebhookCallError {
        let url = self.url();
        WebhookCallError::Post { url, cause }
    }

    pub(super) fn to_http(&self) -> Result<Request<Body>, WebhookCallError> {
        let path = self.endpoint.path.as_str();
        let builder = match self.body {
            Some(_) => Request::post(path).header(header::CONTENT_TYPE, "application/json"),
            None => Request::get(path),
        };
        builder
            .header(header::HOST, &self.endpoint.host_port)
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, "kontiki-apiserver")
            .body(Body::from(self.body.clone().unwrap_or_default()))
            .map_err(|error| self.error(ConnectionError::other(error)))
    }

    /// Becomes the request that `response` redirects to. Returns false if that is no redirect.
    pub(super) fn follow(&mut self, response: &Response<Bytes>) -> Result<bool, WebhookCallError> {
        let code = response.status().as_u16();
        let location = response.headers().get(header::LOCATION);
        let Some(location) = location.filter(|_| matches!(code, 301..=303 | 307 | 308)) else {
            return Ok(false);
        };
        self.redirects += 1;
        let next = self.resolve(&String::from_utf8_lossy(location.as_bytes()));
        self.endpoint = next.map_err(|cause| self.error(cause))?;
        if !matches!(code, 307 | 308) {
            self.body = None;
        }
        Ok(true)
    }

    /// A review can hold Secrets, so it goes only to servers that the webhook's CA bundle verifies.
    fn resolve(&self, location: &str) -> Result<ClientConfig, ConnectionError> {
        let refuse = |reason: &str| {
            ConnectionError::Other(format!(
                "cannot follow the redirect to {location:?}: {reason}"
            ))
        };
        if self.redirects >= MAX_REQUESTS {
            return Err(refuse(&format!("stopped after {MAX_REQUESTS} redirects")));
        }
        let current = Url::parse(&self.url()).map_err(ConnectionError::other)?;
        let next = current
            .join(location)
            .map_err(|error| refuse(&error.to_string()))?;
        if next.scheme() != "https" {
            return Err(refuse("the scheme must be https"));
        }
        let mut endpoint = self.endpoint.clone();
        if next.origin() != current.origin() {
            if endpoint.service.is_some() {
                return Err(refuse("it leaves the webhook's Service"));
            }
            let host = next.host_str().unwrap_or_default();
            endpoint.host = host.trim_matches(['[', ']']).into();
            endpoint.port = next.port().unwrap_or(443);
            endpoint.host_port = format!("{host}:{}", endpoint.port);
        }
        endpoint.path = match next.query() {
            Some(query) => format!("{}?{query}", next.path()),
            None => next.path().into(),
        };
        Ok(endpoint)
    }
}

/// Resolves empty, `.` and `..` segments and drops a trailing slash, as client-go does. envtest's
/// URLs have two slashes after the port.
fn clean_path(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use kontiki_tree::{Value, json};

    use super::*;

    #[test]
    fn paths_are_cleaned() {
        for (path, expected) in [
            ("//mutate", "/mutate"),
            ("/a/./b/../c/", "/a/c"),
            ("/..", "/"),
            ("/", "/"),
        ] {
            assert_eq!(clean_path(path), expected);
        }
    }

    fn next_request(config: &Value, code: u16, location: &str) -> String {
        let endpoint = ClientConfig::parse(config).unwrap();
        let mut request = WebhookRequest::new(&endpoint, 1, Bytes::new());
        let response = Response::builder()
            .status(code)
            .header(header::LOCATION, location);
        match request.follow(&response.body(Bytes::new()).unwrap()) {
            Ok(true) => format!("{} {}", request.to_http().unwrap().method(), request.url()),
            Ok(false) => "none".into(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn redirects_select_the_method_and_the_server() {
        let url = json!({"url": "https://localhost/x/y"});
        let service = json!({"service": {"namespace": "n", "name": "s"}});
        for (config, code, location, expected) in [
            (&url, 307, "z/?q=1", "POST https://localhost/x/z/?q=1"),
            (&url, 302, "/z", "GET https://localhost/z"),
            (&url, 308, "https://[::1]:8/", "POST https://[::1]:8/"),
            (&url, 200, "/z", "none"),
            (&url, 307, "http://localhost/", "must be https"),
            (&service, 307, "//s.n.svc/z", "POST https://s.n.svc:443/z"),
            (&service, 307, "//localhost", "the webhook's Service"),
        ] {
            let next = next_request(config, code, location);
            assert!(next.ends_with(expected), "{next}");
        }
    }
}
