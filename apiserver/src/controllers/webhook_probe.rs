//! Connects to every registered admission and conversion webhook at intervals, so that a server
//! knows whether it can reach them even if it has had no request for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;

use super::context::ControllerContext;
use crate::admission::config::DynamicAdmission;
use crate::egress::error::ConnectionError;
use crate::egress::webhook_health::{admission_webhook_name, conversion_webhook_name};
use crate::egress::{Egress, is_same_server};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Servers must notice a repair at nearly the same time, or the last one would look unfit.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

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
    loop {
        let unreachable = egress.webhook_health.unreachable();
        let interval = if unreachable.is_empty() {
            PROBE_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        ctx.env.sleep(interval).await;
        let webhooks = registered_webhooks(&ctx, &admission);
        let mut servers: Vec<&ClientConfig> = Vec::new();
        for endpoint in webhooks.values() {
            if !servers
                .iter()
                .any(|server| is_same_server(server, endpoint))
            {
                servers.push(endpoint);
            }
        }
        let has_failed = |server| {
            let mut failed = unreachable.keys().filter_map(|name| webhooks.get(name));
            failed.any(|endpoint| is_same_server(server, endpoint))
        };
        let probes = servers
            .iter()
            .map(|server| probe(&egress, server, has_failed(server)));
        let errors = join_all(probes).await;
        let result_of = |(name, endpoint): (&String, &ClientConfig)| {
            let index = servers
                .iter()
                .position(|server| is_same_server(server, endpoint))?;
            Some((name.clone(), errors[index].clone()))
        };
        let results = webhooks.iter().filter_map(result_of).collect();
        egress.webhook_health.set_probes(results);
    }
}

/// Returns the error if two attempts in a row fail. A single one may have met a pod that was just
/// deleted.
async fn probe(
    egress: &Egress,
    server: &ClientConfig,
    has_failed: bool,
) -> Option<ConnectionError> {
    if !has_failed {
        egress.probe_webhook(server, CONNECT_TIMEOUT).await.err()?;
    }
    egress.probe_webhook(server, CONNECT_TIMEOUT).await.err()
}

/// Returns the webhooks that have a valid address, by name.
fn registered_webhooks(
    ctx: &ControllerContext,
    admission: &DynamicAdmission,
) -> BTreeMap<String, ClientConfig> {
    let mut webhooks = BTreeMap::new();
    let config = admission.current().unwrap_or_default();
    for webhook in config
        .mutating_webhooks
        .iter()
        .chain(&config.validating_webhooks)
    {
        if let Ok(endpoint) = &webhook.client_config {
            webhooks.insert(
                admission_webhook_name(&webhook.name, endpoint),
                endpoint.clone(),
            );
        }
    }
    for resource in ctx.storage.kinds().custom_resources.values() {
        if let Some(webhook) = &resource.conversion
            && webhook.has_several_versions
            && let Ok(endpoint) = &webhook.endpoint
        {
            webhooks.insert(
                conversion_webhook_name(&webhook.storage_type),
                endpoint.clone(),
            );
        }
    }
    webhooks
}
