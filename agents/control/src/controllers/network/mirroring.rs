//! The EndpointSlice mirroring controller: copies the user-managed Endpoints of Services without a
//! selector into EndpointSlices, so that consumers of slices see those addresses too (Kubernetes
//! `pkg/controller/endpointslicemirroring`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use serde_json::json;

use super::backends::is_leader_election;
use super::slices::{
    MANAGED_BY_LABEL, Ports, SERVICE_NAME_LABEL, SliceNameGenerator, delete, enqueue_service,
    has_wrong_owner, managed_slices, ports_of, skip_creates_during_deletion, to_endpoint_ports,
};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, EventType, Plan};
use crate::proxy::cidr::parse_legacy_address;

const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotations that describe the Endpoints object itself and are not copied to slices.
const EXCLUDED_ANNOTATIONS: &[&str] = &[
    crate::feed::TRIGGER_TIME_ANNOTATION,
    "kubectl.kubernetes.io/last-applied-configuration",
];
/// Addresses beyond this number are not mirrored. Subsets with the same ports count as one.
const MAX_ADDRESSES_PER_SUBSET: usize = 1000;

pub const CONTROLLER: Controller = Controller {
    name: "endpointslice-mirroring-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(100),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Service(pair) => pair
            .latest()
            .into_iter()
            .for_each(|service| enqueue.object(&service.metadata)),
        Delta::Endpoints(pair) => pair
            .latest()
            .into_iter()
            .for_each(|endpoints| enqueue.object(&endpoints.metadata)),
        Delta::EndpointSlice(pair) => pair
            .both()
            .filter(|slice| is_mirror(slice))
            .for_each(|slice| enqueue_service(slice, enqueue)),
        // No slice was created for Endpoints that were observed before their namespace.
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => state
            .services
            .in_namespace(meta::name(&ns.metadata))
            .for_each(|service| enqueue.object(&service.metadata)),
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    enqueue.keys(state.endpoints.keys());
    enqueue.keys(state.service_index.services_with_slices());
}

fn is_mirror(slice: &EndpointSlice) -> bool {
    meta::label(&slice.metadata, MANAGED_BY_LABEL) == Some(MANAGER)
}

/// The address type and ports, which identify one mirrored slice.
type GroupKey = (&'static str, Ports);

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(endpoints) = state.endpoints.get(input.key) else {
        // The garbage collector would delete the slices eventually, but their consumers should not
        // have to wait for that.
        managed_slices(state, input.key, MANAGER).for_each(|slice| plan.push(delete(slice)));
        return plan;
    };
    let mut existing: BTreeMap<GroupKey, Vec<&Arc<EndpointSlice>>> = BTreeMap::new();
    let (obsolete, owned): (Vec<_>, Vec<_>) = managed_slices(state, input.key, MANAGER)
        .partition(|slice| has_wrong_owner(slice, &endpoints.metadata));
    for slice in owned {
        existing
            .entry((address_type(slice.address_type == "IPv6"), ports_of(slice)))
            .or_default()
            .push(slice);
    }
    let groups = if should_mirror(endpoints, state) {
        group_endpoints(endpoints, &mut plan)
    } else {
        BTreeMap::new()
    };
    let mut name_generator = SliceNameGenerator::new(&endpoints.metadata, state);
    for (group, desired) in groups {
        let slices = existing.remove(&group).unwrap_or_default();
        slices
            .iter()
            .skip(1)
            .for_each(|slice| plan.push(delete(slice)));
        create_or_update(
            endpoints,
            &group,
            &desired,
            slices.first().copied(),
            &mut name_generator,
            &mut plan,
        );
    }
    existing
        .into_values()
        .flatten()
        .chain(obsolete)
        .for_each(|slice| plan.push(delete(slice)));
    skip_creates_during_deletion(&endpoints.metadata, state, &mut plan);
    plan
}

fn address_type(ipv6: bool) -> &'static str {
    if ipv6 { "IPv6" } else { "IPv4" }
}

/// Returns whether the Endpoints belong to a Service without a selector and are not excluded from
/// mirroring.
fn should_mirror(endpoints: &Endpoints, state: &ClusterState) -> bool {
    let service = state.services.get(&meta::key(&endpoints.metadata));
    let has_selector = |s: &k8s_openapi::api::core::v1::ServiceSpec| {
        s.selector
            .as_ref()
            .is_some_and(|selector| !selector.is_empty())
    };
    service.is_some_and(|service| !service.spec.as_ref().is_some_and(has_selector))
        && meta::label(&endpoints.metadata, SKIP_MIRROR_LABEL) != Some("true")
        && !is_leader_election(&endpoints.metadata)
}

