//! The fields of a pod that the feed depends on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::topic::pod_id;
use crate::proxy::Protocol;
use crate::proxy::resolved::NamedPort;
use crate::{Kind, meta};

/// A pod that is bound to a node and has not terminated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodInfo {
    pub(super) id: u64,
    pub(super) class: PodClass,
    pub(super) node: String,
    pub(super) addresses: Addresses,
}

/// The fields that the replicas of a workload usually have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PodClass {
    pub(super) namespace: String,
    pub(super) labels: Vec<(String, String)>,
    pub(super) ports: Vec<NamedPort>,
    pub(super) mounts: Vec<(Kind, String)>,
}

/// A pod's own addresses. A pod in the host's network has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Addresses(Option<Ipv4Addr>, Option<Ipv6Addr>);

impl Addresses {
    fn from_pod(pod: &Pod, spec: &PodSpec) -> Self {
        let mut addresses = Self::default();
        let Some(status) = pod.status.as_ref() else {
            return addresses;
        };
        if spec.host_network == Some(true) {
            return addresses;
        }
        let listed = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
        let texts = listed.chain(status.pod_ip.as_deref());
        for address in texts.filter_map(|text| text.parse().ok()) {
            match address {
                IpAddr::V4(address) => addresses.0 = addresses.0.or(Some(address)),
                IpAddr::V6(address) => addresses.1 = addresses.1.or(Some(address)),
            }
        }
        addresses
    }

    pub(super) fn iter(self) -> impl Iterator<Item = IpAddr> {
        let both = [self.0.map(IpAddr::V4), self.1.map(IpAddr::V6)];
        both.into_iter().flatten()
    }
}

impl PodClass {
    pub(super) fn label(&self, key: &str) -> Option<&str> {
        let (_, value) = self.labels.iter().find(|(name, _)| name == key)?;
        Some(value)
    }
}

impl PodInfo {
    /// Returns `None` if the pod is not bound to a node, or has terminated.
    pub fn from_pod(pod: &Pod) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let node = meta::node_name(pod);
        if node.is_empty() || meta::is_terminal(pod) {
            return None;
        }
        let labels = pod.metadata.labels.iter().flatten();
        let mounts = mounted_objects(pod).map(|(kind, name)| (kind, name.to_owned()));
        Some(Self {
            id: pod_id(pod.metadata.uid.as_deref().unwrap_or_default()),
            class: PodClass {
                namespace: meta::namespace(&pod.metadata).to_owned(),
                labels: labels.map(|(k, v)| (k.clone(), v.clone())).collect(),
                ports: named_ports(spec),
                mounts: mounts.collect(),
            },
            node: node.to_owned(),
            addresses: Addresses::from_pod(pod, spec),
        })
    }
}

fn named_ports(spec: &PodSpec) -> Vec<NamedPort> {
    // Sidecars, which are init containers, can have ports too.
    let init_containers = spec.init_containers.iter().flatten();
    let containers = spec.containers.iter().chain(init_containers);
    containers
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            Some(NamedPort {
                protocol: Protocol::parse(port.protocol.as_deref())?,
                name: port.name.clone()?,
                number: u16::try_from(port.container_port).ok()?,
            })
        })
        .collect()
}

/// Returns the kinds and names of the ConfigMaps and Secrets whose data the pod's volumes contain.
pub fn mounted_objects(pod: &Pod) -> impl Iterator<Item = (Kind, &str)> {
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let names = volumes.flat_map(|volume| {
        let projections = volume.projected.iter();
        let projected = projections.flat_map(|p| p.sources.iter().flatten());
        let projected = projected.map(|source| {
            (
                source.config_map.as_ref().map(|c| c.name.as_str()),
                source.secret.as_ref().map(|s| s.name.as_str()),
            )
        });
        projected.chain([(
            volume.config_map.as_ref().map(|c| c.name.as_str()),
            volume
                .secret
                .as_ref()
                .and_then(|s| s.secret_name.as_deref()),
        )])
    });
    names
        .flat_map(|(config_map, secret)| [(Kind::ConfigMap, config_map), (Kind::Secret, secret)])
        .filter_map(|(kind, name)| Some((kind, name?)))
}
