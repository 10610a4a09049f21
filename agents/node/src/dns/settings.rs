//! The settings of the node's DNS server, which the agent passes on to its standby.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_machinery::cidr;
use kontiki_model::dns::Zones;
use serde::{Deserialize, Serialize};

use super::forward::Forwarder;
use super::handler::QueryHandler;
use super::metrics::DnsMetrics;
use super::service_cache::ServiceCache;
use super::upstream;
use crate::config::NodeConfig;
use crate::faults::DnsFaults;
use crate::host::blocking;
use crate::host::resolv_conf::HostResolvConf;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) data_dir: PathBuf,
    pub(super) dns_ip: IpAddr,
    /// The nftables chain whose removal retires the standby. Every run of an agent has its own.
    pub(super) standby_chain: String,
    domain: String,
    cidrs: Vec<String>,
    stub_domains: BTreeMap<String, Vec<SocketAddr>>,
    resolv_conf: Option<PathBuf>,
}

impl Settings {
    pub(super) fn new(config: &NodeConfig, dns_ip: IpAddr) -> Self {
        let Zones { domain, cidrs } = Zones::from(&config.network.cluster);
        Self {
            data_dir: config.data_dir.clone(),
            dns_ip,
            standby_chain: format!("standby-{:016x}", config.env.random_u64()),
            domain,
            cidrs: cidrs.iter().map(ToString::to_string).collect(),
            stub_domains: config.network.stub_domains.clone(),
            resolv_conf: config.network.resolv_conf.clone(),
        }
    }

    /// Returns an empty cache, and a handler that answers from it.
    pub(super) fn build(
        &self,
        env: &Arc<dyn Env>,
        metrics: &Arc<DnsMetrics>,
        faults: Arc<DnsFaults>,
    ) -> (Arc<ServiceCache>, Arc<QueryHandler>) {
        let cidrs = self.cidrs.iter().flat_map(|text| cidr::parse(text));
        let cache = Arc::new(ServiceCache::new(Zones {
            domain: self.domain.clone(),
            cidrs: cidrs.collect(),
        }));
        let forwarder = Forwarder::new(Arc::clone(env), Arc::clone(metrics))
            .with_stub_domains(&self.stub_domains);
        let handler = QueryHandler::new(
            Arc::clone(&cache),
            forwarder,
            Arc::clone(env),
            Arc::clone(metrics),
            faults,
        );
        (cache, Arc::new(handler))
    }

    pub(super) async fn reload_upstreams(&self, handler: &QueryHandler) {
        let path = self.resolv_conf.clone();
        let own_ip = self.dns_ip;
        let servers = blocking::run(move || {
            HostResolvConf::read(path.as_deref())
                .map(|conf| upstream::usable_servers(&conf, own_ip))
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
}
