//! Parses request paths, and maps an HTTP method on a path to an API verb.

use std::borrow::Cow;

use kontiki_registry::schema::uri;

/// A parsed request path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Path {
    /// A path below `/api/v1/…` or `/apis/{group}/{version}/…`.
    Resource(ResourcePath),
    /// Any other path, as it was requested, without a trailing slash.
    NonResource(String),
}

/// The components of a path that refers to a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourcePath {
    /// API group, empty for the core group.
    pub(crate) group: String,
    pub(crate) version: String,
    /// Empty if the path has no namespace. For a Namespace object this is its own name, which
    /// authorization requires.
    pub(crate) namespace: String,
    /// Plural resource name.
    pub(crate) plural: String,
    /// Object name, empty for a collection.
    pub(crate) name: String,
    /// Subresource, empty for none.
    pub(crate) subresource: String,
    /// Whether the path has the deprecated `/watch/` prefix, which makes the request a watch.
    pub(crate) legacy_watch: bool,
}

impl ResourcePath {
    /// Returns the object's namespace, which is empty if the object is itself a Namespace.
    pub(crate) fn object_namespace(&self) -> &str {
        if self.plural == "namespaces" && self.group.is_empty() {
            ""
        } else {
            &self.namespace
        }
    }
}

pub(crate) fn parse(path: &str) -> Path {
    let trimmed = path.strip_suffix('/').unwrap_or(path);
    let non_resource = || {
        Path::NonResource(if trimmed.is_empty() {
            "/".into()
        } else {
            trimmed.into()
        })
    };
    let Some(body) = trimmed.strip_prefix('/') else {
        return non_resource();
    };
    let mut raw: Vec<&str> = body.split('/').collect();
    raw.truncate(api_segment_count(&raw));
    if raw.iter().any(|s| s.is_empty()) {
        return Path::NonResource(path.into());
    }
    let Some(decoded) = raw
        .iter()
        .map(|s| decode_segment(s).map(Cow::into_owned))
        .collect::<Option<Vec<_>>>()
    else {
        return non_resource();
    };
    let segments: Vec<&str> = decoded.iter().map(String::as_str).collect();
    match segments.as_slice() {
        ["api", version, rest @ ..] if !rest.is_empty() => parse_resource_path("", version, rest),
        ["apis", group, version, rest @ ..] if !rest.is_empty() => {
            parse_resource_path(group, version, rest)
        }
        _ => non_resource(),
    }
}

/// Returns how many segments of a path this server interprets. The segments after `proxy` are
/// forwarded, and can contain anything.
fn api_segment_count(segments: &[&str]) -> usize {
    match segments {
        ["api", _, "namespaces", _, _, _, "proxy", ..] => 7,
        ["api", _, collection, _, "proxy", ..] if *collection != "namespaces" => 5,
        _ => segments.len(),
    }
}

fn parse_resource_path(group: &str, version: &str, segments: &[&str]) -> Path {
    let mut out = ResourcePath {
        group: group.into(),
        version: version.into(),
        ..ResourcePath::default()
    };
    let mut segments = segments;
    if segments.len() > 1 && segments[0] == "watch" {
        out.legacy_watch = true;
        segments = &segments[1..];
    }
    match segments {
        ["namespaces", name] => set_segments(&mut out, name, &["namespaces", name]),
        ["namespaces", name, sub @ ("status" | "finalize"), rest @ ..] => {
            let all: Vec<&str> = ["namespaces", name, sub]
                .into_iter()
                .chain(rest.iter().copied())
                .collect();
            set_segments(&mut out, name, &all);
        }
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => {
            set_segments(&mut out, namespace, rest)
        }
        rest => set_segments(&mut out, "", rest),
    }
    Path::Resource(out)
}

fn set_segments(out: &mut ResourcePath, namespace: &str, segments: &[&str]) {
    let segment = |i: usize| segments.get(i).map(|w| (*w).to_owned()).unwrap_or_default();
    out.namespace = namespace.into();
    out.plural = segment(0);
    out.name = segment(1);
    out.subresource = segment(2);
}

/// Percent-decodes a path segment. `None` if it is malformed, contains an encoded slash, or is not
/// UTF-8.
pub(crate) fn decode_segment(text: &str) -> Option<Cow<'_, str>> {
    if !text.contains('%') {
        return Some(Cow::Borrowed(text));
    }
    let bytes = uri::unescape(text)?;
    let decoded = String::from_utf8(bytes).ok()?;
    (!decoded.contains('/')).then_some(Cow::Owned(decoded))
}

