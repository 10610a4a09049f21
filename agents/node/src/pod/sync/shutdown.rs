//! The sync loop's side of graceful node shutdown: terminates pods and reports how many remain.

use tokio::sync::oneshot;

use super::SyncLoop;
use super::entry::PodEntry;
use crate::eviction::rank::is_critical;
use crate::pod::lifecycle::decide::should_terminate;
use crate::pod::lifecycle::pod_state::PodFailure;
use crate::pod_spec::is_static_pod_uid;

const TERMINATED_REASON: &str = "Terminated";
const TERMINATED_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";

/// Asks the loop to terminate either the regular or the critical pods. Repeating it is harmless.
#[derive(Debug)]
pub struct ShutdownRequest {
    pub(crate) critical: bool,
    /// Upper limit of the grace period, in seconds.
    pub(crate) grace: i64,
    pub(crate) reply: oneshot::Sender<ShutdownProgress>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShutdownProgress {
    /// Pods of the requested group that still have containers or volumes.
    pub(crate) stopping: usize,
    /// Pods of either group whose termination the API does not show yet.
    pub(crate) unreported: usize,
}

/// Returns the failure of a pod that arrives during a shutdown.
pub(super) fn admission_failure() -> PodFailure {
    PodFailure {
        reason: "NodeShutdown".into(),
        message: "Pod was rejected as the node is shutting down.".into(),
    }
}

/// Terminates a pod, or rejects it if it has only just arrived.
fn fail_for_shutdown(entry: &mut PodEntry) {
    if entry.state.needs_admission {
        entry.state.failure = Some(admission_failure());
        return;
    }
    entry.state.is_disrupted = true;
    entry.state.failure = Some(PodFailure {
        reason: TERMINATED_REASON.into(),
        message: TERMINATED_MESSAGE.into(),
    });
}

impl SyncLoop {
    pub(super) fn handle_shutdown_request(&mut self, request: ShutdownRequest) {
        let now = self.now();
        let mut progress = ShutdownProgress::default();
        for (uid, entry) in &mut self.pods {
            if is_critical(&entry.pod) == request.critical {
                if entry.state.shutdown_grace.is_none() {
                    let since_ms = entry.state.terminating_since_ms.unwrap_or(now);
                    entry.state.shutdown_grace = Some(request.grace + (now - since_ms) / 1_000);
                    if is_static_pod_uid(uid) {
                        // A failed static pod would not be replaced after the reboot.
                        entry.mark_deleted(now);
                    } else if !should_terminate(&entry.pod, &entry.observed, &entry.state) {
                        fail_for_shutdown(entry);
                    }
                    entry.dirty = true;
                }
                let holds_volumes = entry.state.holds_resources && !entry.state.cleaned_up;
                progress.stopping +=
                    usize::from(entry.state.may_be_running(&entry.observed) || holds_volumes);
            }
            progress.unreported += usize::from(entry.in_source && !entry.terminal_in_api);
        }
        // The manager has stopped waiting if this fails.
        let _ = request.reply.send(progress);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_was_not_admitted_yet_is_rejected() {
        let pod = serde_json::json!({"spec": {"containers": []}});
        let mut entry = PodEntry::new(serde_json::from_value(pod).unwrap(), true, 0, 0);
        fail_for_shutdown(&mut entry);
        assert_eq!(entry.state.failure.unwrap().reason, "NodeShutdown");
    }
}
