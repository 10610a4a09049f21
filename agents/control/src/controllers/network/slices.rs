//! EndpointSlice labels, ports and name generation, shared by the EndpointSlice and mirroring
//! controllers.

use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
pub(super) use crate::cluster_state::SERVICE_NAME_LABEL;
use crate::controllers::controller::Enqueue;
use crate::kind::Kind;
use crate::plan::{Action, Plan};
use crate::{meta, name};

/// The label that names the controller that manages a slice.
pub(super) const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";

/// The name, number, protocol and application protocol of every port, sorted. Slices are grouped by
/// this value.
pub(super) type Ports = Vec<(String, i32, String, Option<String>)>;

/// Returns the Service's slices that `manager` manages and that are not being deleted.
pub(super) fn managed_slices<'a>(
    state: &'a ClusterState,
    service: &'a ObjectKey,
    manager: &'static str,
) -> impl Iterator<Item = &'a Arc<EndpointSlice>> {
    slices_of(state, service).filter(move |slice| {
        meta::label(&slice.metadata, MANAGED_BY_LABEL) == Some(manager)
            && !meta::is_deleting(&slice.metadata)
    })
}

/// Returns all slices that are labeled with the Service's name.
pub(super) fn slices_of<'a>(
    state: &'a ClusterState,
    service: &'a ObjectKey,
) -> impl Iterator<Item = &'a Arc<EndpointSlice>> {
    let keys = state.service_index.slices_of(service);
    keys.filter_map(|key| state.endpoint_slices.get(&key))
}

/// Enqueues the Service that the slice belongs to.
pub(super) fn enqueue_service(slice: &EndpointSlice, enqueue: &mut Enqueue<'_>) {
    if let Some(service) = meta::label(&slice.metadata, SERVICE_NAME_LABEL) {
        enqueue.key(ObjectKey::new(meta::namespace(&slice.metadata), service));
    }
}

pub(super) fn ports_of(slice: &EndpointSlice) -> Ports {
    let mut ports: Ports = slice
        .ports
        .iter()
        .flatten()
        .map(|p| {
            let protocol = p.protocol.clone().unwrap_or_else(|| "TCP".into());
            (
                p.name.clone().unwrap_or_default(),
                p.port.unwrap_or(0),
                protocol,
                p.app_protocol.clone(),
            )
        })
        .collect();
    ports.sort();
    ports
}

pub(super) fn to_endpoint_ports(ports: &Ports) -> Vec<EndpointPort> {
    let port = |(name, port, protocol, app): &(String, i32, String, Option<String>)| EndpointPort {
        name: Some(name.clone()),
        port: Some(*port),
        protocol: Some(protocol.clone()),
        app_protocol: app.clone(),
    };
    ports.iter().map(port).collect()
}

pub(super) fn delete(slice: &EndpointSlice) -> Action {
    Action::delete(Kind::EndpointSlice, &slice.metadata)
}

/// Generates unused slice names deterministically.
pub(super) struct SliceNameGenerator<'a> {
    owner: &'a ObjectMeta,
    state: &'a ClusterState,
    attempt: u64,
}

impl<'a> SliceNameGenerator<'a> {
    pub(super) fn new(owner: &'a ObjectMeta, state: &'a ClusterState) -> Self {
        Self {
            owner,
            state,
            attempt: 0,
        }
    }

    /// Returns the next unused name.
    pub(super) fn next(&mut self, family: &str) -> String {
        let base = format!("{}-", meta::name(self.owner));
        let uid = meta::uid(self.owner);
        loop {
            let candidate = name::generate(&base, &name::suffix(&[&uid.0, family], self.attempt));
            self.attempt += 1;
            let key = ObjectKey::new(meta::namespace(self.owner), candidate.clone());
            if self.state.endpoint_slices.get(&key).is_none() {
                return candidate;
            }
        }
    }
}

/// Removes the creation of slices from `plan` if their owner or its namespace is being deleted.
/// Existing slices are still updated, because a finalizer can keep them in use for a long time.
pub(super) fn skip_creates_during_deletion(
    owner: &ObjectMeta,
    state: &ClusterState,
    plan: &mut Plan,
) {
    if meta::is_deleting(owner) || !state.is_namespace_active(meta::namespace(owner)) {
        plan.actions
            .retain(|action| !matches!(action, Action::Create { .. }));
    }
}

/// Returns whether the slice must be replaced because `owner` does not own it. The garbage
/// collector would delete it too early if it has another owner, and never if it has none. A slice
/// that `owner` orphans during its own deletion stays.
pub(super) fn has_wrong_owner(slice: &EndpointSlice, owner: &ObjectMeta) -> bool {
    match meta::controller_uid(&slice.metadata) {
        Some(uid) => uid != meta::uid(owner),
        None => !meta::is_deleting(owner),
    }
}
