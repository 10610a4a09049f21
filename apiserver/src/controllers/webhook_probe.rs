//! Connects to every registered admission and conversion webhook at intervals, so that a server
//! knows whether it can reach them even if it has had no request for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;

use super::context::ControllerContext;
use crate::admission::config::DynamicAdmission;
use crate::egress::webhook_health::{ProbeResult, admission_webhook_name, conversion_webhook_name};
use crate::egress::{Egress, is_same_server};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Servers must notice a repair at nearly the same time, or the last one would look unfit. A server
/// that has just started must probe soon, or it would look fitter than the others.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time until a first failure is confirmed.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

struct Webhook {
    endpoint: ClientConfig,
    fails_closed: bool,
}

/// Probes the webhooks until the server stops. A sandbox connects to none.
pub(crate) async fn run(
    ctx: ControllerContext,
    egress: Arc<Egress>,
    admission: Arc<DynamicAdmission>,
    is_sandbox: bool,
) {
    if is_sandbox {
        return;
    }
    let health = &egress.webhook_health;
    let mut interval = RETRY_INTERVAL;
    loop {
        ctx.env.sleep(interval).await;
        interval = RETRY_INTERVAL;
        let had_leader = ctx.storage.kv.status().has_leader;
        let webhooks = registered_webhooks(&ctx, &admission);
        let results = probe_all(&egress, &webhooks).await;
        // A probe reads the webhook's Service. Without a leader it says nothing about the webhook.
        if !had_leader || !ctx.storage.kv.status().has_leader {
            continue;
        }
        if health.record_probes(results, ctx.env.now_mono()) {
            interval = CONFIRM_INTERVAL;
        } else if !webhooks.is_empty() && health.unreachable().is_empty() {
            interval = PROBE_INTERVAL;
        }
    }
}

/// Connects once to each server that has webhooks.
async fn probe_all(
    egress: &Egress,
    webhooks: &BTreeMap<String, Webhook>,
) -> BTreeMap<String, ProbeResult> {
    let mut servers: Vec<&ClientConfig> = Vec::new();
    for Webhook { endpoint, .. } in webhooks.values() {
        if !servers
            .iter()
            .any(|server| is_same_server(server, endpoint))
        {
            servers.push(endpoint);
        }
    }
    let probes = servers
        .iter()
        .map(|server| egress.probe_webhook(server, CONNECT_TIMEOUT));
    let outcomes = join_all(probes).await;
    let result_of = |(name, webhook): (&String, &Webhook)| {
        let index = servers
            .iter()
            .position(|server| is_same_server(server, &webhook.endpoint))?;
        let result = ProbeResult {
            error: outcomes[index].clone().err(),
            fails_closed: webhook.fails_closed,
        };
        Some((name.clone(), result))
    };
    webhooks.iter().filter_map(result_of).collect()
}

/// Returns the webhooks that have a valid address, by name.
fn registered_webhooks(
    ctx: &ControllerContext,
    admission: &DynamicAdmission,
) -> BTreeMap<String, Webhook> {
    let mut webhooks = BTreeMap::new();
    let mut add = |name: String, endpoint: &ClientConfig, fails_closed: bool| {
        let webhook = webhooks.entry(name).or_insert_with(|| Webhook {
            endpoint: endpoint.clone(),
            fails_closed,
        });
        webhook.fails_closed |= fails_closed;
    };
    let config = admission.current().unwrap_or_default();
    for webhook in config
        .mutating_webhooks
        .iter()
        .chain(&config.validating_webhooks)
    {
        if let Ok(endpoint) = &webhook.client_config {
            let name = admission_webhook_name(&webhook.name, endpoint);
            add(name, endpoint, webhook.fails_closed);
        }
    }
    for resource in ctx.storage.kinds().custom_resources.values() {
        if let Some(webhook) = &resource.conversion
            && webhook.has_several_versions
            && let Ok(endpoint) = &webhook.endpoint
        {
            add(
                conversion_webhook_name(&webhook.storage_type),
                endpoint,
                true,
            );
        }
    }
    webhooks
}
