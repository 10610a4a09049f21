//! Node-local cluster DNS server, in place of CoreDNS. Each pod queries the agent on its own node,
//! at the cluster-wide DNS address.
//!
//! Cluster names are answered from a local cache of Services and EndpointSlices, so DNS keeps
//! working while no API server is up. The cache is saved to disk for the next agent, and for the
//! standby process, which answers while the agent does not. All other queries are forwarded to the
//! node's own nameservers, and their responses are cached.
//!
//! [`kontiki_model::dns`] decides which records a name has.
//!
//! - `address`, `listen`: the DNS address on this node, and its UDP and TCP listeners
//! - `handler`, `wire`: answer one request, and encode the response
//! - `service_cache`, `snapshot`: the cache of Services, and its copy on disk
//! - `forward`, `upstream`, `cache`: queries for external names
//! - `settings`, `standby`: what the agent shares with its standby
//! - `metrics`: query counters

mod address;
mod cache;
mod forward;
mod handler;
mod listen;
mod metrics;
mod service_cache;
mod settings;
mod snapshot;
pub(crate) mod standby;
#[cfg(test)]
mod tests;
mod upstream;
mod wire;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

pub use address::{LISTEN_PORT, listen_address};
use handler::QueryHandler;
use kontiki_base::env::{Env, Task};
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::cluster_network::Backend;
use listen::OpenQueries;
pub(super) use metrics::DnsMetrics;
use settings::Settings;

use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::faults::DnsFaults;
use crate::host::changes::{Change, HostChanges};
use crate::host::netfilter::wait_for_flush;
use crate::host::netlink::LOOPBACK;
use crate::network::{NetworkProblems, Source};

/// Delay before retrying after the DNS address could not be bound or assigned.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often `resolv.conf` is reloaded, and the DNS address is assigned again in case a change was
/// missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// A disk that hangs must not hold up the agent's exit.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a stopping agent does so that no query fails.
#[derive(Default)]
pub(crate) struct Handover {
    saver: Option<Arc<snapshot::Saver>>,
    pub(crate) open_queries: OpenQueries,
}

impl Handover {
    /// Saves the latest Services for the standby and the next agent. Call this while the tasks run.
    pub(crate) async fn save_services(&self, env: &dyn Env) {
        let Some(saver) = &self.saver else { return };
        let save = async { while saver.save().await.is_zero() {} };
        tokio::select! {
            biased;
            () = save => {}
            () = env.sleep(LAST_SAVE_TIMEOUT) => {
                tracing::warn!("saving the cluster DNS snapshot has timed out");
            }
        }
    }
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
) -> (Vec<Task>, Handover) {
    let settings = Settings::new(config, address);
    let (service_cache, handler) = settings.build(&config.env, metrics, faults);
    let saver = snapshot::Saver::new(Arc::clone(&service_cache), &config.data_dir);
    let saver = Arc::new(saver);
    let handover = Handover {
        saver: Some(Arc::clone(&saver)),
        open_queries: OpenQueries(Arc::downgrade(&handler)),
    };
    let server = Server {
        config: config.clone(),
        settings,
        handler,
        problems: Arc::clone(problems),
    };
    let restored_cache = Arc::clone(&service_cache);
    let serve = async move {
        snapshot::restore(&restored_cache, &server.config.data_dir).await;
        server.run().await;
    };
    let env = Arc::clone(&config.env);
    let sync_services = async move {
        tokio::join!(service_cache.run(&feed), saver.run(env.as_ref()));
    };
    let tasks = vec![
        config.env.spawn("DNS server", Box::pin(serve)),
        config
            .env
            .spawn("DNS service cache", Box::pin(sync_services)),
    ];
    (tasks, handover)
}

/// Undoes what an earlier run has left to serve DNS: its rules and its standby.
pub(super) async fn withdraw(config: &NodeConfig) {
    if config.has_own_network()
        && let Err(error) = address::remove_redirection().await
    {
        tracing::warn!("cannot remove the nftables rules for cluster DNS: {error:#}");
    }
}

struct Server {
    config: NodeConfig,
    settings: Settings,
    handler: Arc<QueryHandler>,
    problems: Arc<NetworkProblems>,
}

impl Server {
    /// Never returns. It serves before it replaces the rules, which retires the previous standby.
    async fn run(&self) {
        let env = &self.config.env;
        let address = listen_address(IpFamily::of(self.settings.dns_ip));
        self.settings.reload_upstreams(&self.handler).await;
        let (udp, tcp) = loop {
            match address::bind(address) {
                Ok((udp, tcp)) => break (Arc::new(udp), tcp),
                Err(error) => {
                    let problem =
                        format!("cluster DNS is unavailable: cannot bind {address}: {error}");
                    self.problems.set(Source::Dns, Some(problem));
                }
            }
            env.sleep(RETRY_DELAY).await;
        };
        self.problems.set(Source::Dns, None);
        tracing::info!(address = %self.settings.dns_ip, "serving cluster DNS");
        let supervise_standby = async {
            // On loopback, nothing would ever retire it.
            if self.config.has_own_network() {
                match standby::supervise(&self.settings, &udp, &tcp, env.as_ref()).await {}
            }
        };
        tokio::join!(
            listen::serve_udp(Arc::clone(&udp), &self.handler, env),
            listen::serve_tcp(&tcp, &self.handler, env),
            supervise_standby,
            self.keep_assigned()
        );
    }

    /// Never returns.
    async fn keep_assigned(&self) {
        let env = self.config.env.as_ref();
        let dns_ip = self.settings.dns_ip;
        let family = IpFamily::of(dns_ip);
        let canary = [address::canary(family)];
        // The destination port of queries, as the node's packet filters see it.
        let filtered_port = match self.config.network.effective_backend() {
            Backend::None => address::supported_filtered_port(dns_ip, upstream::DNS_PORT).await,
            _ => LISTEN_PORT,
        };
        let mut host = HostChanges::subscribe(
            &self.config.env,
            |change| matches!(change, Change::AddressRemoved(address) if address.device == LOOPBACK),
        );
        loop {
            let is_assigned = address::assign(dns_ip, filtered_port, &self.settings.standby_chain)
                .await
                .inspect_err(|error| {
                    tracing::warn!("cannot set up the cluster DNS address: {error:#}")
                })
                .is_ok();
            tokio::select! {
                () = env.sleep(if is_assigned { RESYNC_INTERVAL } else { RETRY_DELAY }) => {}
                () = host.changed() => {}
                () = wait_for_flush(env, &canary), if is_assigned => {}
                () = address::wait_until_closed(env, family), if is_assigned => {}
            }
            self.settings.reload_upstreams(&self.handler).await;
            self.problems
                .set(Source::Dns, self.handler.forwarder.problem());
        }
    }
}
