//! The background tasks of an API server.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::Task;

use super::health::checks::Health;
use super::parts::Parts;
use crate::audit;
use crate::controllers::api_services::ApiServiceController;
use crate::controllers::csr::CsrController;
use crate::controllers::token_secrets::TokenSecretController;
use crate::controllers::{
    ControllerContext, admission_config, bootstrap, bootstrap_tokens, cleanup, crd, flow_control,
    front_proxy, ip_addresses, pod_certificates, policy_status, rbac, service_cidrs,
    storage_migration, trust_bundle,
};
use crate::history::recorder;
use crate::storage::encryption::rotation;

/// Spawns the background tasks. A simulation's seed depends on their order.
pub(super) fn spawn_all(parts: &Parts) -> Vec<Task> {
    let Parts {
        env,
        storage,
        security,
        ..
    } = parts;
    let ctx = || ControllerContext {
        env: env.clone(),
        shutdown: parts.shutdown.clone(),
        storage: storage.clone(),
        verbs: parts.verbs.clone(),
    };
    let csr = CsrController {
        ctx: ctx(),
        authorizer: parts.authorizer.clone(),
        signer: security.signer.clone(),
    };
    let api_services = ApiServiceController {
        ctx: ctx(),
        aggregator: parts.aggregator.clone(),
        egress: parts.egress.clone(),
    };
    let bootstrap = bootstrap::run(
        ctx(),
        parts.advertise.clone(),
        parts.service_network.clone(),
    );
    let token_secrets = TokenSecretController {
        ctx: ctx(),
        issuer: parts.issuer.clone(),
    };
    let history = recorder::run(storage.kv.clone(), env.clone(), parts.history_settings);
    let admission = parts.verbs.admission.dynamic.clone();
    let tasks = [
        ("watch-cache", storage.watch_cache.clone().run().boxed()),
        (
            "warm-caches",
            preload_caches(ctx(), parts.health.clone()).boxed(),
        ),
        ("custom-resources", crd::run(ctx()).boxed()),
        (
            "access",
            rbac::run_indexer(ctx(), parts.authorizer.clone()).boxed(),
        ),
        (
            "cluster-roles",
            rbac::run_cluster_role_aggregation(ctx()).boxed(),
        ),
        ("certificates", csr.run().boxed()),
        (
            "fairness",
            flow_control::run_config_sync(ctx(), security.flow_controller.clone()).boxed(),
        ),
        ("flow-objects", flow_control::run_ensurer(ctx()).boxed()),
        (
            "audit",
            audit::backend::run_webhook(security.audit.clone(), env.clone()).boxed(),
        ),
        (
            "encryption",
            rotation::run(parts.encrypted_store.clone(), env.clone()).boxed(),
        ),
        (
            "logins",
            security
                .authenticators
                .clone()
                .watch_file(env.clone())
                .boxed(),
        ),
        ("policy-types", policy_status::run(ctx()).boxed()),
        (
            "webhooks",
            admission_config::run(ctx(), admission, security.is_sandbox).boxed(),
        ),
        ("api-services", api_services.run().boxed()),
        (
            "identity",
            front_proxy::run(ctx(), parts.front_proxy.clone()).boxed(),
        ),
        ("bootstrap", bootstrap.boxed()),
        ("service-addresses", ip_addresses::run(ctx()).boxed()),
        ("token-secrets", token_secrets.run().boxed()),
        (
            "cleanup",
            cleanup::run(ctx(), parts.authorizer.clone()).boxed(),
        ),
        ("bootstrap-tokens", bootstrap_tokens::run(ctx()).boxed()),
        ("service-cidrs", service_cidrs::run(ctx()).boxed()),
        ("pod-certificates", pod_certificates::run(ctx()).boxed()),
        ("trust-bundle", trust_bundle::run(ctx()).boxed()),
        ("storage-migration", storage_migration::run(ctx()).boxed()),
        ("history", history.boxed()),
    ];
    tasks
        .into_iter()
        .map(|(name, task)| env.spawn(name, task))
        .collect()
}

/// Loads the caches that readiness depends on, and reloads them after the watch cache was reset by
/// a compaction.
async fn preload_caches(ctx: ControllerContext, health: Arc<Health>) {
    loop {
        for resource_type in health.preloaded_types() {
            while ctx.storage.ensure_cache(&resource_type).await.is_none() {
                ctx.env.sleep(Duration::from_millis(200)).await;
            }
        }
        ctx.env.sleep(Duration::from_secs(1)).await;
    }
}
