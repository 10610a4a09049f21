//! The EndpointSlice controller for Services that have a selector (Kubernetes
//! `staging/src/k8s.io/endpointslice`).
//!
//! A slice holds at most 100 endpoints, and a reconcile rewrites as few slices as possible.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointSlice, ForNode, ForZone,
};
use kontiki_base::env::WallMs;
use serde_json::json;

use super::backends::{
    HEADLESS_LABEL, address, bypassed_pods, enqueue_for_node, enqueue_for_pod, hostname,
    is_headless, publishes_not_ready, selected_pods, target_port, target_ref,
};
use super::dns_service;
use super::slices::{
    MANAGED_BY_LABEL, Ports, SERVICE_NAME_LABEL, SliceNameGenerator, delete, enqueue_service,
    has_wrong_owner, managed_slices, ports_of, skip_creates_during_deletion, to_endpoint_ports,
};
use super::trigger_time::last_change_trigger_time;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::feed::TRIGGER_TIME_ANNOTATION;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, Plan};
use crate::suspicion::Suspicion;

const MANAGER: &str = "endpointslice-controller.k8s.io";
/// The default of kube-controller-manager's `--max-endpoints-per-slice`.
pub const MAX_ENDPOINTS_PER_SLICE: usize = 100;

pub const CONTROLLER: Controller = Controller {
    name: "endpointslice-controller",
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
        Delta::EndpointSlice(pair) => pair
            .both()
            .for_each(|slice| enqueue_service(slice, enqueue)),
        Delta::Node(pair)
            if pair.changed(|node| (zone(node).map(str::to_owned), Suspicion::of(node))) =>
        {
            enqueue_for_node(state, pair, enqueue)
        }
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

fn zone(node: &Node) -> Option<&str> {
    meta::label(&node.metadata, "topology.kubernetes.io/zone").filter(|zone| !zone.is_empty())
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .services
        .all()
        .for_each(|service| enqueue.object(&service.metadata));
    enqueue.keys(state.service_index.services_with_slices());
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    // A Service owns its slices, so the garbage collector deletes them with it.
    let Some(service) = state.services.get(input.key) else {
        return plan;
    };
    plan.actions
        .extend(dns_service::update_proxy_label(service, state));
    let Some(mut pods) = selected_pods(service, state) else {
        return plan;
    };
    if !publishes_not_ready(service) {
        pods.retain(|pod| !is_node_deleted(meta::node_name(pod), state));
    }
    let mut name_generator = SliceNameGenerator::new(&service.metadata, state);
    let families = address_types(service);
    for slice in managed_slices(state, input.key, MANAGER)
        .filter(|s| !families.contains(&s.address_type.as_str()))
    {
        plan.push(delete(slice));
    }
    for family in families {
        let groups = desired_endpoints(service, &pods, family, state);
        let mut changes = SliceChanges::default();
        let mut existing: BTreeMap<Ports, Vec<&Arc<EndpointSlice>>> = BTreeMap::new();
        for slice in managed_slices(state, input.key, MANAGER).filter(|s| s.address_type == family)
        {
            if has_wrong_owner(slice, &service.metadata) {
                changes.obsolete.push(slice);
            } else {
                existing.entry(ports_of(slice)).or_default().push(slice);
            }
        }
        let slices = existing.values().flatten().map(|slice| slice.as_ref());
        let template = SliceTemplate {
            service,
            family,
            labels: desired_labels(service),
            trigger_time: last_change_trigger_time(service, &pods, family, slices),
            needs_placeholder: groups.values().all(Vec::is_empty),
        };
        for (ports, slices) in &existing {
            if !groups.contains_key(ports) {
                changes
                    .obsolete
                    .extend(slices.iter().copied().map(Arc::as_ref));
            }
        }
        for (ports, endpoints) in groups {
            let slices = existing.remove(&ports).unwrap_or_default();
            reconcile_slices(&template, &ports, endpoints, &slices, &mut changes);
        }
        changes.finalize(&template, &mut name_generator, &mut plan);
    }
    skip_creates_during_deletion(&service.metadata, state, &mut plan);
    // The first endpoint of a new Service must not wait because of the placeholder.
    plan.skips_interval = !plan.is_noop() && plan.actions.iter().all(creates_placeholder);
    plan
}

fn creates_placeholder(action: &Action) -> bool {
    matches!(action, Action::Create { object, .. } if object["endpoints"] == json!([]))
}

/// Nothing updates the readiness of a deleted node's pods until they are garbage-collected.
fn is_node_deleted(name: &str, state: &ClusterState) -> bool {
    let mut undecodable = state.graph.undecodable();
    !name.is_empty()
        && state.node(name).is_none()
        && !undecodable.any(|id| id.kind == Kind::Node && id.key.name == name)
}

fn address_types(service: &Service) -> Vec<&'static str> {
    let listed = service
        .spec
        .as_ref()
        .and_then(|s| s.ip_families.as_deref())
        .unwrap_or_default();
    let mut types: Vec<&str> = listed
        .iter()
        .map(|f| if f == "IPv6" { "IPv6" } else { "IPv4" })
        .collect();
    if types.is_empty() {
        types.push("IPv4");
    }
    types
}

