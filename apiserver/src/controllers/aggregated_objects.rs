//! Deletes the objects that aggregated APIs have in a terminating namespace that has no pods left and
//! waits for finalizers. The namespace controller has them deleted only when it finalizes the
//! namespace, which is too late for a finalizer that waits for one of them.

use std::sync::Arc;
use std::time::Duration;

use kontiki_registry::json::{list_at, str_at};

use kontiki_tree::Value;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::extensions::Aggregator;

const API_SERVICES: (&str, &str) = ("apiregistration.k8s.io", "apiservices");
/// An object with a finalizer can stay for long, and each attempt calls its API.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Runs the controller until the server stops. A namespace's conditions change when its pods are gone.
pub(crate) async fn run(ctx: ControllerContext, aggregator: Arc<Aggregator>) {
    let kinds = [("", "namespaces"), API_SERVICES];
    reconcile_loop::run_controller(&ctx, "aggregated_objects", &kinds, async || {
        let outcome = reconcile(&ctx, &aggregator).await;
        if outcome.is_err() {
            ctx.env.sleep(RETRY_DELAY).await;
        }
        outcome
    })
    .await;
}

async fn reconcile(ctx: &ControllerContext, aggregator: &Aggregator) -> Result<()> {
    let storage = &ctx.storage;
    let api_services = storage.list_cached(API_SERVICES.0, API_SERVICES.1, None);
    let mut api_services = api_services.await?;
    api_services.retain(|api| api["spec"]["service"].is_object());
    if api_services.is_empty() {
        return Ok(());
    }
    reconcile_loop::defer_to_leader(ctx).await;
    storage.sync_caches().await?;
    let cache = storage.ready_cache("", "namespaces").await?;
    let mut outcome = Ok(());
    for cached in storage.list_cached_objects("", "namespaces", None).await? {
        let namespace = cached.value();
        let name = str_at(&namespace, &["metadata", "name"]);
        if !waits_for_finalizers(&namespace)
            || !storage
                .list_cached_objects("", "pods", Some(name))
                .await?
                .is_empty()
        {
            continue;
        }
        // The namespace may be gone in a moment, and then be created again for another tenant.
        let mut changes = cache.subscribe();
        let changed = async {
            while cache
                .get(&cached.key)
                .is_some_and(|now| now.revision == cached.revision)
            {
                // The sender belongs to the cache, which is held here.
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            deleted = aggregator.empty_namespace(&api_services, name) => {
                outcome = outcome.and(deleted);
            }
        }
    }
    outcome
}

fn waits_for_finalizers(namespace: &Value) -> bool {
    let mut conditions = list_at(namespace, &["status", "conditions"]).iter();
    namespace["metadata"]["deletionTimestamp"].is_string()
        && conditions.any(|c| c["type"] == "NamespaceFinalizersRemaining" && c["status"] == "True")
}
