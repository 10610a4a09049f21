//! The Endpoints controller: maintains the Endpoints of Services that have a selector (Kubernetes
//! `pkg/controller/endpoint`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Pod, Service, ServicePort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::backends::{
    HEADLESS_LABEL, address, bypassed_pods, enqueue_for_node, enqueue_for_pod, hostname,
    is_headless, is_leader_election, publishes_not_ready, selected_pods, target_port, target_ref,
};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, PatchType, Plan};
use crate::suspicion::Suspicion;

const MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";
const MANAGER: &str = "endpoint-controller";
const OVER_CAPACITY_ANNOTATION: &str = "endpoints.kubernetes.io/over-capacity";
/// Marks the key of a deleted Service. Object names cannot contain a slash, so such a key cannot
/// collide with a real one.
const DELETED_KEY_PREFIX: &str = "gone/";
/// Maximum number of addresses in one Endpoints object. The rest are truncated.
const MAX_ADDRESSES: usize = 1000;

pub const CONTROLLER: Controller = Controller {
    name: "endpoint-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(100),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Service(OldNew {
            new: Some(service), ..
        }) => enqueue.object(&service.metadata),
        Delta::Service(OldNew {
            old: Some(service),
            new: None,
        }) => enqueue.key(deleted_service_key(&service.metadata)),
        Delta::Endpoints(pair) => pair
            .latest()
            .into_iter()
            .for_each(|endpoints| enqueue.object(&endpoints.metadata)),
        Delta::Node(pair) if pair.changed(Suspicion::of) => enqueue_for_node(state, pair, enqueue),
        Delta::Pod(pair) => enqueue_for_pod(state, pair, enqueue),
        // The namespace's Services may have been observed before the namespace itself, and were
        // skipped then.
        Delta::Namespace(OldNew {
            old: None,
            new: Some(ns),
        }) => {
            state
                .services
                .in_namespace(meta::name(&ns.metadata))
                .for_each(|service| enqueue.object(&service.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .services
        .all()
        .for_each(|service| enqueue.object(&service.metadata));
    // Clean up after Services that were deleted while there was no leader.
    state
        .endpoints
        .keys()
        .filter(|key| state.services.get(key).is_none())
        .filter_map(|key| state.endpoints.get(key))
        .filter(|endpoints| !is_leader_election(&endpoints.metadata))
        .for_each(|endpoints| enqueue.key(deleted_service_key(&endpoints.metadata)));
}

/// Returns the key that reconciles the deletion of a Service.
///
/// That reconcile deletes the Service's Endpoints, regardless of who created them. A normal
/// reconcile keeps user-created Endpoints without a Service, because the Service may be about to be
/// created.
fn deleted_service_key(service: &ObjectMeta) -> ObjectKey {
    ObjectKey::new(
        meta::namespace(service),
        format!("{DELETED_KEY_PREFIX}{}", meta::name(service)),
    )
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    if let Some(name) = input.key.name.strip_prefix(DELETED_KEY_PREFIX) {
        let key = ObjectKey::new(input.key.namespace.clone(), name);
        if let (None, Some(endpoints)) = (state.services.get(&key), state.endpoints.get(&key)) {
            plan.push(delete(endpoints));
        }
        return plan;
    }
    let existing = state.endpoints.get(input.key);
    let Some(service) = state.services.get(input.key) else {
        // This controller may have written the Endpoints while the Service was being deleted.
        let managed =
            existing.filter(|e| meta::label(&e.metadata, MANAGED_BY_LABEL) == Some(MANAGER));
        managed
            .into_iter()
            .for_each(|endpoints| plan.push(delete(endpoints)));
        return plan;
    };
    let Some(pods) = selected_pods(service, state) else {
        return plan;
    };
    if existing.is_none() && !state.is_namespace_active(meta::namespace(&service.metadata)) {
        return plan;
    }
    let (subsets, truncated) = build_subsets(service, &pods, state);
    let labels = desired_labels(service);
    match existing {
        None => {
            let mut object = json!({
                "apiVersion": "v1",
                "kind": "Endpoints",
                "metadata": {
                    "name": input.key.name,
                    "namespace": input.key.namespace,
                    "labels": labels,
                },
            });
            if !subsets.is_empty() {
                object["subsets"] = json!(subsets);
            }
            if truncated {
                object["metadata"]["annotations"] =
                    json!({ OVER_CAPACITY_ANNOTATION: "truncated" });
            }
            plan.push(Action::Create {
                kind: Kind::Endpoints,
                object,
                preconditions: Vec::new(),
            });
        }
        Some(endpoints) => update(endpoints, &subsets, &labels, truncated, &mut plan),
    }
    plan
}

fn delete(endpoints: &Endpoints) -> Action {
    Action::delete(Kind::Endpoints, &endpoints.metadata)
}

fn update(
    endpoints: &Endpoints,
    subsets: &[EndpointSubset],
    labels: &Labels,
    truncated: bool,
    plan: &mut Plan,
) {
    let same_subsets = endpoints.subsets.as_deref().unwrap_or_default() == subsets;
    let same_labels = endpoints.metadata.labels.as_ref().unwrap_or(&Labels::new()) == labels;
    let was_truncated = meta::annotation(&endpoints.metadata, OVER_CAPACITY_ANNOTATION).is_some();
    if same_subsets && same_labels && was_truncated == truncated {
        return;
    }
    let mut metadata = meta::optimistic_lock(&endpoints.metadata);
    let mut label_patch = json!(labels);
    for stale in endpoints
        .metadata
        .labels
        .iter()
        .flatten()
        .map(|(k, _)| k)
        .filter(|k| !labels.contains_key(*k))
    {
        label_patch[stale] = serde_json::Value::Null;
    }
    metadata["labels"] = label_patch;
    if was_truncated != truncated {
        metadata["annotations"] =
            json!({ OVER_CAPACITY_ANNOTATION: truncated.then_some("truncated") });
    }
    plan.push(Action::Patch {
        kind: Kind::Endpoints,
        key: meta::key(&endpoints.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": metadata, "subsets": subsets }),
        subresource: "",
        preconditions: Vec::new(),
    });
}

fn desired_labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels.insert(MANAGED_BY_LABEL.into(), MANAGER.into());
    labels
}

/// Name, number, protocol and application protocol.
type Port = (String, i32, String, Option<String>);

#[derive(Default)]
struct AddressGroup {
    ready: Vec<EndpointAddress>,
    not_ready: Vec<EndpointAddress>,
}

/// Groups the pods into subsets by their resolved ports. The flag is true if addresses were
/// truncated.
fn build_subsets(
    service: &Service,
    pods: &[&Arc<Pod>],
    state: &ClusterState,
) -> (Vec<EndpointSubset>, bool) {
    let bypassed = bypassed_pods(service, pods, state);
    let spec = service.spec.as_ref();
    let ports = spec.and_then(|s| s.ports.as_deref()).unwrap_or_default();
    let ipv6 = spec
        .and_then(|s| s.ip_families.as_ref())
        .is_some_and(|f| f.first().is_some_and(|f| f == "IPv6"));
    let mut groups: BTreeMap<Vec<Port>, AddressGroup> = BTreeMap::new();
    for pod in pods
        .iter()
        .filter(|p| publishes_not_ready(service) || !meta::is_deleting(&p.metadata))
    {
        let Some(ip) = address(pod, ipv6) else {
            continue;
        };
        let resolved: Vec<_> = ports
            .iter()
            .filter_map(|port| resolve_port(pod, port))
            .collect();
        if resolved.is_empty() && !ports.is_empty() {
            continue;
        }
        let node = meta::node_name(pod);
        let address = EndpointAddress {
            ip: ip.to_owned(),
            hostname: hostname(pod, service),
            node_name: (!node.is_empty()).then(|| node.to_owned()),
            target_ref: Some(target_ref(pod)),
        };
        let group = groups.entry(resolved).or_default();
        let is_serving = meta::is_pod_ready(pod) && !bypassed.contains(meta::name(&pod.metadata));
        if is_serving || publishes_not_ready(service) {
            group.ready.push(address)
        } else {
            group.not_ready.push(address)
        }
    }
    let mut capacity = MAX_ADDRESSES;
    let ready = groups.values_mut().map(|group| &mut group.ready);
    let mut truncated = sort_and_truncate(ready.collect(), &mut capacity);
    let not_ready = groups.values_mut().map(|group| &mut group.not_ready);
    truncated |= sort_and_truncate(not_ready.collect(), &mut capacity);
    // A subset without addresses is invalid.
    groups.retain(|_, group| !group.ready.is_empty() || !group.not_ready.is_empty());
    let subsets = groups
        .into_iter()
        .map(|(ports, group)| build_subset(ports, group));
    (subsets.collect(), truncated)
}

/// Divides `capacity` among the lists in proportion to their lengths, and subtracts what they use.
/// Returns whether addresses were dropped.
fn sort_and_truncate(lists: Vec<&mut Vec<EndpointAddress>>, capacity: &mut usize) -> bool {
    let available = *capacity;
    let total: usize = lists.iter().map(|list| list.len()).sum();
    for list in lists {
        list.sort_by(|a, b| {
            (&a.ip, a.target_ref.as_ref().map(|t| &t.uid))
                .cmp(&(&b.ip, b.target_ref.as_ref().map(|t| &t.uid)))
        });
        let share = (list.len() * available).div_ceil(total.max(1));
        list.truncate(share.min(*capacity));
        *capacity -= list.len();
    }
    total > available
}

fn resolve_port(pod: &Pod, port: &ServicePort) -> Option<Port> {
    let number = target_port(pod, port)?;
    let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
    Some((
        port.name.clone().unwrap_or_default(),
        number,
        protocol,
        port.app_protocol.clone(),
    ))
}

fn build_subset(ports: Vec<Port>, group: AddressGroup) -> EndpointSubset {
    let port = |(name, port, protocol, app_protocol): Port| EndpointPort {
        name: (!name.is_empty()).then_some(name),
        port,
        protocol: Some(protocol),
        app_protocol,
    };
    let non_empty = |list: Vec<EndpointAddress>| (!list.is_empty()).then_some(list);
    EndpointSubset {
        addresses: non_empty(group.ready),
        not_ready_addresses: non_empty(group.not_ready),
        ports: (!ports.is_empty()).then(|| ports.into_iter().map(port).collect()),
    }
}
