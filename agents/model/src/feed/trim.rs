//! Reduces Services, EndpointSlices and Nodes to the fields that a node's Service proxy, DNS server
//! and pod network read. A change to any other field then causes no traffic.

use bytes::Bytes;
use k8s_openapi::api::core::v1::{
    Node, NodeCondition, NodeSpec, NodeStatus, Service, ServiceSpec, ServiceStatus,
};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::topic::to_json;
use crate::load_balancer::{SUBNETS_ANNOTATION, assignment};
use crate::meta::{self, Labels};
use crate::proxy::SOURCE_RANGES_ANNOTATION;
use crate::suspicion;
use crate::taint::TO_BE_DELETED_TAINT;

/// The Node annotation in which an agent publishes its pod network settings to the other agents.
pub const POD_NETWORK_ANNOTATION: &str = "kontiki.dev/pod-network";
/// The annotation that holds the time, in RFC 3339 format.
pub const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

const LABELS: &[&str] = &[
    "kubernetes.io/service-name",
    "service.kubernetes.io/headless",
    "service.kubernetes.io/service-proxy-name",
    "topology.kubernetes.io/zone",
];
const ANNOTATIONS: &[&str] = &[
    POD_NETWORK_ANNOTATION,
    SUBNETS_ANNOTATION,
    SOURCE_RANGES_ANNOTATION,
    TRIGGER_TIME_ANNOTATION,
];

fn metadata(metadata: &ObjectMeta) -> ObjectMeta {
    let select = |map: &Option<Labels>, names: &[&str]| {
        let entries = map.iter().flatten();
        let selected: Labels = entries
            .filter(|(name, _)| names.contains(&name.as_str()))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        (!selected.is_empty()).then_some(selected)
    };
    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        labels: select(&metadata.labels, LABELS),
        annotations: select(&metadata.annotations, ANNOTATIONS),
        ..ObjectMeta::default()
    }
}

pub(super) fn service(service: &Service) -> Bytes {
    let assignment = assignment::condition(service);
    to_json(&Service {
        metadata: ObjectMeta {
            // It tells the newer of two holders of an address from the older.
            resource_version: assignment.and_then(|_| service.metadata.resource_version.clone()),
            uid: service.metadata.uid.clone(),
            ..metadata(&service.metadata)
        },
        spec: service.spec.clone().map(|spec| ServiceSpec {
            selector: None,
            ..spec
        }),
        status: service.status.as_ref().map(|status| ServiceStatus {
            load_balancer: status.load_balancer.clone(),
            conditions: assignment.map(|condition| vec![condition.clone()]),
        }),
    })
}

pub(super) fn endpoint_slice(slice: &EndpointSlice) -> Bytes {
    to_json(&EndpointSlice {
        metadata: metadata(&slice.metadata),
        address_type: slice.address_type.clone(),
        endpoints: Some(slice.endpoints.iter().flatten().map(endpoint).collect()),
        ports: slice.ports.clone(),
    })
}

fn endpoint(endpoint: &Endpoint) -> Endpoint {
    // Absent conditions mean that the endpoint is ready and is not terminating.
    let differs_from_default =
        |c: &EndpointConditions| c.ready == Some(false) || c.terminating == Some(true);
    Endpoint {
        addresses: endpoint.addresses.clone(),
        conditions: endpoint.conditions.clone().filter(differs_from_default),
        hints: endpoint.hints.clone(),
        hostname: endpoint.hostname.clone(),
        node_name: endpoint.node_name.clone(),
        ..Endpoint::default()
    }
}

pub(super) fn node(node: &Node) -> Bytes {
    let ready = NodeCondition {
        type_: "Ready".into(),
        status: meta::node_condition_status(node, "Ready").into(),
        ..NodeCondition::default()
    };
    let suspected = suspicion::is_suspected(node).then(|| NodeCondition {
        type_: suspicion::CONDITION.into(),
        status: "True".into(),
        ..NodeCondition::default()
    });
    let spec = node.spec.as_ref().map(|spec| {
        let mut taints = spec.taints.iter().flatten();
        let to_be_deleted = taints.find(|taint| taint.key == TO_BE_DELETED_TAINT);
        NodeSpec {
            pod_cidr: spec.pod_cidr.clone(),
            pod_cidrs: spec.pod_cidrs.clone(),
            taints: to_be_deleted.map(|taint| vec![taint.clone()]),
            ..NodeSpec::default()
        }
    });
    to_json(&Node {
        metadata: ObjectMeta {
            deletion_timestamp: node.metadata.deletion_timestamp.clone(),
            ..metadata(&node.metadata)
        },
        spec,
        status: Some(NodeStatus {
            addresses: node.status.as_ref().and_then(|s| s.addresses.clone()),
            conditions: Some([ready].into_iter().chain(suspected).collect()),
            ..NodeStatus::default()
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_learn_that_a_peer_is_suspected() {
        let mut full = Node::default();
        let now = kontiki_base::env::WallMs(0);
        let condition = suspicion::Suspicion::FailingOver.to_condition(&full, now);
        full.status.get_or_insert_default().conditions = Some(vec![condition]);
        let trimmed: Node = serde_json::from_slice(&node(&full)).unwrap();
        assert!(suspicion::is_suspected(&trimmed));
    }

    #[test]
    fn nodes_receive_the_source_ranges_annotation() {
        let mut full = Service::default();
        let annotation = (SOURCE_RANGES_ANNOTATION.into(), "10.0.0.0/8".into());
        full.metadata.annotations = Some([annotation].into());
        let trimmed: Service = serde_json::from_slice(&service(&full)).unwrap();
        assert_eq!(trimmed.metadata.annotations, full.metadata.annotations);
    }
}
