//! Serves `healthCheckNodePort`, on which load balancers check whether this node has local
//! endpoints of a Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kontiki_client::AbortOnDrop;
use kontiki_model::proxy::HealthCheck;
use tokio::sync::watch;

use super::healthz::ProxyHealth;
use super::http_server::{Handler, Reply, immediate, json_reply, listen};
use crate::config::NodeConfig;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HealthChecks {
    /// The addresses that serve node ports.
    pub(super) addresses: Vec<IpAddr>,
    /// By `healthCheckNodePort`.
    pub(super) by_port: BTreeMap<u16, HealthCheck>,
}

impl HealthChecks {
    fn listen_addresses(&self) -> BTreeSet<SocketAddr> {
        let ports = self.by_port.keys();
        let on_each =
            |port: &u16| Vec::from_iter(self.addresses.iter().map(|ip| (*ip, *port).into()));
        ports.flat_map(on_each).collect()
    }
}

/// Runs one HTTP server for each address and port in `checks`, starting and stopping servers as
/// those change.
pub(super) async fn run(
    config: &NodeConfig,
    mut checks: watch::Receiver<HealthChecks>,
    health: &Arc<ProxyHealth>,
) {
    let mut servers: BTreeMap<SocketAddr, AbortOnDrop> = BTreeMap::new();
    loop {
        let wanted = checks.borrow_and_update().listen_addresses();
        servers.retain(|address, _| wanted.contains(address));
        for address in wanted {
            servers.entry(address).or_insert_with(|| {
                let handler = build_handler(address.port(), checks.clone(), Arc::clone(health));
                let serve = listen(address, Arc::clone(&config.env), handler);
                AbortOnDrop::spawn(&config.env, "service health", serve)
            });
        }
        if checks.changed().await.is_err() {
            return;
        }
    }
}

fn build_handler(
    port: u16,
    checks: watch::Receiver<HealthChecks>,
    health: Arc<ProxyHealth>,
) -> Handler {
    immediate(move |_| {
        let check = checks
            .borrow()
            .by_port
            .get(&port)
            .cloned()
            .unwrap_or_default();
        build_response(&check, health.is_healthy())
    })
}

fn build_response(check: &HealthCheck, proxy_healthy: bool) -> Reply {
    let HealthCheck {
        service,
        local_endpoints: endpoints,
    } = check;
    let body = serde_json::json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": proxy_healthy,
    });
    let mut response = json_reply(*endpoints > 0 && proxy_healthy, &body);
    response.headers_mut().insert(
        "x-load-balancing-endpoint-weight",
        http::HeaderValue::from(*endpoints),
    );
    response
}
