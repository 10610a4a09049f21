//! Node-local cluster DNS server, in place of CoreDNS. Each pod queries the agent on its own node,
//! at the cluster-wide DNS address.
//!
//! Cluster names are answered from a local cache of Services and EndpointSlices, so DNS keeps
//! working while no API server is up. The cache is saved to disk for an agent that restarts during
//! such an outage. All other queries are forwarded to the node's own nameservers, and their
//! responses are cached.
//!
//! [`kontiki_control::dns`] decides which records a name has.
//!
//! - `address`, `listen`: the DNS address on this node, and its UDP and TCP listeners
//! - `handler`, `wire`: answer one request, and encode the response
//! - `service_cache`, `snapshot`: the cache of Services, and its copy on disk
//! - `forward`, `upstream`, `cache`: queries for external names
//! - `metrics`: query counters

mod address;
mod cache;
mod forward;
mod handler;
mod listen;
mod metrics;
mod service_cache;
mod snapshot;
#[cfg(test)]
mod tests;
mod upstream;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use forward::Forwarder;
use handler::QueryHandler;
use kontiki_base::env::{Env, Task};
use kontiki_client::api::Client;
use kontiki_control::dns::ReverseCidr;
pub(super) use metrics::DnsMetrics;
use service_cache::ServiceCache;

use crate::config::NodeConfig;
use crate::host::blocking;
use crate::host::resolv_conf::HostResolvConf;

/// Delay before retrying after the DNS address could not be bound.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often the DNS address is assigned again and `resolv.conf` is reloaded. Reconfiguring the
/// host's network can flush the address and change the nameservers.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Serves DNS on `address` until the returned tasks are aborted. Services are watched in a separate
/// task, so that the watch cannot delay queries.
pub(super) fn start(
    config: &NodeConfig,
    address: IpAddr,
    client: &Client,
    metrics: &Arc<DnsMetrics>,
) -> Vec<Task> {
    let env = Arc::clone(&config.env);
    let address = SocketAddr::new(address, upstream::DNS_PORT);
    let reverse_cidrs = [&config.cluster_cidr, &config.service_cidr]
        .into_iter()
        .filter_map(|cidr| ReverseCidr::parse(cidr))
        .collect();
    let service_cache = Arc::new(ServiceCache::new(reverse_cidrs));
    let forwarder = Forwarder::new(Arc::clone(&env), Arc::clone(metrics));
    let handler = Arc::new(QueryHandler::new(
        Arc::clone(&service_cache),
        forwarder,
        Arc::clone(&env),
        Arc::clone(metrics),
    ));
    let client = client.clone();
    let sync_env = Arc::clone(&env);
    let snapshot_path = config.data_dir.join("names.json");
    let sync_services = async move {
        tokio::join!(
            service_cache.run(&client, &sync_env),
            snapshot::run(&service_cache, &snapshot_path, &sync_env)
        );
    };
    vec![
        env.spawn(
            "DNS server",
            Box::pin(serve(
                config.name.clone(),
                address,
                handler,
                Arc::clone(&env),
            )),
        ),
        env.spawn("DNS service cache", Box::pin(sync_services)),
    ]
}

async fn reload_upstreams(handler: &QueryHandler, own_ip: IpAddr) {
    match blocking::run(HostResolvConf::read).await {
        Ok(resolv_conf) => handler
            .forwarder
            .set_servers(upstream::usable_servers(&resolv_conf, own_ip)),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read resolv.conf; cluster DNS keeps its upstream servers"
            )
        }
    }
}

async fn serve(node: String, address: SocketAddr, handler: Arc<QueryHandler>, env: Arc<dyn Env>) {
    loop {
        reload_upstreams(&handler, address.ip()).await;
        // Try to bind even if the address cannot be added: it may already exist.
        let assigned = address::assign(address).await;
        match address::bind(address).await {
            Ok((udp, tcp)) => {
                tracing::info!(%node, %address, "serving cluster DNS");
                let resync = async {
                    loop {
                        env.sleep(RESYNC_INTERVAL).await;
                        reload_upstreams(&handler, address.ip()).await;
                        if let Err(error) = address::assign(address).await {
                            tracing::warn!(
                                %node,
                                error = %format_args!("{error:#}"),
                                "cannot assign the cluster DNS address to this node or open the \
                                 firewall for it"
                            );
                        }
                    }
                };
                tokio::join!(
                    listen::serve_udp(Arc::new(udp), &handler, &env),
                    listen::serve_tcp(tcp, &handler, &env),
                    resync
                );
            }
            Err(error) => {
                let address_error = assigned.err().map(|e| format!("{e:#}")).unwrap_or_default();
                tracing::warn!(
                    %node,
                    %address,
                    %error,
                    address_error,
                    "cluster DNS is unavailable on this node: cannot bind its address; port 53 \
                     must be free on that address"
                );
            }
        }
        env.sleep(RETRY_DELAY).await;
    }
}
