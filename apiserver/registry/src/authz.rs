//! Built-in authorization rules, which are checked before RBAC. A request that they do not allow
//! may still be allowed by [`crate::rbac`].
//!
//! - `system:masters`: everything.
//! - `system:nodes`: what every node agent needs. Access that depends on a node's pods is decided
//!   by the node authorizer in [`crate::rbac`].
//! - `system:monitoring`: metrics and health endpoints.
//! - `system:authenticated`: discovery, version, health endpoints and self-subject reviews.
//! - `system:unauthenticated`: version and health endpoints.

use kontiki_base::Code;

pub use crate::attributes::{Target, User};
use crate::json::go_quote;
use crate::resource_type::ResourceType;
use crate::status::{Details, Status};

impl<'a> Target<'a> {
    /// Creates the target of a request for `resource_type`.
    pub fn for_resource(
        resource_type: &'a ResourceType,
        subresource: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> Self {
        Self::Resource {
            group: &resource_type.group,
            resource: &resource_type.plural,
            subresource,
            namespace,
            name,
        }
    }
}

/// An authorization decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Allow,
    /// No rule allows the request. The string gives a more specific reason and may be empty.
    Deny(String),
}

/// The permissions that node agents need, as (verbs, API group, resources).
const NODE_RULES: &[(&[&str], &str, &[&str])] = &[
    (
        &["create", "get", "list", "watch", "update", "patch"],
        "",
        &["nodes"],
    ),
    (&["update", "patch"], "", &["nodes/status"]),
    (&["create", "delete"], "", &["pods"]),
    (&["update", "patch"], "", &["pods/status"]),
    (&["create"], "", &["pods/eviction", "serviceaccounts/token"]),
    (
        &["get", "list", "watch"],
        "",
        &["services", "endpoints", "namespaces"],
    ),
    // NodeRestriction admission limits this to the finalizer that marks a local PV as holding data.
    (&["patch"], "", &["persistentvolumes"]),
    (&["create", "update", "patch"], "", &["events"]),
    (&["create", "update", "patch"], "events.k8s.io", &["events"]),
    (
        &["get", "create", "update", "patch", "delete"],
        "coordination.k8s.io",
        &["leases"],
    ),
    (
        &["get", "list", "watch"],
        "discovery.k8s.io",
        &["endpointslices"],
    ),
    (
        &["get", "list", "watch"],
        "networking.k8s.io",
        &["networkpolicies"],
    ),
    (
        &["get", "list", "watch"],
        "node.k8s.io",
        &["runtimeclasses"],
    ),
    (&["get", "list", "watch"], "storage.k8s.io", &["csidrivers"]),
    (
        &["get", "create", "update", "patch", "delete"],
        "storage.k8s.io",
        &["csinodes"],
    ),
    // NodeRestriction checks each slice that is created or deleted.
    (
        &["create", "deletecollection"],
        "resource.k8s.io",
        &["resourceslices"],
    ),
    (
        &["get", "list", "watch", "create"],
        "certificates.k8s.io",
        &["certificatesigningrequests"],
    ),
    (
        &["get", "list", "watch"],
        "certificates.k8s.io",
        &["clustertrustbundles"],
    ),
    // NodeRestriction checks that the request is for a pod of this node.
    (
        &["create"],
        "certificates.k8s.io",
        &["podcertificaterequests"],
    ),
    (&["create"], "authentication.k8s.io", &["tokenreviews"]),
    (
        &["create"],
        "authorization.k8s.io",
        &["subjectaccessreviews", "localsubjectaccessreviews"],
    ),
];

/// Paths that all users may read, including anonymous ones.
const PUBLIC_PATHS: &[&str] = &[
    "/console",
    "/healthz",
    "/livez",
    "/readyz",
    "/version",
    "/version/",
];
/// Paths that authenticated users may read. A trailing `*` makes an entry a prefix.
const DISCOVERY_PATHS: &[&str] = &[
    "/",
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    // Its handler returns only the changes of resources that the user may list.
    "/history",
    "/openapi",
    "/openapi/*",
    "/healthz/*",
    "/livez/*",
    "/readyz/*",
];
/// Paths that `system:monitoring` may read.
const MONITORING_PATHS: &[&str] = &[
    "/console/status",
    "/metrics",
    "/metrics/*",
    "/healthz",
    "/healthz/*",
    "/livez",
    "/livez/*",
    "/readyz",
    "/readyz/*",
];
/// The reviews that every authenticated user may create, as (API group, resource).
const SELF_SUBJECT_REVIEWS: &[(&str, &str)] = &[
    ("authorization.k8s.io", "selfsubjectaccessreviews"),
    ("authorization.k8s.io", "selfsubjectrulesreviews"),
    ("authentication.k8s.io", "selfsubjectreviews"),
];

