//! The PodCertificateRequest cleaner. A request is needed only until its node has read the result,
//! so it is deleted after a fixed time, whatever its state.

use std::time::Duration;

use kontiki_registry::csr::GROUP;
use kontiki_registry::json::str_at;
use kontiki_registry::strategy::pod_certificate::RESOURCE;
use kontiki_registry::time;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::error::Result;
use crate::storage::Target;
use crate::util::env::EnvExt as _;

const REQUEST_TTL_SECONDS: i64 = 15 * 60;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// Runs the cleaner until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    loop {
        reconcile_loop::defer_to_leader(&ctx).await;
        if let Err(status) = delete_expired(&ctx).await {
            tracing::debug!(%status, "cannot delete old PodCertificateRequests; retrying later");
        }
        ctx.env.sleep(CLEANUP_INTERVAL).await;
    }
}

async fn delete_expired(ctx: &ControllerContext) -> Result<()> {
    ctx.verbs.ensure_clock_is_right()?;
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", RESOURCE);
    let cutoff = ctx.env.now_seconds() - REQUEST_TTL_SECONDS;
    let mut outcome = Ok(());
    for cached in ctx
        .storage
        .list_cached_objects(GROUP, RESOURCE, None)
        .await?
    {
        let request = cached.value();
        let meta = |field| str_at(&request, &["metadata", field]);
        if time::parse(meta("creationTimestamp")).is_some_and(|created| created <= cutoff) {
            let target = Target::new(&resource_type, meta("namespace"), meta("name"));
            outcome = outcome.and(ctx.delete_object(&target, &request).await);
        }
    }
    outcome
}
