//! Node-local cluster DNS server, in place of CoreDNS. Each pod queries the agent on its own node,
//! at the cluster-wide DNS address.
//!
//! Cluster names are answered from a local cache of Services and EndpointSlices, so DNS keeps
//! working while no API server is up. The cache is saved to disk for an agent that restarts during
//! such an outage. All other queries are forwarded to the node's own nameservers, and their
//! responses are cached.
//!
//! [`kontiki_model::dns`] decides which records a name has.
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

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use address::{LISTEN_PORT, listen_address};
use forward::Forwarder;
use handler::QueryHandler;
use kontiki_base::env::{Env, Task};
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::cluster_network::Backend;
use kontiki_model::dns::Zones;
pub(super) use metrics::DnsMetrics;
use service_cache::ServiceCache;

use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::faults::DnsFaults;
use crate::host::blocking;
use crate::host::netfilter::wait_for_flush;
use crate::host::resolv_conf::HostResolvConf;
use crate::network::{NetworkProblems, Source};

/// Delay before retrying after the DNS address could not be bound.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often the DNS address is assigned again and `resolv.conf` is reloaded. Reconfiguring the
/// host's network can flush the address and change the nameservers.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// How the DNS server is connected to its node.
struct HostSettings {
    dns_ip: IpAddr,
    /// The destination port of queries, as the node's packet filters see it.
    filtered_port: u16,
    resolv_conf: Option<PathBuf>,
}

/// Serves DNS on `address` until the returned tasks are aborted. Services are indexed in a separate
/// task, so that updates cannot delay queries.
pub(super) fn start(
    config: &NodeConfig,
    address: IpAddr,
    feed: Arc<FeedCache>,
    metrics: &Arc<DnsMetrics>,
    problems: &Arc<NetworkProblems>,
    faults: Arc<DnsFaults>,
) -> Vec<Task> {
    let env = Arc::clone(&config.env);
    let service_cache = Arc::new(ServiceCache::new(Zones::from(&config.network.cluster)));
    let forwarder = Forwarder::new(Arc::clone(&env), Arc::clone(metrics))
        .with_stub_domains(&config.network.stub_domains);
    let handler = Arc::new(QueryHandler::new(
        Arc::clone(&service_cache),
        forwarder,
        Arc::clone(&env),
        Arc::clone(metrics),
        faults,
    ));
    let sync_env = Arc::clone(&env);
    let snapshot_path = config.data_dir.join("names.json");
    let sync_services = async move {
        tokio::join!(
            service_cache.run(&feed),
            snapshot::run(&service_cache, &snapshot_path, &sync_env)
        );
    };
    let host = HostSettings {
        dns_ip: address,
        filtered_port: match config.network.effective_backend() {
            Backend::None => upstream::DNS_PORT,
            _ => LISTEN_PORT,
        },
        resolv_conf: config.network.resolv_conf.clone(),
    };
    vec![
        env.spawn(
            "DNS server",
            Box::pin(serve(host, handler, Arc::clone(problems), Arc::clone(&env))),
        ),
        env.spawn("DNS service cache", Box::pin(sync_services)),
    ]
}

async fn reload_upstreams(handler: &QueryHandler, host: &HostSettings) {
    let path = host.resolv_conf.clone();
    let own_ip = host.dns_ip;
    let servers = blocking::run(move || {
        HostResolvConf::read(path.as_deref()).map(|conf| upstream::usable_servers(&conf, own_ip))
    });
    match servers.await {
        Ok(servers) => handler.forwarder.set_servers(servers),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read resolv.conf; cluster DNS keeps its upstream servers"
            )
        }
    }
}

async fn serve(
    mut host: HostSettings,
    handler: Arc<QueryHandler>,
    problems: Arc<NetworkProblems>,
    env: Arc<dyn Env>,
) {
    let dns_ip = host.dns_ip;
    host.filtered_port = address::supported_filtered_port(dns_ip, host.filtered_port).await;
    let address = listen_address(IpFamily::of(dns_ip));
    loop {
        let is_assigned = resync(&host, &handler).await;
        // Try to bind even if a step has failed: the address may exist.
        match address::bind(address).await {
            Ok((udp, tcp)) => {
                problems.set(Source::Dns, None);
                tracing::info!(address = %dns_ip, "serving cluster DNS");
                tokio::join!(
                    listen::serve_udp(Arc::new(udp), &handler, &env),
                    listen::serve_tcp(tcp, &handler, &env),
                    keep_in_sync(&host, is_assigned, &handler, &problems, env.as_ref())
                );
            }
            Err(error) => {
                let problem = format!("cluster DNS is unavailable: cannot bind {address}: {error}");
                problems.set(Source::Dns, Some(problem));
            }
        }
        env.sleep(RETRY_DELAY).await;
    }
}

/// Reloads the upstream servers and assigns the DNS address. Returns whether it is assigned.
async fn resync(host: &HostSettings, handler: &QueryHandler) -> bool {
    reload_upstreams(handler, host).await;
    let assigned = address::assign(host.dns_ip, host.filtered_port).await;
    assigned
        .inspect_err(|error| tracing::warn!("cannot set up the cluster DNS address: {error:#}"))
        .is_ok()
}

/// Never returns.
async fn keep_in_sync(
    host: &HostSettings,
    mut is_assigned: bool,
    handler: &QueryHandler,
    problems: &NetworkProblems,
    env: &dyn Env,
) {
    let family = IpFamily::of(host.dns_ip);
    let canary = [address::canary(family)];
    loop {
        tokio::select! {
            () = env.sleep(if is_assigned { RESYNC_INTERVAL } else { RETRY_DELAY }) => {}
            () = wait_for_flush(env, &canary), if is_assigned => {}
            () = address::wait_until_closed(env, family), if is_assigned => {}
        }
        is_assigned = resync(host, handler).await;
        problems.set(Source::Dns, handler.forwarder.problem());
    }
}
