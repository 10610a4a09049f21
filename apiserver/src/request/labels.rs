//! Metric labels of a request. They use Kubernetes' names and values, which dashboards and alerts
//! query.
//!
//! Only values that the server knows become labels. The URL is controlled by the caller, so using
//! it directly would let any caller exhaust memory with new series.

use http::Method;
use kontiki_registry::resource_type::ResourceType;
use prometheus_client::encoding::EncodeLabelSet;

use super::path::ResourcePath;
use super::protocol::Protocol;

/// The `verb` label of an unsupported method.
const OTHER_VERB: &str = "other";
/// Subresources that open a connection whose traffic the API server does not interpret.
pub(crate) const CONNECT_SUBRESOURCES: &[&str] = &["attach", "exec", "portforward", "proxy"];
/// gRPC methods that libraries provide, and that are therefore not in Kontiki's descriptor pool.
const LIBRARY_METHODS: &[(&str, &str)] = &[
    ("grpc.health.v1.Health", "Check"),
    ("grpc.health.v1.Health", "Watch"),
    (
        "grpc.reflection.v1.ServerReflection",
        "ServerReflectionInfo",
    ),
    (
        "grpc.reflection.v1alpha.ServerReflection",
        "ServerReflectionInfo",
    ),
];

/// The labels of the request metrics. The field names are the label names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    /// See [`Protocol::label`].
    pub(crate) door: &'static str,
    /// `LIST`, `GET`, `POST`, `APPLY` and so on. For gRPC, the method name.
    pub(crate) verb: String,
    /// Empty for the core group and for non-resource requests.
    pub(crate) group: String,
    pub(crate) version: String,
    /// Plural resource name. For gRPC, the service name.
    pub(crate) resource: String,
    pub(crate) subresource: String,
    /// `resource` (one object), `namespace` or `cluster`. Empty for non-resource requests.
    pub(crate) scope: &'static str,
    /// Always `apiserver`. The label exists because Kubernetes' aggregator reports the same metric
    /// names.
    pub(crate) component: &'static str,
}

impl RequestLabels {
    pub(crate) fn for_grpc(service: &str, method: &str, is_typed: bool) -> Self {
        let is_known = is_typed
            || LIBRARY_METHODS.contains(&(service, method))
            || kontiki_proto::methods_of(service).contains(&method);
        let (verb, resource) = if is_known {
            (method, service)
        } else {
            (OTHER_VERB, "")
        };
        Self {
            door: Protocol::Grpc.label(),
            verb: verb.into(),
            resource: resource.into(),
            component: "apiserver",
            ..Self::default()
        }
    }

    pub(crate) fn for_non_resource(method: &Method) -> Self {
        Self {
            door: Protocol::Rest.label(),
            verb: http_verb(method).into(),
            component: "apiserver",
            ..Self::default()
        }
    }

    /// Returns the labels of a resource request. `verb` is the authorization verb, and
    /// `resource_type` is `None` if the resource is not served.
    pub(crate) fn for_resource(
        method: &Method,
        content_type: &[u8],
        verb: &str,
        resource_type: Option<&ResourceType>,
        path: &ResourcePath,
    ) -> Self {
        let Some(resource_type) = resource_type else {
            return Self::for_non_resource(method);
        };
        let subresource = resource_type
            .subresource(&path.subresource)
            .map(|sub| sub.name.clone())
            .unwrap_or_default();
        let verb_label = match verb {
            _ if CONNECT_SUBRESOURCES.contains(&subresource.as_str()) => "CONNECT",
            "list" => "LIST",
            "watch" => "WATCH",
            "patch" if content_type.starts_with(b"application/apply-patch") => "APPLY",
            _ => http_verb(method),
        };
        let scope = match () {
            () if !path.name.is_empty() || verb == "create" => "resource",
            () if !path.namespace.is_empty() => "namespace",
            () => "cluster",
        };
        Self {
            door: Protocol::Rest.label(),
            verb: verb_label.into(),
            group: resource_type.group.clone(),
            version: resource_type.version.clone(),
            resource: resource_type.plural.clone(),
            subresource,
            scope,
            component: "apiserver",
        }
    }