/// Returns the desired endpoints, grouped by their ports. A Service without endpoints gets one
/// empty group for its placeholder slice.
fn desired_endpoints(
    service: &Service,
    pods: &[&Arc<Pod>],
    family: &str,
    state: &ClusterState,
) -> BTreeMap<Ports, Vec<Endpoint>> {
    let ports = service
        .spec
        .as_ref()
        .and_then(|s| s.ports.as_deref())
        .unwrap_or_default();
    let bypassed = bypassed_pods(service, pods, state);
    let mut groups: BTreeMap<Ports, Vec<Endpoint>> = BTreeMap::new();
    for pod in pods {
        let Some(ip) = address(pod, family == "IPv6") else {
            continue;
        };
        let mut resolved: Ports = ports
            .iter()
            .filter_map(|port| {
                let number = target_port(pod, port)?;
                let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".into());
                Some((
                    port.name.clone().unwrap_or_default(),
                    number,
                    protocol,
                    port.app_protocol.clone(),
                ))
            })
            .collect();
        resolved.sort();
        let serving = meta::is_pod_ready(pod) && !bypassed.contains(meta::name(&pod.metadata));
        groups
            .entry(resolved)
            .or_default()
            .push(pod_to_endpoint(service, pod, ip, serving, state));
    }
    if groups.is_empty() {
        groups.insert(Ports::new(), Vec::new());
    }
    groups
}

fn pod_to_endpoint(
    service: &Service,
    pod: &Pod,
    ip: &str,
    serving: bool,
    state: &ClusterState,
) -> Endpoint {
    let node_name = meta::node_name(pod);
    let zone = state.node(node_name).and_then(|node| zone(node));
    let terminating = meta::is_deleting(&pod.metadata);
    Endpoint {
        addresses: vec![ip.to_owned()],
        conditions: Some(EndpointConditions {
            ready: Some(publishes_not_ready(service) || (serving && !terminating)),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        deprecated_topology: None,
        hints: topology_hints(service, node_name, zone),
        hostname: hostname(pod, service),
        node_name: (!node_name.is_empty()).then(|| node_name.to_owned()),
        target_ref: Some(target_ref(pod)),
        zone: zone.map(str::to_owned),
    }
}

fn topology_hints(service: &Service, node: &str, zone: Option<&str>) -> Option<EndpointHints> {
    let distribution = service
        .spec
        .as_ref()
        .and_then(|s| s.traffic_distribution.as_deref())?;
    let for_zones = zone.map(|z| vec![ForZone { name: z.to_owned() }]);
    let for_nodes = (distribution == "PreferSameNode" && !node.is_empty()).then(|| {
        vec![ForNode {
            name: node.to_owned(),
        }]
    });
    let is_supported = matches!(
        distribution,
        "PreferClose" | "PreferSameZone" | "PreferSameNode"
    );
    (is_supported && (for_zones.is_some() || for_nodes.is_some())).then_some(EndpointHints {
        for_zones,
        for_nodes,
    })
}

/// Returns the addresses and pod UID, which identify an endpoint across updates.
fn identity(endpoint: &Endpoint) -> (Vec<String>, Option<String>) {
    (
        endpoint.addresses.clone(),
        endpoint.target_ref.as_ref().and_then(|t| t.uid.clone()),
    )
}

/// What all of a Service's slices of one address type have in common.
struct SliceTemplate<'a> {
    service: &'a Service,
    family: &'a str,
    labels: Labels,
    trigger_time: Option<WallMs>,
    /// Whether the Service has no endpoints, and therefore keeps one empty slice.
    needs_placeholder: bool,
}

impl SliceTemplate<'_> {
    /// Returns the annotations of a slice that is written now.
    fn annotations(&self, existing: Option<&Labels>) -> Option<Labels> {
        let mut annotations = existing.cloned().unwrap_or_default();
        annotations.remove(TRIGGER_TIME_ANNOTATION);
        if let Some(time) = self.trigger_time {
            annotations.insert(TRIGGER_TIME_ANNOTATION.into(), meta::rfc3339(time));
        }
        (!annotations.is_empty()).then_some(annotations)
    }
}

