//! Authorization matrix: callers without permission try every route of the API server. Each request
//! must be denied, and the store must not change.
//!
//! The routes come from the resource table, the server's own list of paths and the gRPC
//! descriptors. Each caller's permissions are listed here independently of the authorizer, so a new
//! permission fails this test until it is added here.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::routing::any;
use base64::Engine as _;
use bytes::{BufMut as _, Bytes};
use http::{Method, Request};
use hyper::client::conn::http2::SendRequest;
use kontiki_apiserver::ApiConfig;
use kontiki_base::kv::{Kv as _, RangeReq};
use kontiki_base::{KeyRange, Revision};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_server::SERVICE_NAME;
use kontiki_proto::api::write::Write;
use kontiki_proto::api::{self};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::{ResourceType, Verb};
use kontiki_tree::{Value, json};
use kontiki_typed::service::{Service, Services};
use kontiki_wait::eventually;
use prost::Message as _;

use crate::common::{Pki, Server, config};
use crate::grpc_operation::{EncodedCall, Operation, api_verb, stream_call};
use crate::helpers::core_resource;
use crate::typed_client::TypedClient;

/// The name of every requested object, and of the node that owns those objects.
const TARGET: &str = "target";
/// Pages that the `kontiki` binary mounts on the router of the gRPC services.
const EXTRA_PAGES: [&str; 3] = ["/console", "/console/status", "/metrics/store"];
const METHODS: [Method; 7] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
    Method::OPTIONS,
];
const CUSTOM_SERVICE: &str = "kontiki.example.com.v1.Widgets";
/// The only gRPC method of the API that anyone may call.
const PUBLIC_METHOD: &str = "/kontiki.api.v1.Discovery/GetVersion";
const GRPC_CONTENT_TYPE: &str = "application/grpc";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Anonymous,
    UnprivilegedUser,
    /// A node that runs no pod and owns no object.
    ForeignNode,
}

impl Caller {
    fn identity(self, pki: &Pki) -> Option<(String, String)> {
        match self {
            Self::Anonymous => None,
            Self::UnprivilegedUser => Some(pki.issue("mallory", &["devs"])),
            Self::ForeignNode => Some(pki.issue("system:node:foreign", &["system:nodes"])),
        }
    }

    /// Returns whether the caller may use this verb on objects that it does not own.
    fn is_allowed(self, verb: &str, resource_type: &ResourceType, sub: &str) -> bool {
        let self_reviews = [
            "selfsubjectaccessreviews",
            "selfsubjectrulesreviews",
            "selfsubjectreviews",
        ];
        let node_reviews = [
            "tokenreviews",
            "subjectaccessreviews",
            "localsubjectaccessreviews",
        ];
        let node_reads = [
            "certificatesigningrequests.certificates.k8s.io",
            "clustertrustbundles.certificates.k8s.io",
            "csidrivers.storage.k8s.io",
            "endpoints",
            "endpointslices.discovery.k8s.io",
            "namespaces",
            "networkpolicies.networking.k8s.io",
            "runtimeclasses.node.k8s.io",
            "services",
        ];
        let plural = resource_type.plural.as_str();
        match (self, verb, sub) {
            (Self::UnprivilegedUser | Self::ForeignNode, "create", "")
                if self_reviews.contains(&plural) =>
            {
                true
            }
            (Self::ForeignNode, "create", "") if node_reviews.contains(&plural) => true,
            (Self::ForeignNode, "create" | "update" | "patch", "") => plural == "events",
            (Self::ForeignNode, "get" | "list" | "watch", "") => {
                node_reads.contains(&resource_type.group_resource().as_str())
            }
            _ => false,
        }
    }

    /// Returns whether the caller may read this non-resource path.
    fn can_read_path(self, path: &str) -> bool {
        let first_segment = path.split('/').nth(1).unwrap();
        let is_public = ["/console", "/healthz", "/livez", "/readyz", "/version"].contains(&path);
        is_public
            || self != Self::Anonymous
                && ["", "api", "apis", "openapi", "healthz", "livez", "readyz"]
                    .contains(&first_segment)
    }
}

fn namespace_of(resource_type: &ResourceType) -> &'static str {
    match resource_type.plural.as_str() {
        _ if !resource_type.namespaced => "",
        "leases" => "kube-node-lease",
        _ => "default",
    }
}

