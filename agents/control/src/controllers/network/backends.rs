//! Helpers shared by the Endpoints and EndpointSlice controllers: a Service's backend pods, and
//! their addresses and ports.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::cluster_state::{ClusterState, OldNew};
use crate::controllers::controller::Enqueue;
use crate::meta;
use crate::suspicion::{Suspicion, is_suspected};

/// The label on the Endpoints and EndpointSlices of a headless Service.
pub(crate) const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

/// Returns whether the Service has `clusterIP: None`.
pub(crate) fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None")
}

/// Returns whether the Service sets `publishNotReadyAddresses`.
pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|s| s.publish_not_ready_addresses)
        == Some(true)
}

/// Returns the Service's non-terminal pods that have an IP address.
///
/// Returns `None` if the Service has no selector or is of type ExternalName. The caller must then
/// leave its endpoints alone.
pub(crate) fn selected_pods<'a>(
    service: &Service,
    state: &'a ClusterState,
) -> Option<Vec<&'a Arc<Pod>>> {
    let spec = service
        .spec
        .as_ref()
        .filter(|s| s.type_.as_deref() != Some("ExternalName"))?;
    let match_labels = spec.selector.as_ref().filter(|s| !s.is_empty())?;
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let selected = state
        .pods
        .with_labels(namespace, Some(match_labels), |pod| !pod.terminal);
    Some(
        selected
            .into_iter()
            .filter(|pod| has_address(pod))
            .collect(),
    )
}

/// Returns the names of the ready pods that get no traffic because their nodes are suspected.
///
/// The suspicion may be wrong, so a pod stays unless a ready pod on another node can answer in its
/// place: in each of its IP families, and on each of its ports.
pub(crate) fn bypassed_pods<'a>(
    service: &Service,
    pods: &[&'a Arc<Pod>],
    state: &ClusterState,
) -> BTreeSet<&'a str> {
    let spec = service.spec.as_ref();
    // Such endpoints are used only by their own node.
    let is_node_local = spec.is_some_and(|s| {
        s.internal_traffic_policy.as_deref() == Some("Local")
            && s.type_.as_deref().is_none_or(|type_| type_ == "ClusterIP")
    });
    if is_node_local || publishes_not_ready(service) {
        return BTreeSet::new();
    }
    // A node that is back would otherwise drop the requests that only its own pods may answer.
    let has_local_policy = spec.is_some_and(|s| {
        let policies = [&s.internal_traffic_policy, &s.external_traffic_policy];
        policies
            .iter()
            .any(|policy| policy.as_deref() == Some("Local"))
    });
    let is_avoided = |node: &Arc<Node>| {
        is_suspected(node) && !(has_local_policy && Suspicion::of(node) == Suspicion::Returning)
    };
    let ready = pods.iter().copied().filter(|pod| meta::is_pod_ready(pod));
    let (suspected, mut others): (Vec<&'a Arc<Pod>>, Vec<&'a Arc<Pod>>) =
        ready.partition(|pod| state.node(meta::node_name(pod)).is_some_and(is_avoided));
    if suspected.is_empty() {
        return BTreeSet::new();
    }
    others.retain(|pod| {
        !meta::is_deleting(&pod.metadata) && state.node(meta::node_name(pod)).is_some()
    });
    let ports = spec.and_then(|s| s.ports.as_deref()).unwrap_or_default();
    let served = |pod: &Pod| {
        let has_ports = ports.iter().map(|port| target_port(pod, port).is_some());
        let has_families = [false, true].map(|ipv6| address(pod, ipv6).is_some());
        Vec::from_iter(has_ports.chain(has_families))
    };
    let offers: BTreeSet<Vec<bool>> = others.iter().map(|pod| served(pod)).collect();
    let has_substitute = |pod: &Pod| {
        let needs = served(pod);
        let covers = |offer: &Vec<bool>| offer.iter().zip(&needs).all(|(has, need)| has >= need);
        // No other pod answers to its DNS name.
        hostname(pod, service).is_none() && offers.iter().any(covers)
    };
    suspected
        .into_iter()
        // Mutant M120: a Service loses its last endpoints on suspicion.
        .filter(|pod| kontiki_base::mutant!("M120", has_substitute(pod), true))
        .map(|pod| meta::name(&pod.metadata))
        .collect()
}

