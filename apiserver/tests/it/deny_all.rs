//! Admission coverage: every write route of the resource table, over REST and gRPC, is tried
//! against a webhook and a policy that deny everything.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use http::Method;
use kontiki_base::kv::PutReq;
use kontiki_mvcc::Command;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::write::Write;
use kontiki_proto::api::{self};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::{ResourceType, Subresource, Verb};
use kontiki_tree::{Value, json};
use kontiki_typed::service::{self, Services};
use kontiki_wait::eventually;
use prost::Message as _;
use tonic::transport::Channel;

use crate::common::Server;
use crate::grpc_operation::{self, Operation, api_verb, stream_call};
use crate::helpers::core_resource;
use crate::mock_server::MockServer;

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
/// The denial message of the webhook and the policy.
const DENIED_MESSAGE: &str = "everything is denied";
/// Placeholder error for a route that one of the front ends does not serve.
const UNSERVED_MESSAGE: &str = "not served this way";
/// The name of the pre-existing object of each resource.
const EXISTING: &str = "existing";
/// API groups that are exempt from admission: its own configuration, and the review APIs.
const EXEMPT_GROUPS: [&str; 3] = [
    "admissionregistration.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
];

/// A write route: a verb on a resource or subresource.
struct Route {
    resource_type: Arc<ResourceType>,
    subresource: Option<Subresource>,
    verb: Verb,
}

impl Route {
    fn all() -> Vec<Self> {
        let is_write = |verb: &Verb| !matches!(verb, Verb::Get | Verb::List | Verb::Watch);
        let mut routes = Vec::new();
        for resource_type in Registry::builtin()
            .resource_types()
            .filter(|resource_type| !EXEMPT_GROUPS.contains(&resource_type.group.as_str()))
        {
            routes.extend(
                resource_type
                    .verbs
                    .iter()
                    .filter(is_write)
                    .map(|verb| Self {
                        resource_type: resource_type.clone(),
                        subresource: None,
                        verb,
                    }),
            );
            for sub in &resource_type.subresources {
                // Connect subresources go through admission for GET as well.
                let verbs = sub
                    .verbs
                    .iter()
                    .filter(|verb| is_write(verb) || sub.gvk.kind.ends_with("Options"));
                routes.extend(verbs.map(|verb| Self {
                    resource_type: resource_type.clone(),
                    subresource: Some(sub.clone()),
                    verb,
                }));
            }
        }
        routes
    }

    fn subresource_name(&self) -> &str {
        self.subresource.as_ref().map_or("", |sub| &sub.name)
    }

    fn namespace(&self) -> &str {
        if self.resource_type.namespaced {
            "default"
        } else {
            ""
        }
    }

    fn describe(&self) -> String {
        format!(
            "{} {}/{}",
            self.verb.as_str(),
            self.resource_type.group_resource(),
            self.subresource_name()
        )
    }

    fn creates_object(&self) -> bool {
        self.verb == Verb::Create && self.subresource.is_none() && self.resource_type.is_stored()
    }

    /// Returns the smallest body that decodes. `revision` is the resourceVersion of the existing
    /// object.
    fn body(&self, revision: &str) -> Value {
        let gvk = self
            .subresource
            .as_ref()
            .map_or_else(|| self.resource_type.gvk(), |sub| sub.gvk.clone());
        let name = if self.creates_object() {
            "new"
        } else {
            EXISTING
        };
        let mut body =
            json!({"apiVersion": gvk.api_version(), "kind": gvk.kind, "metadata": {"name": name}});
        if self.verb == Verb::Update {
            body["metadata"]["resourceVersion"] = json!(revision);
        }
        if gvk.kind == "Binding" {
            body["target"] = json!({"kind": "Node", "name": EXISTING});
        }
        body
    }

    fn collection_url(&self) -> String {
        let root = if self.resource_type.group.is_empty() {
            "api"
        } else {
            "apis"
        };
        let namespace = if self.resource_type.namespaced {
            "/namespaces/default"
        } else {
            ""
        };
        format!(
            "/{root}/{}{namespace}/{}",
            self.resource_type.api_version(),
            self.resource_type.plural
        )
    }

