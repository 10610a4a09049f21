//! The resource metrics API (`metrics.k8s.io`, as served by metrics-server) and the `decisions`
//! subresource of HPAs.
//!
//! Neither is stored. Both are queried from the node session service, which forwards the query to
//! the leader.

use std::collections::BTreeMap;

use axum::body::Body;
use http::request::Parts;
use http::{Method, Response, header};
use kontiki_base::Code;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::usage_request::Question;
use kontiki_proto::node::{ContainerSample, PodSample, Sample, UsageRequest, UsageResponse};
use kontiki_registry::aggregation::RemoteApi;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::aggregator::Aggregator;
use crate::error::Result;
use crate::request::negotiate::{self, View};
use crate::request::path::{Path, ResourcePath};
use crate::request::query::Query;
use crate::request::user::{Caller, server_user};
use crate::response::basic::{respond, value_response};
use crate::storage::Target;
use crate::storage::list::ListRequest;

const GROUP: &str = "metrics.k8s.io";
/// The served versions, which have the same fields.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// The plural, the kind, and whether the resource is namespaced.
const KINDS: [(&str, &str, bool); 2] = [
    ("nodes", "NodeMetrics", false),
    ("pods", "PodMetrics", true),
];

fn api_resources() -> Vec<Value> {
    let to_resource = |(name, kind, ns)| {
        json!({
            "name": name,
            "singularName": "",
            "namespaced": ns,
            "kind": kind,
            "verbs": ["get", "list"],
        })
    };
    KINDS.map(to_resource).into()
}

impl Aggregator {
    /// Returns the discovery information of the aggregated APIs, plus the built-in metrics API
    /// unless an `APIService` replaces it.
    pub(crate) fn discovery_with_metrics(&self) -> Vec<RemoteApi> {
        let mut apis = self.aggregated_discovery();
        if self.serves_metrics() {
            apis.extend(VERSIONS.map(|version| RemoteApi {
                group: GROUP.into(),
                version: version.into(),
                is_available: true,
                resources: api_resources(),
                ..RemoteApi::default()
            }));
        }
        apis
    }

    /// Returns whether the built-in metrics API is in use. An `APIService` for any version replaces
    /// all of it: otherwise, a client's figures would depend on the version that it prefers.
    fn serves_metrics(&self) -> bool {
        self.node_sessions.is_some()
            && !self
                .aggregated_discovery()
                .iter()
                .any(|api| api.group == GROUP)
    }

    /// Serves an authorized request. Returns `None` if it is not for the metrics API or the
    /// `decisions` subresource.
    pub(crate) async fn serve_resource_metrics(
        &self,
        path: &Path,
        query: &Query,
        parts: &Parts,
    ) -> Option<Result<Response<Body>>> {
        let sessions = self.node_sessions.as_ref()?;
        let is_served = |version: &str| VERSIONS.contains(&version) && self.serves_metrics();
        let path = match path {
            Path::NonResource(path) => {
                let api_version = path.trim_end_matches('/').strip_prefix("/apis/")?;
                api_version
                    .split_once('/')
                    .filter(|(group, version)| *group == GROUP && is_served(version))?;
                let list = json!({
                    "kind": "APIResourceList",
                    "apiVersion": "v1",
                    "groupVersion": api_version,
                    "resources": api_resources(),
                });
                return Some(Ok(respond(200, "application/json", list.to_string())));
            }
            Path::Resource(path) if path.group == GROUP && is_served(&path.version) => path,
            Path::Resource(path)
                if path.group == "autoscaling"
                    && path.plural == "horizontalpodautoscalers"
                    && path.subresource == "decisions" =>
            {
                path
            }
            _ => return None,
        };
        if parts.method != Method::GET || path.legacy_watch || query.flag("watch") {
            return Some(Err(Status::method_not_allowed()));
        }
        // Box the futures, so that their size does not add to the future of every request.
        if path.group == GROUP {
            return Some(Box::pin(self.serve_metrics(sessions, path, query, parts)).await);
        }
        let response = Box::pin(query_usage(
            sessions,
            Question::Decisions(format!("{}/{}", path.namespace, path.name)),
        ))
        .await;
        Some(response.map(|response| respond(200, "application/json", response.decisions_json)))
    }