/// Returns the API verb of a resource request, as used in authorization and metrics.
pub(crate) fn verb(method: &http::Method, path: &ResourcePath, watch: bool) -> &'static str {
    let has_name = !path.name.is_empty();
    match method.as_str() {
        "POST" => "create",
        "PUT" => "update",
        "PATCH" => "patch",
        "DELETE" if has_name => "delete",
        "DELETE" => "deletecollection",
        "GET" | "HEAD" if path.legacy_watch => "watch",
        "GET" | "HEAD" if has_name => "get",
        "GET" | "HEAD" if watch => "watch",
        "GET" | "HEAD" => "list",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource_path(path: &str) -> ResourcePath {
        match parse(path) {
            Path::Resource(r) => r,
            Path::NonResource(p) => panic!("{path} was parsed as the non-resource path {p}"),
        }
    }

    #[test]
    fn resource_paths_are_parsed() {
        //   path                                               group  version namespace plural  name  sub  legacy
        let table = [
            ("/api/v1/pods", "", "v1", "", "pods", "", "", false),
            ("/api/v1/pods/", "", "v1", "", "pods", "", "", false),
            (
                "/api/v1/namespaces",
                "",
                "v1",
                "",
                "namespaces",
                "",
                "",
                false,
            ),
            (
                "/api/v1/namespaces/a",
                "",
                "v1",
                "a",
                "namespaces",
                "a",
                "",
                false,
            ),
            (
                "/api/v1/namespaces/a/finalize",
                "",
                "v1",
                "a",
                "namespaces",
                "a",
                "finalize",
                false,
            ),
            (
                "/api/v1/namespaces/a/pods",
                "",
                "v1",
                "a",
                "pods",
                "",
                "",
                false,
            ),
            (
                "/api/v1/namespaces/a/pods/p/log",
                "",
                "v1",
                "a",
                "pods",
                "p",
                "log",
                false,
            ),
            (
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                "apps",
                "v1",
                "a",
                "deployments",
                "d",
                "scale",
                false,
            ),
            (
                "/api/v1/watch/namespaces/a/pods",
                "",
                "v1",
                "a",
                "pods",
                "",
                "",
                true,
            ),
            (
                "/apis/apps/v1/watch/deployments",
                "apps",
                "v1",
                "",
                "deployments",
                "",
                "",
                true,
            ),
            (
                "/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode",
                "rbac.authorization.k8s.io",
                "v1",
                "",
                "clusterroles",
                "system:node",
                "",
                false,
            ),
        ];
        for (path, group, version, namespace, plural, name, sub, legacy) in table {
            let r = resource_path(path);
            let actual = (
                &*r.group,
                &*r.version,
                &*r.namespace,
                &*r.plural,
                &*r.name,
                &*r.subresource,
                r.legacy_watch,
            );
            assert_eq!(
                actual,
                (group, version, namespace, plural, name, sub, legacy),
                "{path}"
            );
        }
        assert_eq!(resource_path("/api/v1/namespaces/a").object_namespace(), "");
        for path in [
            "/api/v1/namespaces/a/services/s/proxy//x%2Fy/",
            "/api/v1/nodes/s/proxy/%zz//",
        ] {
            assert_eq!(
                (
                    &*resource_path(path).name,
                    &*resource_path(path).subresource
                ),
                ("s", "proxy"),
                "{path}"
            );
        }
    }

    #[test]
    fn other_paths_are_non_resource() {
        for path in [
            "/",
            "/api",
            "/api/v1",
            "/apis",
            "/apis/apps",
            "/apis/apps/v1",
            "/healthz",
            "//api/v1/pods",
            "/api/v1/pods/a%2Fb",
            "/api/v1/pods/a%+9",
        ] {
            assert!(matches!(parse(path), Path::NonResource(_)), "{path}");
        }
        assert_eq!(parse("/apis/"), Path::NonResource("/apis".into()));
    }

    #[test]
    fn methods_map_to_verbs() {
        let verb_of = |m: &str, p: &str, w| verb(&m.parse().unwrap(), &resource_path(p), w);
        assert_eq!(verb_of("GET", "/api/v1/pods", false), "list");
        assert_eq!(verb_of("GET", "/api/v1/pods", true), "watch");
        assert_eq!(verb_of("GET", "/api/v1/namespaces/a/pods/p", true), "get");
        assert_eq!(verb_of("GET", "/api/v1/watch/pods", false), "watch");
        assert_eq!(
            verb_of("DELETE", "/api/v1/namespaces/a/pods", false),
            "deletecollection"
        );
        assert_eq!(
            verb_of("DELETE", "/api/v1/namespaces/a/pods/p", false),
            "delete"
        );
        assert_eq!(
            verb_of("POST", "/api/v1/namespaces/a/pods/p/eviction", false),
            "create"
        );
    }
}