    /// Sends each REST request for this route. Returns a description of each request, and its error
    /// message unless it succeeded.
    async fn send_over_rest(&self, server: &Server, body: &Value) -> Vec<(String, Option<String>)> {
        let url = match (self.verb, &self.subresource) {
            (Verb::Create, None) => self.collection_url(),
            (Verb::DeleteCollection, _) => format!(
                "{}?fieldSelector=metadata.name%3D{EXISTING}",
                self.collection_url()
            ),
            (_, None) => format!("{}/{EXISTING}", self.collection_url()),
            (_, Some(sub)) => format!("{}/{EXISTING}/{}", self.collection_url(), sub.name),
        };
        let json = "application/json";
        let requests = match self.verb {
            Verb::Create => vec![(Method::POST, json, body.to_string())],
            Verb::Update => vec![(Method::PUT, json, body.to_string())],
            Verb::Patch => vec![
                (
                    Method::PATCH,
                    "application/json-patch+json",
                    "[]".to_owned(),
                ),
                (
                    Method::PATCH,
                    "application/merge-patch+json",
                    "{}".to_owned(),
                ),
                (
                    Method::PATCH,
                    "application/strategic-merge-patch+json",
                    "{}".to_owned(),
                ),
                (
                    Method::PATCH,
                    "application/apply-patch+yaml",
                    body.to_string(),
                ),
            ],
            Verb::Delete | Verb::DeleteCollection => vec![(Method::DELETE, json, String::new())],
            Verb::Get | Verb::List | Verb::Watch => vec![(Method::GET, json, String::new())],
        };
        let mut outcomes = Vec::new();
        for (method, content_type, body) in requests {
            let url = if method == Method::PATCH {
                format!("{url}?fieldManager=kubelet")
            } else {
                url.clone()
            };
            let (code, _, response) = server
                .send(method, &url, &[("content-type", content_type)], body)
                .await;
            let error = match code {
                ..400 => None,
                501 => Some(UNSERVED_MESSAGE.to_owned()),
                _ => Some(format!("{code} {}", String::from_utf8_lossy(&response))),
            };
            outcomes.push((format!("REST {} as {content_type}", self.describe()), error));
        }
        outcomes
    }

