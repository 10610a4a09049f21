//! The task that measures the store's size, and clears the automatic alarms of removed members.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, Task};
use kontiki_mvcc::Command;

use super::propose::Proposer;
use super::quota::QuotaEnforcer;
use crate::raft::Consensus;

/// How often the store's size is measured.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Spawns the monitor, which runs until the member stops.
pub(crate) fn spawn(
    enforcer: Arc<QuotaEnforcer>,
    env: &Arc<dyn Env>,
    proposer: Proposer,
    consensus: Arc<dyn Consensus>,
) -> Task {
    let clock = Arc::clone(env);
    let monitor = async move {
        while consensus.status().borrow().fatal.is_none() {
            check_space(&enforcer, &proposer).await;
            clock.sleep(SPACE_CHECK_INTERVAL).await;
        }
    };
    env.spawn("store.space_monitor", Box::pin(monitor))
}

async fn check_space(enforcer: &QuotaEnforcer, proposer: &Proposer) {
    enforcer.measure_usage();
    for alarm in enforcer.orphaned_alarms() {
        // This fails without a quorum. The next check tries again.
        if let Err(error) = proposer
            .propose(
                Command::Alarm {
                    raise: false,
                    alarm,
                },
                0,
            )
            .await
        {
            tracing::debug!(%error, ?alarm, "cannot clear alarm; retrying");
        }
    }
}
