//! The APIService availability controller: probes the aggregated APIs, and caches their discovery
//! documents.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use kontiki_base::limits;
use kontiki_registry::aggregation::{self, RemoteApi, Unavailable};
use kontiki_registry::authz::User;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use kontiki_registry::json::{int_at, str_at};
use kontiki_registry::selector::LabelSelector;
use kontiki_tree::{Value, json};

use super::context::ControllerContext;
use crate::egress::Egress;
use crate::error::Result;
use crate::extensions::Aggregator;
use crate::extensions::aggregation::aggregator::AggregatedApi;
use crate::extensions::aggregation::proxy;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::list::{ListRequest, Selection};
use crate::util::conditions::set_condition;
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

/// How often an available API is probed, how often an unavailable one is, and the delay before
/// retrying if the watch cache is not ready.
const AVAILABLE_PROBE_INTERVAL: Duration = Duration::from_secs(6);
const UNAVAILABLE_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const CACHE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for fetching an API's discovery document.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason of the `Available` condition if the API's Service cannot be read.
const SERVICE_ACCESS_ERROR: &str = "ServiceAccessError";

/// Tracks which aggregated APIs are available.
pub(crate) struct ApiServiceController {
    pub(crate) ctx: ControllerContext,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) egress: Arc<Egress>,
}

impl ApiServiceController {
    /// Probes all aggregated APIs until the server stops.
    pub(crate) async fn run(self) {
        let resource_type =
            self.ctx
                .storage
                .builtin_type("apiregistration.k8s.io", "v1", "apiservices");
        loop {
            let Some(cache) = self.ctx.storage.ensure_cache(&resource_type).await else {
                self.ctx.env.sleep(CACHE_RETRY_DELAY).await;
                continue;
            };
            let mut changes = cache.subscribe();
            let (_, objects) = cache
                .snapshot(resource_type.storage_prefix(None).as_bytes(), || {
                    self.ctx.storage.watch_cache.applied_revision()
                });
            let api_services: Vec<Value> = objects
                .iter()
                .map(|object| object.value())
                .filter(|object| object["spec"]["service"].is_object())
                .collect();
            let previous = self.aggregator.apis.snapshot();
            let find_previous = |object: &Value| {
                previous
                    .iter()
                    .find(|api| object["metadata"]["name"] == api.name.as_str())
            };
            // Remove deleted APIs immediately, without waiting for the probes of the others.
            self.aggregator.apis.set(
                api_services
                    .iter()
                    .filter_map(find_previous)
                    .cloned()
                    .collect(),
            );
            let results = join_all(
                api_services
                    .iter()
                    .map(|object| self.probe(object, find_previous(object))),
            )
            .await;
            let probed = api_services
                .iter()
                .zip(&results)
                .map(|(object, (_, availability))| {
                    let reason = availability.as_ref().err().map(|(reason, _)| *reason);
                    (str_at(object, &["metadata", "name"]), reason)
                });
            self.aggregator.apis.availability.record(probed);
            let mut interval = if api_services.is_empty() {
                Duration::from_secs(3_600)
            } else {
                AVAILABLE_PROBE_INTERVAL
            };
            self.aggregator
                .apis
                .set(results.iter().filter_map(|(api, _)| api.clone()).collect());
            for (object, (_, availability)) in api_services.iter().zip(&results) {
                interval = if availability.is_err() {
                    UNAVAILABLE_PROBE_INTERVAL
                } else {
                    interval
                };
                if self.ctx.storage.kv.status().is_leader
                    && let Err(status) = self.update_available_condition(object, availability).await
                {
                    tracing::debug!(
                        %status,
                        "cannot update the Available condition of an APIService; retrying"
                    );
                    interval = UNAVAILABLE_PROBE_INTERVAL;
                }
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = self.ctx.env.sleep(interval) => {}
                () = self.ctx.shutdown.wait() => return,
            }
        }
    }

    /// Writes the `Available` condition of an `APIService` if it has changed.
    async fn update_available_condition(
        &self,
        object: &Value,
        availability: &std::result::Result<(), Unavailable>,
    ) -> Result<()> {
        let condition = aggregation::available_condition(availability);
        let now = self.ctx.env.now_rfc3339();
        let with_condition = |live: &Value| {
            let mut new = live.clone();
            set_condition(&mut new, condition.clone(), &now);
            new
        };
        if with_condition(object) == *object {
            return Ok(());
        }
        let target = Target::new(
            &self
                .ctx
                .storage
                .builtin_type("apiregistration.k8s.io", "v1", "apiservices"),
            "",
            str_at(object, &["metadata", "name"]),
        );
        self.ctx
            .verbs
            .update(
                &server_user(),
                &Update::internal(target, |live| Ok(with_condition(live))),
                &server_write_options(),
            )
            .await
            .map(|_| ())
    }

