//! A request on its way to the server of another API, and its answer on the way back. Who asks was found out here: it is told in headers, which
//! count because of the certificate that this server shows.

use std::sync::Arc;

use axum::body::Body;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kontiki_registry::rbac::User;
use tokio::io::copy_bidirectional;

use super::keep::Api;
use crate::core::Core;
use crate::rest::respond::respond;

/// Headers that name the author of a request.
pub(super) const USER: &str = "X-Remote-User";
pub(super) const UID: &str = "X-Remote-Uid";
pub(super) const GROUP: &str = "X-Remote-Group";
pub(super) const EXTRA: &str = "X-Remote-Extra-";

/// Headers that speak of one connection, and not of what is asked or answered.
const OF_CONNECTION: &[HeaderName] = &[
    header::CONNECTION,
    header::HOST,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

fn plain(code: u16, text: String) -> Response<Body> {
    respond(code, "text/plain; charset=utf-8", text)
}

/// Names the author of a request, and nobody else: what the client says of that counts for nothing.
pub(super) fn name_author(user: &User, headers: &mut HeaderMap) {
    let claimed = |name: &HeaderName| ["x-remote-", "impersonate-"].iter().any(|prefix| name.as_str().starts_with(prefix));
    let claims: Vec<HeaderName> = headers.keys().filter(|name| claimed(name)).cloned().collect();
    for name in claims {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_str(value)) {
            headers.append(name, value);
        }
    };
    add(USER, &user.name);
    if !user.uid.is_empty() {
        add(UID, &user.uid);
    }
    user.groups.iter().for_each(|group| add(GROUP, group));
    for (key, values) in &user.extra {
        values.iter().for_each(|value| add(&format!("{EXTRA}{}", escaped(key)), value));
    }
}

/// A key as a part of a header's name: what cannot stand there is percent-encoded.
fn escaped(key: &str) -> String {
    let fits = |b: u8| b.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&b);
    key.to_lowercase().bytes().map(|b| if fits(b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}

/// Passes a request on.
pub(crate) async fn request(core: &Arc<Core>, user: &User, api: &Api, mut parts: Parts, body: Body) -> Response<Body> {
    if !api.remote.is_fresh {
        return plain(503, "service unavailable\n".into());
    }
    let near: Option<hyper::upgrade::OnUpgrade> = parts.extensions.remove();
    let protocol = parts.headers.get(header::UPGRADE).cloned().filter(|_| near.is_some());
    OF_CONNECTION.iter().for_each(|name| _ = parts.headers.remove(name));
    name_author(user, &mut parts.headers);
    if let Some(protocol) = protocol {
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        parts.headers.insert(header::UPGRADE, protocol);
    }
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = path.parse().unwrap_or_default();
    *request.headers_mut() = parts.headers;
    let mut answer = match core.send_outside(&api.place, api.anybody, request).await {
        Ok(answer) => answer,
        Err(why) => return plain(503, format!("error trying to reach service: {why}\n")),
    };
    // Clients follow redirects, and would send their credentials or requests wherever the backend points.
    if answer.status().is_redirection() && answer.headers().get(header::LOCATION).is_some_and(|location| !location.is_empty()) {
        return plain(502, "the backend attempted to redirect this request, which is not permitted".into());
    }
    let mut response = Response::new(Body::empty());
    *response.status_mut() = answer.status();
    *response.headers_mut() = answer.headers().clone();
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        let (server, far) = (core.clone(), hyper::upgrade::on(&mut answer));
        let streams = async move {
            let Some(near) = near else { return };
            let (Ok(near), Ok(far)) = tokio::join!(near, far) else { return };
            let (mut near, mut far) = (TokioIo::new(near), TokioIo::new(far));
            tokio::select! {
                // Either side may hang up at any time.
                _ = copy_bidirectional(&mut near, &mut far) => {}
                () = server.stopped() => {}
            }
        };
        core.env.spawn("api-stream", Box::pin(streams));
        return response;
    }
    OF_CONNECTION.iter().for_each(|name| _ = response.headers_mut().remove(name));
    *response.body_mut() = Body::new(answer.into_body());
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_can_name_himself() {
        let mut headers = HeaderMap::new();
        for name in ["x-remote-user", "x-remote-group", "x-remote-extra-a", "impersonate-user"] {
            headers.insert(name, HeaderValue::from_static("root"));
        }
        let extra = [("Example.com/scopes".to_owned(), vec!["a".to_owned(), "b".into()])].into();
        let user = User { name: "bob".into(), groups: vec!["g1".into(), "g2".into()], extra, ..User::default() };
        name_author(&user, &mut headers);
        let all = |name: &str| headers.get_all(name).iter().map(|v| v.to_str().unwrap()).collect::<Vec<_>>();
        assert_eq!((all("x-remote-user"), all("x-remote-group")), (vec!["bob"], vec!["g1", "g2"]));
        assert_eq!(all("x-remote-extra-example.com%2Fscopes"), ["a", "b"]);
        assert!(all("impersonate-user").is_empty() && all("x-remote-extra-a").is_empty());
    }
}
