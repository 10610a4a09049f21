//! The node's Service proxy (kube-proxy in nftables mode) and NetworkPolicy enforcement.
//!
//! Both are implemented purely as nftables rules, so they keep working while the agent or all
//! servers are down. [`kontiki_model::proxy`] generates the rules. This module reads the
//! node feed, applies the rules, deletes stale conntrack entries, answers load balancer health
//! checks, and detects conflicts with the ports of the host and the cluster.
//!
//! - `service_cache`, `node_network`, `node_ports`: the inputs of the Service rules
//! - `network_policy`: enforces NetworkPolicies, and tells when a pod may start
//! - `nftables`: applies the rules, and deletes the conntrack entries that they made stale
//! - `healthz`, `service_health`, `metrics`, `http_server`: health checks and metrics
//! - `conflicts`, `host`, `sockets`: port conflicts

mod conflicts;
mod healthz;
mod host;
mod http_server;
mod metrics;
mod network_policy;
mod nftables;
mod node_network;
mod node_ports;
mod service_cache;
mod service_health;
mod sockets;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

pub(crate) use conflicts::check_host_ports;
use futures::future::join_all;
use healthz::ProxyHealth;
use host::HostScanner;
use kontiki_client::api::Client;
use kontiki_model::Kind;
use kontiki_model::proxy::NodeNetwork;
pub(crate) use network_policy::{LocalPod, PolicyEnforcer, Subject, Wait};
pub(crate) use nftables::RuleSyncErrors;
use service_cache::{ServiceCache, WatchedKind};
use tokio::sync::watch;

use crate::api::events::NodeEventRecorder;
use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;

/// Returns whether the agent implements Services and NetworkPolicies.
pub(super) fn is_enabled(config: &NodeConfig) -> bool {
    config.has_own_network() && !config.policy.external_proxy
}

/// Keeps the nftables rules for Services and NetworkPolicies up to date, unless the node does not
/// use the built-in proxy.
pub(super) async fn run(
    config: NodeConfig,
    client: Client,
    feed: Arc<FeedCache>,
    sync_errors: RuleSyncErrors,
    enforcer: Arc<PolicyEnforcer>,
) {
    if is_enabled(&config) {
        tokio::join!(
            Box::pin(serve(&config, &client, &feed, &sync_errors)),
            Box::pin(enforcer.run(&config, &client, &feed, &sync_errors)),
        );
    } else if config.has_own_network() {
        nftables::delete_tables(&config).await;
    }
}

/// State that is kept when the [`NodeNetwork`] changes.
struct ProxyContext {
    health: Arc<ProxyHealth>,
    host: HostScanner,
    node_port_ips: watch::Sender<BTreeSet<IpAddr>>,
    events: NodeEventRecorder,
}

/// Runs all parts of the Service proxy. Never returns.
async fn serve(
    config: &NodeConfig,
    client: &Client,
    feed: &FeedCache,
    sync_errors: &RuleSyncErrors,
) {
    let context = ProxyContext {
        health: Arc::new(ProxyHealth::new(Arc::clone(&config.env))),
        host: HostScanner::default(),
        node_port_ips: watch::Sender::default(),
        events: NodeEventRecorder::start(client.clone(), &config.env, &config.name),
    };
    let (network_sender, mut network_updates) = watch::channel(Vec::new());
    let own_node = feed.reflect(Kind::Node, Some(&config.name), |event| {
        node_network::apply_node_event(config, event, &network_sender, &context.health)
    });
    let service_proxy = async {
        // No rule may be applied before the reserved ports are known. `context` has the sender.
        let _ = context
            .host
            .reserved
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .map(drop);
        loop {
            let networks = network_updates.borrow_and_update().clone();
            let proxy = run_service_proxy(config, feed, networks, sync_errors, &context);
            tokio::select! {
                () = Box::pin(proxy) => {}
                changed = network_updates.changed() => {
                    if changed.is_err() {
                        return
                    }
                }
            }
        }
    };
    tokio::join!(
        own_node,
        service_proxy,
        context.host.run(config),
        node_ports::run(config, &context.node_port_ips),
        healthz::serve(config, &context.health)
    );
}

/// Runs the Service proxy with one [`NodeNetwork`] per IP family, or idles if there are none yet
/// because the node has no pod CIDR. Never returns.
async fn run_service_proxy(
    config: &NodeConfig,
    feed: &FeedCache,
    networks: Vec<NodeNetwork>,
    sync_errors: &RuleSyncErrors,
    context: &ProxyContext,
) {
    if networks.is_empty() {
        return std::future::pending().await;
    }
    let new_cache = |network| ServiceCache::new(network, Arc::clone(&context.health));
    let caches: &Vec<_> = &networks.into_iter().map(new_cache).collect();
    let watch = |kind, watched| {
        feed.reflect(kind, None, move |event| {
            caches
                .iter()
                .for_each(|cache| cache.apply_event(watched, &event))
        })
    };
    let families = caches
        .iter()
        .map(|cache| serve_family(config, cache, sync_errors, context));
    // `biased`, so that the caches know the host before they get their first Service.
    tokio::join!(
        biased;
        track_host(caches, context),
        watch(Kind::Service, WatchedKind::Services),
        watch(Kind::EndpointSlice, WatchedKind::EndpointSlices),
        join_all(families),
    );
}

/// Passes the reserved ports and the addresses for node ports to the caches. Never returns.
async fn track_host(caches: &[ServiceCache], context: &ProxyContext) {
    let mut reserved = context.host.reserved.subscribe();
    let mut node_port_ips = context.node_port_ips.subscribe();
    loop {
        for cache in caches {
            let reserved = reserved.borrow_and_update().clone().unwrap_or_default();
            let ips = node_port_ips.borrow_and_update().clone();
            cache.update_host(reserved, &ips);
        }
        tokio::select! {
            _ = reserved.changed() => {}
            _ = node_port_ips.changed() => {}
        }
    }
}

/// Tells a cache where the host's processes listen, and looks again before a load balancer gets a
/// new port. Never returns.
async fn track_listeners(config: &NodeConfig, cache: &ServiceCache, host: &HostScanner) {
    let mut listening = host.listening.subscribe();
    let mut checked = 0;
    loop {
        let listeners = listening.borrow_and_update().clone();
        cache.update_listeners(&listeners, checked);
        tokio::select! {
            _ = listening.changed() => {}
            () = cache.needs_scan.notified() => {
                checked = cache.port_requests();
                host.scan_listeners(config).await;
            }
        }
    }
}

/// Applies the rules of one IP family, and serves its health checks. Never returns.
async fn serve_family(
    config: &NodeConfig,
    cache: &ServiceCache,
    sync_errors: &RuleSyncErrors,
    context: &ProxyContext,
) {
    let checks = cache.health_checks.subscribe();
    tokio::join!(
        nftables::run_sync_loop(config, cache, "Services", sync_errors),
        track_listeners(config, cache, &context.host),
        service_health::run(config, checks, &context.health),
        conflicts::report_conflicts(config, cache, &context.host, &context.events),
    );
}
