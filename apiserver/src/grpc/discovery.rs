//! The `kontiki.api.v1.Discovery` service. It converts the REST discovery documents, so both list
//! the same resources and need the same permissions.

use std::collections::BTreeMap;

use http::{HeaderValue, Method, header};
use kontiki_base::object::Gvk;
use kontiki_proto::api;
use kontiki_proto::api::discovery_server::Discovery;
use kontiki_registry::discovery::AGGREGATED_CONTENT_TYPE;
use kontiki_registry::json::{list_at, str_at};
use kontiki_tree::Value;
use tonic::Request;

use super::context::{CallContext, TonicResult};
use super::rest_bridge::build_request;
use super::state::GrpcApi;
use crate::error::Result;

#[tonic::async_trait]
impl Discovery for GrpcApi {
    async fn list_resource_types(
        &self,
        request: Request<api::ListResourceTypesRequest>,
    ) -> TonicResult<api::ListResourceTypesResponse> {
        let (mut context, _) = CallContext::split(request);
        let result = self.resource_types(&mut context).await;
        context.respond(result)
    }

    async fn get_version(
        &self,
        request: Request<api::GetVersionRequest>,
    ) -> TonicResult<api::GetVersionResponse> {
        let (mut context, _) = CallContext::split(request);
        let version = self.document(&mut context, "/version").await;
        context.respond(version.map(|version| api::GetVersionResponse {
            major: text(&version, "major"),
            minor: text(&version, "minor"),
            git_version: text(&version, "gitVersion"),
            platform: text(&version, "platform"),
        }))
    }
}

impl GrpcApi {
    async fn document(&self, context: &mut CallContext, path: &str) -> Result<Value> {
        let mut request = build_request(Method::GET, path, &[])?;
        let accept = HeaderValue::from_static(AGGREGATED_CONTENT_TYPE);
        request.headers_mut().insert(header::ACCEPT, accept);
        self.bridge.json(context, request).await
    }

    async fn resource_types(
        &self,
        context: &mut CallContext,
    ) -> Result<api::ListResourceTypesResponse> {
        let core = self.document(context, "/api").await?;
        let others = self.document(context, "/apis").await?;
        let mut services = BTreeMap::new();
        for service in self.storage.kinds().typed_services().iter() {
            let served = &service.resource_type;
            services.insert(
                (served.api_version(), served.plural.clone()),
                service.full_name(),
            );
        }
        let mut response = api::ListResourceTypesResponse::default();
        for group in [&core, &others]
            .into_iter()
            .flat_map(|list| list_at(list, &["items"]))
        {
            for version in list_at(group, &["versions"]) {
                let group_version = Gvk {
                    group: text(&group["metadata"], "name"),
                    version: text(version, "version"),
                    kind: String::new(),
                };
                if version["freshness"] == "Stale" {
                    response.unavailable.push(group_version.api_version());
                }
                for resource in list_at(version, &["resources"]) {
                    let key = (group_version.api_version(), text(resource, "resource"));
                    let service = services.remove(&key).unwrap_or_default();
                    response
                        .types
                        .push(to_resource_type(&group_version, resource, service));
                }
            }
        }
        Ok(response)
    }
}

fn text(object: &Value, key: &str) -> String {
    str_at(object, &[key]).to_owned()
}

fn texts(object: &Value, key: &str) -> Vec<String> {
    let list = list_at(object, &[key]).iter().filter_map(Value::as_str);
    list.map(str::to_owned).collect()
}

fn to_resource_type(group_version: &Gvk, resource: &Value, service: String) -> api::ResourceType {
    api::ResourceType {
        resource: Some(api::Resource {
            group: group_version.group.clone(),
            version: group_version.version.clone(),
            resource: text(resource, "resource"),
        }),
        kind: text(&resource["responseKind"], "kind"),
        namespaced: resource["scope"] == "Namespaced",
        verbs: texts(resource, "verbs"),
        subresources: list_at(resource, &["subresources"])
            .iter()
            .map(to_subresource)
            .collect(),
        singular: text(resource, "singularResource"),
        short_names: texts(resource, "shortNames"),
        categories: texts(resource, "categories"),
        service,
    }
}

fn to_subresource(subresource: &Value) -> api::Subresource {
    let kind = &subresource["responseKind"];
    let kind = Gvk {
        group: text(kind, "group"),
        version: text(kind, "version"),
        kind: text(kind, "kind"),
    };
    api::Subresource {
        name: text(subresource, "subresource"),
        api_version: kind.api_version(),
        kind: kind.kind,
        verbs: texts(subresource, "verbs"),
    }
}