    /// Returns the `request_kind` label of `apiserver_current_inflight_requests`.
    pub(crate) fn request_kind(&self) -> &'static str {
        let is_read = ["GET", "LIST", "WATCH", "Get", "List", "Watch", "Log"]
            .iter()
            .any(|verb| self.verb.starts_with(verb));
        if is_read { "readOnly" } else { "mutating" }
    }
}

fn http_verb(method: &Method) -> &'static str {
    match method.as_str() {
        "GET" | "HEAD" => "GET",
        "POST" => "POST",
        "PUT" => "PUT",
        "PATCH" => "PATCH",
        "DELETE" => "DELETE",
        _ => OTHER_VERB,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::path;
    use crate::request::path::Path;

    fn labels_for(method: &str, path: &str, content_type: &str) -> RequestLabels {
        let Path::Resource(resource_path) = path::parse(path) else {
            panic!("{path} is not a resource path")
        };
        let resource_type = kontiki_registry::resource_table::Registry::builtin().resource(
            &resource_path.group,
            &resource_path.version,
            &resource_path.plural,
        );
        let method = method.parse().unwrap();
        let verb = path::verb(&method, &resource_path, false);
        RequestLabels::for_resource(
            &method,
            content_type.as_bytes(),
            verb,
            resource_type.as_deref(),
            &resource_path,
        )
    }

    #[test]
    fn labels_match_kube_apiserver() {
        let apply = "application/apply-patch+yaml";
        // method   path                                                   content  verb
        // resource       subresource scope
        let table = [
            ("GET", "/api/v1/pods", "", "LIST", "pods", "", "cluster"),
            (
                "GET",
                "/api/v1/namespaces/a/pods",
                "",
                "LIST",
                "pods",
                "",
                "namespace",
            ),
            (
                "GET",
                "/api/v1/namespaces/a/pods/p",
                "",
                "GET",
                "pods",
                "",
                "resource",
            ),
            (
                "GET",
                "/api/v1/watch/pods",
                "",
                "WATCH",
                "pods",
                "",
                "cluster",
            ),
            (
                "POST",
                "/api/v1/namespaces/a/pods",
                "",
                "POST",
                "pods",
                "",
                "resource",
            ),
            (
                "POST",
                "/api/v1/namespaces/a/pods/p/exec",
                "",
                "CONNECT",
                "pods",
                "exec",
                "resource",
            ),
            (
                "PATCH",
                "/apis/apps/v1/namespaces/a/deployments/d/scale",
                "",
                "PATCH",
                "deployments",
                "scale",
                "resource",
            ),
            (
                "PATCH",
                "/apis/apps/v1/namespaces/a/deployments/d",
                apply,
                "APPLY",
                "deployments",
                "",
                "resource",
            ),
            (
                "DELETE",
                "/api/v1/namespaces/a/pods",
                "",
                "DELETE",
                "pods",
                "",
                "namespace",
            ),
        ];
        for (method, path, content_type, verb, resource, subresource, scope) in table {
            let labels = labels_for(method, path, content_type);
            assert_eq!(
                (
                    &*labels.verb,
                    &*labels.resource,
                    &*labels.subresource,
                    labels.scope
                ),
                (verb, resource, subresource, scope),
                "{method} {path}"
            );
        }
    }

    #[test]
    fn unknown_caller_input_never_becomes_a_label() {
        for (method, path) in [
            ("BREW", "/api/v1/x81"),
            ("GET", "/apis/x82/v1/pods"),
            ("GET", "/api/v83/pods"),
        ] {
            let unknown = labels_for(method, path, "");
            assert_eq!(
                unknown,
                RequestLabels::for_non_resource(&method.parse().unwrap()),
                "{path}"
            );
        }
        assert_eq!(
            labels_for("GET", "/api/v1/namespaces/a/pods/p/x84", "").subresource,
            ""
        );
        let is_known = RequestLabels::for_grpc("kontiki.api.v1.Resources", "List", false);
        assert_eq!(
            (&*is_known.verb, &*is_known.resource),
            ("List", "kontiki.api.v1.Resources")
        );
        for (service, method) in [
            ("kontiki.api.v1.Resources", "X85"),
            ("x86", "List"),
            ("", ""),
        ] {
            assert_eq!(
                RequestLabels::for_grpc(service, method, false),
                RequestLabels::for_grpc("x87", "X88", false),
                "{service}/{method}"
            );
        }
    }
}