    async fn serve_metrics(
        &self,
        sessions: &axum::Router,
        path: &ResourcePath,
        query: &Query,
        parts: &Parts,
    ) -> Result<Response<Body>> {
        let resource = KINDS.into_iter().find(|(plural, _, ns)| {
            *plural == path.plural
                && path.subresource.is_empty()
                && (*ns || path.namespace.is_empty())
        });
        let (plural, kind, is_pod) = resource.ok_or_else(Status::no_such_resource)?;
        let response_format = negotiate::response_format(
            parts
                .headers
                .get(header::ACCEPT)
                .and_then(|v| v.to_str().ok())
                .unwrap_or_default(),
            negotiate::Protobuf::Unavailable,
        )?;
        let resource_type = self.storage.builtin_type("", "v1", plural);
        let objects = if path.name.is_empty() {
            self.storage
                .list_page(&ListRequest {
                    limit: 0,
                    ..query.list_request(&resource_type, &path.namespace)?
                })
                .await?
                .items
        } else {
            vec![
                self.storage
                    .get(
                        &Target::new(&resource_type, &path.namespace, &path.name),
                        None,
                    )
                    .await?,
            ]
        };
        let samples = query_usage(
            sessions,
            if is_pod {
                Question::Pods(path.namespace.clone())
            } else {
                Question::Nodes(true)
            },
        )
        .await?
        .samples;
        let samples: BTreeMap<&str, &Sample> = samples
            .iter()
            .map(|sample| (sample.node_name.as_str(), sample))
            .collect();
        let mut measured = Vec::new();
        for object in &objects {
            measured.extend(
                object
                    .inspect(|object| ObjectMetrics::new(object, is_pod, &samples))
                    .await?,
            );
        }
        if measured.is_empty() && !path.name.is_empty() {
            let message = format!(
                "{kind} {:?} not found: it is not running, has just started, or its node is not \
                 reporting metrics",
                path.name
            );
            return Err(Status::new(Code::NotFound, message));
        }
        let api_version = format!("{GROUP}/{}", path.version);
        let response = match response_format.view {
            View::Table(version) => to_table(&measured, version),
            _ if path.name.is_empty() => {
                let items: Vec<Value> = measured
                    .iter()
                    .map(|item| item.to_json(&api_version, kind))
                    .collect();
                json!({
                    "kind": format!("{kind}List"),
                    "apiVersion": api_version,
                    "metadata": {},
                    "items": items,
                })
            }
            _ => measured[0].to_json(&api_version, kind),
        };
        value_response(200, response_format, &response)
    }
}

async fn query_usage(sessions: &axum::Router, query: Question) -> Result<UsageResponse> {
    let mut request = tonic::Request::new(UsageRequest {
        question: Some(query),
        ..UsageRequest::default()
    });
    request.extensions_mut().insert(Caller(server_user()));
    let response = NodeSessionClient::new(sessions.clone())
        .max_decoding_message_size(usize::MAX)
        .usage(request)
        .await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| Status::new(Code::Unavailable, status.message()))
}

/// A node or a pod with its usage sample.
struct ObjectMetrics<'a> {
    metadata: Value,
    node: &'a Sample,
    pod: Option<&'a PodSample>,
}

impl<'a> ObjectMetrics<'a> {
    /// Finds the sample for an object. A pod's sample is accepted only from the node that the pod
    /// is bound to.
    fn new(object: &Value, is_pod: bool, samples: &BTreeMap<&str, &'a Sample>) -> Option<Self> {
        let node = *samples.get(str_at(
            object,
            if is_pod {
                &["spec", "nodeName"]
            } else {
                &["metadata", "name"]
            },
        ))?;
        let pod = if is_pod {
            Some(
                node.pods
                    .iter()
                    .find(|pod| object["metadata"]["uid"] == pod.uid.as_str())?,
            )
        } else {
            None
        };
        let field = |name: &'static str| Some((name, object["metadata"].get(name)?.clone()));
        Some(Self {
            metadata: ["name", "namespace", "labels", "creationTimestamp"]
                .into_iter()
                .filter_map(field)
                .collect(),
            node,
            pod,
        })
    }

    fn window(&self) -> String {
        format!("{}s", f64::from(self.node.window_ms) / 1_000.0)
    }

    fn total_usage(&self) -> Value {
        let Some(pod) = self.pod else {
            return usage_json(self.node.cpu_nano_cores, self.node.memory_bytes);
        };
        let sum = |field: fn(&ContainerSample) -> u64| {
            pod.containers
                .iter()
                .map(field)
                .fold(0, u64::saturating_add)
        };
        usage_json(sum(|c| c.cpu_nano_cores), sum(|c| c.memory_bytes))
    }

    fn to_json(&self, api_version: &str, kind: &str) -> Value {
        let timestamp = jiff::Timestamp::from_second(self.node.at_ms / 1_000)
            .unwrap_or_default()
            .to_string();
        let mut object = json!({
            "kind": kind,
            "apiVersion": api_version,
            "metadata": self.metadata,
            "timestamp": timestamp,
            "window": self.window(),
        });
        let container = |c: &ContainerSample| {
            json!({
                "name": c.name,
                "usage": usage_json(c.cpu_nano_cores, c.memory_bytes),
            })
        };
        match self.pod {
            Some(pod) => object["containers"] = pod.containers.iter().map(container).collect(),
            None => object["usage"] = self.total_usage(),
        }
        object
    }
}

fn usage_json(nano_cores: u64, bytes: u64) -> Value {
    json!({"cpu": format!("{nano_cores}n"), "memory": format!("{}Ki", bytes / 1_024)})
}

fn to_table(measured: &[ObjectMetrics<'_>], version: &str) -> Value {
    let api_version = format!("meta.k8s.io/{version}");
    let columns = [
        ("Name", "name"),
        ("cpu", "quantity"),
        ("memory", "quantity"),
        ("Window", "duration"),
    ]
    .map(|(name, format)| {
        json!({
            "name": name,
            "type": "string",
            "format": format,
            "description": "",
            "priority": 0,
        })
    });
    let row = |item: &ObjectMetrics<'_>| {
        let total = item.total_usage();
        let object = json!({
            "kind": "PartialObjectMetadata",
            "apiVersion": api_version,
            "metadata": item.metadata,
        });
        json!({
            "cells": [item.metadata["name"], total["cpu"], total["memory"], item.window()],
            "object": object,
        })
    };
    let rows: Vec<Value> = measured.iter().map(row).collect();
    json!({
        "kind": "Table",
        "apiVersion": api_version,
        "metadata": {},
        "columnDefinitions": columns,
        "rows": rows,
    })
}
