//! Extracts a request's credentials: a token in its metadata, or the client certificate of its
//! connection.

use std::net::SocketAddr;
use std::sync::Arc;

use http::HeaderMap;
use kontiki_proto::memory::{Class, Holder};
use tonic::Request;

/// The client at the other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) addr: SocketAddr,
    /// The common name of the client certificate, if the client presented one. With
    /// `--client-cert-auth` it is the user name.
    pub(crate) common_name: Option<Arc<str>>,
}

impl Peer {
    /// Returns whose share of the server's memory the client uses.
    pub(crate) fn holder(&self) -> Holder {
        let name = match &self.common_name {
            Some(name) => format!("store user {name}"),
            None => format!("store address {}", self.addr.ip()),
        };
        Holder {
            name: name.into(),
            class: Class::Tenant,
        }
    }
}

/// The credentials of a request. They are untrusted until
/// [`Auth::authenticate`](super::Auth::authenticate) has checked them.
#[derive(Clone, Default)]
pub(crate) struct Caller {
    /// The auth token, which takes precedence over the certificate.
    pub(crate) token: Option<String>,
    /// The common name of the client certificate, already verified by the TLS handshake.
    pub(crate) common_name: Option<Arc<str>>,
    /// `None` if the request has not come through a port.
    pub(crate) peer: Option<Peer>,
}

impl std::fmt::Debug for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // A valid token is as sensitive as a password, so it is never printed.
        f.debug_struct("Caller")
            .field("token", &self.token.is_some())
            .field("common_name", &self.common_name)
            .finish()
    }
}

impl Caller {
    /// Returns whether the request has no credentials.
    pub(crate) const fn is_anonymous(&self) -> bool {
        self.token.is_none() && self.common_name.is_none()
    }

    /// Extracts the credentials of a gRPC request.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        Self::new(
            |name| metadata.get(name).and_then(|value| value.to_str().ok()),
            request.extensions().get::<Peer>(),
        )
    }

    /// Extracts the credentials from HTTP headers and the connection.
    pub(crate) fn from_headers(headers: &HeaderMap, peer: Option<&Peer>) -> Self {
        Self::new(
            |name| headers.get(name).and_then(|value| value.to_str().ok()),
            peer,
        )
    }

    fn new<'a>(header: impl Fn(&str) -> Option<&'a str>, peer: Option<&Peer>) -> Self {
        let token = header("token").or_else(|| header("authorization"));
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token).to_owned());
        // A gRPC gateway's certificate identifies the gateway, not the client behind it.
        let through_gateway = header("grpcgateway-accept").is_some();
        Self {
            token,
            peer: peer.cloned(),
            common_name: peer
                .filter(|_| !through_gateway)
                .and_then(|peer| peer.common_name.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials_of(
        headers: &[(&'static str, &'static str)],
        common_name: Option<&str>,
    ) -> (Option<String>, Option<String>) {
        let map = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect::<HeaderMap>();
        let peer = Peer {
            addr: ([127, 0, 0, 1], 1).into(),
            common_name: common_name.map(Into::into),
        };
        let caller = Caller::from_headers(&map, Some(&peer));
        (
            caller.token,
            caller.common_name.map(|name| name.to_string()),
        )
    }

    #[test]
    fn credentials_come_from_headers_and_client_certificate() {
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(credentials_of(&[], None), (None, None));
        assert_eq!(
            credentials_of(&[("token", "a.1"), ("authorization", "b.2")], None),
            (some("a.1"), None)
        );
        assert_eq!(
            credentials_of(&[("authorization", "b.2")], None),
            (some("b.2"), None)
        );
        assert_eq!(
            credentials_of(&[("authorization", "Bearer b.2")], None),
            (some("b.2"), None)
        );
        assert_eq!(credentials_of(&[], Some("alice")), (None, some("alice")));
        assert_eq!(
            credentials_of(
                &[("grpcgateway-accept", "application/json")],
                Some("gateway")
            ),
            (None, None)
        );
        let secret = Caller {
            peer: None,
            token: some("secret"),
            common_name: None,
        };
        assert!(!format!("{secret:?}").contains("secret"));
    }
}