/// Authorizes a request against the built-in rules. `verb` is the API verb, or the lowercase HTTP
/// method for a non-resource path.
pub fn authorize(user: &User, verb: &str, target: Target<'_>) -> Decision {
    if user.in_group("system:masters") {
        return Decision::Allow;
    }
    let is_authenticated = user.in_group("system:authenticated");
    let allowed = match target {
        Target::Path(path) => {
            let is_read = matches!(verb, "get" | "head");
            let grants = |is_member: bool, paths: &[&str]| is_member && matches_path(paths, path);
            let is_monitoring = user.in_group("system:monitoring");
            is_read
                && (grants(true, PUBLIC_PATHS)
                    || grants(is_authenticated, DISCOVERY_PATHS)
                    || grants(is_monitoring, MONITORING_PATHS))
        }
        Target::Resource {
            group,
            resource,
            subresource,
            ..
        } => {
            let is_self_review = is_authenticated
                && verb == "create"
                && subresource.is_empty()
                && SELF_SUBJECT_REVIEWS.contains(&(group, resource));
            is_self_review
                || user
                    .node_name()
                    .is_some_and(|node| is_allowed_for_node(node, verb, target))
        }
    };
    if allowed {
        Decision::Allow
    } else {
        Decision::Deny(String::new())
    }
}