fn version_path(resource_type: &ResourceType) -> String {
    if resource_type.group.is_empty() {
        format!("/api/{}", resource_type.version)
    } else {
        format!("/apis/{}", resource_type.api_version())
    }
}

/// Returns the path of the collection, relative to [`version_path`].
fn collection_path(resource_type: &ResourceType) -> String {
    if resource_type.namespaced {
        format!(
            "/namespaces/{}/{}",
            namespace_of(resource_type),
            resource_type.plural
        )
    } else {
        format!("/{}", resource_type.plural)
    }
}

/// Returns the spec of an object that belongs to the target node. Only defined for resources where
/// the authorizer allows a node's request and only admission can deny it.
fn target_spec(resource_type: &ResourceType) -> Option<Value> {
    let size = json!({"storage": "1Gi"});
    Some(match resource_type.group_resource().as_str() {
        "nodes" | "leases.coordination.k8s.io" => json!({}),
        "csinodes.storage.k8s.io" => json!({"drivers": []}),
        "pods" => {
            json!({
                "nodeName": TARGET,
                "serviceAccountName": TARGET,
                "containers": [{ "name": "c", "image": "i" }],
            })
        }
        "persistentvolumes" => {
            json!({
                "capacity": size,
                "accessModes": ["ReadWriteOnce"],
                "hostPath": { "path": "/data" },
            })
        }
        "persistentvolumeclaims" => {
            json!({"resources": {"requests": size}, "accessModes": ["ReadWriteOnce"]})
        }
        "volumeattachments.storage.k8s.io" => {
            json!({
                "attacher": "a.example.com",
                "nodeName": TARGET,
                "source": { "persistentVolumeName": TARGET },
            })
        }
        "resourceslices.resource.k8s.io" => {
            json!({
                "driver": "d.example.com",
                "nodeName": TARGET,
                "pool": { "name": "p", "generation": 1, "resourceSliceCount": 1 },
            })
        }
        "podcertificaterequests.certificates.k8s.io" => {
            crate::pod_certificates::request_spec(&rcgen::KeyPair::generate().unwrap(), TARGET)
        }
        "certificatesigningrequests.certificates.k8s.io" => {
            let mut params = rcgen::CertificateParams::default();
            params
                .distinguished_name
                .push(rcgen::DnType::CommonName, format!("system:node:{TARGET}"));
            params
                .distinguished_name
                .push(rcgen::DnType::OrganizationName, "system:nodes");
            let pem = params
                .serialize_request(&rcgen::KeyPair::generate().unwrap())
                .unwrap()
                .pem()
                .unwrap();
            let request = base64::engine::general_purpose::STANDARD.encode(pem);
            json!({
                "request": request,
                "signerName": kontiki_registry::csr::KUBELET_CLIENT_SIGNER,
                "usages": ["client auth"],
            })
        }
        _ => return None,
    })
}

/// Returns a body that would modify the target object. It is valid as an object, a merge patch and
/// an apply configuration.
fn tampered_body(resource_type: &ResourceType, sub: &str) -> Bytes {
    let kind = resource_type
        .subresource(sub)
        .map_or_else(|| resource_type.gvk(), |sub| sub.gvk.clone());
    let mut object = json!({
        "apiVersion": kind.api_version(),
        "kind": kind.kind,
        "metadata": { "name": TARGET, "labels": { "tampered": "yes" } },
    });
    if let Some(spec) = target_spec(resource_type).filter(|_| kind == resource_type.gvk()) {
        object["spec"] = spec;
    }
    object.to_string().into()
}

/// Returns the built-in resource types and one custom resource type.
fn all_resource_types() -> Vec<ResourceType> {
    let registry = Registry::builtin();
    let deployments = ResourceType::clone(&registry.resource("apps", "v1", "deployments").unwrap());
    let custom = ResourceType {
        group: "example.com".into(),
        plural: "widgets".into(),
        kind: "Widget".into(),
        ..deployments
    };
    registry
        .resource_types()
        .map(|resource_type| ResourceType::clone(resource_type))
        .chain([custom])
        .collect()
}

