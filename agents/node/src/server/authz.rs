//! Authentication and authorization of requests to the agent's kubelet API.
//!
//! A caller has a client certificate or a bearer token. As in the kubelet, a request is an access
//! to a subresource of this Node, and the API server decides on it. Certificates from the servers'
//! CA need no review for what the built-in rules allow, so they work while no server responds.

use std::sync::Arc;

use http::{HeaderMap, Method, StatusCode, header};
use kontiki_client::ApiError;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::reviews::{Reviewer, User};

/// The group of the servers, which have already authorized their own caller.
const GROUP_MASTERS: &str = "system:masters";
/// The group of every caller with a valid certificate.
const GROUP_AUTHENTICATED: &str = "system:authenticated";
/// The Kubernetes group that may read metrics.
const GROUP_MONITORING: &str = "system:monitoring";

/// The built-in rules: a subresource, and the group that may read it.
const READ_RULES: &[(&str, &str)] = &[
    ("healthz", GROUP_AUTHENTICATED),
    ("metrics", GROUP_MONITORING),
    ("stats", GROUP_MONITORING),
];

/// The first segments of the paths that open a connection into a pod.
pub(super) const STREAMING_PATHS: [&str; 4] = ["exec", "attach", "portForward", "connect"];

/// Why a request is not served. The texts of the first two are the kubelet's.
#[derive(Debug, thiserror::Error)]
pub(super) enum Denied {
    #[error("Unauthorized")]
    Unauthenticated,
    #[error(
        "Forbidden (user={user}, verb={verb}, resource=nodes, subresource(s)=[{subresources}])"
    )]
    Forbidden {
        user: String,
        verb: &'static str,
        subresources: String,
    },
    /// The cause is only logged, because the caller may not be authenticated.
    #[error("cannot ask the API server whether this request is allowed; try again later")]
    ReviewFailed(#[from] ApiError),
}

impl Denied {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Forbidden { .. } => StatusCode::FORBIDDEN,
            Self::ReviewFailed(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Returns the verb of a request, and the subresources of the Node of which any one grants it.
fn request_attributes(method: &Method, path: &str) -> (&'static str, &'static [&'static str]) {
    let first_segment = path.trim_start_matches('/').split('/').next();
    let first_segment = first_segment.unwrap_or_default();
    let verb = match *method {
        // A WebSocket starts with GET, but read access must not allow running commands.
        _ if STREAMING_PATHS.contains(&first_segment) => "create",
        Method::GET | Method::HEAD => "get",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "create",
    };
    let subresources: &[&str] = match first_segment {
        "metrics" => &["metrics"],
        "stats" => &["stats"],
        "logs" => &["log"],
        "pods" | "runningpods" => &["pods", "proxy"],
        "healthz" => &["healthz", "proxy"],
        "configz" => &["configz", "proxy"],
        _ => &["proxy"],
    };
    (verb, subresources)
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The client of a connection, as its certificate identifies it.
#[derive(Clone, Debug, Default)]
pub(super) struct Caller {
    user: Option<Arc<User>>,
    is_from_server_ca: bool,
}

impl Caller {
    /// Reads the user from the certificate's common name, and the groups from its organizations. A
    /// certificate without a common name identifies nobody.
    pub(super) fn from_certificate(certificate: &[u8], is_from_server_ca: bool) -> Self {
        let Ok((_, certificate)) = X509Certificate::from_der(certificate) else {
            return Self::default();
        };
        let subject = certificate.subject();
        let name = subject
            .iter_common_name()
            .next()
            .and_then(|name| name.as_str().ok())
            .filter(|name| !name.is_empty());
        let groups = subject
            .iter_organization()
            .filter_map(|group| group.as_str().ok())
            .chain([GROUP_AUTHENTICATED]);
        let user = name.map(|name| User {
            name: name.to_owned(),
            groups: groups.map(str::to_owned).collect(),
            ..User::default()
        });
        Self {
            user: user.map(Arc::new),
            is_from_server_ca,
        }
    }

    fn has_built_in_group(&self, group: &str) -> bool {
        let mut groups = self.user.iter().flat_map(|user| &user.groups);
        self.is_from_server_ca && groups.any(|member_of| member_of == group)
    }

    /// Returns whether the caller may send any request without a review.
    pub(super) fn is_server(&self) -> bool {
        self.has_built_in_group(GROUP_MASTERS)
    }

    fn is_allowed_without_review(&self, method: &Method, path: &str) -> bool {
        let (verb, subresources) = request_attributes(method, path);
        self.is_server()
            || READ_RULES.iter().any(|(subresource, group)| {
                verb == "get"
                    && subresources.contains(subresource)
                    && self.has_built_in_group(group)
            })
    }

    /// Checks that the caller may send this request. A certificate takes precedence over a token.
    pub(super) async fn authorize(
        &self,
        reviewer: &Reviewer,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<(), Denied> {
        if self.is_allowed_without_review(method, path) {
            return Ok(());
        }
        let user = match (&self.user, bearer_token(headers)) {
            (Some(user), _) => Some(Arc::clone(user)),
            (None, Some(token)) => reviewer.authenticate(token).await?,
            (None, None) => None,
        };
        let user = user.ok_or(Denied::Unauthenticated)?;
        let (verb, subresources) = request_attributes(method, path);
        for subresource in subresources {
            if reviewer.is_allowed(&user, verb, subresource).await? {
                return Ok(());
            }
        }
        Err(Denied::Forbidden {
            user: user.name.clone(),
            verb,
            subresources: subresources.join(" "),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(name: &str, groups: &[&str]) -> Caller {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        if !name.is_empty() {
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, name);
        }
        for group in groups {
            params
                .distinguished_name
                .push(rcgen::DnType::OrganizationName, *group);
        }
        Caller::from_certificate(
            params
                .self_signed(&rcgen::KeyPair::generate().unwrap())
                .unwrap()
                .der(),
            true,
        )
    }

    #[test]
    fn only_system_masters_can_access_containers() {
        let server = caller("kontiki:server-1", &[GROUP_MASTERS]);
        let node = caller("system:node:n1", &["system:nodes"]);
        let prometheus = caller("prometheus", &[GROUP_MONITORING]);
        let nameless = caller("", &[GROUP_MASTERS]);
        let junk = Caller::from_certificate(b"junk", true);
        let from_csr = Caller {
            is_from_server_ca: false,
            ..server.clone()
        };
        // The path, whether a node may read it, and whether Prometheus may read it.
        let table = [
            ("/healthz", true, true),
            ("/metrics", false, true),
            ("/metrics/cadvisor", false, true),
            ("/stats/summary", false, true),
            ("/pods", false, false),
            ("/logs/syslog", false, false),
            ("/containerLogs/d/web/c", false, false),
            ("/exec/d/web/c", false, false),
            ("/attach/d/web/c", false, false),
            ("/portForward/d/web", false, false),
            ("/connect/d/web/80", false, false),
            ("/metricsx", false, false),
            ("//pods", false, false),
            ("/", false, false),
        ];
        for (path, for_node, for_prometheus) in table {
            let allows = |caller: &Caller| caller.is_allowed_without_review(&Method::GET, path);
            assert_eq!(
                [&server, &node, &prometheus, &nameless, &junk, &from_csr].map(allows),
                [true, for_node, for_prometheus, false, false, false],
                "{path}"
            );
        }
        assert!(!prometheus.is_allowed_without_review(&Method::POST, "/metrics"));
    }
}
