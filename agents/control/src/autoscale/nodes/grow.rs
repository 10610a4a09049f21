//! Which group takes the pending pods at the least cost.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::limits;

use super::cluster::Cluster;
use super::group::{Group, Members};

/// What more nodes of one group would do.
pub(super) struct Offer<'a> {
    pub(super) group: &'a Group,
    pub(super) nodes: usize,
    pub(super) pods: Vec<Arc<Pod>>,
    /// The shares of CPU and of memory that stay idle, added.
    waste: f64,
}

/// Packs the pods into new nodes of a group, and takes those away again. The error: why that helps none of them.
pub(super) fn offer<'a>(cluster: &mut Cluster, members: &Members<'a>, pending: &[Arc<Pod>]) -> Result<Offer<'a>, &'static str> {
    let group = members.group;
    // A provider that tells a target below what it runs gets no order beyond the bound for it.
    let room = group.max.saturating_sub(group.target.max(members.nodes.len() + members.unregistered.len()));
    if room == 0 {
        return Err("max node group size reached");
    }
    let template = members.template().ok_or("it has no node, and its provider tells no template")?;
    let mut nodes = Vec::new();
    let [pods, _] = cluster.pack(pending, &mut nodes, Some((&template, room.min(limits::NODES_PER_SCALE_UP))));
    let idle = |what: &str| {
        let shares = nodes
            .iter()
            .filter_map(|name| cluster.snapshot.node(name))
            .map(|n| n.free(what) as f64 / n.allocatable.get(what).max(1) as f64);
        shares.sum::<f64>() / nodes.len().max(1) as f64
    };
    let waste = idle("cpu") + idle("memory");
    nodes.iter().for_each(|name| cluster.remove(name));
    if pods.is_empty() { Err("the pod would not fit a new node") } else { Ok(Offer { group, nodes: nodes.len(), pods, waste }) }
}

/// The least price for each pod, if all have a price; then the least waste, then the fewest nodes.
pub(super) fn best(offers: Vec<Offer<'_>>) -> Option<Offer<'_>> {
    let priced = offers.iter().all(|offer| offer.group.price.is_some());
    let cost = |offer: &Offer<'_>| offer.group.price.filter(|_| priced).unwrap_or(0.0) * offer.nodes as f64 / offer.pods.len() as f64;
    offers.into_iter().min_by(|a, b| cost(a).total_cmp(&cost(b)).then(a.waste.total_cmp(&b.waste)).then(a.nodes.cmp(&b.nodes)))
}
