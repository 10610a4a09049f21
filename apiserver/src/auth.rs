//! Who asks: the client certificate, or a bearer token, or nobody in particular.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use kontiki_registry::rbac::{self, User};
use kontiki_registry::status::Status;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::config::StaticToken;
use crate::error::Result;
use crate::path;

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
        return Ok(text.strip_prefix("Bearer ").or_else(|| text.strip_prefix("bearer ")).map(|token| token.trim().into()));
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

/// Whom a caller wants to act as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Impersonation {
    /// As this user.
    pub(crate) user: User,
    /// What the caller must be allowed to impersonate for that: everything that its headers name.
    pub(crate) needs: Vec<Need>,
}

/// One thing that can be impersonated, as authorization names it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Need {
    group: &'static str,
    resource: &'static str,
    subresource: String,
    namespace: String,
    name: String,
}

impl Need {
    fn new(group: &'static str, resource: &'static str, name: &str) -> Self {
        Self { group, resource, name: name.into(), ..Self::default() }
    }

    /// What authorization is asked about.
    pub(crate) fn target(&self) -> rbac::Target<'_> {
        rbac::Target::Resource {
            group: self.group,
            resource: self.resource,
            subresource: &self.subresource,
            namespace: &self.namespace,
            name: &self.name,
        }
    }
}

/// Group of the things that are impersonated beside users and groups.
const AUTHENTICATION: &str = "authentication.k8s.io";
/// Headers that begin like this name more about the user; the rest is the key, percent-encoded.
const EXTRA: &str = "impersonate-extra-";

/// Namespace and name of the service account that a user name stands for.
fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix("system:serviceaccount:")?.split_once(':')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains(':')).then_some((namespace, name))
}

/// The user that the caller wants to act as, if it asks for that.
pub(crate) fn impersonated(headers: &HeaderMap) -> Result<Option<Impersonation>> {
    let all = |name: &str| headers.get_all(name).iter().filter_map(|v| v.to_str().ok()).map(str::to_owned).collect::<Vec<_>>();
    let uid = all("impersonate-uid").into_iter().next().unwrap_or_default();
    let mut groups = all("impersonate-group");
    let mut extra = BTreeMap::new();
    for header in headers.keys().map(http::HeaderName::as_str) {
        let Some(key) = header.strip_prefix(EXTRA) else { continue };
        let decoded = path::percent(key.as_bytes()).and_then(|key| String::from_utf8(key).ok());
        extra.insert(decoded.unwrap_or_else(|| key.to_owned()).to_lowercase(), all(header));
    }
    let Some(name) = all("impersonate-user").into_iter().next().filter(|n| !n.is_empty()) else {
        if groups.is_empty() && uid.is_empty() && extra.is_empty() {
            return Ok(None);
        }
        return Err(Status::bad_request("requested impersonation of groups, uid or extra without impersonating a user"));
    };
    let mut needs: Vec<Need> = groups.iter().map(|group| Need::new("", "groups", group)).collect();
    match service_account(&name) {
        None => needs.insert(0, Need::new("", "users", &name)),
        Some((namespace, account)) => {
            needs.insert(0, Need { namespace: namespace.into(), ..Need::new("", "serviceaccounts", account) });
            if groups.is_empty() {
                groups = vec!["system:serviceaccounts".into(), format!("system:serviceaccounts:{namespace}")];
            }
        }
    }
    for (key, value) in extra.iter().flat_map(|(key, values)| values.iter().map(move |value| (key, value))) {
        needs.push(Need { subresource: key.clone(), ..Need::new(AUTHENTICATION, "userextras", value) });
    }
    if !uid.is_empty() {
        needs.push(Need::new(AUTHENTICATION, "uids", &uid));
    }
    let user = if name == User::anonymous().name && groups.is_empty() { User::anonymous() } else { known(name, groups) };
    Ok(Some(Impersonation { user: User { uid, extra, ..user }, needs }))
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

    fn acting(pairs: &[(&'static str, &'static str)]) -> Impersonation {
        impersonated(&headers(pairs)).unwrap().unwrap()
    }

    #[test]
    fn nothing_but_a_user_can_be_impersonated_alone() {
        assert_eq!(impersonated(&headers(&[])).unwrap(), None);
        for alone in ["impersonate-group", "impersonate-uid", "impersonate-extra-scopes"] {
            assert_eq!(impersonated(&headers(&[(alone, "x")])).unwrap_err().http, 400, "{alone}");
        }
        assert_eq!(acting(&[("impersonate-user", "carol")]).user.groups, [AUTHENTICATED]);
        assert_eq!(acting(&[("impersonate-user", "system:anonymous")]).user, User::anonymous());
    }

    #[test]
    fn service_accounts_bring_their_groups() {
        let account = ("impersonate-user", "system:serviceaccount:ns:robot");
        let robot = acting(&[account]);
        assert_eq!(robot.user.groups, ["system:serviceaccounts", "system:serviceaccounts:ns", AUTHENTICATED]);
        assert_eq!(robot.needs, [Need { namespace: "ns".into(), ..Need::new("", "serviceaccounts", "robot") }]);
        assert_eq!(acting(&[account, ("impersonate-group", "g")]).user.groups, ["g", AUTHENTICATED], "who names groups means those");
        assert_eq!(acting(&[("impersonate-user", "system:serviceaccount:ns")]).needs, [Need::new("", "users", "system:serviceaccount:ns")]);
    }

    #[test]
    fn everything_that_is_taken_on_must_be_allowed() {
        let carol = acting(&[
            ("impersonate-user", "carol"),
            ("impersonate-group", "g"),
            ("impersonate-uid", "7"),
            ("impersonate-extra-example.com%2fscopes", "view"),
        ]);
        assert_eq!(carol.user.uid, "7");
        assert_eq!(carol.user.extra["example.com/scopes"], ["view"]);
        let scope = Need { subresource: "example.com/scopes".into(), ..Need::new(AUTHENTICATION, "userextras", "view") };
        let needs = [Need::new("", "users", "carol"), Need::new("", "groups", "g"), scope, Need::new(AUTHENTICATION, "uids", "7")];
        assert_eq!(carol.needs, needs);
    }
}