    /// Probes an `APIService`, and returns the API and its availability. `previous` is the result
    /// of the last probe.
    async fn probe(
        &self,
        object: &Value,
        previous: Option<&AggregatedApi>,
    ) -> (Option<AggregatedApi>, std::result::Result<(), Unavailable>) {
        let spec = &object["spec"];
        let endpoint = match ClientConfig::parse(spec) {
            Ok(endpoint) => endpoint,
            Err(error) => return (None, Err(("FailedDiscoveryCheck", error.to_string()))),
        };
        let text = |field: &str| str_at(spec, &[field]).to_owned();
        let mut api = AggregatedApi {
            name: str_at(object, &["metadata", "name"]).into(),
            endpoint,
            skip_verify: spec["insecureSkipTLSVerify"] == true,
            discovery: RemoteApi {
                group: text("group"),
                version: text("version"),
                group_priority: int_at(spec, &["groupPriorityMinimum"]).unwrap_or(0),
                version_priority: int_at(spec, &["versionPriority"]).unwrap_or(0),
                is_available: false,
                // An unavailable API keeps its last discovery document.
                resources: previous
                    .map(|api| api.discovery.resources.clone())
                    .unwrap_or_default(),
            },
        };
        let availability = match self.check_service(&spec["service"]).await {
            Ok(()) => self.fetch_discovery(&api).await,
            // A server that cannot read the store learns nothing about the API.
            Err((SERVICE_ACCESS_ERROR, _))
                if previous.is_some_and(|api| api.discovery.is_available) =>
            {
                Ok(api.discovery.resources.clone())
            }
            Err(error) => Err(error),
        };
        let availability = availability.map(|resources| {
            api.discovery.resources = resources;
            api.discovery.is_available = true;
        });
        (Some(api), availability)
    }

    /// Checks that the Service exists and has endpoints.
    async fn check_service(&self, reference: &Value) -> std::result::Result<(), Unavailable> {
        let namespace = str_at(reference, &["namespace"]);
        let name = str_at(reference, &["name"]);
        let access_error =
            |status: kontiki_registry::status::Status| (SERVICE_ACCESS_ERROR, status.message);
        let service = Target::new(
            &self.ctx.storage.builtin_type("", "v1", "services"),
            namespace,
            name,
        );
        let service = self
            .ctx
            .storage
            .read_for_write(&service)
            .await
            .map_err(access_error)?
            .value
            .unwrap_or_default();
        let selector = json!({"matchLabels": {"kubernetes.io/service-name": name}});
        let labels = LabelSelector::from_object(&selector).map_err(access_error)?;
        let selection = Selection {
            labels,
            ..Selection::all(
                &self
                    .ctx
                    .storage
                    .builtin_type("discovery.k8s.io", "v1", "endpointslices"),
                namespace,
            )
        };
        let request = ListRequest {
            selection,
            revision: None,
            version_match: None,
            limit: 0,
            continue_token: None,
        };
        let slices: Vec<Value> = self
            .ctx
            .verbs
            .list(&request)
            .await
            .map_err(access_error)?
            .items
            .iter()
            .map(|slice| slice.value())
            .collect();
        aggregation::check_service_endpoints(&service, reference, &slices)
    }

    /// Fetches the list of resources that an API serves.
    async fn fetch_discovery(
        &self,
        api: &AggregatedApi,
    ) -> std::result::Result<Vec<Value>, Unavailable> {
        let path = format!("/apis/{}/{}", api.discovery.group, api.discovery.version);
        let fetch = async {
            let user = User {
                name: "system:kube-aggregator".into(),
                groups: vec!["system:masters".into()],
                ..User::default()
            };
            let mut request = Request::get(&path)
                .body(Body::empty())
                .map_err(|e| e.to_string())?;
            proxy::set_identity_headers(&user, request.headers_mut());
            let response = self
                .egress
                .send_to_aggregated_api(&api.endpoint, api.skip_verify, request)
                .await
                .map_err(|e| e.to_string())?;
            if response.status() != StatusCode::OK {
                return Err(format!("bad status: {}", response.status().as_u16()));
            }
            let body = Limited::new(response.into_body(), limits::MAX_EXTERNAL_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(|e| e.to_string())?;
            let list: Value =
                serde_json::from_slice(&body.to_bytes()).map_err(|e| e.to_string())?;
            Ok(list["resources"].as_array().cloned().unwrap_or_default())
        };
        let response = tokio::select! {
            response = fetch => response,
            () = self.ctx.env.sleep(DISCOVERY_TIMEOUT) => Err("request timed out".into()),
        };
        response.map_err(|error| {
            (
                "FailedDiscoveryCheck",
                format!(
                    "failing or missing response from https://{}{path}: {error}",
                    api.endpoint.host_port
                ),
            )
        })
    }
}