/// Returns the default ClusterRole and binding that a built-in rule only stands in for. The health
/// endpoints have none, because clients choose their server by them.
pub fn default_role_for(target: Target<'_>) -> Option<&'static str> {
    match target {
        Target::Path(path) => match path.split('/').nth(1)? {
            "version" => Some("system:public-info-viewer"),
            "api" | "apis" | "openapi" => Some("system:discovery"),
            _ => None,
        },
        Target::Resource {
            group, resource, ..
        } => SELF_SUBJECT_REVIEWS
            .contains(&(group, resource))
            .then_some("system:basic-user"),
    }
}

/// Returns whether `path` matches one of the patterns. A trailing `*` makes a pattern a prefix.
pub(crate) fn matches_path(patterns: &[impl AsRef<str>], path: &str) -> bool {
    patterns.iter().map(AsRef::as_ref).any(|p| {
        p.strip_suffix('*')
            .map_or(p == path, |prefix| path.starts_with(prefix))
    })
}

/// Returns whether [`NODE_RULES`] allows the request. A node may access only its own Node, Lease and
/// CSINode.
fn is_allowed_for_node(node: &str, verb: &str, target: Target<'_>) -> bool {
    let Target::Resource {
        group,
        resource,
        subresource,
        namespace,
        name,
    } = target
    else {
        return false;
    };
    let resource_path = if subresource.is_empty() {
        resource.to_string()
    } else {
        format!("{resource}/{subresource}")
    };
    if !NODE_RULES.iter().any(|(verbs, g, resources)| {
        *g == group && verbs.contains(&verb) && resources.contains(&resource_path.as_str())
    }) {
        return false;
    }
    // A create request has no name in its path, so admission checks the name in the object.
    let is_own_object = name == node || (verb == "create" && name.is_empty());
    match (group, resource) {
        ("coordination.k8s.io", "leases") => namespace == "kube-node-lease" && is_own_object,
        ("", "nodes") | ("storage.k8s.io", "csinodes") => is_own_object,
        _ => true,
    }
}

/// Builds the 403 Status for a denied request.
pub fn forbidden(user: &User, verb: &str, target: Target<'_>, reason: &str) -> Status {
    let quoted_user = go_quote(&user.name);
    let reason_suffix = if reason.is_empty() {
        String::new()
    } else {
        format!(": {reason}")
    };
    match target {
        Target::Path(path) => {
            let message = format!(
                "forbidden: User {quoted_user} cannot {verb} path {}{reason_suffix}",
                go_quote(path)
            );
            Status::new(Code::Forbidden, message).with_details(Details::default())
        }
        Target::Resource {
            group,
            resource,
            subresource,
            namespace,
            name,
        } => {
            let group_resource = if group.is_empty() {
                resource.to_string()
            } else {
                format!("{resource}.{group}")
            };
            let object_label = if name.is_empty() {
                group_resource
            } else {
                format!("{group_resource} {}", go_quote(name))
            };
            let resource_path = if subresource.is_empty() {
                resource.to_string()
            } else {
                format!("{resource}/{subresource}")
            };
            let scope = if namespace.is_empty() {
                "at the cluster scope".into()
            } else {
                format!("in the namespace {}", go_quote(namespace))
            };
            let message = format!(
                "{object_label} is forbidden: User {quoted_user} cannot {verb} resource {} in API \
                 group {} {scope}{reason_suffix}",
                go_quote(&resource_path),
                go_quote(group)
            );
            let details = Details {
                name: name.into(),
                group: group.into(),
                kind: resource.into(),
                ..Details::default()
            };
            Status::new(Code::Forbidden, message).with_details(details)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, groups: &[&str]) -> User {
        User {
            name: name.into(),
            groups: groups.iter().map(|g| (*g).to_string()).collect(),
            ..User::default()
        }
    }

    fn is_allowed(user: &User, verb: &str, target: Target<'_>) -> bool {
        authorize(user, verb, target) == Decision::Allow
    }

    fn resource<'a>(
        group: &'a str,
        resource: &'a str,
        subresource: &'a str,
        namespace: &'a str,
        name: &'a str,
    ) -> Target<'a> {
        Target::Resource {
            group,
            resource,
            subresource,
            namespace,
            name,
        }
    }

    #[test]
    fn builtin_rules_authorize_by_group() {
        let admin = user("a", &["system:masters"]);
        let bob = user("bob", &["system:authenticated"]);
        let n1 = user("system:node:n1", &["system:nodes", "system:authenticated"]);
        let anonymous = User::anonymous();
        let pods = resource("", "pods", "", "ns", "");
        let cases: &[(&User, &str, Target<'_>, bool)] = &[
            (&admin, "delete", resource("", "nodes", "", "", "x"), true),
            (&bob, "list", pods, false),
            (&bob, "get", Target::Path("/apis/apps/v1"), true),
            (&bob, "get", Target::Path("/metrics"), false),
            (
                &bob,
                "create",
                resource(
                    "authorization.k8s.io",
                    "selfsubjectaccessreviews",
                    "",
                    "",
                    "",
                ),
                true,
            ),
            (
                &user("prometheus", &["system:monitoring"]),
                "get",
                Target::Path("/metrics"),
                true,
            ),
            (
                &user("prometheus", &["system:monitoring"]),
                "get",
                Target::Path("/api/v1"),
                false,
            ),
            (&anonymous, "get", Target::Path("/healthz"), true),
            (&anonymous, "get", Target::Path("/version"), true),
            (&anonymous, "get", Target::Path("/api"), false),
            (&anonymous, "post", Target::Path("/healthz"), false),
            (&n1, "list", pods, false),
            (
                &n1,
                "create",
                resource("", "pods", "binding", "ns", "p"),
                false,
            ),
            (
                &n1,
                "patch",
                resource("", "nodes", "status", "", "n1"),
                true,
            ),
            (
                &n1,
                "patch",
                resource("", "nodes", "status", "", "n2"),
                false,
            ),
            (
                &n1,
                "update",
                resource("coordination.k8s.io", "leases", "", "kube-node-lease", "n1"),
                true,
            ),
            (
                &n1,
                "update",
                resource("coordination.k8s.io", "leases", "", "kube-system", "n1"),
                false,
            ),
            (&n1, "delete", resource("", "nodes", "", "", "n1"), false),
            (
                &n1,
                "list",
                resource("coordination.k8s.io", "leases", "", "kube-node-lease", ""),
                false,
            ),
            (
                &n1,
                "get",
                resource("storage.k8s.io", "csinodes", "", "", "n1"),
                true,
            ),
            (
                &n1,
                "get",
                resource("storage.k8s.io", "csinodes", "", "", "n2"),
                false,
            ),
            (
                &n1,
                "deletecollection",
                resource("resource.k8s.io", "resourceslices", "", "", ""),
                true,
            ),
            (
                &n1,
                "delete",
                resource("apps", "deployments", "", "ns", "d"),
                false,
            ),
            (
                &user("system:node:n1", &["system:authenticated"]),
                "list",
                pods,
                false,
            ),
        ];
        for (user, verb, target, expected) in cases {
            assert_eq!(
                is_allowed(user, verb, *target),
                *expected,
                "{} {verb} {target:?}",
                user.name
            );
        }
    }

    #[test]
    fn forbidden_message_names_user_and_resource() {
        let bob = user("bob", &[]);
        for (verb, target, expected_message) in [
            (
                "list",
                resource("", "pods", "", "default", ""),
                "pods is forbidden: User \"bob\" cannot list resource \"pods\" in API group \"\" \
                 in the namespace \"default\"",
            ),
            (
                "get",
                resource("apps", "deployments", "", "d", "x"),
                "deployments.apps \"x\" is forbidden: User \"bob\" cannot get resource \
                 \"deployments\" in API group \"apps\" in the namespace \"d\"",
            ),
            (
                "create",
                resource("", "pods", "eviction", "d", "x"),
                "pods \"x\" is forbidden: User \"bob\" cannot create resource \"pods/eviction\" \
                 in API group \"\" in the namespace \"d\"",
            ),
            (
                "get",
                resource("", "nodes", "", "", "n"),
                "nodes \"n\" is forbidden: User \"bob\" cannot get resource \"nodes\" in API \
                 group \"\" at the cluster scope",
            ),
            (
                "get",
                Target::Path("/metrics"),
                "forbidden: User \"bob\" cannot get path \"/metrics\"",
            ),
        ] {
            let status = forbidden(&bob, verb, target, "");
            assert_eq!(
                (status.message.as_str(), status.http_code),
                (expected_message, 403)
            );
        }
    }
}
