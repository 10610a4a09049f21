//! The API Priority and Fairness work estimator: how many seats a request needs, and how long it
//! holds them.
//!
//! Regardless of the FlowSchemas, administrators, controllers, node sessions and health probes are
//! never queued. A wrong FlowSchema therefore cannot stop the cluster and can always be fixed.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Response};
use kontiki_base::env::Env;
use kontiki_base::{Revision, limits};
use kontiki_registry::authz::User;
use kontiki_registry::flow_control::defaults::PROBE_PATHS;
use kontiki_registry::flow_control::schema::FlowSchema;
use tokio::sync::oneshot;

use super::controller::{FlowController, SeatGuard};
use crate::error::Result;
use crate::request::attributes::{self, RequestAttributes};
use crate::request::path::Path;
use crate::request::protocol::Protocol;
use crate::request::request_info::RequestInfo;
use crate::storage::Storage;
use crate::storage::cache::index::IndexValue;
use crate::storage::cache::resource::Scope;
use crate::util::body_tap::tap;

/// A list takes one extra seat per `BYTES_PER_SEAT` bytes, and a transaction one per
/// `WRITES_PER_SEAT` writes.
const BYTES_PER_SEAT: usize = 256 << 10;
const WRITES_PER_SEAT: usize = 10;
/// Response headers with the UIDs of the request's FlowSchema and priority level.
const UID_HEADERS: [&str; 2] = [
    "x-kubernetes-pf-flowschema-uid",
    "x-kubernetes-pf-prioritylevel-uid",
];

pub(crate) fn is_health_probe(info: &RequestInfo) -> bool {
    matches!(&info.path, Path::NonResource(path) if PROBE_PATHS.contains(&path.as_str()))
}

/// Permission to execute a request, with the seats that the request holds.
#[derive(Default)]
pub(crate) struct FlowPermit {
    schema: Option<Arc<FlowSchema>>,
    seat: Option<SeatGuard>,
    /// The request needs more than one seat. Most of its work is sending the response.
    is_large: bool,
}

/// The flow control filter: estimates the cost of a request and waits for its seats.
pub(crate) struct FlowControlFilter {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) controller: Arc<FlowController>,
}

impl FlowControlFilter {
    /// Returns whether the request is subject to flow control.
    pub(crate) fn is_flow_controlled(&self, user: &User, info: &RequestInfo) -> bool {
        let is_reflection = |service: &str| service.starts_with("grpc.reflection.");
        let is_api_request = info.protocol == Protocol::Rest
            || attributes::has_attributes_in_body(info)
            || info.grpc_service().is_some_and(is_reflection);
        self.controller.settings.enabled
            && is_api_request
            && !user.in_group("system:masters")
            && !is_health_probe(info)
    }

    /// Waits until the request may execute. A transaction is classified by its first write.
    pub(crate) async fn acquire_seats(
        &self,
        user: &User,
        info: &RequestInfo,
        attributes: &[RequestAttributes],
    ) -> Result<FlowPermit> {
        let Some(attrs) = attributes.first().filter(|attrs| !attrs.is_connection()) else {
            return Ok(FlowPermit::default());
        };
        let mut permit = FlowPermit {
            schema: self.controller.match_schema(user, attrs),
            ..FlowPermit::default()
        };
        if let Some(schema) = permit
            .schema
            .as_ref()
            .filter(|_| self.is_flow_controlled(user, info))
        {
            let seats = 1
                + self.estimate_list_bytes(attrs).unwrap_or(0) / BYTES_PER_SEAT
                + attributes.len() / WRITES_PER_SEAT;
            permit.seat = self
                .controller
                .acquire(
                    &*self.env,
                    schema,
                    schema.flow_hash(user, attrs.target()),
                    seats as u64,
                )
                .await?;
            permit.is_large = seats > 1;
        }
        Ok(permit)
    }

    /// Estimates how many bytes a list or deletecollection request reads.
    fn estimate_list_bytes(&self, attrs: &RequestAttributes) -> Option<usize> {
        let (Path::Resource(path), "list" | "deletecollection") =
            (&attrs.path, attrs.verb.as_str())
        else {
            return None;
        };
        let registry = self.storage.registry();
        let resource_type = registry
            .resource_types()
            .find(|resource_type| {
                resource_type.plural == path.plural && resource_type.group == path.group
            })
            .filter(|_| path.name.is_empty())?;
        let cache = self.storage.watch_cache.get_ready(resource_type)?;
        let (mut count, mut bytes) = cache.count_and_bytes();
        let is_pod = path.group.is_empty() && path.plural == "pods";
        let node = (is_pod && !attrs.node_name.is_empty()).then_some(&attrs.node_name);
        if bytes >= BYTES_PER_SEAT && (node.is_some() || !path.namespace.is_empty()) {
            let prefix = resource_type.storage_prefix(Some(&path.namespace));
            let scope = Scope {
                prefix: prefix.as_bytes(),
                value: node.map(|name| IndexValue::node(name)),
            };
            let (_, objects) = cache.snapshot(scope, || Revision::ZERO);
            (count, bytes) = (
                objects.len(),
                objects.iter().map(|object| object.json_len()).sum(),
            );
        }
        Some(if (1..count).contains(&attrs.limit) {
            bytes / count * attrs.limit
        } else {
            bytes
        })
    }
}

impl FlowPermit {
    /// Adds the flow control headers to the response and releases the seats. A large request holds
    /// its seats until the body is sent or the send timeout expires.
    pub(crate) fn attach_to_response(
        self,
        env: &dyn Env,
        mut response: Response<Body>,
    ) -> Response<Body> {
        for (name, uid) in UID_HEADERS
            .into_iter()
            .zip(self.schema.iter().flat_map(|schema| &schema.uids))
        {
            if let Ok(uid) = HeaderValue::from_str(uid) {
                response.headers_mut().insert(name, uid);
            }
        }
        let Some(seat) = self.seat.filter(|_| self.is_large) else {
            return response;
        };
        let (body_alive, body_dropped) = oneshot::channel::<()>();
        // The timeout needs its own task, because a body that the client does not read is never
        // polled.
        let timeout = env.sleep(Duration::from_secs(limits::SEAT_SEND_TIMEOUT_SECS));
        let hold = async move {
            futures::future::select(body_dropped, timeout).await;
            drop(seat);
        };
        env.spawn("list-seats", Box::pin(hold));
        response.map(|body| {
            tap(body, move |_| {
                let _held = &body_alive;
            })
        })
    }
}
