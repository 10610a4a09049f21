//! The node IPAM controller: assigns each node its own pod CIDR for each IP family, once (the range
//! allocator in Kubernetes `pkg/controller/nodeipam`).
//!
//! It uses one key for the whole cluster, so that concurrent reconciles cannot assign the same CIDR
//! twice.

use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use serde_json::json;

use crate::cluster_network::pod_cidrs;
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};

const MAX_NODES_PER_PLAN: usize = 200;

pub const CONTROLLER: Controller = Controller {
    name: "node-ipam-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(_: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if let Delta::Node(pair) = delta
        && pair.changed(|node| node.spec.clone())
    {
        enqueue.singleton();
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    if !state.nodes.is_empty() {
        enqueue.singleton();
    }
}

/// Reconciles all nodes.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let nodes = &input.state.nodes;
    let network = &input.state.settings.network;
    let unassigned: Vec<_> = nodes
        .all()
        .filter(|node| pod_cidrs(node).is_empty() && !meta::is_deleting(&node.metadata))
        .collect();
    if unassigned.is_empty() {
        return Plan::empty();
    }
    let assigned: Vec<IpNet> = nodes.all().flat_map(|node| pod_cidrs(node)).collect();
    let released = Vec::from_iter(input.state.released_pod_cidrs.iter());
    let avoided = [&assigned[..], &released[..]].concat();
    let mut free: Vec<_> = network
        .cluster_cidrs
        .iter()
        .map(|&cidr| {
            let mask = network.node_mask(IpFamily::of_cidr(cidr));
            let blocks = Blocks { cidr, mask };
            // The machine of a deleted Node may still run pods, so its CIDR is reused last.
            let overlaps = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
            let reusable = blocks.free(&assigned);
            let released = &released;
            let reusable = reusable.filter(move |net| released.iter().any(|r| overlaps(r, net)));
            blocks.free(&avoided).chain(reusable)
        })
        .collect();
    let mut plan = Plan {
        independent: true,
        ..Plan::default()
    };
    for node in unassigned.into_iter().take(MAX_NODES_PER_PLAN) {
        let cidrs: Option<Vec<String>> = free
            .iter_mut()
            .map(|blocks| Some(blocks.next()?.to_string()))
            .collect();
        plan.push(cidrs.map_or_else(|| not_available(node), |cidrs| assign(node, &cidrs)));
    }
    plan
}

fn assign(node: &Node, cidrs: &[String]) -> Action {
    Action::Patch {
        kind: Kind::Node,
        key: meta::key(&node.metadata),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": { "uid": node.metadata.uid },
            "spec": { "podCIDR": cidrs.first(), "podCIDRs": cidrs },
        }),
        subresource: "",
        preconditions: Vec::new(),
    }
}

fn not_available(node: &Node) -> Action {
    let message = format!(
        "Node {} status is now: CIDRNotAvailable. Every pod CIDR in the cluster CIDR belongs \
             to another node; delete the Nodes that no longer exist",
        meta::name(&node.metadata)
    );
    Action::event(
        Kind::Node,
        &node.metadata,
        EventType::Normal,
        "CIDRNotAvailable",
        message,
    )
}

/// A cluster CIDR, divided into blocks with the prefix length `mask`.
#[derive(Clone, Copy)]
struct Blocks {
    cidr: IpNet,
    mask: u8,
}

impl Blocks {
    fn host_bits(self) -> u8 {
        self.cidr.max_prefix_len() - self.mask
    }

    fn count(self) -> u128 {
        1 << (self.mask - self.cidr.prefix_len())
    }

    /// Returns the indexes of all blocks that a node's pod CIDR overlaps, or `None` if it is
    /// outside the cluster CIDR. A preset pod CIDR can be larger than a block.
    fn occupied_by(self, pod_cidr: IpNet) -> Option<Range<u128>> {
        if pod_cidr.contains(&self.cidr) {
            return Some(0..self.count());
        }
        let base = cidr::to_number(self.cidr.network());
        let index = |address| (cidr::to_number(address) - base) >> self.host_bits();
        self.cidr
            .contains(&pod_cidr)
            .then(|| index(pod_cidr.network())..index(pod_cidr.broadcast()) + 1)
    }

    /// Returns the blocks that overlap none of the `assigned` CIDRs, in ascending order.
    fn free(self, assigned: &[IpNet]) -> impl Iterator<Item = IpNet> + use<> {
        let occupied = assigned.iter().filter_map(|net| self.occupied_by(*net));
        free_blocks(occupied.collect(), self.count()).filter_map(move |index| {
            IpNet::new(cidr::nth(self.cidr, index << self.host_bits())?, self.mask).ok()
        })
    }
}

