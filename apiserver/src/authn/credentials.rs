//! Authentication by client certificate or static bearer token. A request with no credentials is
//! anonymous.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderValue, header};
use kontiki_registry::authz::User;
use kontiki_registry::status::Status;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::error::Result;

/// The group of all authenticated users.
const AUTHENTICATED_GROUP: &str = "system:authenticated";
/// The attribute of a certificate's subject that holds the UID of a Kubernetes user.
const UID_ATTRIBUTE: &str = "1.3.6.1.4.1.57683.2";

/// Static bearer tokens, configured at startup.
#[derive(Default)]
pub(crate) struct StaticTokens(BTreeMap<String, User>);

impl StaticTokens {
    pub(crate) fn new(tokens: Vec<StaticToken>) -> Self {
        Self(
            tokens
                .into_iter()
                .map(|t| {
                    (
                        t.token,
                        User {
                            uid: t.uid,
                            ..authenticated_user(t.user, t.groups)
                        },
                    )
                })
                .collect(),
        )
    }

    pub(crate) fn user(&self, token: &str) -> Option<&User> {
        self.0.get(token)
    }
}

/// Builds a user, and adds the group `system:authenticated` if it is missing.
pub(crate) fn authenticated_user(name: String, mut groups: Vec<String>) -> User {
    if !groups.iter().any(|g| g == AUTHENTICATED_GROUP) {
        groups.push(AUTHENTICATED_GROUP.into());
    }
    User {
        name,
        groups,
        ..User::default()
    }
}

/// Returns the user of a verified client certificate: CN is the name, and each O is a group. `None`
/// if there is no CN, or if the UID is empty or ambiguous.
pub(crate) fn user_from_certificate(der: &[u8]) -> Option<User> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let subject = certificate.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
    let groups = subject
        .iter_organization()
        .filter_map(|o| o.as_str().ok())
        .map(str::to_owned)
        .collect();
    let mut uids = subject
        .iter_attributes()
        .filter(|attribute| attribute.attr_type().to_id_string() == UID_ATTRIBUTE);
    let uid = match (uids.next(), uids.next()) {
        (None, _) => "",
        (Some(uid), None) => uid.as_str().ok().filter(|uid| !uid.is_empty())?,
        (Some(_), Some(_)) => return None,
    };
    (!name.is_empty()).then(|| User {
        uid: uid.into(),
        ..authenticated_user(name, groups)
    })
}

/// Returns a certificate's `notAfter`, in seconds since the epoch.
pub(crate) fn certificate_expiry(der: &[u8]) -> Option<i64> {
    X509Certificate::from_der(der)
        .ok()
        .map(|(_, certificate)| certificate.validity().not_after.timestamp())
}

/// The result of checking a request's credentials against certificates and static tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Credentials<'a> {
    /// The user is identified, or anonymous.
    User(User),
    /// A bearer token that is not a static token, and still has to be verified.
    Token(Cow<'a, str>),
}

/// Prefix of the WebSocket subprotocol in which a browser sends its bearer token. The client must
/// also offer a real subprotocol.
const BEARER_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

fn websocket_protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
}

/// Returns the bearer token from the `Authorization` header or the WebSocket subprotocols.
fn bearer_token(headers: &HeaderMap) -> Result<Option<Cow<'_, str>>> {
    if let Some(header) = headers.get(header::AUTHORIZATION) {
        let text = header.to_str().map_err(|_| Status::unauthorized())?;
        let credentials = text
            .trim()
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        return Ok(credentials.map(|(_, token)| token.trim().into()));
    }
    let Some(encoded) = websocket_protocols(headers)
        .find_map(|protocol| protocol.strip_prefix(BEARER_PROTOCOL_PREFIX))
    else {
        return Ok(None);
    };
    if websocket_protocols(headers).all(|protocol| protocol.starts_with(BEARER_PROTOCOL_PREFIX)) {
        return Err(Status::unauthorized());
    }
    let token = URL_SAFE_NO_PAD
        .decode(encoded)
        .ok()
        .and_then(|token| String::from_utf8(token).ok());
    token
        .map(|token| Some(token.into()))
        .ok_or_else(Status::unauthorized)
}

/// Removes the credentials from the headers, so that they are never forwarded.
pub(crate) fn strip_credentials(headers: &mut HeaderMap) {
    headers.remove(header::AUTHORIZATION);
    if websocket_protocols(headers).any(|protocol| protocol.starts_with(BEARER_PROTOCOL_PREFIX)) {
        let others: Vec<&str> = websocket_protocols(headers)
            .filter(|protocol| !protocol.starts_with(BEARER_PROTOCOL_PREFIX))
            .collect();
        let others = HeaderValue::from_str(&others.join(", "));
        headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
        headers.extend(
            others
                .ok()
                .map(|others| (header::SEC_WEBSOCKET_PROTOCOL, others)),
        );
    }
}

