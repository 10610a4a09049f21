//! Background tasks for CSI: plugin registration, reporting of drivers and `volumesInUse`,
//! unstaging, and node expansion.

use std::time::Duration;

use super::{expand, in_use, limits, node_info, registration, staging};
use crate::volumes::context::VolumeContext;

/// The servers learn within this time that the node no longer uses a volume.
const IN_USE_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks that the Node and the CSINode still show what the agent has reported.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

/// Runs all tasks. Never returns.
pub(in crate::volumes) async fn run_csi_tasks(ctx: &VolumeContext<'_>) {
    let reporter = async {
        loop {
            ctx.env.sleep(IN_USE_REPORT_INTERVAL).await;
            if let Err(error) =
                in_use::report_volumes_in_use(ctx.root_dir, ctx.node_name, ctx.client).await
            {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot update volumesInUse in the Node status; retrying"
                );
            }
        }
    };
    let repairer = async {
        loop {
            ctx.env.sleep(REPAIR_INTERVAL).await;
            staging::report_unreadable_records(ctx).await;
            let repair = node_info::repair(ctx.node_name, ctx.root_dir, ctx.client);
            if let Err(error) = Box::pin(repair).await {
                tracing::info!(%error, "cannot verify the node's CSI drivers in the API; retrying");
            }
        }
    };
    tokio::join!(
        registration::run_plugin_watcher(ctx),
        reporter,
        expand::run_expander(ctx),
        repairer,
        Box::pin(limits::run_updater(ctx)),
        staging::run_unstager(ctx)
    );
}