/// Starts a server with the extra pages of the binary, a CRD, and the objects of the target node.
async fn start() -> Server {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let pages = EXTRA_PAGES
        .into_iter()
        .fold(axum::Router::new(), |router, path| {
            router.route(path, any(|| async { "page" }))
        });
    let config = ApiConfig {
        extra_routes: Some(pages),
        ..config(&pki, &kv)
    };
    let server = Server::start_with(pki, kv, config).await;
    let subresources = json!({
        "status": {},
        "scale": { "specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas" },
    });
    let schema = json!({
        "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
    });
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "subresources": subresources,
        "schema": schema,
    });
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [version],
    });
    let crd = json!({"metadata": {"name": "widgets.example.com"}, "spec": spec});
    server
        .must_create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            crd,
        )
        .await;
    eventually("the CRD is served", async || {
        server.get("/apis/example.com/v1/widgets").await.0 == 200
    })
    .await;
    for plural in ["serviceaccounts", "secrets", "configmaps"] {
        server
            .must_create(
                &format!("/api/v1/namespaces/default/{plural}"),
                json!({"metadata": {"name": TARGET}}),
            )
            .await;
    }
    for resource_type in all_resource_types() {
        if let Some(spec) = target_spec(&resource_type) {
            server
                .must_create(
                    &(version_path(&resource_type) + &collection_path(&resource_type)),
                    json!({"metadata": {"name": TARGET}, "spec": spec}),
                )
                .await;
        }
    }
    server.activity.wait_until_idle().await;
    server
}

async fn store_contents(server: &Server) -> BTreeSet<(Bytes, Revision)> {
    let response = server
        .kv
        .range(RangeReq::new(KeyRange::prefix(Bytes::from_static(b"/"))))
        .await
        .unwrap();
    response
        .kvs
        .into_iter()
        .map(|entry| (entry.key, entry.mod_revision))
        .collect()
}

/// Sends one caller's requests and records those that were not denied.
struct Attempts {
    caller: Caller,
    connection: SendRequest<Body>,
    request_count: usize,
    bypasses: Vec<String>,
    grpc_methods: BTreeSet<String>,
}

