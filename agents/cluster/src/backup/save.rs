//! Saves one snapshot of a running store.

use anyhow::Result;
use indicatif::HumanBytes;
use kontiki_base::env::Env;
use kontiki_store::snapshot::fetch::{Quorum, RemoteStore, StopSignal};
use kontiki_store::snapshot::location::SnapshotLocation;
use kontiki_store::snapshot::{SnapshotError, fetch};

use super::progress::ProgressDisplay;

/// Saves one snapshot, and returns a line that describes it.
pub async fn save_once(
    remote: &RemoteStore,
    quorum: Quorum,
    destination: &SnapshotLocation,
    env: &dyn Env,
    stop: StopSignal<'_>,
) -> Result<String, SnapshotError> {
    let bar = ProgressDisplay::new();
    let saved = fetch::save_with(
        remote,
        quorum,
        destination,
        env,
        &|progress| bar.update(progress),
        stop,
    )
    .await;
    drop(bar);
    let saved = saved?;
    let version = if saved.version.is_empty() {
        String::new()
    } else {
        format!(", storage version {}", saved.version)
    };
    Ok(format!(
        "saved {destination} from {}: {}{version}",
        saved.endpoint,
        HumanBytes(saved.bytes)
    ))
}
