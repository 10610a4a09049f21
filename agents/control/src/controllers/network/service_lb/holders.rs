//! Chooses the node that holds each allocated address.
//!
//! A move breaks the connections to the address, so it stays on its node for as long as that node
//! qualifies. Otherwise it goes to the qualified node that holds the fewest addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointConditions;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};

use super::inputs::{has_local_traffic_policy, is_excluded, sync_failed_event};
use crate::cluster_state::ClusterState;
use crate::controllers::network::slices::slices_of;
use crate::load_balancer::SUBNETS_ANNOTATION;
use crate::load_balancer::assignment::{self, Assignment};
use crate::meta;
use crate::plan::Plan;
use crate::suspicion::is_suspected;
use crate::taint::TO_BE_DELETED_TAINT;

/// A node whose agent can hold addresses.
#[derive(PartialEq)]
pub(super) struct Eligible {
    subnets: Vec<IpNet>,
    /// Whether it is ready, and not about to be deleted.
    is_available: bool,
    is_suspected: bool,
    is_behind_nat: bool,
}

pub(super) fn eligibility(node: &Node) -> Option<Eligible> {
    let list = meta::annotation(&node.metadata, SUBNETS_ANNOTATION)?;
    let subnets = list.split(',').filter_map(|text| cidr::parse(text).ok());
    let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    let is_leaving = taints.any(|taint| taint.key == TO_BE_DELETED_TAINT);
    (!is_excluded(node)).then(|| Eligible {
        subnets: subnets.collect(),
        is_available: meta::is_node_ready(node) && !is_leaving,
        is_suspected: is_suspected(node),
        is_behind_nat: meta::is_behind_nat(node),
    })
}

/// An address with the Services that have it.
struct Shared<'a> {
    address: IpAddr,
    services: Vec<&'a Service>,
}

impl Shared<'_> {
    /// Returns the node that the most recently written of the Services names.
    fn current_holder(&self) -> Option<String> {
        let of_service = |service: &&Service| {
            let found = assignment::of_service(service).find(|a| a.address == self.address)?;
            Some((meta::revision(&service.metadata), found.node))
        };
        self.services.iter().filter_map(of_service).max()?.1
    }
}

pub(super) struct Nodes<'a> {
    state: &'a ClusterState,
    eligible: BTreeMap<&'a str, Eligible>,
    /// The subnets of all eligible nodes.
    pub(super) subnets: BTreeSet<IpNet>,
}

impl<'a> Nodes<'a> {
    pub(super) fn new(state: &'a ClusterState) -> Self {
        let nodes = state.nodes.all();
        let eligible: BTreeMap<_, _> = nodes
            .filter_map(|node| Some((meta::name(&node.metadata), eligibility(node)?)))
            .collect();
        let subnets = eligible.values().flat_map(|node| node.subnets.clone());
        Self {
            state,
            subnets: subnets.collect(),
            eligible,
        }
    }

    /// Returns the assignments of each of the `services`, given its `addresses`.
    pub(super) fn place(
        &self,
        services: &[&Service],
        addresses: &[Vec<IpAddr>],
        plan: &mut Plan,
    ) -> Vec<Vec<Assignment>> {
        let mut by_address = BTreeMap::new();
        for (&service, addresses) in services.iter().zip(addresses) {
            for &address in addresses {
                let services = Vec::new();
                let shared = by_address.entry(address);
                shared
                    .or_insert(Shared { address, services })
                    .services
                    .push(service);
            }
        }
        let mut load: BTreeMap<String, usize> = BTreeMap::new();
        for holder in by_address.values().filter_map(Shared::current_holder) {
            *load.entry(holder).or_default() += 1;
        }
        let mut holders = BTreeMap::new();
        for shared in by_address.values() {
            let holder = self.choose(shared, &load, plan);
            let previous = shared.current_holder();
            if let Some(count) = previous.and_then(|node| load.get_mut(&node)) {
                *count -= 1;
            }
            if let Some(node) = holder {
                *load.entry(node.clone()).or_default() += 1;
                holders.insert(shared.address, node);
            }
        }
        let assign = |address: &IpAddr| Assignment {
            address: *address,
            node: holders.get(address).cloned(),
        };
        let assign_all = |addresses: &Vec<IpAddr>| addresses.iter().map(assign).collect();
        addresses.iter().map(assign_all).collect()
    }