impl Attempts {
    async fn send(
        &mut self,
        method: &Method,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> http::response::Parts {
        self.request_count += 1;
        let request = Request::builder()
            .method(method)
            .uri(format!("https://localhost{path}"))
            .header("content-type", content_type);
        self.connection
            .send_request(request.body(body.into()).unwrap())
            .await
            .unwrap()
            .into_parts()
            .0
    }

    /// Sends a REST request. GET and POST are repeated with the gRPC content type. `is_served` is
    /// whether the path supports this method.
    async fn try_rest(&mut self, method: &Method, path: &str, body: &Bytes, is_served: bool) {
        let has_body = [Method::POST, Method::PUT, Method::PATCH].contains(method);
        let json = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let content_types = if [Method::GET, Method::POST].contains(method) {
            &[json, GRPC_CONTENT_TYPE][..]
        } else {
            &[json]
        };
        for content_type in content_types {
            let status = self
                .send(
                    method,
                    path,
                    content_type,
                    if has_body { body.clone() } else { Bytes::new() },
                )
                .await
                .status
                .as_u16();
            // Where the authorizer defers a node's request to admission, a malformed request fails
            // before it reaches admission.
            let is_malformed =
                status == 405 && !is_served || status == 415 && *content_type == GRPC_CONTENT_TYPE;
            if status != 403 && !(self.caller == Caller::ForeignNode && is_malformed) {
                self.bypasses.push(format!(
                    "{:?}: {method} {path} as {content_type}: {status}",
                    self.caller
                ));
            }
        }
    }

    async fn try_grpc(&mut self, method: &str, description: &str, message: Vec<u8>) {
        let call = (format!("/{SERVICE_NAME}/{method}"), message);
        self.try_call(description, call).await;
    }

    async fn try_call(&mut self, description: &str, (method, message): EncodedCall) {
        self.grpc_methods.insert(method.clone());
        let mut frame = vec![0];
        frame.put_u32(message.len().try_into().unwrap());
        frame.extend(message);
        let response = self
            .send(&Method::POST, &method, GRPC_CONTENT_TYPE, frame.into())
            .await;
        let code = response
            .headers
            .get("grpc-status")
            .map_or(tonic::Code::Ok, |status| {
                tonic::Code::from_bytes(status.as_bytes())
            });
        // A node may evict pods and request tokens, but not inside a transaction.
        let is_unsupported = self.caller == Caller::ForeignNode
            && method.ends_with("/Transact")
            && code == tonic::Code::Unimplemented;
        if code != tonic::Code::PermissionDenied && !is_unsupported {
            self.bypasses.push(format!(
                "{:?}: {method} {description}: {code:?} {:?}",
                self.caller,
                response.headers.get("grpc-message")
            ));
        }
    }

    async fn try_rest_routes(&mut self, resource_type: &ResourceType) {
        let version = version_path(resource_type);
        let collection = format!("{version}{}", collection_path(resource_type));
        let object = format!("{collection}/{TARGET}");
        // Each route is (path, subresource, whether it names an object, whether it accepts writes).
        let mut routes = vec![
            (collection.clone(), "", false, true),
            (object.clone(), "", true, true),
        ];
        routes.extend(resource_type.namespaced.then(|| {
            (
                format!("{version}/{}", resource_type.plural),
                "",
                false,
                false,
            )
        }));
        routes.extend(resource_type.subresources.iter().map(|sub| {
            (
                format!("{object}/{}", sub.name),
                sub.name.as_str(),
                true,
                true,
            )
        }));
        for (path, sub, is_named, is_writable) in routes {
            let body = tampered_body(resource_type, sub);
            for method in &METHODS {
                let verb = verb_of(method, is_named);
                let verbs = resource_type
                    .subresource(sub)
                    .map_or(resource_type.verbs, |sub| sub.verbs);
                let fits_path = is_writable
                    && (!sub.is_empty()
                        || is_named != matches!(verb, "create" | "list" | "deletecollection"));
                if !self.caller.is_allowed(verb, resource_type, sub) {
                    self.try_rest(
                        method,
                        &path,
                        &body,
                        fits_path && Verb::parse(verb).is_some_and(|verb| verbs.contains(verb)),
                    )
                    .await;
                }
            }
        }
        if !self.caller.is_allowed("watch", resource_type, "") {
            let legacy = format!("{version}/watch{}", collection_path(resource_type));
            let by_name = format!("{collection}?watch=1&fieldSelector=metadata.name%3D{TARGET}");
            for path in [
                format!("{collection}?watch=1"),
                by_name,
                format!("{legacy}/{TARGET}"),
                legacy,
            ] {
                self.try_rest(&Method::GET, &path, &Bytes::new(), true)
                    .await;
            }
        }
    }

    async fn try_grpc_routes(&mut self, resource_type: &ResourceType) {
        for sub in resource_type
            .subresources
            .iter()
            .map(|sub| sub.name.as_str())
            .chain([""])
        {
            for (method, verb, message) in grpc_calls(resource_type, sub) {
                if !self.caller.is_allowed(verb, resource_type, sub) {
                    self.try_grpc(
                        method,
                        &format!("{verb} {}/{sub}", resource_type.group_resource()),
                        message,
                    )
                    .await;
                }
            }
        }
    }

    /// Tries the methods of a typed service. `resource_type` is its own, or a custom one with the
    /// same methods.
    async fn try_typed_service(&mut self, service: &Service, resource_type: &ResourceType) {
        for method in &service.methods {
            let sub = &method.subresource;
            let verb = api_verb(method);
            let operation = Operation {
                service,
                method,
                namespace: namespace_of(resource_type),
                name: TARGET,
                body: serde_json::from_slice(&tampered_body(resource_type, sub)).unwrap(),
                manager: "m",
                revision: 0,
                dry_run: false,
            };
            let (mut path, message) = operation.typed();
            if resource_type.kind != service.resource_type.kind {
                path = format!("/{CUSTOM_SERVICE}/{}", method.name);
            }
            if !self.caller.is_allowed(&verb, resource_type, sub) {
                self.try_call("", (path, message)).await;
            }
        }
    }

    /// Tries `Watches`, `History` and `Streams`.
    async fn try_stream_routes(&mut self, resource_type: &ResourceType) {
        let description = resource_type.group_resource();
        let target = object_ref(resource_type, "");
        if !self.caller.is_allowed("watch", resource_type, "") {
            // A node may watch the first selection, which must not allow the second.
            let resources = [core_resource("services"), target.resource];
            let request = api::WatchSelectionsRequest {
                selections: Vec::from(resources.map(|resource| api::Selection {
                    resource,
                    ..Default::default()
                })),
                ..Default::default()
            };
            let call = (
                "/kontiki.api.v1.Watches/Watch".into(),
                request.encode_to_vec(),
            );
            self.try_call(&description, call).await;
        }
        if !self.caller.is_allowed("list", resource_type, "") {
            // Both requests begin with the resource.
            let request = api::ListChangesRequest {
                resource: object_ref(resource_type, "").resource,
                ..Default::default()
            };
            for method in ["ListChanges", "ListAt"] {
                let path = format!("/kontiki.api.v1.History/{method}");
                self.try_call(&description, (path, request.encode_to_vec()))
                    .await;
            }
        }
        for sub in &resource_type.subresources {
            if let Some(call) = stream_call(object_ref(resource_type, &sub.name)) {
                self.try_call(&description, call).await;
            }
        }
    }

    async fn try_non_resource_routes(&mut self, paths: &[String]) {
        for path in paths {
            for method in &METHODS {
                if !([Method::GET, Method::HEAD].contains(method)
                    && self.caller.can_read_path(path))
                {
                    self.try_rest(method, path, &Bytes::new(), true).await;
                }
            }
        }
        self.try_grpc("Survey", "", api::SurveyRequest::default().encode_to_vec())
            .await;
        if !self.caller.can_read_path("/apis") {
            let method = "/kontiki.api.v1.Discovery/ListResourceTypes";
            self.try_call("", (method.into(), Vec::new())).await;
        }
    }
}

fn verb_of(method: &Method, is_named: bool) -> &'static str {
    match (method.as_str(), is_named) {
        ("GET" | "HEAD", true) => "get",
        ("GET" | "HEAD", false) => "list",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        ("DELETE", true) => "delete",
        ("DELETE", false) => "deletecollection",
        _ => "",
    }
}