    /// Like [`Self::send_over_rest`], but over gRPC, both as a single call and inside `Transact`.
    async fn send_over_grpc(
        &self,
        client: &mut ResourcesClient<Channel>,
        body: &Value,
    ) -> Vec<(String, Option<String>)> {
        let resource = Some(api::Resource {
            group: self.resource_type.group.clone(),
            version: self.resource_type.version.clone(),
            resource: self.resource_type.plural.clone(),
        });
        let namespace = self.namespace().to_owned();
        let subresource = self.subresource_name().to_owned();
        let name = EXISTING.to_owned();
        let r#ref = Some(api::ObjectRef {
            resource: resource.clone(),
            namespace: namespace.clone(),
            name: name.clone(),
            subresource: subresource.clone(),
        });
        let object = Some(api::Object {
            raw: body.to_string().into(),
            ..Default::default()
        });
        let mut results = Vec::new();
        let write = match self.verb {
            Verb::Create => {
                let request = api::CreateRequest {
                    resource,
                    namespace,
                    object,
                    options: None,
                    subresource,
                    name,
                };
                results.push(("Create", client.create(request.clone()).await.err()));
                Some(Write::Create(request))
            }
            Verb::Update => {
                let request = api::UpdateRequest {
                    r#ref,
                    object,
                    options: None,
                };
                results.push(("Update", client.update(request.clone()).await.err()));
                Some(Write::Update(request))
            }
            Verb::Patch => {
                let apply = api::ApplyRequest {
                    r#ref: r#ref.clone(),
                    object,
                    field_manager: "kubelet".into(),
                    ..Default::default()
                };
                results.push(("Apply", client.apply(apply).await.err()));
                let request = api::PatchRequest {
                    r#ref,
                    r#type: api::PatchType::MergePatch.into(),
                    patch: "{}".into(),
                    options: None,
                };
                results.push(("Patch", client.patch(request.clone()).await.err()));
                Some(Write::Patch(request))
            }
            Verb::Delete => {
                let request = api::DeleteRequest {
                    r#ref,
                    ..Default::default()
                };
                results.push(("Delete", client.delete(request.clone()).await.err()));
                Some(Write::Delete(request))
            }
            Verb::DeleteCollection => {
                let list = api::ListRequest {
                    resource,
                    namespace,
                    field_selector: format!("metadata.name={name}"),
                    ..Default::default()
                };
                let request = api::DeleteCollectionRequest {
                    list: Some(list),
                    ..Default::default()
                };
                results.push((
                    "DeleteCollection",
                    client.delete_collection(request).await.err(),
                ));
                None
            }
            Verb::Get | Verb::List | Verb::Watch => None,
        };
        if write.is_some() {
            let request = api::TransactRequest {
                writes: vec![api::Write { write }],
                options: None,
            };
            results.push(("Transact", client.transact(request).await.err()));
        }
        let message = |status: tonic::Status| {
            if status.code() == tonic::Code::Unimplemented {
                UNSERVED_MESSAGE
            } else {
                status.message()
            }
            .to_owned()
        };
        results
            .into_iter()
            .map(|(method, error)| {
                (
                    format!("gRPC {method} {}", self.describe()),
                    error.map(message),
                )
            })
            .collect()
    }

    /// Like [`Self::send_over_rest`], but over the resource's typed service, or over `Streams`.
    async fn send_over_typed_grpc(
        &self,
        channel: &Channel,
        services: &Services,
        body: &Value,
    ) -> Vec<(String, Option<String>)> {
        let is_own = |s: &&Arc<service::Service>| s.resource_type.gvk() == self.resource_type.gvk();
        let service = services.iter().find(is_own).unwrap();
        let methods = service.methods.iter().filter(|method| {
            let verb = api_verb(method);
            verb == self.verb.as_str() && method.subresource == self.subresource_name()
        });
        let to_call = |method: &service::Method| {
            let is_patch = method.verb == service::Verb::Patch;
            let operation = Operation {
                service,
                method,
                namespace: self.namespace(),
                name: body["metadata"]["name"].as_str().unwrap(),
                body: if is_patch { json!({}) } else { body.clone() },
                manager: "kubelet",
                revision: 0,
                dry_run: false,
            };
            operation.typed()
        };
        let stream = stream_call(api::ObjectRef {
            resource: core_resource(&self.resource_type.plural),
            namespace: self.namespace().into(),
            name: EXISTING.into(),
            subresource: self.subresource_name().into(),
        });
        let calls: Vec<_> = methods.map(to_call).chain(stream).collect();
        assert!(!calls.is_empty(), "no method for {}", self.describe());
        let mut outcomes = Vec::new();
        for call in calls {
            let method = call.0.clone();
            let error = match grpc_operation::send(channel, call).await {
                Err(status) => Some(status.message().to_owned()),
                // A proxied request's refusal is an HTTP response.
                Ok(messages) if method.ends_with("/Proxy") => proxy_error(messages).await,
                Ok(_) => None,
            };
            outcomes.push((format!("gRPC {method}"), error));
        }
        outcomes
    }
}

async fn proxy_error(messages: tonic::Streaming<Bytes>) -> Option<String> {
    let decode = |message| api::ProxyResponse::decode(message).unwrap();
    let parts: Vec<_> = messages.map_ok(decode).try_collect().await.unwrap();
    let body = parts.iter().flat_map(|part| part.data.clone()).collect();
    (parts[0].status >= 400).then(|| String::from_utf8(body).unwrap())
}

/// Writes one object of every resource directly to the store, so the objects need not be valid.
/// Their creation time is in the future so that none expires.
fn store_existing_objects(server: &Server) {
    for resource_type in Registry::builtin().storage_types().filter(|resource_type| {
        resource_type.storage_gvk == resource_type.gvk()
            && !EXEMPT_GROUPS.contains(&resource_type.group.as_str())
    }) {
        let namespace = if resource_type.namespaced {
            "default"
        } else {
            ""
        };
        let mut metadata =
            json!({"name": EXISTING, "uid": "uid", "creationTimestamp": "2126-01-01T00:00:00Z"});
        if resource_type.namespaced {
            metadata["namespace"] = json!(namespace);
        }
        let object = json!({
            "kind": resource_type.kind,
            "apiVersion": resource_type.api_version(),
            "metadata": metadata,
        });
        let put = PutReq {
            key: resource_type.storage_key(namespace, EXISTING).into(),
            value: object.to_string().into(),
            ..PutReq::default()
        };
        server.kv.apply(&Command::Put(put)).unwrap().reply.unwrap();
    }
}