/// An existing slice and the endpoints that it will have.
struct SliceDraft<'a> {
    slice: &'a EndpointSlice,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

/// The changes to the slices of one address type.
#[derive(Default)]
struct SliceChanges<'a> {
    new: Vec<(Ports, Vec<Endpoint>)>,
    updates: Vec<Action>,
    obsolete: Vec<&'a EndpointSlice>,
}

impl SliceChanges<'_> {
    /// Adds the writes to `plan`. An obsolete slice is reused in place of a new one, and the others
    /// are deleted last, so that the Service never lacks its endpoints (upstream's `finalize`).
    fn finalize(
        mut self,
        template: &SliceTemplate<'_>,
        name_generator: &mut SliceNameGenerator<'_>,
        plan: &mut Plan,
    ) {
        let service_uid = Some(meta::uid(&template.service.metadata));
        let is_reusable = |slice: &&EndpointSlice| {
            meta::controller_uid(&slice.metadata) == service_uid
                && !meta::is_deleting(&slice.metadata)
        };
        for (ports, endpoints) in self.new {
            plan.push(match self.obsolete.iter().position(is_reusable) {
                Some(index) => {
                    let draft = SliceDraft {
                        slice: self.obsolete.remove(index),
                        endpoints,
                        changed: true,
                    };
                    update(template, draft, &ports)
                }
                None => create(template, &ports, &endpoints, name_generator),
            });
        }
        let deletions = self.obsolete.into_iter().map(delete);
        let rest = self.updates.into_iter().chain(deletions);
        rest.for_each(|action| plan.push(action));
    }
}

/// Computes the changes to the slices of one address type and port set (upstream's
/// `reconcileByPortMapping`).
fn reconcile_slices<'a>(
    template: &SliceTemplate<'_>,
    ports: &Ports,
    endpoints: Vec<Endpoint>,
    slices: &[&'a Arc<EndpointSlice>],
    changes: &mut SliceChanges<'a>,
) {
    let mut unplaced: BTreeMap<_, Endpoint> =
        endpoints.into_iter().map(|e| (identity(&e), e)).collect();
    let mut drafts: Vec<SliceDraft<'_>> = Vec::new();
    for slice in slices {
        let before = slice.endpoints.as_deref().unwrap_or_default();
        let after: Vec<Endpoint> = before
            .iter()
            .filter_map(|e| unplaced.remove(&identity(e)))
            .collect();
        let changed = before != after || slice.metadata.labels.as_ref() != Some(&template.labels);
        drafts.push(SliceDraft {
            slice,
            endpoints: after,
            changed,
        });
    }
    let mut unplaced: Vec<Endpoint> = unplaced.into_values().collect();
    fill_slices(&mut drafts, &mut unplaced);
    let placeholder_uid = if template.needs_placeholder {
        drafts.first().map(|d| d.slice.metadata.uid.clone())
    } else {
        None
    };
    let had_slices = !drafts.is_empty();
    for draft in drafts {
        if draft.endpoints.is_empty() && placeholder_uid.as_ref() != Some(&draft.slice.metadata.uid)
        {
            changes.obsolete.push(draft.slice);
        } else if draft.changed {
            changes.updates.push(update(template, draft, ports));
        }
    }
    if unplaced.is_empty() && template.needs_placeholder && !had_slices {
        changes.new.push((ports.clone(), Vec::new()));
    }
    for chunk in unplaced.chunks(MAX_ENDPOINTS_PER_SLICE) {
        changes.new.push((ports.clone(), chunk.to_vec()));
    }
}

