//! Serves `healthCheckNodePort`, on which load balancers check whether this node has local
//! endpoints of a Service.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kontiki_client::AbortOnDrop;
use kontiki_model::proxy::HealthCheck;
use tokio::sync::watch;

use super::healthz::ProxyHealth;
use super::http_server::{Handler, Reply, immediate, json_reply, listen};
use crate::config::NodeConfig;

/// Health checks by `healthCheckNodePort`.
pub(super) type HealthChecks = BTreeMap<u16, HealthCheck>;

/// Runs one HTTP server for each port in `checks`, starting and stopping servers as the ports
/// change.
pub(super) async fn run(
    config: &NodeConfig,
    node_ip: IpAddr,
    mut checks: watch::Receiver<HealthChecks>,
    health: &Arc<ProxyHealth>,
) {
    let mut servers: BTreeMap<u16, AbortOnDrop> = BTreeMap::new();
    loop {
        let wanted: Vec<u16> = checks.borrow_and_update().keys().copied().collect();
        servers.retain(|port, _| wanted.contains(port));
        for port in wanted {
            servers.entry(port).or_insert_with(|| {
                let handler = build_handler(port, checks.clone(), Arc::clone(health));
                AbortOnDrop::spawn(
                    &config.env,
                    "service health",
                    listen(
                        SocketAddr::new(node_ip, port),
                        Arc::clone(&config.env),
                        handler,
                    ),
                )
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
        let check = checks.borrow().get(&port).cloned().unwrap_or_default();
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
