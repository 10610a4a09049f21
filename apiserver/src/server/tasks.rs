//! The background tasks of an API server.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use kontiki_base::BoxFuture;
use kontiki_base::env::Task;
use kontiki_proto::supervisor::restart_on_panic;

use super::health::checks::Health;
use super::parts::Parts;
use super::scope::Scope;
use crate::controllers::api_services::ApiServiceController;
use crate::controllers::csr::CsrController;
use crate::controllers::token_secrets::TokenSecretController;
use crate::controllers::{
    ControllerContext, admission_config, aggregated_objects, autoregister, bootstrap,
    bootstrap_tokens, cleanup, crd, flow_control, front_proxy, identity_lease, ip_addresses,
    pod_certificates, policy_status, rbac, service_cidrs, storage_migration, trust_bundle,
    webhook_probe,
};
use crate::history::recorder;
use crate::storage::encryption::rotation;
use crate::{audit, authn};

/// Spawns the background tasks. One that panics is started again.
pub(super) fn spawn_all(parts: &Parts) -> Vec<Task> {
    let spawn = |(index, (name, task))| {
        let mut first = Some(task);
        let for_restart = parts.clone();
        let start = move || {
            first
                .take()
                .unwrap_or_else(|| all_tasks(&for_restart).swap_remove(index).1)
        };
        parts.env.spawn(
            name,
            restart_on_panic(parts.env.clone(), name, start).boxed(),
        )
    };
    all_tasks(parts)
        .into_iter()
        .enumerate()
        .map(spawn)
        .collect()
}

/// Returns the background tasks, which do nothing until they are polled. A simulation's seed depends
/// on their order.
fn all_tasks(parts: &Parts) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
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
    let bootstrap = run_bootstrap(ctx(), parts);
    let token_secrets = TokenSecretController {
        ctx: ctx(),
        issuer: parts.issuer.clone(),
    };
    let history = recorder::run(
        storage.kv.clone(),
        env.clone(),
        parts.history_settings,
        parts.recorder_health.clone(),
    );
    let admission = parts.verbs.admission.dynamic.clone();
    let webhook_probe = webhook_probe::run(
        ctx(),
        parts.egress.clone(),
        admission.clone(),
        security.is_sandbox,
    );
    let oidc_probe = security.authenticators.clone().probe_providers(env.clone());
    let token_probe =
        authn::webhook::probe_while_failing(security.token_webhook.clone(), env.clone());
    vec![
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
            in_cluster(parts, rbac::run_cluster_role_aggregation(ctx())),
        ),
        ("certificates", in_cluster(parts, csr.run())),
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
        ("policy-types", in_cluster(parts, policy_status::run(ctx()))),
        (
            "webhooks",
            admission_config::run(ctx(), admission, security.is_sandbox).boxed(),
        ),
        ("api-services", api_services.run().boxed()),
        (
            "identity",
            front_proxy::run(ctx(), parts.front_proxy.clone()).boxed(),
        ),
        ("bootstrap", bootstrap),
        ("service-addresses", ip_addresses::run(ctx()).boxed()),
        ("token-secrets", in_cluster(parts, token_secrets.run())),
        (
            "cleanup",
            cleanup::run(ctx(), parts.authorizer.clone()).boxed(),
        ),
        (
            "bootstrap-tokens",
            in_cluster(parts, bootstrap_tokens::run(ctx())),
        ),
        (
            "service-cidrs",
            in_cluster(parts, service_cidrs::run(ctx())),
        ),
        (
            "pod-certificates",
            in_cluster(parts, pod_certificates::run(ctx())),
        ),
        ("trust-bundle", in_cluster(parts, trust_bundle::run(ctx()))),
        (
            "storage-migration",
            in_cluster(parts, storage_migration::run(ctx())),
        ),
        ("history", history.boxed()),
        ("webhook-probe", in_cluster(parts, webhook_probe)),
        ("oidc-probe", oidc_probe.boxed()),
        (
            "authorizers",
            security.authorizers.clone().run(env.clone()).boxed(),
        ),
        ("token-webhook-probe", token_probe.boxed()),
        ("autoregister", autoregister::run(ctx()).boxed()),
        (
            "identity-lease",
            identity_lease::run(ctx(), parts.server_name.clone()).boxed(),
        ),
        (
            "aggregated-objects",
            in_cluster(
                parts,
                aggregated_objects::run(ctx(), parts.aggregator.clone()),
            ),
        ),
    ]
}

/// Marks a task that kube-apiserver does not have. Most belong to kube-controller-manager.
fn in_cluster(
    parts: &Parts,
    task: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    if parts.security.scope.is_cluster() {
        task.boxed()
    } else {
        std::future::ready(()).boxed()
    }
}

fn run_bootstrap(ctx: ControllerContext, parts: &Parts) -> BoxFuture<'static, ()> {
    let scope = parts.security.scope;
    let options = bootstrap::Options {
        is_cluster: scope.is_cluster(),
        client_ca_pem: (scope != Scope::Member).then(|| parts.client_ca_pem.clone()),
    };
    let network = parts.service_network.clone();
    bootstrap::run(ctx, parts.advertise.clone(), network, options).boxed()
}

/// Loads the caches that readiness depends on, and reloads them after the watch cache was reset by
/// a compaction.
async fn preload_caches(ctx: ControllerContext, health: Arc<Health>) {
    let resource_types = health.preloaded_types();
    loop {
        let mut loads = Vec::new();
        for resource_type in &resource_types {
            loads.push(ctx.storage.ensure_cache(resource_type));
        }
        // A load that times out continues in the background.
        join_all(loads).await;
        ctx.env.sleep(Duration::from_secs(1)).await;
    }
}