/// Adds unplaced endpoints to the slices that change anyway, fullest first, and then to the one
/// unchanged slice that fits the rest most tightly.
fn fill_slices(drafts: &mut [SliceDraft<'_>], unplaced: &mut Vec<Endpoint>) {
    unplaced.reverse();
    let mut order: Vec<usize> = (0..drafts.len()).filter(|i| drafts[*i].changed).collect();
    order.sort_by_key(|i| std::cmp::Reverse(drafts[*i].endpoints.len()));
    for i in order {
        fill_slice(&mut drafts[i], unplaced);
    }
    if !unplaced.is_empty() && unplaced.len() < MAX_ENDPOINTS_PER_SLICE {
        let fits = |d: &&mut SliceDraft<'_>| {
            !d.changed && d.endpoints.len() + unplaced.len() <= MAX_ENDPOINTS_PER_SLICE
        };
        if let Some(best) = drafts
            .iter_mut()
            .filter(fits)
            .max_by_key(|d| d.endpoints.len())
        {
            fill_slice(best, unplaced);
        }
    }
    unplaced.reverse();
}

fn fill_slice(draft: &mut SliceDraft<'_>, unplaced: &mut Vec<Endpoint>) {
    while draft.endpoints.len() < MAX_ENDPOINTS_PER_SLICE {
        let Some(endpoint) = unplaced.pop() else {
            return;
        };
        draft.endpoints.push(endpoint);
        draft.changed = true;
    }
}

fn desired_labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS_LABEL);
    if is_headless(service) {
        labels.insert(HEADLESS_LABEL.into(), String::new());
    }
    labels.insert(
        SERVICE_NAME_LABEL.into(),
        meta::name(&service.metadata).to_owned(),
    );
    labels.insert(MANAGED_BY_LABEL.into(), MANAGER.into());
    labels
}

fn create(
    template: &SliceTemplate<'_>,
    ports: &Ports,
    endpoints: &[Endpoint],
    name_generator: &mut SliceNameGenerator<'_>,
) -> Action {
    let SliceTemplate {
        service, family, ..
    } = template;
    let object = json!({
        "apiVersion": Kind::EndpointSlice.api_version(),
        "kind": Kind::EndpointSlice.name(),
        "metadata": {
            "name": name_generator.next(family),
            "generateName": format!("{}-", meta::name(&service.metadata)),
            "namespace": service.metadata.namespace,
            "labels": template.labels,
            "annotations": template.annotations(None).unwrap_or_default(),
            "ownerReferences": [meta::owner_ref(Kind::Service, &service.metadata)],
        },
        "addressType": family,
        "endpoints": endpoints,
        "ports": to_endpoint_ports(ports),
    });
    Action::Create {
        kind: Kind::EndpointSlice,
        object,
        preconditions: Vec::new(),
    }
}

fn update(template: &SliceTemplate<'_>, draft: SliceDraft<'_>, ports: &Ports) -> Action {
    let mut metadata = draft.slice.metadata.clone();
    metadata.labels = Some(template.labels.clone());
    metadata.annotations = template.annotations(metadata.annotations.as_ref());
    let object = meta::to_json(&EndpointSlice {
        metadata,
        address_type: draft.slice.address_type.clone(),
        endpoints: Some(draft.endpoints),
        ports: Some(to_endpoint_ports(ports)),
    });
    Action::Update {
        kind: Kind::EndpointSlice,
        object,
        expected_revision: meta::revision(&draft.slice.metadata),
        subresource: "",
    }
}
