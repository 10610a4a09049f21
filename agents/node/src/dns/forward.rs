//! Forwards DNS queries for external names. Responses are cached, and concurrent identical queries
//! share one upstream request.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use hickory_server::proto::op::{Message, Query};
use hickory_server::proto::rr::Name;
use kontiki_base::env::Env;
use kontiki_base::limits;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::cache::{QueryKey, ResponseCache};
use super::metrics::DnsMetrics;
use super::upstream::Upstream;
use super::wire;

/// Maximum number of forwarded queries that one client can have open, so that a pod that floods a
/// dead zone cannot starve other pods.
pub(super) const MAX_OPEN_PER_CLIENT: usize = limits::MAX_DNS_FORWARDED_QUERIES / 4;

/// An in-flight upstream request, shared by all clients that wait for its response.
type PendingResponse = Shared<BoxFuture<'static, Option<Message>>>;

pub(super) struct Forwarder {
    upstream: Arc<Upstream>,
    /// The servers of stub domains, longest domain first.
    stubs: Vec<(Name, Arc<Upstream>)>,
    cache: Arc<Mutex<ResponseCache>>,
    /// One permit for each query that waits for an upstream response.
    permits: Semaphore,
    /// Number of open queries by client.
    open_by_client: Mutex<BTreeMap<IpAddr, usize>>,
    in_flight: Mutex<BTreeMap<QueryKey, PendingResponse>>,
    env: Arc<dyn Env>,
    metrics: Arc<DnsMetrics>,
}

/// One open query of a client.
struct ClientPermit<'a> {
    open_by_client: &'a Mutex<BTreeMap<IpAddr, usize>>,
    client: IpAddr,
}

impl Drop for ClientPermit<'_> {
    fn drop(&mut self) {
        let mut open = self.open_by_client.lock();
        if let Some(count) = open.remove(&self.client).filter(|count| *count > 1) {
            open.insert(self.client, count - 1);
        }
    }
}

impl Forwarder {
    pub(super) fn new(env: Arc<dyn Env>, metrics: Arc<DnsMetrics>) -> Self {
        Self {
            upstream: Arc::new(Upstream::new(Arc::clone(&env))),
            stubs: Vec::new(),
            cache: Arc::new(Mutex::new(ResponseCache::new(
                limits::MAX_DNS_CACHE_ENTRIES,
            ))),
            permits: Semaphore::new(limits::MAX_DNS_FORWARDED_QUERIES),
            open_by_client: Mutex::default(),
            in_flight: Mutex::default(),
            env,
            metrics,
        }
    }

    /// Sends the queries for these domains, and their subdomains, to their own servers.
    pub(super) fn with_stub_domains(mut self, domains: &BTreeMap<String, Vec<SocketAddr>>) -> Self {
        for (domain, servers) in domains {
            let upstream = Upstream::new(Arc::clone(&self.env));
            upstream.set_servers(servers.clone());
            self.stubs
                .extend(wire::parse_name(domain).map(|name| (name, Arc::new(upstream))));
        }
        self.stubs
            .sort_by_key(|(name, _)| std::cmp::Reverse(name.num_labels()));
        self
    }

    fn upstream_for(&self, name: &Name) -> &Arc<Upstream> {
        let stub = self.stubs.iter().find(|(domain, _)| domain.zone_of(name));
        stub.map_or(&self.upstream, |(_, upstream)| upstream)
    }

    /// Replaces the upstream servers.
    pub(super) fn set_servers(&self, servers: Vec<SocketAddr>) {
        self.upstream.set_servers(servers);
    }

    /// Describes the upstream servers that do not respond, if there are any.
    pub(super) fn problem(&self) -> Option<String> {
        let stubs = self.stubs.iter().map(|(_, upstream)| upstream);
        let dead = stubs
            .chain([&self.upstream])
            .flat_map(|upstream| upstream.dead_servers());
        let dead = Vec::from_iter(dead.map(|server| server.to_string()));
        (!dead.is_empty()).then(|| {
            format!(
                "pods cannot resolve external names: no response from {}; check the node's \
                 resolv.conf, --resolv-conf and --dns-stub-domains",
                dead.join(", ")
            )
        })
    }

    /// Returns a cached or fresh upstream response. Returns `None` if no server is configured, none
    /// responds, or too many queries are open.
    pub(super) async fn forward(
        &self,
        client: IpAddr,
        query: &Query,
        dnssec_ok: bool,
        checking_disabled: bool,
    ) -> Option<Message> {
        let key = QueryKey::new(query, dnssec_ok, checking_disabled);
        let cached = self.cache.lock().get(&key, self.env.now_mono());
        if cached.is_some() {
            self.metrics.cache_hits.inc();
            return cached;
        }
        let _client_permit = self.client_permit(client)?;
        let _permit = self.permits.try_acquire().ok()?;
        let response = self.join_or_start_query(query, &key)?.await;
        self.in_flight.lock().remove(&key);
        response
    }

    fn client_permit(&self, client: IpAddr) -> Option<ClientPermit<'_>> {
        let mut open = self.open_by_client.lock();
        let count = open.entry(client).or_default();
        if *count >= MAX_OPEN_PER_CLIENT {
            return None;
        }
        *count += 1;
        Some(ClientPermit {
            open_by_client: &self.open_by_client,
            client,
        })
    }

    fn join_or_start_query(&self, query: &Query, key: &QueryKey) -> Option<PendingResponse> {
        let mut in_flight = self.in_flight.lock();
        if let Some(pending) = in_flight.get(key) {
            return Some(pending.clone());
        }
        let upstream = Arc::clone(self.upstream_for(&query.name));
        if !upstream.admit_query() {
            return None;
        }
        self.metrics.forwarded.inc();
        let cache = Arc::clone(&self.cache);
        let env = Arc::clone(&self.env);
        let query = query.clone();
        let owned_key = key.clone();
        let pending = async move {
            let (response, size) = upstream.query(&query, &owned_key).await?;
            cache
                .lock()
                .insert(owned_key, &response, size, env.now_mono());
            Some(response)
        };
        let pending = pending.boxed().shared();
        in_flight.insert(key.clone(), pending.clone());
        Some(pending)
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    #[test]
    fn the_longest_stub_domain_gets_the_query() {
        let domains = ["corp.example", "lab.corp.example"].map(|d| (d.to_owned(), Vec::new()));
        let forwarder = Forwarder::new(Arc::new(SystemEnv::new()), Arc::default())
            .with_stub_domains(&domains.into());
        let stub_of = |name| {
            let upstream = forwarder.upstream_for(&wire::parse_name(name).unwrap());
            let stub = forwarder
                .stubs
                .iter()
                .find(|(_, stub)| Arc::ptr_eq(stub, upstream));
            stub.map(|(domain, _)| domain.to_string())
        };
        assert_eq!(stub_of("db.LAB.corp.example").unwrap(), "lab.corp.example.");
        assert_eq!(stub_of("corp.example").unwrap(), "corp.example.");
        assert_eq!(stub_of("notcorp.example"), None);
    }
}