/// Enqueues the Services that have a pod on the node.
pub(crate) fn enqueue_for_node(
    state: &ClusterState,
    pair: &OldNew<Node>,
    enqueue: &mut Enqueue<'_>,
) {
    let Some(node) = pair.latest() else { return };
    let pods = state.pods_on_node(meta::name(&node.metadata));
    pods.for_each(|pod| enqueue_services_of(state, pod, enqueue));
}

fn has_address(pod: &Pod) -> bool {
    let address = pod
        .status
        .as_ref()
        .and_then(|status| status.pod_ip.as_deref());
    address.is_some_and(|address| !address.is_empty())
}

/// Returns the pod's IP address of the given family.
pub(crate) fn address(pod: &Pod, ipv6: bool) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let listed = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
    let is_of_family = |ip: &str| ip.parse::<IpAddr>().is_ok_and(|a| a.is_ipv6() == ipv6);
    listed
        .chain(status.pod_ip.as_deref())
        .find(|ip| is_of_family(ip))
}

/// Resolves a Service port to a port number of the pod. Returns `None` if it names a port that the
/// pod does not have.
pub(crate) fn target_port(pod: &Pod, port: &ServicePort) -> Option<i32> {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    match &port.target_port {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => {
            let spec = pod.spec.as_ref()?;
            let sidecars = spec
                .init_containers
                .iter()
                .flatten()
                .filter(|c| c.restart_policy.as_deref() == Some("Always"));
            let ports = spec
                .containers
                .iter()
                .chain(sidecars)
                .flat_map(|c| c.ports.iter().flatten());
            let is_match = |p: &&k8s_openapi::api::core::v1::ContainerPort| {
                p.name.as_deref() == Some(name)
                    && p.protocol.as_deref().unwrap_or("TCP") == protocol
            };
            ports.into_iter().find(is_match).map(|p| p.container_port)
        }
    }
}

/// Builds the `targetRef` of the pod's endpoint.
pub(crate) fn target_ref(pod: &Pod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".into()),
        name: pod.metadata.name.clone(),
        namespace: pod.metadata.namespace.clone(),
        uid: pod.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// Returns the pod's hostname if its subdomain is this Service, which gives the pod its own DNS
/// record.
pub(crate) fn hostname(pod: &Pod, service: &Service) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let hostname = spec.hostname.as_ref().filter(|h| !h.is_empty())?;
    (spec.subdomain.as_deref() == service.metadata.name.as_deref()).then(|| hostname.clone())
}

/// Returns the pod fields that affect its endpoints, for change detection.
fn endpoint_fields(pod: &Pod) -> impl PartialEq + use<> {
    let status = pod.status.as_ref();
    (
        pod.metadata.labels.clone(),
        (
            meta::is_pod_ready(pod),
            meta::is_terminal(pod),
            meta::is_deleting(&pod.metadata),
        ),
        status.and_then(|s| s.pod_ips.clone()),
        (
            status.and_then(|s| s.pod_ip.clone()),
            meta::node_name(pod).to_owned(),
            pod.metadata.uid.clone(),
        ),
    )
}

/// Enqueues the Services that select the pod.
fn enqueue_services_of(state: &ClusterState, pod: &Pod, enqueue: &mut Enqueue<'_>) {
    let namespace = meta::namespace(&pod.metadata);
    for service in state
        .service_index
        .selecting(namespace, pod.metadata.labels.as_ref())
    {
        enqueue.key(service);
    }
}

/// Enqueues the Services whose endpoints the change of a pod affects. A pod without an address has
/// no endpoint.
pub(crate) fn enqueue_for_pod(state: &ClusterState, pair: &OldNew<Pod>, enqueue: &mut Enqueue<'_>) {
    if pair.both().any(|pod| has_address(pod)) && pair.changed(endpoint_fields) {
        pair.both()
            .for_each(|pod| enqueue_services_of(state, pod, enqueue));
    }
}

/// Returns whether the Endpoints object is a leader election lock and not a list of backends.
pub(crate) fn is_leader_election(endpoints: &ObjectMeta) -> bool {
    meta::annotation(endpoints, "control-plane.alpha.kubernetes.io/leader").is_some()
}
