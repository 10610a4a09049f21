//! Who asks: the client certificate, or a bearer token, or nobody in particular.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use kontiki_registry::rbac::User;
use kontiki_registry::status::Status;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::config::StaticToken;
use crate::error::Result;

/// Who made a request: an extension of every request, REST and gRPC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(pub User);

/// The group of everybody who is known.
const AUTHENTICATED: &str = "system:authenticated";

/// Bearer tokens that are known from the start.
#[derive(Default)]
pub(crate) struct Tokens(BTreeMap<String, User>);

impl Tokens {
    pub(crate) fn new(tokens: Vec<StaticToken>) -> Self {
        Self(tokens.into_iter().map(|t| (t.token, User { uid: t.uid, ..known(t.user, t.groups) })).collect())
    }

    /// The user that a token stands for.
    pub(crate) fn user(&self, token: &str) -> Option<&User> {
        self.0.get(token)
    }
}

/// A user whose credentials are good.
pub(crate) fn known(name: String, mut groups: Vec<String>) -> User {
    if !groups.iter().any(|g| g == AUTHENTICATED) {
        groups.push(AUTHENTICATED.into());
    }
    User { name, groups, ..User::default() }
}

/// The user that a verified client certificate stands for: CN is the name, every O a group. `None` if there is no CN.
pub(crate) fn from_certificate(der: &[u8]) -> Option<User> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
    let groups = subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
    (!name.is_empty()).then(|| known(name, groups))
}

/// When a certificate ends, in seconds since the epoch.
pub(crate) fn expiry(der: &[u8]) -> Option<i64> {
    X509Certificate::from_der(der).ok().map(|(_, certificate)| certificate.validity().not_after.timestamp())
}

/// What a request shows of who makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Shown<'a> {
    /// This user.
    User(User),
    /// A token that is none of those which are known from the start.
    Token(Cow<'a, str>),
}

/// How a program in a browser shows its token when it opens a WebSocket: as a protocol that it speaks, beside a real one.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let all = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    all.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).map(str::trim)
}

/// The token that a request shows.
fn bearer(headers: &HeaderMap) -> Result<Option<Cow<'_, str>>> {
    if let Some(header) = headers.get(header::AUTHORIZATION) {
        let text = header.to_str().map_err(|_| Status::unauthorized())?;
        let credentials = text.trim().split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        return Ok(credentials.map(|(_, token)| token.trim().into()));
    }
    let Some(shown) = protocols(headers).find_map(|protocol| protocol.strip_prefix(TOKEN_PROTOCOL)) else { return Ok(None) };
    if protocols(headers).all(|protocol| protocol.starts_with(TOKEN_PROTOCOL)) {
        return Err(Status::unauthorized());
    }
    let token = URL_SAFE_NO_PAD.decode(shown).ok().and_then(|token| String::from_utf8(token).ok());
    token.map(|token| Some(token.into())).ok_or_else(Status::unauthorized)
}

/// Takes the credentials out of a request: they go nowhere from here.
pub(crate) fn strip(headers: &mut HeaderMap) {
    headers.remove(header::AUTHORIZATION);
    if protocols(headers).any(|protocol| protocol.starts_with(TOKEN_PROTOCOL)) {
        let others: Vec<&str> = protocols(headers).filter(|protocol| !protocol.starts_with(TOKEN_PROTOCOL)).collect();
        let others = HeaderValue::from_str(&others.join(", "));
        headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
        headers.extend(others.ok().map(|others| (header::SEC_WEBSOCKET_PROTOCOL, others)));
    }
}

/// Who makes this request, as far as it can be told at once.
pub(crate) fn identify<'a>(certificate: Option<&User>, headers: &'a HeaderMap, tokens: &Tokens) -> Result<Shown<'a>> {
    if let Some(user) = certificate {
        return Ok(Shown::User(user.clone()));
    }
    let Some(token) = bearer(headers)? else { return Ok(Shown::User(User::anonymous())) };
    let known = tokens.user(&token).cloned();
    Ok(known.map_or(Shown::Token(token), Shown::User))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> Tokens {
        Tokens::new(vec![StaticToken { token: "t".into(), user: "u".into(), uid: String::new(), groups: vec!["g".into()] }])
    }

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(k, v)| (http::HeaderName::from_static(k), http::HeaderValue::from_static(v))).collect()
    }

    #[test]
    fn a_certificate_comes_before_a_token() {
        let [alice, u] = [known("alice".into(), vec![]), known("u".into(), vec!["g".into()])];
        let table: &[(Option<&User>, &[_], Shown<'_>)] = &[
            (None, &[], Shown::User(User::anonymous())),
            (None, &[("authorization", "Bearer t")], Shown::User(u)),
            (None, &[("authorization", "Bearer x")], Shown::Token("x".into())),
            (None, &[("authorization", "BEARER x")], Shown::Token("x".into())),
            (None, &[("authorization", "bEaReR x")], Shown::Token("x".into())),
            (None, &[("authorization", "Basic x")], Shown::User(User::anonymous())),
            (Some(&alice), &[("authorization", "Bearer x")], Shown::User(alice.clone())),
        ];
        for (certificate, shown, expected) in table {
            assert_eq!(identify(*certificate, &headers(shown), &tokens()).unwrap(), *expected, "{shown:?}");
        }
    }

    #[test]
    fn a_browser_shows_its_token_as_a_protocol() {
        let with = |protocols: &'static str| headers(&[("sec-websocket-protocol", protocols)]);
        let both = with("base64url.bearer.authorization.k8s.io.eA, v5.channel.k8s.io");
        assert_eq!(identify(None, &both, &tokens()).unwrap(), Shown::Token("x".into()));
        for bad in ["base64url.bearer.authorization.k8s.io.eA", "base64url.bearer.authorization.k8s.io.+, v5.channel.k8s.io"] {
            assert_eq!(identify(None, &with(bad), &tokens()).unwrap_err().http, 401, "{bad}");
        }
        for (shown, left) in [(both, "v5.channel.k8s.io"), (with("v4.channel.k8s.io"), "v4.channel.k8s.io")] {
            let mut shown = shown;
            strip(&mut shown);
            assert_eq!(shown["sec-websocket-protocol"], left);
        }
    }

    #[test]
    fn certificates_name_users_and_groups() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "system:node:n1");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "system:nodes");
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        let user = from_certificate(cert.der()).unwrap();
        assert_eq!((user.name.as_str(), user.node()), ("system:node:n1", Some("n1")));
        assert_eq!(from_certificate(b"junk"), None);
    }
}
