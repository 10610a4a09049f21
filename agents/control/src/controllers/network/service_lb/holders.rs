//! Chooses the node that holds each allocated address.
//!
//! A move breaks the connections to the address, so it stays on its node unless another one is
//! better. Of the best nodes, the one that holds the fewest addresses gets it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointConditions;
use kontiki_machinery::cidr::{self, IpFamily, IpNet};

use super::inputs::{has_local_traffic_policy, is_excluded, sync_failed_event};
use super::reachability::Reachability;
use crate::cluster_state::ClusterState;
use crate::controllers::network::slices::slices_of;
use crate::load_balancer::SUBNETS_ANNOTATION;
use crate::load_balancer::assignment::{self, Assignment};
use crate::meta;
use crate::network_conditions::has_refused_service_rules;
use crate::plan::Plan;
use crate::suspicion::{Suspicion, is_suspected};
use crate::taint::TO_BE_DELETED_TAINT;

/// A node whose agent can hold addresses.
#[derive(PartialEq)]
pub(super) struct Eligible {
    subnets: Vec<IpNet>,
    /// Whether it is ready, and not about to be deleted.
    is_available: bool,
    is_suspected: bool,
    /// This is also true while too many nodes are silent to suspect any.
    is_silent: bool,
    has_broken_network: bool,
    is_cordoned: bool,
    is_behind_nat: bool,
}

/// What speaks against a node as the holder of an address, the worst first. None of it rules the
/// node out, because it is still better than no holder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Drawbacks {
    is_suspected: bool,
    has_broken_network: bool,
    unreachable_endpoints: usize,
    /// A cordon usually precedes a reboot.
    is_cordoned: bool,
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
        is_silent: Suspicion::of(node) != Suspicion::Cleared,
        has_broken_network: has_refused_service_rules(node)
            || meta::node_condition_status(node, "NetworkUnavailable") == "True",
        is_cordoned: node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true),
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
    reachability: Reachability<'a>,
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
            reachability: Reachability::new(state),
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
        let endpoints = self.endpoints_at_risk(shared);
        let drawbacks = |name: &str, node: &Eligible| {
            let is_cut = |other: &&&str| self.reachability.is_cut(name, other);
            Drawbacks {
                is_suspected: node.is_suspected,
                has_broken_network: node.has_broken_network,
                unreachable_endpoints: endpoints.iter().filter(is_cut).count(),
                is_cordoned: node.is_cordoned,
            }
        };
        let candidates = self.eligible.iter().filter(|(name, _)| can_serve(name));
        let best = candidates.min_by_key(|(name, node)| {
            // This is too uncertain to take an address away, but enough not to give one.
            let is_doubtful = node.is_silent || self.reachability.is_isolated(name);
            let load = load.get(**name).copied().unwrap_or(0);
            (is_doubtful, drawbacks(name, node), load)
        });
        let current = shared
            .current_holder()
            .filter(|name| on_link(name).is_some());
        // If no node is ready, the holder may only be cut off from the servers, and still serve.
        let Some((best, best_node)) = best else {
            return current;
        };
        let is_as_good = |name: &String| {
            let node = on_link(name).filter(|_| can_serve(name));
            node.is_some_and(|node| drawbacks(name, node) <= drawbacks(best, best_node))
        };
        current.filter(is_as_good).or(Some((*best).to_owned()))
    }

    /// Returns the node of each ready endpoint to which the holder sends traffic over the pod
    /// network. Returns nothing while that network has no failures.
    fn endpoints_at_risk(&self, shared: &Shared<'_>) -> Vec<&'a str> {
        let mut nodes = Vec::new();
        let family = IpFamily::of(shared.address).name();
        for service in &shared.services {
            if self.reachability.has_failures() && !has_local_traffic_policy(service) {
                let key = meta::key(&service.metadata);
                let ready = slices_of(self.state, &key)
                    .filter(|slice| slice.address_type == family)
                    .flat_map(|slice| slice.endpoints.iter().flatten())
                    .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true))
                    .filter_map(|endpoint| self.state.node(endpoint.node_name.as_deref()?));
                nodes.extend(ready.map(|node| meta::name(&node.metadata)));
            }
        }
        nodes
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
