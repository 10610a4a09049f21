//! Which group takes the pending pods at the least cost.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::limits;

use super::cluster::Cluster;
use super::group::{Group, Members};

/// Nodes of one type differ a little in what they have: so much in waste.
const SIMILAR: f64 = 0.05;

/// What more nodes of one group would do.
pub(super) struct Offer<'a> {
    group: &'a Group,
    nodes: usize,
    pods: Vec<Arc<Pod>>,
    /// The shares of CPU and of memory that stay idle, added.
    waste: f64,
    /// How large the group is.
    size: usize,
}

/// So many more nodes of a group, for these pods.
pub(super) struct Order<'a> {
    pub(super) group: &'a Group,
    pub(super) by: usize,
    pub(super) pods: Vec<Arc<Pod>>,
}

/// Packs the pods into new nodes of a group, and takes those away again. `total`: the size of the cluster. The error: why that helps none of them.
pub(super) fn offer<'a>(
    cluster: &mut Cluster,
    members: &Members<'a>,
    pending: &[Arc<Pod>],
    total: usize,
) -> Result<Offer<'a>, &'static str> {
    let group = members.group;
    let room = match (group.max.saturating_sub(members.size()), group.settings.max_nodes_total.unwrap_or(usize::MAX).saturating_sub(total))
    {
        (0, _) => return Err("max node group size reached"),
        (_, 0) => return Err("max total nodes in cluster reached"),
        (own, all) => own.min(all),
    };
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
    if pods.is_empty() {
        Err("the pod would not fit a new node")
    } else {
        Ok(Offer { group, nodes: nodes.len(), pods, waste, size: members.size() })
    }
}

/// The least price for each pod, if all have a price; then the least waste, then the fewest nodes.
fn best<'a, 'b>(offers: &'b [Offer<'a>]) -> Option<&'b Offer<'a>> {
    let priced = offers.iter().all(|offer| offer.group.price.is_some());
    let cost = |offer: &Offer<'_>| offer.group.price.filter(|_| priced).unwrap_or(0.0) * offer.nodes as f64 / offer.pods.len() as f64;
    offers.iter().min_by(|a, b| cost(a).total_cmp(&cost(b)).then(a.waste.total_cmp(&b.waste)).then(a.nodes.cmp(&b.nodes)))
}

/// Nothing without an offer. Groups that balance take turns, the smallest first.
pub(super) fn orders<'a>(offers: &[Offer<'a>]) -> Vec<Order<'a>> {
    let Some(best) = best(offers) else { return Vec::new() };
    let similar = |other: &&Offer<'_>| {
        let same = (other.nodes, other.group.price) == (best.nodes, best.group.price) && (other.waste - best.waste).abs() < SIMILAR;
        std::ptr::eq(*other, best)
            || best.group.settings.balance && same && other.pods.iter().map(Arc::as_ptr).eq(best.pods.iter().map(Arc::as_ptr))
    };
    let mut shares: Vec<(&Offer<'a>, usize)> = offers.iter().filter(similar).map(|offer| (offer, 0)).collect();
    for _ in 0..best.nodes {
        shares.iter_mut().min_by_key(|(offer, more)| offer.size + more).into_iter().for_each(|(_, more)| *more += 1);
    }
    shares.into_iter().filter(|(_, by)| *by > 0).map(|(offer, by)| Order { group: offer.group, by, pods: best.pods.clone() }).collect()
}
