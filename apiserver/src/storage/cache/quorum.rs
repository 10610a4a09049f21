//! Detects that the store has been without a leader for so long that watches must be closed.
//!
//! A server that is partitioned from the quorum receives no changes. Its watches would look like
//! those of an idle cluster, so they are closed, and their clients resume on another server.

use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_base::kv::Kv;
use kontiki_registry::status::Status;

/// How long watches stay open while the store has no leader. A normal election is much shorter.
pub(super) const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for watches whose clients fail over. Ending one too early costs only a reconnect.
pub(super) const FAILOVER_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the error with which watches are closed or rejected while the quorum is lost.
pub(crate) fn lost_error() -> Status {
    Status::new(
        Code::NoLeader,
        "this server cannot reach a quorum of the store and sees no changes; resume the watch at \
         another server",
    )
}

/// Calls `report(true)` when the store has had no leader for `timeout`, and `report(false)` when it
/// has one again. Never returns.
pub(super) async fn monitor(kv: &dyn Kv, env: &dyn Env, timeout: Duration, report: impl Fn(bool)) {
    loop {
        wait_for_leader_state(false, kv).await;
        tokio::select! {
            biased;
            () = wait_for_leader_state(true, kv) => continue,
            () = env.sleep(timeout) => {}
        }
        report(true);
        wait_for_leader_state(true, kv).await;
        report(false);
    }
}

async fn wait_for_leader_state(has_leader: bool, kv: &dyn Kv) {
    loop {
        let status = kv.status();
        if status.has_leader == has_leader {
            return;
        }
        kv.status_changed(status).await;
    }
}