    fn choose(
        &self,
        shared: &Shared<'_>,
        load: &BTreeMap<String, usize>,
        plan: &mut Plan,
    ) -> Option<String> {
        let address = shared.address;
        // A range outside all subnets is one that the router sends to the nodes' link.
        let is_in_subnet = self.subnets.iter().any(|subnet| subnet.contains(&address));
        let is_on_link = |node: &&Eligible| {
            !is_in_subnet || node.subnets.iter().any(|subnet| subnet.contains(&address))
        };
        // A private subnet behind NAT can have the same addresses, and still be another link.
        let mut on_any_link = self.eligible.values().filter(is_on_link);
        let has_direct = on_any_link.any(|node| !node.is_behind_nat);
        let on_link = |name: &str| {
            let node = self.eligible.get(name).filter(is_on_link);
            node.filter(|node| !(has_direct && node.is_behind_nat))
        };
        let can_hold = |name: &str| on_link(name).is_some_and(|node| node.is_available);
        let preferred = self.nodes_with_endpoints(shared, can_hold, plan);
        let can_serve =
            |name: &str| can_hold(name) && (preferred.is_empty() || preferred.contains(name));
        let is_trusted = |name: &str| on_link(name).is_some_and(|node| !node.is_suspected);
        // A suspected node may well be alive, so it is better than one that cannot serve.
        let has_trusted = (self.eligible.keys()).any(|name| can_serve(name) && is_trusted(name));
        let qualifies = |name: &str| can_serve(name) && (is_trusted(name) || !has_trusted);
        let current = shared
            .current_holder()
            .filter(|name| on_link(name).is_some());
        if current.as_deref().is_some_and(qualifies) {
            return current;
        }
        let qualified = self.eligible.keys().copied().filter(|name| qualifies(name));
        let least_loaded = qualified.min_by_key(|name| load.get(*name).copied().unwrap_or(0));
        // If no node is ready, the holder may only be cut off from the servers, and still serve.
        least_loaded.map(str::to_owned).or(current)
    }

    /// With `externalTrafficPolicy: Local`, returns the nodes that can hold the address and have
    /// ready endpoints or, if there are none, terminating ones that still serve.
    fn nodes_with_endpoints(
        &self,
        shared: &Shared<'_>,
        can_hold: impl Fn(&str) -> bool,
        plan: &mut Plan,
    ) -> BTreeSet<&'a str> {
        let mut services = shared.services.iter();
        let Some(service) = services.find(|service| has_local_traffic_policy(service)) else {
            return BTreeSet::new();
        };
        let key = meta::key(&service.metadata);
        let family = IpFamily::of(shared.address).name();
        let nodes_where = |condition: fn(&EndpointConditions) -> Option<bool>| -> BTreeSet<_> {
            slices_of(self.state, &key)
                .filter(|slice| slice.address_type == family)
                .flat_map(|slice| slice.endpoints.iter().flatten())
                .filter(|e| e.conditions.as_ref().and_then(condition).unwrap_or(true))
                .filter_map(|endpoint| endpoint.node_name.as_deref())
                .collect()
        };
        let usable = |nodes: &BTreeSet<&str>| -> BTreeSet<&'a str> {
            let names = nodes.iter().filter(|name| can_hold(name));
            names
                .filter_map(|name| Some(*self.eligible.get_key_value(*name)?.0))
                .collect()
        };
        let ready = nodes_where(|conditions| conditions.ready);
        let mut found = usable(&ready);
        if found.is_empty() {
            found = usable(&nodes_where(|c| c.serving.or(c.ready)));
        }
        if found.is_empty() && !ready.is_empty() {
            let message = format!(
                "no node that has a ready endpoint can hold {}, which externalTrafficPolicy Local \
                 requires: run a pod on a ready node in that subnet",
                shared.address
            );
            plan.push(sync_failed_event(service, &message));
        }
        found
    }
}