/// Authenticates a request by its client certificate or a static token. Any other token is returned
/// for verification.
pub(crate) fn authenticate<'a>(
    certificate: Option<&User>,
    headers: &'a HeaderMap,
    tokens: &StaticTokens,
) -> Result<Credentials<'a>> {
    if let Some(user) = certificate {
        return Ok(Credentials::User(user.clone()));
    }
    let Some(token) = bearer_token(headers)? else {
        return Ok(Credentials::User(User::anonymous()));
    };
    let static_user = tokens.user(&token).cloned();
    Ok(static_user.map_or(Credentials::Token(token), Credentials::User))
}

/// A static bearer token and the user that it authenticates.
#[derive(Clone)]
pub struct StaticToken {
    pub token: String,
    pub user: String,
    /// May be empty.
    pub uid: String,
    /// Need not include `system:authenticated`, which is added for every authenticated user.
    pub groups: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> StaticTokens {
        StaticTokens::new(vec![StaticToken {
            token: "t".into(),
            user: "u".into(),
            uid: String::new(),
            groups: vec!["g".into()],
        }])
    }

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(k, v)| {
                (
                    http::HeaderName::from_static(k),
                    http::HeaderValue::from_static(v),
                )
            })
            .collect()
    }

    #[test]
    fn certificate_takes_precedence_over_token() {
        let [alice, token_user] = [
            authenticated_user("alice".into(), vec![]),
            authenticated_user("u".into(), vec!["g".into()]),
        ];
        let table: &[(Option<&User>, &[_], Credentials<'_>)] = &[
            (None, &[], Credentials::User(User::anonymous())),
            (
                None,
                &[("authorization", "Bearer t")],
                Credentials::User(token_user),
            ),
            (
                None,
                &[("authorization", "Bearer x")],
                Credentials::Token("x".into()),
            ),
            (
                None,
                &[("authorization", "BEARER x")],
                Credentials::Token("x".into()),
            ),
            (
                None,
                &[("authorization", "bEaReR x")],
                Credentials::Token("x".into()),
            ),
            (
                None,
                &[("authorization", "Basic x")],
                Credentials::User(User::anonymous()),
            ),
            (
                Some(&alice),
                &[("authorization", "Bearer x")],
                Credentials::User(alice.clone()),
            ),
        ];
        for (certificate, header_pairs, expected) in table {
            assert_eq!(
                authenticate(*certificate, &headers(header_pairs), &tokens()).unwrap(),
                *expected,
                "{header_pairs:?}"
            );
        }
    }

    #[test]
    fn token_is_read_from_websocket_subprotocol() {
        let with_protocols =
            |protocols: &'static str| headers(&[("sec-websocket-protocol", protocols)]);
        let both = with_protocols("base64url.bearer.authorization.k8s.io.eA, v5.channel.k8s.io");
        assert_eq!(
            authenticate(None, &both, &tokens()).unwrap(),
            Credentials::Token("x".into())
        );
        for bad in [
            "base64url.bearer.authorization.k8s.io.eA",
            "base64url.bearer.authorization.k8s.io.+, v5.channel.k8s.io",
        ] {
            assert_eq!(
                authenticate(None, &with_protocols(bad), &tokens())
                    .unwrap_err()
                    .http_code,
                401,
                "{bad}"
            );
        }
        for (request_headers, remaining) in [
            (both, "v5.channel.k8s.io"),
            (with_protocols("v4.channel.k8s.io"), "v4.channel.k8s.io"),
        ] {
            let mut request_headers = request_headers;
            strip_credentials(&mut request_headers);
            assert_eq!(request_headers["sec-websocket-protocol"], remaining);
        }
    }

    #[test]
    fn certificate_subject_gives_user_and_groups() {
        let mut params = rcgen::CertificateParams::default();
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, "system:node:n1");
        params
            .distinguished_name
            .push(rcgen::DnType::OrganizationName, "system:nodes");
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap();
        let user = user_from_certificate(cert.der()).unwrap();
        assert_eq!(
            (user.name.as_str(), user.node_name()),
            ("system:node:n1", Some("n1"))
        );
        assert_eq!(user_from_certificate(b"junk"), None);
    }
}
