//! The health of the Service proxy, on kube-proxy's endpoints: `/healthz` and `/livez` on port
//! 10256, `/proxyMode` and `/metrics` on 10249.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use kontiki_base::env::{Env, MonoTime, WallMs};
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::reserved::{DEFAULT_PROXY_METRICS_ADDRESS, PROXY_HEALTH_PORT};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use super::http_server::{Handler, Reply, immediate, json_reply, listen, text_reply};
use super::metrics::ProxyMetrics;
use crate::config::NodeConfig;
use crate::time::to_time;

/// The proxy is unhealthy when an update of the rules has been pending for this long.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Autoscalers put this taint on a node that they are about to delete.
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The updates of one IP family's rules.
#[derive(Clone, Copy, Default)]
struct Updates {
    pending_since: Option<MonoTime>,
    last_updated: WallMs,
}

#[derive(Default)]
struct State {
    families: BTreeMap<IpFamily, Updates>,
    /// False until the Node object says otherwise: an agent that restarts while the servers are
    /// down still has working rules.
    is_node_deleting: bool,
}

/// Whether the proxy keeps its rules current, and whether load balancers should send traffic to
/// this node.
pub(super) struct ProxyHealth {
    env: Arc<dyn Env>,
    state: Mutex<State>,
    metrics: ProxyMetrics,
}

impl ProxyHealth {
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        Self {
            env,
            state: Mutex::default(),
            metrics: ProxyMetrics::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Records that the kernel is about to receive an update.
    pub(super) fn update_started(&self, family: IpFamily) {
        let mut state = self.state();
        let updates = state.families.entry(family).or_default();
        updates.pending_since.get_or_insert(self.env.now_mono());
    }

    /// Records that the kernel has accepted the update.
    pub(super) fn update_finished(&self, family: IpFamily) {
        let mut state = self.state();
        let updates = state.families.entry(family).or_default();
        updates.last_updated = self.env.now_wall();
        if let Some(started) = updates.pending_since.take() {
            let duration = self.env.now_mono().since(started);
            self.metrics
                .record_sync(family, duration, updates.last_updated);
        }
    }

    /// Records that the rules now reflect the changes of endpoints that were made at these times.
    pub(super) fn changes_programmed(&self, family: IpFamily, trigger_times: &[WallMs]) {
        self.metrics
            .record_programming(family, trigger_times, self.env.now_wall());
    }

    /// Records whether the node is being deleted. `None` means that its Node object is gone.
    pub(super) fn observe_node(&self, node: Option<&Value>) {
        self.state().is_node_deleting = node.is_none_or(|node| {
            let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
            !node["metadata"]["deletionTimestamp"].is_null()
                || taints.any(|taint| taint["key"] == TO_BE_DELETED_TAINT)
        });
    }

    fn is_current(&self, updates: &Updates) -> bool {
        updates
            .pending_since
            .is_none_or(|since| self.env.now_mono().since(since) < UPDATE_TIMEOUT)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.state()
            .families
            .values()
            .all(|updates| self.is_current(updates))
    }

    fn reply(&self, path: &str) -> Reply {
        let node_eligible = match path {
            "/healthz" => Some(!self.state().is_node_deleting),
            "/livez" => None,
            _ => return text_reply(StatusCode::NOT_FOUND, "404 page not found"),
        };
        let healthy = self.is_healthy();
        let passes = healthy && node_eligible != Some(false);
        let now = to_time(self.env.now_wall().0);
        let families = self.state().families.clone();
        let updated = families
            .values()
            .map(|updates| updates.last_updated.0)
            .max();
        let updated = to_time(updated.unwrap_or_default());
        let status = families.iter().map(|(family, updates)| {
            let updated = to_time(updates.last_updated.0);
            (
                family.name(),
                json!({"lastUpdated": updated, "healthy": self.is_current(updates)}),
            )
        });
        let mut body = json!({
            // kube-proxy reports the current time while it is healthy.
            "lastUpdated": if passes { &now } else { &updated },
            "currentTime": now,
            "healthy": healthy,
            "status": Value::from_iter(status),
        });
        if let Some(eligible) = node_eligible {
            body["nodeEligible"] = eligible.into();
        }
        json_reply(passes, &body)
    }
}

/// Serves both ports. Never returns.
pub(super) async fn serve(config: &NodeConfig, health: &Arc<ProxyHealth>) {
    let probed = Arc::clone(health);
    let scraped = Arc::clone(health);
    // The IPv6 wildcard accepts both families.
    let family = config
        .node_ips()
        .map(IpFamily::of)
        .max()
        .unwrap_or(IpFamily::V4);
    let status: Handler = Arc::new(move |path| {
        let health = Arc::clone(&scraped);
        let path = path.to_owned();
        Box::pin(async move {
            match path.as_str() {
                "/metrics" => health.metrics.scrape().await,
                "/proxyMode" => text_reply(StatusCode::OK, "nftables"),
                _ => text_reply(StatusCode::NOT_FOUND, "404 page not found"),
            }
        })
    });
    tokio::join!(
        listen(
            SocketAddr::new(family.unspecified(), PROXY_HEALTH_PORT),
            Arc::clone(&health.env),
            immediate(move |path| probed.reply(path))
        ),
        listen(
            config
                .network
                .proxy_metrics_address
                .unwrap_or(DEFAULT_PROXY_METRICS_ADDRESS),
            Arc::clone(&health.env),
            status
        ),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::clock::TestClock;

    #[test]
    fn proxy_health_follows_pending_updates_and_node_deletion() {
        let clock = Arc::new(TestClock::default());
        let health = ProxyHealth::new(clock.clone());
        let codes = || ["/healthz", "/livez"].map(|path| health.reply(path).status().as_u16());
        health.update_started(IpFamily::V4);
        assert_eq!(codes(), [200, 200]);
        clock.advance(UPDATE_TIMEOUT);
        health.update_started(IpFamily::V4);
        assert_eq!(codes(), [503, 503], "a retry does not restart the timeout");
        health.update_finished(IpFamily::V4);
        assert_eq!(codes(), [200, 200]);
        health.observe_node(Some(
            &json!({"spec": {"taints": [{"key": TO_BE_DELETED_TAINT}]}}),
        ));
        assert_eq!(codes(), [503, 200]);
        health.observe_node(Some(&json!({"spec": {}})));
        assert_eq!(codes(), [200, 200]);
    }
}
