//! Keeps the volume limit in the CSINode up to date for drivers that set
//! `nodeAllocatableUpdatePeriodSeconds`, and fails the pods that were scheduled with a stale one.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachmentStatus};
use kontiki_base::Code;
use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_model::{Kind, meta};

use super::node_info;
use crate::host::paths::RootDir;
use crate::volumes::context::VolumeContext;

/// The shortest update period that the API accepts.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a pod waits on an exhausted node, because another volume may be about to detach.
const ATTACH_TIMEOUT_MS: i64 = 120_000;

#[derive(Debug, thiserror::Error)]
#[error("this node cannot attach any more volumes: {0}")]
pub(in crate::volumes) struct AttachLimitExceeded(String);

/// Fails if a pod should stop waiting for an attachment, so that its controller can replace it.
pub(super) fn check_attachment(
    status: &VolumeAttachmentStatus,
    pod: &Pod,
    driver_spec: &CSIDriverSpec,
    now: WallMs,
) -> Result<(), AttachLimitExceeded> {
    let start_time = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
    if let Some(error) = &status.attach_error
        && !status.attached
        && error.error_code == Some(tonic::Code::ResourceExhausted.into())
        && driver_spec.node_allocatable_update_period_seconds.is_some()
        && start_time.is_some_and(|time| now.0 - meta::millis(time) >= ATTACH_TIMEOUT_MS)
    {
        return Err(AttachLimitExceeded(
            error.message.clone().unwrap_or_default(),
        ));
    }
    Ok(())
}

/// Refreshes a driver's limit. After a failure, the old limit stays until the next period.
pub(super) async fn refresh(driver: &str, node_name: &str, root_dir: &RootDir, client: &Client) {
    if let Err(error) = node_info::update_limit(driver, node_name, root_dir, client).await {
        tracing::warn!(driver, "cannot update the volume limit: {error:#}");
    }
}

async fn update_period(driver: &str, client: &Client) -> Option<Duration> {
    let object = client
        .get(Kind::CSIDriver, &ObjectKey::new("", driver))
        .await;
    match object.and_then(|object| object.parse::<CSIDriver>()) {
        Ok(object) => {
            let seconds = object.spec.node_allocatable_update_period_seconds?;
            Some(Duration::from_secs(seconds.unsigned_abs()))
        }
        Err(error) if error.code == Code::NotFound => None,
        Err(error) => {
            tracing::info!(driver, %error, "cannot read a CSIDriver; retrying");
            None
        }
    }
}

/// Refreshes each driver's limit once in its period. Never returns.
pub(super) async fn run_updater(ctx: &VolumeContext<'_>) {
    let mut refreshed_at: BTreeMap<String, MonoTime> = BTreeMap::new();
    loop {
        ctx.env.sleep(CHECK_INTERVAL).await;
        let drivers = node_info::registered_drivers(ctx.root_dir).await;
        refreshed_at.retain(|driver, _| drivers.contains(driver));
        for driver in drivers {
            let now = ctx.env.now_mono();
            if let Some(period) = update_period(&driver, ctx.client).await
                && refreshed_at
                    .get(&driver)
                    .is_none_or(|at| now.since(*at) >= period)
            {
                Box::pin(refresh(&driver, ctx.node_name, ctx.root_dir, ctx.client)).await;
                refreshed_at.insert(driver, now);
            }
        }
    }
}
