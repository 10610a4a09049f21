//! Deletes the objects that aggregated APIs have in a terminating namespace, as Kubernetes' namespace
//! controller does. The built-in one sees only the objects in the store.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::Body;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use kontiki_base::{Code, limits};
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::aggregator::{AggregatedApi, Aggregator};
use super::proxy::set_identity_headers;
use crate::error::Result;
use crate::request::user::server_user;

/// The time for all APIs. The namespace controller's next attempt continues the work.
const DELETION_TIMEOUT: Duration = Duration::from_secs(20);
const PAGE_OBJECTS: usize = 100;
const ACCEPTED: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');

fn has_verb(resource: &Value, verb: &str) -> bool {
    list_at(resource, &["verbs"]).iter().any(|v| *v == verb)
}

fn is_deletable(resource: &Value) -> bool {
    resource["namespaced"] == true
        && !str_at(resource, &["name"]).contains('/')
        && has_verb(resource, "delete")
}

fn join(path: &str, segment: &str) -> String {
    format!("{path}/{}", utf8_percent_encode(segment, ESCAPED_IN_PATH))
}

/// The namespace controller shows an error with this code in the namespace's conditions.
fn failure(message: String) -> Status {
    Status::new(Code::Internal, message)
}

impl Aggregator {
    /// Succeeds only if no API of these APIServices has an object left in the namespace.
    pub(crate) async fn empty_namespace(
        &self,
        api_services: &[Value],
        namespace: &str,
    ) -> Result<()> {
        // A sandbox has no extension API servers.
        if self.egress.is_sandbox {
            return Ok(());
        }
        tokio::select! {
            biased;
            outcome = self.delete_in_all_apis(api_services, namespace) => outcome,
            () = self.env.sleep(DELETION_TIMEOUT) => {
                Err(failure("the aggregated APIs have not deleted their objects in time".into()))
            }
        }
    }

    /// One API's failure does not keep the others from deleting their objects.
    async fn delete_in_all_apis(&self, api_services: &[Value], namespace: &str) -> Result<()> {
        let apis = self.apis.snapshot();
        let mut outcome = Ok(());
        // The versions of a group serve the same objects.
        let mut visited = BTreeSet::new();
        for api_service in api_services {
            let name = str_at(api_service, &["metadata", "name"]);
            let [group, version] = ["group", "version"].map(|f| str_at(api_service, &["spec", f]));
            if !api_service["spec"]["service"].is_object()
                || self.storage.registry().has_version(group, version)
            {
                continue;
            }
            // An API that is down blocks nothing if it is known to store nothing, as with metrics.
            let is_usable = |api: &&AggregatedApi| {
                let resources = &api.discovery.resources;
                api.discovery.is_available
                    || !resources.is_empty() && !resources.iter().any(is_deletable)
            };
            let Some(api) = apis.iter().find(|api| api.name == name).filter(is_usable) else {
                outcome = Err(failure(format!(
                    "the aggregated API {name} is unavailable, and may have objects in the \
                     namespace: repair or delete its APIService"
                )));
                continue;
            };
            let namespace = join(&format!("/apis/{group}/{version}/namespaces"), namespace);
            for resource in &api.discovery.resources {
                let plural = str_at(resource, &["name"]);
                if is_deletable(resource) && visited.insert((group, plural)) {
                    let path = join(&namespace, plural);
                    outcome = outcome.and(self.delete_all(api, resource, &path).await);
                }
            }
        }
        outcome
    }

    async fn delete_all(&self, api: &AggregatedApi, resource: &Value, path: &str) -> Result<()> {
        let is_deleted = has_verb(resource, "deletecollection")
            && self.send(api, Method::DELETE, path).await?.is_some();
        if !has_verb(resource, "list") {
            return Ok(());
        }
        let first_page = format!("{path}?limit={PAGE_OBJECTS}");
        let mut previous = Vec::new();
        loop {
            let list = self
                .send(api, Method::GET, &first_page)
                .await?
                .unwrap_or_default();
            let items = list_at(&list, &["items"]).iter();
            let names = Vec::from_iter(items.map(|o| str_at(o, &["metadata", "name"]).to_owned()));
            let Some(first) = names.first() else {
                return Ok(());
            };
            if is_deleted || names == previous {
                return Err(failure(format!(
                    "{} has not been deleted yet: check its finalizers",
                    join(path, first)
                )));
            }
            for name in &names {
                self.send(api, Method::DELETE, &join(path, name)).await?;
            }
            previous = names;
        }
    }

    /// Returns `None` if the API lacks the path or the method, and null for a successful delete.
    async fn send(&self, api: &AggregatedApi, method: Method, path: &str) -> Result<Option<Value>> {
        let failed = |cause: String| failure(format!("{method} {path} failed: {cause}"));
        let request = Request::builder().method(&method).uri(path);
        let request = request.header(header::ACCEPT, ACCEPTED).body(Body::empty());
        let mut request = request.map_err(|error| failed(error.to_string()))?;
        set_identity_headers(&server_user(), request.headers_mut());
        let response = self
            .egress
            .send_to_aggregated_api(&api.endpoint, api.skip_verify, request);
        let response = Box::pin(response)
            .await
            .map_err(|error| failed(error.to_string()))?;
        match response.status() {
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => return Ok(None),
            status if !status.is_success() => return Err(failed(status.to_string())),
            _ if method == Method::DELETE => return Ok(Some(Value::Null)),
            _ => {}
        }
        let body = Limited::new(response.into_body(), limits::MAX_EXTERNAL_RESPONSE_BYTES);
        let body = body
            .collect()
            .await
            .map_err(|error| failed(error.to_string()))?;
        let list = serde_json::from_slice(&body.to_bytes());
        list.map(Some).map_err(|error| failed(error.to_string()))
    }
}
