//! Connects to every registered admission and conversion webhook at intervals, so that a server
//! knows whether it can reach them even if it has had no request for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;

use super::context::ControllerContext;
use crate::admission::config::DynamicAdmission;
use crate::egress::webhook_health::{admission_webhook_name, conversion_webhook_name};
use crate::egress::{Egress, is_same_server};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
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
        ctx.env.sleep(PROBE_INTERVAL).await;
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
        let errors = join_all(servers.iter().map(|server| probe(&egress, server))).await;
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

/// Returns the error if two attempts fail. A single one may have met a pod that was just deleted.
async fn probe(egress: &Egress, server: &ClientConfig) -> Option<String> {
    egress.probe_webhook(server, CONNECT_TIMEOUT).await.err()?;
    let second = egress.probe_webhook(server, CONNECT_TIMEOUT).await;
    second.err().map(|error| error.to_string())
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
