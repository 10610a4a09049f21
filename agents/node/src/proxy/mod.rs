//! The node's Service proxy (kube-proxy in nftables mode) and NetworkPolicy enforcement.
//!
//! Both are implemented purely as nftables rules, so they keep working while the agent or all
//! servers are down. [`kontiki_control::proxy`] generates the rules. This module watches the
//! objects, applies the rules, deletes stale conntrack entries, answers load balancer health
//! checks, and detects conflicts with the ports of the host and the cluster.
//!
//! - `service_cache`, `node_network`, `network_policy`: the inputs of the rules
//! - `nftables`, `conntrack`: apply the rules, and delete the entries that they made stale
//! - `healthz`, `service_health`, `http_server`: health checks
//! - `conflicts`, `host`, `sockets`: port conflicts

mod conflicts;
mod conntrack;
mod healthz;
mod host;
mod http_server;
mod network_policy;
mod nftables;
mod node_network;
mod service_cache;
mod service_health;
mod sockets;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

pub(crate) use conflicts::check_host_ports;
use healthz::ProxyHealth;
use host::HostScanner;
use kontiki_client::api::{Client, Scope};
use kontiki_control::Kind;
use kontiki_control::proxy::NodeNetwork;
pub(crate) use nftables::RuleSyncErrors;
use service_cache::{ServiceCache, WatchedKind};
use tokio::sync::watch;

use crate::api::events::NodeEventRecorder;
use crate::api::reflector::run_reflector;
use crate::config::NodeConfig;

/// Keeps the nftables rules for Services and NetworkPolicies up to date, unless the node does not
/// use the built-in proxy.
pub(super) async fn run(config: NodeConfig, client: Client, sync_errors: RuleSyncErrors) {
    // A simulated or loopback node has no network of its own in which to install rules.
    if config.runtime.is_simulated() || config.node_ip.is_loopback() {
        return;
    }
    if config.policy.external_proxy {
        return nftables::delete_tables(&config).await;
    }
    let IpAddr::V4(address) = config.node_ip else {
        tracing::warn!(
            node = %config.name,
            address = %config.node_ip,
            "the Service proxy is disabled: it supports only IPv4, and the node IP is not an IPv4 \
             address"
        );
        return;
    };
    serve(&config, &client, address, &sync_errors).await;
}

/// State that is kept when the [`NodeNetwork`] changes.
struct ProxyContext {
    health: Arc<ProxyHealth>,
    host: HostScanner,
    events: NodeEventRecorder,
}

/// Runs all parts of the proxy on a node with this address. Never returns.
async fn serve(
    config: &NodeConfig,
    client: &Client,
    address: Ipv4Addr,
    sync_errors: &RuleSyncErrors,
) {
    let context = ProxyContext {
        health: Arc::new(ProxyHealth::new(Arc::clone(&config.env))),
        host: HostScanner::default(),
        events: NodeEventRecorder::start(client.clone(), &config.env, &config.name),
    };
    let (network_sender, mut network_updates) = watch::channel(None);
    let own_node = Scope {
        field_selector: format!("metadata.name={}", config.name),
        ..Scope::default()
    };
    let node_reflector = run_reflector(client, &config.env, Kind::Node, &own_node, |event| {
        node_network::apply_node_event(config, address, event, &network_sender, &context.health)
    });
    let service_proxy = async {
        let mut reserved_updates = context.host.reserved.subscribe();
        loop {
            let node_network = network_updates.borrow_and_update().clone();
            let reserved = reserved_updates.borrow_and_update().clone();
            let node_network =
                node_network
                    .zip(reserved)
                    .map(|(node_network, reserved)| NodeNetwork {
                        reserved,
                        ..node_network
                    });
            tokio::select! {
                () = Box::pin(run_service_proxy(
                    config,
                    client,
                    node_network,
                    sync_errors,
                    &context,
                )) => {}
                changed = network_updates.changed() => {
                    if changed.is_err() {
                        return
                    }
                }
                changed = reserved_updates.changed() => {
                    if changed.is_err() {
                        return
                    }
                }
            }
        }
    };
    let policies = Box::pin(network_policy::run(config, client, sync_errors));
    tokio::join!(
        node_reflector,
        service_proxy,
        policies,
        context.host.run(config, address),
        healthz::serve(&context.health)
    );
}

/// Runs the Service proxy for one [`NodeNetwork`], or idles if there is none yet because the node
/// has no pod CIDR. Never returns.
async fn run_service_proxy(
    config: &NodeConfig,
    client: &Client,
    node_network: Option<NodeNetwork>,
    sync_errors: &RuleSyncErrors,
    context: &ProxyContext,
) {
    let Some(node_network) = node_network else {
        return std::future::pending().await;
    };
    let cache = ServiceCache::new(node_network, Arc::clone(&context.health));
    let all_namespaces = Scope::default();
    tokio::join!(
        run_reflector(
            client,
            &config.env,
            Kind::Service,
            &all_namespaces,
            |event| cache.apply_event(WatchedKind::Services, event)
        ),
        run_reflector(
            client,
            &config.env,
            Kind::EndpointSlice,
            &all_namespaces,
            |event| cache.apply_event(WatchedKind::EndpointSlices, event)
        ),
        nftables::run_sync_loop(config, &cache, "Services", sync_errors),
        service_health::run(config, cache.health_checks.subscribe(), &context.health),
        conflicts::report_conflicts(config, &cache, &context.host, &context.events),
    );
}
