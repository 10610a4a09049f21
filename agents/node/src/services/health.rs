//! Answers load balancers that ask whether this node has endpoints of a Service (`healthCheckNodePort`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_client::Owned;
use kontiki_control::proxy::Check;
use tokio::sync::watch;

use super::healthz::ProxyHealth;
use super::http_server::{Handler, Reply, json_reply, listen};
use crate::NodeConfig;

/// Checks by port.
pub(super) type Checks = BTreeMap<u16, Check>;

/// Listens on the ports that are told, for ever.
pub(super) async fn keep(config: &NodeConfig, mut checks: watch::Receiver<Checks>, health: &Arc<ProxyHealth>) {
    let mut open: BTreeMap<u16, Owned> = BTreeMap::new();
    loop {
        let wanted: Vec<u16> = checks.borrow_and_update().keys().copied().collect();
        open.retain(|port, _| wanted.contains(port));
        for port in wanted {
            open.entry(port).or_insert_with(|| {
                let handler = handler(port, checks.clone(), Arc::clone(health));
                Owned::spawn(&config.env, "service health", listen(SocketAddr::new(config.node_ip, port), Arc::clone(&config.env), handler))
            });
        }
        if checks.changed().await.is_err() {
            return;
        }
    }
}

fn handler(port: u16, checks: watch::Receiver<Checks>, health: Arc<ProxyHealth>) -> Handler {
    Arc::new(move |_| {
        let check = checks.borrow().get(&port).cloned().unwrap_or_default();
        response(&check, health.is_healthy())
    })
}

fn response(check: &Check, proxy_healthy: bool) -> Reply {
    let Check { service, endpoints } = check;
    let body = serde_json::json!({
        "service": {"namespace": service.namespace, "name": service.name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": proxy_healthy,
    });
    let mut response = json_reply(*endpoints > 0 && proxy_healthy, &body);
    response.headers_mut().insert("x-load-balancing-endpoint-weight", http::HeaderValue::from(*endpoints));
    response
}
