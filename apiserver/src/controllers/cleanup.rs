//! Periodic cleanup, so that neither the server nor the store grows over time: trims the caches,
//! expires recent revisions, and repairs what earlier releases have left in the store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::Revision;

use super::context::ControllerContext;
use crate::authz::Authorizer;
use crate::storage::migrations;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(15);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the cleanup until the server stops.
pub(crate) async fn run(ctx: ControllerContext, authorizer: Arc<Authorizer>) {
    while ctx.storage.watch_cache.applied_revision() == Revision::ZERO {
        ctx.env.sleep(STARTUP_POLL_INTERVAL).await;
    }
    let mut is_migrated = false;
    loop {
        let revision = ctx.storage.watch_cache.applied_revision();
        ctx.verbs
            .recent_revisions
            .record(ctx.env.now_mono(), revision);
        ctx.env.sleep(CLEANUP_INTERVAL).await;
        let registry = ctx.storage.registry();
        let stored = registry
            .resource_types()
            .filter(|resource_type| resource_type.is_stored());
        let served_prefixes: BTreeSet<Vec<u8>> = stored
            .map(|resource_type| resource_type.storage_prefix(None).into_bytes())
            .collect();
        ctx.storage
            .watch_cache
            .prune(|prefix| served_prefixes.contains(prefix));
        authorizer.nodes.pods_by_node.drop_if_stale();
        is_migrated = is_migrated || migrations::repair(&ctx.storage).await;
    }
}
