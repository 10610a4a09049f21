//! Proxies a request to an extension API server and returns its response.
//!
//! This server has already authenticated the user, and passes the identity in `X-Remote-*` headers.
//! The extension server trusts them because of this server's client certificate.

use axum::body::Body;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kontiki_registry::authz::User;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tokio::io::copy_bidirectional;

use super::aggregator::{AggregatedApi, Aggregator};
use crate::response::basic::respond;

/// Headers that carry the user's identity.
pub(super) const USER_HEADER: &str = "X-Remote-User";
pub(super) const UID_HEADER: &str = "X-Remote-Uid";
pub(super) const GROUP_HEADER: &str = "X-Remote-Group";
pub(super) const EXTRA_HEADER_PREFIX: &str = "X-Remote-Extra-";

/// Headers that apply to a single connection and are not forwarded.
const HOP_BY_HOP_HEADERS: &[HeaderName] = &[
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

fn text_response(code: u16, text: String) -> Response<Body> {
    respond(code, "text/plain; charset=utf-8", text)
}

/// Sets the identity headers to `user`, and removes all identity and impersonation headers that the
/// client sent.
pub(crate) fn set_identity_headers(user: &User, headers: &mut HeaderMap) {
    let is_identity_header = |name: &HeaderName| {
        ["x-remote-", "impersonate-"]
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
    };
    let spoofed: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_identity_header(name))
        .cloned()
        .collect();
    for name in spoofed {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_str(value)) {
            headers.append(name, value);
        }
    };
    add(USER_HEADER, &user.name);
    if !user.uid.is_empty() {
        add(UID_HEADER, &user.uid);
    }
    user.groups
        .iter()
        .for_each(|group| add(GROUP_HEADER, group));
    for (key, values) in &user.extra {
        values.iter().for_each(|value| {
            add(
                &format!("{EXTRA_HEADER_PREFIX}{}", escape_header_key(key)),
                value,
            )
        });
    }
}

/// Percent-encodes the bytes of an extra key that are not allowed in a header name.
fn escape_header_key(key: &str) -> String {
    #[rustfmt::skip]
    const ESCAPES: &AsciiSet = &CONTROLS
        .add(b' ').add(b'"').add(b'%').add(b'(').add(b')').add(b',').add(b'/')
        .add(b':').add(b';').add(b'<').add(b'=').add(b'>').add(b'?').add(b'@')
        .add(b'[').add(b'\\').add(b']').add(b'{').add(b'}');
    utf8_percent_encode(&key.to_lowercase(), ESCAPES).to_string()
}

impl Aggregator {
    /// Forwards a request to the aggregated API, including protocol upgrades.
    pub(crate) async fn forward(
        &self,
        user: &User,
        api: &AggregatedApi,
        mut parts: Parts,
        body: Body,
    ) -> Response<Body> {
        if !api.discovery.is_available {
            return text_response(503, "service unavailable\n".into());
        }
        let client: Option<hyper::upgrade::OnUpgrade> = parts.extensions.remove();
        let protocol = parts
            .headers
            .get(header::UPGRADE)
            .cloned()
            .filter(|_| client.is_some());
        HOP_BY_HOP_HEADERS
            .iter()
            .for_each(|name| _ = parts.headers.remove(name));
        set_identity_headers(user, &mut parts.headers);
        if let Some(protocol) = protocol {
            parts
                .headers
                .insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
            parts.headers.insert(header::UPGRADE, protocol);
        }
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = Request::new(body);
        *request.method_mut() = parts.method;
        *request.uri_mut() = path.parse().unwrap_or_default();
        *request.headers_mut() = parts.headers;
        let mut backend_response = match self
            .egress
            .send_to_aggregated_api(&api.endpoint, api.skip_verify, request)
            .await
        {
            Ok(backend_response) => backend_response,
            Err(error) => {
                return text_response(503, format!("error trying to reach service: {error}\n"));
            }
        };
        // Clients follow redirects, and would send their credentials or requests wherever the
        // backend points.
        if backend_response.status().is_redirection()
            && backend_response
                .headers()
                .get(header::LOCATION)
                .is_some_and(|location| !location.is_empty())
        {
            return text_response(
                502,
                "the backend attempted to redirect this request, which is not permitted".into(),
            );
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = backend_response.status();
        *response.headers_mut() = backend_response.headers().clone();
        if backend_response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let shutdown = self.shutdown.clone();
            let backend = hyper::upgrade::on(&mut backend_response);
            let streams = async move {
                let Some(client) = client else { return };
                let (Ok(client), Ok(backend)) = tokio::join!(client, backend) else {
                    return;
                };
                let mut client = TokioIo::new(client);
                let mut backend = TokioIo::new(backend);
                tokio::select! {
                    // Errors are ignored, because either side may disconnect at any time.
                    _ = copy_bidirectional(&mut client, &mut backend) => {}
                    () = shutdown.wait() => {}
                }
            };
            self.env.spawn("api-stream", Box::pin(streams));
            return response;
        }
        HOP_BY_HOP_HEADERS
            .iter()
            .for_each(|name| _ = response.headers_mut().remove(name));
        *response.body_mut() = Body::new(backend_response.into_body());
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_headers_from_the_client_are_replaced() {
        let mut headers = HeaderMap::new();
        for name in [
            "x-remote-user",
            "x-remote-group",
            "x-remote-extra-a",
            "impersonate-user",
        ] {
            headers.insert(name, HeaderValue::from_static("root"));
        }
        let extra = [(
            "Example.com/scopes".to_owned(),
            vec!["a".to_owned(), "b".into()],
        )]
        .into();
        let user = User {
            name: "bob".into(),
            groups: vec!["g1".into(), "g2".into()],
            extra,
            ..User::default()
        };
        set_identity_headers(&user, &mut headers);
        let values_of = |name: &str| {
            headers
                .get_all(name)
                .iter()
                .map(|v| v.to_str().unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (values_of("x-remote-user"), values_of("x-remote-group")),
            (vec!["bob"], vec!["g1", "g2"])
        );
        assert_eq!(values_of("x-remote-extra-example.com%2Fscopes"), ["a", "b"]);
        assert!(
            values_of("impersonate-user").is_empty() && values_of("x-remote-extra-a").is_empty()
        );
    }

    #[test]
    fn uid_header_is_that_of_the_authenticated_user() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-uid", HeaderValue::from_static("root"));
        let user = User {
            name: "bob".into(),
            uid: "42".into(),
            ..User::default()
        };
        set_identity_headers(&user, &mut headers);
        assert_eq!(Vec::from_iter(headers.get_all("x-remote-uid")), ["42"]);
    }
}
