//! Asks systemd whether the host is stopping its services.

use std::time::Duration;

use kontiki_base::env::Env;

use super::command::run;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether a shutdown or a reboot is under way. Unlike logind, systemd still answers then.
pub(crate) async fn is_stopping(env: &dyn Env) -> bool {
    let state = tokio::select! {
        state = run("systemctl", &["show", "--property=SystemState", "--value"], "") => state,
        () = env.sleep(TIMEOUT) => {
            tracing::warn!("systemd does not say whether the host is shutting down");
            return false;
        }
    };
    state
        .inspect_err(|error| tracing::debug!(%error, "the host does not seem to run systemd"))
        .is_ok_and(|state| state.trim() == "stopping")
}
