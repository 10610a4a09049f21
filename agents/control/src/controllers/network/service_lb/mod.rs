//! The built-in load balancer for Services of type LoadBalancer. It ignores Services that have a
//! `loadBalancerClass`, or an address from another load balancer that is outside its own ranges.
//!
//! - `on_nodes`: without address ranges, Services get the addresses of the nodes.
//! - `allocation`: with ranges, each Service gets an address of its own.
//! - `claims`: the addresses that Services have by other means.
//! - `holders`: chooses the node that holds such an address.
//! - `reachability`: which nodes cannot reach each other's pods.
//! - `status`: writes the result, and recognizes what this controller wrote.
//! - `inputs`: accessors of Services and Nodes.

mod allocation;
mod claims;
mod holders;
mod inputs;
mod on_nodes;
mod reachability;
mod status;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use claims::Claims;
use inputs::{
    current_ingress, has_local_traffic_policy, ingress_ips, node_addresses, wants_load_balancer,
};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;
use status::Addresses;

use super::slices::SERVICE_NAME_LABEL;
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::load_balancer::assignment;
use crate::meta;
use crate::network_conditions::unreachable_peers;
use crate::plan::Plan;

/// Uses one key for the whole cluster, so that no address or port is assigned twice.
pub const CONTROLLER: Controller = Controller {
    name: "service-lb-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(100),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let is_affected = match delta {
        Delta::Service(pair) => {
            pair.both()
                .any(|service| is_relevant(service) || may_claim(service))
                && pair.changed(|s| {
                    (
                        s.spec.clone(),
                        current_ingress(s).to_vec(),
                        meta::is_deleting(&s.metadata),
                        s.metadata.annotations.clone(),
                        assignment::condition(s).cloned(),
                    )
                })
        }
        Delta::Node(pair) => {
            let inputs = |node: &Node| {
                (
                    node_addresses(node),
                    meta::is_behind_nat(node),
                    crate::suspicion::is_suspected(node),
                    Vec::from_iter(unreachable_peers(node).into_iter().map(String::from)),
                )
            };
            (pair.changed(inputs) || pair.changed(holders::eligibility))
                && state
                    .services
                    .all()
                    .any(|service| wants_load_balancer(service))
        }
        Delta::EndpointSlice(pair) => pair
            .latest()
            .and_then(|slice| service_of(state, slice))
            .is_some_and(|service| {
                let has_ranges = !state.settings.load_balancer.ranges.is_empty();
                let has_failures = || state.nodes.all().any(|n| !unreachable_peers(n).is_empty());
                (has_ranges && meta::key(&service.metadata) == inputs::api_service())
                    || (wants_load_balancer(service)
                        && (has_local_traffic_policy(service) || (has_ranges && has_failures())))
            }),
        _ => false,
    };
    if is_affected {
        enqueue.singleton();
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    if state.services.all().any(|service| is_relevant(service)) {
        enqueue.singleton();
    }
}

fn service_of<'a>(state: &'a ClusterState, slice: &EndpointSlice) -> Option<&'a Arc<Service>> {
    let name = meta::label(&slice.metadata, SERVICE_NAME_LABEL)?;
    state
        .services
        .get(&ObjectKey::new(meta::namespace(&slice.metadata), name))
}

fn is_relevant(service: &Service) -> bool {
    wants_load_balancer(service) || status::may_be_own(service)
}

fn may_claim(service: &Service) -> bool {
    let external_ips = service.spec.as_ref().and_then(|s| s.external_ips.as_ref());
    external_ips.is_some_and(|ips| !ips.is_empty())
        || !current_ingress(service).is_empty()
        || inputs::node_ports(service).next().is_some()
}

/// Returns whether all addresses in the status are in the ranges. The administrator has then given
/// this controller the addresses of the load balancer that wrote them.
fn is_adoptable(state: &ClusterState, service: &Service) -> bool {
    let settings = &state.settings.load_balancer;
    let is_in_range = |ip: &_| settings.ranges.iter().any(|range| range.contains(*ip));
    wants_load_balancer(service)
        && !settings.is_disabled
        && ingress_ips(service).filter(is_in_range).count() == current_ingress(service).len()
}

/// Reconciles all load balancer Services.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let state = input.state;
    let mut plan = Plan::empty();
    let node_statuses = state.nodes.all().filter_map(|node| node.status.as_ref());
    let node_ips: BTreeSet<&str> = node_statuses
        .flat_map(|status| status.addresses.iter().flatten())
        .map(|entry| entry.address.as_str())
        .collect();
    let mut served = Vec::new();
    let mut claims = Claims::default();
    for service in state.services.all() {
        claims.add_external_ips(service);
        if status::is_foreign(service, &node_ips) && !is_adoptable(state, service) {
            claims.add_ingress(service);
            plan.actions.extend(status::disown(service));
        } else if wants_load_balancer(service) && !state.settings.load_balancer.is_disabled {
            served.push(service.as_ref());
        } else if is_relevant(service) {
            let none = Addresses::OfNodes(Vec::new());
            plan.actions
                .extend(status::update(service, &none, input.now));
        }
    }
    served.sort_by_cached_key(|service| {
        let created = service.metadata.creation_timestamp.as_ref();
        (created.map(meta::millis), meta::key(&service.metadata))
    });
    let addresses = assign(state, &served, &claims, &mut plan);
    for (service, addresses) in served.iter().zip(&addresses) {
        plan.actions
            .extend(status::update(service, addresses, input.now));
    }
    // A failed write for one Service must not block the others.
    plan.independent = !plan.actions.is_empty();
    plan
}

/// Returns the addresses of each of the `services`, which are ordered by age.
fn assign(
    state: &ClusterState,
    services: &[&Service],
    claims: &Claims<'_>,
    plan: &mut Plan,
) -> Vec<Addresses> {
    if state.settings.load_balancer.ranges.is_empty() {
        let addresses = on_nodes::assign(state, services, claims, plan).into_iter();
        return addresses.map(Addresses::OfNodes).collect();
    }
    let nodes = holders::Nodes::new(state);
    let allocated = allocation::allocate(state, &nodes.subnets, services, claims, plan);
    let assignments = nodes.place(services, &allocated, plan).into_iter();
    assignments.map(Addresses::Allocated).collect()
}