/// Groups the endpoints by address type and ports, and records a warning for skipped addresses.
fn group_endpoints(endpoints: &Endpoints, plan: &mut Plan) -> BTreeMap<GroupKey, Vec<Endpoint>> {
    let mut groups: BTreeMap<GroupKey, Vec<Endpoint>> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut invalid = 0;
    let mut skipped = 0;
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset_ports(subset);
        let ready = subset.addresses.iter().flatten().map(|a| (a, true));
        let addresses = ready.chain(
            subset
                .not_ready_addresses
                .iter()
                .flatten()
                .map(|a| (a, false)),
        );
        for (address, ready) in addresses {
            let Some(ip) = parse_legacy_address(&address.ip) else {
                invalid += 1;
                continue;
            };
            // EndpointSlices accept only the canonical form.
            let ip = ip.to_canonical();
            let uid = address.target_ref.as_ref().map(|target| &target.uid);
            if !seen.insert((ports.clone(), ip, uid, &address.hostname)) {
                continue;
            }
            let group = groups
                .entry((address_type(ip.is_ipv6()), ports.clone()))
                .or_default();
            if group.len() < MAX_ADDRESSES_PER_SUBSET {
                group.push(address_to_endpoint(address, ip, ready));
            } else {
                skipped += 1;
            }
        }
    }
    let mut warn = |count: usize, reason, message: String| {
        if count > 0 {
            plan.push(Action::event(
                Kind::Endpoints,
                &endpoints.metadata,
                EventType::Warning,
                reason,
                message,
            ));
        }
    };
    warn(
        invalid,
        "InvalidIPAddress",
        format!("Skipped {invalid} invalid IP addresses when mirroring to EndpointSlices"),
    );
    let message = format!(
        "A max of {MAX_ADDRESSES_PER_SUBSET} addresses can be mirrored to EndpointSlices per \
         Endpoints subset. {skipped} addresses were skipped"
    );
    warn(skipped, "TooManyAddressesToMirror", message);
    groups
}

fn subset_ports(subset: &EndpointSubset) -> Ports {
    let port = |p: &k8s_openapi::api::core::v1::EndpointPort| {
        let protocol = p.protocol.clone().unwrap_or_else(|| "TCP".into());
        (
            p.name.clone().unwrap_or_default(),
            p.port,
            protocol,
            p.app_protocol.clone(),
        )
    };
    let mut ports: Ports = subset.ports.iter().flatten().map(port).collect();
    ports.sort();
    ports
}

fn address_to_endpoint(address: &EndpointAddress, ip: IpAddr, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            ..EndpointConditions::default()
        }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn create_or_update(
    endpoints: &Endpoints,
    (family, ports): &GroupKey,
    desired: &[Endpoint],
    existing: Option<&Arc<EndpointSlice>>,
    name_generator: &mut SliceNameGenerator<'_>,
    plan: &mut Plan,
) {
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.insert(
        SERVICE_NAME_LABEL.into(),
        meta::name(&endpoints.metadata).to_owned(),
    );
    labels.insert(MANAGED_BY_LABEL.into(), MANAGER.into());
    let mut annotations: Labels = endpoints.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|name, _| !EXCLUDED_ANNOTATIONS.contains(&name.as_str()));
    let empty = Labels::new();
    if let Some(slice) = existing {
        let is_unchanged = slice.endpoints.as_deref().unwrap_or_default() == desired
            && slice.metadata.labels.as_ref() == Some(&labels)
            && *slice.metadata.annotations.as_ref().unwrap_or(&empty) == annotations;
        if is_unchanged {
            return;
        }
        let mut object = meta::to_json(slice.as_ref());
        object["endpoints"] = json!(desired);
        object["metadata"]["labels"] = json!(labels);
        object["metadata"]["annotations"] = json!(annotations);
        plan.push(Action::Update {
            kind: Kind::EndpointSlice,
            object,
            expected_revision: meta::revision(&slice.metadata),
            subresource: "",
        });
        return;
    }
    let object = json!({
        "apiVersion": Kind::EndpointSlice.api_version(),
        "kind": Kind::EndpointSlice.name(),
        "metadata": {
            "name": name_generator.next(family),
            "generateName": format!("{}-", meta::name(&endpoints.metadata)),
            "namespace": endpoints.metadata.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": [meta::owner_ref(Kind::Endpoints, &endpoints.metadata)],
        },
        "addressType": family,
        "endpoints": desired,
        "ports": to_endpoint_ports(ports),
    });
    plan.push(Action::Create {
        kind: Kind::EndpointSlice,
        object,
        preconditions: Vec::new(),
    });
}