async fn start() -> Server {
    let server = Server::start().await;
    server
        .must_create(
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    store_existing_objects(&server);
    server
}

/// Waits until admission denies requests, then tries every route as an administrator.
async fn try_all_routes(server: &Server) -> Vec<(String, Option<String>)> {
    let probe = json!({"metadata": {"name": "probe"}});
    eventually("admission denies requests", async || {
        server
            .post("/api/v1/namespaces/default/configmaps?dryRun=All", &probe)
            .await
            .0
            >= 400
    })
    .await;
    let channel = server.grpc_channel(server.admin_identity()).await;
    let mut client = ResourcesClient::new(channel.clone());
    let services = Services::new(&Registry::builtin());
    let mut outcomes = Vec::new();
    for route in Route::all() {
        let (_, existing) = server
            .get(&format!("{}/{EXISTING}", route.collection_url()))
            .await;
        let body = route.body(
            existing["metadata"]["resourceVersion"]
                .as_str()
                .unwrap_or_default(),
        );
        outcomes.extend(route.send_over_rest(server, &body).await);
        outcomes.extend(route.send_over_grpc(&mut client, &body).await);
        outcomes.extend(route.send_over_typed_grpc(&channel, &services, &body).await);
    }
    outcomes
}

fn match_all_rules() -> Value {
    json!([{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}])
}

/// A mutating webhook runs before validation, so every request must reach it, however incomplete
/// its object is.
#[tokio::test]
async fn every_write_route_calls_the_webhooks() {
    let server = start().await;
    let webhook = MockServer::start_webhook(
        |_| json!({"allowed": false, "status": {"message": DENIED_MESSAGE}}),
    )
    .await;
    let webhook_spec = json!({
        "name": "deny.test.io",
        "clientConfig": webhook.client_config("/"),
        "rules": match_all_rules(),
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    });
    server
        .must_create(
            &format!("{ADMISSION}/mutatingwebhookconfigurations"),
            json!({"metadata": {"name": "deny"}, "webhooks": [webhook_spec]}),
        )
        .await;
    let outcomes = try_all_routes(&server).await;
    let denied = outcomes
        .iter()
        .filter(|(_, error)| {
            error
                .as_ref()
                .is_some_and(|error| error.contains(DENIED_MESSAGE))
        })
        .count();
    println!(
        "{} requests, {denied} denied by the webhook, the others not served",
        outcomes.len()
    );
    let not_denied: Vec<_> = outcomes
        .iter()
        .filter(|(_, error)| {
            !error
                .as_ref()
                .is_some_and(|error| error.contains(DENIED_MESSAGE) || error == UNSERVED_MESSAGE)
        })
        .collect();
    assert!(
        not_denied.is_empty(),
        "not denied by the webhook: {not_denied:#?}"
    );
    assert!(denied > 1_000, "{denied}");
}

/// A validating policy runs after validation, which rejects some of the incomplete objects first.
#[tokio::test]
async fn no_write_route_passes_a_policy_that_denies_everything() {
    let server = start().await;
    let spec = json!({
        "matchConstraints": { "resourceRules": match_all_rules() },
        "validations": [{ "expression": "false", "message": DENIED_MESSAGE }],
    });
    server
        .must_create(
            &format!("{ADMISSION}/validatingadmissionpolicies"),
            json!({"metadata": {"name": "deny"}, "spec": spec}),
        )
        .await;
    let spec = json!({"policyName": "deny", "validationActions": ["Deny"]});
    server
        .must_create(
            &format!("{ADMISSION}/validatingadmissionpolicybindings"),
            json!({"metadata": {"name": "deny"}, "spec": spec}),
        )
        .await;
    let outcomes = try_all_routes(&server).await;
    let admitted: Vec<_> = outcomes
        .iter()
        .filter(|(_, error)| error.is_none())
        .map(|(route, _)| route)
        .collect();
    assert!(admitted.is_empty(), "not denied: {admitted:#?}");
    let denied: Vec<_> = outcomes
        .iter()
        .filter(|(_, error)| {
            error
                .as_ref()
                .is_some_and(|error| error.contains(DENIED_MESSAGE))
        })
        .collect();
    println!(
        "{} requests, {} denied by the policy, the others invalid or not served",
        outcomes.len(),
        denied.len()
    );
    for route in [
        "REST create bindings/",
        "gRPC Create create serviceaccounts/token",
        "REST update namespaces/finalize",
        "gRPC /kontiki.core.v1.ConfigMaps/Apply",
        "gRPC /kontiki.api.v1.Streams/Exec",
        "gRPC /kontiki.api.v1.Streams/Proxy",
    ] {
        assert!(
            denied
                .iter()
                .any(|(description, _)| description.starts_with(route)),
            "{route}"
        );
    }
}