/// Returns the indexes below `count` that are in none of the `occupied` ranges, in ascending order.
fn free_blocks(mut occupied: Vec<Range<u128>>, count: u128) -> impl Iterator<Item = u128> {
    occupied.sort_unstable_by_key(|range| range.start);
    occupied.push(count..count);
    let mut next = 0;
    occupied.into_iter().flat_map(move |range| {
        let gap = next..range.start;
        next = next.max(range.end);
        gap
    })
}

#[cfg(test)]
mod tests {
    use kontiki_base::env::WallMs;
    use kontiki_base::object::ObjectKey;

    use super::*;
    use crate::cluster_state::{Change, ClusterState};

    fn add_node(state: &mut ClusterState, name: &str, cidr: Option<&str>) {
        let object = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": { "name": name, "uid": name },
            "spec": { "podCIDR": cidr },
        });
        state
            .apply(Kind::Node, Change::Upsert(object.to_string().as_bytes()))
            .unwrap();
    }

    fn planned_allocations(state: &ClusterState) -> Vec<String> {
        let key = ObjectKey::default();
        let plan = reconcile(&Input {
            key: &key,
            state,
            now: WallMs(0),
            failure: None,
        });
        plan.actions
            .iter()
            .map(|a| match a {
                Action::Patch { key, patch, .. } => format!(
                    "{} {}",
                    key.name,
                    patch["spec"]["podCIDRs"]
                        .to_string()
                        .replace(['[', '"', ']'], "")
                ),
                Action::Event { reason, .. } => (*reason).to_owned(),
                other => panic!("{other:?}"),
            })
            .collect()
    }

    #[test]
    fn ipam_assigns_first_free_cidr_to_nodes_without_one() {
        let mut state = ClusterState::default();
        add_node(&mut state, "a", Some("10.244.1.0/24"));
        add_node(&mut state, "b", None);
        add_node(&mut state, "c", None);
        add_node(&mut state, "d", Some("192.168.0.0/24"));
        assert_eq!(
            planned_allocations(&state),
            ["b 10.244.0.0/24", "c 10.244.2.0/24"]
        );
        state.settings.network.cluster_cidrs = vec!["10.244.0.0/23".parse().unwrap()];
        assert_eq!(
            planned_allocations(&state),
            ["b 10.244.0.0/24", "CIDRNotAvailable"]
        );
    }

    #[test]
    fn ipam_reuses_the_cidr_of_a_deleted_node_last() {
        let mut state = ClusterState::default();
        state.settings.network.cluster_cidrs = vec!["10.244.0.0/23".parse().unwrap()];
        add_node(&mut state, "a", Some("10.244.0.0/24"));
        let key = ObjectKey::new("", "a");
        state.apply(Kind::Node, Change::Remove(&key)).unwrap();
        add_node(&mut state, "b", None);
        add_node(&mut state, "c", None);
        assert_eq!(
            planned_allocations(&state),
            ["b 10.244.1.0/24", "c 10.244.0.0/24"]
        );
    }

    #[test]
    fn ipam_skips_every_block_that_a_preset_cidr_overlaps() {
        for (preset, expected) in [
            ("10.244.0.0/23", "c 10.244.2.0/24"),
            ("10.244.1.7/22", "c 10.244.4.0/24"),
            ("10.244.0.128/25", "c 10.244.2.0/24"),
            ("10.0.0.0/8", "CIDRNotAvailable"),
            ("10.243.0.0/16", "c 10.244.0.0/24"),
            ("10.245.0.0/16", "c 10.244.0.0/24"),
        ] {
            let mut state = ClusterState::default();
            add_node(&mut state, "a", Some(preset));
            add_node(&mut state, "b", Some("10.244.1.0/24"));
            add_node(&mut state, "c", None);
            assert_eq!(planned_allocations(&state), [expected], "{preset}");
        }
    }

    #[test]
    fn ipam_assigns_one_cidr_per_family_beyond_256_nodes() {
        let mut state = ClusterState::default();
        let network = &mut state.settings.network;
        network.cluster_cidrs = ["fd00:42::/48", "10.40.0.0/14"]
            .map(|c| c.parse().unwrap())
            .into();
        network.node_mask_ipv4 = 25;
        add_node(&mut state, "a", Some("10.40.0.0/16"));
        add_node(&mut state, "b", Some("fd00:42::/56"));
        add_node(&mut state, "c", None);
        add_node(&mut state, "d", None);
        assert_eq!(
            planned_allocations(&state),
            [
                "c fd00:42:0:100::/64,10.41.0.0/25",
                "d fd00:42:0:101::/64,10.41.0.128/25"
            ]
        );
    }
}
