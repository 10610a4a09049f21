//! What Services hold: cluster IPs and node ports.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kontiki_tree::Value;

use crate::json::list_at;

/// Something that at most one Service in the cluster can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Allocation {
    ClusterIp(IpAddr),
    NodePort(u16),
}

/// Returns the cluster IPs of a Service. The first may occur twice.
pub fn cluster_ips(service: &Value) -> impl Iterator<Item = IpAddr> {
    std::iter::once(&service["spec"]["clusterIP"])
        .chain(list_at(service, &["spec", "clusterIPs"]))
        .filter_map(|ip| ip.as_str()?.parse().ok())
}

/// Returns the node ports of a Service, including that of its health check.
pub(super) fn node_ports(service: &Value) -> impl Iterator<Item = u16> {
    list_at(service, &["spec", "ports"])
        .iter()
        .map(|port| &port["nodePort"])
        .chain([&service["spec"]["healthCheckNodePort"]])
        .filter_map(|number| u16::try_from(number.as_u64()?).ok())
        .filter(|number| *number > 0)
}

/// Returns everything that a Service holds.
pub fn held_by(service: &Value) -> BTreeSet<Allocation> {
    let ports = node_ports(service).map(Allocation::NodePort);
    cluster_ips(service)
        .map(Allocation::ClusterIp)
        .chain(ports)
        .collect()
}

/// Answers which cluster IPs and node ports are taken, by a Service or by a user's IPAddress.
pub trait Taken: std::fmt::Debug + Sync {
    fn is_taken(&self, allocation: Allocation) -> bool;
}

impl Taken for BTreeSet<Allocation> {
    fn is_taken(&self, allocation: Allocation) -> bool {
        self.contains(&allocation)
    }
}

impl Default for &dyn Taken {
    fn default() -> Self {
        static NOTHING: BTreeSet<Allocation> = BTreeSet::new();
        &NOTHING
    }
}

/// What is unavailable to the Service that is being written.
#[derive(Debug, Default)]
pub(super) struct Unavailable<'a> {
    taken: &'a dyn Taken,
    /// What the Service held before this write.
    own: BTreeSet<Allocation>,
    /// What this write has set aside so far.
    reserved: BTreeSet<Allocation>,
}

impl<'a> Unavailable<'a> {
    pub(super) fn new(taken: &'a dyn Taken, old: Option<&Value>) -> Self {
        Self {
            taken,
            own: old.map(held_by).unwrap_or_default(),
            reserved: BTreeSet::new(),
        }
    }

    pub(super) fn contains(&self, allocation: Allocation) -> bool {
        self.reserved.contains(&allocation)
            || (!self.own.contains(&allocation) && self.taken.is_taken(allocation))
    }

    pub(super) fn reserve(&mut self, allocation: Allocation) {
        self.reserved.insert(allocation);
    }
}