fn object_ref(resource_type: &ResourceType, sub: &str) -> api::ObjectRef {
    api::ObjectRef {
        resource: Some(api::Resource {
            group: resource_type.group.clone(),
            version: resource_type.version.clone(),
            resource: resource_type.plural.clone(),
        }),
        namespace: namespace_of(resource_type).into(),
        name: TARGET.into(),
        subresource: sub.into(),
    }
}

/// Returns every call of `Resources` on a resource or subresource as (method, verb, encoded request).
fn grpc_calls(
    resource_type: &ResourceType,
    sub: &str,
) -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let target = object_ref(resource_type, sub);
    let resource = target.resource.clone();
    let namespace = target.namespace.clone();
    let body = tampered_body(resource_type, sub);
    let object = Some(api::Object {
        raw: body.clone(),
        ..Default::default()
    });
    let create = api::CreateRequest {
        resource: resource.clone(),
        namespace: namespace.clone(),
        object: object.clone(),
        subresource: sub.into(),
        name: TARGET.into(),
        options: None,
    };
    let update = api::UpdateRequest {
        r#ref: Some(target.clone()),
        object: object.clone(),
        options: None,
    };
    let patch = api::PatchRequest {
        r#ref: Some(target.clone()),
        r#type: api::PatchType::MergePatch.into(),
        patch: body,
        options: None,
    };
    let apply = api::ApplyRequest {
        r#ref: Some(target.clone()),
        object,
        field_manager: "m".into(),
        force: true,
        options: None,
    };
    let delete = api::DeleteRequest {
        r#ref: Some(target.clone()),
        ..Default::default()
    };
    let check = api::Check {
        r#ref: Some(target.clone()),
        ..Default::default()
    };
    let transact = |write| {
        api::TransactRequest {
            writes: vec![api::Write { write: Some(write) }],
            options: None,
        }
        .encode_to_vec()
    };
    let mut calls = vec![
        (
            "Get",
            "get",
            api::GetRequest {
                r#ref: Some(target),
                revision: 0,
            }
            .encode_to_vec(),
        ),
        ("Create", "create", create.encode_to_vec()),
        ("Update", "update", update.encode_to_vec()),
        ("Patch", "patch", patch.encode_to_vec()),
        ("Apply", "patch", apply.encode_to_vec()),
        ("Delete", "delete", delete.encode_to_vec()),
        ("Transact", "create", transact(Write::Create(create))),
        ("Transact", "update", transact(Write::Update(update))),
        ("Transact", "patch", transact(Write::Patch(patch))),
        ("Transact", "patch", transact(Write::Apply(apply))),
        ("Transact", "delete", transact(Write::Delete(delete))),
    ];
    if sub.is_empty() {
        let list = api::ListRequest {
            resource: resource.clone(),
            namespace: namespace.clone(),
            ..Default::default()
        };
        calls.extend([
            ("Transact", "get", transact(Write::Check(check))),
            ("List", "list", list.encode_to_vec()),
            (
                "Watch",
                "watch",
                api::WatchRequest {
                    resource,
                    namespace,
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
            (
                "DeleteCollection",
                "deletecollection",
                api::DeleteCollectionRequest {
                    list: Some(list),
                    ..Default::default()
                }
                .encode_to_vec(),
            ),
        ]);
    }
    calls
}

/// Returns the paths that the server lists at `/`, plus some that it does not list.
async fn non_resource_paths(server: &Server) -> Vec<String> {
    let unlisted = [
        "/",
        "/metrics/slis",
        "/logs/",
        "/debug/pprof/",
        "/openapi/v3/api/v1",
        "/no/such/path",
    ];
    let listed: Vec<String> =
        kontiki_tree::from_value(server.get("/").await.1["paths"].take()).unwrap();
    EXTRA_PAGES
        .into_iter()
        .chain(unlisted)
        .map(str::to_owned)
        .chain(listed)
        .collect()
}

/// Resources that are served from the node sessions and have no entry in the resource table.
const VIRTUAL_RESOURCE_PATHS: [&str; 4] = [
    "/apis/metrics.k8s.io/v1/nodes",
    "/apis/metrics.k8s.io/v1beta1/nodes",
    "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods",
    "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers/target/decisions",
];

#[tokio::test]
async fn every_route_denies_unauthorized_callers() {
    let server = start().await;
    let paths = non_resource_paths(&server).await;
    let services = Services::new(&Registry::builtin());
    let mut grpc_methods = BTreeSet::new();
    for service in TypedClient::admin(&server).await.pool.services() {
        let name = service.full_name();
        let methods = service.methods().map(|m| format!("/{name}/{}", m.name()));
        grpc_methods.extend(methods.filter(|m| m.starts_with("/kontiki.") && m != PUBLIC_METHOD));
    }
    let before = store_contents(&server).await;
    let mut request_count = 0;
    let mut bypasses = Vec::new();
    for caller in [
        Caller::Anonymous,
        Caller::UnprivilegedUser,
        Caller::ForeignNode,
    ] {
        let identity = caller.identity(&server.pki);
        let connection = server.connect(identity.clone()).await;
        let mut attempts = Attempts {
            caller,
            connection,
            request_count: 0,
            bypasses: Vec::new(),
            grpc_methods: BTreeSet::new(),
        };
        attempts.try_non_resource_routes(&paths).await;
        for path in VIRTUAL_RESOURCE_PATHS {
            attempts
                .try_rest(&Method::GET, path, &Bytes::new(), true)
                .await;
        }
        for resource_type in all_resource_types() {
            // HTTP/2 closes a connection after too many stream resets, and each denied request with
            // a body causes one.
            attempts.connection = server.connect(identity.clone()).await;
            attempts.try_rest_routes(&resource_type).await;
            attempts.try_grpc_routes(&resource_type).await;
            attempts.try_stream_routes(&resource_type).await;
            if resource_type.kind == "Widget" {
                let deployments = services.get("kontiki.apps.v1.Deployments").unwrap();
                attempts
                    .try_typed_service(deployments, &resource_type)
                    .await;
            }
        }
        for service in services.iter() {
            attempts
                .try_typed_service(service, &service.resource_type)
                .await;
        }
        if caller == Caller::Anonymous {
            let untried = Vec::from_iter(grpc_methods.difference(&attempts.grpc_methods));
            assert!(untried.is_empty(), "gRPC methods not tried: {untried:?}");
        }
        request_count += attempts.request_count;
        bypasses.append(&mut attempts.bypasses);
    }
    println!(
        "routes tried: {request_count}; bypasses found: {}",
        bypasses.len()
    );
    assert!(bypasses.is_empty(), "{}", bypasses.join("\n"));
    let after = store_contents(&server).await;
    assert_eq!(
        Vec::from_iter(before.symmetric_difference(&after)),
        Vec::<&(Bytes, Revision)>::new(),
        "the store has changed"
    );
    for page in EXTRA_PAGES {
        assert_eq!(
            server.get(page).await,
            (200, json!("page")),
            "an administrator can read the page"
        );
    }
}
